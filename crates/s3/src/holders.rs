//! Data locality queries: the nodes that hold an object's data, and their addresses.
//!
//! Only the keyspace is read. `explain` checks whether the files are intact.

use crate::error::{Outcome, Refused};
use crate::history::need_version;
use crate::keyspace::{self as keys, Blob};
use crate::router::Call;
use http::Response;
use http::header::{CONTENT_TYPE, HeaderValue};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use synod_http::Body;

/// The query parameter that requests an object's [`Holders`], or the node addresses if its value is
/// [`NODES`].
pub(crate) const ASKS: &str = "synod-holders";
pub(crate) const NODES: &str = "nodes";
/// The header that marks the response. Other stores ignore the parameter and return the object.
pub(crate) const MARK: &str = "x-synod-holders";

/// The holders of each piece of an object, in order.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Holders(Vec<Piece>);

#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
struct Piece {
    bytes: u64,
    /// The holders of replicas or data shards, but not of parity.
    nodes: Vec<String>,
    /// The number of data shards; 1 for replicas.
    parts: u64,
}

impl Holders {
    /// Returns the nodes that hold bytes in `from..to`, with their byte counts. A node may appear
    /// more than once.
    pub fn of(&self, from: u64, to: u64) -> impl Iterator<Item = (&str, u64)> {
        let mut end = 0_u64;
        self.0.iter().flat_map(move |piece| {
            let begin = end;
            end = end.saturating_add(piece.bytes);
            let each = to.min(end).saturating_sub(from.max(begin)) / piece.parts.max(1);
            piece.nodes.iter().filter(move |_| each > 0).map(move |node| (&**node, each))
        })
    }
}

/// Handles a request with the [`ASKS`] parameter.
pub(crate) async fn answer(call: &Call) -> Outcome<Response<Body>> {
    let text = match call.query.get(ASKS) {
        Some(NODES) => {
            let nodes = call.hub.peers.nodes().await?.into_iter().filter(|(_, node)| !node.lost);
            let urls: BTreeMap<_, _> = nodes.map(|(name, node)| (name, node.url)).collect();
            serde_json::to_string(&urls)
        }
        _ => serde_json::to_string(&holders(call).await?),
    };
    let mut response =
        Response::new(Body::from(text.map_err(|e| Refused::internal(e.to_string()))?));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response.headers_mut().insert(MARK, HeaderValue::from_static("1"));
    Ok(response)
}

async fn holders(call: &Call) -> Outcome<Holders> {
    let found = need_version(&call.hub, &call.bucket, &call.key, call.version()).await?;
    let mut pieces = Vec::new();
    for (blob, bytes) in found.head.pieces {
        let record = call.hub.keys.get(keys::blob(blob)).await?;
        let record = record.map(|pair| keys::decode::<Blob>(&pair)).transpose()?;
        let (mut nodes, parts) = record.map_or((Vec::new(), 1), |blob| (blob.nodes, blob.data));
        if parts > 1 {
            nodes.truncate(parts);
        }
        pieces.push(Piece { bytes, nodes, parts: parts as u64 });
    }
    Ok(Holders(pieces))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_shared_out_among_those_who_have_its_pieces() {
        let piece = |nodes: [&str; 2], parts| Piece {
            bytes: 100,
            nodes: nodes.map(String::from).into(),
            parts,
        };
        let holders = Holders(vec![piece(["a", "b"], 1), piece(["b", "c"], 2)]);
        let of = |from, to| holders.of(from, to).collect::<Vec<_>>();
        assert_eq!(of(10, 100), [("a", 90), ("b", 90)]);
        assert_eq!(of(90, u64::MAX), [("a", 10), ("b", 10), ("b", 50), ("c", 50)]);
        assert_eq!(of(200, 300), []);
    }
}
