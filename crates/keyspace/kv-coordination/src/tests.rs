//! Tests of lock queues, sequencers and sessions.

use super::*;
use proptest::prelude::*;
use synod_kv_state::{
    Command, DeleteRequest, KeyValue, MemStore, Op, Outcome, PutRequest, RangeRequest, StateLimits,
    StateMachine,
};

/// An in-memory keyspace that applies commands directly.
pub(crate) struct Cell {
    pub state: StateMachine<MemStore>,
    index: u64,
    clock: u64,
}

impl Cell {
    pub fn new() -> Cell {
        let state = StateMachine::open(MemStore::default(), StateLimits::default()).unwrap();
        Cell { state, index: 0, clock: 1_000 }
    }

    pub fn run(&mut self, command: Command) -> Outcome {
        self.index += 1;
        let outcome = self.state.apply(self.index, 1, &command).unwrap();
        self.state.commit().unwrap();
        outcome.unwrap_or_else(|e| panic!("{command:?}: {e:?}"))
    }

    pub fn lease(&mut self, id: i64, ttl: i64) {
        self.run(Command::LeaseGrant { id, ttl, clock: self.clock });
    }

    /// Advances time and expires those of the given leases that are due.
    pub fn pass(&mut self, seconds: u64, ids: &[i64]) {
        self.clock += seconds * 1_000;
        self.run(Command::LeaseExpire { ids: ids.to_vec(), clock: self.clock });
    }

    pub fn txn(&mut self, txn: synod_kv_state::TxnRequest) -> synod_kv_state::TxnResult {
        match self.run(Command::Txn(txn)) {
            Outcome::Txn(result) => result,
            other => panic!("{other:?}"),
        }
    }

    pub fn revision(&self) -> i64 {
        self.state.reader().published().revision()
    }

    pub fn enter(&mut self, place: &QueueEntry) -> (EnqueueResult, i64) {
        let result = self.txn(enqueue(place));
        (parse_enqueue_result(result).expect("an answer to it"), self.revision())
    }

    fn queue(&self, name: &[u8]) -> Vec<Contender> {
        let range = prefix_range(&queue_prefix(name));
        let request = RangeRequest { range, ..RangeRequest::default() };
        let found = self.state.reader().published().range(&request).unwrap().unwrap();
        read_queue(name, found.kvs)
    }

    fn standing(&self, place: &QueueEntry, token: i64) -> QueueStatus {
        queue_status(&self.queue(&place.name), &place.key(), token)
    }

    /// Whether a write with this sequencer succeeds.
    fn writes(&mut self, s: &Sequencer) -> bool {
        let put = PutRequest { key: "data".into(), value: "x".into(), ..PutRequest::default() };
        self.txn(fenced(s, Op::Put(put))).succeeded
    }
}

pub(crate) fn queue_entry(session: i64, mode: Mode) -> QueueEntry {
    let claim = LockClaim::new(mode, &format!("s{session}"), 7);
    QueueEntry { name: b"jobs".to_vec(), session, guard: 0, claim, value: None }
}

pub(crate) fn sequencer(place: &QueueEntry, token: i64) -> Sequencer {
    let mode = place.claim.mode();
    let session = place.session;
    Sequencer { token, mode, session, name: place.name.clone() }
}

#[test]
fn lock_queue_is_fifo_with_increasing_tokens() {
    let mut cell = Cell::new();
    (1..=3).for_each(|id| cell.lease(id, 10));
    let entries: Vec<QueueEntry> = (1..=3).map(|id| queue_entry(id, Mode::Exclusive)).collect();
    let (first, a) = cell.enter(&entries[0]);
    let (second, b) = cell.enter(&entries[1]);
    let (third, c) = cell.enter(&entries[2]);
    assert_eq!(
        (first, second, third),
        (EnqueueResult::Acquired, EnqueueResult::Queued, EnqueueResult::Queued)
    );
    assert!(a < b && b < c);
    // Each waiter watches only its predecessor, which avoids a thundering herd.
    assert_eq!(cell.standing(&entries[1], b), QueueStatus::WaitsFor(entries[0].key()));
    assert_eq!(cell.standing(&entries[2], c), QueueStatus::WaitsFor(entries[1].key()));
    // One waiter leaves, and the last moves up.
    assert!(cell.txn(leave(&entries[1], b)).succeeded);
    assert_eq!(cell.standing(&entries[1], b), QueueStatus::Gone);
    assert_eq!(cell.standing(&entries[2], c), QueueStatus::WaitsFor(entries[0].key()));
    assert!(cell.txn(leave(&entries[0], a)).succeeded);
    assert_eq!(cell.standing(&entries[2], c), QueueStatus::Holds);
    assert_eq!(holders(&cell.queue(b"jobs")).count(), 1);
}

