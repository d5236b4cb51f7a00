# Alert rules for Almanac. Add this file to rule_files in prometheus.yml, and scrape each cluster as one job.
groups:
  - name: almanac
    rules:
      - alert: AlmanacNodeUnreachable
        expr: >-
          up{job=~".*almanac.*", job!~".*outbox"} == 0
          or (up == 0 and on (job, instance) last_over_time(almanac_node_info[1d]))
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Prometheus cannot scrape a node.
          description: Check that the node is running, and that Prometheus has valid credentials.
      - alert: AlmanacNodeDead
        expr: >-
          max by (job) (almanac_nodes_dead) > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: A member of the cluster sends no heartbeats.
          description: Find the node with `almanac cluster status`, and restart or remove it.
      - alert: AlmanacClusterVanished
        expr: >-
          count by (job) (last_over_time(almanac_node_info[1d])) unless on (job) up
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Prometheus no longer discovers any node of a cluster.
          description: Check the cluster's pods and the service discovery. If you have deleted the cluster, silence this alert for a day.
      - alert: AlmanacNodeFailed
        expr: >-
          almanac_node_up == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: A node's storage has failed.
          description: Read the node's log, and restart it.
      - alert: AlmanacReplicaDamaged
        expr: >-
          almanac_replicas_damaged > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: A replica has lost its data to corruption, and has not been repaired.
          description: Run `almanac cluster status`, and check the node's disk.
      - alert: AlmanacScrubOverdue
        expr: >-
          time() - almanac_scrub_last_success_timestamp_seconds > 15 * 86400
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: A node has not verified its files for more than two weeks.
          description: Read the node's log, and run `almanac cluster verify`.
      - alert: AlmanacRangeWithoutLeader
        expr: >-
          almanac_ranges_without_leader > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: A range has lost its quorum.
          description: Run `almanac cluster status`, and restart the nodes that are down.
      - alert: AlmanacChainUnavailable
        expr: >-
          sum by (job) (almanac_chains_unavailable) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: All up-to-date replicas of a chain are down.
          description: Run `almanac cluster chains`, and restart one of those nodes.
      - alert: AlmanacNoTimestamps
        expr: >-
          max by (job) (almanac_oracle_phase{phase="issuing"}) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: No scraped node issues timestamps, so writes and event delivery have probably stopped.
          description: Run `almanac cluster status`, and restore the quorum of the system range.
      - alert: AlmanacClockOffset
        # The second line covers nodes of version 0.2.0, which do not report their own error.
        expr: >-
          almanac_node_clock_error_seconds != 0
          or on (job) almanac_oracle_clocks_outside > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A node's wall clock is wrong.
          description: Check the node's time synchronization. `almanac cluster status` shows the size of the error.
      - alert: AlmanacClusterAhead
        expr: >-
          max by (job) (almanac_oracle_ahead_seconds) > 5
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The cluster's time is more than 5 s ahead of its nodes' clocks, so jobs with a due time run early.
          description: Correct the clocks, and follow the advice of `almanac cluster status`.
      - alert: AlmanacEventsOverdue
        expr: >-
          almanac_events_overdue_seconds > 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: Events are more than 1 s past their due time, but the scheduler has not released them.
          description: Run `almanac cluster status`, and check the node's CPU and disk.
      - alert: AlmanacGroupFallingBehind
        expr: >-
          max by (job, topic, group) (almanac_group_ready_seconds > 60 and delta(almanac_group_ready_seconds[5m]) > 0)
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: A consumer group is more than a minute behind, and its lag is rising.
          description: Run `almanac group describe` to see whether its subscribers are absent, slow or blocked.
      - alert: AlmanacScheduleRunsSkipped
        expr: >-
          increase(almanac_schedule_runs_total{result="skipped"}[15m]) > 0
          or (almanac_schedule_runs_total{result="skipped"} > 0 unless almanac_schedule_runs_total offset 15m)
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Schedules have missed runs during an outage.
          description: Run `almanac schedule show`, and publish the missed work if it is still needed.
      - alert: AlmanacNewDeadLetters
        expr: >-
          increase(almanac_events_settled_total{as="dead"}[15m]) > 0
          or (almanac_events_settled_total{as="dead"} > 0 unless almanac_events_settled_total offset 15m)
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: A consumer group has moved events to its dead-letter queue.
          description: Find the group on the dashboard's front page, fix the cause of the errors, and retry the jobs.
      - alert: AlmanacKeysBlocked
        expr: >-
          sum by (job, topic, group) (almanac_group_blocked_keys) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Dead letters block ordering keys of an ordered group.
          description: Fix the cause of the errors, and run the command that `almanac cluster status` names.
      - alert: AlmanacPushFailing
        expr: >-
          sum by (job) (increase(almanac_push_requests_total{result!="acked"}[5m])) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: A push target is unavailable or rejects events.
          description: Find the group with `almanac cluster status` or `almanac group describe`, and repair its target.
      - alert: AlmanacDiskSlow
        expr: >-
          almanac_store_write_stalled == 1 or increase(almanac_store_slow_operations_total[5m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: A node's disk is too slow.
          description: Reduce the write load, or move the node to a faster disk.
      - alert: AlmanacDiskStalled
        expr: >-
          almanac_node_disk_delay_seconds > 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: A node's disk is stalled, or takes more than a second for each write.
          description: Check or replace the disk. The other nodes have taken over, but the cluster may not survive another failure.
      - alert: AlmanacLinkBroken
        expr: >-
          almanac_node_link_broken == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: A node reaches the node in the label `peer` only through a third node.
          description: Check the network and the firewalls between the two nodes.
      - alert: AlmanacDiskFilling
        expr: >-
          almanac_node_disk_free_bytes / almanac_node_disk_size_bytes < 0.2
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A node's disk is more than 80 % full.
          description: Delete data, enlarge the disk or add a node before writes fail.
      - alert: AlmanacDiskFull
        expr: >-
          almanac_node_disk_scarce == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: A node's disk is nearly full, so the ranges that it leads reject new data.
          description: Delete data, enlarge the disk or add a node.
      - alert: AlmanacMessagesDropped
        expr: >-
          sum by (job, instance) (increase(almanac_transport_dropped_messages_total[5m])) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: A node drops messages, because a peer is down or too slow.
          description: Run `almanac cluster status`, and check the network between the nodes.
      - alert: AlmanacCertificateExpiring
        expr: >-
          0 < almanac_node_certificate_end_seconds < time() + 30 * 86400
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: A node's certificate expires within 30 days.
          description: Replace its certificate files, which the node reloads without a restart.
      - alert: AlmanacBackupOverdue
        # A backup may be late by one interval, within the bounds of a minute and two hours.
        # An unknown interval counts as a day. The timestamp is in the cluster's time, which can be ahead.
        expr: >-
          0 < max by (job) (almanac_backup_last_success_timestamp_seconds) < time() - (
            max by (job) (almanac_backup_interval_seconds + clamp(almanac_backup_interval_seconds, 60, 2 * 3600)
              and almanac_backup_interval_seconds > 0)
            or group by (job) (almanac_backup_last_success_timestamp_seconds) * 26 * 3600
          ) + (
            max by (job) (almanac_oracle_ahead_seconds)
            or group by (job) (almanac_backup_last_success_timestamp_seconds) * 0
          )
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: A backup is late by a whole interval, or by two hours. Without `almanac backup run`, the interval is a day.
          description: Check the log of `almanac backup run`, or of the job that runs `almanac backup create`.
      - alert: AlmanacOutboxDelayed
        expr: >-
          max by (job, topic) (almanac_outbox_oldest_row_age_seconds) > 60
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: A row has waited in PostgreSQL's outbox for more than a minute.
          description: Run `almanac outbox status`, which shows the error that holds the topic.
      - alert: AlmanacOutboxRelayDown
        expr: >-
          group by (job) (up{job=~".*almanac.*outbox"} or last_over_time(almanac_outbox_database_up[1d]))
          unless on (job) almanac_outbox_database_up == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: No relay reads PostgreSQL's outbox.
          description: Check the log of `almanac outbox relay`, and the database.
      - alert: AlmanacOutboxRowsFailed
        expr: >-
          sum by (job) (increase(almanac_outbox_rows_total{result="failed"}[15m])) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Almanac has rejected rows of PostgreSQL's outbox.
          description: Read their errors in the table `almanac.outbox_failures`.
