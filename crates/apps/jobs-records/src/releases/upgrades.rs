//! The step of a release that gives a database's data another major version.
//!
//! **Invariants**
//! - One transaction switches the data, credits the service's new version to the release, and records
//!   that in the step. It is conditional on the target, so a release that has ended switches nothing.
//! - The databases of one release switch in the order of their steps.

use super::record::{Baseline, put_target};
use super::{Run, RunState, Step, Target};
use crate::state::keys;
use crate::volumes::operations::CLAIMS;
use crate::volumes::postgres_major::DatabaseUpgrade;
use crate::{JobRecord, JobSnapshot, JobWrite};
use serde::{Deserialize, Serialize};

/// A deployment's permission to change the major versions of its databases.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
#[serde(default, deny_unknown_fields)]
pub struct MajorChange {
    /// Whether to return to the data from before the last upgrade.
    pub undo: bool,
    /// The jobs that may change, from [`super::Plan::upgrades`] of a dry run. An undo must not discard
    /// writes that its user was not asked about.
    pub confirmed: Vec<String>,
    /// Whether the operations print JSON.
    pub json: bool,
    /// It comes from the node that has checked the submitter's rights, and never from a client.
    #[serde(skip)]
    pub clearance: Option<Clearance>,
}

/// A node's finding that a submitter may upgrade databases.
#[derive(Clone, Debug, Default)]
pub struct Clearance {
    /// [`crate::volumes::operations::Operation::identity`].
    pub identity: Option<String>,
    /// Whether the members cannot run operations.
    pub runs_in_command: bool,
}

/// The conversion that precedes a step's write, and all other steps of its release.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct UpgradeStep {
    pub request: DatabaseUpgrade,
    pub state: UpgradeState,
    pub has_switched: bool,
    /// Whether the work belongs to the command that has its claim, instead of a stored operation.
    pub runs_in_command: bool,
    /// The time since which no command has had that claim. Unix time, ms.
    pub unclaimed_since_ms: Option<u64>,
}

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum UpgradeState {
    Open,
    Succeeded,
    Failed,
}

impl UpgradeStep {
    pub fn id(&self) -> &str {
        &self.request.step
    }

    pub fn claim_key(&self) -> String {
        format!("{CLAIMS}{}", self.id())
    }
}

impl Run {
    pub fn upgrades(&self) -> impl Iterator<Item = &UpgradeStep> {
        self.steps.iter().filter_map(|step| step.upgrade.as_deref())
    }

    /// Returns the conversions that it still waits for.
    pub fn open_upgrades(&self) -> impl Iterator<Item = &UpgradeStep> {
        let is_running = self.state == RunState::Running;
        self.upgrades().filter(move |upgrade| is_running && upgrade.state == UpgradeState::Open)
    }
}

impl Target {
    /// Returns the conversions that the newest release still waits for.
    pub fn open_upgrades(&self) -> impl Iterator<Item = &UpgradeStep> {
        self.release.iter().flat_map(Run::open_upgrades)
    }
}

/// Returns the release whose next switch is that of the step with this ID.
pub fn awaiting_run<'a>(
    view: &'a JobSnapshot,
    application: &str,
    id: &str,
) -> Result<&'a Run, String> {
    let is_awaiting = |run: &&Run| {
        let next = run.upgrades().find(|upgrade| !upgrade.has_switched);
        next.is_some_and(|next| next.id() == id)
            && run.open_upgrades().any(|upgrade| upgrade.id() == id)
    };

    let run = view.targets.get(application).and_then(|stored| stored.record.release.as_ref());
    run.filter(is_awaiting).ok_or_else(|| "its release has ended meanwhile".into())
}

impl JobWrite {
    /// Adds a change of the open step with this ID, if there is one.
    fn edit_upgrade(
        &mut self,
        view: &JobSnapshot,
        application: &str,
        id: &str,
        edit: impl FnOnce(&mut Step),
    ) {
        let Some(stored) = view.targets.get(application) else { return };
        if stored.record.open_upgrades().all(|upgrade| upgrade.id() != id) {
            return;
        }

        let mut target = stored.record.clone();
        let mut steps = target.release.iter_mut().flat_map(|run| &mut run.steps);
        if let Some(step) = steps.find(|step| step.upgrade.as_ref().is_some_and(|it| it.id() == id))
        {
            edit(step);
        }

        self.require(keys::target(application), Some(stored));
        self.changes.push(put_target(application, &target));
    }

    /// Makes a switch that stores `record` the progress of the step with this ID.
    pub fn record_switch(
        &mut self,
        view: &JobSnapshot,
        record: JobRecord,
        id: &str,
        now_ms: u64,
    ) -> Result<(), String> {
        let application = record.job.application_name().to_owned();
        let run = awaiting_run(view, &application, id)?;
        let live = view.record(&record.job.name);
        let switched = Baseline::of(&record);

        self.record = Some(record);
        self.sign(run.user.clone(), run.id, now_ms);
        self.credit(run.number(), live);

        self.edit_upgrade(view, &application, id, |step| {
            // The rest of the step must not take the switch for somebody else's deployment.
            let size = step.baseline.as_ref().map_or(switched.size, |found| found.size);
            step.baseline = Some(Baseline { size, ..switched });
            step.upgrade.iter_mut().for_each(|upgrade| upgrade.has_switched = true);
        });
        Ok(())
    }

    /// Returns the write with which a command reports the end of a conversion. It is empty if no
    /// release waits for that.
    pub fn end_upgrade(
        view: &JobSnapshot,
        application: &str,
        id: &str,
        state: UpgradeState,
    ) -> JobWrite {
        let mut write = JobWrite::default();
        write.edit_upgrade(view, application, id, |step| {
            if let Some(upgrade) = &mut step.upgrade {
                upgrade.state = state;
                upgrade.unclaimed_since_ms = None;
            }
        });
        write
    }
}
