//! Leader election with priorities. The best healthy candidate enters the leader lock's queue when
//! that lock is free.

use crate::delegation::ResponseReceiver;
use crate::lock::{
    AcquiredLock, acquire_permissions, check_name, check_owner, check_session, read_claims,
    read_permissions, release_entry,
};
use crate::lock_queue::QueueTicket;
use crate::queue_reads::read;
use crate::{Error, ErrorCode, Keyspace, ResponseMeta, Result, session, unix_ms};
use bytes::Bytes;
use std::sync::Arc;
use synod_kv_coordination::{
    AcquireKind, AcquireStep, Candidate, CandidateRecord, Contender, LockClaim, Mode, QueueEntry,
    Sequencer, candidate_key, candidates_prefix, holders, prefix_range, queue_key, queue_prefix,
    read_candidates, resign as leave_office,
};
use synod_kv_state::{Command, DeleteRequest, KeyRange, Op, PutRequest, RangeRequest};
use tokio::sync::mpsc::Sender;

/// Maximum candidates per election.
const CANDIDATES_MAX: i64 = 10_000;

/// An election's queue and candidates, as this member sees them.
pub(crate) struct ElectionSnapshot {
    pub queue: Arc<Vec<Contender>>,
    pub candidates: Vec<Candidate>,
    pub revision: i64,
}

/// Reads an election, queue first. Newer candidacies are harmless, because taking leadership is
/// conditional on the older revision.
pub(crate) async fn read_election(cell: &Keyspace, name: &[u8]) -> Result<ElectionSnapshot> {
    let (queue, revision) = read(cell, name).await?;
    let range = prefix_range(&candidates_prefix(name));
    let request = RangeRequest { range, limit: CANDIDATES_MAX, ..RangeRequest::default() };
    let (found, _) = cell.read(request).await?;
    Ok(ElectionSnapshot { queue, candidates: read_candidates(name, found.kvs), revision })
}

/// A session's candidacy.
#[derive(Clone, Debug, Default)]
pub struct CandidacyRequest {
    /// The election's name.
    pub name: Bytes,
    /// The candidate's session.
    pub session: i64,
    /// The priority. The highest wins.
    pub priority: i64,
    /// Whether the candidate is healthy. Only healthy candidates are elected.
    pub healthy: bool,
    /// Whether to preempt a leader with a lower priority.
    pub preempts: bool,
    /// A human-readable name. Defaults to the session's name.
    pub owner: String,
}

/// Registers or updates a candidacy.
pub async fn register_candidate(cell: &Keyspace, r: CandidacyRequest) -> Result<ResponseMeta> {
    let needs = acquire_permissions(&r.name);
    let session = r.session;
    cell.delegate(needs, session, register_candidate_inner(cell, r)).await
}

async fn register_candidate_inner(cell: &Keyspace, r: CandidacyRequest) -> Result<ResponseMeta> {
    check_name(cell, &r.name)?;
    check_session(r.session)?;
    check_owner(&r.owner)?;
    let session = session::lookup(cell, r.session).await?.unwrap_or_default();
    let record = CandidateRecord {
        owner: if r.owner.is_empty() { session.name } else { r.owner },
        priority: r.priority,
        healthy: r.healthy,
        preempts: r.preempts,
        since_ms: unix_ms(),
    };
    let key = candidate_key(&r.name, r.session);
    let value = record.encode();
    let put = PutRequest { key, value, lease: r.session, ..PutRequest::default() };
    let done = cell.commit(&Command::Put(put)).await;
    Ok(done.map_err(|e| e.or_no_session(r.session))?.1)
}

/// A candidate's request for leadership.
#[derive(Clone, Debug, Default)]
pub struct CampaignRequest {
    /// The election's name.
    pub name: Bytes,
    /// The candidate's session.
    pub session: i64,
    /// The value to store in the leader's key.
    pub value: Bytes,
    /// The client's number for this acquisition, which lets a retry resume it, or 0.
    pub attempt: u64,
}

/// Waits until this candidate is the leader.
pub async fn campaign(cell: &Keyspace, r: CampaignRequest) -> Result<AcquiredLock> {
    let needs = acquire_permissions(&r.name);
    let session = r.session;
    cell.delegate(needs, session, campaign_inner(cell, r)).await
}

async fn campaign_inner(cell: &Keyspace, r: CampaignRequest) -> Result<AcquiredLock> {
    check_name(cell, &r.name)?;
    check_session(r.session)?;
    let record = session::lookup(cell, r.session).await?.unwrap_or_default();
    let claim = LockClaim::new(Mode::Exclusive, &record.name, unix_ms()).attempt(r.attempt);
    let name = r.name.to_vec();
    let session = r.session;
    let guard = record.guard();
    let entry = QueueEntry { name, session, guard, claim, value: Some(r.value) };
    let mut ticket = QueueTicket::enter(cell, entry, AcquireKind::Election).await?;
    while ticket.acquisition.step != AcquireStep::Held {
        if let Err(e) = ticket.wait_turn(true).await {
            if ticket.acquisition.step == AcquireStep::NotCandidate {
                session::lookup(cell, session).await?;
            }
            return Err(e);
        }
        ticket = ticket.run().await.map_err(|e| e.or_no_session(session))?;
    }
    Ok(AcquiredLock::from_ticket(cell, ticket))
}

