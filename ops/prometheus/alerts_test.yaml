# Run with: promtool test rules alerts_test.yaml
rule_files: [alerts.yaml]
evaluation_interval: 1m
tests:
  - name: every alert fires
    interval: 1m
    input_series:
      - {series: 'up{job="almanac",instance="a"}', values: 0x40}
      - {series: 'almanac_node_up{job="almanac",instance="a"}', values: 0x40}
      - {series: 'almanac_ranges_without_leader{job="almanac",instance="a"}', values: 1x40}
      - {series: 'almanac_chains_unavailable{job="almanac",instance="a"}', values: 1x40}
      - {series: 'almanac_replicas_damaged{job="almanac",instance="a"}', values: 1x40}
      - {series: 'almanac_scrub_last_success_timestamp_seconds{job="almanac",instance="a"}', values: -1300000x40}
      - {series: 'almanac_oracle_phase{job="almanac",instance="a",phase="issuing"}', values: 0x40}
      - {series: 'almanac_oracle_clocks_outside{job="almanac",instance="a"}', values: 1x40}
      - {series: 'almanac_events_overdue_seconds{job="almanac",instance="a"}', values: 5x40}
      - {series: 'almanac_group_ready_seconds{job="almanac",instance="a",topic="t",group="g"}', values: 0+60x40}
      - {series: 'almanac_schedule_runs_total{job="almanac",instance="a",result="skipped"}', values: 0+1x40}
      - {series: 'almanac_events_settled_total{job="almanac",instance="a",as="dead"}', values: 0x20 1x20}
      - {series: 'almanac_group_blocked_keys{job="almanac",instance="a",topic="t",group="g"}', values: 1x40}
      - {series: 'almanac_push_requests_total{job="almanac",instance="a",result="failed"}', values: 0+1x40}
      - {series: 'almanac_store_write_stalled{job="almanac",instance="a",store="log"}', values: 1x40}
      - {series: 'almanac_node_disk_scarce{job="almanac",instance="a"}', values: 1x40}
      - {series: 'almanac_transport_dropped_messages_total{job="almanac",instance="a",class="calls"}', values: 0+1x40}
      - {series: 'almanac_node_certificate_end_seconds{job="almanac",instance="a"}', values: 86400x40}
      - {series: 'almanac_nodes_dead{job="almanac",instance="a"}', values: 1x40}
      - {series: 'almanac_node_info{job="vanished",instance="b"}', values: 1x5}
      - {series: 'almanac_node_disk_delay_seconds{job="almanac",instance="a"}', values: 0+60x40}
      - {series: 'almanac_node_link_broken{job="almanac",instance="a",peer="2"}', values: 1x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="AlmanacNodeUnreachable"}', value: 1}
          - {labels: '{alertname="AlmanacNodeFailed"}', value: 1}
          - {labels: '{alertname="AlmanacReplicaDamaged"}', value: 1}
          - {labels: '{alertname="AlmanacScrubOverdue"}', value: 1}
          - {labels: '{alertname="AlmanacRangeWithoutLeader"}', value: 1}
          - {labels: '{alertname="AlmanacChainUnavailable"}', value: 1}
          - {labels: '{alertname="AlmanacNoTimestamps"}', value: 1}
          - {labels: '{alertname="AlmanacClockOffset"}', value: 1}
          - {labels: '{alertname="AlmanacEventsOverdue"}', value: 1}
          - {labels: '{alertname="AlmanacGroupFallingBehind"}', value: 1}
          - {labels: '{alertname="AlmanacScheduleRunsSkipped"}', value: 1}
          - {labels: '{alertname="AlmanacNewDeadLetters"}', value: 1}
          - {labels: '{alertname="AlmanacKeysBlocked"}', value: 1}
          - {labels: '{alertname="AlmanacPushFailing"}', value: 1}
          - {labels: '{alertname="AlmanacDiskSlow"}', value: 1}
          - {labels: '{alertname="AlmanacDiskFull"}', value: 1}
          - {labels: '{alertname="AlmanacMessagesDropped"}', value: 1}
          - {labels: '{alertname="AlmanacCertificateExpiring"}', value: 1}
          - {labels: '{alertname="AlmanacNodeDead"}', value: 1}
          - {labels: '{alertname="AlmanacClusterVanished"}', value: 1}
          - {labels: '{alertname="AlmanacDiskStalled"}', value: 1}
          - {labels: '{alertname="AlmanacLinkBroken"}', value: 1}
  - name: a filling disk fires an alert while writes still succeed
    interval: 1m
    input_series:
      - {series: 'almanac_node_disk_size_bytes{job="almanac",instance="a"}', values: 100x30}
      - {series: 'almanac_node_disk_free_bytes{job="almanac",instance="a"}', values: 40-1x30}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 15m
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="AlmanacDiskFilling"}', value: 1}
  - name: backups that stop fire an alert, and a cluster without backups does not
    interval: 1m
    input_series:
      - {series: 'almanac_backup_last_success_timestamp_seconds{job="stopped",instance="a"}', values: 60x1700}
      - {series: 'almanac_backup_last_success_timestamp_seconds{job="daily",instance="b"}', values: 60x1440 86460x260}
      - {series: 'almanac_backup_last_success_timestamp_seconds{job="never",instance="c"}', values: 0x1700}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 25h
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 27h
        exp_samples:
          - {labels: '{alertname="AlmanacBackupOverdue",job="stopped"}', value: 1}
  - name: the backup alert follows the interval
    interval: 1m
    input_series:
      - {series: 'almanac_backup_last_success_timestamp_seconds{job="running",instance="a"}', values: 1+60x1700}
      - {series: 'almanac_backup_interval_seconds{job="running",instance="a"}', values: 300x1700}
      - {series: 'almanac_backup_last_success_timestamp_seconds{job="5m",instance="a"}', values: 60x1700}
      - {series: 'almanac_backup_interval_seconds{job="5m",instance="a"}', values: 300x1700}
      - {series: 'almanac_backup_last_success_timestamp_seconds{job="1h",instance="a"}', values: 60x1700}
      - {series: 'almanac_backup_interval_seconds{job="1h",instance="a"}', values: 3600x1700}
      - {series: 'almanac_backup_last_success_timestamp_seconds{job="1d",instance="a"}', values: 60x1700}
      - {series: 'almanac_backup_interval_seconds{job="1d",instance="a"}', values: 86400x1700}
      - {series: 'almanac_backup_last_success_timestamp_seconds{job="7d",instance="a"}', values: 60x1700}
      - {series: 'almanac_backup_interval_seconds{job="7d",instance="a"}', values: 604800x1700}
      - {series: 'almanac_backup_last_success_timestamp_seconds{job="manual",instance="a"}', values: 60x1700}
      - {series: 'almanac_backup_interval_seconds{job="manual",instance="a"}', values: 0x1700}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 11m
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 22m
        exp_samples:
          - {labels: '{alertname="AlmanacBackupOverdue",job="5m"}', value: 1}
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 25h
        exp_samples:
          - {labels: '{alertname="AlmanacBackupOverdue",job="5m"}', value: 1}
          - {labels: '{alertname="AlmanacBackupOverdue",job="1h"}', value: 1}
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 27h
        exp_samples:
          - {labels: '{alertname="AlmanacBackupOverdue",job="5m"}', value: 1}
          - {labels: '{alertname="AlmanacBackupOverdue",job="1h"}', value: 1}
          - {labels: '{alertname="AlmanacBackupOverdue",job="1d"}', value: 1}
          - {labels: '{alertname="AlmanacBackupOverdue",job="manual"}', value: 1}
  - name: the backup alert measures the age in the cluster's time
    interval: 1m
    input_series:
      - {series: 'almanac_backup_last_success_timestamp_seconds{job="ahead",instance="a"}', values: 86460x30}
      - {series: 'almanac_backup_interval_seconds{job="ahead",instance="a"}', values: 300x30}
      - {series: 'almanac_oracle_ahead_seconds{job="ahead",instance="a"}', values: 86400x30}
    promql_expr_test:
      - expr: ALERTS{alertname="AlmanacBackupOverdue"}
        eval_time: 11m
      - expr: count by (job) (ALERTS{alertname="AlmanacBackupOverdue",alertstate="firing"})
        eval_time: 22m
        exp_samples:
          - {labels: '{job="ahead"}', value: 1}
  - name: alerts name each node with a wrong clock, and a cluster that is ahead
    interval: 1m
    input_series:
      - {series: 'almanac_node_clock_error_seconds{job="skewed",instance="a"}', values: 0x20}
      - {series: 'almanac_node_clock_error_seconds{job="skewed",instance="b"}', values: 86400x20}
      - {series: 'almanac_node_clock_error_seconds{job="skewed",instance="c"}', values: -3x20}
      - {series: 'almanac_oracle_clocks_outside{job="skewed",instance="a"}', values: 2x20}
      - {series: 'almanac_oracle_ahead_seconds{job="skewed",instance="a"}', values: 3x20}
      - {series: 'almanac_oracle_ahead_seconds{job="jumped",instance="a"}', values: 86399x20}
    promql_expr_test:
      - expr: count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="AlmanacClockOffset",job="skewed",instance="b"}', value: 1}
          - {labels: '{alertname="AlmanacClockOffset",job="skewed",instance="c"}', value: 1}
          - {labels: '{alertname="AlmanacClusterAhead",job="jumped"}', value: 1}
  - name: a node is recognized in a job of any name, and other targets are ignored
    interval: 1m
    input_series:
      - {series: 'almanac_node_info{job="db",instance="a"}', values: 1x5}
      - {series: 'up{job="db",instance="a"}', values: 1x5 0x35}
      - {series: 'up{job="web",instance="b"}', values: 0x40}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="AlmanacNodeUnreachable",instance="a"}', value: 1}
  - name: a node counts the runs that it missed in a long outage before its first scrape
    interval: 1m
    input_series:
      - {series: 'almanac_schedule_runs_total{job="almanac",instance="a",result="skipped"}', values: 0x4 _x20 10x35}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="AlmanacScheduleRunsSkipped"}', value: 1}
      - expr: ALERTS
        eval_time: 50m
  - name: brief or shrinking problems fire nothing
    interval: 1m
    input_series:
      - {series: 'almanac_node_certificate_end_seconds{job="almanac",instance="a"}', values: 0x40}
      - {series: 'almanac_group_ready_seconds{job="almanac",instance="a",topic="t",group="g"}', values: 9000-60x40}
      - {series: 'almanac_events_settled_total{job="almanac",instance="a",as="failed"}', values: 0+1x40}
      - {series: 'almanac_push_requests_total{job="almanac",instance="a",result="failed"}', values: 0x5 1x35}
      - {series: 'almanac_store_slow_operations_total{job="almanac",instance="a",store="log"}', values: 0x5 1x35}
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[40m])
        eval_time: 40m
        exp_samples: []
  - name: one relay of an outbox is enough, until it stops too
    interval: 1m
    input_series:
      - {series: 'up{job="almanac-outbox",instance="a"}', values: 0x60}
      - {series: 'almanac_outbox_database_up{job="almanac-outbox",instance="b"}', values: 1x20}
      - {series: 'almanac_outbox_oldest_row_age_seconds{job="almanac-outbox",instance="b",topic="t"}', values: 1x10 60+60x9}
      - {series: 'almanac_outbox_rows_total{job="almanac-outbox",instance="b",result="failed"}', values: 0x10 1x9}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 9m
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 19m
        exp_samples:
          - {labels: '{alertname="AlmanacOutboxDelayed"}', value: 1}
          - {labels: '{alertname="AlmanacOutboxRowsFailed"}', value: 1}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 50m
        exp_samples:
          - {labels: '{alertname="AlmanacOutboxRelayDown"}', value: 1}
