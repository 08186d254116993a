//! The leader job that deletes ZooKeeper container znodes after their last child is gone.

use crate::LeaderJob;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use synod_kv_replica::WriteRequest;
use synod_kv_runtime::{HostView, MemberHandle};
use synod_kv_state::{
    Command, KeyRange, PublishedState, RangeRequest, StoreError, ZnodeOp, ZnodeWrites,
    container_of_key, container_range, is_emptied, znode_counts_key,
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
        loop {
            tokio::time::sleep(SWEEP_INTERVAL).await;
            let published = cell.published();
            if published.revision() == seen {
                continue;
            }
            seen = published.revision();
            // Failed reads and writes are retried after the next change.
            let emptied = emptied_containers(&published).unwrap_or_default();
            for batch in emptied.chunks(BATCH_MAX) {
                let clear = |path: &Bytes| vec![ZnodeOp::DeleteContainer { path: path.clone() }];
                let requests = batch.iter().map(clear).collect();
                let command = Command::Znodes(ZnodeWrites { requests, ..ZnodeWrites::default() });
                let command = published.authorize_internal(command).encode();
                let _ = cell.propose(WriteRequest::Command(command)).await;
            }
        }
    }
}

/// Returns the containers whose last child is gone.
fn emptied_containers(published: &PublishedState<HostView>) -> Result<Vec<Bytes>, StoreError> {
    let read = |range: KeyRange, keys_only: bool| {
        let request = RangeRequest { range, keys_only, ..RangeRequest::default() };
        Ok::<_, StoreError>(published.range(&request)?.unwrap_or_default().kvs)
    };
    let mut emptied = Vec::new();
    for container in read(container_range(), true)? {
        let Some(path) = container_of_key(&container.key) else { continue };
        let counts = KeyRange { key: znode_counts_key(&path), end: Bytes::new() };
        if read(counts, false)?.first().is_some_and(is_emptied) {
            emptied.push(path);
        }
    }
    Ok(emptied)
}
