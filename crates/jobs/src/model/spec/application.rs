//! An application's record: its quotas, and what its containers may do.

use crate::{Job, JobRecord, JobSnapshot, Overlap};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use synod_jobs_placement::format_bytes;

/// What an administrator has decided for an application. One without a record has the default.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct Application {
    pub quota: Amounts,
    /// The capabilities beyond Docker's defaults that its team may add, without `CAP_`.
    pub capabilities: BTreeSet<String>,
    /// The ranges of fixed ports that its team may publish. `None` allows any free port.
    pub host_ports: Option<Vec<(u16, u16)>>,
}

/// Quotas, or usage. A resource that is absent has no quota.
pub type Amounts = BTreeMap<QuotaKind, u64>;

/// A resource that can have a quota.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[serde(rename_all = "snake_case")]
pub enum QuotaKind {
    /// Reserved bytes.
    Memory,
    /// Reserved millicores.
    Cpu,
    /// Jobs that have not ended.
    Jobs,
    /// Bytes of its secret files.
    Files,
    /// Bytes of its repositories in the registry.
    Images,
    /// Bytes of its volumes and of its containers' writable layers.
    Volumes,
    /// Bytes in the log archive.
    Logs,
    /// Series that one monitor scrapes from its services.
    Series,
    /// A resource of a later release.
    #[serde(other)]
    Unknown,
}

impl QuotaKind {
    pub const ALL: [QuotaKind; 8] = {
        use QuotaKind::*;
        [Memory, Cpu, Jobs, Files, Images, Volumes, Logs, Series]
    };

    /// Returns the resource's name, which is also its flag in `synod application set`.
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    /// Formats an amount with its unit.
    pub fn format(self, amount: u64) -> String {
        match self {
            QuotaKind::Cpu => format!("{} cores", amount as f64 / 1e3),
            QuotaKind::Jobs | QuotaKind::Series | QuotaKind::Unknown => amount.to_string(),
            _ => format_bytes(amount),
        }
    }
}

impl Application {
    /// Checks that a change from `used` to `needed` is within the quota. A change that adds nothing
    /// always is, so a team can get back under a quota that was lowered.
    pub fn check_quota(
        &self,
        name: &str,
        kind: QuotaKind,
        used: u64,
        needed: u64,
    ) -> Result<(), String> {
        let Some(&quota) = self.quota.get(&kind).filter(|quota| needed > used.max(**quota)) else {
            return Ok(());
        };
        Err(format!(
            "application {name} would exceed its {} quota: it uses {} of {}, and this needs {} more; \
             see `synod application show {name}`",
            kind.name(),
            kind.format(used),
            kind.format(quota),
            kind.format(needed - used),
        ))
    }

    /// Returns whether [`JobSnapshot::check_job_quotas`] needs to see all jobs.
    pub fn limits_jobs(&self) -> bool {
        self.quota.keys().any(|kind| *kind <= QuotaKind::Jobs)
    }
}

impl JobSnapshot {
    /// Returns an application's record, or the default.
    pub fn application(&self, name: &str) -> Application {
        self.applications.get(name).map(|stored| stored.record.clone()).unwrap_or_default()
    }

    /// Returns the memory, CPU and jobs that an application's jobs may hold at once.
    pub fn reserved_by(&self, application: &str) -> Amounts {
        self.sum_reservations(self.active_jobs_of(application))
    }

    fn active_jobs_of<'a>(&'a self, application: &'a str) -> impl Iterator<Item = &'a JobRecord> {
        self.jobs.values().map(|stored| &stored.record).filter(move |record| {
            record.job.application_name() == application && !self.has_ended(record)
        })
    }

    fn sum_reservations<'a>(&self, records: impl Iterator<Item = &'a JobRecord>) -> Amounts {
        let mut sums = [0_u64; 3];
        for record in records {
            let job = &record.job;
            let tasks = match &job.scaling {
                Some(scaling) => u64::from(scaling.max.max(job.count)),
                None if job.every_node => self.offers.len().max(1) as u64,
                None => job.count.into(),
            };
            // A rollout may return to the previous version.
            let previous = record.rollout.previous.iter().filter(|_| record.rollout.in_progress);
            let specs = || previous.clone().map(|version| &version.job).chain([job]);
            let largest = |amount: fn(&Job) -> u64| {
                specs().map(amount).max().unwrap_or(0).saturating_mul(tasks)
            };
            let amounts = [largest(|job| job.memory), largest(|job| job.cores_milli), 1];
            sums = [0, 1, 2].map(|index| sums[index].saturating_add(amounts[index]));
        }
        [QuotaKind::Memory, QuotaKind::Cpu, QuotaKind::Jobs].into_iter().zip(sums).collect()
    }

    /// Checks that a job's new record keeps its application within its quotas.
    pub(crate) fn check_job_quotas(&self, record: &JobRecord) -> Result<(), String> {
        let name = record.job.application_name();
        let application = self.application(name);
        if !application.limits_jobs() {
            return Ok(());
        }
        if record.job.schedule.as_ref().is_some_and(|schedule| schedule.overlap == Overlap::Allow) {
            return Err(format!(
                "application {name} has a quota, so the runs of a schedule must not overlap"
            ));
        }
        let others = self.active_jobs_of(name).filter(|other| other.job.name != record.job.name);
        let (used, needed) =
            (self.reserved_by(name), self.sum_reservations(others.chain([record])));
        needed.iter().try_for_each(|(kind, needed)| {
            application.check_quota(name, *kind, used[kind], *needed)
        })
    }
}
