apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "lictor.fullname" . }}-config
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "lictor.labels" . | nindent 4 }}
# The agent reads these files in the order of their names.
data:
  bootstrap.json: |
    {"bootstrap_expect": {{ .Values.replicas }}}
  chart.json: | {{- include "lictor.config" . | fromYaml | toPrettyJson | nindent 4 }}
  extra.json: | {{- .Values.extraConfig | default dict | toPrettyJson | nindent 4 }}
