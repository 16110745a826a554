{{- if .Values.metrics.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "lictor.fullname" . }}
  namespace: {{ .Release.Namespace | quote }}
  {{- $labels := .Values.metrics.serviceMonitor.labels | default dict }}
  labels: {{- merge (include "lictor.labels" . | fromYaml) $labels | toYaml | nindent 4 }}
spec:
  # Only the headless Service has these labels, so each server is scraped once.
  selector:
    matchLabels: {{- include "lictor.serverLabels" . | nindent 6 }}
  endpoints:
    - port: {{ include "lictor.scheme" . }}
      scheme: {{ include "lictor.scheme" . }}
      path: /v1/agent/metrics
      params: {format: [prometheus]}
      interval: {{ .Values.metrics.serviceMonitor.interval }}
      {{- if .Values.tls.enabled }}
      tlsConfig:
        serverName: {{ include "lictor.serverName" . }}
        ca:
          secret: {name: {{ include "lictor.tlsSecret" . | quote }}, key: ca.crt}
      {{- end }}
      {{- if .Values.acl.enabled }}
      authorization:
        credentials: {name: {{ include "lictor.tokenSecret" (list . "metrics") | quote }}, key: token}
      {{- end }}
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ include "lictor.scrapeJob" . | quote }}}
        # A pod's address changes when it is recreated, which would start new series.
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
