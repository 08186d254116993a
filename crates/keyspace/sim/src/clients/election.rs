//! A leader election among clients, built on [`synod_kv_coordination`]. Candidates have priorities and are
//! healthy or failing. A service instance is active while it is the leader.
//!
//! **Checked here**: the winner was the best healthy candidate at that revision, by an independent
//! implementation of the rule; no two instances are active at once; and all registered instances
//! have the same mode and distinct sessions.

use crate::clients::lock::LockStep;
use crate::invariants::model::Model;
use crate::invariants::oracle::RuleViolation;
use crate::world::World;
use std::collections::{BTreeMap, BTreeSet};
use synod_kv_coordination::{
    AcquireKind, Acquisition, Candidate, CandidateRecord, Contender, InstanceAction,
    InstanceRecord, InstanceRole, LockClaim, Mode, QueueEntry, ServiceMode, candidate_key,
    candidates_prefix, instance_key, prefix_range, queue_prefix, read_candidates, read_queue,
    register, remove_idle_guards,
};
use synod_kv_state::{
    Command, KeyValue, MemView, PublishedState, PutRequest, RangeRequest, TxnRequest,
};

/// The election's name.
pub(crate) const ELECTION: &[u8] = b"office";
/// The service whose active instance is the leader.
const SERVICE: &str = "served";
/// The value in an elected leader's key. Others may enter the queue too, as etcd's clients do.
const ELECTED: &[u8] = b"elected";

/// A client's state as a candidate and service instance.
pub(crate) struct ElectionClient {
    role: InstanceRole,
    healthy: bool,
    /// The acquisition to run, if the client was found to be the best candidate.
    pending_acquisition: Option<Acquisition>,
    /// The registration transaction, based on the client's last view of the service.
    pub registration: Option<TxnRequest>,
}

impl Default for ElectionClient {
    fn default() -> ElectionClient {
        let role = InstanceRole::new(ServiceMode::ActivePassive);
        ElectionClient { role, healthy: false, pending_acquisition: None, registration: None }
    }
}

/// Returns all key-value pairs with this prefix.
fn with_prefix(
    published: &PublishedState<MemView>,
    prefix: &[u8],
) -> Result<Vec<KeyValue>, RuleViolation> {
    let request = RangeRequest { range: prefix_range(prefix), ..RangeRequest::default() };
    let found = published.range(&request).map_err(|e| ("store", e.to_string()))?;
    Ok(found.map(|r| r.kvs).unwrap_or_default())
}

/// A queue's contenders and candidates at a revision.
type ElectionView = (Vec<Contender>, Vec<Candidate>, i64);

/// Tracks the active instances.
#[derive(Default)]
pub struct ActiveChecker {
    /// The latest time at which each client stops serving, in µs.
    until: BTreeMap<usize, u64>,
}

impl ActiveChecker {
    /// Shortens all deadlines after a forward clock jump.
    pub fn jump(&mut self, delta_us: u64) {
        self.until.values_mut().for_each(|until| *until = until.saturating_sub(delta_us));
    }

    /// Records that a client is no longer active.
    pub fn on_inactive(&mut self, client: usize) {
        self.until.remove(&client);
    }

    /// Records that a client is active until `until` at the latest, and checks that no other is.
    fn on_active(&mut self, client: usize, now: u64, until: u64) -> Result<(), RuleViolation> {
        let other = self.until.iter().find(|(c, until)| **c != client && **until > now);
        if let Some((other, until)) = other {
            let remaining_ms = (until - now) / 1_000;
            let detail =
                format!("client {client} is active, and {other} for {remaining_ms} ms more");
            return Err(("exactly one active", detail));
        }
        self.until.insert(client, until);
        Ok(())
    }
}

