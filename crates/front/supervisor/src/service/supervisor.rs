//! Supervises an instance during one session: campaigns for leadership, promotes and demotes the
//! instance, and runs its command and hooks.

use super::record::publish;
use super::{Inbox, InstanceConfig, RELEASE_TIMEOUT, RETRY_DELAY, SessionEnd};
use crate::CliResult;
use crate::guarded::{GuardedCommand, HeldResource};
use crate::shell::{self, Leftovers};
use std::future::Future;
use std::pin::Pin;
use std::process::Stdio;
use std::time::Duration;
use synod_client::{Client, Error, Lock, LockOptions, Session, SessionState};
use synod_health::{CheckPass, CheckResult};
use synod_kv_coordination::{
    HealthTracker, InstanceAction, InstanceRecord, InstanceRole, ServiceMode, WARNING_PREFIX,
    can_stop_yielding, leader_lock_name,
};
use tokio::sync::watch;
use tokio::time::Instant;

/// Maximum time that an instance stays out of the election after stepping aside.
const STEP_ASIDE_MAX: Duration = Duration::from_secs(5);
/// Timeout for a hook.
const HOOK_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay before campaigning again after an error.
const CAMPAIGN_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Polling interval for a successor during a handover.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time allowed for a command's ports to start responding.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// Uptime after which a command counts as stable.
const STABLE_AFTER: Duration = Duration::from_secs(10);
/// Number of exits without a stable run after which a command counts as broken.
const CRASHES_MAX: u32 = 2;

/// The way to stop the command on demotion.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StopMode {
    /// Terminate gracefully, while no other instance can be active yet.
    Graceful,
    /// Kill immediately, because another instance may be active.
    Immediate,
}

type Campaign<'a> = Pin<Box<dyn Future<Output = Result<Lock, Error>> + 'a>>;

/// An optional future.
type PendingFuture<'a> = Option<Pin<Box<dyn Future<Output = ()> + 'a>>>;

/// An instance's state during one session.
pub(super) struct Supervisor<'a> {
    client: &'a Client,
    config: &'a InstanceConfig,
    session: &'a Session,
    role: InstanceRole,
    started: Instant,
    leadership: Option<Lock>,
    /// Resolves when leadership is revoked externally.
    deposed: PendingFuture<'a>,
    /// Resolves when a handover to another instance is over.
    handover_done: PendingFuture<'a>,
    active: bool,
    /// Whether the instance failed to serve and has not retried yet.
    failed_to_serve: bool,
    child: Option<GuardedCommand>,
    /// The time the command last started.
    command_started: Instant,
    /// Whether the command is starting and its ports have not responded yet.
    starting: bool,
    /// Whether the checked ports are the command's own: they were down when checks first passed.
    own_ports: Option<bool>,
    /// Number of exits since the last stable run.
    crashes: u32,
    record: watch::Sender<InstanceRecord>,
}

