//! Submits the moves of volumes: for `synod volume move`, a drain, a replacement or a reboot.

use super::{operations, with_timeout};
use crate::client::ConnectArgs;
use crate::{CliResult, host};
use std::time::Duration;
use synod_cli_base::note;
use synod_jobs::model::volumes::operations::{Command, OldData, VolumeMove};
use synod_jobs::{JobClient, Scope, now_ms, volume_label};
use synod_operations::volume_move::{
    self, HEALTH_TIMEOUT, select, wait_for_services, wait_until_healthy,
};

/// Moves all volumes off a node, one group at a time.
pub(super) async fn move_all(connect: &ConnectArgs, jobs: &JobClient, node: &str) -> CliResult {
    let connect = &connect.reachable_first().await;
    loop {
        let view = with_timeout(connect, jobs.scoped(Scope::All).view()).await?;
        let volumes =
            view.volumes.iter().filter(|(_, v)| v.record.node == node && !v.record.removing);
        let plan = |(key, _)| {
            let label = volume_label(key);
            match view.plan_move_away(key, now_ms()) {
                Ok(switch) => Ok((label, switch.node)),
                Err(reason) => Err(format!("volume {label} cannot leave {node}: {reason}")),
            }
        };
        // No service is interrupted for a drain that is known to fail.
        let moves = volumes.map(plan).collect::<CliResult<Vec<_>>>()?;
        let Some((volume, target)) = moves.first() else { return Ok(()) };
        let jobs = jobs.scoped(Scope::Volumes);
        run(connect, &jobs, volume, target, HEALTH_TIMEOUT).await?;
    }
}

/// Moves a volume, and those that are tied to it, to `node`.
pub(super) async fn run(
    connect: &ConnectArgs,
    jobs: &JobClient,
    volume: &str,
    node: &str,
    health_timeout: Duration,
) -> CliResult {
    move_group(connect, jobs, volume, node, health_timeout, OldData::Delete).await
}

/// Moves all volumes of a machine that is being replaced by `heir`. Their old directories stay.
pub async fn hand_over_volumes(
    connect: &ConnectArgs,
    jobs: &JobClient,
    node: &str,
    heir: &str,
) -> CliResult {
    let connect = &connect.reachable_first().await;
    loop {
        let view = with_timeout(connect, jobs.scoped(Scope::All).view()).await?;
        let jobs = jobs.scoped(Scope::Volumes);
        let keys_on = |node: &str| {
            let volumes =
                view.volumes.iter().filter(|(_, v)| v.record.node == node && !v.record.removing);
            Vec::from_iter(volumes.map(|(key, _)| key.clone()))
        };
        let Some(key) = keys_on(node).pop() else {
            // An interrupted command may not have seen its last move succeed.
            return wait_for_services(&host::context(connect), &jobs, &keys_on(heir)).await;
        };
        if let Some(database) = view.database_with(&key.0) {
            // A database that lacks two replicas takes no writes.
            let others = Vec::from_iter(
                database
                    .replica_keys()
                    .filter(|other| other.1 != key.1 && view.volumes.contains_key(other)),
            );
            wait_until_healthy(&host::context(connect), &jobs, &others, false, HEALTH_TIMEOUT)
                .await?;
        }
        let (label, target) = (volume_label(&key), view.plan_handover(&key, heir, now_ms())?.node);
        move_group(connect, &jobs, &label, &target, HEALTH_TIMEOUT, OldData::Keep).await?;
    }
}

async fn move_group(
    connect: &ConnectArgs,
    jobs: &JobClient,
    volume: &str,
    node: &str,
    health_timeout: Duration,
    old_data: OldData,
) -> CliResult {
    let view = with_timeout(connect, jobs.view()).await?;
    let (key, health_timeout_s) = (select(&view, volume)?, health_timeout.as_secs());
    let request =
        VolumeMove { volume: volume_label(&key), node: node.into(), health_timeout_s, old_data };
    let application = Some(view.volumes[&key].record.application_name());
    let command = Command::VolumeMove(request.clone());
    if operations::run_in_cluster(connect, jobs, application, command).await? {
        return Ok(());
    }
    volume_move::run(&host::context(connect), jobs, &request).await
}

/// Moves the volumes that ask for a standby off a machine that is about to reboot.
pub async fn move_before_reboot(connect: &ConnectArgs, jobs: &JobClient, node: &str) -> CliResult {
    let (connect, all) = (&connect.reachable_first().await, jobs.scoped(Scope::All));
    let jobs = &jobs.scoped(Scope::Volumes);
    for key in with_timeout(connect, all.view()).await?.standby_volumes_on(node) {
        let (view, label) = (with_timeout(connect, all.view()).await?, volume_label(&key));
        // It may have gone with an earlier volume's group.
        if view.volumes.get(&key).is_none_or(|stored| stored.record.node != node) {
            continue;
        }
        match view.plan_move_for_reboot(&key, now_ms()) {
            Ok(target) => run(connect, jobs, &label, &target, HEALTH_TIMEOUT).await?,
            Err(reason) => note(&format!("warning: volume {label} stays on {node}: {reason}")),
        }
    }
    Ok(())
}
