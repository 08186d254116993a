//! The client-facing handle to a cell.

use crate::containers::Containers;
use crate::error::{LOCKED, STALE_USERS};
use crate::file::FileMetrics;
use crate::lease::Renewals;
use crate::readings::Readings;
use crate::sealing::{MasterKeys, Sealer};
use crate::settling::Settling;
use crate::silence::{SilenceMetrics, Silences};
use crate::waiting::Waiters;
use crate::{Error, LeaderJobs, Result, audit};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::{Arc, RwLock};
use std::time::{Duration, Instant};
use synod_cell::Work;
use synod_host::{Handle, RequestError};
use synod_mvcc::{Command, FIRST_CELL, Outcome, TxnRequest, TxnResult, Users};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;

/// The timeout for keys locked by a cross-cell transaction.
pub const LOCKED_WITHIN: Duration = Duration::from_secs(5);
/// The polling interval for changes to the cell directory and users.
const CHANGES_EVERY: Duration = Duration::from_millis(200);
/// The polling interval for leader changes.
const LEADER_EVERY: Duration = Duration::from_millis(100);
/// Maximum number of concurrent large reads.
const LONG_READS: usize = 2;

/// Returns the backoff before rechecking a lock, which grows with the time already waited.
pub fn pause(waited: Duration) -> Duration {
    (waited / 4).clamp(Duration::from_micros(500), Duration::from_millis(20))
}

/// A response header, which identifies the responding member and its revision.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Stamp {
    /// The cluster ID.
    pub cluster: u64,
    /// The member ID.
    pub member: u64,
    /// The state's revision.
    pub revision: i64,
    /// The term (ballot).
    pub term: u64,
}

/// A cell's keys and the services that this node provides on them. Cheap to clone.
#[derive(Clone)]
pub struct Keyspace(Arc<Inner>);

struct Inner {
    handle: Handle,
    /// The first cell, which stores the users.
    first: Handle,
    request_bytes_max: usize,
    /// The other cells, created on first use.
    others: RwLock<BTreeMap<u32, Keyspace>>,
    waiters: Arc<Waiters>,
    renewals: Renewals,
    readings: Readings,
    files: FileMetrics,
    silences: Arc<SilenceMetrics>,
    leadership: watch::Receiver<(u64, u64)>,
    long_reads: Arc<Semaphore>,
    /// Signals changes to the cell directory or users.
    changes: watch::Receiver<u64>,
    jobs: Arc<LeaderJobs>,
    sealer: Sealer,
    /// Background tasks, aborted on drop.
    _tasks: JoinSet<()>,
}

impl Keyspace {
    /// Creates the first cell's keyspace, with a size limit for commands. Call it within a runtime,
    /// on which it spawns its background tasks and leader jobs.
    pub fn new(handle: Handle, request_bytes_max: usize) -> Keyspace {
        let sealer = Sealer::new(handle.clone(), MasterKeys::default());
        Keyspace::with_sealer(handle, request_bytes_max, sealer)
    }

    /// Like [`Keyspace::new`], for a node that may have master keys.
    pub fn with_sealer(handle: Handle, request_bytes_max: usize, sealer: Sealer) -> Keyspace {
        let silences = Arc::<SilenceMetrics>::default();
        let jobs = Arc::new(LeaderJobs::new(handle.clone()));
        jobs.add(Silences(silences.clone()));
        jobs.add(Settling(handle.clone()));
        jobs.add(Containers);
        let (tx, changes) = watch::channel(0);
        let mut tasks = JoinSet::new();
        tasks.spawn(follow_changes(handle.clone(), tx));
        let shared = (handle.clone(), silences, changes, jobs, sealer);
        Keyspace::of(handle, request_bytes_max, shared, tasks)
    }

