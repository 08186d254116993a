//! Cluster membership changes.

use crate::access::spawn_as_member;
use crate::{Error, ErrorCode, Keyspace, Result, audit};
use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use synod_base::{NodeId, hash64};
use synod_consensus::{Change, Refusal};
use synod_formats::Address;
use synod_kv_replica::{RequestFailure, WriteRequest};
use synod_kv_runtime::RequestError;
use synod_kv_state::{Command, MemberInfo, TxnRequest};

/// Maximum number of learners, as in etcd. Each costs the leader a copy of the log.
const LEARNERS_MAX: usize = 1;
/// The timeout for a previous change to finish.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum backoff between attempts at automatic promotion.
const PROMOTE_BACKOFF_MAX: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

const BAD_URLS: Error =
    Error::Etcd(ErrorCode::InvalidArgument, "etcdserver: given member URLs are invalid");
const URLS_EXIST: Error =
    Error::Etcd(ErrorCode::FailedPrecondition, "etcdserver: Peer URLs already exists");
const TOO_MANY_LEARNERS: Error =
    Error::Etcd(ErrorCode::FailedPrecondition, "etcdserver: too many learner members in cluster");

/// Adds a member with these peer URLs and returns its ID. With `is_learner`, it is a learner until
/// promoted.
pub async fn add(cell: &Keyspace, peer_urls: Vec<String>, is_learner: bool) -> Result<NodeId> {
    add_within(cell, peer_urls, is_learner, LEARNERS_MAX).await
}

/// Like [`add`], with another limit on the number of learners.
pub async fn add_within(
    cell: &Keyspace,
    peer_urls: Vec<String>,
    is_learner: bool,
    learners_max: usize,
) -> Result<NodeId> {
    cell.barrier().await?;
    check_urls(cell, &peer_urls, None)?;
    wait_for_promotions(cell).await?;
    let membership = cell.handle().status().consensus.membership.clone();
    let nonce = getrandom::u64().map_err(|e| Error::Internal(format!("no entropy: {e}")))?;
    let id = NodeId(hash64(&[peer_urls.join(",").as_bytes(), &nonce.to_le_bytes()]).max(1));
    let mut add = Change::default();
    // The new quorum applies as soon as it is proposed. A single voter would wait for a member that
    // cannot start until the change commits, so add that member as a learner first.
    let auto_promote = !is_learner && membership.voters.len() == 1;
    if is_learner || auto_promote {
        check_added(cell, &membership.voters, id, true)?;
        if membership.learners.len() >= learners_max {
            return Err(TOO_MANY_LEARNERS);
        }
        add.add_learners.insert(id);
    } else {
        check_added(cell, &membership.voters, id, false)?;
        add.add_voters.insert(id);
    }
    let info = MemberInfo { id, peer_urls, ..MemberInfo::default() };
    change(cell, add, vec![Command::MemberSet(info)]).await?;
    if auto_promote {
        promote_later(cell, id);
    }
    Ok(id)
}

/// Removes a member.
pub async fn remove(cell: &Keyspace, id: u64) -> Result<()> {
    cell.barrier().await?;
    let member = member(cell, id)?;
    let voters = cell.handle().status().consensus.membership.voters.clone();
    check_removed(cell, &voters, member.id)?;
    let remove = Change { remove: [member.id].into(), ..Change::default() };
    change(cell, remove, vec![Command::MemberRemove(member.id)]).await
}

/// Changes a member's peer URLs.
pub async fn update(cell: &Keyspace, id: u64, peer_urls: Vec<String>) -> Result<()> {
    cell.barrier().await?;
    let current = member(cell, id)?;
    check_urls(cell, &peer_urls, Some(current.id))?;
    cell.commit(&Command::MemberUpdate(MemberInfo { peer_urls, ..current })).await?;
    // The member may have been removed in the meantime.
    member(cell, id).map(drop)
}

/// Promotes a learner to a voter.
pub async fn promote(cell: &Keyspace, id: u64) -> Result<()> {
    promote_all(cell, [NodeId(id)].into()).await
}