#[test]
fn session_has_one_queue_entry() {
    let mut cell = Cell::new();
    cell.lease(1, 10);
    let entry = queue_entry(1, Mode::Exclusive);
    let (_, token) = cell.enter(&entry);
    let (again, _) = cell.enter(&entry);
    assert!(matches!(again, EnqueueResult::AlreadyQueued(kv, _) if kv.create_revision == token));
}

#[test]
fn cancelled_call_keeps_entry_resumed_by_retry() {
    let mut cell = Cell::new();
    cell.lease(1, 10);
    let entry = queue_entry(1, Mode::Exclusive);
    let (_, token) = cell.enter(&entry);
    assert!(cell.txn(resume(&entry, token)).succeeded);
    let resumed = cell.revision();
    assert!(!cell.txn(withdraw(&entry, token, token)).succeeded);
    assert_eq!(cell.standing(&entry, token), QueueStatus::Holds);
    assert!(cell.txn(withdraw(&entry, token, resumed)).succeeded);
    assert!(!cell.txn(resume(&entry, token)).succeeded, "there is nothing to resume");
}

#[test]
fn exclusive_waiter_waits_for_all_shared_holders() {
    let mut cell = Cell::new();
    (1..=4).for_each(|id| cell.lease(id, 10));
    let modes = [Mode::Shared, Mode::Shared, Mode::Exclusive, Mode::Shared];
    let entries: Vec<QueueEntry> =
        (1..).zip(modes).map(|(id, mode)| queue_entry(id, mode)).collect();
    let tokens: Vec<i64> = entries.iter().map(|p| cell.enter(p).1).collect();
    let standings = |cell: &Cell| -> Vec<QueueStatus> {
        entries.iter().zip(&tokens).map(|(p, t)| cell.standing(p, *t)).collect()
    };
    let waits_for = |i: usize| QueueStatus::WaitsFor(entries[i].key());
    use QueueStatus::{Gone, Holds};
    // The last shared waiter does not overtake the exclusive waiter.
    assert_eq!(standings(&cell), [Holds, Holds, waits_for(1), waits_for(2)]);
    cell.txn(leave(&entries[1], tokens[1]));
    assert_eq!(standings(&cell), [Holds, Gone, waits_for(0), waits_for(2)]);
    cell.txn(leave(&entries[0], tokens[0]));
    assert_eq!(standings(&cell), [Gone, Gone, Holds, waits_for(2)]);
    cell.txn(leave(&entries[2], tokens[2]));
    assert_eq!(standings(&cell), [Gone, Gone, Gone, Holds]);
}

#[test]
fn write_by_expired_holder_is_refused() {
    let mut cell = Cell::new();
    (1..=2).for_each(|id| cell.lease(id, 10));
    let one = queue_entry(1, Mode::Exclusive);
    let two = queue_entry(2, Mode::Exclusive);
    let (_, a) = cell.enter(&one);
    let (_, b) = cell.enter(&two);
    let old = sequencer(&one, a);
    let new = sequencer(&two, b);
    assert!(cell.writes(&old));
    cell.pass(11, &[1]);
    assert_eq!(cell.standing(&two, b), QueueStatus::Holds);
    assert!(!cell.writes(&old) && cell.writes(&new));
    // Still refused when the session ID is reused and acquires the lock again.
    cell.txn(leave(&two, b));
    cell.lease(1, 10);
    cell.enter(&one);
    assert!(!cell.writes(&old) && !cell.writes(&new));
    // Also refused when another client overwrites the key with its own lease.
    cell.lease(3, 10);
    let stolen = PutRequest { key: one.key(), lease: 3, ..PutRequest::default() };
    let token = cell.queue(b"jobs")[0].kv.create_revision;
    cell.run(Command::Put(stolen));
    assert!(!cell.writes(&sequencer(&one, token)));
}

