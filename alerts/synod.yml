# Alerts for a Synod cluster itself. They are part of the program and evaluated by every node
# (setting monitor-shipped-rules); a Prometheus that scrapes the nodes under a job with
# "synod" in its name can load this file as it is. Tests: synod_test.yml.
groups:
  - name: synod-availability
    interval: 15s
    rules:
      - alert: SynodNodeDown
        # A node's own monitor has names for the others; whoever else scrapes them has `up`.
        expr: >-
          node_status{job=~".*synod.*"} == 0
          or on (job, instance) up{job=~".*synod.*"} == 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ with $labels.node }}{{ . }} at {{ end }}{{ $labels.instance }} does not answer'
          description: >-
            Its metrics could not be read for 30 s. Look whether the process runs and what it
            logged last; if it runs, whether the network lets anybody reach {{ $labels.instance }}.
            A node whose disk is gone comes back empty under its old settings and is filled again.
      - alert: SynodQuorumAtRisk
        expr: >-
          count by (cluster, job) (up{job=~".*synod.*"} == 1)
          == floor(count by (cluster, job) (up{job=~".*synod.*"}) / 2) + 1
          and count by (cluster, job) (up{job=~".*synod.*"}) > 2
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: 'Cluster {{ $labels.cluster }} has {{ $value }} nodes left: one more loss stops it'
          description: >-
            Just a majority answers. Bring the missing nodes back before anything else is changed,
            and restart none of those that are left.
      - alert: SynodQuorumLost
        expr: >-
          sum by (cluster, job) (up{job=~".*synod.*"})
          < floor(count by (cluster, job) (up{job=~".*synod.*"}) / 2) + 1
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: 'Cluster {{ $labels.cluster }} has no majority: {{ $value }} nodes answer'
          description: >-
            Nothing can be written, and no lock changes hands. Start the missing nodes with the
            data that they had. Only if their data is lost for good, restore a snapshot into a new
            cluster (synod snapshot restore).
      - alert: SynodNoLeader
        expr: max by (cluster, job) (etcd_server_has_leader{job=~".*synod.*"}) == 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: 'No node of cluster {{ $labels.cluster }} knows a leader'
          description: >-
            No election succeeded for 15 s. Look at SynodNodeDown and SynodPeerUnreachable: a
            majority must reach each other. If it does, look for slow disks (SynodDiskStalls) and
            for starved CPUs (SynodStarved).
      - alert: SynodNodeCutOff
        expr: >-
          etcd_server_has_leader{job=~".*synod.*"} == 0
          and on (cluster, job) max by (cluster, job) (etcd_server_has_leader{job=~".*synod.*"}) == 1
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.node }} knows no leader, although others do'
          description: >-
            It answers only serializable reads. Look whether its peer port and those of the others
            reach each other in both directions (synod_peer_connected on each node).
      - alert: SynodLeaderChanges
        expr: max by (cluster, job) (increase(etcd_server_leader_changes_seen_total{job=~".*synod.*"}[15m])) >= 4
        labels: {severity: warning}
        annotations:
          summary: 'Cluster {{ $labels.cluster }} changed its leader {{ printf "%.0f" $value }} times in 15 min'
          description: >-
            Each change is a pause for writers. Common causes are a slow disk (SynodSlowFsync), a
            lossy network (SynodPeerSlow) and a starved CPU (SynodStarved); if the nodes are far
            from each other, raise heartbeat-ms and election-ms on all of them.
      - alert: SynodRestarts
        expr: changes(process_start_time_seconds{job=~".*synod.*"}[15m]) >= 3
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.node }} started {{ $value }} times in 15 min'
          description: >-
            It ends again and again. The last lines of its log say why: a full disk, a failed sync
            (the node stops itself then), or the memory limit of its supervisor.
      - alert: SynodLearnerStays
        expr: etcd_server_is_learner{job=~".*synod.*"} == 1
        for: 15m
        labels: {severity: info}
        annotations:
          summary: 'Node {{ $labels.node }} is a learner for 15 min'
          description: >-
            It does not count for a majority. If it is in sync, promote it (synod member promote);
            else look at its log and at SynodMemberLags.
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
          summary: 'Syncs of the journal on {{ $labels.node }} take {{ $value | humanizeDuration }} (p99)'
          description: >-
            Every write waits for a sync on a majority. Move the data to a faster disk, or keep
            others off it; check the disk's health. If this node leads, hand leadership over
            meanwhile.
      - alert: SynodDiskStalls
        expr: synod_journal_write_age_seconds > 1
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: 'A write of the journal on {{ $labels.node }} hangs since {{ $value | humanizeDuration }}'
          description: >-
            The disk does not answer. A leader hands over by itself; look at the kernel's log for
            errors of the device, and replace it.
      - alert: SynodSlowCommit
        expr: >-
          histogram_quantile(0.99, sum by (cluster, job, instance, node, le)
          (rate(etcd_disk_backend_commit_duration_seconds_bucket{job=~".*synod.*"}[2m]))) > 0.25
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'Commits to the state on {{ $labels.node }} take {{ $value | humanizeDuration }} (p99)'
          description: >-
            Answers wait for them. Very large transactions and slow disks cause it; give the state's
            cache more memory (cache-bytes) if its reads miss.
      - alert: SynodDiskNearlyFull
        expr: synod_host_disk_free_bytes / (synod_host_disk_bytes > 0) < 0.1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'The disk of {{ $labels.node }} has {{ $value | humanizePercentage }} left'
          description: >-
            A node that cannot write stops. Free space or enlarge the volume; compacting
            (synod compact) and a shorter monitor-retention-s make the node's own data smaller.
      - alert: SynodDiskFillsUp
        expr: >-
          predict_linear(synod_host_disk_free_bytes[30m], 4 * 3600) < 0
          and synod_host_disk_free_bytes / (synod_host_disk_bytes > 0) < 0.5
          and synod_host_disk_free_bytes offset 25m
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The disk of {{ $labels.node }} will be full within four hours'
          description: >-
            By how it went in the last half hour. Find out what grows (du on the data folder, or
            others on the same volume) before SynodDiskNearlyFull tells.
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
            At 100 % writes are refused. Delete what is not needed and compact (synod compact), or
            raise quota-bytes on all nodes; for a cell, see synod cell change.
  - name: synod-requests
    interval: 15s
    rules:
      - alert: SynodGrpcFailures
        expr: >-
          sum by (cluster, job, instance, node, grpc_service, grpc_method)
          (rate(grpc_server_handled_total{job=~".*synod.*",grpc_code=~"Unknown|DeadlineExceeded|ResourceExhausted|Internal|Unavailable|DataLoss"}[5m]))
          / sum by (cluster, job, instance, node, grpc_service, grpc_method)
          (rate(grpc_server_handled_total{job=~".*synod.*"}[5m])) > 0.05
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value | humanizePercentage }} of the calls of {{ $labels.grpc_method }} fail at {{ $labels.node }}'
          description: >-
            By their own fault clients get other codes. Unavailable and DeadlineExceeded mean no
            leader or a slow one: look at the other alerts. ResourceExhausted means too many
            requests or a full quota; Internal and DataLoss stand with their cause in the log.
      - alert: SynodGrpcSlow
        # Those that are left out wait by design.
        expr: >-
          histogram_quantile(0.99, sum by (cluster, job, instance, node, grpc_service, grpc_method, le)
          (rate(grpc_server_handling_seconds_bucket{job=~".*synod.*",grpc_type="unary",
          grpc_method!~"Lock|Acquire|Campaign|Failover"}[5m]))) > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.grpc_method }} at {{ $labels.node }} takes {{ $value | humanizeDuration }} (p99)'
          description: >-
            If only this method is slow, its requests are large: look for ranges over many keys. If
            all are, look at SynodSlowFsync, SynodPeerSlow and SynodStarved.
      - alert: SynodProposalsPending
        expr: etcd_server_proposals_pending{job=~".*synod.*"} > 2000
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value }} requests wait at {{ $labels.node }}'
          description: >-
            More comes in than is agreed on. With a slow disk SynodSlowFsync tells too; else the
            cluster is overloaded: slow the writers down, or batch their writes in transactions.
      - alert: SynodProposalsFailed
        expr: increase(etcd_server_proposals_failed_total{job=~".*synod.*"}[5m]) > 10
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: '{{ printf "%.0f" $value }} requests were refused or lost at {{ $labels.node }} in 5 min'
          description: >-
            Requests are lost when a leader is, and refused without one or when too many wait. Look
            at SynodNoLeader, SynodLeaderChanges and SynodProposalsPending.
      - alert: SynodReadsFail
        expr: increase(etcd_server_read_indexes_failed_total{job=~".*synod.*"}[5m]) > 10
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: '{{ printf "%.0f" $value }} linearizable reads failed at {{ $labels.node }} in 5 min'
          description: >-
            The node could not learn from a leader how far the log is. Look whether it reaches the
            leader (SynodPeerUnreachable); clients that may read old values can ask for
            serializable reads.
      - alert: SynodSlowApplies
        expr: increase(etcd_server_slow_apply_total{job=~".*synod.*"}[5m]) > 10
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: '{{ printf "%.0f" $value }} applies on {{ $labels.node }} took over 100 ms in 5 min'
          description: >-
            Large transactions and deletions of wide ranges hold all others up: make them smaller.
      - alert: SynodCommitsSlowed
        expr: rate(synod_store_commits_slowed_seconds_total{job=~".*synod.*"}[5m]) > 0.1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.node }} holds commits back {{ $value | humanizePercentage }} of the time'
          description: >-
            Merging or writing the store's tables is behind what is committed, so writes are slowed
            until it has caught up. Give the node more processor time or a faster disk, or write less.
      - alert: SynodFileDescriptors
        expr: process_open_fds{job=~".*synod.*"} / (process_max_fds{job=~".*synod.*"} > 0) > 0.8
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.node }} uses {{ $value | humanizePercentage }} of its file descriptors'
          description: >-
            Without one it takes no connection and opens no segment. Raise the limit (LimitNOFILE of
            the unit, ulimit -n), and look for clients that open connections and do not close them.
  - name: synod-replication
    interval: 15s
    rules:
      - alert: SynodMemberLags
        expr: max by (cluster, job, peer) (synod_consensus_peer_lag_entries) > 5000
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Member {{ $labels.peer }} lacks {{ $value }} entries of the log'
          description: >-
            If it is lost, so is what only the others have; and it cannot lead. Look at its disk and
            at its network; when it is far behind it gets a snapshot instead
            (synod_snapshots_installed_total).
      - alert: SynodApplyLags
        expr: >-
          etcd_server_proposals_committed_total{job=~".*synod.*"}
          - etcd_server_proposals_applied_total{job=~".*synod.*"} > 5000
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.node }} has {{ $value }} agreed entries still to apply'
          description: >-
            Its reads wait for that. A slow disk of the state (SynodSlowCommit) or very large
            transactions are behind it.
      - alert: SynodPeerUnreachable
        expr: synod_peer_connected == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.node }} cannot send to member {{ $labels.peer }}'
          description: >-
            If SynodNodeDown tells of that member, it is down. If not, the network between the two
            is at fault, maybe only in this direction: check firewalls and the peer addresses
            (synod member list).
      - alert: SynodPeerSlow
        expr: >-
          histogram_quantile(0.99, sum by (cluster, job, instance, node, To, le)
          (rate(etcd_network_peer_round_trip_time_seconds_bucket{job=~".*synod.*"}[5m]))) > 0.15
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'Round trips from {{ $labels.node }} to {{ $labels.To }} take {{ $value | humanizeDuration }} (p99)'
          description: >-
            Elections begin when heartbeats are later than election-ms. Look for loss on the link
            and for a peer that is busy; over long distances raise heartbeat-ms and election-ms.
      - alert: SynodHeartbeatsDropped
        expr: increase(etcd_server_heartbeat_send_failures_total{job=~".*synod.*"}[5m]) > 100
        for: 1m
        labels: {severity: info}
        annotations:
          summary: 'Node {{ $labels.node }} dropped {{ printf "%.0f" $value }} messages to peers in 5 min'
          description: >-
            A peer takes less than is sent to it, or is gone. Look at SynodPeerUnreachable and
            SynodMemberLags for which.
      - alert: SynodStarved
        expr: rate(synod_core_tick_late_seconds_total[1m]) > 0.2
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.node }} had to wait for a processor {{ $value | humanizePercentage }} of the last minute'
          description: >-
            The process does not get the CPU when it needs it: others use it, the container is
            throttled, or the virtual machine was stopped. Give it a core of its own.
      - alert: SynodMemoryLow
        expr: synod_host_memory_available_bytes / (synod_host_memory_bytes > 0) < 0.05
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'The machine of {{ $labels.node }} has {{ $value | humanizePercentage }} of its memory left'
          description: >-
            The system may end the node to get memory back. Look what else runs there; the node's own
            share is bounded by cache-bytes, feed-bytes and monitor-series.
      - alert: SynodVersionsDiffer
        expr: count by (cluster, job) (count by (cluster, job, version) (synod_build_info)) > 1
        for: 1h
        labels: {severity: info}
        annotations:
          summary: 'Cluster {{ $labels.cluster }} runs {{ $value }} versions for an hour'
          description: 'Finish the upgrade, or take it back.'
  - name: synod-watches-and-monitoring
    interval: 15s
    rules:
      - alert: SynodWatchBacklog
        expr: etcd_debugging_mvcc_pending_events_total{job=~".*synod.*"} > 20000
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value }} events wait for watches at {{ $labels.node }}'
          description: >-
            Clients read slower than is written. Watch fewer keys in each client, or spread the
            watches over the nodes.
      - alert: SynodWatchersFallBehind
        expr: increase(synod_watch_fell_behind_total[5m]) > 5
        for: 2m
        labels: {severity: info}
        annotations:
          summary: 'Watches at {{ $labels.node }} fell behind {{ printf "%.0f" $value }} times in 5 min'
          description: >-
            They read history from the disk instead of memory. Raise feed-bytes, or make the clients
            read faster.
      - alert: SynodSeriesNotWritten
        expr: synod_monitor_log_writes == 0
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.node }} keeps its series in memory only'
          description: >-
            Their log could not be written; the node's log says why. The series of this node end
            with its process. Free space, or mend the folder, and restart the node.
      - alert: SynodBlocksNotWritten
        expr: synod_monitor_blocks_write == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.node }} cannot write, or not even open, its blocks of series'
          description: >-
            New samples stay in memory, which fills up. If the blocks cannot be opened, answers lack what
            is older than three hours, and say so. The node's log has the cause: a full disk, or files in
            series/blocks that belong to another user. It is tried again by itself.
      - alert: SynodHistoryCutShort
        expr: increase(synod_monitor_blocks_cut_short_total[1d]) > 0
        labels: {severity: info}
        annotations:
          summary: 'Node {{ $labels.node }} keeps less history than its retention says'
          description: >-
            Blocks and log take more than monitor-retention-bytes (storage.tsdb.retention.size in a
            prometheus.yml), so the oldest block was dropped before its time. Raise that if the disk has
            room, or make the retention shorter.
      - alert: SynodSeriesNearLimit
        expr: synod_monitor_series / (synod_monitor_series_limit > 0) > 0.9
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.node }} keeps {{ $value | humanizePercentage }} of the series that it may'
          description: >-
            New ones will be refused. topk(10, count by (__name__) ({__name__!=""})) shows where they
            come from; scrape less, or raise monitor-series.
      - alert: SynodSeriesRefused
        expr: increase(synod_monitor_series_refused_total[5m]) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.node }} refused new series'
          description: >-
            There are as many as monitor-series allows, or one has too many labels; targets and senders
            are told which. topk(10, count by (__name__) ({__name__!=""})) shows where series come from.
      - alert: SynodMonitorBlind
        # It had samples, and has none of now.
        expr: >-
          absent(up{job=~".*synod.*"})
          and on () count(count_over_time(up{job=~".*synod.*"}[6h]))
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'Monitoring has no new samples of the cluster: other alerts may be missing'
          description: >-
            synod targets shows why. If a clock was ahead and was set right, samples are refused until it
            is past the newest ones again, unless monitor-out-of-order-s is longer than that. If the
            disk has no room left, free some.
      - alert: SynodMonitorDiskShort
        expr: synod_monitor_disk_short > 0
        labels: {severity: critical}
        annotations:
          summary: 'Monitoring on {{ $labels.node }} takes no more samples of others: its disk is nearly full'
          description: >-
            Less is free than monitor-reserve-bytes, which is left to the keyspace. Free space or enlarge
            the volume; a smaller monitor-retention-bytes gives back what old series take. Samples are
            taken again by themselves when there is room.
      - alert: SynodRulesFail
        expr: increase(synod_monitor_rule_evaluation_failures_total[5m]) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Rules of {{ $labels.rule_group }} cannot be evaluated on {{ $labels.node }}'
          description: >-
            synod rules list shows which, and why: most often a join that is many-to-many, or series
            that differ only by a label that the rule overwrites.
      - alert: SynodRulesMissed
        expr: increase(synod_monitor_rule_missed_total[5m]) > 0
        for: 5m
        labels: {severity: info}
        annotations:
          summary: 'Evaluations of {{ $labels.rule_group }} are left out'
          description: >-
            One takes longer than its interval. Make the group's interval longer, split the group, or
            record what its queries have in common.
      - alert: SynodAlertsNotSent
        expr: >-
          increase(synod_monitor_notifications_failed_total[5m]) > 0
          or increase(synod_monitor_notifications_dropped_total[5m]) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'Alerts do not reach {{ $labels.receiver }}'
          description: >-
            The node's log has its answers. Whoever reads this sees it by another way: check whether
            it runs, and the settings monitor-alertmanagers and monitor-webhooks.
  - name: synod-jobs
    interval: 15s
    rules:
      - alert: SynodJobsNotPlaced
        expr: synod_job_placed == 0 and ignoring (state) synod_job_tasks{state="waiting"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'Jobs wait, and no node places them'
          description: >-
            Whichever node takes jobs places them, too. If there is one, its log says why it cannot; if
            there is none, start `synod worker`, or nodes with `--jobs`.
      - alert: SynodJobHopeless
        # Only the leader shows these metrics, and the alert must outlast a change of leader.
        expr: max by (cluster, job) (last_over_time(synod_job_hopeless_tasks[2m])) > 0
        for: 10m
        labels: {severity: info}
        annotations:
          summary: '{{ $value }} tasks wait for what no node has'
          description: >-
            synod explain says which jobs, and what they lack. Stop them, have them ask for less, or start
            a node that has it.
      - alert: SynodServiceShort
        expr: >-
          max by (cluster, job, service) (last_over_time(synod_service_instances{state="wanted"}[2m])
          > ignoring (state) last_over_time(synod_service_instances{state="well"}[2m]))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Service {{ $labels.service }} is to have {{ $value }} instances, and fewer are well'
          description: >-
            synod job status {{ $labels.service }} says what is wrong with each: it ends again and again, its
            checks fail, or no node has room.
  - name: synod-services
    interval: 15s
    rules:
      - alert: SynodServiceIncident
        expr: max by (cluster, job, service) (synod_service_incident)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Clients suffer from a fault that most likely began at service {{ $labels.service }}'
          description: 'synod explain service {{ $labels.service }} shows the impact and the evidence.'
  - name: synod-certificates
    interval: 1m
    rules:
      - alert: SynodCertificateExpires
        expr: synod_certificate_expires_timestamp_seconds - time() < 30 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The certificate that {{ $labels.shown_to }} of {{ $labels.node }} are shown ends in {{ $value | humanizeDuration }}'
          description: >-
            Put a new certificate and its key into the same files. The node takes them within ten
            seconds; no restart is needed.
      - alert: SynodCertificateExpiresSoon
        expr: synod_certificate_expires_timestamp_seconds - time() < 7 * 86400
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: 'The certificate that {{ $labels.shown_to }} of {{ $labels.node }} are shown ends in {{ $value | humanizeDuration }}'
          description: >-
            When it has expired, no new connection is made: neither by clients nor, with members'
            certificates, in the cluster. Put a new certificate and its key into the same files.
      - alert: SynodHandshakesFail
        expr: increase(synod_tls_handshake_failures_total{reason!~"broken|timed_out"}[10m]) > 10
        for: 10m
        labels: {severity: info}
        annotations:
          summary: 'TLS handshakes with {{ $labels.shown_to }} fail on {{ $labels.node }}: {{ $labels.reason }}'
          description: >-
            Somebody tries again and again. With log-level debug the node tells from where. The page on
            TLS and users says what each reason means.
  - name: synod-objects
    interval: 1m
    rules:
      - alert: SynodObjectsMissCopies
        expr: synod_object_missing_copies > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.node }} lacks {{ $value }} copies of objects'
          description: >-
            It makes them by itself as soon as enough others answer and its disk has room. synod object
            status shows both, and the node's log says why a copy cannot be made.
      - alert: SynodObjectsDiskFull
        expr: synod_object_free_bytes == 0 and synod_object_copies > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.node }} takes no more objects: its disk is full'
          description: >-
            Others keep the copies meanwhile, as long as there are enough of them. Enlarge the disk, or
            delete objects; their space is free an hour later.
  - name: synod-backup
    interval: 1m
    rules:
      - alert: SynodBackupTooOld
        expr: >-
          max by (cluster) (time() - synod_backup_last_success_timestamp_seconds)
          > min by (cluster) (synod_backup_max_age_seconds)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: 'The last good backup is {{ $value | humanizeDuration }} old'
          description: >-
            Run synod backup create, which says what is wrong, and check what is meant to run it. The
            setting backup-max-age-s is the limit.
      - alert: SynodBackupFails
        expr: max by (cluster, step) (synod_backup_step_failed) > 0
        for: 20m
        labels: {severity: warning}
        annotations:
          summary: 'The scheduled synod backup {{ $labels.step }} fails'
          description: >-
            synod doctor names the node that ran it, and that node's log has the reason.
  - name: synod-zookeeper
    interval: 1m
    rules:
      - alert: SynodZooKeeperRefuses
        expr: increase(synod_zookeeper_no_session_total[3m]) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "ZooKeeper's clients get no session at {{ $labels.node }}"
          description: >-
            synod explain and the node's log say why. The clients try again by themselves.
      - alert: SynodZooKeeperSessionsLost
        expr: increase(synod_zookeeper_expired_total[15m]) >= 3
        labels: {severity: warning}
        annotations:
          summary: "ZooKeeper's clients at {{ $labels.node }} lose their sessions"
          description: >-
            They were silent for longer than their time-out, and their ephemeral nodes are gone. synod doctor
            names who lost one in the last minute.
