{{- $name := include "lictor.fullname" . }}
{{- $scheme := include "lictor.scheme" . }}

{{- /* Autopilot removes stopped servers only while the others are a quorum, and it keeps three voters. */}}
{{- $replicas := int .Values.replicas }}
{{- $current := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "spec" "replicas" 0 | int }}
{{- if le (mul 2 $replicas) $current }}
{{- fail (printf "scaling from %d servers to %d would lose the quorum; remove two at a time, down to 3" $current $replicas) }}
{{- end }}

{{- $secretConfig := dict "encrypt" "$(CLUSTER_KEY)" }}
{{- if .Values.acl.enabled }}
{{- $tokens := dict "initial_management" "$(LICTOR_HTTP_TOKEN)" "dns" "$(DNS_TOKEN)" }}
{{- $_ := set $secretConfig "acl" (dict "tokens" $tokens) }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "lictor.labels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}-servers
  replicas: {{ $replicas }}
  # Start all pods together: no pod is ready until the cluster has a leader, and one server cannot elect a leader alone.
  podManagementPolicy: Parallel
  # A rolling update must not restart the next server until the previous one has caught up and is a voter. A server that lost
  # its volume is promoted 10 s after catching up (autopilot.server_stabilization_time); minReadySeconds covers that delay.
  updateStrategy: {type: RollingUpdate}
  minReadySeconds: 15
  selector:
    matchLabels: {{- include "lictor.serverLabels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "lictor.podLabels" (list . "server") | nindent 8 }}
      annotations:
        # The checksum omits the number of servers. A restart while two of five servers are being removed would lose the quorum.
        checksum/config: {{ list (include "lictor.config" . | fromYaml) .Values.extraConfig | toJson | sha256sum | quote }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- include "lictor.podFields" . | nindent 6 }}
      terminationGracePeriodSeconds: 60
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      {{- with .Values.topologySpreadConstraints }}
      topologySpreadConstraints: {{- toYaml . | nindent 8 }}
      {{- end }}
      affinity:
        {{- $selector := dict "matchLabels" (include "lictor.serverLabels" . | fromYaml) }}
        {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector }}
        {{- if .Values.affinity }}
        {{- toYaml .Values.affinity | nindent 8 }}
        {{- else if eq .Values.podAntiAffinity "required" }}
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution: {{- list $term | toYaml | nindent 12 }}
        {{- else }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {{- toYaml $term | nindent 16 }}
        {{- end }}
      containers:
        - name: lictor
          {{- include "lictor.containerFields" . | nindent 10 }}
          # The image's entry point adds the files in /consul/config, and CONSUL_LOCAL_CONFIG.
          # The volume's top directory belongs to root, so the agent could not restrict access to it.
          args: [agent, -data-dir=/var/lib/lictor/data, -bind=$(POD_IP)]
          env:
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            {{- include "lictor.clientEnv" (list . "localhost" "management") | nindent 12 }}
            - name: CLUSTER_KEY
              valueFrom: {secretKeyRef: {name: {{ include "lictor.clusterKeySecret" . | quote }}, key: key}}
            {{- if .Values.acl.enabled }}
            - name: DNS_TOKEN
              valueFrom: {{ include "lictor.tokenSource" (list . "dns") }}
            {{- end }}
            # Secrets are not passed as arguments, which every user of the node can read.
            - name: CONSUL_LOCAL_CONFIG
              value: {{ toJson $secretConfig | squote }}
          ports:
            - {name: {{ $scheme }}, containerPort: {{ include "lictor.port" . }}}
            - {name: server, containerPort: 8300}
            - {name: join, containerPort: 8301}
            - {name: wan, containerPort: 8302}
            - {name: dns-tcp, containerPort: 8600}
            - {name: dns-udp, containerPort: 8600, protocol: UDP}
          # Kubernetes stops a pod and removes it from the Service at the same time. Without this delay, kube-proxy would still
          # send new connections to a server that has closed its port. The `sleep` action would need Kubernetes 1.30.
          lifecycle:
            preStop:
              exec: {command: [sleep, "5"]}
          # Allows ten minutes to load a large state. No probe needs an ACL token.
          startupProbe:
            httpGet: {path: /v1/status/leader, port: {{ $scheme }}, scheme: {{ upper $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 300
          # Checks only that the process responds. The probe passes without a leader, because restarts do not restore a quorum.
          livenessProbe:
            httpGet: {path: /v1/status/leader, port: {{ $scheme }}, scheme: {{ upper $scheme }}}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # This read succeeds only if the cluster has a leader and this server has applied all committed writes.
          readinessProbe:
            httpGet: {path: "/v1/catalog/services?noforward", port: {{ $scheme }}, scheme: {{ upper $scheme }}}
            periodSeconds: 3
            timeoutSeconds: 3
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/lictor}
            - {name: config, mountPath: /consul/config, readOnly: true}
            {{- if .Values.tls.enabled }}
            - {name: tls, mountPath: /etc/lictor/tls, readOnly: true}
            {{- end }}
      volumes:
        - name: config
          configMap: {name: {{ $name }}-config}
        {{- if .Values.tls.enabled }}
        - name: tls
          secret: {secretName: {{ include "lictor.tlsSecret" . | quote }}, defaultMode: 0440}
        {{- end }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.persistence.size }}}
