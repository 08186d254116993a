//! Leader election with priorities. The best healthy candidate enters the leader lock's queue when
//! that lock is free.

use crate::delegation::Answers;
use crate::lock::{
    Acquired, check_name, check_owner, check_session, give_back, read_claims, to_see, to_take,
};
use crate::queue::Taken;
use crate::readings::read;
use crate::{Error, Keyspace, Kind, Result, Stamp, session, unix_ms};
use bytes::Bytes;
use std::sync::Arc;
use synod_coord::{
    Candidate, CandidateRecord, Claim, Contender, Mode, Place, Sequencer, Step, Way, candidate_key,
    candidates, contenders, holders, key_of, prefix_range, read_candidates, resign as leave_office,
};
use synod_mvcc::{Command, DeleteRequest, KeyRange, Op, PutRequest, RangeRequest};
use tokio::sync::mpsc::Sender;

/// Maximum candidates per election.
const CANDIDATES_MAX: i64 = 10_000;

/// An election's queue and candidates, as this member sees them.
pub(crate) struct Office {
    pub queue: Arc<Vec<Contender>>,
    pub candidates: Vec<Candidate>,
    pub revision: i64,
}

/// Reads an election, queue first. Newer candidacies are harmless, because taking leadership is
/// conditional on the older revision.
pub(crate) async fn office(cell: &Keyspace, name: &[u8]) -> Result<Office> {
    let (queue, revision) = read(cell, name).await?;
    let range = prefix_range(&candidates(name));
    let all = RangeRequest { range, limit: CANDIDATES_MAX, ..RangeRequest::default() };
    let (found, _) = cell.read(all).await?;
    Ok(Office { queue, candidates: read_candidates(name, found.kvs), revision })
}

