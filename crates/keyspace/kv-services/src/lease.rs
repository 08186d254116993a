//! Leases. Renewals are replicated like writes, so a new leader knows of them. To keep them cheap,
//! each member batches its pending renewals into one command, and delays those with time to spare.

use crate::access::{spawn_as_member, unaudited};
use crate::error::STOPPED;
use crate::{Error, Keyspace, ResponseMeta, Result};
use bytes::Bytes;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;
use synod_kv_state::{Command, Error as StateError, KeyPermission, LEASE_TTL_MAX, Outcome};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

/// The batching delay of a session's renewal is its TTL divided by this.
const BATCH_DELAY_DIVISOR: u32 = 50;
/// The maximum batching delay.
const BATCH_DELAY_MAX: Duration = Duration::from_millis(250);

/// Returns the batching delay for a session with this TTL.
pub(crate) fn renewal_batch_delay(ttl_s: i64) -> Duration {
    let ttl = Duration::from_secs(ttl_s.clamp(0, 3_600) as u64);
    (ttl / BATCH_DELAY_DIVISOR).min(BATCH_DELAY_MAX)
}

type RenewalReply = oneshot::Sender<Result<i64>>;

#[derive(Default)]
struct PendingBatch {
    leases: Vec<(i64, RenewalReply)>,
    /// The earliest deadline in the batch.
    deadline: Option<Instant>,
    /// Whether a task is proposing batches.
    running: bool,
}

/// The pending batch of renewals.
#[derive(Default)]
pub(crate) struct RenewalBatcher {
    pending: Mutex<PendingBatch>,
    /// Signals that the batch's deadline has moved earlier.
    deadline_moved: Notify,
}

impl RenewalBatcher {
    fn lock(&self) -> MutexGuard<'_, PendingBatch> {
        self.pending.lock().unwrap_or_else(|e| e.into_inner())
    }

    /// Waits for the batch's deadline and takes the batch. Returns `None` if it is empty.
    async fn take(&self) -> Option<Vec<(i64, RenewalReply)>> {
        loop {
            let deadline = {
                let mut pending = self.lock();
                match pending.deadline {
                    None => {
                        pending.running = false;
                        return None;
                    }
                    Some(deadline) if deadline <= Instant::now() => {
                        pending.deadline = None;
                        return Some(std::mem::take(&mut pending.leases));
                    }
                    Some(deadline) => deadline,
                }
            };
            let _ = tokio::time::timeout_at(deadline, self.deadline_moved.notified()).await;
        }
    }
}

/// A lease that was granted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct GrantedLease {
    pub id: i64,
    /// The TTL in seconds.
    pub ttl_s: i64,
    /// The response header.
    pub meta: ResponseMeta,
}

/// Grants a lease with this ID, or with a random ID for 0.
pub async fn grant(cell: &Keyspace, id: i64, ttl_s: i64) -> Result<GrantedLease> {
    if ttl_s > LEASE_TTL_MAX {
        return Err(StateError::LeaseTtlTooLarge.into());
    }
    loop {
        let lease_id = if id == 0 { random_id()? } else { id };
        let command = Command::LeaseGrant { id: lease_id, ttl: ttl_s, clock: 0 };
        match cell.commit(&command).await {
            Ok((Outcome::LeaseGranted(ttl_s), meta)) => {
                return Ok(GrantedLease { id: lease_id, ttl_s, meta });
            }
            Ok((other, _)) => return Err(Error::unexpected(&other)),
            // The random ID was taken, so pick another.
            Err(e) if id == 0 && e == Error::from(StateError::LeaseExists) => {}
            Err(e) => return Err(e),
        }
    }
}

/// Revokes a lease and deletes its keys.
pub async fn revoke(cell: &Keyspace, id: i64) -> Result<ResponseMeta> {
    Ok(cell.commit(&Command::LeaseRevoke { id }).await?.1)
}

/// Renews a lease. Returns the granted TTL, or 0 if the lease does not exist.
pub async fn renew(cell: &Keyspace, id: i64) -> Result<i64> {
    let [ttl] = renew_together(cell, [id], Duration::ZERO).await?;
    Ok(ttl)
}