/// Checks that a leader elected in the latest revision was the best candidate.
pub fn check_best_elected(model: &Model) -> Result<(), RuleViolation> {
    let revision = model.revision();
    let Some(changes) = model.changes_at(revision) else { return Ok(()) };
    let queue = queue_prefix(ELECTION);
    let elected = changes.events.iter().find(|e| {
        let new = !e.deleted && e.kv.create_revision == revision;
        new && e.kv.key.starts_with(&queue) && e.kv.value == ELECTED
    });
    let Some(elected) = elected.map(|e| &e.kv) else { return Ok(()) };
    let mut elected_state = None;
    let mut best: Option<(i64, Reversed)> = None;
    for kv in model.range(&prefix_range(&candidates_prefix(ELECTION)), revision - 1) {
        let Some(record) = CandidateRecord::decode(&kv.value) else { continue };
        let rank = (record.priority, Reversed(kv.create_revision));
        if kv.lease == elected.lease {
            elected_state = Some((record.healthy, rank));
        }
        if record.healthy && best.is_none_or(|b| rank > b) {
            best = Some(rank);
        }
    }
    let session = elected.lease;
    match elected_state {
        Some((true, rank)) if Some(rank) == best => Ok(()),
        Some((true, rank)) => {
            let detail = format!("session {session} is elected by {rank:?}, and {best:?} stood");
            Err(("election", detail))
        }
        Some((false, _)) => Err(("election", format!("session {session} is elected, and fails"))),
        None => Err(("election", format!("session {session} is elected, and did not stand"))),
    }
}

/// Checks that an instance registered in the latest revision is consistent with the others.
pub fn check_instances(model: &Model) -> Result<(), RuleViolation> {
    let range = prefix_range(instance_key(SERVICE, "").as_bytes());
    let revision = model.revision();
    let events = model.changes_at(revision).map_or(&[][..], |changes| &changes.events);
    if !events.iter().any(|e| !e.deleted && e.kv.key.starts_with(&range.key)) {
        return Ok(());
    }
    let mut modes = BTreeSet::new();
    let mut sessions = BTreeSet::new();
    for kv in model.range(&range, revision) {
        modes.extend(InstanceRecord::decode(&kv.value).map(|record| record.mode.to_string()));
        if !sessions.insert(kv.lease) || modes.len() > 1 {
            return Err(("registry", format!("{modes:?}, and session {} again", kv.lease)));
        }
    }
    Ok(())
}

/// An integer with reversed ordering.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Reversed(i64);

impl Ord for Reversed {
    fn cmp(&self, other: &Reversed) -> std::cmp::Ordering {
        other.0.cmp(&self.0)
    }
}

