# Prometheus recording and alerting rules for Coffer. Each alert has a runbook of the same name in docs/runbooks.
# Set the external label `coffer_runbooks` to the address of that directory to make `runbook_url` a link.
# The availability objective is 99.9% of requests over 30 days. Tests: deploy/helm/tests/alerts.
groups:
  - name: coffer.rules
    rules:
      - record: coffer:calls:rate5m
        expr: |
          sum by (namespace, job) (rate(grpc_server_handled_total[5m]) and on (job, instance) coffer_build_info{role="gateway"})
      - record: coffer:good_calls:rate5m
        expr: |
          sum by (namespace, job) (
            rate(grpc_server_handled_total{grpc_code!~"Unknown|Internal|Unavailable|DataLoss|DeadlineExceeded"}[5m])
            and on (job, instance) coffer_build_info{role="gateway"}
          ) or 0 * coffer:calls:rate5m
      - record: coffer:latency_p99:5m
        expr: |
          histogram_quantile(0.99, sum by (namespace, job, le) (
            rate(grpc_server_handling_seconds_bucket{grpc_type="unary"}[5m])
            and on (job, instance) coffer_build_info{role="gateway"}
          ))
      - record: coffer:limit:ratio
        expr: coffer_limit_used / (coffer_limit_max > 0)
      - record: coffer:volume_free:ratio
        expr: coffer_volume_free_bytes / (coffer_volume_size_bytes > 0)
      - record: coffer:capacity:ratio
        expr: sum by (namespace, job) (coffer_storage_used_bytes) / sum by (namespace, job) (coffer_storage_capacity_bytes)
      # Compare with the value from a minute ago. Members are scraped at different times, so under load each would seem to lag.
      - record: coffer:behind:entries
        expr: |
          clamp_min(
            max by (namespace, job) (coffer_raft_applied_index offset 1m) - on (job) group_right () coffer_raft_applied_index, 0
          ) or 0 * coffer_raft_applied_index
      - record: coffer:logins:increase1h
        expr: sum by (namespace, job, outcome) (increase(coffer_logins_total[1h]))

  - name: coffer.availability
    rules:
      - alert: CofferProcessDown
        # A pod that is created again has a new address, and may never have been scraped.
        expr: |
          up == 0 and on (job, instance) last_over_time(coffer_build_info[1d])
          or up{app_kubernetes_io_component=~"metadata|storage|gateway|authority"} == 0
            and on (job) last_over_time(coffer_build_info[1d])
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A server is down or cannot be scraped.
          description: "Prometheus has been unable to scrape {{ or $labels.pod $labels.instance }} in {{ $labels.job }} for 5 minutes."
          runbook: docs/runbooks/CofferProcessDown.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferProcessDown.md'
      - alert: CofferMetricsAbsent
        expr: |
          group by (namespace, job, role) (last_over_time(coffer_build_info{role!="backup"}[1d]))
            unless group by (namespace, job, role) (coffer_build_info)
          or on (role) absent(coffer_build_info{role="gateway"}) or on (role) absent(coffer_build_info{role="metadata"})
          or on (role) absent(coffer_build_info{role="storage"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: No metrics from any server of one role.
          description: "Prometheus has no metrics for the role {{ $labels.role }}. Its servers are all down or are not being discovered."
          runbook: docs/runbooks/CofferMetricsAbsent.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferMetricsAbsent.md'
      # The Helm chart records coffer:expected_servers.
      - alert: CofferServersMissing
        expr: |
          coffer:expected_servers > on (namespace, job, role)
            (count by (namespace, job, role) (coffer_build_info) or on (namespace, job, role) 0 * coffer:expected_servers)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Fewer servers are running than the release has replicas.
          description: "{{ $labels.job }} should have {{ $value }} servers of the role {{ $labels.role }}."
          runbook: docs/runbooks/CofferServersMissing.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferServersMissing.md'
      - alert: CofferNoLeader
        expr: max by (namespace, job) (coffer_raft_is_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The metadata members have no leader.
          description: "{{ $labels.job }} cannot serve reads or writes."
          runbook: docs/runbooks/CofferNoLeader.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferNoLeader.md'
      - alert: CofferMemberMissing
        expr: sum by (namespace, job) (coffer_raft_has_leader) < max by (namespace, job) (coffer_raft_voters)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A metadata member is unavailable.
          description: "Only {{ $value }} metadata members in {{ $labels.job }} are following a leader."
          runbook: docs/runbooks/CofferMemberMissing.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferMemberMissing.md'
      - alert: CofferQuorumAtRisk
        expr: |
          sum by (namespace, job) (coffer_raft_has_leader) == floor(max by (namespace, job) (coffer_raft_voters) / 2) + 1
          and max by (namespace, job) (coffer_raft_voters) > 2
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: One more metadata member failure will stop the cluster.
          description: "Only {{ $value }} metadata members in {{ $labels.job }} are available, the minimum for a quorum."
          runbook: docs/runbooks/CofferQuorumAtRisk.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferQuorumAtRisk.md'
      - alert: CofferLeaderChanges
        expr: max by (namespace, job) (increase(coffer_raft_leader_changes_total[15m])) >= 4
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The metadata leader is changing frequently.
          description: "{{ $labels.job }} had {{ $value | printf \"%.0f\" }} leader changes in the last 15 minutes."
          runbook: docs/runbooks/CofferLeaderChanges.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferLeaderChanges.md'
      - alert: CofferMemberBehind
        expr: coffer:behind:entries > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A metadata member is lagging.
          description: "{{ or $labels.pod $labels.instance }} is {{ $value }} log entries behind."
          runbook: docs/runbooks/CofferMemberBehind.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferMemberBehind.md'
      - alert: CofferMembersDisagree
        expr: max by (namespace, job) (coffer_members_disagreeing) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Metadata members have different logs or states.
          description: "A member was restored from a copy, has a damaged store or is compromised."
          runbook: docs/runbooks/CofferMembersDisagree.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferMembersDisagree.md'
      - alert: CofferStateUnchecked
        expr: coffer_state_unchecked == 1 or time() - coffer_state_compared_timestamp_seconds > 2 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: A metadata member has not compared its state with the others.
          description: "The state of {{ or $labels.pod $labels.instance }} comes from a snapshot that nobody has confirmed, or was last compared over two days ago."
          runbook: docs/runbooks/CofferStateUnchecked.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferStateUnchecked.md'
      - alert: CofferCallsFailing
        expr: |
          1 - sum_over_time(coffer:good_calls:rate5m[1h]) / sum_over_time(coffer:calls:rate5m[1h]) > 0.0144
          and 1 - coffer:good_calls:rate5m / coffer:calls:rate5m > 0.0144
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The gateway error rate is high.
          description: "{{ $value | humanizePercentage }} of gateway requests in {{ $labels.job }} failed in the last hour."
          runbook: docs/runbooks/CofferCallsFailing.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferCallsFailing.md'
      - alert: CofferCallsFailingSlowly
        expr: |
          1 - sum_over_time(coffer:good_calls:rate5m[6h]) / sum_over_time(coffer:calls:rate5m[6h]) > 0.006
          and 1 - sum_over_time(coffer:good_calls:rate5m[30m]) / sum_over_time(coffer:calls:rate5m[30m]) > 0.006
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The gateway error rate is persistently elevated.
          description: "{{ $value | humanizePercentage }} of gateway requests in {{ $labels.job }} failed in the last 6 hours."
          runbook: docs/runbooks/CofferCallsFailingSlowly.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferCallsFailingSlowly.md'
      - alert: CofferCallsSlow
        expr: coffer:latency_p99:5m > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Gateway latency is high.
          description: "The p99 latency of gateway requests in {{ $labels.job }} is {{ $value | humanizeDuration }}."
          runbook: docs/runbooks/CofferCallsSlow.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferCallsSlow.md'
      - alert: CofferSyncSlow
        expr: |
          histogram_quantile(0.99, sum by (namespace, job, pod, instance, le) (rate(coffer_raft_fsync_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A metadata member's disk is slow.
          description: "The p99 disk sync latency of {{ or $labels.pod $labels.instance }} is {{ $value | humanizeDuration }}."
          runbook: docs/runbooks/CofferSyncSlow.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferSyncSlow.md'
      - alert: CofferLimitNear
        expr: coffer:limit:ratio > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A server is close to a resource limit.
          description: "{{ or $labels.pod $labels.instance }} is using {{ $value | humanizePercentage }} of its {{ $labels.limit }} limit."
          runbook: docs/runbooks/CofferLimitNear.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferLimitNear.md'
      - alert: CofferOverloaded
        expr: sum by (namespace, job, pod, instance) (rate(coffer_refused_total{reason="OVERLOADED"}[5m])) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A server is overloaded.
          description: "{{ or $labels.pod $labels.instance }} is rejecting {{ $value | printf \"%.1f\" }} requests per second."
          runbook: docs/runbooks/CofferOverloaded.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferOverloaded.md'
      - alert: CofferRestarting
        expr: changes(process_start_time_seconds[1h]) > 3 and on (job, instance) coffer_build_info
        labels: {severity: warning}
        annotations:
          summary: A server is restarting repeatedly.
          description: "{{ or $labels.pod $labels.instance }} restarted {{ $value }} times in the last hour."
          runbook: docs/runbooks/CofferRestarting.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferRestarting.md'
      - alert: CofferVersionsMixed
        expr: count by (namespace, job) (count by (namespace, job, version) (coffer_build_info)) > 1
        for: 1d
        labels: {severity: info}
        annotations:
          summary: Servers have run different versions for a day.
          description: "{{ $labels.job }} is running {{ $value }} versions. Finish the upgrade."
          runbook: docs/runbooks/CofferVersionsMixed.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferVersionsMixed.md'
      - alert: CofferClockWrong
        expr: abs(coffer_clock_offset_seconds) > 30
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: A server's clock is out of sync.
          description: "The clock of {{ or $labels.pod $labels.instance }} differs from the metadata leader's by {{ $value | humanizeDuration }}."
          runbook: docs/runbooks/CofferClockWrong.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferClockWrong.md'
      - alert: CofferCertificateEnding
        expr: (coffer_certificate_expiry_timestamp_seconds > 0) - time() < 10 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: A certificate expires within 10 days.
          description: "The certificate ({{ $labels.what }}) of {{ or $labels.pod $labels.instance }} expires in {{ $value | humanizeDuration }}."
          runbook: docs/runbooks/CofferCertificateEnding.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferCertificateEnding.md'
      - alert: CofferCertificateEndingNow
        expr: (coffer_certificate_expiry_timestamp_seconds > 0) - time() < 2 * 86400
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: A certificate expires within 2 days.
          description: "The certificate ({{ $labels.what }}) of {{ or $labels.pod $labels.instance }} expires in {{ $value | humanizeDuration }}. The server will then be unreachable."
          runbook: docs/runbooks/CofferCertificateEndingNow.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferCertificateEndingNow.md'

  - name: coffer.storage
    rules:
      - alert: CofferDataLost
        expr: max by (namespace, job) (coffer_storage_lost_chunks) > 0
        labels: {severity: critical}
        annotations:
          summary: Data is lost.
          description: "No storage node in {{ $labels.job }} has an intact copy of at least {{ $value }} chunks."
          runbook: docs/runbooks/CofferDataLost.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferDataLost.md'
      - alert: CofferBackupStale
        # A backup that has stopped permanently has no metrics. The first copy of the chunks may take longer than a day.
        expr: |
          time() - max by (namespace, job) (max_over_time(coffer_backup_metadata_timestamp_seconds[1d])) > 900
          or time() - max by (namespace, job) (coffer_backup_chunks_timestamp_seconds > 0) > 6 * 3600
          or max by (namespace, job) (max_over_time(coffer_backup_chunks_timestamp_seconds[1d])) == 0
            and on (namespace, job) coffer_backup_chunks_timestamp_seconds offset 1d
          or max by (namespace, job) (coffer_backup_missing_chunks) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The backup is out of date or incomplete.
          description: "A restore of {{ $labels.job }} would lose recent changes or chunks."
          runbook: docs/runbooks/CofferBackupStale.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferBackupStale.md'
      - alert: CofferWritesBlocked
        expr: max by (namespace, job) (coffer_partitions_unwritable / (coffer_partitions > 0)) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Too few storage nodes can accept uploads.
          description: "{{ $value | humanizePercentage }} of the partitions in {{ $labels.job }} have fewer than two writable storage nodes."
          runbook: docs/runbooks/CofferWritesBlocked.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferWritesBlocked.md'
      - alert: CofferNodeSilent
        expr: max by (namespace, job) (coffer_nodes_silent) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A storage node is unreachable.
          description: "{{ $value }} storage nodes in {{ $labels.job }} have not reported for 5 minutes."
          runbook: docs/runbooks/CofferNodeSilent.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferNodeSilent.md'
      - alert: CofferCopiesMissing
        expr: sum by (namespace, job) (coffer_storage_missing_chunks) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Some chunks are under-replicated.
          description: "{{ $value }} chunk replicas in {{ $labels.job }} are awaiting repair."
          runbook: docs/runbooks/CofferCopiesMissing.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferCopiesMissing.md'
      - alert: CofferChunksDamaged
        expr: increase(coffer_storage_corrupt_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: A storage node found corrupt data on its disk.
          description: "{{ or $labels.pod $labels.instance }} found {{ $value | printf \"%.0f\" }} corrupt chunks in the last hour. It repairs them from other replicas."
          runbook: docs/runbooks/CofferChunksDamaged.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferChunksDamaged.md'
      - alert: CofferWritesRefused
        expr: coffer_storage_poisoned > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A storage node is read-only after a disk failure.
          description: "{{ or $labels.pod $labels.instance }} is rejecting writes. Check its disk, then restart it."
          runbook: docs/runbooks/CofferWritesRefused.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferWritesRefused.md'
      - alert: CofferVolumeFilling
        expr: coffer:volume_free:ratio < 0.15
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A volume is low on space.
          description: "The volume of {{ or $labels.pod $labels.instance }} has {{ $value | humanizePercentage }} free space."
          runbook: docs/runbooks/CofferVolumeFilling.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferVolumeFilling.md'
      - alert: CofferVolumeFull
        expr: coffer:volume_free:ratio < 0.05
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: A volume is nearly full.
          description: "The volume of {{ or $labels.pod $labels.instance }} has {{ $value | humanizePercentage }} free space. Writes may be rejected."
          runbook: docs/runbooks/CofferVolumeFull.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferVolumeFull.md'
      - alert: CofferVolumeFullSoon
        expr: predict_linear(coffer_volume_free_bytes[6h], 3 * 86400) < 0 and coffer_volume_size_bytes > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: A volume is predicted to fill up within 3 days.
          description: "At the growth rate of the last 6 hours, the volume of {{ or $labels.pod $labels.instance }} will be full within 3 days."
          runbook: docs/runbooks/CofferVolumeFullSoon.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferVolumeFullSoon.md'
      - alert: CofferCapacityLow
        expr: coffer:capacity:ratio > 0.85
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The storage nodes are nearly full.
          description: "{{ $labels.job }} is using {{ $value | humanizePercentage }} of its storage capacity."
          runbook: docs/runbooks/CofferCapacityLow.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferCapacityLow.md'
      - alert: CofferScrubOld
        expr: time() - coffer_storage_scrub_complete_timestamp_seconds > 30 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: A storage node has not completed a scrub in 30 days.
          description: "The last complete scrub on {{ or $labels.pod $labels.instance }} finished {{ $value | humanizeDuration }} ago."
          runbook: docs/runbooks/CofferScrubOld.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferScrubOld.md'
      - alert: CofferPurgeBehind
        expr: max by (namespace, job) (coffer_purge_overdue_seconds) > 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: Purging of deleted files is behind schedule.
          description: "The oldest deleted item in {{ $labels.job }} is {{ $value | humanizeDuration }} overdue for purging."
          runbook: docs/runbooks/CofferPurgeBehind.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferPurgeBehind.md'
      - alert: CofferLayoutPending
        expr: max by (namespace, job) (coffer_former_layouts) > 0
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: A rebalance has been incomplete for a day.
          description: "{{ $value }} previous layouts in {{ $labels.job }} are still waiting for storage nodes to verify their data."
          runbook: docs/runbooks/CofferLayoutPending.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferLayoutPending.md'
      - alert: CofferHomesNearlyFull
        expr: max by (namespace, job) (coffer_homes_nearly_full) > 0
        for: 1h
        labels: {severity: info}
        annotations:
          summary: Some homes are close to their quota.
          description: "{{ $value }} homes in {{ $labels.job }} have less than 10% of their quota left."
          runbook: docs/runbooks/CofferHomesNearlyFull.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferHomesNearlyFull.md'

  - name: coffer.security
    rules:
      - alert: CofferAttack
        expr: max by (namespace, job, rule) (coffer_findings_active{severity="critical"}) > 0
        labels: {severity: critical}
        annotations:
          summary: An attack was detected.
          description: "{{ $labels.job }} has {{ $value }} critical findings of the rule {{ $labels.rule }}. Run `coffer alerts --admin-key DIR`."
          runbook: docs/runbooks/CofferAttack.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferAttack.md'
      - alert: CofferSuspicion
        expr: max by (namespace, job, rule) (coffer_findings_active{severity="warning"}) > 0
        labels: {severity: warning}
        annotations:
          summary: Suspicious activity was detected.
          description: "{{ $labels.job }} has {{ $value }} findings of the rule {{ $labels.rule }}. Run `coffer alerts --admin-key DIR`."
          runbook: docs/runbooks/CofferSuspicion.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferSuspicion.md'
      - alert: CofferDetectionBlind
        expr: |
          sum by (namespace, job) (rate(coffer_detector_events_total[10m])) == 0
          and sum by (namespace, job) (rate(coffer_operations_total[10m])) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: Attack detection sees no events.
          description: "{{ $labels.job }} is serving requests, but its detector has examined no audit events for 10 minutes."
          runbook: docs/runbooks/CofferDetectionBlind.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferDetectionBlind.md'
      # A cluster that has never been assessed counts from the start of its oldest member.
      - alert: CofferAssessmentOld
        expr: |
          time() - (
            max by (namespace, job) (coffer_assess_timestamp_seconds)
            or min by (namespace, job) (process_start_time_seconds and on (job, instance) coffer_detector_events_total)
          ) > 8 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: Attack detection has not been assessed for 8 days.
          description: "The last assessment of {{ $labels.job }} was {{ $value | humanizeDuration }} ago."
          runbook: docs/runbooks/CofferAssessmentOld.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferAssessmentOld.md'
      - alert: CofferAssessmentWorse
        expr: |
          max by (namespace, job) (coffer_assess_false_alarms_low) > 1
          or min by (namespace, job) (coffer_assess_found_ratio) < 0.9
        labels: {severity: warning}
        annotations:
          summary: Attack detection did poorly in its last assessment.
          description: "On generated traffic, the rules of {{ $labels.job }} missed too many attacks or raised too many false alarms."
          runbook: docs/runbooks/CofferAssessmentWorse.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferAssessmentWorse.md'
      - alert: CofferAuditLinesLost
        expr: increase(coffer_audit_events_lost_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: Audit events were lost.
          description: "{{ or $labels.pod $labels.instance }} dropped {{ $value | printf \"%.0f\" }} audit events in the last 10 minutes."
          runbook: docs/runbooks/CofferAuditLinesLost.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferAuditLinesLost.md'
      - alert: CofferTelemetryLost
        expr: increase(coffer_telemetry_undelivered_total[10m]) > 0
        for: 30m
        labels: {severity: info}
        annotations:
          summary: Traces or logs are not reaching the collector.
          description: "{{ or $labels.pod $labels.instance }} failed to deliver {{ $value | printf \"%.0f\" }} spans and log records in the last 10 minutes."
          runbook: docs/runbooks/CofferTelemetryLost.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferTelemetryLost.md'
      - alert: CofferLoginsFailing
        expr: |
          coffer:logins:increase1h{outcome="unfinished"} > 100
          and on (job) coffer:logins:increase1h{outcome="unfinished"}
            > ignoring (outcome) 2 * coffer:logins:increase1h{outcome="finished"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Most login attempts are failing.
          description: "{{ $value | printf \"%.0f\" }} login attempts in {{ $labels.job }} failed or were abandoned in the last hour."
          runbook: docs/runbooks/CofferLoginsFailing.md
          runbook_url: '{{ or $externalLabels.coffer_runbooks "docs/runbooks" }}/CofferLoginsFailing.md'
