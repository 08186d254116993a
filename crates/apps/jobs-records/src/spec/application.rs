//! An application's record: its quotas, and what its containers may do.

use crate::releases::archive::forget_releases;
use crate::state::transaction::prune_job;
use crate::volumes::trial::is_trial;
use crate::{Job, JobRecord, JobSnapshot, JobWrite, Overlap, RELAY_PORT, TaskState};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use synod_formats::format_bytes;
use synod_oci::ContainerOptions;

const DEFAULT_DUMP_TIME_S: u64 = 2 * 3_600;
const DEFAULT_DUMP_BYTES: u64 = 256 << 30;

/// What an administrator has decided for an application. One without a record has the default.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct Application {
    pub quota: Amounts,
    /// The capabilities beyond Docker's defaults that its team may add, without `CAP_`.
    pub capabilities: BTreeSet<String>,
    /// The ranges of ports that its team may publish, where 0 stands for the dynamic ones. `None`
    /// allows any free port.
    pub host_ports: Option<Vec<(u16, u16)>>,
    /// The time that all its dumps may take in one backup, s.
    pub dump_time_s: Option<u64>,
    /// The size that all its dumps may have in one backup.
    pub dump_bytes: Option<u64>,
    /// Whether its containers may reach link-local addresses, such as a cloud's metadata service.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub link_local: bool,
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
    /// Bytes of its files and its containers' keys, with their old versions.
    Keys,
    /// A resource of a later release.
    #[serde(other)]
    Unknown,
}

impl QuotaKind {
    pub const ALL: [QuotaKind; 9] = {
        use QuotaKind::*;
        [Memory, Cpu, Jobs, Files, Images, Volumes, Logs, Series, Keys]
    };

