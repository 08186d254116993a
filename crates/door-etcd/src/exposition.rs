//! Metrics under etcd's names, so that its dashboards and alerts work. Each value is read from its
//! source; metrics without a true equivalent are omitted.

use crate::etcd::{ETCD_VERSION, Etcd};
use crate::families::METRICS;
use crate::hot::HOT_PATHS;
use crate::metrics::CODE_NAMES;
use synod_host::metrics::PeerMetrics;
use synod_metrics::{Counter, Page};

/// Writes all metrics of a member and its APIs.
pub(crate) fn show(page: &mut Page, door: &Etcd) {
    page.describe(METRICS);
    server(page, door);
    disk_and_state(page, door);
    network(page, door);
    calls(page, door);
    door.handle().show(page);
    door.keyspace().show(page, door.login(), door.config().quota_bytes);
    door.connections().show(page, door.handle().tls());
}

fn server(page: &mut Page, door: &Etcd) {
    let handle = door.handle();
    let (m, published) = (handle.metrics(), handle.published());
    page.number("etcd_server_has_leader", u8::from(handle.leader().is_some()));
    page.number("etcd_server_is_leader", u8::from(handle.leads()));
    page.number("etcd_server_is_learner", u8::from(handle.is_learner()));
    page.number("etcd_server_leader_changes_seen_total", m.leader_changes.get());
    page.number("etcd_server_proposals_failed_total", m.proposals_failed.get());
    let committed = handle.status().consensus.commit.max(published.applied());
    page.number("etcd_server_proposals_committed_total", committed);
    page.number("etcd_server_proposals_applied_total", published.applied());
    page.number("etcd_server_proposals_pending", m.pending.get());
    // etcd always has a quota and its alerts divide by it, so report none as infinite.
    match door.quota_bytes() {
        0 => page.number("etcd_server_quota_backend_bytes", "+Inf"),
        bytes => page.number("etcd_server_quota_backend_bytes", bytes),
    }
    page.number("etcd_server_heartbeat_send_failures_total", m.peer_send_failures.get());
    page.number("etcd_server_slow_apply_total", m.slow_apply.get());
    page.number("etcd_server_slow_read_indexes_total", m.slow_reads.get());
    page.number("etcd_server_read_indexes_failed_total", m.reads_failed.get());
    let cluster = ETCD_VERSION.rsplit_once('.').map_or(ETCD_VERSION, |(cluster, _)| cluster);
    let (server, cluster) =
        (format!("server_version=\"{ETCD_VERSION}\""), format!("cluster_version=\"{cluster}\""));
    page.rows("etcd_server_version", [(server, 1)]);
    page.rows("etcd_cluster_version", [(cluster, 1)]);
    page.number("etcd_debugging_auth_revision", published.users().revision);
    page.rows("etcd_server_id", [(format!("server_id=\"{:x}\"", handle.id().0), 1)]);
}

fn disk_and_state(page: &mut Page, door: &Etcd) {
    let handle = door.handle();
    let (m, published) = (handle.metrics(), handle.published());
    let in_use = published.logical_size();
    page.histograms("etcd_disk_wal_fsync_duration_seconds", [("", &m.journal_sync)]);
    page.histograms("etcd_disk_backend_commit_duration_seconds", [("", &m.apply)]);
    page.number("etcd_mvcc_db_total_size_in_bytes", door.db_size(in_use));
    page.number("etcd_mvcc_db_total_size_in_use_in_bytes", in_use);
    page.number("etcd_disk_wal_write_bytes_total", m.journal_bytes.get());
    if let Some(keys) = published.keys() {
        page.number("etcd_debugging_mvcc_keys_total", keys);
    }
    page.number("etcd_debugging_mvcc_current_revision", published.revision());
    page.number("etcd_debugging_mvcc_compact_revision", published.compacted());
    let counts = published.counts();
    let answered = door.call_metrics().all.get(HOT_PATHS[0]).map_or(0, |m| m.stat.handled[0].get());
    page.number("etcd_mvcc_range_total", answered + counts.ranges);
    page.number("etcd_mvcc_put_total", counts.puts);
    page.number("etcd_mvcc_delete_total", counts.deletes);
    page.number("etcd_mvcc_txn_total", counts.txns);
    page.number("etcd_debugging_lease_granted_total", counts.leases_granted);
    page.number("etcd_debugging_lease_renewed_total", counts.leases_renewed);
    page.number("etcd_debugging_lease_revoked_total", counts.leases_ended);
    page.number("etcd_debugging_server_lease_expired_total", counts.leases_expired);
    let (streams, waiting) = (door.hub().counts(), door.keyspace().waiting());
    page.number("etcd_debugging_mvcc_watcher_total", streams.watches + waiting.watches);
    page.number("etcd_debugging_mvcc_slow_watcher_total", streams.behind + waiting.behind);
    page.number("etcd_debugging_mvcc_pending_events_total", door.pending());
    page.number("synod_watch_fell_behind_total", streams.fell_behind + waiting.fell_behind);
}

fn network(page: &mut Page, door: &Etcd) {
    let peers = door.handle().metrics().peers().clone();
    let mut family = |name: &str, label: &str, value: fn(&PeerMetrics) -> &Counter| {
        let rows = peers.iter().map(|(id, p)| (format!("{label}=\"{:x}\"", id.0), value(p).get()));
        page.rows(name, rows);
    };
    family("etcd_network_peer_sent_bytes_total", "To", |p| &p.sent_bytes);
    family("etcd_network_peer_received_bytes_total", "From", |p| &p.received_bytes);
    family("etcd_network_peer_sent_failures_total", "To", |p| &p.send_failures);
    let trips = peers.iter().map(|(id, peer)| (format!("To=\"{:x}\"", id.0), &peer.round_trip));
    page.histograms("etcd_network_peer_round_trip_time_seconds", trips);
    let (own, connected) = (door.handle().id(), door.handle().connected());
    let both =
        || peers.keys().map(|id| (format!("Local=\"{:x}\",Remote=\"{:x}\"", own.0, id.0), id));
    page.rows("etcd_network_known_peers", both().map(|(labels, _)| (labels, 1)));
    let active = both().map(|(labels, id)| (labels, u8::from(connected.contains(id))));
    page.rows("etcd_network_active_peers", active);
    let clients = door.connections();
    page.number("etcd_network_client_grpc_received_bytes_total", clients.received());
    page.number("etcd_network_client_grpc_sent_bytes_total", clients.sent());
}

fn calls(page: &mut Page, door: &Etcd) {
    let all = || door.call_metrics().all.values().map(|method| (&method.labels, &method.stat));
    let started = all().map(|(labels, stat)| (labels, stat.started.get()));
    page.rows("grpc_server_started_total", started);
    let handled = all().flat_map(|(labels, stat)| {
        let codes = CODE_NAMES.iter().zip(&stat.handled);
        let codes = codes.filter(|(code, count)| count.get() > 0 || **code == "OK");
        codes.map(move |(code, count)| (format!("grpc_code=\"{code}\",{labels}"), count.get()))
    });
    page.rows("grpc_server_handled_total", handled);
    let seconds = all().filter(|(_, stat)| stat.started.get() > 0);
    let seconds = seconds.map(|(labels, stat)| (labels, &stat.seconds));
    page.histograms("grpc_server_handling_seconds", seconds);
    page.number("synod_slow_requests_total", door.call_metrics().slow.total.get());
}
