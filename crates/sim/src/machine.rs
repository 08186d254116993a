//! A simulated machine: its disk and clock outlive the process that runs on it.

use crate::copies::Copy;
use crate::disk::SimDisk;
use crate::oracle::Found;
use crate::rights::first_changes;
use crate::scenario::{Scenario, is_newer};
use crate::watcher::Hub;
use bytes::Bytes;
use std::collections::VecDeque;
use synod_base::{NodeId, Rng, Tick};
use synod_cell::{Cell, CellInput, CellLimits, CellOutput, LongWork, SnapshotPieces};
use synod_consensus::{
    Limits, LiveRecords, Membership, Recovered, SnapshotMeta, WriteSeq, committed_entries,
};
use synod_mvcc::{
    Command, HashKv, MemStore, MemberInfo, Revision, Rot, State, StateLimits, Store, StoreError,
    Syncer,
};
use synod_wal::{Journal, JournalError, Options, ReadPlan, Retention, SegmentIndex};

/// The least time to live of a lease, s.
pub const TTL_MIN: i64 = 1;
const SEGMENT_BYTES: u64 = 32 << 10;
/// Most segments kept for peers that catch up.
const BACKLOG_SEGMENTS_MAX: u64 = 64;
const CELL: u32 = 1;

/// What the journal is asked.
pub enum Job {
    Write { seq: WriteSeq, record: Bytes, span: Option<(u64, u64)>, last: u64 },
    Forget { upto: u64 },
}

/// A process that runs.
pub struct Up {
    pub id: NodeId,
    pub cell: Cell<MemStore>,
    pub journal: Journal<SimDisk>,
    retention: Retention,
    pub segments: SegmentIndex,
    disk: SimDisk,
    /// Reads for peers that are planned, and run later: segments may go meanwhile.
    pub journal_reads: VecDeque<(NodeId, ReadPlan)>,
    pub jobs: VecDeque<Job>,
    /// What the sync in flight will make durable.
    pub batch: Vec<Job>,
    pub inbox: Vec<CellInput>,
    pub out: Vec<CellOutput>,
    /// A turn is scheduled.
    pub woken: bool,
    pub paused: bool,
    pub syncing: Option<(u64, Syncer)>,
    /// A long command, and the state that takes it in.
    pub work: Option<LongWork<MemStore>>,
    /// Its time is over: the next turn gets the state back.
    pub worked: bool,
    /// For snapshots, not told yet.
    pub read: VecDeque<SnapshotPieces>,
    pub hub: Hub,
}

/// A clock that runs at its own rate and never goes back.
#[derive(Default)]
pub struct Clock {
    offset: u64,
    ppm: u64,
    jumped: u64,
}

impl Clock {
    pub fn draw(rng: &mut Rng, drifts: bool) -> Clock {
        // Rates from 1 to 1.004 of the world's: a hundred times a quartz.
        let ppm = if drifts { rng.below(4_000) } else { 0 };
        Clock { offset: rng.below(1 << 40), ppm, jumped: 0 }
    }

    pub fn jump(&mut self, by: u64) {
        self.jumped += by;
    }

    pub fn read(&self, now: u64) -> Tick {
        Tick((self.offset + self.jumped + now + now / 1_000 * self.ppm / 1_000) / 1_000)
    }
}

pub struct Machine {
    pub number: usize,
    pub id: NodeId,
    pub disk: SimDisk,
    /// The state while no process has it.
    store: Option<MemStore>,
    pub up: Option<Up>,
    pub clock: Clock,
    /// Processes that ran so far.
    pub lives: u64,
    /// One of the first members; `false` for one that joined later.
    founder: bool,
    /// How long a sync takes at least, µs.
    pub sync_us: u64,
    /// A bit was flipped, or a write went astray: damage is no surprise.
    pub rotted: bool,
    /// What of its state cannot be read.
    pub rot: Rot,
    /// Until when something may come of a read while there was rot, µs.
    pub rot_met_until: u64,
    /// In which the program writes the journal.
    version: u32,
    /// It lost its disk and is not yet a member again.
    pub away: bool,
    /// It is being removed.
    pub retiring: bool,
    /// It is a member for a while only.
    pub guest: bool,
    /// It was removed, and does not come back.
    pub gone: bool,
    /// It came back after that, and is to be promoted.
    pub joining: bool,
    /// It stays down until the last fault ends.
    pub held_down: bool,
    /// An old copy of its data, which is to come back.
    pub copy: Option<Copy>,
    /// Its data are such a copy.
    pub is_copy: bool,
}

/// How long a read for a snapshot takes at most, µs.
pub const READ_US_MAX: u64 = 20_100;

/// Why a process did not start.
pub enum NoStart {
    /// The journal says that it is damaged.
    Damaged(String),
    /// It cannot read or write its disk now.
    Disk(String),
    /// The state cannot be read.
    Rotten(String),
    Other(String),
}

pub fn peer_url(number: usize) -> Vec<String> {
    vec![format!("machine-{number}")]
}

