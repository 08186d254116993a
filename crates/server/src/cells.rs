//! Listeners for cells that have their own ports.

use crate::guard::guard;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use synod_door_etcd::{Etcd, api_of_cell, needs};
use synod_host::Handle;
use synod_http::{Front, Limits, Listen, Serving};

/// Interval for polling the cell directory without a change notification.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Polling interval while a new cell's local member is starting.
const LOOK_AGAIN: Duration = Duration::from_millis(10);

/// Opens and closes listeners to match the cell directory while the node runs. `listening` holds
/// the node's main client listeners.
pub async fn listen(
    handle: Handle,
    door: Etcd,
    listening: Vec<Listen>,
    (cors, open_metrics): (Vec<String>, bool),
    limits: Limits,
) {
    // Port offset and listener by cell number.
    let mut open: BTreeMap<u32, (u16, Serving)> = BTreeMap::new();
    let mut told = BTreeSet::new();
    let mut changes = door.keyspace().changes();
    loop {
        let mut starting = false;
        let cells = handle.published().cells().clone();
        open.retain(|number, (offset, serving)| {
            let stays = cells.get(*number).is_some_and(|cell| cell.port_offset == *offset);
            if !stays {
                serving.close();
            }
            stays
        });
        for cell in cells.iter().filter(|cell| cell.port_offset > 0) {
            if open.contains_key(&cell.number) {
                continue;
            }
            let Some(api) = api_of_cell(&door, cell.number) else {
                starting = true;
                continue;
            };
            let guard = guard(&door, open_metrics);
            let mut front = Front::new(guard, cors.clone(), door.connections().clone());
            front.route("/", needs, api);
            let own: Vec<Listen> =
                listening.iter().filter_map(|l| higher(l, cell.port_offset)).collect();
            match front.serve(&own, limits).await {
                Ok(serving) => drop(open.insert(cell.number, (cell.port_offset, serving))),
                // Keep retrying: the port may become free.
                Err(e) if told.insert(cell.number) => {
                    tracing::error!(cell = cell.number, error = %e, "a cell has no addresses here yet");
                }
                Err(_) => {}
            }
        }
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(if starting { LOOK_AGAIN } else { LOOK_EVERY }) => {}
        }
    }
}

fn higher(listen: &Listen, offset: u16) -> Option<Listen> {
    let mut own = listen.clone();
    own.address.set_port(listen.address.port().checked_add(offset)?);
    Some(own)
}
