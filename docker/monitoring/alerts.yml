# Prometheus alert rules. Each cluster needs its own job, with a name that starts with "coterie".
groups:
  - name: coterie
    rules:
      # A target that is down has no node name. It is a dead member's if all live members are up.
      # A dead member that is only cut off from the others is up too, and must not count as live.
      - alert: CoterieNodeDown
        expr: >-
          up{job=~"coterie.*"} == 0 unless on (job)
          (count by (job) (coterie_members > 0 unless on (job, node) label_replace(coterie_member_dead == 1, "node", "$1", "member", "(.*)"))
          >= max by (job) (coterie_members - (coterie_dead_members > 0)))
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}. Check the process and the token."

      # Discovery finds no target for a pod that is Pending, so it has no `up` series.
      - alert: CoterieNodeMissing
        expr: >-
          min by (job) ((coterie_members - coterie_dead_members or coterie_members) > 0)
          > count by (job) (up unless on (job, instance)
          (coterie_members and on (job, node) label_replace(coterie_member_dead == 1, "node", "$1", "member", "(.*)")))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The cluster has more live members than Prometheus has targets. Run coterie status."

      - alert: CoterieMemberDead
        expr: max by (job) (coterie_unreplaced_members) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A dead member has not been replaced. Start it, add a node, or remove it. Run coterie status."

      - alert: CoterieRepairUnfinished
        expr: max by (job) (coterie_dead_replicas) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "A dead member's copies or votes have not moved yet. Run coterie status."

      - alert: CoterieUpgradeUnfinished
        expr: max by (job, withheld) (coterie_upgrade_unfinished) == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "An unfinished upgrade withholds {{ $labels.withheld }}. Upgrade every node, and run 'coterie upgrade finish'."

      # Also for a job that has lost all its targets, and if no job has any.
      - alert: CoterieClusterDown
        expr: >-
          (max by (job) (max_over_time(up{job=~"coterie.*"}[1d])) unless max by (job) (up == 1))
          or absent_over_time(up{job=~"coterie.*"}[1d])
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No node can be scraped. Run coterie status."

      - alert: CoterieNodeUnhealthy
        expr: coterie_healthy == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} is unhealthy. GET /health gives the reasons."

      - alert: CoterieNoLeader
        expr: max by (job, group) (coterie_raft_role{role="leader"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Group {{ $labels.group }} has no leader. Run coterie status."

      - alert: CoterieFrequentElections
        expr: max by (job) (changes(coterie_raft_term[15m])) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Leaders keep changing. Check the network, disks and CPU."

      - alert: CoterieReplicaLagging
        expr: max by (job, peer) (coterie_raft_peer_lag_entries) > 1000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.peer }} is behind its leaders. Check its disk and network."

      - alert: CoterieSlowDisk
        expr: coterie_log_write_p99_seconds > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Log writes on {{ $labels.node }} are slow. Check its disk."

      - alert: CoterieQueueStalled
        expr: max by (job, queue) (coterie_queues_oldest_seconds unless coterie_queues_paused == 1) > 600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Messages are waiting in {{ $labels.queue }}. Run `coterie queue why` on it."

      - alert: CoterieQueueFailing
        # The range bridges a scrape that finds no leader, or that follows a batch of acks.
        expr: max by (job, queue) (avg_over_time(coterie_queues_failing[3m]) unless coterie_queues_paused == 1) > 0.5
        for: 6m  # One burst of failures sets the gauge for five minutes.
        labels: {severity: warning}
        annotations:
          summary: "The jobs of {{ $labels.queue }} keep failing. Run `coterie queue why` on it."

      - alert: CoterieQueueExpiring
        expr: max by (job, queue) (coterie_queues_recently_expired) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.queue }} loses messages to their TTL. Run `coterie queue why` on it."

      - alert: CoterieQueueDropping
        expr: max by (job, queue) (coterie_queues_recently_dropped) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.queue }} drops messages for room. Run `coterie queue why` on it."

      - alert: CoterieQueueFull
        expr: max by (job, queue) (avg_over_time(coterie_queues_full[3m])) > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.queue }} has no room for puts. Run `coterie queue why` on it."

      - alert: CoterieDeadLetters
        expr: max by (job, queue) (coterie_queues_dead) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.queue }} has dead letters. Read their reasons, then redrive them."

      - alert: CoterieLimitNear
        expr: coterie_limit_used_ratio >= 0.75
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.node }} uses {{ $value | humanizePercentage }} of its limit {{ $labels.limit }}.
            {{- range printf "coterie_limit_info{job=%q,node=%q,limit=%q}" $labels.job $labels.node $labels.limit | query }}
            {{- printf " Largest user: %s. Next: %s." (or .Labels.largest "see 'coterie status'") .Labels.step }}
            {{- end }}

      - alert: CoterieOverloaded
        expr: rate(coterie_overload_seconds_total[5m]) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} gets more requests than it can serve. The dashboard names their senders. Slow those down, or add CPU or nodes."

      - alert: CoterieBodyFilesMissing
        expr: sum without (group) (coterie_raft_missing_body_bytes) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} still lacks message bodies. Keep the other nodes running, and run 'coterie status'."

      # The time is 0 if no backup was made. A node forgets it when it restarts, hence the range.
      - alert: CoterieBackupTooOld
        expr: time() - max by (job) (max_over_time(coterie_placement_backup_timestamp_seconds[25h])) > 25 * 3600
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "No scheduled backup has succeeded for a day. Check the timer or the CronJob coterie-backup."

      - alert: CoterieStoreFailing
        expr: coterie_store_up == 0 or coterie_store_full == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The cache store of {{ $labels.node }} is down or full. Check Redis."