/// Small ones, so that every bound is met; and different from seed to seed.
pub fn limits(scenario: &Scenario) -> CellLimits {
    let seed = scenario.seed;
    let steady = !scenario.faults.has(crate::scenario::Fault::Clock);
    let drifts = scenario.faults.has(crate::scenario::Fault::Drift);
    let pick = |of: [usize; 3], salt: u64| of[Rng::new(seed ^ salt).below(3) as usize];
    // The state is a few KiB: a snapshot of it is to have many pieces.
    let pieces = if is_newer(seed) { pick([64, 300, 2 << 10], 5) } else { 256 << 10 };
    let long_keys = if is_newer(seed) { pick([3, 20, 1_000], 6) } else { 1_000 };
    CellLimits {
        consensus: Limits {
            append_bytes_max: pick([150, 700, 4 << 10], 1),
            inflight_messages_max: pick([2, 8, 64], 2),
            inflight_bytes_max: 16 << 10,
            uncommitted_bytes_max: 16 << 10,
            retained_entries_max: pick([20, 150, 2_000], 3),
            retained_bytes_max: 64 << 10,
            // They assume clocks that differ in rate by little, and do not jump.
            lease_reads: steady && pick([0, 1, 1], 4) == 1,
            // With clocks that drift the bound is near what they do.
            lease_drift_percent: if drifts { 1 } else { 10 },
            ..Limits::default()
        },
        snapshot_piece_bytes: pieces,
        request_ms: 1_500,
        sync_bytes: 6 << 10,
        sync_ms: 400,
        compact_budget: 20,
        long_keys,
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
            rot_met_until: 0,
            store: Some(store),
            up: None,
            clock,
            lives: 0,
            founder: true,
            sync_us: 0,
            rotted: false,
            version: synod_wal::VERSION,
            away: false,
            retiring: false,
            guest: false,
            gone: false,
            joining: false,
            held_down: false,
            copy: None,
            is_copy: false,
        }
    }

    /// Copies its data, which no process has now.
    pub fn copy_data(&mut self, others: Vec<u64>) {
        let Some(store) = self.store.as_ref().map(MemStore::copy) else { return };
        self.copy = Some(Copy { id: self.id, disk: self.disk.copy(), store, others });
    }

    /// Its data are that copy from now on.
    pub fn use_copy(&mut self, copy: Copy) {
        self.disk = copy.disk;
        self.rot = copy.store.rot();
        self.store = Some(copy.store);
        self.is_copy = true;
    }

    /// The state rots no more. What was read meanwhile may still come.
    pub fn end_rot(&mut self, now: u64) {
        if self.rot.is_set() {
            self.rot.set(0, 0);
            self.rot_met_until = now + READ_US_MAX;
        }
    }

    /// Whether its state may be found unreadable now.
    pub fn is_rotten(&self, now: u64) -> bool {
        self.rot.is_set() || now <= self.rot_met_until
    }

    /// From its next start on, its program writes the other of the journal's versions.
    pub fn change_version(&mut self) {
        self.version = synod_wal::VERSION_OLDEST + synod_wal::VERSION - self.version;
    }

    /// A new disk, and so a new member.
    pub fn lose_everything(&mut self, id: NodeId) {
        self.up = None;
        self.disk = SimDisk::default();
        let store = MemStore::new();
        self.rot = store.rot();
        self.rot_met_until = 0;
        self.store = Some(store);
        self.id = id;
        self.founder = false;
        self.rotted = false;
        self.is_copy = false;
        self.away = true;
    }

    /// Gives the journal's records.
    pub fn start(
        &mut self,
        scenario: &Scenario,
        now: u64,
        seed: u64,
    ) -> Result<Vec<Bytes>, NoStart> {
        self.lives += 1;
        self.disk.settle();
        let options = Options { segment_bytes: SEGMENT_BYTES, ..Options::default() };
        let (mut live, mut segments) = (LiveRecords::default(), SegmentIndex::default());
        let mut records = Vec::new();
        let opened =
            Journal::open_each(self.disk.clone(), self.id.0, options, |segment, record| {
                segments.note(segment, live.push(segment, record.bytes.clone()));
                records.push(record.bytes);
            });
        segments.release_before(live.first_segment());
        let (mut journal, _) = opened.map_err(|e| match e {
            JournalError::Damaged { .. } | JournalError::Foreign { .. } => {
                NoStart::Damaged(e.to_string())
            }
            _ => NoStart::Disk(e.to_string()),
        })?;
        journal.set_version(self.version);
        let store = self.store.take().unwrap_or_default();
        let limits_of_state = StateLimits { lease_ttl_min: TTL_MIN };
        let rotten = self.rot.is_set();
        let other = |e: &dyn std::fmt::Display| match rotten {
            true => NoStart::Rotten(e.to_string()),
            false => NoStart::Other(e.to_string()),
        };
        let mut state = State::open(store, limits_of_state).map_err(|e| other(&e))?;
        let mut snapshot = SnapshotMeta::default();
        if self.founder {
            let voters = (1..=scenario.founders()).map(NodeId);
            let membership = Membership::of_voters(voters);
            snapshot = SnapshotMeta { index: 1, term: 1, membership, ..snapshot };
            if state.applied() == 0 {
                found(&mut state, scenario).map_err(|e| other(&e))?;
            }
        }
        let recovered = Recovered { snapshot, records: live.into_records(), applied: 0 };
        let tick = self.clock.read(now);
        let mut cell =
            Cell::new(scenario.protocol, self.id, limits(scenario), state, recovered, seed, tick)
                .map_err(|e| other(&e))?;
        cell.observe();
        let retention = Retention::new(journal.segments(), cell.last_index());
        let hub = Hub::new(cell.published().revision());
        self.up = Some(Up {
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
            woken: false,
            paused: false,
            syncing: None,
            work: None,
            worked: false,
            read: VecDeque::new(),
            hub,
        });
        Ok(records)
    }

    /// The process ends; with it what was not durable. `power`: the whole
    /// machine goes down, so that what was being written is torn.
    pub fn crash(&mut self, rng: &mut Rng, power: bool) {
        let Some(mut up) = self.up.take() else { return };
        if power {
            if !up.batch.is_empty() {
                self.disk.cut_power_after(rng.below(4));
                // What it says does not matter any more.
                let _ = up.write_batch();
            }
            self.disk.lose_power(rng);
        }
        if let Some((_, syncer)) = up.syncing.take()
            && rng.one_in(3)
        {
            let _ = syncer();
        }
        let work = up.work.take().map(LongWork::into_state);
        let Some(state) = up.cell.into_state().or(work) else { return };
        let mut store = state.into_store();
        store.lose_unsynced();
        self.store = Some(store);
    }
}

