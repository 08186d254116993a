//! The metrics of a node's services and cells.

use crate::Keyspace;
use crate::login::Login;
use synod_kv_runtime::MemberHandle;
use synod_kv_state::FIRST_CELL;
use synod_metrics::{Family, MetricsPage, counter, gauge};

/// The metric families.
pub const METRICS: &[Family] = &[
    gauge(
        "synod_leases",
        "Number of leases. Each session holds one lease, or two if it has a lock-delay.",
    ),
    gauge(
        "synod_cell_revision",
        "Current revision of each cell (a shard of the keyspace) on this member.",
    ),
    gauge("synod_cell_size_bytes", "Logical size of each cell's keyspace, in bytes."),
    gauge("synod_cell_quota_bytes", "Quota of each cell in bytes, or 0 if it has none."),
    gauge("synod_cell_has_leader", "Whether this member knows of a leader for each cell."),
    gauge(
        "synod_cell_transactions_prepared",
        "Number of prepared cross-cell transactions that hold locks in each cell.",
    ),
    counter(
        "synod_passwords_refused_total",
        "Number of logins rejected because of a wrong password, a backoff after failed logins, or too many pending logins from one address.",
    ),
    gauge(
        "synod_leader_jobs",
        "Number of cells for which this member, as leader, runs the internal background task in the job label, such as automatic compaction.",
    ),
    counter(
        "synod_leader_jobs_begun_total",
        "Number of times that this member, as leader, started the internal background task in the job label.",
    ),
    gauge(
        "synod_service_silent_instances",
        "On a leader: number of service instances whose agents are suspected to have failed.",
    ),
    counter(
        "synod_service_suspicions_total",
        "Number of times that this member suspected a service instance to have failed.",
    ),
    counter(
        "synod_file_registrations_total",
        "Number of reads of files and directory listings that this node allowed clients to cache.",
    ),
    counter(
        "synod_file_uncached_total",
        "Number of file reads that clients could not cache because a writer was waiting or the file is ephemeral.",
    ),
    counter(
        "synod_file_invalidations_total",
        "Number of invalidations that this node sent to clients' file caches.",
    ),
    counter(
        "synod_file_write_waits_total",
        "Number of file writes on this node that waited for clients to invalidate their caches.",
    ),
    counter(
        "synod_file_write_waits_in_vain_total",
        "Number of file writes that timed out waiting for clients to invalidate their caches.",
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
