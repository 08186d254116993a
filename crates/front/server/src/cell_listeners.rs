//! Listeners for cells that have their own ports.

use crate::security::guard::guard;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use synod_api_etcd::{EtcdApi, cell_service, required_permission};
use synod_http::{ConnectionLimits, ListenConfig, Router, ServerHandle};
use synod_kv_runtime::MemberHandle;

/// Interval for polling the cell directory without a change notification.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Polling interval while a new cell's local member is starting.
const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Opens and closes listeners to match the cell directory while the node runs. `listening` holds
/// the node's main client listeners.
pub async fn listen(
    handle: MemberHandle,
    etcd: EtcdApi,
    listening: Vec<ListenConfig>,
    (cors, open_metrics): (Vec<String>, bool),
    limits: ConnectionLimits,
) {
    // Port offset and listener by cell number.
    let mut open: BTreeMap<u32, (u16, ServerHandle)> = BTreeMap::new();
    let mut logged = BTreeSet::new();
    let mut changes = etcd.keyspace().changes();
    loop {
        let mut starting = false;
        let cells = handle.published().cells().clone();
        open.retain(|number, (offset, serving)| {
            let keep = cells.get(*number).is_some_and(|cell| cell.port_offset == *offset);
            if !keep {
                serving.close();
            }
            keep
        });
        for cell in cells.iter().filter(|cell| cell.port_offset > 0) {
            if open.contains_key(&cell.number) {
                continue;
            }
            let Some(api) = cell_service(&etcd, cell.number) else {
                starting = true;
                continue;
            };
            let guard = guard(etcd.keyspace(), etcd.login(), open_metrics);
            let mut router = Router::new(guard, cors.clone(), etcd.connections().clone());
            router.route("/", required_permission, api);
            let cell_configs: Vec<ListenConfig> =
                listening.iter().filter_map(|l| with_port_offset(l, cell.port_offset)).collect();
            match router.serve(&cell_configs, limits).await {
                Ok(serving) => drop(open.insert(cell.number, (cell.port_offset, serving))),
                // Keep retrying: the port may become free.
                Err(e) if logged.insert(cell.number) => {
                    tracing::error!(cell = cell.number, error = %e, "cannot listen on a cell's ports; will retry");
                }
                Err(_) => {}
            }
        }
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            () = synod_kv_runtime::sleep_aligned(if starting { STARTUP_POLL_INTERVAL } else { POLL_INTERVAL }) => {}
        }
    }
}

fn with_port_offset(listen: &ListenConfig, offset: u16) -> Option<ListenConfig> {
    let mut shifted = listen.clone();
    shifted.address.set_port(listen.address.port().checked_add(offset)?);
    Some(shifted)
}
