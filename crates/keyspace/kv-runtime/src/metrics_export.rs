//! Exports member, process and machine metrics to the metrics page.

use crate::MemberHandle;
use std::time::UNIX_EPOCH;
use synod_base::NodeId;
use synod_consensus::Role;
use synod_metrics::{Family, MetricsPage, counter, gauge};

/// The metric families.
pub const METRICS: &[Family] = &[
    gauge("process_start_time_seconds", "Start time of the process, as Unix time."),
    counter(
        "process_cpu_seconds_total",
        "Total user and system CPU time of the process, in seconds.",
    ),
    gauge("process_resident_memory_bytes", "Resident memory size of the process, in bytes."),
    gauge("os_fd_used", "Number of open file descriptors."),
    gauge("os_fd_limit", "Maximum number of open file descriptors."),
    gauge("process_open_fds", "Number of open file descriptors."),
    gauge("process_max_fds", "Maximum number of open file descriptors."),
    counter(
        "synod_host_pressure_seconds_total",
        "Total time that processes on the machine waited for CPU, memory or I/O (Linux PSI).",
    ),
    gauge("synod_host_memory_bytes", "Total memory of the machine, in bytes."),
    gauge("synod_host_memory_available_bytes", "Available memory of the machine."),
    gauge("synod_host_load1", "Load average of the machine over one minute."),
    gauge("synod_host_cpu_cores", "Number of logical CPU cores that the process may use."),
    gauge(
        "synod_host_disk_bytes",
        "Size of the file system that holds the data directory, in bytes.",
    ),
    gauge(
        "synod_host_disk_free_bytes",
        "Free space on the file system that holds the data directory, in bytes.",
    ),
    gauge(
        "synod_build_info",
        "Always 1. The labels hold the Synod version and the consensus protocol.",
    ),
    gauge(
        "synod_consensus_term",
        "Current consensus term (the ballot in Paxos, the epoch in Zab).",
    ),
    gauge(
        "synod_consensus_role",
        "1 for this member's current consensus role, 0 for the other roles.",
    ),
    gauge(
        "synod_consensus_first_index",
        "Index of the first consensus log entry that is kept in memory.",
    ),
    gauge("synod_consensus_last_index", "Index of the last entry in this member's consensus log."),
    gauge(
        "synod_consensus_persisted_index",
        "Index of the last consensus log entry that this member has synced to disk.",
    ),
    gauge(
        "synod_consensus_peer_lag_entries",
        "On a leader: number of log entries by which each member lags behind the leader.",
    ),
    gauge("synod_peer_connected", "Whether this member is connected to a peer."),
    gauge(
        "synod_peer_silence_seconds",
        "Time since a peer's last heartbeat. Heartbeats are sent every 250 ms.",
    ),
    gauge(
        "synod_peer_phi",
        "Score that the phi accrual failure detector gives a peer. At 8, the peer is suspected to have failed.",
    ),
    gauge("synod_peer_suspected", "Whether a peer is suspected to have failed."),
    counter(
        "synod_peer_suspicions_total",
        "Number of times that a peer was suspected to have failed.",
    ),
    counter(
        "synod_journal_bytes_total",
        "Number of bytes written to the journal (write-ahead log).",
    ),
    gauge(
        "synod_journal_write_age_seconds",
        "Time that the current journal write has taken so far, or 0 if there is none. Grows while the disk stalls.",
    ),
    counter(
        "synod_core_turns_total",
        "Number of iterations of the event loop that runs consensus.",
    ),
    counter(
        "synod_core_tick_late_seconds_total",
        "Total time by which the consensus timer fired late, a sign of CPU starvation. Counts only delays longer than one timer interval.",
    ),
    gauge(
        "synod_store_runs",
        "Number of sorted runs in the state store (an LSM tree) that are waiting to be merged.",
    ),
    gauge(
        "synod_store_sealed_buffers",
        "Number of full write buffers in the state store that are waiting to be flushed to disk.",
    ),
    counter(
        "synod_store_commits_slowed_seconds_total",
        "Total time that commits were throttled because compaction or flushing was behind.",
    ),
    counter(
        "synod_snapshots_installed_total",
        "Number of snapshots that this member received from peers and installed.",
    ),
];

