//! Snapshot streams between manually driven replicas: two senders (each a sole voter, with a
//! learner that never responds) and one empty receiver.

use super::INSTALL_IDLE_TIMEOUTS;
use crate::cell::{CellInput, CellLimits, CellOutput, Replica};
use crate::envelope::WriteRequest;
use crate::event::CellEvent;
use crate::message::PeerMessage;
use synod_base::{NodeId, Tick};
use synod_consensus::{Membership, Protocol, Recovered, Role, SnapshotMeta};
use synod_kv_state::{Command, MemStore, PutRequest, StateLimits, StateMachine};

const RECEIVER: NodeId = NodeId(9);
const VALUE_BYTES: usize = 100 << 10;

/// A replica and its pending outputs.
pub(crate) struct Member {
    pub(crate) cell: Replica<MemStore>,
    pub(crate) now: u64,
    out: Vec<PeerMessage>,
    events: Vec<CellEvent>,
    jobs: usize,
    /// Count of non-snapshot messages sent.
    pub(crate) sent: usize,
    /// Completed requests.
    pub(crate) done: Vec<u64>,
    /// How many times a command was handed off to be applied in the background.
    pub(crate) applies: usize,
}

impl Member {
    fn new(id: NodeId, membership: Membership) -> Member {
        Member::with_config(id, membership, CellLimits::default())
    }

    pub(crate) fn with_config(id: NodeId, membership: Membership, limits: CellLimits) -> Member {
        let state = StateMachine::open(MemStore::new(), StateLimits::default()).unwrap();
        let snapshot = SnapshotMeta { membership, ..SnapshotMeta::default() };
        let recovered = Recovered { snapshot, ..Recovered::default() };
        let cell = Replica::new(Protocol::Raft, id, limits, state, recovered, id.0 << 20, Tick(0));
        let out = Vec::new();
        let events = Vec::new();
        let done = Vec::new();
        Member { cell: cell.unwrap(), now: 0, out, events, jobs: 0, sent: 0, done, applies: 0 }
    }

    /// Creates a leader that has applied the given number of puts.
    fn source(id: u64, puts: u64) -> Member {
        let mut membership = Membership::of_voters([NodeId(id)]);
        membership.learners.insert(RECEIVER);
        let mut member = Member::new(NodeId(id), membership);
        while member.cell.status().consensus.role != Role::Leader {
            member.wait(50);
        }
        for ticket in 0..puts {
            let key = format!("k{ticket}").into();
            let value = vec![b'v'; VALUE_BYTES].into();
            let put = Command::Put(PutRequest { key, value, ..PutRequest::default() });
            member.step(CellInput::Propose { ticket, work: WriteRequest::Command(put.encode()) });
        }
        member.out.clear();
        member
    }

    pub(crate) fn step(&mut self, input: CellInput) {
        let mut out = Vec::new();
        self.cell.step(Tick(self.now), input, &mut out);
        self.cell.turn(&mut out);
        self.take(out);
    }

    /// Handles the replica's outputs. Messages are queued or counted, not delivered.
    pub(crate) fn take(&mut self, out: Vec<CellOutput>) {
        for output in out {
            match output {
                CellOutput::Write { seq, .. } => self.step(CellInput::Persisted(seq)),
                CellOutput::ReadSnapshot(job) => {
                    self.jobs += 1;
                    self.step(CellInput::SnapshotRead(job.run()));
                }
                CellOutput::Send {
                    message: message @ PeerMessage::SnapshotChunk { .. }, ..
                }
                | CellOutput::Send { message: message @ PeerMessage::SnapshotAck { .. }, .. } => {
                    self.out.push(message);
                }
                CellOutput::Send { .. } => self.sent += 1,
                CellOutput::Respond { ticket, .. } => self.done.push(ticket),
                CellOutput::BackgroundApply => self.applies += 1,
                CellOutput::Event(e) => self.events.push(e),
                CellOutput::Fatal(reason) => panic!("{reason}"),
                _ => {}
            }
        }
    }

