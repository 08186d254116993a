//! Counts the connections that tasks have opened, by the service or the host at their other end.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use synod_jobs_containers::{Destination, PeerNames, host_name};
use synod_process::sockets::{self, Activity, TcpSocket, inodes_of};

/// Maximum descriptors that are examined of a task's process.
const FILES_MAX: usize = 4_096;
/// The same for Synod's own processes, which open their listeners first.
const FIRST_FILES: usize = 256;
/// Maximum services, and maximum hosts, that are reported for one task.
const PEERS_MAX: usize = 20;
/// How long a peer is reported after its last connection was seen, ms.
const PEER_TTL_MS: u64 = 600_000;

/// A task's connections to one peer.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Connections {
    /// A job's name, or `HOST:PORT`.
    pub peer: String,
    pub open: u32,
    /// Those on which the peer has yet to respond.
    pub waiting: u32,
}

/// The processes of a running task.
pub(crate) struct Processes<'a> {
    pub job: &'a str,
    pub shim_pid: i32,
    pub pids: &'a BTreeSet<i32>,
    /// The bundle directory of an isolated container.
    pub bundle: Option<&'a Path>,
}

impl Processes<'_> {
    fn inodes(&self) -> BTreeSet<u32> {
        let own = self.pids.iter().filter(|pid| **pid != self.shim_pid);
        own.flat_map(|pid| inodes_of(*pid, FILES_MAX)).collect()
    }
}

/// The peers that a task has had lately. Short connections are rarely seen, so a peer stays listed.
#[derive(Default, Debug)]
pub(crate) struct RecentPeers(BTreeMap<String, u64>);

impl RecentPeers {
    /// Counts `seen`, which has the peer of each open connection, and whether it is waiting.
    pub fn count(&mut self, seen: Vec<(String, bool)>, now_ms: u64) -> Vec<Connections> {
        self.0.retain(|_, seen_ms| now_ms.saturating_sub(*seen_ms) < PEER_TTL_MS);
        let mut counts = BTreeMap::<String, (u32, u32)>::new();
        for (peer, is_waiting) in seen {
            let (open, waiting) = counts.entry(peer).or_default();
            (*open, *waiting) = (*open + 1, *waiting + u32::from(is_waiting));
        }
        for peer in counts.keys() {
            // A crawler's hosts must not displace its database.
            let alike = self.0.keys().filter(|known| known.contains(':') == peer.contains(':'));
            if self.0.contains_key(peer) || alike.count() < PEERS_MAX {
                self.0.insert(peer.clone(), now_ms);
            }
        }
        let row = |peer: &String| {
            let (open, waiting) = counts.get(peer).copied().unwrap_or_default();
            Connections { peer: peer.clone(), open, waiting }
        };
        self.0.keys().map(row).collect()
    }
}

/// Returns the connections among `inodes` that no listener has accepted.
fn outgoing<'a>(
    sockets: &'a [TcpSocket],
    inodes: &'a BTreeSet<u32>,
) -> impl Iterator<Item = &'a TcpSocket> {
    let listeners = sockets.iter().filter(|socket| socket.activity == Activity::Listening);
    let ports: BTreeSet<u16> = listeners.map(|socket| socket.local.port()).collect();
    sockets
        .iter()
        .filter(move |one| inodes.contains(&one.inode) && !ports.contains(&one.local.port()))
}

/// Returns the first sockets of the processes that have this program's name.
fn synod_inodes() -> BTreeSet<u32> {
    let name = |pid: &str| fs::read(format!("/proc/{pid}/comm")).ok();
    let own = name("self");
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    let pids = pids.filter(|pid| name(&pid.to_string()) == own);
    pids.flat_map(|pid| inodes_of(pid, FIRST_FILES)).collect()
}

/// Finds the peers of a machine's tasks.
#[derive(Default, Debug)]
pub(crate) struct PeerFinder {
    /// Whether each listener that belongs to no task is Synod's own, by inode.
    is_synod: BTreeMap<u32, bool>,
    /// The inodes of the isolated containers' listeners.
    listening: BTreeSet<u32>,
    /// The connections that each task of the last search had yet to accept.
    pub backlogs: Vec<u32>,
}

