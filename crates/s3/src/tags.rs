//! Tags of objects and buckets.

use crate::error::{Outcome, Refused};
use crate::history::{alter, need_version};
use crate::keyspace::Head;
use crate::publish::need_bucket;
use crate::query::{Query, encode};
use crate::router::{Call, xml_answer};
use crate::settings::{self, document, nothing};
use crate::sign::Checked;
use crate::xml::{Element, Xml};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use hyper::body::Incoming;
use std::collections::BTreeMap;
use synod_http::Body;

/// Tag values by name.
pub type Tags = BTreeMap<String, String>;

/// S3's limits: tags per object and per bucket, and characters per name and value.
const OF_OBJECT_MAX: usize = 10;
const OF_BUCKET_MAX: usize = 50;
const NAME_MAX: usize = 128;
const VALUE_MAX: usize = 256;
/// The name of the setting.
pub const SETTING: &str = "tagging";

fn check(pairs: Vec<(String, String)>, most: usize) -> Outcome<Tags> {
    let invalid = |why: String| Refused::bad("InvalidTag", why);
    if pairs.len() > most {
        let message = format!("There are {} tags, more than {most}.", pairs.len());
        return Err(Refused::bad("BadRequest", message));
    }
    let allowed = |c: char| c.is_alphanumeric() || c.is_whitespace() || "+-=._:/@".contains(c);
    let mut tags = Tags::new();
    for (name, value) in pairs {
        let (length, value_length) = (name.chars().count(), value.chars().count());
        if length == 0 || length > NAME_MAX || value_length > VALUE_MAX {
            return Err(invalid(format!(
                "The tag {name:?} has a name of {length} characters and a value of {value_length}: 1 to \
                 {NAME_MAX} and up to {VALUE_MAX} can be."
            )));
        }
        if !name.chars().chain(value.chars()).all(allowed) {
            return Err(invalid(format!(
                "The tag {name:?} with the value {value:?} has other characters than letters, digits, blanks and + - = . _ : / @."
            )));
        }
        if name.starts_with("aws:") {
            return Err(invalid(format!("The tag {name:?} begins with aws:, which is reserved.")));
        }
        if tags.contains_key(&name) {
            return Err(invalid(format!("There are two tags {name:?}.")));
        }
        tags.insert(name, value);
    }
    Ok(tags)
}

/// Parses a new object's tags from `x-amz-tagging`.
pub fn of_headers(headers: &HeaderMap) -> Outcome<Tags> {
    let Some(text) = headers.get("x-amz-tagging") else { return Ok(Tags::new()) };
    let pairs = text.to_str().ok().and_then(|text| Query::read(text).ok());
    let pairs = pairs.ok_or_else(|| {
        let message = "x-amz-tagging is not NAME=VALUE&..., encoded as in a URL.";
        Refused::bad("InvalidArgument", message)
    })?;
    check(pairs.0, OF_OBJECT_MAX)
}

/// Encodes tags as an `x-amz-tagging` value.
pub fn header(tags: &Tags) -> HeaderValue {
    let pairs = tags.iter().map(|(name, value)| format!("{}={}", encode(name), encode(value)));
    let text = pairs.collect::<Vec<_>>().join("&");
    HeaderValue::from_str(&text).unwrap_or(HeaderValue::from_static(""))
}

/// Parses a `Tagging` document.
fn of_document(document: &Element, most: usize) -> Outcome<Tags> {
    let malformed = |why: &str| Refused::bad("MalformedXML", why);
    let set = document.child("TagSet").ok_or_else(|| malformed("There is no TagSet."))?;
    let pairs = set.children.iter().filter(|child| child.name == "Tag").map(pair);
    let pairs = pairs.collect::<Option<Vec<_>>>();
    check(pairs.ok_or_else(|| malformed("A tag has no Key or no Value."))?, most)
}

