//! Multipart uploads. Each part is its own blob, so completion moves no data.

use crate::access;
use crate::blob_id::{BlobId, hex};
use crate::conditions::Conditions;
use crate::copies::Written;
use crate::error::{Outcome, Refused};
use crate::host_style::sent_path;
use crate::hub::Hub;
use crate::keyspace::{self as keys, Change, Head, Part, Snapshot, Upload};
use crate::list::{Entry, Scan, in_url_encoding};
use crate::objects::{kept, refuse_unknown, set, store, tell_sums, tell_upload};
use crate::payload::{self, Payload, Sums};
use crate::publish::{Done, Write, discard, find, need_bucket, publish};
use crate::query::encode_path;
use crate::router::{Call, xml_answer};
use crate::settings::nothing;
use crate::sign::Checked;
use crate::sums::{self, Claim, Kind, whole_or_parts};
use crate::xml::{self, Element, Xml};
use crate::{lock, tags, time};
use http::Response;
use hyper::body::Incoming;
use std::collections::BTreeMap;
use synod_coord::prefix_range;
use synod_coord::txn::{is_there, one, written_at};
use synod_http::Body;

/// S3's limits: the maximum number of parts, and the minimum size of all but the last.
pub const PARTS_MAX: u32 = 10_000;
const PART_MIN: u64 = 5 << 20;
/// The size limit of a completion request, which lists ETags and checksums.
const COMPLETE_MAX: usize = 8 << 20;
const PAGE: usize = 1_000;
/// The retry limit for concurrent uploads of the same part.
const TRIES_MAX: usize = 20;

/// Returns the S3 name of the checksum type.
fn whole_name(whole: bool) -> &'static str {
    if whole { "FULL_OBJECT" } else { "COMPOSITE" }
}

pub fn id(call: &Call) -> &str {
    call.query.get("uploadId").unwrap_or_default()
}

fn upload_key(call: &Call) -> Vec<u8> {
    keys::upload(&call.bucket, &call.key, id(call))
}

/// CreateMultipartUpload.
pub async fn create(call: &Call) -> Outcome<Response<Body>> {
    refuse_unknown(&call.head.headers)?;
    let kind = call.header("x-amz-checksum-algorithm").map(Kind::of).transpose()?;
    let sum = match (kind, call.header("x-amz-checksum-type")) {
        (None, None) => None,
        (Some(Kind::Crc64Nvme), None | Some("FULL_OBJECT")) => Some((Kind::Crc64Nvme, true)),
        (Some(kind @ (Kind::Crc32 | Kind::Crc32c)), Some("FULL_OBJECT")) => Some((kind, true)),
        (Some(kind), None | Some("COMPOSITE")) if kind != Kind::Crc64Nvme => Some((kind, false)),
        (_, other) => {
            let message = format!("x-amz-checksum-type {other:?} does not go with the algorithm.");
            return Err(Refused::bad("InvalidRequest", message));
        }
    };
    let bucket = need_bucket(&call.hub, &call.bucket).await?;
    let started = time::now();
    let headers = &call.head.headers;
    let (tags, locked) = (tags::of_headers(headers)?, lock::of_headers(headers, &bucket)?);
    let (owner, acl) = access::of_new_object(call).await?;
    let (headers, owner_number) = (kept(headers)?, call.who.number());
    let upload = Upload { started, headers, sum, tags, kept: locked, owner, owner_number, acl };
    let id = BlobId::new(started).to_string();
    let mut change = Change::default();
    change.conditions.push(is_there(keys::bucket(&call.bucket)));
    change.put(keys::upload(&call.bucket, &call.key, &id), &upload);
    if !call.hub.keys.commit(change).await? {
        return Err(Refused::no_bucket(&call.bucket));
    }
    let mut xml = Xml::new("InitiateMultipartUploadResult");
    xml.text("Bucket", &call.bucket).text("Key", &call.key).text("UploadId", &id);
    let mut answer = xml_answer(xml);
    if let Some((kind, whole)) = sum {
        set(answer.headers_mut(), "x-amz-checksum-algorithm", kind.name());
        set(answer.headers_mut(), "x-amz-checksum-type", whole_name(whole));
    }
    Ok(answer)
}