    pub(crate) fn wait(&mut self, ms: u64) {
        for _ in 0..ms / 10 {
            self.now += 10;
            self.step(CellInput::Tick);
        }
    }

    fn start_transfer(&mut self) {
        let mut out = Vec::new();
        self.cell.start_transfer(RECEIVER, &mut out);
        self.take(out);
    }

    /// Delivers the next queued message. Returns false if there is none.
    fn one_to(&mut self, other: &mut Member) -> bool {
        if self.out.is_empty() {
            return false;
        }
        let message = self.out.remove(0);
        other.step(CellInput::Peer { from: self.cell.id, message });
        true
    }

    fn receives_from(&self) -> Option<NodeId> {
        self.cell.transfers.receiving.as_ref().map(|r| r.from)
    }

    fn is_sending(&self) -> bool {
        !self.cell.transfers.sending.is_empty()
    }

    fn refused_senders(&self) -> Vec<NodeId> {
        let from = |e: &CellEvent| match e {
            CellEvent::SnapshotRefused { from, .. } => Some(*from),
            _ => None,
        };
        self.events.iter().filter_map(from).collect()
    }

    fn installed_snapshot(&self) -> Option<(NodeId, u64)> {
        self.events.iter().find_map(|e| match e {
            CellEvent::SnapshotInstalled { from, index, .. } => Some((*from, *index)),
            _ => None,
        })
    }
}

fn receiver() -> Member {
    Member::new(RECEIVER, Membership::default())
}

/// Exchanges messages between two replicas, responses first.
fn flow(a: &mut Member, b: &mut Member, messages: usize) {
    for _ in 0..messages {
        if !b.one_to(a) && !a.one_to(b) {
            return;
        }
    }
}

#[test]
fn active_stream_is_kept_and_others_are_refused() {
    let mut one = Member::source(1, 30);
    let mut two = Member::source(2, 40);
    let mut to = receiver();
    one.start_transfer();
    flow(&mut one, &mut to, 9);
    assert_eq!(to.receives_from(), Some(NodeId(1)));
    for _ in 0..5 {
        two.start_transfer();
        flow(&mut two, &mut to, 100);
        assert!(!two.is_sending(), "it was told");
        assert_eq!(to.receives_from(), Some(NodeId(1)));
        assert_eq!(two.jobs, 0, "nothing is read for a stream that nobody wants");
        flow(&mut one, &mut to, 2);
    }
    assert_eq!(to.refused_senders(), [NodeId(2); 5]);
    flow(&mut one, &mut to, 1_000);
    assert_eq!(to.installed_snapshot(), Some((NodeId(1), one.cell.status().applied)));
    assert!(!one.is_sending() && to.receives_from().is_none());
}

#[test]
fn idle_stream_yields_to_another_sender() {
    let mut one = Member::source(1, 30);
    let mut two = Member::source(2, 40);
    let mut to = receiver();
    one.start_transfer();
    flow(&mut one, &mut to, 9);
    to.wait(to.cell.stream_active_ms() - 10);
    two.start_transfer();
    flow(&mut two, &mut to, 100);
    assert_eq!(to.receives_from(), Some(NodeId(1)), "not yet");
    to.wait(10);
    two.start_transfer();
    flow(&mut two, &mut to, 9);
    assert_eq!(to.receives_from(), Some(NodeId(2)));
    // Late chunks of the first stream are ignored, and its sender stops.
    flow(&mut one, &mut to, 9);
    assert_eq!(to.receives_from(), Some(NodeId(2)));
    assert!(!one.is_sending());
    flow(&mut two, &mut to, 1_000);
    assert_eq!(to.installed_snapshot(), Some((NodeId(2), two.cell.status().applied)));
}

