//! Request and response heads, independent of the HTTP version.

use crate::fields::Fields;
use http::{Method, StatusCode, Version};

pub(crate) struct Request {
    pub method: Method,
    /// Path and query, or `*`.
    pub target: String,
    /// The host from the request target or `:authority`.
    pub authority: Option<String>,
    pub version: Version,
    pub fields: Fields,
    /// Body length, if known in advance.
    pub length: Option<u64>,
}

impl Request {
    pub fn path(&self) -> &str {
        self.target.split_once('?').map_or(&self.target, |(path, _)| path)
    }

    pub fn has_body(&self) -> bool {
        self.length != Some(0)
    }
}

pub(crate) struct Response {
    pub status: StatusCode,
    pub fields: Fields,
}

impl Response {
    pub fn new(status: StatusCode) -> Response {
        Response { status, fields: Fields::default() }
    }

    /// Returns whether this is a 1xx response that another response follows.
    pub fn is_interim(&self) -> bool {
        self.status.is_informational() && self.status != StatusCode::SWITCHING_PROTOCOLS
    }

    /// Returns whether the response has no body, regardless of its headers (RFC 9112, section 6.3).
    pub fn is_bodyless(&self, is_head: bool) -> bool {
        is_head
            || self.status.is_informational()
            || [StatusCode::NO_CONTENT, StatusCode::NOT_MODIFIED].contains(&self.status)
    }
}
