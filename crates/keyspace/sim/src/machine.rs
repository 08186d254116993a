//! A simulated machine: its disk and clock outlive the process that runs on it.

use crate::clients::watch::WatchHub;
use crate::disk::SimDisk;
use crate::faults::stale_copy::DataCopy;
use crate::invariants::auth::initial_changes;
use crate::invariants::oracle::RuleViolation;
use crate::scenario::{Scenario, uses_newer_faults};
use bytes::Bytes;
use std::collections::VecDeque;
use synod_base::{NodeId, Rng, Tick};
use synod_consensus::{
    Limits, LiveRecords, Membership, Recovered, SnapshotMeta, WriteSeq, committed_entries,
};
use synod_kv_replica::{
    BackgroundApply, CellInput, CellLimits, CellOutput, Replica, SnapshotChunks,
};
use synod_kv_state::{
    BitRot, Command, HashKv, MemStore, MemberInfo, Revision, StateLimits, StateMachine, Store,
    StoreError, Syncer,
};
use synod_wal::{Journal, JournalError, JournalOptions, ReadPlan, SegmentIndex, SegmentRetention};

/// Minimum lease TTL, in seconds.
pub const TTL_MIN: i64 = 1;
const SEGMENT_BYTES: u64 = 32 << 10;
/// Maximum number of segments kept for peers that are catching up.
const BACKLOG_SEGMENTS_MAX: u64 = 64;
const CELL: u32 = 1;

/// A request to the journal.
pub enum JournalJob {
    Write { seq: WriteSeq, record: Bytes, span: Option<(u64, u64)>, last: u64 },
    TruncateUpto { upto: u64 },
}

/// A running process.
pub struct Process {
    pub id: NodeId,
    pub cell: Replica<MemStore>,
    pub journal: Journal<SimDisk>,
    retention: SegmentRetention,
    pub segments: SegmentIndex,
    disk: SimDisk,
    /// Reads planned for peers. They run later, so their segments may be gone by then.
    pub journal_reads: VecDeque<(NodeId, ReadPlan)>,
    pub jobs: VecDeque<JournalJob>,
    /// Jobs that the in-flight sync will make durable.
    pub batch: Vec<JournalJob>,
    pub inbox: Vec<CellInput>,
    pub out: Vec<CellOutput>,
    /// Whether a turn is scheduled.
    pub turn_scheduled: bool,
    pub paused: bool,
    pub syncing: Option<(u64, Syncer)>,
    /// A long-running command, with the state that it applies to.
    pub background_apply: Option<BackgroundApply<MemStore>>,
    /// Whether the long-running command has finished. The next turn gets the state back.
    pub background_apply_done: bool,
    /// Snapshot chunks that were read but not yet delivered.
    pub pending_chunks: VecDeque<SnapshotChunks>,
    pub hub: WatchHub,
}

/// A clock that runs at its own rate and never goes back.
#[derive(Default)]
pub struct Clock {
    offset: u64,
    ppm: u64,
    total_jump_us: u64,
}

impl Clock {
    pub fn draw(rng: &mut Rng, drifts: bool) -> Clock {
        // Runs up to 0.4% fast, a hundred times the drift of a quartz clock.
        let ppm = if drifts { rng.below(4_000) } else { 0 };
        Clock { offset: rng.below(1 << 40), ppm, total_jump_us: 0 }
    }

    pub fn jump(&mut self, delta_us: u64) {
        self.total_jump_us += delta_us;
    }

    pub fn read(&self, now: u64) -> Tick {
        Tick((self.offset + self.total_jump_us + now + now / 1_000 * self.ppm / 1_000) / 1_000)
    }
}