#[test]
fn disconnected_stream_resumes_or_yields() {
    let mut one = Member::source(1, 30);
    let mut two = Member::source(2, 40);
    let mut to = receiver();
    one.start_transfer();
    flow(&mut one, &mut to, 9);
    to.step(CellInput::Disconnected(NodeId(2)));
    to.step(CellInput::Disconnected(NodeId(1)));
    // The sender reconnects before another stream starts.
    one.out.clear();
    one.step(CellInput::Disconnected(RECEIVER));
    one.wait(10);
    flow(&mut one, &mut to, 3);
    two.start_transfer();
    flow(&mut two, &mut to, 9);
    assert_eq!(to.receives_from(), Some(NodeId(1)));
    to.step(CellInput::Disconnected(NodeId(1)));
    two.start_transfer();
    flow(&mut two, &mut to, 9);
    assert_eq!(to.receives_from(), Some(NodeId(2)));
    flow(&mut two, &mut to, 1_000);
    assert_eq!(to.installed_snapshot(), Some((NodeId(2), two.cell.status().applied)));
}

#[test]
fn new_stream_from_same_sender_replaces_old_one() {
    let mut one = Member::source(1, 30);
    let mut to = receiver();
    one.start_transfer();
    flow(&mut one, &mut to, 9);
    let old = to.cell.transfers.receiving.as_ref().map(|r| r.stream);
    one.cell.transfers.sending.clear();
    one.out.clear();
    one.start_transfer();
    flow(&mut one, &mut to, 1_000);
    assert!(old.is_some() && to.refused_senders().is_empty());
    assert_eq!(to.installed_snapshot(), Some((NodeId(1), one.cell.status().applied)));
}

#[test]
fn late_acknowledgement_is_ignored_but_restarted_receiver_ends_the_transfer() {
    let mut one = Member::source(1, 30);
    let mut to = receiver();
    one.start_transfer();
    flow(&mut one, &mut to, 9);
    let sending = &one.cell.transfers.sending[&RECEIVER];
    let stream = sending.stream;
    let first_unacked = sending.unacked[0].0;
    assert!(first_unacked > 2, "{first_unacked}");

    let message = PeerMessage::SnapshotAck { stream, next: 2, installed: None, failed: false };
    one.step(CellInput::Peer { from: RECEIVER, message });
    assert!(one.is_sending());

    flow(&mut one, &mut receiver(), 2);
    assert!(!one.is_sending());
}

/// The store may take a long time to find the next pair. The stream stays alive meanwhile, but not
/// forever.
#[test]
fn slow_sender_sends_keepalives() {
    let mut one = Member::source(1, 30);
    let mut two = Member::source(2, 40);
    let mut to = receiver();
    one.start_transfer();
    flow(&mut one, &mut to, 3);
    // The next read is slow, and everything sent so far is acknowledged.
    one.cell.transfers.sending.get_mut(&RECEIVER).unwrap().reading = true;
    flow(&mut one, &mut to, 1_000);
    assert!(one.cell.transfers.sending[&RECEIVER].unacked.is_empty());
    let half = to.cell.stream_active_ms() / 2;
    let idle = CellLimits::default().snapshot_idle_ms;
    let advance_to = |one: &mut Member, to: &mut Member, ms: u64| {
        for _ in 0..ms / half {
            one.wait(half);
            to.wait(half);
            flow(one, to, 100);
            assert!(one.is_sending());
        }
    };
    advance_to(&mut one, &mut to, idle - half);
    two.start_transfer();
    flow(&mut two, &mut to, 9);
    assert_eq!(to.receives_from(), Some(NodeId(1)));
    advance_to(&mut one, &mut to, 4 * half);
    two.start_transfer();
    flow(&mut two, &mut to, 9);
    assert_eq!(to.receives_from(), Some(NodeId(2)));
}

#[test]
fn a_sender_waits_longer_while_the_receiver_installs() {
    let mut one = Member::source(1, 30);
    let mut to = receiver();
    one.start_transfer();
    while !one.cell.transfers.sending[&RECEIVER].complete {
        flow(&mut one, &mut to, 1);
    }
    let idle = CellLimits::default().snapshot_idle_ms;
    one.wait(2 * idle);
    assert!(one.is_sending());
    one.wait(INSTALL_IDLE_TIMEOUTS * idle);
    assert!(!one.is_sending());
}
