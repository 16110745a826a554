{{- if and .Values.tls.enabled (not .Values.tls.existingSecret) }}
{{- $name := include "lictor.fullname" . }}

{{- $ca := dict }}
{{- with (lookup "v1" "Secret" .Release.Namespace (printf "%s-ca" $name)).data }}
{{- $ca = buildCustomCert (get . "tls.crt") (get . "tls.key") }}
{{- else }}
{{- $ca = genCA (printf "%s CA" $name) 3650 }}
{{- end }}

{{- $dnsNames := list (include "lictor.serverName" .) "localhost" }}
{{- range $host := list $name (printf "%s-stale" $name) }}
{{- $inNamespace := printf "%s.%s" $host $.Release.Namespace }}
{{- $inCluster := printf "%s.%s" $host (include "lictor.serviceDomain" $) }}
{{- $dnsNames = concat $dnsNames (list $host $inNamespace (printf "%s.svc" $inNamespace) $inCluster) }}
{{- end }}
{{- $dnsNames = append $dnsNames (printf "*.%s-servers.%s" $name (include "lictor.serviceDomain" .)) }}
{{- $dnsNames = concat $dnsNames .Values.tls.extraDnsNames }}
{{- $addresses := prepend .Values.tls.extraIpAddresses "127.0.0.1" }}
{{- $days := int .Values.tls.validityDays }}

{{- /* A template cannot parse a certificate, so two annotations record what it was issued for and when to renew it. */}}
{{- $inputs := list $ca.Cert $dnsNames $addresses $days | toJson | sha256sum }}
{{- $old := lookup "v1" "Secret" .Release.Namespace (include "lictor.tlsSecret" .) }}
{{- $data := $old.data }}
{{- $renewAfter := dig "metadata" "annotations" "lictor/renew-after" "0" $old | int64 }}
{{- $now := now | unixEpoch | int64 }}
{{- if or (ge $now $renewAfter) (ne $inputs (dig "metadata" "annotations" "lictor/inputs" "" $old)) }}
{{- $new := genSignedCert (include "lictor.serverName" .) $addresses $dnsNames $days $ca }}
{{- $data = dict "tls.crt" (b64enc $new.Cert) "tls.key" (b64enc $new.Key) "ca.crt" (b64enc $ca.Cert) }}
{{- $renewAfter = add $now (mul $days 43200) }}
{{- end }}
# No pod mounts the CA's private key.
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata:
  name: {{ $name }}-ca
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "lictor.labels" . | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
data:
  tls.crt: {{ b64enc $ca.Cert }}
  tls.key: {{ b64enc $ca.Key }}
---
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata:
  name: {{ include "lictor.tlsSecret" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "lictor.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
    lictor/inputs: {{ quote $inputs }}
    lictor/renew-after: {{ quote $renewAfter }}
data: {{- toYaml $data | nindent 2 }}
{{- end }}
