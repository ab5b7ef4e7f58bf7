# Alert rules for Prometheus; see docs/deploy/monitoring.md.
#
# Each job whose name starts with `nodenomad` is one cluster. The annotation `runbook` is the first command to run.
# Every selector spells out the same `job` matcher, because the Helm chart replaces it with the job of its release.
groups:
  - name: nodenomad-availability
    rules:
      - alert: NodeNomadNoMetrics
        expr: absent(up{job=~"nodenomad.*"})
        for: 5m
        labels: {severity: page}
        annotations:
          summary: Prometheus has no NodeNomad target
          description: >-
            No other alert can fire. Check that the nodes exist, and that the name of their job starts with `nodenomad`.
          runbook: nomad status

      - alert: NodeNomadMajorityDown
        expr: sum by (job) (up{job=~"nodenomad.*"}) <= count by (job) (up{job=~"nodenomad.*"}) / 2
        for: 1m
        labels: {severity: page}
        annotations:
          summary: At least half of the nodes of {{ $labels.job }} are down
          description: Start the nodes with their data. The command names the nodes that do not respond.
          runbook: nomad doctor

      # Unlike `MajorityDown`, this also fires if the nodes are up but cut off from each other.
      - alert: NodeNomadNoQuorum
        expr: max by (job) (nodenomad_quorum_reachable{job=~"nodenomad.*"}) == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: No node of {{ $labels.job }} reaches a quorum
          description: Most voters of the meta shard are down or cut off. The command names those that do not respond.
          runbook: nomad doctor

      - alert: NodeNomadShardWithoutLeader
        expr: sum by (job, shard) (nodenomad_shard_leader{job=~"nodenomad.*"}) == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: Shard {{ $labels.shard }} of {{ $labels.job }} has no leader
          description: The shard serves no writes. The command names the nodes that it needs for a quorum.
          runbook: nomad doctor

      # A shard has no series if all its nodes are down, and none after a merge. Only the meta leader can tell which.
      - alert: NodeNomadShardsUnavailable
        expr: |-
          max by (job) (nodenomad_cluster_problems{job=~"nodenomad.*", kind="shard_without_leader"}) > 0
          unless on (job) sum by (job, shard) (nodenomad_shard_leader{job=~"nodenomad.*"}) == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} shards of {{ $labels.job }} have no leader with a quorum"
          description: These shards serve no writes. The command names them, and the nodes that they need.
          runbook: nomad doctor

      - alert: NodeNomadSecondCluster
        expr: max by (job) (nodenomad_cluster_problems{job=~"nodenomad.*", kind="second_cluster"}) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: Another cluster has the secret of {{ $labels.job }}
          description: Clients may be writing to both clusters. The command names a node of the other one.
          runbook: nomad doctor

      - alert: NodeNomadNodeIsolated
        expr: nodenomad_quorum_reachable{job=~"nodenomad.*"} == 0
        for: 1m
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.instance }} is cut off from the majority"
          description: Its gateways serve no writes. Check that UDP passes between the nodes in both directions.
          runbook: nomad status

      - alert: NodeNomadLinkDown
        expr: max by (job) (nodenomad_cluster_problems{job=~"nodenomad.*", kind="link_down"}) > 0
        for: 2m
        labels: {severity: warn}
        annotations:
          summary: Running nodes of {{ $labels.job }} cannot reach each other
          description: Shards on both nodes lack a voter. Check that UDP passes between the nodes in both directions.
          runbook: nomad node links

      - alert: NodeNomadAddressUnreachable
        expr: max by (job) (nodenomad_cluster_problems{job=~"nodenomad.*", kind="address_unreachable"}) > 0
        for: 2m
        labels: {severity: warn}
        annotations:
          summary: "{{ $value }} nodes of {{ $labels.job }} advertise an address that no peer reaches"
          description: Such a node is not ready, and receives no replicas. Check its --advertise, DNS and firewall.
          runbook: nomad doctor

      - alert: NodeNomadNodeDown
        expr: up{job=~"nodenomad.*"} == 0
        for: 5m
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.instance }} is down"
          description: After five minutes, the cluster rebuilds the node's replicas if it has another node for them.
          runbook: nomad node ls

      - alert: NodeNomadShardsUnderReplicated
        expr: max by (job) (nodenomad_shards_under_replicated{job=~"nodenomad.*"}) > 0
        for: 15m
        labels: {severity: warn}
        annotations:
          summary: "{{ $value }} shards of {{ $labels.job }} lack a replica"
          description: Another failure can stop these shards. Start the missing node, or add one.
          runbook: nomad shard ls

      - alert: NodeNomadHistoryCut
        expr: max by (job) (nodenomad_cluster_problems{job=~"nodenomad.*", kind="history_cut"}) > 0
        for: 5m
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.job }} has {{ $value }} unresolved losses of writes"
          description: A recovery or an unfinished restore has left keys incomplete. Restore them, or accept the loss.
          runbook: nomad recover status

      - alert: NodeNomadShardJobStalled
        expr: max by (job) (nodenomad_cluster_problems{job=~"nodenomad.*", kind="job_stalled"}) > 0
        for: 5m
        labels: {severity: warn}
        annotations:
          summary: "{{ $value }} shard jobs of {{ $labels.job }} make no progress"
          description: A repair, migration, split or merge is stuck. The command names the shard and the cause.
          runbook: nomad doctor

      - alert: NodeNomadFrequentElections
        expr: |-
          max by (job, shard) (
            max_over_time(nodenomad_shard_term{job=~"nodenomad.*"}[15m])
            - min_over_time(nodenomad_shard_term{job=~"nodenomad.*"}[15m])
          ) >= 4
        for: 5m
        labels: {severity: warn}
        annotations:
          summary: Shard {{ $labels.shard }} of {{ $labels.job }} had at least four elections in 15 minutes
          description: Unless nodes were restarted, look for CPU starvation, slow fsyncs or packet loss.
          runbook: nomad why shard {{ $labels.shard }}

      - alert: NodeNomadFrequentRestarts
        expr: changes(process_start_time_seconds{job=~"nodenomad.*"}[1h]) > 2
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.instance }} restarted more than twice in an hour"
          description: >-
            The node's last log message gives the cause. If there is none, the kernel may have killed it for its memory.
          runbook: nomad top --once --screen nodes

      - alert: NodeNomadPanic
        expr: increase(nodenomad_handler_panics_total{job=~"nodenomad.*"}[1h]) > 0
        labels: {severity: warn}
        annotations:
          summary: A request handler on {{ $labels.instance }} panicked
          description: This is a bug in NodeNomad. Report it with the node's log and the command's output.
          runbook: nomad version

      - alert: NodeNomadMixedVersions
        expr: count by (job) (count by (job, version) (nodenomad_build_info{job=~"nodenomad.*"})) > 1
        for: 1h
        labels: {severity: info}
        annotations:
          summary: The nodes of {{ $labels.job }} run different releases
          description: Finish the upgrade, or roll it back.
          runbook: nomad upgrade

  - name: nodenomad-requests
    rules:
      - alert: NodeNomadRequestsFailing
        expr: |-
          sum by (job) (rate(nodenomad_request_failures_total{job=~"nodenomad.*", code=~"internal|busy|full"}[5m]))
          / sum by (job) (rate(nodenomad_request_seconds_count{job=~"nodenomad.*"}[5m])) > 0.05
        for: 5m
        labels: {severity: page}
        annotations:
          summary: More than 5% of the requests to {{ $labels.job }} fail
          description: >-
            The cluster is overloaded, has a full disk or has hit a bug. The dashboard shows the failures by code.
          runbook: nomad doctor

      - alert: NodeNomadRequestsFailing
        expr: |-
          sum by (job) (rate(nodenomad_request_failures_total{job=~"nodenomad.*", code=~"internal|busy|full"}[5m]))
          / sum by (job) (rate(nodenomad_request_seconds_count{job=~"nodenomad.*"}[5m])) > 0.01
        for: 10m
        labels: {severity: warn}
        annotations:
          summary: More than 1% of the requests to {{ $labels.job }} fail
          description: >-
            The cluster is overloaded, has a full disk or has hit a bug. The dashboard shows the failures by code.
          runbook: nomad doctor

      # Scans, watches and administration are slow by design. The threshold must be the bound of a bucket, because a
      # quantile inside a bucket is only an estimate.
      - alert: NodeNomadSlowRequests
        expr: |-
          sum by (job, instance, operation) (
            rate(nodenomad_request_seconds_bucket{job=~"nodenomad.*", operation=~"get|write|commit", le="0.2048"}[5m])
          ) / sum by (job, instance, operation) (rate(nodenomad_request_seconds_count{job=~"nodenomad.*"}[5m])) < 0.99
        for: 10m
        labels: {severity: warn}
        annotations:
          summary: Over 1% of the `{{ $labels.operation }}` requests on {{ $labels.instance }} take more than 204.8 ms
          description: The command shows the stage in which the latest slow requests spent their time.
          runbook: nomad debug slow --lines 20

      - alert: NodeNomadDatagramsDropped
        expr: rate(nodenomad_udp_dropped_total{job=~"nodenomad.*"}[5m]) > 1
        for: 10m
        labels: {severity: warn}
        annotations:
          summary: The kernel of {{ $labels.instance }} drops datagrams
          description: >-
            Raise net.core.rmem_max to 4194304 and restart the node, or give it more CPU. Run the command on that
            machine.
          runbook: nomad doctor

  - name: nodenomad-disks
    rules:
      - alert: NodeNomadDataCorrupt
        expr: |-
          nodenomad_replicas_damaged{job=~"nodenomad.*"} > 0
          or nodenomad_recent_damage_events{job=~"nodenomad.*"} > 0
          or nodenomad_wal_damage{job=~"nodenomad.*"} > 0
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} found corrupt data"
          description: >-
            The cluster replaces the damaged replicas, but the disk may be failing. The node's log names the files.
            The alert lasts until the damage is repaired, and for at least a day.
          runbook: nomad doctor

      # Clients are refused once the reserve is reached. The log refuses entries only when the reserve is used up.
      - alert: NodeNomadDiskFull
        expr: |-
          nodenomad_disk_free_bytes{job=~"nodenomad.*"} < nodenomad_disk_reserve_bytes{job=~"nodenomad.*"}
          or nodenomad_wal_disk_free_bytes{job=~"nodenomad.*"} < nodenomad_disk_reserve_bytes{job=~"nodenomad.*"}
          or increase(nodenomad_wal_refused_total{job=~"nodenomad.*"}[5m]) > 0
        labels: {severity: page}
        annotations:
          summary: A disk of {{ $labels.instance }} is full
          description: The node refuses writes that add data. Add disk space, or delete keys.
          runbook: nomad node ls

      - alert: NodeNomadFilesMissing
        expr: max by (job) (nodenomad_cluster_problems{job=~"nodenomad.*", kind="files_missing"}) > 0
        labels: {severity: page}
        annotations:
          summary: Files of a running node of {{ $labels.job }} are gone
          description: The node loses its data when it stops. Run the command before you restart it.
          runbook: nomad doctor

      - alert: NodeNomadUnlockKeyMissing
        expr: max by (job) (nodenomad_cluster_problems{job=~"nodenomad.*", kind="unlock_key_missing"}) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: The key file of a node of {{ $labels.job }} no longer unlocks it
          description: Restore the key or rotate it while the node still runs. The command names the key.
          runbook: nomad doctor

      - alert: NodeNomadDiskHung
        expr: nodenomad_wal_waiting_seconds{job=~"nodenomad.*"} > 5
        labels: {severity: page}
        annotations:
          summary: The disk of {{ $labels.instance }} has completed no write for 5 seconds
          description: The node gives up its leaderships. Check the kernel's log and the storage.
          runbook: nomad doctor

      - alert: NodeNomadDiskFilling
        expr: |-
          predict_linear(nodenomad_disk_free_bytes{job=~"nodenomad.*"}[4h], 4 * 3600)
            < nodenomad_disk_reserve_bytes{job=~"nodenomad.*"}
          or predict_linear(nodenomad_wal_disk_free_bytes{job=~"nodenomad.*"}[4h], 4 * 3600)
            < nodenomad_disk_reserve_bytes{job=~"nodenomad.*"}
        for: 10m
        labels: {severity: warn}
        annotations:
          summary: A disk of {{ $labels.instance }} will be full within four hours
          description: Add disk space or a node, or delete keys.
          runbook: nomad top --once --screen nodes

      # The threshold must be the bound of a bucket.
      - alert: NodeNomadDiskSlow
        expr: max by (job) (nodenomad_cluster_problems{job=~"nodenomad.*", kind="disk_slow"}) > 0
        for: 2m
        labels: {severity: warn}
        annotations:
          summary: "{{ $value }} nodes of {{ $labels.job }} sync their logs slowly"
          description: Writes can time out. Stop other programs that write to the disk, or replace the disk.
          runbook: nomad doctor

      - alert: NodeNomadSlowFsync
        expr: |-
          sum by (job, instance) (rate(nodenomad_wal_sync_seconds_bucket{job=~"nodenomad.*", le="0.1024"}[5m]))
          / sum by (job, instance) (rate(nodenomad_wal_sync_seconds_count{job=~"nodenomad.*"}[5m])) < 0.99
        for: 10m
        labels: {severity: warn}
        annotations:
          summary: Over 1% of the fsyncs on {{ $labels.instance }} take more than 102.4 ms
          description: >-
            Writes are slow, and elections may follow. Run the command on that machine, with its data directory.
          runbook: nomad doctor --data "${NODENOMAD_DATA:-/var/lib/nodenomad}"

      - alert: NodeNomadWriteBackpressure
        expr: rate(nodenomad_writes_throttled_total{job=~"nodenomad.*"}[2m]) > 0
        for: 10m
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.instance }} throttles writes because flushes or compactions cannot keep up"
          description: Use a faster disk, add a node, or raise the setting memtable_bytes and the node's memory.
          runbook: nomad config get memtable_bytes

      - alert: NodeNomadCompactionBacklog
        expr: nodenomad_run_stack_depth{job=~"nodenomad.*"} >= 12
        for: 15m
        labels: {severity: warn}
        annotations:
          summary: Compactions on {{ $labels.instance }} cannot keep up
          description: >-
            Reads are slower, and a replica stops applying writes at 24 runs. Check the node's CPU and disk, or add a
            node.
          runbook: nomad doctor

  - name: nodenomad-clocks
    rules:
      - alert: NodeNomadClockBehind
        expr: nodenomad_clock_ahead_seconds{job=~"nodenomad.*"} > 0.1
        for: 5m
        labels: {severity: warn}
        annotations:
          summary: The clock of {{ $labels.instance }} is more than 100 ms behind the cluster
          description: Check NTP on this machine. If most nodes report this, the clock of another node is ahead.
          runbook: nomad top --once --screen nodes

      - alert: NodeNomadClockAhead
        expr: increase(nodenomad_clock_refused_total{job=~"nodenomad.*"}[5m]) > 0
        for: 5m
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.instance }} rejects timestamps from the future"
          description: The clock of another node or of a client is ahead. This node's log names it.
          runbook: nomad top --once --screen nodes

      # The threshold is a quarter of the default `member_certificate_ms`.
      - alert: NodeNomadCertificateExpiring
        expr: (nodenomad_certificate_end_time_seconds{job=~"nodenomad.*"} > 0) - time() < 22 * 86400
        for: 1h
        labels: {severity: warn}
        annotations:
          summary: The certificate of {{ $labels.instance }} expires within 22 days
          description: Automatic renewal has failed. The node's log has the reason.
          runbook: nomad doctor

      - alert: NodeNomadTokenExpiring
        expr: max by (job) (nodenomad_tokens_expiring{job=~"nodenomad.*"}) > 0
        for: 5m
        labels: {severity: warn}
        annotations:
          summary: A token that is in use at {{ $labels.job }} expires soon
          description: The programs that use the token will be refused. Give them a new one, and revoke the old one.
          runbook: nomad doctor

  - name: nodenomad-workers
    rules:
      # Summed over the nodes, because tasks move with the leaders.
      - alert: NodeNomadBackgroundWorkStalled
        expr: sum by (job) (nodenomad_worker_tasks{job=~"nodenomad.*", state=~"stopped|lagging|retrying"}) > 0
        for: 10m
        labels: {severity: warn}
        annotations:
          summary: Background work of {{ $labels.job }} has stalled
          description: A view has stopped or lags, a schema change is unfinished, or another task keeps failing.
          runbook: nomad doctor

  - name: nodenomad-backups
    rules:
      # The threshold is two intervals of a daily schedule. A cluster that never had a backup does not alert.
      - alert: NodeNomadBackupOld
        expr: time() - (max by (job) (nodenomad_backup_timestamp_seconds{job=~"nodenomad.*"}) > 0) > 2 * 86400
        for: 15m
        labels: {severity: warn}
        annotations:
          summary: The latest backup of {{ $labels.job }} is more than two days old
          description: The command shows the schedule, and why the last attempt failed.
          runbook: nomad backup schedule

      # `time()` would add the age of the scrape to the lag.
      - alert: NodeNomadBackupLogBehind
        expr: |-
          min by (job) (
            timestamp(nodenomad_backup_log_timestamp_seconds{job=~"nodenomad.*"})
            - (nodenomad_backup_log_timestamp_seconds{job=~"nodenomad.*"} > 0)
          ) > 10
        for: 5m
        labels: {severity: warn}
        annotations:
          summary: The backup log of {{ $labels.job }} is more than 10 seconds behind
          description: A restore would lack the latest changes. The command shows the reason.
          runbook: nomad backup log
