//! The keys of the remedies.
//!
//! | key below `synod/keyring/remedy/` | content |
//! |---|---|
//! | `record/SERVICE/TIME` | a [`Remedy`] |
//! | `switch` | the [`Switch`] |
//! | `turn` | written with each new remedy, so that two leaders cannot both begin one |

use crate::{Outcome, Remedy, Step};
use serde::{Deserialize, Serialize};
use synod_client::{Change, Condition, Entry};
use synod_facts::Schema;
use synod_forecast::Forecast;
use synod_jobs::model::releases::Cluster;
use synod_jobs::model::scheduling::decide::Transaction;
use synod_jobs::model::state::records::encode;
use synod_jobs::{Fault, JobError, JobSnapshot, ReadRange};
use synod_kv_coordination::prefix_range;

const RECORDS: &str = "synod/keyring/remedy/record/";
const SWITCH: &str = "synod/keyring/remedy/switch";
const TURN: &str = "synod/keyring/remedy/turn";
/// The ended remedies that are kept of one service and of the cluster, and their greatest age.
const SERVICE_RECORDS_MAX: usize = 20;
const RECORDS_MAX: usize = 500;
const RETENTION_MS: u64 = 30 * 86_400_000;
const DELETIONS_MAX: usize = 50;

pub const SCHEMAS: &[Schema] = &[Schema::of::<Remedy>(RECORDS), Schema::of::<Switch>(SWITCH)];

/// The cluster-wide switch.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct Switch {
    pub is_paused: bool,
    /// Who has last set it, and when; Unix time, ms.
    pub user: Option<String>,
    pub at_ms: u64,
}

impl Switch {
    pub fn put(&self) -> Change {
        Change::Put(SWITCH.into(), encode(self), 0)
    }
}

fn get(read: ReadRange<'_>, key: &str) -> Result<Option<Entry>, JobError> {
    Ok(read(key.to_owned().into(), format!("{key}\0").into(), 0)?.into_values().next())
}

/// Reads the stored forecasts, including those that have ended.
pub fn read_forecasts(read: ReadRange<'_>) -> Result<Vec<Forecast>, JobError> {
    let Some(entry) = get(read, synod_forecast::KEY)? else { return Ok(Vec::new()) };
    Ok(synod_facts::decode(synod_forecast::KEY.as_bytes(), &entry.value)?)
}

fn key(remedy: &Remedy) -> String {
    format!("{RECORDS}{}/{}", remedy.service, remedy.began_ms)
}

/// All remedies at one revision.
#[derive(Clone, Debug, Default)]
pub struct Ledger {
    pub switch: Switch,
    /// How much of the time is only a jump of the clock, by which no record expires.
    pub clock_jump_ms: u64,
    switch_revision: i64,
    turn_revision: i64,
    /// Oldest first, each with the revision of its last write.
    records: Vec<(Remedy, i64)>,
    /// An unreadable record may be a running or a failed remedy.
    has_unreadable: bool,
}

