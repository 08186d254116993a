//! Handles reads and watch requests.

use crate::answer;
use crate::ask::{Ask, GET_CHILDREN, GET_DATA, Watched, code, is_path};
use crate::budget::{
    CHILDREN, LARGE_RESPONSE_WAIT, LARGE_RESPONSES, Limit, RESPONSE_BYTES, RESTORED_WATCHES,
    SMALL_RESPONSE_BYTES,
};
use crate::connection::{Connection, broken, failed};
use crate::jute::Put;
use crate::watches::{Change, Mode, News, Of};
use crate::{auth, server::Inner};
use bytes::{BufMut, Bytes, BytesMut};
use std::collections::BTreeSet;
use std::io;
use synod_mvcc::{ZnodeStat, perms};
use synod_services::Kind;
use synod_services::access::ResourcePolicy;
use synod_services::znode::{Node, Tree};
use tokio::task::coop::consume_budget;
use tokio::time::timeout;

/// Bytes of a response's header, a `Stat` and other fields of fixed size, at most.
const FIXED_BYTES: usize = 128;

/// The encoded size of a list of names.
fn list_bytes<'n>(names: impl IntoIterator<Item = &'n Bytes>) -> usize {
    names.into_iter().map(|name| 4 + name.len()).sum()
}

impl Connection<'_> {
    pub async fn answer_read(&mut self, xid: i32, ask: Ask) -> io::Result<()> {
        match ask {
            Ask::SetWatches(watched) => self.set_watches(xid, watched).await,
            Ask::AddWatch { path, mode } => {
                let revision = self.watch_on([(path, mode)])?;
                self.hear(revision)?;
                let head = (xid, revision, 0);
                answer::reply(&mut self.wire.goes, head, |out| out.put_i32(0));
                Ok(())
            }
            Ask::Watches { path, ways, ends } => {
                let is_watched = self.server.follow.watched(self.client, &path, ways, ends);
                self.bare(xid, if is_watched { 0 } else { code::NO_WATCHER })
            }
            Ask::WhoAmI => {
                let ids = self.ids.clone();
                self.reply(xid, 0, |out| answer::known(out, &ids))
            }
            Ask::Ephemerals { prefix } => {
                let tree = Tree::now(&self.server.cell);
                let mut paths = tree.ephemerals(&self.session).map_err(failed)?;
                paths.retain(|path| path.starts_with(&prefix));
                if !self.reserve(list_bytes(&paths)).await? {
                    return self.refuse(xid, RESPONSE_BYTES);
                }
                self.catch_up(tree.revision()).await?;
                let head = (xid, tree.revision(), 0);
                answer::reply(&mut self.wire.goes, head, |out| answer::names(out, paths.iter()));
                Ok(())
            }
            Ask::Reads(reads) => self.answer_reads(xid, reads).await,
            of_one_node => self.answer_about(xid, of_one_node).await,
        }
    }

    /// Looks up a node. Returns an error code if the client has none of `perms`.
    async fn look(
        &self,
        tree: &Tree,
        path: &Bytes,
        perms: i32,
    ) -> io::Result<Result<Option<Node>, i32>> {
        // Yield cooperatively: reads rarely block, so a request with many would starve other
        // clients.
        consume_budget().await;
        if !is_path(path, false) {
            return Ok(Ok(None));
        }
        if !self.authorize_read(path, ResourcePolicy::Abstains) {
            return Ok(Err(code::NO_AUTH));
        }
        match tree.node(path).await {
            // The right was withdrawn after the check above.
            Err(e) if matches!(e.kind(), Kind::PermissionDenied | Kind::Unauthenticated) => {
                Ok(Err(code::NO_AUTH))
            }
            Ok(Some(node))
                if perms != 0
                    && !node.acl.allows(&self.ids, perms)
                    && !self.authorize_read(path, ResourcePolicy::Denies) =>
            {
                Ok(Err(code::NO_AUTH))
            }
            found => found.map(Ok).map_err(failed),
        }
    }

    /// Returns the bytes left for the current response after `used`.
    fn room(&self, used: usize) -> usize {
        let is_large = self.wire.large_response.is_some();
        let max = if is_large { RESPONSE_BYTES.max } else { SMALL_RESPONSE_BYTES };
        max.saturating_sub(used + FIXED_BYTES)
    }

    /// Acquires a large-response permit; returns `false` if one is already held. If none is
    /// available, closes the connection, the only error that all clients retry.
    async fn enlarge(&mut self) -> io::Result<bool> {
        if self.wire.large_response.is_some() {
            return Ok(false);
        }
        let turn = self.server.large_responses.clone().acquire_owned();
        let Ok(Ok(permit)) = timeout(LARGE_RESPONSE_WAIT, turn).await else {
            return Err(LARGE_RESPONSES.disconnect());
        };
        self.wire.large_response = Some(permit);
        Ok(true)
    }

    /// Returns whether the present response may have this size.
    async fn reserve(&mut self, bytes: usize) -> io::Result<bool> {
        while bytes > self.room(0) {
            if !self.enlarge().await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Appends the names of a node's children to a response, unless that exceeds a limit.
    async fn children(
        &mut self,
        tree: &Tree,
        path: &[u8],
        node: &Node,
        out: &mut BytesMut,
    ) -> io::Result<Result<(), Limit>> {
        if let Err(limit) = CHILDREN.check(node.stat.children as usize) {
            return Ok(Err(limit));
        }
        let (server, pzxid) = (self.server, node.stat.pzxid);
        server.follow.until(tree.revision()).await;
        loop {
            let room = self.room(out.len());
            let cached = server.follow.listed(path, pzxid, |names| {
                let fits = list_bytes(names) <= room;
                if fits {
                    answer::names(out, names.iter());
                }
                fits
            });
            if cached == Some(true) {
                return Ok(Ok(()));
            }
            if cached.is_none() {
                let names = tree.children(path, usize::MAX, room).await.map_err(failed)?;
                if list_bytes(&names) <= room {
                    server.follow.list(server.cell.handle(), path, pzxid, tree.revision(), &names);
                    answer::names(out, names.iter());
                    return Ok(Ok(()));
                }
            }
            if !self.enlarge().await? {
                return Ok(Err(RESPONSE_BYTES));
            }
        }
    }

    async fn answer_about(&mut self, xid: i32, ask: Ask) -> io::Result<()> {
        let (path, of, needed) = match &ask {
            Ask::Exists { path, watch } | Ask::Data { path, watch } => {
                (path, watch.then_some(Of::Node), perms::READ)
            }
            Ask::Children { path, watch, .. } => (path, watch.then_some(Of::Children), perms::READ),
            Ask::Acl { path } => (path, None, perms::READ | perms::ADMIN),
            Ask::CountBelow { path } => (path, None, perms::READ),
            _ => return Err(broken("this is no read")),
        };
        let (tree, found) = loop {
            let tree = Tree::now(&self.server.cell);
            let found = match self.look(&tree, path, needed).await? {
                Ok(found) => found,
                Err(error) => return self.bare(xid, error),
            };
            // Only `exists` sets a watch on a missing node.
            let of = of.filter(|_| found.is_some() || matches!(ask, Ask::Exists { .. }));
            let nodes: BTreeSet<_> = of.into_iter().map(|of| (of, path.clone())).collect();
            if nodes.is_empty() || self.watch(nodes, tree.revision())?.is_empty() {
                break (tree, found);
            }
        };
        let (mut names, mut below) = (BytesMut::new(), 0);
        match (&ask, &found) {
            (Ask::Children { .. }, Some(node)) => {
                if let Err(limit) = self.children(&tree, path, node, &mut names).await? {
                    return self.refuse(xid, limit);
                }
            }
            (Ask::CountBelow { .. }, Some(_)) if !self.authorize_read_below(path) => {
                return self.bare(xid, code::NO_AUTH);
            }
            (Ask::CountBelow { .. }, Some(_)) => {
                below = tree.count_below(path).await.map_err(failed)?
            }
            _ => {}
        }
        self.catch_up(tree.revision()).await?;
        let Some(node) = found else {
            answer::reply(&mut self.wire.goes, (xid, tree.revision(), code::NO_NODE), |_| {});
            return Ok(());
        };
        answer::reply(&mut self.wire.goes, (xid, tree.revision(), 0), |out| match ask {
            Ask::Data { .. } => {
                out.buffer(node.data().as_deref());
                answer::stat(out, &node.stat);
            }
            Ask::Acl { .. } => {
                let entries = node.acl.entries();
                let is_admin = node.acl.allows(&self.ids, perms::ADMIN);
                answer::acl(out, &if is_admin { entries } else { auth::veiled(entries) });
                answer::stat(out, &node.stat);
            }
            Ask::Children { stat, .. } => {
                out.put_slice(&names);
                if stat {
                    answer::stat(out, &node.stat);
                }
            }
            Ask::CountBelow { .. } => out.put_i32(below as i32),
            _ => answer::stat(out, &node.stat),
        });
        Ok(())
    }

    /// Handles `multiRead`: all reads use one snapshot, and each has its own error.
    async fn answer_reads(&mut self, xid: i32, reads: Vec<(Bytes, Of)>) -> io::Result<()> {
        let (tree, mut all) = (Tree::now(&self.server.cell), BytesMut::new());
        for (path, of) in reads {
            match (self.look(&tree, &path, perms::READ).await?, of) {
                (Ok(Some(node)), Of::Node) => {
                    if !self.reserve(all.len() + node.stat.data_length as usize).await? {
                        return self.refuse(xid, RESPONSE_BYTES);
                    }
                    answer::part(&mut all, GET_DATA);
                    all.buffer(node.data().as_deref());
                    answer::stat(&mut all, &node.stat);
                }
                (Ok(Some(node)), Of::Children) => {
                    answer::part(&mut all, GET_CHILDREN);
                    if let Err(limit) = self.children(&tree, &path, &node, &mut all).await? {
                        return self.refuse(xid, limit);
                    }
                }
                (Ok(None), _) => answer::failed_part(&mut all, code::NO_NODE),
                (Err(error), _) => answer::failed_part(&mut all, error),
            }
        }
        answer::last_part(&mut all);
        self.catch_up(tree.revision()).await?;
        let head = (xid, tree.revision(), 0);
        answer::reply(&mut self.wire.goes, head, |out| out.put_slice(&all));
        Ok(())
    }

    /// Sets watches as of revision `seen`, and returns the nodes that must be read again.
    fn watch(&self, nodes: BTreeSet<(Of, Bytes)>, seen: i64) -> io::Result<BTreeSet<(Of, Bytes)>> {
        let Inner { cell, follow, .. } = &**self.server;
        follow.watch(cell.handle(), self.client, nodes, seen).map_err(Limit::disconnect)
    }

    fn watch_on(&self, nodes: impl IntoIterator<Item = (Bytes, Mode)>) -> io::Result<i64> {
        self.server.follow.watch_on(self.client, nodes).map_err(Limit::disconnect)
    }

    /// Handles `setWatches`: fires the events that the client missed and restores the other
    /// watches.
    async fn set_watches(&mut self, xid: i32, watched: Watched) -> io::Result<()> {
        let lists =
            [&watched.data, &watched.missing, &watched.children, &watched.always, &watched.below];
        // Clients ignore an error in the response, and would wait for events that never come.
        RESTORED_WATCHES.check(lists.into_iter().map(Vec::len).sum()).map_err(Limit::disconnect)?;
        // Persistent watches do not replay missed events.
        let on = |paths: Vec<Bytes>, mode| paths.into_iter().map(move |path| (path, mode));
        self.watch_on(on(watched.always, Mode::Always).chain(on(watched.below, Mode::Below)))?;
        let of = |paths: Vec<Bytes>, was| paths.into_iter().map(move |path| (path, was));
        let mut left: Vec<(Bytes, Was)> = of(watched.data, Was::There)
            .chain(of(watched.missing, Was::Missing))
            .chain(of(watched.children, Was::Parent))
            .collect();
        // A large znode is read once, however often it is named.
        let mut named = BTreeSet::new();
        left.retain(|watch| named.insert(watch.clone()));
        let (mut revision, mut missed) = (0, Vec::<News>::new());
        while !left.is_empty() || revision == 0 {
            let tree = Tree::now(&self.server.cell);
            revision = tree.revision();
            let mut nodes = BTreeSet::new();
            for (path, was) in &left {
                let Ok(node) = self.look(&tree, path, 0).await? else { continue };
                let may_read = node.as_ref().is_none_or(|node| self.may_read(path, &node.acl));
                match was.changed(node.map(|node| node.stat).as_ref(), watched.seen) {
                    Some(change) if may_read => missed.push(News { change, path: path.clone() }),
                    // A client without read permission gets no event.
                    Some(_) => {}
                    None => drop(nodes.insert((was.of(), path.clone()))),
                }
            }
            let late = self.watch(nodes, revision)?;
            left.retain(|(path, was)| late.contains(&(was.of(), path.clone())));
        }
        self.catch_up(revision).await?;
        missed.iter().for_each(|news| answer::event(&mut self.wire.goes, news, -1));
        answer::reply(&mut self.wire.goes, (xid, revision, 0), |_| {});
        Ok(())
    }
}

/// The type of a restored watch: data, existence or children.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Was {
    There,
    Missing,
    Parent,
}

