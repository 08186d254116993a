//! The write path: this node receives a request, the leader appends it to the log, and this node
//! responds after applying it.

use crate::cell::{Cell, CellOutput, Failure, Reply};
use crate::envelope::{ConfigContext, Work, seal};
use crate::event::CellEvent;
use crate::message::{ForwardId, PeerMessage, Verdict};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use synod_base::{NodeId, Tick, planted};
use synod_consensus::{Change, Input, Proposal, Refusal};
use synod_mvcc::{Command, Store};

/// The state of a local request.
enum Place {
    /// Waiting locally for a leader.
    Here,
    /// Forwarded to this leader, in this ballot and message, and not yet acknowledged.
    Sent(NodeId, u64, ForwardId),
    /// In the log at this index, in this ballot.
    Log(u64, u64),
}

struct Pending {
    deadline: Tick,
    work: Work,
    place: Place,
}

/// The origin of a request that was passed to the protocol.
#[derive(Clone, Copy)]
enum Asker {
    /// A request of this node.
    Own(u64),
    /// A request of another node.
    Peer(NodeId, ForwardId, u64),
    /// The leader's housekeeping.
    Nobody,
}

/// Pending local requests and, on a leader, forwarded ones.
#[derive(Default)]
pub(crate) struct Requests {
    pending: BTreeMap<u64, Pending>,
    bytes: usize,
    /// Requests not yet proposed or forwarded, in arrival order.
    fresh: Vec<u64>,
    /// The (ballot, ticket) of each local request in the log, by index.
    placed: BTreeMap<u64, (u64, u64)>,
    /// Deadlines in order.
    deadlines: BTreeSet<(Tick, u64)>,
    transfers: BTreeMap<u64, u64>,
    /// Forwarded requests to propose in the next turn.
    foreign: Vec<(NodeId, ForwardId, u64, Work)>,
    own: Vec<Bytes>,
    askers: BTreeMap<u64, Asker>,
    next_core_ticket: u64,
    /// Responses to forwarded requests, sent at the end of the turn.
    verdicts: BTreeMap<NodeId, Vec<Verdict>>,
    /// The ID of the last `Forward` message sent.
    forwarded: ForwardId,
    /// The `Forward` messages received in ballot `taken_in`.
    taken: BTreeMap<(NodeId, u64), Taken>,
    taken_in: u64,
}

/// The anti-replay window for one incarnation of a sender (RFC 4303, 3.4.3). Messages older than
/// the window are rejected.
#[derive(Default)]
struct Taken {
    newest: u64,
    /// Bit `i` is set if message `newest - i` was received.
    window: u128,
}

impl Taken {
    /// Marks `number` as received and returns whether it is new.
    fn first_time(&mut self, number: u64) -> bool {
        if number > self.newest {
            let ahead = number - self.newest;
            self.window = if ahead < 128 { self.window << ahead } else { 0 };
            self.window |= 1;
            self.newest = number;
            return true;
        }
        let bit = 1u128.checked_shl(u32::try_from(self.newest - number).unwrap_or(128));
        match bit {
            Some(bit) if self.window & bit == 0 => {
                self.window |= bit;
                true
            }
            _ => false,
        }
    }
}

/// Maximum sender incarnations tracked in one ballot. Beyond this, the one with the lowest key is
/// evicted.
const LIVES_MAX: usize = 1_000;

impl Requests {
    /// Creates an empty set. `life` must differ on each restart.
    pub fn new(life: u64) -> Requests {
        Requests { forwarded: ForwardId { life, number: 0 }, ..Requests::default() }
    }

    /// Returns whether this message is new in this ballot, and records it.
    fn takes(&mut self, from: NodeId, id: ForwardId, term: u64) -> bool {
        if term != self.taken_in {
            self.taken_in = term;
            self.taken.clear();
        }
        if self.taken.len() >= LIVES_MAX && !self.taken.contains_key(&(from, id.life)) {
            self.taken.pop_first();
        }
        self.taken.entry((from, id.life)).or_default().first_time(id.number)
    }

    pub fn len(&self) -> usize {
        self.pending.len()
    }

    /// Removes a local request and returns whether it was still pending.
    pub fn answered(&mut self, ticket: u64) -> bool {
        self.remove(ticket).is_some()
    }

    /// Allocates a protocol ticket for a leadership transfer. The driver's tickets could collide
    /// with the protocol's.
    pub fn expect_transfer(&mut self, ticket: u64) -> u64 {
        self.next_core_ticket += 1;
        self.transfers.insert(self.next_core_ticket, ticket);
        self.next_core_ticket
    }

