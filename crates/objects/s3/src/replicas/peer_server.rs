//! The server for node-to-node requests that store, read, verify and delete blob files.

use crate::api::query::Query;
use crate::body::StreamBody;
use crate::context::StoreContext;
use crate::disk::blob_id::BlobId;
use crate::disk::format::{self, BlobVerifier};
use crate::disk::store::{BlobFileReader, READ_FRAMES, is_lost, run_blocking};
use crate::error::S3Error;
use crate::metadata::keyspace::KeyspaceError;
use crate::repair::probe::ProbeDepth;
use crate::replicas::peer_client::{PEER_PATH_PREFIX, PROOF_HEADER, text_response, verify_proof};
use bytes::Bytes;
use http::{Method, Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use std::io;
use std::sync::Arc;
use synod_http::{BODY_IDLE_TIMEOUT, Body, Request};
use synod_s3_placement::ReplicaState;

const READ_CHUNK_BYTES: usize = 256 << 10;
/// The maximum size of a blob list, in bytes.
const LIST_MAX: usize = 64 << 10;
/// The maximum size of a node name, in bytes.
const NAME_MAX: usize = 4 << 10;

/// Authenticates and handles a request from another node.
pub async fn handle(ctx: &Arc<StoreContext>, request: Request) -> Response<Body> {
    let path = request.uri().path_and_query().map_or("", |path| path.as_str()).to_owned();
    let proof = request.headers().get(PROOF_HEADER).and_then(|proof| proof.to_str().ok());
    let method = request.method().clone();
    let mut is_authentic = is_peer(ctx, &method, &path, proof).await;
    // The sender may have seen a rotation that this node has not applied yet.
    if !is_authentic && proof.is_some() && ctx.keys.barrier().await.is_ok() {
        is_authentic = is_peer(ctx, &method, &path, proof).await;
    }
    if !is_authentic {
        return text_response(
            StatusCode::FORBIDDEN,
            "only cluster members may use this endpoint\n",
        );
    }
    match dispatch(ctx, request).await {
        Ok(response) => response,
        Err(e) => {
            let status = match e.kind() {
                _ if is_lost(&e) => StatusCode::NOT_FOUND,
                io::ErrorKind::StorageFull => StatusCode::INSUFFICIENT_STORAGE,
                io::ErrorKind::InvalidInput => StatusCode::BAD_REQUEST,
                _ => StatusCode::INTERNAL_SERVER_ERROR,
            };
            text_response(status, format!("{e}\n"))
        }
    }
}

/// Returns whether a request reads one blob's file, which is all that storage workers may ask for.
fn is_blob_read(method: &Method, path: &str) -> bool {
    let kind = path.strip_prefix(PEER_PATH_PREFIX).and_then(|rest| rest.split_once('/'));
    method == Method::GET && matches!(kind, Some(("blob" | "image" | "label" | "report", _)))
}

async fn is_peer(ctx: &StoreContext, method: &Method, path: &str, proof: Option<&str>) -> bool {
    let Some(proof) = proof else { return false };
    let (own_key, read_key) = match ctx.keys.as_remote() {
        Some(remote) => {
            let welcome = remote.welcome();
            (welcome.own_key.clone(), Some(welcome.read_key.clone()))
        }
        None => {
            let Ok(secret) = ctx.peers.secret().await else { return false };
            (secret, None)
        }
    };
    verify_proof(&own_key, method, path, proof)
        || is_blob_read(method, path)
            && verify_proof(&read_key.unwrap_or_else(|| own_key.read_key()), method, path, proof)
}

fn invalid_input(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, message.into())
}

fn json_response(value: &impl serde::Serialize) -> io::Result<Response<Body>> {
    Ok(Response::new(serde_json::to_vec(value).map_err(io::Error::other)?.into()))
}

