//! Tests of the codecs, recovery and Paxos-specific behavior.

use super::message::{Body, Message, PrepareRequest, PrepareResponse, Report};
use super::record::{Record, replay};
use super::{Paxos, WINDOW};
use crate::contract::{
    Consensus, Entry, EntryKind, Input, Limits, Output, Recovered, SnapshotMeta,
};
use crate::entries::Entries;
use crate::event::VoteRefusal;
use crate::member::Member;
use crate::membership::Membership;
use bytes::Bytes;
use proptest::prelude::*;
use synod_base::{NodeId, Tick};

fn kinds() -> impl Strategy<Value = EntryKind> {
    prop_oneof![Just(EntryKind::Command), Just(EntryKind::Noop), Just(EntryKind::Config)]
}

fn entry_at(index: u64) -> impl Strategy<Value = Entry> {
    (any::<u64>(), kinds(), any::<Vec<u8>>()).prop_map(move |(term, kind, data)| Entry {
        index,
        term,
        kind,
        data: data.into(),
    })
}

/// Consecutive entries, starting at the given index.
fn row(first: u64) -> impl Strategy<Value = Entries> {
    proptest::collection::vec(entry_at(0), 0..4).prop_map(move |all| {
        all.into_iter().zip(first..).map(|(e, index)| Entry { index, ..e }).collect()
    })
}

/// Runs of entries with their ballots, as stored in a record.
fn rows() -> impl Strategy<Value = Vec<(u64, Entries)>> {
    let ballot_row = (any::<u64>(), 0..u64::MAX / 2)
        .prop_flat_map(|(ballot, first)| row(first).prop_map(move |row| (ballot, row)));
    let drop_empty = |mut rows: Vec<(u64, Entries)>| {
        rows.retain(|(_, row)| !row.is_empty());
        rows
    };
    proptest::collection::vec(ballot_row, 0..4).prop_map(drop_empty)
}

fn accepted_entries() -> impl Strategy<Value = Vec<(u64, Entry)>> {
    let ballot_entry = (any::<u64>(), any::<u64>())
        .prop_flat_map(|(ballot, slot)| entry_at(slot).prop_map(move |entry| (ballot, entry)));
    proptest::collection::vec(ballot_entry, 0..4)
}

fn reports() -> impl Strategy<Value = Report> {
    (accepted_entries(), any::<Option<u64>>())
        .prop_map(|(accepted, next)| Report { accepted, next })
}

fn bodies() -> impl Strategy<Value = Body> {
    let vote_request =
        || {
            (any::<[u64; 2]>(), any::<bool>())
                .prop_map(|([round, commit], transfer)| PrepareRequest { round, commit, transfer })
        };
    let answer = || {
        let refused = prop_oneof![
            Just(None),
            Just(Some(VoteRefusal::LeaderAlive)),
            Just(Some(VoteRefusal::LogBehind)),
            Just(Some(VoteRefusal::AlreadyVoted)),
            Just(Some(VoteRefusal::OldTerm)),
        ];
        (any::<u64>(), refused).prop_map(|(round, refused)| PrepareResponse { round, refused })
    };
    let batch = || {
        (any::<u64>(), 0..u64::MAX / 2).prop_flat_map(|(commit, first)| {
            row(first).prop_map(move |entries| (commit, first, entries))
        })
    };
    let triple = any::<[u64; 3]>();
    prop_oneof![
        vote_request().prop_map(Body::Canvass),
        answer().prop_map(Body::CanvassAnswer),
        vote_request().prop_map(Body::Prepare),
        answer().prop_map(Body::NoPromise),
        reports().prop_map(Body::Promise),
        any::<u64>().prop_map(|from| Body::More { from }),
        reports().prop_map(Body::Report),
        batch().prop_map(|(commit, first, entries)| Body::Accept { commit, first, entries }),
        triple.prop_map(|[first, last, reached]| Body::Accepted { first, last, reached }),
        any::<u64>().prop_map(|from| Body::Fetch { from }),
        batch().prop_map(|(commit, first, entries)| Body::Chosen { commit, first, entries }),
        any::<[u64; 2]>().prop_map(|[commit, beat]| Body::Heartbeat { commit, beat }),
        any::<[u64; 2]>().prop_map(|[beat, reached]| Body::HeartbeatAnswer { beat, reached }),
        any::<u64>().prop_map(|commit| Body::Committed { commit }),
        any::<u64>().prop_map(|batch| Body::ReadAsk { batch }),
        (any::<u64>(), any::<Option<u64>>())
            .prop_map(|(batch, index)| Body::ReadAnswer { batch, index }),
        Just(Body::TimeoutNow),
        Just(Body::OldRound),
    ]
}

