//! The client for node-to-node requests that send, read and delete blob files.
//!
//! **Invariant**: each request proves knowledge of the cluster secret without sending it.

use crate::blob_id::{BlobId, hex};
use crate::dial::Dialler;
use crate::image::{LABEL_MAX, Label};
use crate::keyspace::{self as keys, Fault, Keyspace, Node, Secret};
use crate::pieces::Pieces;
use crate::probe::{Depth, FileReport};
use crate::quarantine::NodePage;
use crate::time;
use crate::work::Status;
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use ring::hmac;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use synod_blob::Place;
use synod_http::Body;

/// The path prefix of internal requests. No bucket name can match it.
pub const OWN: &str = "/_synod/";
/// The header that carries the request's HMAC.
pub const PROOF: &str = "x-synod-proof";
/// The maximum age of a proof in seconds, which is also the tolerated clock skew.
const PROOF_WITHIN: u64 = 15 * 60;
/// The timeout for the response headers.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// The timeout for requests that scan a whole file or all records.
const SCAN_WITHIN: Duration = Duration::from_secs(300);
/// The maximum size of a page of quarantined files, in bytes.
const JSON_MAX: usize = 64 << 20;
/// The timeout for status requests.
const TOLD_WITHIN: Duration = Duration::from_secs(2);
/// How long an unreachable node is deprioritized.
const SILENT_FOR: Duration = Duration::from_secs(5);
/// The idle timeout of pooled connections, which is shorter than the server's.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// The maximum number of nodes listed.
const NODES_MAX: usize = 1_000;
/// The maximum size of a status response, in bytes.
const TOLD_MAX: usize = 64 << 10;
/// The maximum size of an error message, in bytes.
const WORDS_MAX: usize = 4 << 10;

/// Computes the timestamped HMAC that authenticates a node's request.
pub fn proof(secret: &Secret, method: &Method, path: &str, seconds: u64) -> String {
    let text = format!("{method}\n{path}\n{seconds}");
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret.secret.as_bytes());
    format!("{seconds}.{}", hex(hmac::sign(&key, text.as_bytes()).as_ref()))
}

/// Returns whether a proof is valid and recent.
pub fn is_proof(secret: &Secret, method: &Method, path: &str, given: &str) -> bool {
    let made = given.split_once('.').and_then(|(seconds, _)| seconds.parse::<u64>().ok());
    let Some(made) = made.filter(|made| made.abs_diff(time::now() / 1_000) <= PROOF_WITHIN) else {
        return false;
    };
    // Compare HMACs of both values, so that timing reveals nothing.
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret.secret.as_bytes());
    let wanted = hmac::sign(&key, proof(secret, method, path, made).as_bytes());
    hmac::verify(&key, given.as_bytes(), wanted.as_ref()).is_ok()
}

/// A client for the other storage nodes.
pub struct Peers {
    keys: Arc<dyn Keyspace>,
    client: Client<Dialler, Body>,
    silent: Mutex<BTreeMap<String, Instant>>,
}

impl Peers {
    pub fn new(keys: Arc<dyn Keyspace>, dialler: Dialler) -> Peers {
        let mut builder = Client::builder(TokioExecutor::new());
        let client = builder.pool_idle_timeout(IDLE_MAX).build(dialler);
        Peers { keys, client, silent: Mutex::default() }
    }

    /// Returns all storage nodes, sorted by name.
    pub async fn nodes(&self) -> Result<Vec<(String, Node)>, Fault> {
        let mut nodes = self.registered().await?;
        nodes.retain(|(name, _)| self.keys.is_member(name));
        Ok(nodes)
    }

    /// Returns all registered nodes, including removed ones and those from a restored snapshot's
    /// cluster.
    pub async fn registered(&self) -> Result<Vec<(String, Node)>, Fault> {
        let prefix = keys::node("");
        let end = keys::end_of(&prefix);
        let pairs = self.keys.page(prefix.clone(), end, NODES_MAX).await?;
        let name = |key: &Bytes| String::from_utf8_lossy(&key[prefix.len()..]).into_owned();
        pairs.iter().map(|pair| Ok((name(&pair.key), keys::decode(pair)?))).collect()
    }

