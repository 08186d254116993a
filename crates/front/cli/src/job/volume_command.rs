//! `synod volume`: lists, moves, removes and reattaches the local volumes of services.

use super::logs::watch_views;
use super::{volume_standby, with_timeout};
use crate::CliResult;
use crate::client::{ConnectArgs, format_timestamp, table};
use clap::Subcommand;
use serde_json::json;
use std::time::Duration;
use synod_cli_base::input::Confirmation;
use synod_cli_base::{line, note, printable};
use synod_formats::format_bytes;
use synod_jobs_client::JobClient;
use synod_jobs_records::JobChange;
use synod_jobs_records::api::Subjects;
use synod_jobs_records::volumes::orphans::orphaned_volumes;
use synod_jobs_records::volumes::placement::{check_one_node, check_volume_removal};
use synod_jobs_records::volumes::replicas::database_with;
use synod_jobs_records::volumes::trial::is_trial_volume;
use synod_jobs_records::{
    Job, JobSnapshot, Stored, VolumeId, VolumeKey, VolumeRecord, volume_label as label,
};
use synod_jobs_rules::standby::status::standby_statuses;
use synod_jobs_rules::volumes::load::{VolumeCondition, volume_condition};
use synod_jobs_rules::volumes::orphans::{check_orphan_removal, describe_namesake_orphans};
use synod_jobs_rules::volumes::status::{volume_bytes, volume_limits};
use synod_operations::volume_move::delete_replaced;
use synod_operations::volume_transfer::Reseeder;

/// The commands of `synod volume` that need nothing but the cluster.
#[derive(Subcommand)]
pub enum VolumeCommand {
    /// List all volumes, with their nodes, sizes, services and standbys, and the orphans
    List,
    /// Move a volume to another node, with the volumes and services that are tied to it. The services
    /// stop only for the last changes
    Move {
        /// Volume to move: NAME, or NAME/NUMBER if its service has several instances
        #[arg(value_name = "NAME[/NUMBER]")]
        volume: String,
        /// Node to move it to
        node: String,
        /// How long the services may take to be healthy again. The old data is deleted only if they are
        #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = super::spec_args::parse_seconds)]
        health_timeout: u64,
    },
    /// Delete a volume and its data. Refused while a service uses it
    Remove {
        /// Volume to delete: NAME for all instances, or NAME/NUMBER for one instance
        #[arg(value_name = "NAME[/NUMBER]")]
        volume: String,
        /// Abandon a volume whose node or directory is lost, so that its instance starts with an
        /// empty one. No files are deleted
        #[arg(long)]
        forget: bool,
        /// Keep the volume, and delete only its orphans with these creation times, as listed
        #[arg(long, value_name = "MS,...", value_delimiter = ',', conflicts_with = "forget")]
        orphan: Vec<u64>,
        /// Do not ask at a terminal before deleting the volume's data
        #[arg(short, long)]
        yes: bool,
    },
    /// Delete the orphans that restores, rollbacks with data and moves have left. Lists them first
    Prune(super::volume_prune::PruneArgs),
    /// Reattach orphans: the volume directories on a node that was renamed, or whose volumes were
    /// abandoned while it was down. Deletes nothing
    Adopt {
        /// Node that has the orphans
        node: String,
        /// Volume to reattach [default: those that their services are waiting for]
        #[arg(value_name = "NAME[/NUMBER]")]
        volume: Option<String>,
        /// The orphan's creation time, as listed. Needed if several orphans have that name, or if
        /// the orphan is newer than the volume
        #[arg(long, value_name = "MS", requires = "volume")]
        created: Option<u64>,
        /// Switch the service to the orphan even if the volume has other data now. That data
        /// becomes an orphan
        #[arg(long, requires = "volume")]
        replace: bool,
        /// For a replicated database: make the orphan the primary, and let all other replicas copy it.
        /// Their data becomes orphans
        #[arg(long, requires_all = ["replace", "created"])]
        as_primary: bool,
    },
    /// Let clients reach a volume as it is, although the load of its dump has not succeeded
    CancelLoad {
        /// Volume: NAME for all instances, or NAME/NUMBER for one instance
        #[arg(value_name = "NAME[/NUMBER]")]
        volume: String,
    },
}