pub struct Machine {
    pub number: usize,
    pub id: NodeId,
    pub disk: SimDisk,
    /// The state while no process is running.
    store: Option<MemStore>,
    pub process: Option<Process>,
    pub clock: Clock,
    /// Number of process starts so far.
    pub incarnation: u64,
    /// Whether it is an initial member.
    founder: bool,
    /// Minimum sync latency, in µs.
    pub sync_us: u64,
    /// Whether corruption or a misdirected write was injected, so journal damage is expected.
    pub journal_corrupted: bool,
    /// The unreadable parts of its state.
    pub rot: BitRot,
    /// Time until which a read of corrupt state may still complete, in µs.
    pub corrupt_reads_until: u64,
    /// The journal format version that the process writes.
    version: u32,
    /// It lost its disk and is not yet a member again.
    pub wiped: bool,
    /// It is being removed.
    pub retiring: bool,
    /// It is a temporary member.
    pub temporary: bool,
    /// It was removed permanently.
    pub removed: bool,
    /// It is joining as a learner and awaits promotion.
    pub joining: bool,
    /// It stays down until the last fault ends.
    pub held_down: bool,
    /// An old copy of its data, to be restored later.
    pub copy: Option<DataCopy>,
    /// Whether it runs on such a restored copy.
    pub is_copy: bool,
}

/// Maximum duration of a snapshot read, in µs.
pub const READ_US_MAX: u64 = 20_100;

/// The reason a process did not start.
pub enum StartError {
    /// The journal reports corruption.
    Damaged(String),
    /// It cannot read or write its disk now.
    Disk(String),
    /// The state cannot be read.
    CorruptState(String),
    Other(String),
}

pub fn peer_url(number: usize) -> Vec<String> {
    vec![format!("machine-{number}")]
}

/// Returns limits that vary by seed and are small enough for runs to hit them all.
pub fn limits(scenario: &Scenario) -> CellLimits {
    let seed = scenario.seed;
    let no_clock_jumps = !scenario.faults.contains(crate::scenario::Fault::Clock);
    let drifts = scenario.faults.contains(crate::scenario::Fault::Drift);
    let pick = |choices: [usize; 3], salt: u64| choices[Rng::new(seed ^ salt).below(3) as usize];
    // The state is only a few KiB, but its snapshot should have many chunks.
    let chunk_bytes = if uses_newer_faults(seed) { pick([64, 300, 2 << 10], 5) } else { 256 << 10 };
    let inline_keys_max = if uses_newer_faults(seed) { pick([3, 20, 1_000], 6) } else { 1_000 };
    CellLimits {
        consensus: Limits {
            append_bytes_max: pick([150, 700, 4 << 10], 1),
            inflight_messages_max: pick([2, 8, 64], 2),
            inflight_bytes_max: 16 << 10,
            uncommitted_bytes_max: 16 << 10,
            retained_entries_max: pick([20, 150, 2_000], 3),
            retained_bytes_max: 64 << 10,
            // Lease reads assume little clock drift and no jumps.
            lease_reads: no_clock_jumps && pick([0, 1, 1], 4) == 1,
            // With drifting clocks, keep the bound close to the actual drift.
            lease_drift_percent: if drifts { 1 } else { 10 },
            ..Limits::default()
        },
        snapshot_chunk_bytes: chunk_bytes,
        request_timeout_ms: 1_500,
        sync_bytes: 6 << 10,
        sync_ms: 400,
        quiet_bytes: 0,
        compact_budget: 20,
        inline_keys_max,
        ..CellLimits::default()
    }
}

impl Machine {
    pub fn new(number: usize, clock: Clock) -> Machine {
        let store = MemStore::new();
        Machine {
            number,
            id: NodeId(number as u64 + 1),
            disk: SimDisk::default(),
            rot: store.rot(),
            corrupt_reads_until: 0,
            store: Some(store),
            process: None,
            clock,
            incarnation: 0,
            founder: true,
            sync_us: 0,
            journal_corrupted: false,
            version: synod_wal::VERSION,
            wiped: false,
            retiring: false,
            temporary: false,
            removed: false,
            joining: false,
            held_down: false,
            copy: None,
            is_copy: false,
        }
    }

    /// Copies the machine's data. Its process must be stopped.
    pub fn copy_data(&mut self, incarnations: Vec<u64>) {
        let Some(store) = self.store.as_ref().map(MemStore::durable_copy) else { return };
        self.copy = Some(DataCopy { id: self.id, disk: self.disk.copy(), store, incarnations });
    }

    /// Replaces the machine's data with the copy.
    pub fn use_copy(&mut self, copy: DataCopy) {
        self.disk = copy.disk;
        self.rot = copy.store.rot();
        self.store = Some(copy.store);
        self.is_copy = true;
    }