    /// Queues a membership change initiated by the leader.
    pub fn push_own_change(&mut self, change: Change, commands: Vec<Bytes>) {
        self.foreign.push((NodeId::NONE, ForwardId::default(), 0, Work::Change(change, commands)));
    }

    pub fn push_own(&mut self, command: Bytes) {
        self.own.push(command);
    }

    fn remove(&mut self, ticket: u64) -> Option<Pending> {
        let pending = self.pending.remove(&ticket)?;
        self.bytes -= pending.work.size();
        self.deadlines.remove(&(pending.deadline, ticket));
        if let Place::Log(index, _) = pending.place
            && self.placed.get(&index).is_some_and(|(_, t)| *t == ticket)
        {
            self.placed.remove(&index);
        }
        Some(pending)
    }

    fn core_ticket(&mut self, asker: Asker) -> u64 {
        self.next_core_ticket += 1;
        self.askers.insert(self.next_core_ticket, asker);
        self.next_core_ticket
    }

    fn place(&mut self, ticket: u64, index: u64, term: u64) {
        if let Some(pending) = self.pending.get_mut(&ticket) {
            pending.place = Place::Log(index, term);
            self.placed.insert(index, (term, ticket));
        }
    }

    /// Returns the local request that the entry at `index` completes, and the one that it
    /// displaced.
    pub fn settle(&mut self, index: u64, ours: Option<u64>) -> (Option<u64>, Option<u64>) {
        let placed = self.placed.remove(&index).map(|(_, ticket)| ticket);
        let answered = ours.filter(|t| self.remove(*t).is_some());
        let lost = placed.filter(|t| Some(*t) != ours && self.remove(*t).is_some());
        (answered, lost)
    }

    /// Requeues pending requests of earlier ballots after an entry of ballot `term` was applied.
    /// They can no longer commit, because a forward is bound to its ballot.
    pub fn lost_before(&mut self, term: u64) {
        for (ticket, p) in &mut self.pending {
            let old = match p.place {
                Place::Here => false,
                Place::Sent(_, t, _) | Place::Log(_, t) => {
                    t < term || planted("cell: an open request is proposed again too early")
                }
            };
            if old {
                p.place = Place::Here;
                self.fresh.push(*ticket);
            }
        }
        self.placed.retain(|_, (t, _)| *t >= term);
    }

    /// Removes and returns the requests whose outcome a snapshot up to `index` may hide: those at
    /// or below `index`, and those with an unknown index.
    pub fn swallowed(&mut self, index: u64) -> Vec<u64> {
        let gone = |p: &Pending| match p.place {
            Place::Here => false,
            Place::Sent(..) => true,
            Place::Log(i, _) => i <= index,
        };
        let tickets: Vec<u64> =
            self.pending.iter().filter(|(_, p)| gone(p)).map(|(t, _)| *t).collect();
        tickets.into_iter().filter(|t| self.remove(*t).is_some()).collect()
    }
}

impl<S: Store> Cell<S> {
    pub(crate) fn take_request(&mut self, ticket: u64, work: Work, out: &mut Vec<CellOutput>) {
        let full = self.requests.pending.len() >= self.limits.waiting_max
            || self.requests.bytes + work.size() > self.limits.waiting_bytes_max;
        if full {
            let result = Err(Failure::Refused(Refusal::Overloaded));
            out.push(CellOutput::Done { ticket, result });
            return;
        }
        let deadline = self.now.plus(self.limits.request_ms);
        self.requests.bytes += work.size();
        self.requests.deadlines.insert((deadline, ticket));
        self.requests.pending.insert(ticket, Pending { deadline, work, place: Place::Here });
        self.requests.fresh.push(ticket);
    }

    pub(crate) fn take_forwarded(
        &mut self,
        from: NodeId,
        term: u64,
        id: ForwardId,
        items: Vec<(u64, Work)>,
    ) {
        self.refresh();
        let leads = term == self.status.term && self.leads();
        // This node leads or once led that ballot, so the message may duplicate one that is already
        // in the log. Only an incarnation that would remember the original may refuse it. Otherwise
        // the sender finds out in the next ballot.
        let remembers = leads || term == self.requests.taken_in;
        let first = remembers && self.requests.takes(from, id, term);
        if !first && !planted("cell: a forwarded request is taken twice") {
            return;
        }
        for (ticket, work) in items {
            if leads {
                self.requests.foreign.push((from, id, ticket, work));
            } else {
                self.verdict(from, id, ticket, Err(Refusal::NotLeader));
            }
        }
    }

