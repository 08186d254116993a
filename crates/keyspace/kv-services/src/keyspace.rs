//! The client-facing handle to a cell.

use crate::container_reaper::ContainerReaper;
use crate::disk_guard::{DiskGuard, command_bytes};
use crate::error::{LOCKED, STALE_USERS};
use crate::failure_detector::{SilenceDetector, SilenceMetrics};
use crate::file::{FileMetrics, FileQuotas};
use crate::history::Historian;
use crate::key_quota::{self, KeyQuotas};
use crate::lease::RenewalBatcher;
use crate::put_guard::PutGuard;
use crate::queue_reads::QueueReads;
use crate::rare_writes::{RareWrites, current_author};
use crate::sealing::{MasterKeys, PrivateFields, Sealer};
use crate::txn_recovery::TxnRecovery;
use crate::waiters::Waiters;
use crate::{Error, LeaderJobs, Result, WorkerScope, audit};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, RwLock};
use std::time::{Duration, Instant};
use synod_kv_replica::WriteRequest;
use synod_kv_runtime::{MemberHandle, RequestError, sleep_aligned};
use synod_kv_state::{AuthStore, Command, FIRST_CELL, Outcome, TxnRequest, TxnResult};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;

/// The timeout for keys locked by a cross-cell transaction.
pub const LOCKED_KEY_TIMEOUT: Duration = Duration::from_secs(5);
/// The polling interval for changes to the cell directory and users.
const CHANGE_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The polling interval for leader changes.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often a write is authorized again because users have changed. A worker that joins changes them
/// several times in a row.
const REAUTHORIZATIONS_MAX: usize = 8;
/// Maximum number of concurrent large reads.
const LARGE_READS_MAX: usize = 2;

/// Returns the backoff before rechecking a lock, which grows with the time already waited.
pub fn lock_backoff(waited: Duration) -> Duration {
    (waited / 4).clamp(Duration::from_micros(500), Duration::from_millis(20))
}

/// A response header, which identifies the responding member and its revision.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ResponseMeta {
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
    handle: MemberHandle,
    /// The first cell, which stores the users.
    first: MemberHandle,
    request_bytes_max: usize,
    /// The other cells, created on first use.
    other_cells: RwLock<BTreeMap<u32, Keyspace>>,
    waiters: Arc<Waiters>,
    renewals: RenewalBatcher,
    queue_reads: QueueReads,
    files: FileMetrics,
    silences: Arc<SilenceMetrics>,
    leadership: watch::Receiver<(u64, u64)>,
    large_reads: Arc<Semaphore>,
    /// Signals changes to the cell directory or users.
    changes: watch::Receiver<u64>,
    jobs: Arc<LeaderJobs>,
    sealer: Sealer,
    rare_writes: Arc<RareWrites>,
    historian: OnceLock<Historian>,
    worker_scope: OnceLock<WorkerScope>,
    put_guard: OnceLock<PutGuard>,
    private_fields: OnceLock<PrivateFields>,
    disk_guard: Arc<DiskGuard>,
    file_quotas: FileQuotas,
    key_quotas: KeyQuotas,
    /// Background tasks, aborted on drop.
    _tasks: JoinSet<()>,
}

impl Keyspace {
    /// Creates the first cell's keyspace, with a size limit for commands. Call it within a runtime,
    /// on which it spawns its background tasks and leader jobs.
    pub fn new(handle: MemberHandle, request_bytes_max: usize) -> Keyspace {
        let sealer = Sealer::new(handle.clone(), MasterKeys::default());
        Keyspace::with_sealer(handle, request_bytes_max, sealer)
    }

    /// Like [`Keyspace::new`], for a node that may have master keys.
    pub fn with_sealer(handle: MemberHandle, request_bytes_max: usize, sealer: Sealer) -> Keyspace {
        let silences = Arc::<SilenceMetrics>::default();
        let jobs = Arc::new(LeaderJobs::new(handle.clone()));
        jobs.add(SilenceDetector(silences.clone()));
        jobs.add(TxnRecovery(handle.clone()));
        jobs.add(ContainerReaper);
        let (tx, changes) = watch::channel(0);
        let mut tasks = JoinSet::new();
        tasks.spawn(synod_task::boxed(follow_changes(handle.clone(), tx)));
        let first = handle.clone();
        let rare_writes = Arc::default();
        let disk_guard = Arc::default();
        let shared = Shared { first, silences, changes, jobs, sealer, rare_writes, disk_guard };
        Keyspace::from_shared(handle, request_bytes_max, shared, tasks)
    }

