//! Tags of objects and buckets.

use crate::api::bucket_config::{self, no_content, read_xml_body};
use crate::api::query::{Query, encode};
use crate::api::router::{S3Request, xml_response};
use crate::api::xml::{Element, XmlWriter};
use crate::auth::sigv4::VerifiedSignature;
use crate::error::{S3Error, S3Result};
use crate::metadata::commit::require_bucket;
use crate::metadata::keyspace::ObjectMeta;
use crate::metadata::versioning::{require_version, update_version};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use hyper::body::Incoming;
use std::collections::BTreeMap;
use synod_http::Body;

/// Tag values by name.
pub type Tags = BTreeMap<String, String>;

/// S3's limits: tags per object and per bucket, and characters per name and value.
const MAX_OBJECT_TAGS: usize = 10;
const MAX_BUCKET_TAGS: usize = 50;
const NAME_MAX: usize = 128;
const VALUE_MAX: usize = 256;
/// The name of the setting.
pub const SETTING: &str = "tagging";

fn validate(pairs: Vec<(String, String)>, limit: usize) -> S3Result<Tags> {
    let invalid = |reason: String| S3Error::bad_request("InvalidTag", reason);
    if pairs.len() > limit {
        let message = format!("The request has {} tags; the limit is {limit}.", pairs.len());
        return Err(S3Error::bad_request("BadRequest", message));
    }
    let allowed = |c: char| c.is_alphanumeric() || c.is_whitespace() || "+-=._:/@".contains(c);
    let mut tags = Tags::new();
    for (name, value) in pairs {
        let length = name.chars().count();
        let value_length = value.chars().count();
        if length == 0 || length > NAME_MAX || value_length > VALUE_MAX {
            return Err(invalid(format!(
                "The tag {name:?} has a {length}-character name and a {value_length}-character value; names must have 1 to \
                 {NAME_MAX} characters, and values at most {VALUE_MAX}."
            )));
        }
        if !name.chars().chain(value.chars()).all(allowed) {
            return Err(invalid(format!(
                "The tag {name:?} with the value {value:?} may contain only letters, digits, spaces and + - = . _ : / @."
            )));
        }
        if name.starts_with("aws:") {
            return Err(invalid(format!("The tag {name:?} begins with aws:, which is reserved.")));
        }
        if tags.contains_key(&name) {
            return Err(invalid(format!("Duplicate tag {name:?}.")));
        }
        tags.insert(name, value);
    }
    Ok(tags)
}

/// Parses a new object's tags from `x-amz-tagging`.
pub fn from_headers(headers: &HeaderMap) -> S3Result<Tags> {
    let Some(text) = headers.get("x-amz-tagging") else { return Ok(Tags::new()) };
    let pairs = text.to_str().ok().and_then(|text| Query::parse(text).ok());
    let pairs = pairs.ok_or_else(|| {
        let message = "x-amz-tagging must be URL-encoded in the form NAME=VALUE&...";
        S3Error::bad_request("InvalidArgument", message)
    })?;
    validate(pairs.0, MAX_OBJECT_TAGS)
}

/// Encodes tags as an `x-amz-tagging` value.
pub fn to_header(tags: &Tags) -> HeaderValue {
    let pairs = tags.iter().map(|(name, value)| format!("{}={}", encode(name), encode(value)));
    let text = pairs.collect::<Vec<_>>().join("&");
    HeaderValue::from_str(&text).unwrap_or(HeaderValue::from_static(""))
}

/// Parses a `Tagging` document.
fn from_xml(document: &Element, limit: usize) -> S3Result<Tags> {
    let malformed = |reason: &str| S3Error::bad_request("MalformedXML", reason);
    let set = document.child("TagSet").ok_or_else(|| malformed("TagSet is missing."))?;
    let pairs = set.children.iter().filter(|child| child.name == "Tag").map(parse_tag);
    let pairs = pairs.collect::<Option<Vec<_>>>();
    validate(pairs.ok_or_else(|| malformed("A tag has no Key or no Value."))?, limit)
}

