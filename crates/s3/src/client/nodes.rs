//! Synod-specific queries for node addresses and object locations.

use super::Place;
use super::send::{Ask, Buckets, Told, answer_of};
use crate::holders::{ASKS, Holders, MARK, NODES};
use http::Method;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;

/// The maximum number of concurrent queries.
const ASKED_AT_ONCE: usize = 16;

fn heard<T: DeserializeOwned>(told: &Told) -> Option<T> {
    let answer = answer_of(told).ok().filter(|answer| answer.headers().contains_key(MARK))?;
    serde_json::from_slice(answer.body()).ok()
}

impl Buckets {
    fn ask_about(&self, place: &Place, what: &str) -> Told {
        // Other stores return the object, so request only one byte.
        self.begin(Ask::new(Method::GET, place).query(ASKS, what).header("range", "bytes=0-0"))
    }

    /// Returns the node addresses by name, or `None` if the store does not report them. `place` is
    /// any key in a readable bucket. If the endpoint uses TLS, plaintext addresses are blanked.
    pub fn nodes(&self, place: &Place) -> Option<BTreeMap<String, String>> {
        let mut nodes: BTreeMap<String, String> = heard(&self.ask_about(place, NODES))?;
        if self.account().endpoint.starts_with("https://") {
            nodes.values_mut().filter(|url| !url.starts_with("https://")).for_each(String::clear);
        }
        Some(nodes)
    }

    /// Returns the holders of each object, which are empty if the store does not report them.
    pub fn holders(&self, objects: &[Place]) -> Vec<Holders> {
        let some = |objects: &[Place]| {
            let asked: Vec<Told> = objects.iter().map(|place| self.ask_about(place, "")).collect();
            asked.into_iter().map(|told| heard(&told).unwrap_or_default())
        };
        objects.chunks(ASKED_AT_ONCE).flat_map(some).collect()
    }
}
