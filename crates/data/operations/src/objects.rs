//! Signed requests to the nodes of the object store.

use crate::OpResult;
use hyper::Method;
use synod_client::http::anonymous;
use synod_client::{Access, Client, address_of};
use synod_s3_records::KeyPair;
use synod_s3_records::records::KEY_PAIR_KEY;
use synod_s3_records::signing::presign;

/// Lifetime of a presigned request, in seconds.
const PRESIGN_TTL_SECS: u64 = 60;

const MAX_RESPONSE_BYTES: usize = 16 << 20;

/// Returns the cluster's S3 key pair.
pub async fn cluster_key_pair(client: &Client) -> OpResult<KeyPair> {
    parse_key_pair(client.get(KEY_PAIR_KEY).await)
}

pub fn parse_key_pair(
    found: Result<Option<bytes::Bytes>, synod_client::Error>,
) -> OpResult<KeyPair> {
    let found = found.map_err(|e| e.to_string())?.ok_or(
        "the cluster has no object store: start its nodes with --listen-s3-urls, such as \
         http://HOST:9000",
    )?;
    Ok(synod_facts::decode(KEY_PAIR_KEY.as_bytes(), &found)?)
}

/// Sends a signed request to one storage node, and returns the status and body.
pub async fn call_node(
    access: &Access,
    key_pair: &KeyPair,
    url: &str,
    method: &Method,
    path: &str,
    query: (&str, &str),
    body: &[u8],
) -> OpResult<(u16, Vec<u8>)> {
    let host = address_of(url);
    let path = presign(
        key_pair,
        method,
        host,
        path,
        &[query],
        synod_clock::now_ms() / 1_000,
        PRESIGN_TTL_SECS,
    );
    let request = anonymous(method.clone(), url, &path).body(bytes::Bytes::copy_from_slice(body));
    let response = access.exchange(url, request, MAX_RESPONSE_BYTES).await;
    response.map(|r| (r.status().as_u16(), r.into_body().into())).map_err(|e| e.to_string())
}
