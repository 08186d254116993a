//! The client for node-to-node requests that send, read and delete blob files.
//!
//! **Invariant**: each request proves knowledge of the cluster secret, or of a key derived from it,
//! without sending it.

use crate::body::StreamBody;
use crate::disk::blob_id::BlobId;
use crate::disk::format::{BlobLabel, LABEL_MAX};
use crate::metadata::keyspace::{self as keys, ClusterSecret, Keyspace, KeyspaceError, NodeRecord};
use crate::repair::probe::{FileReport, ProbeDepth};
use crate::repair::quarantine::NodeQuarantinePage;
use crate::repair::status::StorageStatus;
use crate::replicas::connector::{PeerConnector, worker_dialer};
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use hyper::body::Incoming;
use ring::hmac;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use synod_base::hex;
use synod_http_client::{Body, Client, read_limited};
use synod_s3_placement::Candidate;

/// The path prefix of internal requests. No bucket name can match it.
pub const PEER_PATH_PREFIX: &str = "/_synod/";
/// The header that carries the request's HMAC.
pub const PROOF_HEADER: &str = "x-synod-proof";
/// The maximum age of a proof in seconds, which is also the tolerated clock skew.
const MAX_PROOF_AGE_SECS: u64 = 15 * 60;
/// The timeout for the response headers.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for requests that scan a whole file or all records.
const SCAN_TIMEOUT: Duration = Duration::from_secs(300);
/// The maximum size of a page of quarantined files, in bytes.
const JSON_MAX: usize = 64 << 20;
/// The timeout for status requests.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an unreachable node is deprioritized.
const UNREACHABLE_TTL: Duration = Duration::from_secs(5);
/// The idle timeout of pooled connections, which is shorter than the server's.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of members listed, and of storage workers.
pub const NODES_MAX: usize = 1_000;
/// The maximum size of a status response, in bytes.
const MAX_STATUS_BYTES: usize = 64 << 10;
/// The maximum size of an error message, in bytes.
const MAX_MESSAGE_BYTES: usize = 4 << 10;

/// Computes the timestamped HMAC that authenticates a node's request.
pub fn sign_request(secret: &ClusterSecret, method: &Method, path: &str, seconds: u64) -> String {
    let text = format!("{method}\n{path}\n{seconds}");
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret.secret.as_bytes());
    format!("{seconds}.{}", hex(hmac::sign(&key, text.as_bytes()).as_ref()))
}

/// Returns whether a proof is valid and recent.
pub fn verify_proof(secret: &ClusterSecret, method: &Method, path: &str, proof: &str) -> bool {
    let signed_at = proof.split_once('.').and_then(|(seconds, _)| seconds.parse::<u64>().ok());
    let Some(signed_at) = signed_at.filter(|signed_at| {
        signed_at.abs_diff(synod_clock::now_ms() / 1_000) <= MAX_PROOF_AGE_SECS
    }) else {
        return false;
    };
    // Compare HMACs of both values, so that timing reveals nothing.
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret.secret.as_bytes());
    let expected_tag = hmac::sign(&key, sign_request(secret, method, path, signed_at).as_bytes());
    hmac::verify(&key, proof.as_bytes(), expected_tag.as_ref()).is_ok()
}

/// A client for the other storage nodes.
pub struct PeerClient {
    keys: Arc<dyn Keyspace>,
    client: Client,
    unreachable: Mutex<BTreeMap<String, Instant>>,
}

impl PeerClient {
    pub fn new(keys: Arc<dyn Keyspace>, connector: PeerConnector) -> PeerClient {
        let link = keys.as_remote().map(|remote| remote.link());
        let dialer = link.map_or_else(|| connector.dialer(), worker_dialer);
        let client = Client::pooled(dialer, usize::MAX, IDLE_TIMEOUT);
        PeerClient { keys, client, unreachable: Mutex::default() }
    }

    /// Returns all storage nodes: the members and then the workers, each sorted by name.
    pub async fn nodes(&self) -> Result<Vec<(String, NodeRecord)>, KeyspaceError> {
        let mut nodes = self.registered_nodes().await?;
        nodes.retain(|(name, node)| self.keys.is_member(name) == node.worker.is_none());
        Ok(nodes)
    }

    /// Returns all registered nodes, including removed ones and those from a restored snapshot's
    /// cluster.
    pub async fn registered_nodes(&self) -> Result<Vec<(String, NodeRecord)>, KeyspaceError> {
        let mut nodes = self.records(keys::node("")).await?;
        nodes.extend(self.records(keys::worker("")).await?);
        Ok(nodes)
    }

