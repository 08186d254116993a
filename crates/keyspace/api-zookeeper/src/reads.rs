//! Handles reads and watch requests.

use crate::budget::{
    CHILDREN, LARGE_RESPONSE_WAIT, LARGE_RESPONSES, Limit, RESTORED_WATCHES, SMALL_RESPONSE_BYTES,
};
use crate::connection::{Connection, protocol_error, to_io_error};
use crate::jute::JuteWrite;
use crate::request::{GET_CHILDREN, GET_DATA, Operation, RestoredWatches, code, is_valid_path};
use crate::response;
use crate::watches::{EventType, WatchAspect, WatchEvent, WatchMode};
use crate::{auth, server::ServerState};
use bytes::{BufMut, Bytes, BytesMut};
use std::collections::BTreeSet;
use std::io;
use synod_kv_services::ErrorCode;
use synod_kv_services::access::ResourcePolicy;
use synod_kv_services::znode::{Node, TreeView};
use synod_kv_state::{ZnodeStat, perms};
use tokio::task::coop::consume_budget;
use tokio::time::timeout;

/// Upper bound on the size of a response's header, a `Stat` and other fixed-size fields.
const FIXED_BYTES: usize = 128;

/// The encoded size of a list of names.
fn list_bytes<'n>(names: impl IntoIterator<Item = &'n Bytes>) -> usize {
    names.into_iter().map(|name| 4 + name.len()).sum()
}

