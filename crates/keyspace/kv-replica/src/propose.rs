//! The write path: this node receives a request, the leader appends it to the log, and this node
//! responds after applying it.

use crate::cell::{CellOutput, CellReply, Replica, RequestFailure};
use crate::envelope::{ConfigContext, WriteRequest, encode_envelope};
use crate::event::CellEvent;
use crate::message::{ForwardId, ForwardResult, PeerMessage};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use synod_base::{NodeId, Tick, is_planted};
use synod_consensus::{Change, Input, Proposal, Refusal};
use synod_kv_state::{Command, Store};

/// The state of a local request.
enum RequestState {
    /// Waiting locally for a leader.
    Queued,
    /// Forwarded to this leader, in this ballot and message, and not yet acknowledged.
    Forwarded(NodeId, u64, ForwardId),
    /// In the log at this index, in this ballot.
    Appended(u64, u64),
}

struct PendingRequest {
    deadline: Tick,
    work: WriteRequest,
    state: RequestState,
}

/// The origin of a request that was passed to the protocol.
#[derive(Clone, Copy)]
enum RequestOrigin {
    /// A request of this node.
    Local(u64),
    /// A request of another node.
    Peer(NodeId, ForwardId, u64),
    /// The leader's housekeeping.
    Internal,
}

/// Pending local requests and, on a leader, forwarded ones.
#[derive(Default)]
pub(crate) struct PendingRequests {
    pending: BTreeMap<u64, PendingRequest>,
    bytes: usize,
    /// Requests not yet proposed or forwarded, in arrival order.
    unsent: Vec<u64>,
    /// The (ballot, ticket) of each local request in the log, by index.
    appended: BTreeMap<u64, (u64, u64)>,
    /// Deadlines in order.
    deadlines: BTreeSet<(Tick, u64)>,
    transfers: BTreeMap<u64, u64>,
    /// Forwarded requests to propose in the next turn.
    from_peers: Vec<(NodeId, ForwardId, u64, WriteRequest)>,
    internal: Vec<Bytes>,
    origins: BTreeMap<u64, RequestOrigin>,
    next_core_ticket: u64,
    /// Responses to forwarded requests, sent at the end of the turn.
    forward_results: BTreeMap<NodeId, Vec<ForwardResult>>,
    /// The ID of the last `Forward` message sent.
    last_forward: ForwardId,
    /// The `Forward` messages received in ballot `replay_term`.
    replay_windows: BTreeMap<(NodeId, u64), ReplayWindow>,
    replay_term: u64,
}

/// The anti-replay window for one incarnation of a sender (RFC 4303, 3.4.3). Messages older than
/// the window are rejected.
#[derive(Default)]
struct ReplayWindow {
    newest: u64,
    /// Bit `i` is set if message `newest - i` was received.
    window: u128,
}

