//! `synod volume move`: copies a volume to another node while its services run, and stops them only
//! for the last changes.

mod standby;

use crate::sequence::{Runner, new_id, read_view, stored_states};
use crate::{Context, OpResult, volume_transfer, with_timeout};
use serde_json::json;
use std::time::{Duration, Instant};
use synod_formats::format_bytes;
use synod_jobs_client::exec::{FrameKind, VolumeOperation};
use synod_jobs_client::{JobClient, now_ms};
use synod_jobs_records::volumes::operations::{OldData, VolumeMove};
use synod_jobs_records::volumes::sequence::{
    Effect, Health, Outcome, Sequence, SequenceState, Source,
};
use synod_jobs_records::volumes::standby::planned::plan_move_to_standby;
use synod_jobs_records::volumes::switch::{plan_move, volume_group};
use synod_jobs_records::{JobSnapshot, VolumeId, VolumeKey, VolumeSwitch, volume_label};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

/// The capacity of each queue of frames.
const QUEUE_MAX: usize = 64;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// How long a drain or a restore waits for services to be healthy again.
pub const HEALTH_TIMEOUT: Duration = Duration::from_secs(300);
const NODE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// An operation that runs on a node. It hangs up when `input` is dropped.
struct Remote {
    input: mpsc::Sender<Vec<u8>>,
    output: mpsc::Receiver<Vec<u8>>,
    result: JoinHandle<OpResult>,
    node: String,
}

impl Drop for Remote {
    fn drop(&mut self) {
        self.result.abort();
    }
}

impl Remote {
    async fn start(
        context: &Context,
        view: &JobSnapshot,
        node: &str,
        request: (VolumeOperation, Vec<VolumeId>),
    ) -> OpResult<Remote> {
        let ((input, frames), (sender, output)) =
            (mpsc::channel(QUEUE_MAX), mpsc::channel(QUEUE_MAX));
        let stream = volume_transfer::start(context, view, node, request, frames).await?;
        let result = synod_task::spawn(volume_transfer::receive(stream, sender, false));
        Ok(Remote { input, output, result, node: node.into() })
    }

    /// Waits for the operation's result. Call it only once.
    async fn finish(&mut self) -> OpResult {
        let result = (&mut self.result).await.map_err(|e| e.to_string())?;
        result.map_err(|reason| format!("{}: {reason}", self.node))
    }
}

/// Carries a stream from one node to another.
struct Relay {
    context: Context,
    source: Remote,
    target: Remote,
    bytes: u64,
}

impl Relay {
    /// Copies until the target has stored everything up to a checkpoint, or the whole stream.
    async fn run(&mut self, is_last: bool) -> OpResult {
        let mut reported = Instant::now();
        let mut is_sending = true;
        loop {
            // The target sends next to nothing, so it cannot block while this waits for its queue.
            tokio::select! {
                data = self.source.output.recv(), if is_sending => match data {
                    Some(data) if data.is_empty() && !is_last => return Ok(()),
                    Some(data) => {
                        self.bytes += data.len() as u64;
                        let _ = self.target.input.send(FrameKind::Stdin.encode(&data)).await;
                    }
                    None => {
                        is_sending = false;
                        self.source.finish().await?;
                    }
                },
                answer = self.target.output.recv() => {
                    if answer.is_none() {
                        self.target.finish().await?;
                    }
                    let unexpected = || format!("{} has sent an unexpected answer", self.target.node);
                    return (answer.is_none() == is_last).then_some(()).ok_or_else(unexpected);
                }
            }
            if reported.elapsed() > PROGRESS_INTERVAL {
                self.context.note(&format!("copied {}", format_bytes(self.bytes)));
                reported = Instant::now();
            }
        }
    }
}

/// Returns the one volume that the user wrote as `NAME` or `NAME/NUMBER`.
pub fn select(view: &JobSnapshot, volume: &str) -> OpResult<VolumeKey> {
    let mut keys = view.volumes.keys().filter(|key| key.0 == volume || volume_label(key) == volume);
    match (keys.next(), keys.next()) {
        (Some(key), None) => Ok(key.clone()),
        (Some(key), Some(_)) => Err(format!(
            "volume {volume} has several instances: name one, such as {}",
            volume_label(key)
        )),
        (None, _) => {
            // A Compose file's volumes have the application's name in front.
            let similar = view.volumes.keys().find(|key| key.0.ends_with(&format!("_{volume}")));
            Err(match similar {
                Some((name, _)) => format!("volume {volume:?} not found: did you mean {name}?"),
                None => format!("volume {volume:?} not found; see `synod volume list`"),
            })
        }
    }
}

