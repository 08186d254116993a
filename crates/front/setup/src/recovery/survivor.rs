//! The recovery on the machine that has survived.

use super::plan::{self, Recovery, Step, Volume};
use super::{Outcome, Report, observe};
use crate::apply::{self, Attempt, wait_for, wait_within};
use crate::command::Mode;
use crate::error::{Error, Result};
use crate::inspect;
use crate::layout::{CLUSTER_FILE, Machine, NODE_DIR, Service};
use crate::removal::{self, read_jobs};
use crate::report::PlannedStep;
use crate::system::{self, UnitState, io_error};
use std::time::Duration;
use synod_api_proto::etcdserverpb::RangeRequest;
use synod_api_proto::etcdserverpb::kv_client::KvClient;
use synod_cli_base::connect::ConnectArgs;
use synod_cli_base::{CliResult, note};
use synod_client::Entry;
use synod_jobs_records::volumes::replicas::{database_with, sole_primary};
use synod_jobs_records::{Entries, JobSnapshot, VolumeKey, etcd_prefix};
use synod_kv_coordination::{JOBS, prefix_range};
use synod_operations::model::reseed::elect_last_replica;

/// The stored [`Recovery`].
const RECOVERY_FILE: &str = "/etc/synod/recovery.json";
/// The file in the node's directory that makes it found a new cluster with its keys.
const REQUEST_FILE: &str = "CONTINUE-ALONE";
/// How long the node may take to copy its keys.
const COPY_TIMEOUT: Duration = Duration::from_secs(900);
/// How long a node has to answer that an interrupted run may have restarted.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Reads the volumes from the node's own replica.
async fn read_volumes(connect: &ConnectArgs) -> CliResult<Vec<Volume>> {
    let mut node = KvClient::new(connect.open().await?).max_decoding_message_size(usize::MAX);
    let range = prefix_range(JOBS.as_bytes());
    let request = RangeRequest {
        key: range.key,
        range_end: range.end,
        serializable: true,
        ..RangeRequest::default()
    };
    let entries = connect.call(node.range(request)).await?.kvs.into_iter().map(|pair| {
        let created = pair.create_revision;
        let modified = pair.mod_revision;
        (pair.key, Entry { value: pair.value, created, modified, session: pair.lease })
    });
    let view = JobSnapshot::from_entries(&Entries::from_iter(entries));
    view.check_all_volumes_readable()?;
    let volumes =
        view.volumes.iter().filter(|(_, one)| one.record.initialized && !one.record.removing);
    let volumes = volumes.map(|(key, stored)| Volume {
        key: key.clone(),
        node: stored.record.node.clone(),
        database: database_with(&view.jobs, &key.0).map(|job| job.name.clone()),
    });
    Ok(volumes.collect())
}

pub fn run(connect: &ConnectArgs, mode: Mode) -> Result {
    let (Some(machine), true) = (inspect::record()?, system::exists(CLUSTER_FILE)?) else {
        return Err(Error::AlreadySetUp(format!(
            "is no voter of `synod init`: name the one that has survived, as in {}",
            synod_advice::machine_recover("USER@HOST")
        )));
    };
    let _lock = system::take_machine()?;
    let mut connect = connect.clone();
    connect.endpoints = vec![machine.endpoint()];
    let seen = wait_within(START_TIMEOUT, async || Ok(observe(&connect).await));
    let seen = system::block_on(seen)?.map_err(|e| {
        Error::Cluster(format!(
            "{e}\nThe survivor's node must run: see `systemctl status synod` on {}",
            machine.name
        ))
    })?;
    let unfinished =
        system::read(RECOVERY_FILE)?.map(|text| serde_json::from_str(&text)).transpose();
    let unfinished = unfinished.map_err(|e| Error::System(format!("{RECOVERY_FILE}: {e}")))?;
    let recovery = plan::plan(&seen, &removal::ask(&connect, read_volumes(&connect))?, unfinished)?;
    let Recovery { lost, steps, warnings } = recovery.clone();
    let steps = steps.iter().map(|step| PlannedStep::new(step.action(), step)).collect();
    mode.print(&Report {
        survivor: seen.name.clone(),
        lost,
        dry_run: mode.dry_run,
        steps,
        warnings,
    });
    if mode.dry_run {
        return Ok(());
    }
    mode.confirm()?;
    system::write(RECOVERY_FILE, serde_json::json!(recovery).to_string().as_bytes(), 0o644, None)?;
    for step in &recovery.steps {
        note(&format!("{}: {step}", machine.name));
        system::block_on(apply(step, &machine, &connect))?.map_err(|e| e.during(step))?;
    }
    std::fs::remove_file(RECOVERY_FILE).map_err(io_error("delete", RECOVERY_FILE))?;
    mode.print(&Outcome { survivor: seen.name, removed: recovery.lost });
    Ok(())
}

