//! DeleteObjects: batch deletion of up to 1,000 objects.

use crate::access::{Access, BYPASS, Wanted};
use crate::audit;
use crate::conditions::Conditions;
use crate::error::{Outcome, Refused};
use crate::history::is_id;
use crate::hub::Hub;
use crate::keyspace::Change;
use crate::lock;
use crate::payload::Payload;
use crate::publish::{Done, Write, need_bucket, prepare, publish};
use crate::router::{Call, xml_answer};
use crate::sign::Checked;
use crate::users::Pin;
use crate::xml::{self, Element, Xml};
use http::Response;
use hyper::body::Incoming;
use std::collections::BTreeMap;
use synod_http::Body;

const OBJECTS_MAX: usize = 1_000;
/// The request size limit, which allows for XML-escaped keys.
const REQUEST_MAX: usize = 8 << 20;
/// Objects deleted per transaction.
const AT_ONCE: usize = 50;

/// An object key and an optional version ID.
type Named<'a> = (&'a str, Option<&'a str>);

/// One entry of the request with its preconditions.
struct Asked<'a>(Named<'a>, Conditions);

fn asked(object: &Element) -> Option<Outcome<Asked<'_>>> {
    let name = (object.exact("Key")?, object.get("VersionId").filter(|id| !id.is_empty()));
    Some(Conditions::of_element(object).map(|conditions| Asked(name, conditions)))
}

/// Returns the write for an entry. `passes` bypasses governance retention.
fn write<'a>((_, version): &Named<'a>, passes: bool) -> Write<'a> {
    version.map_or(Write::Delete, |version| Write::Remove { version, passes })
}

/// DeleteObjects.
pub async fn objects(call: &Call, body: Incoming, checked: Checked) -> Outcome<Response<Body>> {
    let payload = Payload::new(body, &call.head.headers, checked, None)?;
    let body = payload.whole(REQUEST_MAX).await?;
    let request = xml::read(&body, "Delete")?;
    let objects = request.children.iter().filter(|child| child.name == "Object");
    let asked = objects.filter_map(asked).collect::<Outcome<Vec<_>>>()?;
    let names: Vec<Named<'_>> = asked.iter().map(|asked| asked.0).collect();
    if names.is_empty() || names.len() > OBJECTS_MAX {
        let message = format!("There must be 1 to {OBJECTS_MAX} objects with their keys.");
        return Err(Refused::bad("MalformedXML", message));
    }
    need_bucket(&call.hub, &call.bucket).await?;
    let access = Access::read(&call.hub, &call.bucket).await?;
    let passes = lock::passes(call)?;
    let quiet = request.get("Quiet") == Some("true");
    let mut all = Vec::with_capacity(names.len());
    let (mut may, mut refusals) = (Vec::with_capacity(names.len()), Vec::new());
    let mut pins = Vec::new();
    for (at, name) in names.iter().enumerate() {
        match permit(call, &access, &asked[at], passes).await {
            Ok(pin) => {
                may.push(at);
                pins.extend(pin);
            }
            Err(refused) => {
                audit::refused_object(call, name.0, &refused);
                refusals.push((at, Err(refused)));
            }
        }
    }
    let hub = call.who.limit_pinned(call.hub.clone(), &call.bucket, Some(access.revision), pins);
    let bucket = (&*hub, &*call.bucket);
    all.extend(refusals);
    let allowed: Vec<Named<'_>> = may.iter().map(|at| names[*at]).collect();
    for group in groups(&allowed) {
        let group: Vec<usize> = group.into_iter().map(|number| may[number]).collect();
        let some: Vec<&Asked<'_>> = group.iter().map(|at| &asked[*at]).collect();
        let together = delete_together(bucket, &some, passes).await?;
        for (number, at) in group.into_iter().enumerate() {
            let done = match &together {
                Some(done) => Ok(done[number].clone()),
                None => delete_alone(bucket, &asked[at], passes).await,
            };
            all.push((at, done));
        }
    }
    all.sort_by_key(|(at, _)| *at);
    let mut xml = Xml::new("DeleteResult");
    for (at, done) in all {
        tell(&mut xml, &names[at], done, quiet);
    }
    Ok(xml_answer(xml))
}

