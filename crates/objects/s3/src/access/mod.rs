//! Authorization for buckets and objects. Roles, the bucket policy and ACLs combine into one
//! decision: an explicit deny wins, and otherwise any one allow suffices.
//!
//! **Invariants**
//! - Root can always read and delete a policy, even one that denies root everything else.
//! - A write authorized by a policy or ACL commits only if the bucket's rules are unchanged since
//!   authorization.

mod acl;
mod actions;
mod condition;
mod condition_keys;
mod evaluator;
mod handlers;
mod implied;
mod json;
mod pattern;
mod policy;

pub use acl::{Grant, Owner};
pub use actions::BYPASS_GOVERNANCE;
pub use handlers::{
    ActionDecision, delete_ownership, delete_policy, delete_public_access_block,
    explain_permissions, get_acl, get_ownership, get_policy, get_policy_status,
    get_public_access_block, new_bucket_rules, new_object_acl, put_acl, put_ownership, put_policy,
    put_public_access_block, reapply_bucket_acl,
};
pub use implied::ImpliedAction;

use crate::api::router::{S3Request, subresource_of};
use crate::auth::identity::{Requester, RevisionPin};
use crate::context::StoreContext;
use crate::error::{S3Error, S3Result};
use crate::metadata::commit::find_bucket;
use crate::metadata::keyspace as keys;
use evaluator::Evaluator;
use http::{Method, StatusCode};
use policy::BucketPolicy;
use serde::{Deserialize, Serialize};

/// The name of the setting.
const SETTING: &str = "access";
/// Actions that no policy can deny to root.
const POLICY_ACTIONS: [&str; 3] = ["GetBucketPolicy", "PutBucketPolicy", "DeleteBucketPolicy"];

/// Returns the key of a bucket's access rules.
pub fn rules_key(bucket: &str) -> Vec<u8> {
    keys::setting(bucket, SETTING)
}

/// A bucket's access rules.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct AccessRules {
    /// The policy text, verbatim.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    policy: Option<String>,
    /// See [`BucketPolicy::number`]. `None`: the policy was stored without a check of its principals.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    policy_number: Option<u64>,
    /// The bucket ACL. `None` gives the cluster full control.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    grants: Option<Vec<Grant>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    block: Option<PublicAccessBlock>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    ownership: Option<Ownership>,
}

/// A bucket's public access block.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct PublicAccessBlock {
    /// `BlockPublicAcls`: rejects public ACLs.
    #[serde(rename = "acls")]
    block_public_acls: bool,
    /// `IgnorePublicAcls`: ignores existing public ACLs.
    #[serde(rename = "ignores_acls")]
    ignore_public_acls: bool,
    /// `BlockPublicPolicy`: rejects public policies.
    #[serde(rename = "policies")]
    block_public_policy: bool,
    /// `RestrictPublicBuckets`: limits existing public policies to authenticated users.
    #[serde(rename = "restricts")]
    restrict_public_buckets: bool,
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
pub struct AccessDecision {
    pub allowed: bool,
    pub rule: String,
    /// The object revision on which the decision depends.
    pin: Option<RevisionPin>,
}

/// A requested action on a bucket or an object version.
#[derive(Clone, Copy)]
pub struct AccessRequest<'a> {
    pub action: &'static str,
    pub key: &'a str,
    pub version: Option<&'a str>,
}

impl<'a> AccessRequest<'a> {
    /// Returns the action for reading an object or one of its versions.
    pub fn read(key: &'a str, version: Option<&'a str>) -> AccessRequest<'a> {
        let action = if version.is_some() { "GetObjectVersion" } else { "GetObject" };
        AccessRequest { action, key, version }
    }
}

/// A bucket's parsed access rules.
pub struct BucketAccess {
    bucket: String,
    rules: AccessRules,
    /// The policy, or an error if a newer node accepted one that this node cannot parse.
    policy: S3Result<BucketPolicy>,
    /// The revision of the record, or 0 if there is none.
    pub revision: i64,
}

impl BucketAccess {
    /// Reads the rules from the local replica.
    pub async fn load(ctx: &StoreContext, bucket: &str) -> S3Result<BucketAccess> {
        let pair = ctx.keys.get(rules_key(bucket)).await?;
        let revision = pair.as_ref().map_or(0, |pair| pair.revision);
        let rules: Option<AccessRules> = pair.map(|pair| keys::decode(&pair)).transpose()?;
        let rules = rules.unwrap_or_default();
        let exists = |name: &str| ctx.keys.user_number(name).is_some();
        let policy = match &rules.policy {
            Some(text) => BucketPolicy::load(bucket, text, rules.policy_number, exists),
            None => Ok(BucketPolicy::default()),
        };
        let policy = policy.map_err(|error| S3Error::internal(error.message));
        Ok(BucketAccess { bucket: bucket.to_owned(), rules, policy, revision })
    }

    fn policy(&self) -> S3Result<&BucketPolicy> {
        self.policy.as_ref().map_err(S3Error::clone)
    }

    /// Decides whether `requester` may perform the action in the context of this request.
    pub async fn evaluate(
        &self,
        call: &S3Request,
        requester: &Requester,
        requested: AccessRequest<'_>,
    ) -> S3Result<AccessDecision> {
        Ok(Evaluator::new(self, call, requester, requested).await?.evaluate())
    }

