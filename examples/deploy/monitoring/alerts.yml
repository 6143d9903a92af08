# Prometheus alert rules for raftmap. They expect the job name `raftmap`, and a label `cluster` on every target, as in
# prometheus.yml. After a change, run `promtool test rules alerts.test.yml`.
#
# `critical`: clients fail, or data is at risk. No restart of one member and no election raises one.
groups:
  - name: raftmap
    rules:
      # The second half finds targets that answer, but are no raftmap members.
      - alert: RaftmapClusterDown
        expr: |
          max by (cluster) (up{job="raftmap"}) == 0
            or (group by (cluster) (up{job="raftmap"}) unless group by (cluster) (raftmap_has_leader))
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "No member of cluster {{ $labels.cluster }} can be scraped"
          description: "All members are down or still loading, or Prometheus cannot reach their --http addresses."

      # Without a target there is no `up`. A cluster is remembered for a week: silence this for one that you have retired.
      - alert: RaftmapTargetsMissing
        expr: |
          (group by (cluster) (last_over_time(up{job="raftmap"}[7d])) unless group by (cluster) (up{job="raftmap"}))
            or absent_over_time(up{job="raftmap"}[7d])
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "Prometheus has no raftmap target{{ with $labels.cluster }} in cluster {{ . }}{{ end }}"
          description: "No other alert can fire. The members were deleted, or service discovery has lost them."

      # A member may remember a leader that no quorum confirms.
      - alert: RaftmapNoLeader
        expr: max by (cluster) (raftmap_has_leader) == 0 or max by (cluster) (raftmap_ready) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Cluster {{ $labels.cluster }} has no leader"
          description: "Writes and linearizable reads fail. Bring a quorum of the voters up, and check UDP between them."

      # Four outages in a quarter of an hour, each of which may be too short for the alerts above.
      - alert: RaftmapClusterFlapping
        expr: changes((max by (cluster) (raftmap_has_leader or 0 * up{job="raftmap"}))[15m:30s]) >= 8
        labels:
          severity: critical
        annotations:
          summary: "Cluster {{ $labels.cluster }} keeps losing its last leader"
          description: "Look for members that crash after each start, such as for lack of memory, and for packet loss."

      - alert: RaftmapSeveralClusterIds
        expr: count by (cluster) (group by (cluster, cluster_id) (raftmap_cluster_info)) > 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "The members of cluster {{ $labels.cluster }} have {{ $value }} cluster ids"
          description: "They are separate clusters, and share no writes. `raftmap status` shows which member has which id."

      # A deposed leader steps down within an election timeout.
      - alert: RaftmapSeveralLeaders
        expr: sum by (cluster) (raftmap_is_leader) > 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "Cluster {{ $labels.cluster }} has {{ $value }} leaders"
          description: "Each takes writes that the others never see, or several clusters have one `cluster` label. Run `raftmap status`."

      # A node that is meant to be alone has neither another node's address nor another target beside it.
      - alert: RaftmapRestoredNodeAlone
        expr: |
          (raftmap_restore_epoch > 0 and raftmap_voters == 1)
            and (raftmap_expects_peers == 1 or (raftmap_voters and on (cluster) count by (cluster) (up{job="raftmap"}) > 1))
            unless ignoring (peer) raftmap_peer_connected == 1
        for: 4m
        labels:
          severity: critical
        annotations:
          summary: "No member has joined the restored node {{ $labels.instance }}"
          description: "It waits for the members that `raftmap init` has listed, or has every write on one disk only. Start the other members with empty data directories."

      # Reads may go on meanwhile, so the members can be ready.
      - alert: RaftmapWritesStalled
        expr: |
          raftmap_is_leader == 1 and raftmap_last_index > raftmap_commit_index and changes(raftmap_commit_index[2m]) == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "The leader of cluster {{ $labels.cluster }} commits nothing"
          description: "The disks of a quorum hang or are full. `raftmap status` shows who lags."

      - alert: RaftmapWritesRefusedAtQuota
        expr: sum by (cluster) (increase(raftmap_requests_refused_total{reason="quota"}[5m])) > 0
        labels:
          severity: critical
        annotations:
          summary: "Cluster {{ $labels.cluster }} refuses writes at its quota"
          description: "Delete keys, or add the memory or disk that `raftmap quota` names."

      # A member keeps room for another copy of the map, so this can begin while the disk is far from full.
      - alert: RaftmapWritesRefusedForSpace
        expr: sum by (cluster) (increase(raftmap_requests_refused_total{reason="no_space"}[5m])) > 0
        labels:
          severity: critical
        annotations:
          summary: "Cluster {{ $labels.cluster }} refuses writes for lack of disk space"
          description: "Free some space on the disks that `raftmap status` names, enlarge them, or delete keys; no restart is needed."

      # A member is repaired from the leader's copy, so one damaged member of several is only a warning.
      - alert: RaftmapDamageThreatensData
        expr: sum by (cluster) (raftmap_table_damaged) >= max by (cluster) (ceil(raftmap_voters / 2) > 0)
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Half or more of the voters of cluster {{ $labels.cluster }} have damaged tables"
          description: "Keep every data directory. Unless `raftmap status` shows a repair under way, restore the map from a backup."

      - alert: RaftmapTableDamaged
        expr: raftmap_table_damaged == 1 or increase(raftmap_table_damage_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has found a damaged table"
          description: "A member of a cluster is repaired by itself, and `raftmap status` shows how far that is. Check its disk."

      - alert: RaftmapScrubOverdue
        expr: raftmap_scrub_age_seconds > 2 * (raftmap_scrub_period_seconds > 0)
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The scrub on {{ $labels.instance }} has not completed a pass in twice its period"
          description: "Damage may wait unseen. Its disk is too slow for this --scrub-period, or its log shows reads that fail."

      # A single voter never tolerates a failure, so it is left out.
      - alert: RaftmapNoFailureTolerated
        expr: min by (cluster) (raftmap_failures_tolerated and raftmap_voters > 1) == 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "One more failure stops cluster {{ $labels.cluster }}"
          description: "Restart or replace the voter that `raftmap status` shows as unreachable, full or behind."

      # An hour leaves time to send a large map to the first new member.
      - alert: RaftmapSoleVoter
        expr: raftmap_voters == 1 and raftmap_expects_peers == 1 and raftmap_is_leader == 1
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is the only voter, and has other nodes' addresses"
          description: "The map is on one disk only. `raftmap status` shows why the others do not vote."

      - alert: RaftmapMemberDown
        expr: up{job="raftmap"} == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped"
          description: "The member is down or fenced, is still loading its data, or runs without --http."

      # The second half finds a target that answers, but is no raftmap member.
      - alert: RaftmapMemberNotReady
        expr: raftmap_ready == 0 or (up{job="raftmap"} == 1 unless raftmap_has_leader)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} can be scraped, but is not ready"
          description: "It is cut off, behind, or waits to become a member. Its /readyz says which."

      # The range bridges a disk that is full only most of the time. If no member applies, RaftmapNoLeader fires too.
      - alert: RaftmapMemberCannotApply
        expr: max_over_time(raftmap_apply_stalled[1m]) == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot apply writes; the cause is: {{ $labels.cause }}"
          description: "Its /readyz and `raftmap status` have the figures and the remedy. Writes fail while this member leads."

      # The count is kept on disk, so it includes the starts between two scrapes.
      - alert: RaftmapMemberRestarting
        expr: round(increase(raftmap_starts_total[30m])) > 3
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} keeps restarting"
          description: "Its log or its supervisor says why it stops."

      # Also finds a member that service discovery has dropped, for which there is no `up`.
      - alert: RaftmapMemberDisconnected
        expr: max by (cluster, peer) (raftmap_peer_connected and ignoring (peer) raftmap_is_leader == 1) == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The leader of cluster {{ $labels.cluster }} has no connection to node {{ $labels.peer }}"
          description: "If the member is running, check UDP between the two, and its certificate."

      # A name may lead to another machine for a while after a member has moved.
      - alert: RaftmapWrongAddress
        expr: max by (cluster, member) (raftmap_wrong_address) == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.member }} of cluster {{ $labels.cluster }} does not answer at its address"
          description: "`raftmap status` says who does. Correct the member's --advertise."

      - alert: RaftmapMapNearQuota
        expr: max by (cluster) (raftmap_map_bytes / raftmap_map_quota_bytes) > 0.8
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The map of cluster {{ $labels.cluster }} uses {{ $value | humanizePercentage }} of its quota"
          description: "At the quota, writes that grow the map are refused. Delete keys, or add the memory or disk that `raftmap quota` names."

      # A process with more than the limit embeds a member, which has only a share of it.
      - alert: RaftmapMemoryNearLimit
        expr: raftmap_memory_resident_bytes / raftmap_memory_limit_bytes > 0.95 <= 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its memory"
          description: "It may be killed. Add memory, or look for many long values in flight and for read snapshots that stay open."

      # Misses of pairs are usual in a map larger than memory, and so are those of indexes while the cache warms up.
      - alert: RaftmapIndexesExceedCache
        expr: >-
          rate(raftmap_cache_misses_total{block="index"}[10m]) > 100
          > rate(raftmap_cache_hits_total{block="index"}[10m]) / 10
        for: 20m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} reads {{ $value | humanize }} index blocks a second that its cache lacks"
          description: "Its cold reads cost two reads of the disk instead of one. Raise its limit on memory."

      # A bulk load may cause this too, and then only takes longer.
      - alert: RaftmapMergesFallBehind
        expr: rate(raftmap_merge_wait_seconds_total[10m]) > 0.5
        for: 20m
        labels:
          severity: warning
        annotations:
          summary: "Writes on {{ $labels.instance }} wait for merges {{ $value | humanizePercentage }} of the time"
          description: "Its disk is too slow for this rate of writes, or has no room for a merge."

      # The spare space includes what merges of tables give back, so no merge raises this or the next two.
      - alert: RaftmapDiskLow
        expr: raftmap_disk_spare_bytes < raftmap_disk_needed_bytes or raftmap_disk_short == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.instance }} may lack room for the next snapshot or merge"
          description: "Such a member may fall behind, and writes fail once no quorum has that room. Free some space."

      # The short range leaves out a single large file.
      - alert: RaftmapDiskFillsUp
        expr: |
          predict_linear(raftmap_disk_spare_bytes[1h], 12 * 3600) < raftmap_disk_needed_bytes
            and predict_linear(raftmap_disk_spare_bytes[15m], 12 * 3600) < raftmap_disk_needed_bytes
            and delta(raftmap_disk_spare_bytes[15m]) < 0
        for: 20m
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.instance }} will be full within 12 hours"
          description: "Find what grows on it, or enlarge it."

      # The rest leaves out the node's own snapshot, unless that takes nearly all the space.
      - alert: RaftmapDiskFullSoon
        expr: |
          predict_linear(raftmap_disk_spare_bytes[3m], 3600) < 0
            and (
              max_over_time(raftmap_disk_spare_bytes[1h]) - raftmap_disk_spare_bytes > 1.25 * raftmap_disk_needed_bytes
                or raftmap_disk_spare_bytes < 0.25 * raftmap_disk_needed_bytes
            )
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "The disk of {{ $labels.instance }} will be full within an hour"
          description: "Stop what grows on it, or free some space."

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
