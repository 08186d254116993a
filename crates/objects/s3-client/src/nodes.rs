//! Synod-specific queries for node addresses and object locations.

use crate::S3Url;
use crate::transport::{ClientRequest, PendingResponse, S3Client, wait_for_response};
use bytes::Bytes;
use http::{Method, Response};
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use synod_s3_records::cluster::{HOLDERS_HEADER, HOLDERS_PARAM, NODES_VALUE, ObjectHolders};

/// The maximum number of concurrent queries.
const MAX_CONCURRENT_QUERIES: usize = 16;

fn parse_response<T: DeserializeOwned>(pending: &PendingResponse) -> Option<T> {
    let response = wait_for_response(pending)
        .ok()
        .filter(|response| response.headers().contains_key(HOLDERS_HEADER))?;
    serde_json::from_slice(response.body()).ok()
}

/// Returns whether Synod has given this answer to a query. Another store takes the query for a read.
fn is_from_synod(answer: io::Result<Response<Bytes>>) -> io::Result<bool> {
    match answer {
        Ok(response) => Ok(response.headers().contains_key(HOLDERS_HEADER)),
        Err(error) => match error.kind() {
            // The object is missing or empty, or the store refuses parameters that it does not know.
            ErrorKind::NotFound | ErrorKind::UnexpectedEof | ErrorKind::InvalidInput => Ok(false),
            _ => Err(error),
        },
    }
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

    /// Returns whether the store is Synod's, and fails if its answer does not tell. `object_url` is any key
    /// in a readable bucket.
    pub fn is_synod(&self, object_url: &S3Url) -> io::Result<bool> {
        if self.account().endpoint.ends_with(".amazonaws.com") {
            return Ok(false);
        }
        is_from_synod(wait_for_response(&self.query_holders(object_url, NODES_VALUE)))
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::describe_response;

    #[test]
    fn failed_query_does_not_pass_for_another_store() {
        let after = |status: u16| {
            let response = Response::builder().status(status).body(Bytes::new()).unwrap();
            is_from_synod(Err(describe_response(&response).0.into())).ok()
        };
        assert_eq!([400, 404, 416].map(after), [Some(false); 3]);
        assert_eq!([403, 429, 500, 503].map(after), [None; 4]);

        let own = Response::builder().header(HOLDERS_HEADER, "1").body(Bytes::new()).unwrap();
        assert!(is_from_synod(Ok(own)).unwrap());
        assert!(!is_from_synod(Ok(Response::new(Bytes::new()))).unwrap());
    }
}
