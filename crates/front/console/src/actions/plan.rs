//! The cluster's plan, as a dialog shows it.

use serde_json::{Value, json};
use synod_jobs_records::releases::{Action, Plan, PlannedStep};

fn describe_step(step: &PlannedStep) -> Value {
    let settings = match step.settings.is_empty() {
        true => step.changes.clone(),
        false => step.settings.iter().map(ToString::to_string).collect(),
    };
    json!({ "job": step.job, "action": step.action.name(), "settings": settings })
}

/// `seen` is the newest release at the time of the plan, or 0.
pub(super) fn describe(plan: &Plan, seen: u64) -> Value {
    let steps = plan.steps.iter().filter(|step| step.action != Action::Unchanged);
    let notices = plan.notices.iter().filter(|notice| !plan.widenings.contains(notice));

    json!({
        "seen": seen,
        "destination": plan.destination,
        "steps": Vec::from_iter(steps.map(describe_step)),
        "deletions": plan.deletions,
        "widenings": plan.widenings,
        "notices": Vec::from_iter(notices),
    })
}
