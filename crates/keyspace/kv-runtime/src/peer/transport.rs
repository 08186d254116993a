//! Peer connections. Each member dials every other member, sends on outbound connections and reads
//! from inbound ones. Message loss is allowed, so a full queue or a broken connection drops
//! messages.

use crate::core_loop::CoreMessage;
use crate::mailbox::Mailbox;
use crate::metrics::{MemberMetrics, PeerMetrics};
use crate::peer::quiescence::{QUIESCE_CELL, QuiesceSignal};
use crate::peer::relay::{RELAY_CELL, RelayedMessage, Route, RouteState};
use crate::peer::state_check::WireDurableState;
use crate::wire::{Handshake, HandshakeResponse, MAGIC, put_frame, read_json, write_json};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::rc::Rc;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};
use synod_base::NodeId;
use synod_facts::previous::SUPERSEDED;
use synod_formats::Address;
use synod_kv_coordination::{HeartbeatMonitor, LivenessChange, PhiOptions, Suspicion};
use synod_kv_replica::{CellEvent, PeerMessage};
use synod_tls::{Stream, Tls};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// Maximum bytes queued for one peer. Further messages are dropped.
const QUEUE_BYTES_MAX: usize = 32 << 20;
const DIAL_TIMEOUT: Duration = Duration::from_millis(1_000);
const DIAL_BACKOFF_MIN: Duration = Duration::from_millis(20);
const DIAL_BACKOFF_MAX: Duration = Duration::from_millis(500);
/// The TCP user timeout. After a silent partition, it triggers a reconnect instead of waiting for
/// TCP's backoff.
const TCP_USER_TIMEOUT: Duration = Duration::from_millis(2_000);

/// The probe interval. Echoes serve as the peer's heartbeats and measure the round-trip time.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// The probe interval while the cell is quiesced.
const QUIESCED_PROBE_INTERVAL: Duration = Duration::from_millis(2_000);
/// The echo timeout that wakes a quiesced cell. It is long so that a busy machine does not wake
/// every cell.
const QUIESCED_ECHO_TIMEOUT_MS: u64 = 1_000;
/// The assumed echo interval before the first echo, since the peer may still be starting.
const FIRST_ECHO_MS: u64 = 1_000;
/// The reserved cell number of probe frames, which are answered with one byte.
pub(super) const PROBE_CELL: u32 = u32::MAX;

struct Link {
    queue: Rc<SendQueue>,
    metrics: Arc<PeerMetrics>,
    task: JoinHandle<()>,
}

/// The reason why dialling a peer failed although its machine is reachable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DialFailure {
    /// The connection is refused.
    Refused,
    /// The connection is accepted, but the process is unresponsive.
    Unresponsive,
    /// Another member listens there, perhaps of another cluster.
    WrongMember,
}

struct SendQueue {
    /// The peer's URLs. Never empty.
    urls: RefCell<Vec<String>>,
    bytes: RefCell<Vec<u8>>,
    connected: Cell<bool>,
    /// The result of the last dial, if the peer did not respond.
    dial_failure: Cell<Option<DialFailure>>,
    /// The first and last time of the peer's consecutive reports that this member was removed.
    removal_reported: Cell<Option<(Instant, Instant)>>,
    route: Cell<RouteState>,
    /// The peer's report that this member has lost promises.
    lost_promises: RefCell<Option<String>>,
    notify: Notify,
    /// Ends the backoff before the next dial.
    redial: Notify,
}

/// How long a majority of peers must keep reporting this member's removal. A peer that merely lags
/// catches up within this time.
const REMOVAL_CONFIRM_TIME: Duration = Duration::from_secs(2);

/// The failure detector, fed by probe echoes.
struct EchoMonitor {
    heartbeats: RefCell<HeartbeatMonitor>,
    started: Instant,
    /// Whether the cell is quiesced.
    is_quiesced: Cell<bool>,
}

impl EchoMonitor {
    fn now_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    fn record_echo(&self, peer: u64) {
        self.heartbeats.borrow_mut().record_heartbeat(peer, self.now_ms());
    }
}

