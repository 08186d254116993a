//! Collects each member's signals, either directly or through another member that can still reach
//! it. A member that shuts down reports its reason.

use crate::sampler::{SignalSampler, format_id, unix_ms};
use crate::{FetchFn, SIGNALS_PATH, WRITES_PATH};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};
use synod_diagnose::{Node, NodeExit, Signals};
use synod_formats::Address;
use synod_kv_runtime::MemberHandle;
use synod_kv_services::RareWrite;
use tokio::net::TcpStream;

/// How long a member's last signals are reused while it is too busy to respond but peers still hear
/// from it.
const SIGNALS_TTL: Duration = Duration::from_secs(10);
/// How long a stopping node waits for the others to fetch its shutdown reason.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(1);
/// A member that peers still hear from this long after it announced its shutdown is considered
/// running again. It may only be slow to stop, so its reason is kept until `SHUTDOWN_TTL`.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(10);
const SHUTDOWN_TTL: Duration = Duration::from_secs(60);
/// Timeout of the closed-port probe. A host refuses a connection immediately.
const PROBE_TIMEOUT: Duration = Duration::from_millis(200);

/// A client for querying the cluster's members.
#[derive(Clone)]
pub struct SignalCollector {
    pub(crate) handle: MemberHandle,
    pub(crate) sampler: SignalSampler,
    pub(crate) fetch: FetchFn,
    /// Shutdown reason and time of each stopped member, by ID.
    shutdowns: Arc<Mutex<BTreeMap<String, (String, Instant)>>>,
    /// Each member's last signals and the time they were received.
    last_reports: Arc<Mutex<BTreeMap<String, (Node, Instant)>>>,
    /// Members that are starting, with the time this was first seen.
    starting: Arc<Mutex<BTreeMap<String, Instant>>>,
}

/// Returns whether a connection to this URL is refused.
async fn is_closed(url: &str) -> bool {
    let Some(address) = Address::parse(url) else { return false };
    let dialed = tokio::time::timeout(PROBE_TIMEOUT, TcpStream::connect(address.to_string())).await;
    dialed.is_ok_and(|dialed| dialed.is_err_and(|e| e.kind() == ErrorKind::ConnectionRefused))
}

/// Replaces the member IDs in an event with member names.
pub(crate) fn replace_ids(event: String, nodes: &[Node]) -> String {
    let named_nodes = nodes.iter().filter(|node| !node.name.is_empty());
    named_nodes.fold(event, |event, node| event.replace(&format!("n{}", node.id), &node.name))
}

impl SignalCollector {
    pub(crate) fn new(
        handle: MemberHandle,
        sampler: SignalSampler,
        fetch: FetchFn,
    ) -> SignalCollector {
        let (shutdowns, last_reports, starting) = Default::default();
        SignalCollector { handle, sampler, fetch, shutdowns, last_reports, starting }
    }

    fn shutdowns(&self) -> MutexGuard<'_, BTreeMap<String, (String, Instant)>> {
        self.shutdowns.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn last_reports(&self) -> MutexGuard<'_, BTreeMap<String, (Node, Instant)>> {
        self.last_reports.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn retain_members(&self, list: &[Node]) {
        let listed = |id: &String| list.iter().any(|node| node.id == *id);
        self.shutdowns().retain(|id, _| listed(id));
        self.last_reports().retain(|id, _| listed(id));
    }

    /// Returns each member's ID, name and client URL, sorted by name.
    pub(crate) fn list(&self) -> Vec<Node> {
        let published = self.handle.published();
        let members = published.members().values().map(|member| {
            let url = member.client_urls.first().cloned().unwrap_or_default();
            Node {
                id: format_id(Some(member.id)),
                name: member.name.clone(),
                url: url.trim_end_matches('/').to_owned(),
                ..Node::default()
            }
        });
        let mut members: Vec<Node> = members.collect();
        members.sort_by(|a, b| a.name.cmp(&b.name));
        members
    }

