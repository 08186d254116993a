//! Leader election by priority and health.
//!
//! A candidate is a session with a record under [`CANDIDATES`]. Leadership is a lock, so the leader
//! has a fencing token, and the election interoperates with etcd clients. The lock's queue is FIFO,
//! so candidates do not wait in it: the best one enters when it is empty. The same transaction
//! ([`take_leadership`]) checks that no better candidate has appeared.

use crate::lock::queue::{Contender, is_free, queue_key};
use crate::lock::txns::{EnqueueResult, QueueEntry, enqueue, parse_enqueue_result};
use crate::prefix_range;
use crate::txn::{change_if, compare_eq};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use synod_base::{hex, is_planted};
use synod_kv_state::{
    Compare, CompareResult, CompareTarget, KeyValue, Op, OpResult, TxnRequest, TxnResult,
};

/// The key prefix of candidate records.
pub const CANDIDATES: &str = "synod/candidate/";

/// Returns the key prefix of one election's candidates. The name is hex-encoded so that the
/// prefixes of different elections never nest.
pub fn candidates_prefix(name: &[u8]) -> Bytes {
    format!("{CANDIDATES}{}/", hex(name)).into()
}

/// Returns the key of a session's candidacy.
pub fn candidate_key(name: &[u8], session: i64) -> Bytes {
    [&candidates_prefix(name)[..], format!("{session:x}").as_bytes()].concat().into()
}

/// A candidate's self-reported attributes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CandidateRecord {
    /// A human-readable name.
    #[serde(default)]
    pub owner: String,
    /// The priority. The highest wins.
    pub priority: i64,
    /// Whether the candidate is healthy. Only healthy candidates are elected.
    pub healthy: bool,
    /// Whether the candidate preempts a current leader with a lower priority.
    #[serde(default)]
    pub preempts: bool,
    /// The time of the last change, in Unix milliseconds.
    pub since_ms: u64,
}

impl CandidateRecord {
    /// Encodes the record as JSON.
    pub fn encode(&self) -> Bytes {
        // Serializing plain fields cannot fail.
        serde_json::to_vec(self).unwrap_or_default().into()
    }

    /// Decodes a record, or returns `None` if the value is invalid.
    pub fn decode(value: &[u8]) -> Option<CandidateRecord> {
        synod_facts::if_readable(value)
    }
}

/// A candidate in an election.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Candidate {
    pub session: i64,
    /// The revision at which the candidacy began.
    pub since: i64,
    /// The candidate's attributes.
    pub record: CandidateRecord,
}

/// Parses the pairs under [`candidates_prefix`] and sorts them best first: by health, then priority, then
/// seniority.
pub fn read_candidates(name: &[u8], kvs: Vec<KeyValue>) -> Vec<Candidate> {
    let candidate = |kv: KeyValue| {
        // Ignore foreign keys: a real candidacy is attached to its session.
        let is_candidacy = kv.lease != 0 && kv.key == candidate_key(name, kv.lease);
        let record = CandidateRecord::decode(&kv.value).filter(|_| is_candidacy)?;
        Some(Candidate { session: kv.lease, since: kv.create_revision, record })
    };
    let mut candidates: Vec<Candidate> = kvs.into_iter().filter_map(candidate).collect();
    let ignore_priority = is_planted("election: priorities do not count");
    let ignore_health = is_planted("election: a candidate's health does not count");
    candidates.sort_by_key(|c| {
        let priority = if ignore_priority { 0 } else { c.record.priority };
        (!c.record.healthy && !ignore_health, Reverse(priority), c.since, c.session)
    });
    candidates
}

/// Returns the best candidate, if it is healthy.
pub fn best_candidate(candidates: &[Candidate]) -> Option<&Candidate> {
    let ignore_health = is_planted("election: a candidate's health does not count");
    candidates.first().filter(|c| c.record.healthy || ignore_health)
}

/// A candidate's next action.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CampaignAction {
    /// Take leadership. The value is the revision at which the candidacy began.
    TakeLeadership(i64),
    /// Wait, because there is a leader or a better candidate.
    Wait,
    /// The session is not, or is no longer, a candidate.
    NotCandidate,
}

/// Chooses a session's action from the leader lock's queue and the candidates.
pub fn campaign_action(
    name: &[u8],
    queue: &[Contender],
    candidates: &[Candidate],
    session: i64,
) -> CampaignAction {
    let Some(me) = candidates.iter().find(|c| c.session == session) else {
        return CampaignAction::NotCandidate;
    };
    let key = queue_key(name, session);
    // The session is already queued, by an earlier call whose result was lost.
    if queue.iter().any(|c| c.kv.key == key && c.kv.lease == session) {
        return CampaignAction::TakeLeadership(me.since);
    }
    match best_candidate(candidates) {
        Some(first) if first.session == session && is_free(queue) => {
            CampaignAction::TakeLeadership(me.since)
        }
        _ => CampaignAction::Wait,
    }
}

/// Returns the candidate that `leader` must yield to: the best one, if it preempts and has a higher
/// priority.
pub fn preempting_candidate(candidates: &[Candidate], leader: i64) -> Option<&Candidate> {
    let leader_priority =
        candidates.iter().find(|c| c.session == leader).map(|c| c.record.priority);
    let has_higher_priority =
        |c: &&Candidate| leader_priority.is_none_or(|p| c.record.priority > p);
    best_candidate(candidates)
        .filter(|c| c.session != leader && c.record.preempts)
        .filter(has_higher_priority)
}