/// Waits until the services of volumes that have got other data are healthy again.
pub async fn wait_for_services(
    context: &Context,
    jobs: &JobClient,
    keys: &[VolumeKey],
) -> OpResult {
    let healthy = wait_until_healthy(context, jobs, keys).await;
    healthy.map_err(|reason| {
        format!("the data is in place, but {reason}: see `synod ps` and `synod logs`")
    })
}

/// Waits until each instance that mounts one of the volumes is healthy.
pub async fn wait_until_healthy(
    context: &Context,
    jobs: &JobClient,
    keys: &[VolumeKey],
) -> OpResult {
    if keys.is_empty() {
        return Ok(());
    }

    let view = read_view(context, jobs, HEALTH_TIMEOUT).await?;
    let health = Health::Services { timeout_ms: HEALTH_TIMEOUT.as_millis() as u64 };
    let sequence = Sequence::switched(new_id(), &view, keys.to_vec(), Source::Files, health);
    Runner::new(context, jobs, sequence).complete().await.map_err(|failure| failure.reason)
}

/// Deletes a node's orphans, provided that their volumes still have the directories created at `by_ms`.
pub async fn delete_replaced(
    context: &Context,
    view: &JobSnapshot,
    node: &str,
    orphans: Vec<VolumeId>,
    by_ms: u64,
) -> OpResult {
    let deletion = (VolumeOperation::DeleteReplaced { by_ms }, orphans);
    run_on_node(context, view, node, deletion).await
}

/// Runs an operation that has neither input nor output.
pub(crate) async fn run_on_node(
    context: &Context,
    view: &JobSnapshot,
    node: &str,
    request: (VolumeOperation, Vec<VolumeId>),
) -> OpResult {
    Remote::start(context, view, node, request).await?.finish().await
}

/// Moves the volumes through this process. An earlier attempt may have switched them, without seeing
/// their services healthy.
pub async fn run(context: &Context, jobs: &JobClient, request: &VolumeMove) -> OpResult {
    let jobs = &jobs.scoped(synod_jobs_records::Scope::Volumes);
    if let Some(state) = stored_states(context).pop()
        && resume(context, jobs, state).await?
    {
        return Ok(());
    }

    // The resources of all jobs decide whether the node has room.
    let view = with_timeout(context, jobs.scoped(synod_jobs_records::Scope::All).view()).await?;
    let key = select(&view, &request.volume)?;

    // An earlier attempt's sequence may not be stored.
    if context.journal.is_repeated() && view.volumes[&key].record.node == request.node {
        let record = &view.volumes[&key].record;
        let failed_ms = record.last_failover.as_ref().map(|past| past.orphan_ms);
        if failed_ms.is_some() && failed_ms == record.moved_from_ms {
            return Err(format!(
                "{} has failed over to {} instead, and may lack its last writes: see `synod volume list`",
                request.volume, request.node
            ));
        }
        context.note(
                "an earlier attempt or a recovery has switched the volume, and the old data may remain as an orphan: see `synod volume list`",
            );
        wait_for_services(
            context,
            jobs,
            &Vec::from_iter(volume_group(&view.jobs, &view.volumes, &key)),
        )
        .await?;
    }
    copy_and_switch(context, jobs, &view, &key, request).await
}

/// Finishes an earlier attempt's move. Returns false if that had switched nothing.
async fn resume(context: &Context, jobs: &JobClient, state: SequenceState) -> OpResult<bool> {
    let mut runner = Runner::new(context, jobs, Sequence::resume(state.clone()));
    let completed = runner.complete().await;
    completed.map_err(|failure| runner.describe(failure))?;

    if let Some((old, new)) = state.old.first().zip(state.new.first()).filter(|_| runner.is_done())
    {
        let labels = Vec::from_iter(state.volumes.iter().map(volume_label));
        let text = format!(
            "moved {} to {}: an earlier attempt has copied the data",
            labels.join(", "),
            new.node
        );
        let json = json!({ "volumes": labels, "from": old.node, "node": new.node, "bytes": 0, "downtime_ms": 0 });
        context.report(json, vec![text]);
    }
    Ok(runner.is_done())
}

/// Runs a part of a copy, and gives up as soon as one of its nodes is down. A connection takes much longer to
/// notice that, while the services may be stopped, or a recovery may need the standby.
async fn while_up<T>(
    context: &Context,
    jobs: &JobClient,
    nodes: [&str; 2],
    copying: impl Future<Output = OpResult<T>>,
) -> OpResult<T> {
    let loss = async {
        loop {
            tokio::time::sleep(NODE_CHECK_INTERVAL).await;
            if let Ok(view) = with_timeout(context, jobs.view()).await
                && let Some(node) = nodes.iter().find(|node| !view.offers.contains_key(**node))
            {
                break format!("node {node} has gone down");
            }
        }
    };
    let copied = tokio::select! {
        copied = copying => copied,
        reason = loss => Err(reason),
    };
    copied.map_err(|reason| format!("nothing was moved: {reason}"))
}

