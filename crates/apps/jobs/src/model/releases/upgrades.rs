//! Makes the change of a database's major version a step of a release.
//!
//! An operation converts the data, and switches it together with the image. The step then deploys the
//! rest of the service's spec.
//!
//! **Invariants**
//! - A conversion is stored together with its release, and only for a submitter who may run it.
//! - The leader takes no step and no restore point before all conversions have switched and ended.
//! - A later release takes over a conversion whose result it needs. Any other end of the release
//!   cancels the conversion, unless that has switched.
//! - A rollback converts nothing.

use super::advance::Round;
use super::archive::read_key;
use super::record::{fingerprint, size_of};
use super::room::store;
use super::submit::{Draft, Wanted};
use super::{Content, Intent, Run, RunState, StepState, Target};
use crate::model::state::records::encode;
use crate::model::volumes::operations::{
    ACTIVE, Command, ENDED, Operation, OperationRequest, State,
};
use crate::model::volumes::postgres_upgrade::{
    Upgrade, plan_upgrade, upgrade_before, with_present_major,
};
use crate::{Job, JobError, JobSnapshot, ReadRange};
use std::collections::BTreeMap;
use synod_client::{Change, Condition};
use synod_formats::format_timestamp;

pub use synod_jobs_records::releases::upgrades::*;

/// How long a conversion that runs in a command waits for one, ms.
const UNCLAIMED_MAX_MS: u64 = 600_000;

/// Returns an operation below `prefix`, and the revision of its record.
fn read_operation(
    read: ReadRange<'_>,
    prefix: &str,
    id: &str,
) -> Result<Option<(Operation, i64)>, JobError> {
    let key = format!("{prefix}{id}");
    let entry = read_key(read, &key)?;
    Ok(entry.map(|entry| (Operation::decode(prefix, key.as_bytes(), &entry.value), entry.modified)))
}

fn describe(Upgrade { old, from, to, back, .. }: &Upgrade) -> String {
    let service = &old.name;
    match back {
        Some(former) => format!(
            "{service}: returns to PostgreSQL {to}, and discards all writes since its upgrade, which \
             began at {}. Other volumes keep their present data. The data of {from} is kept as an orphan",
            format_timestamp(former.left_ms)
        ),
        None => format!(
            "{service}: goes from PostgreSQL {from} to {to}, and is down while its data is converted. \
             The old data is kept"
        ),
    }
}

fn describe_failure(upgrade: &UpgradeStep) -> String {
    let service = &upgrade.request.service;
    let fact = match upgrade.has_switched {
        true => {
            format!("{service} has its other major version, but the upgrade has not ended well")
        }
        false => format!(
            "{service} keeps its version and its data, because the upgrade has not succeeded"
        ),
    };

    // The reason may quote the data, so it is not for all who may read the target.
    match (upgrade.runs_in_command, upgrade.unclaimed_since_ms) {
        (true, Some(_)) => format!("{fact}: its command was interrupted, so run that again"),
        (true, None) => format!("{fact}: its command has said why"),
        (false, _) => format!("{fact}: {} says why", synod_advice::backup_operation(upgrade.id())),
    }
}

/// Pretends that a release's conversions have ended.
pub(super) fn convert(view: &mut JobSnapshot, wanted: &Wanted) {
    for (job, upgrade) in wanted.upgrades.iter().filter(|(_, upgrade)| !upgrade.has_switched) {
        let Some(mut record) = view.record(job).cloned() else { continue };

        record.job = upgrade.request.apply_to(&record.job);
        record.rollout.in_progress = false;
        record.rollout.previous = None;
        store(view, record);
    }
}

