//! The lifecycle of one task on this node, from its grant to the record of its end.

use crate::contain::{Container, Containers, Ready};
use crate::fate::{self, Ran, Reruns, Run};
use crate::groups::{Group, Groups, Limits};
use crate::keeper::{Order, Told, WORK, Word};
use crate::keeping::Keeper;
use crate::left::{self, Begun};
use crate::records::{decode, encode};
use crate::serve::{Checked, Instance, Plan, host_of, instance_name};
use crate::{
    Attempt, End, Event, Grant, Job, JobRecord, Leave, NodeSettings, Offer, TaskRecord, TaskState,
};
use crate::{S3_URL, keys, now_ms};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, TcpListener};
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};
use synod_client::{Change, Client, Condition, Error, Session, SessionState, since_boot_ms};
use tokio::sync::mpsc;

/// Delay before retrying a failed read or write.
const AFTER_FAILURE: Duration = Duration::from_millis(100);
/// Minimum timer interval for sending the deadline to a keeper.
const TELL_EVERY: Duration = Duration::from_millis(50);
/// The time a stopping node keeps trying to record its tasks' outcomes.
const FOUND_WITHIN: Duration = Duration::from_secs(1);
/// Connection drain timeouts for a service instance: normally, and at node shutdown.
const DRAIN_WITHIN: Duration = Duration::from_secs(30);
const DRAIN_AT_CLOSE: Duration = Duration::from_secs(1);
/// A task's default `PATH`, used if this process has none.
const PATH: &str = "/usr/local/bin:/usr/bin:/bin";

/// A command to a running task.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Ask {
    /// Stop, and record this reason.
    Leave(Leave),
    /// Stop because the node is shutting down.
    Close,
    /// Keep running for the next agent if the task needs no session; otherwise stop.
    Restart,
    /// Keep running for the next agent, which starts immediately.
    Stay,
}

/// State shared by all tasks of a node.
pub(crate) struct Shared {
    pub settings: NodeSettings,
    pub client: Client,
    pub session: Arc<Session>,
    pub groups: Arc<Groups>,
    pub offer: Mutex<Offer>,
    /// The container runtime, if available.
    pub containers: Option<Containers>,
    /// The time the agent began shutting down.
    pub closing: OnceLock<Instant>,
}

impl Shared {
    /// Returns whether to stop retrying, because the session expired or shutdown has timed out.
    /// Without a quorum the session stays alive, so retries continue.
    fn gives_up(&self) -> bool {
        *self.session.state().borrow() == SessionState::Expired
            || self.closing.get().is_some_and(|since| since.elapsed() >= FOUND_WITHIN)
    }

    /// Returns the node's current offer.
    pub fn offer(&self) -> Offer {
        self.offer.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Removes the ports up to and including `port` from the offer, and returns the offer.
    fn offer_above(&self, port: u16) -> Offer {
        let mut offer = self.offer.lock().unwrap_or_else(PoisonError::into_inner);
        offer.ports.0 = offer.ports.0.max(port.saturating_add(1));
        offer.clone()
    }
}

/// Returns the first of `ports` that a process outside the scheduler's control has bound.
fn used_by_others(ports: &[u16]) -> Option<u16> {
    let used = |port: &u16| {
        // Leave permission errors on privileged ports to the task.
        let listens = TcpListener::bind((Ipv4Addr::UNSPECIFIED, *port));
        listens.is_err_and(|e| e.kind() == std::io::ErrorKind::AddrInUse)
    };
    ports.iter().copied().find(used)
}

/// A task placed on this node.
pub(crate) struct Work {
    pub shared: Arc<Shared>,
    pub job: String,
    pub task: u32,
    /// The grant's create revision.
    pub token: i64,
    pub grant: Grant,
}

/// A running task handed over to the next agent.
pub(crate) struct Stays {
    /// The run name.
    pub run: String,
    /// The session of its service registration.
    pub registered: Option<Session>,
}

/// Returns the unique name of a run, based on its fencing token.
pub(crate) fn run_name(job: &str, task: u32, token: i64) -> String {
    format!("{job}.{task}.{token}")
}

impl Work {
    /// Returns the name of the run's directory and cgroup.
    fn name(&self) -> String {
        run_name(&self.job, self.task, self.token)
    }

