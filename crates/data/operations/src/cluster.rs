//! Blocking access to the cluster that is backed up: the stream of its cells, and its objects.

use crate::objects::call_node;
use crate::{Context, OpResult};
use bytes::{Buf, Bytes};
use http_body_util::{BodyExt, Empty};
use hyper::Method;
use hyper::body::Incoming;
use std::io::{self, Read};
use std::time::{Duration, Instant};
use synod_backup::stream::STATE_PATH;
use synod_backup::{ObjectSource, ReadError};
use synod_client::address_of;
use synod_client::http::{read_body, text_of};
use synod_jobs_client::JobClient;
use synod_jobs_records::JobSnapshot;
use synod_s3_records::backup::{BACKUP_PARAM, BackupRequest, BlobRange, HOLD_TTL_MS};
use synod_s3_records::cluster::{NODES, NodeRecord};
use synod_s3_records::{BlobId, KeyPair};
use tokio::runtime::Runtime;

/// How long a node may take for a piece of the stream, or for a chunk of objects.
pub(super) const TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);
/// Backoff delays in ms between attempts on all nodes. Their sum outlasts a leader election.
const RETRY_DELAYS_MS: [u64; 4] = [250, 1_000, 2_000, 4_000];
const HOLD_RENEWAL_INTERVAL: Duration = Duration::from_millis(HOLD_TTL_MS / 6);
const ERROR_BYTES_MAX: usize = 4 << 10;

/// Runs `work` to completion, or until the timeout.
pub fn block_on<T>(
    runtime: &Runtime,
    timeout: Duration,
    work: impl Future<Output = OpResult<T>>,
) -> OpResult<T> {
    let done = runtime.block_on(async { tokio::time::timeout(timeout, work).await });
    done.map_err(|_| format!("no answer within {} s", timeout.as_secs()))?
}

/// Runs one request to the cluster.
pub(super) fn call<T, E: ToString>(
    runtime: &Runtime,
    context: &Context,
    request: impl Future<Output = Result<T, E>>,
) -> OpResult<T> {
    let request = async { request.await.map_err(|e| e.to_string()) };
    block_on(runtime, Duration::from_secs(context.timeout), request)
}

/// Retries `work` with backoff for as long as a leader election may take.
pub(super) fn with_retries<T, E>(mut work: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    for delay in RETRY_DELAYS_MS {
        if let Ok(done) = work() {
            return Ok(done);
        }
        std::thread::sleep(Duration::from_millis(delay));
    }
    work()
}

/// Fails if the cluster is a rehearsal, whose backup the next restore would take for the original's successor.
pub(super) fn refuse_rehearsal(runtime: &Runtime, context: &Context) -> OpResult {
    let read = || {
        let client = call(runtime, context, context.client())?;
        call(runtime, context, client.get(synod_backup::status::REHEARSAL_KEY))
    };
    match with_retries(read)? {
        Some(_) => Err("this cluster is a rehearsal, and makes no backups".into()),
        None => Ok(()),
    }
}

/// A blocking connection to the cluster's jobs.
pub struct Jobs<'a> {
    pub client: JobClient,
    pub runtime: Runtime,
    pub context: &'a Context,
}