/// A session's candidacy.
#[derive(Clone, Debug, Default)]
pub struct Stand {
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
pub async fn stand(cell: &Keyspace, r: Stand) -> Result<Stamp> {
    let (needs, session) = (to_take(&r.name), r.session);
    cell.delegate(needs, session, stand_any(cell, r)).await
}

async fn stand_any(cell: &Keyspace, r: Stand) -> Result<Stamp> {
    check_name(cell, &r.name)?;
    check_session(r.session)?;
    check_owner(&r.owner)?;
    let session = session::known(cell, r.session).await?.unwrap_or_default();
    let record = CandidateRecord {
        owner: if r.owner.is_empty() { session.name } else { r.owner },
        priority: r.priority,
        healthy: r.healthy,
        preempts: r.preempts,
        since_ms: unix_ms(),
    };
    let (key, value) = (candidate_key(&r.name, r.session), record.encode());
    let put = PutRequest { key, value, lease: r.session, ..PutRequest::default() };
    let done = cell.agree(&Command::Put(put)).await;
    Ok(done.map_err(|e| e.over(r.session))?.1)
}

/// A candidate's request for leadership.
#[derive(Clone, Debug, Default)]
pub struct Campaign {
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
pub async fn campaign(cell: &Keyspace, r: Campaign) -> Result<Acquired> {
    let (needs, session) = (to_take(&r.name), r.session);
    cell.delegate(needs, session, campaign_any(cell, r)).await
}

async fn campaign_any(cell: &Keyspace, r: Campaign) -> Result<Acquired> {
    check_name(cell, &r.name)?;
    check_session(r.session)?;
    let record = session::known(cell, r.session).await?.unwrap_or_default();
    let claim = Claim::new(Mode::Exclusive, &record.name, unix_ms()).attempt(r.attempt);
    let (name, session, guard) = (r.name.to_vec(), r.session, record.guard());
    let place = Place { name, session, guard, claim, value: Some(r.value) };
    let mut taken = Taken::enter(cell, place, Way::Office).await?;
    while taken.steps.step != Step::Held {
        if let Err(e) = taken.turn(true).await {
            if taken.steps.step == Step::Stranger {
                session::known(cell, session).await?;
            }
            return Err(e);
        }
        taken = taken.run().await.map_err(|e| e.over(session))?;
    }
    Ok(Acquired::by(cell, taken))
}

/// Waits until the queue or the candidates may have changed after `revision`.
pub(crate) async fn changed(cell: &Keyspace, name: &[u8], revision: i64) -> Result<()> {
    tokio::select! {
        news = cell.news(prefix_range(&contenders(name)), revision + 1, false) => news,
        news = cell.news(prefix_range(&candidates(name)), revision + 1, false) => news,
    }
}

/// Updates the leader's value.
pub async fn proclaim(cell: &Keyspace, s: &Sequencer, value: Bytes) -> Result<Stamp> {
    check_name(cell, &s.name)?;
    cell.delegate(to_take(&s.name), s.session, proclaim_any(cell, s, value)).await
}

async fn proclaim_any(cell: &Keyspace, s: &Sequencer, value: Bytes) -> Result<Stamp> {
    if s.mode != Mode::Exclusive {
        return Err(Error::Stale(s.clone()));
    }
    let (key, lease) = (key_of(&s.name, s.session), s.session);
    let put = PutRequest { key, value, lease, ..PutRequest::default() };
    match cell.run_fenced(s, Op::Put(put)).await {
        Ok((_, at)) => Ok(at),
        Err(e) if e.kind() == Kind::NotFound => Err(Error::Stale(s.clone())),
        Err(e) => Err(e),
    }
}

/// Releases leadership and ends the candidacy.
pub async fn resign(cell: &Keyspace, s: &Sequencer) -> Result<Stamp> {
    check_name(cell, &s.name)?;
    cell.delegate(to_take(&s.name), s.session, give_back(cell, s, leave_office)).await
}

/// Ends a candidacy.
pub async fn withdraw(cell: &Keyspace, name: &[u8], session: i64) -> Result<Stamp> {
    cell.delegate(to_take(name), session, withdraw_any(cell, name, session)).await
}

async fn withdraw_any(cell: &Keyspace, name: &[u8], session: i64) -> Result<Stamp> {
    check_name(cell, name)?;
    check_session(session)?;
    let range = KeyRange { key: candidate_key(name, session), end: Bytes::new() };
    let delete = Command::Delete(DeleteRequest { range, prev_kv: false });
    Ok(cell.agree(&delete).await?.1)
}

/// The leader of an election.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Leader {
    /// The session.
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
pub struct Seen {
    /// The current leader, if any.
    pub leader: Option<Leader>,
    /// The candidates, the best first.
    pub candidates: Vec<Candidate>,
}

/// Streams the leader and the candidates, initially and after each change.
pub fn observe(cell: &Keyspace, name: Bytes) -> Result<Answers<(Seen, Stamp)>> {
    check_name(cell, &name)?;
    let needs = to_see(&name);
    Ok(cell.answers(needs, 0, |cell, tx| async move { tell_news(&cell, &name, &tx).await }))
}

async fn tell_news(cell: &Keyspace, name: &[u8], tx: &Sender<Result<(Seen, Stamp)>>) -> Result<()> {
    cell.barrier().await?;
    let mut told = None;
    loop {
        let mut office = office(cell, name).await?;
        read_claims(cell, name, &mut Arc::make_mut(&mut office.queue)[..]).await?;
        let leader = holders(&office.queue).next().map(|c| Leader {
            session: c.kv.lease,
            token: c.kv.create_revision,
            value: c.kv.value.clone(),
            owner: c.claim.owner.clone(),
            since_ms: c.claim.held_ms,
        });
        let seen = Seen { leader, candidates: office.candidates };
        if told.as_ref() != Some(&seen) {
            let at = cell.stamp(office.revision, cell.handle().term());
            if tx.send(Ok((seen.clone(), at))).await.is_err() {
                return Ok(());
            }
            told = Some(seen);
        }
        tokio::select! {
            news = changed(cell, name, office.revision) => news?,
            () = tx.closed() => return Ok(()),
        }
    }
}
