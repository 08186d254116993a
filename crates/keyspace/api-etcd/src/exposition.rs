//! Metrics under etcd's names, so that its dashboards and alerts work. Each value is read from its
//! source; metrics without a true equivalent are omitted.

use crate::fast_path::FAST_PATHS;
use crate::handler::{ETCD_VERSION, EtcdApi};
use crate::metric_families::METRICS;
use crate::metrics::CODE_NAMES;
use synod_kv_runtime::metrics::PeerMetrics;
use synod_metrics::{Counter, MetricsPage};

/// Writes all metrics of a member and its APIs.
pub(crate) fn write_metrics(page: &mut MetricsPage, api: &EtcdApi) {
    page.describe(METRICS);
    write_server(page, api);
    write_storage(page, api);
    write_network(page, api);
    write_grpc(page, api);
    api.handle().write_metrics(page);
    api.keyspace().write_metrics(page, api.login(), api.config().quota_bytes);
    api.connections().write_metrics(page, api.handle().tls());
}

fn write_server(page: &mut MetricsPage, api: &EtcdApi) {
    let handle = api.handle();
    let m = handle.metrics();
    let published = handle.published();
    page.scalar("etcd_server_has_leader", u8::from(handle.leader().is_some()));
    page.scalar("etcd_server_is_leader", u8::from(handle.is_leader()));
    page.scalar("etcd_server_is_learner", u8::from(handle.is_learner()));
    page.scalar("etcd_server_leader_changes_seen_total", m.leader_changes.get());
    page.scalar("etcd_server_proposals_failed_total", m.proposals_failed.get());
    let committed = handle.status().consensus.commit.max(published.applied());
    page.scalar("etcd_server_proposals_committed_total", committed);
    page.scalar("etcd_server_proposals_applied_total", published.applied());
    page.scalar("etcd_server_proposals_pending", m.pending.get());
    // etcd always has a quota and its alerts divide by it, so report "no quota" as +Inf.
    match api.quota_bytes() {
        0 => page.scalar("etcd_server_quota_backend_bytes", "+Inf"),
        bytes => page.scalar("etcd_server_quota_backend_bytes", bytes),
    }
    page.scalar("etcd_server_heartbeat_send_failures_total", m.peer_send_failures.get());
    page.scalar("etcd_server_slow_apply_total", m.slow_apply.get());
    page.scalar("etcd_server_slow_read_indexes_total", m.slow_reads.get());
    page.scalar("etcd_server_read_indexes_failed_total", m.reads_failed.get());
    let cluster = ETCD_VERSION.rsplit_once('.').map_or(ETCD_VERSION, |(cluster, _)| cluster);
    let server = format!("server_version=\"{ETCD_VERSION}\"");
    let cluster = format!("cluster_version=\"{cluster}\"");
    page.samples("etcd_server_version", [(server, 1)]);
    page.samples("etcd_cluster_version", [(cluster, 1)]);
    page.scalar("etcd_debugging_auth_revision", published.users().revision);
    page.samples("etcd_server_id", [(format!("server_id=\"{:x}\"", handle.id().0), 1)]);
}