/// Session 1 has a lock-delay of 5 s: its guard is lease 100.
fn guarded_entry(cell: &mut Cell) -> QueueEntry {
    cell.lease(1, 10);
    cell.lease(100, 15);
    cell.lease(2, 60);
    QueueEntry { guard: 100, ..queue_entry(1, Mode::Exclusive) }
}

#[test]
fn lost_lock_stays_unavailable_for_lock_delay() {
    let mut cell = Cell::new();
    let one = guarded_entry(&mut cell);
    let two = queue_entry(2, Mode::Exclusive);
    let (_, a) = cell.enter(&one);
    let (_, b) = cell.enter(&two);
    cell.pass(11, &[1, 100]);
    let queue = cell.queue(b"jobs");
    assert_eq!(holders(&queue).count(), 0);
    assert_eq!(delaying_guards(&queue).map(|c| c.kv.lease).collect::<Vec<_>>(), [100]);
    assert_eq!(cell.standing(&two, b), QueueStatus::WaitsFor(queue_key(b"jobs", 100)));
    assert!(!cell.writes(&sequencer(&one, a)), "the guard holds nothing");
    cell.pass(5, &[100]);
    assert_eq!(cell.standing(&two, b), QueueStatus::Holds);
}

#[test]
fn released_lock_is_free_immediately() {
    let mut cell = Cell::new();
    let one = guarded_entry(&mut cell);
    let two = queue_entry(2, Mode::Exclusive);
    let (_, a) = cell.enter(&one);
    let (_, b) = cell.enter(&two);
    assert!(cell.txn(leave(&one, a)).succeeded);
    assert_eq!(cell.standing(&two, b), QueueStatus::Holds);
}

#[test]
fn guard_applies_only_after_its_session_ends() {
    let mut cell = Cell::new();
    let one = guarded_entry(&mut cell);
    let two = queue_entry(2, Mode::Exclusive);
    let (_, _) = cell.enter(&one);
    let (_, b) = cell.enter(&two);
    // An etcd client's unlock deletes only the key.
    let range = KeyRange { key: one.key(), end: Bytes::new() };
    cell.run(Command::Delete(DeleteRequest { range, prev_kv: false }));
    let mut queue = cell.queue(b"jobs");
    assert!(matches!(queue_status(&queue, &two.key(), b), QueueStatus::WaitsFor(_)));
    remove_idle_guards(&mut queue, |session| session == 1);
    assert_eq!(queue_status(&queue, &two.key(), b), QueueStatus::Holds);
}

#[test]
fn candidate_claim_is_stored_separately_from_value() {
    let mut cell = Cell::new();
    cell.lease(1, 10);
    let claim = LockClaim::new(Mode::Exclusive, "me", 7).attempt(3);
    let entry =
        QueueEntry { value: Some("hello".into()), claim, ..queue_entry(1, Mode::Exclusive) };
    let (_, token) = cell.enter(&entry);
    assert_eq!(cell.queue(b"jobs")[0].kv.value, "hello");
    let (again, _) = cell.enter(&entry);
    assert!(matches!(again, EnqueueResult::AlreadyQueued(_, claim) if claim.attempt == 3));
    assert!(cell.txn(leave(&entry, token)).succeeded);
    let request = RangeRequest { range: prefix_range(b"synod/"), ..RangeRequest::default() };
    let left = cell.state.reader().published().range(&request).unwrap().unwrap();
    assert_eq!(left.count, 0);
}

#[test]
fn expired_waiter_causes_no_lock_delay() {
    let mut cell = Cell::new();
    let one = guarded_entry(&mut cell);
    let two = queue_entry(2, Mode::Exclusive);
    cell.lease(3, 60);
    let third_entry = queue_entry(3, Mode::Exclusive);
    let (_, a) = cell.enter(&two);
    cell.enter(&one);
    let (_, c) = cell.enter(&third_entry);
    cell.pass(11, &[1]);
    assert_eq!(cell.standing(&third_entry, c), QueueStatus::WaitsFor(two.key()));
    cell.txn(leave(&two, a));
    assert_eq!(cell.standing(&third_entry, c), QueueStatus::Holds);
}

