//! Carries a container's outbound TCP connections between two sockets of the kernel, which is faster
//! than slirp4netns.
//!
//! A listener alone would accept a connection before its destination has. So a rule reports each
//! SYN and drops it. The relay connects to the destination, and then sends the SYN again, with a mark
//! that gives it the same [`Verdict`].

use super::dns::Ports;
use super::namespace::{Namespace, visible_address};
use super::peers::Failures;
use super::pump::pump;
use super::syn::{self, Syn};
use super::{CONNECTIONS_MAX, LINK_RANGE};
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, ipproto, netlink, recv, send,
    sendto, socket_with, sockopt,
};
use socket2::SockRef;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::net::{TcpListener, TcpSocket, TcpStream, UnixDatagram};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{sleep, timeout};

/// The port in the container that accepts the connections. No protocol has it.
const PORT: u16 = 4;
/// Hosts get different loopback addresses, so that they do not share one range of source ports. The
/// mask avoids the broadcast address.
const LOOPBACK_ADDRESS: &str = "ip daddr & 0.127.255.255 | 127.0.0.0";
/// The most connections that are being opened. Further ones go to slirp4netns.
const OPENING_MAX: usize = 1_024;
/// Room for the reports of that many SYNs. One that is lost is repeated after a second.
const REPORTS_BYTES: usize = 2 << 20;
/// How long an open connection waits for the container, whose program may have given up.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// What becomes of a SYN. The values are packet marks.
#[derive(Clone, Copy)]
enum Verdict {
    Accept = 0x5359_4e50,
    Refuse,
    NoHost,
    NoNetwork,
    /// slirp4netns takes the connection.
    Pass,
}

/// Returns the rules for the end of the namespace's NAT chain, which sees a connection's packets only
/// until one of them has passed.
fn rules() -> String {
    let verdicts = [
        (Verdict::Accept, &*format!("dnat to {LOOPBACK_ADDRESS} : {PORT}")),
        (Verdict::Refuse, "reject with tcp reset"),
        (Verdict::NoHost, "reject with icmp type host-unreachable"),
        (Verdict::NoNetwork, "reject with icmp type net-unreachable"),
        (Verdict::Pass, "accept"),
    ]
    .map(|(verdict, action)| format!("meta mark {} meta l4proto tcp {action}; ", verdict as u32));
    let is_outbound = format!("oifname eth0 ip daddr != {LINK_RANGE}");
    let group = syn::LOG_GROUP;
    format!(
        "{}{is_outbound} tcp flags & (syn|ack) == syn log group {group} drop;",
        verdicts.concat()
    )
}

/// The connections that are being opened, by destination and source port. One has a sender once its
/// destination has accepted it.
type Opening = BTreeMap<(SocketAddrV4, u16), Option<oneshot::Sender<TcpStream>>>;

pub(super) struct Outbound {
    /// A netlink socket. tokio has no type for those, but they are read alike.
    reports: UnixDatagram,
    /// Sends packets in the container's namespace.
    raw: OwnedFd,
    listener: TcpListener,
    opening: Mutex<Opening>,
    connections: Arc<Semaphore>,
    failures: Failures,
}

impl Outbound {
    /// Adds the namespace's rules, and serves it on the current runtime. Adds no rule if it fails.
    pub async fn start(
        namespace: &Namespace,
        dns: Ports,
        connections: Arc<Semaphore>,
        failures: Failures,
    ) -> io::Result<()> {
        let outbound = Arc::new(Outbound::open(namespace, connections, failures)?);
        namespace.redirect_services(false, dns, &rules()).await?;
        tokio::spawn(outbound.clone().read_reports());
        tokio::spawn(outbound.accept());
        Ok(())
    }

    fn open(
        namespace: &Namespace,
        connections: Arc<Semaphore>,
        failures: Failures,
    ) -> io::Result<Outbound> {
        namespace.enter(|| {
            let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
            let open = |family, protocol| socket_with(family, SocketType::RAW, flags, protocol);
            let reports = open(AddressFamily::NETLINK, Some(netlink::NETFILTER))?;
            sockopt::set_socket_recv_buffer_size_force(&reports, REPORTS_BYTES)
                .or_else(|_| sockopt::set_socket_recv_buffer_size(&reports, REPORTS_BYTES))?;
            send(&reports, &syn::subscription(), SendFlags::empty())?;
            let mut reply = [0; 128];
            recv(&reports, &mut reply, RecvFlags::empty())?;
            syn::check_acknowledgement(&reply)?;
            let socket = TcpSocket::new_v4()?;
            socket.set_nodelay(true)?;
            socket.bind((Ipv4Addr::UNSPECIFIED, PORT).into())?;
            Ok(Outbound {
                reports: UnixDatagram::from_std(reports.into())?,
                raw: open(AddressFamily::INET, Some(ipproto::RAW))?,
                listener: socket.listen(CONNECTIONS_MAX)?,
                opening: Mutex::default(),
                connections,
                failures,
            })
        })
    }

