//! The endpoint `/synod/backup`, which streams all cells as of one moment. The stream's format is
//! in [`synod_backup::stream`]. The submodules run scheduled backups and report on them.

pub(crate) mod schedule;
pub(crate) mod status;

use bytes::Bytes;
use http::{Method, Response, StatusCode};
use http_body::Frame;
use std::collections::VecDeque;
use std::io;
use synod_backup::stream::{CellHeader, STATE_PATH, StateHeader, frame};
use synod_http::{Body, Caller, Request, Router, respond};
use synod_kv_coordination::RequiredAccess;
use synod_kv_runtime::HostView;
use synod_kv_services::Keyspace;
use synod_kv_services::access::{CallerContext, run_as_caller};
use synod_kv_services::cut::{CellStates, pin_all_cells};
use synod_kv_state::{FIRST_CELL, SnapshotCursor, SnapshotWriter};
use tokio::sync::{Semaphore, SemaphorePermit};

/// The maximum number of streams per node. Each keeps old tables of the state on the disk.
const STREAMS_MAX: usize = 4;
static STREAM_PERMITS: Semaphore = Semaphore::const_new(STREAMS_MAX);
const CHUNK_BYTES: usize = 256 << 10;

/// Registers the endpoint.
pub(crate) fn route(router: &mut Router, keyspace: &Keyspace) {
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
    match pin_all_cells(&keyspace).await {
        Ok(states) => stream(keyspace.handle().cluster_id(), states, permit),
        Err(e) => refuse(StatusCode::SERVICE_UNAVAILABLE, &e.to_string()),
    }
}

fn stream(cluster: u64, states: CellStates, permit: SemaphorePermit<'static>) -> Response<Body> {
    let directory = states[&FIRST_CELL].cells().clone();
    let cells = states
        .keys()
        .map(|number| CellHeader { name: directory.name(*number).to_owned(), number: *number });
    let header = StateHeader { cluster: format!("{cluster:016x}"), cells: cells.collect() };
    let export = Export {
        header: Some(header),
        cells: states.into_values().map(|state| SnapshotWriter::new(state, CHUNK_BYTES)).collect(),
        cursor: SnapshotCursor::default(),
        _permit: permit,
    };
    let frames = futures_util::stream::try_unfold(export, next_frame);
    let body = Body::stream(http_body_util::StreamBody::new(frames));
    respond(StatusCode::OK, "application/octet-stream", body)
}

/// The part of a stream that is still to be sent.
struct Export {
    header: Option<StateHeader>,
    cells: VecDeque<SnapshotWriter<HostView>>,
    /// The position in the first of `cells`.
    cursor: SnapshotCursor,
    _permit: SemaphorePermit<'static>,
}

impl Export {
    fn read_frame(&mut self) -> io::Result<Option<Bytes>> {
        if let Some(header) = self.header.take() {
            return Ok(Some(frame(&serde_json::to_vec(&header)?)));
        }
        let Some(cell) = self.cells.front() else { return Ok(None) };
        let chunk = cell.chunk(&self.cursor).map_err(|e| io::Error::other(e.to_string()))?;
        let (payload, cursor) = chunk.unwrap_or_default();
        self.cursor = cursor;
        if payload.is_empty() {
            self.cells.pop_front();
        }
        Ok(Some(frame(&payload)))
    }
}

async fn next_frame(mut export: Export) -> io::Result<Option<(Frame<Bytes>, Export)>> {
    let read = tokio::task::spawn_blocking(move || (export.read_frame(), export));
    let (data, export) = read.await.map_err(io::Error::other)?;
    Ok(data?.map(|data| (Frame::data(data), export)))
}