/// Returns the request's part number and upload.
pub async fn find_upload(call: &Call) -> Outcome<(u32, Upload)> {
    let text = call.query.get("partNumber").unwrap_or_default();
    let number = text.parse().ok().filter(|number| (1..=PARTS_MAX).contains(number));
    let number = number.ok_or_else(|| {
        let message = format!("partNumber={text} is not a number from 1 to {PARTS_MAX}.");
        Refused::bad("InvalidArgument", message)
    })?;
    Ok((number, need_upload(call).await?))
}

pub async fn need_upload(call: &Call) -> Outcome<Upload> {
    need_bucket(&call.hub, &call.bucket).await?;
    let pair = call.hub.keys.get(upload_key(call)).await?;
    Ok(keys::decode(&pair.ok_or_else(|| Refused::no_upload(id(call)))?)?)
}

/// UploadPart.
pub async fn part(call: &Call, body: Incoming, checked: Checked) -> Outcome<Response<Body>> {
    let (number, upload) = match find_upload(call).await {
        Ok(found) => found,
        Err(refused) => {
            payload::refuse(call.header("expect").is_some(), body).await;
            return Err(refused);
        }
    };
    let wanted = upload.sum.map(|(kind, _)| kind);
    let payload = Payload::new(body, &call.head.headers, checked, wanted)?;
    let labelling = Call {
        hub: call.hub.for_part(id(call), number),
        head: call.head.clone(),
        query: call.query.clone(),
        bucket: call.bucket.clone(),
        key: call.key.clone(),
        who: call.who.clone(),
    };
    let (written, sums) = store(&labelling, payload).await?;
    let part = record(call, number, written, &sums).await?;
    let mut response = Response::new(Body::empty());
    let head = Head { etag: part.etag, sums: part.sums, ..Head::default() };
    tell_sums(response.headers_mut(), &head);
    Ok(response)
}

/// Records an uploaded part, replacing any earlier part with the same number.
pub async fn record(
    call: &Call,
    number: u32,
    written: Option<Written>,
    sums: &Sums,
) -> Outcome<Part> {
    let part = Part {
        size: written.as_ref().map_or(0, |written| written.size),
        etag: hex(&sums.md5),
        modified: time::now(),
        sums: sums.sums.iter().map(|(kind, sum)| (*kind, sums::encode(sum))).collect(),
        blob: written.as_ref().map(|written| written.blob),
    };
    let key = keys::part(id(call), number);
    for _ in 0..TRIES_MAX {
        let old = call.hub.keys.get(key.clone()).await?;
        let mut change = Change::default();
        change.conditions.push(is_there(upload_key(call)));
        let revision = old.as_ref().map_or(0, |old| old.revision);
        change.conditions.push(written_at(key.clone(), revision));
        change.put(key.clone(), &part);
        if let Some(written) = &written {
            written.record(&mut change)?;
        }
        let old: Option<Part> = old.map(|old| keys::decode(&old)).transpose()?;
        discard(&mut change, &old.into_iter().filter_map(|old| old.blob).collect::<Vec<_>>());
        if call.hub.keys.commit(change).await? {
            return Ok(part);
        }
        call.hub.keys.barrier().await?;
        if call.hub.keys.get(upload_key(call)).await?.is_none() {
            break;
        }
    }
    if let Some(written) = written {
        written.discard(&call.hub);
    }
    Err(Refused::no_upload(id(call)))
}

/// Returns all uploaded parts by number.
pub async fn all_parts(hub: &Hub, id: &str) -> Outcome<BTreeMap<u32, Part>> {
    let prefix = keys::parts(id);
    let (mut from, end) = (prefix.clone(), keys::end_of(&prefix));
    let mut all = BTreeMap::new();
    loop {
        let page = hub.keys.page(from, end.clone(), PAGE).await?;
        let Some(last) = page.last() else { return Ok(all) };
        from = keys::after(&last.key);
        for pair in &page {
            let number = std::str::from_utf8(&pair.key[prefix.len()..]).ok();
            if let Some(number) = number.and_then(|number| number.parse().ok()) {
                all.insert(number, keys::decode(pair)?);
            }
        }
    }
}

