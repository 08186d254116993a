//! A node that takes part: its agent, and its scheduler for when its turn comes.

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

/// How long the servers keep a node's session, and with it the places of its tasks, without a
/// sign of life. Jobs have ended before that, and then run elsewhere; programs that stay up go on.
const TTL: Duration = Duration::from_secs(6);
/// How long the places of tasks wait for the next agent after an orderly stop.
const AWAY: Duration = Duration::from_secs(15);
/// Pause after a session could not be opened.
const AFTER_FAILURE: Duration = Duration::from_millis(500);
/// So many failures in a row are told of.
const FAILURES_TOLD: u64 = 6;
/// How long a node that ends may take to give its places back, or to leave them to the next agent.
const CLOSE_WITHIN: Duration = Duration::from_secs(2);

/// What a node's part in jobs needs to know.
#[derive(Clone, Debug)]
pub struct NodeSettings {
    /// The node's name.
    pub name: String,
    /// The addresses that it reaches the cluster at: its own.
    pub endpoints: Vec<String>,
    /// How it reaches them.
    pub access: Access,
    /// Where others find its pages.
    pub address: String,
    /// Where output is kept.
    pub folder: PathBuf,
    /// The arguments by which this program becomes a keeper ([`crate::keeper::keep`]).
    pub keeper: Vec<String>,
    /// How long tasks may run without an agent at most, so that the next one finds them.
    pub alone: Duration,
    /// What it offers, as far as that is not to be found out.
    pub said: MachineSettings,
}

/// Why a node takes no more part.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stop {
    /// It ends, with all its work.
    Ends,
    /// It may come back: services that need no session run on, and all other tasks end.
    Restarts,
    /// This process goes on with another program, and all its tasks run on.
    GoesOn,
}

/// Places jobs, when it is this node's turn, and runs its own, until `stop` returns. It goes on with
/// the tasks that an earlier agent has left, so no other one may have the same folder.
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
    // Those that no agent has come to look after.
    for (_, keeper) in tasks.values_mut().filter(|_| stopped == Stop::Ends) {
        keeper.tell(&Word::Leave).await;
    }
    Ok(())
}

/// What the machine offers, and what it runs images by.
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

/// Tries until the node has a session with the grants of these runs ([`left::take_over`]).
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

/// A new session, which takes over the grants of these runs.
async fn open(
    client: &Client,
    node: &str,
    runs: &BTreeSet<String>,
    ttl: Duration,
) -> Result<(Session, BTreeMap<String, i64>), Error> {
    // Without a quorum the servers keep it for as long as that lasts.
    let grace = Duration::MAX;
    let options =
        SessionOptions { ttl, grace, ..SessionOptions::named(&format!("jobs at {node}")) };
    let session = client.open_session(options).await?;
    let granted = left::take_over(client, node, runs, session.id()).await?;
    Ok((session, granted))
}

/// The session of an agent that was killed may hold the office, and grants of tasks that never began.
async fn close_earlier(client: Client, session: i64) -> Result<(), Error> {
    serve::resume(&client, session, SessionOptions::default()).await?.close().await
}

/// Gives back the node's offer, the office and all grants. Those of the tasks that stay wait for the next
/// agent in a session that nobody renews.
async fn leave(client: &Client, node: &str, own: Session, stay: Vec<Stays>) -> Result<(), Error> {
    if !stay.is_empty() {
        let runs = stay.iter().map(|stays| stays.run.clone()).collect();
        open(client, node, &runs, AWAY).await?;
    }
    // Registrations last from their last renewal.
    let mut renewals = JoinSet::new();
    for id in stay.iter().filter_map(|stays| Some(stays.registered.as_ref()?.id())) {
        let client = client.clone();
        renewals.spawn(async move { serve::resume(&client, id, SessionOptions::default()).await });
    }
    tokio::join!(own.close(), renewals.join_all()).0
}
