//! `synod lock` and `synod session`.
//!
//! On a server without Synod's API, such as etcd, `lock` falls back to etcd's lock, which has no
//! sequencer and no shared mode.

use super::etcd_locks::EtcdSession;
use super::{ConnectArgs, EXIT_TEMPFAIL, display_inline as show};
use crate::CliResult;
use clap::{Args, Subcommand};
use serde_json::json;
use std::convert::Infallible;
use std::time::Duration;
use synod_api_proto::synod::v1;
use synod_cli_base::print;
use synod_client::{
    Client, Error, Lock, LockOptions, Mode, Sequencer, Session, SessionOptions, SessionState, Wait,
};
use synod_supervisor::guarded::{HeldResource, run_held};
use synod_supervisor::signals::{Signals, abandon_wait};
use synod_supervisor::terminal;
use tokio::time::Instant;
use tonic::Code;

/// Timeout for releasing a lock, resigning or closing a session.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Delay before retrying to open a session.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Time to wait for a lock before checking whether a stray key blocks it.
const BLOCKER_CHECK_DELAY: Duration = Duration::from_secs(1);

/// Exit code for usage errors.
const EXIT_USAGE: i32 = 2;

/// Environment variable that passes the holder's session ID to the command.
const SESSION_ENV: &str = "SYNOD_SESSION";

/// Session options for a command.
#[derive(Args, Clone)]
pub struct SessionFlags {
    /// Session TTL: how long the cluster keeps what this client holds without a keep-alive
    #[arg(
        long, default_value_t = 10, value_name = "SECONDS",
        value_parser = clap::value_parser!(u64).range(1..)
    )]
    pub ttl: u64,
    /// How long the lock stays unavailable after it is lost (does not apply when it is released)
    #[arg(long, default_value_t = 0, value_name = "SECONDS")]
    lock_delay: u64,
    /// How long to keep waiting in the queue after the TTL expires while the cluster is
    /// unreachable. Does not apply to a running command, which is killed before the TTL expires
    #[arg(long, default_value_t = 45, value_name = "SECONDS")]
    grace: u64,
    /// Display name of this holder [default: host and process id]
    #[arg(long, value_name = "NAME")]
    owner: Option<String>,
}

impl SessionFlags {
    pub fn owner(&self) -> String {
        self.owner.clone().unwrap_or_else(default_owner)
    }

    async fn open_session(&self, client: &Client) -> Result<Session, Error> {
        let options = SessionOptions {
            ttl: Duration::from_secs(self.ttl),
            lock_delay: Duration::from_secs(self.lock_delay),
            // Applies only to waiters. A running command is killed once the session is in doubt.
            grace: Duration::from_secs(self.grace),
            ..SessionOptions::named(&self.owner())
        };
        // This process may be the child of another holder, which waits for it.
        let parent_session =
            std::env::var(SESSION_ENV).ok().and_then(|id| i64::from_str_radix(&id, 16).ok());
        client.open_session_within(options, parent_session.unwrap_or(0)).await
    }
}

/// Returns `hostname:pid`.
pub(crate) fn default_owner() -> String {
    let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    format!("{name}:{}", std::process::id())
}

/// Arguments of `synod lock`.
#[derive(Args)]
pub struct LockArgs {
    /// Lock name
    name: String,
    /// Acquire the lock in shared mode
    #[arg(long)]
    shared: bool,
    /// Fail immediately if the lock is unavailable
    #[arg(long = "try", conflicts_with = "wait")]
    try_only: bool,
    /// Wait for the lock indefinitely (the default), or for at most =SECONDS
    #[arg(long, num_args = 0..=1, require_equals = true, value_name = "SECONDS")]
    wait: Option<Option<u64>>,
    /// Show the holders and waiters without acquiring the lock
    #[arg(long, conflicts_with_all = ["shared", "try_only", "wait", "command"])]
    show: bool,
    #[command(flatten)]
    session: SessionFlags,
    #[command(flatten)]
    connect: ConnectArgs,
    /// Command and arguments to run while holding the lock. If omitted, hold it until interrupted
    #[arg(trailing_var_arg = true)]
    command: Vec<String>,
}