    /// Returns the resource's name, which is also its flag in `synod application set`.
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    /// Formats an amount with its unit.
    pub fn format(self, amount: u64) -> String {
        match self {
            QuotaKind::Cpu if amount == 1_000 => "1 core".into(),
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
             see {}",
            kind.name(),
            kind.format(used),
            kind.format(quota),
            kind.format(needed - used),
            synod_advice::application_show(name),
        ))
    }

    /// Returns the seconds and the bytes that its dumps may take in one backup.
    pub fn dump_limits(&self) -> (u64, u64) {
        (
            self.dump_time_s.unwrap_or(DEFAULT_DUMP_TIME_S),
            self.dump_bytes.unwrap_or(DEFAULT_DUMP_BYTES),
        )
    }

    /// Checks the capabilities and host ports that a team asks for.
    pub fn check_privileges(&self, job: &Job) -> Result<(), String> {
        let ask = |flag: &'static str| {
            let set = synod_advice::application_set(job.application_name()).flag(flag).arg("LIST");
            format!("an administrator can allow it with {set}")
        };
        let added = job.isolation.iter().flat_map(|isolation| &isolation.container.cap_add);
        let beyond_docker = added.filter(|name| !ContainerOptions::is_default_in_docker(name));
        let mut names = beyond_docker.map(|name| name.trim_start_matches("CAP_"));
        if let Some(name) = names.find(|name| !self.capabilities.contains(*name)) {
            return Err(format!(
                "the application may not add the capability {name}; {}",
                ask("--capabilities")
            ));
        }
        let Some(ranges) = &self.host_ports else { return Ok(()) };
        for port in job.extras.ports.iter().filter(|port| {
            port.name != RELAY_PORT || port.number.is_some() || job.isolation.is_none()
        }) {
            let number = port.claimed_number();
            if !ranges.iter().any(|(first, last)| (*first..=*last).contains(&number.unwrap_or(0))) {
                let port =
                    number.map_or("a dynamic port".into(), |number| format!("port {number}"));
                return Err(format!(
                    "the application may not publish {port}; {}",
                    ask("--host-ports")
                ));
            }
        }
        Ok(())
    }

    /// Returns whether checking its quotas takes a snapshot of all jobs.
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

    /// Builds the writes that delete all of an application's releases and jobs, by name. A team sees only
    /// the runs that are newer than a job's record, so this also hides their logs from the name's next owner.
    pub fn forget_jobs(&self, application: &str) -> Result<Vec<(String, JobWrite)>, String> {
        self.check_jobs_readable(application)?;
        if let Some(active) = self.active_jobs_of(application).next() {
            return Err(format!("job {} has not ended: stop it first", active.job.name));
        }
        let releases = forget_releases(self, application)?;
        let own = self
            .jobs
            .iter()
            .filter(|(_, stored)| stored.record.job.application_name() == application);
        let writes = own.map(|(name, stored)| {
            let txn = prune_job(stored);
            (
                name.clone(),
                JobWrite { conditions: txn.conditions, changes: txn.changes, record: None },
            )
        });
        let releases = releases.map(|write| (format!("the releases of {application}"), write));
        Ok(releases.into_iter().chain(writes).collect())
    }

    fn active_jobs_of<'a>(&'a self, application: &'a str) -> impl Iterator<Item = &'a JobRecord> {
        self.jobs.values().map(|stored| &stored.record).filter(move |record| {
            record.job.application_name() == application && !self.has_ended(record)
        })
    }

    fn schedule_of<'a>(&self, run: &'a Job) -> Option<&'a str> {
        let (name, _) = run.name.rsplit_once('.')?;
        let schedule = &self.jobs.get(name)?.record.job;
        let is_alike = (schedule.memory, schedule.cores_milli, schedule.count)
            == (run.memory, run.cores_milli, run.count);
        (schedule.schedule.is_some() && is_alike).then_some(name)
    }

    fn sum_reservations<'a>(&self, records: impl Iterator<Item = &'a JobRecord>) -> Amounts {
        let mut sums = [0_u64; 3];
        let records: BTreeMap<&str, &JobRecord> =
            records.map(|record| (&*record.job.name, record)).collect();
        // While a schedule has a run, the run stands for it.
        let runs = records
            .values()
            .filter(|record| !record.job.is_service && record.job.schedule.is_none());
        let running: BTreeSet<&str> = runs.filter_map(|run| self.schedule_of(&run.job)).collect();
        let is_represented = |record: &JobRecord| {
            running.contains(&*record.job.name)
                && self.jobs.get(&record.job.name).is_some_and(|stored| stored.record == *record)
        };
        for record in records.values().filter(|record| !is_represented(record)) {
            let job = &record.job;
            let tasks = match &job.scaling {
                Some(scaling) => u64::from(scaling.max.max(job.count)),
                None if job.every_node => self.offers.len().max(1) as u64,
                None => job.count.into(),
            };
            // Surplus instances stay until the rollout lets them go. It may add one of its own.
            let placed = self.tasks.range((job.name.clone(), 0)..=(job.name.clone(), u32::MAX));
            let is_placed = |state: &TaskState| {
                matches!(state, TaskState::Granted { .. } | TaskState::Running { .. })
            };
            let placed = placed.filter(|(_, task)| is_placed(&task.record.state)).count() as u64;
            let tasks = tasks.max(placed.saturating_sub(1));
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

    /// Checks that a job would be within its application's quotas.
    pub fn check_planned_quotas(&self, job: &Job) -> Result<(), String> {
        self.check_job_quotas(&JobRecord::from_submission(job, None, 0))
    }

    /// Checks that a job's new record keeps its application within its quotas.
    pub(crate) fn check_job_quotas(&self, record: &JobRecord) -> Result<(), String> {
        let name = record.job.application_name();
        self.check_application_readable(name)?;
        let application = self.application(name);
        if !application.limits_jobs() {
            return Ok(());
        }
        self.check_jobs_readable(name)?;
        let overlaps = |record: &JobRecord| {
            !record.stopped
                && record
                    .job
                    .schedule
                    .as_ref()
                    .is_some_and(|schedule| schedule.overlap == Overlap::Allow)
        };
        if overlaps(record)
            && !self.jobs.get(&record.job.name).is_some_and(|stored| overlaps(&stored.record))
        {
            return Err(format!(
                "application {name} has a quota, so the runs of a schedule must not overlap"
            ));
        }
        // A trial must fit into the quota, but never makes a deployment fail.
        let counted =
            || self.active_jobs_of(name).filter(|other| !is_trial(&self.pending_loads, &other.job));
        let others = counted().filter(|other| other.job.name != record.job.name);
        let used = self.sum_reservations(counted());
        let needed = self.sum_reservations(others.chain([record]));
        needed.iter().try_for_each(|(kind, needed)| {
            application.check_quota(name, *kind, used[kind], *needed)
        })
    }
}
