//! The global view: the committed log, the expected responses, and the guarantees given to each
//! client.
//!
//! **Checked here**: all members apply the same entries; each request takes effect at most once,
//! and never after it was refused; responses and every member's revisions match the model; no
//! request takes effect before one that had completed when it began; nothing is written with a
//! revoked permission; leases do not expire early. [`crate::logs`] checks logs, [`crate::locks`]
//! checks locks, and [`crate::office`] checks elections and services.

use crate::locks::Locks;
use crate::logs::Logs;
use crate::model::Model;
use crate::office::{Active, instances_fit, the_best_was_elected};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use synod_base::NodeId;
use synod_cell::Agreed;
use synod_mvcc::{Command, Error, Event, HashKv, Outcome, Revision, UsersError};

/// A violated rule and the details.
pub type Found = (&'static str, String);

/// Returns whether a command was rejected because the auth state changed after its authorization.
fn is_late(result: &Result<Outcome, Error>) -> bool {
    *result == Err(Error::Users(UsersError::Stale))
}

struct Effect {
    index: u64,
    result: Result<Outcome, Error>,
    revision: i64,
}

/// The global checker.
pub struct Oracle {
    pub model: Model,
    /// Revisions that members produced for cross-cell transactions. The model does not cover those,
    /// so members are compared with each other.
    pub made: Option<BTreeMap<i64, Revision>>,
    /// Applied entries from [`FIRST_INDEX`] on.
    log: Vec<Agreed>,
    effects: BTreeMap<(NodeId, u64), Effect>,
    /// Requests whose client was told that nothing was changed.
    refused: BTreeSet<(NodeId, u64)>,
    /// Values of writes that were committed after their permission was revoked.
    unlawful: BTreeSet<Bytes>,
    /// Whether the last committed write was rejected for stale authorization.
    late: bool,
    /// Renewals that were answered before being applied. Each must produce the same outcome.
    pub renewed_early: BTreeMap<(NodeId, u64), Outcome>,
    /// The highest index that any client has observed.
    pub frontier: u64,
    /// The time until which each lease must live, in µs.
    promises: BTreeMap<i64, u64>,
    pub logs: Logs,
    pub locks: Locks,
    pub active: Active,
    leaders: BTreeMap<u64, NodeId>,
    /// The HashKV result and its first reporter, by revision and compacted revision.
    hashes: BTreeMap<(i64, i64), (u32, NodeId)>,
    /// Total of all clock jumps, in µs.
    pub jumped: u64,
}

/// The first index after the bootstrap state, which is index 1.
pub const FIRST_INDEX: u64 = 2;

impl Oracle {
    pub fn new(ttl_min: i64, writers: u64) -> Oracle {
        Oracle {
            model: Model::new(ttl_min, writers),
            made: None,
            log: Vec::new(),
            effects: BTreeMap::new(),
            refused: BTreeSet::new(),
            unlawful: BTreeSet::new(),
            late: false,
            renewed_early: BTreeMap::new(),
            frontier: FIRST_INDEX - 1,
            promises: BTreeMap::new(),
            logs: Logs::default(),
            locks: Locks::default(),
            active: Active::default(),
            leaders: BTreeMap::new(),
            hashes: BTreeMap::new(),
            jumped: 0,
        }
    }

    pub fn agreed(&self) -> u64 {
        FIRST_INDEX - 1 + self.log.len() as u64
    }

    /// Returns the number of writes whose permission was revoked in flight.
    pub fn withdrawn(&self) -> u64 {
        self.unlawful.len() as u64
    }

    /// Checks a member's claim to lead a ballot.
    pub fn leads(&mut self, who: NodeId, term: u64) -> Result<(), Found> {
        match self.leaders.insert(term, who) {
            Some(other) if other != who => {
                Err(("one leader a ballot", format!("{other} and {who} both lead ballot {term}")))
            }
            _ => Ok(()),
        }
    }

    /// Checks an entry that a member applied.
    pub fn applied(&mut self, at: NodeId, entry: Agreed, now: u64) -> Result<(), Found> {
        let place = (entry.index - FIRST_INDEX) as usize;
        if let Some(known) = self.log.get(place) {
            if *known != entry {
                let what = format!("{at} applied {entry:?}, others applied {known:?}");
                return Err(("state machine safety", what));
            }
            return Ok(());
        }
        if place != self.log.len() {
            let what = format!("{at} applied {} first, {} is next", entry.index, self.agreed() + 1);
            return Err(("state machine safety", what));
        }
        if self.log.last().is_some_and(|last| last.term > entry.term) {
            let what = format!("ballots go back at index {}: {entry:?}", entry.index);
            return Err(("ballots in order", what));
        }
        let result = self.take_effect(&entry, now);
        self.log.push(entry);
        result
    }

    fn take_effect(&mut self, entry: &Agreed, now: u64) -> Result<(), Found> {
        let mut result = Ok(Outcome::Done);
        for bytes in &entry.commands {
            let command = Command::decode(bytes.clone())
                .map_err(|e| ("state machine safety", format!("entry {}: {e}", entry.index)))?;
            self.unlawful.extend(self.model.rights.unlawful(&command).cloned());
            let before = self.model.revision();
            result = self.model.apply(&command);
            self.late = is_late(&result) || self.late && self.model.revision() == before;
            if self.model.revision() > before {
                the_best_was_elected(&self.model)?;
                instances_fit(&self.model)?;
            }
            for lease in std::mem::take(&mut self.model.expired) {
                let promised = self.promises.remove(&lease).unwrap_or(0);
                if now < promised {
                    let early = (promised - now) / 1_000;
                    return Err(("lease", format!("lease {lease} ended {early} ms early")));
                }
            }
        }
        if !entry.origin.is_some() {
            return Ok(());
        }
        let ticket = (entry.origin, entry.ticket);
        if self.refused.contains(&ticket) {
            let what = format!("request {ticket:?} was refused and took effect at {}", entry.index);
            return Err(("refused means nothing changed", what));
        }
        if let Some(told) = self.renewed_early.remove(&ticket)
            && result.as_ref() != Ok(&told)
        {
            let what = format!("{ticket:?} was answered {told:?} early, and came to {result:?}");
            return Err(("answers", what));
        }
        let effect = Effect { index: entry.index, result, revision: self.model.revision() };
        if let Some(before) = self.effects.insert(ticket, effect) {
            let what =
                format!("request {ticket:?} took effect at {} and {}", before.index, entry.index);
            return Err(("exactly once", what));
        }
        Ok(())
    }

    /// Checks a response against the applied result. The request began when `frontier` had been
    /// observed.
    pub fn answered(
        &mut self,
        ticket: (NodeId, u64),
        frontier: u64,
        result: &Result<(Outcome, i64), Error>,
    ) -> Result<(), Found> {
        let renewal = match result {
            Ok((outcome @ Outcome::LeaseRenewed(_), _)) => Some(outcome),
            _ => None,
        };
        let Some(effect) = self.effects.get(&ticket) else {
            if let Some(outcome) = renewal {
                self.renewed_early.insert(ticket, outcome.clone());
                return Ok(());
            }
            return Err(("answers", format!("{ticket:?} was answered and never applied")));
        };
        let expected = match &effect.result {
            Ok(outcome) => Ok((outcome.clone(), effect.revision)),
            Err(e) => Err(*e),
        };
        // A renewal's response may carry the revision from before a long command.
        let same = match (renewal, &expected) {
            (Some(outcome), Ok((expected, _))) => outcome == expected,
            _ => *result == expected,
        };
        if !same {
            let what = format!("{ticket:?} was answered {result:?}, expected {expected:?}");
            let rule = if is_late(&effect.result) { "rights" } else { "answers" };
            return Err((rule, what));
        }
        if effect.index <= frontier {
            let what = format!(
                "{ticket:?} took effect at {}, and {frontier} was seen before it began",
                effect.index
            );
            return Err(("linearizability", what));
        }
        self.frontier = self.frontier.max(effect.index);
        Ok(())
    }

    /// Checks that a refused request had no effect, and records that it must have none later.
    pub fn was_refused(&mut self, ticket: (NodeId, u64)) -> Result<(), Found> {
        if let Some(effect) = self.effects.get(&ticket) {
            let what =
                format!("request {ticket:?} took effect at {}, then was refused", effect.index);
            return Err(("refused means nothing changed", what));
        }
        self.refused.insert(ticket);
        Ok(())
    }

    /// Checks a linearizable read served at index `applied`.
    pub fn read(&mut self, applied: u64, frontier: u64) -> Result<(), Found> {
        if applied < frontier {
            let what = format!("a read saw {applied}, and {frontier} was seen before it began");
            return Err(("linearizability", what));
        }
        self.frontier = self.frontier.max(applied);
        Ok(())
    }

    /// Checks the revisions that a member produced.
    pub fn revisions(&mut self, at: NodeId, revisions: &[Revision]) -> Result<(), Found> {
        if let Some(made) = &mut self.made {
            for revision in revisions {
                let first = made.entry(revision.revision).or_insert_with(|| revision.clone());
                if first != revision {
                    let what = format!("{at} made {revision:?}, others made {first:?}");
                    return Err(("revisions", what));
                }
            }
            return Ok(());
        }
        for revision in revisions {
            let unlawful = |event: &&Event| self.unlawful.contains(&event.kv.value);
            if let Some(event) = revision.events.iter().find(unlawful) {
                let what = format!("{at} wrote {:?}, and the right to it was withdrawn", event.kv);
                return Err(("rights", what));
            }
            let expected = self.model.at(revision.revision);
            if expected != Some(revision) {
                let what = format!("{at} made {revision:?}, expected {expected:?}");
                let late = self.late && expected.is_none();
                return Err((if late { "rights" } else { "revisions" }, what));
            }
        }
        Ok(())
    }

    /// Checks that a member's HashKV matches the others' at the same revisions.
    pub fn hashed(&mut self, at: NodeId, hash: HashKv) -> Result<(), Found> {
        let place = (hash.hash_revision, hash.compact_revision);
        let (known, first) = *self.hashes.entry(place).or_insert((hash.hash, at));
        if known != hash.hash {
            let what = format!("{at} has {hash:?}, {first} has {known}");
            return Err(("equal hashes", what));
        }
        Ok(())
    }

    /// Records that a client may rely on a lease until `until`.
    pub fn promise(&mut self, lease: i64, until: u64) {
        let promised = self.promises.entry(lease).or_default();
        *promised = until.max(*promised);
    }

    /// Shortens all guarantees after a forward clock jump.
    pub fn jump(&mut self, by: u64) {
        self.jumped += by;
        for until in self.promises.values_mut() {
            *until = until.saturating_sub(by);
        }
        self.locks.jump(by);
        self.active.jump(by);
    }
}
