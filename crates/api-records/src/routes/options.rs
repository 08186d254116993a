//! The options of a route.
//!
//! **Invariant**: a balancer that does not know one of them cannot read the route, and so does not serve it.

use super::RouteKind;
use serde::{Deserialize, Serialize};
use std::ops::Not;

/// How a route differs from a plain one.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RouteOptions {
    /// Marks a TLS or TCP route, whose name a balancer of release 0.3 would take for a host.
    #[serde(skip_serializing_if = "Not::not")]
    pub passthrough: bool,
    /// Marks the route `*` of the default application. It gets no host that another route names, and the
    /// internal listener ignores it.
    #[serde(skip_serializing_if = "Not::not")]
    pub is_default: bool,
}

impl RouteOptions {
    pub fn is_empty(&self) -> bool {
        *self == RouteOptions::default()
    }

    /// Checks the values, and that they apply to the route's kind.
    pub fn validate(&self, route: &str) -> Result<(), String> {
        if self.passthrough == (RouteKind::of(route) == RouteKind::Http) {
            return Err(format!(
                "route {route}: expected HOST/PATH for requests, and tls:HOST or tcp:PORT for connections"
            ));
        }
        Ok(())
    }

    /// Describes each option that is set.
    pub fn describe(&self) -> Vec<String> {
        let notes = [
            self.passthrough.then(|| "connections are passed through".to_owned()),
            self.is_default.then(|| "the default application".to_owned()),
        ];
        notes.into_iter().flatten().collect()
    }
}
