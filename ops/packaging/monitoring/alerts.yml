# Prometheus alert rules for Tidepool. Name this file in `rule_files`.
#
# Each cluster is one scrape job whose name begins with `tidepool`. All its hosts report the same
# conditions, so each gives one alert. `tidepool status` names the machines and sandboxes.
groups:
  - name: tidepool-conditions
    rules:
      - alert: TidepoolStoreUnavailable
        expr: max by (job) (tidepool_conditions{kind="store_unavailable"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The store has no majority, or a host cannot reach its leader."
          description: "Start the other machines, check the network, or found the cluster anew."
      - alert: TidepoolHostLost
        expr: max by (job) (tidepool_conditions{kind="host_lost"}) > 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "A host's lease has expired; other hosts take its sandboxes."
          description: "Start it, or replace it."
      - alert: TidepoolStartsFailing
        expr: max by (job) (tidepool_conditions{kind="starts_failing"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A host cannot start sandboxes; other hosts get its new work."
          description: "`tidepool status` names the host and the cause."
      - alert: TidepoolDiskFull
        expr: max by (job) (tidepool_conditions{kind="disk_full"}) > 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "A host or a store node refuses large turns for lack of space."
          description: "Free space, or add some."
      # The condition is absent while a host tries again.
      - alert: TidepoolSandboxStranded
        expr: max by (job) (max_over_time(tidepool_conditions{kind="sandbox_stranded"}[1m])) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "A sandbox should run, and no host can restore it."
          description: >-
            `tidepool sandbox show` tells why; roll it back, or add a host that fits.
      - alert: TidepoolDataDamaged
        expr: max by (job) (tidepool_conditions{kind="data_damaged"}) > 0
        labels: {severity: critical}
        annotations:
          summary: "A scrub found chunks without a good copy."
          description: "Bring silent nodes back, or restore from a backup."
      - alert: TidepoolHostUnreachable
        expr: max by (job) (tidepool_conditions{kind="host_unreachable"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A host cannot connect to the API of another one."
          description: "Let TCP pass between them, or drain the host."
      - alert: TidepoolCheckpointBroken
        expr: max by (job) (tidepool_conditions{kind="checkpoint_broken"}) > 0
        labels: {severity: critical}
        annotations:
          summary: "The newest checkpoint of a sandbox lacks chunks."
          description: "A running sandbox heals by itself; restore a stopped one with --salvage."
      - alert: TidepoolHistoryBroken
        expr: max by (job) (tidepool_conditions{kind="history_broken"}) > 0
        labels: {severity: warning}
        annotations:
          summary: "Older checkpoints of a sandbox lack chunks."
          description: "`tidepool status` names them; remove them with `tidepool checkpoint rm`."
      - alert: TidepoolNodeSilent
        expr: max by (job) (tidepool_conditions{kind="node_silent"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A store node does not respond."
          description: "Start it, or replace it."
      - alert: TidepoolTooFewReplicas
        expr: max by (job) (tidepool_conditions{kind="too_few_replicas"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            Some data has fewer living copies than it should, or the store has just two nodes.
          description: "Bring nodes back, or let one join."
      - alert: TidepoolDiskFilling
        expr: max by (job) (tidepool_conditions{kind="disk_filling"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: >-
            A disk is nearly full, or a store node's will be within a week; the message says when.
          description: "Set a retention rule, or add space."
      - alert: TidepoolMemoryFull
        expr: max by (job) (tidepool_conditions{kind="memory_full"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Sandboxes wait for memory, or use more than their host has for them."
          description: "Stop or remove sandboxes, or add a host."
      - alert: TidepoolDrainBlocked
        expr: max by (job) (tidepool_conditions{kind="drain_blocked"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A draining host keeps sandboxes that no other host fits, or that run a command with input."
          description: "Add a host, end the command, or evacuate the draining host."
      - alert: TidepoolHostUnmatched
        expr: max by (job) (tidepool_conditions{kind="host_unmatched"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "No other host can restore the processes of a host."
          description: "Add a host with the same kind of CPU, and with a kernel and a CRIU that are as new."
      - alert: TidepoolTurnsUnprotected
        expr: max by (job) (tidepool_conditions{kind="turns_unprotected"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: >-
            A sandbox's last capture failed, or in the last ten minutes its agent went on without
            a checkpoint.
          description: "See `tidepool sandbox show`; relieve the host."
      - alert: TidepoolProcessesUnsaved
        expr: max by (job) (tidepool_conditions{kind="processes_unsaved"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A sandbox's newest checkpoint lacks its processes."
          description: "`tidepool sandbox show` names what prevents their dump."
      - alert: TidepoolWritesWaiting
        expr: max by (job) (tidepool_conditions{kind="writes_waiting"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Writes of a sandbox wait for a decision, and hold others back."
          description: "`tidepool sandbox show` lists them, and `tidepool write resolve` decides."
      - alert: TidepoolBackupFailed
        expr: max by (job) (tidepool_conditions{kind="backup_failed"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A scheduled backup failed or is incomplete, or old ones cannot be deleted."
          description: "Repair the cause, then run `tidepool backup create`."
      - alert: TidepoolBackupLate
        expr: max by (job) (tidepool_conditions{kind="backup_late"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The newest backup is late by more than its interval and ten minutes."
          description: "Run `tidepool backup create`."
      - alert: TidepoolCollectionLate
        expr: max by (job) (tidepool_conditions{kind="collection_late"}) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The last garbage collection failed, or none has ended for two days or more."
          description: "Run `tidepool gc run`."
      - alert: TidepoolUpkeepFailing
        expr: max by (job) (tidepool_conditions{kind="upkeep_failing"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Automatic retention, expiry or a scrub fails, or a dead store node is not replaced."
          description: "Read the store node's log."
      - alert: TidepoolRetentionManual
        expr: max by (job) (tidepool_conditions{kind="retention_manual"}) > 0
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "A retention rule deletes nothing by itself."
          description: "Set it again with `--auto`."
      - alert: TidepoolDamageFound
        expr: max by (job) (tidepool_conditions{kind="damage_found"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A store node has met damaged data since its last scrub began."
          description: "Run `tidepool scrub start`; if it returns, replace the disk."
      - alert: TidepoolCertificateExpiring
        expr: max by (job) (tidepool_conditions{kind="certificate_expiring"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A certificate expires soon, or its renewal fails."
          description: "Issue a new one."
      - alert: TidepoolMixedVersions
        expr: max by (job) (tidepool_conditions{kind="mixed_versions"}) > 0
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: "Hosts or store nodes run different releases."
          description: "Finish the upgrade."
      - alert: TidepoolHostDegraded
        expr: max by (job) (tidepool_conditions{kind="host_degraded"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A host lacks CRIU or eBPF, has an unsafe runc, or refuses records."
          description: "Run `tidepool-host --check` there."
      - alert: TidepoolEventsDelayed
        expr: max by (job) (tidepool_conditions{kind="events_delayed"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A host or a store node has not been able to log events for a minute."
          description: "End the cause in the message."
      - alert: TidepoolWebhookFailing
        expr: max by (job) (tidepool_conditions{kind="webhook_failing"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A webhook has failed three times in a row."
          description: "Repair the receiver."
      - alert: TidepoolClockWrong
        expr: max by (job) (tidepool_conditions{kind="clock_wrong"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clock of a host or a store node is wrong."
          description: "Synchronise the clock that the condition names."
  - name: tidepool-processes
    rules:
      - alert: TidepoolDown
        expr: up{job=~"tidepool.*"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not answer Prometheus."
          description: "Start its daemon, or remove it from the scrape job."
      - alert: TidepoolEventsDropped
        expr: >-
          increase(tidepool_dropped_events_total[10m]) > 0 or
          increase(tidepool_node_dropped_events_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has dropped events, so the event log has a gap."
          description: "Find out in its log why the store did not take them."
      - alert: TidepoolSlowCheckpoints
        expr: histogram_quantile(0.9, rate(tidepool_exposed_seconds_bucket[10m])) > 5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: >-
            A tenth of the turns on {{ $labels.instance }} wait over 5 s for their checkpoint.
          description: >-
            tidepool_stage_seconds shows the slow stage. Move sandboxes to other hosts.