/// Validates the client's part list against the uploaded parts, and returns those that form the
/// object.
fn chosen(request: &Element, sent: &mut BTreeMap<u32, Part>) -> Outcome<Vec<Part>> {
    let listed: Vec<_> = request.children.iter().filter(|child| child.name == "Part").collect();
    if listed.is_empty() {
        return Err(Refused::bad("MalformedXML", "The list of parts is empty."));
    }
    let numbers = listed.iter().map(|part| part.get("PartNumber")?.parse::<u32>().ok());
    let numbers = numbers.collect::<Option<Vec<_>>>();
    let numbers = numbers.ok_or_else(|| Refused::bad("MalformedXML", "A part has no number."))?;
    if let Some(pair) = numbers.windows(2).find(|pair| pair[0] >= pair[1]) {
        let message = format!("Part {} is listed behind part {}.", pair[1], pair[0]);
        return Err(Refused::bad("InvalidPartOrder", message));
    }
    let mut parts: Vec<Part> = Vec::new();
    for (number, element) in numbers.into_iter().zip(&listed) {
        let etag = element.get("ETag").unwrap_or_default().trim_matches('"');
        let wrong = |part: &Part| {
            let other = |(kind, sum): (&Kind, &String)| {
                element.get(&kind.element()).is_some_and(|claimed| claimed != sum)
            };
            part.etag != etag || part.sums.iter().any(other)
        };
        let Some(part) = sent.remove(&number).filter(|part| !wrong(part)) else {
            let message = format!("Part {number} was not sent, or with another ETag or checksum.");
            return Err(Refused::bad("InvalidPart", message));
        };
        if part.size < PART_MIN && parts.len() + 1 < listed.len() {
            let message = format!("Part {number} has {} bytes, less than {PART_MIN}.", part.size);
            return Err(Refused::bad("EntityTooSmall", message));
        }
        parts.push(part);
    }
    Ok(parts)
}

/// Computes an object's checksum from those of its parts.
fn combined(parts: &[Part], kind: Kind, whole: bool) -> Option<String> {
    let sums = parts.iter().map(|part| sums::decode(part.sums.get(&kind)?));
    let sums = sums.collect::<Option<Vec<_>>>()?;
    if !whole {
        return Some(format!("{}-{}", sums::encode(&kind.sum(&sums.concat())), parts.len()));
    }
    let mut all = sums.into_iter().zip(parts);
    let (first, _) = all.next()?;
    let sum = all.try_fold(first, |sum, (next, part)| kind.combine(&sum, &next, part.size))?;
    Some(sums::encode(&sum))
}

/// Verifies the object checksum that the client claims. An unverifiable checksum is rejected, since
/// the client relies on the check.
fn check(parts: &[Part], kind: Kind, text: &str, made: Option<(Kind, bool)>) -> Outcome<()> {
    let whole = match made {
        Some((of, whole)) if of == kind => whole,
        _ => !text.contains('-'),
    };
    let Some(sum) = combined(parts, kind, whole) else {
        let name = kind.name();
        let message = format!(
            "The object's {name} cannot be checked, since its parts have none: create the upload with \
             x-amz-checksum-algorithm: {name}."
        );
        return Err(Refused::bad("InvalidRequest", message));
    };
    // The part count suffix is optional.
    if sum != text && sum.split_once('-').is_none_or(|(sum, _)| sum != text) {
        let message = format!("The object's {} is {sum}, not {text}.", kind.name());
        return Err(Refused::bad("BadDigest", message));
    }
    Ok(())
}

