//! Empties a node: chains the moves of its volumes, and waits for its tasks to leave.

use crate::volume_move::{self, HEALTH_TIMEOUT, wait_for_services, wait_until_healthy};
use crate::{Context, OpResult, with_timeout};
use std::collections::BTreeSet;
use std::time::Duration;
use synod_base::printable;
use synod_jobs_client::{JobClient, explain_pending, now_ms};
use synod_jobs_records::api::methods;
use synod_jobs_records::volumes::operations::{
    Command, Evacuation, EvacuationStep, OperationRequest, Purpose, VolumeMove, volume_keys_on,
};
use synod_jobs_records::volumes::replicas::database_with;
use synod_jobs_records::{DEFAULT_APPLICATION, Drain, JobSnapshot, Scope, volume_label};

/// Polling interval for time-based conditions.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of tasks listed by name; the rest are counted.
const TASKS_SHOWN: usize = 5;

pub struct PlannedMove {
    pub request: VolumeMove,
    pub application: Option<String>,
}

/// Returns the next move of an evacuation, as soon as it may begin.
pub async fn next_move(
    context: &Context,
    jobs: &JobClient,
    evacuation: &Evacuation,
) -> OpResult<Option<PlannedMove>> {
    // The resources of all jobs decide where there is room.
    let view = with_timeout(context, jobs.scoped(Scope::All).view()).await?;
    let EvacuationStep::Move { key, to } = evacuation.next_step(&view, now_ms())? else {
        return Ok(None);
    };

    if matches!(evacuation.purpose, Purpose::Replacement { .. })
        && let Some(database) = database_with(&view.jobs, &key.0)
    {
        // A database that lacks two replicas takes no writes.
        let others = database
            .replica_keys()
            .filter(|other| other.1 != key.1 && view.volumes.contains_key(other));
        let others = Vec::from_iter(others);
        wait_until_healthy(context, &jobs.scoped(Scope::Volumes), &others).await?;
    }

    let owner = view.volumes[&key].record.application_name();
    let application = (owner != DEFAULT_APPLICATION).then(|| owner.to_owned());
    let request = VolumeMove {
        volume: volume_label(&key),
        node: to,
        health_timeout_s: HEALTH_TIMEOUT.as_secs(),
        old_data: evacuation.old_data(),
    };

    Ok(Some(PlannedMove { request, application }))
}

/// Carries out a stored move. If it is part of an evacuation, this also submits the next.
pub async fn run_stored_move(
    context: &Context,
    jobs: &JobClient,
    stored: &OperationRequest,
    request: &VolumeMove,
) -> OpResult {
    volume_move::run(context, jobs, request).await?;

    // This move has succeeded in any case. A command that still watches tries the next one itself.
    if let Err(reason) = submit_successor(context, jobs, stored).await {
        context.warn(&format!(
            "the next move may not follow, unless you repeat the command: {reason}"
        ));
    }

    Ok(())
}

async fn submit_successor(
    context: &Context,
    jobs: &JobClient,
    last: &OperationRequest,
) -> OpResult {
    let Some(evacuation) = &last.evacuation else { return Ok(()) };
    let Some(next) = next_move(context, jobs, evacuation).await? else { return Ok(()) };

    let request = OperationRequest {
        id: last.successor_id().ok_or("the operation's ID is invalid")?,
        application: next.application,
        command: Command::VolumeMove(next.request),
        ..last.clone()
    };

    match with_timeout(context, jobs.call::<methods::Operate>(&request)).await? {
        true => Ok(()),
        false => Err("the cluster has not taken it".into()),
    }
}

/// Checks the result of an evacuation that has no move left.
pub async fn conclude(context: &Context, jobs: &JobClient, evacuation: &Evacuation) -> OpResult {
    let view = with_timeout(context, jobs.scoped(Scope::All).view()).await?;

    if let EvacuationStep::Done { staying } = evacuation.next_step(&view, now_ms())? {
        for (key, reason) in staying {
            context.warn(&format!(
                "volume {} stays on {}: {reason}",
                volume_label(&key),
                evacuation.node
            ));
        }
    }

    // An interrupted command may not have seen its last move succeed.
    if let Purpose::Replacement { heir } = &evacuation.purpose {
        wait_for_services(context, &jobs.scoped(Scope::Volumes), &volume_keys_on(&view, heir))
            .await?;
    }

    Ok(())
}

/// Drains a node, and waits until it is empty.
pub async fn drain_node(context: &Context, jobs: &JobClient, node: &str, drain: Drain) -> OpResult {
    with_timeout(context, jobs.drain(node, Some(drain))).await?;
    wait_until_empty(context, jobs, node).await
}

/// Waits until nothing runs on a draining node, and reports what holds that up.
pub async fn wait_until_empty(context: &Context, jobs: &JobClient, node: &str) -> OpResult {
    let jobs = jobs.scoped(Scope::Node(node.to_owned()));
    let mut views = with_timeout(context, jobs.watch()).await?;
    let mut last_reported = usize::MAX;
    let mut waits = BTreeSet::new();

    loop {
        let view = views.borrow_and_update().clone();
        if !view.drains.contains_key(node) {
            return Err(format!("the drain of {node} was cancelled"));
        }

        let remaining = view.remaining_on(node);
        if remaining.is_empty() {
            return Ok(());
        }

        if std::mem::replace(&mut last_reported, remaining.len()) != remaining.len() {
            context.note(&format_remaining(&remaining));
        }
        for reason in blocked_services(&view, node) {
            if waits.insert(reason.clone()) {
                context.note(&reason);
            }
        }

        tokio::select! {
            _ = views.changed() => {}
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }
}

fn format_remaining(remaining: &[String]) -> String {
    let task_names: Vec<String> =
        remaining.iter().take(TASKS_SHOWN).map(|task| printable(task)).collect();
    let omitted = remaining.len() - task_names.len();
    let omitted = if omitted > 0 { format!(" and {omitted} more") } else { String::new() };
    format!("still running: {}{omitted}", task_names.join(", "))
}

/// Explains which services cannot move yet: no capacity elsewhere, or an unhealthy instance.
fn blocked_services(view: &JobSnapshot, node: &str) -> Vec<String> {
    let jobs_on_node: BTreeSet<&String> = view
        .grants
        .keys()
        .filter(|(grant_node, ..)| grant_node == node)
        .map(|(_, job, _)| job)
        .collect();
    let services = jobs_on_node.into_iter().filter_map(|job| view.jobs.get(job));
    let waiting = services.filter(|known| known.record.job.is_service).filter_map(|known| {
        let name = &known.record.job.name;
        if let Some(reason) =
            explain_pending(view, known).or_else(|| view.explain_blocked_drain(name, now_ms()))
        {
            let reason = reason.to_string().trim_end().replace('\n', "\n  ");
            return Some(format!(
                "service {name} cannot be placed on another node yet\n  {reason}"
            ));
        }
        let task = |number| view.task(name, number).filter(|task| !task.health_error.is_empty());
        let unhealthy = (0..view.shown_tasks(&known.record)).find_map(task)?;
        let reason = printable(&unhealthy.health_error);
        Some(format!("{name} keeps running until its replacement is healthy: {reason}"))
    });
    waiting.collect()
}
