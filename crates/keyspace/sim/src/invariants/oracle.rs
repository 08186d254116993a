//! The global view: the committed log, the expected responses, and the guarantees given to each
//! client.
//!
//! **Checked here**: all members apply the same entries; each request takes effect at most once,
//! and never after it was refused; responses and every member's revisions match the model; no
//! request takes effect before one that had completed when it began; nothing is written with a
//! revoked permission; leases do not expire early. [`crate::invariants::logs`] checks logs,
//! [`crate::invariants::locks`] checks locks, and [`crate::clients::election`] checks elections and
//! services.

use crate::clients::election::{ActiveChecker, check_best_elected, check_instances};
use crate::invariants::locks::LockChecker;
use crate::invariants::logs::LogChecker;
use crate::invariants::model::Model;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use synod_base::NodeId;
use synod_kv_replica::ObservedEntry;
use synod_kv_state::{AuthError, Command, Error, Event, HashKv, ListedRevision, Outcome, Revision};

/// A violated rule and the details.
pub type RuleViolation = (&'static str, String);

/// Returns whether a command was rejected because the auth state changed after its authorization.
fn is_stale_auth(result: &Result<Outcome, Error>) -> bool {
    *result == Err(Error::Users(AuthError::Stale))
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
    pub cross_cell_revisions: Option<BTreeMap<i64, ListedRevision>>,
    /// Applied entries from [`FIRST_INDEX`] on.
    log: Vec<ObservedEntry>,
    effects: BTreeMap<(NodeId, u64), Effect>,
    /// Requests whose client was told that nothing was changed.
    refused: BTreeSet<(NodeId, u64)>,
    /// Values of writes that were committed after their permission was revoked.
    unauthorized: BTreeSet<Bytes>,
    /// Whether the last committed write was rejected for stale authorization.
    stale_auth: bool,
    /// Renewals that were answered before being applied. Each must produce the same outcome.
    pub renewed_early: BTreeMap<(NodeId, u64), Outcome>,
    /// The highest index that any client has observed.
    pub frontier: u64,
    /// The time until which each lease must live, in µs.
    promises: BTreeMap<i64, u64>,
    pub logs: LogChecker,
    pub locks: LockChecker,
    pub active: ActiveChecker,
    leaders: BTreeMap<u64, NodeId>,
    /// The HashKV result and its first reporter, by revision and compacted revision.
    hashes: BTreeMap<(i64, i64), (u32, NodeId)>,
    /// Total of all clock jumps, in µs.
    pub total_jump_us: u64,
    /// Packed events that members produced.
    pub packed_events: u64,
}

/// The first index after the bootstrap state, which is index 1.
pub const FIRST_INDEX: u64 = 2;

impl Oracle {
    pub fn new(ttl_min: i64, writers: u64) -> Oracle {
        Oracle {
            model: Model::new(ttl_min, writers),
            cross_cell_revisions: None,
            log: Vec::new(),
            effects: BTreeMap::new(),
            refused: BTreeSet::new(),
            unauthorized: BTreeSet::new(),
            stale_auth: false,
            renewed_early: BTreeMap::new(),
            frontier: FIRST_INDEX - 1,
            promises: BTreeMap::new(),
            logs: LogChecker::default(),
            locks: LockChecker::default(),
            active: ActiveChecker::default(),
            leaders: BTreeMap::new(),
            hashes: BTreeMap::new(),
            packed_events: 0,
            total_jump_us: 0,
        }
    }

    pub fn committed(&self) -> u64 {
        FIRST_INDEX - 1 + self.log.len() as u64
    }

    /// Returns the number of writes whose permission was revoked in flight.
    pub fn revoked_writes(&self) -> u64 {
        self.unauthorized.len() as u64
    }

    /// Checks a member's claim to lead a ballot.
    pub fn check_leader(&mut self, node: NodeId, term: u64) -> Result<(), RuleViolation> {
        match self.leaders.insert(term, node) {
            Some(other) if other != node => {
                Err(("one leader a ballot", format!("{other} and {node} both lead ballot {term}")))
            }
            _ => Ok(()),
        }
    }

    /// Checks an entry that a member applied.
    pub fn check_applied(
        &mut self,
        node: NodeId,
        entry: ObservedEntry,
        now: u64,
    ) -> Result<(), RuleViolation> {
        let position = (entry.index - FIRST_INDEX) as usize;
        if let Some(known) = self.log.get(position) {
            if *known != entry {
                let detail = format!("{node} applied {entry:?}, others applied {known:?}");
                return Err(("state machine safety", detail));
            }
            return Ok(());
        }
        if position != self.log.len() {
            let detail =
                format!("{node} applied {} first, {} is next", entry.index, self.committed() + 1);
            return Err(("state machine safety", detail));
        }
        if self.log.last().is_some_and(|last| last.term > entry.term) {
            let detail = format!("ballots go back at index {}: {entry:?}", entry.index);
            return Err(("ballots in order", detail));
        }
        let result = self.apply_to_model(&entry, now);
        self.log.push(entry);
        result
    }

    fn apply_to_model(&mut self, entry: &ObservedEntry, now: u64) -> Result<(), RuleViolation> {
        let mut result = Ok(Outcome::Done);
        for bytes in &entry.commands {
            let command = Command::decode(bytes.clone())
                .map_err(|e| ("state machine safety", format!("entry {}: {e}", entry.index)))?;
            self.unauthorized.extend(self.model.auth.unauthorized_value(&command).cloned());
            let before = self.model.revision();
            result = self.model.apply(&command);
            self.stale_auth =
                is_stale_auth(&result) || self.stale_auth && self.model.revision() == before;
            if self.model.revision() > before {
                check_best_elected(&self.model)?;
                check_instances(&self.model)?;
            }
            for lease in std::mem::take(&mut self.model.expired) {
                let promised = self.promises.remove(&lease).unwrap_or(0);
                if now < promised {
                    let early_ms = (promised - now) / 1_000;
                    return Err(("lease", format!("lease {lease} ended {early_ms} ms early")));
                }
            }
        }
        if !entry.origin.is_some() {
            return Ok(());
        }
        let ticket = (entry.origin, entry.ticket);
        if self.refused.contains(&ticket) {
            let detail =
                format!("request {ticket:?} was refused and took effect at {}", entry.index);
            return Err(("refused means nothing changed", detail));
        }
        if let Some(reported) = self.renewed_early.remove(&ticket)
            && result.as_ref() != Ok(&reported)
        {
            let detail =
                format!("{ticket:?} was answered {reported:?} early, and came to {result:?}");
            return Err(("answers", detail));
        }
        let effect = Effect { index: entry.index, result, revision: self.model.revision() };
        if let Some(before) = self.effects.insert(ticket, effect) {
            let detail =
                format!("request {ticket:?} took effect at {} and {}", before.index, entry.index);
            return Err(("exactly once", detail));
        }
        Ok(())
    }

    /// Checks a response against the applied result. The request began when `frontier` had been
    /// observed.
    pub fn check_response(
        &mut self,
        ticket: (NodeId, u64),
        frontier: u64,
        result: &Result<(Outcome, i64), Error>,
    ) -> Result<(), RuleViolation> {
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
        let is_expected = match (renewal, &expected) {
            (Some(outcome), Ok((expected, _))) => outcome == expected,
            _ => *result == expected,
        };
        if !is_expected {
            let detail = format!("{ticket:?} was answered {result:?}, expected {expected:?}");
            let rule = if is_stale_auth(&effect.result) { "rights" } else { "answers" };
            return Err((rule, detail));
        }
        if effect.index <= frontier {
            let detail = format!(
                "{ticket:?} took effect at {}, and {frontier} was seen before it began",
                effect.index
            );
            return Err(("linearizability", detail));
        }
        self.frontier = self.frontier.max(effect.index);
        Ok(())
    }

    /// Checks that a refused request had no effect, and records that it must have none later.
    pub fn check_rejected(&mut self, ticket: (NodeId, u64)) -> Result<(), RuleViolation> {
        if let Some(effect) = self.effects.get(&ticket) {
            let detail =
                format!("request {ticket:?} took effect at {}, then was refused", effect.index);
            return Err(("refused means nothing changed", detail));
        }
        self.refused.insert(ticket);
        Ok(())
    }

    /// Checks a linearizable read served at index `applied`.
    pub fn check_read(&mut self, applied: u64, frontier: u64) -> Result<(), RuleViolation> {
        if applied < frontier {
            let detail = format!("a read saw {applied}, and {frontier} was seen before it began");
            return Err(("linearizability", detail));
        }
        self.frontier = self.frontier.max(applied);
        Ok(())
    }

    /// Lists a revision's events. Packed events lack the previous key-value pair, so it is filled
    /// in from the model; watchers verify those pairs when they read history.
    pub fn list_events(&mut self, revision: &Revision) -> ListedRevision {
        let expected = self
            .model
            .changes_at(revision.revision)
            .filter(|_| self.cross_cell_revisions.is_none());
        let mut events: Vec<Event> =
            revision.events.iter().map(|event| event.into_owned()).collect();
        for (index, event) in events.iter_mut().enumerate() {
            if revision.events.lacks_prev(index) {
                self.packed_events += 1;
                event.prev = expected.and_then(|r| r.events.get(index)?.prev.clone());
            }
        }
        Revision { revision: revision.revision, events }
    }

    /// Checks the revisions that a member produced.
    pub fn check_revisions(
        &mut self,
        node: NodeId,
        revisions: &[ListedRevision],
    ) -> Result<(), RuleViolation> {
        if let Some(first_seen) = &mut self.cross_cell_revisions {
            for revision in revisions {
                let first = first_seen.entry(revision.revision).or_insert_with(|| revision.clone());
                if first != revision {
                    let detail = format!("{node} made {revision:?}, others made {first:?}");
                    return Err(("revisions", detail));
                }
            }
            return Ok(());
        }
        for revision in revisions {
            let is_unauthorized = |event: &&Event| self.unauthorized.contains(&event.kv.value);
            if let Some(event) = revision.events.iter().find(is_unauthorized) {
                let detail =
                    format!("{node} wrote {:?}, and the right to it was withdrawn", event.kv);
                return Err(("rights", detail));
            }
            let expected = self.model.changes_at(revision.revision);
            if expected != Some(revision) {
                let detail = format!("{node} made {revision:?}, expected {expected:?}");
                let is_stale_auth = self.stale_auth && expected.is_none();
                return Err((if is_stale_auth { "rights" } else { "revisions" }, detail));
            }
        }
        Ok(())
    }

    /// Checks that a member's HashKV matches the others' at the same revisions.
    pub fn check_hash(&mut self, node: NodeId, hash: HashKv) -> Result<(), RuleViolation> {
        let position = (hash.hash_revision, hash.compact_revision);
        let (known, first) = *self.hashes.entry(position).or_insert((hash.hash, node));
        if known != hash.hash {
            let detail = format!("{node} has {hash:?}, {first} has {known}");
            return Err(("equal hashes", detail));
        }
        Ok(())
    }

    /// Records that a client may rely on a lease until `until`.
    pub fn record_lease_guarantee(&mut self, lease: i64, until: u64) {
        let promised = self.promises.entry(lease).or_default();
        *promised = until.max(*promised);
    }

    /// Shortens all guarantees after a forward clock jump.
    pub fn jump(&mut self, delta_us: u64) {
        self.total_jump_us += delta_us;
        for until in self.promises.values_mut() {
            *until = until.saturating_sub(delta_us);
        }
        self.locks.jump(delta_us);
        self.active.jump(delta_us);
    }
}
