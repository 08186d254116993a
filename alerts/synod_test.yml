# Tests of synod.yml: `synod monitor rules test alerts/synod_test.yml`, and promtool runs them too.
rule_files: [synod.yml]
evaluation_interval: 15s
tests:
  - name: a node goes down and comes back
    interval: 15s
    input_series:
      - series: 'node_status{job="synod-etcd",cluster="c",node="b",instance="b:2379"}'
        values: '1x3 0x20 1x20'
      - series: 'up{job="synod-etcd",cluster="c",instance="a:2379"}'
        values: '1x40'
      - series: 'up{job="synod-etcd",cluster="c",instance="b:2379"}'
        values: '1x3 0x20 1x20'
      - series: 'up{job="synod-etcd",cluster="c",instance="d:2379"}'
        values: '1x40'
      - series: 'up{job="node",instance="x:9100"}'
        values: '0x40'
    alert_rule_test:
      - {eval_time: 1m, alertname: SynodNodeDown}
      - eval_time: 2m
        alertname: SynodNodeDown
        exp_alerts:
          - exp_labels: {severity: warning, job: synod-etcd, cluster: c, node: b, instance: 'b:2379'}
            exp_annotations:
              summary: 'Node b at b:2379 is not responding'
              description: >-
                Its metrics could not be scraped for 30 s. Check whether the process is running,
                what it last logged, and whether b:2379 is reachable. If its disk is lost, start it
                empty with its old settings, and it copies the data from its peers.
      - eval_time: 2m
        alertname: SynodQuorumAtRisk
        exp_alerts:
          - exp_labels: {severity: critical, job: synod-etcd, cluster: c}
            exp_annotations:
              summary: 'Cluster c has 2 nodes left: one more failure stops it'
              description: >-
                Only a bare majority is up. Bring the missing nodes back before you change anything
                else, and do not restart the remaining nodes.
      - {eval_time: 2m, alertname: SynodQuorumLost}
      - {eval_time: 8m, alertname: SynodNodeDown}
      - {eval_time: 8m, alertname: SynodQuorumAtRisk}

  - name: a node is down for an external monitor, which has no node names
    interval: 15s
    input_series:
      - series: 'up{job="synod",instance="b:2379"}'
        values: '0x20'
    alert_rule_test:
      - eval_time: 2m
        alertname: SynodNodeDown
        exp_alerts:
          - exp_labels: {severity: warning, job: synod, instance: 'b:2379'}
            exp_annotations:
              summary: 'Node b:2379 is not responding'
              description: >-
                Its metrics could not be scraped for 30 s. Check whether the process is running,
                what it last logged, and whether b:2379 is reachable. If its disk is lost, start it
                empty with its old settings, and it copies the data from its peers.

  - name: no majority, and no leader
    interval: 15s
    input_series:
      - series: 'up{job="synod-etcd",cluster="c",instance="a:2379"}'
        values: '1x20'
      - series: 'up{job="synod-etcd",cluster="c",instance="b:2379"}'
        values: '0x20'
      - series: 'up{job="synod-etcd",cluster="c",instance="d:2379"}'
        values: '0x20'
      - series: 'etcd_server_has_leader{job="synod-etcd",cluster="c",node="a",instance="a:2379"}'
        values: '1x3 0x20'
    promql_expr_test:
      - expr: 'count by (alertname, alertstate) (ALERTS{alertname=~"SynodQuorum.*|SynodNoLeader|SynodNodeCutOff"})'
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="SynodQuorumLost", alertstate="firing"}', value: 1}
          - {labels: '{alertname="SynodNoLeader", alertstate="firing"}', value: 1}

  - name: a single-node cluster has no quorum at risk
    interval: 15s
    input_series:
      - series: 'up{job="synod-etcd",cluster="c",instance="a:2379"}'
        values: '1x20'
      - series: 'etcd_server_has_leader{job="synod-etcd",cluster="c",node="a",instance="a:2379"}'
        values: '1x20'
    promql_expr_test:
      - {expr: 'count(ALERTS)', eval_time: 4m}

  - name: one node is cut off, another stays a learner
    interval: 15s
    input_series:
      - series: 'etcd_server_has_leader{job="synod-etcd",cluster="c",node="a"}'
        values: '1x80'
      - series: 'etcd_server_has_leader{job="synod-etcd",cluster="c",node="b"}'
        values: '0x80'
      - series: 'etcd_server_is_learner{job="synod-etcd",cluster="c",node="d"}'
        values: '1x80'
      - series: 'synod_peer_connected{job="synod-etcd",cluster="c",node="a",peer="beef"}'
        values: '1x4 0x80'
      - series: 'synod_peer_connected{job="synod-etcd",cluster="c",node="a",peer="cafe"}'
        values: '0'
      - series: 'synod_peer_connected{job="synod-etcd",cluster="c",node="a",peer="cafe",name="c"}'
        values: '_ 1x80'
    alert_rule_test:
      - {eval_time: 15s, alertname: SynodNodeCutOff}
      - {eval_time: 14m, alertname: SynodLearnerStays}
      - {eval_time: 1m30s, alertname: SynodPeerUnreachable}
    promql_expr_test:
      - expr: 'sum by (alertname, node, peer) (ALERTS{alertstate="firing"})'
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="SynodNodeCutOff", node="b"}', value: 1}
          - {labels: '{alertname="SynodLearnerStays", node="d"}', value: 1}
          - {labels: '{alertname="SynodPeerUnreachable", node="a", peer="beef"}', value: 1}

  - name: the leader changes too often, and a node restarts
    interval: 30s
    input_series:
      - series: 'etcd_server_leader_changes_seen_total{job="synod-etcd",cluster="c",node="a"}'
        values: '1x20 2 3 4 5 6 7 7x20'
      - series: 'etcd_server_leader_changes_seen_total{job="synod-etcd",cluster="quiet",node="q"}'
        values: '1x20 2x30'
      - series: 'process_start_time_seconds{job="synod-etcd",cluster="c",node="a"}'
        values: '10x20 20x3 30x3 40x20'
      - series: 'process_start_time_seconds{job="synod-etcd",cluster="c",node="b"}'
        values: '10x20 20x30'
    promql_expr_test:
      - expr: 'count by (alertname, cluster, node) (ALERTS{alertstate="firing"})'
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="SynodLeaderChanges", cluster="c"}', value: 1}
          - {labels: '{alertname="SynodRestarts", cluster="c", node="a"}', value: 1}

  - name: syncs and commits are slow on one node only
    interval: 15s
    input_series:
      - series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="synod-etcd",cluster="c",node="a",instance="a:1",le="0.128"}'
        values: '0x60'
      - series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="synod-etcd",cluster="c",node="a",instance="a:1",le="0.256"}'
        values: '0+100x60'
      - series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="synod-etcd",cluster="c",node="a",instance="a:1",le="+Inf"}'
        values: '0+100x60'
      - series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="synod-etcd",cluster="c",node="b",instance="b:1",le="0.004"}'
        values: '0+100x60'
      - series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="synod-etcd",cluster="c",node="b",instance="b:1",le="+Inf"}'
        values: '0+100x60'
      - series: 'etcd_disk_backend_commit_duration_seconds_bucket{job="synod-etcd",cluster="c",node="a",instance="a:1",le="0.256"}'
        values: '0x60'
      - series: 'etcd_disk_backend_commit_duration_seconds_bucket{job="synod-etcd",cluster="c",node="a",instance="a:1",le="0.512"}'
        values: '0+100x60'
      - series: 'etcd_disk_backend_commit_duration_seconds_bucket{job="synod-etcd",cluster="c",node="a",instance="a:1",le="+Inf"}'
        values: '0+100x60'
      - series: 'synod_journal_write_age_seconds{job="synod-etcd",cluster="c",node="a"}'
        values: '0x20 5x3 0x40'
    alert_rule_test:
      - {eval_time: 1m, alertname: SynodSlowFsync}
      - eval_time: 5m
        alertname: SynodSlowFsync
        exp_alerts:
          - exp_labels: {severity: warning, job: synod-etcd, cluster: c, node: a, instance: 'a:1'}
            exp_annotations:
              summary: 'Journal syncs on a take 254.7ms (p99)'
              description: >-
                Every write waits for an fsync on a majority of the nodes. Check the disk's health,
                and move the data to a faster or dedicated disk. If this node is the leader,
                transfer leadership in the meantime.
      - eval_time: 5m
        alertname: SynodSlowCommit
        exp_alerts:
          - exp_labels: {severity: warning, job: synod-etcd, cluster: c, node: a, instance: 'a:1'}
            exp_annotations:
              summary: 'State commits on a take 509.4ms (p99)'
              description: >-
                Responses wait for these commits. Very large transactions and slow disks are the
                usual causes. If reads miss the cache, raise cache-bytes.
      - eval_time: 5m45s
        alertname: SynodDiskStalls
        exp_alerts:
          - exp_labels: {severity: critical, job: synod-etcd, cluster: c, node: a}
            exp_annotations:
              summary: 'A journal write on a has been stalled for 5s'
              description: >-
                The disk is not responding. If the node is the leader, it transfers leadership
                automatically. Check the kernel log for device errors, and replace the disk.
      - {eval_time: 7m, alertname: SynodDiskStalls}

  - name: disk, quota and descriptors run out
    interval: 1m
    input_series:
      - series: 'synod_host_disk_bytes{job="synod-etcd",cluster="c",node="a"}'
        values: '1000x120'
      - series: 'synod_host_disk_free_bytes{job="synod-etcd",cluster="c",node="a"}'
        values: '450-4x100 50x20'
      - series: 'synod_host_disk_bytes{job="synod-etcd",cluster="c",node="b"}'
        values: '1000x120'
      - series: 'synod_host_disk_free_bytes{job="synod-etcd",cluster="c",node="b"}'
        values: '900-4x120'
      - series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="synod-etcd",cluster="c",node="a"}'
        values: '90x120'
      - series: 'etcd_server_quota_backend_bytes{job="synod-etcd",cluster="c",node="a"}'
        values: '100x120'
      - series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="synod-etcd",cluster="c",node="b"}'
        values: '90x120'
      - series: 'etcd_server_quota_backend_bytes{job="synod-etcd",cluster="c",node="b"}'
        values: '0x120'
      - series: 'process_open_fds{job="synod-etcd",cluster="c",node="a"}'
        values: '900x120'
      - series: 'process_max_fds{job="synod-etcd",cluster="c",node="a"}'
        values: '1000x120'
      - series: 'synod_monitor_series{job="synod-etcd",cluster="c",node="a"}'
        values: '95x120'
      - series: 'synod_monitor_series_limit{job="synod-etcd",cluster="c",node="a"}'
        values: '100x120'
      - series: 'synod_monitor_log_writes{job="synod-etcd",cluster="c",node="a"}'
        values: '1x50 0x60'
    promql_expr_test:
      # A few minutes are not enough to extrapolate from.
      - {expr: 'ALERTS{alertname="SynodDiskFillsUp"}', eval_time: 20m}
      - expr: 'count by (alertname, node) (ALERTS{alertstate="firing"})'
        eval_time: 45m
        exp_samples:
          - {labels: '{alertname="SynodDiskFillsUp", node="a"}', value: 1}
          - {labels: '{alertname="SynodQuotaNearlyFull", node="a"}', value: 1}
          - {labels: '{alertname="SynodFileDescriptors", node="a"}', value: 1}
          - {labels: '{alertname="SynodSeriesNearLimit", node="a"}', value: 1}
      - expr: 'count by (alertname, node) (ALERTS{alertstate="firing",alertname=~"SynodDiskNearlyFull|SynodSeriesNotWritten"})'
        eval_time: 110m
        exp_samples:
          - {labels: '{alertname="SynodDiskNearlyFull", node="a"}', value: 1}
          - {labels: '{alertname="SynodSeriesNotWritten", node="a"}', value: 1}

  - name: the forecast decides whether a disk fills up
    interval: 1m
    input_series:
      # The disk of a fills as in every night. That of b fills unusually, but too slowly for a line.
      - series: 'synod_host_disk_bytes{job="synod-etcd",cluster="c",node="a"}'
        values: '1000x60'
      - series: 'synod_host_disk_free_bytes{job="synod-etcd",cluster="c",node="a"}'
        values: '450-4x60'
      - series: 'synod_host_disk_bytes{job="synod-etcd",cluster="c",node="b"}'
        values: '1000x60'
      - series: 'synod_host_disk_free_bytes{job="synod-etcd",cluster="c",node="b"}'
        values: '450-1x60'
      - series: 'synod_forecast_watched_disk{job="synod-etcd",cluster="c",node="a",name="a"}'
        values: '1x60'
      - series: 'synod_forecast_watched_disk{job="synod-etcd",cluster="c",node="a",name="b"}'
        values: '1x60'
      - series: 'synod_forecast_seconds{job="synod-etcd",cluster="c",node="a",resource="disk",name="b"}'
        values: '16000-60x60'
    promql_expr_test:
      - {expr: 'ALERTS{alertname="SynodDiskFillsUp"}', eval_time: 20m}
      - expr: 'count by (alertname, node) (ALERTS{alertstate="firing"})'
        eval_time: 45m
        exp_samples:
          - {labels: '{alertname="SynodDiskFillsUp", node="b"}', value: 1}

  - name: calls fail and are slow
    interval: 30s
    input_series:
      - series: 'grpc_server_handled_total{job="synod-etcd",cluster="c",node="a",instance="a:1",grpc_type="unary",grpc_service="etcdserverpb.KV",grpc_method="Put",grpc_code="OK"}'
        values: '0+90x60'
      - series: 'grpc_server_handled_total{job="synod-etcd",cluster="c",node="a",instance="a:1",grpc_type="unary",grpc_service="etcdserverpb.KV",grpc_method="Put",grpc_code="Unavailable"}'
        values: '0+10x60'
      - series: 'grpc_server_handled_total{job="synod-etcd",cluster="c",node="a",instance="a:1",grpc_type="unary",grpc_service="etcdserverpb.KV",grpc_method="Range",grpc_code="OK"}'
        values: '0+90x60'
      - series: 'grpc_server_handled_total{job="synod-etcd",cluster="c",node="a",instance="a:1",grpc_type="unary",grpc_service="etcdserverpb.KV",grpc_method="Range",grpc_code="InvalidArgument"}'
        values: '0+90x60'
      - series: 'grpc_server_handling_seconds_bucket{job="synod-etcd",cluster="c",node="a",instance="a:1",grpc_type="unary",grpc_service="synod.v1.Lock",grpc_method="Acquire",le="1"}'
        values: '0x60'
      - series: 'grpc_server_handling_seconds_bucket{job="synod-etcd",cluster="c",node="a",instance="a:1",grpc_type="unary",grpc_service="synod.v1.Lock",grpc_method="Acquire",le="+Inf"}'
        values: '0+90x60'
      - series: 'grpc_server_handling_seconds_bucket{job="synod-etcd",cluster="c",node="a",instance="a:1",grpc_type="unary",grpc_service="etcdserverpb.KV",grpc_method="Range",le="1"}'
        values: '0x60'
      - series: 'grpc_server_handling_seconds_bucket{job="synod-etcd",cluster="c",node="a",instance="a:1",grpc_type="unary",grpc_service="etcdserverpb.KV",grpc_method="Range",le="2"}'
        values: '0+10x60'
      - series: 'grpc_server_handling_seconds_bucket{job="synod-etcd",cluster="c",node="a",instance="a:1",grpc_type="unary",grpc_service="etcdserverpb.KV",grpc_method="Range",le="+Inf"}'
        values: '0+10x60'
      - series: 'grpc_server_handling_seconds_bucket{job="synod-etcd",cluster="c",node="a",instance="a:1",grpc_type="bidi_stream",grpc_service="etcdserverpb.Watch",grpc_method="Watch",le="1"}'
        values: '0x60'
      - series: 'grpc_server_handling_seconds_bucket{job="synod-etcd",cluster="c",node="a",instance="a:1",grpc_type="bidi_stream",grpc_service="etcdserverpb.Watch",grpc_method="Watch",le="+Inf"}'
        values: '0+10x60'
      - series: 'etcd_server_proposals_pending{job="synod-etcd",cluster="c",node="a"}'
        values: '5000x60'
      - series: 'etcd_server_proposals_failed_total{job="synod-etcd",cluster="c",node="a"}'
        values: '0+5x60'
      - series: 'etcd_server_read_indexes_failed_total{job="synod-etcd",cluster="c",node="a"}'
        values: '0+5x60'
      - series: 'synod_store_commits_slowed_seconds_total{job="synod-etcd",cluster="c",node="a",instance="a:1"}'
        values: '0+9x200'
      - series: 'etcd_server_slow_apply_total{job="synod-etcd",cluster="c",node="a"}'
        values: '0+5x60'
    alert_rule_test:
      - eval_time: 12m
        alertname: SynodGrpcFailures
        exp_alerts:
          - exp_labels: {severity: warning, job: synod-etcd, cluster: c, node: a, instance: 'a:1', grpc_service: etcdserverpb.KV, grpc_method: Put}
            exp_annotations:
              summary: '10% of the Put calls fail on a'
              description: >-
                Client errors are not counted. Unavailable and DeadlineExceeded mean that the leader
                is missing or slow: see the other alerts. ResourceExhausted means too many requests
                or a full quota. For Internal and DataLoss, the node's log gives the cause.
    promql_expr_test:
      - expr: 'count by (alertname, grpc_method) (ALERTS{alertstate="firing"})'
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="SynodGrpcFailures", grpc_method="Put"}', value: 1}
          - {labels: '{alertname="SynodGrpcSlow", grpc_method="Range"}', value: 1}
          - {labels: '{alertname="SynodProposalsPending"}', value: 1}
          - {labels: '{alertname="SynodProposalsFailed"}', value: 1}
          - {labels: '{alertname="SynodReadsFail"}', value: 1}
          - {labels: '{alertname="SynodSlowApplies"}', value: 1}
          - {labels: '{alertname="SynodCommitsSlowed"}', value: 1}

  - name: replication lags
    interval: 30s
    input_series:
      - series: 'synod_consensus_peer_lag_entries{job="synod-etcd",cluster="c",node="a",peer="beef"}'
        values: '6000x200'
      - series: 'synod_consensus_peer_lag_entries{job="synod-etcd",cluster="c",node="a",peer="cafe"}'
        values: '60x200'
      - series: 'etcd_server_proposals_committed_total{job="synod-etcd",cluster="c",node="b",instance="b:1"}'
        values: '9000x200'
      - series: 'etcd_server_proposals_applied_total{job="synod-etcd",cluster="c",node="b",instance="b:1"}'
        values: '1000x200'
      - series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="synod-etcd",cluster="c",node="a",instance="a:1",To="beef",le="0.2048"}'
        values: '0x200'
      - series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="synod-etcd",cluster="c",node="a",instance="a:1",To="beef",le="0.4096"}'
        values: '0+10x200'
      - series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="synod-etcd",cluster="c",node="a",instance="a:1",To="beef",le="+Inf"}'
        values: '0+10x200'
      - series: 'etcd_server_heartbeat_send_failures_total{job="synod-etcd",cluster="c",node="a"}'
        values: '0+50x200'
      - series: 'synod_core_tick_late_seconds_total{job="synod-etcd",cluster="c",node="a"}'
        values: '0+15x200'
      - series: 'synod_host_memory_available_bytes{job="synod-etcd",cluster="c",node="a"}'
        values: '4x200'
      - series: 'synod_host_memory_bytes{job="synod-etcd",cluster="c",node="a"}'
        values: '100x200'
      - series: 'synod_build_info{job="synod-etcd",cluster="c",node="a",version="1.0.0",protocol="raft"}'
        values: '1x200'
      - series: 'synod_build_info{job="synod-etcd",cluster="c",node="b",version="1.1.0",protocol="raft"}'
        values: '1x200'
    promql_expr_test:
      - expr: 'count by (alertname, peer) (ALERTS{alertstate="firing"})'
        eval_time: 90m
        exp_samples:
          - {labels: '{alertname="SynodMemberLags", peer="beef"}', value: 1}
          - {labels: '{alertname="SynodApplyLags"}', value: 1}
          - {labels: '{alertname="SynodPeerSlow"}', value: 1}
          - {labels: '{alertname="SynodHeartbeatsDropped"}', value: 1}
          - {labels: '{alertname="SynodStarved"}', value: 1}
          - {labels: '{alertname="SynodMemoryLow"}', value: 1}
          - {labels: '{alertname="SynodVersionsDiffer"}', value: 1}

  - name: watches and monitoring itself
    interval: 30s
    input_series:
      - series: 'etcd_debugging_mvcc_pending_events_total{job="synod-etcd",cluster="c",node="a"}'
        values: '30000x60'
      - series: 'synod_watch_fell_behind_total{job="synod-etcd",cluster="c",node="a"}'
        values: '0+2x60'
      - series: 'synod_monitor_rule_evaluation_failures_total{job="synod-etcd",cluster="c",node="a",rule_group="x.yml;g"}'
        values: '0+1x60'
      - series: 'synod_monitor_series_refused_total{job="synod-etcd",cluster="c",node="a"}'
        values: '0+1x60'
      - series: 'synod_monitor_disk_short{job="synod-etcd",cluster="c",node="a"}'
        values: '1x60'
      - series: 'synod_monitor_disk_short{job="synod-etcd",cluster="c",node="b"}'
        values: '0x60'
      - series: 'synod_monitor_blocks_write{job="synod-etcd",cluster="c",node="a"}'
        values: '0x60'
      - series: 'synod_monitor_blocks_write{job="synod-etcd",cluster="c",node="b"}'
        values: '1x60'
      - series: 'synod_monitor_blocks_cut_short_total{job="synod-etcd",cluster="c",node="a"}'
        values: '0x20 1x40'
      - series: 'synod_monitor_blocks_cut_short_total{job="synod-etcd",cluster="c",node="b"}'
        values: '0x60'
      - series: 'synod_monitor_rule_missed_total{job="synod-etcd",cluster="c",node="a",rule_group="x.yml;g"}'
        values: '0+1x60'
      - series: 'synod_monitor_notifications_failed_total{job="synod-etcd",cluster="c",node="a",receiver="http://am/"}'
        values: '0+1x60'
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="SynodWatchBacklog"}', value: 1}
          - {labels: '{alertname="SynodWatchersFallBehind"}', value: 1}
          - {labels: '{alertname="SynodSeriesRefused"}', value: 1}
          - {labels: '{alertname="SynodMonitorDiskShort"}', value: 1}
          - {labels: '{alertname="SynodBlocksNotWritten"}', value: 1}
          - {labels: '{alertname="SynodHistoryCutShort"}', value: 1}
          - {labels: '{alertname="SynodRulesFail"}', value: 1}
          - {labels: '{alertname="SynodRulesMissed"}', value: 1}
          - {labels: '{alertname="SynodAlertsNotSent"}', value: 1}

  - name: the monitor's configuration
    interval: 1m
    input_series:
      - series: 'synod_monitor_files_digest{job="synod-etcd",node="a"}'
        values: '7x20'
      - series: 'synod_monitor_files_digest{job="synod-etcd",node="b"}'
        values: '7x9 8x10'
      - series: 'synod_monitor_unusable_documents{job="synod-etcd",node="b"}'
        values: '0x9 1x10'
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 9m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="SynodMonitorFilesDiffer"}', value: 1}
          - {labels: '{alertname="SynodStoredRulesUnusable"}', value: 1}

  - name: dns
    interval: 1m
    input_series:
      - series: 'synod_dns_failing_zones{job="synod-etcd",node="a"}'
        values: '1x10'
      - series: 'synod_dns_failing_zones{job="synod-etcd",node="b"}'
        values: '0x4 1 0x4'
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="SynodDnsUpdatesFail"}', value: 1}

  - name: foreign dns records
    interval: 1m
    input_series:
      - series: 'synod_dns_foreign_hosts{job="synod-etcd",node="a"}'
        values: '1x20'
      # A site that moves in is foreign until its take-over.
      - series: 'synod_dns_foreign_hosts{job="synod-etcd",node="b"}'
        values: '0x9 1x10'
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 18m
        exp_samples:
          - {labels: '{alertname="SynodDnsRecordsForeign"}', value: 1}

  - name: certificates
    interval: 1m
    input_series:
      # Time begins at 0 here: ten days, one day and a hundred.
      - series: 'synod_certificate_expires_timestamp_seconds{job="synod-etcd",node="a",shown_to="clients"}'
        values: '864000x60'
      - series: 'synod_certificate_expires_timestamp_seconds{job="synod-etcd",node="a",shown_to="peers"}'
        values: '86400x60'
      - series: 'synod_certificate_expires_timestamp_seconds{job="synod-etcd",node="b",shown_to="peers"}'
        values: '8640000x60'
      - series: 'synod_tls_handshake_failures_total{job="synod-etcd",node="a",shown_to="clients",reason="expired"}'
        values: '0+5x60'
      - series: 'synod_tls_handshake_failures_total{job="synod-etcd",node="a",shown_to="clients",reason="broken"}'
        values: '0+5x60'
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="SynodCertificateExpires"}', value: 2}
          - {labels: '{alertname="SynodCertificateExpiresSoon"}', value: 1}
          - {labels: '{alertname="SynodHandshakesFail"}', value: 1}

  - name: objects
    interval: 1m
    input_series:
      - series: 'synod_object_missing_copies{job="synod-etcd",node="a"}'
        values: '3x60'
      - series: 'synod_object_free_bytes{job="synod-etcd",node="a"}'
        values: '0x60'
      - series: 'synod_object_copies{job="synod-etcd",node="a"}'
        values: '9x60'
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="SynodObjectsMissCopies"}', value: 1}
          - {labels: '{alertname="SynodObjectsDiskFull"}', value: 1}

  - name: objects on a storage worker
    interval: 1m
    input_series:
      - series: 'synod_object_worker_missing_copies{job="synod-etcd",node="a",worker="w"}'
        values: '3x60'
      - series: 'synod_object_worker_free_bytes{job="synod-etcd",node="a",worker="w"}'
        values: '0x60'
      - series: 'synod_object_worker_copies{job="synod-etcd",node="a",worker="w"}'
        values: '9x60'
    promql_expr_test:
      - expr: 'count by (alertname, node) (ALERTS{alertstate="firing"})'
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="SynodObjectsMissCopies",node="w"}', value: 1}
          - {labels: '{alertname="SynodObjectsDiskFull",node="w"}', value: 1}

  - name: two nodes report one incident of a service
    interval: 15s
    input_series:
      - series: 'synod_service_incident{job="synod-etcd",cluster="c",node="a",service="db"}'
        values: '1x20'
      - series: 'synod_service_incident{job="synod-etcd",cluster="c",node="b",service="db"}'
        values: '1x20'
    alert_rule_test:
      - {eval_time: 30s, alertname: SynodServiceIncident}
      - eval_time: 2m
        alertname: SynodServiceIncident
        exp_alerts:
          - exp_labels: {severity: warning, job: synod-etcd, cluster: c, service: db}
            exp_annotations:
              summary: 'Clients are affected by a fault that most likely began at service db'
              description: 'synod explain service db shows the impact and the evidence.'

  - name: two nodes see one error budget burn
    interval: 15s
    input_series:
      - series: 'synod_route_alarming_burn_rate{job="synod-etcd",cluster="c",node="a",service="web",route="shop.example"}'
        values: '20.4x4 stale'
      - series: 'synod_route_alarming_burn_rate{job="synod-etcd",cluster="c",node="b",service="web",route="shop.example"}'
        values: '19x4 stale'
    alert_rule_test:
      - eval_time: 30s
        alertname: SynodErrorBudgetBurns
        exp_alerts:
          - exp_labels: {severity: critical, job: synod-etcd, cluster: c, service: web, route: shop.example}
            exp_annotations:
              summary: 'The route shop.example spends its error budget 20 times too fast'
              description: 'synod route availability shows what is left of it, and synod explain service web why.'
      - {eval_time: 4m, alertname: SynodErrorBudgetBurns}

  - name: jobs
    interval: 15s
    input_series:
      - series: 'synod_job_placed{job="synod-etcd",cluster="c",node="a"}'
        values: '0x60'
      - series: 'synod_job_tasks{job="synod-etcd",cluster="c",node="a",state="waiting"}'
        values: '3x60'
      - series: 'synod_job_tasks{job="synod-etcd",cluster="c",node="a",state="running"}'
        values: '0x60'
      - series: 'synod_job_placed{job="synod-etcd",cluster="d",node="b"}'
        values: '0x60'
      - series: 'synod_job_tasks{job="synod-etcd",cluster="d",node="b",state="waiting"}'
        values: '0x60'
      - series: 'synod_job_hopeless_tasks{job="synod-etcd",cluster="c",node="a"}'
        values: '2x60'
      - series: 'synod_service_instances{job="synod-etcd",cluster="c",node="a",service="web",state="wanted"}'
        values: '3x60'
      - series: 'synod_service_instances{job="synod-etcd",cluster="c",node="a",service="web",state="well"}'
        values: '2x60'
      - series: 'synod_service_instances{job="synod-etcd",cluster="c",node="a",service="api",state="wanted"}'
        values: '2x60'
      - series: 'synod_service_instances{job="synod-etcd",cluster="c",node="a",service="api",state="well"}'
        values: '3x60'
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="SynodJobsNotPlaced"}', value: 1}
          - {labels: '{alertname="SynodJobHopeless"}', value: 1}
          - {labels: '{alertname="SynodServiceShort"}', value: 1}

  - name: job alerts survive a leader change
    interval: 15s
    input_series:
      - series: 'synod_job_hopeless_tasks{job="synod-etcd",cluster="c",node="a"}'
        values: '2x43 stale'
      - series: 'synod_job_hopeless_tasks{job="synod-etcd",cluster="c",node="b"}'
        values: '_x46 2x20'
      - series: 'synod_service_instances{job="synod-etcd",cluster="c",node="a",service="web",state="wanted"}'
        values: '3x43 stale'
      - series: 'synod_service_instances{job="synod-etcd",cluster="c",node="a",service="web",state="well"}'
        values: '2x43 stale'
      - series: 'synod_service_instances{job="synod-etcd",cluster="c",node="b",service="web",state="wanted"}'
        values: '_x46 3x20'
      - series: 'synod_service_instances{job="synod-etcd",cluster="c",node="b",service="web",state="well"}'
        values: '_x46 2x20'
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 14m
        exp_samples:
          - {labels: '{alertname="SynodJobHopeless"}', value: 1}
          - {labels: '{alertname="SynodServiceShort"}', value: 1}

  - name: ZooKeeper clients cannot open sessions on one node, and lose them on another
    interval: 15s
    input_series:
      - series: 'synod_zookeeper_no_session_total{job="synod-etcd",cluster="c",node="a"}'
        values: '0+5x40'
      - series: 'synod_zookeeper_no_session_total{job="synod-etcd",cluster="c",node="b"}'
        values: '0x10 4x30'
      - series: 'synod_zookeeper_expired_total{job="synod-etcd",cluster="c",node="a"}'
        values: '0x10 1x30'
      - series: 'synod_zookeeper_expired_total{job="synod-etcd",cluster="c",node="b"}'
        values: '0x10 2x10 4x20'
    promql_expr_test:
      - expr: 'count by (alertname, node) (ALERTS{alertstate="firing"})'
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="SynodZooKeeperRefuses", node="a"}', value: 1}
          - {labels: '{alertname="SynodZooKeeperSessionsLost", node="b"}', value: 1}

  - name: a budget shortens the retention of one application's events
    interval: 1m
    input_series:
      - series: 'synod_events_shortened_retention_seconds{job="synod-etcd",cluster="c",node="a",application="shop",kind="log"}'
        values: '_x5 7200x10'
    promql_expr_test:
      - expr: 'count by (alertname, application) (ALERTS{alertstate="firing"})'
        eval_time: 3m
        exp_samples: []
      - expr: 'count by (alertname, application) (ALERTS{alertstate="firing"})'
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="SynodEventsDeletedEarly", application="shop"}', value: 1}

  - name: one cluster's backups fail until the last good one is too old, and another's succeed
    interval: 1m
    input_series:
      - series: 'synod_backup_last_success_timestamp_seconds{job="synod-etcd",cluster="c",node="a"}'
        values: '0x40'
      - series: 'synod_backup_max_age_seconds{job="synod-etcd",cluster="c",node="a"}'
        values: '1200x40'
      - series: 'synod_backup_step_failed{job="synod-etcd",cluster="c",node="a",step="create"}'
        values: '1x40'
      - series: 'synod_backup_last_success_timestamp_seconds{job="synod-etcd",cluster="d",node="b"}'
        values: '0+60x40'
      - series: 'synod_backup_max_age_seconds{job="synod-etcd",cluster="d",node="b"}'
        values: '1200x40'
      - series: 'synod_backup_step_failed{job="synod-etcd",cluster="d",node="b",step="create"}'
        values: '1x10 0x30'
    promql_expr_test:
      - {expr: 'ALERTS{alertname=~"SynodBackup.*",alertstate="firing"}', eval_time: 19m}
      - expr: 'count by (alertname, cluster) (ALERTS{alertname=~"SynodBackup.*",alertstate="firing"})'
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="SynodBackupTooOld", cluster="c"}', value: 1}
          - {labels: '{alertname="SynodBackupFails", cluster="c"}', value: 1}

  - name: a WAL archive stalls, and catches up
    interval: 1m
    input_series:
      - series: 'synod_backup_archive_lag_seconds{job="synod-etcd",cluster="c",node="a",service="db"}'
        values: '20+60x8 20x5'
    promql_expr_test:
      - expr: 'count by (service) (ALERTS{alertname="SynodWalArchiveStalled",alertstate="firing"})'
        eval_time: 7m
        exp_samples:
          - {labels: '{service="db"}', value: 1}
      - {expr: 'ALERTS{alertname="SynodWalArchiveStalled"}', eval_time: 11m}

  - name: a backup has a warning, and the next one has none
    interval: 1m
    input_series:
      - series: 'synod_backup_warnings{job="synod-etcd",cluster="c",node="a"}'
        values: '1x10 0x10'
    promql_expr_test:
      - expr: 'count by (alertname, cluster) (ALERTS{alertname=~"SynodBackup.*",alertstate="firing"})'
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="SynodBackupWarning", cluster="c"}', value: 1}
      - {expr: 'ALERTS{alertname="SynodBackupWarning"}', eval_time: 15m}

  - name: the target loses a backup, and later cannot be read
    interval: 1m
    input_series:
      - series: 'synod_backup_lost{job="synod-etcd",cluster="c",node="a"}'
        values: '1x5 0x15'
      - series: 'synod_backup_target_unreadable{job="synod-etcd",cluster="c",node="a"}'
        values: '1x1 0x7 1x10'
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertname=~"SynodBackup.*",alertstate="firing"})'
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="SynodBackupLost"}', value: 1}
      - expr: 'count by (alertname) (ALERTS{alertname=~"SynodBackup.*",alertstate="firing"})'
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="SynodBackupTargetUnreadable"}', value: 1}

  - name: a cluster is superseded, until its successor is dismissed
    interval: 1m
    input_series:
      - series: 'synod_backup_superseded{job="synod-etcd",cluster="c",node="a"}'
        values: '1x5 0x15'
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertname=~"SynodBackup.*",alertstate="firing"})'
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="SynodBackupSuperseded"}', value: 1}
      - {expr: 'ALERTS{alertname="SynodBackupSuperseded"}', eval_time: 15m}

  - name: one trial fails and one is blocked, and the next ones pass
    interval: 1m
    input_series:
      - series: 'synod_backup_trial_failed{job="synod-etcd",cluster="c",node="a",volume="db/0"}'
        values: '1x10 0x10'
      - series: 'synod_backup_trial_blocked{job="synod-etcd",cluster="c",node="a",volume="files/0"}'
        values: '1x10 0x10'
    promql_expr_test:
      - expr: 'count by (alertname, volume) (ALERTS{alertname=~"SynodBackup.*",alertstate="firing"})'
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="SynodBackupTrialFails", volume="db/0"}', value: 1}
          - {labels: '{alertname="SynodBackupTrialBlocked", volume="files/0"}', value: 1}
      - {expr: 'ALERTS{alertname=~"SynodBackup.*"}', eval_time: 15m}

  - name: monitoring gets no more samples
    interval: 15s
    input_series:
      - series: 'up{job="synod-etcd",cluster="c",instance="a:2379"}'
        values: '1x40'
    promql_expr_test:
      - {expr: 'ALERTS{alertname="SynodMonitorBlind"}', eval_time: 10m}
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="SynodMonitorBlind"}', value: 1}
