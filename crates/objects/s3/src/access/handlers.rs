//! Handlers for bucket policies, ACLs, public access blocks and ownership controls.

use super::acl::{self, Grant, Grantee, HeaderAcl, Owner};
use super::policy::BucketPolicy;
use super::{
    AccessRequest, AccessRules, BucketAccess, Ownership, PublicAccessBlock, policy, rules_key,
};
use crate::api::bucket_config::{no_content, read_xml_body};
use crate::api::payload::Payload;
use crate::api::router::{S3Request, xml_response};
use crate::api::xml::{self, Element, XmlWriter};
use crate::auth::identity::Requester;
use crate::auth::sigv4::VerifiedSignature;
use crate::context::StoreContext;
use crate::error::{S3Error, S3Result};
use crate::metadata::commit::require_bucket;
use crate::metadata::keyspace::{self as keys, ObjectMeta, WriteBatch};
use crate::metadata::versioning::{require_version, update_version};
use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Response, StatusCode};
use hyper::body::Incoming;
use synod_http::Body;
use synod_kv_coordination::txn::{key_exists, mod_revision_eq};
pub use synod_s3_records::admin::ActionDecision;

/// S3's size limit for a policy. An ACL with 100 grants is smaller.
const MAX_DOCUMENT_BYTES: usize = 20 << 10;
/// The retry limit for conflicting updates of the rules.
const MAX_ATTEMPTS: usize = 200;
const CANNED_ACL_HEADER: &str = "x-amz-acl";
const OWNER_FULL_CONTROL: &str = "bucket-owner-full-control";
/// The actions that `explain` reports on.
const EXPLAINED_ACTIONS: [&str; 3] = ["GetObject", "PutObject", "DeleteObject"];

/// Returns a user's permissions on the requested object. An empty name means anonymous.
pub async fn explain_permissions(call: &S3Request, user: &str) -> S3Result<Vec<ActionDecision>> {
    let requester = match user {
        "" => Requester::Anonymous,
        name => call.ctx.find_user(name)?,
    };
    let access = BucketAccess::load(&call.ctx, &call.bucket).await?;
    let mut decisions = Vec::new();
    for action in EXPLAINED_ACTIONS {
        let request = AccessRequest { action, key: &call.key, version: call.version() };
        let decision = access.evaluate(call, &requester, request).await?;
        let action = format!("s3:{action}");
        let rule = decision.rule;
        decisions.push(ActionDecision { action, allowed: decision.allowed, rule });
    }
    Ok(decisions)
}

/// Updates a bucket's access rules, retrying on conflicts.
async fn update_rules(
    call: &S3Request,
    update: impl Fn(&mut AccessRules) -> S3Result<()>,
) -> S3Result<()> {
    for _ in 0..MAX_ATTEMPTS {
        require_bucket(&call.ctx, &call.bucket).await?;
        let BucketAccess { mut rules, revision, .. } =
            BucketAccess::load(&call.ctx, &call.bucket).await?;
        update(&mut rules)?;
        let mut change = WriteBatch::default();
        change.conditions.push(key_exists(keys::bucket(&call.bucket)));
        change.conditions.push(mod_revision_eq(rules_key(&call.bucket), revision));
        change.put(rules_key(&call.bucket), &rules);
        if call.ctx.keys.commit(change).await? {
            return Ok(());
        }
    }
    let message =
        format!("The access rules of {:?} were modified concurrently; try again.", call.bucket);
    Err(S3Error::new(StatusCode::CONFLICT, "OperationAborted", message))
}

async fn load_rules(call: &S3Request) -> S3Result<AccessRules> {
    require_bucket(&call.ctx, &call.bucket).await?;
    Ok(BucketAccess::load(&call.ctx, &call.bucket).await?.rules)
}

fn not_configured(call: &S3Request, subject: &str, code: &'static str) -> S3Error {
    let message = format!("The bucket {:?} has no {subject}.", call.bucket);
    S3Error::new(StatusCode::NOT_FOUND, code, message)
}

fn user_lookup(ctx: &StoreContext) -> impl Fn(&str) -> bool + '_ {
    |name| ctx.keys.user_number(name).is_some()
}

fn user_number(ctx: &StoreContext, user: &str) -> Option<u64> {
    ctx.keys.user_number(user)
}

/// Binds each grant to the current user of that name.
fn bind_grants(ctx: &StoreContext, mut grants: Option<Vec<Grant>>) -> Option<Vec<Grant>> {
    for grant in grants.iter_mut().flatten() {
        if let Grantee::User(name) = &grant.to {
            grant.number = user_number(ctx, name).unwrap_or_default();
        }
    }
    grants
}