/// Runs `synod volume`.
pub fn run(command: VolumeCommand, connect: ConnectArgs) -> CliResult {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|e| format!("cannot start a runtime: {e}"))?;
    runtime.block_on(async {
        let jobs = JobClient::new(synod_cli_base::access::connect(&connect.endpoints).await?);
        let jobs = jobs.scoped(synod_jobs_records::Scope::Volumes);
        let view = with_timeout(&connect, jobs.view()).await?;
        match command {
            VolumeCommand::List => {
                list(&connect, &view);
                Ok(())
            }
            VolumeCommand::Move { volume, node, health_timeout } => {
                synod_cli_operations::moves::move_volume(
                    &connect.reachable_first().await,
                    &jobs,
                    &volume,
                    &node,
                    Duration::from_secs(health_timeout),
                )
                .await
            }
            VolumeCommand::Remove { volume, orphan, .. } if !orphan.is_empty() => {
                let connect = connect.reachable_first().await;
                let name = volume.split('/').next().map(str::to_owned);
                confirm_volumes(&connect, &jobs, Vec::from_iter(name)).await?;

                for created_ms in orphan {
                    let view = with_timeout(&connect, jobs.view()).await?;
                    remove_orphan(&connect, &jobs, &view, &volume, created_ms).await?;
                }
                Ok(())
            }
            VolumeCommand::Remove { volume, forget, yes, .. } => {
                let asks = !forget && Confirmation::of(yes) == Confirmation::Ask;
                remove(&connect, &jobs, &view, &volume, forget, asks).await
            }
            VolumeCommand::Prune(args) => {
                args.run(&connect.reachable_first().await, &jobs, &view).await
            }
            VolumeCommand::Adopt { node, volume, created, replace, as_primary } => {
                let orphans = select_orphans(&view, &node, volume.as_deref(), created)?;
                match as_primary {
                    true => adopt_as_primary(&connect, &jobs, &node, &orphans).await,
                    false => adopt(&connect, &jobs, &node, &orphans, replace).await,
                }
            }
            VolumeCommand::CancelLoad { volume } => {
                cancel_load(&connect, &jobs, &view, &volume).await
            }
        }
    })
}

/// Returns whether a volume is the one that the user wrote as `NAME` or `NAME/NUMBER`.
pub(super) fn is_named(key: &VolumeKey, volume: &str) -> bool {
    key.0 == volume || label(key) == volume
}

/// Asks before a change of protected volumes that does not pass the job API.
pub(super) async fn confirm_volumes(
    connect: &ConnectArgs,
    jobs: &JobClient,
    volumes: Vec<String>,
) -> CliResult {
    with_timeout(connect, jobs.confirm(&Subjects { volumes, ..Subjects::default() })).await
}

/// Returns a volume's state as one word.
fn state(view: &JobSnapshot, key: &VolumeKey, volume: &VolumeRecord) -> &'static str {
    if volume.removing {
        "removing"
    } else if !view.offers.contains_key(&volume.node) {
        "node-down"
    } else if view.volume_holds.contains_key(key) {
        "moving"
    } else if view.pending_loads.contains_key(key) {
        "unloaded"
    } else if !view.volume_users(key).is_empty() {
        "in-use"
    } else {
        "unused"
    }
}

fn list(connect: &ConnectArgs, view: &JobSnapshot) {
    let mut rows = Vec::new();
    let limits = volume_limits(&view.jobs);
    let standbys = standby_statuses(view, synod_jobs_client::now_ms());
    let mut add = |key: &VolumeKey, node: &str, state: &str, users: &[&str], created_ms| {
        let standby = standbys.get(key).filter(|_| state != "orphan");
        let (bytes, limit) = match state {
            "orphan" => (None, None),
            _ => (
                volume_bytes(&view.offers, &view.volumes, key),
                limits.get(key.0.as_str()).copied(),
            ),
        };
        if connect.is_json() {
            let current = view.volumes.get(key).filter(|_| state != "orphan");
            let volume = json!({
                "volume": key.0, "instance": key.1, "node": node, "state": state,
                "service": users.first(), "services": users, "created_ms": created_ms,
                "bytes": bytes, "limit_bytes": limit, "standby": standby,
                "last_failover": current.and_then(|stored| stored.record.last_failover.as_ref()),
            });
            println!("{volume}");
        } else {
            let service = match state {
                "orphan" => format!("(created {created_ms}, at {})", format_timestamp(created_ms)),
                _ => users.join(", "),
            };
            let limit = limit.map(|limit| format!(" of {}", format_bytes(limit)));
            let size = bytes.map_or("-".into(), format_bytes) + &limit.unwrap_or_default();
            let standby = standby.map_or("-".into(), volume_standby::cell);
            rows.push([label(key), node.to_owned(), state.to_owned(), service, size, standby]);
        }
    };
    for (key, Stored { record, .. }) in &view.volumes {
        add(
            key,
            &record.node,
            state(view, key, record),
            &view.volume_users(key),
            record.created_ms,
        );
    }
    for key in view.pending_loads.keys().filter(|key| !view.volumes.contains_key(*key)) {
        add(key, "", "unloaded", &view.volume_users(key), 0);
    }
    for (node, orphan) in orphaned_volumes(view) {
        add(&orphan.key(), node, "orphan", &[], orphan.created_ms);
    }
    if standbys.is_empty() {
        let rows = rows.into_iter().map(|[row @ .., _]: [String; 6]| row);
        table::print(["VOLUME", "NODE", "STATE", "SERVICE", "SIZE"], rows);
    } else if !connect.is_json() {
        table::print(["VOLUME", "NODE", "STATE", "SERVICE", "SIZE", "STANDBY"], &rows);
        volume_standby::note_delays(&standbys);
    }
    if !connect.is_json() && orphaned_volumes(view).next().is_some() {
        note(
            "an orphan is data that a volume had before a restore, an import or a move, or the copy of one that was interrupted. `synod volume adopt NODE \
             VOLUME --created CREATED --replace` goes back to it, and `synod volume prune` deletes those that were replaced",
        );
    }
}

