//! `synod volume move`: copies a volume to another node while its services run, and stops them only
//! for the last changes.

mod standby;

use crate::{Context, OpResult, volume_transfer, with_timeout};
use serde_json::json;
use std::time::{Duration, Instant};
use synod_jobs::exec::{FrameKind, VolumeOperation};
use synod_jobs::model::volumes::operations::{OldData, VolumeMove};
use synod_jobs::{JobClient, JobSnapshot, VolumeId, VolumeKey, VolumeSwitch, now_ms, volume_label};
use synod_jobs_placement::format_bytes;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

/// The capacity of each queue of frames.
const QUEUE_MAX: usize = 64;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// How long a drain or a restore waits for services to be healthy again.
pub const HEALTH_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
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
        let (mut reported, mut is_sending) = (Instant::now(), true);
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
    let healthy = wait_until_healthy(context, jobs, keys, false, HEALTH_TIMEOUT).await;
    healthy.map(drop).map_err(|reason| {
        format!("the data is in place, but {reason}: see `synod ps` and `synod logs`")
    })
}

/// Waits until each instance that mounts one of the volumes is healthy, and with `must_stay` has
/// stayed so as a new version must. Returns when they were first all healthy.
pub async fn wait_until_healthy(
    context: &Context,
    jobs: &JobClient,
    keys: &[VolumeKey],
    must_stay: bool,
    timeout: Duration,
) -> OpResult<Instant> {
    let mut report_at = Some(Instant::now() + PROGRESS_INTERVAL);
    let (deadline, mut healthy) = (Instant::now() + timeout, None);
    loop {
        let mut waiting = "the cluster does not answer".to_owned();
        if let Ok(view) = with_timeout(context, jobs.view()).await {
            let services = view
                .jobs_with(keys)
                .into_iter()
                .filter(|job| job.is_service && !view.is_finished(job));
            let instances = services.flat_map(|job| (0..job.count).map(move |task| (job, task)));
            let moved = instances
                .filter(|(job, task)| job.mounted_keys(*task).any(|key| keys.contains(&key)));
            let since = |(job, task): (&synod_jobs::Job, u32)| {
                let since_ms = view.task(&job.name, task).and_then(|task| task.healthy_ms);
                since_ms
                    .map(|ms| (ms, if must_stay { job.min_healthy_millis() } else { 0 }))
                    .ok_or_else(|| format!("{} is not healthy", job.name))
            };
            match moved.map(since).collect::<Result<Vec<_>, _>>() {
                Ok(times) => {
                    healthy.take_if(|(earlier, _)| *earlier != times);
                    let (times, since) = healthy.get_or_insert((times, Instant::now()));
                    if times
                        .iter()
                        .all(|(_, min_ms)| since.elapsed() >= Duration::from_millis(*min_ms))
                    {
                        return Ok(*since);
                    }
                    waiting = "the services have not stayed healthy".into();
                }
                Err(reason) => (healthy, waiting) = (None, reason),
            }
        }
        if Instant::now() > deadline {
            return Err(waiting);
        }
        if healthy.is_none() && report_at.take_if(|at| Instant::now() > *at).is_some() {
            context.note(&format!("waiting for up to {} s, because {waiting}", timeout.as_secs()));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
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
    Remote::start(context, view, node, deletion).await?.finish().await
}

/// Moves the volumes through this process. An earlier attempt may have switched them, without seeing
/// their services healthy.
pub async fn run(context: &Context, jobs: &JobClient, request: &VolumeMove) -> OpResult {
    let jobs = &jobs.scoped(synod_jobs::Scope::Volumes);
    // The resources of all jobs decide whether the node has room.
    let view = with_timeout(context, jobs.scoped(synod_jobs::Scope::All).view()).await?;
    let key = select(&view, &request.volume)?;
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
        wait_for_services(context, jobs, &Vec::from_iter(view.volume_group(&key))).await?;
    }
    copy_and_switch(context, jobs, &view, &key, request).await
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
    let health_timeout = Duration::from_secs(*health_timeout_s);
    let (group, from) = (view.volume_group(key), &view.volumes[key].record.node);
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
    let whole = view.plan_move(key, node, now_ms())?;
    let into_standby = view.plan_move_to_standby(key, Some(node.as_str()), now_ms());
    let sources: Vec<VolumeId> =
        group.iter().map(|key| VolumeId::new(key, &view.volumes[key].record)).collect();
    context.note(&format!("copying {names} from {from} to {node}"));
    let nodes = [from.as_str(), node.as_str()];
    let live = copy_live(context, view, (nodes[0], &sources[..]), (&whole, into_standby.as_ref()));
    let (mut relay, switch) = while_up(context, jobs, nodes, Box::pin(live)).await?;

    let users: Vec<&str> = view.jobs_with(&group).iter().map(|job| job.name.as_str()).collect();
    if !users.is_empty() {
        context.note(&format!("stopping {} to copy the last changes", users.join(", ")));
    }
    let stopped = Instant::now();
    let last_pass = async {
        context.note("copying the last changes");
        let _ = relay.source.input.send(FrameKind::Stdin.encode(&[])).await;
        while_up(context, jobs, nodes, relay.run(true)).await
    };
    let is_own = volume_transfer::switch_and_confirm(context, jobs, switch, last_pass).await?;

    let kept = |reason: String| {
        let adopt = |id: &VolumeId| {
            format!(
                "\n  {}",
                synod_advice::volume_adopt_replacing(from, volume_label(&id.key()), id.created_ms)
            )
        };
        format!(
            "{names} moved to {node}, but {reason}. The old data is kept on {from} as an orphan. These \
             commands go back to it, without what was written since the move:{}",
            sources.iter().map(adopt).collect::<String>()
        )
    };
    if !is_own && *switch != whole {
        return Err(kept("a recovery may have done that, without the last changes".into()));
    }
    if !users.is_empty() {
        context.note(&format!("starting {} on {node}", users.join(", ")));
    }
    let healthy =
        wait_until_healthy(context, jobs, &Vec::from_iter(group.clone()), true, health_timeout)
            .await;
    let healthy = healthy.map_err(kept)?;
    if *old_data == OldData::Delete {
        let deleted = delete_replaced(context, view, from, sources.clone(), switch.created_ms);
        deleted.await.map_err(|reason| {
            format!("{names} moved to {node}, but the old data on {from} was not deleted: {reason}")
        })?;
    }
    let size = format_bytes(relay.bytes);
    let downtime = if users.is_empty() { Duration::ZERO } else { healthy - stopped };
    report(
        format!(
            "moved {names} to {node}: {size} copied, {:.1} s of downtime",
            downtime.as_secs_f64()
        ),
        relay.bytes,
        downtime,
    );
    Ok(())
}
