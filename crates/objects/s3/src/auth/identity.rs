//! Request identities. The cluster's key pair has full access. A user's access to a bucket is that
//! of the user's roles on the key prefix `synod/s3/BUCKET/`.
//!
//! **Invariants**
//! - User key pairs are not stored. The secret key is derived from the cluster secret and the user
//!   number, which is never reused and changes with the password.
//! - A pair that was fetched with a certificate ends with it ([`CertificateBinding`]).
//! - A user's write commits only if the user still has permission at commit time.

use crate::access;
use crate::api::query::{decode, encode};
use crate::auth::binding::{CertificateBinding, SEPARATOR};
use crate::context::StoreContext;
use crate::error::{S3Error, S3Result};
use crate::metadata::keyspace::{
    self as keys, KeyPair, Keyspace, KeyspaceError, KeyspaceFuture, KvPair, WriteBatch,
};
use crate::metadata::keyspace::{ClusterSecret, Snapshot};
use http::StatusCode;
use ring::hmac;
use std::sync::Arc;
use synod_base::hex;
use synod_kv_coordination::txn::mod_revision_eq;
use synod_kv_coordination::{
    AuthAction, Principal, RequiredAccess, S3_USERS, UserId, check_roles, prefix_range,
};
use synod_kv_state::{AuthStore, KeyPermission};
use synod_s3_records::Loan;

/// The prefix of a user's access key. The user name follows.
const USER_KEY_PREFIX: &str = "user-";
/// Hex digits in a secret key (160 bits).
const SECRET_DIGITS: usize = 40;

/// The authenticated caller.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Requester {
    /// The holder of the cluster's key pair.
    Cluster,
    /// A cluster user, with the user number.
    User(String, u64),
    /// An anonymous caller.
    Anonymous,
}

/// A caller's identity, for matching against owners, grants and policies.
#[derive(Clone, Copy)]
pub struct Identity<'a> {
    pub requester: &'a Requester,
    /// The revision of the user store just before this user was added, if it was recorded.
    pub added_after: Option<u64>,
}

impl Identity<'_> {
    /// Returns whether a record that names a user refers to this caller. `number` is the user
    /// number in the record. A password change raises the user number, so `number` is compared with
    /// `added_after`, not with the caller's current number.
    pub fn is_user(&self, name: &str, number: u64) -> bool {
        self.requester.name() == Some(name) && self.added_after.is_none_or(|added| number > added)
    }
}

/// The revision of an object's record on which a permission depends, or 0 if the record did not
/// exist.
pub struct RevisionPin {
    pub key: Vec<u8>,
    pub revision: i64,
}

/// Returns the user whom an access key names, as its holder or its lender.
pub fn user_of_key(access_key: &str) -> Option<String> {
    let access_key = Loan::parse(access_key).map_or(access_key, |(_, lender)| lender);
    parse_access_key(access_key).map(|(user, _)| user)
}

fn parse_access_key(access_key: &str) -> Option<(String, Option<CertificateBinding>)> {
    let text = access_key.strip_prefix(USER_KEY_PREFIX)?;
    let (user, binding) = match text.split_once(SEPARATOR) {
        Some((user, binding)) => (user, Some(CertificateBinding::parse(binding)?)),
        None => (text, None),
    };
    Some((decode(user).ok()?, binding))
}

/// Derives a user's key pair from the stored cluster secret. Returns `None` if the stored value is
/// corrupt.
pub fn user_key_pair(
    secret: &[u8],
    user: &str,
    number: u64,
    binding: Option<&CertificateBinding>,
) -> Option<KeyPair> {
    Some(derive_key_pair(&synod_facts::if_readable(secret)?, user, number, binding))
}

/// Derives a user's key pair. The name is percent-encoded, since some clients cannot send all
/// characters.
fn derive_key_pair(
    secret: &ClusterSecret,
    user: &str,
    number: u64,
    binding: Option<&CertificateBinding>,
) -> KeyPair {
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret.secret.as_bytes());
    let mut access_key = format!("{USER_KEY_PREFIX}{}", encode(user));
    let text = match binding {
        None => format!("the objects of a user\n{number}\n{user}"),
        Some(binding) => {
            access_key = format!("{access_key}{SEPARATOR}{binding}");
            format!("the objects of a certificate\n{number}\n{access_key}")
        }
    };

    let mut secret_key = hex(hmac::sign(&key, text.as_bytes()).as_ref());
    secret_key.truncate(SECRET_DIGITS);
    KeyPair { access_key, secret_key }
}

