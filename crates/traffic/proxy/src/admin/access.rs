//! Refuses the requests that the admin listener must not serve.

use crate::catalog::Catalog;
use http::Request;
use synod_http::{foreign_name, foreign_name_error, is_read_only};

/// Returns why a request is refused. A `stranger` does not own the local cluster of this balancer.
pub(crate) fn refusal<B>(
    catalog: &Catalog,
    request: &Request<B>,
    is_stranger: bool,
) -> Option<String> {
    let is_routed = |name: &String| catalog.rules().knows_host(name);
    if let Some(name) = foreign_name(request.headers()).filter(|name| !is_routed(name)) {
        return Some(foreign_name_error(&name));
    }

    // The balancer would call a registered address, and its checks, as the cluster's owner.
    let reason = "only the user who started this cluster may register services";
    (is_stranger && !is_read_only(request.method())).then(|| reason.to_owned())
}
