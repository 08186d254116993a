//! Unsupported bucket configurations. Clients that probe for them get S3's "not configured"
//! response.

use crate::api::router::{S3Request, xml_response};
use crate::api::xml::XmlWriter;
use crate::error::{S3Error, S3Result};
use crate::metadata::commit::require_bucket;
use http::{Response, StatusCode};
use synod_http::Body;

/// Subresources that return an error when unset, with the error code.
const NOT_FOUND_CODES: [(&str, &str); 2] = [
    ("replication", "ReplicationConfigurationNotFoundError"),
    ("website", "NoSuchWebsiteConfiguration"),
];

/// Subresources that return a document even when unset, with the root element.
const EMPTY_DOCUMENTS: [(&str, &str); 4] = [
    ("accelerate", "AccelerateConfiguration"),
    ("logging", "BucketLoggingStatus"),
    ("notification", "NotificationConfiguration"),
    (PAYMENT, "RequestPaymentConfiguration"),
];
const PAYMENT: &str = "requestPayment";

/// Returns whether this module handles the subresource.
pub fn handles(subresource: &str) -> bool {
    NOT_FOUND_CODES.iter().chain(&EMPTY_DOCUMENTS).any(|(known, _)| *known == subresource)
}

/// Returns the subresource's "not configured" response.
pub async fn get(call: &S3Request, subresource: &str) -> S3Result<Response<Body>> {
    require_bucket(&call.ctx, &call.bucket).await?;
    if let Some((_, root)) = EMPTY_DOCUMENTS.iter().find(|(known, _)| *known == subresource) {
        let mut xml = XmlWriter::new(root);
        if subresource == PAYMENT {
            xml.text("Payer", "BucketOwner");
        }
        return Ok(xml_response(xml));
    }
    let code = NOT_FOUND_CODES.iter().find(|(known, _)| *known == subresource);
    let code = code.map_or("NotImplemented", |(_, code)| *code);
    let message = format!("The bucket {:?} has no {subresource}.", call.bucket);
    Err(S3Error::new(StatusCode::NOT_FOUND, code, message))
}

#[cfg(test)]
mod tests {
    use crate::test_nodes::TestCluster;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn unsupported_features_return_defaults_or_not_implemented() {
        let nodes = TestCluster::start().await;
        nodes.put("/b/x", b"data").await;
        let cases = [
            ("GET", "/b?lifecycle=", "", 404, "NoSuchLifecycleConfiguration"),
            ("GET", "/b?policy=", "", 404, "NoSuchBucketPolicy"),
            ("GET", "/b?versioning=", "", 200, "<VersioningConfiguration"),
            ("GET", "/b/x?acl=", "", 200, "FULL_CONTROL"),
            ("GET", "/b/x?tagging=", "", 200, "<TagSet></TagSet>"),
            ("GET", "/b/y?tagging=", "", 404, "NoSuchKey"),
            ("GET", "/b?requestPayment=", "", 200, "BucketOwner"),
            ("GET", "/b?logging=", "", 200, "<BucketLoggingStatus"),
            ("GET", "/b?notification=", "", 200, "<NotificationConfiguration"),
            ("GET", "/b?accelerate=", "", 200, "<AccelerateConfiguration"),
            ("GET", "/b?policyStatus=", "", 200, "<IsPublic>false"),
            ("GET", "/b?ownershipControls=", "", 404, "OwnershipControlsNotFoundError"),
            ("DELETE", "/b?policy=", "", 204, ""),
            ("PUT", "/b?website=", "{}", 501, "NotImplemented"),
            ("GET", "/b/x?torrent=", "", 501, "NotImplemented"),
            ("PUT", "/b?replication=", "", 501, "NotImplemented"),
            // Ignoring these unknown parameters would overwrite or delete the object.
            ("PUT", "/b/x?annotation=&annotationName=a", "note", 501, "NotImplemented"),
            ("DELETE", "/b/x?of-next-year=", "", 501, "NotImplemented"),
            ("DELETE", "/b/x?x-id=DeleteObject", "", 204, ""),
        ];
        nodes.assert_responses(&cases).await;
    }
}