/// Authorizes the deletion of one object.
async fn permit(
    call: &Call,
    access: &Access,
    asked: &Asked<'_>,
    passes: bool,
) -> Outcome<Option<Pin>> {
    let (key, version) = asked.0;
    if asked.1.compares_etag() {
        access.need(call, Wanted::read(key, version)).await?;
    }
    let action = if version.is_some() { "DeleteObjectVersion" } else { "DeleteObject" };
    if passes && version.is_some() {
        access.need(call, Wanted { action: BYPASS, key, version }).await?;
    }
    access.need(call, Wanted { action, key, version }).await
}

/// Groups entries into transactions. A transaction can write each key once, so versions of one key
/// go into successive groups, in order.
fn groups(names: &[Named<'_>]) -> Vec<Vec<usize>> {
    let (mut seen, mut rounds) = (BTreeMap::new(), Vec::<Vec<usize>>::new());
    for (at, (key, _)) in names.iter().enumerate() {
        let round: &mut usize = seen.entry(*key).or_default();
        if *round == rounds.len() {
            rounds.push(Vec::new());
        }
        rounds[*round].push(at);
        *round += 1;
    }
    rounds.iter().flat_map(|round| round.chunks(AT_ONCE)).map(<[usize]>::to_vec).collect()
}

/// Deletes all entries in one transaction. Returns `None` on a conflict or if any entry is
/// rejected.
async fn delete_together(
    (hub, bucket): (&Hub, &str),
    all_asked: &[&Asked<'_>],
    passes: bool,
) -> Outcome<Option<Vec<Done>>> {
    if all_asked.iter().any(|Asked((_, id), _)| id.is_some_and(|id| !is_id(id))) {
        return Ok(None);
    }
    if all_asked.iter().any(|asked| asked.1.for_writes()) {
        hub.keys.barrier().await?;
    }
    let (mut change, mut all) = (Change::default(), Vec::new());
    for Asked(name, conditions) in all_asked {
        let key = (bucket, name.0);
        match prepare(hub, key, write(name, passes), conditions, &mut change).await {
            Ok(done) => all.push(done),
            Err(refused) if refused.status.is_client_error() => return Ok(None),
            Err(refused) => return Err(refused),
        }
    }
    let done = change.is_empty() || hub.keys.commit(change).await?;
    Ok(done.then_some(all))
}

async fn delete_alone(
    (hub, bucket): (&Hub, &str),
    asked: &Asked<'_>,
    passes: bool,
) -> Outcome<Done> {
    let Asked(name, conditions) = asked;
    if let Some(id) = name.1.filter(|id| !is_id(id)) {
        return Err(Refused::no_version(name.0, id));
    }
    publish(hub, (bucket, name.0), write(name, passes), conditions, &Change::default()).await
}

fn tell(xml: &mut Xml, (key, version): &Named<'_>, done: Outcome<Done>, quiet: bool) {
    match done {
        Ok(_) if quiet => return,
        Ok(done) => {
            xml.open("Deleted").text("Key", key);
            if let Some(version) = version {
                xml.text("VersionId", version);
            }
            if let Some(made) = done.version.filter(|_| done.marker) {
                xml.value("DeleteMarker", true).text("DeleteMarkerVersionId", &made);
            }
        }
        Err(refused) => {
            xml.open("Error").text("Key", key);
            if let Some(version) = version {
                xml.text("VersionId", version);
            }
            xml.text("Code", refused.code).text("Message", &refused.message);
        }
    }
    xml.close();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::{Nodes, inner};

    #[test]
    fn versions_of_a_key_go_one_after_another() {
        let names = [("a", None), ("a", Some("1")), ("b", None), ("a", Some("2")), ("b", None)];
        assert_eq!(groups(&names), [vec![0, 2], vec![1, 4], vec![3]]);
        let many: Vec<String> = (0..=AT_ONCE).map(|n| n.to_string()).collect();
        let many: Vec<Named<'_>> = many.iter().map(|name| (&**name, None)).collect();
        assert_eq!(groups(&many).iter().map(Vec::len).collect::<Vec<_>>(), [AT_ONCE, 1]);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn each_object_is_deleted_or_says_why_not() {
        let nodes = Nodes::start().await;
        for key in ["a", "b", "c"] {
            nodes.put(&format!("/b/{key}"), b"data").await;
        }
        let object = |inner: &str| format!("<Object>{inner}</Object>");
        let wrong = "<Key>c</Key><VersionId>x</VersionId>";
        let objects = ["<Key>a</Key>", "<Key>none</Key>", "<Key>a</Key>", wrong, "<Key>b</Key>"];
        let objects: String = objects.map(object).concat();
        let request = format!("<Delete>{objects}</Delete>");
        let (status, _, words) = nodes.told("POST", "/b?delete=", &[], &request).await;
        assert!(status == 200 && words.matches("<Deleted>").count() == 4, "{words}");
        assert_eq!(inner(&words, "Code"), "NoSuchVersion");
        let many = format!("<Delete>{}</Delete>", object("<Key>a</Key>").repeat(OBJECTS_MAX + 1));
        let quiet = "<Delete><Quiet>true</Quiet><Object><Key>c</Key></Object></Delete>";
        nodes
            .all_tell(&[
                ("GET", "/b?prefix=", "", 200, "<Key>c</Key>"),
                ("GET", "/b/a", "", 404, "NoSuchKey"),
                ("GET", "/b/b", "", 404, "NoSuchKey"),
                ("POST", "/b?delete=", &many, 400, "MalformedXML"),
                ("POST", "/b?delete=", "<Delete/>", 400, "MalformedXML"),
                ("POST", "/b?delete=", quiet, 200, "/2006-03-01/\"></DeleteResult>"),
                ("GET", "/b/c", "", 404, "NoSuchKey"),
            ])
            .await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_object_that_has_changed_stays() {
        let nodes = Nodes::start().await;
        let etag = async |path: &str, body: &str| {
            let (_, head, _) = nodes.told("PUT", path, &[], body).await;
            head["etag"].to_str().expect("text").replace('"', "&quot;")
        };
        let old = etag("/b/a", "old").await;
        let new = etag("/b/a", "new").await;
        let same = etag("/b/c", "data").await;
        let request = async |objects: &[(&str, &str)]| {
            let object =
                |(key, more): &(&str, &str)| format!("<Object><Key>{key}</Key>{more}</Object>");
            let all: String = objects.iter().map(object).collect();
            nodes.told("POST", "/b?delete=", &[], &format!("<Delete>{all}</Delete>")).await.2
        };
        let tag = |tag: &str| format!("<ETag>{tag}</ETag>");
        let words = request(&[("a", &tag(&old)), ("c", &tag(&same))]).await;
        assert_eq!((inner(&words, "Code"), inner(&words, "Key")), ("PreconditionFailed", "a"));
        assert!(words.contains("<Deleted><Key>c</Key></Deleted>"), "{words}");
        let words = request(&[("a", "<Size>4</Size>")]).await;
        assert_eq!(inner(&words, "Code"), "PreconditionFailed");
        let words = request(&[("a", "<LastModifiedTime>1994-11-06T08:49:37Z</LastModifiedTime>")]);
        assert_eq!(inner(&words.await, "Code"), "PreconditionFailed");
        nodes.all_tell(&[("GET", "/b/a", "", 200, "new"), ("GET", "/b/c", "", 404, "")]).await;
        let size = [("x-amz-if-match-size", "4")];
        assert_eq!(nodes.told("DELETE", "/b/a", &size, "").await.0, 412);

        // A version is compared itself, not the newest one.
        let enabled = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
        assert_eq!(nodes.told("PUT", "/b?versioning=", &[], enabled).await.0, 200);
        etag("/b/a", "newest").await;
        let version = |tag: &str| format!("<VersionId>null</VersionId><ETag>{tag}</ETag>");
        let words = request(&[("a", &version(&old))]).await;
        assert_eq!(inner(&words, "Code"), "PreconditionFailed");
        let words = request(&[("a", &version(&new))]).await;
        assert!(words.contains("<Deleted>"), "{words}");
    }
}