/// The state that all first members begin with: index 1.
fn found(state: &mut State<MemStore>, scenario: &Scenario) -> Result<(), StoreError> {
    state.bootstrap((0..scenario.founders()).map(|n| MemberInfo {
        id: NodeId(n + 1),
        name: format!("m{n}"),
        peer_urls: peer_url(n as usize),
        client_urls: Vec::new(),
    }));
    state.skip(1, 1);
    for (revision, change) in (1..).zip(first_changes(scenario.writers)) {
        let command = Box::new(Command::Users(change));
        state.apply(1, 1, &Command::Checked { revision, command })?.expect("it fits");
    }
    state.commit()?;
    state.store_mut().sync()
}

/// Hashes are compared at every so many revisions.
const MILESTONE: i64 = 64;

impl Up {
    /// What HashKV says of the last revision that is a milestone, if one is among these.
    pub fn hash_of_a_milestone(&self, made: &[Revision]) -> Result<Option<HashKv>, Found> {
        let last = made.iter().rev().map(|r| r.revision).find(|r| r % MILESTONE == 0);
        let Some(revision) = last else { return Ok(None) };
        let hash = self.cell.reader().published().hash_kv(revision);
        // It may have been compacted at once.
        hash.map(Result::ok).map_err(|e| ("store", e.to_string()))
    }

    /// Begins a sync of everything that waits; says whether there is something.
    pub fn begin_batch(&mut self) -> bool {
        if self.batch.is_empty() {
            self.batch.extend(self.jobs.drain(..));
            return !self.batch.is_empty();
        }
        false
    }

    /// Ends it: one append, then what may be forgotten.
    pub fn write_batch(&mut self) -> Result<Option<WriteSeq>, JournalError> {
        let batch = std::mem::take(&mut self.batch);
        let (mut done, mut last, mut forget) = (None, 0, None);
        for job in &batch {
            match job {
                Job::Write { seq, last: l, .. } => (done, last) = (Some(*seq), last.max(*l)),
                Job::Forget { upto } => forget = Some(*upto),
            }
        }
        if done.is_some() {
            let records = batch.iter().filter_map(|job| match job {
                Job::Write { record, .. } => Some((CELL, record.as_ref())),
                Job::Forget { .. } => None,
            });
            let segment = self.journal.append(records)?;
            self.retention.wrote(segment, last);
            for job in &batch {
                if let Job::Write { span, .. } = job {
                    self.segments.note(segment, *span);
                }
            }
        }
        if let Some(upto) = forget {
            self.segments.release_before(self.retention.forget(upto, self.journal.segment()));
        }
        let keep = self.segments.trim(if self.disk.is_full() { 0 } else { BACKLOG_SEGMENTS_MAX });
        if self.journal.segments().first().is_some_and(|oldest| *oldest < keep) {
            self.journal.drop_before(keep)?;
        }
        Ok(done)
    }

    /// Runs the oldest read for a peer, and gives the cell's answer.
    pub fn read_journal(&mut self) -> Option<CellInput> {
        let (to, plan) = self.journal_reads.pop_front()?;
        let records = plan.read(&mut self.disk, self.id.0).unwrap_or_default();
        let entries = committed_entries(records.into_iter().map(|r| r.bytes), plan.from, plan.upto);
        Some(CellInput::JournalRead { to, from: plan.from, entries: entries.unwrap_or_default() })
    }
}
