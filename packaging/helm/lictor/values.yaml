# docs/operations/kubernetes.md in Lictor's repository explains how to use these values.

# The prefix of all resource names. Default: the release's name, followed by `-lictor` unless it contains that word.
fullnameOverride: ""

image:
  # The image is not published. Load it onto the nodes, or push it to your registry.
  repository: lictor
  # Default: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
# Example: [{name: registry-login}]
imagePullSecrets: []

# The number of servers: 1, 3, 5 or 7.
replicas: 3

# Do not change `datacenter` or `domain` after the installation. The servers identify each other as server.DATACENTER.DOMAIN.
datacenter: dc1
# The domain of Lictor's DNS interface.
domain: consul
# The DNS domain of the Kubernetes cluster.
clusterDomain: cluster.local

# More agent settings, which take precedence over the chart's. They are stored in a ConfigMap, so do not put secrets here.
# Example: {log_level: debug, limits: {http_max_conns_per_client: 1000}}
extraConfig: {}

# The chart generates each secret for which `existingSecret` is empty, and keeps it across upgrades and after an uninstall.
# `helm template` cannot read earlier secrets. With tools that use it, such as Argo CD, set every `existingSecret`.

clusterKey:
  # A Secret whose entry `key` is the output of `lictor keygen`.
  existingSecret: ""

tls:
  # Serve HTTPS on port 8501 instead of HTTP on 8500, and require certificates between agents.
  # Do not change this after the installation.
  enabled: true
  # A Secret with `tls.crt`, `tls.key` and `ca.crt`, as cert-manager writes it. The certificate must be valid for
  # server.DATACENTER.DOMAIN, as a server and as a client.
  existingSecret: ""
  # The lifetime of the generated certificate. `helm upgrade` renews it once half of this time has passed.
  validityDays: 730
  # More names for the generated certificate, besides those of the Services, the pods and localhost.
  extraDnsNames: []
  extraIpAddresses: []

acl:
  # Deny all requests that no token allows.
  enabled: true
  # Each of these Secrets has a UUID in its entry `token`.
  managementToken:
    existingSecret: ""
  # The token of DNS queries, which can read all nodes and services.
  dnsToken:
    existingSecret: ""
  # The token of the ServiceMonitor, which has agent:read on the servers.
  metricsToken:
    existingSecret: ""

# The Service for clients. Its endpoints are the servers that have a leader and have caught up.
service:
  type: ClusterIP
  annotations: {}

# The Service for DNS and stale reads. Its endpoints are all servers, so it works without a leader.
staleService:
  # A fixed address, for a resolver that forwards `domain` to Lictor.
  clusterIP: ""
  annotations: {}

# The volume of each server. Kubernetes does not let an upgrade change these values.
persistence:
  size: 10Gi
  # Default: the cluster's default class.
  storageClass: ""

# The state quota follows from the memory limit: 1Gi allows 384 MiB of state.
resources:
  requests: {cpu: 250m, memory: 256Mi}
  limits: {memory: 1Gi}

podDisruptionBudget:
  # Let only one server be evicted at a time.
  enabled: true

# Whether servers must run on different nodes (`required`), or only do so where possible (`preferred`).
podAntiAffinity: preferred
# Replaces the rule that `podAntiAffinity` selects.
affinity: {}
topologySpreadConstraints: []
priorityClassName: ""
podAnnotations: {}

# The next five values also apply to the pods of the jobs.
podLabels: {}
nodeSelector: {}
tolerations: []
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

# The resources of the ACL job and the backup job.
jobResources:
  requests: {cpu: 50m, memory: 64Mi}
  limits: {memory: 512Mi}

# Both resources need the Prometheus Operator. Use `labels` to match the selectors of your Prometheus.
metrics:
  serviceMonitor:
    enabled: false
    interval: 15s
    labels: {}
  # The alerts of docs/operations/alerts.yaml, restricted to this release. They need the ServiceMonitor.
  prometheusRule:
    enabled: false
    labels: {}

# A CronJob that saves snapshots. Snapshots contain the secrets of all ACL tokens.
backup:
  enabled: false
  schedule: "0 * * * *"
  # The number of snapshots to keep, or 0 to keep all.
  retain: 30
  # The time after which a backup is aborted, so that the next one can start.
  timeoutSeconds: 3000
  # An existing ServiceAccount, for example one that has a role with access to the bucket.
  serviceAccountName: ""
  # The volume for the snapshots, unless `s3.bucket` is set. It is kept after an uninstall.
  persistence:
    existingClaim: ""
    size: 20Gi
    storageClass: ""
  s3:
    bucket: ""
    # Required with `bucket`.
    region: ""
    keyPrefix: lictor-snapshot
    # The URL of a provider other than Amazon S3.
    endpoint: ""
    forcePathStyle: false
    # A Secret with the entries AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
    existingSecret: ""
