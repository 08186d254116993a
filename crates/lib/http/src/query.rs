//! Reads the query of a request.

use crate::Request;

/// Returns the value of a query parameter.
pub fn query_param(request: &Request, name: &str) -> Option<String> {
    let mut pairs = form_urlencoded::parse(request.uri().query()?.as_bytes());
    pairs.find(|(key, _)| key == name).map(|(_, value)| value.into_owned())
}
