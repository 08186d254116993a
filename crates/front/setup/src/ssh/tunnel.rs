//! Carries this process's connections to the cluster through SSH. One machine, the *gateway*, passes on
//! those to all others. If it is lost, the next one takes over.

use super::mux::Control;
use super::shared::{QUICKLY, SharedConnection};
use std::collections::VecDeque;
use std::io::{self, ErrorKind, IsTerminal, Read, Seek};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Mutex, MutexGuard, PoisonError, mpsc};
use std::thread;
use std::time::{Duration, Instant};
use synod_client::detour::{self, Connecting};
use synod_join::messages::CLIENT_PORT;
use tokio::sync::oneshot;

/// How long a connection waits for the next gateway, and how often it looks for one.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The pause after all gateways have failed. `ufw limit` would never admit faster attempts.
const RETRY_DELAY: Duration = Duration::from_secs(10);

static ROUTE: Mutex<Option<Route>> = Mutex::new(None);

#[derive(Clone)]
struct Route {
    gateway: String,
    socket: PathBuf,
    members: Vec<SocketAddr>,
}

fn route() -> MutexGuard<'static, Option<Route>> {
    ROUTE.lock().unwrap_or_else(PoisonError::into_inner)
}

fn addresses(endpoints: &[String]) -> Vec<SocketAddr> {
    endpoints.iter().filter_map(|endpoint| endpoint.parse().ok()).collect()
}

/// Returns whether an address is the cluster's. Registries and buckets for backups are not.
fn is_in_cluster(target: SocketAddr, members: &[SocketAddr]) -> bool {
    !target.ip().is_loopback()
        && (members.iter().any(|member| member.ip() == target.ip())
            || [CLIENT_PORT, crate::layout::WORKER_PORT].contains(&target.port()))
}

/// Opens the connection. The error is the last line that `ssh` has printed.
fn log_in(connection: &SharedConnection, may_ask: bool) -> io::Result<()> {
    let mut log = tempfile::tempfile()?;
    let mut ssh = connection.ssh(if may_ask { &[QUICKLY] } else { &[QUICKLY, "-oBatchMode=yes"] });
    if !may_ask {
        // The `ssh` of a jump host gets these variables, but not the option.
        ssh.env("SSH_ASKPASS_REQUIRE", "force")
            .env("SSH_ASKPASS", "false")
            .stderr(log.try_clone()?);
    }
    // The status does not matter: an account without a shell can still forward.
    ssh.arg("true").stdin(Stdio::null()).stdout(Stdio::null()).status()?;
    if connection.is_open() {
        return Ok(());
    }
    let mut printed = String::new();
    log.rewind()?;
    log.read_to_string(&mut printed)?;
    Err(io::Error::other(printed.trim().lines().last().unwrap_or("cannot log in").to_owned()))
}

/// Checks that the gateway reaches a member. It times out only if the gateway never answers.
fn probe(socket: &Path, members: &[SocketAddr]) -> io::Result<()> {
    let (sender, results) = mpsc::channel();
    for member in members.iter().copied() {
        let (sender, socket) = (sender.clone(), socket.to_owned());
        thread::spawn(move || {
            let _ = sender.send(Control::connect(&socket).and_then(|mut one| one.forward(member)));
        });
    }
    drop(sender);
    let mut failure = io::Error::from(ErrorKind::TimedOut);
    for result in results {
        match result.map_err(|e| (e.kind(), e)) {
            Ok(_) => return Ok(()),
            Err((ErrorKind::TimedOut, _)) => {}
            Err((ErrorKind::ConnectionRefused, _)) => {
                let reason = "no node is running, or sshd has `AllowTcpForwarding no`";
                failure = io::Error::other(reason);
            }
            Err((_, e)) => failure = e,
        }
    }
    Err(failure)
}

