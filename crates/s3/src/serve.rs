//! The server for node-to-node requests that store, read, verify and delete blob files.

use crate::blob_id::BlobId;
use crate::error::Refused;
use crate::hub::Hub;
use crate::image::{self, Checker};
use crate::keyspace::{self as keys, Fault, Secret};
use crate::peers::{OWN, PROOF, is_proof, words};
use crate::pieces::Pieces;
use crate::probe::Depth;
use crate::query::Query;
use crate::store::{READ_FRAMES, Reading, beside, is_lost};
use bytes::Bytes;
use http::{Method, Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use std::io;
use std::sync::Arc;
use synod_blob::CopyState;
use synod_http::{Body, PIECE_WITHIN, Request};

const RAW_BYTES: usize = 256 << 10;
/// The maximum size of a blob list, in bytes.
const LIST_MAX: usize = 64 << 10;
/// The maximum size of a node name, in bytes.
const NAME_MAX: usize = 4 << 10;

/// Authenticates and handles a request from another node.
pub async fn answer(hub: &Arc<Hub>, request: Request) -> Response<Body> {
    let path = request.uri().path_and_query().map_or("", |path| path.as_str()).to_owned();
    let proof = request.headers().get(PROOF).and_then(|proof| proof.to_str().ok());
    let method = request.method().clone();
    let mut known = is_peer(hub, &method, &path, proof).await;
    // The sender may have seen a rotation that this node has not applied yet.
    if !known && proof.is_some() && hub.keys.barrier().await.is_ok() {
        known = is_peer(hub, &method, &path, proof).await;
    }
    if !known {
        return words(StatusCode::FORBIDDEN, "only nodes of the cluster may ask this\n");
    }
    match answer_node(hub, request).await {
        Ok(response) => response,
        Err(e) => {
            let status = match e.kind() {
                _ if is_lost(&e) => StatusCode::NOT_FOUND,
                io::ErrorKind::StorageFull => StatusCode::INSUFFICIENT_STORAGE,
                io::ErrorKind::InvalidInput => StatusCode::BAD_REQUEST,
                _ => StatusCode::INTERNAL_SERVER_ERROR,
            };
            words(status, format!("{e}\n"))
        }
    }
}

async fn is_peer(hub: &Hub, method: &Method, path: &str, proof: Option<&str>) -> bool {
    let secret = hub.keys.get(keys::SECRET.into()).await;
    let secret = secret.ok().flatten().and_then(|pair| keys::decode::<Secret>(&pair).ok());
    secret.zip(proof).is_some_and(|(secret, proof)| is_proof(&secret, method, path, proof))
}

fn wrong(what: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, what.into())
}

fn json(value: &impl serde::Serialize) -> io::Result<Response<Body>> {
    Ok(Response::new(serde_json::to_vec(value).map_err(io::Error::other)?.into()))
}

/// Handles a request that is not about a single blob.
async fn about_node(
    hub: &Hub,
    (method, path): (&Method, &str),
    query: &Query,
    body: Incoming,
) -> io::Result<Response<Body>> {
    let fault = |fault: Fault| io::Error::other(format!("{fault:?}"));
    let body = synod_http::whole(body, LIST_MAX).await.map_err(|e| wrong(e.to_string()))?;
    let blobs = || serde_json::from_slice::<Vec<BlobId>>(&body).map_err(|e| wrong(e.to_string()));
    match (method, path) {
        (&Method::POST, "remove") => hub.remove_dead(&blobs()?).await.map_err(fault)?,
        (&Method::POST, "round") => hub.work.request_round(),
        (&Method::POST, "discard") => return json(&hub.discard(&blobs()?).await.map_err(fault)?),
        (&Method::GET, "quarantine") => {
            let from = query.get("from").and_then(|from| from.parse().ok());
            let from = from.ok_or_else(|| wrong("no folder"))?;
            return json(&hub.quarantined(from).await.map_err(fault)?);
        }
        (_, "status") => {
            if method == Method::POST {
                hub.begin_scrub();
            }
            return json(&hub.status());
        }
        _ => return Err(wrong("no such path")),
    }
    Ok(Response::new(Body::empty()))
}