fn write_storage(page: &mut MetricsPage, api: &EtcdApi) {
    let handle = api.handle();
    let m = handle.metrics();
    let published = handle.published();
    let in_use = published.logical_size();
    page.histograms("etcd_disk_wal_fsync_duration_seconds", [("", &m.journal_sync)]);
    page.histograms("etcd_disk_backend_commit_duration_seconds", [("", &m.apply)]);
    page.scalar("etcd_mvcc_db_total_size_in_bytes", api.db_size(in_use));
    page.scalar("etcd_mvcc_db_total_size_in_use_in_bytes", in_use);
    page.scalar("etcd_disk_wal_write_bytes_total", m.journal_bytes.get());
    if let Some(keys) = published.key_count() {
        page.scalar("etcd_debugging_mvcc_keys_total", keys);
    }
    page.scalar("etcd_debugging_mvcc_current_revision", published.revision());
    page.scalar("etcd_debugging_mvcc_compact_revision", published.compacted());
    let counts = published.counts();
    let ranges_served =
        api.call_metrics().by_path.get(FAST_PATHS[0]).map_or(0, |m| m.stat.handled[0].get());
    page.scalar("etcd_mvcc_range_total", ranges_served + counts.ranges);
    page.scalar("etcd_mvcc_put_total", counts.puts);
    page.scalar("etcd_mvcc_delete_total", counts.deletes);
    page.scalar("etcd_mvcc_txn_total", counts.txns);
    page.scalar("etcd_debugging_lease_granted_total", counts.leases_granted);
    page.scalar("etcd_debugging_lease_renewed_total", counts.leases_renewed);
    page.scalar("etcd_debugging_lease_revoked_total", counts.leases_ended);
    page.scalar("etcd_debugging_server_lease_expired_total", counts.leases_expired);
    let streams = api.hub().counts();
    let waiting = api.keyspace().waiter_stats();
    page.scalar("etcd_debugging_mvcc_watcher_total", streams.watches + waiting.watches);
    page.scalar("etcd_debugging_mvcc_slow_watcher_total", streams.lagging + waiting.lagging);
    page.scalar("etcd_debugging_mvcc_pending_events_total", api.pending_events());
    page.scalar("synod_watch_fell_behind_total", streams.fell_behind + waiting.fell_behind);
}

fn write_network(page: &mut MetricsPage, api: &EtcdApi) {
    let peers = api.handle().metrics().peers().clone();
    let mut family = |name: &str, label: &str, value: fn(&PeerMetrics) -> &Counter| {
        let rows = peers.iter().map(|(id, p)| (format!("{label}=\"{:x}\"", id.0), value(p).get()));
        page.samples(name, rows);
    };
    family("etcd_network_peer_sent_bytes_total", "To", |p| &p.sent_bytes);
    family("etcd_network_peer_received_bytes_total", "From", |p| &p.received_bytes);
    family("etcd_network_peer_sent_failures_total", "To", |p| &p.send_failures);
    let round_trips =
        peers.iter().map(|(id, peer)| (format!("To=\"{:x}\"", id.0), &peer.round_trip));
    page.histograms("etcd_network_peer_round_trip_time_seconds", round_trips);
    let local_id = api.handle().id();
    let connected = api.handle().connected_peers();
    let peer_labels =
        || peers.keys().map(|id| (format!("Local=\"{:x}\",Remote=\"{:x}\"", local_id.0, id.0), id));
    page.samples("etcd_network_known_peers", peer_labels().map(|(labels, _)| (labels, 1)));
    let active = peer_labels().map(|(labels, id)| (labels, u8::from(connected.contains(id))));
    page.samples("etcd_network_active_peers", active);
    let clients = api.connections();
    page.scalar("etcd_network_client_grpc_received_bytes_total", clients.received());
    page.scalar("etcd_network_client_grpc_sent_bytes_total", clients.sent());
}

fn write_grpc(page: &mut MetricsPage, api: &EtcdApi) {
    let methods =
        || api.call_metrics().by_path.values().map(|method| (&method.labels, &method.stat));
    let started = methods().map(|(labels, stat)| (labels, stat.started.get()));
    page.samples("grpc_server_started_total", started);
    let handled = methods().flat_map(|(labels, stat)| {
        let codes = CODE_NAMES.iter().zip(&stat.handled);
        let codes = codes.filter(|(code, count)| count.get() > 0 || **code == "OK");
        codes.map(move |(code, count)| (format!("grpc_code=\"{code}\",{labels}"), count.get()))
    });
    page.samples("grpc_server_handled_total", handled);
    let seconds = methods().filter(|(_, stat)| stat.started.get() > 0);
    let seconds = seconds.map(|(labels, stat)| (labels, &stat.seconds));
    page.histograms("grpc_server_handling_seconds", seconds);
    page.scalar("synod_slow_requests_total", api.call_metrics().slow.total.get());
}