impl Ledger {
    pub fn read(read: ReadRange<'_>) -> Result<Ledger, JobError> {
        let turn_revision = get(read, TURN)?.map_or(0, |entry| entry.modified);
        let mut ledger = Ledger { turn_revision, ..Ledger::default() };

        if let Some(entry) = get(read, SWITCH)? {
            let paused = || Switch { is_paused: true, ..Switch::default() };
            ledger.switch = synod_facts::if_readable(&entry.value).unwrap_or_else(paused);
            ledger.switch_revision = entry.modified;
        }

        let range = prefix_range(RECORDS.as_bytes());
        let mut entries = Vec::from_iter(read(range.key, range.end, 0)?.into_values());
        entries.sort_by_key(|entry| entry.created);
        for entry in entries {
            match synod_facts::if_readable(&entry.value) {
                Some(remedy) => ledger.records.push((remedy, entry.modified)),
                None => ledger.has_unreadable = true,
            }
        }
        Ok(ledger)
    }

    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Returns the remedies of the services that exist, oldest first. A name's next owner sees none.
    pub fn remedies<'a>(
        &'a self,
        jobs: &'a JobSnapshot,
    ) -> impl DoubleEndedIterator<Item = &'a Remedy> + Clone {
        self.records.iter().map(|(remedy, _)| remedy).filter(|remedy| has_service(jobs, remedy))
    }

    /// Returns the remedies after which Synod has stopped, and nobody has taken over.
    pub fn unhelped<'a>(&'a self, jobs: &'a JobSnapshot) -> impl Iterator<Item = &'a Remedy> {
        self.remedies(jobs).filter(|remedy| is_unhelped(jobs, remedy))
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = &(Remedy, i64)> {
        self.records.iter().filter(|(remedy, _)| remedy.outcome == Outcome::Running)
    }

    pub(crate) fn allows_new(&self) -> bool {
        !self.switch.is_paused && !self.has_unreadable
    }

    /// Returns the transaction that stores a new remedy, unless the switch or the remedies have changed.
    pub(crate) fn insert(&self, remedy: &Remedy) -> Transaction {
        let mut transaction = Ledger::update(remedy, 0);
        transaction.conditions.push(Condition::Modified(SWITCH.into(), self.switch_revision));
        transaction.conditions.push(Condition::Modified(TURN.into(), self.turn_revision));
        transaction.changes.push(Change::Put(TURN.into(), encode(&remedy.began_ms), 0));
        transaction
    }

    pub(crate) fn update(remedy: &Remedy, revision: i64) -> Transaction {
        Transaction {
            events: Vec::new(),
            conditions: vec![Condition::Modified(key(remedy), revision)],
            changes: vec![Change::Put(key(remedy), encode(remedy), 0)],
        }
    }

    /// Deletes the ended remedies that are too old or too many, and those of removed services.
    pub(crate) fn garbage(&self, Cluster { jobs, now_ms, .. }: Cluster<'_>) -> Option<Step> {
        let mut kept: Vec<&str> = Vec::new();
        let mut changes = Vec::new();

        for (remedy, _) in self.records.iter().rev() {
            let siblings = kept.iter().filter(|service| **service == remedy.service).count();
            let is_surplus = kept.len() >= RECORDS_MAX
                || siblings >= SERVICE_RECORDS_MAX
                || now_ms > remedy.began_ms + RETENTION_MS + self.clock_jump_ms
                || !has_service(jobs, remedy);
            let is_needed = remedy.outcome == Outcome::Running
                || is_unhelped(jobs, remedy)
                || jobs.is_frozen(&remedy.service);

            if is_surplus && !is_needed {
                changes.push(Change::Delete(key(remedy)));
            } else {
                kept.push(&remedy.service);
            }
        }

        changes.truncate(DELETIONS_MAX);
        let transaction = Transaction { events: Vec::new(), conditions: Vec::new(), changes };
        (!transaction.changes.is_empty()).then_some(Step {
            remedy: None,
            transaction,
            rollback: None,
        })
    }
}

pub(crate) fn has_service(jobs: &JobSnapshot, remedy: &Remedy) -> bool {
    jobs.jobs.get(&remedy.service).is_some_and(|stored| {
        stored.created == remedy.service_created
            && stored.record.job.application_name() == remedy.application
    })
}

fn is_unhelped(jobs: &JobSnapshot, remedy: &Remedy) -> bool {
    let record = jobs.jobs.get(&remedy.service).map(|stored| &stored.record);

    // A deployment that only withdraws a restart keeps the version. A rollback is recorded for the service
    // that was worse, which need not be the one that allows it.
    let fault = remedy.fault();
    let is_wanted = fault == Fault::WorseRelease
        || record.is_some_and(|record| record.job.remedies.contains(&fault));

    remedy.outcome.needs_help()
        && has_service(jobs, remedy)
        && is_wanted
        && record.is_some_and(|record| !record.stopped && record.rollout.version == remedy.version)
}