impl ReplayWindow {
    /// Marks `number` as received and returns whether it is new.
    fn insert(&mut self, number: u64) -> bool {
        if number > self.newest {
            let shift = number - self.newest;
            self.window = if shift < 128 { self.window << shift } else { 0 };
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
const INCARNATIONS_MAX: usize = 1_000;

impl PendingRequests {
    /// Creates an empty set. `incarnation` must differ on each restart.
    pub fn new(incarnation: u64) -> PendingRequests {
        PendingRequests {
            last_forward: ForwardId { incarnation, number: 0 },
            ..PendingRequests::default()
        }
    }

    /// Returns whether this message is new in this ballot, and records it.
    fn accept_forward(&mut self, from: NodeId, id: ForwardId, term: u64) -> bool {
        if term != self.replay_term {
            self.replay_term = term;
            self.replay_windows.clear();
        }
        if self.replay_windows.len() >= INCARNATIONS_MAX
            && !self.replay_windows.contains_key(&(from, id.incarnation))
        {
            self.replay_windows.pop_first();
        }
        self.replay_windows.entry((from, id.incarnation)).or_default().insert(id.number)
    }

    pub fn len(&self) -> usize {
        self.pending.len()
    }

    /// Removes a local request and returns whether it was still pending.
    pub fn complete(&mut self, ticket: u64) -> bool {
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
    pub fn push_internal_change(&mut self, change: Change, commands: Vec<Bytes>) {
        self.from_peers.push((
            NodeId::NONE,
            ForwardId::default(),
            0,
            WriteRequest::Change(change, commands),
        ));
    }

    pub fn push_internal(&mut self, command: Bytes) {
        self.internal.push(command);
    }

    fn remove(&mut self, ticket: u64) -> Option<PendingRequest> {
        let pending = self.pending.remove(&ticket)?;
        self.bytes -= pending.work.size();
        self.deadlines.remove(&(pending.deadline, ticket));
        if let RequestState::Appended(index, _) = pending.state
            && self.appended.get(&index).is_some_and(|(_, t)| *t == ticket)
        {
            self.appended.remove(&index);
        }
        Some(pending)
    }

    fn allocate_core_ticket(&mut self, requester: RequestOrigin) -> u64 {
        self.next_core_ticket += 1;
        self.origins.insert(self.next_core_ticket, requester);
        self.next_core_ticket
    }

    fn mark_appended(&mut self, ticket: u64, index: u64, term: u64) {
        if let Some(pending) = self.pending.get_mut(&ticket) {
            pending.state = RequestState::Appended(index, term);
            self.appended.insert(index, (term, ticket));
        }
    }

    /// Returns the local request that the entry at `index` completes, and the one that it
    /// displaced.
    pub fn resolve_index(
        &mut self,
        index: u64,
        local_ticket: Option<u64>,
    ) -> (Option<u64>, Option<u64>) {
        let appended_ticket = self.appended.remove(&index).map(|(_, ticket)| ticket);
        let answered = local_ticket.filter(|t| self.remove(*t).is_some());
        let lost =
            appended_ticket.filter(|t| Some(*t) != local_ticket && self.remove(*t).is_some());
        (answered, lost)
    }

    /// Requeues pending requests of earlier ballots after an entry of ballot `term` was applied.
    /// They can no longer commit, because a forward is bound to its ballot.
    pub fn requeue_before(&mut self, term: u64) {
        for (ticket, p) in &mut self.pending {
            let is_stale = match p.state {
                RequestState::Queued => false,
                RequestState::Forwarded(_, t, _) | RequestState::Appended(_, t) => {
                    t < term || is_planted("cell: an open request is proposed again too early")
                }
            };
            if is_stale {
                p.state = RequestState::Queued;
                self.unsent.push(*ticket);
            }
        }
        self.appended.retain(|_, (t, _)| *t >= term);
    }

    /// Removes and returns the requests whose outcome a snapshot up to `index` may hide: those at
    /// or below `index`, and those with an unknown index.
    pub fn take_covered_by_snapshot(&mut self, index: u64) -> Vec<u64> {
        let is_covered = |p: &PendingRequest| match p.state {
            RequestState::Queued => false,
            RequestState::Forwarded(..) => true,
            RequestState::Appended(i, _) => i <= index,
        };
        let tickets: Vec<u64> =
            self.pending.iter().filter(|(_, p)| is_covered(p)).map(|(t, _)| *t).collect();
        tickets.into_iter().filter(|t| self.remove(*t).is_some()).collect()
    }
}

impl<S: Store> Replica<S> {
    pub(crate) fn enqueue_request(
        &mut self,
        ticket: u64,
        work: WriteRequest,
        out: &mut Vec<CellOutput>,
    ) {
        let is_full = self.requests.pending.len() >= self.limits.pending_max
            || self.requests.bytes + work.size() > self.limits.pending_bytes_max;
        if is_full {
            let result = Err(RequestFailure::Rejected(Refusal::Overloaded));
            out.push(CellOutput::Respond { ticket, result });
            return;
        }
        let deadline = self.now.plus(self.limits.request_timeout_ms);
        self.requests.bytes += work.size();
        self.requests.deadlines.insert((deadline, ticket));
        self.requests
            .pending
            .insert(ticket, PendingRequest { deadline, work, state: RequestState::Queued });
        self.requests.unsent.push(ticket);
    }

    pub(crate) fn on_forward(
        &mut self,
        from: NodeId,
        term: u64,
        id: ForwardId,
        items: Vec<(u64, WriteRequest)>,
    ) {
        self.refresh();
        let is_leader = term == self.status.term && self.is_leader();
        // If this node leads or once led that ballot, the message may duplicate one that is already
        // in the log. Only an incarnation that would remember the original may refuse it. Otherwise
        // the sender learns the outcome in the next ballot.
        let can_deduplicate = is_leader || term == self.requests.replay_term;
        let is_new = can_deduplicate && self.requests.accept_forward(from, id, term);
        if !is_new && !is_planted("cell: a forwarded request is proposed twice") {
            return;
        }
        for (ticket, work) in items {
            if is_leader {
                self.requests.from_peers.push((from, id, ticket, work));
            } else {
                self.queue_forward_result(from, id, ticket, Err(Refusal::NotLeader));
            }
        }
    }

    /// Proposes the queued requests or forwards them to the leader, at the end of a turn.
    pub(crate) fn flush_requests(&mut self, out: &mut Vec<CellOutput>) {
        // Keep arrival order, and deduplicate so that no request is proposed twice.
        self.requests.unsent.sort_unstable();
        self.requests.unsent.dedup();
        if self.is_leader() {
            self.propose_all(out);
        } else {
            self.forward_unsent(out);
            self.requests.internal.clear();
            for (from, id, ticket, _) in std::mem::take(&mut self.requests.from_peers) {
                self.queue_forward_result(from, id, ticket, Err(Refusal::NotLeader));
            }
        }
        for (to, items) in std::mem::take(&mut self.requests.forward_results) {
            out.push(CellOutput::Send { to, message: PeerMessage::ForwardResponse(items) });
        }
    }

    fn propose_all(&mut self, out: &mut Vec<CellOutput>) {
        let mut batch = Vec::new();
        for command in std::mem::take(&mut self.requests.internal) {
            let ticket = self.requests.allocate_core_ticket(RequestOrigin::Internal);
            batch.push(Proposal { ticket, data: encode_envelope(NodeId::NONE, 0, &command) });
        }
        let unsent = std::mem::take(&mut self.requests.unsent);
        let local_requests = unsent.into_iter().filter_map(|ticket| {
            let work = self.requests.pending.get(&ticket)?.work.clone();
            Some((self.id, ForwardId::default(), ticket, work))
        });
        let mut requests: Vec<_> = local_requests.collect();
        requests.append(&mut self.requests.from_peers);
        if !self.has_current_lease_clock()
            && !is_planted("lease: a new leader's clock is ahead of the stamps")
        {
            // Do not stamp the lease clock until all earlier stamps have been seen.
            let has_clock =
                |w: &WriteRequest| matches!(w, WriteRequest::Command(c) if Command::has_clock(c));
            let (later, now): (Vec<_>, Vec<_>) =
                requests.into_iter().partition(|(_, _, _, work)| has_clock(work));
            requests = now;
            for request in later {
                if request.0 == self.id {
                    self.requests.unsent.push(request.2);
                } else {
                    self.requests.from_peers.push(request);
                }
            }
        }
        for (origin, forward, ticket, work) in requests {
            let requester = match origin {
                NodeId::NONE => RequestOrigin::Internal,
                id if id == self.id => RequestOrigin::Local(ticket),
                id => RequestOrigin::Peer(id, forward, ticket),
            };
            match work {
                WriteRequest::Command(command) => {
                    let Some(data) = self.stamp(origin, ticket, command) else {
                        self.on_proposal_result(requester, Err(Refusal::BadChange), out);
                        continue;
                    };
                    let ticket = self.requests.allocate_core_ticket(requester);
                    batch.push(Proposal { ticket, data });
                }
                WriteRequest::Change(change, commands) => {
                    let context = ConfigContext { origin, ticket, commands }.encode();
                    let ticket = self.requests.allocate_core_ticket(requester);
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
            return Some(encode_envelope(origin, ticket, &command));
        }
        let mut command = Command::decode(command).ok()?;
        command.stamp_clock(self.duties.clock(self.now));
        Some(encode_envelope(origin, ticket, &command.encode()))
    }

    fn forward_unsent(&mut self, out: &mut Vec<CellOutput>) {
        let Some(leader) = self.status.leader.filter(|l| *l != self.id) else { return };
        let term = self.status.term;
        self.requests.last_forward.number += 1;
        let id = self.requests.last_forward;
        let mut items = Vec::new();
        for ticket in std::mem::take(&mut self.requests.unsent) {
            if let Some(pending) = self.requests.pending.get_mut(&ticket) {
                pending.state = RequestState::Forwarded(leader, term, id);
                items.push((ticket, pending.work.clone()));
            }
        }
        if !items.is_empty() {
            let message = PeerMessage::Forward { term, id, items };
            out.push(CellOutput::Send { to: leader, message });
        }
    }

    /// Resends unacknowledged forwards to a peer, which deduplicates them by ID.
    pub(crate) fn resend_forwards(&mut self, peer: NodeId, out: &mut Vec<CellOutput>) {
        let mut unacked: BTreeMap<(u64, ForwardId), Vec<(u64, WriteRequest)>> = BTreeMap::new();
        for (ticket, pending) in &self.requests.pending {
            if let RequestState::Forwarded(leader, term, id) = pending.state
                && leader == peer
            {
                unacked.entry((term, id)).or_default().push((*ticket, pending.work.clone()));
            }
        }
        for ((term, id), items) in unacked {
            let message = PeerMessage::Forward { term, id, items };
            out.push(CellOutput::Send { to: peer, message });
        }
    }

    fn queue_forward_result(
        &mut self,
        to: NodeId,
        id: ForwardId,
        ticket: u64,
        result: Result<(u64, u64), Refusal>,
    ) {
        self.requests.forward_results.entry(to).or_default().push((id, ticket, result));
    }

    /// Handles the leader's response to forwarded requests.
    pub(crate) fn on_forward_response(
        &mut self,
        from: NodeId,
        items: Vec<ForwardResult>,
        out: &mut Vec<CellOutput>,
    ) {
        for (id, ticket, result) in items {
            // Ignore responses to an earlier attempt.
            let is_current_attempt = self.requests.pending.get(&ticket).is_some_and(
                |p| matches!(p.state, RequestState::Forwarded(leader, _, forward_id) if leader == from && forward_id == id),
            );
            if is_current_attempt {
                self.on_proposal_result(RequestOrigin::Local(ticket), result, out);
            }
        }
    }

    pub(crate) fn on_accepted(
        &mut self,
        core_ticket: u64,
        index: u64,
        term: u64,
        out: &mut Vec<CellOutput>,
    ) {
        if let Some(ticket) = self.requests.transfers.remove(&core_ticket) {
            out.push(CellOutput::Respond { ticket, result: Ok(CellReply::Done) });
            return;
        }
        if let Some(requester) = self.requests.origins.remove(&core_ticket) {
            self.on_proposal_result(requester, Ok((index, term)), out);
        }
    }

    pub(crate) fn on_rejected(
        &mut self,
        core_ticket: u64,
        reason: Refusal,
        _leader: Option<NodeId>,
        out: &mut Vec<CellOutput>,
    ) {
        if let Some(ticket) = self.requests.transfers.remove(&core_ticket) {
            let result = Err(RequestFailure::Rejected(reason));
            out.push(CellOutput::Respond { ticket, result });
        } else if let Some(requester) = self.requests.origins.remove(&core_ticket) {
            self.on_proposal_result(requester, Err(reason), out);
        } else {
            self.on_read_rejected(core_ticket, reason, out);
        }
    }

    /// Handles the acceptance or refusal of a request. Retries refusals caused by a leader change,
    /// which is safe because nothing was proposed.
    fn on_proposal_result(
        &mut self,
        requester: RequestOrigin,
        result: Result<(u64, u64), Refusal>,
        out: &mut Vec<CellOutput>,
    ) {
        match (requester, result) {
            (RequestOrigin::Internal, _) => {}
            (RequestOrigin::Peer(from, id, ticket), result) => {
                self.queue_forward_result(from, id, ticket, result)
            }
            (RequestOrigin::Local(ticket), Ok((index, term))) => {
                self.requests.mark_appended(ticket, index, term);
                if index <= self.applied() {
                    self.fail_already_applied(ticket, out);
                }
            }
            (RequestOrigin::Local(ticket), Err(reason)) if is_retryable(reason) => {
                // Do not retry in this turn. A leader that is transferring leadership, for example,
                // would keep refusing.
                if let Some(p) = self.requests.pending.get_mut(&ticket) {
                    p.state = RequestState::Queued;
                }
            }
            (RequestOrigin::Local(ticket), Err(reason)) => {
                if self.requests.remove(ticket).is_some() {
                    let result = Err(RequestFailure::Rejected(reason));
                    out.push(CellOutput::Respond { ticket, result });
                }
            }
        }
    }

    /// Fails a request whose index was applied before the leader's response arrived. If that entry
    /// had been this request, it would already have been answered.
    fn fail_already_applied(&mut self, ticket: u64, out: &mut Vec<CellOutput>) {
        if self.requests.remove(ticket).is_some() {
            let result = Err(RequestFailure::Unknown);
            out.push(CellOutput::Respond { ticket, result });
        }
    }

    pub(crate) fn expire_requests(&mut self, out: &mut Vec<CellOutput>) {
        // Retry requests that wait for a leader on each tick.
        if self.status.leader.is_some() {
            let queued = self
                .requests
                .pending
                .iter()
                .filter(|(_, p)| matches!(p.state, RequestState::Queued));
            let queued: Vec<u64> = queued.map(|(t, _)| *t).collect();
            self.requests.unsent = queued;
        }
        while let Some(&(deadline, ticket)) = self.requests.deadlines.first() {
            if deadline > self.now {
                break;
            }
            let Some(pending) = self.requests.remove(ticket) else { break };
            let placed = !matches!(pending.state, RequestState::Queued);
            let failure = if placed { RequestFailure::Unknown } else { RequestFailure::TimedOut };
            out.push(CellOutput::Event(CellEvent::RequestTimedOut { placed }));
            out.push(CellOutput::Respond { ticket, result: Err(failure) });
        }
        self.requests.unsent.retain(|t| self.requests.pending.contains_key(t));
    }
}

/// Returns whether a refused request should wait for another leader instead of failing.
fn is_retryable(reason: Refusal) -> bool {
    matches!(
        reason,
        Refusal::NotLeader | Refusal::NoLeader | Refusal::LeaderChanged | Refusal::Transferring
    )
}
