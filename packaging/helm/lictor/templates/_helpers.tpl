{{/*
The prefix of all names. A CronJob's name has at most 52 characters, which leaves 45 before `-backup`.
A longer prefix ends in a hash, so that two long release names do not collide.
*/}}
{{- define "lictor.fullname" -}}
{{- $name := contains "lictor" .Release.Name | ternary .Release.Name (printf "%s-lictor" .Release.Name) -}}
{{- $name = .Values.fullnameOverride | default $name | replace "." "-" -}}
{{- if gt (len $name) 45 -}}
{{- $name = printf "%s-%s" (trunc 38 $name | trimSuffix "-") (sha256sum $name | trunc 6) -}}
{{- end -}}
{{- $name -}}
{{- end }}

{{- define "lictor.releaseLabels" -}}
app.kubernetes.io/name: lictor
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* Selects the servers, but not the pods of the jobs. */}}
{{- define "lictor.serverLabels" -}}
{{ include "lictor.releaseLabels" . }}
app.kubernetes.io/component: server
{{- end }}

{{- define "lictor.labels" -}}
{{ include "lictor.releaseLabels" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end }}

{{/* The scheme of the API, which is also the name of its port. */}}
{{- define "lictor.scheme" -}}
{{ ternary "https" "http" .Values.tls.enabled }}
{{- end }}

{{- define "lictor.port" -}}
{{ ternary 8501 8500 .Values.tls.enabled }}
{{- end }}

{{- define "lictor.serviceDomain" -}}
{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The name that every server certificate has. The chart's own clients verify it, so a certificate needs no other name. */}}
{{- define "lictor.serverName" -}}
server.{{ .Values.datacenter }}.{{ .Values.domain }}
{{- end }}

{{/* The `job` label of the metrics. The alerts assume that no other cluster has the same one. */}}
{{- define "lictor.scrapeJob" -}}
{{ .Release.Namespace }}/{{ include "lictor.fullname" . }}
{{- end }}

{{- define "lictor.clusterKeySecret" -}}
{{ .Values.clusterKey.existingSecret | default (printf "%s-cluster-key" (include "lictor.fullname" .)) }}
{{- end }}

{{- define "lictor.tlsSecret" -}}
{{ .Values.tls.existingSecret | default (printf "%s-tls" (include "lictor.fullname" .)) }}
{{- end }}

{{/* Takes the root context and the kind of token: management, dns or metrics. */}}
{{- define "lictor.tokenSecret" -}}
{{- $root := first . -}}
{{- $values := get $root.Values.acl (printf "%sToken" (last .)) -}}
{{ $values.existingSecret | default (printf "%s-%s-token" (include "lictor.fullname" $root) (last .)) }}
{{- end }}

{{/* The source of an environment variable. Takes the same arguments as lictor.tokenSecret. */}}
{{- define "lictor.tokenSource" -}}
{secretKeyRef: {name: {{ include "lictor.tokenSecret" . | quote }}, key: token}}
{{- end }}

{{/* The variables that direct `lictor` commands to a host. Takes the root context, the host and the kind of token. */}}
{{- define "lictor.clientEnv" -}}
{{- $root := first . -}}
- {name: LICTOR_HTTP_ADDR, value: "{{ include "lictor.scheme" $root }}://{{ index . 1 }}:{{ include "lictor.port" $root }}"}
{{- if $root.Values.tls.enabled }}
- {name: LICTOR_CACERT, value: /etc/lictor/tls/ca.crt}
- {name: LICTOR_TLS_SERVER_NAME, value: {{ include "lictor.serverName" $root | quote }}}
{{- end }}
{{- if $root.Values.acl.enabled }}
- name: LICTOR_HTTP_TOKEN
  valueFrom: {{ include "lictor.tokenSource" (list $root (last .)) }}
{{- end }}
{{- end }}

{{/* The host name of the Service for clients. */}}
{{- define "lictor.host" -}}
{{ include "lictor.fullname" . }}.{{ include "lictor.serviceDomain" . }}
{{- end }}

{{/* The volume of a job. It omits the servers' private key, which gives full access to the cluster. */}}
{{- define "lictor.caVolume" -}}
- name: tls
  secret:
    secretName: {{ include "lictor.tlsSecret" . | quote }}
    items: [{key: ca.crt, path: ca.crt}]
{{- end }}

{{/* The labels of a pod. Takes the root context and the component. */}}
{{- define "lictor.podLabels" -}}
{{- $root := first . -}}
{{- $labels := include "lictor.releaseLabels" $root | fromYaml -}}
{{ merge (dict "app.kubernetes.io/component" (last .)) $labels ($root.Values.podLabels | default dict) | toYaml }}
{{- end }}

{{/* The fields that all pods share. */}}
{{- define "lictor.podFields" -}}
automountServiceAccountToken: false
# Kubernetes would otherwise define LICTOR_ and CONSUL_ variables for Services with such names.
enableServiceLinks: false
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- range $field := list "imagePullSecrets" "nodeSelector" "tolerations" }}
{{- with get $.Values $field }}
{{ $field }}: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}

{{/* The fields that all containers share. */}}
{{- define "lictor.containerFields" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext: {{- toYaml .Values.securityContext | nindent 2 }}
{{- end }}

{{/* The chart's agent settings, except for secrets and the number of servers. */}}
{{- define "lictor.config" -}}
server: true
datacenter: {{ .Values.datacenter | quote }}
domain: {{ .Values.domain | quote }}
client_addr: 0.0.0.0
retry_join: ["{{ include "lictor.fullname" . }}-servers.{{ include "lictor.serviceDomain" . }}"]
{{- if .Values.tls.enabled }}
ports: {http: -1, https: 8501, dns: 8600}
# Loads a renewed certificate without a restart.
auto_reload_config: true
tls:
  defaults: {ca_file: /etc/lictor/tls/ca.crt, cert_file: /etc/lictor/tls/tls.crt, key_file: /etc/lictor/tls/tls.key}
  internal_rpc: {verify_incoming: true, verify_outgoing: true, verify_server_hostname: true}
{{- else }}
ports: {http: 8500, dns: 8600}
{{- end }}
{{- if .Values.acl.enabled }}
acl: {enabled: true, default_policy: deny}
{{- end }}
{{- end }}
