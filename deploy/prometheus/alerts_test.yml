# Unit tests of alerts.yml. Each alert must stay quiet at first, and then fire.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - {series: 'up{instance="b",job="peregrine"}', values: 1 0 1 0x9}
    alert_rule_test:
      - {alertname: PeregrineDown, eval_time: 2m}
      - alertname: PeregrineDown
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, instance: b, job: peregrine}
            exp_annotations: {summary: "b does not answer scrapes."}
      - {alertname: PeregrineAbsent, eval_time: 5m}

  - interval: 1m
    input_series:
      - {series: 'up{instance="b",job="peregrine"}', values: 1 1 stale}
      - {series: 'up{instance="c",job="other"}', values: 1x9}
    alert_rule_test:
      - {alertname: PeregrineAbsent, eval_time: 2m}
      - alertname: PeregrineAbsent
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations: {summary: "Prometheus finds no node of peregrine to scrape."}

  - interval: 1m
    input_series:
      - {series: 'peregrine_send_rejected_total{instance="b"}', values: 0+6x10 660+600x20}
    alert_rule_test:
      - {alertname: PeregrineRejectsSends, eval_time: 10m}
      - alertname: PeregrineRejectsSends
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, instance: b}
            exp_annotations: {summary: "b rejects sends. See its log and /readyz."}

  - interval: 1m
    input_series:
      - {series: 'peregrine_disk_used_percent{instance="b"}', values: 80x15 81x15}
    alert_rule_test:
      - {alertname: PeregrineDiskFilling, eval_time: 15m}
      - alertname: PeregrineDiskFilling
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, instance: b}
            exp_annotations: {summary: "The disk of b is 81 % full."}

  - interval: 1m
    input_series:
      - {series: 'peregrine_retention_held_bytes{instance="b",group="billing",kind="unconsumed"}', values: 2147483648x30}
      - {series: 'peregrine_retention_sends_stop_seconds{instance="b",group="billing",kind="unconsumed"}', values: 90000x15 7200x15}
    alert_rule_test:
      - {alertname: PeregrineLogIsHeld, eval_time: 15m}
      - alertname: PeregrineLogIsHeld
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, instance: b, group: billing, kind: unconsumed}
            exp_annotations: {summary: "The unconsumed messages of billing hold 2GiB of the disk on b. Sends stop in 2h 0m 0s."}

  - interval: 1m
    input_series:
      - {series: 'peregrine_messages_lost_total{instance="b"}', values: 7x20 9x5}
      - {series: 'peregrine_pop_lost_total{instance="b"}', values: 0x26}
    alert_rule_test:
      - {alertname: PeregrineLosesMessages, eval_time: 20m}
      - alertname: PeregrineLosesMessages
        eval_time: 22m
        exp_alerts:
          - exp_labels: {severity: critical, instance: b}
            exp_annotations: {summary: "b deleted messages that a group had not consumed."}

  - interval: 1m
    input_series:
      - {series: 'peregrine_commitlog_corrupt_ranges{instance="b"}', values: 0 0 1}
    alert_rule_test:
      - {alertname: PeregrineFoundCorruption, eval_time: 1m}
      - alertname: PeregrineFoundCorruption
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, instance: b}
            exp_annotations: {summary: "b skipped corrupt records. Run peregrine dump --verify."}

  - interval: 1m
    input_series:
      - {series: 'peregrine_sync_seconds_bucket{instance="b",le="0.5"}', values: 0+100x15 1500x20}
      - {series: 'peregrine_sync_seconds_bucket{instance="b",le="2"}', values: 0+100x36}
      - {series: 'peregrine_sync_seconds_bucket{instance="b",le="+Inf"}', values: 0+100x36}
    alert_rule_test:
      - {alertname: PeregrineSyncsSlowly, eval_time: 15m}
      - alertname: PeregrineSyncsSlowly
        eval_time: 35m
        exp_alerts:
          - exp_labels: {severity: warning, instance: b}
            exp_annotations: {summary: "Syncs of the log take more than a second on b."}

  - interval: 1m
    input_series:
      - {series: 'peregrine_dispatch_behind_seconds{instance="b"}', values: 0 9 0 9x5}
    alert_rule_test:
      - {alertname: PeregrineDispatchLags, eval_time: 2m}
      - alertname: PeregrineDispatchLags
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, instance: b}
            exp_annotations: {summary: "Messages become visible late on b."}

  - interval: 1m
    input_series:
      - {series: 'peregrine_panics_total{instance="b"}', values: 0x6}
      - {series: 'peregrine_grpc_panics_total{instance="b"}', values: 0x3 1x2}
    alert_rule_test:
      - {alertname: PeregrinePanicked, eval_time: 3m}
      - alertname: PeregrinePanicked
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, instance: b}
            exp_annotations: {summary: "A request caused a panic on b. Please report the stack trace in its log."}

  - interval: 1m
    input_series:
      - {series: 'peregrine_series_left_out{instance="b"}', values: 9 0 9x20}
    alert_rule_test:
      - {alertname: PeregrineOmitsMetrics, eval_time: 10m}
      - alertname: PeregrineOmitsMetrics
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, instance: b}
            exp_annotations: {summary: "b omits series, so alerts on groups may not fire."}

  - interval: 1m
    input_series:
      - {series: 'peregrine_memory_limit_used_ratio{instance="b",kind="offset"}', values: 0.8x10 0.85x10}
      - {series: 'peregrine_memory_limit_used_ratio{instance="b",kind="chart"}', values: 1x21}
    alert_rule_test:
      - {alertname: PeregrineMemoryLimitNear, eval_time: 10m}
      - alertname: PeregrineMemoryLimitNear
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, instance: b, kind: offset}
            exp_annotations: {summary: "b has used 85% of its memory for the kind offset. Delete unused groups and topics, or give it more memory."}

  - interval: 1m
    input_series:
      - {series: 'rocketmq_consumer_lag_latency_milliseconds{cluster="c",consumer_group="g",topic="t",is_system="false"}', values: 0+60000x20}
      - {series: 'rocketmq_consumer_lag_latency_milliseconds{consumer_group="s",is_system="true"}', values: 900000x20}
    alert_rule_test:
      - {alertname: ConsumerGroupLags, eval_time: 10m}
      - alertname: ConsumerGroupLags
        eval_time: 17m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, consumer_group: g, topic: t}
            exp_annotations: {summary: "g is more than ten minutes behind on t. Run peregrine group why g."}

  - interval: 1m
    input_series:
      - {series: 'rocketmq_send_to_dlq_messages_total{cluster="c",consumer_group="g",topic="t"}', values: 0x5 1x5}
    alert_rule_test:
      - {alertname: ConsumerGroupDeadLetters, eval_time: 5m}
      - alertname: ConsumerGroupDeadLetters
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, consumer_group: g, topic: t}
            exp_annotations: {summary: "g gave up on messages of t."}

  - interval: 1m
    input_series:
      - {series: 'peregrine_group_problem{group="g",cause="hanging_message",instance="a"}', values: 1x20}
      - {series: 'peregrine_group_problem{group="spare",cause="idle_members",instance="a"}', values: 1x20}
    alert_rule_test:
      - {alertname: ConsumerGroupStuck, eval_time: 5m}
      - alertname: ConsumerGroupStuck
        eval_time: 11m
        exp_alerts:
          - exp_labels: {severity: warning, group: g, cause: hanging_message}
            exp_annotations: {summary: "g has the problem hanging_message. Run peregrine group why g."}

  - interval: 1m
    input_series:
      - {series: 'peregrine_group_rebalances_total{group="g"}', values: 0+30x2 60x20 60+12x30}
    alert_rule_test:
      - {alertname: ConsumerGroupFlaps, eval_time: 22m}
      - alertname: ConsumerGroupFlaps
        eval_time: 50m
        exp_alerts:
          - exp_labels: {severity: warning, group: g}
            exp_annotations: {summary: "Members keep joining and leaving g."}

  - interval: 1m
    input_series:
      - {series: 'peregrine_replicas_expected{instance="m"}', values: 2x20}
      - {series: 'peregrine_replicas_in_sync{instance="m"}', values: 2x5 1x15}
      - {series: 'peregrine_replica_master{instance="m"}', values: 1x20}
      - {series: 'peregrine_replica_following{instance="m"}', values: 0x20}
      - {series: 'peregrine_replica_lag_seconds{instance="m",slave="2"}', values: 0x5 100x15}
      - {series: 'peregrine_replicas_expected{instance="s"}', values: 2x20}
      - {series: 'peregrine_replicas_in_sync{instance="s"}', values: 0x20}
      - {series: 'peregrine_replica_master{instance="s"}', values: 0x20}
      - {series: 'peregrine_replica_following{instance="s"}', values: 1x5 0x15}
    alert_rule_test:
      - {alertname: PeregrineLacksReplicas, eval_time: 5m}
      - {alertname: PeregrineSlaveNotFollowing, eval_time: 5m}
      - {alertname: PeregrineSlaveLags, eval_time: 9m}
      - alertname: PeregrineLacksReplicas
        eval_time: 9m
        exp_alerts:
          - exp_labels: {severity: critical, instance: m}
            exp_annotations: {summary: "The master m lacks replicas that are in sync. Run peregrine cluster replicas."}
      - alertname: PeregrineSlaveNotFollowing
        eval_time: 9m
        exp_alerts:
          - exp_labels: {severity: critical, instance: s}
            exp_annotations: {summary: "s neither is nor follows a master. See its /readyz."}
      - alertname: PeregrineSlaveLags
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, instance: m, slave: "2"}
            exp_annotations: {summary: "Replication to or from m is more than a minute behind."}

  # The clock of a test begins at 0, and 14 days have 1,209,600 s.
  - interval: 1m
    input_series:
      - {series: 'peregrine_tls_certificate_expiry_timestamp_seconds{instance="a"}', values: 9000000x40}
      - {series: 'peregrine_node_certificate_expiry_timestamp_seconds{instance="a"}', values: 1210800x40}
      - {series: 'peregrine_tls_certificate_expiry_timestamp_seconds{instance="b"}', values: 0x40}
      - {series: 'peregrine_acl_unauthenticated_total{instance="a"}', values: 0+60x40}
      - {series: 'peregrine_acl_unauthenticated_total{instance="b"}', values: 0x5 500x35}
    alert_rule_test:
      - {alertname: PeregrineCertificateExpires, eval_time: 10m}
      - alertname: PeregrineCertificateExpires
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: "A certificate of a expires within 14 days. Replace its file, or run peregrine security renew."
      - alertname: PeregrineLoginsFail
        eval_time: 17m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: "Requests to a keep failing authentication. Its audit log names the user and the address."

  - interval: 1m
    input_series:
      - {series: 'peregrine_tier_behind_seconds{instance="b"}', values: 60x10 120+60x30}
      - {series: 'peregrine_tier_gaps_total{instance="b"}', values: 2x35 3x5}
    alert_rule_test:
      - {alertname: PeregrineTierBehind, eval_time: 20m}
      - {alertname: PeregrineTierHasGap, eval_time: 30m}
      - alertname: PeregrineTierBehind
        eval_time: 35m
        exp_alerts:
          - exp_labels: {severity: critical, instance: b}
            exp_annotations: {summary: "b does not upload to its tier, and its disk is filling."}
      - alertname: PeregrineTierHasGap
        eval_time: 38m
        exp_alerts:
          - exp_labels: {severity: critical, instance: b}
            exp_annotations: {summary: "b has deleted messages before their upload."}

  # The broker "healthy" syncs and replicates all the time, but in small batches.
  - interval: 1m
    input_series:
      - {series: 'peregrine_stage_busy_seconds_total{instance="healthy",stage="sync"}', values: 0+60x40}
      - {series: 'peregrine_sync_full_batch_seconds_total{instance="healthy"}', values: 0+1x40}
      - {series: 'peregrine_replica_busy_seconds_total{instance="healthy",slave="2"}', values: 0+60x40}
      - {series: 'peregrine_replica_full_batch_seconds_total{instance="healthy",slave="2"}', values: 0+1x40}
      - {series: 'peregrine_event_loop_busy_seconds_total{instance="b",loop="0"}', values: 0+6x40}
      - {series: 'peregrine_event_loop_busy_seconds_total{instance="b",loop="1"}', values: 0+48x20 1014+54x19}
      - {series: 'peregrine_stage_busy_seconds_total{instance="b",stage="append"}', values: 0+48x20 1014+54x19}
      - {series: 'peregrine_sync_full_batch_seconds_total{instance="b"}', values: 0+48x20 1014+54x19}
      - {series: 'peregrine_replica_full_batch_seconds_total{instance="b",slave="2"}', values: 0+48x20 1014+54x19}
    alert_rule_test:
      - {alertname: PeregrineNearlyFull, eval_time: 25m}
      - alertname: PeregrineNearlyFull
        eval_time: 40m
        exp_alerts:
          - exp_labels: {severity: warning, instance: b, stage: loop}
            exp_annotations: {summary: "The stage loop of b is 90% full. See docs/runbooks/busy-broker.md."}
          - exp_labels: {severity: warning, instance: b, stage: append}
            exp_annotations: {summary: "The stage append of b is 90% full. See docs/runbooks/busy-broker.md."}
          - exp_labels: {severity: warning, instance: b, stage: sync}
            exp_annotations: {summary: "The stage sync of b is 90% full. See docs/runbooks/busy-broker.md."}
          - exp_labels: {severity: warning, instance: b, stage: replica}
            exp_annotations: {summary: "The stage replica of b is 90% full. See docs/runbooks/busy-broker.md."}

  # The broker "healthy" has ten stalls of 12 ms in each minute. At "b", two causes add up.
  - interval: 1m
    input_series:
      - {series: 'peregrine_stall_seconds_total{instance="healthy",cause="cpu"}', values: 0+0.12x30}
      - {series: 'peregrine_stall_seconds_total{instance="b",cause="paused"}', values: 0x10 0.45+0.45x19}
      - {series: 'peregrine_stall_seconds_total{instance="b",cause="sync"}', values: 0x10 0.45+0.45x19}
    alert_rule_test:
      - {alertname: PeregrineStalls, eval_time: 10m}
      - alertname: PeregrineStalls
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, instance: b}
            exp_annotations: {summary: "Clients had to wait for b for 1.5% of the time. See docs/runbooks/latency-spikes.md."}

  - interval: 4m
    input_series:
      - {series: 'peregrine_last_backup_timestamp_seconds{instance="restarted"}', values: 3600x100 0x600}
      - {series: 'peregrine_last_backup_timestamp_seconds{instance="never saved"}', values: 0x700}
    alert_rule_test:
      - {alertname: PeregrineBackupIsOld, eval_time: 36h}
      - alertname: PeregrineBackupIsOld
        eval_time: 38h
        exp_alerts:
          - exp_labels: {severity: warning, instance: restarted}
            exp_annotations: {summary: "The last backup of restarted is 1d 13h 0m 0s old."}
