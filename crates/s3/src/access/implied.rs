//! Additional actions that a request's headers imply.

use super::condition::REQUEST_TAG;
use super::facts::sets_tags;
use super::{Access, Wanted, actions};
use crate::error::Outcome;
use crate::lock;
use crate::router::{Call, operation_in};

/// A property that a request gives to the object it creates.
pub struct Property {
    /// The action that sets the property of an existing object.
    pub action: &'static str,
    /// The prefix of the property's condition keys, or empty if there are none. A statement that
    /// allows `s3:PutObject` only for certain values also allows setting those values.
    pub condition: String,
    /// Whether `WRITE` in the bucket's ACL allows it.
    pub by_acl: bool,
}

impl Property {
    /// Returns the property for a new object's tags.
    pub fn tags() -> Property {
        let condition = REQUEST_TAG.trim_end_matches('/').to_owned();
        Property { action: "PutObjectTagging", condition, by_acl: true }
    }
}

fn properties(call: &Call) -> Vec<Property> {
    let mut all = Vec::new();
    for name in call.head.headers.keys().map(http::HeaderName::as_str) {
        let locks = |action| Property { action, condition: String::new(), by_acl: false };
        match name {
            lock::MODE | lock::UNTIL => all.push(locks("PutObjectRetention")),
            lock::HOLD => all.push(locks("PutObjectLegalHold")),
            name if name == "x-amz-acl" || name.starts_with("x-amz-grant-") => {
                let condition = format!("s3:{name}");
                all.push(Property { action: "PutObjectAcl", condition, by_acl: true });
            }
            _ => {}
        }
    }
    all.extend(sets_tags(call).then(Property::tags));
    all
}

/// Rejects a request that implies a forbidden action, even though its main action is allowed.
pub async fn check(access: &Access, call: &Call, wanted: Wanted<'_>) -> Outcome<()> {
    let action = wanted.action;
    // The parts of an upload and its completion set no properties.
    if action == "PutObject" && operation_in(&call.head.method, &call.query) != "uploadId" {
        for property in properties(call) {
            access.need_property(call, &property).await?;
        }
    }
    let changes = matches!(action, "PutObject" | "DeleteObject" | "DeleteObjectVersion");
    // The outcome of a conditional write reveals the object's ETag.
    let compares = changes && call.header("if-match").is_some_and(|tag| tag.trim() != "*");
    if compares || action.ends_with("Attributes") {
        let version = wanted.version.filter(|_| action != "PutObject");
        access.need(call, Wanted::read(wanted.key, version)).await?;
    }
    if matches!(action, "DeleteObjectVersion" | "PutObjectRetention") && lock::passes(call)? {
        access.need(call, Wanted { action: actions::BYPASS, ..wanted }).await?;
    }
    Ok(())
}