/// Asks the common authorizer whether a principal's roles give a permission on a bucket. Only root
/// has permissions on the empty bucket name, which stands for the service.
fn roles_allow(
    users: &AuthStore,
    principal: &Principal,
    bucket: &str,
    permission: KeyPermission,
) -> bool {
    // Permissions on the store's metadata keys must not apply to a bucket of the same name.
    if bucket.is_empty() || keys::RECORD_KINDS.contains(&bucket) {
        return check_roles(users, principal, AuthAction::Call(RequiredAccess::Root)).is_ok();
    }
    let range = prefix_range(keys::bucket_grant_prefix(bucket).as_bytes());
    check_roles(users, principal, AuthAction::Keys(&range, permission)).is_ok()
}

/// Returns whether a user's roles allow writing a bucket. This is the check for [`WriteBatch::author`].
pub fn may_write(users: &AuthStore, user: &str, bucket: &str) -> bool {
    let principal = Principal::User(UserId::current(users, user.into()));
    roles_allow(users, &principal, bucket, KeyPermission::Write)
}

impl StoreContext {
    /// Returns the key pair and identity against which to verify a request that claims this access
    /// key.
    pub async fn resolve_signer(&self, access_key: Option<&str>) -> S3Result<(KeyPair, Requester)> {
        let cluster_pair = self.cluster_key_pair().await?;
        let Some(access_key) = access_key.filter(|key| *key != cluster_pair.access_key) else {
            return Ok((cluster_pair, Requester::Cluster));
        };
        // A user may have been removed, or the secrets rotated, just before the request.
        self.keys.barrier().await?;
        let cluster = self.cluster_key_pair().await?;
        let now_s = synod_clock::now_ms() / 1_000;
        if access_key != cluster.access_key
            && let Some((user, binding)) = parse_access_key(access_key)
            && !binding.as_ref().is_some_and(|binding| binding.has_ended(&self.keys.users(), now_s))
            && let Some((access, number)) = self.user_credentials(&user, binding.as_ref()).await?
        {
            return Ok((access, Requester::User(user, number)));
        }
        Ok((cluster, Requester::Cluster))
    }

    async fn cluster_key_pair(&self) -> S3Result<KeyPair> {
        let pair = self.keys.get(keys::KEY_PAIR_KEY.into()).await?;
        let pair =
            pair.ok_or_else(|| S3Error::unavailable("This node has just started; try again."))?;
        Ok(keys::decode(&pair)?)
    }

    /// Looks up the data that distinguishes the caller from earlier users of the same name.
    pub async fn identity<'a>(&self, requester: &'a Requester) -> S3Result<Identity<'a>> {
        let record = match requester.name() {
            Some(name) => self.keys.get(format!("{S3_USERS}{name}").into_bytes()).await?,
            None => None,
        };
        Ok(Identity {
            requester,
            added_after: record.map(|record| keys::decode(&record)).transpose()?,
        })
    }

    /// Looks up a user by name.
    pub fn find_user(&self, name: &str) -> S3Result<Requester> {
        let number = self.keys.user_number(name).ok_or_else(|| no_such_user(name))?;
        Ok(Requester::User(name.to_owned(), number))
    }

    /// Returns a user's key pair and user number.
    pub async fn user_credentials(
        &self,
        user: &str,
        binding: Option<&CertificateBinding>,
    ) -> S3Result<Option<(KeyPair, u64)>> {
        let Some(number) = self.keys.user_number(user) else { return Ok(None) };
        let secret = self.keys.get(keys::SECRET_KEY.into()).await?;
        let secret = secret.map(|secret| keys::decode::<ClusterSecret>(&secret)).transpose()?;
        Ok(secret.map(|secret| (derive_key_pair(&secret, user, number, binding), number)))
    }
}

impl Requester {
    /// Returns the user's name, if this is a user.
    pub fn name(&self) -> Option<&str> {
        match self {
            Requester::User(name, _) => Some(name),
            Requester::Cluster | Requester::Anonymous => None,
        }
    }