    fn from_shared(
        handle: MemberHandle,
        request_bytes_max: usize,
        Shared { first, silences, changes, jobs, sealer, rare_writes, disk_guard }: Shared,
        mut tasks: JoinSet<()>,
    ) -> Keyspace {
        let waiters = Waiters::new(handle.clone());
        tasks.spawn(synod_task::boxed(waiters.clone().run()));
        let leadership = follow_leader(handle.clone());
        Keyspace(Arc::new(Inner {
            handle,
            first,
            request_bytes_max,
            other_cells: RwLock::default(),
            waiters,
            renewals: RenewalBatcher::default(),
            queue_reads: QueueReads::default(),
            files: FileMetrics::default(),
            silences,
            leadership,
            large_reads: Arc::new(Semaphore::new(LARGE_READS_MAX)),
            changes,
            jobs,
            sealer,
            rare_writes,
            historian: OnceLock::new(),
            worker_scope: OnceLock::new(),
            put_guard: OnceLock::new(),
            private_fields: OnceLock::new(),
            disk_guard,
            file_quotas: FileQuotas::default(),
            key_quotas: KeyQuotas::default(),
            _tasks: tasks,
        }))
    }

    /// Returns this node's member of a cell.
    pub fn handle_of(&self, number: u32) -> Result<MemberHandle> {
        let name = || self.handle().published().cells().name(number).to_owned();
        self.handle().for_cell(number).ok_or_else(|| Error::Starting(name()))
    }

    /// Returns the keyspace of another cell that has a member on this node.
    pub fn for_cell(&self, number: u32) -> Result<Keyspace> {
        let handle = self.handle_of(number)?;
        let other_cells = self.0.other_cells.read().unwrap_or_else(|e| e.into_inner());
        if let Some(cell) = other_cells.get(&number) {
            return Ok(cell.clone());
        }
        drop(other_cells);
        let shared = Shared {
            first: self.0.first.clone(),
            silences: self.0.silences.clone(),
            changes: self.0.changes.clone(),
            jobs: self.0.jobs.clone(),
            sealer: self.0.sealer.clone(),
            rare_writes: self.0.rare_writes.clone(),
            disk_guard: self.0.disk_guard.clone(),
        };
        let cell = Keyspace::from_shared(handle, self.0.request_bytes_max, shared, JoinSet::new());
        let mut other_cells = self.0.other_cells.write().unwrap_or_else(|e| e.into_inner());
        // Drop the keyspaces of removed cells.
        other_cells.retain(|number, _| self.0.handle.for_cell(*number).is_some());
        Ok(other_cells.entry(number).or_insert(cell).clone())
    }

    /// Returns this node's member of the cell.
    pub fn handle(&self) -> &MemberHandle {
        &self.0.handle
    }

    /// Returns the sealer, which encrypts and decrypts secrets.
    pub fn sealer(&self) -> &Sealer {
        &self.0.sealer
    }

    /// Returns the node's latest writes to rarely written keys, in any cell.
    pub fn rare_writes(&self) -> &Arc<RareWrites> {
        &self.0.rare_writes
    }

    /// Sets the function that determines what a worker may use in this cell. Only the first call
    /// has an effect.
    pub fn set_worker_scope(&self, scope: WorkerScope) {
        let _ = self.0.worker_scope.set(scope);
    }

    /// Has this cell's commits record the applications' histories. Only the first call has an effect.
    pub fn set_historian(&self, historian: Historian) {
        let _ = self.0.historian.set(historian);
    }

    /// Has this cell's commits ask `guard` about each put. Only the first call has an effect.
    pub fn set_put_guard(&self, guard: PutGuard) {
        let _ = self.0.put_guard.set(guard);
    }

    pub(crate) fn private_fields(&self) -> &OnceLock<PrivateFields> {
        &self.0.private_fields
    }

    pub(crate) fn worker_scope(&self) -> Option<WorkerScope> {
        self.0.worker_scope.get().copied()
    }

    pub(crate) fn disk_guard(&self) -> &DiskGuard {
        &self.0.disk_guard
    }

