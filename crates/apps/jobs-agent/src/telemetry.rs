//! Passes the logs, traces and metrics that a container sends on to a node.
//!
//! **Invariant**: the node learns whose they are from this agent alone. Of a request, only its path,
//! its body and the headers that describe the body are passed on, and only to paths under
//! [`CONTAINER_PREFIX`]. A node accepts a further protocol by serving its path there.

use crate::container::{bundle_dir, run_name};
use crate::task_runner::AgentContext;
use bytes::Bytes;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use hyper::server::conn::{http1, http2};
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use std::convert::Infallible;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use synod_client::Client;
use synod_events::Labels;
use synod_jobs::Job;
use tokio::io::AsyncReadExt;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Precedes the path of a container's request at a node. The query has the container's labels.
pub const CONTAINER_PREFIX: &str = "/synod/event/container";

/// Limits of one container: its open connections, the requests in memory, and their size.
const CONNECTIONS_MAX: usize = 256;
const REQUESTS_MAX: usize = 4;
const STREAMS_MAX: u32 = 16;
const REQUEST_BYTES_MAX: usize = 8 << 20;
const RESPONSE_BYTES_MAX: usize = 64 << 10;
/// The time for the container to send a body, and for each node to answer.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
const NODE_TIMEOUT: Duration = Duration::from_secs(8);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

const BODY_HEADERS: [&str; 3] = ["content-type", "content-encoding", "grpc-encoding"];
/// Says how a gRPC call ended. The node's response is HTTP/1, whose client gets no trailers.
const GRPC_HEADERS: [&str; 2] = ["grpc-status", "grpc-message"];

type Body = BoxBody<Bytes, Infallible>;

struct Forwarder {
    client: Client,
    job_labels: Labels,
    run_dir: PathBuf,
    node: String,
    requests: Semaphore,
    /// The number of nodes to skip, because they have failed.
    skipped: AtomicUsize,
}

/// Starts listening, and returns the task that serves a run's container.
pub(crate) fn serve(
    shared: &AgentContext,
    job: &Job,
    run_dir: &Path,
) -> io::Result<impl Future<Output = ()> + use<>> {
    let listener = synod_jobs_containers::listen_for_telemetry(&bundle_dir(run_dir))?;

    let forwarder = Arc::new(Forwarder {
        client: shared.client.clone(),
        job_labels: synod_jobs_output::job_labels(&job.name, job.application_name()),
        run_dir: run_dir.to_owned(),
        node: shared.settings.name.clone(),
        requests: Semaphore::new(REQUESTS_MAX),
        skipped: AtomicUsize::new(0),
    });
    Ok(forwarder.accept(listener))
}

impl Forwarder {
    /// Returns the labels as a query. They are recorded only after the listener has started.
    fn query(&self) -> io::Result<String> {
        let run = run_name(&self.run_dir);
        let mut labels = synod_jobs_output::read_labels(&self.run_dir, &run, &self.node)?;
        labels.extend(self.job_labels.clone());
        Ok(form_urlencoded::Serializer::new(String::new()).extend_pairs(labels).finish())
    }

    async fn accept(self: Arc<Self>, listener: UnixListener) {
        let mut connections = JoinSet::new();
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            };

