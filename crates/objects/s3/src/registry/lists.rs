//! The catalog and tag listings.

use super::links::MANIFESTS;
use super::{BUCKET, json_response, tag_key};
use crate::api::list::{ListEntry, ListScan, PAGE_MAX};
use crate::api::objects::set;
use crate::api::query::encode;
use crate::api::router::S3Request;
use crate::context::StoreContext;
use crate::error::{S3Error, S3Result};
use crate::metadata::keyspace::{self as keys, Snapshot};
use http::{Response, StatusCode};
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use synod_http::Body;

/// The default and maximum page size.
const NAMES_MAX: usize = 10_000;

/// Returns the requested page of names, with a `Link` header to the next page.
fn paginate(
    call: &S3Request,
    names: Vec<String>,
    render: impl Fn(&[String]) -> Value,
) -> S3Result<Response<Body>> {
    let limit = call.query.number("n", NAMES_MAX)?;
    let last = call.query.get("last").unwrap_or_default();
    let mut names: Vec<String> = names.into_iter().filter(|name| &**name > last).collect();
    let truncated = names.len() > limit;
    names.truncate(limit);
    let mut response = json_response(&render(&names));
    if let Some(last) = names.last().filter(|_| truncated) {
        let path = call.head.uri.path();
        let next = format!("<{path}?n={limit}&last={}>; rel=\"next\"", encode(last));
        set(response.headers_mut(), "link", &next);
    }
    Ok(response)
}

/// Lists all repositories that have tags.
pub async fn catalog(call: &S3Request) -> S3Result<Response<Body>> {
    call.ctx.keys.barrier().await?;
    let read = |snapshot: &dyn Snapshot| {
        let prefix = keys::object(BUCKET, "tags/");
        let mut names = BTreeSet::new();
        let mut from = prefix.clone();
        let end = keys::prefix_end(&prefix);
        loop {
            let pairs = snapshot.page(&from, &end, PAGE_MAX)?;
            let Some(last) = pairs.last() else { return Ok(names) };
            from = keys::successor(&last.key);
            for pair in &pairs {
                let key = String::from_utf8_lossy(&pair.key[prefix.len()..]).into_owned();
                names.extend(key.rsplit_once('/').map(|(name, _)| name.to_owned()));
            }
        }
    };
    let names: BTreeSet<String> = call.ctx.keys.read(read).await?;
    paginate(call, names.into_iter().collect(), |names| json!({ "repositories": names }))
}

/// Returns all tags of a repository.
pub async fn all_tags(ctx: &StoreContext, name: &str) -> S3Result<Vec<String>> {
    children(ctx, tag_key(name, "")).await
}

/// Returns the names of the objects directly below a prefix.
pub async fn children(ctx: &StoreContext, prefix: String) -> S3Result<Vec<String>> {
    // Keys with a further slash belong to nested repositories.
    let root = keys::object(BUCKET, "");
    let delimiter = "/".to_owned();
    let scan = ListScan { root, prefix: prefix.clone(), delimiter, limit: PAGE_MAX };
    let read = move |snapshot: &dyn Snapshot| {
        let mut tags = Vec::new();
        let mut last = String::new();
        loop {
            let batch = scan.page::<IgnoredAny>(snapshot, scan.start_key(&last))?;
            for entry in batch.entries {
                match entry {
                    ListEntry::Item(key, _) => {
                        tags.push(key[prefix.len()..].to_owned());
                        last = key;
                    }
                    ListEntry::Prefix(below) => last = below,
                }
            }
            if !batch.truncated {
                return Ok(tags);
            }
        }
    };
    Ok(ctx.keys.read(read).await?)
}

/// Serves a repository's tag list.
pub async fn tags(call: &S3Request, name: &str) -> S3Result<Response<Body>> {
    call.ctx.keys.barrier().await?;
    let tags = all_tags(&call.ctx, name).await?;
    if tags.is_empty() && children(&call.ctx, format!("{MANIFESTS}{name}/")).await?.is_empty() {
        let message = format!("The image {name} does not exist.");
        return Err(S3Error::new(StatusCode::NOT_FOUND, "NAME_UNKNOWN", message));
    }
    paginate(call, tags, |tags| json!({ "name": name, "tags": tags }))
}