/// Handles a request that is not about a single blob.
async fn handle_node_request(
    ctx: &StoreContext,
    (method, path): (&Method, &str),
    query: &Query,
    body: Incoming,
) -> io::Result<Response<Body>> {
    let to_io_error = |fault: KeyspaceError| io::Error::other(format!("{fault:?}"));
    let body =
        synod_http::read_body(body, LIST_MAX).await.map_err(|e| invalid_input(e.to_string()))?;
    let blobs =
        || serde_json::from_slice::<Vec<BlobId>>(&body).map_err(|e| invalid_input(e.to_string()));
    match (method, path) {
        (&Method::POST, "remove") => ctx.delete_dead_files(&blobs()?).await.map_err(to_io_error)?,
        (&Method::POST, "round") => ctx.repair.request_round(),
        (&Method::POST, "discard") => {
            return json_response(&ctx.discard_quarantined(&blobs()?).await.map_err(to_io_error)?);
        }
        (&Method::GET, "quarantine") => {
            let from = query.get("from").and_then(|from| from.parse().ok());
            let from = from.ok_or_else(|| invalid_input("no directory"))?;
            return json_response(&ctx.list_quarantined(from).await.map_err(to_io_error)?);
        }
        (_, "status") => {
            if method == Method::POST {
                ctx.begin_scrub();
            }
            return json_response(&ctx.status());
        }
        _ => return Err(invalid_input("no such path")),
    }
    Ok(Response::new(Body::empty()))
}

async fn dispatch(ctx: &Arc<StoreContext>, request: Request) -> io::Result<Response<Body>> {
    let (head, body) = request.into_parts();
    let path = head.uri.path().strip_prefix(PEER_PATH_PREFIX).unwrap_or_default();
    let query =
        Query::parse(head.uri.query().unwrap_or_default()).map_err(|e| invalid_input(e.message))?;
    let Some((resource, blob)) = path.split_once('/') else {
        return handle_node_request(ctx, (&head.method, path), &query, body).await;
    };
    let blob: BlobId = blob.parse().map_err(invalid_input)?;
    let number = |name| query.get(name).and_then(|text| text.parse::<u64>().ok());
    let shard = number("part").map(|shard| shard as usize);
    match (&head.method, resource) {
        (&Method::POST, "take") => {
            let from = synod_http::read_body(body, NAME_MAX)
                .await
                .map_err(|e| invalid_input(e.to_string()))?;
            let from =
                String::from_utf8(from.to_vec()).map_err(|e| invalid_input(e.to_string()))?;
            ctx.clear_stray_shard(blob).await.map_err(|e| io::Error::other(e.to_string()))?;
            let mut file = ctx.peers.fetch_file(&from, blob).await.map_err(io::Error::other)?;
            receive_file(ctx, blob, &mut file, None).await?;
            Ok(Response::new(Body::empty()))
        }
        (&Method::PUT, "blob") => {
            let mut body = body;
            if let Err(error) = receive_file(ctx, blob, &mut body, None).await {
                // If the connection closed now, the sender would mistake a full disk for a dead
                // node.
                synod_http::drain_body(body).await;
                return Err(error);
            }
            Ok(Response::new(Body::empty()))
        }
        (&Method::GET, "blob") => {
            let (from, to) =
                number("from").zip(number("to")).ok_or_else(|| invalid_input("no range"))?;
            let reader = match shard {
                None => open_any(ctx, blob).await?,
                shard => open_local(ctx, blob, shard).await?,
            };
            let to = to.min(format::frames(reader.size));
            let reader = Arc::new(reader);
            Ok(stream(ctx, blob, from, to, move |pos| {
                let reader = reader.clone();
                async move {
                    let frames = reader.read_frames(pos, READ_FRAMES.min(to - pos)).await?;
                    Ok((pos + frames.len() as u64, frames))
                }
            }))
        }
        (&Method::GET, "image") => {
            let reader = open_any(ctx, blob).await?;
            let length = reader.length;
            Ok(stream(ctx, blob, 0, length, move |pos| {
                let reader = reader.clone();
                run_blocking(move || {
                    reader
                        .read_raw(pos, READ_CHUNK_BYTES)
                        .map(|raw| (pos + raw.len() as u64, vec![raw]))
                })
            }))
        }
        (&Method::GET, "label") => {
            let store = ctx.store.clone();
            json_response(&run_blocking(move || store.label(blob)).await?)
        }
        (&Method::GET, "report") => {
            let depth = if query.has("content") { ProbeDepth::Content } else { ProbeDepth::Header };
            json_response(&ctx.inspect_file(blob, depth).await?)
        }
        (&Method::GET, "check") => {
            let (copy, reason) = verify_local(ctx, blob, shard).await;
            Ok(Response::new(format!("{copy:?} {reason}").into()))
        }
        _ => Err(invalid_input("no such request")),
    }
}