/// Links to all peers; lives on the core's thread.
pub(crate) struct PeerLinks {
    cluster: u64,
    id: NodeId,
    /// This member's advertised URLs, if known.
    own_urls: Rc<RefCell<Vec<String>>>,
    links: BTreeMap<NodeId, Link>,
    metrics: Arc<MemberMetrics>,
    echoes: Rc<EchoMonitor>,
    tls: Option<Arc<Tls>>,
    /// This process's incarnation and its durable state at startup.
    startup: (u64, WireDurableState),
    mailbox: Arc<Mailbox<CoreMessage>>,
}

impl PeerLinks {
    /// Creates an empty set of links. [`PeerLinks::poll`] must be called every `poll_interval`.
    pub fn new(
        cluster: u64,
        id: NodeId,
        metrics: Arc<MemberMetrics>,
        poll_interval: Duration,
        tls: Option<Arc<Tls>>,
        startup: (u64, WireDurableState),
        mailbox: Arc<Mailbox<CoreMessage>>,
    ) -> PeerLinks {
        let heartbeats =
            HeartbeatMonitor::new(PhiOptions::default(), poll_interval.as_millis() as u64);
        let heartbeats = RefCell::new(heartbeats);
        let is_quiesced = Cell::new(false);
        let echoes = Rc::new(EchoMonitor { heartbeats, started: Instant::now(), is_quiesced });
        let own_urls = Rc::default();
        let links = BTreeMap::new();
        PeerLinks { cluster, id, own_urls, links, metrics, echoes, tls, startup, mailbox }
    }

    /// Polls the failure detector and returns events for newly suspected and recovered peers.
    pub fn poll(&self) -> Vec<CellEvent> {
        let changes = self.echoes.heartbeats.borrow_mut().poll(self.echoes.now_ms());
        let event = |change| match change {
            LivenessChange::Suspected(peer, suspicion) => {
                let peer = NodeId(peer);
                if let Some(link) = self.links.get(&peer) {
                    link.metrics.suspicions.inc();
                }
                CellEvent::PeerSuspected {
                    peer,
                    silence_ms: suspicion.silence_ms,
                    mean_interval_ms: suspicion.mean_interval_ms,
                    phi: suspicion.phi,
                }
            }
            LivenessChange::Recovered(peer, silence_ms) => {
                CellEvent::PeerHeard { peer: NodeId(peer), silence_ms }
            }
        };
        changes.into_iter().map(event).collect()
    }

    /// Returns the failure detector's view of each peer.
    pub fn suspicions(&self) -> BTreeMap<NodeId, Suspicion> {
        let now = self.echoes.now_ms();
        let suspicions = self.echoes.heartbeats.borrow().suspicions(now);
        suspicions.into_iter().map(|(peer, suspicion)| (NodeId(peer), suspicion)).collect()
    }

    /// Updates the links to match the address book. A working connection is kept, and new addresses
    /// apply to the next one. Closing it would lose in-flight messages, including the response to
    /// the address change.
    pub fn update(&mut self, address_book: &BTreeMap<NodeId, Vec<String>>) {
        if let Some(urls) = address_book.get(&self.id) {
            self.own_urls.borrow_mut().clone_from(urls);
        }
        let now = self.echoes.now_ms();
        self.links.retain(|id, Link { queue, task, .. }| {
            let is_link_up = !queue.route.get().is_link_down(now, queue.connected.get());
            let is_current = |urls: &&Vec<String>| is_link_up || **urls == *queue.urls.borrow();
            let current_urls =
                address_book.get(id).filter(|urls| !urls.is_empty()).filter(is_current);
            match current_urls {
                Some(urls) => queue.urls.borrow_mut().clone_from(urls),
                None => task.abort(),
            }
            current_urls.is_some()
        });
        for (&id, urls) in address_book {
            if id == self.id || urls.is_empty() || self.links.contains_key(&id) {
                continue;
            }
            let queue = Rc::new(SendQueue {
                urls: RefCell::new(urls.clone()),
                bytes: RefCell::new(Vec::new()),
                connected: Cell::new(false),
                dial_failure: Cell::new(None),
                removal_reported: Cell::new(None),
                route: Cell::default(),
                lost_promises: RefCell::default(),
                notify: Notify::new(),
                redial: Notify::new(),
            });
            let metrics = self.metrics.peers().entry(id).or_default().clone();
            let cluster = self.cluster;
            let from = self.id.0;
            let own_urls = self.own_urls.clone();
            let (incarnation, held) = self.startup;
            let handshake = move || {
                let urls = own_urls.borrow().clone();
                Handshake::Stream {
                    cluster,
                    from,
                    to: id.0,
                    urls,
                    incarnation,
                    startup_state: held,
                    version: Some(synod_base::Version::CURRENT.0),
                }
            };
            self.echoes.heartbeats.borrow_mut().track(id.0, FIRST_ECHO_MS, now);
            let context = DialContext {
                peer: id.0,
                queue: queue.clone(),
                metrics: metrics.clone(),
                echoes: self.echoes.clone(),
                tls: self.tls.clone(),
                mailbox: self.mailbox.clone(),
            };
            let task = tokio::task::spawn_local(dial_loop(handshake, context));
            self.links.insert(id, Link { queue, metrics, task });
        }
        self.metrics.peers().retain(|id, _| self.links.contains_key(id));
        self.echoes.heartbeats.borrow_mut().retain(|id| self.links.contains_key(&NodeId(id)));
    }

