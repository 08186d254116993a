//! Who may do what with a bucket and its objects. Roles, the bucket's policy and ACLs give one answer:
//! a statement that denies decides first, and then one rule that allows is enough.
//!
//! **Invariants**
//! - Who may do everything can read and remove a policy that denies him everything else.
//! - What a user writes by a policy or an ACL is agreed on only if the bucket's rules are still those by
//!   which he was let in.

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
/// What no policy denies to those who may do everything.
const OF_POLICIES: [&str; 3] = ["GetBucketPolicy", "PutBucketPolicy", "DeleteBucketPolicy"];

/// Where a bucket's rules are kept.
pub fn key(bucket: &str) -> Vec<u8> {
    keys::setting(bucket, SETTING)
}

/// What a bucket says of who may do what.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Rules {
    /// Its policy, as it was given.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    policy: Option<String>,
    /// See [`Policy::number`]. `None`: the policy was stored without a check of its principals.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    policy_number: Option<u64>,
    /// Its ACL. `None`: the cluster has all rights.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    grants: Option<Vec<Grant>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    block: Option<Block>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    ownership: Option<Ownership>,
}

/// What keeps a bucket from being opened to everybody.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Block {
    /// ACLs for everybody are refused.
    acls: bool,
    /// Those that are there do not count.
    ignores_acls: bool,
    /// Policies for everybody are refused.
    policies: bool,
    /// Those that are there count for the cluster's users alone.
    restricts: bool,
}

/// Who owns the objects that users write into a bucket.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
enum Ownership {
    /// Who wrote it.
    ObjectWriter,
    /// The same, unless he gives the bucket's owner all rights.
    BucketOwnerPreferred,
    /// The bucket's owner, and no ACL counts.
    BucketOwnerEnforced,
}

/// Whether somebody may do something, and which rule says so.
pub struct Verdict {
    pub allowed: bool,
    pub rule: String,
    /// The object as it must stay for this to hold.
    pin: Option<Pin>,
}

/// What is asked for: an action on a bucket, or on a version of an object.
#[derive(Clone, Copy)]
pub struct Wanted<'a> {
    pub action: &'static str,
    pub key: &'a str,
    pub version: Option<&'a str>,
}

impl<'a> Wanted<'a> {
    /// Reading an object, or one version of it.
    pub fn read(key: &'a str, version: Option<&'a str>) -> Wanted<'a> {
        let action = if version.is_some() { "GetObjectVersion" } else { "GetObject" };
        Wanted { action, key, version }
    }
}

/// A bucket's rules, ready to judge by.
pub struct Access {
    bucket: String,
    rules: Rules,
    /// A newer node may have taken a policy that this node does not understand.
    policy: Outcome<Policy>,
    /// Of the record; 0: there is none.
    pub revision: i64,
}

impl Access {
    /// The rules as this node has them.
    pub async fn read(hub: &Hub, bucket: &str) -> Outcome<Access> {
        let pair = hub.keys.get(key(bucket)).await?;
        let revision = pair.as_ref().map_or(0, |pair| pair.revision);
        let rules: Option<Rules> = pair.map(|pair| keys::decode(&pair)).transpose()?;
        let rules = rules.unwrap_or_default();
        let exists = |name: &str| hub.keys.rights(name, "").is_some();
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

    /// Whether `who` may do what is wanted by a request like this.
    pub async fn verdict(&self, call: &Call, who: &Who, wanted: Wanted<'_>) -> Outcome<Verdict> {
        Ok(Judge::new(self, call, who, wanted).await?.verdict())
    }

    fn block(&self) -> Block {
        self.rules.block.unwrap_or_default()
    }

    /// Most buckets have no policy, and most requests are made by who may do everything.
    fn is_unrestricted(&self, call: &Call) -> bool {
        self.rules.policy.is_none() && call.who == Who::Cluster
    }

    /// Refuses a request that may not give this property to the object that it creates.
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

    /// Refuses what no rule allows, or one denies. Returns the object on which the permission
    /// depends, if there is one.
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

/// What a request is about, as its bucket's rules see it. `None`: roles alone decide.
fn wanted(call: &Call) -> Option<Wanted<'_>> {
    let named = operation_in(&call.head.method, &call.query);
    let (key, version) = (&*call.key, call.version());
    let action = actions::of(&call.head.method, named, !key.is_empty(), version.is_some())?;
    Some(Wanted { action, key, version })
}

/// Whether a request is one of Synod's own that show an object's size, ETag or copies.
fn describes_object(call: &Call) -> bool {
    let named = operation_in(&call.head.method, &call.query);
    !call.key.is_empty() && matches!(named, "synod-explain" | "synod-holders")
}

/// Lets a request go on if its sender may make it: it can then change the bucket as far as he may.
pub async fn admit(mut call: Call) -> Outcome<Call> {
    if call.bucket.is_empty() {
        if call.who == Who::Anybody {
            call.who.permit(&call.hub, "", false)?;
        }
        call.hub = call.who.limit(call.hub, "", None);
        return Ok(call);
    }
    if call.who == Who::Anybody {
        // A policy that somebody has removed holds nowhere any more.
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
        // There each object is judged by itself.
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
