//! Authorization for buckets and objects. Roles, the bucket policy and ACLs combine into one
//! decision: an explicit deny wins, and otherwise any one allow suffices.
//!
//! **Invariants**
//! - Root can always read and delete a policy, even one that denies root everything else.
//! - A write authorized by a policy or ACL commits only if the bucket's rules are unchanged since
//!   authorization.

mod acl;
mod actions;
mod calls;
mod condition;
mod facts;
mod implied;
mod json;
mod judge;
mod pattern;
mod policy;

pub use acl::{Grant, Owner};
pub use actions::BYPASS;
pub use calls::{
    Right, get_acl, get_block, get_ownership, get_policy, of_new_bucket, of_new_object,
    policy_status, remove_block, remove_ownership, remove_policy, renew, rights, set_acl,
    set_block, set_ownership, set_policy,
};
pub use implied::Property;

use crate::error::{Outcome, Refused};
use crate::hub::Hub;
use crate::keyspace as keys;
use crate::publish::find_bucket;
use crate::router::{Call, operation_in};
use crate::users::{Pin, Who};
use http::{Method, StatusCode};
use judge::Judge;
use policy::Policy;
use serde::{Deserialize, Serialize};

/// The name of the setting.
const SETTING: &str = "access";
/// Actions that no policy can deny to root.
const OF_POLICIES: [&str; 3] = ["GetBucketPolicy", "PutBucketPolicy", "DeleteBucketPolicy"];

/// Returns the key of a bucket's access rules.
pub fn key(bucket: &str) -> Vec<u8> {
    keys::setting(bucket, SETTING)
}

/// A bucket's access rules.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Rules {
    /// The policy text, verbatim.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    policy: Option<String>,
    /// See [`Policy::number`]. `None`: the policy was stored without a check of its principals.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    policy_number: Option<u64>,
    /// The bucket ACL. `None` gives the cluster full control.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    grants: Option<Vec<Grant>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    block: Option<Block>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    ownership: Option<Ownership>,
}

/// A bucket's public access block.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Block {
    /// `BlockPublicAcls`: rejects public ACLs.
    acls: bool,
    /// `IgnorePublicAcls`: ignores existing public ACLs.
    ignores_acls: bool,
    /// `BlockPublicPolicy`: rejects public policies.
    policies: bool,
    /// `RestrictPublicBuckets`: limits existing public policies to authenticated users.
    restricts: bool,
}

/// A bucket's object ownership setting.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
enum Ownership {
    /// The writer owns the object.
    ObjectWriter,
    /// The writer owns the object, unless it grants `bucket-owner-full-control`.
    BucketOwnerPreferred,
    /// The bucket owner owns all objects, and ACLs are disabled.
    BucketOwnerEnforced,
}

/// An authorization decision and the deciding rule.
pub struct Verdict {
    pub allowed: bool,
    pub rule: String,
    /// The object revision on which the decision depends.
    pin: Option<Pin>,
}

/// A requested action on a bucket or an object version.
#[derive(Clone, Copy)]
pub struct Wanted<'a> {
    pub action: &'static str,
    pub key: &'a str,
    pub version: Option<&'a str>,
}

impl<'a> Wanted<'a> {
    /// Returns the action for reading an object or one of its versions.
    pub fn read(key: &'a str, version: Option<&'a str>) -> Wanted<'a> {
        let action = if version.is_some() { "GetObjectVersion" } else { "GetObject" };
        Wanted { action, key, version }
    }
}

/// A bucket's parsed access rules.
pub struct Access {
    bucket: String,
    rules: Rules,
    /// The policy, or an error if a newer node accepted one that this node cannot parse.
    policy: Outcome<Policy>,
    /// The revision of the record, or 0 if there is none.
    pub revision: i64,
}

impl Access {
    /// Reads the rules from the local replica.
    pub async fn read(hub: &Hub, bucket: &str) -> Outcome<Access> {
        let pair = hub.keys.get(key(bucket)).await?;
        let revision = pair.as_ref().map_or(0, |pair| pair.revision);
        let rules: Option<Rules> = pair.map(|pair| keys::decode(&pair)).transpose()?;
        let rules = rules.unwrap_or_default();
        let exists = |name: &str| hub.keys.user_number(name).is_some();
        let policy = match &rules.policy {
            Some(text) => Policy::load(bucket, text, rules.policy_number, exists),
            None => Ok(Policy::default()),
        };
        let policy = policy.map_err(|refused| Refused::internal(refused.message));
        Ok(Access { bucket: bucket.to_owned(), rules, policy, revision })
    }

    fn policy(&self) -> Outcome<&Policy> {
        self.policy.as_ref().map_err(Refused::clone)
    }

