# Alert rules for peregrine. They expect the scrape job to be named "peregrine", as in prometheus.yml.
# docs/operate/monitor.md explains the remedies. After a change, run: promtool test rules alerts_test.yml
groups:
  - name: peregrine
    rules:
      - alert: PeregrineDown
        expr: up{job="peregrine"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not answer scrapes."

      # A pod without an address is no target, so it has no series "up" that could be 0.
      - alert: PeregrineAbsent
        expr: (count(up{job="peregrine"}) or vector(0)) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus finds no node of peregrine to scrape."

      - alert: PeregrineRejectsSends
        expr: rate(peregrine_send_rejected_total[5m]) > 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} rejects sends. See its log and /readyz."

      - alert: PeregrineTierBehind
        expr: peregrine_tier_behind_seconds > 900
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not upload to its tier, and its disk is filling."

      - alert: PeregrineTierHasGap
        expr: increase(peregrine_tier_gaps_total[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has deleted messages before their upload."

      # Set totalReplicas on each broker for this one.
      - alert: PeregrineLacksReplicas
        expr: (peregrine_replicas_expected - peregrine_replicas_in_sync) * peregrine_replica_master > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The master {{ $labels.instance }} lacks replicas that are in sync. Run peregrine cluster replicas."

      - alert: PeregrineSlaveNotFollowing
        expr: peregrine_replica_master + peregrine_replica_following == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} neither is nor follows a master. See its /readyz."

      - alert: PeregrineSlaveLags
        expr: (peregrine_replica_lag_seconds or peregrine_replica_metadata_age_seconds) > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Replication to or from {{ $labels.instance }} is more than a minute behind."

      - alert: PeregrineDiskFilling
        expr: peregrine_disk_used_percent > 80
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is {{ $value }} % full."

      - alert: PeregrineLogIsHeld
        expr: peregrine_retention_held_bytes and peregrine_retention_sends_stop_seconds < 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            The {{ $labels.kind }} messages{{ with $labels.group }} of {{ . }}{{ end }} hold {{ $value | humanize1024 }}B of the disk on {{ $labels.instance }}.
            Sends stop in {{ with printf "peregrine_retention_sends_stop_seconds{instance=%q,kind=%q,group=%q}" $labels.instance $labels.kind $labels.group | query }}{{ . | first | value | humanizeDuration }}{{ end }}.

      - alert: PeregrineLosesMessages
        expr: increase(peregrine_messages_lost_total[15m]) + increase(peregrine_pop_lost_total[15m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} deleted messages that a group had not consumed."

      - alert: PeregrineFoundCorruption
        expr: peregrine_commitlog_corrupt_ranges > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} skipped corrupt records. Run peregrine dump --verify."

      # A broker forgets the time at a restart, so the rule looks back.
      - alert: PeregrineBackupIsOld
        expr: time() - (max_over_time(peregrine_last_backup_timestamp_seconds[30d]) > 0) > 36 * 3600 and peregrine_last_backup_timestamp_seconds
        labels: {severity: warning}
        annotations:
          summary: "The last backup of {{ $labels.instance }} is {{ $value | humanizeDuration }} old."

      - alert: PeregrineSyncsSlowly
        expr: histogram_quantile(0.99, rate(peregrine_sync_seconds_bucket[5m])) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Syncs of the log take more than a second on {{ $labels.instance }}."

      # The sync and a slave's stream count only with their full batches. With SYNC_FLUSH, a healthy
      # broker syncs all the time.
      - alert: PeregrineNearlyFull
        expr: >
          max by (instance, stage) (
            label_replace(rate(peregrine_event_loop_busy_seconds_total[5m]), "stage", "loop", "", "")
            or rate(peregrine_stage_busy_seconds_total{stage!="sync"}[5m])
            or label_replace(rate(peregrine_sync_full_batch_seconds_total[5m]), "stage", "sync", "", "")
            or label_replace(rate(peregrine_replica_full_batch_seconds_total[5m]), "stage", "replica", "", "")
          ) > 0.85
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The stage {{ $labels.stage }} of {{ $labels.instance }} is {{ $value | humanizePercentage }} full. See docs/runbooks/busy-broker.md."

      # Stalls of over 1 % of the time reach the p99. One stall of 3 s is enough, and so are 250 of 12 ms.
      - alert: PeregrineStalls
        expr: sum by (instance) (rate(peregrine_stall_seconds_total[5m])) > 0.01
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Clients had to wait for {{ $labels.instance }} for {{ $value | humanizePercentage }} of the time. See docs/runbooks/latency-spikes.md."

      - alert: PeregrineDispatchLags
        expr: peregrine_dispatch_behind_seconds > 5
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Messages become visible late on {{ $labels.instance }}."

      - alert: PeregrinePanicked
        expr: increase(peregrine_panics_total[15m]) + increase(peregrine_grpc_panics_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "A request caused a panic on {{ $labels.instance }}. Please report the stack trace in its log."

      # A value of 0 means that there is no such certificate.
      - alert: PeregrineCertificateExpires
        expr: >
          min by (instance) ({__name__=~"peregrine_(tls|node)_certificate_expiry_timestamp_seconds"} > 0) - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "A certificate of {{ $labels.instance }} expires within 14 days. Replace its file, or run peregrine security renew."

      - alert: PeregrineLoginsFail
        expr: rate(peregrine_acl_unauthenticated_total[5m]) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Requests to {{ $labels.instance }} keep failing authentication. Its audit log names the user and the address."

      - alert: PeregrineOmitsMetrics
        expr: peregrine_series_left_out > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} omits series, so alerts on groups may not fire."

      # A full history of charts affects only the console, whose pages say so.
      - alert: PeregrineMemoryLimitNear
        expr: peregrine_memory_limit_used_ratio{kind!="chart"} > 0.8
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has used {{ $value | humanizePercentage }} of its memory for the kind {{ $labels.kind }}. Delete unused groups and topics, or give it more memory."

      - alert: ConsumerGroupLags
        expr: max by (cluster, consumer_group, topic) (rocketmq_consumer_lag_latency_milliseconds{is_system="false"}) > 600000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.consumer_group }} is more than ten minutes behind on {{ $labels.topic }}. Run peregrine group why {{ $labels.consumer_group }}."

      # docs/reference/consumer-groups.md explains the causes. Idle and pausing members are only advice.
      - alert: ConsumerGroupStuck
        expr: max by (group, cause) (peregrine_group_problem{cause!~"idle_members|pausing_member"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.group }} has the problem {{ $labels.cause }}. Run peregrine group why {{ $labels.group }}."

      - alert: ConsumerGroupDeadLetters
        expr: sum by (cluster, consumer_group, topic) (increase(rocketmq_send_to_dlq_messages_total[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.consumer_group }} gave up on messages of {{ $labels.topic }}."

      - alert: ConsumerGroupFlaps
        expr: increase(peregrine_group_rebalances_total[10m]) > 20
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Members keep joining and leaving {{ $labels.group }}."