/// Promotes learners in one membership change: either all of them become voters, or none does.
pub async fn promote_all(cell: &Keyspace, ids: BTreeSet<NodeId>) -> Result<()> {
    cell.barrier().await?;
    let members = ids.iter().map(|id| member(cell, id.0)).collect::<Result<Vec<_>>>()?;
    let membership = cell.handle().status().consensus.membership.clone();
    if !ids.is_subset(&membership.learners) {
        return Err(Refusal::NotLearner.into());
    }
    if !ids.iter().all(|id| has_started(cell, *id)) {
        // Never started, so it cannot be in sync.
        return Err(Refusal::LearnerBehind.into());
    }
    check_started(cell, &(&membership.voters | &ids))?;
    let promote = Change { promote: ids, ..Change::default() };
    change(cell, promote, members.into_iter().map(Command::MemberSet).collect()).await
}

/// Commits a membership change and waits until it takes effect. Waits first for any change in
/// progress.
async fn change(cell: &Keyspace, change: Change, commands: Vec<Command>) -> Result<()> {
    let (method, ids) = match &change {
        Change { remove, .. } if !remove.is_empty() => ("MemberRemove", remove),
        Change { promote, .. } if !promote.is_empty() => ("MemberPromote", promote),
        Change { add_learners, .. } if !add_learners.is_empty() => ("MemberAdd", add_learners),
        Change { add_voters, .. } => ("MemberAdd", add_voters),
    };
    let ids: Vec<_> = ids.iter().map(NodeId::to_string).collect();
    let done = commit_change(cell, &change, commands).await;
    audit::log_change(method, &ids.join(" "), &done);
    done
}

async fn commit_change(cell: &Keyspace, change: &Change, commands: Vec<Command>) -> Result<()> {
    cell.reject_on_learner()?;
    let commands: Vec<_> = commands.iter().map(Command::encode).collect();
    let started = Instant::now();
    loop {
        let work = WriteRequest::Change(change.clone(), commands.clone());
        let done = cell.handle().propose(work).await;
        let busy = RequestError::Failed(RequestFailure::Rejected(Refusal::ChangeInProgress));
        if done.as_ref().is_err_and(|e| *e == busy) && started.elapsed() < CHANGE_TIMEOUT {
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        }
        done?;
        break;
    }
    commit_noop(cell, change).await;
    Ok(())
}

/// Commits an empty entry after a change of voters.
///
/// The old voters are still needed until a quorum of the new ones knows that the change is
/// complete, so stopping them right after the response could leave the cell leaderless. In every
/// protocol, a later committed entry spreads that knowledge. The change stands even if this entry
/// fails.
async fn commit_noop(cell: &Keyspace, change: &Change) {
    let voters_unchanged =
        change.promote.is_empty() && change.add_voters.is_empty() && change.remove.is_empty();
    // A removed member can no longer propose.
    if voters_unchanged || change.remove.contains(&cell.handle().id()) {
        return;
    }
    let noop = Command::Txn(TxnRequest::default());
    let noop = cell.handle().published().authorize_internal(noop).encode();
    if let Err(e) = cell.handle().propose(WriteRequest::Command(noop)).await {
        tracing::warn!(error = %Error::from(e), "the membership change may not have taken effect yet");
    }
}

fn member(cell: &Keyspace, id: u64) -> Result<MemberInfo> {
    let published = cell.handle().published();
    published.members().get(&NodeId(id)).cloned().ok_or(Refusal::UnknownMember.into())
}

/// Refuses peer URLs that are malformed or another member's.
fn check_urls(cell: &Keyspace, urls: &[String], except: Option<NodeId>) -> Result<()> {
    let valid = |u: &String| {
        let rest = u.strip_prefix("http://").or_else(|| u.strip_prefix("https://"));
        rest.and_then(|r| r.trim_end_matches('/').rsplit_once(':'))
            .is_some_and(|(_, port)| port.parse::<u16>().is_ok() && Address::parse(u).is_some())
    };
    if urls.is_empty() || !urls.iter().all(valid) {
        return Err(BAD_URLS);
    }
    let published = cell.handle().published();
    let is_taken = published
        .members()
        .values()
        .filter(|m| Some(m.id) != except)
        .any(|m| m.peer_urls.iter().any(|u| urls.contains(u)));
    if is_taken { Err(URLS_EXIST) } else { Ok(()) }
}

