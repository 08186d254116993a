//! Leases. Renewals are replicated like writes, so a new leader knows of them. To keep them cheap,
//! each member batches its pending renewals into one command, and delays those with time to spare.

use crate::access::{spawn_own, unaudited};
use crate::error::STOPPED;
use crate::{Error, Keyspace, Result, Stamp};
use bytes::Bytes;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;
use synod_mvcc::{Command, Error as StateError, LEASE_TTL_MAX, Outcome, Right};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

/// The batching delay of a session's renewal is its TTL divided by this.
const PATIENCE_PART: u32 = 50;
/// The maximum batching delay.
const PATIENCE_MAX: Duration = Duration::from_millis(250);

/// Returns the batching delay for a session with this TTL.
pub(crate) fn patience(ttl_s: i64) -> Duration {
    let ttl = Duration::from_secs(ttl_s.clamp(0, 3_600) as u64);
    (ttl / PATIENCE_PART).min(PATIENCE_MAX)
}

type Answer = oneshot::Sender<Result<i64>>;

#[derive(Default)]
struct Waiting {
    leases: Vec<(i64, Answer)>,
    /// The earliest deadline in the batch.
    until: Option<Instant>,
    /// Whether a task is proposing batches.
    running: bool,
}

/// The pending batch of renewals.
#[derive(Default)]
pub(crate) struct Renewals {
    waiting: Mutex<Waiting>,
    /// Signals that the batch's deadline has moved earlier.
    sooner: Notify,
}

impl Renewals {
    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(|e| e.into_inner())
    }

    /// Waits for the batch's deadline and takes the batch. Returns `None` if it is empty.
    async fn take(&self) -> Option<Vec<(i64, Answer)>> {
        loop {
            let until = {
                let mut waiting = self.lock();
                match waiting.until {
                    None => {
                        waiting.running = false;
                        return None;
                    }
                    Some(until) if until <= Instant::now() => {
                        waiting.until = None;
                        return Some(std::mem::take(&mut waiting.leases));
                    }
                    Some(until) => until,
                }
            };
            let _ = tokio::time::timeout_at(until, self.sooner.notified()).await;
        }
    }
}

/// A lease that was granted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Granted {
    /// The lease ID.
    pub id: i64,
    /// The TTL in seconds.
    pub ttl_s: i64,
    /// The response header.
    pub at: Stamp,
}

/// Grants a lease with this ID, or with a random ID for 0.
pub async fn grant(cell: &Keyspace, id: i64, ttl_s: i64) -> Result<Granted> {
    if ttl_s > LEASE_TTL_MAX {
        return Err(StateError::LeaseTtlTooLarge.into());
    }
    loop {
        let number = if id == 0 { random_id()? } else { id };
        let command = Command::LeaseGrant { id: number, ttl: ttl_s, clock: 0 };
        match cell.agree(&command).await {
            Ok((Outcome::LeaseGranted(ttl_s), at)) => return Ok(Granted { id: number, ttl_s, at }),
            Ok((other, _)) => return Err(Error::unexpected(&other)),
            // The random ID was taken, so pick another.
            Err(e) if id == 0 && e == Error::from(StateError::LeaseExists) => {}
            Err(e) => return Err(e),
        }
    }
}

/// Revokes a lease and deletes its keys.
pub async fn revoke(cell: &Keyspace, id: i64) -> Result<Stamp> {
    Ok(cell.agree(&Command::LeaseRevoke { id }).await?.1)
}

/// Renews a lease. Returns the granted TTL, or 0 if the lease does not exist.
pub async fn renew(cell: &Keyspace, id: i64) -> Result<i64> {
    let [ttl] = renew_together(cell, [id], Duration::ZERO).await?;
    Ok(ttl)
}

