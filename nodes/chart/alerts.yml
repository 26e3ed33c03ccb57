# Prometheus alert rules for Aegis Cluster; docs/operations/monitoring.md describes them.
# Each cluster needs its own `job`. The limits are starting points: adjust them to your application.
# The chart installs them too. It scrapes every node, and one that is cut off sees an outage.
groups:
  - name: aegis-nodes
    rules:
      - alert: AegisUnreachable
        expr: max by (job) (max_over_time(kafka_brokers[1d])) unless max by (job) (kafka_brokers)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: No node reports on the cluster.
      - alert: AegisNodeDown
        expr: max by (job) (kafka_brokers) < max by (job) (aegis_nodes)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A node does not answer. Run `aegis cluster status`.
      - alert: AegisShardStuck
        expr: aegis_shard_stuck_seconds > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Shard {{ $labels.shard }} of {{ or $labels.pod $labels.instance }} is stuck. Look at its disk and its CPU.
      - alert: AegisProcessKilled
        expr: delta(aegis_node_recent_deaths[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: A process of {{ or $labels.pod $labels.instance }} has died ({{ $labels.reason }}).
          description: Run `aegis cluster status`.
      - alert: AegisPartitionsOffline
        expr: min by (job) (aegis_offline_partitions) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Partitions have no leader. Run `aegis cluster status`.
      - alert: AegisUnderReplicated
        expr: max by (job) (aegis_under_replicated_partitions) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Replicas are out of sync. Run `aegis cluster status`.
      - alert: AegisFrequentElections
        # It counts minutes, since one failure changes the leaders of every shard.
        expr: >-
          count_over_time((sum by (job)
          (increase(aegis_shard_leader_changes_total{reason!="handover"}[2m])) > 0)[15m:1m]) > 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Leaders change again and again. The nodes' logs have the reasons.
      - alert: AegisDiskNearlyFull
        # A node's number need not be the one in its name.
        expr: >-
          max by (job, node, address) (label_replace(kafka_broker_info, "node", "$1", "id", "(.*)"))
          and on (job, node) aegis_disk_nearly_full > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The disk of the node at {{ $labels.address }} is nearly full.
          description: Run `aegis cluster status`.
      - alert: AegisDiskFull
        expr: >-
          max by (job, node, address) (label_replace(kafka_broker_info, "node", "$1", "id", "(.*)"))
          and on (job, node) aegis_disk_full > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The disk of the node at {{ $labels.address }} is full, so it takes no messages.
          description: Run `aegis cluster status`.
      - alert: AegisRemoteStorageFailing
        expr: >-
          max by (job, node, address) (label_replace(kafka_broker_info, "node", "$1", "id", "(.*)"))
          and on (job, node) aegis_remote_storage_failing > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The node at {{ $labels.address }} has a problem with remote storage, so disks may fill.
          description: Run `aegis cluster status`.
      - alert: AegisClockWrong
        expr: abs(aegis_node_clock_ahead_seconds) > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The clock of {{ or $labels.pod $labels.instance }} differs from the others by {{ $value | humanizeDuration }}.
      - alert: AegisCorruption
        # Damage that a start finds is in the first sample, so there may be no increase.
        expr: >-
          increase(aegis_shard_corruptions_total[6h]) > 0
          or (aegis_shard_corruptions_total > 0 unless aegis_shard_corruptions_total offset 6h)
        labels: {severity: critical}
        annotations:
          summary: "{{ or $labels.pod $labels.instance }} has found damaged files. Check its disk, even if they were repaired."
      - alert: AegisCertificateExpires
        expr: aegis_node_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The certificate of {{ or $labels.pod $labels.instance }} has expired, or does within 14 days.
      - alert: AegisBackupFailed
        expr: min by (job) (aegis_failed_backups) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The last attempt at a backup has failed. Its output says why.
      - alert: AegisBackupOld
        expr: min by (job) (aegis_last_backup_age_seconds) > 26 * 3600
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The last backup is {{ $value | humanizeDuration }} old.
      - alert: AegisDelayedMessagesOverdue
        expr: max by (job, topic) (aegis_later_overdue_seconds) > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Delayed messages for {{ $labels.topic }} do not arrive.
      - alert: AegisDelayedMessagesDropped
        expr: >-
          max by (job) (increase(aegis_later_dropped_total[1h])) > 0
          or (max by (job) (aegis_later_dropped_total)
          unless max by (job) (aegis_later_dropped_total offset 1h))
        labels: {severity: warning}
        annotations:
          summary: Delayed messages were deleted with their topic.
      - alert: AegisThrottled
        expr: rate(aegis_quota_delay_seconds_total[5m]) > 0.5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: User {{ $labels.user }} mostly waits for its quota.

  - name: aegis-consumers
    rules:
      - alert: AegisConsumerFailed
        # A consumer that is restarted again and again is not failed at every scrape.
        expr: max by (job, kind, consumer) (max_over_time(aegis_consumer_state{state="failed"}[1m])) > 0
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: The {{ $labels.kind }} {{ $labels.consumer }} has ended with an error.
          description: Run `aegis explain {{ $labels.kind }} {{ $labels.consumer }}`.
      - alert: AegisConsumerStuck
        expr: max by (job, kind, consumer) (aegis_consumer_state{state="stuck"}) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The {{ $labels.kind }} {{ $labels.consumer }} is alive, but makes no progress.
          description: Run `aegis explain {{ $labels.kind }} {{ $labels.consumer }}`.
      - alert: AegisConsumerStopped
        expr: >-
          max by (job, kind, consumer) (aegis_consumer_state{state="stopped"}) > 0
          and max by (job, kind, consumer) (aegis_consumer_lag or aegis_consumer_lag_seconds) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: No process runs the {{ $labels.kind }} {{ $labels.consumer }}, and work waits.
          description: Run `aegis explain {{ $labels.kind }} {{ $labels.consumer }}`.
      - alert: AegisConsumerOvertaken
        expr: max by (job, kind, consumer) (aegis_consumer_overtaken) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Retention has deleted work of the {{ $labels.kind }} {{ $labels.consumer }}.
          description: Run `aegis explain {{ $labels.kind }} {{ $labels.consumer }}`.
      - alert: AegisConsumerLagging
        expr: >-
          max by (job, kind, consumer) (aegis_consumer_lag_seconds) > 300
          and max by (job, kind, consumer) (aegis_consumer_state{state=~"running|starting"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The {{ $labels.kind }} {{ $labels.consumer }} is {{ $value | humanizeDuration }} behind.
      - alert: AegisConsumerErrors
        expr: >-
          min by (job, kind, consumer) (aegis_consumer_last_error_age_seconds) < 300
          and max by (job, kind, consumer) (aegis_consumer_state{state="running"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The {{ $labels.kind }} {{ $labels.consumer }} runs, but keeps having errors.
          description: Run `aegis explain {{ $labels.kind }} {{ $labels.consumer }}`.
      - alert: AegisTasksGivenUp
        expr: max by (job, kind, consumer) (aegis_queue_tasks{state=~"parked|dead"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The queue {{ $labels.consumer }} has parked tasks or dead letters.
          description: Run `aegis explain queue {{ $labels.consumer }}`.
      - alert: AegisQueueHoldsOldWork
        expr: max by (job, kind, consumer) (aegis_queue_retention_used_ratio) >= 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The queue {{ $labels.consumer }} holds unfinished or failed tasks beyond its retention.
          description: Run `aegis explain queue {{ $labels.consumer }}`.
      - alert: AegisConsumerLagUnknown
        expr: min by (job, kind, consumer) (aegis_consumer_lag_unknown) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The lag of the {{ $labels.kind }} {{ $labels.consumer }} is unknown.
          description: Run `aegis explain {{ $labels.kind }} {{ $labels.consumer }}`.
      - alert: AegisConsumersIncomplete
        expr: >-
          max by (job) (aegis_consumers_listed) == 0
          or max by (job) (min by (job, consumergroup) (aegis_consumergroup_offsets_age_seconds)) > 120
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Consumers may be missing in the metrics, or their figures are old.
      - alert: AegisCdcWarnings
        expr: max by (job, feed) (aegis_cdc_warnings > 0 or delta(aegis_cdc_skipped[1h]) > 0)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The feed {{ $labels.feed }} has warnings or skips. Run `aegis cdc status`.
      - alert: AegisCdcLogGrows
        expr: max by (job, feed) (aegis_cdc_lag_bytes) > 1e9
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The database keeps {{ $value | humanize }}B of its log for the feed {{ $labels.feed }}.
