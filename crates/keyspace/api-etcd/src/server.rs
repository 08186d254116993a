//! Routes requests to etcd's RPCs and HTTP pages.

use crate::access::{AuditMethod, CallerContext, run_as_caller};
use crate::fast_path::FastCall;
use crate::grpc::{self, MessageReader, PolledBody, StreamBody};
use crate::handler::EtcdApi;
use crate::metrics::{CallTimer, MeteredBody};
use crate::synod_v1::reject_unchecked_fence;
use crate::watch::stream::WatchStream;
use crate::{error, gateway, pages, services};
use bytes::BytesMut;
use http::{HeaderValue, Response, StatusCode};
use synod_api_proto::etcdserverpb as pb;
use synod_http::{
    Api, Body, Caller, MetricSources, Rejection, Request, ResponseFuture, is_grpc, respond,
};
use synod_kv_services::cells::number_of;
use synod_kv_state::FIRST_CELL;
use synod_kv_twophase::CELL_HEADER;
use tokio::sync::mpsc;
use tonic::service::Routes;
use tonic::{Code, Status};
use tower_service::Service;

/// Requests buffered per watch stream.
const WATCH_REQUEST_BUFFER: usize = 16;
/// Responses buffered per watch stream.
const WATCH_RESPONSE_BUFFER: usize = 64;
/// Maximum size of a keep-alive request.
const MAX_KEEP_ALIVE_BYTES: usize = 1 << 10;
/// Paths of etcd's v2 API. They return 501, because v2 clients treat 404 as a missing key.
const V2_PATHS: [&str; 5] = ["/v2/keys", "/v2/members", "/v2/machines", "/v2/stats", "/v2/auth"];

/// Returns the API for etcd's RPCs, Synod's RPCs and the node's status pages. `sources` adds the
/// metrics of other APIs.
pub fn service(api: EtcdApi, sources: MetricSources) -> impl Api {
    EtcdRouter { routes: services::routes(&api, &api, true), first: api.clone(), api, sources }
}

/// Returns the API for another cell's own ports, once this node is a member of that cell.
pub fn cell_service(first: &EtcdApi, cell: u32) -> Option<impl Api + use<>> {
    let api = first.for_cell(cell).ok()?;
    let routes = services::routes(&api, first, true);
    Some(EtcdRouter { routes, api, first: first.clone(), sources: MetricSources::default() })
}

/// The request router: a cell's handler and its tonic services.
#[derive(Clone)]
pub(crate) struct EtcdRouter {
    pub api: EtcdApi,
    /// Handler of the first cell, which holds the cell map.
    first: EtcdApi,
    pub routes: Routes,
    sources: MetricSources,
}

impl Api for EtcdRouter {
    fn handle(&self, request: Request, caller: Caller) -> ResponseFuture {
        // Box the future so that it is freed when the response starts. A long-lived stream would
        // otherwise retain memory for the largest call.
        let context = CallerContext::new(caller.identity, Some(caller.address.ip()));
        let has_cell_header = request.headers().contains_key(CELL_HEADER);
        if !has_cell_header && let Some(call) = FastCall::from_request(&request) {
            return call.handle(&self.api, context, request);
        }
        let context = context.with_method(AuditMethod::Path(request.uri().path().into()));
        if has_cell_header {
            Box::pin(run_as_caller(context, self.clone().in_named_cell(request)))
        } else {
            Box::pin(run_as_caller(context, self.clone().respond(request)))
        }
    }

    fn reject(&self, request: &Request, reason: &Rejection) -> Response<Body> {
        let is_rpc = is_grpc(request.headers()) || gateway::is_gateway_path(request.uri().path());
        let status = || Status::new(error::grpc_code(reason.0), &*reason.1);
        if is_rpc { error_response(request, &status()) } else { reason.to_response() }
    }
}

/// Formats an error as JSON or gRPC, to match the request.
fn error_response(request: &Request, status: &Status) -> Response<Body> {
    if gateway::is_gateway_path(request.uri().path()) {
        gateway::error_response(status, None)
    } else {
        grpc::error_response(status)
    }
}

impl EtcdRouter {
    /// Handles a request as if it had arrived on the port of the cell named in its header.
    async fn in_named_cell(self, request: Request) -> Response<Body> {
        let name = request.headers().get(CELL_HEADER).map(|name| name.as_bytes());
        let name = String::from_utf8_lossy(name.unwrap_or_default());
        let found = number_of(self.first.keyspace(), &name).map_err(error::to_status);
        let api = found.and_then(|number| match number {
            FIRST_CELL => Ok(self.first.clone()),
            number => self.first.for_cell(number),
        });
        match api {
            Ok(api) => {
                // Reflection is only served without the cell header.
                let routes = services::routes(&api, &self.first, false);
                EtcdRouter { routes, api, ..self }.respond(request).await
            }
            Err(status) => error_response(&request, &status),
        }
    }

