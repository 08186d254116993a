//! A task as an instance of a service: registered by its node's agent while it runs, and checked. It
//! leaves the registry before it is asked to end, and has time for the requests that it has.

use std::time::{Duration, Instant};
use synod_agent::check::{Check, CheckFlags, Passed};
use synod_client::{
    Client, Error, InstanceRecord, LeftSession, Session, SessionOptions, address_of,
};
use synod_coord::{Health, ServiceMode};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

/// How long the cluster keeps an instance without a sign of life from its node: as long as the node.
const TTL: Duration = Duration::from_secs(6);
/// Pause before a call to the cluster is made again.
const AFTER_FAILURE: Duration = Duration::from_millis(200);
/// How long the cluster is waited for when an instance leaves.
const CLOSE_WITHIN: Duration = Duration::from_secs(2);
/// Balancers hear within that time that an instance has left.
const HEARD_WITHIN: Duration = Duration::from_secs(1);
/// How often it is looked whether anybody is connected.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// Where the system lists connections.
const CONNECTIONS: [&str; 2] = ["/proc/net/tcp", "/proc/net/tcp6"];
/// A check that goes on failing is told of again after so long, if it says something else.
const TOLD_EVERY: Duration = Duration::from_secs(10);
/// What is kept of the reason why a check fails, characters.
const WHY_MAX: usize = 200;
/// How an established connection is marked there, and a socket that listens.
const ESTABLISHED: &str = "01";
const LISTENS: &str = "0A";

/// What is registered.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Plan {
    pub service: String,
    pub instance: String,
    /// The version of its service that it runs.
    pub version: u64,
    /// Where it listens.
    pub host: String,
    pub port: u16,
    /// What is asked for by a check; none: it is enough that the port accepts connections.
    pub path: Option<String>,
}

/// A name as the registry takes it.
pub(crate) fn instance_name(task: u32, node: &str) -> String {
    let plain = |c: char| if c.is_ascii_graphic() && c != '/' { c } else { '-' };
    let node: String = node.chars().map(plain).take(100).collect();
    format!("{task}@{node}")
}

/// The host in a node's address.
pub(crate) fn host_of(address: &str) -> String {
    let plain = address_of(address);
    let host = plain.rsplit_once(':').map_or(plain, |(host, _)| host);
    if host.is_empty() { "127.0.0.1".into() } else { host.into() }
}

/// Whether an instance is well: what is wrong, if it is known not to be. Nothing is, at first.
pub(crate) type Checked = Option<Result<(), String>>;

/// An instance, for as long as its task runs.
pub(crate) struct Instance {
    port: u16,
    health: watch::Receiver<Checked>,
    /// It was well once, so somebody may wait for an answer.
    served: bool,
    stop: watch::Sender<Stop>,
    agent: JoinHandle<Option<Session>>,
}

/// What an instance's agent is told.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stop {
    No,
    /// It gets no new requests.
    Drains,
    /// It leaves the registry.
    Leaves,
    /// It stays there, and another agent goes on.
    Stays,
}

impl Instance {
    /// Registers it, and goes on doing so whatever becomes of its sessions. `served`: it was well under an
    /// earlier agent, whose registration may still be there.
    pub fn begin(client: Client, plan: Plan, served: bool) -> Instance {
        let (port, at) = (plan.port, format!("{}:{}", plan.host, plan.port));
        let check = match &plan.path {
            Some(path) => Check::Http { authority: at.clone(), path: path.clone() },
            None => Check::Tcp(at.clone()),
        };
        let checks = CheckFlags::usual(vec![check]);
        let (mode, version) = (ServiceMode::ActiveActive, plan.version.to_string());
        let record = InstanceRecord { address: at, mode, version, ..Default::default() };
        let (tell, health) = watch::channel(None);
        let (stop, stopped) = watch::channel(Stop::No);
        let (results, checked) = (checks.run(None, None), checks.health());
        let agent =
            Agent { client, plan, resumes: served, record, results, checked, tell, stopped };
        Instance { port, health, served, stop, agent: tokio::spawn(agent.run()) }
    }

    /// Leaves it as it is, for another agent. Gives its session, which is renewed until it is dropped.
    pub async fn stay(self) -> Option<Session> {
        let _ = self.stop.send(Stop::Stays);
        self.agent.await.ok().flatten()
    }