    /// Adopts a task started by a previous agent.
    pub async fn resume(
        self,
        job: Job,
        keeper: Keeper,
        asks: mpsc::Receiver<Ask>,
    ) -> Option<Stays> {
        let before = self.read::<TaskRecord>(&keys::task(&self.job, self.task)).await;
        self.carry_out(&job, before.as_ref(), Some(keeper), asks).await
    }

    /// Runs the task. `asks` closes when the grant is gone, which stops the task.
    pub async fn run(self, asks: mpsc::Receiver<Ask>) -> Option<Stays> {
        let (job, before) = self.prepare().await?;
        self.carry_out(&job, before.as_ref(), None, asks).await
    }

    /// Reads the job and the task's record. Releases the grant and returns `None` if the task
    /// cannot start.
    async fn prepare(&self) -> Option<(Job, Option<TaskRecord>)> {
        let Some(job) = self.read::<JobRecord>(&keys::job(&self.job)).await else {
            // The job was deleted manually.
            self.write(Vec::new(), true).await;
            return None;
        };
        let before = self.read::<TaskRecord>(&keys::task(&self.job, self.task)).await;
        if self.grant.version != 0 && self.grant.version != job.rollout.version {
            // The job changed since placement and may need a different node.
            let waits = encode(&TaskRecord::after(before.as_ref(), TaskState::Waiting));
            let key = keys::task(&self.job, self.task);
            self.write(vec![Change::Put(key, waits, 0)], true).await;
            return None;
        }
        if let Some(port) = used_by_others(&self.grant.more.ports) {
            self.without_port(&job.job, before.as_ref(), port).await;
            return None;
        }
        Some((job.job, before))
    }

    async fn carry_out(
        &self,
        job: &Job,
        before: Option<&TaskRecord>,
        keeper: Option<Keeper>,
        mut asks: mpsc::Receiver<Ask>,
    ) -> Option<Stays> {
        let mut asked = None;
        let run = match self.attempt(job, before, keeper, &mut asks, &mut asked).await {
            Ok(Outcome::Over(run)) => Some(run),
            Ok(Outcome::Gone) => None,
            Ok(Outcome::RunsOn(stays)) => return Some(*stays),
            Err(error) => {
                Some(Run::Ended { end: End::NotStarted { error }, stderr: String::new() })
            }
        };
        if let Some(run) = run {
            let record = self.record(job, before, run, asked);
            let put = Change::Put(keys::task(&self.job, self.task), encode(&record), 0);
            self.write(vec![put], true).await;
        }
        left::forget(&self.folder());
        None
    }

    /// Handles a port taken by a foreign process. A static port fails the run; a dynamic one is
    /// replaced by rescheduling.
    async fn without_port(&self, job: &Job, before: Option<&TaskRecord>, port: u16) {
        let node = self.shared.settings.name.clone();
        let error = format!("port {port} of {node} is used by a program that is no task");
        let end = End::NotStarted { error };
        let key = keys::task(&self.job, self.task);
        if job.more.ports.iter().any(|wanted| wanted.number == Some(port)) {
            let run = Run::Ended { end, stderr: String::new() };
            let record = self.record(job, before, run, None);
            return self.write(vec![Change::Put(key, encode(&record), 0)], true).await;
        }
        let (job, task) = (self.job.clone(), self.task);
        Event::Ended { job, task, node: node.clone(), end: end.clone() }.tell();
        let attempt = Attempt::at(&node, end, now_ms());
        let record = TaskRecord::after(before, TaskState::Waiting).and(attempt);
        let offer = encode(&self.shared.offer_above(port));
        let changes = vec![
            Change::Put(key, encode(&record), 0),
            Change::Put(keys::offer(&node), offer, self.shared.session.id()),
        ];
        self.write(changes, true).await;
    }

    fn record(
        &self,
        job: &Job,
        before: Option<&TaskRecord>,
        run: Run,
        asked: Option<Leave>,
    ) -> TaskRecord {
        let ran = Ran {
            node: self.shared.settings.name.clone(),
            address: self.shared.settings.address.clone(),
            token: self.token,
            since_ms: self.grant.since_ms,
            at_ms: now_ms(),
            version: self.grant.version,
        };
        let reruns = Reruns { lost: job.reruns, stays: job.stays };
        let node = ran.node.clone();
        let (end, record) = fate::after(run, asked, before, reruns, ran);
        Event::Ended { job: self.job.clone(), task: self.task, node, end }.tell();
        record
    }

