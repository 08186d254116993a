//! Keeps a router alive between agents.
//!
//! Each process that holds the router's namespace leaves a link to it in the router's directory: the
//! agent, the containers' keepers, and the `network-keeper`. That one also runs the tunnel if the kernel
//! has no WireGuard, and cleans up once it is the last.

use crate::router::State;
use crate::{Namespace, Peer, firewall, tunnel, wireguard};
use rustix::process::{Pid, Signal, kill_process};
use std::net::UdpSocket;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, io};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

/// The process's name, which is also that of its link.
const PROCESS_NAME: &str = "network-keeper";
const COMMAND: [&str; 2] = ["job", "keep-network"];
const LINKS_DIR: &str = "holders";
/// The file with the current [`Peer`]s.
pub(crate) const PEERS_FILE: &str = "peers.json";
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How long a router without containers waits for the next agent.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const START_TIMEOUT: Duration = Duration::from_secs(10);

fn links(dir: &Path) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(dir.join(LINKS_DIR)).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Leaves a link to a namespace in a router's directory.
pub(crate) fn register(dir: &Path, name: &str, namespace: &Namespace) -> io::Result<()> {
    fs::create_dir_all(dir.join(LINKS_DIR))?;
    namespace.link_at(&dir.join(LINKS_DIR).join(name))
}

/// Opens the router in `dir`, and leaves a link with this name.
pub(crate) fn hold(dir: &Path, name: &str) -> io::Result<Namespace> {
    let open = |state: State| links(dir).find_map(|link| Namespace::open(&link, state.namespace));
    let found = State::load(dir).filter(State::is_of_this_boot).and_then(open);
    let namespace = found.ok_or_else(|| io::Error::other("the node's router is gone"))?;
    // On a full disk, the links of the other processes have to do.
    let _ = register(dir, name, &namespace);
    Ok(namespace)
}

/// Removes the links of processes that have exited.
pub(crate) fn prune(dir: &Path, namespace: u64) {
    for link in links(dir).filter(|link| Namespace::open(link, namespace).is_none()) {
        let _ = fs::remove_file(link);
    }
}

/// Returns the running `network-keeper`.
pub(crate) fn find(dir: &Path, namespace: u64) -> Option<Pid> {
    let link = dir.join(LINKS_DIR).join(PROCESS_NAME);
    Namespace::open(&link, namespace)?;
    Pid::from_raw(fs::read_link(link).ok()?.iter().nth(2)?.to_str()?.parse().ok()?)
}

/// Sends a signal to the `network-keeper`, if it runs.
pub(crate) fn notify(dir: &Path, namespace: u64, signal: Signal) {
    let _ = find(dir, namespace).map(|pid| kill_process(pid, signal));
}

/// Starts the `network-keeper`, with the tunnel's socket if it is to run the tunnel.
pub(crate) fn spawn(dir: &Path, namespace: u64, socket: Option<UdpSocket>) -> io::Result<Child> {
    let mut command = Command::new("/proc/self/exe");
    command.arg0(PROCESS_NAME).args(COMMAND).arg(dir).process_group(0).current_dir("/");
    command.env_clear().env("PATH", crate::search_path());
    command.stdin(socket.map_or(Stdio::null(), |socket| OwnedFd::from(socket).into()));
    // It outlives the node, so it must not hold its log pipe open.
    let mut child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
    let deadline = Instant::now() + START_TIMEOUT;
    while find(dir, namespace).is_none() {
        if child.try_wait()?.is_some() || Instant::now() > deadline {
            let _ = (child.kill(), child.wait());
            return Err(io::Error::other(format!("the {PROCESS_NAME} process does not start")));
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    Ok(child)
}

pub(crate) fn load_peers(dir: &Path) -> Option<Vec<Peer>> {
    serde_json::from_slice(&fs::read(dir.join(PEERS_FILE)).ok()?).ok()
}

/// Returns once no other process has held the router for a while, or its directory is gone.
async fn until_unused(dir: &Path, namespace: u64) {
    let mut used = Instant::now();
    while used.elapsed() < IDLE_TIMEOUT && find(dir, namespace).is_some() {
        tokio::time::sleep(POLL_INTERVAL).await;
        let mut others = links(dir).filter(|link| !link.ends_with(PROCESS_NAME));
        if others.any(|link| Namespace::open(&link, namespace).is_some()) {
            used = Instant::now();
        }
    }
}

/// Runs the `network-keeper` of the router in `dir`. `SIGHUP` makes it read its peers again.
pub async fn run_holder(dir: &Path) -> io::Result<()> {
    let _ = std::ffi::CString::new(PROCESS_NAME).map(|name| rustix::thread::set_name(&name));
    let mut hangups = signal(SignalKind::hangup())?;
    let state = State::load(dir).ok_or_else(|| {
        io::Error::other("this command is internal: only a node's job agent can start it")
    })?;
    let namespace = hold(dir, PROCESS_NAME)?;
    let peers = watch::Sender::new(load_peers(dir).unwrap_or_default());
    let carry = async {
        let socket = io::stdin().as_fd().try_clone_to_owned()?.into();
        tunnel::run(&namespace, socket, wireguard::private_key(dir)?, peers.subscribe()).await
    };
    let reload = async {
        while hangups.recv().await.is_some() {
            load_peers(dir).into_iter().for_each(|new| drop(peers.send_replace(new)));
        }
    };
    tokio::select! {
        failed = carry, if state.is_userspace => failed,
        () = reload => Ok(()),
        () = until_unused(dir, state.namespace) => {
            firewall::remove(state.uplink);
            Ok(())
        }
    }
}