/// Prints where a job's volumes are, as part of its status.
pub(super) fn print_for_job(view: &JobSnapshot, job: &str) {
    for (key, Stored { record, .. }) in &view.volumes {
        if view.volume_users(key).contains(&job) {
            let remark = match volume_condition(view, job, key) {
                VolumeCondition::NodeDown(_) => {
                    ", which is down: the instance is waiting for that node".into()
                }
                VolumeCondition::Stranded(node) => {
                    format!(
                        ", but its data is on {node}: {} reattaches it",
                        synod_advice::volume_adopt_all(&node)
                    )
                }
                _ if is_trial_volume(&view.pending_loads, key) => ", which is temporary".into(),
                VolumeCondition::Unloaded | VolumeCondition::Doubtful => {
                    ", which waits for `synod backup recover` to load it".into()
                }
                _ => String::new(),
            };
            line!("  volume {} on {}{remark}", label(key), record.node);
        }
    }
    if let Some(Err(reason)) =
        view.jobs.get(job).map(|s| check_one_node(&view.volumes, &s.record.job))
    {
        line!("  {reason}");
    }
}

/// Warns if a job is about to start with an empty volume, although an orphan may have its data.
pub(super) fn warn_about_orphans(view: &JobSnapshot, job: &Job) {
    for orphan in describe_namesake_orphans(view, job) {
        note(&printable(&format!("warning: {orphan}")));
    }
}

fn select_orphans(
    view: &JobSnapshot,
    node: &str,
    volume: Option<&str>,
    created_ms: Option<u64>,
) -> CliResult<Vec<VolumeId>> {
    let is_selected = |orphan: &VolumeId| {
        let key = orphan.key();
        match volume {
            Some(volume) => {
                is_named(&key, volume) && created_ms.is_none_or(|ms| ms == orphan.created_ms)
            }
            None => view.volumes.get(&key).is_some_and(|stored| orphan.is(&key, &stored.record)),
        }
    };
    let on_node = orphaned_volumes(view).filter(|(holder, _)| *holder == node);
    let mut orphans: Vec<VolumeId> =
        on_node.map(|(_, id)| id.clone()).filter(is_selected).collect();
    orphans.sort();
    if let Some([first, _]) = orphans.windows(2).find(|pair| pair[0].key() == pair[1].key()) {
        return Err(format!(
            "{node} has several orphans named {}: choose one with --created, from `synod volume list`",
            label(&first.key())
        ));
    }
    // Otherwise a repeated command would switch back to the data that the first one displaced.
    let is_newer = |orphan: &&VolumeId| {
        view.volumes.get(&orphan.key()).is_some_and(|v| v.record.created_ms < orphan.created_ms)
    };
    if let Some(orphan) = orphans.iter().find(is_newer).filter(|_| created_ms.is_none()) {
        return Err(format!(
            "the orphan {} was created after the volume that is in use: to switch to it, add \
             `--created {}`",
            label(&orphan.key()),
            orphan.created_ms
        ));
    }
    if orphans.is_empty() {
        let wanted =
            volume.map_or("that a service is waiting for".into(), |name| format!("named {name:?}"));
        return Err(format!("node {node:?} has no orphan {wanted}; see `synod volume list`"));
    }
    Ok(orphans)
}

async fn adopt(
    connect: &ConnectArgs,
    jobs: &JobClient,
    node: &str,
    orphans: &[VolumeId],
    replace: bool,
) -> CliResult {
    for orphan in orphans {
        let change = JobChange::AdoptVolume { node: node.into(), volume: orphan.clone(), replace };
        with_timeout(connect, jobs.change(change)).await?;
        print_adopted(connect, node, orphan);
    }
    Ok(())
}

async fn adopt_as_primary(
    connect: &ConnectArgs,
    jobs: &JobClient,
    node: &str,
    orphans: &[VolumeId],
) -> CliResult {
    let [orphan] = orphans else { return Err("several orphans match: name one instance".into()) };
    confirm_volumes(connect, jobs, vec![orphan.name.clone()]).await?;

    let jobs = &JobClient::new(jobs.client());
    let view = with_timeout(connect, jobs.view()).await?;
    let job = database_with(&view.jobs, &orphan.name).ok_or_else(|| {
        format!("volume {} belongs to no replicated database: leave out --as-primary", orphan.name)
    })?;
    let context = &crate::host::context(connect);
    let reseeder = Reseeder { context, jobs, job, seed: orphan.instance };
    reseeder.adopt(&view, node, orphan.created_ms).await?;
    print_adopted(connect, node, orphan);
    Ok(())
}

