//! Finds the jobs that prepare data for other services, and what that means for those services' updates.
//!
//! A *migration* runs to completion before its dependents start. A *seeder* is a service that exits
//! with 0, so its dependents start beside it, and may crash until it is done.

use super::record::FailurePolicy;
use super::submit::{Draft, Wanted};
use super::{Action, FailureAction, ReleaseKind, Service, Step};
use crate::model::services::rollout::HEALTHY_DEADLINE_MS;
use crate::{Caution, Job, JobError, JobRecord, JobSnapshot, TaskRecord, TaskState};
use std::collections::BTreeSet;

/// The exits of an instance after a seeder's end that show a fault of its own. The first run may have
/// begun too early.
const LATER_EXITS_MAX: usize = 2;

/// A migration or a seeder.
pub(super) struct Migration<'a> {
    pub spec: &'a Job,
    /// Whether it is known to end. Until its first exit, a seeder looks like any service without ports.
    is_certain: bool,
    /// Whether it differs from that of the last release that has succeeded.
    is_changed: bool,
    /// Itself and the jobs that it depends on, none of which can be waiting for it.
    upstream: BTreeSet<&'a str>,
}

/// Returns a job and those that it depends on, directly or not.
fn upstream<'a>(services: &'a [Service<Job>], job: &'a str) -> BTreeSet<&'a str> {
    let mut found = BTreeSet::from([job]);
    for service in services.iter().rev() {
        if found.contains(&*service.job) {
            found.extend(service.depends_on.iter().map(|dependency| dependency.job.as_str()));
        }
    }
    found
}

impl FailurePolicy {
    pub fn of(
        service: &Service<Job>,
        live: Option<&JobRecord>,
        migrations: &[Migration<'_>],
    ) -> FailurePolicy {
        let spec = &service.spec;
        let mut policy =
            FailurePolicy { action: service.failure_action, ..FailurePolicy::default() };
        let fallback =
            live.map(|live| live.rollout.previous.as_ref().map_or(&live.job, |old| &old.job));

        for migration in migrations {
            let name = &migration.spec.name;
            let is_declared = service.depends_on.iter().any(|dependency| dependency.job == *name);
            let shares_image = migration.is_certain && migration.spec.image == spec.image;
            if !(is_declared || shares_image) || migration.upstream.contains(&*service.job) {
                continue;
            }

            let is_concurrent = migration.spec.is_service || !is_declared;
            if is_concurrent {
                policy.awaits.insert(name.clone(), is_declared && migration.is_certain);
            }

            policy.follows_migration |= migration.is_changed
                && fallback.is_some_and(|old| match migration.spec.is_service {
                    true => !spec.has_program_of(old),
                    // After a start-first update has failed, the old instances still run.
                    false => !spec.has_code_of(old) && spec.stop_first,
                });
        }
        policy
    }
}

impl Draft<'_> {
    /// Returns the migrations and the seeders of a release.
    pub fn migrations<'w>(&self, wanted: &'w Wanted) -> Result<Vec<Migration<'w>>, JobError> {
        if matches!(wanted.kind, ReleaseKind::Rollback(_)) {
            return Ok(Vec::new());
        }

        let services = &wanted.content.services;
        // A release that has failed since may have run a migration already.
        let settled = self.settled_content()?;
        let completed =
            BTreeSet::from_iter(self.target.outcomes().flat_map(|outcome| outcome.completed));

        let mut migrations = Vec::new();
        for Service { job, spec, .. } in services {
            let may_exit = spec.is_service && spec.restart_limit.is_some();
            let has_exited = completed.contains(job)
                || self.live(job).is_some_and(|live| self.cluster.jobs.has_completed(live));
            let is_certain = !spec.is_lasting() || may_exit && has_exited;
            let earlier = settled.service(job);
            let is_possible = may_exit && earlier.is_none() && spec.extras.ports.is_empty();
            if !is_certain && !is_possible {
                continue;
            }

            let earlier = earlier.map(|service| self.archive.spec(&service.spec)).transpose()?;
            let is_changed = earlier.is_none_or(|old| match spec.is_service {
                true => !spec.has_program_of(&old),
                false => !spec.has_code_of(&old),
            });
            let upstream = upstream(services, job);
            migrations.push(Migration { spec, is_certain, is_changed, upstream });
        }
        Ok(migrations)
    }

    /// Says what the failure of an update will do, unless that is a rollback that risks no data.
    pub fn announce_policy(&mut self, step: &Step, spec: &Job, wanted: &Wanted) {
        let view = self.cluster.jobs;
        let job = &step.job;
        let is_update = step.action == Action::Update && spec.is_service;
        let Some(live) = self.live(job).filter(|live| is_update && !view.has_completed(live))
        else {
            return;
        };
        let next = live.with_update(spec, false, self.cluster.now_ms).rollout;
        if next.version == live.rollout.version {
            return;
        }

        if view.migrating_instance(live).is_some() {
            self.notice(format!("{job}: this interrupts a start that may be migrating its data"));
        }
        if next.previous.is_none() || matches!(wanted.kind, ReleaseKind::Rollback(_)) {
            return;
        }

        let outcome = match (step.policy.action, step.policy.caution(next.caution)) {
            (Some(FailureAction::Pause), _) => "is not rolled back, as `failure_action` asks",
            (Some(FailureAction::Rollback), _)
                if next.caution.is_some() || step.policy.follows_migration =>
            {
                "is rolled back even during a migration, as `failure_action` asks"
            }
            (_, Some(Caution::Keep)) if wanted.undoes_failure => {
                "is rolled back without its data, as `x-synod.failure_action` asks"
            }
            (_, Some(Caution::Keep)) => {
                "is not rolled back, because its data may be migrated by then"
            }
            _ => return,
        };
        self.notice(format!("{job}: if the new version fails, it {outcome}"));
    }
}

impl JobSnapshot {
    /// Returns the job whose work may explain why a step's service is not healthy yet.
    pub fn awaited_seeder<'s>(&self, step: &'s Step, now_ms: u64) -> Option<&'s str> {
        let job = &self.record(&step.job)?.job;
        let is_recent = |at_ms: u64| now_ms.abs_diff(at_ms) < HEALTHY_DEADLINE_MS;
        let has_crashed_since = |at_ms: u64| {
            let exits =
                |task: &TaskRecord| task.attempts.iter().filter(|run| run.at_ms > at_ms).count();
            let mut tasks = (0..=job.count).filter_map(|number| self.task(&job.name, number));
            tasks.any(|task| exits(task) >= LATER_EXITS_MAX)
        };

        let is_awaited = |seeder: &JobRecord, is_unlimited: bool| match self
            .task(&seeder.job.name, 0)
            .map(|task| &task.state)
        {
            Some(TaskState::Ended { end, at_ms, .. }) => {
                end.is_success() && is_recent(*at_ms) && !has_crashed_since(*at_ms)
            }
            Some(TaskState::Running { .. }) => is_unlimited || is_recent(seeder.submitted_ms),
            _ => is_recent(seeder.submitted_ms) && self.failure(seeder, now_ms).is_none(),
        };
        step.policy.awaits.iter().find_map(|(name, is_unlimited)| {
            let seeder = self.record(name).filter(|seeder| !seeder.stopped)?;
            is_awaited(seeder, *is_unlimited).then_some(name.as_str())
        })
    }
}