async fn apply(step: &Step, machine: &Machine, connect: &ConnectArgs) -> Result {
    match step {
        Step::ContinueAlone => continue_alone(machine, connect).await,
        Step::Revoke(name) => wait_for(async || Ok(removal::revoke(connect, name).await)).await,
        Step::Forget(name) => wait_for(async || Ok(removal::forget(connect, name).await)).await,
        Step::ElectLastReplica(job) => wait_for(async || Ok(elect(connect, job).await)).await,
        Step::AbandonReplica(key, node) => {
            wait_for(async || Ok(abandon(connect, key, node).await)).await
        }
        Step::AwaitPrimary(job) => wait_for(async || Ok(has_primary(connect, job).await)).await,
        Step::Verify => apply::verify().await,
    }
}

async fn continue_alone(machine: &Machine, connect: &ConnectArgs) -> Result {
    let unit = Service::Node.unit();
    // After the loss of its disk, the node must not turn to the lost machines.
    apply::edit_node_settings(|text| machine.with_peers(text, &[]))?;
    apply::write_secret(&format!("{NODE_DIR}/{REQUEST_FILE}"), "")?;
    let failed = |e| Error::System(format!("{e}. Its log ends with:{}", system::log_tail(unit)));
    let before = UnitState::of(unit)?.process;
    // One job of systemd, so that the node runs even if this command is killed.
    system::run("systemctl", &["restart", "--no-block", unit])?;
    let is_alone = async || {
        if [0, before].contains(&UnitState::of(unit)?.process) {
            return Ok(Err("the node has not restarted".into()));
        }
        match observe(connect).await {
            Ok(seen) if !seen.others.is_empty() => {
                Err(Error::Cluster("the node has kept its peers".into()))
            }
            Ok(seen) if !seen.has_quorum => Ok(Err("the node does not lead".into())),
            other => Ok(other.map(drop)),
        }
    };
    wait_within(COPY_TIMEOUT, is_alone).await.map_err(failed)
}

async fn elect(connect: &ConnectArgs, name: &str) -> Attempt<()> {
    let (jobs, view) = read_jobs(connect).await?;
    view.check_job_readable(name)?;
    let job = view.jobs.get(name).map(|stored| &stored.record.job);
    // A database without keys in the cluster holds its election elsewhere.
    let Some(job) = job.filter(|job| job.uses_etcd()) else { return Ok(()) };
    let keys = jobs.client().read_all(&etcd_prefix(job.application_name())).await;
    let keys = keys.map_err(|e| e.to_string())?.1.into_iter();
    let keys = keys.map(|(key, entry)| (String::from_utf8_lossy(&key).into_owned(), entry.value));
    let write = elect_last_replica(&view.jobs, job, &keys.collect())?;
    jobs.commit(write).await.map(drop).map_err(|e| e.to_string())
}

async fn abandon(connect: &ConnectArgs, key: &VolumeKey, node: &str) -> Attempt<()> {
    let (jobs, view) = read_jobs(connect).await?;
    view.check_all_volumes_readable()?;
    match view.volumes.get(key).filter(|stored| stored.record.node == node) {
        Some(stored) => {
            jobs.remove_volume(key, stored.created, true).await.map_err(|e| e.to_string())
        }
        None => Ok(()),
    }
}

async fn has_primary(connect: &ConnectArgs, name: &str) -> Attempt<()> {
    let (_, view) = read_jobs(connect).await?;
    view.check_job_readable(name)?;
    match view.jobs.get(name).filter(|stored| !stored.record.stopped) {
        Some(stored) if sole_primary(&view, &stored.record.job).is_none() => Err(format!(
            "the cluster runs, but no replica leads; see {}",
            synod_advice::job_logs(name)
        )),
        _ => Ok(()),
    }
}
