//! Decides whether Synod may roll a worse release back by itself, and says why not.

use super::Assessment;
use crate::model::releases::submit::{Draft, Wanted};
use crate::model::releases::{
    Archive, Cluster, Content, FailureAction, ReleaseKind, Service, Target, rollback_warning,
};
use crate::{Fault, Job, JobError};

const MAY_MIGRATE: &str = "it may migrate data, which the earlier code may be unable to read";
const FOLLOWS_FAILURE: &str = "the release before it has not succeeded, and may have migrated data";

pub(super) fn allows_rollback(job: &Job) -> bool {
    job.remedies.contains(&Fault::WorseRelease)
}

fn lacks_remedy(job: &str) -> String {
    format!("it changes {job}, whose `x-synod.remedies` lack `worse_release`")
}

/// Returns the services of `new` that get other instances, each with its earlier spec.
fn changed<'a>(
    old: &'a Content<Job>,
    new: &'a Content<Job>,
) -> impl Iterator<Item = (&'a Service<Job>, Option<&'a Job>)> {
    let pairs = new.services.iter().map(|one| (one, old.service(&one.job).map(|old| &old.spec)));
    pairs.filter(|(service, earlier)| {
        earlier
            .is_none_or(|earlier| !service.spec.to_stored().has_instances_of(&earlier.to_stored()))
    })
}

/// Returns what the content of two releases has against a return to the older. Data comes first,
/// because no setting overrules it.
fn obstacle_between(target: &Target, old: &Content<Job>, new: &Content<Job>) -> Option<String> {
    // The rollback would start a service that the release has removed, whatever became of its data.
    let mut lasting = old.services.iter().filter(|service| service.spec.is_lasting());
    if let Some(removed) = lasting.find(|service| new.service(&service.job).is_none()) {
        return Some(format!("it removes {}", removed.job));
    }

    for (Service { job, spec, .. }, earlier) in changed(old, new) {
        let has_new_code = earlier.is_none_or(|earlier| !spec.has_code_of(earlier));
        let is_declared = target.points.settings.services.get(job) == Some(&true);
        let has_completed = target.outcomes().any(|outcome| outcome.completed.contains(job));

        let risk = if !spec.is_lasting() || has_completed {
            Some(format!("it runs {job}, which may migrate data"))
        } else if !spec.release_command.is_empty() {
            Some(format!("it runs the release command of {job}, which may migrate data"))
        } else if has_new_code && (is_declared || spec.writes_data()) {
            Some(format!("it has new code for {job}, which may migrate data"))
        } else {
            spec.restart_risk().map(|risk| format!("it changes {job}, and {risk}"))
        };
        if risk.is_some() {
            return risk;
        }
    }

    for (Service { job, spec, failure_action, .. }, _) in changed(old, new) {
        if *failure_action == Some(FailureAction::Pause) {
            return Some(format!("it changes {job}, which has `failure_action: pause`"));
        }
        if !allows_rollback(spec) {
            return Some(lacks_remedy(job));
        }
    }
    changed(old, new).next().is_none().then(|| "it changes no service".to_owned())
}

/// Returns a change since a release that its rollback would undo. A rollback keeps the services' sizes.
fn later_change(cluster: Cluster<'_>, released: &Content<Job>) -> Option<String> {
    let mut lasting = released.services.iter().filter(|service| service.spec.is_lasting());
    lasting.find_map(|Service { job, spec, .. }| {
        match cluster.jobs.record(job).filter(|live| !live.stopped) {
            Some(live) if spec.to_stored().has_instances_of(&live.job.to_stored()) => None,
            Some(_) => Some(format!("{job} has been changed since")),
            None => Some(format!("{job} is stopped, and a rollback would start it")),
        }
    })
}

/// Returns why Synod does not roll back the newest release of an application.
pub(super) fn obstacle_to_rollback(
    cluster: Cluster<'_>,
    application: &str,
    assessment: &Assessment,
) -> Result<Option<String>, JobError> {
    let Assessment { release, compared_with, .. } = *assessment;
    let Some(target) = cluster.jobs.targets.get(application).map(|stored| &stored.record) else {
        return Ok(Some("its application was removed".into()));
    };
    if target.release.as_ref().is_some_and(|run| run.returns_to.is_some()) {
        return Ok(Some("it is a rollback".into()));
    }
    if target.earlier.first().is_none_or(|last| last.number != compared_with) {
        return Ok(Some(FOLLOWS_FAILURE.into()));
    }

    let archive = Archive { read: cluster.read, application };
    let old = archive.whole_release(compared_with)?.content;
    let new = archive.whole_release(release)?.content;

    let may_have_migrated = rollback_warning(cluster.jobs, application, compared_with).is_some();
    let is_withdrawn =
        |job: &&String| cluster.jobs.record(job).is_none_or(|live| !allows_rollback(&live.job));
    let withdrawn = changed(&old, &new).map(|(service, _)| &service.job).find(is_withdrawn);

    Ok(obstacle_between(target, &old, &new)
        .or_else(|| may_have_migrated.then(|| MAY_MIGRATE.into()))
        .or_else(|| withdrawn.map(|job| lacks_remedy(job)))
        .or_else(|| later_change(cluster, &new)))
}

impl Draft<'_> {
    /// Tells a file that counts on the remedy `worse_release` if this release will not get it.
    pub fn announce_remedy(&mut self, wanted: &Wanted, is_risky: bool) -> Result<(), JobError> {
        let is_expected = wanted.content.services.iter().any(|one| allows_rollback(&one.spec));
        let is_rollback = matches!(wanted.kind, ReleaseKind::Rollback(_));
        let Some(last) = self.target.last_success().filter(|_| is_expected && !is_rollback) else {
            return Ok(());
        };

        let old = self.archive.whole_release(last)?.content;
        let obstacle = obstacle_between(&self.target, &old, &wanted.content)
            .or_else(|| is_risky.then(|| MAY_MIGRATE.into()))
            .or_else(|| (last + 1 != self.next_number()).then(|| FOLLOWS_FAILURE.into()));

        if let Some(obstacle) = obstacle {
            self.notice(format!(
                "if this release is judged worse, Synod does not roll it back by itself, because {obstacle}"
            ));
        }
        Ok(())
    }
}