            while connections.try_join_next().is_some() {}
            if connections.len() < CONNECTIONS_MAX {
                connections.spawn(synod_task::boxed(self.clone().serve_connection(stream)));
            }
        }
    }

    async fn serve_connection(self: Arc<Self>, mut stream: UnixStream) {
        let Ok(version) = stream.read_u8().await else { return };

        let service = hyper::service::service_fn(move |request| {
            let forwarder = self.clone();
            synod_task::boxed(async move { Ok::<_, Infallible>(forwarder.answer(request).await) })
        });

        let stream = TokioIo::new(stream);
        let _ = match version {
            0 => http1::Builder::new().serve_connection(stream, service).await,
            _ => {
                let mut builder = http2::Builder::new(TokioExecutor::new());
                builder.max_concurrent_streams(STREAMS_MAX).serve_connection(stream, service).await
            }
        };
    }

    async fn answer(&self, request: Request<Incoming>) -> Response<Body> {
        let (head, body) = request.into_parts();

        // Vector asks this before it pushes.
        let path = head.uri.path();
        if head.method == Method::GET && path == "/ready" {
            return Response::new(Full::from("ready\n").boxed());
        }

        let is_plain =
            path.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/.".contains(&byte));
        if head.method != Method::POST || !path.starts_with('/') || !is_plain || path.contains("..")
        {
            return refusal(StatusCode::NOT_FOUND, "this address takes only exports, by POST");
        }

        let _permit = self.requests.acquire().await;
        let body =
            match timeout(BODY_TIMEOUT, Limited::new(body, REQUEST_BYTES_MAX).collect()).await {
                Ok(Ok(body)) => body.to_bytes(),
                Ok(Err(_)) => {
                    let reason =
                        format!("the body is incomplete, or exceeds {REQUEST_BYTES_MAX} bytes");
                    return refusal(StatusCode::PAYLOAD_TOO_LARGE, &reason);
                }
                Err(_) => {
                    return refusal(StatusCode::REQUEST_TIMEOUT, "the body did not arrive in time");
                }
            };

        let path = match self.query() {
            Ok(query) => format!("{CONTAINER_PREFIX}{path}?{query}"),
            Err(error) => return refusal(StatusCode::SERVICE_UNAVAILABLE, &error.to_string()),
        };
        match self.forward(&path, &head.headers, body).await {
            Ok(response) => relayed(response),
            Err(reason) => refusal(StatusCode::SERVICE_UNAVAILABLE, &reason),
        }
    }

    /// Returns the response of the first node that is available.
    async fn forward(
        &self,
        path: &str,
        headers: &HeaderMap,
        body: Bytes,
    ) -> Result<Response<Bytes>, String> {
        let (access, urls) = self.client.http_endpoints();
        let skipped = self.skipped.load(Relaxed);

        let mut failure = "this machine knows no node".to_owned();
        for turn in (skipped..skipped + urls.len()).map(|turn| turn % urls.len()) {
            let mut request = access
                .request(Method::POST, &urls[turn], path)
                .header("content-length", body.len());
            for (name, value) in
                BODY_HEADERS.iter().filter_map(|name| Some((*name, headers.get(*name)?)))
            {
                request = request.header(name, value);
            }

            let exchange =
                access.exchange(&urls[turn], request.body(body.clone()), RESPONSE_BYTES_MAX);
            failure = match timeout(NODE_TIMEOUT, exchange).await {
                Ok(Ok(response)) if response.status() != StatusCode::SERVICE_UNAVAILABLE => {
                    return Ok(response);
                }
                Ok(Ok(response)) => synod_client::http::text_of(&response),
                Ok(Err(error)) => error.to_string(),
                Err(_) => "the node did not answer in time".to_owned(),
            };

            // The container may give up before the next node has answered.
            self.skipped.store(turn + 1, Relaxed);
        }
        Err(failure)
    }
}

fn refusal(status: StatusCode, reason: &str) -> Response<Body> {
    let mut response = Response::new(Full::from(format!("{reason}\n")).boxed());
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    response
}

fn relayed(from_node: Response<Bytes>) -> Response<Body> {
    let (mut head, body) = from_node.into_parts();

    let mut trailers = HeaderMap::new();
    for name in GRPC_HEADERS {
        if let Some(value) = head.headers.remove(name) {
            trailers.insert(name, value);
        }
    }
    let trailers = (!trailers.is_empty()).then_some(Ok(trailers));

    // `map_frame` hides the body's length, so that gRPC's response has no `content-length`.
    let body = match trailers {
        Some(_) => Full::new(body)
            .with_trailers(std::future::ready(trailers))
            .map_frame(|frame| frame)
            .boxed(),
        None => Full::new(body).boxed(),
    };

    let mut response = Response::new(body);
    *response.status_mut() = head.status;
    if let Some(kind) = head.headers.remove(CONTENT_TYPE) {
        response.headers_mut().insert(CONTENT_TYPE, kind);
    }
    response
}