    /// Proposes the queued requests or forwards them to the leader, at the end of a turn.
    pub(crate) fn flush_requests(&mut self, out: &mut Vec<CellOutput>) {
        // Keep arrival order, and deduplicate so that no request is proposed twice.
        self.requests.fresh.sort_unstable();
        self.requests.fresh.dedup();
        if self.leads() {
            self.propose_all(out);
        } else {
            self.forward_fresh(out);
            self.requests.own.clear();
            for (from, id, ticket, _) in std::mem::take(&mut self.requests.foreign) {
                self.verdict(from, id, ticket, Err(Refusal::NotLeader));
            }
        }
        for (to, items) in std::mem::take(&mut self.requests.verdicts) {
            out.push(CellOutput::Send { to, message: PeerMessage::Forwarded(items) });
        }
    }

    fn propose_all(&mut self, out: &mut Vec<CellOutput>) {
        let mut batch = Vec::new();
        for command in std::mem::take(&mut self.requests.own) {
            let ticket = self.requests.core_ticket(Asker::Nobody);
            batch.push(Proposal { ticket, data: seal(NodeId::NONE, 0, &command) });
        }
        let fresh = std::mem::take(&mut self.requests.fresh);
        let own = fresh.into_iter().filter_map(|ticket| {
            let work = self.requests.pending.get(&ticket)?.work.clone();
            Some((self.id, ForwardId::default(), ticket, work))
        });
        let mut all: Vec<_> = own.collect();
        all.append(&mut self.requests.foreign);
        if !self.knows_clock() && !planted("lease: a new leader's clock is ahead of the stamps") {
            // Do not stamp the lease clock until all earlier stamps have been seen.
            let has_clock = |w: &Work| matches!(w, Work::Command(c) if Command::has_clock(c));
            let (later, now): (Vec<_>, Vec<_>) =
                all.into_iter().partition(|(_, _, _, work)| has_clock(work));
            all = now;
            for request in later {
                if request.0 == self.id {
                    self.requests.fresh.push(request.2);
                } else {
                    self.requests.foreign.push(request);
                }
            }
        }
        for (origin, forward, ticket, work) in all {
            let asker = match origin {
                NodeId::NONE => Asker::Nobody,
                id if id == self.id => Asker::Own(ticket),
                id => Asker::Peer(id, forward, ticket),
            };
            match work {
                Work::Command(command) => {
                    let Some(data) = self.stamp(origin, ticket, command) else {
                        self.answer(asker, Err(Refusal::BadChange), out);
                        continue;
                    };
                    let ticket = self.requests.core_ticket(asker);
                    batch.push(Proposal { ticket, data });
                }
                Work::Change(change, commands) => {
                    let context = ConfigContext { origin, ticket, commands }.encode();
                    let ticket = self.requests.core_ticket(asker);
                    self.drive(
                        Input::Reconfigure { ticket, change: Box::new(change), context },
                        out,
                    );
                }
            }
        }
        if !batch.is_empty() {
            self.drive(Input::Propose(batch), out);
        }
    }

    /// Encodes a command entry, stamping the lease clock if the command has one. Returns `None` if
    /// the command cannot be decoded.
    fn stamp(&self, origin: NodeId, ticket: u64, command: Bytes) -> Option<Bytes> {
        if !Command::has_clock(&command) {
            return Some(seal(origin, ticket, &command));
        }
        let mut command = Command::decode(command).ok()?;
        command.stamp_clock(self.duties.clock(self.now));
        Some(seal(origin, ticket, &command.encode()))
    }

    fn forward_fresh(&mut self, out: &mut Vec<CellOutput>) {
        let Some(leader) = self.status.leader.filter(|l| *l != self.id) else { return };
        let term = self.status.term;
        self.requests.forwarded.number += 1;
        let id = self.requests.forwarded;
        let mut items = Vec::new();
        for ticket in std::mem::take(&mut self.requests.fresh) {
            if let Some(pending) = self.requests.pending.get_mut(&ticket) {
                pending.place = Place::Sent(leader, term, id);
                items.push((ticket, pending.work.clone()));
            }
        }
        if !items.is_empty() {
            let message = PeerMessage::Forward { term, id, items };
            out.push(CellOutput::Send { to: leader, message });
        }
    }

    /// Resends unacknowledged forwards to a peer, which deduplicates them by ID.
    pub(crate) fn forward_again(&mut self, peer: NodeId, out: &mut Vec<CellOutput>) {
        let mut open: BTreeMap<(u64, ForwardId), Vec<(u64, Work)>> = BTreeMap::new();
        for (ticket, pending) in &self.requests.pending {
            if let Place::Sent(leader, term, id) = pending.place
                && leader == peer
            {
                open.entry((term, id)).or_default().push((*ticket, pending.work.clone()));
            }
        }
        for ((term, id), items) in open {
            let message = PeerMessage::Forward { term, id, items };
            out.push(CellOutput::Send { to: peer, message });
        }
    }

