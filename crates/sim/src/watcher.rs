//! A client's watch. It follows one member and, after a disconnect, resumes at another from the
//! next revision. The model verifies that every change arrives exactly once and in order, and that
//! no progress notification overtakes a change.
//!
//! The server side matches the real APIs: recent revisions, [`Watches`], and a bounded queue. A
//! watch that overflows its queue reads from history.

use crate::model::Model;
use crate::oracle::Found;
use crate::world::{Event, World};
use std::collections::{BTreeMap, VecDeque};
use synod_mvcc::{
    Error, Event as Change, Follower, KeyRange, MemView, Published, Recent, Revision, Sink,
    WatchKey, Watches,
};

/// Bytes of recent revisions that a member keeps, enough for about ten.
const RECENT_BYTES: usize = 5_000;
/// Maximum number of revisions queued for a client.
const QUEUE_MAX: usize = 4;
/// Bytes of history per read.
const HISTORY_BYTES: usize = 300;
/// Delay from a change to its dispatch, in µs.
const TELL_US: u64 = 150;
/// Each client's delay from dispatch to read, in µs. One is slow and falls behind.
const READ_US: [u64; 3] = [300, 4_000, 90_000];
/// A lagging watch that makes no progress for this long is considered stuck, in µs.
const STANDS_US: u64 = 10_000_000;

/// An item queued for a client.
enum Item {
    Events { revision: i64, events: Vec<Change> },
    Behind { next: i64 },
    Progress { revision: i64 },
}

/// A member's server-side watch state, which is lost with the process.
pub struct Hub {
    recent: Recent,
    watches: Watches<()>,
    queues: Queues,
    telling: bool,
}

#[derive(Default)]
struct Queues(BTreeMap<WatchKey, VecDeque<Item>>);

impl Sink<()> for Queues {
    fn events(
        &mut self,
        watch: WatchKey,
        _: &Follower<()>,
        r: &Revision,
        wanted: &[usize],
    ) -> bool {
        let queue = self.0.entry(watch).or_default();
        if queue.len() >= QUEUE_MAX {
            return false;
        }
        let events = wanted.iter().map(|i| r.events[*i].clone()).collect();
        queue.push_back(Item::Events { revision: r.revision, events });
        true
    }

    fn behind(&mut self, watch: WatchKey, _: &Follower<()>, next: i64) {
        self.0.entry(watch).or_default().push_back(Item::Behind { next });
    }
}

impl Hub {
    pub fn new(revision: i64) -> Hub {
        let (recent, watches) = (Recent::new(revision, RECENT_BYTES), Watches::new(revision));
        Hub { recent, watches, queues: Queues::default(), telling: false }
    }

    fn tell(&mut self) {
        let (since, newest) = (self.recent.since(self.watches.position()), self.recent.newest());
        self.watches.tell(since, newest, &mut self.queues);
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
    pub at: Option<usize>,
    /// Its ID at that machine, new for each stream.
    key: WatchKey,
    /// The next revision that it needs while reading history.
    behind: Option<i64>,
    /// Whether a read of its queue is scheduled.
    reading: bool,
    pub received: u64,
}

impl Watcher {
    pub fn new(key: WatchKey, range: KeyRange, no_delete: bool) -> Watcher {
        let (at, behind) = (None, None);
        Watcher { range, no_delete, next: 2, at, key, behind, reading: false, received: 0 }
    }

    fn wants(&self, change: &Change) -> bool {
        let there = self.range.end == b"\0"[..] || self.range.key == change.kv.key;
        there && !(self.no_delete && change.deleted)
    }

    /// Checks the events of one revision. `past` means that they came from history.
    pub(crate) fn take(
        &mut self,
        revision: i64,
        got: &[Change],
        past: bool,
        model: &Model,
    ) -> Result<(), Found> {
        if revision < self.next {
            return Err(("watch", format!("revision {revision} came again")));
        }
        self.passed(revision, model)?;
        let Some(made) = model.at(revision) else {
            return Err(("watch", format!("revision {revision} was never made")));
        };
        let mut events = made.events.clone();
        events.retain(|e| self.wants(e));
        for e in events.iter_mut().filter(|_| past) {
            // The previous value may have been compacted.
            let there = e.prev.as_ref().is_some_and(|p| p.mod_revision >= model.compacted());
            if !there && got.iter().any(|g| g.kv == e.kv && g.prev.is_none()) {
                e.prev = None;
            }
        }
        if events != got {
            let what = format!("a watch got {got:?} of {revision}, expected {events:?}");
            return Err(("watch", what));
        }
        self.received += 1;
        self.next = revision + 1;
        Ok(())
    }

    /// Checks that all matching events below `next` have arrived.
    pub(crate) fn passed(&mut self, next: i64, model: &Model) -> Result<(), Found> {
        for number in self.next..next {
            if model.at(number).is_some_and(|r| r.events.iter().any(|e| self.wants(e))) {
                return Err(("watch", format!("a watch was not told of revision {number}")));
            }
        }
        self.next = self.next.max(next);
        Ok(())
    }

    /// Drains and checks the watch's queue.
    fn read(&mut self, hub: &mut Hub, model: &Model) -> Result<(), Found> {
        for item in hub.queues.0.remove(&self.key).into_iter().flatten() {
            match item {
                Item::Events { revision, events } => self.take(revision, &events, false, model)?,
                Item::Behind { next } => self.behind = Some(next),
                Item::Progress { revision } => self.passed(revision + 1, model)?,
            }
        }
        Ok(())
    }