#[test]
fn lock_delay_applies_once_waiter_is_marked_holder() {
    let mut cell = Cell::new();
    let one = guarded_entry(&mut cell);
    let two = queue_entry(2, Mode::Exclusive);
    let (_, a) = cell.enter(&two);
    let (_, b) = cell.enter(&one);
    cell.txn(leave(&two, a));
    assert_eq!(cell.standing(&one, b), QueueStatus::Holds);
    assert!(cell.txn(mark_held(&one, b, 9)).succeeded);
    let (_, c) = cell.enter(&two);
    cell.pass(11, &[1]);
    assert!(matches!(cell.standing(&two, c), QueueStatus::WaitsFor(_)));
    assert!(!cell.txn(mark_held(&one, b, 10)).succeeded, "its session is over");
}

#[test]
fn nested_lock_names_are_independent() {
    let mut cell = Cell::new();
    (1..=2).for_each(|id| cell.lease(id, 10));
    let nested_entry = QueueEntry { name: b"jobs/x".to_vec(), ..queue_entry(1, Mode::Exclusive) };
    cell.enter(&nested_entry);
    let above = queue_entry(2, Mode::Exclusive);
    let (_, token) = cell.enter(&above);
    assert_eq!(cell.standing(&above, token), QueueStatus::Holds);
}

