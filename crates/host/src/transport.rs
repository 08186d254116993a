//! Peer connections. Each member dials every other member, sends on outbound connections and reads
//! from inbound ones. Message loss is allowed, so a full queue or a broken connection drops
//! messages.

use crate::core_loop::ToCore;
use crate::detour::{DETOUR_CELL, Passed, Way, Ways};
use crate::mailbox::Mailbox;
use crate::metrics::{Metrics, PeerMetrics};
use crate::recall::Told;
use crate::rest::{REST_CELL, Signal};
use crate::wire::{Answer, MAGIC, Opening, address, put_frame, read_json, take_frame, write_json};
use bytes::BytesMut;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::rc::Rc;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};
use synod_base::NodeId;
use synod_cell::{CellEvent, PeerMessage};
use synod_coord::{Hearing, Listener, PhiOptions, Verdict};
use synod_net::{Stream, Tls};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

/// Maximum bytes queued for one peer. Further messages are dropped.
const QUEUE_BYTES_MAX: usize = 32 << 20;
/// Maximum bytes from one peer waiting for the core thread. Reading then pauses.
const UNTAKEN_BYTES_MAX: usize = 64 << 20;
const TAKEN_AGAIN: Duration = Duration::from_millis(2);
const DIAL_TIMEOUT: Duration = Duration::from_millis(1_000);
const DIAL_PAUSE_MIN: Duration = Duration::from_millis(20);
const DIAL_PAUSE_MAX: Duration = Duration::from_millis(500);
/// The TCP user timeout. After a silent partition, it triggers a reconnect instead of waiting for
/// TCP's backoff.
const UNACKED_MAX: Duration = Duration::from_millis(2_000);

/// The probe interval. Echoes serve as the peer's heartbeats and measure the round-trip time.
const PROBE_EVERY: Duration = Duration::from_millis(250);
/// The probe interval while the cell is quiesced.
const PROBE_RARELY: Duration = Duration::from_millis(2_000);
/// The echo timeout that wakes a quiesced cell. It is long so that a busy machine does not wake
/// every cell.
const DEAD_AT_REST_MS: u64 = 1_000;
/// The assumed echo interval before the first echo, since the peer may still be starting.
const FIRST_ECHO_MS: u64 = 1_000;
/// The reserved cell number of probe frames, which are answered with one byte.
const PROBE_CELL: u32 = u32::MAX;

struct Link {
    queue: Rc<Queue>,
    metrics: Arc<PeerMetrics>,
    task: JoinHandle<()>,
}

/// The behaviour of a reachable machine on which the peer does not respond.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Silence {
    /// The connection is refused.
    Refuses,
    /// The connection is accepted, but the process is unresponsive.
    Accepts,
    /// Another member listens there, perhaps of another cluster.
    Another,
}

struct Queue {
    /// The peer's URLs. Never empty.
    urls: RefCell<Vec<String>>,
    bytes: RefCell<Vec<u8>>,
    connected: Cell<bool>,
    /// The result of the last dial, if the peer did not respond.
    silence: Cell<Option<Silence>>,
    /// The first and last time of the peer's consecutive reports that this member was removed.
    removed: Cell<Option<(Instant, Instant)>>,
    /// Whether the peer supports relayed messages.
    passes: Cell<bool>,
    ways: Cell<Ways>,
    /// The peer's report that this member has lost promises.
    forgotten: RefCell<Option<String>>,
    notify: Notify,
}

/// How long a majority of peers must keep reporting this member's removal. A peer that merely lags
/// catches up within this time.
const REMOVED_FOR: Duration = Duration::from_secs(2);

/// The failure detector, fed by probe echoes.
struct Echoes {
    listener: RefCell<Listener>,
    begun: Instant,
    /// Whether the cell is quiesced.
    rests: Cell<bool>,
}

impl Echoes {
    fn now_ms(&self) -> u64 {
        self.begun.elapsed().as_millis() as u64
    }

    fn heard(&self, peer: u64) {
        self.listener.borrow_mut().heard(peer, self.now_ms());
    }
}

