//! Names, types and help texts of etcd's metrics.

use synod_metrics::{Family, counter, gauge, histogram};

/// The metric families of the etcd API.
pub const METRICS: &[Family] = &[
    gauge("etcd_server_has_leader", "Whether a leader is known."),
    gauge("etcd_server_is_leader", "Whether this member is the leader."),
    gauge("etcd_server_is_learner", "Whether this member is a learner."),
    counter("etcd_server_leader_changes_seen_total", "Leader changes seen."),
    counter("etcd_server_proposals_failed_total", "Requests refused or lost."),
    gauge("etcd_server_proposals_committed_total", "Index of the last committed entry."),
    gauge("etcd_server_proposals_applied_total", "Index applied."),
    gauge("etcd_server_proposals_pending", "Requests in flight at this member."),
    gauge("etcd_server_quota_backend_bytes", "Keyspace quota in bytes, or +Inf if there is none."),
    counter(
        "etcd_server_heartbeat_send_failures_total",
        "Messages to peers that were dropped, including heartbeats.",
    ),
    counter("etcd_server_slow_apply_total", "Applies that took over 100 ms."),
    counter("etcd_server_slow_read_indexes_total", "Read barriers that took over a second."),
    counter("etcd_server_read_indexes_failed_total", "Read barriers that failed."),
    gauge("etcd_server_version", "The etcd API version, as a label."),
    gauge("etcd_cluster_version", "The etcd API version that all members support, as a label."),
    gauge("etcd_debugging_auth_revision", "Number of changes to users and roles."),
    gauge("etcd_server_id", "This member, as a label."),
    histogram(
        "etcd_disk_wal_fsync_duration_seconds",
        "Duration of journal writes, including fsync.",
    ),
    histogram(
        "etcd_disk_backend_commit_duration_seconds",
        "Duration of commits to the state store.",
    ),
    counter("etcd_disk_wal_write_bytes_total", "Bytes written to the journal."),
    gauge(
        "etcd_debugging_mvcc_keys_total",
        "Number of keys. Available a few seconds after startup.",
    ),
    gauge("etcd_mvcc_db_total_size_in_bytes", "Bytes of state on disk; at least the bytes in use."),
    gauge("etcd_mvcc_db_total_size_in_use_in_bytes", "Logical bytes of the keyspace."),
    counter(
        "etcd_mvcc_range_total",
        "Range requests served by this member, including those in transactions.",
    ),
    counter(
        "etcd_mvcc_put_total",
        "Puts applied by this member, including those in transactions, from any node.",
    ),
    counter(
        "etcd_mvcc_delete_total",
        "Deletes applied by this member, including those in transactions, from any node.",
    ),
    counter(
        "etcd_mvcc_txn_total",
        "Transactions of more than one operation that this member applied.",
    ),
    counter("etcd_debugging_lease_granted_total", "Leases granted through any node."),
    counter("etcd_debugging_lease_renewed_total", "Lease renewals."),
    counter("etcd_debugging_lease_revoked_total", "Leases revoked or expired."),
    counter("etcd_debugging_server_lease_expired_total", "Leases that expired."),
    gauge("etcd_debugging_mvcc_current_revision", "The store's revision."),
    gauge("etcd_debugging_mvcc_compact_revision", "The compacted revision."),
    gauge(
        "etcd_debugging_mvcc_watcher_total",
        "Open watches, including those of waiting locks and elections.",
    ),
    gauge(
        "etcd_debugging_mvcc_slow_watcher_total",
        "Watches that are catching up from history, because they are new or slow.",
    ),
    gauge("etcd_debugging_mvcc_pending_events_total", "Events queued for watches."),
    counter("etcd_network_peer_sent_bytes_total", "Bytes sent to a peer."),
    counter("etcd_network_peer_received_bytes_total", "Bytes received from a peer."),
    counter("etcd_network_peer_sent_failures_total", "Messages to a peer that were dropped."),
    histogram(
        "etcd_network_peer_round_trip_time_seconds",
        "Round-trip time to a peer, including processing at both ends. Probed every 250 ms.",
    ),
    gauge("etcd_network_known_peers", "The other members."),
    gauge("etcd_network_active_peers", "Whether a peer is connected."),
    counter(
        "etcd_network_client_grpc_received_bytes_total",
        "Bytes received on the client port, including HTTP and JSON.",
    ),
    counter(
        "etcd_network_client_grpc_sent_bytes_total",
        "Bytes sent on the client port, including HTTP and JSON.",
    ),
    counter("grpc_server_started_total", "Calls begun."),
    counter("grpc_server_handled_total", "Completed calls, by status code."),
    histogram(
        "grpc_server_handling_seconds",
        "Call duration. Slow calls have exemplars with the id of their log event.",
    ),
    counter(
        "synod_slow_requests_total",
        "Calls that took slow-request-ms or longer, except streams and calls that wait by design.",
    ),
    counter(
        "synod_watch_fell_behind_total",
        "Times that a watch fell behind the live event stream.",
    ),
];
