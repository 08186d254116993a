//! `synod elect`: campaigns in an election and runs a command while it is the leader.

use super::ConnectArgs;
use super::etcd_locks::EtcdSession;
use super::locks::{
    CLOSE_TIMEOUT, RETRY_DELAY, SessionFlags, WaitError, close_session, held_lock, is_session_safe,
    open, reopen_session, wait_for_jeopardy,
};
use super::observe;
use crate::CliResult;
use clap::Args;
use synod_cli_base::print;
use synod_client::{Candidacy, Candidate, Client, Error, Leadership, Session, Stop};
use synod_health::{Check, CheckFlags, CheckResult};
use synod_kv_coordination::HealthTracker;
use synod_supervisor::guarded::{CommandEnd, run_until};
use synod_supervisor::signals::{Signals, abandon_wait};
use tokio::sync::mpsc;

/// Arguments of `synod elect`.
#[derive(Args)]
pub struct ElectArgs {
    /// Election name
    name: String,
    /// Value to publish when elected [default, with a command: host and process id]. With neither a
    /// value nor a command, watch the leader
    value: Option<String>,
    /// Candidate priority. When there is no leader, the highest wins; ties go to the earliest
    /// candidate
    #[arg(long, default_value_t = 0, allow_negative_numbers = true, value_name = "N")]
    priority: i64,
    /// Make a leader with a lower priority resign, and take over
    #[arg(long)]
    preempt: bool,
    /// Show the leader and the candidates without campaigning
    #[arg(long, conflicts_with_all = ["value", "preempt", "check", "command"])]
    show: bool,
    #[command(flatten)]
    checks: CheckFlags,
    #[command(flatten)]
    session: SessionFlags,
    #[command(flatten)]
    connect: ConnectArgs,
    /// Command to run while leader (after --). If omitted, stay in the election until interrupted
    #[arg(last = true)]
    command: Vec<String>,
}

impl ElectArgs {
    /// Returns whether this is a candidate rather than an observer.
    pub fn is_candidate(&self) -> bool {
        self.value.is_some() || !self.command.is_empty()
    }

    pub(crate) async fn run(self) -> CliResult {
        let owner = (!self.command.is_empty()).then(|| self.session.owner());
        let client = self.connect.client().await?;
        let Some(value) = self.value.clone().or(owner) else {
            return observe::follow(&self.connect, &client, &self.name, self.show).await;
        };
        if value.is_empty() {
            return Err("a candidate's value must not be empty".into());
        }
        if self.checks.check.iter().any(|c| matches!(c, Check::Ttl(_))) {
            return Err(
                "ttl checks are only supported for services, not for election candidates".into()
            );
        }
        let mut signals = Signals::listen()?;
        let Some(mut session) = open(&self.connect, &client, &self.session).await? else {
            return self.run_on_etcd(value).await;
        };
        let mut monitor = HealthMonitor {
            results: (!self.checks.check.is_empty()).then(|| self.checks.run(None, None)),
            health: self.checks.health(),
        };
        loop {
            let outcome =
                self.run_candidate(&client, &session, &value, &mut monitor, &mut signals).await;
            if !matches!(outcome, Err(WaitError::Failed(Error::SessionOver))) {
                close_session(session).await;
            }
            match outcome {
                Ok(code) => return crate::exit_like(code),
                Err(WaitError::Other(reason)) => return Err(reason),
                // The candidate was not the leader, so it can campaign again.
                Err(WaitError::Failed(Error::SessionOver)) => {
                    print::note(
                        "the session ended while waiting for leadership; opening a new session",
                    );
                    session = reopen_session(&client, &self.session, &mut signals).await?;
                }
                Err(WaitError::Failed(e)) => return Err(e.to_string()),
            }
        }
    }

    async fn run_on_etcd(self, value: String) -> CliResult {
        if self.priority != 0 || self.preempt || !self.checks.check.is_empty() {
            return Err(
                "this server supports only etcd elections, which do not support --priority, --preempt or --check"
                    .into(),
            );
        }
        let session = EtcdSession::open(&self.connect, self.session.ttl as i64).await?;
        session.campaign(self.name, value, &self.command).await
    }