    fn of(
        handle: Handle,
        request_bytes_max: usize,
        (first, silences, changes, jobs, sealer): Shared,
        mut tasks: JoinSet<()>,
    ) -> Keyspace {
        let waiters = Waiters::new(handle.clone());
        tasks.spawn(waiters.clone().run());
        let leadership = follow_leader(handle.clone());
        Keyspace(Arc::new(Inner {
            handle,
            first,
            request_bytes_max,
            others: RwLock::default(),
            waiters,
            renewals: Renewals::default(),
            readings: Readings::default(),
            files: FileMetrics::default(),
            silences,
            leadership,
            long_reads: Arc::new(Semaphore::new(LONG_READS)),
            changes,
            jobs,
            sealer,
            _tasks: tasks,
        }))
    }

    /// Returns this node's member of a cell.
    pub fn handle_of(&self, number: u32) -> Result<Handle> {
        let name = || self.handle().published().cells().name(number).to_owned();
        self.handle().of_cell(number).ok_or_else(|| Error::Starting(name()))
    }

    /// Returns the keyspace of another cell that has a member on this node.
    pub fn of_cell(&self, number: u32) -> Result<Keyspace> {
        let handle = self.handle_of(number)?;
        let others = self.0.others.read().unwrap_or_else(|e| e.into_inner());
        if let Some(cell) = others.get(&number) {
            return Ok(cell.clone());
        }
        drop(others);
        let Inner { first, silences, changes, jobs, sealer, .. } = &*self.0;
        let shared =
            (first.clone(), silences.clone(), changes.clone(), jobs.clone(), sealer.clone());
        let cell = Keyspace::of(handle, self.0.request_bytes_max, shared, JoinSet::new());
        let mut others = self.0.others.write().unwrap_or_else(|e| e.into_inner());
        // Drop the keyspaces of removed cells.
        others.retain(|number, _| self.0.handle.of_cell(*number).is_some());
        Ok(others.entry(number).or_insert(cell).clone())
    }

    /// Returns this node's member of the cell.
    pub fn handle(&self) -> &Handle {
        &self.0.handle
    }

    /// Returns the sealer, which encrypts and decrypts secrets.
    pub fn sealer(&self) -> &Sealer {
        &self.0.sealer
    }

    /// Returns the users and roles, which all cells share.
    pub fn users(&self) -> Arc<Users> {
        self.0.first.published().users().clone()
    }

    /// Returns this node's member of the first cell.
    pub(crate) fn first(&self) -> &Handle {
        &self.0.first
    }

    /// Returns whether this cell stores the users.
    pub(crate) fn has_users(&self) -> bool {
        self.0.handle.cell() == FIRST_CELL
    }

    /// Waits until this node's users have caught up with the user revision that this cell has seen.
    pub(crate) async fn learn_users(&self) -> Result<()> {
        let heard = || self.0.handle.published().users().revision;
        if self.has_users() || heard() <= self.users().revision {
            return Ok(());
        }
        Ok(self.0.first.barrier().await?)
    }