/// CompleteMultipartUpload.
pub async fn complete(call: &Call, body: Incoming, checked: Checked) -> Outcome<Response<Body>> {
    // A checksum in the headers is the object's, not the body's.
    let claim = sums::claim(&call.head.headers)?;
    let mut headers = call.head.headers.clone();
    Kind::ALL.iter().for_each(|kind| drop(headers.remove(kind.header())));
    let body = Payload::new(body, &headers, checked, None)?.whole(COMPLETE_MAX).await?;
    let request = xml::read(&body, "CompleteMultipartUpload")?;
    let upload = match need_upload(call).await {
        Err(refused) if refused.code == "NoSuchUpload" => {
            // A client that lost the response retries, so completion is idempotent.
            return match find(&call.hub, &call.bucket, &call.key).await? {
                Some((head, _)) if head.upload == id(call) => {
                    let version =
                        Some(head.version().to_owned()).filter(|_| !head.place.is_empty());
                    Ok(completed(call, &head, &Done { version, marker: false }))
                }
                _ => Err(refused),
            };
        }
        upload => upload?,
    };
    let mut sent = all_parts(&call.hub, id(call)).await?;
    let parts = chosen(&request, &mut sent)?;
    let mut head = Head {
        headers: upload.headers,
        tags: upload.tags,
        kept: upload.kept,
        owner: upload.owner,
        owner_number: upload.owner_number,
        acl: upload.acl,
        upload: id(call).to_owned(),
        ..joined(&parts)
    };
    if let Some(text) = call.header("x-amz-mp-object-size")
        && text.parse() != Ok(head.size)
    {
        let message = format!("x-amz-mp-object-size is {text}, and the parts have {}.", head.size);
        return Err(Refused::bad("InvalidRequest", message));
    }
    if let Claim::Is(kind, text) = &claim {
        check(&parts, *kind, text, upload.sum)?;
    }
    if let Some((kind, whole)) = upload.sum
        && let Some(sum) = combined(&parts, kind, whole)
    {
        head.sums.insert(kind, sum);
        let pieces = parts.iter().filter(|part| part.blob.is_some());
        head.part_sums = pieces.filter_map(|part| part.sums.get(&kind).cloned()).collect();
    }
    let change = ended(upload_key(call), id(call), sent.values());
    let conditions = Conditions::of(&call.head.headers, "");
    let name = (&*call.bucket, &*call.key);
    let done = publish(&call.hub, name, Write::Put(&head), &conditions, &change).await?;
    Ok(completed(call, &head, &done))
}

/// Builds the metadata of the object that these parts form.
pub fn joined(parts: &[Part]) -> Head {
    let digests: Vec<u8> = parts.iter().flat_map(|part| unhex(&part.etag)).collect();
    Head {
        size: parts.iter().map(|part| part.size).sum(),
        etag: format!("{}-{}", hex(&synod_md5::md5(&digests)), parts.len()),
        modified: time::now(),
        pieces: parts.iter().filter_map(|part| Some((part.blob?, part.size))).collect(),
        ..Head::default()
    }
}

/// Returns the change that ends an upload and moves its `unused` parts to the trash.
pub fn ended<'a>(upload: Vec<u8>, id: &str, unused: impl Iterator<Item = &'a Part>) -> Change {
    let mut change = Change::default();
    change.conditions.push(is_there(upload.clone()));
    change.deletes.push(one(upload));
    change.deletes.push(prefix_range(&keys::parts(id)));
    discard(&mut change, &unused.filter_map(|part| part.blob).collect::<Vec<_>>());
    change
}

fn unhex(digits: &str) -> Vec<u8> {
    let pairs = (0..digits.len()).step_by(2).filter_map(|at| digits.get(at..at + 2));
    pairs.filter_map(|pair| u8::from_str_radix(pair, 16).ok()).collect()
}

fn completed(call: &Call, head: &Head, done: &Done) -> Response<Body> {
    let mut xml = Xml::new("CompleteMultipartUploadResult");
    xml.text("Location", &format!("{}{}", call.origin(), sent_path(&call.head)));
    xml.text("Bucket", &call.bucket).text("Key", &call.key);
    xml.text("ETag", &format!("\"{}\"", head.etag));
    for (kind, sum) in &head.sums {
        xml.text(&kind.element(), sum).text("ChecksumType", whole_or_parts(sum));
    }
    let mut answer = xml_answer(xml);
    tell_upload(answer.headers_mut(), done);
    answer
}

/// AbortMultipartUpload.
pub async fn abort(call: &Call) -> Outcome<Response<Body>> {
    need_upload(call).await?;
    match abort_upload(&call.hub, (&call.bucket, &call.key), id(call)).await? {
        true => Ok(nothing()),
        false => Err(Refused::no_upload(id(call))),
    }
}

/// Removes an upload and its parts, and returns whether it existed.
pub async fn abort_upload(hub: &Hub, (bucket, key): (&str, &str), id: &str) -> Outcome<bool> {
    let sent = all_parts(hub, id).await?;
    let change = ended(keys::upload(bucket, key, id), id, sent.values());
    Ok(hub.keys.commit(change).await?)
}