/// Checks that the started voters form a quorum of `voters`.
fn check_started(cell: &Keyspace, voters: &BTreeSet<NodeId>) -> Result<()> {
    let published = cell.handle().published();
    let started =
        |id: &&NodeId| published.members().get(id).is_some_and(|m| !m.client_urls.is_empty());
    let count = voters.iter().filter(started).count();
    if count > voters.len() / 2 { Ok(()) } else { Err(Refusal::BadChange.into()) }
}

/// Counts the voters that this member can reach, including itself.
fn count_connected(cell: &Keyspace, voters: &BTreeSet<NodeId>) -> usize {
    let local_id = cell.handle().id();
    let connected = cell.handle().connected_peers();
    voters.iter().filter(|id| **id == local_id || connected.contains(id)).count()
}

/// Checks that the connected voters would form a quorum of the enlarged cluster. When adding a
/// voter, the started voters must too.
fn check_added(
    cell: &Keyspace,
    current_voters: &BTreeSet<NodeId>,
    id: NodeId,
    is_learner: bool,
) -> Result<()> {
    if !is_learner {
        let mut voters = current_voters.clone();
        voters.insert(id);
        check_started(cell, &voters)?;
    }
    let is_healthy = current_voters.len() == 1
        || count_connected(cell, current_voters) > current_voters.len().div_ceil(2);
    if is_healthy { Ok(()) } else { Err(Refusal::NotReady.into()) }
}

/// Returns the members that were added through this node as voters but are still learners.
fn pending_promotions() -> MutexGuard<'static, BTreeSet<NodeId>> {
    static ALL: Mutex<BTreeSet<NodeId>> = Mutex::new(BTreeSet::new());
    ALL.lock().unwrap_or_else(PoisonError::into_inner)
}

fn has_started(cell: &Keyspace, id: NodeId) -> bool {
    member(cell, id.0).is_ok_and(|member| !member.client_urls.is_empty())
}

/// Waits for pending automatic promotions. Clients consider such a member a voter, so the cluster
/// counts as unhealthy until it runs.
async fn wait_for_promotions(cell: &Keyspace) -> Result<()> {
    let started = Instant::now();
    loop {
        let learners = cell.handle().status().consensus.membership.learners.clone();
        let waiting = learners.into_iter().find(|id| pending_promotions().contains(id));
        let Some(id) = waiting else { return Ok(()) };
        if !has_started(cell, id) || started.elapsed() > CHANGE_TIMEOUT {
            return Err(Refusal::NotReady.into());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Promotes a learner in the background once it is in sync, unless it is removed first.
fn promote_later(cell: &Keyspace, id: NodeId) {
    let cell = cell.clone();
    pending_promotions().insert(id);
    spawn_as_member(async move {
        let is_learner = || cell.handle().status().consensus.membership.learners.contains(&id);
        let mut backoff = POLL_INTERVAL;
        while is_learner() {
            tokio::time::sleep(backoff).await;
            if !has_started(&cell, id) {
                continue;
            }
            match promote(&cell, id.0).await {
                Ok(()) => {
                    tracing::info!(member = %id, "promoted a new member to voter")
                }
                // Not in sync yet, or no leader: retry with exponential backoff.
                Err(_) => backoff = PROMOTE_BACKOFF_MAX.min(2 * backoff),
            }
        }
        pending_promotions().remove(&id);
    });
}

/// Checks that the remaining started voters form a quorum. Unless the removed voter is down, the
/// remaining connected voters must too.
fn check_removed(cell: &Keyspace, current_voters: &BTreeSet<NodeId>, id: NodeId) -> Result<()> {
    let mut voters = current_voters.clone();
    if !voters.remove(&id) {
        return Ok(());
    }
    check_started(cell, &voters)?;
    let is_up = id == cell.handle().id() || cell.handle().connected_peers().contains(&id);
    if is_up && count_connected(cell, &voters) <= voters.len() / 2 {
        return Err(Refusal::NotReady.into());
    }
    Ok(())
}