async fn answer_node(hub: &Arc<Hub>, request: Request) -> io::Result<Response<Body>> {
    let (head, body) = request.into_parts();
    let path = head.uri.path().strip_prefix(OWN).unwrap_or_default();
    let query = Query::read(head.uri.query().unwrap_or_default()).map_err(|e| wrong(e.message))?;
    let Some((what, blob)) = path.split_once('/') else {
        return about_node(hub, (&head.method, path), &query, body).await;
    };
    let blob: BlobId = blob.parse().map_err(wrong)?;
    let number = |name| query.get(name).and_then(|text| text.parse::<u64>().ok());
    let part = number("part").map(|part| part as usize);
    match (&head.method, what) {
        (&Method::POST, "take") => {
            let from = synod_http::whole(body, NAME_MAX).await.map_err(|e| wrong(e.to_string()))?;
            let from = String::from_utf8(from.to_vec()).map_err(|e| wrong(e.to_string()))?;
            let mut image = hub.peers.image(&from, blob).await.map_err(io::Error::other)?;
            receive(hub, blob, &mut image, None).await?;
            Ok(Response::new(Body::empty()))
        }
        (&Method::PUT, "blob") => {
            let mut body = body;
            if let Err(error) = receive(hub, blob, &mut body, None).await {
                // If the connection closed now, the sender would take a full disk for a dead node.
                synod_http::pass_over(body).await;
                return Err(error);
            }
            Ok(Response::new(Body::empty()))
        }
        (&Method::GET, "blob") => {
            let (from, to) = number("from").zip(number("to")).ok_or_else(|| wrong("no range"))?;
            let reading = match part {
                None => open_any(hub, blob).await?,
                part => open(hub, blob, part).await?,
            };
            let to = to.min(image::frames(reading.size));
            let reading = Arc::new(reading);
            Ok(stream(hub, blob, from, to, move |at| {
                let reading = reading.clone();
                async move {
                    let frames = reading.next(at, READ_FRAMES.min(to - at)).await?;
                    Ok((at + frames.len() as u64, frames))
                }
            }))
        }
        (&Method::GET, "image") => {
            let reading = open_any(hub, blob).await?;
            let length = reading.length;
            Ok(stream(hub, blob, 0, length, move |at| {
                let reading = reading.clone();
                beside(move || {
                    reading.raw(at, RAW_BYTES).map(|raw| (at + raw.len() as u64, vec![raw]))
                })
            }))
        }
        (&Method::GET, "label") => {
            let store = hub.store.clone();
            json(&beside(move || store.label(blob)).await?)
        }
        (&Method::GET, "report") => {
            let depth = if query.has("content") { Depth::Content } else { Depth::Header };
            json(&hub.report(blob, depth).await?)
        }
        (&Method::GET, "check") => {
            let (copy, why) = check(hub, blob, part).await;
            Ok(Response::new(format!("{copy:?} {why}").into()))
        }
        _ => Err(wrong("no such request")),
    }
}

/// Opens the blob's local file, whichever shard it holds. Queues a repair if it is missing or
/// corrupt.
async fn open_any(hub: &Hub, blob: BlobId) -> io::Result<Reading> {
    let store = hub.store.clone();
    noted(hub, blob, beside(move || store.read(blob)).await)
}

/// Opens a replica or the given shard. Queues a repair if it is missing or corrupt.
pub async fn open(hub: &Hub, blob: BlobId, part: Option<usize>) -> io::Result<Reading> {
    let store = hub.store.clone();
    noted(hub, blob, beside(move || store.read_part(blob, part)).await)
}

fn noted(hub: &Hub, blob: BlobId, opened: io::Result<Reading>) -> io::Result<Reading> {
    if opened.as_ref().is_err_and(is_lost) {
        hub.is_damaged(blob);
    }
    opened
}

/// Verifies every byte of the local file, and returns its state and any error message.
pub async fn check(hub: &Hub, blob: BlobId, part: Option<usize>) -> (CopyState, String) {
    let store = hub.store.clone();
    match beside(move || store.verify(blob, part)).await {
        Ok(_) => (CopyState::Whole, String::new()),
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            (CopyState::Missing, "there is no file".into())
        }
        Err(e) if is_lost(&e) => (CopyState::Damaged, e.to_string()),
        Err(e) => (CopyState::Unknown, e.to_string()),
    }
}

/// Streams positions `from..to`. `read` returns the next position and the data.
fn stream<R: Future<Output = io::Result<(u64, Vec<Bytes>)>> + Send>(
    hub: &Arc<Hub>,
    blob: BlobId,
    from: u64,
    to: u64,
    read: impl Fn(u64) -> R + Send + 'static,
) -> Response<Body> {
    let hub = hub.clone();
    let pieces = Pieces::made(None, |sender| async move {
        let mut at = from;
        while at < to {
            match read(at).await {
                Ok((next, pieces)) if next > at => {
                    at = next;
                    for piece in pieces {
                        if sender.send(Ok(piece)).await.is_err() {
                            return;
                        }
                    }
                }
                Ok(_) => return,
                Err(e) => {
                    if is_lost(&e) {
                        hub.is_damaged(blob);
                    }
                    let _ = sender.send(Err(Refused::internal(e.to_string()))).await;
                    return;
                }
            }
        }
    });
    Response::new(Body::stream(pieces))
}

/// Receives, verifies and stores a blob file, rate-limited by `pace` if given.
pub async fn receive(
    hub: &Hub,
    blob: BlobId,
    image: &mut Incoming,
    mut pace: Option<&mut Pace>,
) -> io::Result<u64> {
    let store = hub.store.clone();
    let mut writing = beside(move || store.begin(blob)).await?;
    let mut checker = Checker::new(blob);
    loop {
        let frame = tokio::time::timeout(PIECE_WITHIN, image.frame()).await;
        let Some(frame) = frame.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))? else {
            break;
        };
        let Ok(data) = frame.map_err(io::Error::other)?.into_data() else { continue };
        if let Some(pace) = &mut pace {
            pace.keep(data.len()).await;
        }
        checker.take(&data).map_err(wrong)?;
        writing = writing.write(&[data]).await?;
    }
    let size = checker.finish().map_err(wrong)?;
    beside(move || writing.finish()).await?;
    Ok(size)
}

/// A rate limiter in bytes per second.
pub struct Pace {
    bytes_a_second: u64,
    free_at: tokio::time::Instant,
}

impl Pace {
    pub fn new(bytes_a_second: u64) -> Pace {
        Pace { bytes_a_second, free_at: tokio::time::Instant::now() }
    }

    /// Waits until `bytes` more may be transferred.
    pub async fn keep(&mut self, bytes: usize) {
        tokio::time::sleep_until(self.free_at).await;
        let takes = std::time::Duration::from_secs_f64(bytes as f64 / self.bytes_a_second as f64);
        // Idle time earns no burst credit.
        self.free_at = self.free_at.max(tokio::time::Instant::now()) + takes;
    }
}
