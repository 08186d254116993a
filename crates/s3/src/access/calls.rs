//! Handlers for bucket policies, ACLs, public access blocks and ownership controls.

use super::acl::{self, Given, Grant, Grantee, Owner};
use super::policy::Policy;
use super::{Access, Block, Ownership, Rules, Wanted, key, policy};
use crate::error::{Outcome, Refused};
use crate::history::{alter, need_version};
use crate::hub::Hub;
use crate::keyspace::{self as keys, Change, Head};
use crate::payload::Payload;
use crate::publish::need_bucket;
use crate::router::{Call, xml_answer};
use crate::settings::{document, nothing};
use crate::sign::Checked;
use crate::users::Who;
use crate::xml::{self, Element, Xml};
use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Response, StatusCode};
use hyper::body::Incoming;
use serde::{Deserialize, Serialize};
use synod_coord::txn::{is_there, written_at};
use synod_http::Body;

/// S3's size limit for a policy. An ACL with 100 grants is smaller.
const DOCUMENT_MAX: usize = 20 << 10;
/// The retry limit for conflicting updates of the rules.
const TRIES_MAX: usize = 200;
const CANNED: &str = "x-amz-acl";
const TO_OWNER: &str = "bucket-owner-full-control";
/// The actions that `explain` reports on.
const ACTIONS: [&str; 3] = ["GetObject", "PutObject", "DeleteObject"];

/// An authorization decision for one action on an object.
#[derive(Serialize, Deserialize, Debug)]
pub struct Right {
    /// The policy action name.
    pub action: String,
    /// Whether the action is allowed.
    pub allowed: bool,
    /// The deciding rule.
    pub rule: String,
}

/// Returns a user's permissions on the requested object. An empty name means anonymous.
pub async fn rights(call: &Call, user: &str) -> Outcome<Vec<Right>> {
    let who = match user {
        "" => Who::Anybody,
        name => call.hub.user_named(name)?,
    };
    let access = Access::read(&call.hub, &call.bucket).await?;
    let mut all = Vec::new();
    for action in ACTIONS {
        let wanted = Wanted { action, key: &call.key, version: call.version() };
        let found = access.verdict(call, &who, wanted).await?;
        let (action, rule) = (format!("s3:{action}"), found.rule);
        all.push(Right { action, allowed: found.allowed, rule });
    }
    Ok(all)
}

/// Updates a bucket's access rules, retrying on conflicts.
async fn change(call: &Call, set: impl Fn(&mut Rules) -> Outcome<()>) -> Outcome<()> {
    for _ in 0..TRIES_MAX {
        need_bucket(&call.hub, &call.bucket).await?;
        let Access { mut rules, revision, .. } = Access::read(&call.hub, &call.bucket).await?;
        set(&mut rules)?;
        let mut change = Change::default();
        change.conditions.push(is_there(keys::bucket(&call.bucket)));
        change.conditions.push(written_at(key(&call.bucket), revision));
        change.put(key(&call.bucket), &rules);
        if call.hub.keys.commit(change).await? {
            return Ok(());
        }
    }
    let message = format!("The rules of {:?} are being changed; try again.", call.bucket);
    Err(Refused::new(StatusCode::CONFLICT, "OperationAborted", message))
}

async fn rules(call: &Call) -> Outcome<Rules> {
    need_bucket(&call.hub, &call.bucket).await?;
    Ok(Access::read(&call.hub, &call.bucket).await?.rules)
}

fn unset(call: &Call, what: &str, code: &'static str) -> Refused {
    let message = format!("The bucket {:?} has no {what}.", call.bucket);
    Refused::new(StatusCode::NOT_FOUND, code, message)
}

fn knows(hub: &Hub) -> impl Fn(&str) -> bool + '_ {
    |name| hub.keys.user_number(name).is_some()
}

fn number_of(hub: &Hub, user: &str) -> Option<u64> {
    hub.keys.user_number(user)
}