impl<'a> Jobs<'a> {
    pub fn connect(context: &'a Context) -> OpResult<Jobs<'a>> {
        let runtime = super::new_runtime()?;
        let client =
            JobClient::new(retry_read(context, || call(&runtime, context, context.client()))?);
        Ok(Jobs { client, runtime, context })
    }

    /// Connects with a runtime whose own thread renews sessions while the caller moves data.
    pub(crate) fn connect_with_thread(context: &'a Context) -> OpResult<Jobs<'a>> {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.map_err(|e| e.to_string())?;
        let client = JobClient::new(with_retries(|| call(&runtime, context, context.client()))?);
        Ok(Jobs { client, runtime, context })
    }

    pub fn call<T, E: ToString>(&self, request: impl Future<Output = Result<T, E>>) -> OpResult<T> {
        call(&self.runtime, self.context, request)
    }

    pub fn view(&self) -> OpResult<JobSnapshot> {
        retry_read(self.context, || self.call(self.client.view()))
    }

    /// Reads the volumes that the user may see, and their jobs.
    pub fn volumes(&self) -> OpResult<JobSnapshot> {
        self.call(self.client.scoped(synod_jobs_records::Scope::Volumes).view())
    }
}

/// Retries a read of a stored operation, which often resumes just after a member has failed. A command that
/// runs on the user's computer reports the failure at once.
fn retry_read<T>(context: &Context, read: impl Fn() -> OpResult<T>) -> OpResult<T> {
    const OUTAGE_MAX: Duration = Duration::from_secs(30);

    retry_within(if context.journal.is_durable() { OUTAGE_MAX } else { Duration::ZERO }, read)
}

fn retry_within<T>(patience: Duration, read: impl Fn() -> OpResult<T>) -> OpResult<T> {
    const RETRY_DELAY: Duration = Duration::from_millis(500);

    let started = Instant::now();
    loop {
        match read() {
            Err(_) if started.elapsed() < patience => {
                std::thread::sleep(RETRY_DELAY);
            }
            result => return result,
        }
    }
}

/// Returns the text of the first XML element of this name.
pub(super) fn xml_text(xml: &[u8], name: &str) -> Option<String> {
    let xml = String::from_utf8_lossy(xml);
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    rest.split("</").next().map(str::to_owned)
}

/// Returns the message of an S3 error response.
pub(super) fn s3_error(status: u16, body: &[u8]) -> String {
    xml_text(body, "Message").unwrap_or_else(|| format!("status {status}"))
}

/// Requests the stream from one node. The inner error is a refusal: a status and its text.
async fn request_state(
    context: &Context,
    endpoint: &str,
    method: Method,
) -> OpResult<Result<Incoming, (u16, String)>> {
    let request = context.access.request(method, endpoint, STATE_PATH).body(Empty::<Bytes>::new());
    let response = context.access.send(endpoint, request.map_err(|e| e.to_string())?).await;
    let response = response.map_err(|e| e.to_string())?;
    let status = response.status().as_u16();
    if status == 200 || status == 405 {
        return Ok(Ok(response.into_body()));
    }
    let text = read_body(response, ERROR_BYTES_MAX).await.map(|response| text_of(&response));
    Ok(Err((status, text.unwrap_or_default())))
}

/// The stream of all cells, from one node.
pub(super) struct StateStream<'a> {
    runtime: &'a Runtime,
    body: Incoming,
    unread: Bytes,
}

/// Sends the request to the first endpoint that accepts it.
fn request_any(runtime: &Runtime, context: &Context, method: &Method) -> OpResult<Incoming> {
    let timeout = Duration::from_secs(context.timeout);
    let mut failures = Vec::new();
    for endpoint in &context.endpoints {
        let reason =
            match block_on(runtime, timeout, request_state(context, endpoint, method.clone())) {
                Ok(Ok(body)) => return Ok(body),
                Ok(Err((401 | 403, text))) => {
                    return Err(format!(
                        "{text}: a backup contains all data, so it requires the root role"
                    ));
                }
                Ok(Err((_, reason))) | Err(reason) => reason,
            };
        failures.push(format!("{}: {reason}", address_of(endpoint)));
    }
    Err(context.host.explain_unreachable(&failures))
}

/// Checks that a node would send the stream to this user. A node checks the user before the method,
/// so a POST gets the status 405 and costs nothing.
pub(super) fn check_access(runtime: &Runtime, context: &Context) -> OpResult {
    request_any(runtime, context, &Method::POST).map(drop)
}

impl<'a> StateStream<'a> {
    /// Opens the stream at the first endpoint that serves it.
    pub(super) fn open(runtime: &'a Runtime, context: &Context) -> OpResult<StateStream<'a>> {
        let body = with_retries(|| request_any(runtime, context, &Method::GET))?;
        Ok(StateStream { runtime, body, unread: Bytes::new() })
    }
}

impl Read for StateStream<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.unread.is_empty() {
            let body = &mut self.body;
            let next = async { body.frame().await.transpose().map_err(|e| e.to_string()) };
            match block_on(self.runtime, TRANSFER_TIMEOUT, next).map_err(io::Error::other)? {
                Some(frame) => self.unread = frame.into_data().unwrap_or_default(),
                None => return Ok(0),
            }
        }
        let length = buffer.len().min(self.unread.len());
        self.unread.copy_to_slice(&mut buffer[..length]);
        Ok(length)
    }
}

/// The cluster's key pair, and the addresses of its storage nodes. The first is used until it fails.
pub(super) struct StorageNodes {
    pub key_pair: KeyPair,
    pub urls: Vec<String>,
}

pub(super) async fn find_storage_nodes(context: &Context) -> OpResult<StorageNodes> {
    let client = context.client().await?;
    let key_pair = crate::objects::cluster_key_pair(&client).await?;
    let records = client.list(NODES).await.map_err(|e| e.to_string())?;
    let nodes = records.iter().filter_map(|(_, json)| synod_facts::if_readable::<NodeRecord>(json));
    let urls = nodes.filter(|node| !node.lost && !node.url.is_empty()).map(|node| node.url);
    Ok(StorageNodes { key_pair, urls: urls.collect() })
}