impl Connection<'_> {
    pub async fn handle_read(&mut self, xid: i32, operation: Operation) -> io::Result<()> {
        match operation {
            Operation::SetWatches(restored) => self.set_watches(xid, restored).await,
            Operation::AddWatch { path, mode } => {
                let revision = self.watch_persistent([(path, mode)])?;
                self.write_events(revision)?;
                let head = (xid, revision, 0);
                response::write_reply(&mut self.wire.output, head, |out| out.put_i32(0));
                Ok(())
            }
            Operation::CheckWatches { path, watch_types, remove } => {
                let is_watched =
                    self.server.dispatcher.check_watches(self.client, &path, watch_types, remove);
                self.reply_empty(xid, if is_watched { 0 } else { code::NO_WATCHER })
            }
            Operation::WhoAmI => {
                let ids = self.ids.clone();
                self.reply(xid, 0, |out| response::write_identities(out, &ids))
            }
            Operation::Ephemerals { prefix } => {
                let tree = TreeView::current(&self.server.cell);
                let mut paths = tree.ephemerals(&self.session).map_err(to_io_error)?;
                paths.retain(|path| path.starts_with(&prefix));
                if !self.reserve(list_bytes(&paths)).await? {
                    return self.reject_over_limit(xid, self.server.limits.response_bytes());
                }
                self.catch_up(tree.revision()).await?;
                let head = (xid, tree.revision(), 0);
                response::write_reply(&mut self.wire.output, head, |out| {
                    response::write_names(out, paths.iter())
                });
                Ok(())
            }
            Operation::MultiRead(reads) => self.handle_multi_read(xid, reads).await,
            of_one_node => self.handle_node_read(xid, of_one_node).await,
        }
    }

    /// Looks up a node. Returns an error code if the client has none of `perms`.
    async fn lookup(
        &self,
        tree: &TreeView,
        path: &Bytes,
        perms: i32,
    ) -> io::Result<Result<Option<Node>, i32>> {
        // Yield cooperatively: reads rarely block, so a request with many would starve other
        // clients.
        consume_budget().await;
        if !is_valid_path(path, false) {
            return Ok(Ok(None));
        }
        if !self.authorize_read(path, ResourcePolicy::Abstains) {
            return Ok(Err(code::NO_AUTH));
        }
        match tree.node(path).await {
            // The permission was withdrawn after the check above.
            Err(e)
                if matches!(e.kind(), ErrorCode::PermissionDenied | ErrorCode::Unauthenticated) =>
            {
                Ok(Err(code::NO_AUTH))
            }
            Ok(Some(node))
                if perms != 0
                    && !node.acl.allows(&self.ids, perms)
                    && !self.authorize_read(path, ResourcePolicy::Denies) =>
            {
                Ok(Err(code::NO_AUTH))
            }
            found => found.map(Ok).map_err(to_io_error),
        }
    }

    /// Returns the bytes left for the current response after `used`.
    fn remaining_bytes(&self, used: usize) -> usize {
        let is_large = self.wire.large_response.is_some();
        let max =
            if is_large { self.server.limits.response_bytes().max } else { SMALL_RESPONSE_BYTES };
        max.saturating_sub(used + FIXED_BYTES)
    }

    /// Acquires a large-response permit; returns `false` if one is already held. If none is
    /// available, closes the connection, the only error that all clients retry.
    async fn acquire_large_permit(&mut self) -> io::Result<bool> {
        if self.wire.large_response.is_some() {
            return Ok(false);
        }
        let acquire = self.server.large_responses.clone().acquire_owned();
        let Ok(Ok(permit)) = timeout(LARGE_RESPONSE_WAIT, acquire).await else {
            return Err(LARGE_RESPONSES.disconnect());
        };
        self.wire.large_response = Some(permit);
        Ok(true)
    }

    /// Reserves `bytes` for the current response. Returns `false` if that exceeds the limit.
    async fn reserve(&mut self, bytes: usize) -> io::Result<bool> {
        while bytes > self.remaining_bytes(0) {
            if !self.acquire_large_permit().await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Appends the names of a node's children to a response, unless that exceeds a limit.
    async fn append_children(
        &mut self,
        tree: &TreeView,
        path: &[u8],
        node: &Node,
        out: &mut BytesMut,
    ) -> io::Result<Result<(), Limit>> {
        if let Err(limit) = CHILDREN.check(node.stat.children as usize) {
            return Ok(Err(limit));
        }
        let server = self.server;
        let pzxid = node.stat.pzxid;
        server.dispatcher.wait_for(tree.revision()).await;
        loop {
            let remaining = self.remaining_bytes(out.len());
            let cached = server.dispatcher.with_cached_children(path, pzxid, |names| {
                let fits = list_bytes(names) <= remaining;
                if fits {
                    response::write_names(out, names.iter());
                }
                fits
            });
            if cached == Some(true) {
                return Ok(Ok(()));
            }
            if cached.is_none() {
                let names =
                    tree.children(path, usize::MAX, remaining).await.map_err(to_io_error)?;
                if list_bytes(&names) <= remaining {
                    server.dispatcher.cache_children(
                        server.cell.handle(),
                        path,
                        pzxid,
                        tree.revision(),
                        &names,
                    );
                    response::write_names(out, names.iter());
                    return Ok(Ok(()));
                }
            }
            if !self.acquire_large_permit().await? {
                return Ok(Err(self.server.limits.response_bytes()));
            }
        }
    }

    async fn handle_node_read(&mut self, xid: i32, operation: Operation) -> io::Result<()> {
        let (path, aspect, needed) = match &operation {
            Operation::Exists { path, watch } | Operation::GetData { path, watch } => {
                (path, watch.then_some(WatchAspect::Node), perms::READ)
            }
            Operation::GetChildren { path, watch, .. } => {
                (path, watch.then_some(WatchAspect::Children), perms::READ)
            }
            Operation::GetAcl { path } => (path, None, perms::READ | perms::ADMIN),
            Operation::CountDescendants { path } => (path, None, perms::READ),
            _ => return Err(protocol_error("not a read operation")),
        };
        let (tree, found) = loop {
            let tree = TreeView::current(&self.server.cell);
            let found = match self.lookup(&tree, path, needed).await? {
                Ok(found) => found,
                Err(error) => return self.reply_empty(xid, error),
            };
            // Only `exists` sets a watch on a missing node.
            let aspect =
                aspect.filter(|_| found.is_some() || matches!(operation, Operation::Exists { .. }));
            let nodes: BTreeSet<_> =
                aspect.into_iter().map(|aspect| (aspect, path.clone())).collect();
            if nodes.is_empty() || self.watch_once(nodes, tree.revision())?.is_empty() {
                break (tree, found);
            }
        };
        let mut names = BytesMut::new();
        let mut descendants = 0;
        match (&operation, &found) {
            (Operation::GetChildren { .. }, Some(node)) => {
                if let Err(limit) = self.append_children(&tree, path, node, &mut names).await? {
                    return self.reject_over_limit(xid, limit);
                }
            }
            (Operation::GetData { .. }, Some(node)) => {
                let is_reserved = self.reserve(node.stat.data_length as usize).await?;
                if !is_reserved {
                    return self.reject_over_limit(xid, self.server.limits.response_bytes());
                }
            }
            (Operation::CountDescendants { .. }, Some(_)) if !self.authorize_read_below(path) => {
                return self.reply_empty(xid, code::NO_AUTH);
            }
            (Operation::CountDescendants { .. }, Some(_)) => {
                descendants = tree.count_descendants(path).await.map_err(to_io_error)?
            }
            _ => {}
        }
        self.catch_up(tree.revision()).await?;
        let Some(node) = found else {
            response::write_reply(
                &mut self.wire.output,
                (xid, tree.revision(), code::NO_NODE),
                |_| {},
            );
            return Ok(());
        };
        response::write_reply(&mut self.wire.output, (xid, tree.revision(), 0), |out| {
            match operation {
                Operation::GetData { .. } => {
                    out.buffer(node.data().as_deref());
                    response::write_stat(out, &node.stat);
                }
                Operation::GetAcl { .. } => {
                    let entries = node.acl.entries();
                    let is_admin = node.acl.allows(&self.ids, perms::ADMIN);
                    response::write_acl(
                        out,
                        &if is_admin { entries } else { auth::mask_digests(entries) },
                    );
                    response::write_stat(out, &node.stat);
                }
                Operation::GetChildren { stat, .. } => {
                    out.put_slice(&names);
                    if stat {
                        response::write_stat(out, &node.stat);
                    }
                }
                Operation::CountDescendants { .. } => out.put_i32(descendants as i32),
                _ => response::write_stat(out, &node.stat),
            }
        });
        Ok(())
    }

    /// Handles `multiRead`: all reads use one snapshot, and each has its own error.
    async fn handle_multi_read(
        &mut self,
        xid: i32,
        reads: Vec<(Bytes, WatchAspect)>,
    ) -> io::Result<()> {
        let tree = TreeView::current(&self.server.cell);
        let mut body = BytesMut::new();
        for (path, aspect) in reads {
            match (self.lookup(&tree, &path, perms::READ).await?, aspect) {
                (Ok(Some(node)), WatchAspect::Node) => {
                    if !self.reserve(body.len() + node.stat.data_length as usize).await? {
                        return self.reject_over_limit(xid, self.server.limits.response_bytes());
                    }
                    response::write_multi_header(&mut body, GET_DATA);
                    body.buffer(node.data().as_deref());
                    response::write_stat(&mut body, &node.stat);
                }
                (Ok(Some(node)), WatchAspect::Children) => {
                    response::write_multi_header(&mut body, GET_CHILDREN);
                    if let Err(limit) = self.append_children(&tree, &path, &node, &mut body).await?
                    {
                        return self.reject_over_limit(xid, limit);
                    }
                }
                (Ok(None), _) => response::write_multi_error(&mut body, code::NO_NODE),
                (Err(error), _) => response::write_multi_error(&mut body, error),
            }
        }
        response::write_multi_end(&mut body);
        self.catch_up(tree.revision()).await?;
        let head = (xid, tree.revision(), 0);
        response::write_reply(&mut self.wire.output, head, |out| out.put_slice(&body));
        Ok(())
    }

    /// Sets watches as of revision `seen_zxid`, and returns the nodes that must be read again.
    fn watch_once(
        &self,
        nodes: BTreeSet<(WatchAspect, Bytes)>,
        seen_zxid: i64,
    ) -> io::Result<BTreeSet<(WatchAspect, Bytes)>> {
        let ServerState { cell, dispatcher, .. } = &**self.server;
        dispatcher
            .watch_once(cell.handle(), self.client, nodes, seen_zxid)
            .map_err(Limit::disconnect)
    }

    fn watch_persistent(
        &self,
        nodes: impl IntoIterator<Item = (Bytes, WatchMode)>,
    ) -> io::Result<i64> {
        self.server.dispatcher.watch_persistent(self.client, nodes).map_err(Limit::disconnect)
    }

    /// Handles `setWatches`: fires the events that the client missed and restores the other
    /// watches.
    async fn set_watches(&mut self, xid: i32, restored: RestoredWatches) -> io::Result<()> {
        let lists = [
            &restored.data,
            &restored.exists,
            &restored.children,
            &restored.persistent,
            &restored.recursive,
        ];
        // Clients ignore an error in the response, and would wait for events that never come.
        RESTORED_WATCHES.check(lists.into_iter().map(Vec::len).sum()).map_err(Limit::disconnect)?;
        // Persistent watches do not replay missed events.
        let with_mode = |paths: Vec<Bytes>, mode| paths.into_iter().map(move |path| (path, mode));
        self.watch_persistent(
            with_mode(restored.persistent, WatchMode::Persistent)
                .chain(with_mode(restored.recursive, WatchMode::Recursive)),
        )?;
        let tagged = |paths: Vec<Bytes>, kind| paths.into_iter().map(move |path| (path, kind));
        let mut pending: Vec<(Bytes, RestoredKind)> = tagged(restored.data, RestoredKind::Data)
            .chain(tagged(restored.exists, RestoredKind::Exists))
            .chain(tagged(restored.children, RestoredKind::Children))
            .collect();
        // Deduplicate, so that a large znode is read only once.
        let mut seen = BTreeSet::new();
        pending.retain(|watch| seen.insert(watch.clone()));
        let mut revision = 0;
        let mut missed = Vec::<WatchEvent>::new();
        while !pending.is_empty() || revision == 0 {
            let tree = TreeView::current(&self.server.cell);
            revision = tree.revision();
            let mut nodes = BTreeSet::new();
            for (path, kind) in &pending {
                let Ok(node) = self.lookup(&tree, path, 0).await? else { continue };
                let may_read = node.as_ref().is_none_or(|node| self.may_read(path, &node.acl));
                match kind.change_since(node.map(|node| node.stat).as_ref(), restored.last_zxid) {
                    Some(change) if may_read => {
                        missed.push(WatchEvent { change, path: path.clone() })
                    }
                    // A client without read permission gets no event.
                    Some(_) => {}
                    None => drop(nodes.insert((kind.aspect(), path.clone()))),
                }
            }
            let stale_watches = self.watch_once(nodes, revision)?;
            pending.retain(|(path, kind)| stale_watches.contains(&(kind.aspect(), path.clone())));
        }
        self.catch_up(revision).await?;
        missed
            .iter()
            .for_each(|watch_event| response::write_event(&mut self.wire.output, watch_event, -1));
        response::write_reply(&mut self.wire.output, (xid, revision, 0), |_| {});
        Ok(())
    }
}

/// The type of a restored watch: data, existence or children.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum RestoredKind {
    Data,
    Exists,
    Children,
}

