//! The headers that a route sets in its responses, or removes from them.

use crate::fields::Fields;
use std::collections::BTreeMap;

/// The headers that would let a cache keep a refusal, or that describe the balancer's own response.
const ONLY_FOR_INSTANCES: [&str; 6] =
    ["cache-control", "content-type", "expires", "location", "retry-after", "www-authenticate"];

/// The values by lowercase name. An empty one removes the header.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct ResponseHeaders(pub BTreeMap<String, String>);

fn replace(fields: &mut Fields, name: &str, value: &str) {
    fields.remove_by_name(name);
    if !value.is_empty() {
        fields.push(name.as_bytes(), value.as_bytes());
    }
}

impl ResponseHeaders {
    pub fn apply(&self, fields: &mut Fields) {
        for (name, value) in &self.0 {
            replace(fields, name, value);
        }
    }

    /// Applies them to a response that the balancer makes itself.
    pub fn apply_to_own(&self, fields: &mut Fields) {
        for (name, value) in &self.0 {
            if !ONLY_FOR_INSTANCES.contains(&name.as_str()) && !name.ends_with("-cache-control") {
                replace(fields, name, value);
            }
        }
    }
}

/// Keeps a response out of all caches, including a CDN's, which prefers headers of its own.
pub(super) fn forbid_caching(fields: &mut Fields) {
    for name in ["cdn-cache-control", "cloudflare-cdn-cache-control", "surrogate-control"] {
        fields.remove_by_name(name);
    }
    replace(fields, "cache-control", "private, no-store");
}
