//! DeleteObjects: batch deletion of up to 1,000 objects.

use crate::access::{AccessRequest, BYPASS_GOVERNANCE, BucketAccess};
use crate::api::object_lock;
use crate::api::payload::Payload;
use crate::api::preconditions::Preconditions;
use crate::api::router::{S3Request, xml_response};
use crate::api::xml::{self, Element, XmlWriter};
use crate::auth::audit;
use crate::auth::identity::RevisionPin;
use crate::auth::sigv4::VerifiedSignature;
use crate::context::StoreContext;
use crate::error::{S3Error, S3Result};
use crate::metadata::commit::{ObjectWrite, WriteResult, commit_write, prepare, require_bucket};
use crate::metadata::keyspace::WriteBatch;
use crate::metadata::versioning::is_version_id;
use http::Response;
use hyper::body::Incoming;
use std::collections::BTreeMap;
use synod_http::Body;

const OBJECTS_MAX: usize = 1_000;
/// The request size limit, which allows for XML-escaped keys.
const MAX_REQUEST_BYTES: usize = 8 << 20;
/// Objects deleted per transaction.
const BATCH_SIZE: usize = 50;

/// An object key and an optional version ID.
type ObjectRef<'a> = (&'a str, Option<&'a str>);

/// One entry of the request with its preconditions.
struct DeleteEntry<'a>(ObjectRef<'a>, Preconditions);

fn parse_entry(object: &Element) -> Option<S3Result<DeleteEntry<'_>>> {
    let name = (object.get_untrimmed("Key")?, object.get("VersionId").filter(|id| !id.is_empty()));
    Some(Preconditions::from_xml(object).map(|conditions| DeleteEntry(name, conditions)))
}

/// Returns the write for an entry. `bypass` bypasses governance retention.
fn entry_write<'a>((_, version): &ObjectRef<'a>, bypass: bool) -> ObjectWrite<'a> {
    version.map_or(ObjectWrite::Delete, |version| ObjectWrite::DeleteVersion { version, bypass })
}

/// DeleteObjects.
pub async fn handle(
    call: &S3Request,
    body: Incoming,
    verified: VerifiedSignature,
) -> S3Result<Response<Body>> {
    let payload = Payload::new(body, &call.head.headers, verified, None)?;
    let body = payload.read_all(MAX_REQUEST_BYTES).await?;
    let request = xml::parse_document(&body, "Delete")?;
    let objects = request.children.iter().filter(|child| child.name == "Object");
    let entries = objects.filter_map(parse_entry).collect::<S3Result<Vec<_>>>()?;
    let names: Vec<ObjectRef<'_>> = entries.iter().map(|entries| entries.0).collect();
    if names.is_empty() || names.len() > OBJECTS_MAX {
        let message = format!("The request must list 1 to {OBJECTS_MAX} objects, each with a Key.");
        return Err(S3Error::bad_request("MalformedXML", message));
    }
    require_bucket(&call.ctx, &call.bucket).await?;
    let access = BucketAccess::load(&call.ctx, &call.bucket).await?;
    let bypass = object_lock::bypasses_governance(call)?;
    let quiet = request.get("Quiet") == Some("true");
    let mut results = Vec::with_capacity(names.len());
    let mut permitted = Vec::with_capacity(names.len());
    let mut denied = Vec::new();
    let mut pins = Vec::new();
    for (index, name) in names.iter().enumerate() {
        match authorize_entry(call, &access, &entries[index], bypass).await {
            Ok(pin) => {
                permitted.push(index);
                pins.extend(pin);
            }
            Err(error) => {
                audit::log_object_denial(call, name.0, &error);
                denied.push((index, Err(error)));
            }
        }
    }
    let ctx =
        call.requester.restrict_pinned(call.ctx.clone(), &call.bucket, Some(access.revision), pins);
    let bucket = (&*ctx, &*call.bucket);
    results.extend(denied);
    let allowed: Vec<ObjectRef<'_>> = permitted.iter().map(|index| names[*index]).collect();
    for group in plan_batches(&allowed) {
        let group: Vec<usize> = group.into_iter().map(|number| permitted[number]).collect();
        let batch: Vec<&DeleteEntry<'_>> = group.iter().map(|index| &entries[*index]).collect();
        let batch_results = delete_batch(bucket, &batch, bypass).await?;
        for (number, index) in group.into_iter().enumerate() {
            let result = match &batch_results {
                Some(done) => Ok(done[number].clone()),
                None => delete_one(bucket, &entries[index], bypass).await,
            };
            results.push((index, result));
        }
    }
    results.sort_by_key(|(index, _)| *index);
    let mut xml = XmlWriter::new("DeleteResult");
    for (index, done) in results {
        write_result(&mut xml, &names[index], done, quiet);
    }
    Ok(xml_response(xml))
}

