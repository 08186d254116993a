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
use synod_http_client::detour::{self, Connecting};
use synod_join::messages::CLIENT_PORT;
use tokio::sync::oneshot;

/// How long a connection waits for the next gateway, and how often it looks for one.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The pause after all gateways have failed. `ufw limit` would never admit faster attempts.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// How long the other members may take to answer a gateway, once one has.
const MAJORITY_TIMEOUT: Duration = Duration::from_secs(1);

static ROUTE: Mutex<Option<Route>> = Mutex::new(None);

#[derive(Clone)]
struct Route {
    gateway: String,
    socket: PathBuf,
    members: Vec<SocketAddr>,
}

/// The members to which a gateway can connect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Reach {
    Minority,
    Majority,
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

/// Starts a connection to each member through a gateway, and returns their results as they come.
fn probe(socket: &Path, members: &[SocketAddr]) -> mpsc::Receiver<io::Result<()>> {
    let (sender, results) = mpsc::channel();
    for member in members.iter().copied() {
        let sender = sender.clone();
        let socket = socket.to_owned();
        thread::spawn(move || {
            let opened = Control::connect(&socket).and_then(|mut control| control.forward(member));
            let _ = sender.send(opened.map(drop));
        });
    }
    results
}

/// Fails unless a gateway reaches a member. It times out only if the gateway never answers.
fn judge(results: &mpsc::Receiver<io::Result<()>>, members: usize) -> io::Result<Reach> {
    let mut failure = io::Error::from(ErrorKind::TimedOut);
    loop {
        match results.recv() {
            Ok(Ok(())) => break,
            Ok(Err(e)) if e.kind() == ErrorKind::TimedOut => {}
            Ok(Err(e)) if e.kind() == ErrorKind::ConnectionRefused => {
                failure =
                    io::Error::other("no node is running, or sshd has `AllowTcpForwarding no`");
            }
            Ok(Err(e)) => failure = e,
            Err(mpsc::RecvError) => return Err(failure),
        }
    }

    let mut reached = 1;
    while reached <= members / 2 {
        match results.recv_timeout(MAJORITY_TIMEOUT) {
            Ok(result) => reached += usize::from(result.is_ok()),
            Err(_) => return Ok(Reach::Minority),
        }
    }
    Ok(Reach::Majority)
}

/// Routes through the first destination that reaches most members, or else the first that reaches any. Returns
/// a hold on its `ssh`.
fn choose(gateways: &[String], members: &[SocketAddr], may_ask: bool) -> Result<Control, String> {
    let mut queue = VecDeque::from_iter(gateways.iter().map(|gateway| (gateway, true)));
    let mut reasons = Vec::new();
    let mut chosen = None;

    while let Some((gateway, is_first_try)) = queue.pop_front() {
        let connection = SharedConnection::to(gateway).map_err(|e| e.to_string())?;
        let was_open = connection.is_open();
        let opened =
            if was_open { Ok(()) } else { log_in(&connection, may_ask && chosen.is_none()) };

        let socket = connection.socket.clone();
        let reach = opened.and_then(|()| judge(&probe(&socket, members), members.len()));
        match reach.and_then(|reach| Ok((reach, Control::connect(&socket)?))) {
            Ok((reach, hold)) => {
                let route = Route { gateway: gateway.clone(), socket, members: members.to_vec() };
                if reach == Reach::Majority {
                    chosen = Some((route, hold));
                    break;
                }

                // A machine that is cut off still reaches its own node, which has no quorum.
                chosen.get_or_insert((route, hold));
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

    let (best, hold) = chosen.ok_or_else(|| reasons.join("; "))?;
    *route() = Some(best);
    Ok(hold)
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
    use super::*;

    #[test]
    fn gateway_that_reaches_only_itself_is_second_choice() {
        let reach = |members: usize, outcomes: &[Option<ErrorKind>]| {
            let (sender, results) = mpsc::channel();
            for outcome in outcomes {
                sender.send(outcome.map_or(Ok(()), |kind| Err(kind.into()))).unwrap();
            }
            drop(sender);
            judge(&results, members).map_err(|e| e.kind())
        };
        let open = None;
        let silent = Some(ErrorKind::TimedOut);
        let refused = Some(ErrorKind::ConnectionRefused);

        assert_eq!(reach(1, &[open]), Ok(Reach::Majority));
        assert_eq!(reach(3, &[refused, open, open]), Ok(Reach::Majority));
        assert_eq!(reach(3, &[open, silent, silent]), Ok(Reach::Minority));
        assert_eq!(reach(4, &[open, open, refused, silent]), Ok(Reach::Minority));
        assert_eq!(reach(2, &[silent, silent]), Err(ErrorKind::TimedOut));
        assert_eq!(reach(2, &[refused, silent]), Err(ErrorKind::Other));
    }

    #[test]
    fn only_the_clusters_addresses_take_the_tunnel() {
        let members = ["10.0.0.1:2379".parse().unwrap()];
        let takes = |target: &str| is_in_cluster(target.parse().unwrap(), &members);
        assert!(takes("10.0.0.1:9000") && takes("10.0.0.4:2378") && takes("[fd00::5]:2379"));
        assert!(!takes("192.168.1.5:9000") && !takes("127.0.0.1:2379"));
    }
}
