//! A leader election among clients, built on [`synod_coord`]. Candidates have priorities and are
//! healthy or failing. A service instance is active while it is the leader.
//!
//! **Checked here**: the winner was the best healthy candidate at that revision, by an independent
//! implementation of the rule; no two instances are active at once; and all registered instances
//! have the same mode and distinct sessions.

use crate::holder::Step;
use crate::model::Model;
use crate::oracle::Found;
use crate::world::World;
use std::collections::{BTreeMap, BTreeSet};
use synod_coord::{
    Acquisition, Candidate, CandidateRecord, Claim, Contender, Duty, InstanceRecord, Mode, Place,
    Role, ServiceMode, Way, candidate_key, candidates, contenders, instance_key, prefix_range,
    read_candidates, read_queue, register, without_idle_guards,
};
use synod_mvcc::{Command, KeyValue, MemView, Published, PutRequest, RangeRequest, TxnRequest};

/// The election's name.
pub(crate) const OFFICE: &[u8] = b"office";
/// The service whose active instance is the leader.
const SERVICE: &str = "served";
/// The value in an elected leader's key. Others may enter the queue too, as etcd's clients do.
const ELECTED: &[u8] = b"elected";

/// A client's state as a candidate and service instance.
pub(crate) struct Official {
    role: Role,
    healthy: bool,
    /// The acquisition to run, if the client was found to be the best candidate.
    chance: Option<Acquisition>,
    /// The registration transaction, based on the client's last view of the service.
    pub registers: Option<TxnRequest>,
}

impl Default for Official {
    fn default() -> Official {
        let role = Role::new(ServiceMode::ActivePassive);
        Official { role, healthy: false, chance: None, registers: None }
    }
}

/// Returns all key-value pairs with this prefix.
fn below(published: &Published<MemView>, prefix: &[u8]) -> Result<Vec<KeyValue>, Found> {
    let all = RangeRequest { range: prefix_range(prefix), ..RangeRequest::default() };
    let found = published.range(&all).map_err(|e| ("store", e.to_string()))?;
    Ok(found.map(|r| r.kvs).unwrap_or_default())
}

/// A queue's contenders and candidates at a revision.
type Office = (Vec<Contender>, Vec<Candidate>, i64);

/// Tracks the active instances.
#[derive(Default)]
pub struct Active {
    /// The latest time at which each client stops serving, in µs.
    until: BTreeMap<usize, u64>,
}

impl Active {
    /// Shortens all deadlines after a forward clock jump.
    pub fn jump(&mut self, by: u64) {
        self.until.values_mut().for_each(|until| *until = until.saturating_sub(by));
    }

    /// Records that a client is no longer active.
    pub fn rests(&mut self, client: usize) {
        self.until.remove(&client);
    }

    /// Records that a client is active until `until` at the latest, and checks that no other is.
    fn serves(&mut self, client: usize, now: u64, until: u64) -> Result<(), Found> {
        let other = self.until.iter().find(|(c, until)| **c != client && **until > now);
        if let Some((other, until)) = other {
            let more = (until - now) / 1_000;
            let what = format!("client {client} is active, and {other} for {more} ms more");
            return Err(("exactly one active", what));
        }
        self.until.insert(client, until);
        Ok(())
    }
}

/// Checks that a leader elected in the latest revision was the best candidate.
pub fn the_best_was_elected(model: &Model) -> Result<(), Found> {
    let revision = model.revision();
    let Some(made) = model.at(revision) else { return Ok(()) };
    let own = contenders(OFFICE);
    let elected = made.events.iter().find(|e| {
        let new = !e.deleted && e.kv.create_revision == revision;
        new && e.kv.key.starts_with(&own) && e.kv.value == ELECTED
    });
    let Some(elected) = elected.map(|e| &e.kv) else { return Ok(()) };
    let mut own = None;
    let mut best: Option<(i64, Reversed)> = None;
    for kv in model.range(&prefix_range(&candidates(OFFICE)), revision - 1) {
        let Some(record) = CandidateRecord::decode(&kv.value) else { continue };
        let rank = (record.priority, Reversed(kv.create_revision));
        if kv.lease == elected.lease {
            own = Some((record.healthy, rank));
        }
        if record.healthy && best.is_none_or(|b| rank > b) {
            best = Some(rank);
        }
    }
    let session = elected.lease;
    match own {
        Some((true, rank)) if Some(rank) == best => Ok(()),
        Some((true, rank)) => {
            let what = format!("session {session} is elected by {rank:?}, and {best:?} stood");
            Err(("election", what))
        }
        Some((false, _)) => Err(("election", format!("session {session} is elected, and fails"))),
        None => Err(("election", format!("session {session} is elected, and did not stand"))),
    }
}

