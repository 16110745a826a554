{{- /*
The volumes outlive the release, and their data is tied to these secrets. So Helm keeps each Secret at an uninstall, and the
templates reuse the content of one that exists.
*/}}
{{- $secrets := list }}
{{- if not .Values.clusterKey.existingSecret }}
{{- $secrets = append $secrets (dict "name" (include "lictor.clusterKeySecret" .) "key" "key" "new" (randBytes 32)) }}
{{- end }}
{{- range $kind := list "management" "dns" "metrics" }}
{{- if and $.Values.acl.enabled (not (get $.Values.acl (printf "%sToken" $kind)).existingSecret) }}
{{- $secrets = append $secrets (dict "name" (include "lictor.tokenSecret" (list $ $kind)) "key" "token" "new" uuidv4) }}
{{- end }}
{{- end }}
{{- range $secrets }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ .name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "lictor.labels" $ | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
data:
  {{ .key }}: {{ lookup "v1" "Secret" $.Release.Namespace .name | dig "data" .key (b64enc .new) }}
{{- end }}
