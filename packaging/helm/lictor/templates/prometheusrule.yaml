{{- if .Values.metrics.prometheusRule.enabled }}
{{- if not .Values.metrics.serviceMonitor.enabled }}
{{- fail "metrics.prometheusRule.enabled needs metrics.serviceMonitor.enabled, because the alerts select its job label" }}
{{- end }}
{{- $alerts := .Files.Get "files/alerts.yaml" | fromYaml }}
{{- $groups := required "files/alerts.yaml must link to docs/operations/alerts.yaml" $alerts.groups }}

{{- /* Restricts every metric to this release. Otherwise each release would also raise the alerts of all others. */}}
{{- $metric := `\b(up|(?:lictor|process)_\w+)\b(?:\{([^}]*)\})?` }}
{{- $restricted := printf `${1}{job="%s",${2}}` (include "lictor.scrapeJob" .) }}
{{- range $groups }}
{{- range .rules }}
{{- $expr := regexReplaceAll `job=~"[^"]*"` .expr "" }}
{{- $_ := set . "expr" (regexReplaceAll $metric $expr $restricted | replace ",}" "}") }}
{{- $_ := set .labels "namespace" $.Release.Namespace }}
{{- end }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "lictor.fullname" . }}
  namespace: {{ .Release.Namespace | quote }}
  {{- $labels := .Values.metrics.prometheusRule.labels | default dict }}
  labels: {{- merge (include "lictor.labels" . | fromYaml) $labels | toYaml | nindent 4 }}
spec:
  groups: {{- toYaml $groups | nindent 4 }}
{{- end }}