/// Binds each grant to the current user of that name.
fn bound(hub: &Hub, mut grants: Option<Vec<Grant>>) -> Option<Vec<Grant>> {
    for grant in grants.iter_mut().flatten() {
        if let Grantee::User(name) = &grant.to {
            grant.number = number_of(hub, name).unwrap_or_default();
        }
    }
    grants
}

impl Rules {
    /// Rejects an ACL that the bucket's settings forbid.
    fn take(&self, grants: Option<&[Grant]>) -> Outcome<()> {
        if self.ownership == Some(Ownership::BucketOwnerEnforced) {
            let message =
                "The bucket's owner owns all objects (BucketOwnerEnforced): no ACL counts.";
            return Err(Refused::bad("AccessControlListNotSupported", message));
        }
        if self.block.unwrap_or_default().acls && grants.is_some_and(acl::is_public) {
            let message = "The bucket's public access block refuses ACLs for everybody.";
            return Err(Refused::denied("AccessDenied", message));
        }
        Ok(())
    }
}

/// Returns a new object's owner and requested ACL.
pub async fn of_new_object(call: &Call) -> Outcome<(Owner, Option<Vec<Grant>>)> {
    let rules = Access::read(&call.hub, &call.bucket).await?.rules;
    let writer = call.who.name().map(str::to_owned);
    let gives = call.header(CANNED) == Some(TO_OWNER);
    match rules.ownership {
        Some(Ownership::BucketOwnerEnforced | Ownership::BucketOwnerPreferred) if gives => {
            return Ok((None, None));
        }
        _ => {}
    }
    match acl::of_headers(&call.head.headers, &writer, true, &knows(&call.hub))? {
        Given::Nothing if rules.ownership == Some(Ownership::BucketOwnerEnforced) => {
            Ok((None, None))
        }
        Given::Nothing => Ok((writer, None)),
        Given::Acl(grants) => {
            rules.take(grants.as_deref()).map(|()| (writer, bound(&call.hub, grants)))
        }
    }
}

/// Returns the access rules requested for a new bucket.
pub fn of_new_bucket(call: &Call) -> Outcome<Rules> {
    let ownership = call.header("x-amz-object-ownership").map(ownership).transpose()?;
    let mut rules = Rules { ownership, ..Rules::default() };
    if let Given::Acl(grants) =
        acl::of_headers(&call.head.headers, &None, false, &knows(&call.hub))?
    {
        rules.take(grants.as_deref())?;
        rules.grants = bound(&call.hub, grants);
    }
    Ok(rules)
}

/// Applies the requested ACL when an existing bucket is created again.
pub async fn renew(call: &Call, new: &Rules) -> Outcome<()> {
    let access = Access::read(&call.hub, &call.bucket).await?;
    if access.rules.grants == new.grants {
        return Ok(());
    }
    access.need(call, Wanted { action: "PutBucketAcl", key: "", version: None }).await?;
    let set = |rules: &mut Rules| {
        if new.grants.is_some() {
            rules.take(new.grants.as_deref())?;
        }
        rules.grants.clone_from(&new.grants);
        Ok(())
    };
    change(call, set).await
}

/// Parses the ACL from the request's headers or body.
fn given(call: &Call, list: Option<&Element>, owner: &Owner) -> Outcome<Option<Vec<Grant>>> {
    let knows = knows(&call.hub);
    let of_headers = acl::of_headers(&call.head.headers, owner, !call.key.is_empty(), &knows)?;
    match (of_headers, list) {
        (Given::Acl(grants), None) => Ok(bound(&call.hub, grants)),
        (Given::Nothing, Some(list)) => {
            let (grants, named) = acl::of_document(list, &knows)?;
            let own = owner.as_deref().unwrap_or(crate::buckets::OWNER);
            if let Some(other) = named.filter(|named| named != own) {
                let message = format!("The owner is {own:?}, and an ACL cannot make it {other:?}.");
                return Err(Refused::denied("AccessDenied", message));
            }
            Ok(bound(&call.hub, Some(grants)))
        }
        (Given::Nothing, None) => {
            let message = format!("There is no ACL, neither in {CANNED} nor in the body.");
            Err(Refused::bad("MissingSecurityHeader", message))
        }
        (Given::Acl(_), Some(_)) => {
            Err(Refused::bad("UnexpectedContent", "There are ACLs in the headers and in the body."))
        }
    }
}