impl PartialOrd for Reversed {
    fn partial_cmp(&self, other: &Reversed) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl World {
    /// Returns whether this seed has an election. Older regression seeds do not, so they stay
    /// reproducible.
    fn has_election(&self) -> bool {
        matches!(self.scenario.seed % 8, 2 | 4 | 5)
    }

    /// Picks the next election operation, if any.
    pub(crate) fn election_step(&mut self, number: usize) -> Option<LockStep> {
        if !self.has_election() {
            return None;
        }
        let stands = self.rng.one_in(2);
        let priority = self.rng.below(4) as i64;
        let failing = self.rng.one_in(4);
        let registers = self.rng.one_in(4);
        let now = self.now;
        let holder = &mut self.clients[number].lock_client;
        holder.lease.as_ref()?;
        if let Some(taken) = &holder.acquisition {
            // A leader that must not serve resigns.
            let is_leader = holder.is_leader(now) && taken.entry.name == ELECTION;
            let rests =
                is_leader && holder.election.role.action(now / 1_000) == InstanceAction::Idle;
            return rests.then_some(LockStep::Leave);
        }
        if let Some(chance) = holder.election.pending_acquisition.take() {
            holder.mark_lease_used();
            holder.acquisition = Some(chance);
            return Some(LockStep::Run);
        }
        if registers && holder.election.registration.is_some() {
            return Some(LockStep::Register);
        }
        stands.then_some(LockStep::Campaign { priority, failing })
    }

    /// Returns the command that makes a client a candidate, or `None` if it has no session.
    pub(crate) fn campaign(
        &mut self,
        number: usize,
        priority: i64,
        failing: bool,
    ) -> Option<Command> {
        let holder = &mut self.clients[number].lock_client;
        let session = holder.lease.as_ref()?.id;
        holder.election.healthy = !failing;
        let owner = format!("c{number}");
        let healthy = !failing;
        let record = CandidateRecord { owner, priority, healthy, preempts: false, since_ms: 1 };
        let key = candidate_key(ELECTION, session);
        let value = record.encode();
        Some(Command::Put(PutRequest { key, value, lease: session, ..PutRequest::default() }))
    }

    /// Returns a machine's view of a queue and its candidates, or `None` if the machine is down.
    pub(crate) fn queue_at(
        &self,
        node: usize,
        name: &[u8],
    ) -> Result<Option<ElectionView>, RuleViolation> {
        let Some(up) = &self.machines[node].process else { return Ok(None) };
        let published = up.cell.reader().published();
        let mut queue = read_queue(name, with_prefix(&published, &queue_prefix(name))?);
        remove_idle_guards(&mut queue, |session| matches!(published.lease(session), Ok(Some(_))));
        let candidates = read_candidates(name, with_prefix(&published, &candidates_prefix(name))?);
        Ok(Some((queue, candidates, published.revision())))
    }

    /// Prepares a service registration. Another client may use the same name or a different mode.
    fn prepare_registration(&mut self, number: usize, node: usize) -> Result<(), RuleViolation> {
        let other = self.rng.one_in(4);
        let name = self.rng.below(6);
        let Some(up) = &self.machines[node].process else { return Ok(()) };
        let published = up.cell.reader().published();
        let holder = &mut self.clients[number].lock_client;
        let Some(session) = holder.lease.as_ref().map(|l| l.id) else { return Ok(()) };
        let mode = if other { ServiceMode::ActiveActive } else { ServiceMode::ActivePassive };
        let record = InstanceRecord { mode, ..InstanceRecord::default() };
        let instances = with_prefix(&published, instance_key(SERVICE, "").as_bytes())?;
        let instance_id = (SERVICE, &*format!("i{name}"));
        let txn = register(instance_id, session, &record, &instances, published.revision());
        holder.election.registration = txn.ok();
        Ok(())
    }

    /// Polls any member to see whether the client can become leader. A healthy leader also serves.
    pub(crate) fn poll_election(
        &mut self,
        number: usize,
        node: usize,
    ) -> Result<(), RuleViolation> {
        if !self.has_election() {
            return Ok(());
        }
        self.serve(number)?;
        self.prepare_registration(number, node)?;
        let Some((queue, candidates, seen)) = self.queue_at(node, ELECTION)? else { return Ok(()) };
        let holder = &mut self.clients[number].lock_client;
        let Some((session, guard)) = holder.lease.as_ref().map(|l| (l.id, l.guard)) else {
            return Ok(());
        };
        let claim = LockClaim::new(Mode::Exclusive, &format!("c{number}"), 1);
        let name = ELECTION.to_vec();
        let value = Some(ELECTED.into());
        let entry = QueueEntry { name, session, guard, claim, value };
        let mut acquisition = Acquisition::new(entry, AcquireKind::Election);
        acquisition.on_queue_read(&queue, &candidates, seen, 1);
        holder.election.pending_acquisition = Some(acquisition)
            .filter(|c| matches!(c.step, synod_kv_coordination::AcquireStep::Run(_)));
        Ok(())
    }

    fn serve(&mut self, number: usize) -> Result<(), RuleViolation> {
        let now = self.now;
        let fails = self.rng.one_in(40);
        let holder = &mut self.clients[number].lock_client;
        let is_leader = holder.is_leader(now);
        let election = &mut holder.election;
        election.healthy &= !(is_leader && fails);
        election.role.set_holds_lock(is_leader);
        election.role.set_healthy(election.healthy);
        let until = holder.lease.as_ref().map_or(0, |l| l.until);
        if holder.election.role.action(now / 1_000) != InstanceAction::Serve {
            self.oracle.active.on_inactive(number);
            return Ok(());
        }
        self.oracle.active.on_active(number, now, until)
    }
}
