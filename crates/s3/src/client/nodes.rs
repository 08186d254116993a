//! What only Synod's own store tells: its nodes, and which of them have an object.

use super::Place;
use super::send::{Ask, Buckets, Told, answer_of};
use crate::holders::{ASKS, Holders, MARK, NODES};
use http::Method;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;

/// Objects that are asked about at once.
const ASKED_AT_ONCE: usize = 16;

fn heard<T: DeserializeOwned>(told: &Told) -> Option<T> {
    let answer = answer_of(told).ok().filter(|answer| answer.headers().contains_key(MARK))?;
    serde_json::from_slice(answer.body()).ok()
}

impl Buckets {
    fn ask_about(&self, place: &Place, what: &str) -> Told {
        // Another store answers with the object: one byte of that is enough.
        self.begin(Ask::new(Method::GET, place).query(ASKS, what).header("range", "bytes=0-0"))
    }

    /// The addresses of the store's nodes, by their names; `None`: it does not tell. `place` is any key
    /// in a bucket that the account may read. An account with TLS gets no address without it.
    pub fn nodes(&self, place: &Place) -> Option<BTreeMap<String, String>> {
        let mut nodes: BTreeMap<String, String> = heard(&self.ask_about(place, NODES))?;
        if self.account().endpoint.starts_with("https://") {
            nodes.values_mut().filter(|url| !url.starts_with("https://")).for_each(String::clear);
        }
        Some(nodes)
    }

    /// Who has each of these objects. Nobody, as far as the store does not tell.
    pub fn holders(&self, objects: &[Place]) -> Vec<Holders> {
        let some = |objects: &[Place]| {
            let asked: Vec<Told> = objects.iter().map(|place| self.ask_about(place, "")).collect();
            asked.into_iter().map(|told| heard(&told).unwrap_or_default())
        };
        objects.chunks(ASKED_AT_ONCE).flat_map(some).collect()
    }
}
