//! The metrics of a node's services and cells.

use crate::Keyspace;
use crate::login::Login;
use synod_kv_runtime::MemberHandle;
use synod_kv_state::FIRST_CELL;
use synod_metrics::{Family, MetricsPage, counter, gauge};

/// The metric families.
pub const METRICS: &[Family] = &[
    gauge("synod_leases", "Number of leases. A session has one, or two if it has a lock-delay."),
    gauge("synod_cell_revision", "The revision of each cell on this member."),
    gauge("synod_cell_size_bytes", "Logical bytes of each cell's keyspace."),
    gauge("synod_cell_quota_bytes", "Quota of each cell in bytes, or 0 if it has none."),
    gauge("synod_cell_has_leader", "Whether a leader of each cell is known."),
    gauge(
        "synod_cell_transactions_prepared",
        "Cross-cell transactions that hold locks in this cell.",
    ),
    counter(
        "synod_passwords_refused_total",
        "Rejected logins: wrong password, during a backoff, or too many pending from one address.",
    ),
    gauge("synod_leader_jobs", "Cells in which this member runs a leader-only job."),
    counter("synod_leader_jobs_begun_total", "Times that this member started a leader-only job."),
    gauge(
        "synod_service_silent_instances",
        "On a leader: service instances whose agents are suspected to have failed.",
    ),
    counter("synod_service_suspicions_total", "Times that this member suspected an instance."),
    counter(
        "synod_file_registrations_total",
        "Files and listings that this node served to client caches.",
    ),
    counter(
        "synod_file_uncached_total",
        "Reads that could not be cached because a writer is waiting or the node is ephemeral.",
    ),
    counter("synod_file_invalidations_total", "Cache invalidations sent by this node."),
    counter(
        "synod_file_write_waits_total",
        "File writes on this node that waited for cache invalidation.",
    ),
    counter(
        "synod_file_write_waits_in_vain_total",
        "File writes that timed out waiting for caches.",
    ),
];

impl Keyspace {
    /// Writes all metric families. `login` supplies the password metrics, and `quota_bytes` is the
    /// first cell's quota.
    pub fn write_metrics(&self, page: &mut MetricsPage, login: &Login, quota_bytes: u64) {
        page.describe(METRICS);
        page.scalar("synod_leases", self.handle().published().lease_count());
        self.write_cell_metrics(page, quota_bytes);
        let refused =
            login.rejections().map(|(reason, count)| (format!("reason=\"{reason}\""), count));
        page.samples("synod_passwords_refused_total", refused);
        let jobs = self.jobs().metrics();
        let jobs = || jobs.iter().map(|(name, counts)| (format!("job=\"{name}\""), counts));
        page.samples("synod_leader_jobs", jobs().map(|(job, counts)| (job, counts.running.get())));
        let started = jobs().map(|(job, counts)| (job, counts.starts.get()));
        page.samples("synod_leader_jobs_begun_total", started);
        let silences = self.silence_metrics();
        page.scalar("synod_service_silent_instances", silences.suspected.get());
        page.scalar("synod_service_suspicions_total", silences.suspicions.get());
        let files = self.file_metrics();
        page.scalar("synod_file_registrations_total", files.registrations.get());
        page.scalar("synod_file_uncached_total", files.uncached.get());
        page.scalar("synod_file_invalidations_total", files.invalidations.get());
        page.scalar("synod_file_write_waits_total", files.waits.get());
        page.scalar("synod_file_write_waits_in_vain_total", files.wait_timeouts.get());
    }

    fn write_cell_metrics(&self, page: &mut MetricsPage, quota_bytes: u64) {
        let cells = self.handle().all_cells();
        // Only the first cell has the directory.
        let first = cells.first().unwrap_or(self.handle()).published();
        let directory = first.cells();
        // Skip a just-removed cell, which no longer has a name.
        let has_name = |cell: &&MemberHandle| {
            cell.cell() == FIRST_CELL || directory.get(cell.cell()).is_some()
        };
        let mut family = |name: &str, value: &dyn Fn(&MemberHandle) -> u64| {
            let label = |cell: &MemberHandle| format!("cell=\"{}\"", directory.name(cell.cell()));
            let rows = cells.iter().filter(has_name).map(|cell| (label(cell), value(cell)));
            page.samples(name, rows);
        };
        family("synod_cell_revision", &|cell| cell.published().revision() as u64);
        family("synod_cell_size_bytes", &|cell| cell.published().logical_size());
        family("synod_cell_quota_bytes", &|cell| {
            directory.get(cell.cell()).map_or(quota_bytes, |cell| cell.quota_bytes)
        });
        family("synod_cell_has_leader", &|cell| cell.leader().is_some().into());
        let prepared =
            |cell: &MemberHandle| cell.published().prepared_txns().prepared().len() as u64;
        family("synod_cell_transactions_prepared", &prepared);
    }
}
