# Alerts for a Synod cluster itself. They are built in and evaluated by every node
# (setting monitor-shipped-rules); a Prometheus that scrapes the nodes under a job with
# "synod" in its name can load this file as it is. Tests: synod_test.yml.
groups:
  - name: synod-availability
    interval: 15s
    rules:
      - alert: SynodNodeDown
        # The built-in monitor has node_status, with node names; an external Prometheus has only `up`.
        expr: >-
          node_status{job=~".*synod.*"} == 0
          or on (job, instance) up{job=~".*synod.*"} == 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ with $labels.node }}{{ . }} at {{ end }}{{ $labels.instance }} is not responding'
          description: >-
            Its metrics could not be scraped for 30 s. Check whether the process is running, what it
            last logged, and whether {{ $labels.instance }} is reachable. If its disk is lost, start
            it empty with its old settings, and it copies the data from its peers.
      - alert: SynodQuorumAtRisk
        expr: >-
          count by (cluster, job) (up{job=~".*synod.*"} == 1)
          == floor(count by (cluster, job) (up{job=~".*synod.*"}) / 2) + 1
          and count by (cluster, job) (up{job=~".*synod.*"}) > 2
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: 'Cluster {{ $labels.cluster }} has {{ $value }} nodes left: one more failure stops it'
          description: >-
            Only a bare majority is up. Bring the missing nodes back before you change anything
            else, and do not restart the remaining nodes.
      - alert: SynodQuorumLost
        expr: >-
          sum by (cluster, job) (up{job=~".*synod.*"})
          < floor(count by (cluster, job) (up{job=~".*synod.*"}) / 2) + 1
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: 'Cluster {{ $labels.cluster }} has lost its quorum: {{ $value }} nodes are up'
          description: >-
            Writes fail, and locks cannot be acquired or released. Start the missing nodes with
            their existing data. Only if that data is permanently lost, restore a snapshot into a
            new cluster (synod keyspace snapshot restore).
      - alert: SynodNoLeader
        expr: max by (cluster, job) (etcd_server_has_leader{job=~".*synod.*"}) == 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: 'Cluster {{ $labels.cluster }} has no leader'
          description: >-
            No election has succeeded for 15 s. A majority of the nodes must reach each other: see
            SynodNodeDown and SynodPeerUnreachable. If they do, check for slow disks
            (SynodDiskStalls) and CPU starvation (SynodStarved).
      - alert: SynodNodeCutOff
        expr: >-
          etcd_server_has_leader{job=~".*synod.*"} == 0
          and on (cluster, job) max by (cluster, job) (etcd_server_has_leader{job=~".*synod.*"}) == 1
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.node }} has no leader, although other nodes do'
          description: >-
            It serves only serializable reads. Check that its peer port and those of the other nodes
            are reachable in both directions (synod_peer_connected on each node).
      - alert: SynodLeaderChanges
        expr: max by (cluster, job) (increase(etcd_server_leader_changes_seen_total{job=~".*synod.*"}[15m])) >= 4
        labels: {severity: warning}
        annotations:
          summary: 'Cluster {{ $labels.cluster }} changed its leader {{ printf "%.0f" $value }} times in 15 min'
          description: >-
            Each change pauses writes. Restarts count too, as in synod init and synod upgrade. Other
            common causes are a slow disk (SynodSlowFsync), packet loss
            (SynodPeerSlow) and CPU starvation (SynodStarved). If the nodes are far apart, raise
            heartbeat-ms and election-ms on all of them.
      - alert: SynodRestarts
        expr: changes(process_start_time_seconds{job=~".*synod.*"}[15m]) >= 3
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.node }} started {{ $value }} times in 15 min'
          description: >-
            The node keeps exiting. The last lines of its log give the reason, such as a full disk,
            a failed fsync (after which the node stops itself), or its supervisor's memory limit.
      - alert: SynodLearnerStays
        expr: etcd_server_is_learner{job=~".*synod.*"} == 1
        for: 15m
        labels: {severity: info}
        annotations:
          summary: 'Node {{ $labels.node }} has been a learner for 15 min'
          description: >-
            A learner does not count towards the quorum. If it is in sync, promote it (synod admin member
            promote). Otherwise, check its log and SynodMemberLags.
  - name: synod-disk
    interval: 15s
    rules:
      - alert: SynodSlowFsync
        expr: >-
          histogram_quantile(0.99, sum by (cluster, job, instance, node, le)
          (rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*synod.*"}[2m]))) > 0.1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'Journal syncs on {{ $labels.node }} take {{ $value | humanizeDuration }} (p99)'
          description: >-
            Every write waits for an fsync on a majority of the nodes. Check the disk's health, and
            move the data to a faster or dedicated disk. If this node is the leader, transfer
            leadership in the meantime.
      - alert: SynodDiskStalls
        expr: synod_journal_write_age_seconds > 1
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: 'A journal write on {{ $labels.node }} has been stalled for {{ $value | humanizeDuration }}'
          description: >-
            The disk is not responding. If the node is the leader, it transfers leadership
            automatically. Check the kernel log for device errors, and replace the disk.
      - alert: SynodSlowCommit
        expr: >-
          histogram_quantile(0.99, sum by (cluster, job, instance, node, le)
          (rate(etcd_disk_backend_commit_duration_seconds_bucket{job=~".*synod.*"}[2m]))) > 0.25
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'State commits on {{ $labels.node }} take {{ $value | humanizeDuration }} (p99)'
          description: >-
            Responses wait for these commits. Very large transactions and slow disks are the usual
            causes. If reads miss the cache, raise cache-bytes.
      - alert: SynodDiskNearlyFull
        expr: synod_host_disk_free_bytes / (synod_host_disk_bytes > 0) < 0.1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'The disk of {{ $labels.node }} has {{ $value | humanizePercentage }} left'
          description: >-
            A node stops when it cannot write. Free space or enlarge the volume. To shrink the
            node's own data, run synod keyspace compact or lower monitor-retention-s.
            To take a service's data to another machine, use synod volume move.
      - alert: SynodDiskFillsUp
        # The leader's forecast decides. Where it makes none, as without a monitor, a straight line does.
        expr: >-
          (synod_host_disk_free_bytes and on (cluster, node)
          label_replace(synod_forecast_seconds{resource="disk"} < 4 * 3600, "node", "$1", "name", "(.*)")
          or (predict_linear(synod_host_disk_free_bytes[30m], 4 * 3600) < 0
          and synod_host_disk_free_bytes offset 25m unless on (cluster, node)
          label_replace(synod_forecast_watched_disk, "node", "$1", "name", "(.*)")))
          and synod_host_disk_free_bytes / (synod_host_disk_bytes > 0) < 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The disk of {{ $labels.node }} will be full within four hours'
          description: >-
            This is extrapolated from its recent growth. Find out what is growing: run du on the
            data directory, and on other directories of the same volume.
      - alert: SynodQuotaNearlyFull
        expr: >-
          etcd_mvcc_db_total_size_in_use_in_bytes{job=~".*synod.*"}
          / (etcd_server_quota_backend_bytes{job=~".*synod.*"} > 0) > 0.85
          or synod_cell_size_bytes{job=~".*synod.*",cell!="main"}
          / (synod_cell_quota_bytes{job=~".*synod.*"} > 0) > 0.85
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'The keyspace {{ with $labels.cell }}of cell {{ . }} {{ end }}on {{ $labels.node }} is at {{ $value | humanizePercentage }} of its quota'
          description: >-
            At 100 % writes are refused. Delete unneeded keys and compact (synod keyspace compact), or raise
            quota-bytes on all nodes. For a cell, see synod keyspace cell change.
  - name: synod-requests
    interval: 15s
    rules:
      - alert: SynodGrpcFailures
        expr: >-
          sum by (cluster, job, instance, node, grpc_service, grpc_method)
          (rate(grpc_server_handled_total{job=~".*synod.*",grpc_code=~"Unknown|DeadlineExceeded|ResourceExhausted|Internal|Unavailable|DataLoss"}[5m]))
          / sum by (cluster, job, instance, node, grpc_service, grpc_method)
          (rate(grpc_server_handled_total{job=~".*synod.*"}[5m])) > 0.05
        # This exceeds the window, so that the failures during one restart or election never fire it.
        for: 6m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value | humanizePercentage }} of the {{ $labels.grpc_method }} calls fail on {{ $labels.node }}'
          description: >-
            Client errors are not counted. Unavailable and DeadlineExceeded mean that the leader is
            missing or slow: see the other alerts. ResourceExhausted means too many requests or a
            full quota. For Internal and DataLoss, the node's log gives the cause.
      - alert: SynodGrpcSlow
        # The excluded methods block by design.
        expr: >-
          histogram_quantile(0.99, sum by (cluster, job, instance, node, grpc_service, grpc_method, le)
          (rate(grpc_server_handling_seconds_bucket{job=~".*synod.*",grpc_type="unary",
          grpc_method!~"Lock|Acquire|Campaign|Failover"}[5m]))) > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.grpc_method }} on {{ $labels.node }} takes {{ $value | humanizeDuration }} (p99)'
          description: >-
            If only this method is slow, its requests are large: look for ranges over many keys. If
            all methods are slow, see SynodSlowFsync, SynodPeerSlow and SynodStarved.
      - alert: SynodProposalsPending
        expr: etcd_server_proposals_pending{job=~".*synod.*"} > 2000
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value }} requests are pending on {{ $labels.node }}'
          description: >-
            Requests arrive faster than they are committed. If SynodSlowFsync fires too, the disk is
            slow. Otherwise the cluster is overloaded: throttle the writers, or batch their writes
            in transactions.
      - alert: SynodProposalsFailed
        expr: increase(etcd_server_proposals_failed_total{job=~".*synod.*"}[5m]) > 10
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: '{{ printf "%.0f" $value }} requests were refused or lost on {{ $labels.node }} in 5 min'
          description: >-
            Requests are lost when the leader fails, and refused when there is no leader or too many
            are pending. See SynodNoLeader, SynodLeaderChanges and SynodProposalsPending.
      - alert: SynodReadsFail
        expr: increase(etcd_server_read_indexes_failed_total{job=~".*synod.*"}[5m]) > 10
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: '{{ printf "%.0f" $value }} linearizable reads failed on {{ $labels.node }} in 5 min'
          description: >-
            The node could not get the commit index from a leader. Check that it can reach the
            leader (SynodPeerUnreachable). Clients that tolerate stale values can use serializable
            reads.
      - alert: SynodSlowApplies
        expr: increase(etcd_server_slow_apply_total{job=~".*synod.*"}[5m]) > 10
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: '{{ printf "%.0f" $value }} applies on {{ $labels.node }} took over 100 ms in 5 min'
          description: >-
            Large transactions and deletions of large ranges block all other requests. Split them
            up.
      - alert: SynodCommitsSlowed
        expr: rate(synod_store_commits_slowed_seconds_total{job=~".*synod.*"}[5m]) > 0.1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.node }} throttles commits {{ $value | humanizePercentage }} of the time'
          description: >-
            Compaction or flushing of the store is behind, so writes are throttled until it catches
            up. Give the node more CPU or a faster disk, or reduce the write load.
      - alert: SynodFileDescriptors
        expr: process_open_fds{job=~".*synod.*"} / (process_max_fds{job=~".*synod.*"} > 0) > 0.8
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.node }} uses {{ $value | humanizePercentage }} of its file descriptors'
          description: >-
            When they run out, the node cannot accept connections or open journal segments. Raise
            the limit (LimitNOFILE in the unit, or ulimit -n), and look for clients that leak
            connections.
  - name: synod-replication
    interval: 15s
    rules:
      - alert: SynodMemberLags
        expr: max by (cluster, job, peer) (synod_consensus_peer_lag_entries) > 5000
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Member {{ $labels.peer }} is {{ $value }} log entries behind'
          description: >-
            Recent writes have one replica fewer, and this member cannot become the leader. Check
            its disk and network. A member that is far behind receives a snapshot
            (synod_snapshots_installed_total).
      - alert: SynodApplyLags
        expr: >-
          etcd_server_proposals_committed_total{job=~".*synod.*"}
          - etcd_server_proposals_applied_total{job=~".*synod.*"} > 5000
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.node }} has {{ $value }} committed entries still to apply'
          description: >-
            Reads on this node wait until they are applied. The usual causes are a slow disk
            (SynodSlowCommit) and very large transactions.
      - alert: SynodPeerUnreachable
        # A joining member's series has no name yet, and outlasts the named one's start if the node restarts.
        expr: synod_peer_connected == 0 unless ignoring (name) synod_peer_connected == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.node }} cannot send to member {{ $labels.peer }}'
          description: >-
            Unless SynodNodeDown fires for that member, the network between the two is at fault,
            possibly only in this direction. Check firewalls and the peer addresses (synod admin member
            list).
      - alert: SynodPeerSlow
        expr: >-
          histogram_quantile(0.99, sum by (cluster, job, instance, node, To, le)
          (rate(etcd_network_peer_round_trip_time_seconds_bucket{job=~".*synod.*"}[5m]))) > 0.15
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'Round trips from {{ $labels.node }} to {{ $labels.To }} take {{ $value | humanizeDuration }} (p99)'
          description: >-
            An election starts when heartbeats are delayed by more than election-ms. Check for
            packet loss and for an overloaded peer. Over long distances, raise heartbeat-ms and
            election-ms.
      - alert: SynodHeartbeatsDropped
        expr: increase(etcd_server_heartbeat_send_failures_total{job=~".*synod.*"}[5m]) > 100
        for: 1m
        labels: {severity: info}
        annotations:
          summary: 'Node {{ $labels.node }} dropped {{ printf "%.0f" $value }} messages to peers in 5 min'
          description: >-
            A peer is down, or cannot keep up with the messages sent to it. SynodPeerUnreachable and
            SynodMemberLags show which one.
      - alert: SynodStarved
        expr: rate(synod_core_tick_late_seconds_total[1m]) > 0.2
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.node }} waited for a CPU {{ $value | humanizePercentage }} of the last minute'
          description: >-
            Other processes are using the CPU, the container is throttled, or the virtual machine
            was paused. Give the node a dedicated core.
      - alert: SynodMemoryLow
        expr: synod_host_memory_available_bytes / (synod_host_memory_bytes > 0) < 0.05
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'The machine of {{ $labels.node }} has {{ $value | humanizePercentage }} of its memory left'
          description: >-
            The kernel may kill the node to reclaim memory. Check what else runs on the machine. The
            node's own use is bounded by cache-bytes, feed-bytes and monitor-series.
      - alert: SynodVersionsDiffer
        expr: count by (cluster, job) (count by (cluster, job, version) (synod_build_info)) > 1
        for: 1h
        labels: {severity: info}
        annotations:
          summary: 'Cluster {{ $labels.cluster }} has been running {{ $value }} versions for an hour'
          description: >-
            Finish the upgrade, or roll it back.
  - name: synod-watches-and-monitoring
    interval: 15s
    rules:
      - alert: SynodWatchBacklog
        expr: etcd_debugging_mvcc_pending_events_total{job=~".*synod.*"} > 20000
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value }} events are queued for watches on {{ $labels.node }}'
          description: >-
            Clients are reading events more slowly than they are produced. Watch fewer keys in each
            client, or spread the watches over the nodes.
      - alert: SynodWatchersFallBehind
        expr: increase(synod_watch_fell_behind_total[5m]) > 5
        for: 2m
        labels: {severity: info}
        annotations:
          summary: 'Watches on {{ $labels.node }} fell behind {{ printf "%.0f" $value }} times in 5 min'
          description: >-
            They read history from disk instead of memory. Raise feed-bytes, or make the clients
            read faster.
      - alert: SynodSeriesNotWritten
        expr: synod_monitor_log_writes == 0
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.node }} keeps its series in memory only'
          description: >-
            The series WAL cannot be written, so new samples are lost when the process exits. The
            node's log gives the reason. Free space or repair the directory, and restart the node.
      - alert: SynodBlocksNotWritten
        expr: synod_monitor_blocks_write == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.node }} cannot write or open its series blocks'
          description: >-
            New samples accumulate in memory. If the blocks cannot be opened, query results omit
            samples older than three hours, and carry a warning. The node's log gives the cause,
            such as a full disk or files in series/blocks that belong to another user. The node
            retries automatically.
      - alert: SynodHistoryCutShort
        expr: increase(synod_monitor_blocks_cut_short_total[1d]) > 0
        labels: {severity: info}
        annotations:
          summary: 'Node {{ $labels.node }} keeps less history than its retention time'
          description: >-
            The blocks and the WAL exceed monitor-retention-bytes (storage.tsdb.retention.size in a
            prometheus.yml), so the oldest block was dropped early. Raise the limit if the disk has
            space, or shorten the retention time.
      - alert: SynodSeriesNearLimit
        expr: synod_monitor_series / (synod_monitor_series_limit > 0) > 0.9
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.node }} is at {{ $value | humanizePercentage }} of its series limit'
          description: >-
            At the limit, new series are refused. topk(10, count by (__name__) ({__name__!=""}))
            shows the largest metrics. Scrape less, or raise monitor-series.
      - alert: SynodSeriesRefused
        expr: increase(synod_monitor_series_refused_total[5m]) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.node }} refused new series'
          description: >-
            Either monitor-series is reached, or a series has too many labels; the scrape error or
            the response to the sender says which. topk(10, count by (__name__) ({__name__!=""}))
            shows the largest metrics.
      - alert: SynodMonitorBlind
        # There were samples earlier, but there are no current ones.
        expr: >-
          absent(up{job=~".*synod.*"})
          and on () count(count_over_time(up{job=~".*synod.*"}[6h]))
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'Monitoring has no new samples of the cluster: other alerts may be missing'
          description: >-
            Run synod monitor targets to see why. If a clock was ahead and has been corrected, samples are
            refused until it passes the newest stored sample, unless monitor-out-of-order-s covers
            the difference. If the disk is full, free some space.
      - alert: SynodMonitorDiskShort
        expr: synod_monitor_disk_short > 0
        labels: {severity: critical}
        annotations:
          summary: 'Node {{ $labels.node }} is limiting the ingestion of samples: its disk is nearly full'
          description: >-
            Free space is below monitor-reserve-bytes, which is reserved for the keyspace. Free
            space, enlarge the volume, or lower monitor-retention-bytes to delete old series.
            Ingestion resumes automatically.
      - alert: SynodRulesFail
        expr: increase(synod_monitor_rule_evaluation_failures_total[5m]) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Rules of {{ $labels.rule_group }} cannot be evaluated on {{ $labels.node }}'
          description: >-
            synod monitor rules list shows the failing rules and their errors. The usual causes are a
            many-to-many join, and series that differ only in a label that the rule overwrites.
      - alert: SynodRulesMissed
        expr: increase(synod_monitor_rule_missed_total[5m]) > 0
        for: 5m
        labels: {severity: info}
        annotations:
          summary: 'Evaluations of {{ $labels.rule_group }} are being skipped'
          description: >-
            An evaluation takes longer than the group's interval. Increase the interval, split the
            group, or move shared subexpressions into recording rules.
      - alert: SynodMonitorFilesDiffer
        expr: count by (cluster, job) (count_values by (cluster, job) ("digest", synod_monitor_files_digest)) > 1
        for: 5m
        labels: {severity: info}
        annotations:
          summary: 'The nodes of cluster {{ $labels.cluster }} have different rule files or scrape jobs'
          description: >-
            A rule that only some nodes have stops with those nodes. synod monitor rules files names
            the differences. synod monitor rules set stores a file for all nodes.
      - alert: SynodStoredRulesUnusable
        expr: synod_monitor_unusable_documents > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.node }} cannot use {{ $value }} of the stored rule files, scrape files and retention'
          description: >-
            synod monitor rules files gives the reasons. The node goes on with the last version that
            it could read, if any. No samples expire while it cannot read the retention.
      - alert: SynodAlertsNotSent
        expr: >-
          increase(synod_monitor_notifications_failed_total[5m]) > 0
          or increase(synod_monitor_notifications_dropped_total[5m]) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'Alerts are not being delivered to {{ $labels.receiver }}'
          description: >-
            The node's log shows the receiver's responses. Check that the receiver is running, and
            check the settings monitor-alertmanagers and monitor-webhooks.
  - name: synod-jobs
    interval: 15s
    rules:
      - alert: SynodJobsNotPlaced
        expr: synod_job_placed == 0 and ignoring (state) synod_job_tasks{state="waiting"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'Jobs are pending, but no scheduler is active'
          description: >-
            Any node that accepts jobs can be the scheduler. If there is such a node, its log says
            why it is not. Otherwise, start `synod worker`, or start nodes with `--jobs`.
      - alert: SynodJobHopeless
        # Only the leader shows these metrics, and the alert must outlast a change of leader.
        expr: max by (cluster, job) (last_over_time(synod_job_hopeless_tasks[2m])) > 0
        for: 10m
        labels: {severity: info}
        annotations:
          summary: '{{ $value }} tasks need resources that no node has'
          description: >-
            synod explain shows the jobs and the missing resources. Stop the jobs, reduce their
            requests, or add a node that has the resources.
      - alert: SynodServiceShort
        expr: >-
          max by (cluster, job, service) (last_over_time(synod_service_instances{state="wanted"}[2m])
          > ignoring (state) last_over_time(synod_service_instances{state="well"}[2m]))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Service {{ $labels.service }} has fewer than the desired {{ $value }} healthy instances'
          description: >-
            synod job status {{ $labels.service }} shows what is wrong with each instance: it keeps
            exiting, its health checks fail, or no node has enough free resources.
  - name: synod-services
    interval: 15s
    rules:
      - alert: SynodServiceIncident
        expr: max by (cluster, job, service) (synod_service_incident)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Clients are affected by a fault that most likely began at service {{ $labels.service }}'
          description: 'synod explain service {{ $labels.service }} shows the impact and the evidence.'
      - alert: SynodErrorBudgetBurns
        expr: max by (cluster, job, service, route) (synod_route_alarming_burn_rate)
        keep_firing_for: 2m
        labels: {severity: critical}
        annotations:
          summary: 'The route {{ $labels.route }} spends its error budget {{ $value | printf "%.0f" }} times too fast'
          description: 'synod route availability shows what is left of it, and synod explain service {{ $labels.service }} why.'
  - name: synod-dns
    interval: 1m
    rules:
      - alert: SynodDnsUpdatesFail
        expr: synod_dns_failing_zones > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'The public DNS records do not follow the machines'
          description: >-
            A machine that fails would keep getting visitors, and wildcard certificates may not be
            renewed. synod dns status shows the error.
      - alert: SynodDnsRecordsForeign
        expr: synod_dns_foreign_hosts > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: 'A routed host has DNS records that this cluster does not own'
          description: >-
            Its visitors may go elsewhere, and its records do not follow the machines. synod dns status
            names the host, and synod dns take-over replaces its records.
  - name: synod-certificates
    interval: 1m
    rules:
      - alert: SynodCertificateExpires
        expr: synod_certificate_expires_timestamp_seconds - time() < 30 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The certificate that {{ $labels.node }} presents to {{ $labels.shown_to }} expires in {{ $value | humanizeDuration }}'
          description: >-
            Replace the certificate and key files. The node reloads them within ten seconds, without
            a restart.
      - alert: SynodCertificateExpiresSoon
        expr: synod_certificate_expires_timestamp_seconds - time() < 7 * 86400
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: 'The certificate that {{ $labels.node }} presents to {{ $labels.shown_to }} expires in {{ $value | humanizeDuration }}'
          description: >-
            Once it has expired, clients cannot connect; if it is a peer certificate, other members
            cannot either. Replace the certificate and key files.
      - alert: SynodHandshakesFail
        expr: increase(synod_tls_handshake_failures_total{reason!~"broken|timed_out"}[10m]) > 10
        for: 10m
        labels: {severity: info}
        annotations:
          summary: 'TLS handshakes with {{ $labels.shown_to }} fail on {{ $labels.node }}: {{ $labels.reason }}'
          description: >-
            A client or peer keeps failing the handshake. With log-level debug, the node logs its
            address. The manual page on TLS and users explains each reason.
  - name: synod-objects
    interval: 1m
    rules:
      - alert: SynodObjectsMissCopies
        expr: >-
          synod_object_missing_copies > 0
          or label_replace(synod_object_worker_missing_copies > 0, "node", "$1", "worker", "(.+)")
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.node }} is missing {{ $value }} object replicas'
          description: >-
            The node restores them automatically when enough other nodes are up and its disk has
            space. synod object status shows both, and the node's log says why a repair fails.
      - alert: SynodObjectsDiskFull
        expr: >-
          (synod_object_free_bytes == 0 and synod_object_copies > 0)
          or label_replace(
          synod_object_worker_free_bytes == 0 and synod_object_worker_copies > 0,
          "node", "$1", "worker", "(.+)")
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.node }} accepts no more objects: its disk is full'
          description: >-
            Other nodes store the replicas in the meantime, if there are enough of them. Enlarge the
            disk, or delete objects; their space is freed an hour later.
  - name: synod-backup
    interval: 1m
    rules:
      - alert: SynodWalArchiveStalled
        expr: min by (cluster, service) (synod_backup_archive_lag_seconds) > 180
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: 'The WAL archive of {{ $labels.service }} is {{ $value | humanizeDuration }} behind'
          description: >-
            Newer commits would be lost with the cluster. Check the backup target, and look for
            lines about the archive in the service's log.
      - alert: SynodBackupTooOld
        expr: >-
          max by (cluster) (time() - synod_backup_last_success_timestamp_seconds)
          > min by (cluster) (synod_backup_max_age_seconds)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: 'The last good backup is {{ $value | humanizeDuration }} old'
          description: >-
            Run synod backup create, which reports any error, and check why the scheduled backup did
            not run. The setting backup-max-age-s is the limit.
      - alert: SynodBackupLost
        expr: max by (cluster, service) (synod_backup_lost) > 0
        labels: {severity: critical}
        annotations:
          summary: 'The backup target has lost {{ if $labels.service }}the WAL archive of {{ $labels.service }}{{ else }}the last backup{{ end }}'
          description: >-
            Files were deleted or overwritten. A new backup starts by itself, but earlier data may be
            gone. Check who can write to the target, and run synod backup check.
      - alert: SynodBackupTargetUnreadable
        expr: max by (cluster) (synod_backup_target_unreadable) > 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: 'The backup target cannot be read'
          description: >-
            It is unknown whether anything can be restored. synod doctor names the node whose log has
            the reason.
      - alert: SynodBackupSuperseded
        expr: max by (cluster) (synod_backup_superseded) > 0
        labels: {severity: critical}
        annotations:
          summary: 'This cluster still runs, although another was rebuilt in its place'
          description: >-
            Both take writes and run schedules. Save what you need from these machines, and turn them
            off. If the rebuilt cluster is gone, run synod backup dismiss-successor here.
      - alert: SynodBackupFails
        expr: max by (cluster, step) (synod_backup_step_failed) > 0
        for: 20m
        labels: {severity: warning}
        annotations:
          summary: 'The scheduled synod backup {{ $labels.step }} fails'
          description: >-
            synod doctor names the node that ran it. See that node's log for the reason.
      - alert: SynodBackupWarning
        expr: max by (cluster) (synod_backup_warnings) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The last backup may not protect the data'
          description: >-
            The data has shrunk, or the target is unsafe. synod doctor shows the warning.
      - alert: SynodBackupTrialFails
        expr: max by (cluster, service, volume, kind) (synod_backup_trial_failed) > 0
        labels: {severity: critical}
        annotations:
          summary: 'The backup of volume {{ $labels.volume }} does not work'
          description: >-
            Its copy was restored in isolation, and failed a check. synod backup list shows the reason.
            The volume itself may be damaged too.
      - alert: SynodBackupTrialBlocked
        expr: max by (cluster, service, volume) (synod_backup_trial_blocked) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The backup of volume {{ $labels.volume }} could not be tested'
          description: >-
            Its trial lacked something, such as memory, disk space or quota. synod backup list shows
            the reason.
  - name: synod-events
    interval: 1m
    rules:
      - alert: SynodEventsDeletedEarly
        expr: min by (application) (synod_events_shortened_retention_seconds)
        labels: {severity: info}
        annotations:
          summary: 'The events of {{ $labels.application }} reach back only {{ $value | humanizeDuration }}'
          description: >-
            Older ones were deleted to stay within a budget. Log less, or raise job-log-bytes or the
            application's quota for logs.
  - name: synod-zookeeper
    interval: 1m
    rules:
      - alert: SynodZooKeeperRefuses
        expr: increase(synod_zookeeper_no_session_total[3m]) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "ZooKeeper clients cannot open sessions on {{ $labels.node }}"
          description: >-
            synod explain and the node's log give the reason. The clients retry automatically.
      - alert: SynodZooKeeperSessionsLost
        expr: increase(synod_zookeeper_expired_total[15m]) >= 3
        labels: {severity: warning}
        annotations:
          summary: 'ZooKeeper clients on {{ $labels.node }} are losing their sessions'
          description: >-
            They were silent for longer than their session timeout, and their ephemeral nodes were
            deleted. synod doctor lists the clients that lost a session in the last minute.
