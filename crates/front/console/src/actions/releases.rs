//! Rolls back and cancels. The parameter `seen` has the release that the user saw, so that a stale
//! plan does not undo a newer change.

use super::call::{Call, Outcome, Receipt, Refusal};
use serde_json::json;
use synod_jobs_records::JobRecord;
use synod_jobs_records::api::ReleaseStatus;
use synod_jobs_records::releases::{Goal, Intent, ReleaseKind, RunState};

fn parse_goal(text: &str) -> Option<(&str, u64)> {
    let (name, number) = text.rsplit_once(':')?;
    Some((name, number.parse().ok()?))
}

fn outdated(name: &str, label: &str) -> Refusal {
    Refusal::conflict(format!(
        "nothing was changed, because {name} has moved on to {label}: look at that first"
    ))
}

async fn newest(call: &Call, application: &str) -> Result<ReleaseStatus, Refusal> {
    let newest = call.newest_release(application).await?;
    newest.ok_or_else(|| Refusal::conflict(format!("{application} has no releases")))
}

/// Returns the release that has made the same rollback since the user has looked, if any.
async fn repeated_by(call: &Call, application: &str, to: u64) -> Result<Option<u64>, Refusal> {
    let Some(seen) = call.optional::<u64>("seen")?.filter(|_| !call.is_plan) else {
        return Ok(None);
    };

    let release = newest(call, application).await?.release;
    let is_same = seen < release.number && release.kind == ReleaseKind::Rollback(Some(to));
    Ok(is_same.then_some(release.number))
}

/// Returns an application to a release. The name is `APPLICATION:RELEASE`, or `APPLICATION` to undo its
/// last change.
pub(super) async fn roll_back(call: Call) -> Outcome {
    if !call.name.contains(':') {
        return call.submit(&call.name, Intent::Rollback { to: None, widen_access: false }).await;
    }

    let (application, to) = parse_goal(&call.name)
        .ok_or_else(|| Refusal::invalid("expected name=APPLICATION:RELEASE"))?;
    if let Some(number) = repeated_by(&call, application, to).await? {
        let notices = vec![format!(
            "This request changed nothing, because release {number} is the same rollback. The outcome is that release's."
        )];
        return Ok(Receipt { notices, ..Receipt::for_release(application, number) });
    }
    call.submit(application, Intent::Rollback { to: Some(to), widen_access: false }).await
}

pub(super) async fn cancel(call: Call) -> Outcome {
    let seen = call.optional::<u64>("seen")?;
    let outcome = newest(&call, &call.name).await?.outcome;
    let number = outcome.number;
    match outcome.state {
        _ if seen.is_some_and(|seen| seen != number) => {
            Err(outdated(&call.name, &format!("release {number}")))
        }
        RunState::Running => call.submit(&call.name, Intent::Cancel).await,
        RunState::Cancelled => Ok(Receipt::default()),
        _ => Err(format!("release {number} has no steps left to cancel").into()),
    }
}

/// Returns one service to the parameter `release` or `version`, or to its previous state.
pub(super) async fn revert(call: Call) -> Outcome {
    let record = call.record(&call.name).await?;
    let to = match (call.optional::<u64>("release")?, call.optional::<u64>("version")?) {
        (Some(_), Some(_)) => return Err(Refusal::invalid("expected `release` or `version`")),
        (Some(number), None) => Some(Goal::Release(number)),
        (None, version) => version.or(record.rollout.previous_version()).map(Goal::Version),
    };

    let intent = Intent::RollbackService { job: call.name.clone(), to, widen_access: false };
    call.submit(&record.job.released_as(), intent).await
}

/// Returns whether a service has the settings of one of its versions.
fn runs_version(record: &JobRecord, version: u64) -> bool {
    record.versions().iter().any(|(number, spec, _)| {
        *number == version && record.changed_fields(&spec.with_size_of(&record.job)).is_empty()
    })
}

/// Returns services to earlier versions, each in a release of its own. The name is `JOB:VERSION,…`, and
/// `seen` has the services' versions.
pub(super) async fn roll_back_services(call: Call) -> Outcome {
    let mut seen = call.query.get("seen").map(|text| text.split(','));
    let mut steps = Vec::new();
    for goal in call.name.split(',') {
        let (job, to) = parse_goal(goal)
            .ok_or_else(|| Refusal::invalid("expected name=JOB:VERSION, or several with commas"))?;
        let record = call.record(job).await?;
        let version = record.rollout.version;
        let is_done = runs_version(&record, to);
        let is_seen =
            seen.as_mut().is_none_or(|seen| seen.next() == Some(version.to_string().as_str()));
        if !is_seen && !is_done {
            return Err(outdated(job, &record.version_label(version)));
        }
        steps.push((job, to, is_done.then_some(version)));
    }
    let jobs = call.jobs.as_one_batch();
    let mut done = String::new();
    let mut goals = Vec::new();
    for (job, to, reached) in steps {
        let version = match reached {
            Some(version) => version,
            None => jobs.revert(job, Some(to)).await.map_err(|e| format!("{done}{job}: {e}"))?,
        };
        done += &format!("{job} was rolled back; ");
        goals.push(format!("{job}:{version}"));
    }
    Ok(Receipt::following(json!({ "jobs": goals.join(",") })))
}
