//! Finds out where a task's sockets lead, and which of them await an answer.

use crate::proc;
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use synod_jobs_containers::{Destination, PeerNames, host_name};
use synod_jobs_samples::{Connection, Descriptor};
use synod_process::sockets::{Activity, SocketTable};

const DNS_PORT: u16 = 53;
/// The first port that Linux gives to a socket that asks for none.
const EPHEMERAL_PORT_MIN: u16 = 32_768;

/// A socket's process and descriptor.
pub type Holder = (i32, i32);

struct Known {
    descriptor: Descriptor,
    /// The local and the remote end of an outbound TCP connection.
    ends: Option<[SocketAddr; 2]>,
}

/// The sockets of one task, by inode.
#[derive(Default)]
pub struct Sockets {
    table: Option<SocketTable>,
    known: BTreeMap<u32, Known>,
}

/// Names addresses as a task sees them.
enum Names {
    Container(Box<PeerNames>),
    /// The machine's `/etc/hosts`.
    Machine(String),
}

impl Names {
    fn load(bundle: Option<&Path>) -> Names {
        match bundle {
            Some(bundle) => Names::Container(Box::new(PeerNames::load(bundle))),
            None => Names::Machine(proc::read("/etc/hosts").unwrap_or_default()),
        }
    }

    fn outbound(&self, inode: u32, remote: SocketAddr, is_waiting: bool) -> Descriptor {
        let (target, is_service) = match self {
            Names::Machine(hosts) => (host_name(remote, hosts), false),
            Names::Container(names) => match names.destination(remote.ip()) {
                Destination::Service(service) => (service.to_owned(), true),
                _ => (host_name(remote, &names.hosts), false),
            },
        };
        Descriptor::Outbound(Connection { inode, target, is_service, is_waiting })
    }
}

/// Returns the kernel's name for a socket's protocol, such as `TCPv6`.
fn protocol((pid, fd): Holder) -> Option<String> {
    let mut name = [0; 32];
    let path = format!("/proc/{pid}/fd/{fd}");
    let length = rustix::fs::getxattr(path, "system.sockprotoname", &mut name).ok()?;
    Some(String::from_utf8_lossy(&name[..length]).trim_end_matches('\0').to_owned())
}

/// Parses an address of `/proc/net/udp`, whose words are in the machine's byte order.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (ip, port) = text.split_once(':')?;
    let word = |at: usize| Some(u32::from_str_radix(ip.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    let bytes = (0..ip.len()).step_by(8).map(word).collect::<Option<Vec<_>>>()?.concat();

    let ip = match <[u8; 4]>::try_from(&*bytes) {
        Ok(short) => IpAddr::from(short),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_canonical(),
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

/// Returns the inode, the local and the remote address of each UDP socket in a process's namespace.
fn udp_sockets(pid: i32) -> Vec<(u32, SocketAddr, SocketAddr)> {
    let tables = ["udp", "udp6"].map(|name| proc::read(format!("/proc/{pid}/net/{name}")));
    let parse = |line: &str| {
        let words = Vec::from_iter(line.split_ascii_whitespace());
        Some((words.get(9)?.parse().ok()?, parse_address(words[1])?, parse_address(words[2])?))
    };
    tables.iter().flatten().flat_map(|table| table.lines()).filter_map(parse).collect()
}

impl Sockets {
    /// Takes the sockets that the task now holds.
    pub fn refresh(&mut self, held: &BTreeMap<u32, Holder>, bundle: Option<&Path>) {
        self.known.retain(|inode, _| held.contains_key(inode));
        self.update_waiting();

        // A listing is expensive, so it is only made for sockets that are new.
        let mut tcp = BTreeSet::new();
        let mut udp = BTreeMap::new();
        for (inode, holder) in held {
            if self.known.contains_key(inode) {
                continue;
            }
            match protocol(*holder).as_deref() {
                Some("TCP" | "TCPv6") => drop(tcp.insert(*inode)),
                Some("UDP" | "UDPv6") => drop(udp.insert(*inode, holder.0)),
                _ => self.remember(*inode, Descriptor::OtherSocket, None),
            }
        }

        let names = LazyCell::new(|| Names::load(bundle));
        if !tcp.is_empty() {
            self.identify_tcp(&tcp, bundle, &names);
        }

        let listed = udp.values().next().map(|pid| udp_sockets(*pid)).unwrap_or_default();
        for (inode, local, remote) in listed.into_iter().filter(|(id, ..)| udp.contains_key(id)) {
            let descriptor = match remote.port() {
                // musl's resolver does not connect its socket.
                0 if local.port() >= EPHEMERAL_PORT_MIN => {
                    Descriptor::Outbound(Connection { inode, ..Connection::default() })
                }
                0 => Descriptor::Inbound,
                // A resolver keeps its socket only until it has the answer.
                port => names.outbound(inode, remote, port == DNS_PORT),
            };
            self.remember(inode, descriptor, None);
        }
    }

    fn remember(&mut self, inode: u32, descriptor: Descriptor, ends: Option<[SocketAddr; 2]>) {
        self.known.insert(inode, Known { descriptor, ends });
    }

    fn update_waiting(&mut self) {
        let Some(table) = &self.table else { return };
        for known in self.known.values_mut() {
            if let (Descriptor::Outbound(connection), Some([local, remote])) =
                (&mut known.descriptor, known.ends)
            {
                let found = table.find(local, remote);
                connection.is_waiting = found.is_some_and(|tcp| tcp.activity == Activity::Waiting);
            }
        }
    }

    fn identify_tcp(
        &mut self,
        inodes: &BTreeSet<u32>,
        bundle: Option<&Path>,
        names: &LazyCell<Names, impl FnOnce() -> Names>,
    ) {
        if self.table.is_none() {
            let namespace = bundle.map(PeerNames::namespace);
            self.table =
                namespace.as_deref().map_or_else(SocketTable::open, SocketTable::open_in).ok();
        }
        let Some(Ok(sockets)) = self.table.as_ref().map(SocketTable::list) else { return };

        let listeners = sockets.iter().filter(|socket| socket.activity == Activity::Listening);
        let ports = BTreeSet::from_iter(listeners.map(|socket| socket.local.port()));

        for socket in sockets.iter().filter(|socket| inodes.contains(&socket.inode)) {
            if ports.contains(&socket.local.port()) {
                self.remember(socket.inode, Descriptor::Inbound, None);
                continue;
            }

            let is_waiting = socket.activity == Activity::Waiting;
            let descriptor = names.outbound(socket.inode, socket.remote, is_waiting);
            self.remember(socket.inode, descriptor, Some([socket.local, socket.remote]));
        }
    }

    /// Returns `None` for a socket that was closed before it was identified, or is not connected yet.
    pub fn describe(&self, inode: u32) -> Option<&Descriptor> {
        self.known.get(&inode).map(|known| &known.descriptor)
    }
}
