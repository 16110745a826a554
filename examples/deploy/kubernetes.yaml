# A three-server cluster with one persistent volume per server, scheduled on different nodes where possible:
#
#   kubectl create secret generic lictor-key --from-literal=key.hcl="encrypt = \"$(lictor keygen)\""
#   kubectl apply -f kubernetes.yaml
#
# Clients use http://lictor:8500. ACLs are disabled, so restrict access to that port with a NetworkPolicy.
apiVersion: v1
kind: Service
metadata:
  name: lictor
  labels: {app.kubernetes.io/name: lictor}
spec:
  selector: {app.kubernetes.io/name: lictor}
  ports:
    - {name: http, port: 8500, targetPort: http}
    - {name: dns-tcp, port: 53, targetPort: dns-tcp}
    - {name: dns-udp, port: 53, targetPort: dns-udp, protocol: UDP}
---
# Headless service that gives each server a DNS name. It includes unready pods, because servers must join to become ready.
apiVersion: v1
kind: Service
metadata:
  name: lictor-servers
  labels: {app.kubernetes.io/name: lictor}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: lictor}
  ports:
    - {name: server, port: 8300, targetPort: server}
    - {name: join, port: 8301, targetPort: join}
---
# Writes need a quorum of two servers, so only one pod may be evicted at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: lictor
  labels: {app.kubernetes.io/name: lictor}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: lictor}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: lictor
  labels: {app.kubernetes.io/name: lictor}
spec:
  serviceName: lictor-servers
  replicas: 3
  # Start all pods together: no pod is ready until the cluster has a leader, and one server cannot elect a leader alone.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: lictor}
  # A rolling update must not restart the next server until the previous one has caught up and is a voter. A server that lost
  # its volume is promoted 10 s after catching up (autopilot.server_stabilization_time); minReadySeconds covers that delay.
  updateStrategy: {type: RollingUpdate}
  minReadySeconds: 15
  template:
    metadata:
      labels: {app.kubernetes.io/name: lictor}
    spec:
      terminationGracePeriodSeconds: 60
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app.kubernetes.io/name: lictor}
      containers:
        - name: lictor
          image: lictor:0.1.0
          args:
            - agent
            - -server
            - -bootstrap-expect=3
            - -config-dir=/etc/lictor
            - -data-dir=/var/lib/lictor
            - -client=0.0.0.0
            - -retry-join=lictor-0.lictor-servers
            - -retry-join=lictor-1.lictor-servers
            - -retry-join=lictor-2.lictor-servers
          ports:
            - {name: http, containerPort: 8500}
            - {name: server, containerPort: 8300}
            - {name: join, containerPort: 8301}
            - {name: dns-tcp, containerPort: 8600}
            - {name: dns-udp, containerPort: 8600, protocol: UDP}
          # Checks only that the process responds. The probe passes without a leader, because restarts do not restore a quorum.
          # Neither probe needs an ACL token.
          livenessProbe:
            httpGet: {path: /v1/status/leader, port: http}
            initialDelaySeconds: 10
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # This read succeeds only if the cluster has a leader and this server has applied all committed writes.
          readinessProbe:
            httpGet: {path: /v1/catalog/services, port: http}
            periodSeconds: 3
            timeoutSeconds: 3
          resources:
            requests: {cpu: 250m, memory: 256Mi}
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/lictor}
            - {name: key, mountPath: /etc/lictor, readOnly: true}
      volumes:
        - name: key
          secret: {secretName: lictor-key, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