    /// Ends state corruption. Reads already in flight may still fail.
    pub fn end_corruption(&mut self, now: u64) {
        if self.rot.is_set() {
            self.rot.set(0, 0);
            self.corrupt_reads_until = now + READ_US_MAX;
        }
    }

    /// Returns whether a read of the state may fail now.
    pub fn is_corrupt(&self, now: u64) -> bool {
        self.rot.is_set() || now <= self.corrupt_reads_until
    }

    /// Switches to the other journal format version from the next start on.
    pub fn change_version(&mut self) {
        self.version = synod_wal::VERSION_OLDEST + synod_wal::VERSION - self.version;
    }

    /// Gives the machine an empty disk and a new member ID.
    pub fn wipe(&mut self, id: NodeId) {
        self.process = None;
        self.disk = SimDisk::default();
        let store = MemStore::new();
        self.rot = store.rot();
        self.corrupt_reads_until = 0;
        self.store = Some(store);
        self.id = id;
        self.founder = false;
        self.journal_corrupted = false;
        self.is_copy = false;
        self.wiped = true;
    }

    /// Starts the process and returns the journal's records.
    pub fn start(
        &mut self,
        scenario: &Scenario,
        now: u64,
        seed: u64,
    ) -> Result<Vec<Bytes>, StartError> {
        self.incarnation += 1;
        self.disk.prepare_for_start();
        let options = JournalOptions { segment_bytes: SEGMENT_BYTES, ..JournalOptions::default() };
        let mut live = LiveRecords::default();
        let mut segments = SegmentIndex::default();
        let mut records = Vec::new();
        let opened =
            Journal::open_each(self.disk.clone(), self.id.0, options, |segment, record| {
                segments.register(segment, live.push(segment, record.bytes.clone()));
                records.push(record.bytes);
            });
        segments.release_before(live.first_segment());
        let (mut journal, _) = opened.map_err(|e| match e {
            JournalError::Corrupt { .. } | JournalError::Foreign { .. } => {
                StartError::Damaged(e.to_string())
            }
            _ => StartError::Disk(e.to_string()),
        })?;
        journal.set_version(self.version);
        let store = self.store.take().unwrap_or_default();
        let state_limits = StateLimits { lease_ttl_min: TTL_MIN };
        let is_corrupt = self.rot.is_set();
        let to_start_error = |e: &dyn std::fmt::Display| {
            if is_corrupt {
                StartError::CorruptState(e.to_string())
            } else {
                StartError::Other(e.to_string())
            }
        };
        let mut state = StateMachine::open(store, state_limits).map_err(|e| to_start_error(&e))?;
        // Runs with the lowest `inline_keys_max` also pack all deletions but the first.
        if limits(scenario).inline_keys_max <= 3 {
            state.set_pack_threshold(1);
        }
        let mut snapshot = SnapshotMeta::default();
        if self.founder {
            let voters = (1..=scenario.founders()).map(NodeId);
            let membership = Membership::of_voters(voters);
            snapshot = SnapshotMeta { index: 1, term: 1, membership, ..snapshot };
            if state.applied() == 0 {
                bootstrap(&mut state, scenario).map_err(|e| to_start_error(&e))?;
            }
        }
        let recovered = Recovered { snapshot, records: live.into_records(), applied: 0 };
        let tick = self.clock.read(now);
        let mut cell = Replica::new(
            scenario.protocol,
            self.id,
            limits(scenario),
            state,
            recovered,
            seed,
            tick,
        )
        .map_err(|e| to_start_error(&e))?;
        cell.observe();
        let retention = SegmentRetention::new(journal.segments(), cell.last_index());
        let hub = WatchHub::new(cell.published().revision());
        self.process = Some(Process {
            id: self.id,
            cell,
            journal,
            retention,
            segments,
            disk: self.disk.clone(),
            journal_reads: VecDeque::new(),
            jobs: VecDeque::new(),
            batch: Vec::new(),
            inbox: Vec::new(),
            out: Vec::new(),
            turn_scheduled: false,
            paused: false,
            syncing: None,
            background_apply: None,
            background_apply_done: false,
            pending_chunks: VecDeque::new(),
            hub,
        });
        Ok(records)
    }

