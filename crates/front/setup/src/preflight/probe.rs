//! A machine's part in the checks: it listens where its services will, and calls the other machines.
//!
//! It prints its [`Station`], answers each [`Request`] on standard input with a line of JSON, and listens
//! until that input ends.

use super::firewall::Firewall;
use super::verdict::{DYNAMIC_PORTS, NODE_PORTS, Station};
use crate::command::read_line;
use crate::error::{Error, Result};
use crate::layout::{CLUSTER_FILE, Machine, Service, WORKER_PORT};
use crate::system::{self, UnitState, io_error};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};
use synod_join::messages::PEER_PORT;

/// Covers two lost packets.
const TIMEOUT: Duration = Duration::from_secs(4);
const DATAGRAMS: usize = 5;
const DATAGRAM_INTERVAL: Duration = Duration::from_millis(100);
/// Frees the ports and the machine's lock if the other end has vanished.
const LIFETIME: Duration = Duration::from_secs(120);

#[derive(Serialize, Deserialize)]
pub enum Request {
    /// Asks for the time in Unix ms.
    Clock,
    /// Asks for [`Arrivals`]. All machines get this at once.
    Call { tcp: Vec<SocketAddr>, peers: Vec<IpAddr> },
}

/// The packets that have passed.
#[derive(Serialize, Deserialize, Default)]
pub struct Arrivals {
    /// The addresses that have accepted this machine's connections.
    pub accepted: BTreeSet<SocketAddr>,
    /// The machines whose datagrams this one has received.
    pub heard: BTreeSet<IpAddr>,
}

fn accepts(address: SocketAddr) -> bool {
    TcpStream::connect_timeout(&address, TIMEOUT).is_ok()
}

/// A datagram names its sender, whose packets may leave from another address.
fn announce(own: IpAddr, peers: &[IpAddr]) -> Result {
    let socket = UdpSocket::bind((own, 0)).map_err(io_error("open", "a UDP socket"))?;
    for _ in 0..DATAGRAMS {
        for peer in peers {
            // The other machine reports what has not arrived.
            let _ = socket.send_to(own.to_string().as_bytes(), (*peer, PEER_PORT));
        }
        thread::sleep(DATAGRAM_INTERVAL);
    }
    Ok(())
}

fn listen(socket: &UdpSocket, peers: &[IpAddr]) -> BTreeSet<IpAddr> {
    let mut heard = BTreeSet::new();
    let mut text = [0; 64];
    let started = Instant::now();
    let _ = socket.set_read_timeout(Some(DATAGRAM_INTERVAL));
    while heard.len() < peers.len() && started.elapsed() < TIMEOUT {
        let length = socket.recv(&mut text).unwrap_or(0);
        heard.extend(peers.iter().filter(|peer| peer.to_string().as_bytes() == &text[..length]));
    }
    heard
}

fn call(
    own: IpAddr,
    udp: Option<&UdpSocket>,
    tcp: &[SocketAddr],
    peers: &[IpAddr],
) -> Result<Arrivals> {
    thread::scope(|scope| {
        let calls = tcp.iter().map(|&one| scope.spawn(move || accepts(one).then_some(one)));
        let calls = Vec::from_iter(calls);
        announce(own, peers)?;
        let heard = udp.map(|socket| listen(socket, peers)).unwrap_or_default();
        let accepted = calls.into_iter().filter_map(|call| call.join().ok()?).collect();
        Ok(Arrivals { accepted, heard })
    })
}

pub fn run(Machine { name, address, .. }: Machine) -> Result {
    let _lock = system::take_machine()?;
    thread::spawn(|| {
        thread::sleep(LIFETIME);
        std::process::exit(1)
    });
    // A service that has started must never find its port taken.
    let is_stopped = |service: Service| UnitState::of(service.unit()).map(|unit| unit.is_stopped());
    let no_node = is_stopped(Service::Node)?;
    let no_worker = is_stopped(Service::Worker)?;
    let mut listeners = Vec::new();
    let mut tcp_ports = BTreeSet::new();
    let worker_ports = [WORKER_PORT, DYNAMIC_PORTS.0].map(|port| (port, no_worker));
    for (port, is_free) in NODE_PORTS.map(|port| (port, no_node)).into_iter().chain(worker_ports) {
        let own = SocketAddr::new(address, port);
        let listener = is_free.then(|| TcpListener::bind(own).ok()).flatten();
        tcp_ports.extend((listener.is_some() || accepts(own)).then_some(port));
        listeners.extend(listener);
    }
    let udp = no_worker.then(|| UdpSocket::bind((address, PEER_PORT)).ok()).flatten();
    let is_member = system::exists(CLUSTER_FILE)?;
    let firewall = Firewall::detect();
    let has_udp_port = udp.is_some();
    let s3_port = crate::inspect::s3_port()?;
    let station = Station { name, address, is_member, tcp_ports, has_udp_port, s3_port, firewall };
    println!("{}", json!(station));
    loop {
        let line = read_line()?;
        let answer = match serde_json::from_str(&line) {
            Ok(Request::Clock) => json!(synod_jobs_client::now_ms()),
            Ok(Request::Call { tcp, peers }) => json!(call(address, udp.as_ref(), &tcp, &peers)?),
            Err(_) if line.is_empty() => return Ok(()),
            Err(e) => return Err(Error::BadArgument(format!("invalid request: {e}"))),
        };
        println!("{answer}");
    }
}
