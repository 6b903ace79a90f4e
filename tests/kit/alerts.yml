# When the alerts of configs/prometheus/alerts.yml fire, and when not: promtool test rules tests/kit/alerts.yml
rule_files: [../../configs/prometheus/alerts.yml]
evaluation_interval: 15s

tests:
  - name: A node that dies is told after a minute, and that one is missing
    interval: 15s
    input_series:
      - { series: 'up{job="lockgate", instance="a"}', values: "1x80" }
      - { series: 'up{job="lockgate", instance="b"}', values: "1x20 0x60" }
      - { series: 'lockgate_nodes{instance="a"}', values: "2x20 1x60" }
      - { series: 'lockgate_nodes{instance="b"}', values: "2x20 stale" }
    alert_rule_test:
      - { eval_time: 5m, alertname: LockgateDown, exp_alerts: [] }
      - eval_time: 7m
        alertname: LockgateDown
        exp_alerts:
          - exp_labels: { severity: critical, job: lockgate, instance: b }
            exp_annotations: { summary: Lockgate on b does not answer, runbook: docs/runbooks/lost-node.md }
      - eval_time: 7m
        alertname: LockgateNodeLost
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: A Lockgate node was lost in the last half hour; 1 are running, runbook: docs/runbooks/lost-node.md }
      - { eval_time: 15m, alertname: LockgateNodesApart, exp_alerts: [] }

  - name: A rolling update of nodes that do not export lockgate_nodes_lost is no loss
    interval: 15s
    input_series:
      - { series: 'lockgate_nodes{instance="old"}', values: "1x40 2x3 stale" }
      - { series: 'lockgate_nodes{instance="new"}', values: "_x41 2x3 1x140" }
    promql_expr_test:
      - { expr: 'max_over_time(ALERTS{alertname="LockgateNodeLost"}[1h])', eval_time: 45m, exp_samples: [] }

  - name: The Helm chart's job matches, its releases are counted separately, and the loss of all nodes is reported
    interval: 15s
    input_series:
      - { series: 'up{job="a-lockgate-nodes", service="a-lockgate-nodes", instance="a"}', values: "1x20 stale" }
      - { series: 'up{job="b-lockgate-nodes", service="b-lockgate-nodes", instance="b"}', values: "1x20 0x10 stale" }
      - { series: 'lockgate_nodes{service="a-lockgate-nodes", instance="a"}', values: "1x20 stale" }
      - { series: 'lockgate_nodes{service="b-lockgate-nodes", instance="b"}', values: "1x20 stale" }
    promql_expr_test:
      - { expr: 'ALERTS', eval_time: 4m, exp_samples: [] }
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 7m
        exp_samples: [{ labels: '{alertname="LockgateDown"}', value: 1 }]
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 10m
        exp_samples: [{ labels: '{alertname="LockgateNoNodes"}', value: 1 }]

  - name: Certificates are reported before they expire, and revocation lists only afterwards
    interval: 1m
    input_series:
      - { series: 'lockgate_certificate_end_timestamp_seconds{instance="a"}', values: "87000x20" }
      - { series: 'lockgate_tls_expiry_timestamp_seconds{instance="a", setting="tls.cert"}', values: "87000x20" }
      - { series: 'lockgate_tls_expiry_timestamp_seconds{instance="a", setting="upstream_tls.cert"}', values: "87000x20" }
      - { series: 'lockgate_tls_expiry_timestamp_seconds{instance="a", setting="tls.client_crl"}', values: "630x20" }
      - { series: 'lockgate_tls_valid{instance="a", setting="tls.client_crl"}', values: "1x10 0x9" }
    alert_rule_test:
      - eval_time: 10m
        alertname: LockgateCertificateEnds
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations: { summary: The certificate of a ends in 1d 0h 0m 0s, runbook: docs/operate/troubleshooting.md#certificates }
          - exp_labels: { severity: warning, instance: a, setting: upstream_tls.cert }
            exp_annotations:
              summary: The certificate of a in upstream_tls.cert ends in 1d 0h 0m 0s
              runbook: docs/operate/troubleshooting.md#certificates
      - eval_time: 13m
        alertname: LockgateCertificateInvalid
        exp_alerts:
          - exp_labels: { severity: critical, instance: a, setting: tls.client_crl }
            exp_annotations: { summary: tls.client_crl of a has expired or is not yet valid, runbook: docs/operate/troubleshooting.md#certificates }

  - name: Nodes that live and do not see one another
    interval: 15s
    input_series:
      - { series: 'up{job="lockgate", instance="a"}', values: "1x80" }
      - { series: 'up{job="lockgate", instance="b"}', values: "1x80" }
      - { series: 'lockgate_nodes{instance="a"}', values: "2x20 1x60" }
      - { series: 'lockgate_nodes{instance="b"}', values: "2x20 1x60" }
    alert_rule_test:
      - eval_time: 7m
        alertname: LockgateNodesApart
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: "Lockgate nodes live and do not see one another: they may have different masters"
              runbook: docs/operate/troubleshooting.md#split-brain

  - name: Somebody waits and nobody is granted anything
    interval: 15s
    input_series:
      - { series: 'lockgate_lock_queue_depth{instance="a"}', values: "3x120" }
      - { series: 'lockgate_lock_results_total{instance="a", result="granted"}', values: "0+1x40 40x80" }
    alert_rule_test:
      - { eval_time: 10m, alertname: LockgateStuck, exp_alerts: [] }
      - eval_time: 22m
        alertname: LockgateStuck
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: 3 calls wait for locks, and nobody was granted one for ten minutes
              runbook: docs/runbooks/stuck-lock.md
      - { eval_time: 22m, alertname: LockgateQueueBacklog, exp_alerts: [] }

  - name: Memory has two steps, and no limit is no alert
    interval: 15s
    input_series:
      - { series: 'lockgate_upstream_memory_used_bytes{instance="a"}', values: "85x40 96x40" }
      - { series: 'lockgate_upstream_memory_max_bytes{instance="a"}', values: "100x80" }
      - { series: 'lockgate_upstream_memory_used_bytes{instance="b"}', values: "85x80" }
      - { series: 'lockgate_upstream_memory_max_bytes{instance="b"}', values: "0x80" }
    alert_rule_test:
      - { eval_time: 4m, alertname: LockgateUpstreamMemoryHigh, exp_alerts: [] }
      - eval_time: 6m
        alertname: LockgateUpstreamMemoryHigh
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations: { summary: The upstream uses 85% of its maxmemory, runbook: docs/operate/troubleshooting.md#memory }
      - { eval_time: 6m, alertname: LockgateUpstreamMemoryFull, exp_alerts: [] }
      - eval_time: 13m
        alertname: LockgateUpstreamMemoryFull
        exp_alerts:
          - exp_labels: { severity: critical, instance: a }
            exp_annotations:
              summary: "The upstream uses 96% of its maxmemory: it is about to refuse locks"
              runbook: docs/operate/troubleshooting.md#memory

  # Time begins at 0, and the backup was taken 84,000 s before.
  - name: A backup that is older than a day
    interval: 1m
    input_series:
      - { series: "lockgate_backup_last_success_timestamp_seconds", values: "-84000x70" }
    alert_rule_test:
      - { eval_time: 30m, alertname: LockgateBackupOld, exp_alerts: [] }
      - eval_time: 60m
        alertname: LockgateBackupOld
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations: { summary: The newest backup is 1d 0h 20m 0s old, runbook: docs/operate/backup.md#when-a-backup-fails }

  - name: A replica that has gone, and a file that cannot be written
    interval: 15s
    input_series:
      - { series: 'lockgate_upstream_replicas_connected{instance="a"}', values: "2x20 1x20" }
      - { series: 'lockgate_upstream_replicas_most{instance="a"}', values: "2x40" }
      - { series: 'lockgate_upstream_append_only_file_ok{instance="a"}', values: "1x20 0x20" }
      - { series: 'lockgate_upstream_snapshot_ok{instance="a"}', values: "1x20 0x20" }
      - { series: 'lockgate_upstream_min_replicas_ok{instance="a"}', values: "1x20 0x20" }
    alert_rule_test:
      - { eval_time: 6m, alertname: LockgateReplicationBroken, exp_alerts: [] }
      - eval_time: 8m
        alertname: LockgateReplicationBroken
        exp_alerts:
          - exp_labels: { severity: critical, instance: a }
            exp_annotations:
              summary: "The upstream has 1 replicas, and had more: a failover may be impossible, or lose more data"
              runbook: docs/operate/troubleshooting.md#replication
      - { eval_time: 6m, alertname: LockgateTooFewReplicas, exp_alerts: [] }
      - eval_time: 7m
        alertname: LockgateTooFewReplicas
        exp_alerts:
          - exp_labels: { severity: critical, instance: a }
            exp_annotations:
              summary: "The upstream refuses writes and locks (NOREPLICAS): too few replicas count for min-replicas-to-write"
              runbook: docs/operate/troubleshooting.md#replication
      - eval_time: 5m30s
        alertname: LockgateSnapshotFails
        exp_alerts:
          - exp_labels: { severity: critical, instance: a }
            exp_annotations:
              summary: "The upstream cannot write its snapshot: by default it refuses writes and locks (MISCONF)"
              runbook: docs/operate/backup.md#when-a-backup-fails
      - eval_time: 5m30s
        alertname: LockgateAppendOnlyFileFails
        exp_alerts:
          - exp_labels: { severity: critical, instance: a }
            exp_annotations:
              summary: "The upstream cannot write its append-only file: it refuses writes, and a restart loses what is new"
              runbook: docs/operate/backup.md#when-a-backup-fails

  - name: A conflict is reported at once, and a restored lock is not
    interval: 15s
    input_series:
      - { series: 'lockgate_locks_reclaimed_total{instance="a"}', values: "0x4 500x116" }
      - { series: 'lockgate_reclaim_conflicts_total{instance="a"}', values: "0x20 1x100" }
    alert_rule_test:
      - { eval_time: 5m, alertname: LockgateReclaimConflicts, exp_alerts: [] }
      - eval_time: 5m30s
        alertname: LockgateReclaimConflicts
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: After a failover, locks had another holder before their leases could be restored
              runbook: docs/runbooks/reclaim.md
      - { eval_time: 20m, alertname: LockgateReclaimConflicts, exp_alerts: [] }

  - name: A restart guard on any node is reported while it lasts
    interval: 1m
    input_series:
      - { series: 'lockgate_restart_guard_seconds{instance="a"}', values: "0 0 25 0" }
      - { series: 'lockgate_restart_guard_seconds{instance="b"}', values: "0 0 24 0" }
    alert_rule_test:
      - { eval_time: 1m, alertname: LockgateRestartGuard, exp_alerts: [] }
      - eval_time: 2m
        alertname: LockgateRestartGuard
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: No lock is granted, because a master has lost writes while a node is missing
              runbook: docs/runbooks/reclaim.md#the-restart-guard
      - { eval_time: 3m, alertname: LockgateRestartGuard, exp_alerts: [] }

  - name: Unprotected locks are reported once per reason, also if they come and go
    interval: 1m
    input_series:
      - { series: 'lockgate_locks_unprotected{instance="a", reason="memory"}', values: "9 0 0 9 0 0 9 0 0 9 0 0 9 0 0 9 0 0 9" }
      - { series: 'lockgate_locks_unprotected{instance="a", reason="permission"}', values: "0x18" }
      - { series: 'lockgate_locks_unprotected{instance="a", reason="rule"}', values: "7x18" }
    alert_rule_test:
      - { eval_time: 14m, alertname: LockgateLocksUnprotected, exp_alerts: [] }
      - eval_time: 17m
        alertname: LockgateLocksUnprotected
        exp_alerts:
          - exp_labels: { severity: warning, reason: memory }
            exp_annotations: { summary: A failover can lose locks; the reason is memory, runbook: docs/runbooks/reclaim.md }

  - name: One overlap on any node is reported for ten minutes, and an overrun or a restart is not
    interval: 1m
    input_series:
      - { series: 'lockgate_lock_overlaps_total{instance="a"}', values: "3 0x29" }
      - { series: 'lockgate_lock_overlaps_total{instance="b"}', values: "0x5 1x24" }
      - { series: 'lockgate_lock_overruns_total{instance="b"}', values: "0+1x30" }
    alert_rule_test:
      - { eval_time: 5m, alertname: LockgateOverlap, exp_alerts: [] }
      - eval_time: 7m
        alertname: LockgateOverlap
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: A holder worked past its lease while another one had the lock
              runbook: docs/operate/troubleshooting.md#overlapping-holders
      - { eval_time: 20m, alertname: LockgateOverlap, exp_alerts: [] }