/// Routes through the first destination that reaches a member, and returns a hold on its `ssh`.
fn choose(gateways: &[String], members: &[SocketAddr], may_ask: bool) -> Result<Control, String> {
    let mut queue = VecDeque::from_iter(gateways.iter().map(|gateway| (gateway, true)));
    let mut reasons = Vec::new();
    while let Some((gateway, is_first_try)) = queue.pop_front() {
        let connection = SharedConnection::to(gateway).map_err(|e| e.to_string())?;
        let was_open = connection.is_open();
        let opened = if was_open { Ok(()) } else { log_in(&connection, may_ask) };
        let socket = connection.socket.clone();
        let probed = opened.and_then(|()| probe(&socket, members));
        match probed.and_then(|()| Control::connect(&socket)) {
            Ok(hold) => {
                let gateway = gateway.clone();
                *route() = Some(Route { gateway, socket, members: members.to_vec() });
                return Ok(hold);
            }
            Err(e) => {
                // The connection may be from before this computer has slept, or changed its network.
                let is_stale = was_open && is_first_try && e.kind() == ErrorKind::TimedOut;
                match is_stale && connection.abandon() {
                    true => queue.push_back((gateway, false)),
                    false => reasons.push(format!("{gateway}: {e}")),
                }
            }
        }
    }
    Err(reasons.join("; "))
}

/// Replaces each gateway that is lost. It never asks for a password, because the command has the terminal.
fn maintain(mut hold: Control, mut gateways: Vec<String>) {
    loop {
        hold.wait();
        let Some(Route { gateway: lost, members, .. }) = route().clone() else { return };
        gateways.sort_by_key(|gateway| *gateway == lost);
        hold = loop {
            match choose(&gateways, &members, false) {
                Ok(hold) => break hold,
                Err(_) => thread::sleep(RETRY_DELAY),
            }
        };
    }
}

/// Opens a connection to `target`, and keeps it open until either end closes it.
fn carry(target: SocketAddr, caller: oneshot::Sender<io::Result<TcpStream>>) {
    let started = Instant::now();
    let mut control = loop {
        let socket = route().as_ref().map(|route| route.socket.clone()).unwrap_or_default();
        match Control::connect(&socket) {
            Ok(control) => break control,
            Err(_) if caller.is_closed() || started.elapsed() > FAILOVER_TIMEOUT => return,
            Err(_) => thread::sleep(POLL_INTERVAL),
        }
    };
    let stream = control.forward(target);
    let is_open = stream.is_ok();
    if caller.send(stream).is_ok() && is_open {
        control.wait();
    }
}

fn connect(address: &str) -> Option<Connecting> {
    let target = address.parse().ok()?;
    is_in_cluster(target, &route().as_ref()?.members).then_some(())?;
    Some(Box::pin(async move {
        let (sender, opened) = oneshot::channel();
        // A connection may outlive the caller's runtime.
        thread::Builder::new().name("tunnel".into()).spawn(move || carry(target, sender))?;
        let lost = |_| io::Error::other("ssh reaches none of the cluster's machines");
        let stream = opened.await.map_err(lost)??;
        stream.set_nonblocking(true)?;
        tokio::net::TcpStream::from_std(stream)
    }))
}

/// Makes all later connections to the cluster pass one of these SSH destinations.
pub fn open(gateways: &[String], endpoints: &[String]) -> Result<(), String> {
    let may_ask = io::stdin().is_terminal() && io::stderr().is_terminal();
    let hold = choose(gateways, &addresses(endpoints), may_ask)?;
    let gateways = gateways.to_vec();
    thread::spawn(move || maintain(hold, gateways));
    detour::install(connect);
    Ok(())
}

/// Returns the SSH destination through which the connections pass, if they do.
pub fn gateway() -> Option<String> {
    route().as_ref().map(|route| route.gateway.clone())
}

/// Tells an open tunnel the cluster's current members.
pub fn set_members(endpoints: &[String]) {
    if let Some(route) = route().as_mut() {
        route.members = addresses(endpoints);
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_the_clusters_addresses_take_the_tunnel() {
        let members = ["10.0.0.1:2379".parse().unwrap()];
        let takes = |target: &str| super::is_in_cluster(target.parse().unwrap(), &members);
        assert!(takes("10.0.0.1:9000") && takes("10.0.0.4:2378") && takes("[fd00::5]:2379"));
        assert!(!takes("192.168.1.5:9000") && !takes("127.0.0.1:2379"));
    }
}