impl LockArgs {
    /// Returns whether the command acquires the lock.
    pub fn acquires_lock(&self) -> bool {
        !self.show
    }

    pub(crate) async fn run(self) -> CliResult {
        // `--wait 5` would treat 5 as the program, and fail only after an unbounded wait.
        let seconds = self.command.first().filter(|word| word.parse::<u64>().is_ok());
        if let (Some(None), Some(seconds)) = (self.wait, seconds) {
            print::note(&format!(
                "--wait requires an equals sign before its value: to wait at most {seconds} s, use --wait={seconds}"
            ));
            terminal::exit(EXIT_USAGE);
        }
        let client = self.connect.client().await?;
        if self.show {
            return describe(&self.connect, &client, &self.name).await;
        }
        let mut signals = Signals::listen()?;
        // A deadline that overflows means no deadline.
        let deadline =
            self.wait.flatten().and_then(|s| Instant::now().checked_add(Duration::from_secs(s)));
        let Some(mut session) = open(&self.connect, &client, &self.session).await? else {
            return self.run_on_etcd().await;
        };
        loop {
            match self.acquire(&client, &session, deadline, &mut signals).await {
                Ok(lock) => {
                    return hold(session, lock, (&self.name, &self.command), &mut signals).await;
                }
                // Only the queue position was lost, so queue again with a new session.
                Err(WaitError::Failed(Error::SessionOver)) if !self.try_only => {
                    print::note(
                        "the session ended while waiting for the lock; opening a new session",
                    );
                    let reopen = reopen_session(&client, &self.session, &mut signals);
                    session = tokio::select! {
                        session = reopen => session?,
                        () = sleep_until_deadline(deadline) => return Err("the cluster did not answer in time".into()),
                    };
                }
                Err(reason) => {
                    close_session(session).await;
                    return Err(match reason {
                        WaitError::Failed(Error::Held(reason)) => {
                            print::note(&reason);
                            std::process::exit(EXIT_TEMPFAIL)
                        }
                        WaitError::Failed(e) => e.to_string(),
                        WaitError::Other(reason) => reason,
                    });
                }
            }
        }
    }

    async fn acquire(
        &self,
        client: &Client,
        session: &Session,
        deadline: Option<Instant>,
        signals: &mut Signals,
    ) -> Result<Lock, WaitError> {
        let wait = match deadline {
            _ if self.try_only => Wait::Never,
            Some(deadline) => Wait::AtMost(deadline.saturating_duration_since(Instant::now())),
            None => Wait::Forever,
        };
        let mode = if self.shared { Mode::Shared } else { Mode::Exclusive };
        let options = LockOptions { mode, wait, ..LockOptions::default() };
        tokio::select! {
            lock = session.lock_with(&self.name, options) => lock.map_err(WaitError::Failed),
            never = warn_if_blocked(client, &self.name) => match never {},
            signal = signals.termination() => Err(WaitError::Other(abandon_wait(signal))),
        }
    }

    async fn run_on_etcd(self) -> CliResult {
        if self.shared || self.try_only || self.wait.flatten().is_some() {
            return Err(
                "this server supports only etcd locks, which do not support --shared, --try or --wait".into()
            );
        }
        eprintln!("synod: this server supports only etcd locks, so no fencing token is available");
        let session = EtcdSession::open(&self.connect, self.session.ttl as i64).await?;
        session.lock(&self.name, &self.command).await
    }
}

/// The reason why a wait for a lock, or a candidacy, has ended.
pub(super) enum WaitError {
    Failed(Error),
    /// Such as a signal that interrupted the wait.
    Other(String),
}

/// Warns if the lock is blocked by a key without a session, which will never expire.
async fn warn_if_blocked(client: &Client, name: &str) -> Infallible {
    tokio::time::sleep(BLOCKER_CHECK_DELAY).await;
    if let Ok(seen) = client.describe(name).await
        && let Some(key) = seen.holders.iter().find(|h| h.session == 0).map(|h| show(&h.key))
    {
        print::note(&format!(
            "waiting for lock {name:?}: blocked by key {key:?}, which \
             has no session (remove the key with {})",
            synod_advice::del(&key)
        ));
    }
    std::future::pending().await
}