    /// Returns each node's last known reachability.
    pub fn places<'a>(&self, nodes: &'a [String]) -> Vec<Place<'a>> {
        let mut silent = self.silent.lock().unwrap_or_else(PoisonError::into_inner);
        silent.retain(|_, since| since.elapsed() < SILENT_FOR);
        nodes.iter().map(|node| Place { node, answers: !silent.contains_key(node) }).collect()
    }

    /// Marks a node as unreachable.
    pub fn is_silent(&self, node: &str) {
        let mut silent = self.silent.lock().unwrap_or_else(PoisonError::into_inner);
        silent.insert(node.to_owned(), Instant::now());
    }

    async fn record<T: serde::de::DeserializeOwned>(&self, key: Vec<u8>) -> Result<T, String> {
        let name = String::from_utf8_lossy(&key).into_owned();
        let pair = self.keys.get(key).await.map_err(|e| format!("{e:?}"))?;
        let pair = pair.ok_or_else(|| format!("the key {name:?} is missing"))?;
        keys::decode(&pair).map_err(|e| format!("{e:?}"))
    }

    /// Sends a request to a node. Any status but 2xx is an error.
    async fn ask(
        &self,
        node: &str,
        method: Method,
        path: &str,
        body: Body,
        within: Option<Duration>,
    ) -> Result<Response<Incoming>, String> {
        let to: Node = self.record(keys::node(node)).await?;
        let secret: Secret = self.record(keys::SECRET.into()).await?;
        let path = format!("{OWN}{path}");
        let proof = proof(&secret, &method, &path, time::now() / 1_000);
        let request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", to.url.trim_end_matches('/')))
            .header(PROOF, proof)
            .body(body)
            .map_err(|e| format!("{}: {e}", to.url))?;
        let answer = self.client.request(request);
        let answer = match within {
            None => answer.await,
            Some(within) => tokio::time::timeout(within, answer).await.map_err(|_| {
                self.is_silent(node);
                format!("{} did not answer within {} s", to.url, within.as_secs())
            })?,
        };
        let answer = answer.map_err(|e| {
            self.is_silent(node);
            let cause = std::error::Error::source(&e).map(|cause| format!(": {cause}"));
            format!("{}: {e}{}", to.url, cause.unwrap_or_default())
        })?;
        let status = answer.status();
        if status.is_success() {
            return Ok(answer);
        }
        let words = http_body_util::Limited::new(answer.into_body(), WORDS_MAX).collect();
        let words = tokio::time::timeout(ANSWER_WITHIN, words).await;
        let words = words.ok().and_then(Result::ok).map(|words| words.to_bytes());
        let words = String::from_utf8_lossy(words.as_deref().unwrap_or_default()).into_owned();
        Err(format!("{} answers {status}: {}", to.url, words.trim()))
    }

    /// Sends a blob file, and returns once it is durable on the node.
    pub async fn send(&self, node: &str, blob: BlobId, image: Pieces) -> Result<(), String> {
        let path = format!("blob/{blob}");
        // No timeout: the client sets the pace, and the writer drops stalled nodes.
        self.ask(node, Method::PUT, &path, Body::stream(image), None).await.map(drop)
    }

    /// Fetches frames `from..to` of a replica or shard.
    pub async fn frames(
        &self,
        node: &str,
        blob: BlobId,
        part: Option<usize>,
        (from, to): (u64, u64),
    ) -> Result<Incoming, String> {
        let part = part.map(|part| format!("&part={part}")).unwrap_or_default();
        let path = format!("blob/{blob}?from={from}&to={to}{part}");
        let answer = self.ask(node, Method::GET, &path, Body::empty(), Some(ANSWER_WITHIN)).await;
        answer.map(Response::into_body)
    }

    /// Fetches a whole blob file.
    pub async fn image(&self, node: &str, blob: BlobId) -> Result<Incoming, String> {
        let path = format!("image/{blob}");
        let answer = self.ask(node, Method::GET, &path, Body::empty(), Some(ANSWER_WITHIN)).await;
        answer.map(Response::into_body)
    }

    /// Has a node verify every byte of a replica or shard, and returns its text response.
    pub async fn check(
        &self,
        node: &str,
        blob: BlobId,
        part: Option<usize>,
    ) -> Result<Bytes, String> {
        let part = part.map(|part| format!("?part={part}")).unwrap_or_default();
        let path = format!("check/{blob}{part}");
        let answer = self.ask(node, Method::GET, &path, Body::empty(), None).await?;
        let words = http_body_util::Limited::new(answer.into_body(), WORDS_MAX).collect().await;
        words.map(http_body_util::Collected::to_bytes).map_err(|e| e.to_string())
    }

    /// Fetches a node's status. `scrub` also starts a scrub there.
    pub async fn status(&self, node: &str, scrub: bool) -> Result<Status, String> {
        let method = if scrub { Method::POST } else { Method::GET };
        let answer = self.ask(node, method, "status", Body::empty(), Some(TOLD_WITHIN)).await?;
        let words = http_body_util::Limited::new(answer.into_body(), TOLD_MAX).collect();
        let words = tokio::time::timeout(TOLD_WITHIN, words).await.map_err(|e| e.to_string())?;
        let words = words.map_err(|e| e.to_string())?.to_bytes();
        serde_json::from_slice(&words).map_err(|e| e.to_string())
    }

    /// Has `node` copy a blob's file from node `from`, and returns once it is durable.
    pub async fn take_over(&self, node: &str, blob: BlobId, from: &str) -> Result<(), String> {
        let path = format!("take/{blob}");
        self.ask(node, Method::POST, &path, Body::from(from.to_owned()), None).await.map(drop)
    }

    /// Fetches the label of a node's blob file.
    pub async fn label(&self, node: &str, blob: BlobId) -> Result<Label, String> {
        let path = format!("label/{blob}");
        let answer = self.ask(node, Method::GET, &path, Body::empty(), Some(ANSWER_WITHIN)).await?;
        let words = http_body_util::Limited::new(answer.into_body(), LABEL_MAX).collect().await;
        let words = words.map_err(|e| e.to_string())?.to_bytes();
        serde_json::from_slice(&words).map_err(|e| e.to_string())
    }

    async fn ask_json<T: serde::de::DeserializeOwned>(
        &self,
        node: &str,
        (method, path): (Method, &str),
        body: Body,
        within: Duration,
    ) -> Result<T, String> {
        let answer = self.ask(node, method, path, body, Some(within)).await?;
        let json = http_body_util::Limited::new(answer.into_body(), JSON_MAX).collect();
        let json = tokio::time::timeout(within, json).await.map_err(|e| e.to_string())?;
        serde_json::from_slice(&json.map_err(|e| e.to_string())?.to_bytes())
            .map_err(|e| e.to_string())
    }

    /// Fetches a node's report on its file of a blob.
    pub async fn report(
        &self,
        node: &str,
        blob: BlobId,
        depth: Depth,
    ) -> Result<FileReport, String> {
        let (path, within) = match depth {
            Depth::Header => (format!("report/{blob}"), ANSWER_WITHIN),
            Depth::Content => (format!("report/{blob}?content"), SCAN_WITHIN),
        };
        self.ask_json(node, (Method::GET, &path), Body::empty(), within).await
    }

    /// Fetches a page of a node's quarantined files.
    pub async fn quarantined(&self, node: &str, from: u8) -> Result<NodePage, String> {
        let path = format!("quarantine?from={from}");
        self.ask_json(node, (Method::GET, &path), Body::empty(), SCAN_WITHIN).await
    }

    /// Has a node delete quarantined files, and returns their number.
    pub async fn discard(&self, node: &str, blobs: &[BlobId]) -> Result<u64, String> {
        let list = serde_json::to_vec(blobs).map_err(|e| e.to_string())?;
        self.ask_json(node, (Method::POST, "discard"), list.into(), SCAN_WITHIN).await
    }

    /// Requests an early repair round on a node.
    pub async fn request_round(&self, node: &str) -> Result<(), String> {
        self.ask(node, Method::POST, "round", Body::empty(), Some(TOLD_WITHIN)).await.map(drop)
    }

    /// Has a node delete the files of dead blobs.
    pub async fn remove(&self, node: &str, blobs: &[BlobId]) -> Result<(), String> {
        let list = serde_json::to_vec(blobs).map_err(|e| e.to_string())?;
        self.ask(node, Method::POST, "remove", list.into(), Some(ANSWER_WITHIN)).await.map(drop)
    }
}

/// Builds a response from a status and a text body.
pub fn words(status: StatusCode, words: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(Body::from(words));
    *response.status_mut() = status;
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_who_knows_the_secret_can_prove_it() {
        let (secret, other) = (Secret { secret: "a".into() }, Secret { secret: "b".into() });
        let (now, path) = (time::now() / 1_000, "/_synod/blob/1");
        let good = proof(&secret, &Method::GET, path, now);
        assert!(is_proof(&secret, &Method::GET, path, &good));
        assert!(!is_proof(&secret, &Method::PUT, path, &good));
        assert!(!is_proof(&secret, &Method::GET, "/_synod/blob/2", &good));
        assert!(!is_proof(&other, &Method::GET, path, &good));
        let old = proof(&secret, &Method::GET, path, now - PROOF_WITHIN - 1);
        for bad in ["", ".", "x.y", &good[..good.len() - 1], &old] {
            assert!(!is_proof(&secret, &Method::GET, path, bad), "{bad}");
        }
    }
}
