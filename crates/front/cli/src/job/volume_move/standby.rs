//! Moves of volumes that have a standby.

use super::{HEALTH_TIMEOUT, Relay, Remote, with_timeout};
use crate::CliResult;
use crate::client::ConnectArgs;
use synod_cli_base::note;
use synod_jobs::exec::{FrameKind, MOVER_SILENCE_MAX, VolumeOperation};
use synod_jobs::{JobClient, JobSnapshot, Scope, VolumeId, VolumeSwitch, now_ms, volume_label};
use tokio::sync::mpsc::WeakSender;

/// Tells a node that this process is alive, until the operation is dropped.
async fn ping(input: WeakSender<Vec<u8>>) {
    while let Some(sender) = input.upgrade() {
        let _ = sender.try_send(FrameKind::Ping.encode(&[]));
        drop(sender);
        tokio::time::sleep(MOVER_SILENCE_MAX / 10).await;
    }
}

impl Relay {
    /// Copies what the standby lacks while the services run.
    pub(super) async fn catch_up(
        connect: &ConnectArgs,
        view: &JobSnapshot,
        (from, sources): (&str, &[VolumeId]),
        switch: &VolumeSwitch,
    ) -> CliResult<Relay> {
        let sending = (VolumeOperation::SendChanges, sources.to_vec());
        let source = Remote::start(connect, view, from, sending).await?;
        let receiving =
            (VolumeOperation::ReceiveChanges { id: switch.created_ms }, switch.copies());
        let target = Remote::start(connect, view, &switch.node, receiving).await?;
        synod_task::spawn(ping(target.input.downgrade()));
        let mut relay = Relay { source, target, bytes: 0 };
        // The source waits while the standby reads all its files.
        let waiting = synod_task::spawn(ping(relay.source.input.downgrade()));
        relay.pass_index().await?;
        waiting.abort();
        relay.run(false).await?;
        Ok(relay)
    }

    /// Tells the source what the standby has.
    async fn pass_index(&mut self) -> CliResult {
        while let Some(data) = self.target.output.recv().await {
            if data.is_empty() {
                return Ok(());
            }
            let _ = self.source.input.send(FrameKind::Stdin.encode(&data)).await;
        }
        self.target.finish().await?;
        Err(format!("{} has sent an unexpected answer", self.target.node))
    }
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
            Ok(target) => super::run(connect, jobs, &label, &target, HEALTH_TIMEOUT).await?,
            Err(reason) => note(&format!("warning: volume {label} stays on {node}: {reason}")),
        }
    }
    Ok(())
}