    fn verdict(
        &mut self,
        to: NodeId,
        id: ForwardId,
        ticket: u64,
        result: Result<(u64, u64), Refusal>,
    ) {
        self.requests.verdicts.entry(to).or_default().push((id, ticket, result));
    }

    /// Handles the leader's response to forwarded requests.
    pub(crate) fn forwarded(
        &mut self,
        from: NodeId,
        items: Vec<Verdict>,
        out: &mut Vec<CellOutput>,
    ) {
        for (id, ticket, result) in items {
            // Ignore responses to an earlier attempt.
            let sent = self.requests.pending.get(&ticket).is_some_and(
                |p| matches!(p.place, Place::Sent(leader, _, by) if leader == from && by == id),
            );
            if sent {
                self.answer(Asker::Own(ticket), result, out);
            }
        }
    }

    pub(crate) fn accepted(
        &mut self,
        core_ticket: u64,
        index: u64,
        term: u64,
        out: &mut Vec<CellOutput>,
    ) {
        if let Some(ticket) = self.requests.transfers.remove(&core_ticket) {
            out.push(CellOutput::Done { ticket, result: Ok(Reply::Done) });
            return;
        }
        if let Some(asker) = self.requests.askers.remove(&core_ticket) {
            self.answer(asker, Ok((index, term)), out);
        }
    }

    pub(crate) fn refused(
        &mut self,
        core_ticket: u64,
        why: Refusal,
        _leader: Option<NodeId>,
        out: &mut Vec<CellOutput>,
    ) {
        if let Some(ticket) = self.requests.transfers.remove(&core_ticket) {
            let result = Err(Failure::Refused(why));
            out.push(CellOutput::Done { ticket, result });
        } else if let Some(asker) = self.requests.askers.remove(&core_ticket) {
            self.answer(asker, Err(why), out);
        } else {
            self.read_refused(core_ticket, why, out);
        }
    }

    /// Handles the acceptance or refusal of a request. Retries refusals caused by a leader change,
    /// which is safe because nothing was proposed.
    fn answer(
        &mut self,
        asker: Asker,
        result: Result<(u64, u64), Refusal>,
        out: &mut Vec<CellOutput>,
    ) {
        match (asker, result) {
            (Asker::Nobody, _) => {}
            (Asker::Peer(from, id, ticket), result) => self.verdict(from, id, ticket, result),
            (Asker::Own(ticket), Ok((index, term))) => {
                self.requests.place(ticket, index, term);
                if index <= self.applied() {
                    self.already_applied(ticket, out);
                }
            }
            (Asker::Own(ticket), Err(why)) if may_wait(why) => {
                // Do not retry in this turn. A leader that is transferring leadership, for example,
                // would keep refusing.
                if let Some(p) = self.requests.pending.get_mut(&ticket) {
                    p.place = Place::Here;
                }
            }
            (Asker::Own(ticket), Err(why)) => {
                if self.requests.remove(ticket).is_some() {
                    let result = Err(Failure::Refused(why));
                    out.push(CellOutput::Done { ticket, result });
                }
            }
        }
    }

    /// Fails a request whose index was applied before the leader's response arrived. If that entry
    /// had been this request, it would already have been answered.
    fn already_applied(&mut self, ticket: u64, out: &mut Vec<CellOutput>) {
        if self.requests.remove(ticket).is_some() {
            let result = Err(Failure::Unknown);
            out.push(CellOutput::Done { ticket, result });
        }
    }

    pub(crate) fn expire_requests(&mut self, out: &mut Vec<CellOutput>) {
        // Retry requests that wait for a leader on each tick.
        if self.status.leader.is_some() {
            let here = self.requests.pending.iter().filter(|(_, p)| matches!(p.place, Place::Here));
            let here: Vec<u64> = here.map(|(t, _)| *t).collect();
            self.requests.fresh = here;
        }
        while let Some(&(deadline, ticket)) = self.requests.deadlines.first() {
            if deadline > self.now {
                break;
            }
            let Some(pending) = self.requests.remove(ticket) else { break };
            let placed = !matches!(pending.place, Place::Here);
            let failure = if placed { Failure::Unknown } else { Failure::TimedOut };
            out.push(CellOutput::Event(CellEvent::RequestTimedOut { placed }));
            out.push(CellOutput::Done { ticket, result: Err(failure) });
        }
        self.requests.fresh.retain(|t| self.requests.pending.contains_key(t));
    }
}

/// Returns whether a refused request should wait for another leader instead of failing.
fn may_wait(why: Refusal) -> bool {
    matches!(
        why,
        Refusal::NotLeader | Refusal::NoLeader | Refusal::LeaderChanged | Refusal::Transferring
    )
}