/// Renews leases in one command, so that they restart at the same moment. `max_delay` is the maximum
/// batching delay.
pub(crate) async fn renew_together<const N: usize>(
    cell: &Keyspace,
    ids: [i64; N],
    max_delay: Duration,
) -> Result<[i64; N]> {
    ids.iter().try_for_each(|id| cell.permit_lease(*id, KeyPermission::Write))?;
    let deadline = Instant::now() + max_delay;
    let mut replies = Vec::with_capacity(N);
    let should_start = {
        let mut pending = cell.renewals().lock();
        for id in ids {
            let (tx, rx) = oneshot::channel();
            pending.leases.push((id, tx));
            replies.push(rx);
        }
        if pending.deadline.is_none_or(|u| deadline < u) {
            pending.deadline = Some(deadline);
            cell.renewals().deadline_moved.notify_one();
        }
        !std::mem::replace(&mut pending.running, true)
    };
    if should_start {
        let cell = cell.clone();
        // Run as the member, since each renewal was already authorized.
        spawn_as_member(async move { renew_all(&cell).await });
    }
    let mut ttls = [0; N];
    for (ttl, reply) in ttls.iter_mut().zip(replies) {
        *ttl = reply.await.map_err(|_| STOPPED)??;
    }
    Ok(ttls)
}

/// Proposes one batch after another until no renewals are pending.
async fn renew_all(cell: &Keyspace) {
    while let Some(pending) = cell.renewals().take().await {
        let mut ids: Vec<i64> = pending.iter().map(|(id, _)| *id).collect();
        ids.sort_unstable();
        ids.dedup();
        let reply = cell.commit(&Command::LeaseRenew { ids, clock: 0 }).await;
        for (id, tx) in pending {
            let result = match &reply {
                // The results follow the order of the sorted IDs.
                Ok((Outcome::LeaseRenewed(ttls), _)) => {
                    let found = ttls.binary_search_by_key(&id, |(id, _)| *id);
                    Ok(found.map_or(0, |index| ttls[index].1))
                }
                Ok((other, _)) => Err(Error::unexpected(other)),
                Err(e) => Err(e.clone()),
            };
            let _ = tx.send(result);
        }
    }
}

/// The current state of a lease.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Lease {
    /// The remaining TTL in seconds.
    pub remaining_s: i64,
    /// The granted TTL in seconds.
    pub ttl_s: i64,
    /// The attached keys, if requested.
    pub keys: Vec<Bytes>,
}

/// Returns a lease's state, or `None` if it does not exist.
pub async fn time_to_live(
    cell: &Keyspace,
    id: i64,
    with_keys: bool,
) -> Result<(Option<Lease>, ResponseMeta)> {
    cell.barrier().await?;
    if with_keys {
        cell.permit_lease(id, KeyPermission::Read)?;
    }
    let published = cell.handle().published();
    let meta = cell.response_meta(published.revision(), cell.handle().term());
    let Some(lease) = published.lease(id)? else { return Ok((None, meta)) };
    let left_ms = lease.expiry_clock.saturating_sub(cell.handle().lease_clock());
    let keys = if with_keys { lease.keys } else { Vec::new() };
    let remaining_s = (left_ms / 1_000) as i64;
    let ttl_s = lease.granted_ttl;
    Ok((Some(Lease { remaining_s, ttl_s, keys }), meta))
}

/// Returns the lease IDs, provided the caller may read all their keys. Other users' sessions are
/// skipped instead of failing the call, because most clusters have internal ones.
pub async fn list(cell: &Keyspace) -> Result<(Vec<i64>, ResponseMeta)> {
    cell.barrier().await?;
    let published = cell.handle().published();
    let meta = cell.response_meta(published.revision(), cell.handle().term());
    let mut ids = Vec::new();
    for id in published.leases()? {
        match unaudited(|| cell.permit_lease(id, KeyPermission::Read)) {
            Ok(()) => ids.push(id),
            Err(_) if crate::session::local_record(cell, id)?.is_some() => {}
            // This denial fails the request, so repeat the check with auditing.
            Err(_) => cell.permit_lease(id, KeyPermission::Read)?,
        }
    }
    Ok((ids, meta))
}

pub(crate) fn random_id() -> Result<i64> {
    let bits = getrandom::u64().map_err(|e| Error::Internal(format!("no entropy: {e}")))?;
    // Positive and not zero.
    Ok(((bits >> 1) as i64).max(1))
}
