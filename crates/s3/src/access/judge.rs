//! Evaluates one action of one caller against roles, the bucket's policy and ACLs.

use super::acl::{Grant, Grantee, Permission};
use super::actions::{self, Of};
use super::facts::Facts;
use super::policy::{Asked, Policy, Statement};
use super::{Access, Ownership, Property, Verdict, Wanted};
use crate::error::Outcome;
use crate::history::find_version;
use crate::keyspace::{self as keys, Head, Upload};
use crate::router::Call;
use crate::users::{Identity, Pin, Who};
use synod_coord::{Denial, ResourcePolicy};

/// Everything that the decision depends on, read beforehand.
pub struct Judge<'a> {
    access: &'a Access,
    policy: &'a Policy,
    call: &'a Call,
    caller: Identity<'a>,
    wanted: Wanted<'a>,
    /// The role that allows the action, or why none does.
    role: Result<String, String>,
    /// The existing object with its revision. It is read only if it can matter.
    object: Option<(Head, i64)>,
    /// The multipart upload that the request names, likewise.
    upload: Option<Upload>,
}

fn allowed(rule: impl Into<String>) -> Verdict {
    Verdict { allowed: true, rule: rule.into(), pin: None }
}

fn refused(rule: String) -> Verdict {
    Verdict { allowed: false, rule, pin: None }
}

fn by_statement(statement: &Statement) -> Verdict {
    allowed(format!("the bucket's policy allows it by its statement {}", statement.name))
}