impl Draft<'_> {
    /// Finds the conversions that a release needs, and adds them to the plan.
    pub(super) fn plan_upgrades(&mut self, wanted: &mut Wanted) -> Result<(), JobError> {
        for service in &wanted.content.services {
            let job = &service.job;
            if !wanted.covered.contains(job) || self.live(job).is_none() {
                continue;
            }

            let running = self.target.open_upgrades().find(|open| open.request.service == *job);
            let inherited = running.filter(|open| open.request.leads_to(&service.spec)).cloned();
            let upgrade = match (inherited, &wanted.major_change) {
                (Some(upgrade), _) => {
                    self.notice(format!("{job}: the change of its major version goes on"));
                    Some(upgrade)
                }
                (None, Some(change)) if wanted.selected.contains(job) => {
                    self.new_upgrade(&service.spec, change, wanted.upgrades.len())?
                }
                (None, _) => None,
            };
            let Some(upgrade) = upgrade else { continue };

            if upgrade.request.undo && !upgrade.has_switched {
                wanted.replaced_volumes.push(upgrade.request.volume.clone());
            }
            self.submission.plan.upgrades.push(job.clone());
            wanted.upgrades.insert(job.clone(), upgrade);
        }
        Ok(())
    }

    fn new_upgrade(
        &mut self,
        spec: &Job,
        change: &MajorChange,
        position: usize,
    ) -> Result<Option<UpgradeStep>, JobError> {
        let view = self.cluster.jobs;
        let job = &spec.name;
        let refuse = |reason: String| JobError::Invalid(format!("{job}: {reason}"));

        let Some(mut request) = upgrade_before(view, spec, change.undo).map_err(refuse)? else {
            return Ok(None);
        };
        let Some(upgrade) = plan_upgrade(&request, view).map_err(refuse)? else { return Ok(None) };

        if !self.is_dry_run && change.clearance.is_none() {
            return Err(JobError::Denied("this database upgrade needs the role root".into()));
        }
        if !self.is_dry_run && !change.confirmed.contains(job) {
            return Err(refuse("the change of its major version was not confirmed".into()));
        }
        self.notice(describe(&upgrade));

        // The queue takes the operations of one transaction in the order of their IDs.
        let seed = format!("{}/{}/{}", self.archive.application, self.id, self.cluster.now_ms);
        request.step =
            format!("{:012x}{position:02x}", synod_base::hash64(&[seed.as_bytes()]) >> 16);
        Ok(Some(UpgradeStep {
            request,
            state: UpgradeState::Open,
            has_switched: false,
            runs_in_command: change.clearance.as_ref().is_some_and(|it| it.runs_in_command),
            unclaimed_since_ms: None,
        }))
    }

    /// Keeps the nodes from copying the volumes that a conversion is about to replace.
    pub(super) fn defer_point(&mut self) {
        let Some(point) = &mut self.target.points.pending else { return };
        if !std::mem::take(&mut point.parts).is_empty() {
            self.notice("only the change of the major version precedes the restore point".into());
        }
    }

    /// Stores the operations of the new conversions, and cancels those that no release waits for any more.
    pub(super) fn queue_upgrades(
        &mut self,
        before: Option<&Target>,
        intent: &Intent,
    ) -> Result<(), JobError> {
        let stored_in = |target: &Target| {
            let open = target.open_upgrades().filter(|upgrade| !upgrade.runs_in_command);
            BTreeMap::from_iter(open.map(|upgrade| (upgrade.id().to_owned(), upgrade.clone())))
        };
        let old = before.map(stored_in).unwrap_or_default();
        let new = stored_in(&self.target);

        // After the switch, the operation only helps the replicas to start.
        for (id, _) in old.iter().filter(|(id, it)| !new.contains_key(*id) && !it.has_switched) {
            if let Some((mut operation, revision)) = read_operation(self.cluster.read, ACTIVE, id)?
                && !operation.is_unreadable()
            {
                operation.status.is_cancelled = true;
                self.put_operation(&operation, revision);
            }
        }

        let Intent::Deploy(deployment) = intent else { return Ok(()) };
        let Some(change) = &deployment.major_change else { return Ok(()) };
        for (id, upgrade) in new.into_iter().filter(|(id, _)| !old.contains_key(id)) {
            let request = OperationRequest {
                id,
                application: Some(self.archive.application.to_owned()),
                command: Command::DatabaseUpgrade(upgrade.request),
                json: change.json,
                evacuation: None,
            };
            let operation = Operation {
                identity: change.clearance.as_ref().and_then(|it| it.identity.clone()),
                ..Operation::new(request, self.authority.user(), false, self.cluster.now_ms)
            };
            self.put_operation(&operation, 0);
        }
        Ok(())
    }

    fn put_operation(&mut self, operation: &Operation, revision: i64) {
        self.txn.conditions.push(Condition::Modified(operation.active_key(), revision));
        self.txn.changes.push(Change::Put(operation.active_key(), encode(operation), 0));
    }

    /// Lets the databases keep their major versions in a rollback to release `goal`. One that would have
    /// nothing else to undo keeps its specs, and is refused for them with the way back.
    pub(super) fn keep_majors(&mut self, content: &mut Content<Job>, goal: u64) {
        let mut adapted = content.clone();
        let mut notices = Vec::new();
        for service in &mut adapted.services {
            if let Some(spec) = with_present_major(self.cluster.jobs, &service.spec) {
                service.spec = spec;
                notices.push(format!(
                    "{}: keeps its present version of PostgreSQL, because a rollback converts no data",
                    service.job
                ));
            }
        }
        if notices.is_empty() {
            return;
        }

        let specs = |content: &Content<Job>| {
            let services = content.services.iter();
            BTreeMap::from_iter(services.map(|it| (fingerprint(&it.spec), size_of(&it.spec))))
        };
        let is_idle = self.latest.as_ref().is_some_and(|latest| {
            self.target.last_success() == Some(latest.number)
                && specs(&latest.content) == specs(&adapted)
                && latest.content.routes == adapted.routes
        });

        // A rollback with data has work even then.
        let has_point = self.target.point_of(goal).is_some_and(|point| {
            adapted.services.iter().any(|service| point.has_major_of(&service.spec))
        });
        if !is_idle || has_point || self.target.pending_return().is_some() {
            *content = adapted;
            self.submission.plan.notices.extend(notices);
        }
    }
}