    /// Dials a peer without waiting for the backoff, because it is known to be running.
    pub fn redial(&self, peer: NodeId) {
        if let Some(link) = self.links.get(&peer).filter(|link| !link.queue.connected.get()) {
            link.queue.redial.notify_one();
        }
    }

    /// Returns the peers with an open outbound connection.
    pub fn connected_peers(&self) -> BTreeSet<NodeId> {
        self.links.iter().filter(|(_, l)| l.queue.connected.get()).map(|(id, _)| *id).collect()
    }

    /// Returns the peers whose machine was reachable at the last dial but whose process did not
    /// respond.
    pub fn silent_peers(&self) -> BTreeMap<NodeId, DialFailure> {
        self.links.iter().filter_map(|(id, l)| Some((*id, l.queue.dial_failure.get()?))).collect()
    }

    /// Returns whether a majority of peers has persistently reported this member as removed.
    /// Unresponsive peers do not count.
    pub fn is_removed(&self) -> bool {
        let reports_removal = |link: &&Link| {
            link.queue
                .removal_reported
                .get()
                .is_some_and(|(first, last)| last - first > REMOVAL_CONFIRM_TIME)
        };
        self.links.values().filter(reports_removal).count() > self.links.len() / 2
    }

    /// Returns a peer's report that this member has lost promises, if any.
    pub fn lost_promises(&self) -> Option<String> {
        self.links.values().find_map(|link| link.queue.lost_promises.borrow().clone())
    }

    /// Returns whether all `peers` are directly reachable.
    pub fn all_reachable(&self, peers: &BTreeSet<NodeId>) -> bool {
        let now = self.echoes.now_ms();
        peers.iter().all(|id| self.links.get(id).is_some_and(|link| link.queue.can_relay(now)))
    }

    /// Sends a quiescence signal.
    pub fn send_signal(&self, to: NodeId, signal: &QuiesceSignal) {
        if let Some(link) = self.links.get(&to) {
            link.queue.put(QUIESCE_CELL, |out| signal.encode(out));
        }
    }

    /// Sets whether the cell is quiesced, which lowers the probe rate.
    pub fn set_quiesced(&self, is_quiesced: bool) {
        self.echoes.is_quiesced.set(is_quiesced);
    }

    /// Returns whether a relayed message from `peer` arrived recently.
    pub fn is_relayed(&self, peer: NodeId) -> bool {
        let now = self.echoes.now_ms();
        self.links.get(&peer).is_some_and(|link| link.queue.route.get().recent_relay(now).is_some())
    }

    /// Records a relayed message from `peer`. Returns whether relaying has just begun, or `None`
    /// for an unknown peer.
    pub fn record_relayed(&self, peer: NodeId, relay: NodeId) -> Option<bool> {
        let now = self.echoes.now_ms();
        self.links
            .get(&peer)
            .map(|link| link.queue.update_route(|route_state| route_state.on_relayed(relay, now)))
    }

