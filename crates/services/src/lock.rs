//! Locks with sequencers that prove ownership.

use crate::access::spawn;
use crate::delegation::Needs;
use crate::queue::Taken;
use crate::readings::read;
use crate::{Error, Keyspace, Kind, Result, Stamp, session, unix_ms};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use synod_coord::{
    Claim, Contender, Mode, Place, Sequencer, Standing, Step, Way, claim_key, delays, holders,
    is_reserved, key_of, keys_of_lock, leave, standing, would_hold,
};
use synod_mvcc::{KeyRange, KeyValue, Right, TxnRequest};

/// Maximum length of a lock name, in bytes.
const NAME_BYTES_MAX: usize = 1_024;
/// Maximum length of an owner name, in bytes.
const OWNER_BYTES_MAX: usize = 256;

/// Maximum candidates whose claims are looked up.
const CANDIDATES_TOLD: usize = 100;

/// Validates a lock name.
pub(crate) fn check_name(cell: &Keyspace, name: &[u8]) -> Result<()> {
    let range = KeyRange { key: Bytes::copy_from_slice(name), ..KeyRange::default() };
    if let Some(other) = crate::cells::of_range(cell, &range)? {
        let published = cell.handle().published();
        let other = published.cells().name(other);
        return Err(Error::Invalid(format!(
            "this name lies in the cell {other}, and locks and elections are of cell main: take one that \
             does not begin with that cell's prefix"
        )));
    }
    if name.is_empty() || name.len() > NAME_BYTES_MAX {
        let why = format!("a lock's name has from 1 to {NAME_BYTES_MAX} bytes");
        return Err(Error::Invalid(why));
    }
    not_reserved(name)
}

/// Rejects a lock name or queue key that is reserved for Synod.
pub(crate) fn not_reserved(name: &[u8]) -> Result<()> {
    match is_reserved(name) {
        true => Err(Error::Invalid("names below synod/ are Synod's own".into())),
        false => Ok(()),
    }
}

pub(crate) fn check_session(session: i64) -> Result<()> {
    match session {
        ..=0 => Err(Error::Invalid("a session is needed: Session/Open gives one".into())),
        _ => Ok(()),
    }
}

pub(crate) fn check_owner(owner: &str) -> Result<()> {
    match owner.len() > OWNER_BYTES_MAX {
        true => Err(Error::Invalid(format!("an owner has at most {OWNER_BYTES_MAX} bytes"))),
        false => Ok(()),
    }
}

/// Returns the permissions for acquiring a lock.
pub(crate) fn to_take(name: &[u8]) -> Needs {
    vec![(keys_of_lock(name), Right::Write)]
}

/// Returns the permissions for inspecting a lock.
pub(crate) fn to_see(name: &[u8]) -> Needs {
    vec![(keys_of_lock(name), Right::Read)]
}

/// A request to acquire a lock.
#[derive(Clone, Debug, Default)]
pub struct Acquire {
    /// The lock's name.
    pub name: Bytes,
    /// The acquiring session.
    pub session: i64,
    /// Exclusive or shared.
    pub mode: Mode,
    /// Whether to fail instead of waiting.
    pub only_try: bool,
    /// The timeout in milliseconds, or 0 to wait indefinitely.
    pub wait_ms: u64,
    /// The client's number for this acquisition, which lets a retry resume it, or 0.
    pub attempt: u64,
    /// A human-readable name. Defaults to the session's name.
    pub owner: String,
    /// For an election, the value to store in the key instead of the claim.
    pub value: Bytes,
}

/// A lock that was acquired.
#[derive(Clone, Debug)]
pub struct Acquired {
    /// The proof of ownership.
    pub sequencer: Sequencer,
    /// The holder's key in the queue.
    pub key: Bytes,
    /// The response header.
    pub at: Stamp,
}

impl Acquired {
    /// Keeps the granted queue entry and builds the response.
    pub(crate) fn by(cell: &Keyspace, taken: Taken) -> Acquired {
        Acquired { sequencer: taken.steps.sequencer(), at: cell.stamp_now(), key: taken.keep() }
    }
}

/// Acquires a lock for a session of the caller's.
pub async fn acquire(cell: &Keyspace, r: Acquire) -> Result<Acquired> {
    let (needs, session) = (to_take(&r.name), r.session);
    cell.delegate(needs, session, acquire_any(cell, r)).await
}