impl Round<'_> {
    /// Returns whether a release may go on. Fails the release if a conversion has failed.
    pub(super) fn await_upgrades(&mut self, run: &mut Run) -> Result<bool, JobError> {
        for index in 0..run.steps.len() {
            let Some(upgrade) = run.steps[index].upgrade.as_deref_mut() else { continue };
            if upgrade.state == UpgradeState::Open {
                upgrade.state = match upgrade.runs_in_command {
                    true => self.observe_command(upgrade)?,
                    false => self.observe_operation(upgrade.id())?,
                };
            }

            match upgrade.state {
                UpgradeState::Open => return Ok(false),
                UpgradeState::Succeeded if upgrade.has_switched => {}
                UpgradeState::Succeeded | UpgradeState::Failed => {
                    let reason = describe_failure(upgrade);
                    self.fail_upgrade(run, index, reason);
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    fn observe_operation(&self, id: &str) -> Result<UpgradeState, JobError> {
        if read_operation(self.cluster.read, ACTIVE, id)?.is_some() {
            return Ok(UpgradeState::Open);
        }

        Ok(match read_operation(self.cluster.read, ENDED, id)? {
            Some((ended, _)) if ended.status.state == State::Succeeded => UpgradeState::Succeeded,
            _ => UpgradeState::Failed,
        })
    }

    /// The command reports its result itself, so this only notices that there is no command.
    fn observe_command(&mut self, upgrade: &mut UpgradeStep) -> Result<UpgradeState, JobError> {
        let claim = upgrade.claim_key();
        if read_key(self.cluster.read, &claim)?.is_some() {
            upgrade.unclaimed_since_ms = None;
            return Ok(UpgradeState::Open);
        }

        let now_ms = self.cluster.now_ms;
        if now_ms.abs_diff(*upgrade.unclaimed_since_ms.get_or_insert(now_ms)) < UNCLAIMED_MAX_MS {
            return Ok(UpgradeState::Open);
        }
        self.txn.conditions.push(Condition::Modified(claim, 0));
        Ok(UpgradeState::Failed)
    }

    fn fail_upgrade(&mut self, run: &mut Run, index: usize, reason: String) {
        run.undoes_failure &= run.upgrades().any(|upgrade| upgrade.has_switched)
            || run.steps.iter().any(|step| step.state != StepState::Waiting);

        run.steps[index].state = StepState::Failed(reason.into());
        self.log(&run.kind, &run.steps[index]);
        self.txn.events.push(run.enter(self.archive.application, RunState::Failed, ""));
    }
}
