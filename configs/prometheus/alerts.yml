# What somebody has to look at. Each alert's `runbook` names the part of Lockgate's manual that says what to do.
# `critical` is worth waking somebody: locks are not granted, or about to be lost. `warning` can wait until the morning.
# The job is `lockgate` in prometheus.yml, and `<release>-lockgate-nodes` with the Helm chart's ServiceMonitor, whose `namespace` and
# `service` labels keep the nodes of different releases apart.
groups:
  - name: lockgate
    rules:
      - alert: LockgateDown
        expr: up{job=~"lockgate|.*lockgate.*-nodes"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Lockgate on {{ $labels.instance }} does not answer"
          runbook: docs/runbooks/lost-node.md

      # Service discovery drops a dead node, and LockgateDown with it. No survivor reports the last one.
      - alert: LockgateNoNodes
        expr: absent(up{job=~"lockgate|.*lockgate.*-nodes"})
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Prometheus finds no Lockgate node"
          runbook: docs/runbooks/lost-node.md

      # The second half is for nodes that do not export lockgate_nodes_lost. Its median ignores the extra node of a rolling update.
      - alert: LockgateNodeLost
        expr: |
          max by (namespace, service) (lockgate_nodes)
            and max by (namespace, service) (lockgate_nodes_lost) > 0
          or
          max by (namespace, service) (lockgate_nodes)
            < quantile_over_time(0.5, max by (namespace, service) (lockgate_nodes)[30m:15s])
            unless max by (namespace, service) (lockgate_nodes_lost)
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "A Lockgate node was lost in the last half hour; {{ $value }} are running"
          runbook: docs/runbooks/lost-node.md

      # New nodes are not counted: during a rolling update, scrapes of different moments see different members.
      - alert: LockgateNodesApart
        expr: |
          min by (namespace, service) (lockgate_nodes)
            < count by (namespace, service) (
              up{job=~"lockgate|.*lockgate.*-nodes"} == 1 and up{job=~"lockgate|.*lockgate.*-nodes"} offset 1m == 1
            )
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Lockgate nodes live and do not see one another: they may have different masters"
          runbook: docs/operate/troubleshooting.md#split-brain

      - alert: LockgateStuck
        expr: |
          sum(lockgate_lock_queue_depth) > 0
            and sum(increase(lockgate_lock_results_total{result="granted"}[5m])) == 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} calls wait for locks, and nobody was granted one for ten minutes"
          runbook: docs/runbooks/stuck-lock.md

      - alert: LockgateLongWait
        expr: max by (instance) (lockgate_lock_longest_wait_seconds) > 300
        labels: { severity: warning }
        annotations:
          summary: "Somebody has been next in line on {{ $labels.instance }} for {{ $value | humanizeDuration }}: does the holder still work?"
          runbook: docs/runbooks/stuck-lock.md

      - alert: LockgateQueueBacklog
        expr: sum(lockgate_lock_queue_depth) > 100
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} calls wait for locks"
          runbook: docs/operate/troubleshooting.md#queue-backlog

      - alert: LockgateTimeouts
        expr: |
          sum(rate(lockgate_lock_results_total{result="timeout"}[5m]))
            / sum(rate(lockgate_lock_requests_total[5m])) > 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the calls for a lock give up waiting"
          runbook: docs/operate/troubleshooting.md#queue-backlog

      - alert: LockgateDeadlocks
        expr: sum(increase(lockgate_deadlocks_detected_total[10m])) > 0
        labels: { severity: warning }
        annotations:
          summary: "Owners wait for one another in a circle; each time one call is ended"
          runbook: docs/operate/troubleshooting.md#deadlocks

      # The counter without labels exists from the start, so that the first overlap of a family is an increase too.
      - alert: LockgateOverlap
        expr: sum(increase(lockgate_lock_overlaps_total[10m])) > 0
        labels: { severity: critical }
        annotations:
          summary: "A holder worked past its lease while another one had the lock"
          runbook: docs/operate/troubleshooting.md#overlapping-holders

      - alert: LockgateFallback
        expr: sum(increase(lockgate_fallback_events_total[10m])) > 0
        labels: { severity: warning }
        annotations:
          summary: "SET NX calls pass without their queue"
          runbook: docs/operate/troubleshooting.md#slow-upstream

      - alert: LockgateRestartGuard
        expr: max(lockgate_restart_guard_seconds) > 0
        labels: { severity: critical }
        annotations:
          summary: "No lock is granted, because a master has lost writes while a node is missing"
          runbook: docs/runbooks/reclaim.md#the-restart-guard

      - alert: LockgateReclaimConflicts
        expr: sum(increase(lockgate_reclaim_conflicts_total[10m])) > 0
        labels: { severity: critical }
        annotations:
          summary: "After a failover, locks had another holder before their leases could be restored"
          runbook: docs/runbooks/reclaim.md

      # Short holds leave the gauge at 0 in some scrapes.
      # Locks that a rule leaves out are unprotected on purpose.
      - alert: LockgateLocksUnprotected
        expr: |
          max by (reason) (max_over_time(lockgate_locks_unprotected{reason!="rule"}[5m])) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "A failover can lose locks; the reason is {{ $labels.reason }}"
          runbook: docs/runbooks/reclaim.md

      # Revocation lists are left out: they are normally issued for a few days.
      - alert: LockgateCertificateEnds
        expr: |
          (
            lockgate_certificate_end_timestamp_seconds
              or lockgate_tls_expiry_timestamp_seconds{setting!~"tls.cert|tls.more_certs|tls.client_crl"}
          ) - time() < 14 * 86400
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }}{{ with $labels.setting }} in {{ . }}{{ end }} ends in {{ $value | humanizeDuration }}"
          runbook: docs/operate/troubleshooting.md#certificates

      - alert: LockgateCertificateInvalid
        expr: lockgate_tls_valid == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.setting }} of {{ $labels.instance }} has expired or is not yet valid"
          runbook: docs/operate/troubleshooting.md#certificates

  - name: lockgate-security
    rules:
      - alert: LockgateWrongPasswords
        expr: sum(increase(lockgate_wrong_passwords_total[5m])) > 20
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanize }} wrong passwords within five minutes"
          runbook: docs/operate/troubleshooting.md#security-incident

      - alert: LockgateCallsDenied
        expr: sum(increase(lockgate_calls_denied_total[5m])) > 20
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanize }} lock calls without the rights for them within five minutes"
          runbook: docs/operate/troubleshooting.md#security-incident

      - alert: LockgateAuditBlocked
        expr: lockgate_audit_blocked == 1
        labels: { severity: critical }
        annotations:
          summary: "The audit of {{ $labels.instance }} cannot be written, so it grants no locks"
          runbook: docs/operate/troubleshooting.md#security-incident

  - name: lockgate-upstream
    rules:
      - alert: LockgateUpstreamAway
        expr: lockgate_backend_health_status == 0
        for: 15s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has no upstream: no lock is granted"
          runbook: docs/runbooks/failover.md

      - alert: LockgateBreakerOpen
        expr: max by (upstream) (lockgate_upstream_breaker) == 2
        for: 15s
        labels: { severity: critical }
        annotations:
          summary: "Calls to {{ $labels.upstream }} are refused at once, because too many of them failed"
          runbook: docs/runbooks/failover.md

      - alert: LockgateUpstreamSlow
        expr: lockgate_upstream_round_trip_seconds > 0.1 or lockgate_upstream_slow_commands > 10
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The upstream of {{ $labels.instance }} is slow"
          runbook: docs/operate/troubleshooting.md#slow-upstream

      - alert: LockgateUpstreamMemoryHigh
        expr: lockgate_upstream_memory_used_bytes / (lockgate_upstream_memory_max_bytes > 0) > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The upstream uses {{ $value | humanizePercentage }} of its maxmemory"
          runbook: docs/operate/troubleshooting.md#memory

      - alert: LockgateUpstreamMemoryFull
        expr: lockgate_upstream_memory_used_bytes / (lockgate_upstream_memory_max_bytes > 0) > 0.95
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "The upstream uses {{ $value | humanizePercentage }} of its maxmemory: it is about to refuse locks"
          runbook: docs/operate/troubleshooting.md#memory

      - alert: LockgateUpstreamConnections
        expr: lockgate_upstream_clients_connected / (lockgate_upstream_clients_max > 0) > 0.9
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the upstream's maxclients are connected"
          runbook: docs/operate/troubleshooting.md#connections

      - alert: LockgateReplicationBroken
        expr: lockgate_upstream_replicas_connected < lockgate_upstream_replicas_most
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "The upstream has {{ $value }} replicas, and had more: a failover may be impossible, or lose more data"
          runbook: docs/operate/troubleshooting.md#replication

      - alert: LockgateTooFewReplicas
        expr: lockgate_upstream_min_replicas_ok == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The upstream refuses writes and locks (NOREPLICAS): too few replicas count for min-replicas-to-write"
          runbook: docs/operate/troubleshooting.md#replication

      - alert: LockgateAppendOnlyFileFails
        expr: lockgate_upstream_append_only_file_ok == 0
        labels: { severity: critical }
        annotations:
          summary: "The upstream cannot write its append-only file: it refuses writes, and a restart loses what is new"
          runbook: docs/operate/backup.md#when-a-backup-fails

      - alert: LockgateSnapshotFails
        expr: lockgate_upstream_snapshot_ok == 0
        labels: { severity: critical }
        annotations:
          summary: "The upstream cannot write its snapshot: by default it refuses writes and locks (MISCONF)"
          runbook: docs/operate/backup.md#when-a-backup-fails

      - alert: LockgateBackupOld
        expr: time() - max(lockgate_backup_last_success_timestamp_seconds) > 86400
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "The newest backup is {{ $value | humanizeDuration }} old"
          runbook: docs/operate/backup.md#when-a-backup-fails

      - alert: LockgateBackupFails
        expr: lockgate_backup_ok == 0
        labels: { severity: warning }
        annotations:
          summary: "The last backup failed"
          runbook: docs/operate/backup.md#when-a-backup-fails
