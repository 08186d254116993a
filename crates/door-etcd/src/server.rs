//! Routes requests to etcd's RPCs and HTTP pages.

use crate::access::{Asker, Method, asked_by};
use crate::coord::check_fence;
use crate::etcd::Etcd;
use crate::grpc::{self, AnswersBody, MessageReader, StreamBody};
use crate::hot::Hot;
use crate::metrics::{Counted, Started};
use crate::watch::stream::WatchStream;
use crate::{error, gateway, pages, services};
use bytes::BytesMut;
use http::{HeaderValue, Response, StatusCode};
use synod_etcd_proto::etcdserverpb as pb;
use synod_http::{Answer, Api, Body, Caller, Refusal, Request, Sources, is_grpc, respond};
use synod_mvcc::FIRST_CELL;
use synod_services::cells::number_of;
use synod_txn::CELL_HEADER;
use tokio::sync::mpsc;
use tonic::service::Routes;
use tonic::{Code, Status};
use tower_service::Service;

/// Requests buffered per watch stream.
const WATCH_REQUESTS: usize = 16;
/// Responses buffered per watch stream.
const WATCH_ANSWERS: usize = 64;
/// Maximum size of a keep-alive request.
const RENEWAL_BYTES: usize = 1 << 10;
/// etcd's v2 API, whose clients take 404 for a key that does not exist.
const V2_PATHS: [&str; 5] = ["/v2/keys", "/v2/members", "/v2/machines", "/v2/stats", "/v2/auth"];

/// Returns the API for etcd's RPCs, Synod's RPCs and the node's status pages. `sources` adds the
/// metrics of other APIs.
pub fn api(door: Etcd, sources: Sources) -> impl Api {
    Site { routes: services::routes(&door, &door, true), first: door.clone(), door, sources }
}

/// Returns the API for another cell's own ports, once this node is a member of that cell.
pub fn api_of_cell(first: &Etcd, cell: u32) -> Option<impl Api + use<>> {
    let door = first.of_cell(cell).ok()?;
    let routes = services::routes(&door, first, true);
    Some(Site { routes, door, first: first.clone(), sources: Sources::default() })
}

/// The request router: a cell's handler and its tonic services.
#[derive(Clone)]
pub(crate) struct Site {
    pub door: Etcd,
    /// Handler of the first cell, which holds the cell map.
    first: Etcd,
    pub routes: Routes,
    sources: Sources,
}

impl Api for Site {
    fn answer(&self, request: Request, caller: Caller) -> Answer {
        // Box the future so that it is freed when the response starts. A long-lived stream would
        // otherwise retain memory for the largest call.
        let asker = Asker::new(caller.who, Some(caller.address.ip()));
        let names_cell = request.headers().contains_key(CELL_HEADER);
        if !names_cell && let Some(call) = Hot::of(&request) {
            return call.answer(&self.door, asker, request);
        }
        let asker = asker.calling(Method::Path(request.uri().path().into()));
        match names_cell {
            true => Box::pin(asked_by(asker, self.clone().in_named_cell(request))),
            false => Box::pin(asked_by(asker, self.clone().respond(request))),
        }
    }

    fn refuse(&self, request: &Request, why: &Refusal) -> Response<Body> {
        let is_mine = is_grpc(request.headers()) || gateway::is_mine(request.uri().path());
        let status = || Status::new(error::code(why.0), &*why.1);
        if is_mine { refused(request, &status()) } else { why.page() }
    }
}

/// Formats an error as JSON or gRPC, to match the request.
fn refused(request: &Request, status: &Status) -> Response<Body> {
    match gateway::is_mine(request.uri().path()) {
        true => gateway::failure(status, None),
        false => grpc::refused(status),
    }
}

impl Site {
    /// Handles a request as if it had arrived on the port of the cell named in its header.
    async fn in_named_cell(self, request: Request) -> Response<Body> {
        let name = request.headers().get(CELL_HEADER).map(|name| name.as_bytes());
        let name = String::from_utf8_lossy(name.unwrap_or_default());
        let found = number_of(self.first.keyspace(), &name).map_err(error::of);
        let door = found.and_then(|number| match number {
            FIRST_CELL => Ok(self.first.clone()),
            number => self.first.of_cell(number),
        });
        match door {
            Ok(door) => {
                // Reflection is only served without the cell header.
                let routes = services::routes(&door, &self.first, false);
                Site { routes, door, ..self }.respond(request).await
            }
            Err(status) => refused(&request, &status),
        }
    }

