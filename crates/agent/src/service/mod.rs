//! The agent of one service instance: keeps its session alive, runs its health checks, campaigns
//! for leadership, and promotes and demotes the instance.

mod record;

use crate::Outcome;
use crate::check::{CheckFlags, Passed};
use crate::hold::{Held, Holding};
use crate::reports::{PhiFlags, Reports};
use crate::say;
use crate::shell::{self, LeftBehind};
use crate::signals::Signals;
use record::{Registered, in_vain, publish, register};
use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::process::Stdio;
use std::time::Duration;
use synod_client::{Client, Error, Lock, LockOptions, Session, SessionOptions, SessionState};
use synod_coord::{
    Duty, Health, InstanceRecord, Report, Role, ServiceMode, WARNING, handover_key, need_not_wait,
    office,
};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

/// Maximum time that an instance stays out of the election after stepping aside.
const ASIDE: Duration = Duration::from_secs(5);
/// Timeout for a hook.
const HOOK_WITHIN: Duration = Duration::from_secs(30);
/// Delay before campaigning again after an error.
const AFTER_REFUSAL: Duration = Duration::from_secs(1);
/// Polling interval for a successor during a handover.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// Time allowed for a command's ports to start responding.
const ANSWERS_WITHIN: Duration = Duration::from_secs(60);
/// Uptime after which a command counts as stable.
const STEADY_AFTER: Duration = Duration::from_secs(10);
/// Number of exits without a stable run after which a command counts as broken.
const ENDS_MAX: u32 = 2;
/// Delay before retrying a call to the cluster.
pub const AFTER_FAILURE: Duration = Duration::from_millis(200);
/// Delay before reporting that the cluster does not respond.
const TELL_AFTER: Duration = Duration::from_secs(2);
/// Timeout for releasing the lock or closing the session.
const RELEASE_WITHIN: Duration = Duration::from_secs(2);

/// An agent's configuration.
pub struct Plan {
    /// The service name.
    pub service: String,
    /// The instance name.
    pub instance: String,
    /// The address that clients connect to.
    pub address: String,
    /// The relative load-balancing weight.
    pub weight: Option<u32>,
    /// The instance's release version.
    pub version: String,
    /// Tags by which other programs select instances.
    pub tags: Vec<String>,
    /// Services that the instance depends on.
    pub needs: Vec<String>,
    /// Whether one instance is active, or all healthy ones.
    pub mode: ServiceMode,
    /// The health checks.
    pub checks: CheckFlags,
    /// Failure detector settings for the instance's reports.
    pub phi: PhiFlags,
    /// A still valid report that was made to an earlier agent.
    pub reported: Option<Report>,
    /// Hook run by `sh -c` before the instance becomes active.
    pub on_promote: Option<String>,
    /// Hook run by `sh -c` after the instance stops being active.
    pub on_demote: Option<String>,
    /// The session TTL.
    pub ttl: Duration,
    /// The heartbeat interval.
    pub heartbeat: Duration,
    /// The command to run while the instance is active; may be empty.
    pub command: Vec<String>,
}

impl Plan {
    /// Logs a message about this instance to stderr.
    pub fn say(&self, what: &str) {
        say::note(&format!("{}/{} {what}", self.service, self.instance));
    }
}

/// The reason an agent's session ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum End {
    Interrupted,
    Lost,
}

/// The way to stop the command on demotion.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Ending {
    /// Terminate gracefully, while no other instance can be active yet.
    InOrder,
    /// Kill immediately, because another instance may be active.
    AtOnce,
}

/// The agent's inputs: check results, handover requests (with their target) and the shutdown
/// signal.
struct Inbox {
    checks: mpsc::Receiver<Outcome<Passed>>,
    /// Tells the checks whether the command is running.
    runs: watch::Sender<bool>,
    /// Notifications that the instance has stopped reporting (`ttl` checks).
    silences: mpsc::Receiver<String>,
    handovers: mpsc::Receiver<String>,
    interrupt: watch::Receiver<bool>,
}