impl AccessRules {
    /// Rejects an ACL that the bucket's settings forbid.
    fn check_acl(&self, grants: Option<&[Grant]>) -> S3Result<()> {
        if self.ownership == Some(Ownership::BucketOwnerEnforced) {
            let message =
                "The bucket does not allow ACLs: its object ownership is BucketOwnerEnforced.";
            return Err(S3Error::bad_request("AccessControlListNotSupported", message));
        }
        if self.block.unwrap_or_default().block_public_acls && grants.is_some_and(acl::is_public) {
            let message = "The bucket's public access block prohibits public ACLs.";
            return Err(S3Error::denied("AccessDenied", message));
        }
        Ok(())
    }
}

/// Returns a new object's owner and requested ACL.
pub async fn new_object_acl(call: &S3Request) -> S3Result<(Owner, Option<Vec<Grant>>)> {
    let rules = BucketAccess::load(&call.ctx, &call.bucket).await?.rules;
    let writer = call.requester.name().map(str::to_owned);
    let grants_full_control = call.header(CANNED_ACL_HEADER) == Some(OWNER_FULL_CONTROL);
    match rules.ownership {
        Some(Ownership::BucketOwnerEnforced | Ownership::BucketOwnerPreferred)
            if grants_full_control =>
        {
            return Ok((None, None));
        }
        _ => {}
    }
    match acl::from_headers(&call.head.headers, &writer, true, &user_lookup(&call.ctx))? {
        HeaderAcl::Absent if rules.ownership == Some(Ownership::BucketOwnerEnforced) => {
            Ok((None, None))
        }
        HeaderAcl::Absent => Ok((writer, None)),
        HeaderAcl::Acl(grants) => {
            rules.check_acl(grants.as_deref()).map(|()| (writer, bind_grants(&call.ctx, grants)))
        }
    }
}

/// Returns the access rules requested for a new bucket.
pub fn new_bucket_rules(call: &S3Request) -> S3Result<AccessRules> {
    let ownership = call.header("x-amz-object-ownership").map(parse_ownership).transpose()?;
    let mut rules = AccessRules { ownership, ..AccessRules::default() };
    if let HeaderAcl::Acl(grants) =
        acl::from_headers(&call.head.headers, &None, false, &user_lookup(&call.ctx))?
    {
        rules.check_acl(grants.as_deref())?;
        rules.grants = bind_grants(&call.ctx, grants);
    }
    Ok(rules)
}

/// Applies the requested ACL when an existing bucket is created again.
pub async fn reapply_bucket_acl(call: &S3Request, new: &AccessRules) -> S3Result<()> {
    let access = BucketAccess::load(&call.ctx, &call.bucket).await?;
    if access.rules.grants == new.grants {
        return Ok(());
    }
    access.require(call, AccessRequest { action: "PutBucketAcl", key: "", version: None }).await?;
    let set = |rules: &mut AccessRules| {
        if new.grants.is_some() {
            rules.check_acl(new.grants.as_deref())?;
        }
        rules.grants.clone_from(&new.grants);
        Ok(())
    };
    update_rules(call, set).await
}

/// Parses the ACL from the request's headers or body.
fn requested_acl(
    call: &S3Request,
    body_acl: Option<&Element>,
    owner: &Owner,
) -> S3Result<Option<Vec<Grant>>> {
    let user_exists = user_lookup(&call.ctx);
    let header_acl =
        acl::from_headers(&call.head.headers, owner, !call.key.is_empty(), &user_exists)?;
    match (header_acl, body_acl) {
        (HeaderAcl::Acl(grants), None) => Ok(bind_grants(&call.ctx, grants)),
        (HeaderAcl::Absent, Some(body_acl)) => {
            let (grants, acl_owner) = acl::from_xml(body_acl, &user_exists)?;
            let current_owner = owner.as_deref().unwrap_or(synod_s3_records::xml::OWNER);
            if let Some(other) = acl_owner.filter(|acl_owner| acl_owner != current_owner) {
                let message =
                    format!("An ACL cannot change the owner from {current_owner:?} to {other:?}.");
                return Err(S3Error::denied("AccessDenied", message));
            }
            Ok(bind_grants(&call.ctx, Some(grants)))
        }
        (HeaderAcl::Absent, None) => {
            let message = format!("Specify an ACL in {CANNED_ACL_HEADER} or in the body.");
            Err(S3Error::bad_request("MissingSecurityHeader", message))
        }
        (HeaderAcl::Acl(_), Some(_)) => Err(S3Error::bad_request(
            "UnexpectedContent",
            "Specify the ACL in the headers or in the body, not in both.",
        )),
    }
}

