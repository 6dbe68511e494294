# An alert for each kind of alarm, and for processes that can report none. `quorate status` and the
# dashboard show the details and the remedy. `for` exceeds an election or the restart of one member.
#
# All members report the alarms about their cluster, so these rules merge them. They keep the labels
# `namespace` and `job`: add any other label by which you route alerts to each list after `by`. If
# your targets have a label `cluster`, Prometheus renames the id of the cluster to `exported_cluster`.
groups:
  - name: quorate
    rules:
      # A node publishes no alarms until it knows its cluster, so this state needs its own rule.
      - alert: QuorateNoCluster
        expr: quorate_has_cluster == 0
        for: 5m
        labels: {severity: critical}
        annotations: {summary: The node has not found its cluster}
      # The cluster that each unreachable target has served. The rule reads its own result, so it
      # remembers the cluster during an outage of any length, and across a restart of Prometheus.
      - record: instance:quorate_down:group
        expr: |
          group by (namespace, job, instance, cluster, exported_cluster) (
            last_over_time(quorate_up[1d]) or last_over_time(instance:quorate_down:group[1h])
          )
          and on (namespace, job, instance) up == 0
      # This also fires for a day if the targets are gone, so silence it after you delete a cluster.
      # It spares a cluster whose addresses serve another one, as after a restore. The last line is
      # for members whose targets have different labels `cluster`.
      - alert: QuorateClusterDown
        expr: |
          group by (namespace, job, cluster, exported_cluster) (
            (last_over_time(quorate_up[1d]) or instance:quorate_down:group)
            unless on (namespace, job, instance) quorate_up == 1
          )
          unless on (cluster, exported_cluster) quorate_up == 1
          unless on (exported_cluster) quorate_up{exported_cluster!=""} == 1
        for: 2m
        labels: {severity: critical}
        annotations: {summary: No member of the cluster runs or can be scraped}
      # A `Replica` exits when its node halts, before a scrape can see the alarm. Its process then
      # stays down, or keeps restarting. `ALERTS` keeps the alert firing for longer than a day.
      - alert: QuorateHalted
        expr: |
          quorate_alarm{kind="halted"} == 1
          or (
            up == 0 and up offset 5m and max_over_time(up[5m]) == 0
            and on (namespace, job, instance) (
              last_over_time(quorate_has_cluster[1d])
              or last_over_time(ALERTS{alertname="QuorateHalted"}[1h])
            )
          )
        labels: {severity: critical}
        annotations: {summary: "The node has halted, or its process has been down for five minutes"}
      - alert: QuorateRestarting
        expr: resets(quorate_log_sync_duration_seconds_count[30m]) > 2
        labels: {severity: critical}
        annotations: {summary: "The process keeps restarting, as after each halt of its node"}
      - alert: QuorateNotReady
        expr: quorate_alarm{kind="not_ready"} == 1
        for: 5m
        labels: {severity: critical}
        annotations: {summary: The node is not ready}
      - alert: QuorateUnconfirmed
        expr: quorate_alarm{kind="unconfirmed"} == 1
        for: 5m
        labels: {severity: warning}
        annotations: {summary: No quorum confirms the node in time}
      - alert: QuorateDiverged
        expr: quorate_alarm{kind="diverged"} == 1
        labels: {severity: critical}
        annotations: {summary: The state of the member differs from the state of a voter}
      - alert: QuorateDirectoryLost
        expr: quorate_alarm{kind="directory_lost"} == 1
        labels: {severity: critical}
        annotations: {summary: The data directory was deleted or replaced}
      - alert: QuorateDisputed
        expr: quorate_alarm{kind="disputed"} == 1
        for: 1m
        labels: {severity: critical}
        annotations: {summary: Another node has another history of this cluster}
      - alert: QuorateUnmergedFiles
        expr: quorate_alarm{kind="unmerged_files"} == 1
        labels: {severity: critical}
        annotations: {summary: Files that were set aside may have writes that the cluster lacks}
      - alert: QuorateCertificateExpired
        expr: quorate_alarm{kind="certificate_expired"} == 1
        labels: {severity: critical}
        annotations: {summary: A certificate or an authority has expired}
      - alert: QuorateDiskFull
        expr: quorate_alarm{kind="disk_full"} == 1
        for: 1m
        labels: {severity: critical}
        annotations: {summary: The disk has no room for data}
      - alert: QuorateDiskStalled
        expr: quorate_alarm{kind="disk_stalled"} == 1
        for: 1m
        labels: {severity: critical}
        annotations: {summary: The syncs of the log are too slow}
      - alert: QuorateQuota
        expr: max by (namespace, job, cluster, exported_cluster, kind) (quorate_alarm{kind="quota"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations: {summary: The live keys take three quarters of the quota}
      - alert: QuorateMemory
        expr: max by (namespace, job, cluster, exported_cluster, kind) (quorate_alarm{kind="memory"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations: {summary: The keys or a catch-up exceed the budget for the memory}
      - alert: QuorateShortHistory
        expr: max by (namespace, job, cluster, exported_cluster, kind) (quorate_alarm{kind="short_history"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations: {summary: The history is shorter than the settings ask for}
      - alert: QuorateClientLeases
        expr: max by (namespace, job, cluster, exported_cluster, kind) (quorate_alarm{kind="client_leases"}) == 1
        for: 10m
        labels: {severity: warning}
        annotations: {summary: The leases of a client are near their limit}
      - alert: QuorateDiskCorrupt
        expr: quorate_alarm{kind="disk_corrupt"} == 1
        labels: {severity: warning}
        annotations: {summary: The member has found corruption in its files}
      - alert: QuorateHealed
        expr: quorate_alarm{kind="healed"} == 1
        labels: {severity: warning}
        annotations: {summary: The node has lost its data and returned as a new member}
      - alert: QuorateSlowCall
        expr: quorate_alarm{kind="slow_call"} == 1
        for: 10m
        labels: {severity: warning}
        annotations: {summary: Calls are slow}
      - alert: QuorateMemberUnavailable
        expr: max by (namespace, job, cluster, exported_cluster, kind) (quorate_alarm{kind="member_unavailable"}) == 1
        for: 10m
        labels: {severity: warning}
        annotations: {summary: Another member is unavailable}
      - alert: QuorateVoterLagging
        expr: max by (namespace, job, cluster, exported_cluster, kind) (quorate_alarm{kind="voter_lagging"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations: {summary: A voter does not keep up with the writes}
      - alert: QuorateLinkCut
        expr: max by (namespace, job, cluster, exported_cluster, kind) (quorate_alarm{kind="link_cut"}) == 1
        for: 10m
        labels: {severity: warning}
        annotations: {summary: Two voters cannot reach each other}
      - alert: QuorateTooFewMembers
        expr: max by (namespace, job, cluster, exported_cluster, kind) (quorate_alarm{kind="too_few_members"}) == 1
        for: 10m
        labels: {severity: warning}
        annotations: {summary: The cluster has fewer members than intended voters}
      - alert: QuorateTooFewVoters
        expr: max by (namespace, job, cluster, exported_cluster, kind) (quorate_alarm{kind="too_few_voters"}) == 1
        for: 10m
        labels: {severity: warning}
        annotations: {summary: The cluster intends fewer voters than its members are set to}
      - alert: QuorateZoneAtRisk
        expr: max by (namespace, job, cluster, exported_cluster, kind) (quorate_alarm{kind="zone_at_risk"}) == 1
        for: 10m
        labels: {severity: warning}
        annotations: {summary: The loss of one zone would stop the cluster}
      - alert: QuorateCertificateExpiring
        expr: quorate_alarm{kind="certificate_expiring"} == 1
        labels: {severity: warning}
        annotations: {summary: A certificate or an authority expires soon}
      - alert: QuorateCertificateUnusable
        expr: quorate_alarm{kind="certificate_unusable"} == 1
        for: 1m
        labels: {severity: warning}
        annotations: {summary: The member could not start again with its certificate files}
      - alert: QuorateReadinessHeld
        expr: quorate_alarm{kind="readiness_held"} == 1
        for: 10m
        labels: {severity: warning}
        annotations: {summary: The application keeps its replica unready}
      - alert: QuorateRoleStalled
        expr: quorate_alarm{kind="role_stalled"} > 0
        labels: {severity: warning}
        annotations: {summary: The work of a role has stalled or is not polled}
      - alert: QuorateRoleFailing
        expr: quorate_alarm{kind="role_failing"} > 0
        for: 10m
        labels: {severity: warning}
        annotations: {summary: The work of a role keeps failing}
      - alert: QuorateUndecodableRecord
        expr: quorate_alarm{kind="undecodable_record"} > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: An index cannot decode a record}
      - alert: QuorateScheduleAhead
        expr: max by (namespace, job, cluster, exported_cluster, kind) (quorate_alarm{kind="schedule_ahead"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations: {summary: The cursor of a schedule is in the future}
      - alert: QuorateScheduleStalled
        expr: max by (namespace, job, cluster, exported_cluster, kind) (quorate_alarm{kind="schedule_stalled"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations: {summary: A schedule makes no jobs}
      - alert: QuorateScheduleReplaced
        expr: quorate_alarm{kind="schedule_replaced"} > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: A stored schedule differs from the definition of a runner}
      - alert: QuorateUnclaimedJobs
        expr: max by (namespace, job, cluster, exported_cluster, kind) (quorate_alarm{kind="unclaimed_jobs"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations: {summary: A queue has ready jobs that no worker takes}
      - alert: QuorateStuckJobs
        expr: max by (namespace, job, cluster, exported_cluster, kind) (quorate_alarm{kind="stuck_jobs"}) == 1
        for: 10m
        labels: {severity: warning}
        annotations: {summary: The workers of a queue hang in their jobs}
      - alert: QuorateDeadJobs
        expr: max by (namespace, job, cluster, exported_cluster, kind) (quorate_alarm{kind="dead_jobs"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations: {summary: A queue has dead jobs}