    /// Runs the task once, or supervises an adopted run until it ends.
    async fn attempt(
        &self,
        job: &Job,
        before: Option<&TaskRecord>,
        keeper: Option<Keeper>,
        asks: &mut mpsc::Receiver<Ask>,
        asked: &mut Option<Leave>,
    ) -> Result<Outcome, String> {
        let limits = Limits {
            cores_milli: self.grant.cores_milli,
            memory: self.grant.memory,
            memory_max: job.memory_max.unwrap_or(self.grant.memory),
        };
        let group = self.shared.groups.make(&self.name(), &limits);
        let group = group.map_err(|e| format!("its limits cannot be set: {e}"))?;
        let (container, done) = match keeper {
            Some(keeper) => {
                let container = Container::resume(&self.shared, job, &self.folder()).await;
                (container, Ok(self.keep(job, before, keeper, asks, asked).await))
            }
            None => self.begin(job, before, &group, asks, asked).await,
        };
        if let Ok(Outcome::RunsOn(_)) = &done {
            return done;
        }
        let short = group.was_out_of_memory();
        let done = done.map(|done| match (&container, done) {
            (Some(container), Outcome::Over(run)) => Outcome::Over(container.ended(run)),
            (_, done) => done,
        });
        let work = self.folder().join(WORK);
        let clean = move || {
            // Processes remain only if the keeper was killed.
            group.end();
            let _ = std::fs::remove_dir_all(work);
        };
        let _ = tokio::task::spawn_blocking(clean).await;
        if let Some(container) = container {
            container.clean().await;
        }
        let mut done = done?;
        if let Outcome::Over(Run::Ended { end, .. }) = &mut done
            && short
            && !end.is_success()
        {
            *end = End::OutOfMemory { limit: limits.memory_max };
        }
        Ok(done)
    }

    /// Starts and supervises the task, in a container if it has an image.
    async fn begin(
        &self,
        job: &Job,
        before: Option<&TaskRecord>,
        group: &Group,
        asks: &mut mpsc::Receiver<Ask>,
        asked: &mut Option<Leave>,
    ) -> (Option<Container>, Result<Outcome, String>) {
        let mut env = self.environment(job);
        match self.read_env(job).await {
            Ok(secret) => env.extend(secret),
            Err(why) => return (None, Err(why)),
        }
        let order = self.order(job, env, group);
        match Ready::of(&self.shared, job, group, order, asks, asked).await {
            Ready::Begins(container, order) => {
                let done = match self.start(job, *order).await {
                    Ok(keeper) => Ok(self.keep(job, before, keeper, asks, asked).await),
                    Err(e) => Err(format!("no keeper can be started: {e}")),
                };
                (container, done)
            }
            Ready::Ends(done) => (None, done.map(|run| run.map_or(Outcome::Gone, Outcome::Over))),
        }
    }

    /// Starts the task under a keeper, and saves the manifest for the next agent.
    async fn start(&self, job: &Job, order: Order) -> std::io::Result<Keeper> {
        let mut keeper = Keeper::start(&self.shared.settings.keeper, &order.folder)?;
        let (task, token, grant) = (self.task, self.token, self.grant.clone());
        let begun = Begun { job: job.clone(), task, token, grant, keeper: keeper.pid };
        if let Err(e) = begun.save(&order.folder) {
            keeper.end().await;
            return Err(e);
        }
        // Refresh the deadline, since the image pull may have been slow.
        keeper.tell(&Word::Start(Order { until: self.may_run_until_ms(job), ..order })).await;
        Ok(keeper)
    }

    fn folder(&self) -> PathBuf {
        self.shared.settings.folder.join(self.name())
    }

    fn order(&self, job: &Job, env: BTreeMap<String, String>, group: &Group) -> Order {
        Order {
            command: job.command.clone(),
            env,
            folder: self.folder(),
            entrances: group.entrances(),
            run_s: job.run_s,
            until: self.may_run_until_ms(job),
            alone_ms: self.shared.settings.alone.as_millis() as u64,
            stop_signal: None,
            pid_file: None,
        }
    }