impl<'a> Supervisor<'a> {
    pub(super) fn new(
        client: &'a Client,
        config: &'a InstanceConfig,
        session: &'a Session,
        record: InstanceRecord,
    ) -> Supervisor<'a> {
        let record = watch::Sender::new(record);
        let name = (config.service.clone(), config.instance.clone());
        synod_task::spawn(publish(client.clone(), name, session.id(), record.subscribe()));
        Supervisor {
            client,
            config,
            session,
            role: InstanceRole::new(config.mode),
            started: Instant::now(),
            leadership: None,
            deposed: None,
            handover_done: None,
            active: false,
            failed_to_serve: false,
            child: None,
            command_started: Instant::now(),
            starting: false,
            own_ports: None,
            crashes: 0,
            record,
        }
    }

    fn now_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    /// Updates the record, which is published in the background so the agent never blocks.
    fn update_record(&self, change: impl FnOnce(&mut InstanceRecord)) {
        self.record.send_modify(change);
    }

    pub(super) async fn supervise(
        mut self,
        inbox: &mut Inbox,
        health: &mut HealthTracker,
    ) -> SessionEnd {
        if let Some(healthy) = health.healthy() {
            self.set_health(healthy, "");
        }
        let mut campaign: Option<Campaign<'a>> = None;
        loop {
            self.retry_if_due(health);
            let is_running = self.config.command.is_empty() || self.child.is_some();
            inbox
                .is_running
                .send_if_modified(|before| std::mem::replace(before, is_running) != is_running);
            let action = self.role.action(self.now_ms());
            if self.active && action != InstanceAction::Serve {
                self.demote(StopMode::Graceful).await;
                continue;
            }
            if !self.active && action == InstanceAction::Serve {
                self.promote(&inbox.interrupt).await;
                continue;
            }
            match action {
                InstanceAction::Contend if campaign.is_none() => {
                    let session = self.session;
                    let name = leader_lock_name(&self.config.service);
                    let options = LockOptions {
                        // etcd clients see this value as the election's leader.
                        value: self.config.instance.clone().into(),
                        ..LockOptions::default()
                    };
                    campaign =
                        Some(Box::pin(async move { session.lock_with(&name, options).await }));
                }
                InstanceAction::Idle => campaign = None,
                _ => {}
            }
            let idle_until = self.started + Duration::from_millis(self.role.idle_until_ms());
            let stable_at = self.command_started + STABLE_AFTER;
            tokio::select! {
                biased;
                () = self.session.closer_than(self.session.kill_margin()) => {
                    self.demote(StopMode::Immediate).await;
                    return SessionEnd::Lost;
                }
                _ = inbox.interrupt.wait_for(|i| *i) => {
                    self.demote(StopMode::Graceful).await;
                    return SessionEnd::Interrupted;
                }
                Some(to) = inbox.handovers.recv() => self.hand_over(&to),
                won = await_pending(&mut campaign) => {
                    campaign = None;
                    match won {
                        Ok(lock) => self.become_leader(lock),
                        Err(Error::SessionOver) => return SessionEnd::Lost,
                        Err(e) => {
                            self.config.log(&format!("cannot campaign for leadership: {e}"));
                            self.step_aside(CAMPAIGN_RETRY_DELAY);
                        }
                    }
                }
                () = await_pending(&mut self.deposed) => {
                    self.config.log("was deposed as leader");
                    // Another instance may already be active.
                    self.demote(StopMode::Immediate).await;
                }
                () = await_pending(&mut self.handover_done) => {
                    self.handover_done = None;
                    self.role.stop_yielding();
                }
                Some(result) = inbox.checks.recv() => self.on_check_result(result, health),
                Some(reason) = inbox.silences.recv() => {
                    if health.mark_unhealthy() {
                        self.set_health(false, &reason);
                    }
                }
                code = wait_for_exit(&mut self.child, self.session) => self.command_ended(&code).await,
                () = tokio::time::sleep_until(stable_at), if self.crashes > 0 && self.child.is_some() => {
                    self.crashes = 0;
                    self.republish_health(health);
                }
                () = tokio::time::sleep_until(idle_until), if idle_until > Instant::now() => {}
            }
        }
    }

    async fn command_ended(&mut self, code: &str) {
        self.child = None;
        self.crashes += 1;
        let reason = match self.crashes {
            1 => format!("its command exited ({code})"),
            ends => format!("its command exited {ends} times shortly after starting ({code})"),
        };
        self.config.log(&format!("is no longer active: {reason}"));
        // Demote now. After a delay the backoff could be over, leaving the instance active without
        // a command.
        self.demote(StopMode::Graceful).await;
        // In active/active mode there is no leadership to yield, so restart sooner.
        self.step_aside(match self.config.mode {
            ServiceMode::ActivePassive => STEP_ASIDE_MAX,
            ServiceMode::ActiveActive => RETRY_DELAY,
        });
        self.failed_to_serve = true;
        self.update_record(|record| {
            (record.healthy, record.why) = (Some(false), truncate_reason(&reason))
        });
    }

    /// Takes up leadership.
    fn become_leader(&mut self, lock: Lock) {
        let client = self.client;
        let sequencer = lock.sequencer().clone();
        self.deposed = Some(Box::pin(async move { client.lost(&sequencer).await }));
        self.leadership = Some(lock);
        self.role.set_holds_lock(true);
    }

    /// Handles the result of a round of checks.
    fn on_check_result(&mut self, result: CheckResult, health: &mut HealthTracker) {
        let result = result.map_err(|failure| failure.to_string());
        if let Ok(passed) = &result {
            self.own_ports.get_or_insert(*passed == CheckPass::PortsPending);
        }
        if self.starting {
            match &result {
                Ok(CheckPass::All | CheckPass::Warning(_)) => {
                    self.starting = false;
                    self.republish_health(health);
                }
                Err(error) if self.command_started.elapsed() < STARTUP_TIMEOUT => {
                    return self.update_record(|record| record.why = truncate_reason(error));
                }
                _ => {}
            }
        }
        let warning = match &result {
            Ok(CheckPass::Warning(message)) => {
                truncate_reason(&format!("{WARNING_PREFIX}{message}"))
            }
            _ => String::new(),
        };
        let error = result.err().unwrap_or_default();
        match health.record_check(error.is_empty()) {
            Some(healthy) => self.set_health(healthy, &error),
            // Still failing, but the reason may have changed.
            None if health.healthy() == Some(false) && !error.is_empty() => {
                let error = truncate_reason(&error);
                self.record.send_if_modified(|record| {
                    let changed = record.why != error;
                    record.why = error;
                    changed
                });
            }
            None => {}
        }
        self.record.send_if_modified(|record| {
            let warning_differs =
                record.why != warning && (record.warning().is_some() || !warning.is_empty());
            let changed = warning_differs && record.healthy == Some(true);
            if changed {
                record.why = warning;
            }
            changed
        });
    }

    fn set_health(&mut self, healthy: bool, reason: &str) {
        self.role.set_healthy(healthy);
        self.config.log(if healthy { "is healthy" } else { "is failing" });
        let fit = self.is_fit();
        self.update_record(|record| {
            record.healthy = Some(healthy && fit);
            if fit || !healthy {
                record.why = truncate_reason(reason);
            }
        });
    }

    /// Handles an operator's failover request.
    fn hand_over(&mut self, to: &str) {
        let may_take_over =
            to == self.config.instance || (to.is_empty() && self.leadership.is_none());
        if may_take_over {
            // This request supersedes any earlier handover.
            if self.handover_done.take().is_some() {
                self.role.stop_yielding();
            }
        } else {
            self.step_aside(STEP_ASIDE_MAX);
            let client = self.client;
            let config = self.config;
            let to = to.to_owned();
            self.handover_done =
                Some(Box::pin(async move { wait_for_successor(client, config, &to).await }));
        }
    }

    fn environment(&self) -> Vec<(&'static str, String)> {
        let mut variables = vec![
            ("SYNOD_SERVICE", self.config.service.clone()),
            ("SYNOD_INSTANCE", self.config.instance.clone()),
            ("SYNOD_SESSION", format!("{:x}", self.session.id())),
        ];
        if let Some(lock) = &self.leadership {
            variables.push(("SYNOD_TOKEN", lock.token().to_string()));
            variables.push(("SYNOD_SEQUENCER", lock.sequencer().to_string()));
        }
        variables
    }

    async fn promote(&mut self, interrupt: &watch::Receiver<bool>) {
        self.active = true;
        if let Some(hook) = &self.config.on_promote
            && let Err(e) = self.on_promote(hook, interrupt.clone()).await
        {
            return self.mark_failed_to_serve(&format!("could not be promoted: {e}"));
        }
        if let Some((program, args)) = self.config.command.split_first() {
            let resource = HeldResource { environment: self.environment(), message: String::new() };
            match GuardedCommand::spawn(program, args, &resource, Some(self.session)) {
                Ok(child) => (self.child, self.command_started) = (Some(child), Instant::now()),
                Err(e) => return self.mark_failed_to_serve(&e),
            }
            self.starting = self.config.checks.has_port_check() && self.own_ports != Some(false);
        }
        let token = self.leadership.as_ref().map_or(0, Lock::token);
        self.config.log(&format!("is active, token {token}"));
        let health_unknown = self.starting && self.is_fit();
        self.update_record(|record| {
            (record.active, record.token) = (true, token);
            if health_unknown {
                record.healthy = None;
            }
        });
    }

    /// Marks the instance as unable to serve, and steps aside.
    fn mark_failed_to_serve(&mut self, reason: &str) {
        self.config.log(reason);
        self.step_aside(STEP_ASIDE_MAX);
        // Report it as unhealthy, so that no handover waits for it.
        self.failed_to_serve = true;
        self.handover_done = None;
        self.update_record(|record| {
            (record.healthy, record.why) = (Some(false), truncate_reason(reason))
        });
    }

    /// Lets an instance that failed to serve retry once its backoff is over.
    fn retry_if_due(&mut self, health: &HealthTracker) {
        if self.failed_to_serve && self.now_ms() >= self.role.idle_until_ms() {
            self.failed_to_serve = false;
            self.republish_health(health);
        }
    }

    /// Returns whether the instance can serve, disregarding its checks.
    fn is_fit(&self) -> bool {
        !self.failed_to_serve && self.crashes < CRASHES_MAX
    }

    /// Publishes the checks' health again, unless the instance is still unfit or starting.
    fn republish_health(&self, health: &HealthTracker) {
        if !self.is_fit() || self.starting {
            return;
        }
        let healthy = health.healthy();
        self.update_record(|record| {
            record.healthy = healthy;
            if healthy == Some(true) {
                record.why.clear();
            }
        });
    }

    fn step_aside(&mut self, duration: Duration) {
        self.role.yield_until(self.now_ms() + duration.as_millis() as u64);
    }

    /// Stops serving, and only then releases leadership.
    async fn demote(&mut self, mode: StopMode) {
        if let Some(mut child) = self.child.take() {
            match mode {
                StopMode::Graceful => {
                    child.terminate(self.session, await_pending(&mut self.deposed)).await
                }
                StopMode::Immediate => child.kill().await,
            }
        }
        if std::mem::take(&mut self.active) {
            if let Some(hook) = &self.config.on_demote
                && let Err(e) = self.on_demote(hook).await
            {
                self.config.log(&format!("on-demote: {e}"));
            }
            self.config.log("is passive");
        }
        self.starting = false;
        self.deposed = None;
        self.role.set_holds_lock(false);
        self.update_record(|record| (record.active, record.token) = (false, 0));
        if let Some(lock) = self.leadership.take()
            && *self.session.state().borrow() == SessionState::Safe
        {
            let _ = tokio::time::timeout(RELEASE_TIMEOUT, lock.release()).await;
        }
    }

    /// Runs the promote hook under a watchdog, like a held command. Kills the hook and its
    /// descendants unless it succeeds.
    async fn on_promote(&mut self, hook: &str, mut interrupt: watch::Receiver<bool>) -> CliResult {
        let resource = HeldResource { environment: self.environment(), message: String::new() };
        let args = ["-c".to_owned(), format!("exec </dev/null; {hook}")];
        let mut guarded = GuardedCommand::spawn("sh", &args, &resource, Some(self.session))?;
        let deadline = Instant::now() + HOOK_TIMEOUT;
        let reason = loop {
            tokio::select! {
                status = guarded.program.wait_for_exit() => match status {
                    Ok(status) if status.success() => return Ok(()),
                    Ok(status) => break format!("{hook}: {status}"),
                    Err(e) => break format!("sh: {e}"),
                },
                () = guarded.watchdog.feed(Some(self.session)) => {}
                () = self.session.closer_than(self.session.kill_margin()) => {
                    break "the session may be about to expire".to_owned();
                }
                () = await_pending(&mut self.deposed) => break "the instance was deposed as leader".to_owned(),
                _ = interrupt.wait_for(|i| *i) => break "interrupted".to_owned(),
                () = tokio::time::sleep_until(deadline) => break self.timeout_error(hook),
            }
        };
        guarded.kill().await;
        Err(reason)
    }

    /// Formats a hook's timeout error.
    fn timeout_error(&self, hook: &str) -> String {
        format!("{hook}: timed out after {} s", HOOK_TIMEOUT.as_secs())
    }

    /// Runs the demote hook without a watchdog. Only its timeout interrupts it.
    async fn on_demote(&self, command: &str) -> CliResult {
        let environment = self.environment();
        let run = shell::run(command, &environment, Stdio::inherit(), Leftovers::Keep);
        match tokio::time::timeout(HOOK_TIMEOUT, run).await {
            Ok(done) => done,
            Err(_) => Err(self.timeout_error(command)),
        }
    }
}

/// Awaits the future, or waits forever if there is none.
async fn await_pending<F: Future + Unpin>(awaited: &mut Option<F>) -> F::Output {
    match awaited {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}

/// Waits for the command to exit while feeding its watchdog, or forever if there is none.
async fn wait_for_exit(child: &mut Option<GuardedCommand>, session: &Session) -> String {
    let Some(held) = child else { return std::future::pending().await };
    loop {
        tokio::select! {
            status = held.program.wait_for_exit() => {
                held.program.kill_remaining();
                return status.map_or_else(|e| e.to_string(), |s| s.to_string());
            }
            () = held.watchdog.feed(Some(session)) => {}
        }
    }
}

/// Waits until a successor has taken over, or none can.
async fn wait_for_successor(client: &Client, config: &InstanceConfig, to: &str) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let instances = client.instances(Some(&config.service)).await;
        if instances.is_ok_and(|instances| can_stop_yielding(&instances, &config.instance, to)) {
            return;
        }
    }
}

/// Truncates a failure message to 200 bytes for the record.
fn truncate_reason(reason: &str) -> String {
    let end = (0..=reason.len().min(200)).rev().find(|pos| reason.is_char_boundary(*pos));
    reason[..end.unwrap_or(0)].to_owned()
}
