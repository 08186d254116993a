//! The status of a job as JSON, which the command line prints and the job API returns.

use serde_json::{Value, json};
use synod_jobs_placement::{Explanation, Holder, RejectReason, Shortfall};
use synod_jobs_records::{JobRecord, JobSnapshot, Stored, TaskRecord};

/// Returns the reason why tasks wait, as `--output json` prints it.
pub fn explanation_json(explanation: &Explanation) -> Value {
    let shortfall_json = |shortfall: &Shortfall| {
        let resource = shortfall.resource.name();
        let missing = shortfall.missing();
        json!({ "of": resource, "needs": shortfall.needed, "has": shortfall.available, "missing": missing })
    };
    let holder = |holder: &Holder| json!({ "job": holder.job, "task": holder.task, "ends_ms": holder.ends_ms });
    let nearest = explanation.nearest.as_ref().map(|nearest| {
        json!({
            "node": nearest.node,
            "lacks": nearest.shortfalls.iter().map(shortfall_json).collect::<Vec<_>>(),
            "held_by": nearest.holders.iter().map(holder).collect::<Vec<_>>(),
        })
    });
    let reason = |(reason, count): &(RejectReason, usize)| json!({ "nodes": count, "reason": reason.to_string() });
    json!({
        "ever": explanation.fits_empty, "nearest": nearest, "free_ms": explanation.free_ms,
        "pacing": explanation.pacing, "container_errors": explanation.container_errors,
        "nodes": explanation.reasons.iter().map(reason).collect::<Vec<_>>(),
        "licences": explanation.licences.iter().map(shortfall_json).collect::<Vec<_>>(),
        "licences_held_by": explanation.licence_holders.iter().map(holder).collect::<Vec<_>>(),
    })
}

/// Returns a job and its tasks, as `synod job status --output json` prints them.
pub fn status_json(view: &JobSnapshot, stored: &Stored<JobRecord>, now_ms: u64) -> Value {
    let job = &stored.record;
    let counts = view.task_counts(job);
    let [waiting, running, done, failed] = counts;
    let task = |number: u32| {
        let record: Option<&TaskRecord> = view.task(&job.job.name, number);
        json!({ "task": number, "record": record })
    };
    let run = |run: &Stored<JobRecord>| {
        let state = JobSnapshot::status_name(&run.record, view.task_counts(&run.record));
        json!({ "job": run.record.job.name, "state": state })
    };
    let runs: Vec<Value> = view.runs_of(&job.job.name).into_iter().map(run).collect();
    json!({
        "job": job.job, "application": job.job.application_name(),
        "state": JobSnapshot::status_name(job, counts), "submitted_ms": job.submitted_ms,
        "waiting": waiting, "running": running, "done": done, "failed": failed,
        "tasks": (0..view.shown_tasks(job).min(job.job.count)).map(task).collect::<Vec<_>>(),
        "schedule": job.job.schedule.as_ref().map(|_| &job.schedule),
        "runs": job.job.schedule.as_ref().map(|_| runs),
        "why": view.explain_pending_at(stored, now_ms).as_ref().map(explanation_json),
        "release": job.release_of(job.rollout.version),
        "rollout": job.job.is_service.then_some(&job.rollout),
        "open_requests": job.job.scaling.as_ref().and_then(|_| view.in_flight(&job.job.name)),
        "latency": job.job.scaling.as_ref().and_then(|_| view.latency(&job.job.name)),
    })
}