    /// Supervises the task until it ends or is handed over to the next agent.
    async fn keep(
        &self,
        job: &Job,
        before: Option<&TaskRecord>,
        mut keeper: Keeper,
        asks: &mut mpsc::Receiver<Ask>,
        asked: &mut Option<Leave>,
    ) -> Outcome {
        let (mut began, mut health) = self.known_of(before);
        // A task adopted without a grant only needs to be stopped.
        let had_grant = !asks.is_closed();
        let mut instance = began.filter(|_| had_grant).and_then(|_| self.instance(job, &health));
        let (mut closes, mut news, mut is_granted) = (false, false, true);
        // The pending status write. A slow cluster must not block supervision.
        let mut tells: Awaited<'_> = None;
        // The connection drain that precedes the stop signal.
        let mut leaves: Awaited<'_> = None;
        let outcome = loop {
            if let (true, None, Some(since_ms)) = (news, &tells, began) {
                news = false;
                tells = Some(Box::pin(self.runs(before, since_ms, health.clone())));
            }
            let until = self.may_run_until_ms(job);
            if had_grant {
                keeper.tell(&Word::Until(until)).await;
            }
            let left = Duration::from_millis(until.saturating_sub(since_boot_ms()));
            tokio::select! {
                told = keeper.told() => match told {
                    Some(Told::Began) if began.is_some() || !had_grant => {}
                    Some(Told::Began) => {
                        self.event_of_begin();
                        (began, news) = (Some(now_ms()), true);
                        if !closes && asked.is_none() {
                            instance = self.instance(job, &health);
                        }
                        if job.stays && self.grant.more.ports.is_empty() {
                            // Without a port to check, running counts as healthy.
                            health.since_ms = began;
                        }
                    }
                    Some(Told::Gap(error)) => {
                        let (job, task) = (&*self.job, self.task);
                        tracing::warn!(job, task, error, "a task's output is not kept");
                    }
                    told => break self.outcome(told, closes || !had_grant, began.is_some()),
                },
                () = done(&mut tells) => tells = None,
                checked = checked(&mut instance) => {
                    (health, news) = (health.then(checked), true);
                }
                () = done(&mut leaves) => {
                    leaves = None;
                    keeper.tell(&Word::Leave).await;
                }
                ask = asks.recv(), if is_granted => match meant(ask, job, asked.is_some() || closes) {
                    Some(Ask::Stay) => return self.stay(instance).await,
                    Some(ask) => {
                        // The task may already be placed elsewhere. Allow a short drain.
                        is_granted = !asks.is_closed();
                        closes |= ask == Ask::Close;
                        // A stopping node cannot wait long.
                        let within = if closes { DRAIN_AT_CLOSE } else { DRAIN_WITHIN };
                        if let Some(instance) = instance.take() {
                            leaves = Some(Box::pin(instance.leave(within)));
                        } else if leaves.is_none() || closes {
                            leaves = None;
                            keeper.tell(&Word::Leave).await;
                        }
                        if let Ask::Leave(why) = ask {
                            *asked = Some(why);
                        }
                    }
                    None => break Outcome::Gone,
                },
                () = tokio::time::sleep((left / 4).max(TELL_EVERY)) => {}
            }
        };
        drop(instance);
        keeper.end().await;
        outcome
    }

    /// Derives the outcome from the keeper's final message.
    fn outcome(&self, told: Option<Told>, closes: bool, began: bool) -> Outcome {
        match told {
            // Stopped by node shutdown, so the task is rescheduled elsewhere.
            Some(Told::Ended { .. }) | None if closes => Outcome::Gone,
            Some(Told::Ended { end, stderr }) => Outcome::Over(Run::Ended { end, stderr }),
            Some(_) => Outcome::Over(Run::Paused { began }),
            None if self.shared.gives_up() => Outcome::Gone,
            // The keeper was killed, and the task with it.
            None => {
                let end = End::Signalled { signal: 9 };
                Outcome::Over(Run::Ended { end, stderr: String::new() })
            }
        }
    }