    /// Returns all members, with the signals of those reachable directly or through another member.
    pub(crate) async fn nodes(&self) -> Vec<Node> {
        let list = self.list();
        self.retain_members(&list);
        let mut nodes = self.poll_all(list, |node| format!("{}{SIGNALS_PATH}", node.url)).await;
        // Other members may reach a node that this one cannot.
        let reaches = |node: &Node, other: &Node| {
            let peers = node.signals.iter().flat_map(|signals| &signals.peers);
            peers.into_iter().any(|p| p.id == other.id && p.connected && !p.suspected)
        };
        for i in 0..nodes.len() {
            let since_exit =
                Duration::from_millis(nodes[i].exit.as_ref().map_or(0, |end| end.ago_ms));
            if since_exit > SHUTDOWN_GRACE
                && nodes.iter().any(|observer| reaches(observer, &nodes[i]))
            {
                nodes[i].exit = None;
                if since_exit > SHUTDOWN_TTL {
                    self.shutdowns().remove(&nodes[i].id);
                }
            }
        }
        let relays: BTreeMap<String, (String, String)> = nodes
            .iter()
            .filter(|node| node.signals.is_none() && node.exit.is_none())
            .filter_map(|node| {
                let relay = nodes
                    .iter()
                    .find(|observer| !self.is_local(observer) && reaches(observer, node))?;
                let url = format!("{}{SIGNALS_PATH}?of={}", relay.url, node.id);
                Some((node.id.clone(), (relay.name.clone(), url)))
            })
            .collect();
        if !relays.is_empty() {
            let direct: BTreeMap<String, String> =
                nodes.iter().map(|node| (node.id.clone(), node.answered_by.clone())).collect();
            let (silent, others) = nodes.into_iter().partition(|n| relays.contains_key(&n.id));
            let relayed = self.poll_all(silent, |node| relays[&node.id].1.clone()).await;
            let relayed = relayed.into_iter().map(|node| {
                let relayed_by =
                    node.signals.as_ref().map_or(String::new(), |_| relays[&node.id].0.clone());
                let answered_by = direct.get(&node.id).cloned().unwrap_or_default();
                // Peers hear from this member, so an old shutdown reason no longer applies.
                let is_recent =
                    |end: &NodeExit| Duration::from_millis(end.ago_ms) <= SHUTDOWN_GRACE;
                Node { relayed_by, answered_by, exit: node.exit.clone().filter(is_recent), ..node }
            });
            nodes = relayed.chain(others).collect();
            nodes.sort_by(|a, b| a.name.cmp(&b.name));
        }
        self.mark_starting(&mut nodes).await;
        let mut last = self.last_reports();
        for node in &mut nodes {
            if node.signals.is_some() {
                last.insert(node.id.clone(), (node.clone(), Instant::now()));
            } else if relays.contains_key(&node.id)
                && node.starting_for_ms.is_none()
                && node.answered_by.is_empty()
                && let Some((before, time)) = last.get(&node.id)
                && time.elapsed() < SIGNALS_TTL
            {
                node.clone_from(before);
            }
        }
        nodes
    }

    /// Marks members that are starting. A node opens its peer port first, and its client port after
    /// loading its data. A stalled node has both open, and a stopped node neither.
    async fn mark_starting(&self, nodes: &mut [Node]) {
        let local_signals =
            nodes.iter().find(|node| self.is_local(node)).and_then(|node| node.signals.as_ref());
        let peers =
            local_signals.map(|local_signals| local_signals.peers.clone()).unwrap_or_default();
        let mut starting_ids = Vec::new();
        for node in nodes.iter().filter(|node| node.signals.is_none()) {
            let Some(peer) = peers.iter().find(|peer| peer.id == node.id) else { continue };
            // A stopping node also has only its peer port open, since it closes the ports in
            // reverse order.
            let is_stopping = node.exit.is_some() && !peer.unresponsive;
            if !peer.refused && !peer.wrong_member && !is_stopping && is_closed(&node.url).await {
                starting_ids.push(node.id.clone());
            }
        }
        let mut starting = self.starting.lock().unwrap_or_else(PoisonError::into_inner);
        starting.retain(|id, _| starting_ids.contains(id));
        for node in nodes.iter_mut().filter(|node| starting_ids.contains(&node.id)) {
            let since = starting.entry(node.id.clone()).or_insert_with(Instant::now);
            node.starting_for_ms = Some(since.elapsed().as_millis() as u64);
        }
    }

    /// Returns this node's signals.
    pub fn local_signals(&self) -> Signals {
        self.sampler.signals()
    }

    /// Returns this node's latest rare writes.
    pub fn local_writes(&self) -> Vec<RareWrite> {
        self.sampler.config.rare_writes.recent()
    }

    /// Fetches each member's new rare writes. `seen` maps each member to the time of its latest
    /// fetched write, and is updated.
    pub(crate) async fn new_writes(
        &self,
        nodes: &[Node],
        seen: &mut BTreeMap<String, u64>,
    ) -> Vec<RareWrite> {
        seen.retain(|id, _| nodes.iter().any(|node| node.id == *id));
        let mut gathered = Vec::new();
        for node in nodes {
            let latest_ms = node.signals.as_ref().map_or(0, |signals| signals.rare_write_ms);
            let seen_ms = seen.get(&node.id).copied().unwrap_or(0);
            // Skip members that are reachable only through a relay, because they would delay every
            // round.
            if latest_ms == 0 || latest_ms == seen_ms || !node.relayed_by.is_empty() {
                continue;
            }
            let writes: Vec<RareWrite> = if self.is_local(node) {
                self.local_writes()
            } else {
                let text = (self.fetch)(format!("{}{WRITES_PATH}", node.url)).await;
                text.and_then(|text| serde_json::from_slice(&text).ok()).unwrap_or_default()
            };
            if let Some(last) = writes.last() {
                seen.insert(node.id.clone(), last.at_ms);
            }
            gathered.extend(writes.into_iter().filter(|write| write.at_ms > seen_ms));
        }
        gathered
    }

