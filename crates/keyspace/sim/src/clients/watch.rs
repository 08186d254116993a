//! A client's watch. It follows one member and, after a disconnect, resumes at another from the
//! next revision. The model verifies that every change arrives exactly once and in order, and that
//! no progress notification overtakes a change.
//!
//! The server side matches the real APIs: recent revisions, [`WatchDispatcher`], and a bounded queue. A
//! watch that overflows its queue reads from history.

use crate::invariants::model::Model;
use crate::invariants::oracle::RuleViolation;
use crate::world::{Event, World};
use std::collections::{BTreeMap, VecDeque};
use synod_kv_state::{
    Error, Event as Change, KeyRange, MemView, PublishedState, RecentRevisions, Revision,
    SyncedWatcher, WatchDispatcher, WatchKey, WatchSink,
};

/// Bytes of recent revisions that a member keeps, enough for about ten.
const RECENT_BYTES: usize = 5_000;
/// Maximum number of revisions queued for a client.
const QUEUE_MAX: usize = 4;
/// Bytes of history per read.
const HISTORY_BYTES: usize = 300;
/// Delay from a change to its dispatch, in µs.
const DISPATCH_US: u64 = 150;
/// Each client's delay from dispatch to read, in µs. One is slow and falls behind.
const READ_US: [u64; 3] = [300, 4_000, 90_000];
/// A lagging watch that makes no progress for this long is considered stuck, in µs.
const STUCK_US: u64 = 10_000_000;

/// An item queued for a client.
enum WatchItem {
    Events { revision: i64, events: Vec<Change> },
    Behind { next: i64 },
    Progress { revision: i64 },
}

/// A member's server-side watch state, which is lost with the process.
pub struct WatchHub {
    recent: RecentRevisions,
    watches: WatchDispatcher<()>,
    queues: Queues,
    dispatch_scheduled: bool,
}

#[derive(Default)]
struct Queues(BTreeMap<WatchKey, VecDeque<WatchItem>>);

impl WatchSink<()> for Queues {
    fn on_events(
        &mut self,
        watch: WatchKey,
        _: &SyncedWatcher<()>,
        r: &Revision,
        indexes: &[usize],
    ) -> bool {
        let queue = self.0.entry(watch).or_default();
        if queue.len() >= QUEUE_MAX {
            return false;
        }
        let events = indexes.iter().map(|i| r.events.event_at(*i).into_owned()).collect();
        queue.push_back(WatchItem::Events { revision: r.revision, events });
        true
    }

    fn on_lagged(&mut self, watch: WatchKey, _: &SyncedWatcher<()>, next: i64) {
        self.0.entry(watch).or_default().push_back(WatchItem::Behind { next });
    }
}

impl WatchHub {
    pub fn new(revision: i64) -> WatchHub {
        let recent = RecentRevisions::new(revision, RECENT_BYTES);
        let watches = WatchDispatcher::new(revision);
        WatchHub { recent, watches, queues: Queues::default(), dispatch_scheduled: false }
    }

    fn dispatch(&mut self) {
        let since = self.recent.since(self.watches.position());
        let newest = self.recent.newest();
        self.watches.dispatch(since, newest, &mut self.queues);
    }

    fn leave(&mut self, watch: WatchKey) {
        self.watches.leave(watch);
        self.queues.0.remove(&watch);
    }
}

/// A simulated watch client.
pub struct Watcher {
    range: KeyRange,
    no_delete: bool,
    /// Every revision below it was received.
    next: i64,
    /// The machine that it follows.
    pub machine: Option<usize>,
    /// Its ID at that machine, new for each stream.
    key: WatchKey,
    /// The next revision that it needs while reading history.
    catch_up_from: Option<i64>,
    /// Whether a read of its queue is scheduled.
    read_scheduled: bool,
    pub received: u64,
}

impl Watcher {
    pub fn new(key: WatchKey, range: KeyRange, no_delete: bool) -> Watcher {
        let machine = None;
        let behind = None;
        Watcher {
            range,
            no_delete,
            next: 2,
            machine,
            key,
            catch_up_from: behind,
            read_scheduled: false,
            received: 0,
        }
    }

