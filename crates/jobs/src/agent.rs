//! The node agent: publishes the node's offer and runs the tasks it has grants for.

use crate::left::{Begun, Left};
use crate::node::Stop;
use crate::output::{OutputCache, may_be_running};
use crate::records::encode;
use crate::work::{Ask, Shared, Stays, Work, run_name};
use crate::{Event, Known, View, keys};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_client::{Change, Error};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// Delay before retrying a failed read or write.
const AFTER_FAILURE: Duration = Duration::from_millis(200);
/// Timeout for handing tasks over during a reload. Shorter than their session's TTL.
const LEFT_WITHIN: Duration = Duration::from_secs(2);
/// Capacity of a task's command channel.
const ASKS_MAX: usize = 4;
/// Maximum number of finished runs whose output is kept.
const FOLDERS_MAX: usize = 500;
/// How often old output is evicted if the disk is nearly full.
const EVICT_EVERY: Duration = Duration::from_millis(250);

/// Keeps disk space free for the keepers, which write task output. Runs until dropped.
async fn keep_headroom(folder: PathBuf) {
    let cache = Arc::new(OutputCache(folder));
    let registered = cache.clone();
    // Registering waits for an eviction that is under way.
    let _ = tokio::task::spawn_blocking(move || synod_disk::register(&registered)).await;
    loop {
        let cache = cache.clone();
        let evict = move || synod_disk::keep_headroom(&cache.0);
        if let Ok(Err(e)) = tokio::task::spawn_blocking(evict).await {
            tracing::debug!(error = %e, "cannot measure the free disk space");
        }
        tokio::time::sleep(EVICT_EVERY).await;
    }
}

/// A node's agent, for one session.
pub(crate) struct Agent {
    shared: Arc<Shared>,
    /// Command channels by run name ([`run_name`]). An entry lives as long as its grant.
    asks: BTreeMap<String, mpsc::Sender<Ask>>,
    works: JoinSet<Option<Stays>>,
}

impl Agent {
    /// Creates an agent that adopts the tasks in `left`, and stops those that are no longer
    /// `granted`.
    pub fn new(shared: Arc<Shared>, left: Left, granted: impl Fn(&str) -> bool) -> Agent {
        let mut agent = Agent { shared, asks: BTreeMap::new(), works: JoinSet::new() };
        for (run, (Begun { job, task, token, grant, .. }, keeper)) in left {
            let (shared, name) = (agent.shared.clone(), job.name.clone());
            let (ask, asks) = mpsc::channel(ASKS_MAX);
            if granted(&run) {
                Event::Adopted { job: name.clone(), task, node: shared.settings.name.clone() }
                    .tell();
                agent.asks.insert(run, ask);
            } else {
                Event::Outlived { job: name.clone(), task, node: shared.settings.name.clone() }
                    .tell();
                drop(ask);
            }
            let work = Work { shared, job: name, task, token, grant };
            agent.works.spawn(work.resume(job, keeper, asks));
        }
        agent
    }

    /// Runs tasks until the session ends. Keepers kill the tasks that must not outlive the session.
    pub async fn run(&mut self) {
        let shared = self.shared.clone();
        let mut offers = shared.client.mirror(&keys::offer(&shared.settings.name));
        let mut grants = shared.client.mirror(&keys::grants(&shared.settings.name));
        let mut evicting = JoinSet::new();
        evicting.spawn(keep_headroom(shared.settings.folder.clone()));
        loop {
            let done = tokio::select! {
                () = shared.session.over() => return,
                Some(_) = self.works.join_next(), if !self.works.is_empty() => Ok(()),
                done = offers.changed() => match done {
                    Ok(()) => {
                        let offered = self.offer(&View::of(offers.entries())).await;
                        if offered.is_err() {
                            // A new mirror triggers another read and another attempt.
                            offers = shared.client.mirror(&keys::offer(&shared.settings.name));
                        }
                        offered
                    }
                    Err(e) => Err(e),
                },
                done = grants.changed() => done.map(|()| self.look(&View::of(grants.entries()))),
            };
            if let Err(e) = done {
                tracing::debug!(error = %e, "the agent for jobs tries again");
                tokio::time::sleep(AFTER_FAILURE).await;
            }
        }
    }