    fn public_access_block(&self) -> PublicAccessBlock {
        self.rules.block.unwrap_or_default()
    }

    /// Detects the common case: no policy, and a request signed with the cluster's key pair.
    fn is_unrestricted(&self, call: &S3Request) -> bool {
        self.rules.policy.is_none() && call.requester == Requester::Cluster
    }

    /// Rejects a request that may not set this property on the object that it creates.
    pub async fn require_implied(&self, call: &S3Request, implied: &ImpliedAction) -> S3Result<()> {
        if self.is_unrestricted(call) {
            return Ok(());
        }
        let request = AccessRequest { action: implied.action, key: &call.key, version: None };
        let verdict =
            Evaluator::new(self, call, &call.requester, request).await?.evaluate_implied(implied);
        if verdict.allowed {
            return Ok(());
        }
        let action = implied.action;
        let rule = capitalize(&verdict.rule);
        Err(S3Error::denied(
            "AccessDenied",
            format!("The request also needs the permission s3:{action}. {rule}."),
        ))
    }

    /// Rejects an action that is denied or not allowed. Returns the object revision on which the
    /// permission depends, if any.
    pub async fn require(
        &self,
        call: &S3Request,
        requested: AccessRequest<'_>,
    ) -> S3Result<Option<RevisionPin>> {
        let is_root_exempt =
            POLICY_ACTIONS.contains(&requested.action) && call.requester.is_root(&call.ctx);
        if self.is_unrestricted(call) || is_root_exempt {
            return Ok(None);
        }
        let verdict = self.evaluate(call, &call.requester, requested).await?;
        if verdict.allowed {
            return Ok(verdict.pin);
        }
        let is_create = requested.action == "CreateBucket";
        match find_bucket(&call.ctx, &self.bucket).await {
            Ok(_) if is_create && call.requester != Requester::Anonymous => {
                let message = format!(
                    "The bucket {:?} already exists and belongs to another user.",
                    self.bucket
                );
                return Err(S3Error::new(StatusCode::CONFLICT, "BucketAlreadyExists", message));
            }
            Err(error) if !is_create => return Err(error),
            _ => {}
        }
        let hint = match call.requester {
            Requester::Anonymous => "; `synod object key` shows the keys to sign with",
            _ => "",
        };
        let message = format!("{}{hint}.", capitalize(&verdict.rule));
        Err(S3Error::denied("AccessDenied", message))
    }
}

fn capitalize(text: &str) -> String {
    let mut rest = text.chars();
    rest.next().map(|first| first.to_uppercase().chain(rest).collect()).unwrap_or_default()
}

/// Returns the request's policy action, or `None` if only roles apply.
fn requested_action(call: &S3Request) -> Option<AccessRequest<'_>> {
    let subresource = subresource_of(&call.head.method, &call.query);
    let key = &*call.key;
    let version = call.version();
    let action =
        actions::for_request(&call.head.method, subresource, !key.is_empty(), version.is_some())?;
    Some(AccessRequest { action, key, version })
}

/// Returns whether a request is a Synod extension that reveals an object's size, ETag or replicas.
fn describes_object(call: &S3Request) -> bool {
    let subresource = subresource_of(&call.head.method, &call.query);
    !call.key.is_empty() && matches!(subresource, "synod-explain" | "synod-holders")
}

/// Authorizes a request, and restricts its writes to the caller's permissions.
pub async fn authorize(mut call: S3Request) -> S3Result<S3Request> {
    if call.bucket.is_empty() {
        if call.requester == Requester::Anonymous {
            call.requester.check_role(&call.ctx, "", false)?;
        }
        call.ctx = call.requester.restrict(call.ctx, "", None);
        return Ok(call);
    }
    if call.requester == Requester::Anonymous {
        // A deleted policy must stop applying on all nodes immediately.
        call.ctx.keys.barrier().await?;
    }
    let access = BucketAccess::load(&call.ctx, &call.bucket).await?;
    let is_read = call.head.method == Method::GET || call.head.method == Method::HEAD;
    let is_batch_delete =
        subresource_of(&call.head.method, &call.query) == "delete" && call.key.is_empty();
    let mut pins = Vec::new();
    match requested_action(&call) {
        Some(wanted) => {
            pins.extend(access.require(&call, wanted).await?);
            implied::check(&access, &call, wanted).await?;
        }
        // `DeleteObjects` authorizes each object separately.
        None if is_batch_delete => {}
        None => {
            call.requester.check_role(&call.ctx, &call.bucket, !is_read)?;
            // Root is exempt, in order to find out why a policy denies something.
            if describes_object(&call) && !call.requester.is_root(&call.ctx) {
                access.require(&call, AccessRequest::read(&call.key, call.version())).await?;
            }
        }
    }
    let revision = (!is_read).then_some(access.revision);
    call.ctx = call.requester.restrict_pinned(call.ctx, &call.bucket, revision, pins);
    Ok(call)
}

#[cfg(test)]
mod evaluation_tests;
#[cfg(test)]
mod tests;
