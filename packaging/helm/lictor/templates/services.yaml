{{- $name := include "lictor.fullname" . }}
{{- $scheme := include "lictor.scheme" . }}
{{- $api := printf "{name: %s, port: %s, targetPort: %s}" $scheme (include "lictor.port" .) $scheme }}
# For clients. It omits servers that have no leader or have not caught up.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "lictor.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "lictor.serverLabels" . | nindent 4 }}
  ports:
    - {{ $api }}
---
# For DNS and stale reads. No pod is ready without a leader, but the servers still respond to these requests.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-stale
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "lictor.labels" . | nindent 4 }}
  {{- with .Values.staleService.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- with .Values.staleService.clusterIP }}
  clusterIP: {{ quote . }}
  {{- end }}
  publishNotReadyAddresses: true
  selector: {{- include "lictor.serverLabels" . | nindent 4 }}
  ports:
    - {{ $api }}
    - {name: dns-tcp, port: 53, targetPort: dns-tcp}
    - {name: dns-udp, port: 53, targetPort: dns-udp, protocol: UDP}
---
# For joins and scrapes. It includes unready pods, because servers must join to become ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-servers
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "lictor.labels" . | nindent 4 }}
    app.kubernetes.io/component: server
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "lictor.serverLabels" . | nindent 4 }}
  ports:
    - {{ $api }}
    - {name: server, port: 8300, targetPort: server}
    - {name: join, port: 8301, targetPort: join}
    - {name: wan, port: 8302, targetPort: wan}
