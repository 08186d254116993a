//! Keeps other sites' pages from the public buckets of a cluster without users. A signed request may
//! come under any name, because its signature covers the name.

use crate::context::StoreContext;
use crate::error::{S3Error, S3Result};
use http::request::Parts;
use synod_http::{Caller, Request, foreign_name, foreign_name_error, host_name};
use synod_kv_coordination::ROUTES;

/// The name under which a browser has come, if the store does not know it as its own.
#[derive(Clone)]
struct ForeignName(String);

/// Marks the request of a browser under a foreign name. `url` is the node's advertised S3 URL, and
/// `domain` the one under which buckets have host names.
pub fn mark(request: &mut Request, caller: &Caller, url: &str, domain: &str) {
    let Some(name) = foreign_name(request.headers()).filter(|_| !caller.encrypted) else { return };

    let domain = host_name(domain);
    let is_in_domain = !domain.is_empty() && format!(".{name}").ends_with(&format!(".{domain}"));
    if !is_in_domain && name != host_name(url) {
        request.extensions_mut().insert(ForeignName(name));
    }
}

/// Refuses an unsigned request that is marked, unless a route has its name.
pub async fn check_unsigned(ctx: &StoreContext, head: &Parts) -> S3Result<()> {
    let Some(ForeignName(name)) = head.extensions.get::<ForeignName>() else { return Ok(()) };
    if ctx.keys.users().enabled {
        return Ok(());
    }

    let parent = name.split_once('.').map_or(name.as_str(), |(_, parent)| parent);
    for route in [format!("{ROUTES}{name}"), format!("{ROUTES}*.{parent}")] {
        if ctx.keys.get(route.into_bytes()).await?.is_some() {
            return Ok(());
        }
    }
    Err(S3Error::denied("AccessDenied", foreign_name_error(name) + ", or a name under `s3-domain`"))
}