    /// Returns the start time and health that a previous agent recorded for this run.
    fn known_of(&self, record: Option<&TaskRecord>) -> (Option<u64>, Known) {
        match record.map(|record| (&record.state, record)) {
            Some((TaskState::Running { token, since_ms, .. }, record)) if *token == self.token => {
                (Some(*since_ms), Known { since_ms: record.healthy_ms, why: record.unwell.clone() })
            }
            _ => (None, Known::default()),
        }
    }

    /// Hands the task over to the next agent.
    async fn stay(&self, instance: Option<Instance>) -> Outcome {
        let registered = match instance {
            Some(instance) => instance.stay().await,
            None => None,
        };
        Outcome::RunsOn(Box::new(Stays { run: self.name(), registered }))
    }

    /// Returns the task's current deadline, on the [`since_boot_ms`] clock.
    fn may_run_until_ms(&self, job: &Job) -> u64 {
        match lasts(job) {
            true => u64::MAX,
            false => self.shared.session.may_run_until_ms(),
        }
    }

    fn environment(&self, job: &Job) -> BTreeMap<String, String> {
        let settings = &self.shared.settings;
        let own = |name: &str| std::env::var(name).ok().map(|value| (name.to_owned(), value));
        let mut all = BTreeMap::from([("PATH".to_owned(), PATH.to_owned())]);
        all.extend(["PATH", "LANG", "TZ"].into_iter().filter_map(own));
        all.insert("HOME".into(), self.folder().join(WORK).display().to_string());
        let ports = || job.more.ports.iter().zip(&self.grant.more.ports);
        if let Some((_, first)) = ports().next() {
            // A convention that many servers follow.
            all.insert("PORT".into(), first.to_string());
        }
        all.extend(job.near.url(&settings.name).map(|url| (S3_URL.into(), url.into())));
        all.extend(job.env.clone());
        all.extend(ports().map(|(port, number)| (port.variable(), number.to_string())));
        if !self.shared.offer().gpus.is_empty() {
            // Without this variable, a program would use every GPU.
            let gpus: Vec<&str> = self.grant.more.gpus.iter().map(|part| &*part.id).collect();
            all.insert("CUDA_VISIBLE_DEVICES".into(), gpus.join(","));
        }
        let of_task = [
            ("SYNOD_JOB", self.job.clone()),
            ("SYNOD_TASK", self.task.to_string()),
            ("SYNOD_TASKS", job.count.to_string()),
            ("SYNOD_TOKEN", self.token.to_string()),
            ("SYNOD_NODE", settings.name.clone()),
            ("SYNOD_ENDPOINTS", settings.endpoints.join(",")),
        ];
        all.extend(of_task.map(|(name, value)| (name.to_owned(), value)));
        all
    }

    /// Reads `env_from` values from cluster files, which keeps them out of the job's records.
    async fn read_env(&self, job: &Job) -> Result<BTreeMap<String, String>, String> {
        let mut all = BTreeMap::new();
        for (name, file) in &job.env_from {
            let told = |why: String| format!("{name}: the cluster's file {file:?} {why}");
            let node = self.shared.session.files().get(file).await;
            let node = node.map_err(|e| told(format!("was not read: {e}")))?;
            let node = node.ok_or_else(|| {
                told(format!("is not there; `synod file set {file} VALUE --parents` makes it"))
            })?;
            let value = String::from_utf8(node.contents.to_vec());
            let value = value.map_err(|_| told("is not UTF-8".into()))?;
            if value.contains('\0') {
                return Err(told("has a zero byte, which no variable can have".into()));
            }
            // Editors add a trailing newline.
            let value = value.strip_suffix('\n').unwrap_or(&value);
            all.insert(name.clone(), value.to_owned());
        }
        Ok(all)
    }

    fn event_of_begin(&self) {
        let (job, task) = (self.job.clone(), self.task);
        Event::Began { job, task, node: self.shared.settings.name.clone() }.tell();
    }

    /// Registers the task if it is a service with a port.
    fn instance(&self, job: &Job, health: &Known) -> Option<Instance> {
        let port = *self.grant.more.ports.first().filter(|_| job.stays)?;
        let settings = &self.shared.settings;
        let plan = Plan {
            service: self.job.clone(),
            instance: instance_name(self.task, &settings.name),
            version: self.grant.version,
            host: host_of(&settings.address),
            port,
            path: job.check_path.clone(),
        };
        Some(Instance::begin(self.shared.client.clone(), plan, health.since_ms.is_some()))
    }