impl PeerFinder {
    /// Returns the peer of each task's connections, and whether each is waiting. Calls to Synod are left
    /// out, because its balancer and its APIs count them.
    pub fn find(&mut self, tasks: &[Processes<'_>]) -> Vec<Vec<(String, bool)>> {
        let inodes: Vec<BTreeSet<u32>> = tasks.iter().map(Processes::inodes).collect();
        let is_needed =
            tasks.iter().zip(&inodes).any(|(t, own)| t.bundle.is_none() && !own.is_empty());
        let sockets = if is_needed { sockets::list().unwrap_or_default() } else { Vec::new() };
        let owners = self.listeners(&sockets, tasks, &inodes);
        let hosts = fs::read_to_string("/etc/hosts").unwrap_or_default();
        let on_machine = |task: &Processes<'_>, socket: &TcpSocket| {
            let TcpSocket { local, remote, .. } = *socket;
            if !remote.ip().is_loopback() && remote.ip() != local.ip() {
                return Some(host_name(remote, &hosts));
            }
            let accepts = |address: &SocketAddr| {
                address.port() == remote.port()
                    && (address.ip().is_unspecified() || address.ip() == remote.ip())
            };
            match owners.iter().find(|(address, _)| accepts(address))?.1 {
                Owner::Task(job) => (job != task.job).then(|| job.to_owned()),
                Owner::Synod => None,
                Owner::Other => Some(format!("localhost:{}", remote.port())),
            }
        };
        self.listening.retain(|inode| inodes.iter().any(|own| own.contains(inode)));
        let mut queues = Vec::from_iter(sockets.iter().filter(|one| one.backlog > 0).copied());
        let peers = |(task, inodes): (&Processes<'_>, &BTreeSet<u32>)| match task.bundle {
            // To list a namespace's connections, the kernel walks through those of the whole machine.
            _ if inodes.is_subset(&self.listening) => Vec::new(),
            Some(bundle) => {
                of_container(task.job, bundle, inodes, &mut self.listening, &mut queues)
            }
            None => name_all(outgoing(&sockets, inodes), |socket| on_machine(task, socket)),
        };
        let mut found: Vec<_> = tasks.iter().zip(&inodes).map(peers).collect();
        let backlog = |own: &BTreeSet<u32>| -> u32 {
            queues.iter().filter(|one| own.contains(&one.inode)).map(|one| one.backlog).sum()
        };
        self.backlogs = inodes.iter().map(backlog).collect();
        for (task, seen) in tasks.iter().zip(&mut found) {
            seen.extend(task.bundle.and_then(unreachable_host).map(|host| (host, true)));
        }
        found
    }

    /// Returns the machine's listeners, with their owners.
    fn listeners<'a>(
        &mut self,
        sockets: &[TcpSocket],
        tasks: &[Processes<'a>],
        inodes: &[BTreeSet<u32>],
    ) -> Vec<(SocketAddr, Owner<'a>)> {
        let listeners = sockets.iter().filter(|socket| socket.activity == Activity::Listening);
        let mut jobs = BTreeMap::new();
        for (task, own) in tasks.iter().zip(inodes).filter(|_| !sockets.is_empty()) {
            // The shim listens on a container's published ports.
            let published =
                task.bundle.into_iter().flat_map(|_| inodes_of(task.shim_pid, FIRST_FILES));
            jobs.extend(own.iter().copied().chain(published).map(|inode| (inode, task.job)));
        }
        let known = std::mem::take(&mut self.is_synod);
        let mut found = None;
        let mut owner = |inode: u32| {
            if let Some(job) = jobs.get(&inode) {
                return Owner::Task(job);
            }
            let search = || found.get_or_insert_with(synod_inodes).contains(&inode);
            let is_synod = known.get(&inode).copied().unwrap_or_else(search);
            self.is_synod.insert(inode, is_synod);
            if is_synod { Owner::Synod } else { Owner::Other }
        };
        listeners.map(|socket| (socket.local, owner(socket.inode))).collect()
    }
}

#[derive(Clone, Copy)]
enum Owner<'a> {
    Task(&'a str),
    Synod,
    Other,
}

fn name_all<'a>(
    sockets: impl Iterator<Item = &'a TcpSocket>,
    name: impl Fn(&TcpSocket) -> Option<String>,
) -> Vec<(String, bool)> {
    sockets
        .filter_map(|socket| Some((name(socket)?, socket.activity == Activity::Waiting)))
        .collect()
}

/// Returns a host to which a container has failed to connect since the last sample.
fn unreachable_host(bundle: &Path) -> Option<String> {
    Some(host_name(PeerNames::take_unreachable(bundle)?, &PeerNames::load(bundle).hosts))
}

/// Also adds the container's listeners to `listening`, and those with a backlog to `queues`.
fn of_container(
    job: &str,
    bundle: &Path,
    inodes: &BTreeSet<u32>,
    listening: &mut BTreeSet<u32>,
    queues: &mut Vec<TcpSocket>,
) -> Vec<(String, bool)> {
    let sockets = sockets::list_in(&PeerNames::namespace(bundle)).unwrap_or_default();
    let listeners = sockets.iter().filter(|socket| socket.activity == Activity::Listening);
    listening.extend(listeners.map(|socket| socket.inode));
    queues.extend(sockets.iter().filter(|one| one.backlog > 0).copied());
    let names = std::cell::LazyCell::new(|| PeerNames::load(bundle));
    name_all(outgoing(&sockets, inodes), |socket| match names.destination(socket.remote.ip()) {
        Destination::Service(service) => (service != job).then(|| service.to_owned()),
        Destination::Host => Some(host_name(socket.remote, &names.hosts)),
        Destination::Internal => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peers_outlast_their_connections_and_hosts_displace_no_service() {
        let mut peers = RecentPeers::default();
        let hosts = (0..2 * PEERS_MAX).map(|number| (format!("h{number}:443"), false));
        assert_eq!(peers.count(hosts.collect(), 0).len(), PEERS_MAX);
        let rows = peers.count(vec![("db".into(), true), ("db".into(), false)], 1);
        assert_eq!(rows[0], Connections { peer: "db".into(), open: 2, waiting: 1 });
        let idle = Connections { peer: "db".into(), ..Connections::default() };
        assert_eq!(peers.count(Vec::new(), PEER_TTL_MS), [idle]);
    }

    #[test]
    fn host_has_its_first_name_or_its_address() {
        let hosts = "# 10.0.0.1 old\n10.0.0.1\tpay.example pay\n10.0.0.2 # none\n";
        let name = |address: &str| host_name(address.parse().unwrap(), hosts);
        assert_eq!([name("10.0.0.1:443"), name("10.0.0.2:80")], ["pay.example:443", "10.0.0.2:80"]);
    }
}
