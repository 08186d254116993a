//! `synod volume`: lists and removes the local volumes of services.

use super::logs::watch_views;
use super::with_timeout;
use crate::CliResult;
use crate::client::{ConnectArgs, table};
use clap::{Args, Subcommand};
use serde_json::json;
use std::time::Duration;
use synod_jobs::{JobClient, JobSnapshot, Stored, VolumeKey, VolumeRecord};
use synod_supervisor::line;

/// Arguments of `synod volume`.
#[derive(Args)]
pub struct VolumeArgs {
    #[command(subcommand)]
    command: VolumeCommand,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Subcommand)]
enum VolumeCommand {
    /// List all volumes, with their nodes and the services that use them
    List,
    /// Delete a volume and its data. Refused while a service uses it
    Remove {
        /// Volume to delete: NAME for all instances, or NAME/NUMBER for one instance
        #[arg(value_name = "NAME[/NUMBER]")]
        volume: String,
        /// Abandon a volume whose node is lost, so that its instance starts elsewhere with an empty
        /// one. The files on that machine are not deleted
        #[arg(long)]
        forget: bool,
    },
}

/// Runs `synod volume`.
pub fn run(VolumeArgs { command, connect }: VolumeArgs) -> CliResult {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|e| format!("cannot start a runtime: {e}"))?;
    runtime.block_on(async {
        let jobs = JobClient::new(synod_supervisor::access::connect(&connect.endpoints).await?);
        let jobs = jobs.scoped(synod_jobs::Scope::Volumes);
        let view = with_timeout(&connect, jobs.view()).await?;
        match command {
            VolumeCommand::List => {
                list(&connect, &view);
                Ok(())
            }
            VolumeCommand::Remove { volume, forget } => {
                remove(&connect, &jobs, &view, &volume, forget).await
            }
        }
    })
}

fn label((name, number): &VolumeKey) -> String {
    format!("{name}/{number}")
}

/// Returns a volume's state as one word.
fn state(view: &JobSnapshot, key: &VolumeKey, volume: &VolumeRecord) -> &'static str {
    if volume.removing {
        "removing"
    } else if !view.offers.contains_key(&volume.node) {
        "node-down"
    } else if view.volume_user(key).is_some() {
        "in-use"
    } else {
        "unused"
    }
}

fn list(connect: &ConnectArgs, view: &JobSnapshot) {
    let mut rows = Vec::new();
    for (key, Stored { record, .. }) in &view.volumes {
        let (state, service) = (state(view, key, record), view.volume_user(key));
        if connect.is_json() {
            let volume = json!({
                "volume": key.0, "instance": key.1, "node": record.node, "state": state,
                "service": service, "created_ms": record.created_ms,
            });
            println!("{volume}");
        } else {
            let service = service.unwrap_or_default().to_owned();
            rows.push([label(key), record.node.clone(), state.to_owned(), service]);
        }
    }
    table::print(["VOLUME", "NODE", "STATE", "SERVICE"], &rows);
}

/// Prints where a job's volumes are, as part of its status.
pub(super) fn print_for_job(view: &JobSnapshot, job: &str) {
    for (key, Stored { record, .. }) in &view.volumes {
        if view.volume_user(key) == Some(job) {
            let down_note = match view.offers.contains_key(&record.node) {
                true => "",
                false => ", which is down: the instance is waiting for that node",
            };
            line!("  volume {} on {}{down_note}", label(key), record.node);
        }
    }
}

async fn remove(
    connect: &ConnectArgs,
    jobs: &JobClient,
    view: &JobSnapshot,
    volume: &str,
    forget: bool,
) -> CliResult {
    let matching = view.volumes.iter().filter(|(key, _)| key.0 == volume || label(key) == volume);
    let matching: Vec<(&VolumeKey, &Stored<VolumeRecord>)> = matching.collect();
    if matching.is_empty() {
        return Err(format!("volume {volume:?} not found; see `synod volume list`"));
    }
    // Delete nothing if any of them would be refused.
    matching.iter().try_for_each(|(key, _)| view.check_volume_removal(key, forget))?;
    for (key, stored) in &matching {
        with_timeout(connect, jobs.remove_volume(key, stored.created, forget)).await?;
    }
    let mut views = watch_views(connect, jobs).await?;
    for (key, stored) in matching {
        let is_gone = |view: &JobSnapshot| {
            view.volumes.get(key).is_none_or(|current| current.created != stored.created)
        };
        let removal = views.wait_for(is_gone);
        let timeout = Duration::from_secs(connect.timeout);
        if !tokio::time::timeout(timeout, removal).await.is_ok_and(|removal| removal.is_ok()) {
            return Err(format!(
                "node {:?} has not finished deleting volume {} and keeps retrying; \
                 the volume stays in `synod volume list` until it is deleted",
                stored.record.node,
                label(key)
            ));
        }
        match connect.is_json() {
            true => {
                println!("{}", json!({ "volume": key.0, "instance": key.1, "deleted": !forget }))
            }
            false => line!("{} {}", if forget { "forgot" } else { "deleted" }, label(key)),
        }
    }
    Ok(())
}