/// PutBucketAcl and PutObjectAcl.
pub async fn put_acl(
    call: &S3Request,
    body: Incoming,
    verified: VerifiedSignature,
) -> S3Result<Response<Body>> {
    let payload = Payload::new(body, &call.head.headers, verified, None)?;
    let text = payload.read_all(MAX_DOCUMENT_BYTES).await?;
    let body_acl = if text.is_empty() {
        None
    } else {
        Some(xml::parse_document(&text, "AccessControlPolicy")?)
    };
    if call.key.is_empty() {
        let set = |rules: &mut AccessRules| {
            let grants = requested_acl(call, body_acl.as_ref(), &None)?;
            rules.check_acl(grants.as_deref())?;
            rules.grants = grants;
            Ok(())
        };
        update_rules(call, set).await?;
        return Ok(Response::new(Body::empty()));
    }
    let rules = load_rules(call).await?;
    let set = |head: &mut ObjectMeta| {
        let grants = requested_acl(call, body_acl.as_ref(), &head.owner)?;
        rules.check_acl(grants.as_deref())?;
        head.acl = grants;
        Ok(())
    };
    update_version(call, set).await
}

/// GetBucketAcl and GetObjectAcl.
pub async fn get_acl(call: &S3Request) -> S3Result<Response<Body>> {
    let rules = load_rules(call).await?;
    if call.key.is_empty() {
        return Ok(xml_response(acl::to_xml(rules.grants.as_deref(), &None)));
    }
    let head = require_version(&call.ctx, &call.bucket, &call.key, call.version()).await?.head;
    Ok(xml_response(acl::to_xml(head.acl.as_deref(), &head.owner)))
}

/// PutBucketPolicy.
pub async fn put_policy(
    call: &S3Request,
    body: Incoming,
    verified: VerifiedSignature,
) -> S3Result<Response<Body>> {
    let payload = Payload::new(body, &call.head.headers, verified, None)?;
    let text = payload.read_all(MAX_DOCUMENT_BYTES).await?;
    let text = String::from_utf8(text.to_vec());
    let text = text.map_err(|_| policy::malformed("the policy is not valid UTF-8"))?;
    // The policy may name users that were just created through another node.
    call.ctx.keys.barrier().await?;
    let policy = BucketPolicy::parse_new(&call.bucket, &text, |name| user_number(&call.ctx, name))?;
    let is_public = policy.statements().any(policy::Statement::is_public);
    let set = |rules: &mut AccessRules| {
        if is_public && rules.block.unwrap_or_default().block_public_policy {
            let message = "The bucket's public access block prohibits public policies.";
            return Err(S3Error::denied("AccessDenied", message));
        }
        (rules.policy, rules.policy_number) = (Some(text.clone()), Some(policy.number));
        Ok(())
    };
    update_rules(call, set).await?;
    Ok(no_content())
}

/// GetBucketPolicy.
pub async fn get_policy(call: &S3Request) -> S3Result<Response<Body>> {
    let policy = load_rules(call).await?.policy;
    let policy = policy.ok_or_else(|| not_configured(call, "policy", "NoSuchBucketPolicy"))?;
    let mut response = Response::new(Body::from(policy));
    let content_type = HeaderValue::from_static("application/json");
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    Ok(response)
}

/// Unsets one of the rules.
async fn clear_rule(
    call: &S3Request,
    unset: impl Fn(&mut AccessRules),
) -> S3Result<Response<Body>> {
    let set = |rules: &mut AccessRules| {
        unset(rules);
        Ok(())
    };
    update_rules(call, set).await?;
    Ok(no_content())
}

/// DeleteBucketPolicy.
pub async fn delete_policy(call: &S3Request) -> S3Result<Response<Body>> {
    clear_rule(call, |rules| (rules.policy, rules.policy_number) = (None, None)).await
}

/// GetBucketPolicyStatus: reports whether the policy or ACL makes the bucket public.
pub async fn get_policy_status(call: &S3Request) -> S3Result<Response<Body>> {
    require_bucket(&call.ctx, &call.bucket).await?;
    let access = BucketAccess::load(&call.ctx, &call.bucket).await?;
    let by_acl = access.rules.grants.as_deref().is_some_and(acl::is_public);
    let is_public = access.policy()?.statements().any(policy::Statement::is_public)
        || by_acl && !access.public_access_block().ignore_public_acls;
    let mut xml = XmlWriter::new("PolicyStatus");
    xml.value("IsPublic", is_public);
    Ok(xml_response(xml))
}