/// Parses a new bucket's tags.
pub fn of_new_bucket(configuration: &Element) -> Outcome<Tags> {
    let tags = configuration.child("Tags").map(|tags| tags.children.iter().filter_map(pair));
    check(tags.into_iter().flatten().collect(), OF_BUCKET_MAX)
}

/// Returns the name and value of a `Tag` element.
pub fn pair(tag: &Element) -> Option<(String, String)> {
    Some((tag.exact("Key")?.to_owned(), tag.exact("Value")?.to_owned()))
}

/// Parses a `Tagging` document in a form field.
pub fn of_field(text: &str) -> Outcome<Tags> {
    of_document(&crate::xml::read(text.as_bytes(), "Tagging")?, OF_OBJECT_MAX)
}

fn answer(tags: &Tags) -> Response<Body> {
    let mut xml = Xml::new("Tagging");
    xml.open("TagSet");
    for (name, value) in tags {
        xml.open("Tag").text("Key", name).text("Value", value).close();
    }
    xml_answer(xml)
}

/// PutObjectTagging and DeleteObjectTagging.
async fn change(call: &Call, tags: Tags, status: StatusCode) -> Outcome<Response<Body>> {
    let set = |head: &mut Head| {
        head.tags.clone_from(&tags);
        Ok(())
    };
    alter(call, set).await.map(|mut answer| {
        *answer.status_mut() = status;
        answer
    })
}

/// PutObjectTagging.
pub async fn set(call: &Call, body: Incoming, checked: Checked) -> Outcome<Response<Body>> {
    let tags = of_document(&document(call, body, checked, "Tagging").await?, OF_OBJECT_MAX)?;
    change(call, tags, StatusCode::OK).await
}

/// DeleteObjectTagging.
pub async fn remove(call: &Call) -> Outcome<Response<Body>> {
    change(call, Tags::new(), StatusCode::NO_CONTENT).await
}

/// GetObjectTagging.
pub async fn get(call: &Call) -> Outcome<Response<Body>> {
    need_bucket(&call.hub, &call.bucket).await?;
    let found = need_version(&call.hub, &call.bucket, &call.key, call.version()).await?;
    Ok(answer(&found.head.tags))
}

/// PutBucketTagging.
pub async fn set_bucket(call: &Call, body: Incoming, checked: Checked) -> Outcome<Response<Body>> {
    let tags = of_document(&document(call, body, checked, "Tagging").await?, OF_BUCKET_MAX)?;
    settings::write(call, SETTING, &tags).await?;
    Ok(nothing())
}

/// GetBucketTagging.
pub async fn get_bucket(call: &Call) -> Outcome<Response<Body>> {
    settings::need(call, SETTING, "NoSuchTagSet").await.map(|tags| answer(&tags))
}

/// DeleteBucketTagging.
pub async fn remove_bucket(call: &Call) -> Outcome<Response<Body>> {
    settings::remove(call, SETTING).await
}

#[cfg(test)]
mod tests {
    use crate::test_nodes::Nodes;

