//! A fault-injecting peer network with one TCP proxy per node. The handshake identifies the dialer,
//! so each direction between two nodes can be cut or delayed independently.
//!
//! A cut is silent: connections stay open, new ones are accepted, and data is dropped. A connection
//! that lost bytes is closed when its direction heals, as TCP would have timed out by then.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The length of the magic bytes before a connection's first frame.
const MAGIC_LEN: usize = 8;
/// How often a connection that lost bytes checks whether its direction has healed.
const HEAL_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The faults applied to one direction.
#[derive(Clone, Copy, Default)]
struct Rule {
    cut: bool,
    delay: Duration,
}

#[derive(Default)]
struct Rules {
    /// Maps member ids to node indexes.
    nodes: BTreeMap<u64, usize>,
    /// Keyed by (from, to).
    rules: BTreeMap<(usize, usize), Rule>,
}

/// The proxies of a cluster's nodes.
pub struct Net {
    /// Each node's proxy port.
    pub ports: Vec<u16>,
    rules: Arc<Mutex<Rules>>,
    stop: Arc<AtomicBool>,
}

impl Net {
    /// Starts a proxy for each of these ports.
    pub fn in_front_of(peers: &[u16]) -> Net {
        let mut net = Net { ports: Vec::new(), rules: Arc::default(), stop: Arc::default() };
        for (node, target) in peers.iter().enumerate() {
            let port = super::free_ports(1)[0];
            let listener = TcpListener::bind(("127.0.0.1", port)).expect("a port for a proxy");
            net.ports.push(listener.local_addr().unwrap().port());
            let target = *target;
            let rules = net.rules.clone();
            let stop = net.stop.clone();
            std::thread::spawn(move || {
                for stream in listener.incoming().flatten() {
                    if stop.load(Ordering::Relaxed) {
                        return;
                    }
                    let rules = rules.clone();
                    std::thread::spawn(move || proxy_connection(stream, node, target, &rules));
                }
            });
        }
        net
    }

    /// Maps a member id to a node. Traffic from unknown members passes unchanged.
    pub fn register_member(&self, member: u64, node: usize) {
        self.rules.lock().unwrap().nodes.insert(member, node);
    }

    fn change(&self, from: usize, to: usize, change: impl Fn(&mut Rule)) {
        let mut rules = self.rules.lock().unwrap();
        assert!(rules.nodes.values().any(|n| *n == from), "node {from} is not known yet");
        change(rules.rules.entry((from, to)).or_default());
    }

    /// Drops all traffic in one direction.
    pub fn cut(&self, from: usize, to: usize) {
        self.change(from, to, |rule| rule.cut = true);
    }

    /// Drops traffic in both directions.
    pub fn cut_both(&self, a: usize, b: usize) {
        self.cut(a, b);
        self.cut(b, a);
    }

    /// Restores traffic in both directions.
    pub fn heal_both(&self, a: usize, b: usize) {
        self.change(a, b, |rule| rule.cut = false);
        self.change(b, a, |rule| rule.cut = false);
    }

    /// Delays traffic in one direction.
    pub fn delay(&self, from: usize, to: usize, delay: Duration) {
        self.change(from, to, |rule| rule.delay = delay);
    }

    /// Removes all cuts and delays.
    pub fn heal(&self) {
        self.rules.lock().unwrap().rules.clear();
    }
}

impl Drop for Net {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for port in &self.ports {
            // Wake the accept thread.
            drop(TcpStream::connect(("127.0.0.1", *port)));
        }
    }
}

/// Reads the handshake, and returns the dialer's member id and the bytes read. A starting node's
/// queries have no id.
fn read_handshake(stream: &mut TcpStream) -> std::io::Result<(Option<u64>, Vec<u8>)> {
    let mut bytes = vec![0; MAGIC_LEN + 4];
    stream.read_exact(&mut bytes)?;
    let len = bytes[MAGIC_LEN..].try_into().map(u32::from_le_bytes).expect("four bytes");
    let mut json = vec![0; len as usize];
    stream.read_exact(&mut json)?;
    let value: serde_json::Value = serde_json::from_slice(&json).unwrap_or_default();
    bytes.extend(json);
    Ok((value["from"].as_u64(), bytes))
}

