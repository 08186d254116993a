//! Request identities. The cluster's key pair has full access. A user's access to a bucket is that
//! of the user's roles on the key prefix `synod/s3/BUCKET/`.
//!
//! **Invariants**
//! - User key pairs are not stored. The secret key is derived from the cluster secret and the user
//!   number, which is never reused and changes with the password.
//! - A user's write commits only if the user still has permission at commit time.

use crate::access;
use crate::blob_id::hex;
use crate::error::{Outcome, Refused};
use crate::hub::Hub;
use crate::keyspace::{self as keys, Access, Change, Fault, Keyspace, Later, Pair};
use crate::keyspace::{Secret, Snapshot};
use crate::query::{decode, encode};
use http::StatusCode;
use ring::hmac;
use std::sync::Arc;
use synod_coord::txn::written_at;
use synod_coord::{Action, Need, S3_USERS, UserId, Who as Principal, by_roles, prefix_range};
use synod_mvcc::{Right, Users};

/// The prefix of a user's access key. The user name follows.
const OF_USER: &str = "user-";
/// Hex digits in a secret key (160 bits).
const SECRET_DIGITS: usize = 40;

/// The authenticated caller.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Who {
    /// The holder of the cluster's key pair.
    Cluster,
    /// A cluster user, with the user number.
    User(String, u64),
    /// An anonymous caller.
    Anybody,
}

/// A caller, as owners, grants and policies are matched against them.
#[derive(Clone, Copy)]
pub struct Identity<'a> {
    pub who: &'a Who,
    /// The revision of users just before this user was added, if that was recorded.
    pub added_after: Option<u64>,
}

impl Identity<'_> {
    /// Returns whether a record that names a user means this caller. `number` is the user number in
    /// the record. A new password raises the user number, so it is compared with `added_after`, not
    /// with the caller's current number.
    pub fn is(&self, name: &str, number: u64) -> bool {
        self.who.name() == Some(name) && self.added_after.is_none_or(|added| number > added)
    }
}

/// An object's record at the revision on which a permission depends; 0: there was none.
pub struct Pin {
    pub key: Vec<u8>,
    pub revision: i64,
}

/// Returns the user whom an access key names.
pub fn user_of(access_key: &str) -> Option<String> {
    decode(access_key.strip_prefix(OF_USER)?).ok()
}

/// Derives a user's pair from the stored value of the secret. `None`: the value is damaged.
pub fn pair_of_user(secret: &[u8], user: &str, number: u64) -> Option<Access> {
    Some(pair(&serde_json::from_slice(secret).ok()?, user, number))
}

/// Derives a user's key pair. The name is percent-encoded, since some clients cannot send all
/// characters.
fn pair(secret: &Secret, user: &str, number: u64) -> Access {
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret.secret.as_bytes());
    let text = format!("the objects of a user\n{number}\n{user}");
    let mut secret_key = hex(hmac::sign(&key, text.as_bytes()).as_ref());
    secret_key.truncate(SECRET_DIGITS);
    Access { access_key: format!("{OF_USER}{}", encode(user)), secret_key }
}

/// Asks the common authorizer whether a principal's roles give a right on a bucket. Only root has
/// rights on the empty bucket name, which stands for the service.
fn roles_allow(users: &Users, principal: &Principal, bucket: &str, right: Right) -> bool {
    // Permissions on the store's metadata keys must not apply to a bucket of the same name.
    if bucket.is_empty() || keys::KINDS.contains(&bucket) {
        return by_roles(users, principal, Action::Call(Need::Root)).is_ok();
    }
    let range = prefix_range(keys::of_bucket(bucket).as_bytes());
    by_roles(users, principal, Action::Keys(&range, right)).is_ok()
}

/// Returns whether a user's roles allow writing a bucket. This is the check for [`Change::by`].
pub fn may_write(users: &Users, user: &str, bucket: &str) -> bool {
    let principal = Principal::User(UserId::current(users, user.into()));
    roles_allow(users, &principal, bucket, Right::Write)
}