    /// Stays in the election until the command exits, and returns its exit code.
    async fn run_candidate(
        &self,
        client: &Client,
        session: &Session,
        value: &str,
        monitor: &mut HealthMonitor,
        signals: &mut Signals,
    ) -> Result<i32, WaitError> {
        let candidacy = Candidacy {
            priority: self.priority,
            // A candidate with health checks counts as failing until they pass.
            failing: monitor.is_failing(),
            preempts: self.preempt,
            owner: self.session.owner(),
            value: value.to_owned().into(),
        };
        let candidate = session.stand(&self.name, candidacy).await.map_err(WaitError::Failed)?;
        let outcome = loop {
            let leadership =
                match campaign_until_elected(&candidate, session, monitor, signals).await {
                    Ok(leadership) => leadership,
                    Err(e) => break Err(e),
                };
            match self.lead(client, session, &leadership, monitor, signals).await {
                Ok(CommandEnd::Exited(code)) => {
                    resign_if_safe(leadership, session).await;
                    break Ok(code);
                }
                Ok(CommandEnd::Stopped(reason)) => {
                    print::note(&format!("{} resigns: {reason}", self.session.owner()));
                    resign_if_safe(leadership, session).await;
                }
                // Leadership was revoked but the session is intact, so campaign again.
                Ok(CommandEnd::Lost(reason)) if session.is_safe() => print::note(&reason),
                Ok(CommandEnd::Lost(reason)) | Err(reason) => {
                    break Err(WaitError::Other(reason));
                }
            }
        };
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, candidate.withdraw()).await;
        outcome
    }

    /// Runs the command while the candidate is the leader.
    async fn lead(
        &self,
        client: &Client,
        session: &Session,
        leadership: &Leadership<'_>,
        monitor: &mut HealthMonitor,
        signals: &mut Signals,
    ) -> CliResult<CommandEnd> {
        let holding = held_lock(&self.name, session, leadership.token(), leadership.sequencer());
        let leadership_lost = async {
            tokio::select! {
                reason = wait_for_jeopardy(session, "lead") => reason,
                () = client.lost(leadership.sequencer()) => {
                    "leadership was revoked; another candidate may be the leader now".to_owned()
                }
            }
        };
        let should_resign = async {
            tokio::select! {
                reason = monitor.wait_unhealthy() => format!("this candidate's health check is failing: {reason}"),
                stop = leadership.must_stop(session.kill_margin()) => match stop {
                    Stop::Outranked(rival) => format!("{rival} has a higher priority"),
                    // The `leadership_lost` future handles these cases by killing the command.
                    Stop::Deadline | Stop::Deposed => std::future::pending().await,
                },
            }
        };
        run_until(&self.command, &holding, Some(session), signals, leadership_lost, should_resign)
            .await
    }
}

/// The state of the candidate's health checks.
struct HealthMonitor {
    /// `None` if no checks are configured.
    results: Option<mpsc::Receiver<CheckResult>>,
    health: HealthTracker,
}

impl HealthMonitor {
    fn is_failing(&self) -> bool {
        self.results.is_some() && self.health.healthy() != Some(true)
    }

    /// Waits for a health transition, and returns the new health and any failure message.
    async fn next_change(&mut self) -> (bool, String) {
        while let Some(results) = &mut self.results
            && let Some(result) = results.recv().await
        {
            if let Some(healthy) = self.health.record_check(result.is_ok()) {
                return (healthy, result.err().map(|e| e.to_string()).unwrap_or_default());
            }
        }
        std::future::pending().await
    }

    /// Waits until the candidate becomes unhealthy, and returns the failure message.
    async fn wait_unhealthy(&mut self) -> String {
        loop {
            if let (false, reason) = self.next_change().await {
                return reason;
            }
        }
    }
}

/// Campaigns until elected, retrying indefinitely while the cluster is unavailable. Reports health
/// changes to the cell in the meantime.
async fn campaign_until_elected<'a>(
    candidate: &Candidate<'a>,
    session: &Session,
    monitor: &mut HealthMonitor,
    signals: &mut Signals,
) -> Result<Leadership<'a>, WaitError> {
    loop {
        let outcome = tokio::select! {
            won = campaign(candidate, monitor) => won,
            () = session.over() => Err(Error::SessionOver),
            signal = signals.termination() => return Err(WaitError::Other(abandon_wait(signal))),
        };
        match outcome {
            Err(Error::Unavailable(_)) => tokio::time::sleep(RETRY_DELAY).await,
            done => return done.map_err(WaitError::Failed),
        }
    }
}

async fn campaign<'a>(
    candidate: &Candidate<'a>,
    monitor: &mut HealthMonitor,
) -> Result<Leadership<'a>, Error> {
    candidate.set_failing(monitor.is_failing()).await?;
    let campaign = candidate.campaign();
    tokio::pin!(campaign);
    loop {
        tokio::select! {
            won = &mut campaign => return won,
            (healthy, _) = monitor.next_change() => candidate.set_failing(!healthy).await?,
        }
    }
}

/// Resigns, unless the session is already in doubt.
async fn resign_if_safe(leadership: Leadership<'_>, session: &Session) {
    if !is_session_safe(session) {
        return;
    }
    match tokio::time::timeout(CLOSE_TIMEOUT, leadership.resign()).await {
        Ok(Ok(())) => {}
        Ok(Err(Error::Stale(_))) => {}
        Ok(Err(e)) => print::note(&format!("resigning: {e}")),
        Err(_) => print::note("cannot resign; leadership ends when the session expires"),
    }
}
