//! Collects each member's signals, either directly or through another member that can still reach
//! it. A member that shuts down reports its reason.

use crate::signals::{Watched, id, unix_ms};
use crate::{Ask, SIGNALS};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};
use synod_diagnose::{End, Node, Signals};
use synod_host::Handle;
use tokio::net::TcpStream;

/// How long a member's last signals are reused while it is too busy to respond but peers still hear
/// from it.
const TOLD_WITHIN: Duration = Duration::from_secs(10);
/// How long a stopping node waits for the others to fetch its shutdown reason.
const NOTICE_WITHIN: Duration = Duration::from_secs(1);
/// A member that peers still hear from this long after it announced its shutdown is considered
/// running again. It may only be slow to stop, so its reason is kept until `ENDED_AT_LAST`.
const ENDED_WITHIN: Duration = Duration::from_secs(10);
const ENDED_AT_LAST: Duration = Duration::from_secs(60);
/// Timeout of the closed-port probe. A host refuses a connection immediately.
const REFUSED_WITHIN: Duration = Duration::from_millis(200);

/// A client for querying the cluster's members.
#[derive(Clone)]
pub(crate) struct Members {
    pub handle: Handle,
    pub watched: Watched,
    pub ask: Ask,
    /// Shutdown reason and time of each stopped member, by ID.
    ended: Arc<Mutex<BTreeMap<String, (String, Instant)>>>,
    /// Each member's last signals and the time they were received.
    last: Arc<Mutex<BTreeMap<String, (Node, Instant)>>>,
    /// Members that are starting, with the time this was first seen.
    starting: Arc<Mutex<BTreeMap<String, Instant>>>,
}

/// Returns whether a connection to this URL is refused.
async fn is_closed(url: &str) -> bool {
    let address = url.split_once("://").map_or(url, |(_, address)| address);
    let dialled = tokio::time::timeout(REFUSED_WITHIN, TcpStream::connect(address)).await;
    dialled.is_ok_and(|dialled| dialled.is_err_and(|e| e.kind() == ErrorKind::ConnectionRefused))
}

/// Replaces the member IDs in an event with member names.
pub(crate) fn in_names(event: String, nodes: &[Node]) -> String {
    let known = nodes.iter().filter(|node| !node.name.is_empty());
    known.fold(event, |event, node| event.replace(&format!("n{}", node.id), &node.name))
}

impl Members {
    pub fn new(handle: Handle, watched: Watched, ask: Ask) -> Members {
        let (ended, last, starting) = Default::default();
        Members { handle, watched, ask, ended, last, starting }
    }

