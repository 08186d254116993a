//! Finds the jobs that prepare data for other services, and what that means for those services' updates.
//!
//! A *migration* runs to completion before its dependents start. A *seeder* is a service that exits
//! with 0, so its dependents start beside it, and may crash until it is done.

use super::progress::has_completed;
use super::submit::{Draft, Wanted};
use super::{Action, FailureAction, ReleaseKind, Service, Step};
use crate::{Caution, Job, JobError};
use std::collections::BTreeSet;

pub use synod_jobs_records::releases::migrations::*;

/// Returns a job and those that it depends on, directly or not.
pub(super) fn upstream<'a>(services: &'a [Service<Job>], job: &'a str) -> BTreeSet<&'a str> {
    let mut found = BTreeSet::from([job]);
    for service in services.iter().rev() {
        if found.contains(&*service.job) {
            found.extend(service.depends_on.iter().map(|dependency| dependency.job.as_str()));
        }
    }
    found
}

impl Draft<'_> {
    /// Returns the migrations and the seeders of a release.
    pub fn migrations<'w>(&self, wanted: &'w Wanted) -> Result<Vec<Migration<'w>>, JobError> {
        if wanted.is_rollback() {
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
                || self.live(job).is_some_and(|live| has_completed(self.cluster.jobs, live));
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
        let Some(live) = self.live(job).filter(|live| is_update && !has_completed(view, live))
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