fn print_adopted(connect: &ConnectArgs, node: &str, orphan: &VolumeId) {
    match connect.is_json() {
        true => println!(
            "{}",
            json!({ "volume": orphan.name, "instance": orphan.instance, "node": node, "created_ms": orphan.created_ms })
        ),
        false => line!("adopted {} on {node}", label(&orphan.key())),
    }
}

async fn cancel_load(
    connect: &ConnectArgs,
    jobs: &JobClient,
    view: &JobSnapshot,
    volume: &str,
) -> CliResult {
    let marks = view.pending_loads.iter().filter(|(key, _)| is_named(key, volume));
    let marks: Vec<_> = marks.filter(|(_, mark)| !mark.record.is_trial).collect();
    if marks.is_empty() {
        return Err(format!(
            "volume {volume:?} is not waiting for a load; see `synod volume list`"
        ));
    }
    for (key, _) in marks {
        let (volume, instance) = key.clone();
        with_timeout(connect, jobs.change(JobChange::CancelLoad { volume, instance })).await?;
        match connect.is_json() {
            true => {
                println!("{}", json!({ "volume": key.0, "instance": key.1, "cancelled": true }))
            }
            false => line!("cancelled the load of {}", label(key)),
        }
    }
    Ok(())
}

async fn remove_orphan(
    connect: &ConnectArgs,
    jobs: &JobClient,
    view: &JobSnapshot,
    volume: &str,
    created_ms: u64,
) -> CliResult {
    let is_meant = |id: &VolumeId| is_named(&id.key(), volume) && id.created_ms == created_ms;
    let found: Vec<_> = orphaned_volumes(view).filter(|(_, id)| is_meant(id)).collect();
    let (node, orphan) = match found[..] {
        [one] => one,
        [] => return Err(format!("{volume:?} has no such orphan; see `synod volume list`")),
        _ => return Err(format!("{volume:?} has several such orphans: name one instance")),
    };
    let by_ms = check_orphan_removal(view, node, orphan)?;
    let context = &crate::host::context(connect);
    delete_replaced(context, view, node, vec![orphan.clone()], by_ms).await?;
    await_unlisted(connect, jobs, &[(node, orphan)]).await?;
    match connect.is_json() {
        true => println!(
            "{}",
            json!({ "volume": orphan.name, "instance": orphan.instance, "node": node, "created_ms": created_ms, "deleted": true })
        ),
        false => line!("deleted the orphan {created_ms} of {} on {node}", label(&orphan.key())),
    }
    Ok(())
}

/// A node reports its orphans every few seconds, and the next command should not list the deleted ones.
pub(super) async fn await_unlisted(
    connect: &ConnectArgs,
    jobs: &JobClient,
    deleted: &[(&str, &VolumeId)],
) -> CliResult {
    let mut views = watch_views(connect, jobs).await?;
    let unlisted = views.wait_for(|view| orphaned_volumes(view).all(|one| !deleted.contains(&one)));
    let _ = tokio::time::timeout(Duration::from_secs(connect.timeout), unlisted).await;
    Ok(())
}

fn confirm_removal(labels: &[String]) -> CliResult {
    let question = format!(
        "This deletes the current data of {}, and keeps no copy. Continue?",
        labels.join(", ")
    );
    synod_cli_base::input::require_yes(&question, "nothing was deleted")
}

async fn remove(
    connect: &ConnectArgs,
    jobs: &JobClient,
    view: &JobSnapshot,
    volume: &str,
    forget: bool,
    asks: bool,
) -> CliResult {
    let matching = view.volumes.iter().filter(|(key, _)| is_named(key, volume));
    let matching: Vec<(&VolumeKey, &Stored<VolumeRecord>)> = matching.collect();
    if matching.is_empty() {
        return Err(format!("volume {volume:?} not found; see `synod volume list`"));
    }
    // Delete nothing if any of them would be refused.
    let checked = matching.iter().try_for_each(|(key, _)| check_volume_removal(view, key, forget));
    let has_orphan = orphaned_volumes(view).any(|(_, orphan)| is_named(&orphan.key(), volume));
    let hint = if has_orphan { ". To delete only an old copy, add `--orphan CREATED`" } else { "" };
    checked.map_err(|reason| reason + hint)?;
    if asks {
        confirm_removal(&Vec::from_iter(matching.iter().map(|(key, _)| label(key))))?;
    }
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
