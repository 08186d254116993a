//! Names, types and help texts of etcd's metrics.

use synod_metrics::{Family, counter, gauge, histogram};

/// The metric families of the etcd API.
pub const METRICS: &[Family] = &[
    gauge("etcd_server_has_leader", "Whether this member knows of a leader."),
    gauge("etcd_server_is_leader", "Whether this member is the leader."),
    gauge("etcd_server_is_learner", "Whether this member is a learner."),
    counter(
        "etcd_server_leader_changes_seen_total",
        "Number of leader changes that this member has seen.",
    ),
    counter(
        "etcd_server_proposals_failed_total",
        "Number of consensus requests that were rejected, timed out or had an unknown outcome.",
    ),
    gauge(
        "etcd_server_proposals_committed_total",
        "Index of the last committed entry in the consensus log.",
    ),
    gauge(
        "etcd_server_proposals_applied_total",
        "Index of the last consensus log entry that this member has applied.",
    ),
    gauge(
        "etcd_server_proposals_pending",
        "Number of consensus requests in flight at this member.",
    ),
    gauge("etcd_server_quota_backend_bytes", "Keyspace quota in bytes, or +Inf if there is none."),
    counter(
        "etcd_server_heartbeat_send_failures_total",
        "Number of messages to peers that were dropped, including heartbeats.",
    ),
    counter(
        "etcd_server_slow_apply_total",
        "Number of times that applying committed log entries took over 100 ms.",
    ),
    counter(
        "etcd_server_slow_read_indexes_total",
        "Number of read index requests (for linearizable reads) that took over a second.",
    ),
    counter(
        "etcd_server_read_indexes_failed_total",
        "Number of read index requests (for linearizable reads) that failed.",
    ),
    gauge(
        "etcd_server_version",
        "Always 1. The server_version label holds this member's etcd API version.",
    ),
    gauge(
        "etcd_cluster_version",
        "Always 1. The cluster_version label holds the major and minor etcd API version.",
    ),
    gauge("etcd_debugging_auth_revision", "Number of changes to users and roles."),
    gauge("etcd_server_id", "Always 1. The server_id label holds this member's ID in hexadecimal."),
    histogram(
        "etcd_disk_wal_fsync_duration_seconds",
        "Duration of writes to the journal (write-ahead log), including fsync.",
    ),
    histogram(
        "etcd_disk_backend_commit_duration_seconds",
        "Duration of commits to the state store (the equivalent of etcd's backend).",
    ),
    counter(
        "etcd_disk_wal_write_bytes_total",
        "Number of bytes written to the journal (write-ahead log).",
    ),
    gauge(
        "etcd_debugging_mvcc_keys_total",
        "Number of keys. Available a few seconds after startup.",
    ),
    gauge(
        "etcd_mvcc_db_total_size_in_bytes",
        "Size of the state store on disk in bytes, or the keyspace's logical size if larger.",
    ),
    gauge("etcd_mvcc_db_total_size_in_use_in_bytes", "Logical size of the keyspace, in bytes."),
    counter(
        "etcd_mvcc_range_total",
        "Number of range requests served by this member, including those in transactions.",
    ),
    counter(
        "etcd_mvcc_put_total",
        "Number of puts applied by this member, including those in transactions and those sent to other members.",
    ),
    counter(
        "etcd_mvcc_delete_total",
        "Number of deletes applied by this member, including those in transactions and those sent to other members.",
    ),
    counter(
        "etcd_mvcc_txn_total",
        "Number of transactions with more than one operation that this member applied.",
    ),
    counter(
        "etcd_debugging_lease_granted_total",
        "Number of leases granted, including those requested from other members.",
    ),
    counter("etcd_debugging_lease_renewed_total", "Number of lease renewals."),
    counter("etcd_debugging_lease_revoked_total", "Number of leases revoked or expired."),
    counter("etcd_debugging_server_lease_expired_total", "Number of leases that expired."),
    gauge(
        "etcd_debugging_mvcc_current_revision",
        "Current revision of the keyspace on this member.",
    ),
    gauge(
        "etcd_debugging_mvcc_compact_revision",
        "Revision of the last compaction of the keyspace.",
    ),
    gauge(
        "etcd_debugging_mvcc_watcher_total",
        "Number of open watches, including those of clients that wait for a lock or election.",
    ),
    gauge(
        "etcd_debugging_mvcc_slow_watcher_total",
        "Number of watches that are catching up from history, because they are new or slow.",
    ),
    gauge(
        "etcd_debugging_mvcc_pending_events_total",
        "Number of events waiting to be sent to watchers.",
    ),
    counter("etcd_network_peer_sent_bytes_total", "Number of bytes sent to a peer."),
    counter("etcd_network_peer_received_bytes_total", "Number of bytes received from a peer."),
    counter(
        "etcd_network_peer_sent_failures_total",
        "Number of messages to a peer that were dropped.",
    ),
    histogram(
        "etcd_network_peer_round_trip_time_seconds",
        "Round-trip time to a peer, including processing at both ends. Probed every 250 ms.",
    ),
    gauge(
        "etcd_network_known_peers",
        "Always 1, with one series per peer. The Remote label holds the peer's member ID.",
    ),
    gauge(
        "etcd_network_active_peers",
        "Whether this member is connected to the peer in the Remote label.",
    ),
    counter(
        "etcd_network_client_grpc_received_bytes_total",
        "Number of bytes received on the client port, including HTTP and JSON.",
    ),
    counter(
        "etcd_network_client_grpc_sent_bytes_total",
        "Number of bytes sent on the client port, including HTTP and JSON.",
    ),
    counter("grpc_server_started_total", "Number of gRPC calls started."),
    counter("grpc_server_handled_total", "Number of gRPC calls completed, by status code."),
    histogram(
        "grpc_server_handling_seconds",
        "Duration of gRPC calls. Slow calls have exemplars with the ID of their log event.",
    ),
    counter(
        "synod_slow_requests_total",
        "Number of gRPC calls that took slow-request-ms or longer, except streams and calls that wait by design.",
    ),
    counter(
        "synod_watch_fell_behind_total",
        "Number of times that a watch fell behind the live event stream.",
    ),
];