/// ListParts.
pub async fn parts(call: &Call) -> Outcome<Response<Body>> {
    let upload = need_upload(call).await?;
    let most = call.query.number("max-parts", PAGE)?;
    let marker = call.query.number("part-number-marker", PARTS_MAX as usize)?;
    let marker = if call.query.has("part-number-marker") { marker } else { 0 };
    let from = keys::after(&keys::part(id(call), u32::try_from(marker).unwrap_or(PARTS_MAX)));
    let prefix = keys::parts(id(call));
    let mut found = call.hub.keys.page(from, keys::end_of(&prefix), most + 1).await?;
    let more = found.len() > most;
    found.truncate(most);
    let mut xml = Xml::new("ListPartsResult");
    xml.text("Bucket", &call.bucket).text("Key", &call.key).text("UploadId", id(call));
    xml.owner("Initiator", &upload.owner).owner("Owner", &upload.owner);
    xml.text("StorageClass", "STANDARD").value("PartNumberMarker", marker);
    xml.value("MaxParts", most).value("IsTruncated", more);
    if let Some((kind, whole)) = upload.sum {
        xml.text("ChecksumAlgorithm", kind.name());
        xml.text("ChecksumType", whole_name(whole));
    }
    let mut last = marker;
    for pair in &found {
        let part: Part = keys::decode(pair)?;
        let number = String::from_utf8_lossy(&pair.key[prefix.len()..]).into_owned();
        last = number.parse().unwrap_or(last);
        xml.open("Part").value("PartNumber", last).value("Size", part.size);
        xml.text("LastModified", &time::iso(part.modified));
        xml.text("ETag", &format!("\"{}\"", part.etag));
        for (kind, sum) in &part.sums {
            xml.text(&kind.element(), sum);
        }
        xml.close();
    }
    if more {
        xml.value("NextPartNumberMarker", last);
    }
    Ok(xml_answer(xml))
}

/// ListMultipartUploads.
pub async fn list(call: &Call) -> Outcome<Response<Body>> {
    let get = |name: &str| call.query.get(name).unwrap_or_default();
    let url = in_url_encoding(call)?;
    let show = |text: &str| if url { encode_path(text) } else { text.to_owned() };
    need_bucket(&call.hub, &call.bucket).await?;
    let most = call.query.number("max-uploads", PAGE)?;
    let (prefix, delimiter) = (get("prefix").to_owned(), get("delimiter").to_owned());
    let scan = Scan { root: keys::uploads(&call.bucket, ""), prefix, delimiter, most };
    let from = match (get("key-marker"), get("upload-id-marker")) {
        (key, id) if !key.is_empty() && !id.is_empty() => {
            scan.from("").max(keys::after(&keys::upload(&call.bucket, key, id)))
        }
        // Start after all uploads of that key.
        (key, _) => scan.from(key).max(match key {
            "" => Vec::new(),
            key => keys::upload(&call.bucket, key, "\u{7f}"),
        }),
    };
    let read = move |now: &dyn Snapshot| scan.page::<Upload>(now, from);
    let page = call.hub.keys.read(read).await?;
    let mut xml = Xml::new("ListMultipartUploadsResult");
    xml.text("Bucket", &call.bucket).text("Prefix", &show(get("prefix")));
    xml.text("KeyMarker", &show(get("key-marker")));
    xml.text("UploadIdMarker", get("upload-id-marker"));
    if !get("delimiter").is_empty() {
        xml.text("Delimiter", &show(get("delimiter")));
    }
    if url {
        xml.text("EncodingType", "url");
    }
    xml.value("MaxUploads", most).value("IsTruncated", page.more);
    if let Some(Entry::One(name, _) | Entry::Prefix(name)) =
        page.entries.last().filter(|_| page.more)
    {
        let (key, id) = name.split_once('\0').unwrap_or((name, ""));
        xml.text("NextKeyMarker", &show(key)).text("NextUploadIdMarker", id);
    }
    for entry in &page.entries {
        if let Entry::One(name, upload) = entry {
            let (key, id) = name.split_once('\0').unwrap_or((name, ""));
            xml.open("Upload").text("Key", &show(key)).text("UploadId", id);
            xml.owner("Initiator", &upload.owner).owner("Owner", &upload.owner);
            xml.text("StorageClass", "STANDARD");
            xml.text("Initiated", &time::iso(upload.started)).close();
        }
    }
    for entry in &page.entries {
        if let Entry::Prefix(prefix) = entry {
            xml.open("CommonPrefixes").text("Prefix", &show(prefix)).close();
        }
    }
    Ok(xml_answer(xml))
}