impl RestoredKind {
    fn aspect(self) -> WatchAspect {
        match self {
            RestoredKind::Data | RestoredKind::Exists => WatchAspect::Node,
            RestoredKind::Children => WatchAspect::Children,
        }
    }

    /// Returns the change since revision `seen_zxid`, if any.
    fn change_since(self, current_stat: Option<&ZnodeStat>, seen_zxid: i64) -> Option<EventType> {
        match (self, current_stat) {
            (RestoredKind::Exists, current_stat) => current_stat.map(|_| EventType::Created),
            (_, None) => Some(EventType::Deleted),
            (RestoredKind::Data, Some(stat)) => (stat.mzxid > seen_zxid).then_some(EventType::Data),
            (RestoredKind::Children, Some(stat)) => {
                (stat.pzxid > seen_zxid).then_some(EventType::Children)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missed_changes_are_detected_by_revision() {
        let stat = ZnodeStat { mzxid: 5, pzxid: 9, ..ZnodeStat::default() };
        for (kind, now, seen_zxid, change) in [
            (RestoredKind::Data, Some(&stat), 5, None),
            (RestoredKind::Data, Some(&stat), 4, Some(EventType::Data)),
            (RestoredKind::Data, None, 9, Some(EventType::Deleted)),
            (RestoredKind::Exists, None, 1, None),
            (RestoredKind::Exists, Some(&stat), 9, Some(EventType::Created)),
            (RestoredKind::Children, Some(&stat), 8, Some(EventType::Children)),
            (RestoredKind::Children, Some(&stat), 9, None),
            (RestoredKind::Children, None, 9, Some(EventType::Deleted)),
        ] {
            assert_eq!(kind.change_since(now, seen_zxid), change, "{kind:?} {now:?} {seen_zxid}");
        }
    }
}