    /// Whether its checks pass, when that has changed.
    pub async fn news(&mut self) -> Checked {
        if self.health.changed().await.is_err() {
            // Its agent has ended, since it leaves.
            std::future::pending::<()>().await;
        }
        let checked = self.health.borrow_and_update().clone();
        self.served |= checked == Some(Ok(()));
        checked
    }

    /// Takes it out of the registry. If it had requests, it gets no more before, and has so long at most
    /// to answer. (What balancers do not find in the registry they take for lost, and ask others.)
    pub async fn leave(self, within: Duration) {
        if self.served || *self.health.borrow() == Some(Ok(())) {
            let _ = self.stop.send(Stop::Drains);
            let (port, heard) = (self.port, HEARD_WITHIN.min(within));
            let quiet = async {
                tokio::time::sleep(heard).await;
                while has_socket(port, ESTABLISHED) {
                    tokio::time::sleep(LOOK_EVERY).await;
                }
            };
            let _ = tokio::time::timeout(within, quiet).await;
        }
        let _ = self.stop.send(Stop::Leaves);
        let _ = self.agent.await;
    }
}

fn has_socket(port: u16, state: &str) -> bool {
    let read = |file: &str| std::fs::read_to_string(file).unwrap_or_default();
    CONNECTIONS.iter().any(|file| sockets(&read(file), port, state) > 0)
}

/// Sockets with this port and state, of a list as the system has it.
fn sockets(list: &str, port: u16, state: &str) -> usize {
    let of_port = |line: &&str| {
        let mut words = line.split_whitespace().skip(1);
        let local = words.next().and_then(|local| local.rsplit_once(':'));
        let is_here = local.is_some_and(|(_, p)| u16::from_str_radix(p, 16) == Ok(port));
        is_here && words.nth(1) == Some(state)
    };
    list.lines().skip(1).filter(of_port).count()
}

fn options(name: &str) -> SessionOptions {
    SessionOptions { ttl: TTL, grace: Duration::MAX, ..SessionOptions::named(name) }
}

/// Renews a session that holds no locks, and goes on doing so.
pub(crate) async fn resume(
    client: &Client,
    id: i64,
    options: SessionOptions,
) -> Result<Session, Error> {
    client.resume_session(LeftSession { id, acquisitions: 0 }, options).await
}

/// What keeps an instance registered.
struct Agent {
    client: Client,
    plan: Plan,
    /// It has yet to look for the registration of an earlier agent.
    resumes: bool,
    record: InstanceRecord,
    results: mpsc::Receiver<Result<Passed, String>>,
    checked: Health,
    tell: watch::Sender<Checked>,
    stopped: watch::Receiver<Stop>,
}

impl Agent {
    async fn open(&mut self) -> Result<Session, Error> {
        let Plan { service, instance, .. } = &self.plan;
        let options = options(&format!("{service}/{instance}"));
        if self.resumes {
            let all = self.client.instances(Some(service)).await?.into_iter();
            let mut own = all.filter(|known| known.record.address == self.record.address);
            if let Some(own) = own.find(|known| known.instance == *instance) {
                match resume(&self.client, own.session, options.clone()).await {
                    Ok(session) => {
                        (self.resumes, self.record) = (false, own.record);
                        return Ok(session);
                    }
                    Err(e @ Error::Unavailable(_)) => return Err(e),
                    Err(_) => {}
                }
            }
            self.resumes = false;
        }
        self.client.open_session(options).await
    }

    async fn run(mut self) -> Option<Session> {
        let mut stopped = self.stopped.clone();
        let stop = async move {
            let ends = |stop: &Stop| matches!(stop, Stop::Leaves | Stop::Stays);
            let stop = stopped.wait_for(ends).await;
            stop.map_or(Stop::Leaves, |stop| *stop)
        };
        let mut stop = std::pin::pin!(stop);
        loop {
            let opened = tokio::select! {
                opened = self.open() => opened,
                _ = &mut stop => return None,
            };
            let Ok(session) = opened else {
                tokio::time::sleep(AFTER_FAILURE).await;
                continue;
            };
            let stops = tokio::select! {
                () = self.live(&session) => Stop::No,
                stops = &mut stop => stops,
            };
            if stops == Stop::Stays {
                return Some(session);
            }
            let _ = tokio::time::timeout(CLOSE_WITHIN, session.close()).await;
            if stops == Stop::Leaves {
                return None;
            }
        }
    }