    fn document(tags: &[(&str, &str)]) -> String {
        let tag = |(name, value): &(&str, &str)| {
            format!("<Tag><Key>{name}</Key><Value>{value}</Value></Tag>")
        };
        let all: String = tags.iter().map(tag).collect();
        format!("<Tagging><TagSet>{all}</TagSet></Tagging>")
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn objects_have_tags_within_limits() {
        let nodes = Nodes::start().await;
        let given = [("x-amz-tagging", "a=1&b%20c=%C3%A4")];
        let (status, _, words) = nodes.told("PUT", "/b/x", &given, "data").await;
        assert_eq!(status, 200, "{words}");
        let (_, head, _) = nodes.told("HEAD", "/b/x", &[], "").await;
        assert_eq!(head["x-amz-tagging-count"], "2");
        let (_, _, words) = nodes.told("GET", "/b/x?tagging=", &[], "").await;
        assert!(words.contains("<Key>b c</Key><Value>ä</Value>"), "{words}");

        let names: Vec<String> = (0..51).map(|n| n.to_string()).collect();
        let many = |count| document(&names[..count].iter().map(|n| (&**n, "")).collect::<Vec<_>>());
        let (long, longer) = ("n".repeat(128), "n".repeat(129));
        let value = "v".repeat(257);
        nodes
            .all_tell(&[
                ("PUT", "/b/x?tagging=", &many(10), 200, ""),
                ("PUT", "/b/x?tagging=", &many(11), 400, "BadRequest"),
                ("PUT", "/b/x?tagging=", &document(&[(&long, "v")]), 200, ""),
                ("PUT", "/b/x?tagging=", &document(&[(&longer, "v")]), 400, "InvalidTag"),
                ("PUT", "/b/x?tagging=", &document(&[("n", &value)]), 400, "InvalidTag"),
                ("PUT", "/b/x?tagging=", &document(&[("a", ""), ("a", "")]), 400, "InvalidTag"),
                ("PUT", "/b/x?tagging=", &document(&[("aws:a", "")]), 400, "InvalidTag"),
                ("PUT", "/b/x?tagging=", &document(&[("a*", "")]), 400, "InvalidTag"),
                ("PUT", "/b/x?tagging=", "<Tagging/>", 400, "MalformedXML"),
                ("PUT", "/b/none?tagging=", &many(1), 404, "NoSuchKey"),
                ("GET", "/b/x?tagging=", "", 200, &long),
                ("DELETE", "/b/x?tagging=", "", 204, ""),
                ("GET", "/b/x?tagging=", "", 200, "<TagSet></TagSet>"),
                ("GET", "/b/x", "", 200, "data"),
                ("GET", "/b?tagging=", "", 404, "NoSuchTagSet"),
                ("PUT", "/b?tagging=", &many(50), 204, ""),
                ("PUT", "/b?tagging=", &many(51), 400, "BadRequest"),
                ("GET", "/b?tagging=", "", 200, "<Key>49</Key>"),
                ("DELETE", "/b?tagging=", "", 204, ""),
                ("GET", "/b?tagging=", "", 404, "NoSuchTagSet"),
            ])
            .await;
        let (status, _, words) =
            nodes.told("PUT", "/b/y", &[("x-amz-tagging", "a=1&a=2")], "").await;
        assert!(status == 400 && words.contains("InvalidTag"), "{words}");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn copies_have_the_tags_of_their_source_or_new_ones() {
        let nodes = Nodes::start().await;
        nodes.told("PUT", "/b/x", &[("x-amz-tagging", "a=1")], "data").await;
        let source = ("x-amz-copy-source", "b/x");
        let new = ("x-amz-tagging", "b=2");
        let replace = ("x-amz-tagging-directive", "REPLACE");
        for (headers, tag) in
            [(&[source][..], "a"), (&[source, new], "a"), (&[source, new, replace], "b")]
        {
            let (status, _, words) = nodes.told("PUT", "/b/y", headers, "").await;
            assert_eq!(status, 200, "{words}");
            nodes
                .all_tell(&[("GET", "/b/y?tagging=", "", 200, &format!("<Key>{tag}</Key>"))])
                .await;
        }
        let (status, _, words) = nodes.told("POST", "/b/z?uploads=", &[new], "").await;
        assert_eq!(status, 200, "{words}");
        let id = crate::test_nodes::inner(&words, "UploadId");
        let (_, head, _) =
            nodes.told("PUT", &format!("/b/z?partNumber=1&uploadId={id}"), &[], "x").await;
        let etag = head["etag"].to_str().expect("text").replace('"', "");
        let part = format!("<Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part>");
        let all = format!("<CompleteMultipartUpload>{part}</CompleteMultipartUpload>");
        nodes
            .all_tell(&[
                ("POST", &format!("/b/z?uploadId={id}"), &all, 200, "ETag"),
                ("GET", "/b/z?tagging=", "", 200, "<Key>b</Key>"),
            ])
            .await;
    }
}
