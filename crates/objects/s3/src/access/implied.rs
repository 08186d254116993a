//! Additional actions that a request's headers imply.

use super::condition::REQUEST_TAG;
use super::condition_keys::sets_tags;
use super::{AccessRequest, BucketAccess, actions};
use crate::api::object_lock;
use crate::api::router::{S3Request, subresource_of};
use crate::error::S3Result;

/// An action that a request implies by setting a property on the object it creates.
pub struct ImpliedAction {
    /// The action that sets the property of an existing object.
    pub action: &'static str,
    /// The prefix of the property's condition keys, or empty if there are none. A statement that
    /// allows `s3:PutObject` only for certain values also allows setting those values.
    pub condition_prefix: String,
    /// Whether `WRITE` in the bucket's ACL allows it.
    pub allowed_by_acl: bool,
}

impl ImpliedAction {
    /// Returns the implied action for tagging a new object.
    pub fn tags() -> ImpliedAction {
        let condition_prefix = REQUEST_TAG.trim_end_matches('/').to_owned();
        ImpliedAction { action: "PutObjectTagging", condition_prefix, allowed_by_acl: true }
    }
}

fn implied_actions(call: &S3Request) -> Vec<ImpliedAction> {
    let mut actions = Vec::new();
    for name in call.head.headers.keys().map(http::HeaderName::as_str) {
        let lock_action = |action| ImpliedAction {
            action,
            condition_prefix: String::new(),
            allowed_by_acl: false,
        };
        match name {
            object_lock::MODE_HEADER | object_lock::RETAIN_UNTIL_HEADER => {
                actions.push(lock_action("PutObjectRetention"))
            }
            object_lock::LEGAL_HOLD_HEADER => actions.push(lock_action("PutObjectLegalHold")),
            name if name == "x-amz-acl" || name.starts_with("x-amz-grant-") => {
                let condition_prefix = format!("s3:{name}");
                actions.push(ImpliedAction {
                    action: "PutObjectAcl",
                    condition_prefix,
                    allowed_by_acl: true,
                });
            }
            _ => {}
        }
    }
    actions.extend(sets_tags(call).then(ImpliedAction::tags));
    actions
}

/// Rejects a request that implies a forbidden action, even though its main action is allowed.
pub async fn check(
    access: &BucketAccess,
    call: &S3Request,
    requested: AccessRequest<'_>,
) -> S3Result<()> {
    let action = requested.action;
    // The parts of an upload and its completion set no properties.
    if action == "PutObject" && subresource_of(&call.head.method, &call.query) != "uploadId" {
        for implied in implied_actions(call) {
            access.require_implied(call, &implied).await?;
        }
    }
    let is_write = matches!(action, "PutObject" | "DeleteObject" | "DeleteObjectVersion");
    // The outcome of a conditional write reveals the object's ETag.
    let compares_etag = is_write && call.header("if-match").is_some_and(|tag| tag.trim() != "*");
    if compares_etag || action.ends_with("Attributes") {
        let version = requested.version.filter(|_| action != "PutObject");
        access.require(call, AccessRequest::read(requested.key, version)).await?;
    }
    if matches!(action, "DeleteObjectVersion" | "PutObjectRetention")
        && object_lock::bypasses_governance(call)?
    {
        access
            .require(call, AccessRequest { action: actions::BYPASS_GOVERNANCE, ..requested })
            .await?;
    }
    Ok(())
}
