//! Evaluates one action of one caller against roles, the bucket's policy and ACLs.

use super::acl::{Grant, Grantee, Permission};
use super::actions::{self, AclTarget};
use super::condition_keys::ConditionKeys;
use super::policy::{BucketPolicy, PolicyRequest, Statement};
use super::{AccessDecision, AccessRequest, BucketAccess, ImpliedAction, Ownership};
use crate::api::router::S3Request;
use crate::auth::identity::{Identity, Requester, RevisionPin};
use crate::error::S3Result;
use crate::metadata::keyspace::{self as keys, ObjectMeta, UploadRecord};
use crate::metadata::versioning::find_version;
use synod_kv_coordination::{DenialReason, ResourcePolicy};

/// The preloaded inputs of an authorization decision.
pub struct Evaluator<'a> {
    access: &'a BucketAccess,
    policy: &'a BucketPolicy,
    call: &'a S3Request,
    caller: Identity<'a>,
    request: AccessRequest<'a>,
    /// The role that allows the action, or why none does.
    role: Result<String, String>,
    /// The existing object with its revision. It is read only if needed.
    object: Option<(ObjectMeta, i64)>,
    /// The request's multipart upload. It is also read only if needed.
    upload: Option<UploadRecord>,
}

fn allow(rule: impl Into<String>) -> AccessDecision {
    AccessDecision { allowed: true, rule: rule.into(), pin: None }
}

fn deny(rule: String) -> AccessDecision {
    AccessDecision { allowed: false, rule, pin: None }
}

fn allow_by_statement(statement: &Statement) -> AccessDecision {
    allow(format!("the bucket's policy allows it in statement {}", statement.name))
}

impl<'a> Evaluator<'a> {
    pub async fn new(
        access: &'a BucketAccess,
        call: &'a S3Request,
        requester: &'a Requester,
        request: AccessRequest<'a>,
    ) -> S3Result<Evaluator<'a>> {
        let ctx = &call.ctx;
        let bucket = &access.bucket;
        let policy = access.policy()?;
        let by_application = || match request.action {
            "GetObject" => requester.check_application(ctx, bucket, request.key, false),
            "ListBucket" => {
                requester.check_application(ctx, bucket, call.query.get("prefix")?, true)
            }
            _ => None,
        };
        let role = requester
            .check_role(ctx, bucket, !actions::is_read_only(request.action))
            .or_else(|e| by_application().ok_or(e.message));