    /// Publishes the node's offer if the stored one is missing or out of date.
    async fn offer(&self, view: &View) -> Result<(), Error> {
        let session = self.shared.session.id();
        let name = &self.shared.settings.name;
        let is_known =
            |known: &Known<_>| known.session == session && known.record == self.shared.offer();
        if view.offers.get(name).is_some_and(is_known) {
            return Ok(());
        }
        let put = Change::Put(keys::offer(name), encode(&self.shared.offer()), session);
        self.shared.client.write_if(Vec::new(), vec![put], None).await.map(drop)
    }

    /// Starts tasks newly granted to this session, and forwards stop requests to running ones.
    fn look(&mut self, view: &View) {
        let session = self.shared.session.id();
        // Grants issued in one transaction share a token.
        let own: BTreeMap<String, _> = (view.grants.iter())
            .filter(|(_, known)| known.session == session)
            .map(|((_, job, task), known)| {
                (run_name(job, *task, known.created), (job, task, known))
            })
            .collect();
        // A task that lost its grant may soon be rescheduled elsewhere.
        self.asks.retain(|run, _| own.contains_key(run));
        for (run, (job, task, known)) in own {
            let ask = self.asks.entry(run).or_insert_with(|| {
                let (shared, job, grant) = (self.shared.clone(), job.clone(), known.record.clone());
                let work = Work { shared, job, task: *task, token: known.created, grant };
                let (ask, asks) = mpsc::channel(ASKS_MAX);
                self.works.spawn(work.run(asks));
                ask
            });
            if let Some(leave) = &known.record.leave {
                // If the channel is full, the task already has the request.
                let _ = ask.try_send(Ask::Leave(leave.clone()));
            }
        }
        self.forget_output();
    }

    /// Removes the output of the oldest runs beyond [`FOLDERS_MAX`].
    fn forget_output(&self) {
        let mut all: Vec<(i64, PathBuf)> = Vec::new();
        let folder = &self.shared.settings.folder;
        for entry in std::fs::read_dir(folder).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let token = name.rsplit_once('.').and_then(|(_, token)| token.parse().ok());
            let over = token.filter(|_| !self.asks.contains_key(&name));
            all.extend(over.map(|token| (token, entry.path())));
        }
        all.sort();
        let oldest = all.iter().take(all.len().saturating_sub(FOLDERS_MAX));
        // A task that lost its grant may still be shutting down.
        for (_, folder) in oldest.filter(|(_, folder)| !may_be_running(folder)) {
            if let Err(e) = std::fs::remove_dir_all(folder) {
                let file = folder.display();
                tracing::warn!(%file, error = %e, "old output of a task cannot be removed");
            }
        }
    }

    /// Stops tasks and waits for them. Returns the tasks handed over to the next agent.
    pub async fn end(mut self, stop: Stop) -> Vec<Stays> {
        let _ = self.shared.closing.set(Instant::now());
        let word = match stop {
            Stop::Ends => Ask::Close,
            Stop::Restarts => Ask::Restart,
            Stop::GoesOn => Ask::Stay,
        };
        for ask in self.asks.values() {
            let _ = ask.try_send(word.clone());
        }
        let mut left = Vec::new();
        let all = async {
            while let Some(done) = self.works.join_next().await {
                left.extend(done.ok().flatten());
            }
        };
        if stop != Stop::GoesOn {
            all.await;
        } else if tokio::time::timeout(LEFT_WITHIN, all).await.is_err() {
            // A slow task (one blocked on the cluster, say) must not delay the others. It may be
            // running, so it keeps its grant too.
            self.works.shutdown().await;
            let slow =
                self.asks.into_keys().filter(|run| left.iter().all(|stays| stays.run != *run));
            let slow: Vec<_> = slow.map(|run| Stays { run, registered: None }).collect();
            left.extend(slow);
        }
        left
    }
}