/// Runs the agent until it is interrupted. If the session is lost, opens a new one and rejoins as a
/// passive instance.
pub async fn run(client: Client, plan: Plan) -> Outcome {
    run_until(client, plan, interruptions()?).await
}

/// Like `run`, but stops when `interrupt` becomes true or its sender is dropped.
pub async fn run_until(client: Client, plan: Plan, interrupt: watch::Receiver<bool>) -> Outcome {
    let reports = Reports::follow(&client, &plan.service, &plan.instance, &plan.phi);
    reports.take(plan.reported.clone());
    // Without a command, another process serves the ports.
    let runs = watch::Sender::new(plan.command.is_empty());
    let mut inbox = Inbox {
        silences: reports.silences(plan.checks.ttl()),
        checks: plan.checks.run(Some(reports), Some(runs.subscribe())),
        runs,
        handovers: follow_handovers(client.clone(), &plan),
        interrupt,
    };
    let mut health = plan.checks.health();
    let (mut said, mut before) = (String::new(), None);
    loop {
        let options = SessionOptions {
            ttl: plan.ttl,
            heartbeat: Some(plan.heartbeat),
            // No grace period: an active instance stops at the deadline anyway.
            grace: Duration::ZERO,
            ..SessionOptions::named(&format!("{}/{}", plan.service, plan.instance))
        };
        let session = tokio::select! {
            session = client.open_session(options) => session,
            never = tell_of_silence(&plan, &mut said) => match never {},
            _ = inbox.interrupt.wait_for(|i| *i) => return Ok(()),
        };
        let session = match session {
            Ok(session) => session,
            Err(e) => {
                if let Some(why) = in_vain(&e) {
                    return Err(why);
                }
                // Log each distinct error once, not on every retry.
                let why = e.to_string();
                if why != said {
                    plan.say(&format!("has no session, and goes on trying: {why}"));
                    said = why;
                }
                tokio::time::sleep(AFTER_FAILURE).await;
                continue;
            }
        };
        said.clear();
        let end = one_life(&client, &plan, &session, before, &mut inbox, &mut health).await;
        before = Some(session.id());
        // The instance has stopped serving, so release anything it still holds.
        let closing = tokio::time::timeout(RELEASE_WITHIN, session.close());
        if end != Ok(End::Lost) {
            let _ = closing.await;
            return end.map(drop);
        }
        tokio::spawn(closing);
        plan.say("lost its session");
    }
}

/// Logs once that the cluster does not respond. Never returns.
async fn tell_of_silence(plan: &Plan, said: &mut String) -> Infallible {
    tokio::time::sleep(TELL_AFTER).await;
    let why = "the cluster does not answer; has it a quorum?";
    if why != said {
        plan.say(&format!("has no session, and goes on trying: {why}"));
        why.clone_into(said);
    }
    std::future::pending().await
}

/// Registers and runs the instance for the lifetime of one session.
async fn one_life(
    client: &Client,
    plan: &Plan,
    session: &Session,
    before: Option<i64>,
    inbox: &mut Inbox,
    health: &mut Health,
) -> Outcome<End> {
    let record = InstanceRecord {
        address: plan.address.clone(),
        weight: plan.weight,
        version: plan.version.clone(),
        tags: plan.tags.clone(),
        needs: plan.needs.clone(),
        mode: plan.mode,
        healthy: health.healthy(),
        ..InstanceRecord::default()
    };
    let registered = tokio::select! {
        registered = register(client, plan, session, before, &record) => registered?,
        _ = inbox.interrupt.wait_for(|i| *i) => return Ok(End::Interrupted),
    };
    match registered {
        Registered::Yes => Ok(Agent::new(client, plan, session, record).live(inbox, health).await),
        Registered::Lost => Ok(End::Lost),
    }
}

fn interruptions() -> Outcome<watch::Receiver<bool>> {
    let mut signals = Signals::listen()?;
    let (tx, rx) = watch::channel(false);
    tokio::spawn(async move {
        signals.end().await;
        let _ = tx.send(true);
        // Keep the sender alive, because dropping it would wake all receivers.
        std::future::pending::<()>().await;
    });
    Ok(rx)
}

