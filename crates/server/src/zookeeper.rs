//! ZooKeeper's clients of a node.

use crate::Outcome;
use synod_door_zookeeper::{Limits, Server};
use synod_http::Listen;

/// Opens the door for them, if the node is to have one.
pub async fn open(listening: &[Listen], door: &synod_door_etcd::Etcd) -> Outcome<Option<Server>> {
    if listening.is_empty() {
        return Ok(None);
    }
    let (cell, counts) = (door.keyspace().clone(), door.connections().clone());
    let opened = Server::open(cell, listening, counts, Limits::default()).await;
    opened.map(Some).map_err(|e| e.to_string())
}