/// PutBucketAcl and PutObjectAcl.
pub async fn set_acl(call: &Call, body: Incoming, checked: Checked) -> Outcome<Response<Body>> {
    let payload = Payload::new(body, &call.head.headers, checked, None)?;
    let text = payload.whole(DOCUMENT_MAX).await?;
    let list = match text.is_empty() {
        true => None,
        false => Some(xml::read(&text, "AccessControlPolicy")?),
    };
    if call.key.is_empty() {
        let set = |rules: &mut Rules| {
            let grants = given(call, list.as_ref(), &None)?;
            rules.take(grants.as_deref())?;
            rules.grants = grants;
            Ok(())
        };
        change(call, set).await?;
        return Ok(Response::new(Body::empty()));
    }
    let rules = rules(call).await?;
    let set = |head: &mut Head| {
        let grants = given(call, list.as_ref(), &head.owner)?;
        rules.take(grants.as_deref())?;
        head.acl = grants;
        Ok(())
    };
    alter(call, set).await
}

/// GetBucketAcl and GetObjectAcl.
pub async fn get_acl(call: &Call) -> Outcome<Response<Body>> {
    let rules = rules(call).await?;
    if call.key.is_empty() {
        return Ok(xml_answer(acl::show(rules.grants.as_deref(), &None)));
    }
    let head = need_version(&call.hub, &call.bucket, &call.key, call.version()).await?.head;
    Ok(xml_answer(acl::show(head.acl.as_deref(), &head.owner)))
}

/// PutBucketPolicy.
pub async fn set_policy(call: &Call, body: Incoming, checked: Checked) -> Outcome<Response<Body>> {
    let payload = Payload::new(body, &call.head.headers, checked, None)?;
    let text = payload.whole(DOCUMENT_MAX).await?;
    let text = String::from_utf8(text.to_vec());
    let text = text.map_err(|_| policy::malformed("it is no text"))?;
    // The policy may name users that were just created through another node.
    call.hub.keys.barrier().await?;
    let policy = Policy::accept(&call.bucket, &text, |name| number_of(&call.hub, name))?;
    let is_public = policy.statements().any(policy::Statement::is_public);
    let set = |rules: &mut Rules| {
        if is_public && rules.block.unwrap_or_default().policies {
            let message = "The bucket's public access block refuses policies for everybody.";
            return Err(Refused::denied("AccessDenied", message));
        }
        (rules.policy, rules.policy_number) = (Some(text.clone()), Some(policy.number));
        Ok(())
    };
    change(call, set).await?;
    Ok(nothing())
}

/// GetBucketPolicy.
pub async fn get_policy(call: &Call) -> Outcome<Response<Body>> {
    let policy = rules(call).await?.policy;
    let policy = policy.ok_or_else(|| unset(call, "policy", "NoSuchBucketPolicy"))?;
    let mut response = Response::new(Body::from(policy));
    let kind = HeaderValue::from_static("application/json");
    response.headers_mut().insert(CONTENT_TYPE, kind);
    Ok(response)
}

/// Unsets one of the rules.
async fn remove(call: &Call, unset: impl Fn(&mut Rules)) -> Outcome<Response<Body>> {
    let set = |rules: &mut Rules| {
        unset(rules);
        Ok(())
    };
    change(call, set).await?;
    Ok(nothing())
}

/// DeleteBucketPolicy.
pub async fn remove_policy(call: &Call) -> Outcome<Response<Body>> {
    remove(call, |rules| (rules.policy, rules.policy_number) = (None, None)).await
}

/// GetBucketPolicyStatus: reports whether the policy or ACL makes the bucket public.
pub async fn policy_status(call: &Call) -> Outcome<Response<Body>> {
    need_bucket(&call.hub, &call.bucket).await?;
    let access = Access::read(&call.hub, &call.bucket).await?;
    let by_acl = access.rules.grants.as_deref().is_some_and(acl::is_public);
    let is_public = access.policy()?.statements().any(policy::Statement::is_public)
        || by_acl && !access.block().ignores_acls;
    let mut xml = Xml::new("PolicyStatus");
    xml.value("IsPublic", is_public);
    Ok(xml_answer(xml))
}

