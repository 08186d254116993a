//! `synod job drain`: empties a node, for example before a shutdown.

use super::logs::watch_views;
use super::{show, with_timeout};
use crate::CliResult;
use crate::client::{ConnectArgs, display_inline};
use clap::Args;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;
use synod_cli_base::note;
use synod_jobs::{Drain, JobClient, JobSnapshot, now_ms};

/// Polling interval for time-based conditions.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of tasks listed by name; the rest are counted.
const TASKS_SHOWN: usize = 5;

/// Arguments of `synod job drain`.
#[derive(Args)]
pub(super) struct DrainArgs {
    /// Node name (see `synod machine list`)
    node: String,
    /// Restart job tasks on other nodes instead of letting them finish
    #[arg(long, conflicts_with = "off")]
    now: bool,
    /// Drain even if the node holds volumes; their instances stop and wait until --off
    #[arg(long, conflicts_with = "off")]
    leave_volumes: bool,
    /// First move the node's volumes, each to its standby, or to the node with the fewest volumes that has
    /// room. This is the default if all of them ask for a standby
    #[arg(long, conflicts_with_all = ["off", "leave_volumes", "detach"])]
    move_volumes: bool,
    /// Stop draining, so that the node accepts tasks again
    #[arg(long)]
    off: bool,
    /// Return immediately instead of waiting for the node to empty
    #[arg(long)]
    detach: bool,
}

/// Drains a node, and waits until it is empty.
pub async fn drain_node(
    connect: &ConnectArgs,
    jobs: &JobClient,
    node: &str,
    drain: Drain,
) -> CliResult {
    with_timeout(connect, jobs.drain(node, Some(drain))).await?;
    let args = DrainArgs {
        node: node.into(),
        move_volumes: false,
        now: false,
        leave_volumes: false,
        off: false,
        detach: false,
    };
    args.wait_drained(connect, jobs).await
}

impl DrainArgs {
    async fn moves_volumes(&self, connect: &ConnectArgs, jobs: &JobClient) -> CliResult<bool> {
        if self.move_volumes || self.off || self.leave_volumes || self.detach {
            return Ok(self.move_volumes);
        }
        let view = with_timeout(connect, jobs.scoped(synod_jobs::Scope::Volumes).view()).await?;
        Ok(view.has_only_standby_volumes(&self.node))
    }

    pub async fn run(self, connect: &ConnectArgs, jobs: &JobClient) -> CliResult {
        if self.moves_volumes(connect, jobs).await? {
            super::volume_move::move_all(connect, jobs, &self.node).await?;
        }
        let drain = (!self.off).then(|| Drain {
            force: self.now,
            leave_volumes: self.leave_volumes,
            ..Drain::default()
        });
        with_timeout(connect, jobs.drain(&self.node, drain)).await?;
        let name = display_inline(self.node.as_bytes());
        if self.off {
            return print_result(
                connect,
                &self.node,
                false,
                &format!("{name} accepts tasks again"),
            );
        }
        if self.detach {
            return print_result(
                connect,
                &self.node,
                true,
                &format!("{name} accepts no new tasks"),
            );
        }
        self.wait_drained(connect, jobs).await?;
        let message = format!(
            "{name} is drained; {} makes it accept tasks again",
            synod_advice::job_drain_off(&self.node)
        );
        print_result(connect, &self.node, true, &message)
    }

    async fn wait_drained(&self, connect: &ConnectArgs, jobs: &JobClient) -> CliResult {
        let mut views =
            watch_views(connect, &jobs.scoped(synod_jobs::Scope::Node(self.node.clone()))).await?;
        let (mut last_reported, mut waits) = (usize::MAX, BTreeSet::new());
        loop {
            let view = views.borrow_and_update().clone();
            if !view.drains.contains_key(&self.node) {
                return Err(format!("the drain of {} was cancelled", self.node));
            }
            let remaining = view.remaining_on(&self.node);
            if remaining.is_empty() {
                return Ok(());
            }
            if std::mem::replace(&mut last_reported, remaining.len()) != remaining.len() {
                note(&format_remaining(&remaining));
            }
            for reason in blocked_services(&view, &self.node) {
                if waits.insert(reason.clone()) {
                    note(&reason);
                }
            }
            tokio::select! {
                _ = views.changed() => {}
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
    }
}

fn print_result(connect: &ConnectArgs, node: &str, drained: bool, message: &str) -> CliResult {
    match connect.is_json() {
        true => println!("{}", json!({ "node": node, "drained": drained })),
        false => println!("{}", synod_cli_base::scoped(message)),
    }
    Ok(())
}

fn format_remaining(remaining: &[String]) -> String {
    let task_names: Vec<String> =
        remaining.iter().take(TASKS_SHOWN).map(|task| display_inline(task.as_bytes())).collect();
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
            view.explain_pending(known).or_else(|| view.explain_blocked_drain(name, now_ms()))
        {
            let reason = show::indent(&reason.to_string(), "  ");
            return Some(format!("service {name} cannot be placed on another node yet\n{reason}"));
        }
        let task = |number| view.task(name, number).filter(|task| !task.health_error.is_empty());
        let unhealthy = (0..view.shown_tasks(&known.record)).find_map(task)?;
        let reason = display_inline(unhealthy.health_error.as_bytes());
        Some(format!("{name} keeps running until its replacement is healthy: {reason}"))
    });
    waiting.collect()
}