    async fn respond(self, request: Request) -> Response<Body> {
        let path = request.uri().path().to_owned();
        if is_grpc(request.headers()) {
            let timer = self.api.call_metrics().start(&path).with_trace(request.headers());
            if grpc::requires_leader(request.headers()) && self.api.lacks_leader_for(&path) {
                timer.finish(Code::Unavailable);
                return grpc::error_response(&error::no_leader());
            }
            let fence = reject_unchecked_fence(request.headers(), &path);
            if let Err(status) = self.check_learner(&path).and(fence) {
                timer.finish(status.code());
                return grpc::error_response(&status);
            }
            return self.handle_grpc(request, &path, timer).await;
        }
        self.handle_http(request, path).await
    }

    /// Handles non-gRPC requests.
    async fn handle_http(mut self, request: Request, path: String) -> Response<Body> {
        if gateway::is_gateway_path(&path) {
            return gateway::handle(&mut self, request).await;
        }
        if V2_PATHS.iter().any(|prefix| path.starts_with(prefix)) {
            let reason = Status::unimplemented("etcd's v2 API is not supported: use v3");
            return gateway::error_response(&reason, Some(StatusCode::NOT_IMPLEMENTED));
        }
        let page = self.api.serve_page(&request, &self.sources).await;
        let (code, kind, text) = page.unwrap_or_else(|| pages::not_found(&path));
        respond(code, kind, text)
    }

    /// Rejects calls on a learner, except serializable reads and calls about the member itself.
    pub fn check_learner(&self, path: &str) -> Result<(), Status> {
        let learner_calls =
            ["Maintenance/Status", "Maintenance/Snapshot", "KV/Range", "KV/RangeStream"];
        let allowed = match path.strip_prefix("/etcdserverpb.") {
            Some(call) => learner_calls.contains(&call),
            None => path.starts_with("/grpc."),
        };
        match self.api.reject_on_learner() {
            Err(_) if allowed => Ok(()),
            // etcd's status code has another meaning in Synod's API: on a lock release, it means
            // that the lock was lost.
            Err(rejection) if path.starts_with("/synod.") => {
                Err(Status::unavailable(rejection.message()))
            }
            done => done,
        }
    }

    async fn handle_grpc(
        mut self,
        request: Request,
        path: &str,
        timer: CallTimer,
    ) -> Response<Body> {
        if path == "/etcdserverpb.Watch/Watch" && grpc::is_uncompressed(&request) {
            let body = MeteredBody::new(self.watch(request).into_body(), timer);
            return grpc_response(Body::stream(body.until_drained(path, self.api.connections())));
        }
        if path == "/synod.v1.Session/KeepAlive" && grpc::is_uncompressed(&request) {
            let reader = MessageReader::new(request.into_body(), MAX_KEEP_ALIVE_BYTES);
            let responses = self.api.clone().keep_alive_stream(reader);
            let body = MeteredBody::new(PolledBody::new(responses), timer);
            return grpc_response(Body::stream(body.until_drained(path, self.api.connections())));
        }
        let response = match self.routes.call(request).await {
            Ok(response) => response,
            Err(never) => match never {},
        };
        // A status in the headers means a trailers-only response.
        if let Some(status) = Status::from_header_map(response.headers()) {
            timer.finish(status.code());
            return response.map(Body::stream);
        }
        let connections = self.api.connections();
        response.map(|b| Body::stream(MeteredBody::new(b, timer).until_drained(path, connections)))
    }

    fn watch(&self, request: Request) -> Response<StreamBody> {
        let max_bytes = self.api.message_bytes_max();
        let requires_leader = grpc::requires_leader(request.headers());
        let (tx, rx) = mpsc::channel(WATCH_REQUEST_BUFFER);
        let mut reader = MessageReader::new(request.into_body(), max_bytes);
        let (out, responses) = mpsc::channel(WATCH_RESPONSE_BUFFER);
        let errors = out.clone();
        crate::access::spawn(async move {
            loop {
                match reader.next::<pb::WatchRequest>().await {
                    Ok(Some(message)) => {
                        if tx.send(message).await.is_err() {
                            return;
                        }
                    }
                    Ok(None) => return,
                    Err(status) => {
                        let _ = errors.send(Err(status)).await;
                        return;
                    }
                }
            }
        });
        crate::access::spawn(WatchStream::new(self.api.clone(), requires_leader, out).run(rx));
        grpc::streaming_response(responses)
    }

    /// Starts a watch stream from the JSON gateway's complete list of requests. It runs until the
    /// client disconnects.
    pub fn watch_messages(
        &self,
        frames: BytesMut,
        requires_leader: bool,
    ) -> Result<Response<StreamBody>, Status> {
        let requests = grpc::split_messages::<pb::WatchRequest>(frames)?;
        let (tx, rx) = mpsc::channel(requests.len().max(1));
        for request in requests {
            // Cannot fail: the channel is sized for all requests.
            let _ = tx.try_send(request);
        }
        let (out, responses) = mpsc::channel(WATCH_RESPONSE_BUFFER);
        let sender = out.clone();
        crate::access::spawn(async move {
            sender.closed().await;
            drop(tx);
        });
        crate::access::spawn(WatchStream::new(self.api.clone(), requires_leader, out).run(rx));
        Ok(grpc::streaming_response(responses))
    }
}

fn grpc_response(body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    response.headers_mut().insert("content-type", HeaderValue::from_static("application/grpc"));
    response
}