    pub fn file_quotas(&self) -> &FileQuotas {
        &self.0.file_quotas
    }

    pub fn key_quotas(&self) -> &KeyQuotas {
        &self.0.key_quotas
    }

    /// Returns the users and roles, which all cells share.
    pub fn users(&self) -> Arc<AuthStore> {
        self.0.first.published().users().clone()
    }

    /// Returns this node's member of the first cell.
    pub(crate) fn first_cell(&self) -> &MemberHandle {
        &self.0.first
    }

    /// Returns whether this cell stores the users.
    pub(crate) fn stores_users(&self) -> bool {
        self.0.handle.cell() == FIRST_CELL
    }

    /// Waits until this node's users have caught up with the user revision that this cell has seen.
    pub(crate) async fn sync_users(&self) -> Result<()> {
        let seen_revision = || self.0.handle.published().users().revision;
        if self.stores_users() || seen_revision() <= self.users().revision {
            return Ok(());
        }
        Ok(self.0.first.barrier().await?)
    }

    /// Returns a channel that signals changes to key routing or permissions.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.0.changes.clone()
    }

    /// Returns a channel with the current term and leader ID (0 if unknown).
    pub fn leadership(&self) -> watch::Receiver<(u64, u64)> {
        self.0.leadership.clone()
    }

    pub(crate) fn waiters(&self) -> &Arc<Waiters> {
        &self.0.waiters
    }

    pub(crate) fn renewals(&self) -> &RenewalBatcher {
        &self.0.renewals
    }

    /// Returns the in-flight reads of lock queues.
    pub(crate) fn queue_reads(&self) -> &QueueReads {
        &self.0.queue_reads
    }

    /// Returns the semaphore that limits large reads.
    pub(crate) fn large_reads(&self) -> &Arc<Semaphore> {
        &self.0.large_reads
    }

    pub fn file_metrics(&self) -> &FileMetrics {
        &self.0.files
    }

    /// Returns the failure detector's metrics.
    pub fn silence_metrics(&self) -> &SilenceMetrics {
        &self.0.silences
    }

    /// Returns this node's leader jobs.
    pub fn jobs(&self) -> &LeaderJobs {
        &self.0.jobs
    }

    /// Returns a response header for this revision and term.
    pub fn response_meta(&self, revision: i64, term: u64) -> ResponseMeta {
        let cluster = self.0.handle.cluster_id();
        let member = self.0.handle.id().0;
        ResponseMeta { cluster, member, revision, term }
    }

    /// Returns a response header for the current revision.
    pub fn current_meta(&self) -> ResponseMeta {
        self.response_meta(self.0.handle.published().revision(), self.0.handle.term())
    }

    /// Fails on a learner, which serves only serializable reads and status.
    pub fn reject_on_learner(&self) -> Result<()> {
        if self.0.handle.is_learner() { Err(Error::Learner) } else { Ok(()) }
    }

    /// Authorizes and commits a command, and returns its outcome.
    pub async fn commit(&self, command: &Command) -> Result<(Outcome, ResponseMeta)> {
        let permit = |users: &AuthStore| {
            if crate::access::is_checked(users) {
                self.permit_command(users, command)
            } else {
                Ok(())
            }
        };
        let done = self.commit_with_limit(command, self.0.request_bytes_max, permit).await?;
        self.0.rare_writes.observe(command, &done.0, &current_author);
        Ok(done)
    }

    /// Like [`Keyspace::commit`], for a subsystem with its own permissions, which apply even with
    /// authentication disabled. `permit` checks them, and runs again if users change in the
    /// meantime.
    pub async fn commit_if_permitted(
        &self,
        command: &Command,
        permit: impl Fn(&AuthStore) -> Result<()>,
    ) -> Result<(Outcome, ResponseMeta)> {
        self.commit_with_limit(command, usize::MAX, permit).await
    }

    async fn commit_with_limit(
        &self,
        command: &Command,
        max_bytes: usize,
        permit: impl Fn(&AuthStore) -> Result<()>,
    ) -> Result<(Outcome, ResponseMeta)> {
        self.reject_on_learner()?;
        let mut encoded = self.authorize_and_encode(command, &permit)?;
        if encoded.len() > max_bytes {
            return Err(Error::TooLarge);
        }

        let converted = self.0.put_guard.get().map_or(Ok(None), |it| it.apply(self, command))?;
        let command = converted.as_deref().unwrap_or(command);
        if converted.is_some() {
            encoded = self.authorize_and_encode(command, &permit)?;
        }

        self.0.disk_guard.admit(|| command_bytes(command))?;
        let charges = key_quota::charges(command);
        if !charges.is_empty() {
            // Boxed, so that this rare step does not enlarge the future of every write.
            Box::pin(key_quota::admit(self, charges)).await?;
        }

        let mut recorder = self.0.historian.get().and_then(|historian| historian.recorder(command));
        let private_fields =
            self.0.private_fields.get().filter(|fields| fields.is_written_by(command));
        let done = loop {
            let mut amended: Option<Box<Command>> = None;
            if let Some(recorder) = &mut recorder {
                amended = Some(Box::pin(recorder.amend(self)).await?);
            }
            // The historian compares clear text, so sealing comes after it.
            if let Some(fields) = private_fields {
                let clear = amended.unwrap_or_else(|| Box::new(command.clone()));
                amended = Some(Box::pin(self.seal_fields(fields, clear)).await?);
            }
            if let Some(amended) = &amended {
                encoded = self.authorize_and_encode(amended, &permit)?;
            }

            let proposed = amended.as_deref().unwrap_or(command);
            let mut done = self.propose(std::mem::take(&mut encoded)).await;
            for _ in 0..REAUTHORIZATIONS_MAX {
                if !done.as_ref().is_err_and(|reason| *reason == STALE_USERS) {
                    break;
                }
                // Users have changed, so authorize again.
                self.sync_users().await?;
                done = self.propose(self.authorize_and_encode(proposed, &permit)?).await;
            }

            let Some(recorder) = &mut recorder else { break done };
            if let Some(done) = recorder.conclude(done) {
                break done;
            }
        };

        audit::log_command(command, &done);
        let (outcome, revision, term) = done?;
        Ok((outcome, self.response_meta(revision, term)))
    }

    /// Proposes a command, retrying while a cross-cell transaction locks its keys.
    async fn propose(&self, command: Bytes) -> Result<(Outcome, i64, u64), RequestError> {
        let started = Instant::now();
        loop {
            let done = self.0.handle.propose(WriteRequest::Command(command.clone())).await;
            if done.as_ref().is_err_and(|reason| *reason == LOCKED)
                && started.elapsed() < LOCKED_KEY_TIMEOUT
            {
                tokio::time::sleep(lock_backoff(started.elapsed())).await;
                continue;
            }
            return done;
        }
    }

    /// Commits a transaction and returns its result.
    pub(crate) async fn commit_txn(&self, txn: TxnRequest) -> Result<(TxnResult, ResponseMeta)> {
        match self.commit(&Command::Txn(txn)).await? {
            (Outcome::Txn(result), meta) => Ok((result, meta)),
            (other, _) => Err(Error::unexpected(&other)),
        }
    }
}