/// Links to all peers; lives on the core's thread.
pub(crate) struct Links {
    cluster: u64,
    id: NodeId,
    /// This member's advertised URLs, if known.
    own_urls: Rc<RefCell<Vec<String>>>,
    links: BTreeMap<NodeId, Link>,
    metrics: Arc<Metrics>,
    echoes: Rc<Echoes>,
    tls: Option<Arc<Tls>>,
    /// This process's incarnation and its pledge at startup.
    began: (u64, Told),
}

impl Links {
    /// Creates an empty set of links. [`Links::look`] must be called every `look_every`.
    pub fn new(
        cluster: u64,
        id: NodeId,
        metrics: Arc<Metrics>,
        look_every: Duration,
        tls: Option<Arc<Tls>>,
        began: (u64, Told),
    ) -> Links {
        let listener = Listener::new(PhiOptions::default(), look_every.as_millis() as u64);
        let (listener, rests) = (RefCell::new(listener), Cell::new(false));
        let echoes = Echoes { listener, begun: Instant::now(), rests };
        let (own_urls, links) = (Rc::default(), BTreeMap::new());
        Links { cluster, id, own_urls, links, metrics, echoes: Rc::new(echoes), tls, began }
    }

    /// Polls the failure detector and returns events for newly suspected and recovered peers.
    pub fn look(&self) -> Vec<CellEvent> {
        let verdicts = self.echoes.listener.borrow_mut().look(self.echoes.now_ms());
        let event = |verdict| match verdict {
            Verdict::Suspected(peer, hearing) => {
                let peer = NodeId(peer);
                if let Some(link) = self.links.get(&peer) {
                    link.metrics.suspicions.inc();
                }
                CellEvent::PeerSuspected {
                    peer,
                    silence_ms: hearing.silence_ms,
                    usual_ms: hearing.usual_ms,
                    phi: hearing.phi,
                }
            }
            Verdict::Heard(peer, silence_ms) => {
                CellEvent::PeerHeard { peer: NodeId(peer), silence_ms }
            }
        };
        verdicts.into_iter().map(event).collect()
    }

    /// Returns the failure detector's view of each peer.
    pub fn hearings(&self) -> BTreeMap<NodeId, Hearing> {
        let now = self.echoes.now_ms();
        let all = self.echoes.listener.borrow().hearings(now);
        all.into_iter().map(|(peer, hearing)| (NodeId(peer), hearing)).collect()
    }

    /// Updates the links to match the address book. A working connection is kept, and new addresses
    /// apply to the next one. Closing it would lose in-flight messages, including the response to
    /// the address change.
    pub fn update(&mut self, book: &BTreeMap<NodeId, Vec<String>>) {
        if let Some(urls) = book.get(&self.id) {
            self.own_urls.borrow_mut().clone_from(urls);
        }
        let now = self.echoes.now_ms();
        self.links.retain(|id, Link { queue, task, .. }| {
            let works = !queue.ways.get().is_deaf(now, queue.connected.get());
            let fits = |urls: &&Vec<String>| works || **urls == *queue.urls.borrow();
            let stays = book.get(id).filter(|urls| !urls.is_empty()).filter(fits);
            match stays {
                Some(urls) => queue.urls.borrow_mut().clone_from(urls),
                None => task.abort(),
            }
            stays.is_some()
        });
        for (&id, urls) in book {
            if id == self.id || urls.is_empty() || self.links.contains_key(&id) {
                continue;
            }
            let queue = Rc::new(Queue {
                urls: RefCell::new(urls.clone()),
                bytes: RefCell::new(Vec::new()),
                connected: Cell::new(false),
                silence: Cell::new(None),
                removed: Cell::new(None),
                passes: Cell::new(false),
                ways: Cell::default(),
                forgotten: RefCell::default(),
                notify: Notify::new(),
            });
            let metrics = self.metrics.peers().entry(id).or_default().clone();
            let (cluster, from, own_urls) = (self.cluster, self.id.0, self.own_urls.clone());
            let (life, held) = self.began;
            let opening = move || {
                let urls = own_urls.borrow().clone();
                Opening::Stream { cluster, from, to: id.0, urls, life, held }
            };
            self.echoes.listener.borrow_mut().expect(id.0, FIRST_ECHO_MS, now);
            let line = Line {
                peer: id.0,
                queue: queue.clone(),
                metrics: metrics.clone(),
                echoes: self.echoes.clone(),
                tls: self.tls.clone(),
            };
            let task = tokio::task::spawn_local(keep_dialling(opening, line));
            self.links.insert(id, Link { queue, metrics, task });
        }
        self.metrics.peers().retain(|id, _| self.links.contains_key(id));
        self.echoes.listener.borrow_mut().retain(|id| self.links.contains_key(&NodeId(id)));
    }