/// PutPublicAccessBlock.
pub async fn set_block(call: &Call, body: Incoming, checked: Checked) -> Outcome<Response<Body>> {
    let request = document(call, body, checked, "PublicAccessBlockConfiguration").await?;
    let is = |name: &str| match request.get(name).unwrap_or("false") {
        text if text.eq_ignore_ascii_case("true") => Ok(true),
        text if text.eq_ignore_ascii_case("false") => Ok(false),
        text => {
            let message = format!("{name} is {text:?}, not true or false.");
            Err(Refused::bad("MalformedXML", message))
        }
    };
    let block = Block {
        acls: is("BlockPublicAcls")?,
        ignores_acls: is("IgnorePublicAcls")?,
        policies: is("BlockPublicPolicy")?,
        restricts: is("RestrictPublicBuckets")?,
    };
    let set = |rules: &mut Rules| {
        rules.block = Some(block);
        Ok(())
    };
    change(call, set).await?;
    Ok(Response::new(Body::empty()))
}

/// GetPublicAccessBlock.
pub async fn get_block(call: &Call) -> Outcome<Response<Body>> {
    let block = rules(call).await?.block.ok_or_else(|| {
        unset(call, "public access block", "NoSuchPublicAccessBlockConfiguration")
    })?;
    let mut xml = Xml::new("PublicAccessBlockConfiguration");
    xml.value("BlockPublicAcls", block.acls).value("IgnorePublicAcls", block.ignores_acls);
    xml.value("BlockPublicPolicy", block.policies).value("RestrictPublicBuckets", block.restricts);
    Ok(xml_answer(xml))
}

/// DeletePublicAccessBlock.
pub async fn remove_block(call: &Call) -> Outcome<Response<Body>> {
    remove(call, |rules| rules.block = None).await
}

fn ownership(text: &str) -> Outcome<Ownership> {
    let all =
        [Ownership::ObjectWriter, Ownership::BucketOwnerPreferred, Ownership::BucketOwnerEnforced];
    let found = all.into_iter().find(|known| format!("{known:?}") == text);
    found.ok_or_else(|| {
        let message = format!("{text:?} does not say who owns the objects: {all:?} can be.");
        Refused::bad("InvalidArgument", message)
    })
}

/// PutBucketOwnershipControls.
pub async fn set_ownership(
    call: &Call,
    body: Incoming,
    checked: Checked,
) -> Outcome<Response<Body>> {
    let request = document(call, body, checked, "OwnershipControls").await?;
    let named = request.child("Rule").and_then(|rule| rule.get("ObjectOwnership"));
    let named = named.ok_or_else(|| {
        Refused::bad("MalformedXML", "There is no Rule with an ObjectOwnership in it.")
    })?;
    let ownership = ownership(named)?;
    let set = |rules: &mut Rules| {
        if ownership == Ownership::BucketOwnerEnforced && rules.grants.is_some() {
            let message = "The bucket's ACL gives rights to others: make it private first.";
            return Err(Refused::bad("InvalidBucketAclWithObjectOwnership", message));
        }
        rules.ownership = Some(ownership);
        Ok(())
    };
    change(call, set).await?;
    Ok(Response::new(Body::empty()))
}

/// GetBucketOwnershipControls.
pub async fn get_ownership(call: &Call) -> Outcome<Response<Body>> {
    let ownership = rules(call)
        .await?
        .ownership
        .ok_or_else(|| unset(call, "ownership controls", "OwnershipControlsNotFoundError"))?;
    let mut xml = Xml::new("OwnershipControls");
    xml.open("Rule").text("ObjectOwnership", &format!("{ownership:?}"));
    Ok(xml_answer(xml))
}

/// DeleteBucketOwnershipControls.
pub async fn remove_ownership(call: &Call) -> Outcome<Response<Body>> {
    remove(call, |rules| rules.ownership = None).await
}
