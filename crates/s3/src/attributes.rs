//! GetObjectAttributes: the metadata of an object and its multipart parts.

use crate::error::{Outcome, Refused};
use crate::history::need_version;
use crate::keyspace::Head;
use crate::objects::set;
use crate::publish::need_bucket;
use crate::router::{Call, xml_answer};
use crate::sums::whole_or_parts;
use crate::time;
use crate::xml::Xml;
use http::Response;
use http::header::LAST_MODIFIED;
use synod_http::Body;

const ASKED: &str = "x-amz-object-attributes";
const NAMES: [&str; 5] = ["ETag", "Checksum", "ObjectParts", "StorageClass", "ObjectSize"];
/// The maximum number of parts per response.
const PARTS: usize = 1_000;

/// GetObjectAttributes.
pub async fn get(call: &Call) -> Outcome<Response<Body>> {
    let asked = call.head.headers.get_all(ASKED).iter().filter_map(|value| value.to_str().ok());
    let asked: Vec<&str> = asked.flat_map(|list| list.split(',')).map(str::trim).collect();
    if asked.is_empty() || asked.iter().any(|name| !NAMES.contains(name)) {
        let message = format!("The header {ASKED} does not name some of {}.", NAMES.join(", "));
        return Err(Refused::bad("InvalidArgument", message));
    }
    let bucket = need_bucket(&call.hub, &call.bucket).await?;
    let head = need_version(&call.hub, &call.bucket, &call.key, call.version()).await?.head;
    let wanted = |name: &str| asked.contains(&name);
    let mut xml = Xml::new("GetObjectAttributesResponse");
    if wanted("ETag") {
        xml.text("ETag", &head.etag);
    }
    if wanted("Checksum") && !head.sums.is_empty() {
        xml.open("Checksum");
        for (kind, sum) in &head.sums {
            xml.text(&kind.element(), sum).text("ChecksumType", whole_or_parts(sum));
        }
        xml.close();
    }
    if wanted("ObjectParts") && !head.upload.is_empty() {
        parts(call, &head, &mut xml)?;
    }
    if wanted("StorageClass") {
        xml.text("StorageClass", "STANDARD");
    }
    if wanted("ObjectSize") {
        xml.value("ObjectSize", head.size);
    }
    let mut response = xml_answer(xml);
    set(response.headers_mut(), LAST_MODIFIED, &time::http(head.modified));
    if bucket.versions.is_some() {
        set(response.headers_mut(), "x-amz-version-id", head.version());
    }
    Ok(response)
}

fn parts(call: &Call, head: &Head, xml: &mut Xml) -> Outcome<()> {
    let number = |name: &str, default: usize| match call.header(name) {
        None => Ok(default),
        Some(text) => text.parse::<usize>().map_err(|_| {
            Refused::bad("InvalidArgument", format!("{name}: {text} is not a number."))
        }),
    };
    let most = number("x-amz-max-parts", PARTS)?.min(PARTS);
    let before = number("x-amz-part-number-marker", 0)?;
    let shown = head.pieces.iter().enumerate().skip(before).take(most);
    let last = shown.clone().next_back().map_or(before, |(at, _)| at + 1);
    xml.open("ObjectParts").value("IsTruncated", last < head.pieces.len()).value("MaxParts", most);
    xml.value("PartNumberMarker", before).value("NextPartNumberMarker", last);
    for (at, (_, size)) in shown {
        xml.open("Part");
        if let (Some(sum), Some(kind)) = (head.part_sums.get(at), head.sums.keys().next()) {
            xml.text(&kind.element(), sum);
        }
        xml.value("PartNumber", at + 1).value("Size", size).close();
    }
    xml.value("PartsCount", head.pieces.len()).close();
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::test_nodes::{Nodes, inner};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_object_and_its_parts_are_described() {
        let nodes = Nodes::start().await;
        let crc = ("x-amz-checksum-algorithm", "CRC32");
        let (_, _, words) = nodes.told("POST", "/b/x?uploads=", &[crc], "").await;
        let id = inner(&words, "UploadId");
        let mut list = String::new();
        for (number, size) in [(1, 5 << 20), (2, 7)] {
            let path = format!("/b/x?partNumber={number}&uploadId={id}");
            let (_, head, _) = nodes.told("PUT", &path, &[], &"x".repeat(size)).await;
            let etag = head["etag"].to_str().expect("text");
            list += &format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>");
        }
        let all = format!("<CompleteMultipartUpload>{list}</CompleteMultipartUpload>");
        let (status, _, words) =
            nodes.told("POST", &format!("/b/x?uploadId={id}"), &[], &all).await;
        assert_eq!(status, 200, "{words}");
        let ask = async |key: &str, names: &str, marker: &str| {
            let headers = [(super::ASKED, names), ("x-amz-part-number-marker", marker)];
            nodes.told("GET", &format!("/b/{key}?attributes="), &headers, "").await
        };
        let (status, headers, words) = ask("x", "ETag, ObjectSize,ObjectParts,Checksum", "1").await;
        assert!(status == 200 && headers.contains_key("last-modified"), "{words}");
        assert_eq!(inner(&words, "ObjectSize"), (5 * 1024 * 1024 + 7).to_string());
        assert!(words.contains("<PartNumber>2</PartNumber><Size>7</Size></Part>"), "{words}");
        assert!(
            words.contains("<Part><ChecksumCRC32>") && words.contains("<PartsCount>2<"),
            "{words}"
        );
        assert!(!words.contains("<PartNumber>1<") && !words.contains("StorageClass"), "{words}");

        nodes.told("PUT", "/b/y", &[], "data").await;
        let (_, _, words) = ask("y", "ObjectParts,StorageClass", "0").await;
        assert!(!words.contains("ObjectParts") && words.contains("STANDARD"), "{words}");
        assert_eq!(ask("y", "Colour", "0").await.0, 400);
    }
}
