# promtool test rules alerts.test.yml
# Each test lists every firing alert, so its other series must stay silent.
rule_files: [alerts.yml]
tests:
  - name: nodes
    interval: 1m
    input_series:
      - {series: 'up{job="coterie",instance="a"}', values: '0x20'}
      - {series: 'up{job="coterie",instance="b"}', values: '1x20'}
      - {series: 'up{job="coterie-2",instance="c"}', values: '0x20'}
      - {series: 'up{job="other"}', values: '0x20'}
      - {series: 'coterie_healthy{node="a"}', values: '0x20'}
      - {series: 'coterie_healthy{node="restarting"}', values: '1x17 0 0 0'}
      - {series: 'coterie_log_write_p99_seconds{node="a"}', values: '0.2x20'}
      - {series: 'coterie_log_write_p99_seconds{node="b"}', values: '0.05x20'}
    promql_expr_test:
      - expr: sum without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="CoterieNodeDown",job="coterie",instance="a"}', value: 1}
          - {labels: '{alertname="CoterieNodeDown",job="coterie-2",instance="c"}', value: 1}
          - {labels: '{alertname="CoterieClusterDown",job="coterie-2"}', value: 1}
          - {labels: '{alertname="CoterieNodeUnhealthy",node="a"}', value: 1}
          - {labels: '{alertname="CoterieSlowDisk",node="a"}', value: 1}

  - name: pods that are Pending, and so are no targets
    interval: 1m
    input_series:
      - {series: 'up{job="coterie-all"}', values: '1x10 stale'}
      - {series: 'up{job="coterie-one",instance="a"}', values: '1x20'}
      - {series: 'up{job="coterie-one",instance="b"}', values: '1x20'}
      - {series: 'coterie_members{job="coterie-one",instance="a"}', values: '3x20'}
      - {series: 'up{job="coterie-none"}', values: '1x20'}
      - {series: 'coterie_members{job="coterie-none"}', values: '1x20'}
    promql_expr_test:
      - expr: sum without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="CoterieClusterDown",job="coterie-all"}', value: 1}
          - {labels: '{alertname="CoterieNodeMissing",job="coterie-one"}', value: 1}

  - name: dead members
    interval: 1m
    input_series:
      - {series: 'up{job="coterie-listed",instance="dead"}', values: '0x40'}
      - {series: 'up{job="coterie-listed",instance="a"}', values: '1x40'}
      - {series: 'coterie_members{job="coterie-listed",instance="a"}', values: '2x40'}
      - {series: 'coterie_dead_members{job="coterie-listed",instance="a"}', values: '1x40'}
      - {series: 'coterie_dead_replicas{job="coterie-listed",instance="a"}', values: '4x9 0x30'}
      - {series: 'up{job="coterie-discovered",instance="a"}', values: '1x40'}
      - {series: 'coterie_members{job="coterie-discovered",instance="a"}', values: '11x40'}
      - {series: 'coterie_dead_members{job="coterie-discovered",instance="a"}', values: '10x40'}
      - {series: 'up{job="coterie-more",instance="a"}', values: '1x40'}
      - {series: 'up{job="coterie-more",instance="b"}', values: '0x40'}
      - {series: 'coterie_members{job="coterie-more",instance="a"}', values: '4x40'}
      - {series: 'coterie_dead_members{job="coterie-more",instance="a"}', values: '1x40'}
      - {series: 'coterie_dead_replicas{job="coterie-more",instance="a"}', values: '4x40'}
    promql_expr_test:
      - expr: sum without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="CoterieNodeDown",job="coterie-more",instance="b"}', value: 1}
          - {labels: '{alertname="CoterieNodeMissing",job="coterie-more"}', value: 1}
          - {labels: '{alertname="CoterieRepairUnfinished",job="coterie-more"}', value: 1}

  - name: dead members that no new node has replaced
    interval: 1m
    input_series:
      - {series: 'up{job="coterie",instance="a"}', values: '1x40'}
      - {series: 'coterie_unreplaced_members{job="forgotten",node="a"}', values: '2x40'}
      - {series: 'coterie_unreplaced_members{job="forgotten",node="b"}', values: '2x40'}
      - {series: 'coterie_unreplaced_members{job="replaced"}', values: '1x30 0x9'}
      - {series: 'coterie_unreplaced_members{job="booting"}', values: '0x34 1x5'}
    promql_expr_test:
      - expr: sum without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="CoterieMemberDead",job="forgotten"}', value: 1}

  - name: a dead member that is still scraped hides no other
    interval: 1m
    input_series:
      # In each job, b is dead and does not know it. c is down, has no target, or does not exist.
      - {series: 'up{job="coterie-down",instance="a:1"}', values: '1x20'}
      - {series: 'up{job="coterie-down",instance="b:1"}', values: '1x20'}
      - {series: 'up{job="coterie-down",instance="c:1"}', values: '0x20'}
      - {series: 'coterie_members{job="coterie-down",instance="a:1",node="a"}', values: '3x20'}
      - {series: 'coterie_members{job="coterie-down",instance="b:1",node="b"}', values: '3x20'}
      - {series: 'coterie_dead_members{job="coterie-down",instance="a:1",node="a"}', values: '1x20'}
      - {series: 'coterie_member_dead{job="coterie-down",instance="a:1",node="a",member="b"}', values: '1x20'}
      - {series: 'up{job="coterie-missing",instance="a:1"}', values: '1x20'}
      - {series: 'up{job="coterie-missing",instance="b:1"}', values: '1x20'}
      - {series: 'coterie_members{job="coterie-missing",instance="a:1",node="a"}', values: '3x20'}
      - {series: 'coterie_members{job="coterie-missing",instance="b:1",node="b"}', values: '3x20'}
      - {series: 'coterie_dead_members{job="coterie-missing",instance="a:1",node="a"}', values: '1x20'}
      - {series: 'coterie_member_dead{job="coterie-missing",instance="a:1",node="a",member="b"}', values: '1x20'}
      - {series: 'up{job="coterie-whole",instance="a:1"}', values: '1x20'}
      - {series: 'up{job="coterie-whole",instance="b:1"}', values: '1x20'}
      - {series: 'coterie_members{job="coterie-whole",instance="a:1",node="a"}', values: '2x20'}
      - {series: 'coterie_members{job="coterie-whole",instance="b:1",node="b"}', values: '2x20'}
      - {series: 'coterie_dead_members{job="coterie-whole",instance="a:1",node="a"}', values: '1x20'}
      - {series: 'coterie_member_dead{job="coterie-whole",instance="a:1",node="a",member="a"}', values: '0x20'}
      - {series: 'coterie_member_dead{job="coterie-whole",instance="a:1",node="a",member="b"}', values: '1x20'}
    promql_expr_test:
      - expr: sum without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="CoterieNodeDown",job="coterie-down",instance="c:1"}', value: 1}
          - {labels: '{alertname="CoterieNodeMissing",job="coterie-missing"}', value: 1}

  - name: upgrades
    interval: 5m
    input_series:
      - {series: 'coterie_upgrade_unfinished{job="forgotten",node="a",withheld="zones"}', values: '1x20'}
      - {series: 'coterie_upgrade_unfinished{job="forgotten",node="b",withheld="zones"}', values: '1x20'}
      - {series: 'coterie_upgrade_unfinished{job="running",withheld="zones"}', values: '_x15 1x5'}
      - {series: 'coterie_upgrade_unfinished{job="finished"}', values: '0x20'}
    alert_rule_test:
      - alertname: CoterieUpgradeUnfinished
        eval_time: 100m
        exp_alerts:
          - exp_labels: {severity: warning, job: forgotten, withheld: zones}
            exp_annotations:
              summary: "An unfinished upgrade withholds zones. Upgrade every node, and run 'coterie upgrade finish'."

  - name: pods that never ran
    interval: 1m
    input_series:
      - {series: 'up{job="other"}', values: '1x20'}
    promql_expr_test:
      - expr: sum without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="CoterieClusterDown"}', value: 1}

  - name: Raft
    interval: 1m
    input_series:
      - {series: 'up{job="coterie"}', values: '1x40'}
      - {series: 'coterie_raft_role{node="a",group="0",role="leader"}', values: '0x20'}
      - {series: 'coterie_raft_role{node="b",group="0",role="leader"}', values: '1x20'}
      - {series: 'coterie_raft_role{node="a",group="1",role="leader"}', values: '0x20'}
      - {series: 'coterie_raft_role{node="a",group="1",role="follower"}', values: '1x20'}
      - {series: 'coterie_raft_term{job="flapping"}', values: '1+1x20'}
      - {series: 'coterie_raft_term{job="rejoined"}', values: '1x10 50x10'}
      - {series: 'coterie_raft_peer_lag_entries{peer="a"}', values: '5000x20'}
      - {series: 'coterie_raft_peer_lag_entries{peer="b"}', values: '32x20'}
    promql_expr_test:
      - expr: sum without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="CoterieNoLeader",group="1"}', value: 1}
          - {labels: '{alertname="CoterieFrequentElections",job="flapping"}', value: 1}
          - {labels: '{alertname="CoterieReplicaLagging",peer="a"}', value: 1}

  - name: queues, one of which changes its leader
    interval: 1m
    input_series:
      - {series: 'up{job="coterie"}', values: '1x40'}
      - {series: 'coterie_queues_oldest_seconds{node="a",queue="moved"}', values: '700x17 stale'}
      - {series: 'coterie_queues_oldest_seconds{node="b",queue="moved"}', values: '_x18 700x2'}
      - {series: 'coterie_queues_paused{node="b",queue="moved"}', values: '_x18 0x2'}
      - {series: 'coterie_queues_oldest_seconds{queue="quick"}', values: '5x20'}
      - {series: 'coterie_queues_oldest_seconds{queue="paused"}', values: '700x20'}
      - {series: 'coterie_queues_paused{queue="paused"}', values: '1x20'}
      - {series: 'coterie_queues_failing{queue="poison"}', values: '1x16 0 1x2'}
      - {series: 'coterie_queues_failing{queue="paused"}', values: '1x20'}
      - {series: 'coterie_queues_failing{queue="quick"}', values: '0x14 1x4 0'}
      - {series: 'coterie_queues_recently_expired{queue="codes"}', values: '_x17 197x3'}
      - {series: 'coterie_queues_recently_expired{queue="quick"}', values: '1x9 0x10'}
      - {series: 'coterie_queues_recently_dropped{queue="feed"}', values: '0x16 3x3'}
      - {series: 'coterie_queues_full{queue="feed"}', values: '1x16 0 1x2'}
      - {series: 'coterie_queues_full{queue="quick"}', values: '0x17 1x2'}
      - {series: 'coterie_queues_dead{queue="poison"}', values: '1x20'}
      - {series: 'coterie_queues_dead{queue="quick"}', values: '0x20'}
    promql_expr_test:
      - expr: sum without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="CoterieQueueStalled",queue="moved"}', value: 1}
          - {labels: '{alertname="CoterieQueueFailing",queue="poison"}', value: 1}
          - {labels: '{alertname="CoterieQueueExpiring",queue="codes"}', value: 1}
          - {labels: '{alertname="CoterieQueueDropping",queue="feed"}', value: 1}
          - {labels: '{alertname="CoterieQueueFull",queue="feed"}', value: 1}
          - {labels: '{alertname="CoterieDeadLetters",queue="poison"}', value: 1}

  - name: limits
    interval: 1m
    input_series:
      - {series: 'coterie_limit_used_ratio{node="a",limit="fences"}', values: '0.75x20'}
      - {series: 'coterie_limit_used_ratio{node="a",limit="queues"}', values: '0.74x20'}
      - {series: 'coterie_limit_info{node="a",limit="fences",largest="carts/",step="delete some"}', values: '1x17 stale'}
      - {series: 'coterie_limit_info{node="a",limit="fences",largest="orders/",step="delete some"}', values: '_x18 1x2'}
    alert_rule_test:
      - alertname: CoterieLimitNear
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, node: a, limit: fences}
            exp_annotations:
              summary: "a uses 75% of its limit fences. Largest user: orders/. Next: delete some."
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing",node="a"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="CoterieLimitNear"}', value: 1}

  - name: body files
    interval: 1m
    input_series:
      - {series: 'up{job="coterie"}', values: '1x40'}
      - {series: 'coterie_raft_missing_body_bytes{node="stuck",group="1"}', values: '500x40'}
      - {series: 'coterie_raft_missing_body_bytes{node="stuck",group="2"}', values: '500x40'}
      - {series: 'coterie_raft_missing_body_bytes{node="copying",group="1"}', values: '0x20 900-10x19'}
      - {series: 'coterie_raft_missing_body_bytes{node="whole",group="1"}', values: '0x40'}
    promql_expr_test:
      - expr: sum without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="CoterieBodyFilesMissing",node="stuck"}', value: 1}

  - name: overload
    interval: 1m
    input_series:
      - {series: 'up{job="coterie"}', values: '1x40'}
      - {series: 'coterie_overload_seconds_total{node="flooded"}', values: '0+55x20'}
      - {series: 'coterie_overload_seconds_total{node="bursts"}', values: '0+5x20'}
    promql_expr_test:
      - expr: sum without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="CoterieOverloaded",node="flooded"}', value: 1}

  - name: caches
    interval: 1m
    input_series:
      - {series: 'up{job="coterie"}', values: '1x40'}
      - {series: 'coterie_store_up{node="a"}', values: '0x20'}
      - {series: 'coterie_store_full{node="b"}', values: '1x20'}
      - {series: 'coterie_store_up{node="c"}', values: '1x20'}
      - {series: 'coterie_store_full{node="c"}', values: '0x20'}
    promql_expr_test:
      - expr: sum without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="CoterieStoreFailing",node="a"}', value: 1}
          - {labels: '{alertname="CoterieStoreFailing",node="b"}', value: 1}

  - name: backups
    interval: 5m
    input_series:
      - {series: 'up{job="coterie"}', values: '1x330'}
      - {series: 'coterie_placement_backup_timestamp_seconds{job="never"}', values: '0x330'}
      - {series: 'coterie_placement_backup_timestamp_seconds{job="old"}', values: '60x330'}
      - {series: 'coterie_placement_backup_timestamp_seconds{job="restarted",node="a"}', values: '0x119 36000x10 0x200'}
      - {series: 'coterie_placement_backup_timestamp_seconds{job="restarted",node="b"}', values: '0x330'}
    promql_expr_test:
      - expr: sum without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 27h
        exp_samples:
          - {labels: '{alertname="CoterieBackupTooOld",job="never"}', value: 1}
          - {labels: '{alertname="CoterieBackupTooOld",job="old"}', value: 1}