#[cfg(test)]
mod tests {
    use crate::sums::{Kind, encode};
    use crate::test_nodes::{Nodes, inner};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn uploads_are_listed_with_their_folders() {
        let nodes = Nodes::start().await;
        for key in ["a%20b", "d/1", "d/2", "e"] {
            let path = format!("/b/{key}?uploads=");
            let algorithm = [("x-amz-checksum-algorithm", "CRC32")];
            let (_, head, _) = nodes.told("POST", &path, &algorithm, "").await;
            assert_eq!(head["x-amz-checksum-algorithm"], "CRC32");
            assert_eq!(head["x-amz-checksum-type"], "COMPOSITE");
        }
        let names = async |query: &str| {
            let (_, _, words) = nodes.told("GET", &format!("/b?{query}"), &[], "").await;
            let entries = words.split("<IsTruncated>").nth(1).unwrap_or_default();
            let entries = entries.replace("<Prefix>", "<Key>");
            let found = entries.split("<Key>").skip(1).filter_map(|rest| rest.split('<').next());
            let found = found.collect::<Vec<_>>().join(" ");
            (found, inner(&words, "NextKeyMarker").to_owned())
        };
        assert_eq!(names("encoding-type=url&uploads=").await.0, "a%20b d/1 d/2 e");
        assert_eq!(names("delimiter=%2F&uploads=").await.0, "a b e d/");
        assert_eq!(
            names("delimiter=%2F&max-uploads=2&uploads=").await,
            ("a b d/".into(), "d/".into())
        );
        assert_eq!(names("delimiter=%2F&key-marker=d%2F&uploads=").await.0, "e");
        assert_eq!(names("key-marker=d%2F1&prefix=d%2F&uploads=").await.0, "d/2");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn what_a_client_says_of_the_whole_must_be_so() {
        let nodes = Nodes::start().await;
        for algorithm in [None, Some(("x-amz-checksum-algorithm", "CRC64NVME"))] {
            let created = nodes.told("POST", "/b/x?uploads=", algorithm.as_slice(), "").await;
            let id = inner(&created.2, "UploadId");
            let (first, second) = ("x".repeat(5 << 20), "end");
            let mut list = String::new();
            for (number, data) in [(1, &*first), (2, second)] {
                let path = format!("/b/x?partNumber={number}&uploadId={id}");
                let (_, head, _) = nodes.told("PUT", &path, &[], data).await;
                let etag = head["etag"].to_str().expect("text");
                list +=
                    &format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>");
            }
            let all = format!("<CompleteMultipartUpload>{list}</CompleteMultipartUpload>");
            let path = format!("/b/x?uploadId={id}");
            let complete = async |name: &str, value: &str| {
                let (status, _, words) = nodes.told("POST", &path, &[(name, value)], &all).await;
                (status, inner(&words, "Code").to_owned())
            };
            let refused = |code: &str| (400, code.to_owned());
            let size = (first.len() + second.len()).to_string();
            assert_eq!(complete("x-amz-mp-object-size", "7").await, refused("InvalidRequest"));
            let (kind, whole) = (Kind::Crc64Nvme, [first.as_bytes(), second.as_bytes()].concat());
            let wrong = encode(&kind.sum(b"other"));
            let sha = Kind::Sha256;
            let unknown = complete(&sha.header(), &encode(&sha.sum(&whole))).await;
            assert_eq!(unknown, refused("InvalidRequest"));
            let code = if algorithm.is_some() { "BadDigest" } else { "InvalidRequest" };
            assert_eq!(complete(&kind.header(), &wrong).await, refused(code));
            let good = match algorithm {
                Some(_) => complete(&kind.header(), &encode(&kind.sum(&whole))).await,
                None => complete("x-amz-mp-object-size", &size).await,
            };
            assert_eq!(good, (200, String::new()));
        }
    }
}