proptest! {
    #[test]
    fn a_message_comes_back(round: u64, body in bodies()) {
        let message = Message { round, body };
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        prop_assert_eq!(Message::decode(bytes.into()).unwrap(), message);
    }

    #[test]
    fn a_record_comes_back(
        [round, promised, commit] in any::<[u64; 3]>(),
        boundary: Option<([u64; 3], std::collections::BTreeSet<u64>)>,
        accepted in rows(),
    ) {
        let promised = Some(NodeId(promised)).filter(|id| id.is_some());
        let boundary = boundary.map(|([index, term, joint_until], ids)| SnapshotMeta {
            index,
            term,
            membership: Membership::of_voters(ids.into_iter().map(NodeId)),
            joint_until,
        });
        let record = Record { round, promised, commit, boundary: boundary.map(Box::new), accepted };
        prop_assert_eq!(Record::decode(record.to_bytes()).unwrap(), record);
    }

    #[test]
    fn any_bytes_never_panic(bytes: Vec<u8>) {
        let _ = Message::decode(bytes.clone().into());
        let _ = Record::decode(bytes.into());
    }
}

fn value(index: u64, term: u64) -> Entry {
    let data = Bytes::from(format!("{index}:{term}"));
    Entry { index, term, kind: EntryKind::Command, data }
}

fn recover_from(records: &[Record]) -> Recovered {
    let membership = Membership::of_voters([1, 2, 3].map(NodeId));
    let snapshot = SnapshotMeta { membership, ..SnapshotMeta::default() };
    Recovered { snapshot, records: records.iter().map(Record::to_bytes).collect(), applied: 0 }
}

#[test]
fn replay_keeps_latest_value_and_rejects_committed_holes() {
    let record = |round, commit, accepted| Record {
        round,
        promised: Some(NodeId(1)),
        commit,
        boundary: None,
        accepted,
    };
    let first = record(1, 0, vec![(1, value(1, 1).into()), (1, value(3, 1).into())]);
    let second = record(2, 1, vec![(2, value(3, 2).into())]);
    let replayed = replay(recover_from(&[first.clone(), second])).unwrap();
    assert_eq!((replayed.round, replayed.commit), (2, 1));
    assert_eq!(replayed.accepted[&3], (2, value(3, 2)));
    assert!(!replayed.accepted.contains_key(&2), "a hole stays one");
    let third = record(2, 2, vec![]);
    let error = replay(recover_from(&[first, third])).err().unwrap_or_default();
    assert!(error.contains("slot 2 is missing"), "{error}");
}

fn follower() -> Member<Paxos> {
    Paxos::start(NodeId(2), Limits::default(), 7, recover_from(&[]), Tick(0)).unwrap()
}

fn receive(node: &mut Member<Paxos>, body: Body) -> Vec<Output> {
    let mut out = Vec::new();
    let message = crate::Message::Paxos(Message { round: 1, body });
    node.step(Tick(1), Input::Receive { from: NodeId(1), message }, &mut out);
    out
}

fn accept(node: &mut Member<Paxos>, slot: u64) -> Vec<Output> {
    receive(node, Body::Accept { commit: 0, first: slot, entries: vec![value(slot, 1)].into() })
}

/// An implementation that never accepts out of order would just be Raft.
#[test]
fn slots_are_accepted_out_of_order() {
    let mut node = follower();
    for slot in [3, 1] {
        let accepted = |o: &Output| {
            matches!(o, Output::Send { message: crate::Message::Paxos(m), .. }
                if matches!(m.body, Body::Accepted { first, last, .. } if (first, last) == (slot, slot)))
        };
        assert!(accept(&mut node, slot).iter().any(accepted), "slot {slot}");
    }
    assert_eq!(node.status().last, 3);
}

#[test]
fn slots_far_beyond_a_hole_are_dropped() {
    let mut node = follower();
    accept(&mut node, 5 * WINDOW);
    assert_eq!(node.status().last, 0);
}

/// omnipaxos #67 and similar bugs: a commit watermark says nothing about a value accepted in
/// another ballot.
#[test]
fn watermark_covers_only_slots_accepted_in_its_ballot() {
    let old = Record {
        round: 1,
        promised: None,
        commit: 0,
        boundary: None,
        accepted: vec![(1, value(1, 1).into())],
    };
    let mut node =
        Paxos::start(NodeId(2), Limits::default(), 7, recover_from(&[old]), Tick(0)).unwrap();
    let mut out = Vec::new();
    let body = Body::Heartbeat { commit: 1, beat: 1 };
    let message = crate::Message::Paxos(Message { round: 2, body });
    node.step(Tick(1), Input::Receive { from: NodeId(1), message }, &mut out);
    assert_eq!(node.status().commit, 0, "slot 1 was accepted in round 1");
    let chosen = Body::Chosen { commit: 1, first: 1, entries: vec![value(1, 2)].into() };
    let message = crate::Message::Paxos(Message { round: 2, body: chosen });
    node.step(Tick(2), Input::Receive { from: NodeId(1), message }, &mut out);
    assert_eq!(node.status().commit, 1);
}