/// Sleeps until `time`, or forever if it is `None`.
async fn sleep_until_deadline(time: Option<Instant>) {
    match time {
        Some(time) => tokio::time::sleep_until(time).await,
        None => std::future::pending().await,
    }
}

/// Opens a new session for a waiter, retrying indefinitely while the cluster is unavailable.
pub(crate) async fn reopen_session(
    client: &Client,
    flags: &SessionFlags,
    signals: &mut Signals,
) -> CliResult<Session> {
    let opening = async {
        loop {
            match flags.open_session(client).await {
                Err(Error::Unavailable(_)) => tokio::time::sleep(RETRY_DELAY).await,
                done => return done.map_err(|e| e.to_string()),
            }
        }
    };
    tokio::select! {
        session = opening => session,
        signal = signals.termination() => Err(abandon_wait(signal)),
    }
}

/// Opens a session. Returns `None` if the server does not support sessions.
pub(crate) async fn open(
    connect: &ConnectArgs,
    client: &Client,
    flags: &SessionFlags,
) -> CliResult<Option<Session>> {
    match tokio::time::timeout(connect.time_limit(), flags.open_session(client)).await {
        Ok(Ok(session)) => Ok(Some(session)),
        Ok(Err(Error::Refused(status))) if status.code() == Code::Unimplemented => Ok(None),
        Ok(Err(e)) => Err(e.to_string()),
        Err(_) => Err(format!(
            "cannot open a session within {} s; does the cluster have a quorum?",
            connect.timeout
        )),
    }
}

/// Closes a session. If this fails, the session expires after its TTL.
pub(crate) async fn close_session(session: Session) {
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, session.close()).await;
}

/// Describes a lock or a leadership to the command that runs under it.
pub(super) fn held_lock(
    name: &str,
    session: &Session,
    token: i64,
    fence: &Sequencer,
) -> HeldResource {
    let environment = vec![
        ("SYNOD_LOCK_NAME", name.to_owned()),
        ("SYNOD_LOCK_KEY", format!("{name}/{:x}", session.id())),
        ("SYNOD_TOKEN", token.to_string()),
        ("SYNOD_SEQUENCER", fence.to_string()),
        (SESSION_ENV, format!("{:x}", session.id())),
    ];
    HeldResource { environment, message: fence.to_string() }
}

/// Runs the command, then releases the lock.
async fn hold(
    session: Session,
    lock: Lock,
    (name, command): (&str, &[String]),
    signals: &mut Signals,
) -> CliResult {
    let holding = held_lock(name, &session, lock.token(), lock.sequencer());
    let lock_lost = async {
        tokio::select! {
            reason = wait_for_jeopardy(&session, "hold the lock now") => reason,
            () = lock.lost() => "the lock was revoked; another client may hold it now".to_owned(),
        }
    };
    let exit_code = run_held(command, &holding, Some(&session), signals, lock_lost).await;
    // Skip the release if the session is in doubt.
    if is_session_safe(&session) {
        let release = async {
            match lock.release().await {
                // `Stale` means the lock was revoked, which has already been reported.
                Err(e) if !matches!(e, Error::Stale(_)) => Err(e),
                _ => session.close().await,
            }
        };
        match tokio::time::timeout(CLOSE_TIMEOUT, release).await {
            Ok(Ok(())) => {}
            Ok(Err(e)) => print::note(&format!("cannot release {name}: {e}")),
            Err(_) => {
                print::note(&format!("{name} could not be released; it expires with its session"))
            }
        }
    }
    crate::exit_like(exit_code?)
}

/// Waits until a command can no longer rely on its session, and returns the reason.
pub(crate) async fn wait_for_jeopardy(session: &Session, action: &str) -> String {
    session.closer_than(session.kill_margin()).await;
    match *session.state().borrow() {
        SessionState::Expired => format!("the session has ended; another client may {action}"),
        _ => format!("the session could not be renewed in time; another client may {action}"),
    }
}