    /// Registers a session, and tells of each change, until it is over.
    async fn live(&mut self, session: &Session) {
        let Plan { service, instance, .. } = &self.plan;
        let mut told = self.stopped.clone();
        // One that begins does not fail yet: nobody has to know of it before it is well.
        let (mut known, mut said) = (self.record.healthy.is_none(), String::new());
        let mut told_at = Instant::now();
        loop {
            if !known {
                match self.client.register(service, instance, session.id(), &self.record).await {
                    Ok(()) => {
                        known = true;
                        if self.record.active {
                            // Only now it gets requests.
                            self.tell.send_replace(Some(Ok(())));
                        }
                    }
                    Err(Error::SessionOver) => return,
                    // The cluster hears it later. Who has its table goes on.
                    Err(Error::Unavailable(_)) => {
                        tokio::time::sleep(AFTER_FAILURE).await;
                        continue;
                    }
                    Err(e) => {
                        // An instance of the same name may have to end first.
                        let why = e.to_string();
                        if why != said {
                            tracing::warn!(
                                service,
                                instance,
                                error = why,
                                "an instance is not registered yet"
                            );
                            let why = format!("it is not registered: {why}");
                            self.tell.send_replace(Some(Err(why)));
                            said = e.to_string();
                        }
                        tokio::time::sleep(AFTER_FAILURE).await;
                        continue;
                    }
                }
            }
            let result = tokio::select! {
                () = session.over() => return,
                () = async { drop(told.wait_for(|stop| *stop == Stop::Drains).await) },
                    if self.record.weight.is_none() =>
                {
                    (self.record.weight, known) = (Some(0), self.record.healthy.is_none());
                    continue;
                }
                Some(result) = self.results.recv() => result.map(drop),
            };
            let (is_well, why) = (result.is_ok(), why_not(result, self.plan.port));
            let changed = match &*self.tell.borrow() {
                Some(Err(before)) => !is_well && *before != why && told_at.elapsed() > TOLD_EVERY,
                _ => false,
            };
            if let Some(healthy) = self.checked.checked(is_well).or(changed.then_some(false)) {
                if !healthy {
                    told_at = Instant::now();
                    self.tell.send_replace(Some(Err(why.clone())));
                }
                if healthy || self.record.healthy.is_some() {
                    let record = &mut self.record;
                    (record.healthy, record.active) = (Some(healthy), healthy);
                    record.why = why;
                    known = false;
                }
            }
        }
    }
}

/// Why a check has failed, with what people do wrong most.
fn why_not(result: Result<(), String>, port: u16) -> String {
    let mut why: String = result.err().unwrap_or_default().chars().take(WHY_MAX).collect();
    if why.ends_with("refused") || why.contains("refused (os error") {
        why += match has_socket(port, LISTENS) {
            true => ": it listens on that port at another address; have it listen at all, 0.0.0.0",
            false => ": nothing listens there; programs find their port in $PORT",
        };
    }
    why
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_is_connected_is_seen() {
        let list = "  sl  local_address rem_address   st tx_queue rx_queue\n\
            0: 0100007F:1F90 00000000:0000 0A 00000000:00000000 00:00000000 00000000\n\
            1: 0100007F:1F90 0100007F:9C40 01 00000000:00000000 00:00000000 00000000\n\
            2: 0100007F:9C40 0100007F:1F90 01 00000000:00000000 00:00000000 00000000\n\
            3: 0100007F:1F90 0100007F:9C42 06 00000000:00000000 00:00000000 00000000\n";
        assert_eq!([8_080, 40_000, 80].map(|port| sockets(list, port, ESTABLISHED)), [1, 1, 0]);
    }

    #[test]
    fn a_program_at_the_wrong_address_is_told_from_one_at_the_wrong_port() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        let port = listener.local_addr().expect("an address").port();
        let why = || why_not(Err("Connection refused (os error 111)".into()), port);
        assert!(why().contains("at another address"), "{}", why());
        drop(listener);
        assert!(why().contains("nothing listens there"), "{}", why());
    }

    #[test]
    fn an_instance_is_where_its_node_is() {
        for (address, host) in [
            ("http://10.0.0.1:2379", "10.0.0.1"),
            ("https://[::1]:2379/", "[::1]"),
            ("n1.local:2379", "n1.local"),
            ("", "127.0.0.1"),
        ] {
            assert_eq!(host_of(address), host);
        }
        assert_eq!(instance_name(3, "rack/7 a"), "3@rack-7-a");
    }
}