#[test]
fn foreign_client_key_is_an_exclusive_claim() {
    for value in [&b""[..], b"host-7", b"{\"a\":1}", b"{\"synod-lock\":9,\"shared\":true}"] {
        assert_eq!(LockClaim::decode(value).mode(), Mode::Exclusive, "{value:?}");
    }
    let shared = LockClaim::new(Mode::Shared, "me", 1).with_held_ms(2);
    assert_eq!(LockClaim::decode(&shared.encode()), shared);
    let text = String::from_utf8(shared.encode().to_vec()).unwrap();
    assert_eq!(text, r#"{"synod-lock":1,"shared":true,"owner":"me","asked_ms":1,"held_ms":2}"#);
}

#[test]
fn session_in_jeopardy_recovers_or_expires() {
    use SessionState::{Expired, Jeopardy, Safe};
    let mut clock = SessionClock::new(0, 10_000, 45_000);
    assert_eq!((clock.renew_at_ms(), clock.deadline_ms()), (6_000, 9_900));
    assert_eq!(clock.tick(9_899), None);
    assert_eq!(clock.tick(9_900), Some(Jeopardy));
    // A late response proves only that the session was alive when the request was sent.
    assert_eq!(clock.on_renewed(3_000, 12_900), None);
    assert_eq!((clock.state(), clock.deadline_ms()), (Jeopardy, 12_900));
    assert_eq!(clock.on_renewed(13_000, 13_100), Some(Safe));
    assert_eq!(clock.tick(22_900), Some(Jeopardy));
    assert_eq!(clock.tick(67_899), None);
    assert_eq!(clock.tick(67_900), Some(Expired));
    assert_eq!(clock.on_renewed(68_000, 68_001), None, "an expired session stays expired");
    let mut clock = SessionClock::new(0, 10_000, 45_000);
    assert_eq!(clock.on_not_found(), Some(Expired));
    assert_eq!(clock.next_tick_ms(), None);
    // An unlimited grace period does not overflow.
    let mut clock = SessionClock::new(5, 10_000, u64::MAX);
    assert_eq!((clock.tick(10_000), clock.grace_ends_ms()), (Some(Jeopardy), u64::MAX));
}

#[test]
fn health_changes_only_after_consecutive_results() {
    let mut health = HealthTracker::new(2, 3);
    let mut report_check = |passed| health.record_check(passed);
    assert_eq!(
        [report_check(true), report_check(true), report_check(true)],
        [None, Some(true), None]
    );
    // Two failures and then a pass change nothing.
    assert_eq!([report_check(false), report_check(false), report_check(true)], [None, None, None]);
    assert_eq!(
        [report_check(false), report_check(false), report_check(false)],
        [None, None, Some(false)]
    );
    assert_eq!(
        [report_check(true), report_check(false), report_check(true), report_check(true)],
        [None, None, None, Some(true)]
    );
    // One failure is not enough in the initial state either.
    let mut health = HealthTracker::new(1, 2);
    assert_eq!((health.record_check(false), health.healthy()), (None, None));
    assert_eq!(health.record_check(false), Some(false));
}

#[test]
fn health_is_doubtful_until_failure_is_definite() {
    let mut health = HealthTracker::new(1, 3);
    assert!(health.record_check(false).is_none() && !health.is_in_doubt(), "nothing to lose yet");
    assert!(health.record_check(true).is_some() && !health.is_in_doubt());
    assert!(health.record_check(false).is_none() && health.is_in_doubt());
    assert!(health.record_check(true).is_none() && !health.is_in_doubt());
    // A definite failure takes effect immediately and is reported once.
    assert!(health.mark_unhealthy() && !health.mark_unhealthy() && !health.is_in_doubt());
    assert_eq!((health.healthy(), health.record_check(false)), (Some(false), None));
    assert_eq!(health.record_check(true), Some(true));
}

#[test]
fn instance_serves_when_healthy_and_elected() {
    let mut role = InstanceRole::new(ServiceMode::ActivePassive);
    assert_eq!(role.action(0), InstanceAction::Idle);
    role.set_healthy(true);
    assert_eq!(role.action(0), InstanceAction::Contend);
    role.set_holds_lock(true);
    assert_eq!(role.action(0), InstanceAction::Serve);
    role.yield_until(500);
    assert_eq!((role.action(499), role.action(500)), (InstanceAction::Idle, InstanceAction::Serve));
    role.set_holds_lock(false);
    assert_eq!(role.action(500), InstanceAction::Contend);
    role.yield_until(900);
    assert_eq!(role.action(600), InstanceAction::Idle);
    role.stop_yielding();
    assert_eq!(role.action(600), InstanceAction::Contend, "another has followed");
    role.set_healthy(false);
    assert_eq!(role.action(500), InstanceAction::Idle);
    let mut role = InstanceRole::new(ServiceMode::ActiveActive);
    role.set_healthy(true);
    assert_eq!(role.action(0), InstanceAction::Serve);
    // A failed activation is retried after a delay.
    role.yield_until(500);
    assert_eq!((role.action(499), role.action(500)), (InstanceAction::Idle, InstanceAction::Serve));
}

#[test]
fn invalid_sequencer_is_rejected_with_reason() {
    for (text, reason) in [
        ("", "the token"),
        ("7", "fewer than four"),
        ("7:exclusive:1f", "fewer than four"),
        ("0:exclusive:1f:a", "the token"),
        ("-4:exclusive:1f:a", "the token"),
        ("7:both:1f:a", "the mode"),
        ("7:shared:xyz:a", "the session"),
        ("7:shared:1f:", "the name is empty"),
        ("7:shared:1f:%4", "two hexadecimal digits"),
    ] {
        let e = text.parse::<Sequencer>().expect_err(text).to_string();
        assert!(e.contains(reason), "{text:?}: {e}");
    }
}

proptest! {
    #[test]
    fn sequencers_survive_their_text(
        token in 1..i64::MAX,
        session in 1..i64::MAX,
        shared: bool,
        name in proptest::collection::vec(any::<u8>(), 1..40),
    ) {
        let mode = if shared { Mode::Shared } else { Mode::Exclusive };
        let s = Sequencer { token, mode, session, name };
        let text = s.to_string();
        prop_assert!(text.bytes().all(|b| b.is_ascii_graphic()), "{text}");
        prop_assert_eq!(text.parse::<Sequencer>(), Ok(s));
    }

    #[test]
    fn any_text_is_read_or_refused(text in ".*") {
        let _ = text.parse::<Sequencer>();
        let _ = LockClaim::decode(text.as_bytes());
        let _ = SessionRecord::decode(text.as_bytes());
    }
}

/// Even if an attempt times out, the client has time for a second one before the deadline.
#[test]
fn several_renewals_fit_before_the_deadline() {
    for ttl_ms in [1_000, 3_000, 6_000, 12_000, 60_000] {
        let clock = SessionClock::new(0, ttl_ms, 0);
        let tries = (clock.deadline_ms() - clock.renew_at_ms()) / clock.attempt_timeout_ms();
        assert!(tries >= 2, "{ttl_ms}: {tries}");
    }
}

#[test]
fn queue_scan_skips_keys_of_nested_locks() {
    let next = |key: &[u8]| next_scan_key(b"big", key).to_vec();
    assert_eq!(next(b"big/1f"), b"big/1f\0");
    assert_eq!(next(b"big/other/1f"), b"big/other0");
    assert_eq!(next(b"big/other/deep/1f"), b"big/other0");
    assert!(is_contender(b"big", b"big/1f") && !is_contender(b"big", b"big/other/1f"));
    // No queue key is skipped, whatever byte follows the nested name.
    assert!(b"big/other/\xff"[..] < b"big/other0"[..]);
}

#[test]
fn ranges_are_classified_as_internal_or_client_keys() {
    let range = |key: &str, end: &str| KeyRange {
        key: Bytes::copy_from_slice(key.as_bytes()),
        end: Bytes::copy_from_slice(end.as_bytes()),
    };
    let services = ["synod/service/web/a", "synod/handover/web", "synod/silence/", "synod/report/"];
    let locks = ["synod/office/web/1f", "synod/session/", "synod/claim/1/x", "synod/candidate/x/1"];
    for reserved in locks.iter().chain(&services) {
        assert_eq!(reserved_overlap(&range(reserved, "")), ReservedOverlap::Inside, "{reserved}");
        assert_eq!(reserved_overlap(&range(reserved, "\0")), ReservedOverlap::Inside, "{reserved}");
    }
    let jobs = |key, end: &str| is_job_range(&range(key, end));
    assert!(jobs("synod/job/a", "") && jobs("synod/job/", "synod/job0"));
    assert!(
        !jobs("synod/job", "") && !jobs("synod/job/a", "\0") && !jobs("synod/job/a", "synod/k")
    );
    for theirs in ["synod/office", "jobs/1f", "synod/file/x", "synod/other"] {
        assert_eq!(reserved_overlap(&range(theirs, "")), ReservedOverlap::Disjoint, "{theirs}");
    }
    for (key, end) in [("a", "synod/office/x"), ("synod/", "synod0"), ("\0", "\0"), ("a", "\0")] {
        assert_eq!(
            reserved_overlap(&range(key, end)),
            ReservedOverlap::Partial,
            "{key:?} to {end:?}"
        );
    }
    for (key, end) in [("a", "synod"), ("synod0", "\0"), ("synod/other/", "synod/other0")] {
        assert_eq!(
            reserved_overlap(&range(key, end)),
            ReservedOverlap::Disjoint,
            "{key:?} to {end:?}"
        );
    }
}

/// Each instance saw the service before the others registered.
#[test]
fn many_instances_register_at_once() {
    let mut cell = Cell::new();
    let record = |mode| InstanceRecord { mode, ..InstanceRecord::default() };
    let passive = record(ServiceMode::ActivePassive);
    (1..=5).for_each(|id| cell.lease(id, 60));
    let mut try_register =
        |name: &str, session, record: &InstanceRecord, present: &[KeyValue], seen| {
            let txn = register(("web", name), session, record, present, seen)
                .expect("the registration is accepted");
            cell.txn(txn).succeeded
        };
    assert!(try_register("a", 1, &passive, &[], 1));
    let a = KeyValue {
        key: instance_key("web", "a").into(),
        value: passive.encode(),
        create_revision: 2,
        mod_revision: 2,
        version: 1,
        lease: 1,
    };
    let present = [a];
    assert!(
        try_register("b", 2, &passive, &present, 2) && try_register("c", 3, &passive, &present, 2)
    );
    assert!(!try_register("b", 4, &passive, &present, 2), "another has the name");
    assert!(!try_register("d", 3, &passive, &present, 2), "the session is another instance");
    // The representative instance has changed, so its mode may have too.
    assert!(try_register("a", 1, &passive, &present, 2));
    assert!(!try_register("e", 5, &passive, &present, 2));
}