/// Opens the blob's local file, whichever shard it holds. Queues a repair if it is missing or
/// corrupt.
async fn open_any(ctx: &StoreContext, blob: BlobId) -> io::Result<BlobFileReader> {
    let store = ctx.store.clone();
    report_if_corrupt(ctx, blob, run_blocking(move || store.read(blob)).await)
}

/// Opens a replica or the given shard. Queues a repair if it is missing or corrupt.
pub async fn open_local(
    ctx: &StoreContext,
    blob: BlobId,
    shard: Option<usize>,
) -> io::Result<BlobFileReader> {
    let store = ctx.store.clone();
    report_if_corrupt(ctx, blob, run_blocking(move || store.read_shard(blob, shard)).await)
}

fn report_if_corrupt(
    ctx: &StoreContext,
    blob: BlobId,
    opened: io::Result<BlobFileReader>,
) -> io::Result<BlobFileReader> {
    if opened.as_ref().is_err_and(is_lost) {
        ctx.report_corrupt(blob);
    }
    opened
}

/// Verifies every byte of the local file, and returns its state and any error message.
pub async fn verify_local(
    ctx: &StoreContext,
    blob: BlobId,
    shard: Option<usize>,
) -> (ReplicaState, String) {
    let store = ctx.store.clone();
    match run_blocking(move || store.verify(blob, shard)).await {
        Ok(_) => (ReplicaState::Whole, String::new()),
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            (ReplicaState::Missing, "file not found".into())
        }
        Err(e) if is_lost(&e) => (ReplicaState::Damaged, e.to_string()),
        Err(e) => (ReplicaState::Unknown, e.to_string()),
    }
}

/// Streams positions `from..to`. `read` returns the next position and the data.
fn stream<R: Future<Output = io::Result<(u64, Vec<Bytes>)>> + Send>(
    ctx: &Arc<StoreContext>,
    blob: BlobId,
    from: u64,
    to: u64,
    read: impl Fn(u64) -> R + Send + 'static,
) -> Response<Body> {
    let ctx = ctx.clone();
    let pieces = StreamBody::from_producer(None, |sender| async move {
        let mut position = from;
        while position < to {
            match read(position).await {
                Ok((next, pieces)) if next > position => {
                    position = next;
                    for piece in pieces {
                        if sender.send(Ok(piece)).await.is_err() {
                            return;
                        }
                    }
                }
                Ok(_) => return,
                Err(e) => {
                    if is_lost(&e) {
                        ctx.report_corrupt(blob);
                    }
                    let _ = sender.send(Err(S3Error::internal(e.to_string()))).await;
                    return;
                }
            }
        }
    });
    Response::new(Body::stream(pieces))
}

/// Receives, verifies and stores a blob file, rate-limited by `limiter` if given.
pub async fn receive_file(
    ctx: &StoreContext,
    blob: BlobId,
    file: &mut Incoming,
    mut limiter: Option<&mut RateLimiter>,
) -> io::Result<u64> {
    let store = ctx.store.clone();
    let mut writer = run_blocking(move || store.create(blob)).await?;
    let mut verifier = BlobVerifier::new(blob);
    loop {
        let frame = tokio::time::timeout(BODY_IDLE_TIMEOUT, file.frame()).await;
        let Some(frame) = frame.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))? else {
            break;
        };
        let Ok(data) = frame.map_err(io::Error::other)?.into_data() else { continue };
        if let Some(limiter) = &mut limiter {
            limiter.throttle(data.len()).await;
        }
        verifier.feed(&data).map_err(invalid_input)?;
        writer = writer.write(&[data]).await?;
    }
    let size = verifier.finish().map_err(invalid_input)?;
    run_blocking(move || writer.finish()).await?;
    Ok(size)
}

/// A rate limiter in bytes per second.
pub struct RateLimiter {
    bytes_per_sec: u64,
    free_at: tokio::time::Instant,
}

impl RateLimiter {
    pub fn new(bytes_per_sec: u64) -> RateLimiter {
        RateLimiter { bytes_per_sec, free_at: tokio::time::Instant::now() }
    }

    /// Waits until `bytes` more may be transferred.
    pub async fn throttle(&mut self, bytes: usize) {
        tokio::time::sleep_until(self.free_at).await;
        let duration = std::time::Duration::from_secs_f64(bytes as f64 / self.bytes_per_sec as f64);
        // Idle time earns no burst credit.
        self.free_at = self.free_at.max(tokio::time::Instant::now()) + duration;
    }
}
