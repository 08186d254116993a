//! The leader job that deletes ZooKeeper container znodes after their last child is gone.

use crate::LeaderJob;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use synod_cell::Work;
use synod_host::{Handle, HostView};
use synod_mvcc::{
    Command, KeyRange, Published, RangeRequest, StoreError, ZnodeOp, ZnodeWrites, container_of_key,
    every_container, had_children, znode_counts_key,
};

/// The sweep interval. It is long because a container in use is often briefly empty, and should
/// still exist for its next user.
const LOOK_EVERY: Duration = Duration::from_secs(10);
/// Maximum containers deleted per command.
const TOGETHER: usize = 200;

pub(crate) struct Containers;

impl LeaderJob for Containers {
    const NAME: &'static str = "containers";
    const FIRST_CELL_ONLY: bool = true;

    async fn lead(self: Arc<Self>, cell: Handle) {
        let mut seen = 0;
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            let published = cell.published();
            if published.revision() == seen {
                continue;
            }
            seen = published.revision();
            // Failed reads and writes are retried after the next change.
            let over = all_over(&published).unwrap_or_default();
            for some in over.chunks(TOGETHER) {
                let clear = |path: &Bytes| vec![ZnodeOp::Clear { path: path.clone() }];
                let requests = some.iter().map(clear).collect();
                let command = Command::Znodes(ZnodeWrites { requests, ..ZnodeWrites::default() });
                let command = published.own(command).encode();
                let _ = cell.propose(Work::Command(command)).await;
            }
        }
    }
}

/// Returns the containers whose last child is gone.
fn all_over(published: &Published<HostView>) -> Result<Vec<Bytes>, StoreError> {
    let read = |range: KeyRange, keys_only: bool| {
        let request = RangeRequest { range, keys_only, ..RangeRequest::default() };
        Ok::<_, StoreError>(published.range(&request)?.unwrap_or_default().kvs)
    };
    let mut over = Vec::new();
    for container in read(every_container(), true)? {
        let Some(path) = container_of_key(&container.key) else { continue };
        let counts = KeyRange { key: znode_counts_key(&path), end: Bytes::new() };
        if read(counts, false)?.first().is_some_and(had_children) {
            over.push(path);
        }
    }
    Ok(over)
}