async fn acquire_any(cell: &Keyspace, r: Acquire) -> Result<Acquired> {
    check_name(cell, &r.name)?;
    check_session(r.session)?;
    check_owner(&r.owner)?;
    let mode = r.mode;
    if mode == Mode::Shared && !r.value.is_empty() {
        let why = "a candidate of an election, which has a value, cannot share the office";
        return Err(Error::Invalid(why.into()));
    }
    let record = session::known(cell, r.session).await?.unwrap_or_default();
    let owner = if r.owner.is_empty() { &record.name } else { &r.owner };
    let claim = Claim::new(mode, owner, unix_ms()).attempt(r.attempt);
    let value = (!r.value.is_empty()).then_some(r.value);
    let (name, session, guard) = (r.name.to_vec(), r.session, record.guard());
    if r.only_try {
        look_first(cell, &name, session, mode).await?;
    }
    let place = Place { name, session, guard, claim, value };
    let taken = Taken::enter(cell, place, Way::Lock).await;
    let mut taken = taken.map_err(|e| e.over(session))?;
    if let Err(e) = wait_within(cell, &mut taken, r.only_try, r.wait_ms).await {
        // Keep the entry if a retry can resume it, so that a client does not lose its position
        // because its member lost the quorum.
        if e.kind() == Kind::Unavailable && r.attempt != 0 {
            taken.steps.keep();
        }
        taken.give_up().await?;
        return Err(e);
    }
    let taken = taken.run().await?;
    if let Some(note) = taken.steps.note(unix_ms()) {
        let cell = cell.clone();
        spawn(async move {
            if let Err(e) = cell.run(note).await {
                tracing::debug!(error = %e, "noting since when a lock is held failed");
            }
        });
    }
    Ok(Acquired::by(cell, taken))
}

/// Fails a try-lock on a held lock without writing anything.
async fn look_first(cell: &Keyspace, name: &[u8], session: i64, mode: Mode) -> Result<()> {
    cell.barrier().await?;
    let (queue, _) = read(cell, name).await?;
    // The session's entry may be from an earlier attempt of the same call.
    let own = key_of(name, session);
    if queue.iter().any(|c| c.kv.key == own) || would_hold(&queue, mode) {
        return Ok(());
    }
    Err(Error::Held(held_by(name, &queue)))
}

/// Waits for the lock until the requested timeout.
async fn wait_within(
    cell: &Keyspace,
    taken: &mut Taken,
    only_try: bool,
    wait_ms: u64,
) -> Result<()> {
    let session = taken.steps.place.session;
    let turn = async {
        match taken.turn(!only_try).await {
            Err(Error::Expired) => {
                // Either the session ended or another call withdrew the entry.
                session::known(cell, session).await?;
                Err(Error::Unavailable("another call gave the place up; ask again".into()))
            }
            done => done,
        }
    };
    let within = match wait_ms {
        ms @ 1.. if !only_try => Duration::from_millis(ms),
        _ => Duration::MAX,
    };
    let in_time = tokio::time::timeout(within, turn).await.ok().transpose()?.is_some();
    if in_time && !matches!(taken.steps.step, Step::Wait(..)) {
        return Ok(());
    }
    let name = &taken.steps.place.name;
    let why = held_by(name, &read(cell, name).await?.0);
    Err(match in_time {
        true => Error::Held(why),
        false => Error::TimedOut(format!("{why}; waited {wait_ms} ms")),
    })
}

/// Releases the lock that a sequencer holds.
pub async fn release(cell: &Keyspace, s: &Sequencer) -> Result<Stamp> {
    check_name(cell, &s.name)?;
    cell.delegate(to_take(&s.name), s.session, give_back(cell, s, leave)).await
}

/// Releases a sequencer's queue entry with the transaction that `by` builds.
pub(crate) async fn give_back(
    cell: &Keyspace,
    s: &Sequencer,
    by: fn(&Place, i64) -> TxnRequest,
) -> Result<Stamp> {
    let record = session::known(cell, s.session).await;
    let guard = match record {
        Ok(record) => record.map_or(0, |r| r.guard()),
        Err(e) if e.kind() == Kind::NotFound => return Err(Error::Stale(s.clone())),
        Err(e) => return Err(e),
    };
    let (name, claim) = (s.name.clone(), Claim::default());
    // Treat it as a candidate's entry, so that any separate claim is deleted too.
    let value = Some(Bytes::new());
    let place = Place { name, session: s.session, guard, claim, value };
    let (left, at) = cell.run(by(&place, s.token)).await?;
    if left.succeeded { Ok(at) } else { Err(Error::Stale(s.clone())) }
}

/// Returns whether a sequencer is valid.
pub async fn check(cell: &Keyspace, s: &Sequencer) -> Result<(bool, Stamp)> {
    check_name(cell, &s.name)?;
    cell.delegate(to_see(&s.name), 0, check_any(cell, s)).await
}