    /// Returns whether all `peers` appear alive, using the timeout for quiesced cells.
    pub fn all_alive(&self, peers: &BTreeSet<NodeId>) -> bool {
        let now = self.echoes.now_ms();
        let is_alive = |queue: &SendQueue| {
            queue.connected.get() && queue.route.get().probe_age_ms(now) < QUIESCED_ECHO_TIMEOUT_MS
        };
        peers.iter().all(|id| self.links.get(id).is_some_and(|link| is_alive(&link.queue)))
    }

    /// Relays another member's message to its destination.
    pub fn relay(&self, relayed: &RelayedMessage) {
        let now = self.echoes.now_ms();
        if let Some(link) = self.links.get(&relayed.to).filter(|link| link.queue.can_relay(now)) {
            link.queue.put(RELAY_CELL, |out| relayed.encode(out));
        }
    }

    /// Sends a message through other members if the direct link has failed. Returns whether it was
    /// sent.
    fn send_via_relay(&self, to: NodeId, link: &Link, message: &PeerMessage) -> bool {
        let now = self.echoes.now_ms();
        let queue = &link.queue;
        let mut route_state = queue.route.get();
        // The peer is not listening, so relaying cannot help.
        let is_refused = queue.dial_failure.get() == Some(DialFailure::Refused);
        if is_refused || !route_state.may_need_relay(now, queue.connected.get()) {
            return false;
        }
        let (incarnation, _) = self.startup;
        let mut payload = Vec::new();
        RelayedMessage::encode_header(self.id, incarnation, to, &mut payload);
        message.encode(&mut payload);
        let route = route_state.choose(now, queue.connected.get(), payload.len());
        queue.route.set(route_state);
        let is_on_route = |id: &NodeId| match route {
            Route::Direct => false,
            Route::Via(relay) => relay == *id,
            Route::ViaAll => *id != to,
        };
        let mut sent = false;
        for (_, other) in self.links.iter().filter(|(id, _)| is_on_route(id)) {
            if other.queue.can_relay(now) {
                other.queue.put(RELAY_CELL, |out| out.extend_from_slice(&payload));
                sent = true;
            }
        }
        sent
    }

    /// Queues a message, which is sent when the current turn ends.
    pub fn send(&self, to: NodeId, cell: u32, message: &PeerMessage) {
        let Some(link) = self.links.get(&to) else {
            self.metrics.peer_send_failures.inc();
            return;
        };
        if self.send_via_relay(to, link, message) {
            return;
        }
        if !link.queue.put(cell, |out| message.encode(out)) {
            self.metrics.peer_send_failures.inc();
            link.metrics.send_failures.inc();
        }
    }
}

impl SendQueue {
    /// Returns the peer's URLs in round-robin order.
    fn url(&self, attempt: usize) -> Option<String> {
        let urls = self.urls.borrow();
        urls.get(attempt.checked_rem(urls.len())?).cloned()
    }

    /// Queues a frame. Returns `false` if it was dropped.
    fn put(&self, cell: u32, fill: impl FnOnce(&mut Vec<u8>)) -> bool {
        let mut bytes = self.bytes.borrow_mut();
        if !self.connected.get() || bytes.len() > QUEUE_BYTES_MAX {
            return false;
        }
        let empty = bytes.is_empty();
        put_frame(&mut bytes, cell, fill);
        if empty {
            self.notify.notify_one();
        }
        true
    }

    /// Returns whether the peer is directly reachable.
    fn can_relay(&self, now: u64) -> bool {
        !self.route.get().is_link_down(now, self.connected.get())
    }

    fn update_route<T>(&self, change: impl FnOnce(&mut RouteState) -> T) -> T {
        let mut route_state = self.route.get();
        let result = change(&mut route_state);
        self.route.set(route_state);
        result
    }
}

/// The context of an outbound connection.
struct DialContext {
    peer: u64,
    queue: Rc<SendQueue>,
    metrics: Arc<PeerMetrics>,
    echoes: Rc<EchoMonitor>,
    tls: Option<Arc<Tls>>,
    mailbox: Arc<Mailbox<CoreMessage>>,
}