    /// Returns whether any node is a worker or has a location.
    pub async fn uses_workers_or_zones(&self) -> Result<bool, KeyspaceError> {
        let nodes = self.registered_nodes().await?;
        Ok(nodes.iter().any(|(_, node)| node.worker.is_some() || !keys::is_default(&node.location)))
    }

    /// Returns the registrations below a prefix.
    pub async fn records(
        &self,
        prefix: Vec<u8>,
    ) -> Result<Vec<(String, NodeRecord)>, KeyspaceError> {
        let end = keys::prefix_end(&prefix);
        let pairs = self.keys.page(prefix.clone(), end, NODES_MAX).await?;
        let name = |key: &Bytes| String::from_utf8_lossy(&key[prefix.len()..]).into_owned();
        pairs.iter().map(|pair| Ok((name(&pair.key), keys::decode(pair)?))).collect()
    }

    /// Returns the nodes that have recently failed to respond.
    pub fn unreachable(&self) -> BTreeSet<String> {
        let mut unreachable = self.unreachable.lock().unwrap_or_else(PoisonError::into_inner);
        unreachable.retain(|_, since| since.elapsed() < UNREACHABLE_TTL);
        unreachable.keys().cloned().collect()
    }

    /// Returns each node's last known reachability.
    pub fn candidates<'a>(&self, nodes: &'a [String]) -> Vec<Candidate<'a>> {
        let unreachable = self.unreachable();
        nodes
            .iter()
            .map(|node| Candidate {
                reachable: !unreachable.contains(node),
                ..Candidate::new(node)
            })
            .collect()
    }

    /// Describes registered nodes for placement. A lost node counts as unreachable.
    pub fn placement_candidates<'a>(
        &self,
        nodes: impl IntoIterator<Item = &'a (String, NodeRecord)>,
    ) -> Vec<Candidate<'a>> {
        let unreachable = self.unreachable();
        let describe = |(name, node): &'a (String, NodeRecord)| Candidate {
            node: name,
            reachable: !node.lost && !unreachable.contains(name),
            zone: &node.location.zone,
            rack: &node.location.rack,
            draining: node.is_draining(),
        };
        nodes.into_iter().map(describe).collect()
    }

    /// Marks a node as unreachable.
    pub fn mark_unreachable(&self, node: &str) {
        let mut unreachable = self.unreachable.lock().unwrap_or_else(PoisonError::into_inner);
        unreachable.insert(node.to_owned(), Instant::now());
    }

    async fn read_record<T: serde::de::DeserializeOwned>(&self, key: Vec<u8>) -> Result<T, String> {
        let name = String::from_utf8_lossy(&key).into_owned();
        let pair = self.keys.get(key).await.map_err(|e| format!("{e:?}"))?;
        let pair = pair.ok_or_else(|| format!("the key {name:?} is missing"))?;
        keys::decode(&pair).map_err(|e| format!("{e:?}"))
    }

    /// Reads the cluster secret. Only members can read it.
    pub async fn secret(&self) -> Result<ClusterSecret, String> {
        self.read_record(keys::SECRET_KEY.into()).await
    }

    async fn node_record(&self, node: &str) -> Result<NodeRecord, String> {
        if !self.keys.is_member(node)
            && let Ok(worker) = self.read_record(keys::worker(node)).await
        {
            return Ok(worker);
        }
        self.read_record(keys::node(node)).await
    }

    /// Returns the key that signs this node's requests to another.
    async fn signing_key(&self, node: &str, record: &NodeRecord) -> Result<ClusterSecret, String> {
        if let Some(remote) = self.keys.as_remote() {
            return Ok(remote.welcome().read_key.clone());
        }
        let secret = self.secret().await?;
        Ok(match &record.worker {
            Some(worker) => secret.worker_key(node, &worker.user),
            None => secret,
        })
    }

    /// Sends a request to a node. Any status but 2xx is an error.
    async fn request(
        &self,
        node: &str,
        method: Method,
        path: &str,
        body: Body,
        timeout: Option<Duration>,
    ) -> Result<Response<Incoming>, String> {
        let record = self.node_record(node).await?;
        self.request_at((node, &record), method, path, body, timeout).await
    }

    async fn request_at(
        &self,
        (node, to): (&str, &NodeRecord),
        method: Method,
        path: &str,
        body: Body,
        timeout: Option<Duration>,
    ) -> Result<Response<Incoming>, String> {
        let secret = self.signing_key(node, to).await?;
        let path = format!("{PEER_PATH_PREFIX}{path}");
        let proof = sign_request(&secret, &method, &path, synod_clock::now_ms() / 1_000);
        let request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", to.url.trim_end_matches('/')))
            .header(PROOF_HEADER, proof)
            .body(body)
            .map_err(|e| format!("{}: {e}", to.url))?;
        let response = self.client.request(request);
        let response = match timeout {
            None => response.await,
            Some(timeout) => tokio::time::timeout(timeout, response).await.map_err(|_| {
                self.mark_unreachable(node);
                format!("{} did not respond within {} s", to.url, timeout.as_secs())
            })?,
        };
        let response = response.map_err(|e| {
            self.mark_unreachable(node);
            let cause = std::error::Error::source(&e).map(|cause| format!(": {cause}"));
            format!("{}: {e}{}", to.url, cause.unwrap_or_default())
        })?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let text = read_limited(response.into_body(), MAX_MESSAGE_BYTES);
        let text = tokio::time::timeout(RESPONSE_TIMEOUT, text).await;
        let text = text.ok().and_then(Result::ok);
        let text = String::from_utf8_lossy(text.as_deref().unwrap_or_default()).into_owned();
        Err(format!("{} answers {status}: {}", to.url, text.trim()))
    }

    /// Sends a blob file, and returns once it is durable on the node.
    pub async fn send(&self, node: &str, blob: BlobId, file: StreamBody) -> Result<(), String> {
        let path = format!("blob/{blob}");
        // No timeout: the client sets the pace, and the writer drops stalled nodes.
        self.request(node, Method::PUT, &path, Body::stream(file), None).await.map(drop)
    }

    /// Fetches frames `from..to` of a replica or shard.
    pub async fn frames(
        &self,
        node: &str,
        blob: BlobId,
        shard: Option<usize>,
        (from, to): (u64, u64),
    ) -> Result<Incoming, String> {
        let shard = shard.map(|shard| format!("&part={shard}")).unwrap_or_default();
        let path = format!("blob/{blob}?from={from}&to={to}{shard}");
        let response =
            self.request(node, Method::GET, &path, Body::empty(), Some(RESPONSE_TIMEOUT)).await;
        response.map(Response::into_body)
    }

    /// Fetches a whole blob file.
    pub async fn fetch_file(&self, node: &str, blob: BlobId) -> Result<Incoming, String> {
        let path = format!("image/{blob}");
        let response =
            self.request(node, Method::GET, &path, Body::empty(), Some(RESPONSE_TIMEOUT)).await;
        response.map(Response::into_body)
    }

    /// Has a node verify every byte of a replica or shard, and returns its text response.
    pub async fn check(
        &self,
        node: &str,
        blob: BlobId,
        shard: Option<usize>,
    ) -> Result<Bytes, String> {
        let shard = shard.map(|shard| format!("?part={shard}")).unwrap_or_default();
        let path = format!("check/{blob}{shard}");
        let response = self.request(node, Method::GET, &path, Body::empty(), None).await?;
        let text = read_limited(response.into_body(), MAX_MESSAGE_BYTES).await;
        text.map_err(|e| e.to_string())
    }

    /// Fetches a node's status. `scrub` also starts a scrub there.
    pub async fn status(&self, node: &str, scrub: bool) -> Result<StorageStatus, String> {
        self.status_at(node, &self.node_record(node).await?, scrub).await
    }

    /// Like [`PeerClient::status`], for a record that need not be in the keyspace.
    pub async fn status_at(
        &self,
        node: &str,
        record: &NodeRecord,
        scrub: bool,
    ) -> Result<StorageStatus, String> {
        let method = if scrub { Method::POST } else { Method::GET };
        let response = self
            .request_at((node, record), method, "status", Body::empty(), Some(STATUS_TIMEOUT))
            .await?;
        let text = read_limited(response.into_body(), MAX_STATUS_BYTES);
        let text = tokio::time::timeout(STATUS_TIMEOUT, text).await.map_err(|e| e.to_string())?;
        let text = text.map_err(|e| e.to_string())?;
        serde_json::from_slice(&text).map_err(|e| e.to_string())
    }

    /// Has `node` copy a blob's file from node `from`, and returns once it is durable.
    pub async fn copy_from(
        &self,
        node: &str,
        blob: BlobId,
        from: &str,
        timeout: Duration,
    ) -> Result<(), String> {
        let path = format!("take/{blob}");
        self.request(node, Method::POST, &path, Body::full(from.to_owned().into()), Some(timeout))
            .await
            .map(drop)
    }

    /// Fetches the label of a node's blob file.
    pub async fn label(&self, node: &str, blob: BlobId) -> Result<BlobLabel, String> {
        let path = format!("label/{blob}");
        let response =
            self.request(node, Method::GET, &path, Body::empty(), Some(RESPONSE_TIMEOUT)).await?;
        let text = read_limited(response.into_body(), LABEL_MAX).await;
        let text = text.map_err(|e| e.to_string())?;
        serde_json::from_slice(&text).map_err(|e| e.to_string())
    }

    async fn request_json<T: serde::de::DeserializeOwned>(
        &self,
        node: &str,
        (method, path): (Method, &str),
        body: Body,
        timeout: Duration,
    ) -> Result<T, String> {
        let response = self.request(node, method, path, body, Some(timeout)).await?;
        let json = read_limited(response.into_body(), JSON_MAX);
        let json = tokio::time::timeout(timeout, json).await.map_err(|e| e.to_string())?;
        serde_json::from_slice(&json.map_err(|e| e.to_string())?).map_err(|e| e.to_string())
    }

    /// Fetches a node's report on its file of a blob.
    pub async fn report(
        &self,
        node: &str,
        blob: BlobId,
        depth: ProbeDepth,
    ) -> Result<FileReport, String> {
        let (path, timeout) = match depth {
            ProbeDepth::Header => (format!("report/{blob}"), RESPONSE_TIMEOUT),
            ProbeDepth::Content => (format!("report/{blob}?content"), SCAN_TIMEOUT),
        };
        self.request_json(node, (Method::GET, &path), Body::empty(), timeout).await
    }

    /// Fetches a page of a node's quarantined files.
    pub async fn fetch_quarantine(
        &self,
        node: &str,
        from: u8,
    ) -> Result<NodeQuarantinePage, String> {
        let path = format!("quarantine?from={from}");
        self.request_json(node, (Method::GET, &path), Body::empty(), SCAN_TIMEOUT).await
    }

    /// Has a node delete quarantined files, and returns their number.
    pub async fn discard(&self, node: &str, blobs: &[BlobId]) -> Result<u64, String> {
        let list = serde_json::to_vec(blobs).map_err(|e| e.to_string())?;
        self.request_json(node, (Method::POST, "discard"), Body::full(list.into()), SCAN_TIMEOUT)
            .await
    }

    /// Requests an early repair round on a node.
    pub async fn request_round(&self, node: &str) -> Result<(), String> {
        self.request(node, Method::POST, "round", Body::empty(), Some(STATUS_TIMEOUT))
            .await
            .map(drop)
    }

    /// Has a node delete the files of dead blobs.
    pub async fn remove(&self, node: &str, blobs: &[BlobId]) -> Result<(), String> {
        let list = serde_json::to_vec(blobs).map_err(|e| e.to_string())?;
        self.request(node, Method::POST, "remove", Body::full(list.into()), Some(RESPONSE_TIMEOUT))
            .await
            .map(drop)
    }
}

/// Builds a response from a status and a text body.
pub fn text_response(status: StatusCode, message: impl Into<Bytes>) -> Response<synod_http::Body> {
    let mut response = Response::new(synod_http::Body::from(message));
    *response.status_mut() = status;
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_authentication_requires_the_secret() {
        let (secret, other) =
            (ClusterSecret { secret: "a".into() }, ClusterSecret { secret: "b".into() });
        let now = synod_clock::now_ms() / 1_000;
        let path = "/_synod/blob/1";
        let proof = sign_request(&secret, &Method::GET, path, now);
        assert!(verify_proof(&secret, &Method::GET, path, &proof));
        assert!(!verify_proof(&secret, &Method::PUT, path, &proof));
        assert!(!verify_proof(&secret, &Method::GET, "/_synod/blob/2", &proof));
        assert!(!verify_proof(&other, &Method::GET, path, &proof));
        let old = sign_request(&secret, &Method::GET, path, now - MAX_PROOF_AGE_SECS - 1);
        for bad in ["", ".", "x.y", &proof[..proof.len() - 1], &old] {
            assert!(!verify_proof(&secret, &Method::GET, path, bad), "{bad}");
        }
    }
}
