//! Reports the location and health of an object's replicas and shards.

use crate::access::{self, Right};
use crate::error::{Outcome, Refused};
use crate::history::need_version;
use crate::keyspace::{self as keys, Blob};
use crate::publish::need_bucket;
use crate::router::Call;
use crate::{serve, time};
use http::Response;
use http::header::{CONTENT_TYPE, HeaderValue};
use serde::{Deserialize, Serialize};
use synod_blob::{CopyState, Verdict, judge};
use synod_http::Body;

/// The maximum number of pieces checked, since every holder reads each in full.
const PIECES_MAX: usize = 100;

/// A diagnostic report on an object.
#[derive(Serialize, Deserialize, Debug)]
pub struct Explained {
    /// The size in bytes.
    pub size: u64,
    /// The ETag, without quotes.
    pub etag: String,
    /// The modification time, as in `1994-11-06T08:49:37.000Z`.
    pub modified: String,
    /// The keyspace revision of the last write.
    pub revision: i64,
    /// The total number of pieces, which may exceed those listed.
    pub count: usize,
    /// The pieces, in order.
    pub pieces: Vec<Piece>,
    /// A user's permissions on the object, with the deciding rules.
    #[serde(default)]
    pub rights: Vec<Right>,
}

/// One piece of an object's bytes.
#[derive(Serialize, Deserialize, Debug)]
pub struct Piece {
    /// The blob ID, which is also the file name.
    pub blob: String,
    /// The size in bytes.
    pub size: u64,
    /// A human-readable health summary.
    pub verdict: String,
    /// One entry per assigned holder.
    pub copies: Vec<Held>,
}

/// One replica or shard of a piece.
#[derive(Serialize, Deserialize, Debug)]
pub struct Held {
    /// The holder's name.
    pub node: String,
    /// `whole`, `missing`, `damaged` or `unknown`.
    pub state: String,
    /// The reason for the state.
    pub why: String,
}

/// Has all holders verify the object's files, and returns the report.
pub async fn object(call: &Call) -> Outcome<Response<Body>> {
    need_bucket(&call.hub, &call.bucket).await?;
    let found = need_version(&call.hub, &call.bucket, &call.key, call.version()).await?;
    let (head, revision) = (found.head, found.revision);
    let (count, modified) = (head.pieces.len(), time::iso(head.modified));
    let mut pieces = Vec::new();
    for (blob, size) in head.pieces.into_iter().take(PIECES_MAX) {
        let record = call.hub.keys.get(keys::blob(blob)).await?;
        let record = record.map(|pair| keys::decode::<Blob>(&pair)).transpose()?;
        let (mut copies, mut states) = (Vec::new(), Vec::new());
        let needed = record.as_ref().map_or(1, |record| record.data);
        let what = if needed > 1 { "parts" } else { "copies" };
        let nodes = record.map(|record| record.nodes).unwrap_or_default();
        for (node, part) in nodes.into_iter().zip(0..) {
            let part = (needed > 1).then_some(part);
            let (state, why) = match node == call.hub.name {
                true => serve::check(&call.hub, blob, part).await,
                false => match call.hub.peers.check(&node, blob, part).await {
                    Ok(words) => read(&String::from_utf8_lossy(&words)),
                    Err(e) => (CopyState::Unknown, e),
                },
            };
            states.push(state);
            copies.push(Held { node, state: format!("{state:?}").to_lowercase(), why });
        }
        let verdict = match judge(&states, needed) {
            Verdict::Safe => format!("all {what} are whole"),
            Verdict::Short(count) => {
                format!("it can be read; {count} {what} are not known to be whole")
            }
            Verdict::Unreadable => "it cannot be read until a node answers again".to_owned(),
            Verdict::Lost => format!("it is lost: too few {what} are whole"),
        };
        pieces.push(Piece { blob: blob.to_string(), size, verdict, copies });
    }
    let rights = access::rights(call, call.query.get("synod-explain").unwrap_or_default()).await?;
    let explained =
        Explained { size: head.size, etag: head.etag, modified, revision, count, pieces, rights };
    let text = serde_json::to_string(&explained).map_err(|e| Refused::internal(e.to_string()))?;
    let mut response = Response::new(Body::from(text));
    let kind = HeaderValue::from_static("application/json");
    response.headers_mut().insert(CONTENT_TYPE, kind);
    Ok(response)
}

/// Parses a peer's response to a check request.
fn read(words: &str) -> (CopyState, String) {
    let (state, why) = words.split_once(' ').unwrap_or((words, ""));
    let known = [CopyState::Whole, CopyState::Missing, CopyState::Damaged];
    let state = known.into_iter().find(|known| format!("{known:?}") == state);
    (state.unwrap_or(CopyState::Unknown), why.to_owned())
}
