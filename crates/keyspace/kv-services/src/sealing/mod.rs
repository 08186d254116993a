//! Encrypts secrets before they reach the log. See `docs/decisions/0014-sealed-secrets.md`.
//!
//! **Invariants**
//! - A cluster is sealed if and only if [`KEYRING`] exists.
//! - On a node that cannot open the keyring, operations that need it fail. The node never falls
//!   back to clear text, and creates a new key only when root declares the old one lost.

mod fields;
mod keyring;
mod stream;

pub use fields::{PrivateFields, SealField, Viewer};
pub use keyring::{MasterKeys, is_sealed};
pub use stream::SealedWriter;

use crate::users::propose_until_done;
use crate::{Error, Keyspace, Result, audit};
use bytes::Bytes;
use keyring::Keyring;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;
use synod_kv_coordination::txn::{change_if, mod_revision_eq, put, single_key};
use synod_kv_coordination::{KEYRING, S3_ACCESS};
use synod_kv_runtime::{HostView, MemberHandle};
use synod_kv_state::{AuthStore, Command, KeyValue, Op, PublishedState, TxnRequest};

/// The delay between attempts to reach a quorum.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Whether a cluster's secrets are sealed, as one node sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SealState {
    /// Not sealed, and this node has no master key.
    NoKey,
    /// Not sealed, but a rotation would seal the secrets.
    Unsealed,
    /// Sealed, and this node can open the secrets.
    Sealed,
    /// Sealed, and this node cannot open the secrets.
    WrongKey,
}

/// Seals and opens values with the cluster's keyring. Cheap to clone.
#[derive(Clone)]
pub struct Sealer(Arc<Inner>);

struct Inner {
    /// The member of the first cell, which has the keyring.
    first: MemberHandle,
    masters: MasterKeys,
    /// The keyring that was decoded last, and the revision at which it was written.
    cached: RwLock<(i64, Arc<Keyring>)>,
}

fn read_key(published: &PublishedState<HostView>, key: &'static str) -> Result<Option<KeyValue>> {
    Ok(published.page(&single_key(key), 1, usize::MAX)?.pop())
}

/// Builds a transaction that replaces the keyring written at `revision`, or creates it for 0.
fn replace(revision: i64, keyring: &Keyring) -> Result<TxnRequest> {
    Ok(change_if(
        vec![mod_revision_eq(KEYRING, revision)],
        vec![put(KEYRING, keyring.encode()?, 0)],
    ))
}

/// Returns whether sealing would invalidate nothing: there are no keys, and no token has been
/// issued.
fn is_new_cluster(published: &PublishedState<HostView>) -> bool {
    published.revision() <= 1 && published.users().users.values().all(|user| user.hash.is_empty())
}

impl Sealer {
    /// Creates the sealer of a node. `first` is its member of the first cell.
    pub fn new(first: MemberHandle, masters: MasterKeys) -> Sealer {
        Sealer(Arc::new(Inner { first, masters, cached: RwLock::default() }))
    }

    fn keyring_in(&self, published: &PublishedState<HostView>) -> Result<(i64, Arc<Keyring>)> {
        let found = read_key(published, KEYRING)?;
        let cached = self.0.cached.read().unwrap_or_else(PoisonError::into_inner).clone();
        let Some(found) = found else { return Ok((0, Arc::default())) };
        if cached.0 == found.mod_revision {
            return Ok(cached);
        }
        let fresh = (found.mod_revision, Arc::new(Keyring::decode(&found.value, &self.0.masters)?));
        *self.0.cached.write().unwrap_or_else(PoisonError::into_inner) = fresh.clone();
        Ok(fresh)
    }

    fn keyring(&self) -> Result<Arc<Keyring>> {
        Ok(self.keyring_in(&self.0.first.published())?.1)
    }

    /// Returns whether the secrets are sealed, according to this node's applied state.
    pub fn state(&self) -> SealState {
        match self.keyring() {
            Ok(keyring) if keyring.is_empty() && self.0.masters.count() == 0 => SealState::NoKey,
            Ok(keyring) if keyring.is_empty() => SealState::Unsealed,
            Ok(keyring) if keyring.check().is_ok() => SealState::Sealed,
            _ => SealState::WrongKey,
        }
    }

    /// Returns the secret that signs login tokens and job tickets.
    pub fn signing_secret(&self, users: &AuthStore) -> Result<Bytes> {
        let keyring = self.keyring()?;
        if keyring.is_empty() { Ok(users.secret.clone()) } else { keyring.signing_secret() }
    }

    /// Returns every secret that has signed tickets, newest first. The earlier ones must admit nobody.
    pub fn signing_secrets(&self, users: &AuthStore) -> Vec<Bytes> {
        let sealed = self.keyring().map(|keyring| keyring.signing_secrets()).unwrap_or_default();
        [sealed, vec![users.secret.clone()]].concat()
    }

