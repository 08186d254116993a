//! Maps requests to policy actions, and actions to ACL permissions.

use super::acl::Permission;
use http::Method;

/// The HTTP methods, the subresource parameter, the action, and the action for a specific version
/// if it differs.
type ActionRow = (&'static str, &'static str, &'static str, &'static str);

/// Bucket actions. `GET` also covers `HEAD`.
const BUCKET_ACTIONS: [ActionRow; 36] = [
    ("GET", "", "ListBucket", ""),
    ("PUT", "", "CreateBucket", ""),
    ("DELETE", "", "DeleteBucket", ""),
    ("GET", "accelerate", "GetAccelerateConfiguration", ""),
    ("GET", "acl", "GetBucketAcl", ""),
    ("PUT", "acl", "PutBucketAcl", ""),
    ("GET", "cors", "GetBucketCORS", ""),
    ("PUT DELETE", "cors", "PutBucketCORS", ""),
    ("GET", "encryption", "GetEncryptionConfiguration", ""),
    ("GET", "lifecycle", "GetLifecycleConfiguration", ""),
    ("PUT DELETE", "lifecycle", "PutLifecycleConfiguration", ""),
    ("GET", "location", "GetBucketLocation", ""),
    ("GET", "logging", "GetBucketLogging", ""),
    ("GET", "notification", "GetBucketNotification", ""),
    ("GET", "object-lock", "GetBucketObjectLockConfiguration", ""),
    ("PUT", "object-lock", "PutBucketObjectLockConfiguration", ""),
    ("GET", "ownershipControls", "GetBucketOwnershipControls", ""),
    ("PUT DELETE", "ownershipControls", "PutBucketOwnershipControls", ""),
    ("GET", "policy", "GetBucketPolicy", ""),
    ("PUT", "policy", "PutBucketPolicy", ""),
    ("DELETE", "policy", "DeleteBucketPolicy", ""),
    ("GET", "policyStatus", "GetBucketPolicyStatus", ""),
    ("GET", "publicAccessBlock", "GetBucketPublicAccessBlock", ""),
    ("PUT DELETE", "publicAccessBlock", "PutBucketPublicAccessBlock", ""),
    ("GET", "replication", "GetReplicationConfiguration", ""),
    ("GET", "requestPayment", "GetBucketRequestPayment", ""),
    ("GET", "tagging", "GetBucketTagging", ""),
    ("PUT DELETE", "tagging", "PutBucketTagging", ""),
    ("GET", "uploads", "ListBucketMultipartUploads", ""),
    ("GET", "versioning", "GetBucketVersioning", ""),
    ("PUT", "versioning", "PutBucketVersioning", ""),
    ("GET", "versions", "ListBucketVersions", ""),
    ("GET", "website", "GetBucketWebsite", ""),
    ("PUT DELETE", "encryption", "PutEncryptionConfiguration", ""),
    ("PUT", "logging", "PutBucketLogging", ""),
    ("PUT", "notification", "PutBucketNotification", ""),
];
const OBJECT_ACTIONS: [ActionRow; 17] = [
    ("GET", "", "GetObject", "GetObjectVersion"),
    ("PUT", "", "PutObject", ""),
    ("DELETE", "", "DeleteObject", "DeleteObjectVersion"),
    ("GET", "acl", "GetObjectAcl", "GetObjectVersionAcl"),
    ("PUT", "acl", "PutObjectAcl", "PutObjectVersionAcl"),
    ("GET", "attributes", "GetObjectAttributes", "GetObjectVersionAttributes"),
    ("GET", "legal-hold", "GetObjectLegalHold", ""),
    ("PUT", "legal-hold", "PutObjectLegalHold", ""),
    ("GET", "retention", "GetObjectRetention", ""),
    ("PUT", "retention", "PutObjectRetention", ""),
    ("GET", "tagging", "GetObjectTagging", "GetObjectVersionTagging"),
    ("PUT", "tagging", "PutObjectTagging", "PutObjectVersionTagging"),
    ("DELETE", "tagging", "DeleteObjectTagging", "DeleteObjectVersionTagging"),
    ("POST", "uploads", "PutObject", ""),
    ("PUT POST", "uploadId", "PutObject", ""),
    ("GET", "uploadId", "ListMultipartUploadParts", ""),
    ("DELETE", "uploadId", "AbortMultipartUpload", ""),
];

/// The action for removing or shortening governance-mode retention, which a header requests.
pub const BYPASS_GOVERNANCE: &str = "BypassGovernanceRetention";

/// Returns the action of a bucket or object request, or `None` if policies cannot name it.
pub fn for_request(
    method: &Method,
    subresource: &str,
    is_object: bool,
    has_version: bool,
) -> Option<&'static str> {
    let method = if method == Method::HEAD { "GET" } else { method.as_str() };
    let rows: &[ActionRow] = if is_object { &OBJECT_ACTIONS } else { &BUCKET_ACTIONS };
    let row = rows.iter().find(|(methods, operation, ..)| {
        *operation == subresource && methods.split(' ').any(|known| known == method)
    });
    row.map(
        |(_, _, action, of_version)| {
            if has_version && !of_version.is_empty() { *of_version } else { *action }
        },
    )
}

/// Returns all actions, each with whether it applies to objects.
pub fn all() -> impl Iterator<Item = (&'static str, bool)> {
    let names = |row: &ActionRow| [row.2, row.3];
    let bucket_actions = BUCKET_ACTIONS.iter().flat_map(names).map(|name| (name, false));
    let object_actions = OBJECT_ACTIONS.iter().flat_map(names).map(|name| (name, true));
    bucket_actions
        .chain(object_actions)
        .chain([(BYPASS_GOVERNANCE, true)])
        .filter(|(name, _)| !name.is_empty())
}

/// Returns whether an action is read-only.
pub fn is_read_only(action: &str) -> bool {
    action.starts_with("Get") || action.starts_with("List")
}

/// The resource whose ACL can allow an action.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AclTarget {
    Bucket,
    Object,
}

/// Returns the ACL permission that allows an action, if any.
pub fn acl_permission(action: &str) -> Option<(AclTarget, Permission)> {
    Some(match action {
        "ListBucket" | "ListBucketVersions" | "ListBucketMultipartUploads" => {
            (AclTarget::Bucket, Permission::Read)
        }
        "PutObject" | "DeleteObject" | "AbortMultipartUpload" | "ListMultipartUploadParts" => {
            (AclTarget::Bucket, Permission::Write)
        }
        "GetBucketAcl" => (AclTarget::Bucket, Permission::ReadAcp),
        "PutBucketAcl" => (AclTarget::Bucket, Permission::WriteAcp),
        "GetObject" | "GetObjectVersion" | "GetObjectAttributes" | "GetObjectVersionAttributes" => {
            (AclTarget::Object, Permission::Read)
        }
        "GetObjectAcl" | "GetObjectVersionAcl" => (AclTarget::Object, Permission::ReadAcp),
        "PutObjectAcl" | "PutObjectVersionAcl" => (AclTarget::Object, Permission::WriteAcp),
        _ => return None,
    })
}