async fn dial_loop(handshake: impl Fn() -> Handshake, context: DialContext) {
    let queue = &context.queue;
    let mut backoff = DIAL_BACKOFF_MIN;
    for turn in 0.. {
        let Some(url) = queue.url(turn) else { return };
        let dialled = dial(&url, &handshake(), context.tls.as_deref()).await;
        queue.dial_failure.set(match &dialled {
            Err(e) if e.kind() == io::ErrorKind::ConnectionRefused => Some(DialFailure::Refused),
            Ok(DialOutcome::Silent) => Some(DialFailure::Unresponsive),
            Ok(DialOutcome::WrongMember(_)) => Some(DialFailure::WrongMember),
            _ => None,
        });
        match dialled {
            Ok(DialOutcome::Open(stream)) => {
                backoff = DIAL_BACKOFF_MIN;
                queue.update_route(RouteState::on_connect);
                queue.removal_reported.set(None);
                queue.bytes.borrow_mut().clear();
                queue.connected.set(true);
                context.mailbox.push(CoreMessage::LinkOpened(NodeId(context.peer)));
                let set_endpoints = |ends| {
                    *context.metrics.endpoints.lock().unwrap_or_else(PoisonError::into_inner) =
                        ends;
                };
                set_endpoints(stream.socket_addrs());
                let error = pump(stream, &context).await;
                set_endpoints(None);
                queue.connected.set(false);
                tracing::debug!(url = %url, error = %error, "the connection to a peer ended");
            }
            Ok(DialOutcome::Removed) => {
                let now = Instant::now();
                let before = queue.removal_reported.get();
                if before.is_none() {
                    tracing::warn!(url = %url, "a peer reports that this member was removed");
                }
                queue.removal_reported.set(Some((before.map_or(now, |(first, _)| first), now)));
            }
            Ok(DialOutcome::LostPromises(problem)) => {
                *queue.lost_promises.borrow_mut() = Some(problem)
            }
            Ok(DialOutcome::WrongMember(reason)) if reason == SUPERSEDED => {
                context.mailbox.push(CoreMessage::Superseded);
            }
            Ok(DialOutcome::WrongMember(reason)) => {
                tracing::debug!(url = %url, error = reason, "a peer refuses")
            }
            Ok(DialOutcome::Silent) => tracing::debug!(url = %url, "a peer is not responding"),
            Err(e) => tracing::debug!(url = %url, error = %e, "cannot reach a peer"),
        }
        let _ = timeout(backoff, queue.redial.notified()).await;
        backoff = (backoff * 2).min(DIAL_BACKOFF_MAX);
    }
}

/// The result of dialling a peer whose machine is reachable.
enum DialOutcome {
    Open(Stream),
    Removed,
    LostPromises(String),
    /// A different member listens at this address.
    WrongMember(String),
    /// The handshake timed out.
    Silent,
}

fn address(url: &str) -> io::Result<Address> {
    Address::parse(url).ok_or_else(|| io::Error::other(format!("{url:?} is not a valid URL")))
}

/// Connects to a peer URL and performs the handshake.
async fn dial(url: &str, handshake: &Handshake, tls: Option<&Tls>) -> io::Result<DialOutcome> {
    let timed_out = |_| io::Error::from(io::ErrorKind::TimedOut);
    let stream = timeout(DIAL_TIMEOUT, TcpStream::connect(address(url)?.to_string()))
        .await
        .map_err(timed_out)??;
    let Ok(result) = timeout(DIAL_TIMEOUT, send_handshake(stream, url, handshake, tls)).await
    else {
        return Ok(DialOutcome::Silent);
    };
    let (stream, response) = result?;
    match response {
        HandshakeResponse::Welcome { .. } => Ok(DialOutcome::Open(stream)),
        HandshakeResponse::Removed => Ok(DialOutcome::Removed),
        HandshakeResponse::Forgotten { reason: problem } => Ok(DialOutcome::LostPromises(problem)),
        HandshakeResponse::Refused { reason } => Ok(DialOutcome::WrongMember(reason)),
        other => Err(io::Error::other(format!("not ready: {other:?}"))),
    }
}