impl Was {
    fn of(self) -> Of {
        match self {
            Was::There | Was::Missing => Of::Node,
            Was::Parent => Of::Children,
        }
    }

    /// Returns the change since revision `seen`, if any.
    fn changed(self, now: Option<&ZnodeStat>, seen: i64) -> Option<Change> {
        match (self, now) {
            (Was::Missing, now) => now.map(|_| Change::Created),
            (_, None) => Some(Change::Deleted),
            (Was::There, Some(stat)) => (stat.mzxid > seen).then_some(Change::Data),
            (Was::Parent, Some(stat)) => (stat.pzxid > seen).then_some(Change::Children),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_missed_is_known_by_revisions() {
        let stat = ZnodeStat { mzxid: 5, pzxid: 9, ..ZnodeStat::default() };
        for (was, now, seen, change) in [
            (Was::There, Some(&stat), 5, None),
            (Was::There, Some(&stat), 4, Some(Change::Data)),
            (Was::There, None, 9, Some(Change::Deleted)),
            (Was::Missing, None, 1, None),
            (Was::Missing, Some(&stat), 9, Some(Change::Created)),
            (Was::Parent, Some(&stat), 8, Some(Change::Children)),
            (Was::Parent, Some(&stat), 9, None),
            (Was::Parent, None, 9, Some(Change::Deleted)),
        ] {
            assert_eq!(was.changed(now, seen), change, "{was:?} {now:?} {seen}");
        }
    }
}