        let mut object = None;
        let mut upload = None;
        let needs_tags = policy.statements().any(Statement::needs_tags);
        if !request.key.is_empty() && (role.is_err() || needs_tags) {
            // A put replaces the current version, whichever version its URL names.
            let version = request.version.filter(|_| request.action != "PutObject");
            let found = find_version(ctx, bucket, request.key, version).await?;
            object = found
                .filter(|f| !f.head.is_delete_marker)
                .map(|found| (found.head, found.revision));
        }
        if let Some(id) = call.query.get("uploadId").filter(|_| role.is_err()) {
            let pair = ctx.keys.get(keys::upload(bucket, request.key, id)).await?;
            upload = pair.map(|pair| keys::decode(&pair)).transpose()?;
        }
        let caller = ctx.identity(requester).await?;
        Ok(Evaluator { access, policy, call, caller, request, role, object, upload })
    }

    /// Decides whether the requested action is allowed.
    pub fn evaluate(&self) -> AccessDecision {
        let AccessRequest { action, key, .. } = self.request;
        self.decide(action, key, || {
            // Do not reveal that an object is missing to a caller who may not list the bucket.
            if self.object.is_none() && ["GetObject", "GetObjectVersion"].contains(&action) {
                return self.decide("ListBucket", "", || self.by_policy_or_acl("ListBucket", ""));
            }
            self.by_policy_or_acl(action, key)
        })
    }

    /// Decides whether a new object may get a property. The overwritten object's ACL is ignored.
    pub fn evaluate_implied(&self, implied: &ImpliedAction) -> AccessDecision {
        self.decide(implied.action, self.request.key, || self.implied_by_policy_or_acl(implied))
    }

    fn implied_by_policy_or_acl(&self, implied: &ImpliedAction) -> AccessDecision {
        let action = implied.action;
        let key = self.request.key;
        let has_condition = |entry: &Statement| entry.requires_key(&implied.condition_prefix);
        let statement = self.find_allow(action, key, |_| true);
        match statement.or_else(|| self.find_allow("PutObject", key, has_condition)) {
            Some(statement) => allow_by_statement(statement),
            None if implied.allowed_by_acl
                && self.bucket_grants(Permission::Write).next().is_some() =>
            {
                allow("the bucket's ACL allows it")
            }
            None => self.implicit_deny(),
        }
    }

    fn with_request<T>(
        &self,
        action: &str,
        key: &str,
        evaluate: impl FnOnce(&PolicyRequest<'_>) -> T,
    ) -> T {
        let call = self.call;
        let requester = self.caller.requester;
        let bucket = &self.access.bucket;
        let resource = if key.is_empty() { bucket.clone() } else { format!("{bucket}/{key}") };
        let tags = self.object.as_ref().map(|(head, _)| &head.tags);
        let lookup = ConditionKeys { call, requester, version: self.request.version, tags };
        let caller = self.caller;
        let is_root = requester.is_root(&call.ctx);
        let lookup = &|key: &str| lookup.get(key);
        evaluate(&PolicyRequest {
            caller,
            is_root,
            is_hypothetical: false,
            action,
            resource: &resource,
            lookup,
        })
    }

    /// Combines the roles with the bucket's rules. `check_grants` looks for a rule that allows the
    /// action.
    fn decide(
        &self,
        action: &str,
        key: &str,
        check_grants: impl FnOnce() -> AccessDecision,
    ) -> AccessDecision {
        let denial = self.with_request(action, key, |request| self.policy.find_deny(request));
        let (policy, verdict) = match (denial, &self.role) {
            (Some(Statement { name, .. }), _) => {
                let reason = format!("the bucket's policy denies s3:{action} in statement {name}");
                (ResourcePolicy::Denies, deny(reason))
            }
            (None, Ok(role)) => (ResourcePolicy::Abstains, allow(role)),
            (None, Err(_)) => match check_grants() {
                verdict if verdict.allowed => (ResourcePolicy::Allows, verdict),
                verdict => (ResourcePolicy::Abstains, verdict),
            },
        };
        let by_roles = if self.role.is_ok() { Ok(()) } else { Err(DenialReason::NoPermission) };
        AccessDecision { allowed: policy.combine(by_roles).is_ok(), ..verdict }
    }

    fn find_allow(
        &self,
        action: &str,
        key: &str,
        filter: impl Fn(&Statement) -> bool,
    ) -> Option<&'a Statement> {
        let restricted = self.access.public_access_block().restrict_public_buckets
            && *self.caller.requester == Requester::Anonymous;
        let filter =
            |statement: &Statement| filter(statement) && !(restricted && statement.is_public());
        self.with_request(action, key, |request| self.policy.find_allow(request, filter))
    }

    fn by_policy_or_acl(&self, action: &str, key: &str) -> AccessDecision {
        if let Some(statement) = self.find_allow(action, key, |_| true) {
            return allow_by_statement(statement);
        }
        match actions::acl_permission(action) {
            Some((AclTarget::Bucket, permission))
                if self.bucket_grants(permission).next().is_some() =>
            {
                match permission {
                    Permission::Write => self.by_write_grant(action),
                    _ => allow("the bucket's ACL allows it"),
                }
            }
            Some((AclTarget::Object, permission)) if self.object_acl_allows(permission) => {
                allow("the object's ACL allows it")
            }
            _ => self.implicit_deny(),
        }
    }

    fn implicit_deny(&self) -> AccessDecision {
        deny(match (self.caller.requester, &self.role) {
            (Requester::User(..), Err(reason)) => {
                format!("{reason} Neither the bucket's policy nor an ACL allows the request")
            }
            _ => "the request is not signed, and neither the bucket's policy nor an ACL allows anonymous access"
                .into(),
        })
    }

    fn acls_enabled(&self) -> bool {
        self.access.rules.ownership != Some(Ownership::BucketOwnerEnforced)
    }

    fn grant_allows(&self, grant: &Grant, permission: Permission) -> bool {
        let is_ignored =
            self.access.public_access_block().ignore_public_acls && grant.to.is_public();
        self.acls_enabled() && !is_ignored && grant.allows(self.caller, permission)
    }

    /// Returns the grants in the bucket's ACL that give the caller a permission.
    fn bucket_grants(&self, permission: Permission) -> impl Iterator<Item = &Grant> {
        self.access
            .rules
            .grants
            .iter()
            .flatten()
            .filter(move |grant| self.grant_allows(grant, permission))
    }

    fn is_owned_by_caller(&self, owner: Option<&str>, owner_number: u64) -> bool {
        owner.is_some_and(|owner| self.caller.is_user(owner, owner_number))
    }

    /// `WRITE` on a bucket creates objects, and replaces or deletes only the grantee's own.
    fn by_write_grant(&self, action: &str) -> AccessDecision {
        let verdict = allow("the bucket's ACL allows it");
        let deny_foreign = |subject: &str| {
            deny(format!("the bucket's ACL allows writing, but the {subject} has another owner"))
        };
        // An upload records its initiator's user number even if the bucket's owner will own the
        // object.
        let is_initiator = |upload: &UploadRecord| {
            self.is_owned_by_caller(upload.owner.as_deref(), upload.owner_number)
                || upload.owner.is_none() && upload.owner_number == self.caller.requester.number()
        };
        if self.upload.as_ref().is_some_and(|upload| !is_initiator(upload)) {
            return deny_foreign("upload");
        }
        // The cluster owns anonymously written objects, so in a publicly writable bucket a put may
        // replace the cluster's objects. Objects owned by users stay protected.
        let anyone_may_overwrite =
            self.bucket_grants(Permission::Write).any(|g| g.to == Grantee::Everybody)
                && self.object.as_ref().is_none_or(|(head, _)| head.owner.is_none());
        if !(action == "DeleteObject" || action == "PutObject" && !anyone_may_overwrite) {
            return verdict;
        }
        let revision = match &self.object {
            None => 0,
            Some((head, head_revision))
                if self.is_owned_by_caller(head.owner.as_deref(), head.owner_number) =>
            {
                *head_revision
            }
            Some(_) => return deny_foreign("object"),
        };
        let key = keys::object(&self.access.bucket, self.request.key);
        AccessDecision { pin: Some(RevisionPin { key, revision }), ..verdict }
    }

    /// Returns whether any rule still lets the caller write the object.
    fn may_write(&self) -> bool {
        let by_policy = |request: &PolicyRequest<'_>| {
            self.policy
                .find_allow(&PolicyRequest { is_hypothetical: true, ..*request }, |_| true)
                .is_some()
        };
        self.caller.requester.check_role(&self.call.ctx, &self.access.bucket, true).is_ok()
            || self.with_request("PutObject", self.request.key, by_policy)
            || self.bucket_grants(Permission::Write).next().is_some()
    }

    /// Returns whether the object's ACL gives the caller a permission. An owner has permissions
    /// only while allowed to write the object. This also applies to explicit grants to the owner,
    /// since the owner could have added them.
    fn object_acl_allows(&self, permission: Permission) -> bool {
        let Some((head, _)) = self.object.as_ref().filter(|_| self.acls_enabled()) else {
            return false;
        };
        let is_owner =
            self.is_owned_by_caller(head.owner.as_deref(), head.owner_number) && self.may_write();
        let Some(grants) = &head.acl else { return is_owner };
        let to_owner = Grantee::from_owner(&head.owner);
        let mut grants = grants.iter().filter(|grant| is_owner || grant.to != to_owner);
        is_owner && matches!(permission, Permission::ReadAcp | Permission::WriteAcp)
            || grants.any(|grant| self.grant_allows(grant, permission))
    }
}