    /// Returns the recent decisions and slow requests of the named member.
    pub async fn events(&self, name: &str) -> Option<Bytes> {
        let text = self.fetch_page(name, "/synod/events").await?;
        Some(replace_ids(String::from_utf8_lossy(&text).into_owned(), &self.list()).into())
    }

    /// Fetches `path` from the named member. The request uses member credentials, which have full
    /// access.
    pub async fn fetch_page(&self, name: &str, path: &'static str) -> Option<Bytes> {
        let node = self.list().into_iter().find(|node| node.name == name)?;
        (self.fetch)(format!("{}{path}", node.url)).await
    }

    pub(crate) fn is_local(&self, node: &Node) -> bool {
        node.id == format_id(Some(self.handle.id()))
    }

    async fn poll_all(&self, nodes: Vec<Node>, url: impl Fn(&Node) -> String) -> Vec<Node> {
        let tasks = nodes.into_iter().map(|node| {
            let members = self.clone();
            let url = url(&node);
            synod_task::spawn(async move { members.poll(node, url).await })
        });
        let tasks: Vec<_> = tasks.collect();
        let mut nodes = Vec::new();
        for task in tasks {
            nodes.extend(task.await);
        }
        nodes
    }

    /// Fetches a member's signals and remembers any shutdown reason.
    async fn poll(&self, node: Node, url: String) -> Node {
        if self.is_local(&node) {
            return Node { signals: Some(self.sampler.signals()), ..node };
        }
        let sent_ms = unix_ms(SystemTime::now());
        let response = (self.fetch)(url).await;
        let signals = response.and_then(|a| serde_json::from_slice::<Signals>(&a).ok());
        // After a disk loss, a different member responds at the same address.
        let answered_by =
            signals.as_ref().map(|reported| reported.id.clone()).filter(|id| *id != node.id);
        let answered_by = answered_by.unwrap_or_default();
        let signals = signals.filter(|_| answered_by.is_empty());
        // Assume that the member read its clock halfway through the round trip.
        let midpoint_ms = sent_ms.midpoint(unix_ms(SystemTime::now())) as i64;
        let reported = signals.as_ref().map_or(0, |signals| signals.clock_ms) as i64;
        let ahead_ms = if reported > 0 { reported - midpoint_ms } else { 0 };
        let mut shutdowns = self.shutdowns();
        match &signals {
            Some(signals) if !signals.exit_reason.is_empty() => {
                shutdowns.insert(node.id.clone(), (signals.exit_reason.clone(), Instant::now()));
            }
            Some(_) => drop(shutdowns.remove(&node.id)),
            None => {}
        }
        let exit = shutdowns.get(&node.id).map(|(reason, time)| NodeExit {
            reason: reason.clone(),
            ago_ms: time.elapsed().as_millis() as u64,
        });
        let signals = signals.filter(|_| exit.is_none());
        Node { signals, ahead_ms, exit, answered_by, ..node }
    }

    /// Fetches one member's signals. The caller is either a node that cannot reach the member, or
    /// the member itself, which wants its shutdown reason fetched before it exits.
    pub async fn signals_of(&self, id: &str) -> Option<Signals> {
        let node = self.list().into_iter().find(|node| node.id == id)?;
        let url = format!("{}{SIGNALS_PATH}", node.url);
        // Spawn, so that the fetch continues if the stopping member disconnects.
        let members = self.clone();
        synod_task::spawn(async move { members.poll(node, url).await }).await.ok()?.signals
    }

    /// Announces this node's shutdown reason to the other members.
    pub(crate) async fn announce_shutdown(&self, reason: &str) {
        self.sampler.set_exit_reason(reason);
        let own_id = format_id(Some(self.handle.id()));
        let peers = self.list().into_iter().filter(|node| node.id != own_id);
        let requests = peers.map(|node| {
            synod_task::spawn((self.fetch)(format!("{}{SIGNALS_PATH}?of={own_id}", node.url)))
        });
        let requests: Vec<_> = requests.collect();
        let all_done = async {
            for request in requests {
                let _ = request.await;
            }
        };
        let _ = tokio::time::timeout(NOTIFY_TIMEOUT, all_done).await;
    }
}