/// The state shared by all cells of a node.
struct Shared {
    first: MemberHandle,
    silences: Arc<SilenceMetrics>,
    changes: watch::Receiver<u64>,
    jobs: Arc<LeaderJobs>,
    sealer: Sealer,
    rare_writes: Arc<RareWrites>,
    disk_guard: Arc<DiskGuard>,
}

/// Polls the cell directory and users, and counts their changes.
async fn follow_changes(first: MemberHandle, changes: watch::Sender<u64>) {
    let sample = || {
        let published = first.published();
        (published.cells().clone(), published.users().revision)
    };
    let mut last_sample = sample();
    while !changes.is_closed() {
        sleep_aligned(CHANGE_POLL_INTERVAL).await;
        let current = sample();
        if current != last_sample {
            last_sample = current;
            changes.send_modify(|count| *count += 1);
        }
    }
}

/// Polls the term and leader ID (0 if unknown) until all receivers are dropped.
fn follow_leader(handle: MemberHandle) -> watch::Receiver<(u64, u64)> {
    let sample = move || (handle.term(), handle.leader().map_or(0, |l| l.0));
    let (tx, rx) = watch::channel(sample());
    synod_task::spawn(async move {
        while !tx.is_closed() {
            sleep_aligned(LEADER_POLL_INTERVAL).await;
            let current = sample();
            tx.send_if_modified(|known| std::mem::replace(known, current) != current);
        }
    });
    rx
}
