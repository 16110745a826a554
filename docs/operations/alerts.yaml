# Prometheus alerting rules for Lictor. docs/operations/monitoring.md names a runbook for each alert.
# The rules assume one scrape job per cluster. They do not depend on `telemetry.metrics_prefix` or on the host name.
groups:
  - name: lictor
    rules:
      # A job with another name is recognized by the metrics that the agent exported during the last day.
      - alert: LictorAgentDown
        expr: up{job=~"lictor|consul"} == 0 or (up == 0 and on (job, instance) last_over_time(lictor_build_info[1d]))
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "Prometheus cannot scrape the agent {{ $labels.instance }}."}

      # The leader reports a server even if service discovery has dropped its target.
      - alert: LictorServerUnhealthy
        expr: min by (job, peer) (lictor_autopilot_server_healthy) == 0
        for: 30s
        labels: {severity: warning}
        annotations: {summary: "The server {{ $labels.peer }} is dead, lagging or short of disk space."}

      - alert: LictorAllServersDown
        expr: |
          (group by (job) (last_over_time(lictor_raft_has_leader[1d])) unless group by (job) (lictor_raft_has_leader))
          or absent_over_time(lictor_raft_has_leader[1d])
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "No server of the cluster reports metrics."}

      - alert: LictorNoLeader
        expr: lictor_raft_has_leader == 0
        for: 30s
        labels: {severity: critical}
        annotations: {summary: "The server {{ $labels.instance }} has no leader."}

      # One server that cannot reach a datacenter is enough to fail a part of the requests.
      - alert: LictorDatacenterUnreachable
        expr: min by (job, destination) (lictor_datacenter_reachable) == 0
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "Requests for datacenter {{ $labels.destination }} fail, because a server cannot reach it."}

      # The error is not a label of the alert, because each change of the cause would resolve the alert and start another.
      - alert: LictorAclReplicationLag
        expr: max by (job) (lictor_acl_replication_lag_seconds) > 60
        labels: {severity: warning}
        annotations:
          summary: >-
            ACL replication to {{ $labels.job }} lags by {{ $value | humanizeDuration }} (error:
            {{ range printf "topk(1, lictor_acl_replication_lag_seconds{job=%q})" $labels.job | query }}{{ .Labels.error }}{{ end }}).
            Tokens that were revoked in the primary datacenter may still work there.
          runbook: docs/operations/runbooks/acl-replication.md

      # Only a leader that replicates ACLs reports the lag.
      - alert: LictorAclReplicationNotRunning
        expr: max by (job) (lictor_acl_replication_enabled) == 1 unless on (job) lictor_acl_replication_lag_seconds
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "No server of {{ $labels.job }} replicates ACLs. It has no leader, or its leader lacks primary_datacenter."
          runbook: docs/operations/runbooks/acl-replication.md

      - alert: LictorFrequentLeaderChanges
        expr: increase(lictor_raft_leader_changes_total[15m]) > 3
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} saw more than three leader changes in 15 minutes."}

      - alert: LictorFollowerLag
        expr: lictor_raft_follower_lag_entries > 10000
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The server {{ $labels.peer }} is more than 10,000 log entries behind the leader."}

      - alert: LictorSlowDisk
        expr: histogram_quantile(0.99, rate(lictor_raft_log_sync_duration_seconds_bucket[5m])) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "Syncs of the Raft log take more than 100 ms on {{ $labels.instance }}."}

      - alert: LictorDiskFilling
        expr: |
          lictor_disk_free_bytes / lictor_disk_size_bytes < 0.1
          or (lictor_disk_free_bytes / lictor_disk_size_bytes < 0.5 and predict_linear(lictor_disk_free_bytes[1h], 4 * 3600) < 0)
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The disk of {{ $labels.instance }} is 90% full, or will be full within four hours."}

      - alert: LictorDiskNearlyFull
        expr: lictor_disk_status > 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "Only the reserve is left on the disk of {{ $labels.instance }}."}

      - alert: LictorCertificateExpiring
        expr: lictor_tls_certificate_expiry_seconds{certificate!="auto_encrypt"} < 14 * 86400
        labels: {severity: warning}
        annotations: {summary: "The {{ $labels.certificate }} certificate of {{ $labels.instance }} expires within 14 days."}

      # Such a certificate is valid for 72 hours, and is renewed while more than 14 hours are left.
      - alert: LictorAgentCertificateNotRenewed
        expr: lictor_tls_certificate_expiry_seconds{certificate="auto_encrypt"} < 12 * 3600
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} has not renewed its auto_encrypt certificate, which expires within 12 hours."}

      - alert: LictorRequestsRejected
        expr: rate(lictor_queue_refused_total[5m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} rejects requests because its {{ $labels.queue }} queue is full."}

      - alert: LictorServerErrors
        expr: sum without (method, status) (rate(lictor_http_requests_total{status="5xx"}[5m])) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "Requests for {{ $labels.route }} fail with status 5xx on {{ $labels.instance }}."}

      - alert: LictorQueueNearlyFull
        expr: lictor_queue_depth / lictor_queue_capacity > 0.8
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "The {{ $labels.queue }} queue of {{ $labels.instance }} is 80% full."}

      - alert: LictorStateNearQuota
        expr: lictor_state_size_bytes / (lictor_state_quota_bytes > 0) > 0.8
        labels: {severity: warning}
        annotations: {summary: "The state uses 80% of the state quota of {{ $labels.instance }}."}

      - alert: LictorValuesNearQuota
        expr: lictor_state_value_bytes / (lictor_state_value_quota_bytes > 0) > 0.8
        labels: {severity: warning}
        annotations: {summary: "Large values use 80% of the value quota of {{ $labels.instance }}."}

      - alert: LictorCorruptValues
        expr: lictor_values_corrupt > 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} cannot repair a corrupt or missing value on its disk."}

      # `increase` would miss the repairs before the first scrape of a server.
      - alert: LictorValuesRepaired
        expr: lictor_values_repaired_total > (lictor_values_repaired_total offset 1h or lictor_values_repaired_total * 0)
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} has repaired corrupt values in the last hour. Its disk may be failing."}

      # Servers forget the age when they restart. The alert then continues for a day.
      - alert: LictorBackupLogStale
        expr: |
          min by (job) (lictor_backup_log_age_seconds) > 300
          or (group by (job) (last_over_time(lictor_backup_log_age_seconds[1d])) unless group by (job) (lictor_backup_log_age_seconds))
        for: 2m
        labels: {severity: warning}
        annotations: {summary: "The backup log has not been stored for minutes, so recent writes cannot be restored."}

      # Other programs export these metrics too.
      - alert: LictorFileDescriptorsLow
        expr: process_open_fds / process_max_fds > 0.8 and on (job, instance) lictor_build_info
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} uses 80% of its file descriptors."}