    /// Tries once to join the live watches, else reads one chunk of history, as a real stream does.
    fn catch_up(
        &mut self,
        hub: &mut Hub,
        published: &Published<MemView>,
        model: &Model,
    ) -> Result<(), Found> {
        let Some(next) = self.behind else { return Ok(()) };
        if next >= published.compacted() {
            let (range, no_delete) = (self.range.clone(), self.no_delete);
            let follower =
                Follower { queue: (), range, next, no_put: false, no_delete, prev_kv: true };
            let Hub { recent, watches, queues, .. } = hub;
            watches.skip_to(recent.newest());
            let joined = watches.join(self.key, follower, |from| recent.since(from), queues);
            self.behind = joined.err().map(|follower| follower.next);
            self.read(hub, model)?;
        }
        let Some(next) = self.behind else { return Ok(()) };
        let broken = |e: &dyn std::fmt::Display| ("store", format!("history cannot be read: {e}"));
        let to = published.revision();
        let history = published.history(next, to, &self.range, HISTORY_BYTES, true);
        match history.map_err(|e| broken(&e))? {
            Ok(history) => {
                for revision in history.revisions {
                    let mut events = revision.events;
                    events.retain(|e| self.wants(e));
                    if !events.is_empty() {
                        self.take(revision.revision, &events, true, model)?;
                    }
                }
                self.passed(history.next_revision, model)?;
                self.behind = Some(history.next_revision);
            }
            Err(Error::Compacted) => {
                // Like a real client, resume from the compacted revision.
                if model.compacted() < next {
                    return Err(("watch", format!("{next} is said to be compacted")));
                }
                self.next = published.compacted().max(self.next);
                self.behind = Some(self.next);
            }
            Err(e) => return Err(("watch", format!("history refuses {next}: {e:?}"))),
        }
        Ok(())
    }
}

impl World {
    /// Ends a client's stream and opens a new one at this member.
    pub fn watch_at(&mut self, which: usize, who: usize) {
        let streams = self.watchers.len() as WatchKey;
        let watcher = &mut self.watchers[which];
        // The new key differs from all keys that any watch has used.
        let key = watcher.key + streams;
        if let Some(up) = watcher.at.and_then(|at| self.machines[at].up.as_mut()) {
            up.hub.leave(watcher.key);
        }
        (watcher.at, watcher.key, watcher.behind) = (Some(who), key, Some(watcher.next));
        self.read_later(which);
    }

    fn read_later(&mut self, which: usize) {
        let watcher = &mut self.watchers[which];
        if !std::mem::replace(&mut watcher.reading, true) {
            self.after(READ_US[which], Event::Watch { which });
        }
    }

    /// Records a member's new revisions and schedules their dispatch.
    pub fn made(&mut self, who: usize, revisions: Vec<Revision>) {
        let life = self.machines[who].lives;
        let Some(up) = &mut self.machines[who].up else { return };
        up.hub.recent.push(revisions);
        if !std::mem::replace(&mut up.hub.telling, true) {
            self.after(TELL_US, Event::Tell { who, life });
        }
    }

    /// Resets a member's recent revisions after its state was replaced.
    pub fn follow_anew(&mut self, who: usize) {
        let Some(up) = &mut self.machines[who].up else { return };
        up.hub.recent.reset(up.cell.published().revision());
        self.made(who, Vec::new());
    }

    /// Dispatches a member's new revisions to its watches.
    pub fn tell_watches(&mut self, who: usize) {
        let Some(up) = &mut self.machines[who].up else { return };
        up.hub.telling = false;
        up.hub.tell();
        for which in 0..self.watchers.len() {
            if self.watchers[which].at == Some(who) {
                self.read_later(which);
            }
        }
    }

    /// Lets a client read its queue and part of any history that it missed.
    pub fn watch(&mut self, which: usize) -> Result<(), Found> {
        let watcher = &mut self.watchers[which];
        watcher.reading = false;
        let Some(up) = watcher.at.and_then(|at| self.machines[at].up.as_mut()) else {
            return Ok(());
        };
        if up.paused {
            self.read_later(which);
            return Ok(());
        }
        let (model, published) = (&self.oracle.model, up.cell.reader().published());
        watcher.read(&mut up.hub, model)?;
        watcher.catch_up(&mut up.hub, &published, model)?;
        // Request a progress notification every time, even while reading history.
        if let Some(revision) = up.hub.watches.progress(&[watcher.key]) {
            let queue = up.hub.queues.0.entry(watcher.key).or_default();
            queue.push_back(Item::Progress { revision });
        }
        if watcher.behind.is_some() {
            self.read_later(which);
        }
        Ok(())
    }

    /// Checks that every watch receives all revisions once the cluster is idle.
    pub fn watches_are_complete(&mut self) -> Result<(), Found> {
        let newest = self.oracle.model.revision();
        for which in 0..self.watchers.len() {
            self.watch_at(which, 0);
        }
        let mut end = self.now + STANDS_US;
        let all_told = |world: &World| world.watchers.iter().map(|w| w.next).sum::<i64>();
        while self.now < end && self.watchers.iter().any(|w| w.next <= newest) {
            let before = all_told(self);
            self.run_until(self.now + 10_000)?;
            // The slow client may have a long history to read.
            if all_told(self) > before {
                end = self.now + STANDS_US;
            }
            (0..self.watchers.len()).for_each(|which| self.read_later(which));
        }
        match self.watchers.iter().find(|w| w.next <= newest) {
            Some(w) => Err(("watch", format!("a watch was not told what came from {} on", w.next))),
            None => Ok(()),
        }
    }
}
