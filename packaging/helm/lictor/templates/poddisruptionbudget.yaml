{{- if .Values.podDisruptionBudget.enabled }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "lictor.fullname" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "lictor.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "lictor.serverLabels" . | nindent 6 }}
{{- end }}
