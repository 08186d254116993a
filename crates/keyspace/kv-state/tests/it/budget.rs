//! Bounds on what one request reads.

use crate::common::*;
use synod_kv_state::*;

const VALUE_BYTES: usize = 10_000;

fn put(key: &'static str) -> PutRequest {
    PutRequest { key: key.into(), value: vec![0; VALUE_BYTES].into(), ..PutRequest::default() }
}

fn range(key: &'static str, end: &'static str) -> RangeRequest {
    RangeRequest { range: KeyRange { key: key.into(), end: end.into() }, ..Default::default() }
}

fn txn(success: Vec<Op>) -> TxnRequest {
    TxnRequest { success, ..TxnRequest::default() }
}

fn repeated_range(request: RangeRequest, count: usize) -> TxnRequest {
    txn(vec![Op::Range(request); count])
}

#[test]
fn common_transactions_need_no_estimate() {
    let list = repeated_range(range("a", "z"), 1);
    assert!(!TxnRequest { failure: list.success.clone(), ..list }.needs_read_budget());
    assert!(!repeated_range(range("a", ""), 32).needs_read_budget());
    assert!(repeated_range(range("a", ""), 33).needs_read_budget());
    assert!(txn(vec![Op::Txn(repeated_range(range("a", "z"), 1)); 2]).needs_read_budget());
}

#[test]
fn repeated_reads_are_charged_each_time() {
    let mut state = state();
    for key in ["a", "b", "c"] {
        run(&mut state, &Command::Put(put(key))).unwrap();
    }
    state.commit().unwrap();
    let published = state.reader().published();
    let fits_budget = |txn: TxnRequest| published.reads_within(&txn, 10 * VALUE_BYTES).unwrap();
    assert!(fits_budget(repeated_range(range("a", ""), 9)));
    assert!(!fits_budget(repeated_range(range("a", ""), 10)));
    assert!(fits_budget(repeated_range(range("a", "z"), 3)));
    assert!(!fits_budget(repeated_range(range("a", "z"), 4)));
    assert!(fits_budget(repeated_range(range("z", "a"), 100)));

    let first = RangeRequest { limit: 1, ..range("a", "z") };
    assert!(fits_budget(repeated_range(first.clone(), 4)));
    let sorted = RangeRequest { target: SortTarget::Value, ..first };
    assert!(!fits_budget(repeated_range(sorted, 4)), "sorting examines every pair");

    let read_back = Op::Txn(repeated_range(range("new", ""), 10));
    assert!(fits_budget(txn(vec![read_back.clone()])));
    assert!(!fits_budget(txn(vec![Op::Put(put("new")), read_back])));
}

#[test]
fn previous_values_count_toward_history_page_size() {
    let mut state = state();
    for key in ["a", "b", "c"] {
        run(&mut state, &Command::Put(put(key))).unwrap();
    }
    for key in ["a", "b", "c"] {
        let delete = DeleteRequest { range: range(key, "").range, prev_kv: false };
        run(&mut state, &Command::Delete(delete)).unwrap();
    }
    state.commit().unwrap();
    let published = state.reader().published();
    let last = published.revision();
    let keys = range("a", "z").range;
    let revisions = |prev: bool| {
        let history = published.history(last - 2, last, &keys, VALUE_BYTES, prev);
        history.unwrap().expect("not compacted").revisions.len()
    };
    assert_eq!([revisions(false), revisions(true)], [3, 1]);
}

#[test]
fn a_range_stops_when_its_pairs_do_not_fit() {
    let mut state = state();
    for key in ["a", "b", "c"] {
        run(&mut state, &Command::Put(put(key))).unwrap();
    }
    state.commit().unwrap();
    let published = state.reader().published();
    let read = |request: &RangeRequest, max: usize| {
        let found = published.range_within(request, &mut |bytes| bytes <= max).unwrap();
        found.map(|found| found.unwrap().kvs.len())
    };
    for target in [SortTarget::Key, SortTarget::Mod] {
        let range_request = RangeRequest { target, ..range("a", "z") };
        assert_eq!(read(&range_request, 4 * VALUE_BYTES), Some(3));
        assert_eq!(read(&range_request, 3 * VALUE_BYTES), None);
        assert_eq!(read(&RangeRequest { keys_only: true, ..range_request }, VALUE_BYTES), Some(3));
    }
    assert_eq!(read(&RangeRequest { limit: 2, ..range("a", "z") }, 3 * VALUE_BYTES), Some(2));

    let delete = |prev_kv| Op::Delete(DeleteRequest { range: range("a", "z").range, prev_kv });
    let first = Op::Range(RangeRequest { limit: 1, ..range("a", "z") });
    let spans = txn(vec![delete(false), first, Op::Txn(txn(vec![delete(true)]))]).returned_spans();
    assert_eq!(published.bytes_of(&spans, usize::MAX).unwrap() / VALUE_BYTES, 3);
}