    fn ended(&self) -> MutexGuard<'_, BTreeMap<String, (String, Instant)>> {
        self.ended.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn last(&self) -> MutexGuard<'_, BTreeMap<String, (Node, Instant)>> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn forget_all_but(&self, list: &[Node]) {
        let listed = |id: &String| list.iter().any(|node| node.id == *id);
        self.ended().retain(|id, _| listed(id));
        self.last().retain(|id, _| listed(id));
    }

    /// Returns each member's ID, name and client URL, sorted by name.
    pub fn list(&self) -> Vec<Node> {
        let published = self.handle.published();
        let all = published.members().values().map(|member| {
            let url = member.client_urls.first().cloned().unwrap_or_default();
            Node {
                id: id(Some(member.id)),
                name: member.name.clone(),
                url: url.trim_end_matches('/').to_owned(),
                ..Node::default()
            }
        });
        let mut all: Vec<Node> = all.collect();
        all.sort_by(|a, b| a.name.cmp(&b.name));
        all
    }

    /// Returns all members, with the signals of those reachable directly or through another member.
    pub async fn nodes(&self) -> Vec<Node> {
        let list = self.list();
        self.forget_all_but(&list);
        let mut nodes = self.ask_each(list, |node| format!("{}{SIGNALS}", node.url)).await;
        // Other members may reach a node that this one cannot.
        let reaches = |node: &Node, other: &Node| {
            let peers = node.signals.iter().flat_map(|signals| &signals.peers);
            peers.into_iter().any(|p| p.id == other.id && p.connected && !p.suspected)
        };
        for i in 0..nodes.len() {
            let ago = Duration::from_millis(nodes[i].ended.as_ref().map_or(0, |end| end.ago_ms));
            if ago > ENDED_WITHIN && nodes.iter().any(|by| reaches(by, &nodes[i])) {
                nodes[i].ended = None;
                if ago > ENDED_AT_LAST {
                    self.ended().remove(&nodes[i].id);
                }
            }
        }
        let asked: BTreeMap<String, (String, String)> = nodes
            .iter()
            .filter(|node| node.signals.is_none() && node.ended.is_none())
            .filter_map(|node| {
                let by = nodes.iter().find(|by| !self.is_own(by) && reaches(by, node))?;
                let url = format!("{}{SIGNALS}?of={}", by.url, node.id);
                Some((node.id.clone(), (by.name.clone(), url)))
            })
            .collect();
        if !asked.is_empty() {
            let straight: BTreeMap<String, String> =
                nodes.iter().map(|node| (node.id.clone(), node.instead.clone())).collect();
            let (silent, others) = nodes.into_iter().partition(|n| asked.contains_key(&n.id));
            let told = self.ask_each(silent, |node| asked[&node.id].1.clone()).await;
            let told = told.into_iter().map(|node| {
                let by = node.signals.as_ref().map_or(String::new(), |_| asked[&node.id].0.clone());
                let instead = straight.get(&node.id).cloned().unwrap_or_default();
                Node { by, instead, ..node }
            });
            nodes = told.chain(others).collect();
            nodes.sort_by(|a, b| a.name.cmp(&b.name));
        }
        self.mark_starting(&mut nodes).await;
        let mut last = self.last();
        for node in &mut nodes {
            if node.signals.is_some() {
                last.insert(node.id.clone(), (node.clone(), Instant::now()));
            } else if asked.contains_key(&node.id)
                && node.starts_ms.is_none()
                && node.instead.is_empty()
                && let Some((before, at)) = last.get(&node.id)
                && at.elapsed() < TOLD_WITHIN
            {
                node.clone_from(before);
            }
        }
        nodes
    }

    /// Marks members that are starting. A node opens its peer port first, and its client port after
    /// loading its data. A stalled node has both open, and a stopped node neither.
    async fn mark_starting(&self, nodes: &mut [Node]) {
        let own =
            nodes.iter().find(|node| self.is_own(node)).and_then(|node| node.signals.as_ref());
        let peers = own.map(|own| own.peers.clone()).unwrap_or_default();
        let mut starts = Vec::new();
        for node in nodes.iter().filter(|node| node.signals.is_none()) {
            let Some(peer) = peers.iter().find(|peer| peer.id == node.id) else { continue };
            // A stopping node also has only its peer port open, since it closes the ports in
            // reverse order.
            let stops = node.ended.is_some() && !peer.mute;
            if !peer.refused && !peer.another && !stops && is_closed(&node.url).await {
                starts.push(node.id.clone());
            }
        }
        let mut starting = self.starting.lock().unwrap_or_else(PoisonError::into_inner);
        starting.retain(|id, _| starts.contains(id));
        for node in nodes.iter_mut().filter(|node| starts.contains(&node.id)) {
            let since = starting.entry(node.id.clone()).or_insert_with(Instant::now);
            node.starts_ms = Some(since.elapsed().as_millis() as u64);
        }
    }

    /// Returns the recent decisions and slow requests of the named member.
    pub async fn events(&self, name: &str) -> Option<Bytes> {
        let text = self.page(name, "/synod/events").await?;
        Some(in_names(String::from_utf8_lossy(&text).into_owned(), &self.list()).into())
    }

    /// Fetches `path` from the named member. The request uses member credentials, which have full
    /// access.
    pub async fn page(&self, name: &str, path: &'static str) -> Option<Bytes> {
        let node = self.list().into_iter().find(|node| node.name == name)?;
        (self.ask)(format!("{}{path}", node.url)).await
    }

    pub fn is_own(&self, node: &Node) -> bool {
        node.id == id(Some(self.handle.id()))
    }

    async fn ask_each(&self, nodes: Vec<Node>, url: impl Fn(&Node) -> String) -> Vec<Node> {
        let asked = nodes.into_iter().map(|node| {
            let (members, url) = (self.clone(), url(&node));
            tokio::spawn(async move { members.ask(node, url).await })
        });
        let asked: Vec<_> = asked.collect();
        let mut nodes = Vec::new();
        for one in asked {
            nodes.extend(one.await);
        }
        nodes
    }

    /// Fetches a member's signals and remembers any shutdown reason.
    async fn ask(&self, node: Node, url: String) -> Node {
        if self.is_own(&node) {
            return Node { signals: Some(self.watched.signals()), ..node };
        }
        let asked = unix_ms(SystemTime::now());
        let answer = (self.ask)(url).await;
        let signals = answer.and_then(|a| serde_json::from_slice::<Signals>(&a).ok());
        // After a disk loss, a different member responds at the same address.
        let instead = signals.as_ref().map(|told| told.id.clone()).filter(|id| *id != node.id);
        let instead = instead.unwrap_or_default();
        let signals = signals.filter(|_| instead.is_empty());
        // Assume that the member read its clock halfway through the round trip.
        let middle = asked.midpoint(unix_ms(SystemTime::now())) as i64;
        let told = signals.as_ref().map_or(0, |signals| signals.clock_ms) as i64;
        let ahead_ms = if told > 0 { told - middle } else { 0 };
        let mut ended = self.ended();
        match &signals {
            Some(signals) if !signals.ends.is_empty() => {
                ended.insert(node.id.clone(), (signals.ends.clone(), Instant::now()));
            }
            Some(_) => drop(ended.remove(&node.id)),
            None => {}
        }
        let end = ended
            .get(&node.id)
            .map(|(why, at)| End { why: why.clone(), ago_ms: at.elapsed().as_millis() as u64 });
        let signals = signals.filter(|_| end.is_none());
        Node { signals, ahead_ms, ended: end, instead, ..node }
    }

    /// Fetches one member's signals. The caller is either a node that cannot reach the member, or
    /// the member itself, which wants its shutdown reason fetched before it exits.
    pub async fn one(&self, id: &str) -> Option<Signals> {
        let node = self.list().into_iter().find(|node| node.id == id)?;
        let url = format!("{}{SIGNALS}", node.url);
        // Spawn, so that the fetch continues if the stopping member disconnects.
        let members = self.clone();
        tokio::spawn(async move { members.ask(node, url).await }).await.ok()?.signals
    }

    /// Announces this node's shutdown reason to the other members.
    pub async fn end(&self, why: &str) {
        self.watched.end(why);
        let own = id(Some(self.handle.id()));
        let others = self.list().into_iter().filter(|node| node.id != own);
        let told =
            others.map(|node| tokio::spawn((self.ask)(format!("{}{SIGNALS}?of={own}", node.url))));
        let told: Vec<_> = told.collect();
        let all = async {
            for one in told {
                let _ = one.await;
            }
        };
        let _ = tokio::time::timeout(NOTICE_WITHIN, all).await;
    }
}
