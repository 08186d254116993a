//! GetObjectAttributes: the metadata of an object and its multipart parts.

use crate::api::checksum::checksum_type;
use crate::api::encryption::{self, CUSTOMER_KEY_PREFIX};
use crate::api::objects::set;
use crate::api::router::{S3Request, xml_response};
use crate::api::xml::XmlWriter;
use crate::error::{S3Error, S3Result};
use crate::metadata::commit::require_bucket;
use crate::metadata::keyspace::ObjectMeta;
use crate::metadata::versioning::require_version;
use http::Response;
use http::header::LAST_MODIFIED;
use synod_http::Body;

const ATTRIBUTES_HEADER: &str = "x-amz-object-attributes";
const ATTRIBUTE_NAMES: [&str; 5] =
    ["ETag", "Checksum", "ObjectParts", "StorageClass", "ObjectSize"];
/// The maximum number of parts per response.
const MAX_LISTED_PARTS: usize = 1_000;

/// GetObjectAttributes.
pub async fn get(call: &S3Request) -> S3Result<Response<Body>> {
    let requested =
        call.head.headers.get_all(ATTRIBUTES_HEADER).iter().filter_map(|value| value.to_str().ok());
    let requested: Vec<&str> = requested.flat_map(|list| list.split(',')).map(str::trim).collect();
    if requested.is_empty() || requested.iter().any(|name| !ATTRIBUTE_NAMES.contains(name)) {
        let message = format!(
            "The header {ATTRIBUTES_HEADER} must list one or more of {}.",
            ATTRIBUTE_NAMES.join(", ")
        );
        return Err(S3Error::bad_request("InvalidArgument", message));
    }
    let bucket = require_bucket(&call.ctx, &call.bucket).await?;
    let head = require_version(&call.ctx, &call.bucket, &call.key, call.version()).await?.head;
    encryption::unlock(call, head.encryption.as_ref(), CUSTOMER_KEY_PREFIX)?;
    let is_requested = |name: &str| requested.contains(&name);
    let mut xml = XmlWriter::new("GetObjectAttributesResponse");
    if is_requested("ETag") {
        xml.text("ETag", &head.etag);
    }
    if is_requested("Checksum") && !head.sums.is_empty() {
        xml.open("Checksum");
        for (kind, sum) in &head.sums {
            xml.text(&kind.element(), sum).text("ChecksumType", checksum_type(sum));
        }
        xml.close();
    }
    if is_requested("ObjectParts") && !head.upload.is_empty() {
        write_parts(call, &head, &mut xml)?;
    }
    if is_requested("StorageClass") {
        xml.text("StorageClass", "STANDARD");
    }
    if is_requested("ObjectSize") {
        xml.value("ObjectSize", head.size);
    }
    let mut response = xml_response(xml);
    set(response.headers_mut(), LAST_MODIFIED, &synod_formats::format_http_date(head.modified));
    if bucket.versioning.is_some() {
        set(response.headers_mut(), "x-amz-version-id", head.version());
    }
    Ok(response)
}

fn write_parts(call: &S3Request, head: &ObjectMeta, xml: &mut XmlWriter) -> S3Result<()> {
    let number = |name: &str, default: usize| match call.header(name) {
        None => Ok(default),
        Some(text) => text.parse::<usize>().map_err(|_| {
            S3Error::bad_request("InvalidArgument", format!("{name}: {text} is not a number."))
        }),
    };
    let limit = number("x-amz-max-parts", MAX_LISTED_PARTS)?.min(MAX_LISTED_PARTS);
    let marker = number("x-amz-part-number-marker", 0)?;
    let page = head.piece_sizes().into_iter().enumerate().skip(marker).take(limit);
    let last = page.clone().next_back().map_or(marker, |(index, _)| index + 1);
    xml.open("ObjectParts").value("IsTruncated", last < head.pieces.len()).value("MaxParts", limit);
    xml.value("PartNumberMarker", marker).value("NextPartNumberMarker", last);
    for (index, size) in page {
        xml.open("Part");
        if let (Some(sum), Some(kind)) = (head.part_sums.get(index), head.sums.keys().next()) {
            xml.text(&kind.element(), sum);
        }
        xml.value("PartNumber", index + 1).value("Size", size).close();
    }
    xml.value("PartsCount", head.pieces.len()).close();
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::test_nodes::{TestCluster, element_text};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn get_object_attributes_describes_object_and_parts() {
        let nodes = TestCluster::start().await;
        let crc = ("x-amz-checksum-algorithm", "CRC32");
        let (_, _, message) = nodes.request_text("POST", "/b/x?uploads=", &[crc], "").await;
        let id = element_text(&message, "UploadId");
        let mut list = String::new();
        for (number, size) in [(1, 5 << 20), (2, 7)] {
            let path = format!("/b/x?partNumber={number}&uploadId={id}");
            let (_, head, _) = nodes.request_text("PUT", &path, &[], &"x".repeat(size)).await;
            let etag = head["etag"].to_str().unwrap();
            list += &format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>");
        }
        let complete_body = format!("<CompleteMultipartUpload>{list}</CompleteMultipartUpload>");
        let (status, _, message) =
            nodes.request_text("POST", &format!("/b/x?uploadId={id}"), &[], &complete_body).await;
        assert_eq!(status, 200, "{message}");
        let request = async |key: &str, names: &str, marker: &str| {
            let headers = [(super::ATTRIBUTES_HEADER, names), ("x-amz-part-number-marker", marker)];
            nodes.request_text("GET", &format!("/b/{key}?attributes="), &headers, "").await
        };
        let (status, headers, message) =
            request("x", "ETag, ObjectSize,ObjectParts,Checksum", "1").await;
        assert!(status == 200 && headers.contains_key("last-modified"), "{message}");
        assert_eq!(element_text(&message, "ObjectSize"), (5 * 1024 * 1024 + 7).to_string());
        assert!(message.contains("<PartNumber>2</PartNumber><Size>7</Size></Part>"), "{message}");
        assert!(
            message.contains("<Part><ChecksumCRC32>") && message.contains("<PartsCount>2<"),
            "{message}"
        );
        assert!(
            !message.contains("<PartNumber>1<") && !message.contains("StorageClass"),
            "{message}"
        );

        nodes.request_text("PUT", "/b/y", &[], "data").await;
        let (_, _, message) = request("y", "ObjectParts,StorageClass", "0").await;
        assert!(!message.contains("ObjectParts") && message.contains("STANDARD"), "{message}");
        assert_eq!(request("y", "Colour", "0").await.0, 400);
    }
}
