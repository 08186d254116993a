//! Data locality queries: the nodes that hold an object's data, and their addresses.
//!
//! Only the keyspace is read. `explain` checks whether the files are intact.

use crate::api::router::S3Request;
use crate::error::{S3Error, S3Result};
use crate::metadata::keyspace::{self as keys, BlobRecord, NodeRecord};
use crate::metadata::versioning::require_version;
use http::Response;
use http::header::{CONTENT_TYPE, HeaderValue};
use std::collections::BTreeMap;
use synod_http::Body;
use synod_s3_records::cluster::{
    HOLDERS_HEADER, HOLDERS_PARAM, NODES_VALUE, ObjectHolders, PieceHolders,
};

/// Handles a request with the [`HOLDERS_PARAM`] parameter.
pub(crate) async fn handle(call: &S3Request) -> S3Result<Response<Body>> {
    let text = match call.query.get(HOLDERS_PARAM) {
        Some(NODES_VALUE) => {
            let nodes = call.ctx.peers.nodes().await?.into_iter().filter(|(_, node)| !node.lost);
            // A storage worker serves no clients, so it is listed without an address.
            let url =
                |node: NodeRecord| if node.worker.is_some() { String::new() } else { node.url };
            let urls: BTreeMap<_, _> = nodes.map(|(name, node)| (name, url(node))).collect();
            serde_json::to_string(&urls)
        }
        _ => serde_json::to_string(&object_holders(call).await?),
    };
    let mut response =
        Response::new(Body::from(text.map_err(|e| S3Error::internal(e.to_string()))?));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response.headers_mut().insert(HOLDERS_HEADER, HeaderValue::from_static("1"));
    Ok(response)
}

async fn object_holders(call: &S3Request) -> S3Result<ObjectHolders> {
    let found = require_version(&call.ctx, &call.bucket, &call.key, call.version()).await?;
    let mut pieces = Vec::new();
    for (bytes, (blob, _)) in found.head.piece_sizes().into_iter().zip(found.head.pieces) {
        let record = call.ctx.keys.get(keys::blob(blob)).await?;
        let record = record.map(|pair| keys::decode::<BlobRecord>(&pair)).transpose()?;
        let (mut nodes, data_shards) =
            record.map_or((Vec::new(), 1), |blob| (blob.nodes, blob.data_shards));
        if data_shards > 1 {
            nodes.truncate(data_shards);
        }
        pieces.push(PieceHolders { bytes, nodes, data_shards: data_shards as u64 });
    }
    Ok(ObjectHolders(pieces))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_range_is_attributed_to_its_holders() {
        let piece = |nodes: [&str; 2], data_shards| PieceHolders {
            bytes: 100,
            nodes: nodes.map(String::from).into(),
            data_shards,
        };
        let holders = ObjectHolders(vec![piece(["a", "b"], 1), piece(["b", "c"], 2)]);
        let bytes_in_range = |from, to| holders.in_range(from, to).collect::<Vec<_>>();
        assert_eq!(bytes_in_range(10, 100), [("a", 90), ("b", 90)]);
        assert_eq!(bytes_in_range(90, u64::MAX), [("a", 10), ("b", 10), ("b", 50), ("c", 50)]);
        assert_eq!(bytes_in_range(200, 300), []);
    }
}