/// Copies while the services run, into the standby if that works. Also returns the switch to that copy.
async fn copy_live<'a>(
    context: &Context,
    view: &JobSnapshot,
    (from, sources): (&str, &[VolumeId]),
    (whole, into_standby): (&'a VolumeSwitch, Option<&'a VolumeSwitch>),
) -> OpResult<(Relay, &'a VolumeSwitch)> {
    let node = &whole.node;
    if let Some(switch) = into_standby {
        context.note(&format!(
            "{node} has a standby, and needs only the changes once it has checked its files"
        ));
        match Relay::catch_up(context, view, (from, sources), switch).await {
            Ok(relay) => return Ok((relay, switch)),
            Err(reason) => {
                context.note(&format!("cannot use the standby, so all is copied: {reason}"))
            }
        }
    }
    let source =
        Remote::start(context, view, from, (VolumeOperation::Send, sources.to_vec())).await?;
    let target =
        Remote::start(context, view, node, (VolumeOperation::Receive, whole.copies())).await?;
    let mut relay = Relay { context: context.clone(), source, target, bytes: 0 };
    relay.run(false).await?;
    Ok((relay, whole))
}

async fn copy_and_switch(
    context: &Context,
    jobs: &JobClient,
    view: &JobSnapshot,
    key: &VolumeKey,
    VolumeMove { node, health_timeout_s, old_data, .. }: &VolumeMove,
) -> OpResult {
    let group = volume_group(&view.jobs, &view.volumes, key);
    let from = &view.volumes[key].record.node;
    let labels: Vec<String> = group.iter().map(volume_label).collect();
    let names = labels.join(", ");
    let report = |text: String, bytes: u64, downtime: Duration| {
        let json = json!({
            "volumes": labels, "from": from, "node": node, "bytes": bytes,
            "downtime_ms": downtime.as_millis() as u64,
        });
        context.report(json, vec![text]);
    };
    if from == node {
        report(format!("{names}: already on {node}"), 0, Duration::ZERO);
        return Ok(());
    }
    let whole = plan_move(view, key, node, now_ms())?;
    let into_standby = plan_move_to_standby(view, key, Some(node.as_str()), now_ms());
    let sources: Vec<VolumeId> =
        group.iter().map(|key| VolumeId::new(key, &view.volumes[key].record)).collect();
    let nodes = [from.as_str(), node.as_str()];
    let users =
        Vec::from_iter(view.jobs_with(&group).iter().map(|job| job.name.as_str())).join(", ");

    let planned = into_standby.as_ref().unwrap_or(&whole).clone();
    let source = Source::Move { deletes_old: *old_data == OldData::Delete };
    let health = Health::Services { timeout_ms: health_timeout_s.saturating_mul(1_000) };
    let mut runner =
        Runner::new(context, jobs, Sequence::switch(new_id(), view, planned, source, health));
    let mut relay: Option<Relay> = None;
    let mut stopped_ms = 0;

    loop {
        let next = runner.next_effect().await;
        let Some(effect) = next.map_err(|failure| runner.describe(failure))? else { break };

        let result = match (effect, &mut relay) {
            (Effect::Stage, slot) => {
                context.note(&format!("copying {names} from {from} to {node}"));
                let live = copy_live(
                    context,
                    view,
                    (nodes[0], &sources[..]),
                    (&whole, into_standby.as_ref()),
                );
                while_up(context, jobs, nodes, Box::pin(live)).await.map(|(started, switch)| {
                    *slot = Some(started);
                    Outcome::Planned(Box::new(switch.clone()))
                })
            }
            // The target has checked the stream as it arrived.
            (Effect::Verify, _) => {
                if !users.is_empty() {
                    context.note(&format!("stopping {users} to copy the last changes"));
                }
                stopped_ms = runner.now_ms();
                Ok(Outcome::Succeeded)
            }
            (Effect::Seal, Some(relay)) => {
                context.note("copying the last changes");
                let _ = relay.source.input.send(FrameKind::Stdin.encode(&[])).await;
                while_up(context, jobs, nodes, relay.run(true)).await.map(|()| Outcome::Succeeded)
            }
            (effect, _) => Err(format!("nothing was moved: there is no copy for {effect:?}")),
        };
        runner.answer(result);
    }

    let bytes = relay.map_or(0, |relay| relay.bytes);
    let healthy_ms = runner.sequence.healthy_since_ms().filter(|_| !users.is_empty());
    let downtime = Duration::from_millis(healthy_ms.map_or(0, |ms| ms.saturating_sub(stopped_ms)));
    let text = format!(
        "moved {names} to {node}: {} copied, {:.1} s of downtime",
        format_bytes(bytes),
        downtime.as_secs_f64()
    );
    report(text, bytes, downtime);
    Ok(())
}