    /// Returns a channel that signals changes to key routing or permissions.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.0.changes.clone()
    }

    /// Returns a channel with the current term and leader ID (0 if unknown).
    pub(crate) fn leadership(&self) -> watch::Receiver<(u64, u64)> {
        self.0.leadership.clone()
    }

    pub(crate) fn waiters(&self) -> &Arc<Waiters> {
        &self.0.waiters
    }

    pub(crate) fn renewals(&self) -> &Renewals {
        &self.0.renewals
    }

    /// Returns the in-flight reads of lock queues.
    pub(crate) fn readings(&self) -> &Readings {
        &self.0.readings
    }

    /// Returns the semaphore that limits large reads.
    pub(crate) fn long_reads(&self) -> &Arc<Semaphore> {
        &self.0.long_reads
    }

    /// Returns the file metrics.
    pub fn file_metrics(&self) -> &FileMetrics {
        &self.0.files
    }

    /// Returns the metrics of silent instances.
    pub fn silence_metrics(&self) -> &SilenceMetrics {
        &self.0.silences
    }

    /// Returns this node's leader jobs.
    pub fn jobs(&self) -> &LeaderJobs {
        &self.0.jobs
    }

    /// Returns a response header for this revision and term.
    pub fn stamp(&self, revision: i64, term: u64) -> Stamp {
        let (cluster, member) = (self.0.handle.cluster_id(), self.0.handle.id().0);
        Stamp { cluster, member, revision, term }
    }

    /// Returns a response header for the current revision.
    pub fn stamp_now(&self) -> Stamp {
        self.stamp(self.0.handle.published().revision(), self.0.handle.term())
    }

    /// Fails on a learner, which serves only serializable reads and status.
    pub fn refuse_on_learner(&self) -> Result<()> {
        if self.0.handle.is_learner() { Err(Error::Learner) } else { Ok(()) }
    }

    /// Authorizes and commits a command, and returns its outcome.
    pub async fn agree(&self, command: &Command) -> Result<(Outcome, Stamp)> {
        let permit = |users: &Users| match users.enabled {
            true => self.permit_command(users, command),
            false => Ok(()),
        };
        self.agree_within(command, self.0.request_bytes_max, permit).await
    }

    /// Like [`Keyspace::agree`], for a subsystem with its own permissions, which apply even with
    /// authentication disabled. `permit` checks them, and runs again if users change in the
    /// meantime.
    pub async fn agree_if(
        &self,
        command: &Command,
        permit: impl Fn(&Users) -> Result<()>,
    ) -> Result<(Outcome, Stamp)> {
        self.agree_within(command, usize::MAX, permit).await
    }

    async fn agree_within(
        &self,
        command: &Command,
        most: usize,
        permit: impl Fn(&Users) -> Result<()>,
    ) -> Result<(Outcome, Stamp)> {
        self.refuse_on_learner()?;
        let encoded = self.checked(command, &permit)?;
        if encoded.len() > most {
            return Err(Error::TooLarge);
        }
        let mut done = self.propose(encoded).await;
        if done.as_ref().is_err_and(|why| *why == STALE_USERS) {
            // Users have changed, so authorize again.
            self.learn_users().await?;
            done = self.propose(self.checked(command, &permit)?).await;
        }
        audit::agreed(command, &done);
        let (outcome, revision, term) = done?;
        Ok((outcome, self.stamp(revision, term)))
    }

    /// Proposes a command, retrying while a cross-cell transaction locks its keys.
    async fn propose(&self, command: Bytes) -> Result<(Outcome, i64, u64), RequestError> {
        let begun = Instant::now();
        loop {
            let done = self.0.handle.propose(Work::Command(command.clone())).await;
            if done.as_ref().is_err_and(|why| *why == LOCKED) && begun.elapsed() < LOCKED_WITHIN {
                tokio::time::sleep(pause(begun.elapsed())).await;
                continue;
            }
            return done;
        }
    }

    /// Commits a transaction and returns its result.
    pub(crate) async fn run(&self, txn: TxnRequest) -> Result<(TxnResult, Stamp)> {
        match self.agree(&Command::Txn(txn)).await? {
            (Outcome::Txn(result), at) => Ok((result, at)),
            (other, _) => Err(Error::unexpected(&other)),
        }
    }
}

/// The state shared by all cells of a node: the first cell's member, silence metrics, the change
/// channel, leader jobs and the sealer.
type Shared = (Handle, Arc<SilenceMetrics>, watch::Receiver<u64>, Arc<LeaderJobs>, Sealer);

/// Polls the cell directory and users, and counts their changes.
async fn follow_changes(first: Handle, changes: watch::Sender<u64>) {
    let look = || {
        let published = first.published();
        (published.cells().clone(), published.users().revision)
    };
    let mut known = look();
    while !changes.is_closed() {
        tokio::time::sleep(CHANGES_EVERY).await;
        let now = look();
        if now != known {
            known = now;
            changes.send_modify(|count| *count += 1);
        }
    }
}

/// Polls the term and leader ID (0 if unknown) until all receivers are dropped.
fn follow_leader(handle: Handle) -> watch::Receiver<(u64, u64)> {
    let now = move || (handle.term(), handle.leader().map_or(0, |l| l.0));
    let (tx, rx) = watch::channel(now());
    tokio::spawn(async move {
        while !tx.is_closed() {
            tokio::time::sleep(LEADER_EVERY).await;
            let seen = now();
            tx.send_if_modified(|known| std::mem::replace(known, seen) != seen);
        }
    });
    rx
}