async fn check_any(cell: &Keyspace, s: &Sequencer) -> Result<(bool, Stamp)> {
    cell.barrier().await?;
    let (found, at) = place_of(cell, s).await?;
    let good = match found {
        Some(claim) if claim.mode() != s.mode => false,
        // A granted lock is held as long as its key exists.
        Some(claim) if claim.held_ms > 0 => true,
        // The grant may not have been recorded yet.
        Some(_) => {
            let (queue, _) = read(cell, &s.name).await?;
            standing(&queue, &key_of(&s.name, s.session), s.token) == Standing::Holds
        }
        None => false,
    };
    Ok((good, at))
}

/// Returns the claim of a sequencer's queue entry, or `None` if the entry is gone or has not
/// reached this member.
pub(crate) async fn place_of(cell: &Keyspace, s: &Sequencer) -> Result<(Option<Claim>, Stamp)> {
    let (found, at) = cell.read_one(key_of(&s.name, s.session)).await?;
    let mine = |kv: &KeyValue| kv.create_revision == s.token && kv.lease == s.session;
    let Some(kv) = found.filter(mine) else { return Ok((None, at)) };
    let claim = Claim::decode(&kv.value);
    let guards = claim.guards().is_some();
    let mut queue = [Contender { kv, claim }];
    read_claims(cell, &s.name, &mut queue).await?;
    let [Contender { claim, .. }] = queue;
    Ok(((!guards).then_some(claim), at))
}

/// Loads candidates' claims, which are stored separately because their queue keys hold values.
pub(crate) async fn read_claims(
    cell: &Keyspace,
    name: &[u8],
    queue: &mut [Contender],
) -> Result<()> {
    let candidates = queue.iter_mut().filter(|c| c.claim.asked_ms == 0 && c.kv.lease != 0);
    for c in candidates.take(CANDIDATES_TOLD) {
        let (found, _) = cell.read_one(claim_key(name, c.kv.lease)).await?;
        // Ignore a key that is not attached to the same session.
        let own = found.filter(|kv| kv.lease == c.kv.lease);
        c.claim = own.map_or_else(Claim::default, |kv| Claim::decode(&kv.value));
    }
    Ok(())
}

/// A description of a lock's queue.
#[derive(Clone, Debug)]
pub struct Described {
    /// The exclusive holder or the shared holders.
    pub holders: Vec<Contender>,
    /// The waiting contenders.
    pub waiters: Vec<Contender>,
    /// The guards that enforce the lock-delay of lost sessions.
    pub delays: Vec<Contender>,
    /// The response header.
    pub at: Stamp,
}

/// Returns a lock's holders and waiters.
pub async fn describe(cell: &Keyspace, name: &[u8]) -> Result<Described> {
    cell.delegate(to_see(name), 0, describe_any(cell, name)).await
}

async fn describe_any(cell: &Keyspace, name: &[u8]) -> Result<Described> {
    check_name(cell, name)?;
    cell.barrier().await?;
    let (queue, revision) = read(cell, name).await?;
    let mut queue = Arc::unwrap_or_clone(queue);
    read_claims(cell, name, &mut queue).await?;
    let held: Vec<i64> = holders(&queue).map(|c| c.kv.create_revision).collect();
    let waits =
        |c: &&Contender| c.claim.guards().is_none() && !held.contains(&c.kv.create_revision);
    Ok(Described {
        holders: holders(&queue).cloned().collect(),
        waiters: queue.iter().filter(waits).cloned().collect(),
        delays: delays(&queue).cloned().collect(),
        at: cell.stamp(revision, cell.handle().term()),
    })
}

/// Explains why a lock is unavailable.
fn held_by(name: &[u8], queue: &[Contender]) -> String {
    let name = String::from_utf8_lossy(name);
    let first = holders(queue).next();
    match (first, delays(queue).next()) {
        (Some(c), _) if c.kv.lease == 0 => format!(
            "key {:?} holds lock {name:?}, and no lease ends it",
            String::from_utf8_lossy(&c.kv.key)
        ),
        (Some(c), _) => {
            let owner = Some(owner(c)).filter(|o| !o.is_empty());
            let owner = owner.as_deref().unwrap_or("a client");
            let (session, token) = (c.kv.lease, c.kv.create_revision);
            format!("lock {name:?} is held by {owner} (session {session:x}, token {token})")
        }
        (None, Some(_)) => format!(
            "lock {name:?} is closed until the lock-delay of the session that was lost with it is over"
        ),
        (None, None) => format!("lock {name:?} was held a moment ago"),
    }
}

/// Returns a contender's display name, from its claim or else from a candidate's value.
pub fn owner(c: &Contender) -> String {
    let value = std::str::from_utf8(&c.kv.value).unwrap_or_default();
    match c.claim.asked_ms {
        0 => value.chars().filter(|c| !c.is_control()).take(OWNER_BYTES_MAX).collect(),
        _ => c.claim.owner.clone(),
    }
}