/// Builds a transaction that enters the leader lock's queue, provided no candidacy was written
/// after `read_revision`, at which this candidate was the best. `create_revision` is the
/// candidacy's create revision.
pub fn take_leadership(entry: &QueueEntry, create_revision: i64, read_revision: i64) -> TxnRequest {
    let unchanged = Compare {
        range: prefix_range(&candidates_prefix(&entry.name)),
        target: CompareTarget::Mod(read_revision + 1),
        result: CompareResult::Less,
    };
    let still_candidate = compare_eq(
        candidate_key(&entry.name, entry.session),
        CompareTarget::Create(create_revision),
    );
    let compare = if is_planted("election: the candidates may have changed since") {
        vec![still_candidate]
    } else {
        vec![unchanged, still_candidate]
    };
    change_if(compare, vec![Op::Txn(enqueue(entry))])
}

/// Parses the result of [`take_leadership`]. Returns `None` if the candidates have changed.
pub fn parse_leadership_result(result: TxnResult) -> Option<EnqueueResult> {
    let response = result.responses.into_iter().next().filter(|_| result.succeeded)?;
    match response {
        OpResult::Txn(inner) => parse_enqueue_result(inner),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{LockClaim, Mode};

    fn kv(key: Bytes, value: Bytes, lease: i64, created: i64) -> KeyValue {
        KeyValue { key, value, lease, create_revision: created, mod_revision: created, version: 1 }
    }

    /// (session, priority, healthy, since)
    fn candidates(specs: &[(i64, i64, bool, i64)]) -> Vec<Candidate> {
        let make_kv = |&(session, priority, healthy, since): &(i64, i64, bool, i64)| {
            let record = CandidateRecord { priority, healthy, ..CandidateRecord::default() };
            kv(candidate_key(b"boss", session), record.encode(), session, since)
        };
        read_candidates(b"boss", specs.iter().map(make_kv).collect())
    }

    #[test]
    fn candidates_rank_by_health_then_priority_then_age() {
        let standing =
            candidates(&[(1, 1, true, 10), (2, 5, true, 12), (3, 5, true, 11), (4, 9, false, 9)]);
        let order: Vec<i64> = standing.iter().map(|c| c.session).collect();
        assert_eq!(order, [3, 2, 1, 4]);
        assert_eq!(campaign_action(b"boss", &[], &standing, 3), CampaignAction::TakeLeadership(11));
        for other in [1, 2, 4] {
            assert_eq!(campaign_action(b"boss", &[], &standing, other), CampaignAction::Wait);
        }
        assert_eq!(campaign_action(b"boss", &[], &standing, 5), CampaignAction::NotCandidate);
        assert_eq!(best_candidate(&candidates(&[(4, 9, false, 9)])), None);
    }

    #[test]
    fn any_queue_entry_except_idle_guard_blocks_candidates() {
        let standing = candidates(&[(1, 0, true, 10)]);
        let claim = LockClaim::new(Mode::Exclusive, "", 1).with_held_ms(2);
        let guard = claim.guarding(7);
        let holder = Contender { kv: kv("boss/9".into(), Bytes::new(), 9, 5), claim };
        assert_eq!(
            campaign_action(b"boss", std::slice::from_ref(&holder), &standing, 1),
            CampaignAction::Wait
        );
        // The guard of a lost holder, then the guard of a session that only waited.
        let lost = Contender { kv: kv("boss/a".into(), Bytes::new(), 10, 6), claim: guard };
        assert_eq!(
            campaign_action(b"boss", std::slice::from_ref(&lost), &standing, 1),
            CampaignAction::Wait
        );
        let waited = Contender { claim: lost.claim.with_held_ms(0), ..lost };
        assert_eq!(
            campaign_action(b"boss", &[waited], &standing, 1),
            CampaignAction::TakeLeadership(10)
        );
        // The candidate's own entry, for which it missed the response.
        let own_entry = Contender { kv: kv("boss/1".into(), Bytes::new(), 1, 8), ..holder };
        assert_eq!(
            campaign_action(b"boss", &[own_entry], &standing, 1),
            CampaignAction::TakeLeadership(10)
        );
    }

    #[test]
    fn leader_yields_to_preempting_higher_priority_candidate() {
        let mut standing = candidates(&[(1, 1, true, 10), (2, 5, true, 11)]);
        assert_eq!(preempting_candidate(&standing, 1), None);
        standing[0].record.preempts = true;
        assert_eq!(preempting_candidate(&standing, 1).map(|c| c.session), Some(2));
        assert_eq!(preempting_candidate(&standing, 2), None);
        standing[0].record.priority = 1;
        assert_eq!(preempting_candidate(&standing, 1), None, "not to its equal");
    }

    #[test]
    fn record_not_bound_to_its_session_is_ignored() {
        let record = CandidateRecord { healthy: true, ..CandidateRecord::default() };
        let foreign_kv = kv(candidate_key(b"boss", 1), record.encode(), 0, 3);
        let other = kv(candidate_key(b"boss", 1), record.encode(), 2, 3);
        assert!(read_candidates(b"boss", vec![foreign_kv, other]).is_empty());
        let own_key = candidate_key(b"a/b", 1);
        assert!(!own_key.starts_with(&candidates_prefix(b"a")), "{own_key:?}");
    }
}
