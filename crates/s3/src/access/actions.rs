//! Maps requests to policy actions, and actions to ACL permissions.

use super::acl::Permission;
use http::Method;

/// The HTTP methods, the subresource parameter, the action, and the action for a specific version
/// if it differs.
type Row = (&'static str, &'static str, &'static str, &'static str);

/// Bucket actions. `GET` also covers `HEAD`.
const OF_BUCKETS: [Row; 36] = [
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
    ("PUT", "encryption", "PutEncryptionConfiguration", ""),
    ("PUT", "logging", "PutBucketLogging", ""),
    ("PUT", "notification", "PutBucketNotification", ""),
];
const OF_OBJECTS: [Row; 17] = [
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
pub const BYPASS: &str = "BypassGovernanceRetention";

/// Returns the action of a bucket or object request, or `None` if policies cannot name it.
pub fn of(method: &Method, named: &str, of_object: bool, version: bool) -> Option<&'static str> {
    let method = if method == Method::HEAD { "GET" } else { method.as_str() };
    let rows: &[Row] = if of_object { &OF_OBJECTS } else { &OF_BUCKETS };
    let row = rows.iter().find(|(methods, operation, ..)| {
        *operation == named && methods.split(' ').any(|known| known == method)
    });
    row.map(|(_, _, action, of_version)| match version && !of_version.is_empty() {
        true => *of_version,
        false => *action,
    })
}

/// Returns all actions, each with whether it applies to objects.
pub fn all() -> impl Iterator<Item = (&'static str, bool)> {
    let names = |row: &Row| [row.2, row.3];
    let of_buckets = OF_BUCKETS.iter().flat_map(names).map(|name| (name, false));
    let of_objects = OF_OBJECTS.iter().flat_map(names).map(|name| (name, true));
    of_buckets.chain(of_objects).chain([(BYPASS, true)]).filter(|(name, _)| !name.is_empty())
}

/// Returns whether an action is read-only.
pub fn reads(action: &str) -> bool {
    action.starts_with("Get") || action.starts_with("List")
}

/// The resource whose ACL can allow an action.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Of {
    Bucket,
    Object,
}

/// Returns the ACL permission that allows an action, if any.
pub fn permission(action: &str) -> Option<(Of, Permission)> {
    Some(match action {
        "ListBucket" | "ListBucketVersions" | "ListBucketMultipartUploads" => {
            (Of::Bucket, Permission::Read)
        }
        "PutObject" | "DeleteObject" | "AbortMultipartUpload" | "ListMultipartUploadParts" => {
            (Of::Bucket, Permission::Write)
        }
        "GetBucketAcl" => (Of::Bucket, Permission::ReadAcp),
        "PutBucketAcl" => (Of::Bucket, Permission::WriteAcp),
        "GetObject" | "GetObjectVersion" | "GetObjectAttributes" | "GetObjectVersionAttributes" => {
            (Of::Object, Permission::Read)
        }
        "GetObjectAcl" | "GetObjectVersionAcl" => (Of::Object, Permission::ReadAcp),
        "PutObjectAcl" | "PutObjectVersionAcl" => (Of::Object, Permission::WriteAcp),
        _ => return None,
    })
}