impl MemberHandle {
    /// Writes all host metrics to `page`.
    pub fn write_metrics(&self, page: &mut MetricsPage) {
        page.describe(METRICS);
        self.write_process_metrics(page);
        self.write_machine_metrics(page);
        self.write_consensus_metrics(page);
        self.write_peer_metrics(page);
        let m = self.metrics();
        page.scalar("synod_journal_bytes_total", m.journal_bytes.get());
        page.scalar("synod_journal_write_age_seconds", m.journal_writing.age().as_secs_f64());
        page.scalar("synod_core_turns_total", m.turns.get());
        page.scalar("synod_core_tick_late_seconds_total", m.tick_late_us.get() as f64 / 1e6);
        page.scalar("synod_store_runs", m.store_runs.get());
        page.scalar("synod_store_sealed_buffers", m.store_buffers.get());
        let throttled_seconds = m.store_throttled_us.get() as f64 / 1e6;
        page.scalar("synod_store_commits_slowed_seconds_total", throttled_seconds);
        page.scalar("synod_snapshots_installed_total", m.snapshots_installed.get());
    }

    fn write_process_metrics(&self, page: &mut MetricsPage) {
        let started = self.started_at().duration_since(UNIX_EPOCH).unwrap_or_default();
        page.scalar("process_start_time_seconds", started.as_secs_f64());
        let Some((cpu_seconds, resident_bytes)) = crate::machine::process_usage() else { return };
        let Some((open, limit)) = crate::machine::file_descriptors() else { return };
        page.scalar("process_cpu_seconds_total", cpu_seconds);
        page.scalar("process_resident_memory_bytes", resident_bytes);
        page.scalar("os_fd_used", open);
        page.scalar("os_fd_limit", limit);
        page.scalar("process_open_fds", open);
        page.scalar("process_max_fds", limit);
    }

    fn write_machine_metrics(&self, page: &mut MetricsPage) {
        let machine = crate::machine::read(self.data_dir());
        let pressures = machine.pressures.iter();
        let pressures = pressures
            .map(|p| (format!("resource=\"{}\",kind=\"{}\"", p.resource, p.kind), p.seconds));
        page.samples("synod_host_pressure_seconds_total", pressures);
        if let Some((total, available)) = machine.memory {
            page.scalar("synod_host_memory_bytes", total);
            page.scalar("synod_host_memory_available_bytes", available);
        }
        if let Some((total, free)) = machine.disk {
            page.scalar("synod_host_disk_bytes", total);
            page.scalar("synod_host_disk_free_bytes", free);
        }
        if let Some(load) = machine.load {
            page.scalar("synod_host_load1", load);
        }
        page.scalar("synod_host_cpu_cores", machine.cores);
    }

    fn write_consensus_metrics(&self, page: &mut MetricsPage) {
        let consensus = &self.status().consensus;
        let version = env!("CARGO_PKG_VERSION");
        let protocol = self.protocol();
        let build = format!("version=\"{version}\",protocol=\"{protocol}\"");
        page.samples("synod_build_info", [(build, 1)]);
        page.scalar("synod_consensus_term", self.term());
        let roles = [
            ("role=\"follower\"", Role::Follower),
            ("role=\"precandidate\"", Role::PreCandidate),
            ("role=\"candidate\"", Role::Candidate),
            ("role=\"leader\"", Role::Leader),
            ("role=\"learner\"", Role::Learner),
        ];
        let roles = roles.map(|(label, role)| (label, u8::from(consensus.role == role)));
        page.samples("synod_consensus_role", roles);
        page.scalar("synod_consensus_first_index", consensus.first);
        page.scalar("synod_consensus_last_index", consensus.last);
        page.scalar("synod_consensus_persisted_index", consensus.persisted);
        let lags = consensus.matched.iter();
        let lags = lags
            .map(|(id, index)| (format!("peer=\"{id}\""), consensus.last.saturating_sub(*index)));
        page.samples("synod_consensus_peer_lag_entries", lags);
    }

    /// Writes the connection and failure detector metrics of each peer.
    fn write_peer_metrics(&self, page: &mut MetricsPage) {
        let connected = self.connected_peers();
        let suspicions = self.suspicions();
        let published = self.published();
        let peers = self.metrics().peers().clone();
        let mut family = |name: &str, value: &dyn Fn(&NodeId) -> f64| {
            let rows = peers.keys().map(|id| {
                // Escape the name, which may contain any character.
                let peer = published.members().get(id).map_or("", |m| &*m.name);
                let peer = peer.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
                (format!("peer=\"{:x}\",name=\"{peer}\"", id.0), value(id))
            });
            page.samples(name, rows);
        };
        let suspicion = |id: &NodeId| suspicions.get(id).copied().unwrap_or_default();
        family("synod_peer_connected", &|id| f64::from(u8::from(connected.contains(id))));
        family("synod_peer_silence_seconds", &|id| suspicion(id).silence_ms as f64 / 1e3);
        family("synod_peer_phi", &|id| suspicion(id).phi);
        family("synod_peer_suspected", &|id| f64::from(u8::from(suspicion(id).suspected)));
        family("synod_peer_suspicions_total", &|id| peers[id].suspicions.get() as f64);
    }
}