    /// Returns the peers with an open outbound connection.
    pub fn connected(&self) -> BTreeSet<NodeId> {
        self.links.iter().filter(|(_, l)| l.queue.connected.get()).map(|(id, _)| *id).collect()
    }

    /// Returns the peers whose machine was reachable at the last dial but whose process did not
    /// respond.
    pub fn silent(&self) -> BTreeMap<NodeId, Silence> {
        self.links.iter().filter_map(|(id, l)| Some((*id, l.queue.silence.get()?))).collect()
    }

    /// Returns whether a majority of peers has persistently reported this member as removed.
    /// Unresponsive peers do not count.
    pub fn is_removed(&self) -> bool {
        let says = |link: &&Link| {
            link.queue.removed.get().is_some_and(|(first, last)| last - first > REMOVED_FOR)
        };
        self.links.values().filter(says).count() > self.links.len() / 2
    }

    /// Returns a peer's report that this member has lost promises, if any.
    pub fn forgotten(&self) -> Option<String> {
        self.links.values().find_map(|link| link.queue.forgotten.borrow().clone())
    }

    /// Returns whether all `peers` are directly reachable and support quiescence.
    pub fn all_hear(&self, peers: &BTreeSet<NodeId>) -> bool {
        let now = self.echoes.now_ms();
        peers.iter().all(|id| self.links.get(id).is_some_and(|link| link.queue.carries(now)))
    }

    /// Sends a quiescence signal.
    pub fn say(&self, to: NodeId, said: &Signal) {
        if let Some(link) = self.links.get(&to).filter(|link| link.queue.passes.get()) {
            link.queue.put(REST_CELL, |out| said.encode(out));
        }
    }

    /// Sets whether the cell is quiesced, which lowers the probe rate.
    pub fn rest(&self, rests: bool) {
        self.echoes.rests.set(rests);
    }

    /// Returns whether a relayed message from `peer` arrived recently.
    pub fn hears_by_others(&self, peer: NodeId) -> bool {
        let now = self.echoes.now_ms();
        self.links.get(&peer).is_some_and(|link| link.queue.ways.get().is_heard_by(now).is_some())
    }

    /// Records a relayed message from `peer`. Returns whether relaying has just begun, or `None`
    /// for an unknown peer.
    pub fn heard_by(&self, peer: NodeId, by: NodeId) -> Option<bool> {
        let now = self.echoes.now_ms();
        self.links.get(&peer).map(|link| link.queue.note(|ways| ways.heard(by, now)))
    }

    /// Returns whether all `peers` appear alive, using the timeout for quiesced cells.
    pub fn all_live(&self, peers: &BTreeSet<NodeId>) -> bool {
        let now = self.echoes.now_ms();
        let lives = |queue: &Queue| {
            queue.connected.get() && queue.ways.get().waits_ms(now) < DEAD_AT_REST_MS
        };
        peers.iter().all(|id| self.links.get(id).is_some_and(|link| lives(&link.queue)))
    }

    /// Relays another member's message to its destination.
    pub fn pass_on(&self, passed: &Passed) {
        let now = self.echoes.now_ms();
        if let Some(link) = self.links.get(&passed.to).filter(|link| link.queue.carries(now)) {
            link.queue.put(DETOUR_CELL, |out| passed.encode(out));
        }
    }