    /// Returns the user's number, or 0 if the caller is not a user.
    pub fn number(&self) -> u64 {
        match self {
            Requester::User(_, number) => *number,
            Requester::Cluster | Requester::Anonymous => 0,
        }
    }

    /// Returns the principal that the caller's key pair identifies. A user's pair becomes invalid
    /// when the password that it was derived from changes.
    fn principal(&self, users: &AuthStore) -> Principal {
        match self {
            Requester::Cluster => Principal::Member,
            Requester::User(name, number) => {
                let id = UserId::current(users, name.as_str().into());
                if id.number() == *number { Principal::User(id) } else { Principal::Anonymous }
            }
            Requester::Anonymous => Principal::Anonymous,
        }
    }

    fn has_permission(&self, ctx: &StoreContext, bucket: &str, permission: KeyPermission) -> bool {
        let users = ctx.keys.users();
        roles_allow(&users, &self.principal(&users), bucket, permission)
    }

    /// Describes the permission on an application that lets the caller read an object or list a prefix.
    pub fn check_application(
        &self,
        ctx: &StoreContext,
        bucket: &str,
        key: &str,
        is_prefix: bool,
    ) -> Option<String> {
        let user = self.name()?;
        let application =
            ctx.keys.shared_with(&self.principal(&ctx.keys.users()), bucket, key, is_prefix)?;
        Some(format!("a role of {user:?} may read the application {application}"))
    }

    /// Returns whether the caller has full access.
    pub fn is_root(&self, ctx: &StoreContext) -> bool {
        self.has_permission(ctx, "", KeyPermission::Write)
    }

    /// Rejects a caller without full access.
    pub fn require_root(&self, ctx: &StoreContext, operation: &str) -> S3Result<()> {
        if self.is_root(ctx) {
            return Ok(());
        }
        let message = format!(
            "Only a request signed with the cluster's S3 key pair, or by a user with the role root, can {operation}."
        );
        Err(S3Error::denied("AccessDenied", message))
    }

    /// Returns whether a bucket is visible to the caller.
    pub fn can_see(&self, ctx: &StoreContext, bucket: &str) -> bool {
        self.has_permission(ctx, bucket, KeyPermission::Read)
            || self.has_permission(ctx, bucket, KeyPermission::Write)
    }

    /// Checks that a role allows reading or writing the bucket, and describes the permission.
    pub fn check_role(&self, ctx: &StoreContext, bucket: &str, is_write: bool) -> S3Result<String> {
        let Requester::User(user, _) = self else {
            return match self {
                Requester::Cluster => Ok("the cluster's S3 key pair has full access".into()),
                _ => {
                    let message = "The request is not signed; `synod object key` shows the keys to sign with.";
                    Err(S3Error::denied("AccessDenied", message))
                }
            };
        };
        let allowed = self.has_permission(
            ctx,
            bucket,
            if is_write { KeyPermission::Write } else { KeyPermission::Read },
        );
        let right = if is_write { "WRITE" } else { "READ" };
        let keys = keys::bucket_grant_prefix(bucket);
        if allowed {
            return Ok(format!(
                "a role of {user:?} has {right} permission on the key prefix {keys}"
            ));
        }
        let message = format!(
            "None of the roles of {user:?} has {right} permission on the key prefix {keys}."
        );
        Err(S3Error::denied("AccessDenied", message))
    }

    /// Returns a context whose commits are authorized as this caller: by roles, or by the bucket's
    /// rules if they are still at `rules_revision`.
    pub fn restrict(
        &self,
        ctx: Arc<StoreContext>,
        bucket: &str,
        rules_revision: Option<i64>,
    ) -> Arc<StoreContext> {
        self.restrict_pinned(ctx, bucket, rules_revision, Vec::new())
    }

    /// Like [`Self::restrict`], but pinned objects can be written only while they are unchanged.
    pub fn restrict_pinned(
        &self,
        ctx: Arc<StoreContext>,
        bucket: &str,
        rules_revision: Option<i64>,
        pins: Vec<RevisionPin>,
    ) -> Arc<StoreContext> {
        match self {
            Requester::Cluster => ctx,
            Requester::User(..) | Requester::Anonymous => {
                let shared_ctx = ctx.clone();
                let requester = self.clone();
                let bucket = bucket.to_owned();
                let keyspace = AuthorizedKeyspace { ctx, requester, bucket, rules_revision, pins };
                Arc::new(shared_ctx.with_keys(Arc::new(keyspace)))
            }
        }
    }
}

