//! Leases. Renewals are agreed on like writes (so a new leader knows of them),
//! but all that wait at this member share one command; and who has time to wait
//! does, so that there are few of them.

use crate::access::{spawn_own, unaudited};
use crate::error::STOPPED;
use crate::{Error, Keyspace, Result, Stamp};
use bytes::Bytes;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;
use synod_mvcc::{Command, Error as StateError, LEASE_TTL_MAX, Outcome, Right};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

/// Which part of its time to live a session's renewal may wait for others.
const PATIENCE_PART: u32 = 50;
/// And for how long at most.
const PATIENCE_MAX: Duration = Duration::from_millis(250);

/// For how long the renewal of a session that lives so long may wait for others.
pub(crate) fn patience(ttl_s: i64) -> Duration {
    let ttl = Duration::from_secs(ttl_s.clamp(0, 3_600) as u64);
    (ttl / PATIENCE_PART).min(PATIENCE_MAX)
}

type Answer = oneshot::Sender<Result<i64>>;

#[derive(Default)]
struct Waiting {
    leases: Vec<(i64, Answer)>,
    /// When the first of them has waited long enough.
    until: Option<Instant>,
    /// Somebody proposes them.
    running: bool,
}

/// Renewals that wait for the one in flight, and for others.
#[derive(Default)]
pub(crate) struct Renewals {
    waiting: Mutex<Waiting>,
    /// One came that cannot wait as long as those before.
    sooner: Notify,
}

impl Renewals {
    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(|e| e.into_inner())
    }

    /// Takes all that wait once the first of them has waited long enough; `None` if
    /// there are none.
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
    /// Its number.
    pub id: i64,
    /// Its time to live, seconds.
    pub ttl_s: i64,
    /// When.
    pub at: Stamp,
}

/// Grants a lease of this number; 0: of any.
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
            // A drawn number that was taken: draw again.
            Err(e) if id == 0 && e == Error::from(StateError::LeaseExists) => {}
            Err(e) => return Err(e),
        }
    }
}

/// Ends a lease, and the keys that hang on it.
pub async fn revoke(cell: &Keyspace, id: i64) -> Result<Stamp> {
    Ok(cell.agree(&Command::LeaseRevoke { id }).await?.1)
}

/// Renews a lease; the time to live granted, or 0 if there is no such lease.
pub async fn renew(cell: &Keyspace, id: i64) -> Result<i64> {
    let [ttl] = renew_together(cell, [id], Duration::ZERO).await?;
    Ok(ttl)
}

/// Renews leases by one command, so that they count from the same moment; the
/// command may wait so long for others.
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
        // For all of them: each was allowed above.
        spawn_own(async move { renew_all(&cell).await });
    }
    let mut ttls = [0; N];
    for (ttl, answer) in ttls.iter_mut().zip(answers) {
        *ttl = answer.await.map_err(|_| STOPPED)??;
    }
    Ok(ttls)
}

/// One command after another, each for all that waited.
async fn renew_all(cell: &Keyspace) {
    while let Some(waiting) = cell.renewals().take().await {
        let mut ids: Vec<i64> = waiting.iter().map(|(id, _)| *id).collect();
        ids.sort_unstable();
        ids.dedup();
        let answer = cell.agree(&Command::LeaseRenew { ids, clock: 0 }).await;
        for (id, tx) in waiting {
            let result = match &answer {
                // In the order that they were named in.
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

/// A lease as it stands.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Lease {
    /// What is left of its time to live, seconds.
    pub left_s: i64,
    /// Its time to live, seconds.
    pub ttl_s: i64,
    /// The keys that hang on it, if they were asked for.
    pub keys: Vec<Bytes>,
}

/// Looks at a lease; `None`: there is none.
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

/// The numbers of the leases, for whoever may read the keys of all. Sessions of others are left out:
/// most clusters have some of their own.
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