impl Hub {
    /// Returns the key pair and identity against which to verify a request that claims this access
    /// key.
    pub async fn signer(&self, access_key: Option<&str>) -> Outcome<(Access, Who)> {
        let known = self.cluster_pair().await?;
        let Some(access_key) = access_key.filter(|key| *key != known.access_key) else {
            return Ok((known, Who::Cluster));
        };
        // A user may have been removed, or the secrets rotated, just before the request.
        self.keys.barrier().await?;
        let cluster = self.cluster_pair().await?;
        if let Some(user) = user_of(access_key).filter(|_| access_key != cluster.access_key)
            && let Some((access, number)) = self.user(&user).await?
        {
            return Ok((access, Who::User(user, number)));
        }
        Ok((cluster, Who::Cluster))
    }

    async fn cluster_pair(&self) -> Outcome<Access> {
        let pair = self.keys.get(keys::ACCESS.into()).await?;
        let pair = pair.ok_or_else(|| Refused::later("This node has just started; try again."))?;
        Ok(keys::decode(&pair)?)
    }

    /// Looks up the data that distinguishes the caller from earlier users of the same name.
    pub async fn identity<'a>(&self, who: &'a Who) -> Outcome<Identity<'a>> {
        let mark = match who.name() {
            Some(name) => self.keys.get(format!("{S3_USERS}{name}").into_bytes()).await?,
            None => None,
        };
        Ok(Identity { who, added_after: mark.map(|mark| keys::decode(&mark)).transpose()? })
    }

    /// Looks up a user by name.
    pub fn user_named(&self, name: &str) -> Outcome<Who> {
        let number = self.keys.user_number(name).ok_or_else(|| no_user(name))?;
        Ok(Who::User(name.to_owned(), number))
    }

    /// Returns a user's key pair and user number.
    pub async fn user(&self, user: &str) -> Outcome<Option<(Access, u64)>> {
        let Some(number) = self.keys.user_number(user) else { return Ok(None) };
        let secret = self.keys.get(keys::SECRET.into()).await?;
        let secret = secret.map(|secret| keys::decode::<Secret>(&secret)).transpose()?;
        Ok(secret.map(|secret| (pair(&secret, user, number), number)))
    }
}

impl Who {
    /// Returns the user's name, if this is a user.
    pub fn name(&self) -> Option<&str> {
        match self {
            Who::User(name, _) => Some(name),
            Who::Cluster | Who::Anybody => None,
        }
    }

    /// Returns the user's number, or 0 if this is no user.
    pub fn number(&self) -> u64 {
        match self {
            Who::User(_, number) => *number,
            Who::Cluster | Who::Anybody => 0,
        }
    }

    /// Returns the principal that the caller's key pair stands for. A user's pair ends with the
    /// password that it was derived for.
    fn principal(&self, users: &Users) -> Principal {
        match self {
            Who::Cluster => Principal::Member,
            Who::User(name, number) => {
                let id = UserId::current(users, name.as_str().into());
                if id.number() == *number { Principal::User(id) } else { Principal::Nobody }
            }
            Who::Anybody => Principal::Nobody,
        }
    }

    fn has(&self, hub: &Hub, bucket: &str, right: Right) -> bool {
        let users = hub.keys.users();
        roles_allow(&users, &self.principal(&users), bucket, right)
    }

    /// Returns whether the caller has full access.
    pub fn is_root(&self, hub: &Hub) -> bool {
        self.has(hub, "", Right::Write)
    }

    /// Rejects a caller without full access.
    pub fn need_root(&self, hub: &Hub, what: &str) -> Outcome<()> {
        if self.is_root(hub) {
            return Ok(());
        }
        let message =
            format!("Only the cluster's key pair, or a user with the role root, can {what}.");
        Err(Refused::denied("AccessDenied", message))
    }

    /// Returns whether a bucket is visible to the caller.
    pub fn sees(&self, hub: &Hub, bucket: &str) -> bool {
        self.has(hub, bucket, Right::Read) || self.has(hub, bucket, Right::Write)
    }