/// Checks that an instance registered in the latest revision is consistent with the others.
pub fn instances_fit(model: &Model) -> Result<(), Found> {
    let (all, revision) = (prefix_range(instance_key(SERVICE, "").as_bytes()), model.revision());
    let made = model.at(revision).map_or(&[][..], |made| &made.events);
    if !made.iter().any(|e| !e.deleted && e.kv.key.starts_with(&all.key)) {
        return Ok(());
    }
    let (mut modes, mut sessions) = (BTreeSet::new(), BTreeSet::new());
    for kv in model.range(&all, revision) {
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
    pub(crate) fn office_step(&mut self, number: usize) -> Option<Step> {
        if !self.has_election() {
            return None;
        }
        let (stands, priority) = (self.rng.one_in(2), self.rng.below(4) as i64);
        let (failing, registers) = (self.rng.one_in(4), self.rng.one_in(4));
        let now = self.now;
        let holder = &mut self.clients[number].holder;
        holder.lease.as_ref()?;
        if let Some(taken) = &holder.taken {
            // A leader that must not serve resigns.
            let in_office = holder.in_office(now) && taken.place.name == OFFICE;
            let rests = in_office && holder.office.role.duty(now / 1_000) == Duty::Rest;
            return rests.then_some(Step::Leave);
        }
        if let Some(chance) = holder.office.chance.take() {
            holder.lease_is_used();
            holder.taken = Some(chance);
            return Some(Step::Run);
        }
        if registers && holder.office.registers.is_some() {
            return Some(Step::Register);
        }
        stands.then_some(Step::Stand { priority, failing })
    }

    /// Returns the command that makes a client a candidate, or `None` if it has no session.
    pub(crate) fn stand(&mut self, number: usize, priority: i64, failing: bool) -> Option<Command> {
        let holder = &mut self.clients[number].holder;
        let session = holder.lease.as_ref()?.id;
        holder.office.healthy = !failing;
        let (owner, healthy) = (format!("c{number}"), !failing);
        let record = CandidateRecord { owner, priority, healthy, preempts: false, since_ms: 1 };
        let (key, value) = (candidate_key(OFFICE, session), record.encode());
        Some(Command::Put(PutRequest { key, value, lease: session, ..PutRequest::default() }))
    }

    /// Returns a machine's view of a queue and its candidates, or `None` if the machine is down.
    pub(crate) fn queue_at(&self, who: usize, name: &[u8]) -> Result<Option<Office>, Found> {
        let Some(up) = &self.machines[who].up else { return Ok(None) };
        let published = up.cell.reader().published();
        let mut queue = read_queue(name, below(&published, &contenders(name))?);
        without_idle_guards(&mut queue, |session| matches!(published.lease(session), Ok(Some(_))));
        let all = read_candidates(name, below(&published, &candidates(name))?);
        Ok(Some((queue, all, published.revision())))
    }

    /// Prepares a service registration. Another client may use the same name or a different mode.
    fn look_at_the_service(&mut self, number: usize, who: usize) -> Result<(), Found> {
        let (other, name) = (self.rng.one_in(4), self.rng.below(6));
        let Some(up) = &self.machines[who].up else { return Ok(()) };
        let published = up.cell.reader().published();
        let holder = &mut self.clients[number].holder;
        let Some(session) = holder.lease.as_ref().map(|l| l.id) else { return Ok(()) };
        let mode = if other { ServiceMode::ActiveActive } else { ServiceMode::ActivePassive };
        let record = InstanceRecord { mode, ..InstanceRecord::default() };
        let there = below(&published, instance_key(SERVICE, "").as_bytes())?;
        let own = (SERVICE, &*format!("i{name}"));
        let txn = register(own, session, &record, &there, published.revision());
        holder.office.registers = txn.ok();
        Ok(())
    }

    /// Polls any member to see whether the client can become leader. A healthy leader also serves.
    pub(crate) fn look_at_the_office(&mut self, number: usize, who: usize) -> Result<(), Found> {
        if !self.has_election() {
            return Ok(());
        }
        self.serve(number)?;
        self.look_at_the_service(number, who)?;
        let Some((queue, all, seen)) = self.queue_at(who, OFFICE)? else { return Ok(()) };
        let holder = &mut self.clients[number].holder;
        let Some((session, guard)) = holder.lease.as_ref().map(|l| (l.id, l.guard)) else {
            return Ok(());
        };
        let claim = Claim::new(Mode::Exclusive, &format!("c{number}"), 1);
        let (name, value) = (OFFICE.to_vec(), Some(ELECTED.into()));
        let place = Place { name, session, guard, claim, value };
        let mut chance = Acquisition::new(place, Way::Office);
        chance.saw(&queue, &all, seen, 1);
        holder.office.chance = Some(chance).filter(|c| matches!(c.step, synod_coord::Step::Run(_)));
        Ok(())
    }

    fn serve(&mut self, number: usize) -> Result<(), Found> {
        let (now, fails) = (self.now, self.rng.one_in(40));
        let holder = &mut self.clients[number].holder;
        let in_office = holder.in_office(now);
        let official = &mut holder.office;
        official.healthy &= !(in_office && fails);
        official.role.holds(in_office);
        official.role.is_healthy(official.healthy);
        let until = holder.lease.as_ref().map_or(0, |l| l.until);
        if holder.office.role.duty(now / 1_000) != Duty::Serve {
            self.oracle.active.rests(number);
            return Ok(());
        }
        self.oracle.active.serves(number, now, until)
    }
}
