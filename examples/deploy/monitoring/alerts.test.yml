# Unit tests of alerts.yml: `promtool test rules alerts.test.yml`. tests/external/monitoring/outages.py plays whole outages.
rule_files:
  - alerts.yml
evaluation_interval: 1m

tests:
  - name: a healthy cluster, just short of every threshold, raises nothing
    interval: 1m
    input_series:
      - { series: 'up{job="raftmap", cluster="a", instance="n1"}', values: "1x30" }
      - { series: 'raftmap_has_leader{job="raftmap", cluster="a", instance="n1"}', values: "1x30" }
      - { series: 'raftmap_is_leader{job="raftmap", cluster="a", instance="n1"}', values: "1x30" }
      - { series: 'raftmap_voters{job="raftmap", cluster="a", instance="n1"}', values: "3x30" }
      - { series: 'up{job="raftmap", cluster="a", instance="n2"}', values: "1x30" }
      - { series: 'raftmap_has_leader{job="raftmap", cluster="a", instance="n2"}', values: "1x30" }
      - { series: 'raftmap_is_leader{job="raftmap", cluster="a", instance="n2"}', values: "0x30" }
      - { series: 'raftmap_voters{job="raftmap", cluster="a", instance="n2"}', values: "3x30" }
      - { series: 'up{job="raftmap", cluster="a", instance="n3"}', values: "1x30" }
      - { series: 'raftmap_has_leader{job="raftmap", cluster="a", instance="n3"}', values: "1x30" }
      - { series: 'raftmap_is_leader{job="raftmap", cluster="a", instance="n3"}', values: "0x30" }
      - { series: 'raftmap_voters{job="raftmap", cluster="a", instance="n3"}', values: "3x30" }
      - { series: 'raftmap_failures_tolerated{job="raftmap", cluster="a", instance="n1"}', values: "1x30" }
      - { series: 'raftmap_peer_connected{job="raftmap", cluster="a", instance="n1", peer="2"}', values: "1x30" }
      - { series: 'raftmap_peer_connected{job="raftmap", cluster="a", instance="n1", peer="3"}', values: "1x30" }
      # Followers need no connection to each other.
      - { series: 'raftmap_peer_connected{job="raftmap", cluster="a", instance="n2", peer="3"}', values: "0x30" }
      - { series: 'raftmap_map_bytes{job="raftmap", cluster="a", instance="n1"}', values: "800x30" }
      - { series: 'raftmap_map_quota_bytes{job="raftmap", cluster="a", instance="n1"}', values: "1000x30" }
      - { series: 'raftmap_disk_full{job="raftmap", cluster="a", instance="n1"}', values: "0x30" }
      - { series: 'raftmap_leader_changes_total{job="raftmap", cluster="a", instance="n1"}', values: "1x20 2 3 4x7" }
      - { series: 'raftmap_fsync_duration_seconds_bucket{job="raftmap", cluster="a", instance="n1", le="0.064"}', values: "0+995x30" }
      - { series: 'raftmap_fsync_duration_seconds_bucket{job="raftmap", cluster="a", instance="n1", le="0.256"}', values: "0+995x30" }
      - { series: 'raftmap_fsync_duration_seconds_bucket{job="raftmap", cluster="a", instance="n1", le="+Inf"}', values: "0+1000x30" }
      # Another job's target is no member.
      - { series: 'up{job="other", instance="n9"}', values: "0x30" }
    promql_expr_test:
      # ALERTS also has the alerts that are only pending.
      - { expr: "count_over_time(ALERTS[30m])", eval_time: 30m, exp_samples: [] }

  - name: no member of one cluster has a leader, while in another only one member is cut off
    interval: 1m
    input_series:
      - { series: 'raftmap_has_leader{job="raftmap", cluster="a", instance="n1"}', values: "1 1 0x3 1x5" }
      - { series: 'raftmap_has_leader{job="raftmap", cluster="a", instance="n2"}', values: "1 1 0x9" }
      - { series: 'raftmap_has_leader{job="raftmap", cluster="b", instance="m1"}', values: "1x10" }
      - { series: 'raftmap_has_leader{job="raftmap", cluster="b", instance="m2"}', values: "0x10" }
    alert_rule_test:
      - { alertname: RaftmapNoLeader, eval_time: 2m, exp_alerts: [] }
      - { alertname: RaftmapNoLeader, eval_time: 6m, exp_alerts: [] }
      - alertname: RaftmapNoLeader
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: critical, cluster: a }
            exp_annotations:
              summary: "Cluster a has no leader"
              description: "Writes and linearizable reads fail. Bring a quorum of the voters up, and check UDP between them."

  - name: nothing is tolerated across a change of leader, and a single voter is left out
    interval: 1m
    input_series:
      - { series: 'raftmap_failures_tolerated{job="raftmap", cluster="a", instance="n1"}', values: "1 0x4 stale" }
      - { series: 'raftmap_failures_tolerated{job="raftmap", cluster="a", instance="n2"}', values: "_x6 0x10" }
      - { series: 'raftmap_voters{job="raftmap", cluster="a", instance="n1"}', values: "3x16" }
      - { series: 'raftmap_voters{job="raftmap", cluster="a", instance="n2"}', values: "3x16" }
      - { series: 'raftmap_failures_tolerated{job="raftmap", cluster="b", instance="m1"}', values: "0x16" }
      - { series: 'raftmap_voters{job="raftmap", cluster="b", instance="m1"}', values: "1x16" }
    alert_rule_test:
      - { alertname: RaftmapNoFailureTolerated, eval_time: 10m, exp_alerts: [] }
      - alertname: RaftmapNoFailureTolerated
        eval_time: 11m
        exp_alerts:
          - exp_labels: { severity: warning, cluster: a }
            exp_annotations:
              summary: "One more failure stops cluster a"
              description: "Restart or replace the voter that `raftmap status` shows as unreachable, full or behind."

  - name: one member stays down, and another only restarts
    interval: 1m
    input_series:
      - { series: 'up{job="raftmap", cluster="a", instance="n1"}', values: "1 0x10" }
      - { series: 'up{job="raftmap", cluster="a", instance="n2"}', values: "1x4 0 0 1x4" }
    alert_rule_test:
      - { alertname: RaftmapMemberDown, eval_time: 5m, exp_alerts: [] }
      - alertname: RaftmapMemberDown
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: warning, job: raftmap, cluster: a, instance: n1 }
            exp_annotations:
              summary: "n1 cannot be scraped"
              description: "The member is down or fenced, is still loading its data, or runs without --http."

  - name: the leader has lost one member
    interval: 1m
    input_series:
      - { series: 'raftmap_is_leader{job="raftmap", cluster="a", instance="n1"}', values: "1x10" }
      - { series: 'raftmap_is_leader{job="raftmap", cluster="a", instance="n2"}', values: "0x10" }
      - { series: 'raftmap_peer_connected{job="raftmap", cluster="a", instance="n1", peer="2"}', values: "1x10" }
      - { series: 'raftmap_peer_connected{job="raftmap", cluster="a", instance="n1", peer="3"}', values: "1 0x9" }
      - { series: 'raftmap_peer_connected{job="raftmap", cluster="a", instance="n2", peer="3"}', values: "1x10" }
    alert_rule_test:
      - { alertname: RaftmapMemberDisconnected, eval_time: 5m, exp_alerts: [] }
      - alertname: RaftmapMemberDisconnected
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: warning, cluster: a, peer: "3" }
            exp_annotations:
              summary: "The leader of cluster a has no connection to node 3"
              description: "If the member is running, check UDP between the two, and its certificate."

  - name: one member's address stays wrong, and another's only for a while
    interval: 1m
    input_series:
      - { series: 'raftmap_wrong_address{job="raftmap", cluster="a", instance="n1", member="2"}', values: "0 1x15" }
      - { series: 'raftmap_wrong_address{job="raftmap", cluster="a", instance="n2", member="2"}', values: "0x16" }
      - { series: 'raftmap_wrong_address{job="raftmap", cluster="a", instance="n1", member="3"}', values: "1x5 0x10" }
    alert_rule_test:
      - { alertname: RaftmapWrongAddress, eval_time: 10m, exp_alerts: [] }
      - alertname: RaftmapWrongAddress
        eval_time: 11m
        exp_alerts:
          - exp_labels: { severity: warning, cluster: a, member: "2" }
            exp_annotations:
              summary: "Node 2 of cluster a does not answer at its address"
              description: "`raftmap status` says who does. Correct the member's --advertise."

  - name: one map nears its quota, and another has none
    interval: 1m
    input_series:
      - { series: 'raftmap_map_bytes{job="raftmap", cluster="a", instance="n1"}', values: "700 850x9" }
      - { series: 'raftmap_map_quota_bytes{job="raftmap", cluster="a", instance="n1"}', values: "1000x10" }
      - { series: 'raftmap_map_bytes{job="raftmap", cluster="b", instance="m1"}', values: "9000x10" }
    alert_rule_test:
      - { alertname: RaftmapMapNearQuota, eval_time: 5m, exp_alerts: [] }
      - alertname: RaftmapMapNearQuota
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: warning, cluster: a }
            exp_annotations:
              summary: "The map of cluster a uses 85% of its quota"
              description: "At the quota, writes that grow the map are refused. Delete keys, or add the memory or disk that `raftmap quota` names."

  - name: a disk is full at times
    interval: 1m
    input_series:
      - { series: 'raftmap_disk_full{job="raftmap", cluster="a", instance="n1"}', values: "0 0 1 0 1 0x10" }
      - { series: 'raftmap_disk_full{job="raftmap", cluster="a", instance="n2"}', values: "0x15" }
    alert_rule_test:
      - { alertname: RaftmapDiskFull, eval_time: 1m, exp_alerts: [] }
      - { alertname: RaftmapDiskFull, eval_time: 10m, exp_alerts: [] }
      - alertname: RaftmapDiskFull
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: critical, job: raftmap, cluster: a, instance: n1 }
            exp_annotations:
              summary: "The disk of n1 is full"
              description: "Writes fail while this member leads. Free some space; no restart is needed."

  - name: the leader changes four times
    interval: 1m
    input_series:
      - { series: 'raftmap_leader_changes_total{job="raftmap", cluster="a", instance="n1"}', values: "1x20 2 3 4 5x20" }
    alert_rule_test:
      - { alertname: RaftmapFrequentLeaderChanges, eval_time: 23m, exp_alerts: [] }
      - { alertname: RaftmapFrequentLeaderChanges, eval_time: 40m, exp_alerts: [] }
      - alertname: RaftmapFrequentLeaderChanges
        eval_time: 24m
        exp_alerts:
          - exp_labels: { severity: warning, cluster: a }
            exp_annotations:
              summary: "Cluster a changed its leader 4 times in 15 minutes"
              description: "Look for restarts, packet loss, starved CPUs, or election timeouts too short for the network."

  - name: three changes are not extrapolated to more, when the window begins between two samples
    interval: 40s
    input_series:
      - { series: 'raftmap_leader_changes_total{job="raftmap", cluster="a", instance="n1"}', values: "1x30 2 3 4x10" }
    alert_rule_test:
      - { alertname: RaftmapFrequentLeaderChanges, eval_time: 24m, exp_alerts: [] }

  - name: 5% of the syncs are slow
    interval: 1m
    input_series:
      - { series: 'raftmap_fsync_duration_seconds_bucket{job="raftmap", cluster="a", instance="n1", le="0.064"}', values: "0+950x20" }
      - { series: 'raftmap_fsync_duration_seconds_bucket{job="raftmap", cluster="a", instance="n1", le="0.256"}', values: "0+950x20" }
      - { series: 'raftmap_fsync_duration_seconds_bucket{job="raftmap", cluster="a", instance="n1", le="0.512"}', values: "0+1000x20" }
      - { series: 'raftmap_fsync_duration_seconds_bucket{job="raftmap", cluster="a", instance="n1", le="+Inf"}', values: "0+1000x20" }
    alert_rule_test:
      - { alertname: RaftmapSlowSyncs, eval_time: 10m, exp_alerts: [] }
      - alertname: RaftmapSlowSyncs
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: warning, job: raftmap, cluster: a, instance: n1 }
            exp_annotations:
              summary: "The 99th percentile of sync times on n1 is above 100 ms"
              description: "Every write waits for a quorum of disks. Check this disk, and what else uses it."