fn follow_handovers(client: Client, plan: &Plan) -> mpsc::Receiver<String> {
    let (tx, rx) = mpsc::channel(1);
    let key = handover_key(&plan.service);
    tokio::spawn(async move {
        let mut asked = client.follow(&key);
        loop {
            match asked.next().await {
                Ok(to) => {
                    if tx.send(String::from_utf8_lossy(&to).into_owned()).await.is_err() {
                        return;
                    }
                }
                Err(_) => tokio::time::sleep(AFTER_FAILURE).await,
            }
        }
    });
    rx
}

type Contending<'a> = Pin<Box<dyn Future<Output = Result<Lock, Error>> + 'a>>;

/// An optional future.
type Awaited<'a> = Option<Pin<Box<dyn Future<Output = ()> + 'a>>>;

/// An instance's state during one session.
struct Agent<'a> {
    client: &'a Client,
    plan: &'a Plan,
    session: &'a Session,
    role: Role,
    begun: Instant,
    office: Option<Lock>,
    /// Resolves when leadership is revoked externally.
    deposed: Awaited<'a>,
    /// Resolves when a handover to another instance is over.
    followed: Awaited<'a>,
    active: bool,
    /// Whether the instance failed to serve and has not retried yet.
    unfit: bool,
    child: Option<Held>,
    /// The time the command last started.
    ran: Instant,
    /// Whether the command is starting and its ports have not responded yet.
    begins: bool,
    /// Whether the checked ports are the command's own: they were down when checks first passed.
    own_ports: Option<bool>,
    /// Number of exits since the last stable run.
    ends: u32,
    record: watch::Sender<InstanceRecord>,
}

