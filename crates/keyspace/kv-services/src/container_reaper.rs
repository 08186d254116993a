//! The leader job that deletes ZooKeeper container znodes after their last child is deleted, and
//! znodes whose TTL has expired.

use crate::{LeaderJob, unix_ms};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use synod_kv_replica::WriteRequest;
use synod_kv_runtime::{HostView, MemberHandle};
use synod_kv_state::{
    Command, KeyRange, PublishedState, RangeRequest, StoreError, ZnodeOp, ZnodeWrites,
    container_of_key, container_range, is_expired, znode_counts_key, znode_key,
};

/// The sweep interval. It is long because a container in use is often briefly empty, and should
/// still exist for its next user.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum containers deleted per command.
const BATCH_MAX: usize = 200;

pub(crate) struct ContainerReaper;

impl LeaderJob for ContainerReaper {
    const NAME: &'static str = "containers";
    const FIRST_CELL_ONLY: bool = true;

    async fn lead(self: Arc<Self>, cell: MemberHandle) {
        let mut seen = 0;
        let mut has_ttl = false;
        loop {
            tokio::time::sleep(SWEEP_INTERVAL).await;
            let published = cell.published();
            if published.revision() == seen && !has_ttl {
                continue;
            }
            seen = published.revision();
            // Failed reads and writes are retried after the next change.
            let at_ms = unix_ms();
            let Ok(sweep) = sweep(&published, at_ms) else { continue };
            has_ttl = sweep.has_ttl;
            for batch in sweep.expired.chunks(BATCH_MAX) {
                let delete_ops =
                    |path: &Bytes| vec![ZnodeOp::DeleteContainer { path: path.clone() }];
                let requests = batch.iter().map(delete_ops).collect();
                let command =
                    Command::Znodes(ZnodeWrites { requests, at_ms, ..ZnodeWrites::default() });
                let command = published.authorize_internal(command).encode();
                let _ = cell.propose(WriteRequest::Command(command)).await;
            }
        }
    }
}

#[derive(Default)]
struct Sweep {
    /// The paths that are due for deletion.
    expired: Vec<Bytes>,
    /// Whether a znode has a time to live, and so can expire without any write.
    has_ttl: bool,
}

fn sweep(published: &PublishedState<HostView>, now_ms: u64) -> Result<Sweep, StoreError> {
    let read = |range: KeyRange| {
        let request = RangeRequest { range, ..RangeRequest::default() };
        Ok::<_, StoreError>(published.range(&request)?.unwrap_or_default().kvs)
    };
    let get = |key: Bytes| read(KeyRange { key, end: Bytes::new() }).map(|mut found| found.pop());
    let mut sweep = Sweep::default();
    for marker in read(container_range())? {
        let Some(path) = container_of_key(&marker.key) else { continue };
        let Some(node) = get(znode_key(&path))? else { continue };
        sweep.has_ttl |= !marker.value.is_empty();
        if is_expired(&marker, &node, get(znode_counts_key(&path))?.as_ref(), now_ms) {
            sweep.expired.push(path);
        }
    }
    Ok(sweep)
}
