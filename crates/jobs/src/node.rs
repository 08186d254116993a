//! Runs a node's agent, and its scheduler while the node is the leader.

use crate::agent::Agent;
use crate::contain::Containers;
use crate::groups::{Groups, Level};
use crate::keeper::Word;
use crate::work::{Shared, Stays};
use crate::{MachineSettings, Offer, left, machine, scheduler, serve};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use synod_client::{Access, Client, Error, Session, SessionOptions};
use synod_schedule::IMAGES;
use tokio::task::JoinSet;

/// The TTL of a node's session, and thus of its grants. Batch tasks are killed before it expires
/// and then rescheduled; services keep running.
const TTL: Duration = Duration::from_secs(6);
/// The time grants wait for the next agent after a graceful stop.
const AWAY: Duration = Duration::from_secs(15);
/// Delay before retrying to open a session.
const AFTER_FAILURE: Duration = Duration::from_millis(500);
/// Consecutive failures before a warning is logged.
const FAILURES_TOLD: u64 = 6;
/// Timeout for releasing or handing over grants at shutdown.
const CLOSE_WITHIN: Duration = Duration::from_secs(2);

/// The configuration of a node's agent and scheduler.
#[derive(Clone, Debug)]
pub struct NodeSettings {
    /// The node's name.
    pub name: String,
    /// The node's own cluster endpoints.
    pub endpoints: Vec<String>,
    /// Connection settings for the endpoints.
    pub access: Access,
    /// The node's advertised HTTP address.
    pub address: String,
    /// The directory for task output.
    pub folder: PathBuf,
    /// The arguments that run this binary as a keeper ([`crate::keeper::keep`]).
    pub keeper: Vec<String>,
    /// Maximum time tasks run without an agent, waiting to be adopted.
    pub alone: Duration,
    /// Overrides for the detected resources.
    pub said: MachineSettings,
}

/// The reason a node's agent stops.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stop {
    /// Shutdown: all tasks stop.
    Ends,
    /// Restart: services that need no session keep running, and all other tasks stop.
    Restarts,
    /// Reload: this process execs another binary, and all tasks keep running.
    GoesOn,
}

/// Runs the agent, and the scheduler while leader, until `stop` resolves. Adopts the tasks of a
/// previous agent, so two agents must never share a directory.
pub async fn run_node(
    settings: NodeSettings,
    stop: impl Future<Output = Stop>,
) -> Result<(), Error> {
    let client = Client::connect_as(&settings.endpoints, &settings.access).await?;
    let mut tasks = left::find(&settings.folder);
    let mut runs: BTreeSet<String> = tasks.keys().cloned().collect();
    let groups = Arc::new(Groups::prepare(&settings.folder));
    groups.end_left(&runs);
    tell_limits(groups.level());
    tokio::pin!(stop);
    let mut machine = None;
    let stopped = loop {
        let begun = async {
            let found = match machine.take() {
                Some(found) => found,
                None => look_around(&settings, &groups, &runs).await,
            };
            (found, begin(&client, &settings.name, &runs).await)
        };
        let ((offer, containers), (session, granted)) = tokio::select! {
            begun = begun => begun,
            stop = &mut stop => break stop,
        };
        (machine, runs) = (Some((offer.clone(), containers.clone())), BTreeSet::new());
        let session = Arc::new(session);
        let shared = Arc::new(Shared {
            settings: settings.clone(),
            client: client.clone(),
            session: session.clone(),
            groups: groups.clone(),
            offer: Mutex::new(offer),
            containers,
            closing: OnceLock::new(),
        });
        let mut agent =
            Agent::new(shared, std::mem::take(&mut tasks), |run| granted.contains_key(run));
        for earlier in granted.into_values().collect::<BTreeSet<_>>() {
            tokio::spawn(close_earlier(client.clone(), earlier));
        }
        let stopped = tokio::select! {
            () = agent.run() => None,
            () = scheduler::run(&client, &session, &settings) => None,
            stop = &mut stop => Some(stop),
        };
        let stay = agent.end(stopped.unwrap_or(Stop::Ends)).await;
        if let Some(session) = Arc::into_inner(session) {
            let left = leave(&client, &settings.name, session, stay);
            if !matches!(tokio::time::timeout(CLOSE_WITHIN, left).await, Ok(Ok(()))) {
                tracing::debug!("the session for jobs ends by itself");
            }
        }
        if let Some(stopped) = stopped {
            break stopped;
        }
        tracing::warn!(node = settings.name, "the session for jobs is over, and a new one begins");
    };
    // Stop the tasks that were found but never adopted.
    for (_, keeper) in tasks.values_mut().filter(|_| stopped == Stop::Ends) {
        keeper.tell(&Word::Leave).await;
    }
    Ok(())
}