/// Waits until the queue or the candidates may have changed after `revision`.
pub(crate) async fn wait_for_change(cell: &Keyspace, name: &[u8], revision: i64) -> Result<()> {
    tokio::select! {
        result = cell.wait_for_change_or_sync(prefix_range(&queue_prefix(name)), revision + 1, false) => result,
        result = cell.wait_for_change_or_sync(prefix_range(&candidates_prefix(name)), revision + 1, false) => result,
    }
}

/// Updates the leader's value.
pub async fn proclaim(cell: &Keyspace, s: &Sequencer, value: Bytes) -> Result<ResponseMeta> {
    check_name(cell, &s.name)?;
    cell.delegate(acquire_permissions(&s.name), s.session, proclaim_inner(cell, s, value)).await
}

async fn proclaim_inner(cell: &Keyspace, s: &Sequencer, value: Bytes) -> Result<ResponseMeta> {
    if s.mode != Mode::Exclusive {
        return Err(Error::StaleSequencer(s.clone()));
    }
    let key = queue_key(&s.name, s.session);
    let lease = s.session;
    let put = PutRequest { key, value, lease, ..PutRequest::default() };
    match cell.run_fenced(s, Op::Put(put)).await {
        Ok((_, meta)) => Ok(meta),
        Err(e) if e.kind() == ErrorCode::NotFound => Err(Error::StaleSequencer(s.clone())),
        Err(e) => Err(e),
    }
}

/// Releases leadership and ends the candidacy.
pub async fn resign(cell: &Keyspace, s: &Sequencer) -> Result<ResponseMeta> {
    check_name(cell, &s.name)?;
    cell.delegate(acquire_permissions(&s.name), s.session, release_entry(cell, s, leave_office))
        .await
}

/// Ends a candidacy.
pub async fn withdraw(cell: &Keyspace, name: &[u8], session: i64) -> Result<ResponseMeta> {
    cell.delegate(acquire_permissions(name), session, withdraw_inner(cell, name, session)).await
}

async fn withdraw_inner(cell: &Keyspace, name: &[u8], session: i64) -> Result<ResponseMeta> {
    check_name(cell, name)?;
    check_session(session)?;
    let range = KeyRange { key: candidate_key(name, session), end: Bytes::new() };
    let delete = Command::Delete(DeleteRequest { range, prev_kv: false });
    Ok(cell.commit(&delete).await?.1)
}

/// The leader of an election.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Leader {
    pub session: i64,
    /// The fencing token.
    pub token: i64,
    /// The proclaimed value.
    pub value: Bytes,
    /// A human-readable name.
    pub owner: String,
    /// The start of leadership, in Unix milliseconds.
    pub since_ms: u64,
}

/// An election's state, as reported to observers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ElectionState {
    /// The current leader, if any.
    pub leader: Option<Leader>,
    /// The candidates, the best first.
    pub candidates: Vec<Candidate>,
}

/// Streams the leader and the candidates, initially and after each change.
pub fn observe(
    cell: &Keyspace,
    name: Bytes,
) -> Result<ResponseReceiver<(ElectionState, ResponseMeta)>> {
    check_name(cell, &name)?;
    let permissions = read_permissions(&name);
    Ok(cell.delegate_stream(permissions, 0, |cell, tx| async move {
        stream_changes(&cell, &name, &tx).await
    }))
}

async fn stream_changes(
    cell: &Keyspace,
    name: &[u8],
    tx: &Sender<Result<(ElectionState, ResponseMeta)>>,
) -> Result<()> {
    cell.barrier().await?;
    let mut last_sent = None;
    loop {
        let mut election = read_election(cell, name).await?;
        read_claims(cell, name, &mut Arc::make_mut(&mut election.queue)[..]).await?;
        let leader = holders(&election.queue).next().map(|c| Leader {
            session: c.kv.lease,
            token: c.kv.create_revision,
            value: c.kv.value.clone(),
            owner: c.claim.owner.clone(),
            since_ms: c.claim.held_ms,
        });
        let state = ElectionState { leader, candidates: election.candidates };
        if last_sent.as_ref() != Some(&state) {
            let meta = cell.response_meta(election.revision, cell.handle().term());
            if tx.send(Ok((state.clone(), meta))).await.is_err() {
                return Ok(());
            }
            last_sent = Some(state);
        }
        tokio::select! {
            result = wait_for_change(cell, name, election.revision) => result?,
            () = tx.closed() => return Ok(()),
        }
    }
}