    /// Records that the task is running, and its health.
    async fn runs(&self, before: Option<&TaskRecord>, since_ms: u64, health: Known) {
        let settings = &self.shared.settings;
        let (node, address, token) = (settings.name.clone(), settings.address.clone(), self.token);
        let running = TaskState::Running { node, address, token, since_ms };
        let record = TaskRecord {
            healthy_ms: health.since_ms,
            unwell: health.why,
            ..TaskRecord::after(before, running)
        };
        let record = encode(&record);
        self.write(vec![Change::Put(keys::task(&self.job, self.task), record, 0)], false).await;
    }

    /// Reads a record, retrying until the agent gives up.
    async fn read<T: serde::de::DeserializeOwned>(&self, key: &str) -> Option<T> {
        loop {
            match self.shared.client.get(key).await {
                Ok(value) => return value.and_then(|value: Bytes| decode(&value)),
                Err(_) if self.shared.gives_up() => return None,
                Err(_) => tokio::time::sleep(AFTER_FAILURE).await,
            }
        }
    }

    /// Writes `changes` if the grant still exists. With `ended`, also releases the grant.
    async fn write(&self, changes: Vec<Change>, ended: bool) {
        let key = keys::grant(&self.shared.settings.name, &self.job, self.task);
        let back = ended.then(|| Change::Delete(key.clone()));
        let mut changes: Vec<Change> = changes.into_iter().chain(back).collect();
        let conditions = vec![Condition::Created(key, self.token)];
        loop {
            let write = self.shared.client.write_if(conditions.clone(), changes.clone(), None);
            match write.await {
                // A failed condition means the grant is gone, perhaps released by an earlier
                // attempt.
                Ok(_) => return,
                Err(Error::Unavailable(_)) if !self.shared.gives_up() => {
                    tokio::time::sleep(AFTER_FAILURE).await;
                }
                Err(e) => {
                    let (job, task) = (&*self.job, self.task);
                    tracing::warn!(job, task, error = %e, "what became of a task is not written");
                    if !ended || changes.len() == 1 || self.shared.gives_up() {
                        return;
                    }
                    // While the grant exists, the task would count as running and could not be
                    // stopped. Release only the grant; the scheduler then records the task as lost.
                    changes = changes.split_off(changes.len() - 1);
                }
            }
        }
    }
}

/// Returns whether a task keeps running while its node is cut off from the cluster.
fn lasts(job: &Job) -> bool {
    job.stays && !job.once
}

/// Resolves a command, or a closed channel, into the action for this task. `None` means kill.
fn meant(ask: Option<Ask>, job: &Job, leaves: bool) -> Option<Ask> {
    match ask {
        Some(Ask::Restart) if lasts(job) && !leaves => Some(Ask::Stay),
        Some(Ask::Restart) => Some(Ask::Close),
        None if lasts(job) => Some(Ask::Close),
        ask => ask,
    }
}

/// An optional pending future.
type Awaited<'a> = Option<Pin<Box<dyn Future<Output = ()> + Send + 'a>>>;

/// The outcome of a task on this node.
enum Outcome {
    Over(Run),
    /// The task gives up or has lost its grant, and the scheduler records its state.
    Gone,
    /// The task is handed over to the next agent.
    RunsOn(Box<Stays>),
}

/// A task's last known health.
#[derive(Clone, Debug, Default)]
struct Known {
    /// The time it became healthy, if it is.
    since_ms: Option<u64>,
    /// The health check's error.
    why: String,
}

impl Known {
    fn then(&self, checked: Checked) -> Known {
        let is_well = matches!(checked, Some(Ok(())));
        let since_ms = is_well.then(|| self.since_ms.unwrap_or_else(now_ms));
        Known { since_ms, why: checked.and_then(Result::err).unwrap_or_default() }
    }
}

/// Waits for an instance's health to change, or forever if there is no instance.
async fn checked(instance: &mut Option<Instance>) -> Checked {
    match instance {
        Some(instance) => instance.news().await,
        None => std::future::pending().await,
    }
}

/// Awaits the future, or waits forever if there is none.
async fn done(something: &mut Awaited<'_>) {
    match something {
        Some(something) => something.await,
        None => std::future::pending().await,
    }
}