impl<'a> Agent<'a> {
    fn new(
        client: &'a Client,
        plan: &'a Plan,
        session: &'a Session,
        record: InstanceRecord,
    ) -> Agent<'a> {
        let record = watch::Sender::new(record);
        let name = (plan.service.clone(), plan.instance.clone());
        tokio::spawn(publish(client.clone(), name, session.id(), record.subscribe()));
        Agent {
            client,
            plan,
            session,
            role: Role::new(plan.mode),
            begun: Instant::now(),
            office: None,
            deposed: None,
            followed: None,
            active: false,
            unfit: false,
            child: None,
            ran: Instant::now(),
            begins: false,
            own_ports: None,
            ends: 0,
            record,
        }
    }

    fn now_ms(&self) -> u64 {
        self.begun.elapsed().as_millis() as u64
    }

    /// Updates the record, which is published in the background so the agent never blocks.
    fn tell(&self, change: impl FnOnce(&mut InstanceRecord)) {
        self.record.send_modify(change);
    }

    async fn live(mut self, inbox: &mut Inbox, health: &mut Health) -> End {
        if let Some(healthy) = health.healthy() {
            self.believes(healthy, "");
        }
        let mut contending: Option<Contending<'a>> = None;
        loop {
            self.recover(health);
            let runs = self.plan.command.is_empty() || self.child.is_some();
            inbox.runs.send_if_modified(|before| std::mem::replace(before, runs) != runs);
            let duty = self.role.duty(self.now_ms());
            if self.active && duty != Duty::Serve {
                self.demote(Ending::InOrder).await;
                continue;
            }
            if !self.active && duty == Duty::Serve {
                self.promote(&inbox.interrupt).await;
                continue;
            }
            match duty {
                Duty::Contend if contending.is_none() => {
                    let (session, name) = (self.session, office(&self.plan.service));
                    let options = LockOptions {
                        // etcd clients see this value as the election's leader.
                        value: self.plan.instance.clone().into(),
                        ..LockOptions::default()
                    };
                    contending =
                        Some(Box::pin(async move { session.lock_with(&name, options).await }));
                }
                Duty::Rest => contending = None,
                _ => {}
            }
            let rested = self.begun + Duration::from_millis(self.role.rests_until_ms());
            let steady = self.ran + STEADY_AFTER;
            tokio::select! {
                biased;
                () = self.session.closer_than(self.session.kill_margin()) => {
                    self.demote(Ending::AtOnce).await;
                    return End::Lost;
                }
                _ = inbox.interrupt.wait_for(|i| *i) => {
                    self.demote(Ending::InOrder).await;
                    return End::Interrupted;
                }
                Some(to) = inbox.handovers.recv() => self.hand_over(&to),
                won = maybe(&mut contending) => {
                    contending = None;
                    match won {
                        Ok(lock) => self.enter(lock),
                        Err(Error::SessionOver) => return End::Lost,
                        Err(e) => {
                            self.plan.say(&format!("cannot contend: {e}"));
                            self.steps_aside(AFTER_REFUSAL);
                        }
                    }
                }
                () = maybe(&mut self.deposed) => {
                    self.plan.say("has lost the office: it was taken from it");
                    // Another instance may already be active.
                    self.demote(Ending::AtOnce).await;
                }
                () = maybe(&mut self.followed) => {
                    self.followed = None;
                    self.role.returns();
                }
                Some(result) = inbox.checks.recv() => self.checked(result, health),
                Some(why) = inbox.silences.recv() => {
                    if health.fails() {
                        self.believes(false, &why);
                    }
                }
                code = ended(&mut self.child, self.session) => self.command_ended(&code).await,
                () = tokio::time::sleep_until(steady), if self.ends > 0 && self.child.is_some() => {
                    self.ends = 0;
                    self.recovers(health);
                }
                () = tokio::time::sleep_until(rested), if rested > Instant::now() => {}
            }
        }
    }

    async fn command_ended(&mut self, code: &str) {
        self.child = None;
        self.ends += 1;
        let why = match self.ends {
            1 => format!("its command ended ({code})"),
            ends => format!("its command has ended {ends} times soon after its start ({code})"),
        };
        self.plan.say(&format!("is no longer active: {why}"));
        // Demote now. After a delay the backoff could be over, leaving the instance active without
        // a command.
        self.demote(Ending::InOrder).await;
        // In active/active mode there is no leadership to yield, so restart sooner.
        self.steps_aside(match self.plan.mode {
            ServiceMode::ActivePassive => ASIDE,
            ServiceMode::ActiveActive => AFTER_FAILURE,
        });
        self.unfit = true;
        self.tell(|record| (record.healthy, record.why) = (Some(false), short(&why)));
    }

    /// Takes up leadership.
    fn enter(&mut self, lock: Lock) {
        let (client, sequencer) = (self.client, lock.sequencer().clone());
        self.deposed = Some(Box::pin(async move { client.lost(&sequencer).await }));
        self.office = Some(lock);
        self.role.holds(true);
    }

    /// Handles the result of a round of checks.
    fn checked(&mut self, result: Outcome<Passed>, health: &mut Health) {
        if let Ok(passed) = &result {
            self.own_ports.get_or_insert(*passed == Passed::Others);
        }
        if self.begins {
            match &result {
                Ok(Passed::All | Passed::Warns(_)) => {
                    self.begins = false;
                    self.recovers(health);
                }
                Err(why) if self.ran.elapsed() < ANSWERS_WITHIN => {
                    return self.tell(|record| record.why = short(why));
                }
                _ => {}
            }
        }
        let warning = match &result {
            Ok(Passed::Warns(words)) => short(&format!("{WARNING}{words}")),
            _ => String::new(),
        };
        let why = result.err().unwrap_or_default();
        match health.checked(why.is_empty()) {
            Some(healthy) => self.believes(healthy, &why),
            // Still failing, but the reason may have changed.
            None if health.healthy() == Some(false) && !why.is_empty() => {
                let why = short(&why);
                self.record.send_if_modified(|record| {
                    let other = record.why != why;
                    record.why = why;
                    other
                });
            }
            None => {}
        }
        self.record.send_if_modified(|record| {
            let is_other =
                record.why != warning && (record.warning().is_some() || !warning.is_empty());
            let changes = is_other && record.healthy == Some(true);
            if changes {
                record.why = warning;
            }
            changes
        });
    }

    fn believes(&mut self, healthy: bool, why: &str) {
        self.role.is_healthy(healthy);
        self.plan.say(if healthy { "is healthy" } else { "is failing" });
        let fit = self.is_fit();
        self.tell(|record| {
            record.healthy = Some(healthy && fit);
            if fit || !healthy {
                record.why = short(why);
            }
        });
    }

    /// Handles an operator's failover request.
    fn hand_over(&mut self, to: &str) {
        let may_follow = to == self.plan.instance || (to.is_empty() && self.office.is_none());
        if may_follow {
            // This request supersedes any earlier handover.
            if self.followed.take().is_some() {
                self.role.returns();
            }
        } else {
            self.steps_aside(ASIDE);
            let (client, plan, to) = (self.client, self.plan, to.to_owned());
            self.followed = Some(Box::pin(async move { followed(client, plan, &to).await }));
        }
    }

    fn environment(&self) -> Vec<(&'static str, String)> {
        let mut all = vec![
            ("SYNOD_SERVICE", self.plan.service.clone()),
            ("SYNOD_INSTANCE", self.plan.instance.clone()),
            ("SYNOD_SESSION", format!("{:x}", self.session.id())),
        ];
        if let Some(lock) = &self.office {
            all.push(("SYNOD_TOKEN", lock.token().to_string()));
            all.push(("SYNOD_SEQUENCER", lock.sequencer().to_string()));
        }
        all
    }

    async fn promote(&mut self, interrupt: &watch::Receiver<bool>) {
        self.active = true;
        if let Some(hook) = &self.plan.on_promote
            && let Err(e) = self.on_promote(hook, interrupt.clone()).await
        {
            return self.refuse(&format!("could not be promoted: {e}"));
        }
        if let Some((program, args)) = self.plan.command.split_first() {
            let holding = Holding { environment: self.environment(), says: String::new() };
            match Held::spawn(program, args, &holding, Some(self.session)) {
                Ok(child) => (self.child, self.ran) = (Some(child), Instant::now()),
                Err(e) => return self.refuse(&e),
            }
            self.begins = self.plan.checks.ask_a_port() && self.own_ports != Some(false);
        }
        let token = self.office.as_ref().map_or(0, Lock::token);
        self.plan.say(&format!("is active, token {token}"));
        let unknown = self.begins && self.is_fit();
        self.tell(|record| {
            (record.active, record.token) = (true, token);
            if unknown {
                record.healthy = None;
            }
        });
    }

    /// Marks the instance as unable to serve, and steps aside.
    fn refuse(&mut self, why: &str) {
        self.plan.say(why);
        self.steps_aside(ASIDE);
        // Report it as unhealthy, so that no handover waits for it.
        self.unfit = true;
        self.followed = None;
        self.tell(|record| (record.healthy, record.why) = (Some(false), short(why)));
    }

    /// Lets an instance that failed to serve retry once its backoff is over.
    fn recover(&mut self, health: &Health) {
        if self.unfit && self.now_ms() >= self.role.rests_until_ms() {
            self.unfit = false;
            self.recovers(health);
        }
    }

    /// Returns whether the instance can serve, disregarding its checks.
    fn is_fit(&self) -> bool {
        !self.unfit && self.ends < ENDS_MAX
    }

    /// Publishes the checks' health again, unless the instance is still unfit or starting.
    fn recovers(&self, health: &Health) {
        if !self.is_fit() || self.begins {
            return;
        }
        let healthy = health.healthy();
        self.tell(|record| {
            record.healthy = healthy;
            if healthy == Some(true) {
                record.why.clear();
            }
        });
    }

    fn steps_aside(&mut self, time: Duration) {
        self.role.steps_aside(self.now_ms() + time.as_millis() as u64);
    }

    /// Stops serving, and only then releases leadership.
    async fn demote(&mut self, how: Ending) {
        if let Some(mut child) = self.child.take() {
            match how {
                Ending::InOrder => child.end(self.session, maybe(&mut self.deposed)).await,
                Ending::AtOnce => child.kill().await,
            }
        }
        if std::mem::take(&mut self.active) {
            if let Some(hook) = &self.plan.on_demote
                && let Err(e) = self.on_demote(hook).await
            {
                self.plan.say(&format!("on-demote: {e}"));
            }
            self.plan.say("is passive");
        }
        self.begins = false;
        self.deposed = None;
        self.role.holds(false);
        self.tell(|record| (record.active, record.token) = (false, 0));
        if let Some(lock) = self.office.take()
            && *self.session.state().borrow() == SessionState::Safe
        {
            let _ = tokio::time::timeout(RELEASE_WITHIN, lock.release()).await;
        }
    }

    /// Runs the promote hook under a watchdog, like a held command. Kills the hook and its
    /// descendants unless it succeeds.
    async fn on_promote(&mut self, hook: &str, mut interrupt: watch::Receiver<bool>) -> Outcome {
        let holding = Holding { environment: self.environment(), says: String::new() };
        let args = ["-c".to_owned(), format!("exec </dev/null; {hook}")];
        let mut held = Held::spawn("sh", &args, &holding, Some(self.session))?;
        let late = Instant::now() + HOOK_WITHIN;
        let why = loop {
            tokio::select! {
                status = held.program.ended() => match status {
                    Ok(status) if status.success() => return Ok(()),
                    Ok(status) => break format!("{hook}: {status}"),
                    Err(e) => break format!("sh: {e}"),
                },
                () = held.watchdog.keep_quiet(Some(self.session)) => {}
                () = self.session.closer_than(self.session.kill_margin()) => {
                    break "the session is in doubt".to_owned();
                }
                () = maybe(&mut self.deposed) => break "the office was taken from it".to_owned(),
                _ = interrupt.wait_for(|i| *i) => break "interrupted".to_owned(),
                () = tokio::time::sleep_until(late) => break self.late(hook),
            }
        };
        held.kill().await;
        Err(why)
    }

    /// Formats a hook's timeout error.
    fn late(&self, hook: &str) -> String {
        format!("{hook}: not done within {} s", HOOK_WITHIN.as_secs())
    }

    /// Runs the demote hook without a watchdog. Only its timeout interrupts it.
    async fn on_demote(&self, command: &str) -> Outcome {
        let environment = self.environment();
        let run = shell::run(command, &environment, Stdio::inherit(), LeftBehind::Stays);
        match tokio::time::timeout(HOOK_WITHIN, run).await {
            Ok(done) => done,
            Err(_) => Err(self.late(command)),
        }
    }
}

/// Awaits the future, or waits forever if there is none.
async fn maybe<F: Future + Unpin>(awaited: &mut Option<F>) -> F::Output {
    match awaited {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}

/// Waits for the command to exit while feeding its watchdog, or forever if there is none.
async fn ended(child: &mut Option<Held>, session: &Session) -> String {
    let Some(held) = child else { return std::future::pending().await };
    loop {
        tokio::select! {
            status = held.program.ended() => {
                held.program.end_rest();
                return status.map_or_else(|e| e.to_string(), |s| s.to_string());
            }
            () = held.watchdog.keep_quiet(Some(session)) => {}
        }
    }
}

/// Waits until a successor has taken over, or none can.
async fn followed(client: &Client, plan: &Plan, to: &str) {
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let all = client.instances(Some(&plan.service)).await;
        if all.is_ok_and(|all| need_not_wait(&all, &plan.instance, to)) {
            return;
        }
    }
}

/// Truncates a failure message to 200 bytes for the record.
fn short(why: &str) -> String {
    let end = (0..=why.len().min(200)).rev().find(|at| why.is_char_boundary(*at));
    why[..end.unwrap_or(0)].to_owned()
}