    /// Sends a message through other members if the direct link has failed. Returns whether it was
    /// sent.
    fn send_around(&self, to: NodeId, link: &Link, message: &PeerMessage) -> bool {
        let (now, queue) = (self.echoes.now_ms(), &link.queue);
        let mut ways = queue.ways.get();
        // The peer is not listening, so relaying cannot help.
        let down = queue.silence.get() == Some(Silence::Refuses);
        if down || !ways.may_be_around(now, queue.connected.get()) {
            return false;
        }
        let (life, _) = self.began;
        let mut payload = Vec::new();
        Passed::head(self.id, life, to, &mut payload);
        message.encode(&mut payload);
        let way = ways.choose(now, queue.connected.get(), payload.len());
        queue.ways.set(ways);
        let carries = |id: &NodeId| match way {
            Way::Straight => false,
            Way::By(by) => by == *id,
            Way::ByAll => *id != to,
        };
        let mut sent = false;
        for (_, other) in self.links.iter().filter(|(id, _)| carries(id)) {
            if other.queue.carries(now) {
                other.queue.put(DETOUR_CELL, |out| out.extend_from_slice(&payload));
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
        if self.send_around(to, link, message) {
            return;
        }
        if !link.queue.put(cell, |out| message.encode(out)) {
            self.metrics.peer_send_failures.inc();
            link.metrics.send_failures.inc();
        }
    }
}

impl Queue {
    /// Returns the peer's URLs in round-robin order.
    fn url(&self, turn: usize) -> Option<String> {
        let urls = self.urls.borrow();
        urls.get(turn.checked_rem(urls.len())?).cloned()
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

    /// Returns whether the peer is directly reachable and supports relaying.
    fn carries(&self, now: u64) -> bool {
        self.passes.get() && !self.ways.get().is_deaf(now, self.connected.get())
    }

    fn note<T>(&self, change: impl FnOnce(&mut Ways) -> T) -> T {
        let mut ways = self.ways.get();
        let changed = change(&mut ways);
        self.ways.set(ways);
        changed
    }
}

/// The context of an outbound connection.
struct Line {
    peer: u64,
    queue: Rc<Queue>,
    metrics: Arc<PeerMetrics>,
    echoes: Rc<Echoes>,
    tls: Option<Arc<Tls>>,
}

async fn keep_dialling(opening: impl Fn() -> Opening, line: Line) {
    let queue = &line.queue;
    let mut pause = DIAL_PAUSE_MIN;
    for turn in 0.. {
        let Some(url) = queue.url(turn) else { return };
        let dialled = dial(&url, &opening(), line.tls.as_deref()).await;
        queue.silence.set(match &dialled {
            Err(e) if e.kind() == io::ErrorKind::ConnectionRefused => Some(Silence::Refuses),
            Ok(Dialled::Silent) => Some(Silence::Accepts),
            Ok(Dialled::Another(_)) => Some(Silence::Another),
            _ => None,
        });
        match dialled {
            Ok(Dialled::Open(stream, passes)) => {
                pause = DIAL_PAUSE_MIN;
                queue.passes.set(passes);
                queue.note(Ways::connect);
                queue.removed.set(None);
                queue.bytes.borrow_mut().clear();
                queue.connected.set(true);
                let note = |ends| {
                    *line.metrics.ends.lock().unwrap_or_else(PoisonError::into_inner) = ends;
                };
                note(stream.ends());
                let end = pump(stream, &line).await;
                note(None);
                queue.connected.set(false);
                tracing::debug!(url = %url, error = %end, "the connection to a peer ended");
            }
            Ok(Dialled::Removed) => {
                let now = Instant::now();
                let before = queue.removed.get();
                if before.is_none() {
                    tracing::warn!(url = %url, "the peer says that this member was removed");
                }
                queue.removed.set(Some((before.map_or(now, |(first, _)| first), now)));
            }
            Ok(Dialled::Forgotten(what)) => *queue.forgotten.borrow_mut() = Some(what),
            Ok(Dialled::Another(why)) => tracing::debug!(url = %url, error = why, "a peer refuses"),
            Ok(Dialled::Silent) => tracing::debug!(url = %url, "a peer says nothing"),
            Err(e) => tracing::debug!(url = %url, error = %e, "cannot reach a peer"),
        }
        sleep(pause).await;
        pause = (pause * 2).min(DIAL_PAUSE_MAX);
    }
}

/// The result of dialling a peer whose machine is reachable.
enum Dialled {
    /// Connected. The flag is set if the peer supports relaying.
    Open(Stream, bool),
    Removed,
    Forgotten(String),
    /// A different member listens at this address.
    Another(String),
    /// The handshake timed out.
    Silent,
}

/// Connects to a peer URL and performs the handshake.
async fn dial(url: &str, opening: &Opening, tls: Option<&Tls>) -> io::Result<Dialled> {
    let late = |_| io::Error::from(io::ErrorKind::TimedOut);
    let stream = timeout(DIAL_TIMEOUT, TcpStream::connect(address(url))).await.map_err(late)??;
    let Ok(asked) = timeout(DIAL_TIMEOUT, ask_on(stream, url, opening, tls)).await else {
        return Ok(Dialled::Silent);
    };
    let (stream, answer) = asked?;
    match answer {
        Answer::Welcome { passes } => Ok(Dialled::Open(stream, passes)),
        Answer::Removed => Ok(Dialled::Removed),
        Answer::Forgotten { what } => Ok(Dialled::Forgotten(what)),
        Answer::Refused { why } => Ok(Dialled::Another(why)),
        other => Err(io::Error::other(format!("not ready: {other:?}"))),
    }
}

async fn ask_on(
    stream: TcpStream,
    url: &str,
    opening: &Opening,
    tls: Option<&Tls>,
) -> io::Result<(Stream, Answer)> {
    tune(&stream)?;
    let mut stream = match (url.starts_with("https://"), tls) {
        (false, _) => Stream::Plain(stream),
        (true, Some(tls)) => {
            let host = address(url).rsplit_once(':').map_or(url, |(host, _)| host);
            tls.connect(host, stream).await?
        }
        (true, None) => return Err(io::Error::other("it wants TLS, and this member has none")),
    };
    stream.write_all(MAGIC).await?;
    write_json(&mut stream, opening).await?;
    let answer = read_json(&mut stream).await?;
    Ok((stream, answer))
}

/// Sends one request to a peer on a new connection and returns the response.
pub(crate) async fn ask(
    url: &str,
    opening: &Opening,
    within: Duration,
    tls: Option<&Tls>,
) -> io::Result<Answer> {
    let asked = async { ask_on(TcpStream::connect(address(url)).await?, url, opening, tls).await };
    let asked = timeout(within, asked).await;
    Ok(asked.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??.1)
}

pub(crate) fn tune(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    socket2::SockRef::from(stream).set_tcp_user_timeout(Some(UNACKED_MAX))
}

/// Writes queued frames in batches until the connection fails. Sends a liveness probe four times a
/// second. The peer writes only echoes on this connection.
async fn pump(mut stream: Stream, line: &Line) -> io::Error {
    let Line { queue, metrics, .. } = line;
    let mut sending = Vec::new();
    let mut byte = [0u8; 1];
    let mut probes = tokio::time::interval(PROBE_EVERY);
    probes.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut probed: Option<Instant> = None;
    let mut rare = false;
    loop {
        if rare && !line.echoes.rests.get() {
            // Probe immediately after quiescence ends, to detect unreachable peers quickly.
            rare = false;
            probes.reset_immediately();
        }
        let mut probe = false;
        tokio::select! {
            () = queue.notify.notified() => {}
            _ = probes.tick(), if probed.is_none() => {
                probe = true;
                rare = line.echoes.rests.get();
                if rare {
                    probes.reset_after(PROBE_RARELY);
                }
            }
            read = stream.read(&mut byte) => match (read, probed.take()) {
                (Ok(1), Some(at)) => {
                    metrics.round_trip.observe_us(at.elapsed().as_micros() as u64);
                    line.echoes.heard(line.peer);
                    queue.note(Ways::echo);
                    continue;
                }
                (Ok(1), None) => return io::Error::other("an echo without a probe"),
                (Ok(_), _) => return io::ErrorKind::ConnectionReset.into(),
                (Err(e), _) => return e,
            },
        }
        std::mem::swap(&mut *queue.bytes.borrow_mut(), &mut sending);
        if probe {
            put_frame(&mut sending, PROBE_CELL, |_| ());
            probed = Some(Instant::now());
            queue.note(|ways| ways.probe(line.echoes.now_ms()));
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

/// Reads a peer's frames until its connection ends.
pub(crate) async fn read_stream(
    mut stream: Stream,
    from: NodeId,
    mailbox: Arc<Mailbox<ToCore>>,
    metrics: Arc<Metrics>,
) {
    let end = match read_frames(&mut stream, from, &mailbox, &metrics).await {
        Ok(()) => "it was closed".to_owned(),
        Err(e) => e.to_string(),
    };
    tracing::debug!(peer = %from, error = end, "the connection from a peer ended");
    mailbox.push(ToCore::Disconnected(from));
}

async fn read_frames(
    stream: &mut Stream,
    from: NodeId,
    mailbox: &Mailbox<ToCore>,
    metrics: &Metrics,
) -> io::Result<()> {
    let mut buffer = BytesMut::with_capacity(64 << 10);
    let mut batch = Vec::new();
    // Bytes received since the core thread last drained the mailbox.
    let (mut waiting, mut takes) = (0, mailbox.takes());
    // The peer's metrics exist only once this member also dials it.
    let mut peer = None;
    loop {
        // Apply backpressure so that a stalled core does not accumulate unbounded input.
        while waiting > UNTAKEN_BYTES_MAX && mailbox.takes() == takes {
            sleep(TAKEN_AGAIN).await;
        }
        if mailbox.takes() != takes {
            (waiting, takes) = (0, mailbox.takes());
        }
        buffer.reserve(16 << 10);
        let n = stream.read_buf(&mut buffer).await?;
        if n == 0 {
            return Ok(());
        }
        waiting += n;
        if peer.is_none() {
            peer = metrics.peers().get(&from).cloned();
        }
        if let Some(peer) = &peer {
            peer.received_bytes.add(n as u64);
        }
        while let Some((cell, payload)) = take_frame(&mut buffer)? {
            if cell == PROBE_CELL {
                // Never blocks, because a peer has at most one probe in flight.
                stream.write_all(&[0]).await?;
                stream.flush().await?;
                continue;
            }
            if cell == REST_CELL {
                batch.push(ToCore::Rest { from, said: Signal::decode(payload)? });
                continue;
            }
            if cell == DETOUR_CELL {
                batch.push(ToCore::Passed { by: from, passed: Passed::decode(payload)? });
                continue;
            }
            let message = PeerMessage::decode(payload).map_err(io::Error::other)?;
            batch.push(ToCore::Peer { from, cell, message });
        }
        if !batch.is_empty() {
            mailbox.push_all(&mut batch);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::put_frame;
    use synod_cell::Work;
    use tokio::net::{TcpListener, TcpStream};

    /// While the core's thread stands still, a peer can send so much and no more.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn peers_are_not_read_while_nobody_takes_what_they_sent() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let to = listener.local_addr().expect("its address");
        let (sender, accepted) = tokio::join!(TcpStream::connect(to), listener.accept());
        let (mut sender, accepted) = (sender.expect("connected"), accepted.expect("accepted").0);
        let mailbox = Arc::new(Mailbox::new());
        let reading = mailbox.clone();
        tokio::spawn(async move {
            let (mut stream, metrics) = (Stream::Plain(accepted), Metrics::default());
            read_frames(&mut stream, NodeId(2), &reading, &metrics).await
        });
        let items = vec![(1, Work::Command(vec![b'v'; 1 << 20].into()))];
        let message = PeerMessage::Forward { term: 1, id: Default::default(), items };
        let mut frame = Vec::new();
        put_frame(&mut frame, 1, |out| message.encode(out));
        let mut sent = 0;
        let rest = |sent: usize| &frame[sent % frame.len()..];
        while let Ok(written) = timeout(Duration::from_secs(1), sender.write(rest(sent))).await {
            sent += written.expect("sent");
            assert!(sent < 3 * UNTAKEN_BYTES_MAX, "it is read without an end");
        }
        assert!(sent >= UNTAKEN_BYTES_MAX, "{sent} bytes only");
        mailbox.take(&mut Vec::new());
        let more = timeout(Duration::from_secs(10), sender.write_all(rest(sent))).await;
        more.expect("it is read again").expect("sent");
    }
}
