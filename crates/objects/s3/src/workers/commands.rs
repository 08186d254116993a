//! The operator's commands for storage workers.

use crate::api::router::S3Request;
use crate::context::StoreContext;
use crate::error::{S3Error, S3Result};
use crate::metadata::keyspace::{self as keys, KeyspaceError, NodeRecord, WriteBatch};
use http::{Response, StatusCode};
use hyper::body::Incoming;
use synod_http::{Body, respond};
use synod_kv_coordination::prefix_range;
use synod_kv_coordination::txn::{mod_revision_eq, single_key};
pub use synod_s3_records::admin::{WORKER_PARAM, WorkerCommand, WorkerProgress};

const REQUEST_BYTES_MAX: usize = 1 << 10;

fn conflict(message: String) -> S3Error {
    S3Error::new(StatusCode::CONFLICT, "OperationAborted", message)
}

/// Handles a [`WorkerCommand`].
pub async fn handle(call: &S3Request, body: Incoming) -> S3Result<Response<Body>> {
    let body = synod_http::read_body(body, REQUEST_BYTES_MAX).await;
    call.requester.require_root(&call.ctx, "drain or forget a storage worker")?;
    let invalid = |reason: String| {
        S3Error::bad_request("InvalidRequest", format!("Invalid request: {reason}."))
    };
    let body = body.map_err(|e| invalid(e.to_string()))?;
    let command = serde_json::from_slice(&body).map_err(|e| invalid(e.to_string()))?;
    let progress =
        run(&call.ctx, call.query.get(WORKER_PARAM).unwrap_or_default(), command).await?;
    let json = serde_json::to_string(&progress).map_err(|e| S3Error::internal(e.to_string()))?;
    Ok(respond(StatusCode::OK, "application/json", json))
}

async fn run(ctx: &StoreContext, worker: &str, command: WorkerCommand) -> S3Result<WorkerProgress> {
    ctx.keys.barrier().await?;
    let Some((record, revision)) = ctx.worker_record(worker).await? else {
        let message = format!("Storage worker {worker:?} not found: see `synod object status`.");
        return Err(S3Error::new(StatusCode::NOT_FOUND, "NoSuchEntity", message));
    };
    let mut state = record.worker.clone().unwrap_or_default();
    let mut change = WriteBatch::default();
    change.conditions.push(mod_revision_eq(keys::worker(worker), revision));
    match command {
        WorkerCommand::Drain | WorkerCommand::CancelDrain => {
            state.draining = command == WorkerCommand::Drain;
            change.put(keys::worker(worker), &NodeRecord { worker: Some(state.clone()), ..record });
        }
        WorkerCommand::Progress => request_rounds(ctx).await?,
        WorkerCommand::Forget => {
            if !super::service::is_revoked(&state, &ctx.keys.users())
                && ctx.peers.status_at(worker, &record, false).await.is_ok()
            {
                return Err(conflict(format!(
                    "Cannot forget {worker} while it is running: drain and stop it first."
                )));
            }
            change.deletes.push(single_key(keys::worker(worker)));
            change.deletes.push(prefix_range(&keys::repairs(worker)));
        }
    }
    if !change.is_empty() {
        if !ctx.keys.commit(change).await? {
            return Err(S3Error::unavailable(format!(
                "The registration of storage worker {worker} was modified concurrently; try again."
            )));
        }
        tracing::info!(node = worker, reason = ?command, "an operator changed the state of a storage worker");
    }
    let blob_count = ctx.held_blobs(worker).await?.len() as u64;
    Ok(WorkerProgress { worker: worker.to_owned(), draining: state.draining, blob_count })
}

/// Requests a repair round on every member, to catch uploads that began before a drain.
async fn request_rounds(ctx: &StoreContext) -> Result<(), KeyspaceError> {
    ctx.repair.request_round();
    for (name, node) in ctx.peers.records(keys::node("")).await? {
        if name != ctx.name && !node.lost {
            // A member that misses the request gets the next one.
            let _ = ctx.peers.request_round(&name).await;
        }
    }
    Ok(())
}
