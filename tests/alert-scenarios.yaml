# Run with `promtool test rules alert-scenarios.yaml`. Each scenario lists all the alerts that fire in it.
rule_files: [../docs/operations/alerts.yaml]
evaluation_interval: 30s
tests:
  - name: a healthy cluster beside another program that is down
    interval: 1m
    input_series:
      - {series: 'lictor_raft_has_leader{job="kv", instance="a"}', values: 1x20}
      - {series: 'up{job="kv", instance="a"}', values: 1x20}
      - {series: 'lictor_build_info{job="kv", instance="a"}', values: 1x20}
      - {series: 'lictor_autopilot_server_healthy{job="kv", instance="a", peer="b"}', values: 1x20}
      - {series: 'lictor_disk_size_bytes{job="kv", instance="a"}', values: 1000x20}
      - {series: 'lictor_disk_free_bytes{job="kv", instance="a"}', values: 300x20}
      - {series: 'lictor_tls_certificate_expiry_seconds{job="kv", instance="a"}', values: 9000000x20}
      - {series: 'lictor_state_size_bytes{job="kv", instance="a"}', values: 90x20}
      - {series: 'lictor_state_quota_bytes{job="kv", instance="a"}', values: 0x20}
      - {series: 'up{job="other", instance="x"}', values: 0x20}
      - {series: 'process_open_fds{job="other", instance="y"}', values: 99x20}
      - {series: 'process_max_fds{job="other", instance="y"}', values: 100x20}
    promql_expr_test:
      - expr: &firing count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: []

  - name: one server is dead
    interval: 1m
    input_series:
      - {series: 'lictor_raft_has_leader{job="kv", instance="a"}', values: 1x20}
      - {series: 'lictor_raft_has_leader{job="kv", instance="b"}', values: 1x4 stale}
      - {series: 'up{job="kv", instance="b"}', values: 1x4 0x15}
      - {series: 'lictor_build_info{job="kv", instance="b"}', values: 1x4 stale}
      - {series: 'lictor_autopilot_server_healthy{job="kv", instance="a", peer="b"}', values: 1x4 0x15}
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="LictorAgentDown", job="kv", instance="b"}', value: 1}
          - {labels: '{alertname="LictorServerUnhealthy", job="kv"}', value: 1}

  - name: all servers of one cluster are dead, and their targets are gone
    interval: 1m
    input_series:
      - {series: 'lictor_raft_has_leader{job="kv", instance="a"}', values: 1x4 stale}
      - {series: 'lictor_raft_has_leader{job="kv", instance="b"}', values: 1x4 stale}
      - {series: 'lictor_raft_has_leader{job="other", instance="c"}', values: 1x20}
      - {series: 'lictor_build_info{job="kv", instance="client"}', values: 1x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="LictorAllServersDown", job="kv"}', value: 1}

  - name: all servers were dead before Prometheus started
    interval: 1m
    input_series:
      - {series: 'up{job="lictor", instance="a"}', values: 0x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="LictorAgentDown", job="lictor", instance="a"}', value: 1}
          - {labels: '{alertname="LictorAllServersDown"}', value: 1}

  - name: the surviving server has no leader
    interval: 1m
    input_series:
      - {series: 'lictor_raft_has_leader{job="kv", instance="a"}', values: 1x4 0x15}
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="LictorNoLeader", job="kv", instance="a"}', value: 1}

  - name: an election is brief
    interval: 1m
    input_series:
      - {series: 'lictor_raft_has_leader{job="kv", instance="a"}', values: 1x9 0 1x9}
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples: []

  - name: one disk is nearly full, and another fills quickly
    interval: 1m
    input_series:
      - {series: 'lictor_raft_has_leader{job="kv", instance="a"}', values: 1x20}
      - {series: 'lictor_disk_size_bytes{job="kv", instance="a"}', values: 1000x20}
      - {series: 'lictor_disk_free_bytes{job="kv", instance="a"}', values: 50x20}
      - {series: 'lictor_disk_status{job="kv", instance="a"}', values: 1x20}
      - {series: 'lictor_disk_size_bytes{job="kv", instance="b"}', values: 1000x20}
      - {series: 'lictor_disk_free_bytes{job="kv", instance="b"}', values: 450-5x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="LictorDiskFilling", job="kv", instance="a"}', value: 1}
          - {labels: '{alertname="LictorDiskFilling", job="kv", instance="b"}', value: 1}
          - {labels: '{alertname="LictorDiskNearlyFull", job="kv", instance="a"}', value: 1}

  - name: one certificate expires in a week, and another has expired
    interval: 1m
    input_series:
      - {series: 'lictor_raft_has_leader{job="kv", instance="a"}', values: 1x20}
      - {series: 'lictor_tls_certificate_expiry_seconds{job="kv", instance="a"}', values: 604800-60x20}
      - {series: 'lictor_tls_certificate_expiry_seconds{job="kv", instance="b"}', values: 0-60x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="LictorCertificateExpiring", job="kv", instance="a"}', value: 1}
          - {labels: '{alertname="LictorCertificateExpiring", job="kv", instance="b"}', value: 1}

  - name: one client agent renews its certificate in time, and another does not
    interval: 1m
    input_series:
      - {series: 'lictor_raft_has_leader{job="kv", instance="a"}', values: 1x20}
      - {series: 'lictor_tls_certificate_expiry_seconds{job="kv", instance="a", certificate="auto_encrypt"}', values: 53000-60x20}
      - {series: 'lictor_tls_certificate_expiry_seconds{job="kv", instance="b", certificate="auto_encrypt"}', values: 43000-60x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="LictorAgentCertificateNotRenewed", job="kv", instance="b"}', value: 1}

  - name: a server is overloaded
    interval: 1m
    input_series:
      - {series: 'lictor_raft_has_leader{job="kv", instance="a"}', values: 1x20}
      - {series: 'lictor_build_info{job="kv", instance="a"}', values: 1x20}
      - {series: 'lictor_raft_leader_changes_total{job="kv", instance="a"}', values: 0+1x20}
      - {series: 'lictor_raft_follower_lag_entries{job="kv", instance="a"}', values: 20000x20}
      - {series: 'lictor_raft_log_sync_duration_seconds_bucket{job="kv", instance="a", le="0.5"}', values: 0+9x20}
      - {series: 'lictor_raft_log_sync_duration_seconds_bucket{job="kv", instance="a", le="+Inf"}', values: 0+9x20}
      - {series: 'lictor_queue_refused_total{job="kv", instance="a"}', values: 0+1x20}
      - {series: 'lictor_http_requests_total{job="kv", instance="a", status="5xx"}', values: 0+60x20}
      - {series: 'lictor_queue_depth{job="kv", instance="a"}', values: 90x20}
      - {series: 'lictor_state_size_bytes{job="kv", instance="a"}', values: 90x20}
      - {series: 'lictor_state_value_bytes{job="kv", instance="a"}', values: 90x20}
      - {series: 'process_open_fds{job="kv", instance="a"}', values: 90x20}
      - {series: 'lictor_queue_capacity{job="kv", instance="a"}', values: 100x20}
      - {series: 'lictor_state_quota_bytes{job="kv", instance="a"}', values: 100x20}
      - {series: 'lictor_state_value_quota_bytes{job="kv", instance="a"}', values: 100x20}
      - {series: 'process_max_fds{job="kv", instance="a"}', values: 100x20}
      - {series: 'lictor_values_corrupt{job="kv", instance="a"}', values: 1x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="LictorFrequentLeaderChanges", job="kv", instance="a"}', value: 1}
          - {labels: '{alertname="LictorFollowerLag", job="kv", instance="a"}', value: 1}
          - {labels: '{alertname="LictorSlowDisk", job="kv", instance="a"}', value: 1}
          - {labels: '{alertname="LictorRequestsRejected", job="kv", instance="a"}', value: 1}
          - {labels: '{alertname="LictorServerErrors", job="kv", instance="a"}', value: 1}
          - {labels: '{alertname="LictorQueueNearlyFull", job="kv", instance="a"}', value: 1}
          - {labels: '{alertname="LictorStateNearQuota", job="kv", instance="a"}', value: 1}
          - {labels: '{alertname="LictorValuesNearQuota", job="kv", instance="a"}', value: 1}
          - {labels: '{alertname="LictorFileDescriptorsLow", job="kv", instance="a"}', value: 1}
          - {labels: '{alertname="LictorCorruptValues", job="kv", instance="a"}', value: 1}

  - name: one backup log is stale, one is forgotten after a restart, and one is current; one disk had corrupt values
    interval: 1m
    input_series:
      - {series: 'lictor_raft_has_leader{job="kv", instance="a"}', values: 1x90}
      - {series: 'lictor_backup_log_age_seconds{job="stale", instance="a"}', values: 0+60x90}
      - {series: 'lictor_backup_log_age_seconds{job="restarted", instance="a"}', values: 5x3 stale}
      - {series: 'lictor_backup_log_age_seconds{job="kv", instance="a"}', values: 0+60x90}
      - {series: 'lictor_backup_log_age_seconds{job="kv", instance="b"}', values: 5x90}
      - {series: 'lictor_values_repaired_total{job="kv", instance="a"}', values: 3x90}
      - {series: 'lictor_values_repaired_total{job="kv", instance="b"}', values: 0x90}
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="LictorBackupLogStale", job="stale"}', value: 1}
          - {labels: '{alertname="LictorBackupLogStale", job="restarted"}', value: 1}
          - {labels: '{alertname="LictorValuesRepaired", job="kv", instance="a"}', value: 1}
      - expr: *firing
        eval_time: 70m
        exp_samples:
          - {labels: '{alertname="LictorBackupLogStale", job="stale"}', value: 1}
          - {labels: '{alertname="LictorBackupLogStale", job="restarted"}', value: 1}

  - name: one datacenter is cut off, one only from one server, one for a moment, and one is cut off and then retired
    interval: 30s
    input_series:
      - {series: 'lictor_raft_has_leader{job="kv", instance="a"}', values: 1x40}
      - {series: 'lictor_datacenter_reachable{job="kv", instance="a", destination="cut"}', values: 0x40}
      - {series: 'lictor_datacenter_reachable{job="kv", instance="b", destination="cut"}', values: 0x40}
      - {series: 'lictor_datacenter_reachable{job="kv", instance="a", destination="partly"}', values: 1x40}
      - {series: 'lictor_datacenter_reachable{job="kv", instance="b", destination="partly"}', values: 0x40}
      - {series: 'lictor_datacenter_reachable{job="kv", instance="a", destination="brief"}', values: 1x18 0 0 1x19}
      - {series: 'lictor_datacenter_reachable{job="kv", instance="a", destination="retired"}', values: 0x17 stale}
      - {series: 'lictor_datacenter_reachable{job="kv", instance="a", destination="healthy"}', values: 1x40}
    promql_expr_test:
      - expr: count by (alertname, job, destination) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="LictorDatacenterUnreachable", job="kv", destination="cut"}', value: 1}
          - {labels: '{alertname="LictorDatacenterUnreachable", job="kv", destination="partly"}', value: 1}

  - name: one secondary copies the ACLs, one fails for a minute, and one fails with changing causes until it recovers
    interval: 30s
    input_series:
      - {series: 'lictor_raft_has_leader{job="kv", instance="a"}', values: 1x20}
      - {series: 'lictor_acl_replication_lag_seconds{job="healthy", instance="a", error="none"}', values: 1x20}
      - {series: 'lictor_acl_replication_lag_seconds{job="brief", instance="a", error="unreachable"}', values: _ 30 60 stale}
      - {series: 'lictor_acl_replication_lag_seconds{job="kv", instance="a", error="none"}', values: 1 stale _ _ _ 1x15}
      - {series: 'lictor_acl_replication_lag_seconds{job="kv", instance="a", error="unreachable"}', values: _ 31 stale 91 stale}
      - {series: 'lictor_acl_replication_lag_seconds{job="kv", instance="a", error="refused"}', values: _ _ 61 stale 121 stale}
    alert_rule_test:
      - alertname: LictorAclReplicationLag
        eval_time: 1m
        exp_alerts:
          - exp_labels: {job: kv, severity: warning}
            exp_annotations:
              summary: "ACL replication to kv lags by 1m 1s (error: refused). Tokens that were revoked in the primary datacenter may still work there."
              runbook: docs/operations/runbooks/acl-replication.md
      - alertname: LictorAclReplicationLag
        eval_time: 1m30s
        exp_alerts:
          - exp_labels: {job: kv, severity: warning}
            exp_annotations:
              summary: "ACL replication to kv lags by 1m 31s (error: unreachable). Tokens that were revoked in the primary datacenter may still work there."
              runbook: docs/operations/runbooks/acl-replication.md
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="LictorAclReplicationLag", job="kv"}', value: 1}
      - expr: *firing
        eval_time: 2m30s
        exp_samples: []

  - name: a primary, a secondary, and a secondary whose leader is configured as a primary
    interval: 30s
    input_series:
      - {series: 'lictor_raft_has_leader{job="kv", instance="a"}', values: 1x10}
      - {series: 'lictor_acl_replication_enabled{job="primary", instance="a"}', values: 0x10}
      - {series: 'lictor_acl_replication_enabled{job="healthy", instance="a"}', values: 1x10}
      - {series: 'lictor_acl_replication_lag_seconds{job="healthy", instance="b", error="none"}', values: 1x10}
      - {series: 'lictor_acl_replication_enabled{job="kv", instance="a"}', values: 0x10}
      - {series: 'lictor_acl_replication_enabled{job="kv", instance="b"}', values: 1x10}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m30s
        exp_samples: []
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="LictorAclReplicationNotRunning", job="kv"}', value: 1}
