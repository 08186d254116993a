//! Synod-specific queries for node addresses and object locations.

use crate::S3Url;
use crate::transport::{ClientRequest, PendingResponse, S3Client, wait_for_response};
use http::Method;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use synod_s3_records::cluster::{HOLDERS_HEADER, HOLDERS_PARAM, NODES_VALUE, ObjectHolders};

/// The maximum number of concurrent queries.
const MAX_CONCURRENT_QUERIES: usize = 16;

fn parse_response<T: DeserializeOwned>(pending: &PendingResponse) -> Option<T> {
    let response = wait_for_response(pending)
        .ok()
        .filter(|response| response.headers().contains_key(HOLDERS_HEADER))?;
    serde_json::from_slice(response.body()).ok()
}

impl S3Client {
    fn query_holders(&self, url: &S3Url, value: &str) -> PendingResponse {
        // Other stores return the object, so request only one byte.
        self.spawn_request(
            ClientRequest::new(Method::GET, url)
                .query(HOLDERS_PARAM, value)
                .header("range", "bytes=0-0"),
        )
    }

    /// Returns the node addresses by name, or `None` if the store does not report them.
    /// `object_url` is any key in a readable bucket. If the endpoint uses TLS, plaintext addresses
    /// are blanked.
    pub fn nodes(&self, object_url: &S3Url) -> Option<BTreeMap<String, String>> {
        let mut nodes: BTreeMap<String, String> =
            parse_response(&self.query_holders(object_url, NODES_VALUE))?;
        if self.account().endpoint.starts_with("https://") {
            nodes.values_mut().filter(|url| !url.starts_with("https://")).for_each(String::clear);
        }
        Some(nodes)
    }

    /// Returns the holders of each object, which are empty if the store does not report them.
    pub fn holders(&self, objects: &[S3Url]) -> Vec<ObjectHolders> {
        let query_batch = |objects: &[S3Url]| {
            let requests: Vec<PendingResponse> =
                objects.iter().map(|url| self.query_holders(url, "")).collect();
            requests.into_iter().map(|pending| parse_response(&pending).unwrap_or_default())
        };
        objects.chunks(MAX_CONCURRENT_QUERIES).flat_map(query_batch).collect()
    }
}