/// Proxies one connection until it closes.
fn proxy_connection(mut dialer: TcpStream, node: usize, target: u16, rules: &Arc<Mutex<Rules>>) {
    let Ok((member, first)) = read_handshake(&mut dialer) else { return };
    let Ok(mut server) = TcpStream::connect(("127.0.0.1", target)) else { return };
    for stream in [&dialer, &server] {
        stream.set_nodelay(true).expect("no delay");
    }
    let (Ok(mut back_from), Ok(mut back_to)) = (server.try_clone(), dialer.try_clone()) else {
        return;
    };
    let forward = Direction { rules: rules.clone(), member, node, towards: true };
    let reverse = Direction { towards: false, ..forward.clone() };
    let backwards =
        std::thread::spawn(move || reverse.pump(Vec::new(), &mut back_from, &mut back_to));
    forward.pump(first, &mut dialer, &mut server);
    backwards.join().expect("the task does not panic");
}

/// One direction of one connection.
#[derive(Clone)]
struct Direction {
    rules: Arc<Mutex<Rules>>,
    /// The dialer's member id.
    member: Option<u64>,
    /// The dialed node.
    node: usize,
    /// True from the dialer to the node, false on the way back.
    towards: bool,
}

impl Direction {
    fn rule(&self) -> Rule {
        let rules = self.rules.lock().unwrap();
        let dialer = self.member.and_then(|m| rules.nodes.get(&m));
        let Some(&dialer) = dialer else { return Rule::default() };
        let pair = if self.towards { (dialer, self.node) } else { (self.node, dialer) };
        rules.rules.get(&pair).copied().unwrap_or_default()
    }

    /// Copies bytes until either side closes, then closes both.
    fn pump(&self, first: Vec<u8>, from: &mut TcpStream, to: &mut TcpStream) {
        let (delayed, arrived) = channel();
        let mut out = to.try_clone().unwrap();
        let writer = std::thread::spawn(move || write_delayed(&arrived, &mut out));
        self.take(first, from, &delayed);
        drop(delayed);
        writer.join().unwrap();
        let _ = from.shutdown(Shutdown::Both);
        let _ = to.shutdown(Shutdown::Both);
    }

    fn take(&self, first: Vec<u8>, from: &mut TcpStream, delayed: &Sender<(Instant, Vec<u8>)>) {
        let mut buffer = vec![0; 64 << 10];
        let mut bytes = first;
        loop {
            if !bytes.is_empty() {
                let rule = self.rule();
                if rule.cut {
                    return self.discard_until_healed(from, &mut buffer);
                }
                if delayed.send((Instant::now() + rule.delay, bytes)).is_err() {
                    return;
                }
            }
            match from.read(&mut buffer) {
                Ok(n) if n > 0 => bytes = buffer[..n].to_vec(),
                _ => return,
            }
        }
    }

    /// Discards data until the direction heals or the connection closes.
    fn discard_until_healed(&self, from: &mut TcpStream, buffer: &mut [u8]) {
        from.set_read_timeout(Some(HEAL_POLL_INTERVAL)).expect("the timeout is set");
        while self.rule().cut {
            match from.read(buffer) {
                Ok(0) => return,
                Ok(_) => {}
                Err(e) if is_timeout(&e) => {}
                Err(_) => return,
            }
        }
    }
}

/// Whether the error is a read timeout rather than a closed connection.
pub fn is_timeout(e: &std::io::Error) -> bool {
    matches!(e.kind(), std::io::ErrorKind::WouldBlock | std::io::ErrorKind::TimedOut)
}

/// Writes each chunk at its due time, in order.
fn write_delayed(arrived: &Receiver<(Instant, Vec<u8>)>, to: &mut TcpStream) {
    for (due, bytes) in arrived {
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
        if to.write_all(&bytes).is_err() {
            return;
        }
    }
}