    /// Returns a short keyed hash of a text. It tells whether two texts are equal, and confirms no guess.
    /// A node without the key returns the same for all texts.
    pub fn tag(&self, users: &AuthStore, text: &str) -> String {
        let secret = self.signing_secret(users).ok().filter(|secret| !secret.is_empty());
        let hash = secret.map(|secret| keyring::derive(&keyring::derive(&secret, "tags"), text));
        hash.unwrap_or_default()[..4].iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// Returns the value to store under `name`, sealed if the cluster is. Run a read barrier first,
    /// or this node may not yet know that the cluster is sealed.
    pub fn seal(&self, name: &[u8], value: &[u8]) -> Result<Bytes> {
        let keyring = self.keyring()?;
        if keyring.is_empty() {
            Ok(Bytes::copy_from_slice(value))
        } else {
            keyring.seal(name, value)
        }
    }

    /// Returns the clear text of the value that is stored under `name`, whether it is sealed or not.
    pub fn open(&self, name: &[u8], value: &Bytes) -> Result<Bytes> {
        if is_sealed(value) { self.keyring()?.open(name, value) } else { Ok(value.clone()) }
    }

    /// Seals a new cluster. Call it before the node serves clients, so that no secret is written
    /// unsealed.
    pub async fn seal_new_cluster(&self) -> Result<()> {
        let Inner { first, masters, .. } = &*self.0;
        if masters.count() == 0 || !is_new_cluster(&first.published()) {
            return Ok(());
        }
        propose_until_done(first, |published| {
            if !is_new_cluster(published) {
                return Ok(None);
            }
            let create = replace(0, &Keyring::default().rotated(masters)?)?;
            Ok(Some(published.authorize_internal(Command::Txn(create))))
        })
        .await
    }

    /// Waits until this node has caught up, then wraps the data keys for each of its master keys.
    /// This lets a new cluster file replace the old one.
    pub async fn share_keyring(&self) -> Result<()> {
        let Inner { first, masters, .. } = &*self.0;
        while first.barrier().await.is_err() {
            tokio::time::sleep(RETRY_DELAY).await;
        }
        propose_until_done(first, |published| {
            let (revision, keyring) = self.keyring_in(published)?;
            let Some(shared) = keyring.shared_with(masters)? else { return Ok(None) };
            Ok(Some(published.authorize_internal(Command::Txn(replace(revision, &shared)?))))
        })
        .await
    }

    fn seal_puts(&self, op: &mut Op) -> Result<()> {
        match op {
            Op::Put(put) if put.key == S3_ACCESS && !put.ignore_value => {
                put.value = self.seal(&put.key, &put.value)?;
            }
            Op::Txn(txn) => self.seal_txn(txn)?,
            _ => {}
        }
        Ok(())
    }

    /// Seals the secrets that a client's transaction writes.
    pub(crate) fn seal_txn(&self, txn: &mut TxnRequest) -> Result<()> {
        txn.success.iter_mut().chain(&mut txn.failure).try_for_each(|op| self.seal_puts(op))
    }
}

/// Returns whether an operation writes the one secret that clients may write.
pub(crate) fn writes_secret(op: &Op) -> bool {
    match op {
        Op::Put(put) => put.key == S3_ACCESS,
        Op::Txn(txn) => txn.success.iter().chain(&txn.failure).any(writes_secret),
        Op::Range(_) | Op::Delete(_) => false,
    }
}

/// Seals the secrets that a client's operation writes.
pub(crate) async fn seal_op(cell: &Keyspace, op: &mut Op) -> Result<()> {
    cell.barrier().await?;
    cell.sealer().seal_puts(op)
}

/// Adds a data key, which invalidates all tokens and tickets and seals an unsealed cluster. In the
/// same transaction, each of `secrets` replaces the value of its key, if that exists. `key_is_lost`
/// allows the rotation even if this node cannot open the keyring.
pub async fn rotate(
    cell: &Keyspace,
    secrets: &[(&'static str, Vec<u8>)],
    key_is_lost: bool,
) -> Result<()> {
    let result = try_rotate(cell, secrets, key_is_lost).await;
    audit::log_change("SecretsRotate", if key_is_lost { "lost-key" } else { "" }, &result);
    result
}

async fn try_rotate(
    cell: &Keyspace,
    secrets: &[(&'static str, Vec<u8>)],
    key_is_lost: bool,
) -> Result<()> {
    let sealer = cell.sealer();
    if sealer.0.masters.count() == 0 {
        let reason = "nothing was changed: this node has neither a cluster-file nor a \
                   sealing-key-file. Without either file, only `synod object key --rotate` works";
        return Err(Error::Precondition(reason.into()));
    }
    cell.barrier().await?;
    let (revision, keyring) = sealer.keyring_in(&cell.handle().published())?;
    if !keyring.is_empty() && !key_is_lost {
        keyring.check()?;
    }
    let keyring = keyring.rotated(&sealer.0.masters)?;
    let mut txn = replace(revision, &keyring)?;
    for &(key, ref value) in secrets {
        let mod_revision =
            read_key(&cell.handle().published(), key)?.map_or(0, |kv| kv.mod_revision);
        txn.compare.push(mod_revision_eq(key, mod_revision));
        if mod_revision != 0 {
            txn.success.push(put(key, keyring.seal(key.as_bytes(), value)?, 0));
        }
    }
    if cell.commit_txn(txn).await?.0.succeeded {
        Ok(())
    } else {
        Err(Error::Unavailable("the secrets were changed concurrently: try again".into()))
    }
}