    fn opening(&self) -> MutexGuard<'_, Opening> {
        self.opening.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn read_reports(self: Arc<Outbound>) {
        let mut report = [0; 1_024];
        loop {
            // An error says that reports were lost.
            if let Ok(length) = self.reports.recv(&mut report).await
                && let Some(syn) = Syn::from_report(&report[..length])
            {
                self.admit(syn);
            }
        }
    }

    fn admit(self: &Arc<Outbound>, syn: Syn) {
        let (mut opening, key) = (self.opening(), (syn.destination, syn.source_port));
        if opening.contains_key(&key) {
            return;
        }
        let has_room = opening.len() < OPENING_MAX.min(self.connections.available_permits());
        // The relay connects from the machine, where these addresses mean something else.
        if !has_room || visible_address((*syn.destination.ip()).into()).is_none() {
            return self.resend(&syn, Verdict::Pass);
        }
        opening.insert(key, None);
        let outbound = self.clone();
        tokio::spawn(async move {
            let sockets = outbound.connect(&syn).await;
            outbound.opening().remove(&key);
            let Some((mut client, mut server)) = sockets else { return };
            let _permit = outbound.connections.try_acquire();
            if pump(&mut client, &mut server, None).await.is_err() {
                // A reset, so that a failure does not look like the end of the data.
                let _ = (client.set_zero_linger(), server.set_zero_linger());
            }
        });
    }

    /// Returns the connection from the container, and that to its destination.
    async fn connect(&self, syn: &Syn) -> Option<(TcpStream, TcpStream)> {
        let connecting = async {
            let socket = TcpSocket::new_v4()?;
            socket.set_nodelay(true)?;
            // The container's own keepalives end at the relay.
            socket.set_keepalive(true)?;
            socket.connect(syn.destination.into()).await
        };
        let server = match connecting.await {
            Ok(server) => server,
            Err(e) => {
                let verdict = match e.kind() {
                    ErrorKind::ConnectionRefused => Verdict::Refuse,
                    ErrorKind::HostUnreachable => Verdict::NoHost,
                    ErrorKind::NetworkUnreachable => Verdict::NoNetwork,
                    ErrorKind::TimedOut => return None,
                    _ => Verdict::Pass,
                };
                self.resend(syn, verdict);
                if !matches!(verdict, Verdict::Pass) {
                    self.failures.record(syn.destination.into());
                }
                return None;
            }
        };
        let (sender, accepted) = oneshot::channel();
        self.opening().insert((syn.destination, syn.source_port), Some(sender));
        self.resend(syn, Verdict::Accept);
        Some((timeout(ACCEPT_TIMEOUT, accepted).await.ok()?.ok()?, server))
    }

    fn resend(&self, syn: &Syn, verdict: Verdict) {
        // Sending fails if a rule rejects the packet. After any other failure, the container repeats it.
        if SockRef::from(&self.raw).set_mark(verdict as u32).is_ok() {
            let _ = sendto(&self.raw, &syn.packet, SendFlags::empty(), &syn.destination);
        }
    }

    async fn accept(self: Arc<Outbound>) {
        loop {
            let Ok((client, source)) = self.listener.accept().await else {
                sleep(RETRY_DELAY).await;
                continue;
            };
            let sender = sockopt::ip_original_dst(&client).ok().and_then(|destination| {
                let mut opening = self.opening();
                let own = opening.get_mut(&(destination, source.port())).and_then(Option::take);
                // NAT may have changed the port. Unused connections to one destination are all alike.
                let alike = (destination, 0)..=(destination, u16::MAX);
                own.or_else(|| opening.range_mut(alike).find_map(|(_, sender)| sender.take()))
            });
            let unclaimed = match sender {
                Some(sender) => sender.send(client).err(),
                None => Some(client),
            };
            if let Some(client) = unclaimed {
                let _ = client.set_zero_linger();
            }
        }
    }
}