/// Detects the machine's resources and container runtime.
async fn look_around(
    settings: &NodeSettings,
    groups: &Groups,
    runs: &BTreeSet<String>,
) -> (Offer, Option<Containers>) {
    let NodeSettings { name, address, folder, said, .. } = settings;
    let offer = machine::offer(name, address, groups, folder, said);
    let (mut offer, containers) = tokio::join!(offer, Containers::find(folder, groups, runs));
    match &containers {
        Ok(_) => offer.attributes.extend([(IMAGES.0.into(), IMAGES.1.into())]),
        Err(why) => tracing::info!(error = why, "no container images run here"),
    }
    (offer, containers.ok())
}

/// Retries until the node has a session that holds the grants of `runs` ([`left::take_over`]).
async fn begin(
    client: &Client,
    node: &str,
    runs: &BTreeSet<String>,
) -> (Session, BTreeMap<String, i64>) {
    let mut failures = 0_u64;
    loop {
        let e = match open(client, node, runs, TTL).await {
            Ok(opened) => return opened,
            Err(e) => e,
        };
        failures += 1;
        match failures == FAILURES_TOLD {
            true => tracing::warn!(error = %e, "no session for jobs yet: this node takes none"),
            false => tracing::debug!(error = %e, "no session for jobs yet"),
        }
        tokio::time::sleep(AFTER_FAILURE).await;
    }
}

fn tell_limits(level: Level) {
    let limits = level.name();
    match level {
        Level::Processes => {
            tracing::warn!(
                limits,
                "tasks of jobs are not held to the memory and cores they ask for"
            );
        }
        _ => tracing::info!(limits, "tasks of jobs are held to their memory and cores"),
    }
}

/// Opens a session and takes over the grants of `runs`.
async fn open(
    client: &Client,
    node: &str,
    runs: &BTreeSet<String>,
    ttl: Duration,
) -> Result<(Session, BTreeMap<String, i64>), Error> {
    // The servers do not expire sessions while they lack a quorum.
    let grace = Duration::MAX;
    let options =
        SessionOptions { ttl, grace, ..SessionOptions::named(&format!("jobs at {node}")) };
    let session = client.open_session(options).await?;
    let granted = left::take_over(client, node, runs, session.id()).await?;
    Ok((session, granted))
}

/// Closes a killed agent's session, which may hold the leader lock and grants of tasks that never
/// started.
async fn close_earlier(client: Client, session: i64) -> Result<(), Error> {
    serve::resume(&client, session, SessionOptions::default()).await?.close().await
}

/// Releases the node's offer, leadership and grants. The grants of tasks in `stay` move to an
/// unrenewed session, where they wait for the next agent.
async fn leave(client: &Client, node: &str, own: Session, stay: Vec<Stays>) -> Result<(), Error> {
    if !stay.is_empty() {
        let runs = stay.iter().map(|stays| stays.run.clone()).collect();
        open(client, node, &runs, AWAY).await?;
    }
    // Renew each registration once more to give it a full TTL.
    let mut renewals = JoinSet::new();
    for id in stay.iter().filter_map(|stays| Some(stays.registered.as_ref()?.id())) {
        let client = client.clone();
        renewals.spawn(async move { serve::resume(&client, id, SessionOptions::default()).await });
    }
    tokio::join!(own.close(), renewals.join_all()).0
}