async fn send_handshake(
    stream: TcpStream,
    url: &str,
    handshake: &Handshake,
    tls: Option<&Tls>,
) -> io::Result<(Stream, HandshakeResponse)> {
    // Another user may have taken the port of a stopped member, and would get the log with its secrets.
    if synod_process::owner::is_strange_server(stream.local_addr()?, stream.peer_addr()?) {
        return Err(io::Error::other(format!("another user listens at {url}")));
    }

    configure_socket(&stream)?;
    let mut stream = match (url.starts_with("https://"), tls) {
        (false, _) => Stream::Plain(stream),
        (true, Some(tls)) => tls.connect(address(url)?.host(), stream).await?,
        (true, None) => {
            return Err(io::Error::other(
                "the peer requires TLS, which this member has not configured",
            ));
        }
    };
    stream.write_all(MAGIC).await?;
    write_json(&mut stream, handshake).await?;
    let response = read_json(&mut stream).await?;
    Ok((stream, response))
}

/// Sends one request to a peer on a new connection and returns the response.
pub(crate) async fn query_peer(
    url: &str,
    handshake: &Handshake,
    time_limit: Duration,
    tls: Option<&Tls>,
) -> io::Result<HandshakeResponse> {
    let result = async {
        send_handshake(TcpStream::connect(address(url)?.to_string()).await?, url, handshake, tls)
            .await
    };
    let result = timeout(time_limit, result).await;
    Ok(result.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??.1)
}

pub(crate) fn configure_socket(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    socket2::SockRef::from(stream).set_tcp_user_timeout(Some(TCP_USER_TIMEOUT))
}

/// Writes queued frames in batches until the connection fails. Sends a liveness probe four times a
/// second. The peer writes only echoes on this connection.
async fn pump(mut stream: Stream, context: &DialContext) -> io::Error {
    let DialContext { queue, metrics, .. } = context;
    let mut sending = Vec::new();
    let mut byte = [0u8; 1];
    let mut probes = tokio::time::interval(PROBE_INTERVAL);
    probes.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut probe_sent_at: Option<Instant> = None;
    let mut uses_quiesced_interval = false;
    loop {
        if uses_quiesced_interval && !context.echoes.is_quiesced.get() {
            // Probe immediately after quiescence ends, to detect unreachable peers quickly.
            uses_quiesced_interval = false;
            probes.reset_immediately();
        }
        let mut probe = false;
        tokio::select! {
            () = queue.notify.notified() => {}
            _ = probes.tick(), if probe_sent_at.is_none() => {
                probe = true;
                uses_quiesced_interval = context.echoes.is_quiesced.get();
                if uses_quiesced_interval {
                    probes.reset_after(QUIESCED_PROBE_INTERVAL);
                }
            }
            read = stream.read(&mut byte) => match (read, probe_sent_at.take()) {
                (Ok(1), Some(sent_at)) => {
                    metrics.round_trip.observe_us(sent_at.elapsed().as_micros() as u64);
                    context.echoes.record_echo(context.peer);
                    queue.update_route(RouteState::on_echo);
                    continue;
                }
                (Ok(1), None) => return io::Error::other("unexpected probe response"),
                (Ok(_), _) => return io::ErrorKind::ConnectionReset.into(),
                (Err(e), _) => return e,
            },
        }
        std::mem::swap(&mut *queue.bytes.borrow_mut(), &mut sending);
        if probe {
            put_frame(&mut sending, PROBE_CELL, |_| ());
            probe_sent_at = Some(Instant::now());
            queue.update_route(|route_state| route_state.on_probe(context.echoes.now_ms()));
        }
        let sent = match stream.write_all(&sending).await {
            Ok(()) => stream.flush().await,
            failed => failed,
        };
        if let Err(e) = sent {
            return e;
        }
        metrics.sent_bytes.add(sending.len() as u64);
        sending.clear();
        if sending.capacity() > 1 << 20 {
            sending = Vec::new();
        }
        if !queue.bytes.borrow().is_empty() {
            queue.notify.notify_one();
        }
    }
}