    /// Checks that a role allows reading or writing the bucket, and describes the permission.
    pub fn permit(&self, hub: &Hub, bucket: &str, writes: bool) -> Outcome<String> {
        let Who::User(user, _) = self else {
            return match self {
                Who::Cluster => Ok("the cluster's key pair may do everything".into()),
                _ => {
                    let message = "The request is not signed; `synod object key` shows the keys to sign with.";
                    Err(Refused::denied("AccessDenied", message))
                }
            };
        };
        let may = self.has(hub, bucket, if writes { Right::Write } else { Right::Read });
        let (right, keys) = (if writes { "WRITE" } else { "READ" }, keys::of_bucket(bucket));
        if may {
            return Ok(format!("a role of {user:?} has {right} on the keys {keys}"));
        }
        let message = format!("None of the roles of {user:?} has {right} on the keys {keys}.");
        Err(Refused::denied("AccessDenied", message))
    }

    /// Returns a hub whose commits are authorized as this caller: by roles, or by the bucket's
    /// rules if they are still at revision `rules`.
    pub fn limit(&self, hub: Arc<Hub>, bucket: &str, rules: Option<i64>) -> Arc<Hub> {
        self.limit_pinned(hub, bucket, rules, Vec::new())
    }

    /// Like [`Self::limit`], but pinned objects can be written only while they are unchanged.
    pub fn limit_pinned(
        &self,
        hub: Arc<Hub>,
        bucket: &str,
        rules: Option<i64>,
        pins: Vec<Pin>,
    ) -> Arc<Hub> {
        match self {
            Who::Cluster => hub,
            Who::User(..) | Who::Anybody => {
                let all = hub.clone();
                let (who, bucket) = (self.clone(), bucket.to_owned());
                let limited = Limited { hub, who, bucket, rules, pins };
                Arc::new(all.with_keys(Arc::new(limited)))
            }
        }
    }
}

/// A keyspace view that authorizes each commit as one caller.
struct Limited {
    hub: Arc<Hub>,
    who: Who,
    bucket: String,
    /// The revision of the bucket rules that authorized the request. With `None`, only roles apply.
    rules: Option<i64>,
    pins: Vec<Pin>,
}

impl Keyspace for Limited {
    fn barrier(&self) -> Later<'_, ()> {
        self.hub.keys.barrier()
    }

    fn get(&self, key: Vec<u8>) -> Later<'_, Option<Pair>> {
        self.hub.keys.get(key)
    }

    fn snapshot(&self) -> Box<dyn Snapshot> {
        self.hub.keys.snapshot()
    }

    fn commit(&self, mut change: Change) -> Later<'_, bool> {
        if self.who.has(&self.hub, &self.bucket, Right::Write) {
            if let Who::User(user, _) = &self.who {
                change.by = Some((user.clone(), self.bucket.clone()));
            }
            return self.hub.keys.commit(change);
        }
        let Some(revision) = self.rules else {
            return Box::pin(async { Err(Fault::Forbidden) });
        };
        let touched = |pin: &&Pin| {
            change.puts.iter().any(|(key, _)| *key == pin.key)
                || change.deletes.iter().any(|range| range.key == pin.key)
        };
        let pins = self.pins.iter().filter(touched).map(|pin| (pin.key.clone(), pin.revision));
        let premises: Vec<_> = pins.chain([(access::key(&self.bucket), revision)]).collect();
        change.conditions.extend(premises.iter().map(|(key, at)| written_at(key.clone(), *at)));
        Box::pin(async move {
            if self.hub.keys.commit(change).await? {
                return Ok(true);
            }
            for (key, revision) in premises {
                if self.hub.keys.get(key).await?.map_or(0, |pair| pair.revision) != revision {
                    let why = "the bucket's policy or ACL, or the object, was changed";
                    return Err(Fault::Unavailable(why.into()));
                }
            }
            Ok(false)
        })
    }

    fn users(&self) -> Arc<Users> {
        self.hub.keys.users()
    }

    fn is_member(&self, node: &str) -> bool {
        self.hub.keys.is_member(node)
    }
}

