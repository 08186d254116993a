//! Reports the location and health of an object's replicas and shards.

use crate::access::{self};
use crate::api::router::S3Request;
use crate::error::{S3Error, S3Result};
use crate::metadata::commit::require_bucket;
use crate::metadata::keyspace::{self as keys, BlobRecord};
use crate::metadata::versioning::require_version;
use crate::replicas::peer_server;
use http::Response;
use http::header::{CONTENT_TYPE, HeaderValue};
use synod_http::Body;
use synod_s3_placement::{BlobHealth, ReplicaState, assess_health};
pub use synod_s3_records::admin::{ObjectReport, PieceReport, ReplicaReport};

/// The maximum number of pieces checked, since every holder reads each in full.
const PIECES_MAX: usize = 100;

/// Has all holders verify the object's files, and returns the report.
pub async fn explain_object(call: &S3Request) -> S3Result<Response<Body>> {
    require_bucket(&call.ctx, &call.bucket).await?;
    let found = require_version(&call.ctx, &call.bucket, &call.key, call.version()).await?;
    let head = found.head;
    let revision = found.revision;
    let count = head.pieces.len();
    let modified = synod_formats::format_timestamp_ms(head.modified);
    let mut pieces = Vec::new();
    for (blob, size) in head.pieces.into_iter().take(PIECES_MAX) {
        let record = call.ctx.keys.get(keys::blob(blob)).await?;
        let record = record.map(|pair| keys::decode::<BlobRecord>(&pair)).transpose()?;
        let mut replicas = Vec::new();
        let mut states = Vec::new();
        let data_shards = record.as_ref().map_or(1, |record| record.data_shards);
        let noun = if data_shards > 1 { "parts" } else { "copies" };
        let nodes = record.map(|record| record.nodes).unwrap_or_default();
        for (node, shard) in nodes.into_iter().zip(0..) {
            let shard = (data_shards > 1).then_some(shard);
            let (state, reason) = if node == call.ctx.name {
                peer_server::verify_local(&call.ctx, blob, shard).await
            } else {
                match call.ctx.peers.check(&node, blob, shard).await {
                    Ok(message) => parse_check_response(&String::from_utf8_lossy(&message)),
                    Err(e) => (ReplicaState::Unknown, e),
                }
            };
            states.push(state);
            replicas.push(ReplicaReport {
                node,
                state: format!("{state:?}").to_lowercase(),
                reason,
            });
        }
        let verdict = match assess_health(&states, data_shards) {
            BlobHealth::Healthy => format!("all {noun} are intact"),
            BlobHealth::Degraded(count) => {
                format!("readable; {count} {noun} could not be verified")
            }
            BlobHealth::Unreadable => {
                "unreadable until an unreachable node that stores the data is back".to_owned()
            }
            BlobHealth::Lost => format!("lost: too few {noun} are intact"),
        };
        pieces.push(PieceReport { blob: blob.to_string(), size, verdict, copies: replicas });
    }
    let permissions =
        access::explain_permissions(call, call.query.get("synod-explain").unwrap_or_default())
            .await?;
    let report = ObjectReport {
        size: head.size,
        etag: head.etag,
        modified,
        revision,
        count,
        pieces,
        permissions,
    };
    let text = serde_json::to_string(&report).map_err(|e| S3Error::internal(e.to_string()))?;
    let mut response = Response::new(Body::from(text));
    let content_type = HeaderValue::from_static("application/json");
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    Ok(response)
}

/// Parses a peer's response to a check request.
fn parse_check_response(message: &str) -> (ReplicaState, String) {
    let (state, reason) = message.split_once(' ').unwrap_or((message, ""));
    let candidates = [ReplicaState::Whole, ReplicaState::Missing, ReplicaState::Damaged];
    let state = candidates.into_iter().find(|candidate| format!("{candidate:?}") == state);
    (state.unwrap_or(ReplicaState::Unknown), reason.to_owned())
}
