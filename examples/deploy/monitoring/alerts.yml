# Prometheus alert rules for raftmap. They expect the job name `raftmap`, and a label `cluster` on every target, as in
# prometheus.yml. After a change, run `promtool test rules alerts.test.yml`.
groups:
  - name: raftmap
    rules:
      - alert: RaftmapNoLeader
        expr: max by (cluster) (raftmap_has_leader) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Cluster {{ $labels.cluster }} has no leader"
          description: "Writes and linearizable reads fail. Bring a quorum of the voters up, and check UDP between them."

      # A single voter never tolerates a failure, so it is left out.
      - alert: RaftmapNoFailureTolerated
        expr: min by (cluster) (raftmap_failures_tolerated and raftmap_voters > 1) == 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "One more failure stops cluster {{ $labels.cluster }}"
          description: "Restart or replace the voter that `raftmap status` shows as unreachable, full or behind."

      - alert: RaftmapMemberDown
        expr: up{job="raftmap"} == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped"
          description: "The member is down, is still loading its data, or runs without --http."

      # Also finds a member that service discovery has dropped, for which there is no `up`.
      - alert: RaftmapMemberDisconnected
        expr: max by (cluster, peer) (raftmap_peer_connected and ignoring (peer) raftmap_is_leader == 1) == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The leader of cluster {{ $labels.cluster }} has no connection to node {{ $labels.peer }}"
          description: "If the member is running, check UDP between the two, and its certificate."

      - alert: RaftmapMapNearQuota
        expr: max by (cluster) (raftmap_map_bytes / raftmap_map_quota_bytes) > 0.8
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The map of cluster {{ $labels.cluster }} uses {{ $value | humanizePercentage }} of its quota"
          description: "At the quota, writes that grow the map are refused. Delete keys, add memory, or run `raftmap quota`."

      # A disk that is nearly full changes between the two states as the log is compacted.
      - alert: RaftmapDiskFull
        expr: max_over_time(raftmap_disk_full[5m]) == 1
        labels:
          severity: critical
        annotations:
          summary: "The disk of {{ $labels.instance }} is full"
          description: "Writes fail while this member leads. Free some space; no restart is needed."

      # `increase` extrapolates, and would turn three changes into slightly more than three.
      - alert: RaftmapFrequentLeaderChanges
        expr: max by (cluster) (round(increase(raftmap_leader_changes_total[15m]))) > 3
        labels:
          severity: warning
        annotations:
          summary: "Cluster {{ $labels.cluster }} changed its leader {{ $value }} times in 15 minutes"
          description: "Look for restarts, packet loss, starved CPUs, or election timeouts too short for the network."

      - alert: RaftmapSlowSyncs
        expr: histogram_quantile(0.99, rate(raftmap_fsync_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The 99th percentile of sync times on {{ $labels.instance }} is above 100 ms"
          description: "Every write waits for a quorum of disks. Check this disk, and what else uses it."
