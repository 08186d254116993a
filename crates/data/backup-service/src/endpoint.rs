//! The endpoint `/synod/backup`, which streams a point-in-time snapshot of all cells. The stream's
//! format is in [`synod_backup::stream`].

use crate::identity;
use bytes::Bytes;
use http::{Method, Response, StatusCode};
use http_body::Frame;
use std::io;
use synod_backup::stream::{STATE_PATH, StateWriter};
use synod_http::{Body, Caller, Request, Router, respond};
use synod_kv_coordination::RequiredAccess;
use synod_kv_services::Keyspace;
use synod_kv_services::access::{CallerContext, run_as_caller};
use synod_kv_services::cut::{CellStates, pin_all_cells};
use tokio::sync::{Semaphore, SemaphorePermit};

/// The maximum number of streams per node. Each stream pins old state tables on disk.
const STREAMS_MAX: usize = 4;
static STREAM_PERMITS: Semaphore = Semaphore::const_new(STREAMS_MAX);

/// Registers the endpoint.
pub fn route(router: &mut Router, keyspace: &Keyspace) {
    let keyspace = keyspace.clone();
    let permission = |_: &Request| RequiredAccess::Root;
    router.route(STATE_PATH, permission, move |request: Request, caller: Caller| {
        let is_get = request.method() == Method::GET;
        let context = CallerContext::new(caller.identity, Some(caller.address.ip()));
        run_as_caller(context, handle(keyspace.clone(), is_get))
    });
}

async fn handle(keyspace: Keyspace, is_get: bool) -> Response<Body> {
    let refuse =
        |status, reason: &str| respond(status, "text/plain; charset=utf-8", format!("{reason}\n"));
    if !is_get {
        return refuse(StatusCode::METHOD_NOT_ALLOWED, "send a GET");
    }
    let Ok(permit) = STREAM_PERMITS.try_acquire() else {
        let reason = format!("{STREAMS_MAX} backups are reading from this node: try again later");
        return refuse(StatusCode::TOO_MANY_REQUESTS, &reason);
    };
    let opened = async {
        let cluster = identity::cluster_id(&keyspace).await?;
        let states = pin_all_cells(&keyspace).await.map_err(|e| e.to_string())?;
        Ok(stream(cluster, states, permit))
    };
    opened.await.unwrap_or_else(|reason: String| refuse(StatusCode::SERVICE_UNAVAILABLE, &reason))
}

fn stream(cluster: String, states: CellStates, permit: SemaphorePermit<'static>) -> Response<Body> {
    let export = Export { writer: StateWriter::new(cluster, states), _permit: permit };
    let frames = futures_util::stream::try_unfold(export, next_frame);
    let body = Body::stream(http_body_util::StreamBody::new(frames));
    respond(StatusCode::OK, "application/octet-stream", body)
}

/// A stream that is being sent.
struct Export {
    writer: StateWriter<synod_kv_runtime::HostView>,
    _permit: SemaphorePermit<'static>,
}

async fn next_frame(mut export: Export) -> io::Result<Option<(Frame<Bytes>, Export)>> {
    let read = synod_task::spawn_blocking(move || (export.writer.next_frame(), export));
    let (data, export) = read.await.map_err(io::Error::other)?;
    Ok(data?.map(|data| (Frame::data(data), export)))
}