    /// Decides whether `who` may perform the action in the context of this request.
    pub async fn verdict(&self, call: &Call, who: &Who, wanted: Wanted<'_>) -> Outcome<Verdict> {
        Ok(Judge::new(self, call, who, wanted).await?.verdict())
    }

    fn block(&self) -> Block {
        self.rules.block.unwrap_or_default()
    }

    /// Detects the common case: no policy, and a request signed with the cluster's key pair.
    fn is_unrestricted(&self, call: &Call) -> bool {
        self.rules.policy.is_none() && call.who == Who::Cluster
    }

    /// Rejects a request that may not set this property on the object that it creates.
    pub async fn need_property(&self, call: &Call, property: &Property) -> Outcome<()> {
        if self.is_unrestricted(call) {
            return Ok(());
        }
        let wanted = Wanted { action: property.action, key: &call.key, version: None };
        let verdict = Judge::new(self, call, &call.who, wanted).await?.of_property(property);
        if verdict.allowed {
            return Ok(());
        }
        let (action, rule) = (property.action, capital(&verdict.rule));
        Err(Refused::denied("AccessDenied", format!("The request also needs s3:{action}. {rule}.")))
    }

    /// Rejects an action that is denied or not allowed. Returns the object revision on which the
    /// permission depends, if any.
    pub async fn need(&self, call: &Call, wanted: Wanted<'_>) -> Outcome<Option<Pin>> {
        let is_free = OF_POLICIES.contains(&wanted.action) && call.who.is_root(&call.hub);
        if self.is_unrestricted(call) || is_free {
            return Ok(None);
        }
        let verdict = self.verdict(call, &call.who, wanted).await?;
        if verdict.allowed {
            return Ok(verdict.pin);
        }
        let is_new = wanted.action == "CreateBucket";
        match find_bucket(&call.hub, &self.bucket).await {
            Ok(_) if is_new && call.who != Who::Anybody => {
                let message = format!("The bucket {:?} is there, and not yours.", self.bucket);
                return Err(Refused::new(StatusCode::CONFLICT, "BucketAlreadyExists", message));
            }
            Err(refused) if !is_new => return Err(refused),
            _ => {}
        }
        let hint = match call.who {
            Who::Anybody => "; `synod object key` shows the keys to sign with",
            _ => "",
        };
        let message = format!("{}{hint}.", capital(&verdict.rule));
        Err(Refused::denied("AccessDenied", message))
    }
}

fn capital(text: &str) -> String {
    let mut rest = text.chars();
    rest.next().map(|first| first.to_uppercase().chain(rest).collect()).unwrap_or_default()
}

/// Returns the request's policy action, or `None` if only roles apply.
fn wanted(call: &Call) -> Option<Wanted<'_>> {
    let named = operation_in(&call.head.method, &call.query);
    let (key, version) = (&*call.key, call.version());
    let action = actions::of(&call.head.method, named, !key.is_empty(), version.is_some())?;
    Some(Wanted { action, key, version })
}

/// Returns whether a request is a Synod extension that reveals an object's size, ETag or replicas.
fn describes_object(call: &Call) -> bool {
    let named = operation_in(&call.head.method, &call.query);
    !call.key.is_empty() && matches!(named, "synod-explain" | "synod-holders")
}

/// Authorizes a request, and restricts its writes to the caller's permissions.
pub async fn admit(mut call: Call) -> Outcome<Call> {
    if call.bucket.is_empty() {
        if call.who == Who::Anybody {
            call.who.permit(&call.hub, "", false)?;
        }
        call.hub = call.who.limit(call.hub, "", None);
        return Ok(call);
    }
    if call.who == Who::Anybody {
        // A deleted policy must stop applying on all nodes immediately.
        call.hub.keys.barrier().await?;
    }
    let access = Access::read(&call.hub, &call.bucket).await?;
    let reads = call.head.method == Method::GET || call.head.method == Method::HEAD;
    let many = operation_in(&call.head.method, &call.query) == "delete" && call.key.is_empty();
    let mut pins = Vec::new();
    match wanted(&call) {
        Some(wanted) => {
            pins.extend(access.need(&call, wanted).await?);
            implied::check(&access, &call, wanted).await?;
        }
        // `DeleteObjects` authorizes each object separately.
        None if many => {}
        None => {
            call.who.permit(&call.hub, &call.bucket, !reads)?;
            // Root is exempt, in order to find out why a policy denies something.
            if describes_object(&call) && !call.who.is_root(&call.hub) {
                access.need(&call, Wanted::read(&call.key, call.version())).await?;
            }
        }
    }
    let revision = (!reads).then_some(access.revision);
    call.hub = call.who.limit_pinned(call.hub, &call.bucket, revision, pins);
    Ok(call)
}

#[cfg(test)]
mod evaluation_tests;
#[cfg(test)]
mod tests;