    fn wants(&self, change: &Change) -> bool {
        let in_range = self.range.end == b"\0"[..] || self.range.key == change.kv.key;
        in_range && !(self.no_delete && change.deleted)
    }

    /// Checks the events of one revision.
    pub(crate) fn check_events(
        &mut self,
        revision: i64,
        got: &[Change],
        from_history: bool,
        model: &Model,
    ) -> Result<(), RuleViolation> {
        if revision < self.next {
            return Err(("watch", format!("revision {revision} came again")));
        }
        self.check_progress(revision, model)?;
        let Some(changes) = model.changes_at(revision) else {
            return Err(("watch", format!("revision {revision} was never made")));
        };
        let mut events = changes.events.clone();
        events.retain(|e| self.wants(e));
        for e in events.iter_mut().filter(|_| from_history) {
            // The previous value may have been compacted.
            let in_range = e.prev.as_ref().is_some_and(|p| p.mod_revision >= model.compacted());
            if !in_range && got.iter().any(|g| g.kv == e.kv && g.prev.is_none()) {
                e.prev = None;
            }
        }
        if events != got {
            let detail = format!("a watch got {got:?} of {revision}, expected {events:?}");
            return Err(("watch", detail));
        }
        self.received += 1;
        self.next = revision + 1;
        Ok(())
    }

    /// Checks that all matching events below `next` have arrived.
    pub(crate) fn check_progress(&mut self, next: i64, model: &Model) -> Result<(), RuleViolation> {
        for number in self.next..next {
            if model.changes_at(number).is_some_and(|r| r.events.iter().any(|e| self.wants(e))) {
                return Err(("watch", format!("a watch missed revision {number}")));
            }
        }
        self.next = self.next.max(next);
        Ok(())
    }

    /// Drains and checks the watch's queue.
    fn read(&mut self, hub: &mut WatchHub, model: &Model) -> Result<(), RuleViolation> {
        for item in hub.queues.0.remove(&self.key).into_iter().flatten() {
            match item {
                WatchItem::Events { revision, events } => {
                    self.check_events(revision, &events, false, model)?
                }
                WatchItem::Behind { next } => self.catch_up_from = Some(next),
                WatchItem::Progress { revision } => self.check_progress(revision + 1, model)?,
            }
        }
        Ok(())
    }

    /// Tries once to join the live watches, else reads one chunk of history, as a real stream does.
    fn catch_up(
        &mut self,
        hub: &mut WatchHub,
        published: &PublishedState<MemView>,
        model: &Model,
    ) -> Result<(), RuleViolation> {
        let Some(next) = self.catch_up_from else { return Ok(()) };
        if next >= published.compacted() {
            let range = self.range.clone();
            let no_delete = self.no_delete;
            let follower =
                SyncedWatcher { queue: (), range, next, no_put: false, no_delete, prev_kv: true };
            let WatchHub { recent, watches, queues, .. } = hub;
            watches.skip_to(recent.newest());
            let joined = watches.join(self.key, follower, |from| recent.since(from), queues);
            self.catch_up_from = joined.err().map(|follower| follower.next);
            self.read(hub, model)?;
        }
        let Some(next) = self.catch_up_from else { return Ok(()) };
        let store_error =
            |e: &dyn std::fmt::Display| ("store", format!("history cannot be read: {e}"));
        let to = published.revision();
        let history = published.history(next, to, &self.range, HISTORY_BYTES, true);
        match history.map_err(|e| store_error(&e))? {
            Ok(history) => {
                for revision in history.revisions {
                    let mut events = revision.events;
                    events.retain(|e| self.wants(e));
                    if !events.is_empty() {
                        self.check_events(revision.revision, &events, true, model)?;
                    }
                }
                self.check_progress(history.next_revision, model)?;
                self.catch_up_from = Some(history.next_revision);
            }
            Err(Error::Compacted) => {
                // Like a real client, resume from the compacted revision.
                if model.compacted() < next {
                    return Err(("watch", format!("{next} is said to be compacted")));
                }
                self.next = published.compacted().max(self.next);
                self.catch_up_from = Some(self.next);
            }
            Err(e) => return Err(("watch", format!("history refuses {next}: {e:?}"))),
        }
        Ok(())
    }
}