impl<'a> Judge<'a> {
    pub async fn new(
        access: &'a Access,
        call: &'a Call,
        who: &'a Who,
        wanted: Wanted<'a>,
    ) -> Outcome<Judge<'a>> {
        let (hub, bucket, policy) = (&call.hub, &access.bucket, access.policy()?);
        let role = who.permit(hub, bucket, !actions::reads(wanted.action)).map_err(|e| e.message);
        let (mut object, mut upload) = (None, None);
        let asks_for_tags = policy.statements().any(Statement::asks_for_tags);
        if !wanted.key.is_empty() && (role.is_err() || asks_for_tags) {
            // A put replaces the current version, whichever version its URL names.
            let version = wanted.version.filter(|_| wanted.action != "PutObject");
            let found = find_version(hub, bucket, wanted.key, version).await?;
            object = found.filter(|f| !f.head.marker).map(|found| (found.head, found.revision));
        }
        if let Some(id) = call.query.get("uploadId").filter(|_| role.is_err()) {
            let pair = hub.keys.get(keys::upload(bucket, wanted.key, id)).await?;
            upload = pair.map(|pair| keys::decode(&pair)).transpose()?;
        }
        let caller = hub.identity(who).await?;
        Ok(Judge { access, policy, call, caller, wanted, role, object, upload })
    }

    /// Decides the wanted action.
    pub fn verdict(&self) -> Verdict {
        let Wanted { action, key, .. } = self.wanted;
        self.decide(action, key, || {
            // Do not reveal that an object is missing to a caller who may not list the bucket.
            if self.object.is_none() && ["GetObject", "GetObjectVersion"].contains(&action) {
                return self.decide("ListBucket", "", || self.by_policy_or_acl("ListBucket", ""));
            }
            self.by_policy_or_acl(action, key)
        })
    }

    /// Decides whether a new object may get a property. The overwritten object's ACL is ignored.
    pub fn of_property(&self, property: &Property) -> Verdict {
        self.decide(property.action, self.wanted.key, || self.property_by_policy_or_acl(property))
    }

    fn property_by_policy_or_acl(&self, property: &Property) -> Verdict {
        let (action, key) = (property.action, self.wanted.key);
        let demands = |one: &Statement| one.demands(&property.condition);
        let statement = self.permission(action, key, |_| true);
        match statement.or_else(|| self.permission("PutObject", key, demands)) {
            Some(statement) => by_statement(statement),
            None if property.by_acl && self.bucket_grants(Permission::Write).next().is_some() => {
                allowed("the bucket's ACL allows it")
            }
            None => self.nothing_allows(),
        }
    }

    fn ask<T>(&self, action: &str, key: &str, ask: impl FnOnce(&Asked<'_>) -> T) -> T {
        let (call, who, bucket) = (self.call, self.caller.who, &self.access.bucket);
        let resource = if key.is_empty() { bucket.clone() } else { format!("{bucket}/{key}") };
        let tags = self.object.as_ref().map(|(head, _)| &head.tags);
        let facts = Facts { call, who, version: self.wanted.version, tags };
        let (caller, is_root) = (self.caller, who.is_root(&call.hub));
        let facts = &|key: &str| facts.get(key);
        ask(&Asked { caller, is_root, is_hypothetical: false, action, resource: &resource, facts })
    }

    /// Combines the roles with the bucket's rules. `grants` looks for a rule that allows the action.
    fn decide(&self, action: &str, key: &str, grants: impl FnOnce() -> Verdict) -> Verdict {
        let denial = self.ask(action, key, |asked| self.policy.denial(asked));
        let (policy, verdict) = match (denial, &self.role) {
            (Some(Statement { name, .. }), _) => {
                let why = format!("the bucket's policy denies s3:{action} by its statement {name}");
                (ResourcePolicy::Denies, refused(why))
            }
            (None, Ok(role)) => (ResourcePolicy::Abstains, allowed(role)),
            (None, Err(_)) => match grants() {
                verdict if verdict.allowed => (ResourcePolicy::Allows, verdict),
                verdict => (ResourcePolicy::Abstains, verdict),
            },
        };
        let by_roles = if self.role.is_ok() { Ok(()) } else { Err(Denial::NoRight) };
        Verdict { allowed: policy.combine(by_roles).is_ok(), ..verdict }
    }

    fn permission(
        &self,
        action: &str,
        key: &str,
        counts: impl Fn(&Statement) -> bool,
    ) -> Option<&'a Statement> {
        let restricted = self.access.block().restricts && *self.caller.who == Who::Anybody;
        let counts = |one: &Statement| counts(one) && !(restricted && one.is_public());
        self.ask(action, key, |asked| self.policy.permission(asked, counts))
    }

    fn by_policy_or_acl(&self, action: &str, key: &str) -> Verdict {
        if let Some(statement) = self.permission(action, key, |_| true) {
            return by_statement(statement);
        }
        match actions::permission(action) {
            Some((Of::Bucket, permission)) if self.bucket_grants(permission).next().is_some() => {
                match permission {
                    Permission::Write => self.by_write_grant(action),
                    _ => allowed("the bucket's ACL allows it"),
                }
            }
            Some((Of::Object, permission)) if self.object_acl_gives(permission) => {
                allowed("the object's ACL allows it")
            }
            _ => self.nothing_allows(),
        }
    }

    fn nothing_allows(&self) -> Verdict {
        refused(match (self.caller.who, &self.role) {
            (Who::User(..), Err(why)) => {
                format!("{why} Nor does the bucket's policy or an ACL allow it")
            }
            _ => "neither the bucket's policy nor an ACL allows it without a signature".into(),
        })
    }

    fn acls_count(&self) -> bool {
        self.access.rules.ownership != Some(Ownership::BucketOwnerEnforced)
    }

    fn gives(&self, grant: &Grant, permission: Permission) -> bool {
        let is_ignored = self.access.block().ignores_acls && grant.to.is_public();
        self.acls_count() && !is_ignored && grant.gives(self.caller, permission)
    }

    /// Returns the grants in the bucket's ACL that give the caller a permission.
    fn bucket_grants(&self, permission: Permission) -> impl Iterator<Item = &Grant> {
        self.access.rules.grants.iter().flatten().filter(move |grant| self.gives(grant, permission))
    }

    fn owns(&self, owner: Option<&str>, number: u64) -> bool {
        owner.is_some_and(|owner| self.caller.is(owner, number))
    }

    /// `WRITE` on a bucket creates objects, and replaces or deletes only the grantee's own.
    fn by_write_grant(&self, action: &str) -> Verdict {
        let verdict = allowed("the bucket's ACL allows it");
        let foreign = |what: &str| {
            refused(format!("the bucket's ACL allows writing, but the {what} has another owner"))
        };
        // An upload keeps its initiator's number even if the bucket's owner is to own the object.
        let began = |upload: &Upload| {
            self.owns(upload.owner.as_deref(), upload.owner_number)
                || upload.owner.is_none() && upload.owner_number == self.caller.who.number()
        };
        if self.upload.as_ref().is_some_and(|upload| !began(upload)) {
            return foreign("upload");
        }
        // Anonymous writers own nothing, so a publicly writable bucket has no owners to protect
        // from each other, and a put may replace any object.
        let is_open = self.bucket_grants(Permission::Write).any(|g| g.to == Grantee::Everybody);
        if !(action == "DeleteObject" || action == "PutObject" && !is_open) {
            return verdict;
        }
        let revision = match &self.object {
            None => 0,
            Some((head, at)) if self.owns(head.owner.as_deref(), head.owner_number) => *at,
            Some(_) => return foreign("object"),
        };
        let key = keys::object(&self.access.bucket, self.wanted.key);
        Verdict { pin: Some(Pin { key, revision }), ..verdict }
    }

    /// Returns whether any rule still lets the caller write the object.
    fn may_write(&self) -> bool {
        let by_policy = |asked: &Asked<'_>| {
            self.policy.permission(&Asked { is_hypothetical: true, ..*asked }, |_| true).is_some()
        };
        self.caller.who.permit(&self.call.hub, &self.access.bucket, true).is_ok()
            || self.ask("PutObject", self.wanted.key, by_policy)
            || self.bucket_grants(Permission::Write).next().is_some()
    }

    /// An owner's rights come from the right to write the object, and end with it. That includes
    /// grants to the owner, which the owner could have made.
    fn object_acl_gives(&self, permission: Permission) -> bool {
        let Some((head, _)) = self.object.as_ref().filter(|_| self.acls_count()) else {
            return false;
        };
        let is_owner = self.owns(head.owner.as_deref(), head.owner_number) && self.may_write();
        let Some(grants) = &head.acl else { return is_owner };
        let to_owner = Grantee::of_owner(&head.owner);
        let mut grants = grants.iter().filter(|grant| is_owner || grant.to != to_owner);
        is_owner && matches!(permission, Permission::ReadAcp | Permission::WriteAcp)
            || grants.any(|grant| self.gives(grant, permission))
    }
}
