//! The catalog and tag listings.

use super::{BUCKET, json_answer, tag_key};
use crate::error::{Outcome, Refused};
use crate::hub::Hub;
use crate::keyspace::{self as keys, Snapshot};
use crate::list::{Entry, PAGE_MAX, Scan};
use crate::objects::set;
use crate::query::encode;
use crate::router::Call;
use http::{Response, StatusCode};
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use synod_http::Body;

/// The default and maximum page size.
const NAMES_MAX: usize = 10_000;

/// Returns the requested page of names, with a `Link` header to the next page.
fn some(
    call: &Call,
    names: Vec<String>,
    tell: impl Fn(&[String]) -> Value,
) -> Outcome<Response<Body>> {
    let most = call.query.number("n", NAMES_MAX)?;
    let last = call.query.get("last").unwrap_or_default();
    let mut names: Vec<String> = names.into_iter().filter(|name| &**name > last).collect();
    let more = names.len() > most;
    names.truncate(most);
    let mut answer = json_answer(&tell(&names));
    if let Some(last) = names.last().filter(|_| more) {
        let path = call.head.uri.path();
        let next = format!("<{path}?n={most}&last={}>; rel=\"next\"", encode(last));
        set(answer.headers_mut(), "link", &next);
    }
    Ok(answer)
}

/// Lists all repositories that have tags.
pub async fn catalog(call: &Call) -> Outcome<Response<Body>> {
    call.hub.keys.barrier().await?;
    let read = |now: &dyn Snapshot| {
        let (all, mut names) = (keys::object(BUCKET, "tags/"), BTreeSet::new());
        let (mut from, end) = (all.clone(), keys::end_of(&all));
        loop {
            let pairs = now.page(&from, &end, PAGE_MAX)?;
            let Some(last) = pairs.last() else { return Ok(names) };
            from = keys::after(&last.key);
            for pair in &pairs {
                let key = String::from_utf8_lossy(&pair.key[all.len()..]).into_owned();
                names.extend(key.rsplit_once('/').map(|(name, _)| name.to_owned()));
            }
        }
    };
    let names: BTreeSet<String> = call.hub.keys.read(read).await?;
    some(call, names.into_iter().collect(), |names| json!({ "repositories": names }))
}

/// Returns all tags of a repository.
pub async fn all_tags(hub: &Hub, name: &str) -> Outcome<Vec<String>> {
    let prefix = tag_key(name, "");
    // Keys with a further slash belong to nested repositories.
    let (root, delimiter) = (keys::object(BUCKET, ""), "/".to_owned());
    let scan = Scan { root, prefix: prefix.clone(), delimiter, most: PAGE_MAX };
    let read = move |now: &dyn Snapshot| {
        let (mut tags, mut last) = (Vec::new(), String::new());
        loop {
            let some = scan.page::<IgnoredAny>(now, scan.from(&last))?;
            for entry in some.entries {
                match entry {
                    Entry::One(key, _) => {
                        tags.push(key[prefix.len()..].to_owned());
                        last = key;
                    }
                    Entry::Prefix(below) => last = below,
                }
            }
            if !some.more {
                return Ok(tags);
            }
        }
    };
    Ok(hub.keys.read(read).await?)
}

/// Serves a repository's tag list.
pub async fn tags(call: &Call, name: &str) -> Outcome<Response<Body>> {
    call.hub.keys.barrier().await?;
    let tags = all_tags(&call.hub, name).await?;
    if tags.is_empty() {
        let message = format!("There is no image {name}.");
        return Err(Refused::new(StatusCode::NOT_FOUND, "NAME_UNKNOWN", message));
    }
    some(call, tags, |tags| json!({ "name": name, "tags": tags }))
}