    async fn respond(self, request: Request) -> Response<Body> {
        let path = request.uri().path().to_owned();
        if is_grpc(request.headers()) {
            let started = self.door.call_metrics().start(&path).traced(request.headers());
            if grpc::wants_leader(request.headers()) && self.door.lacks_leader_for(&path) {
                started.handled(Code::Unavailable);
                return grpc::refused(&error::no_leader());
            }
            let fence = check_fence(request.headers(), &path);
            if let Err(status) = self.check_learner(&path).and(fence) {
                started.handled(status.code());
                return grpc::refused(&status);
            }
            return self.call(request, &path, started).await;
        }
        self.answer_http(request, path).await
    }

    /// Handles non-gRPC requests.
    async fn answer_http(mut self, request: Request, path: String) -> Response<Body> {
        if gateway::is_mine(&path) {
            return gateway::answer(&mut self, request).await;
        }
        if V2_PATHS.iter().any(|prefix| path.starts_with(prefix)) {
            let why = Status::unimplemented("etcd's v2 API is not built: use v3");
            return gateway::failure(&why, Some(StatusCode::NOT_IMPLEMENTED));
        }
        let page = self.door.page(&request, &self.sources).await;
        let (code, kind, text) = page.unwrap_or_else(|| pages::not_found(&path));
        respond(code, kind, text)
    }

    /// Rejects calls on a learner, except serializable reads and calls about the member itself.
    pub fn check_learner(&self, path: &str) -> Result<(), Status> {
        let own = ["Maintenance/Status", "Maintenance/Snapshot", "KV/Range", "KV/RangeStream"];
        let answers = match path.strip_prefix("/etcdserverpb.") {
            Some(call) => own.contains(&call),
            None => path.starts_with("/grpc."),
        };
        match self.door.refuse_on_learner() {
            Err(_) if answers => Ok(()),
            // etcd's code means something else in Synod's API: on a lock release, that the lock was
            // lost.
            Err(refused) if path.starts_with("/synod.") => {
                Err(Status::unavailable(refused.message()))
            }
            done => done,
        }
    }

    async fn call(mut self, request: Request, path: &str, started: Started) -> Response<Body> {
        if path == "/etcdserverpb.Watch/Watch" && grpc::is_plain(&request) {
            let body = Counted::new(self.watch(request).into_body(), started);
            return grpc_response(Body::stream(body.until_left(path, self.door.connections())));
        }
        if path == "/synod.v1.Session/KeepAlive" && grpc::is_plain(&request) {
            let reader = MessageReader::new(request.into_body(), RENEWAL_BYTES);
            let answers = self.door.clone().keep_alive_stream(reader);
            let body = Counted::new(AnswersBody::new(answers), started);
            return grpc_response(Body::stream(body.until_left(path, self.door.connections())));
        }
        let response = match self.routes.call(request).await {
            Ok(response) => response,
            Err(never) => match never {},
        };
        // A status in the headers means a trailers-only response.
        if let Some(status) = Status::from_header_map(response.headers()) {
            started.handled(status.code());
            return response.map(Body::stream);
        }
        let connections = self.door.connections();
        response.map(|b| Body::stream(Counted::new(b, started).until_left(path, connections)))
    }

    fn watch(&self, request: Request) -> Response<StreamBody> {
        let most = self.door.message_bytes_max();
        let wants_leader = grpc::wants_leader(request.headers());
        let (tx, rx) = mpsc::channel(WATCH_REQUESTS);
        let mut reader = MessageReader::new(request.into_body(), most);
        let (out, answers) = mpsc::channel(WATCH_ANSWERS);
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
        crate::access::spawn(WatchStream::new(self.door.clone(), wants_leader, out).run(rx));
        grpc::streaming(answers)
    }

    /// Starts a watch stream from the JSON gateway's complete list of requests. It runs until the
    /// client disconnects.
    pub fn watch_messages(
        &self,
        frames: BytesMut,
        wants_leader: bool,
    ) -> Result<Response<StreamBody>, Status> {
        let requests = grpc::split_messages::<pb::WatchRequest>(frames)?;
        let (tx, rx) = mpsc::channel(requests.len().max(1));
        for request in requests {
            // Cannot fail: the channel is sized for all requests.
            let _ = tx.try_send(request);
        }
        let (out, answers) = mpsc::channel(WATCH_ANSWERS);
        let gone = out.clone();
        crate::access::spawn(async move {
            gone.closed().await;
            drop(tx);
        });
        crate::access::spawn(WatchStream::new(self.door.clone(), wants_leader, out).run(rx));
        Ok(grpc::streaming(answers))
    }
}

fn grpc_response(body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    response.headers_mut().insert("content-type", HeaderValue::from_static("application/grpc"));
    response
}