pub async fn put_public_access_block(
    call: &S3Request,
    body: Incoming,
    verified: VerifiedSignature,
) -> S3Result<Response<Body>> {
    let request = read_xml_body(call, body, verified, "PublicAccessBlockConfiguration").await?;
    let flag = |name: &str| match request.get(name).unwrap_or("false") {
        text if text.eq_ignore_ascii_case("true") => Ok(true),
        text if text.eq_ignore_ascii_case("false") => Ok(false),
        text => {
            let message = format!("{name} is {text:?}, not true or false.");
            Err(S3Error::bad_request("MalformedXML", message))
        }
    };
    let block = PublicAccessBlock {
        block_public_acls: flag("BlockPublicAcls")?,
        ignore_public_acls: flag("IgnorePublicAcls")?,
        block_public_policy: flag("BlockPublicPolicy")?,
        restrict_public_buckets: flag("RestrictPublicBuckets")?,
    };
    let set = |rules: &mut AccessRules| {
        rules.block = Some(block);
        Ok(())
    };
    update_rules(call, set).await?;
    Ok(Response::new(Body::empty()))
}

pub async fn get_public_access_block(call: &S3Request) -> S3Result<Response<Body>> {
    let block = load_rules(call).await?.block.ok_or_else(|| {
        not_configured(call, "public access block", "NoSuchPublicAccessBlockConfiguration")
    })?;
    let mut xml = XmlWriter::new("PublicAccessBlockConfiguration");
    xml.value("BlockPublicAcls", block.block_public_acls)
        .value("IgnorePublicAcls", block.ignore_public_acls);
    xml.value("BlockPublicPolicy", block.block_public_policy)
        .value("RestrictPublicBuckets", block.restrict_public_buckets);
    Ok(xml_response(xml))
}

pub async fn delete_public_access_block(call: &S3Request) -> S3Result<Response<Body>> {
    clear_rule(call, |rules| rules.block = None).await
}

fn parse_ownership(text: &str) -> S3Result<Ownership> {
    let variants =
        [Ownership::ObjectWriter, Ownership::BucketOwnerPreferred, Ownership::BucketOwnerEnforced];
    let found = variants.into_iter().find(|known| format!("{known:?}") == text);
    found.ok_or_else(|| {
        let message = format!("Invalid ObjectOwnership {text:?}: expected one of {variants:?}.");
        S3Error::bad_request("InvalidArgument", message)
    })
}

/// PutBucketOwnershipControls.
pub async fn put_ownership(
    call: &S3Request,
    body: Incoming,
    verified: VerifiedSignature,
) -> S3Result<Response<Body>> {
    let request = read_xml_body(call, body, verified, "OwnershipControls").await?;
    let value = request.child("Rule").and_then(|rule| rule.get("ObjectOwnership"));
    let value = value.ok_or_else(|| {
        S3Error::bad_request("MalformedXML", "A Rule with an ObjectOwnership is required.")
    })?;
    let ownership = parse_ownership(value)?;
    let set = |rules: &mut AccessRules| {
        if ownership == Ownership::BucketOwnerEnforced && rules.grants.is_some() {
            let message = "BucketOwnerEnforced disables ACLs, but the bucket's ACL grants permissions to others. Set the ACL to private first.";
            return Err(S3Error::bad_request("InvalidBucketAclWithObjectOwnership", message));
        }
        rules.ownership = Some(ownership);
        Ok(())
    };
    update_rules(call, set).await?;
    Ok(Response::new(Body::empty()))
}

/// GetBucketOwnershipControls.
pub async fn get_ownership(call: &S3Request) -> S3Result<Response<Body>> {
    let ownership = load_rules(call).await?.ownership.ok_or_else(|| {
        not_configured(call, "ownership controls", "OwnershipControlsNotFoundError")
    })?;
    let mut xml = XmlWriter::new("OwnershipControls");
    xml.open("Rule").text("ObjectOwnership", &format!("{ownership:?}"));
    Ok(xml_response(xml))
}

/// DeleteBucketOwnershipControls.
pub async fn delete_ownership(call: &S3Request) -> S3Result<Response<Body>> {
    clear_rule(call, |rules| rules.ownership = None).await
}