/// A keyspace view that authorizes each commit as one caller.
struct AuthorizedKeyspace {
    ctx: Arc<StoreContext>,
    requester: Requester,
    bucket: String,
    /// The revision of the bucket rules that authorized the request. With `None`, only roles apply.
    rules_revision: Option<i64>,
    pins: Vec<RevisionPin>,
}

impl Keyspace for AuthorizedKeyspace {
    fn barrier(&self) -> KeyspaceFuture<'_, ()> {
        self.ctx.keys.barrier()
    }

    fn get(&self, key: Vec<u8>) -> KeyspaceFuture<'_, Option<KvPair>> {
        self.ctx.keys.get(key)
    }

    fn seal_key(&self, key: &[u8]) -> Result<Vec<u8>, KeyspaceError> {
        self.ctx.keys.seal_key(key)
    }

    fn open_key(&self, sealed: &[u8]) -> Result<Vec<u8>, KeyspaceError> {
        self.ctx.keys.open_key(sealed)
    }

    fn image_quota(&self, application: &str) -> Option<crate::ImageQuota> {
        self.ctx.keys.image_quota(application)
    }

    fn shared_with(
        &self,
        caller: &Principal,
        bucket: &str,
        key: &str,
        is_prefix: bool,
    ) -> Option<String> {
        self.ctx.keys.shared_with(caller, bucket, key, is_prefix)
    }

    fn snapshot(&self) -> Box<dyn Snapshot> {
        self.ctx.keys.snapshot()
    }

    fn commit(&self, mut change: WriteBatch) -> KeyspaceFuture<'_, bool> {
        if self.requester.has_permission(&self.ctx, &self.bucket, KeyPermission::Write) {
            if let Requester::User(user, _) = &self.requester {
                change.author = Some((user.clone(), self.bucket.clone()));
            }
            return self.ctx.keys.commit(change);
        }
        let Some(revision) = self.rules_revision else {
            return Box::pin(async { Err(KeyspaceError::Forbidden) });
        };
        let touched = |pin: &&RevisionPin| {
            change.puts.iter().any(|(key, _)| *key == pin.key)
                || change.deletes.iter().any(|range| range.key == pin.key)
        };
        let pins = self.pins.iter().filter(touched).map(|pin| (pin.key.clone(), pin.revision));
        let expected_revisions: Vec<_> =
            pins.chain([(access::rules_key(&self.bucket), revision)]).collect();
        change.conditions.extend(
            expected_revisions
                .iter()
                .map(|(key, mod_revision)| mod_revision_eq(key.clone(), *mod_revision)),
        );
        Box::pin(async move {
            if self.ctx.keys.commit(change).await? {
                return Ok(true);
            }
            for (key, revision) in expected_revisions {
                if self.ctx.keys.get(key).await?.map_or(0, |pair| pair.revision) != revision {
                    let reason =
                        "the bucket's policy, its ACL or the object changed during the request";
                    return Err(KeyspaceError::Unavailable(reason.into()));
                }
            }
            Ok(false)
        })
    }

    fn users(&self) -> Arc<AuthStore> {
        self.ctx.keys.users()
    }

    fn is_member(&self, node: &str) -> bool {
        self.ctx.keys.is_member(node)
    }
}