pub fn no_user(name: &str) -> Refused {
    let message = format!("The cluster has no user {name:?}.");
    Refused::new(StatusCode::NOT_FOUND, "NoSuchEntity", message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::{Nodes, Rights};

    async fn pair_of(nodes: &Nodes, user: &str) -> Access {
        let path = format!("/?synod-key={}", encode(user));
        let (status, _, words) = nodes.told("GET", &path, &[], "").await;
        assert_eq!(status, 200, "{words}");
        serde_json::from_str(&words).expect("a pair")
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn users_do_what_their_roles_may_do_in_a_bucket() {
        let mut nodes = Nodes::start().await;
        nodes.all_tell(&[("PUT", "/b/x", "data", 200, ""), ("PUT", "/other", "", 200, "")]).await;
        nodes.all_tell(&[("PUT", "/object", "", 200, ""), ("PUT", "/b/y", "data", 200, "")]).await;
        nodes.all_tell(&[("GET", "/?synod-key=ann", "", 404, "NoSuchEntity")]).await;
        let read = Rights { number: 5, read: true, ..Rights::default() };
        let both = Rights { write: true, ..read };
        let user = "ann ä";
        nodes.keys.allow(user, "b", Some(read));
        nodes.keys.allow(user, "object", Some(both));
        let cluster = nodes.access.clone();
        let ann = pair_of(&nodes, user).await;
        nodes.access = ann.clone();
        let delete = "<Delete><Object><Key>x</Key></Object></Delete>";
        nodes
            .all_tell(&[
                ("GET", "/b/x", "", 200, "data"),
                ("GET", "/b", "", 200, "<Key>x</Key>"),
                ("PUT", "/b/x", "new", 403, "WRITE on the keys synod/s3/b/"),
                ("DELETE", "/b/x", "", 403, "AccessDenied"),
                ("POST", "/b?delete=", delete, 200, "AccessDenied"),
                ("PUT", "/b?versioning=", "", 403, "AccessDenied"),
                ("GET", "/other", "", 403, "AccessDenied"),
                // That right is on heads of objects.
                ("GET", "/object", "", 403, "AccessDenied"),
                ("PUT", "/new", "", 403, "AccessDenied"),
                ("GET", "/?synod-key=root", "", 403, "AccessDenied"),
                ("GET", "/", "", 200, "<Buckets><Bucket><Name>b</Name>"),
            ])
            .await;
        let (_, _, words) = nodes.told("GET", "/", &[], "").await;
        assert!(!words.contains("other"), "{words}");

        nodes.keys.allow(user, "b", Some(both));
        nodes.keys.allow(user, "new", Some(both));
        nodes.all_tell(&[("PUT", "/b/x", "new", 200, ""), ("PUT", "/new", "", 200, "")]).await;
        // A copy needs the right to read its source.
        for (source, status) in [("b/x", 200), ("other/x", 403)] {
            let found = nodes.told("PUT", "/new/x", &[("x-amz-copy-source", source)], "").await.0;
            assert_eq!(found, status, "{source}");
        }
        // Another password, or another user of that name, has another pair.
        nodes.keys.allow(user, "b", Some(Rights { number: 6, ..both }));
        nodes.keys.allow(user, "", Some(Rights { number: 6, ..Rights::default() }));
        nodes.all_tell(&[("GET", "/b/x", "", 403, "SignatureDoesNotMatch")]).await;
        nodes.access = cluster.clone();
        let next = pair_of(&nodes, user).await;
        assert!(next.access_key == ann.access_key && next.secret_key != ann.secret_key);
        nodes.access = next;
        nodes.all_tell(&[("GET", "/b/x", "", 200, "new")]).await;
        nodes.keys.allow(user, "", None);
        nodes.all_tell(&[("GET", "/b/x", "", 403, "InvalidAccessKeyId")]).await;
        nodes.access = cluster;
        nodes.all_tell(&[("GET", "/b/x", "", 200, "new")]).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn what_is_agreed_on_when_the_right_is_gone_changes_nothing() {
        let nodes = Nodes::start().await;
        let both = Rights { number: 5, read: true, write: true };
        nodes.keys.allow("ann", "b", Some(both));
        let dir = tempfile::tempdir().expect("a folder");
        let store = crate::store::Store::open(dir.path()).expect("a store");
        let (hub, _damaged) = Hub::new("d", nodes.keys.clone(), crate::dial::Dialler(None), store);
        let hub = Who::User("ann".into(), 5).limit(Arc::new(hub), "b", None);
        let mut change = Change::default();
        change.put(keys::object("b", "x"), &());
        assert_eq!(hub.keys.commit(change.clone()).await, Ok(true));
        nodes.keys.allow("ann", "b", Some(Rights { write: false, ..both }));
        assert_eq!(hub.keys.commit(change).await, Err(Fault::Forbidden));
    }
}
