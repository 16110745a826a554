{{- /* One step of the job. Takes the root context, the container's name, the kind of token to send, and the arguments. */}}
{{- define "lictor.aclStep" -}}
{{- $root := first . -}}
- name: {{ index . 1 }}
  {{- include "lictor.containerFields" $root | nindent 2 }}
  args: {{- last . | toYaml | nindent 4 }}
  env:
    {{- include "lictor.clientEnv" (list $root (include "lictor.host" $root) (index . 2)) | nindent 4 }}
  resources: {{- toYaml $root.Values.jobResources | nindent 4 }}
  volumeMounts:
    - {name: dns-token, mountPath: /etc/lictor/dns, readOnly: true}
    - {name: metrics-token, mountPath: /etc/lictor/metrics, readOnly: true}
    {{- if $root.Values.tls.enabled }}
    - {name: tls, mountPath: /etc/lictor/tls, readOnly: true}
    {{- end }}
{{- end }}

{{- if .Values.acl.enabled }}
{{- $name := include "lictor.fullname" . }}
{{- /*
A `create` command fails if its object exists, so `lictor lock` runs it and ignores its exit code.
The last containers fail if a token does not exist, and the job then starts again in a new pod.
The secrets are read from files, because every user of the node can read the arguments of a process.
*/}}
{{- $try := list "lock" "-shell=false" "-timeout=1m" "lictor-chart/acl" "lictor" "acl" }}
{{- $rules := printf "-rules=agent_prefix \"%s-\" { policy = \"read\" }" $name }}
{{- $policyName := printf "%s-metrics" $name }}
{{- $policy := list "policy" "create" (print "-name=" $policyName) $rules }}
{{- $metrics := list "token" "create" "-description=Metrics" "-secret=@/etc/lictor/metrics/token" (print "-policy-name=" $policyName) }}
{{- $dns := list "token" "create" "-description=DNS" "-secret=@/etc/lictor/dns/token" "-templated-policy=builtin/dns" }}
# Creates the tokens for DNS and metrics. The leader creates the management token, from acl.tokens.initial_management.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-acl
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "lictor.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  # The job fails until the cluster has a leader.
  backoffLimit: 10
  template:
    metadata:
      labels: {{- include "lictor.podLabels" (list . "acl") | nindent 8 }}
    spec:
      {{- include "lictor.podFields" . | nindent 6 }}
      restartPolicy: Never
      initContainers:
        {{- include "lictor.aclStep" (list . "create-dns-token" "management" (concat $try $dns)) | nindent 8 }}
        {{- include "lictor.aclStep" (list . "create-metrics-policy" "management" (concat $try $policy)) | nindent 8 }}
        {{- include "lictor.aclStep" (list . "create-metrics-token" "management" (concat $try $metrics)) | nindent 8 }}
      containers:
        {{- include "lictor.aclStep" (list . "check-dns-token" "dns" (list "acl" "explain")) | nindent 8 }}
        {{- include "lictor.aclStep" (list . "check-metrics-token" "metrics" (list "acl" "explain")) | nindent 8 }}
      volumes:
        {{- range $kind := list "dns" "metrics" }}
        - name: {{ $kind }}-token
          secret:
            secretName: {{ include "lictor.tokenSecret" (list $ $kind) | quote }}
            items: [{key: token, path: token}]
        {{- end }}
        {{- if .Values.tls.enabled }}
        {{- include "lictor.caVolume" . | nindent 8 }}
        {{- end }}
{{- end }}