/// Renews leases in one command, so that they restart at the same moment. `patience` is the maximum
/// batching delay.
pub(crate) async fn renew_together<const N: usize>(
    cell: &Keyspace,
    ids: [i64; N],
    patience: Duration,
) -> Result<[i64; N]> {
    ids.iter().try_for_each(|id| cell.permit_lease(*id, Right::Write))?;
    let until = Instant::now() + patience;
    let mut answers = Vec::with_capacity(N);
    let begin = {
        let mut waiting = cell.renewals().lock();
        for id in ids {
            let (tx, rx) = oneshot::channel();
            waiting.leases.push((id, tx));
            answers.push(rx);
        }
        if waiting.until.is_none_or(|u| until < u) {
            waiting.until = Some(until);
            cell.renewals().sooner.notify_one();
        }
        !std::mem::replace(&mut waiting.running, true)
    };
    if begin {
        let cell = cell.clone();
        // Run as the member, since each renewal was already authorized.
        spawn_own(async move { renew_all(&cell).await });
    }
    let mut ttls = [0; N];
    for (ttl, answer) in ttls.iter_mut().zip(answers) {
        *ttl = answer.await.map_err(|_| STOPPED)??;
    }
    Ok(ttls)
}

/// Proposes one batch after another until no renewals are pending.
async fn renew_all(cell: &Keyspace) {
    while let Some(waiting) = cell.renewals().take().await {
        let mut ids: Vec<i64> = waiting.iter().map(|(id, _)| *id).collect();
        ids.sort_unstable();
        ids.dedup();
        let answer = cell.agree(&Command::LeaseRenew { ids, clock: 0 }).await;
        for (id, tx) in waiting {
            let result = match &answer {
                // The results follow the order of the sorted IDs.
                Ok((Outcome::LeaseRenewed(ttls), _)) => {
                    let found = ttls.binary_search_by_key(&id, |(id, _)| *id);
                    Ok(found.map_or(0, |at| ttls[at].1))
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
    pub left_s: i64,
    /// The granted TTL in seconds.
    pub ttl_s: i64,
    /// The attached keys, if requested.
    pub keys: Vec<Bytes>,
}

/// Returns a lease's state, or `None` if it does not exist.
pub async fn look(cell: &Keyspace, id: i64, with_keys: bool) -> Result<(Option<Lease>, Stamp)> {
    cell.barrier().await?;
    if with_keys {
        cell.permit_lease(id, Right::Read)?;
    }
    let published = cell.handle().published();
    let at = cell.stamp(published.revision(), cell.handle().term());
    let Some(lease) = published.lease(id)? else { return Ok((None, at)) };
    let left_ms = lease.expiry_clock.saturating_sub(cell.handle().lease_clock());
    let keys = if with_keys { lease.keys } else { Vec::new() };
    let (left_s, ttl_s) = ((left_ms / 1_000) as i64, lease.granted_ttl);
    Ok((Some(Lease { left_s, ttl_s, keys }), at))
}

/// Returns the lease IDs, provided the caller may read all their keys. Other users' sessions are
/// skipped instead of failing the call, because most clusters have internal ones.
pub async fn list(cell: &Keyspace) -> Result<(Vec<i64>, Stamp)> {
    cell.barrier().await?;
    let published = cell.handle().published();
    let at = cell.stamp(published.revision(), cell.handle().term());
    let mut ids = Vec::new();
    for id in published.leases()? {
        match unaudited(|| cell.permit_lease(id, Right::Read)) {
            Ok(()) => ids.push(id),
            Err(_) if crate::session::known_here(cell, id)?.is_some() => {}
            // This one refuses the request, so it is audited.
            Err(_) => cell.permit_lease(id, Right::Read)?,
        }
    }
    Ok((ids, at))
}

pub(crate) fn random_id() -> Result<i64> {
    let bits = getrandom::u64().map_err(|e| Error::Internal(format!("no entropy: {e}")))?;
    // Positive and not zero.
    Ok(((bits >> 1) as i64).max(1))
}