/// Returns whether a command can still rely on its session.
pub(crate) fn is_session_safe(session: &Session) -> bool {
    let left = session.deadline().saturating_duration_since(Instant::now());
    session.is_safe() && left > session.kill_margin()
}

/// Applies the timeout to a call and converts its error to a message.
pub(crate) async fn with_timeout<T>(
    connect: &ConnectArgs,
    call: impl Future<Output = Result<T, Error>>,
) -> CliResult<T> {
    connect.await_quorum(call).await?.map_err(|error| match error {
        Error::Refused(s) if s.code() == Code::Unimplemented => {
            "this server does not support sessions: it is not a Synod node".into()
        }
        error => error.to_string(),
    })
}

async fn describe(connect: &ConnectArgs, client: &Client, name: &str) -> CliResult {
    let lock_state = with_timeout(connect, client.describe(name)).await?;
    let mode = |p: &v1::LockParty| {
        if p.mode() == v1::LockMode::Shared { "shared" } else { "exclusive" }
    };
    if connect.is_json() {
        let party = |p: &v1::LockParty| {
            serde_json::json!({
                "sequencer": p.sequencer, "token": p.token, "session": format!("{:x}", p.session),
                "mode": mode(p), "owner": p.owner, "asked_ms": p.asked_ms, "held_ms": p.held_ms,
            })
        };
        let [holders, waiters, delays] =
            [&lock_state.holders, &lock_state.waiters, &lock_state.delays]
                .map(|parties| Vec::from_iter(parties.iter().map(party)));
        println!("{}", json!({ "holders": holders, "waiters": waiters, "delays": delays }));
        return Ok(());
    }
    let line = |role: &str, p: &v1::LockParty, since: u64| {
        let owner = format_owner(&p.owner);
        let age = age_since(since);
        println!("{role:<8} {owner:<24} {:<10} {age:>8}  token {}", mode(p), p.token);
    };
    lock_state.holders.iter().for_each(|p| line("holds", p, p.held_ms));
    lock_state.delays.iter().for_each(|p| line("lost", p, p.held_ms));
    lock_state.waiters.iter().for_each(|p| line("waits", p, p.asked_ms));
    if lock_state.holders.is_empty() && lock_state.delays.is_empty() {
        println!("free");
    }
    Ok(())
}

pub(super) fn format_owner(owner: &str) -> String {
    if owner.is_empty() { "(an etcd client)".into() } else { show(owner.as_bytes()) }
}

/// Formats the time since a time in Unix milliseconds. 0 stands for an unknown time.
pub(super) fn age_since(since_ms: u64) -> String {
    let age_ms = synod_jobs_client::now_ms().saturating_sub(since_ms);
    if since_ms == 0 { "-".into() } else { synod_formats::format_age(age_ms) }
}

/// Arguments of `synod session`.
#[derive(Args)]
pub struct SessionArgs {
    #[command(subcommand)]
    command: SessionCommand,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Subcommand)]
enum SessionCommand {
    /// List sessions with their remaining time and what they hold
    List,
}

impl SessionArgs {
    pub(crate) async fn run(self) -> CliResult {
        let SessionCommand::List = self.command;
        let client = self.connect.client().await?;
        let sessions = with_timeout(&self.connect, client.sessions()).await?;
        let keys = |s: &v1::SessionInfo| Vec::from_iter(s.keys.iter().map(|key| show(key)));
        let json = |s: &v1::SessionInfo| {
            json!({
                "session": format!("{:x}", s.session), "name": s.name, "ttl_s": s.ttl_s,
                "left_ms": s.left_ms, "lock_delay_s": s.lock_delay_s,
                "opened_ms": s.opened_ms, "keys": keys(s),
            })
        };
        let row = |s: &v1::SessionInfo| {
            let left = format!("{:.1} of {} s", s.left_ms as f64 / 1_000.0, s.ttl_s);
            [format!("{:x}", s.session), s.name.clone(), left, keys(s).join(" ")]
        };
        self.connect.print_list(&sessions, json, ["SESSION", "NAME", "TIME LEFT", "KEYS"], row);
        Ok(())
    }
}
