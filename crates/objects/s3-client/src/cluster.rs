//! What a Synod cluster tells clients about its object store, beyond S3.

use serde::{Deserialize, Serialize};

/// The key prefix of the node addresses: `synod/s3/node/NAME`.
pub const NODES: &str = "synod/s3/node/";
/// The path at which a node's client listener serves the members' S3 URLs.
pub const URLS_PATH: &str = "/synod/objects/urls";
/// The bucket with all images.
pub const IMAGES: &str = "synod-images";
/// The query parameter with which a `HEAD` asks only whether the repository itself has a blob or a
/// manifest. The answer is status 204 or 404.
pub const OWN_PARAM: &str = "synod-own";
/// The query parameter that requests an object's [`ObjectHolders`], or the node addresses if its value is
/// [`NODES_VALUE`].
pub const HOLDERS_PARAM: &str = "synod-holders";
/// See [`HOLDERS_PARAM`].
pub const NODES_VALUE: &str = "nodes";
/// The header that marks the response. Other stores ignore the parameter and return the object.
pub const HOLDERS_HEADER: &str = "x-synod-holders";

/// The holders of each piece of an object, in order.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct ObjectHolders(pub Vec<PieceHolders>);

#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct PieceHolders {
    /// The piece's size.
    pub bytes: u64,
    /// The holders of replicas or data shards, but not of parity.
    pub nodes: Vec<String>,
    /// The number of data shards; 1 for replicas.
    #[serde(rename = "parts")]
    pub data_shards: u64,
}

impl ObjectHolders {
    /// Returns the nodes that hold bytes in `from..to`, with their byte counts. A node may appear
    /// more than once.
    pub fn in_range(&self, from: u64, to: u64) -> impl Iterator<Item = (&str, u64)> {
        let mut end = 0_u64;
        self.0.iter().flat_map(move |piece| {
            let start = end;
            end = end.saturating_add(piece.bytes);
            let bytes_per_shard =
                to.min(end).saturating_sub(from.max(start)) / piece.data_shards.max(1);
            piece
                .nodes
                .iter()
                .filter(move |_| bytes_per_shard > 0)
                .map(move |node| (&**node, bytes_per_shard))
        })
    }
}

/// The registration of a storage node.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NodeRecord {
    /// `http://host:port` or `https://host:port`.
    pub url: String,
    /// Whether the node has been unreachable for so long that others rebuild its data.
    #[serde(default, skip_serializing_if = "is_default")]
    pub lost: bool,
    /// The node's failure domains.
    #[serde(default, skip_serializing_if = "is_default")]
    pub location: Location,
    /// `None` for a member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub worker: Option<WorkerState>,
}

impl NodeRecord {
    /// Returns whether the node is moving its data to other nodes.
    pub fn is_draining(&self) -> bool {
        self.worker.as_ref().is_some_and(|worker| worker.draining)
    }
}

/// The failure domains of a node. An empty name means that the node has none.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Location {
    /// The attribute `zone`.
    pub zone: String,
    /// The attribute `rack`.
    pub rack: String,
}

/// The part of a registration that only storage workers have.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct WorkerState {
    /// The user that the worker connects as. Empty in a cluster without users.
    pub user: String,
    /// Whether the worker is moving its data to other nodes.
    pub draining: bool,
}

/// Returns whether a field can be left out of a record.
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