    /// Kills the process, losing everything not durable. With `power_loss`, the whole machine goes
    /// down and in-flight writes are torn.
    pub fn crash(&mut self, rng: &mut Rng, power_loss: bool) {
        let Some(mut up) = self.process.take() else { return };
        if power_loss {
            if !up.batch.is_empty() {
                self.disk.cut_power_after(rng.below(4));
                // The result no longer matters.
                let _ = up.write_batch();
            }
            self.disk.lose_power(rng);
        }
        if let Some((_, syncer)) = up.syncing.take()
            && rng.one_in(3)
        {
            let _ = syncer();
        }
        let work = up.background_apply.take().map(BackgroundApply::into_state);
        let Some(state) = up.cell.into_state().or(work) else { return };
        let mut store = state.into_store();
        store.lose_unsynced();
        self.store = Some(store);
    }
}

/// Creates the initial members' state, at index 1.
fn bootstrap(state: &mut StateMachine<MemStore>, scenario: &Scenario) -> Result<(), StoreError> {
    state.bootstrap((0..scenario.founders()).map(|n| MemberInfo {
        id: NodeId(n + 1),
        name: format!("m{n}"),
        peer_urls: peer_url(n as usize),
        client_urls: Vec::new(),
    }));
    state.skip(1, 1);
    for (revision, change) in (1..).zip(initial_changes(scenario.writers)) {
        let command = Box::new(Command::Users(change));
        state
            .apply(1, 1, &Command::Checked { revision, command })?
            .expect("bootstrap auth change failed");
    }
    state.commit()?;
    state.store_mut().sync()
}

/// Number of revisions between hash comparisons.
const MILESTONE: i64 = 64;

impl Process {
    /// Returns the HashKV of the last milestone revision in `revisions`, if any.
    pub fn milestone_hash(&self, revisions: &[Revision]) -> Result<Option<HashKv>, RuleViolation> {
        let last = revisions.iter().rev().map(|r| r.revision).find(|r| r % MILESTONE == 0);
        let Some(revision) = last else { return Ok(None) };
        let hash = self.cell.reader().published().hash_kv(revision);
        // The revision may already be compacted.
        hash.map(Result::ok).map_err(|e| ("store", e.to_string()))
    }

    /// Moves all queued jobs into a new batch. Returns whether a batch was started.
    pub fn begin_batch(&mut self) -> bool {
        if self.batch.is_empty() {
            self.batch.extend(self.jobs.drain(..));
            return !self.batch.is_empty();
        }
        false
    }

    /// Completes the batch with one append, then drops obsolete segments.
    pub fn write_batch(&mut self) -> Result<Option<WriteSeq>, JournalError> {
        let batch = std::mem::take(&mut self.batch);
        let mut done = None;
        let mut last = 0;
        let mut forget = None;
        for job in &batch {
            match job {
                JournalJob::Write { seq, last: l, .. } => (done, last) = (Some(*seq), last.max(*l)),
                JournalJob::TruncateUpto { upto } => forget = Some(*upto),
            }
        }
        if done.is_some() {
            let records = batch.iter().filter_map(|job| match job {
                JournalJob::Write { record, .. } => Some((CELL, record.as_ref())),
                JournalJob::TruncateUpto { .. } => None,
            });
            let segment = self.journal.append(records)?;
            self.retention.record_write(segment, last);
            for job in &batch {
                if let JournalJob::Write { span, .. } = job {
                    self.segments.register(segment, *span);
                }
            }
        }
        if let Some(upto) = forget {
            self.segments.release_before(self.retention.release(upto, self.journal.segment()));
        }
        let keep = self.segments.trim(if self.disk.is_full() { 0 } else { BACKLOG_SEGMENTS_MAX });
        if self.journal.segments().first().is_some_and(|oldest| *oldest < keep) {
            self.journal.drop_before(keep)?;
        }
        Ok(done)
    }

    /// Runs the oldest read for a peer and returns the result as a cell input.
    pub fn read_journal(&mut self) -> Option<CellInput> {
        let (to, plan) = self.journal_reads.pop_front()?;
        let records = plan.read(&mut self.disk, self.id.0).unwrap_or_default();
        let entries = committed_entries(records.into_iter().map(|r| r.bytes), plan.from, plan.upto);
        Some(CellInput::JournalRead { to, from: plan.from, entries: entries.unwrap_or_default() })
    }
}