/// The cluster's object store. It connects on first use, so a cluster without objects gets no
/// object requests.
pub(super) struct ClusterObjects<'a> {
    runtime: &'a Runtime,
    context: &'a Context,
    nodes: Option<StorageNodes>,
    started_at: Instant,
    hold: BlobId,
    /// When the hold was last requested.
    hold_renewed_at: Option<Instant>,
    /// Whether a blob has stayed unreadable through all retries.
    has_lost_blob: bool,
}

impl<'a> ClusterObjects<'a> {
    /// Call this before requesting the cells: the garbage collection hold covers data from this
    /// moment on.
    pub(super) fn new(runtime: &'a Runtime, context: &'a Context) -> ClusterObjects<'a> {
        let started_at = Instant::now();
        let hold = BlobId::new(synod_clock::now_ms());
        ClusterObjects {
            runtime,
            context,
            nodes: None,
            started_at,
            hold,
            hold_renewed_at: None,
            has_lost_blob: false,
        }
    }

    /// Tries each node once. After a failure, the next call looks up the nodes and the key pair
    /// again, because both may have changed.
    fn send(&mut self, request: &BackupRequest) -> Result<Vec<u8>, ReadError> {
        let body =
            serde_json::to_vec(request).map_err(|e| ReadError::Unavailable(e.to_string()))?;
        let mut nodes = match self.nodes.take() {
            Some(nodes) => nodes,
            None => call(self.runtime, self.context, find_storage_nodes(self.context))
                .map_err(ReadError::Unavailable)?,
        };
        let method = Method::POST;
        let mut reasons = Vec::new();
        let mut is_lost = false;
        for _ in 0..nodes.urls.len() {
            let url = nodes.urls[0].clone();
            let call = call_node(
                &self.context.access,
                &nodes.key_pair,
                &url,
                &method,
                "/",
                (BACKUP_PARAM, ""),
                &body,
            );
            let response = block_on(self.runtime, TRANSFER_TIMEOUT, call);
            is_lost |= matches!(response, Ok((500, _)));
            let reason = match response {
                Ok((200, data)) => {
                    self.nodes = Some(nodes);
                    return Ok(data);
                }
                Ok((status, body)) => s3_error(status, &body),
                Err(reason) => reason,
            };
            reasons.push(format!("{url}: {reason}"));
            nodes.urls.rotate_left(1);
        }
        let reason = if reasons.is_empty() {
            "no node runs the object store".into()
        } else {
            reasons.join("; ")
        };
        Err(if is_lost { ReadError::Lost(reason) } else { ReadError::Unavailable(reason) })
    }

    /// Releases the garbage collection hold. If that fails, the hold expires.
    pub(super) fn release(mut self) {
        if self.hold_renewed_at.is_some() {
            let _ = self.send(&BackupRequest::Release { id: self.hold });
        }
    }
}

impl ObjectSource for ClusterObjects<'_> {
    fn read(&mut self, ranges: &[BlobRange]) -> Result<Vec<u8>, ReadError> {
        let request = BackupRequest::Read { ranges: ranges.to_vec() };
        // Retrying each of many lost blobs would take hours.
        let read = with_retries(|| match self.send(&request) {
            Err(lost @ ReadError::Lost(_)) if self.has_lost_blob => Ok(Err(lost)),
            sent => sent.map(Ok),
        });
        self.has_lost_blob |= matches!(read, Err(ReadError::Lost(_)));
        read?
    }

    fn keep_alive(&mut self) {
        if self.hold_renewed_at.is_some_and(|time| time.elapsed() < HOLD_RENEWAL_INTERVAL) {
            return;
        }
        self.hold_renewed_at = Some(Instant::now());
        let age_ms = self.started_at.elapsed().as_millis() as u64;
        // A cluster that is over its quota rejects the write, and must still be backed up.
        let held = self.send(&BackupRequest::Hold { id: self.hold, age_ms });
        if let Err(ReadError::Lost(reason) | ReadError::Unavailable(reason)) = held {
            self.context.note(&format!(
                "cannot pause garbage collection, so objects deleted during the backup are \
                 readable for only an hour: {reason}"
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[test]
    fn failed_read_is_repeated_only_while_there_is_time() {
        for (patience_s, expected) in [(0, None), (30, Some(7))] {
            let is_down = Cell::new(true);
            let read = || if is_down.replace(false) { Err("down".to_owned()) } else { Ok(7) };

            assert_eq!(retry_within(Duration::from_secs(patience_s), read).ok(), expected);
        }
    }
}