/// Parses a new bucket's tags.
pub fn from_bucket_config(configuration: &Element) -> S3Result<Tags> {
    let tags = configuration.child("Tags").map(|tags| tags.children.iter().filter_map(parse_tag));
    validate(tags.into_iter().flatten().collect(), MAX_BUCKET_TAGS)
}

/// Returns the name and value of a `Tag` element.
pub fn parse_tag(tag: &Element) -> Option<(String, String)> {
    Some((tag.get_untrimmed("Key")?.to_owned(), tag.get_untrimmed("Value")?.to_owned()))
}

/// Parses a `Tagging` document in a form field.
pub fn from_form_field(text: &str) -> S3Result<Tags> {
    from_xml(&crate::api::xml::parse_document(text.as_bytes(), "Tagging")?, MAX_OBJECT_TAGS)
}

fn tagging_response(tags: &Tags) -> Response<Body> {
    let mut xml = XmlWriter::new("Tagging");
    xml.open("TagSet");
    for (name, value) in tags {
        xml.open("Tag").text("Key", name).text("Value", value).close();
    }
    xml_response(xml)
}

/// PutObjectTagging and DeleteObjectTagging.
async fn replace_tags(
    call: &S3Request,
    tags: Tags,
    status: StatusCode,
) -> S3Result<Response<Body>> {
    let set = |head: &mut ObjectMeta| {
        head.tags.clone_from(&tags);
        Ok(())
    };
    update_version(call, set).await.map(|mut response| {
        *response.status_mut() = status;
        response
    })
}

/// PutObjectTagging.
pub async fn put(call: &S3Request, request: &Element) -> S3Result<Response<Body>> {
    replace_tags(call, parse_object_tags(request)?, StatusCode::OK).await
}

/// Parses the body of PutObjectTagging.
pub fn parse_object_tags(request: &Element) -> S3Result<Tags> {
    from_xml(request, MAX_OBJECT_TAGS)
}

/// DeleteObjectTagging.
pub async fn delete(call: &S3Request) -> S3Result<Response<Body>> {
    replace_tags(call, Tags::new(), StatusCode::NO_CONTENT).await
}

/// GetObjectTagging.
pub async fn get(call: &S3Request) -> S3Result<Response<Body>> {
    require_bucket(&call.ctx, &call.bucket).await?;
    let found = require_version(&call.ctx, &call.bucket, &call.key, call.version()).await?;
    Ok(tagging_response(&found.head.tags))
}

/// PutBucketTagging.
pub async fn put_bucket(
    call: &S3Request,
    body: Incoming,
    verified: VerifiedSignature,
) -> S3Result<Response<Body>> {
    let tags = from_xml(&read_xml_body(call, body, verified, "Tagging").await?, MAX_BUCKET_TAGS)?;
    bucket_config::write(call, SETTING, &tags).await?;
    Ok(no_content())
}

/// GetBucketTagging.
pub async fn get_bucket(call: &S3Request) -> S3Result<Response<Body>> {
    bucket_config::require(call, SETTING, "NoSuchTagSet").await.map(|tags| tagging_response(&tags))
}

/// DeleteBucketTagging.
pub async fn delete_bucket(call: &S3Request) -> S3Result<Response<Body>> {
    bucket_config::remove(call, SETTING).await
}

#[cfg(test)]
mod tests {
    use crate::test_nodes::TestCluster;