impl World {
    /// Ends a client's stream and opens a new one at this member.
    pub fn watch_at(&mut self, index: usize, node: usize) {
        let streams = self.watchers.len() as WatchKey;
        let watcher = &mut self.watchers[index];
        // The new key differs from all keys that any watch has used.
        let key = watcher.key + streams;
        if let Some(up) = watcher.machine.and_then(|host| self.machines[host].process.as_mut()) {
            up.hub.leave(watcher.key);
        }
        (watcher.machine, watcher.key, watcher.catch_up_from) =
            (Some(node), key, Some(watcher.next));
        self.schedule_read(index);
    }

    fn schedule_read(&mut self, index: usize) {
        let watcher = &mut self.watchers[index];
        if !std::mem::replace(&mut watcher.read_scheduled, true) {
            self.schedule_in(READ_US[index], Event::Watch { which: index });
        }
    }

    /// Records a member's new revisions and schedules their dispatch.
    pub fn on_revisions(&mut self, node: usize, revisions: Vec<Revision>) {
        let incarnation = self.machines[node].incarnation;
        let Some(up) = &mut self.machines[node].process else { return };
        up.hub.recent.push(revisions);
        if !std::mem::replace(&mut up.hub.dispatch_scheduled, true) {
            self.schedule_in(DISPATCH_US, Event::DispatchWatches { node, incarnation });
        }
    }

    /// Resets a member's recent revisions after its state was replaced.
    pub fn reset_hub(&mut self, node: usize) {
        let Some(up) = &mut self.machines[node].process else { return };
        up.hub.recent.reset(up.cell.published().revision());
        self.on_revisions(node, Vec::new());
    }

    /// Dispatches a member's new revisions to its watches.
    pub fn dispatch_watches(&mut self, node: usize) {
        let Some(up) = &mut self.machines[node].process else { return };
        up.hub.dispatch_scheduled = false;
        up.hub.dispatch();
        for which in 0..self.watchers.len() {
            if self.watchers[which].machine == Some(node) {
                self.schedule_read(which);
            }
        }
    }

    /// Lets a client read its queue and part of any history that it missed.
    pub fn step_watch(&mut self, index: usize) -> Result<(), RuleViolation> {
        let watcher = &mut self.watchers[index];
        watcher.read_scheduled = false;
        let Some(up) = watcher.machine.and_then(|host| self.machines[host].process.as_mut()) else {
            return Ok(());
        };
        if up.paused {
            self.schedule_read(index);
            return Ok(());
        }
        let model = &self.oracle.model;
        let published = up.cell.reader().published();
        watcher.read(&mut up.hub, model)?;
        watcher.catch_up(&mut up.hub, &published, model)?;
        // Request a progress notification every time, even while reading history.
        if let Some(revision) = up.hub.watches.progress(&[watcher.key]) {
            let queue = up.hub.queues.0.entry(watcher.key).or_default();
            queue.push_back(WatchItem::Progress { revision });
        }
        if watcher.catch_up_from.is_some() {
            self.schedule_read(index);
        }
        Ok(())
    }

    /// Checks that every watch receives all revisions once the cluster is idle.
    pub fn check_watches_complete(&mut self) -> Result<(), RuleViolation> {
        let newest = self.oracle.model.revision();
        for which in 0..self.watchers.len() {
            self.watch_at(which, 0);
        }
        let mut end = self.now + STUCK_US;
        let total_delivered = |world: &World| world.watchers.iter().map(|w| w.next).sum::<i64>();
        while self.now < end && self.watchers.iter().any(|w| w.next <= newest) {
            let before = total_delivered(self);
            self.run_until(self.now + 10_000)?;
            // The slow client may have a long history to read.
            if total_delivered(self) > before {
                end = self.now + STUCK_US;
            }
            (0..self.watchers.len()).for_each(|which| self.schedule_read(which));
        }
        match self.watchers.iter().find(|w| w.next <= newest) {
            Some(w) => Err(("watch", format!("a watch missed the revisions from {} on", w.next))),
            None => Ok(()),
        }
    }
}