/// Authorizes the deletion of one object.
async fn authorize_entry(
    call: &S3Request,
    access: &BucketAccess,
    entry: &DeleteEntry<'_>,
    bypass: bool,
) -> S3Result<Option<RevisionPin>> {
    let (key, version) = entry.0;
    if entry.1.compares_etag() {
        access.require(call, AccessRequest::read(key, version)).await?;
    }
    let action = if version.is_some() { "DeleteObjectVersion" } else { "DeleteObject" };
    if bypass && version.is_some() {
        access.require(call, AccessRequest { action: BYPASS_GOVERNANCE, key, version }).await?;
    }
    access.require(call, AccessRequest { action, key, version }).await
}

/// Groups entries into transactions. A transaction can write each key once, so versions of one key
/// go into successive groups, in order.
fn plan_batches(names: &[ObjectRef<'_>]) -> Vec<Vec<usize>> {
    let mut seen = BTreeMap::new();
    let mut rounds = Vec::<Vec<usize>>::new();
    for (index, (key, _)) in names.iter().enumerate() {
        let round: &mut usize = seen.entry(*key).or_default();
        if *round == rounds.len() {
            rounds.push(Vec::new());
        }
        rounds[*round].push(index);
        *round += 1;
    }
    rounds.iter().flat_map(|round| round.chunks(BATCH_SIZE)).map(<[usize]>::to_vec).collect()
}

/// Deletes all entries in one transaction. Returns `None` on a conflict or if any entry is
/// rejected.
async fn delete_batch(
    (ctx, bucket): (&StoreContext, &str),
    entries: &[&DeleteEntry<'_>],
    bypass: bool,
) -> S3Result<Option<Vec<WriteResult>>> {
    if entries.iter().any(|DeleteEntry((_, id), _)| id.is_some_and(|id| !is_version_id(id))) {
        return Ok(None);
    }
    if entries.iter().any(|entry| entry.1.applies_to_writes()) {
        ctx.keys.barrier().await?;
    }
    let mut change = WriteBatch::default();
    let mut results = Vec::new();
    for DeleteEntry(name, conditions) in entries {
        let key = (bucket, name.0);
        match prepare(ctx, key, entry_write(name, bypass), conditions, &mut change).await {
            Ok(done) => results.push(done),
            Err(error) if error.status.is_client_error() => return Ok(None),
            Err(error) => return Err(error),
        }
    }
    let committed = change.is_empty() || ctx.keys.commit(change).await?;
    Ok(committed.then_some(results))
}

async fn delete_one(
    (ctx, bucket): (&StoreContext, &str),
    entry: &DeleteEntry<'_>,
    bypass: bool,
) -> S3Result<WriteResult> {
    let DeleteEntry(name, conditions) = entry;
    if let Some(id) = name.1.filter(|id| !is_version_id(id)) {
        return Err(S3Error::no_such_version(name.0, id));
    }
    commit_write(
        ctx,
        (bucket, name.0),
        entry_write(name, bypass),
        conditions,
        &WriteBatch::default(),
    )
    .await
}

fn write_result(
    xml: &mut XmlWriter,
    (key, version): &ObjectRef<'_>,
    result: S3Result<WriteResult>,
    quiet: bool,
) {
    match result {
        Ok(_) if quiet => return,
        Ok(result) => {
            xml.open("Deleted").text("Key", key);
            if let Some(version) = version {
                xml.text("VersionId", version);
            }
            if let Some(marker_version) = result.version.filter(|_| result.delete_marker) {
                xml.value("DeleteMarker", true).text("DeleteMarkerVersionId", &marker_version);
            }
        }
        Err(error) => {
            xml.open("Error").text("Key", key);
            if let Some(version) = version {
                xml.text("VersionId", version);
            }
            xml.text("Code", error.code).text("Message", &error.message);
        }
    }
    xml.close();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::{TestCluster, element_text};

    #[test]
    fn versions_of_one_key_are_deleted_in_separate_batches() {
        let names = [("a", None), ("a", Some("1")), ("b", None), ("a", Some("2")), ("b", None)];
        assert_eq!(plan_batches(&names), [vec![0, 2], vec![1, 4], vec![3]]);
        let overflow: Vec<String> = (0..=BATCH_SIZE).map(|n| n.to_string()).collect();
        let overflow: Vec<ObjectRef<'_>> = overflow.iter().map(|name| (&**name, None)).collect();
        assert_eq!(
            plan_batches(&overflow).iter().map(Vec::len).collect::<Vec<_>>(),
            [BATCH_SIZE, 1]
        );
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn each_object_is_deleted_or_reports_an_error() {
        let nodes = TestCluster::start().await;
        for key in ["a", "b", "c"] {
            nodes.put(&format!("/b/{key}"), b"data").await;
        }
        let object = |inner: &str| format!("<Object>{inner}</Object>");
        let invalid_version = "<Key>c</Key><VersionId>x</VersionId>";
        let objects =
            ["<Key>a</Key>", "<Key>none</Key>", "<Key>a</Key>", invalid_version, "<Key>b</Key>"];
        let objects: String = objects.map(object).concat();
        let request = format!("<Delete>{objects}</Delete>");
        let (status, _, message) = nodes.request_text("POST", "/b?delete=", &[], &request).await;
        assert!(status == 200 && message.matches("<Deleted>").count() == 4, "{message}");
        assert_eq!(element_text(&message, "Code"), "NoSuchVersion");
        let too_many_keys =
            format!("<Delete>{}</Delete>", object("<Key>a</Key>").repeat(OBJECTS_MAX + 1));
        let quiet_body = "<Delete><Quiet>true</Quiet><Object><Key>c</Key></Object></Delete>";
        nodes
            .assert_responses(&[
                ("GET", "/b?prefix=", "", 200, "<Key>c</Key>"),
                ("GET", "/b/a", "", 404, "NoSuchKey"),
                ("GET", "/b/b", "", 404, "NoSuchKey"),
                ("POST", "/b?delete=", &too_many_keys, 400, "MalformedXML"),
                ("POST", "/b?delete=", "<Delete/>", 400, "MalformedXML"),
                ("POST", "/b?delete=", quiet_body, 200, "/2006-03-01/\"></DeleteResult>"),
                ("GET", "/b/c", "", 404, "NoSuchKey"),
            ])
            .await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn conditional_delete_keeps_a_changed_object() {
        let nodes = TestCluster::start().await;
        let etag = async |path: &str, body: &str| {
            let (_, head, _) = nodes.request_text("PUT", path, &[], body).await;
            head["etag"].to_str().unwrap().replace('"', "&quot;")
        };
        let old = etag("/b/a", "old").await;
        let new = etag("/b/a", "new").await;
        let current_etag = etag("/b/c", "data").await;
        let request = async |objects: &[(&str, &str)]| {
            let object =
                |(key, more): &(&str, &str)| format!("<Object><Key>{key}</Key>{more}</Object>");
            let elements: String = objects.iter().map(object).collect();
            nodes
                .request_text("POST", "/b?delete=", &[], &format!("<Delete>{elements}</Delete>"))
                .await
                .2
        };
        let tag = |tag: &str| format!("<ETag>{tag}</ETag>");
        let message = request(&[("a", &tag(&old)), ("c", &tag(&current_etag))]).await;
        assert_eq!(
            (element_text(&message, "Code"), element_text(&message, "Key")),
            ("PreconditionFailed", "a")
        );
        assert!(message.contains("<Deleted><Key>c</Key></Deleted>"), "{message}");
        let message = request(&[("a", "<Size>4</Size>")]).await;
        assert_eq!(element_text(&message, "Code"), "PreconditionFailed");
        let message =
            request(&[("a", "<LastModifiedTime>1994-11-06T08:49:37Z</LastModifiedTime>")]);
        assert_eq!(element_text(&message.await, "Code"), "PreconditionFailed");
        nodes
            .assert_responses(&[("GET", "/b/a", "", 200, "new"), ("GET", "/b/c", "", 404, "")])
            .await;
        let size = [("x-amz-if-match-size", "4")];
        assert_eq!(nodes.request_text("DELETE", "/b/a", &size, "").await.0, 412);

        // The condition applies to the named version, not the latest one.
        let enabled = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
        assert_eq!(nodes.request_text("PUT", "/b?versioning=", &[], enabled).await.0, 200);
        etag("/b/a", "newest").await;
        let version = |tag: &str| format!("<VersionId>null</VersionId><ETag>{tag}</ETag>");
        let message = request(&[("a", &version(&old))]).await;
        assert_eq!(element_text(&message, "Code"), "PreconditionFailed");
        let message = request(&[("a", &version(&new))]).await;
        assert!(message.contains("<Deleted>"), "{message}");
    }
}