    fn document(tags: &[(&str, &str)]) -> String {
        let tag = |(name, value): &(&str, &str)| {
            format!("<Tag><Key>{name}</Key><Value>{value}</Value></Tag>")
        };
        let elements: String = tags.iter().map(tag).collect();
        format!("<Tagging><TagSet>{elements}</TagSet></Tagging>")
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn tags_are_stored_and_limits_enforced() {
        let nodes = TestCluster::start().await;
        let tag_header = [("x-amz-tagging", "a=1&b%20c=%C3%A4")];
        let (status, _, message) = nodes.request_text("PUT", "/b/x", &tag_header, "data").await;
        assert_eq!(status, 200, "{message}");
        let (_, head, _) = nodes.request_text("HEAD", "/b/x", &[], "").await;
        assert_eq!(head["x-amz-tagging-count"], "2");
        let (_, _, message) = nodes.request_text("GET", "/b/x?tagging=", &[], "").await;
        assert!(message.contains("<Key>b c</Key><Value>ä</Value>"), "{message}");

        let names: Vec<String> = (0..51).map(|n| n.to_string()).collect();
        let make_tags =
            |count| document(&names[..count].iter().map(|n| (&**n, "")).collect::<Vec<_>>());
        let long = "n".repeat(128);
        let longer = "n".repeat(129);
        let value = "v".repeat(257);
        nodes
            .assert_responses(&[
                ("PUT", "/b/x?tagging=", &make_tags(10), 200, ""),
                ("PUT", "/b/x?tagging=", &make_tags(11), 400, "BadRequest"),
                ("PUT", "/b/x?tagging=", &document(&[(&long, "v")]), 200, ""),
                ("PUT", "/b/x?tagging=", &document(&[(&longer, "v")]), 400, "InvalidTag"),
                ("PUT", "/b/x?tagging=", &document(&[("n", &value)]), 400, "InvalidTag"),
                ("PUT", "/b/x?tagging=", &document(&[("a", ""), ("a", "")]), 400, "InvalidTag"),
                ("PUT", "/b/x?tagging=", &document(&[("aws:a", "")]), 400, "InvalidTag"),
                ("PUT", "/b/x?tagging=", &document(&[("a*", "")]), 400, "InvalidTag"),
                ("PUT", "/b/x?tagging=", "<Tagging/>", 400, "MalformedXML"),
                ("PUT", "/b/none?tagging=", &make_tags(1), 404, "NoSuchKey"),
                ("GET", "/b/x?tagging=", "", 200, &long),
                ("DELETE", "/b/x?tagging=", "", 204, ""),
                ("GET", "/b/x?tagging=", "", 200, "<TagSet></TagSet>"),
                ("GET", "/b/x", "", 200, "data"),
                ("GET", "/b?tagging=", "", 404, "NoSuchTagSet"),
                ("PUT", "/b?tagging=", &make_tags(50), 204, ""),
                ("PUT", "/b?tagging=", &make_tags(51), 400, "BadRequest"),
                ("GET", "/b?tagging=", "", 200, "<Key>49</Key>"),
                ("DELETE", "/b?tagging=", "", 204, ""),
                ("GET", "/b?tagging=", "", 404, "NoSuchTagSet"),
            ])
            .await;
        let (status, _, message) =
            nodes.request_text("PUT", "/b/y", &[("x-amz-tagging", "a=1&a=2")], "").await;
        assert!(status == 400 && message.contains("InvalidTag"), "{message}");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn copy_inherits_or_replaces_tags() {
        let nodes = TestCluster::start().await;
        nodes.request_text("PUT", "/b/x", &[("x-amz-tagging", "a=1")], "data").await;
        let source = ("x-amz-copy-source", "b/x");
        let new = ("x-amz-tagging", "b=2");
        let replace = ("x-amz-tagging-directive", "REPLACE");
        for (headers, tag) in
            [(&[source][..], "a"), (&[source, new], "a"), (&[source, new, replace], "b")]
        {
            let (status, _, message) = nodes.request_text("PUT", "/b/y", headers, "").await;
            assert_eq!(status, 200, "{message}");
            nodes
                .assert_responses(&[(
                    "GET",
                    "/b/y?tagging=",
                    "",
                    200,
                    &format!("<Key>{tag}</Key>"),
                )])
                .await;
        }
        let (status, _, message) = nodes.request_text("POST", "/b/z?uploads=", &[new], "").await;
        assert_eq!(status, 200, "{message}");
        let id = crate::test_nodes::element_text(&message, "UploadId");
        let (_, head, _) =
            nodes.request_text("PUT", &format!("/b/z?partNumber=1&uploadId={id}"), &[], "x").await;
        let etag = head["etag"].to_str().unwrap().replace('"', "");
        let part = format!("<Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part>");
        let complete_body = format!("<CompleteMultipartUpload>{part}</CompleteMultipartUpload>");
        nodes
            .assert_responses(&[
                ("POST", &format!("/b/z?uploadId={id}"), &complete_body, 200, "ETag"),
                ("GET", "/b/z?tagging=", "", 200, "<Key>b</Key>"),
            ])
            .await;
    }
}