pub fn no_such_user(name: &str) -> S3Error {
    let message = format!("The user {name:?} does not exist.");
    S3Error::new(StatusCode::NOT_FOUND, "NoSuchEntity", message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::{Rights, TestCluster};

    async fn pair_of(nodes: &TestCluster, user: &str) -> KeyPair {
        let path = format!("/?synod-key={}", encode(user));
        let (status, _, message) = nodes.request_text("GET", &path, &[], "").await;
        assert_eq!(status, 200, "{message}");
        serde_json::from_str(&message).unwrap()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn roles_control_bucket_access() {
        let mut nodes = TestCluster::start().await;
        nodes
            .assert_responses(&[("PUT", "/b/x", "data", 200, ""), ("PUT", "/other", "", 200, "")])
            .await;
        nodes
            .assert_responses(&[("PUT", "/object", "", 200, ""), ("PUT", "/b/y", "data", 200, "")])
            .await;
        nodes.assert_responses(&[("GET", "/?synod-key=ann", "", 404, "NoSuchEntity")]).await;
        let read = Rights { number: 5, read: true, ..Rights::default() };
        let read_write = Rights { write: true, ..read };
        let user = "ann ä";
        nodes.keys.allow(user, "b", Some(read));
        nodes.keys.allow(user, "object", Some(read_write));
        let cluster = nodes.access.clone();
        let ann = pair_of(&nodes, user).await;
        nodes.access = ann.clone();
        let delete = "<Delete><Object><Key>x</Key></Object></Delete>";
        nodes
            .assert_responses(&[
                ("GET", "/b/x", "", 200, "data"),
                ("GET", "/b", "", 200, "<Key>x</Key>"),
                ("PUT", "/b/x", "new", 403, "WRITE permission on the key prefix synod/s3/b/"),
                ("DELETE", "/b/x", "", 403, "AccessDenied"),
                ("POST", "/b?delete=", delete, 200, "AccessDenied"),
                ("PUT", "/b?versioning=", "", 403, "AccessDenied"),
                ("GET", "/other", "", 403, "AccessDenied"),
                // That permission covers the object metadata keys, not a bucket named `object`.
                ("GET", "/object", "", 403, "AccessDenied"),
                ("PUT", "/new", "", 403, "AccessDenied"),
                ("GET", "/?synod-key=root", "", 403, "AccessDenied"),
                ("GET", "/", "", 200, "<Buckets><Bucket><Name>b</Name>"),
            ])
            .await;
        let (_, _, message) = nodes.request_text("GET", "/", &[], "").await;
        assert!(!message.contains("other"), "{message}");

        nodes.keys.allow(user, "b", Some(read_write));
        nodes.keys.allow(user, "new", Some(read_write));
        nodes
            .assert_responses(&[("PUT", "/b/x", "new", 200, ""), ("PUT", "/new", "", 200, "")])
            .await;
        // A copy needs read permission on its source.
        for (source, status) in [("b/x", 200), ("other/x", 403)] {
            let found =
                nodes.request_text("PUT", "/new/x", &[("x-amz-copy-source", source)], "").await.0;
            assert_eq!(found, status, "{source}");
        }
        // A new password, or a new user with the same name, gets a different key pair.
        nodes.keys.allow(user, "b", Some(Rights { number: 6, ..read_write }));
        nodes.keys.allow(user, "", Some(Rights { number: 6, ..Rights::default() }));
        nodes.assert_responses(&[("GET", "/b/x", "", 403, "SignatureDoesNotMatch")]).await;
        nodes.access = cluster.clone();
        let next = pair_of(&nodes, user).await;
        assert!(next.access_key == ann.access_key && next.secret_key != ann.secret_key);
        nodes.access = next;
        nodes.assert_responses(&[("GET", "/b/x", "", 200, "new")]).await;
        nodes.keys.allow(user, "", None);
        nodes.assert_responses(&[("GET", "/b/x", "", 403, "InvalidAccessKeyId")]).await;
        nodes.access = cluster;
        nodes.assert_responses(&[("GET", "/b/x", "", 200, "new")]).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn commit_fails_after_permission_is_revoked() {
        let nodes = TestCluster::start().await;
        let read_write = Rights { number: 5, read: true, write: true };
        nodes.keys.allow("ann", "b", Some(read_write));
        let dir = tempfile::tempdir().unwrap();
        let store = crate::disk::store::BlobStore::open(dir.path()).unwrap();
        let (ctx, _damaged) = StoreContext::new(
            "d",
            nodes.keys.clone(),
            crate::replicas::connector::PeerConnector(None),
            store,
        );
        let ctx = Requester::User("ann".into(), 5).restrict(Arc::new(ctx), "b", None);
        let mut change = WriteBatch::default();
        change.put(keys::object("b", "x"), &());
        assert_eq!(ctx.keys.commit(change.clone()).await, Ok(true));
        nodes.keys.allow("ann", "b", Some(Rights { write: false, ..read_write }));
        assert_eq!(ctx.keys.commit(change).await, Err(KeyspaceError::Forbidden));
    }
}
