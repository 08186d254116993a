//! A container's name server. It answers for the names of services, and forwards all other queries
//! to the machine's name servers, or to those that the container names.

use super::bindings::BindingLog;
use super::calls::CallLog;
use super::peers::Answers;
use super::zones::{Answer, ServiceName, Zone, Zones};
use super::{DNS_ADDRESS, Membership, NameTable, NetworkSpec};
use hickory_proto::op::{Message, MessageType, Metadata, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::{A, PTR};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use synod_call_parser::AttemptKind;
use synod_jobs_router::{Namespace, ring_agent};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket, UnixStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

/// Docker's TTL, in seconds, for the answers that never change.
const TTL: u32 = 600;
/// The TTL of a service's or a container's address, which changes when an instance moves.
const CONTAINER_TTL: u32 = 5;
/// The most addresses in an answer, so that it fits in a datagram of 512 bytes.
const ADDRESSES_MAX: usize = 24;
/// How long a query waits for the names of its network, or for the forwards of its addresses.
const AGENT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long the first query for a name waits for an instance to be placed. Resolvers give up after 5 s.
const FIRST_INSTANCE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long it waits for the other replicas, because the caller may never ask again.
const REPLICAS_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of queries and connections in progress.
const IN_FLIGHT_MAX: usize = 256;
/// Maximum number of the machine's name servers that are used.
const UPSTREAMS_MAX: usize = 6;
/// The time after which a query also goes to the next name server. Resolvers wait 2 to 5 s.
const NEXT_UPSTREAM_DELAY: Duration = Duration::from_millis(700);
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(4);
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
const MESSAGE_MAX: usize = 65_535;
/// The domain in which each container's host name has that container's own address.
const CONTAINER_DOMAIN: &str = ".synod.internal";

/// The ports to which port 53 is redirected. The container may run a name server of its own there.
#[derive(Clone, Copy)]
pub(super) struct Ports {
    pub udp: u16,
    pub tcp: u16,
}

#[derive(Clone, Copy)]
enum Transport {
    Udp,
    Tcp,
}

struct Server {
    /// The container's bundle.
    dir: PathBuf,
    own_names: Vec<String>,
    membership: Membership,
    bindings: Arc<BindingLog>,
    router: Arc<Namespace>,
    /// The number of answers for each name, by its virtual address.
    turns: Mutex<BTreeMap<Ipv4Addr, usize>>,
    /// Whether the container may reach only services. Queries would carry data out.
    is_internal: bool,
    /// The name servers that replace the machine's. They are asked from the container's namespace, so
    /// that a file cannot reach more through them than its container can.
    own_upstreams: Vec<SocketAddr>,
    container: Arc<Namespace>,
    /// The position of the name server that answered last.
    preferred: AtomicUsize,
    in_flight: Arc<Semaphore>,
    answers: Answers,
    log: Arc<CallLog>,
}

/// What a question about the container's network leads to.
enum Lookup<'a> {
    Records(ResponseCode, Vec<Record>),
    /// The question is for the addresses of another service.
    Service(&'a ServiceName),
}

/// Returns the name in a question. `Name::to_ascii` would format each byte by itself.
fn asked_name(question: &Query) -> String {
    let mut name = String::with_capacity(question.name().len());
    for label in question.name().iter() {
        for byte in label {
            name.push(if byte.is_ascii_graphic() {
                byte.to_ascii_lowercase() as char
            } else {
                '?'
            });
        }
        name.push('.');
    }
    name.pop();
    name
}

/// Listens in the container's namespace, and serves on the current runtime.
pub(super) fn start(
    namespace: &Arc<Namespace>,
    router: Arc<Namespace>,
    spec: &NetworkSpec,
    bindings: Arc<BindingLog>,
    log: Arc<CallLog>,
) -> io::Result<Ports> {
    let udp = namespace.enter(|| std::net::UdpSocket::bind((DNS_ADDRESS, 0)))?;
    let tcp = namespace.enter(|| std::net::TcpListener::bind((DNS_ADDRESS, 0)))?;
    let ports = Ports { udp: udp.local_addr()?.port(), tcp: tcp.local_addr()?.port() };
    udp.set_nonblocking(true)?;
    tcp.set_nonblocking(true)?;

    // This server would otherwise ask itself.
    let name_servers = spec.name_servers.iter().filter(|it| it.to_canonical() != DNS_ADDRESS);
    let server = Arc::new(Server {
        own_upstreams: name_servers.map(|address| (*address, 53).into()).collect(),
        container: namespace.clone(),
        dir: spec.dir.clone(),
        own_names: NameTable::load(&spec.dir)?.own_names,
        membership: spec.membership.clone().ok_or(io::ErrorKind::InvalidInput)?,
        bindings,
        router,
        turns: Mutex::default(),
        is_internal: spec.is_internal,
        preferred: AtomicUsize::new(0),
        in_flight: Arc::new(Semaphore::new(IN_FLIGHT_MAX)),
        answers: Answers::default(),
        log,
    });
    synod_task::spawn(server.clone().serve_udp(Arc::new(UdpSocket::from_std(udp)?)));
    synod_task::spawn(server.serve_tcp(TcpListener::from_std(tcp)?));
    Ok(ports)
}

impl Server {
    async fn serve_udp(self: Arc<Server>, socket: Arc<UdpSocket>) {
        let mut buffer = Vec::with_capacity(MESSAGE_MAX);
        while let Ok(permit) = self.in_flight.clone().acquire_owned().await {
            buffer.clear();
            let Ok((_, client)) = socket.recv_buf_from(&mut buffer).await else { continue };
            let server = self.clone();
            let socket = socket.clone();
            let query = buffer.clone();
            synod_task::spawn(async move {
                if let Some(response) = server.respond(&query, Transport::Udp).await {
                    let _ = socket.send_to(&response, client).await;
                }
                drop(permit);
            });
        }
    }

    async fn serve_tcp(self: Arc<Server>, listener: TcpListener) {
        while let Ok(permit) = self.in_flight.clone().acquire_owned().await {
            let Ok((mut client, _)) = listener.accept().await else {
                sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            };
            let server = self.clone();
            synod_task::spawn(async move {
                while let Ok(Ok(query)) = timeout(IDLE_TIMEOUT, read_message(&mut client)).await
                    && let Some(response) = server.respond(&query, Transport::Tcp).await
                    && write_message(&mut client, &response).await.is_ok()
                {}
                drop(permit);
            });
        }
    }

    /// Returns `None` for a message that is not a query.
    async fn respond(&self, bytes: &[u8], transport: Transport) -> Option<Vec<u8>> {
        let query = Message::from_vec(bytes).ok()?;
        let start = Instant::now();
        let response = self.answer(&query, bytes, transport).await?;
        // Resolvers also ask for an IPv6 address, which many names lack.
        if let [question] = &query.queries[..]
            && question.query_type() == RecordType::A
            && !self.log.is_off
        {
            let result = (outcome(&response), start.elapsed().as_micros() as u64);
            self.log.count_attempt(AttemptKind::Lookup, &asked_name(question), result);
        }
        Some(response)
    }

    async fn answer(&self, query: &Message, bytes: &[u8], transport: Transport) -> Option<Vec<u8>> {
        if query.metadata.message_type != MessageType::Query {
            return None;
        }
        let mut response = Message::response(query.metadata.id, query.metadata.op_code);
        response.metadata = Metadata::response_from_request(&query.metadata);
        response.metadata.recursion_available = true;
        response.add_queries(query.queries.iter().cloned());
        let answer = match &query.queries[..] {
            // The machine's name servers may accept updates from its address.
            _ if query.metadata.op_code != OpCode::Query => (ResponseCode::NotImp, Vec::new()),
            [question] => match self.resolve(question).await {
                Some(answer) => answer,
                None => match self.forward(bytes, transport).await {
                    Some(forwarded) => return Some(forwarded),
                    None => (ResponseCode::ServFail, Vec::new()),
                },
            },
            _ => (ResponseCode::FormErr, Vec::new()),
        };
        (response.metadata.response_code, response.answers) = answer;
        response.to_vec().ok()
    }

    /// Calls [`look_up`], and waits briefly for an answer that is not known yet.
    async fn resolve(&self, question: &Query) -> Option<(ResponseCode, Vec<Record>)> {
        let start = Instant::now();

        loop {
            match self.membership.zones() {
                Ok(zones) => match look_up(&self.own_names, &self.membership, &zones, question)? {
                    Lookup::Records(code, records) => return Some((code, records)),
                    Lookup::Service(name) if start.elapsed() < self.patience(name) => {}
                    Lookup::Service(name) => {
                        return Some(self.answer_for_service(question, name, &zones).await);
                    }
                },
                Err(_) if start.elapsed() < AGENT_TIMEOUT => {}
                Err(_) => return Some((ResponseCode::ServFail, Vec::new())),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn turns(&self) -> MutexGuard<'_, BTreeMap<Ipv4Addr, usize>> {
        self.turns.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns how long a query waits for a name's missing instances. Only the first ones do, so that a
    /// service that stays incomplete does not slow its callers.
    fn patience(&self, name: &ServiceName) -> Duration {
        match name.answer.as_ref().filter(|_| !self.turns().contains_key(&name.address)) {
            Some(answer) if answer.containers.is_empty() => FIRST_INSTANCE_TIMEOUT,
            Some(answer) if answer.containers.len() < answer.wanted => REPLICAS_TIMEOUT,
            _ => Duration::ZERO,
        }
    }

    async fn answer_for_service(
        &self,
        question: &Query,
        name: &ServiceName,
        zones: &Zones,
    ) -> (ResponseCode, Vec<Record>) {
        // Callers that ask only once would otherwise all choose the same replica.
        let first_turn = self.membership.attachment.address.to_bits() as usize;
        let next = |turn: &mut usize| *turn = turn.wrapping_add(1);
        let turn = *self.turns().entry(name.address).and_modify(next).or_insert(first_turn);

        let addresses = match &name.answer {
            Some(answer) if self.bind(name.address, answer, zones).await => rotated(answer, turn),
            _ => vec![name.address],
        };

        // Unlike "no such name", a failure makes resolvers try again.
        let code =
            if addresses.is_empty() { ResponseCode::ServFail } else { ResponseCode::NoError };
        (code, address_records(question, &addresses, CONTAINER_TTL))
    }

    /// Records the addresses of an answer, and tells the agent. Returns whether they may be given out.
    async fn bind(&self, name: Ipv4Addr, answer: &Answer, zones: &Zones) -> bool {
        let Some(additions) = self.bindings.current().additions(name, answer, zones) else {
            return false;
        };
        if additions.bindings.is_empty() {
            return true;
        }
        if self.bindings.record(additions.bindings).is_err() {
            return false;
        }

        // The name may have changed since the zone was read. An agent that is down reads the file later.
        let agent = ring_agent(&self.router).and_then(UnixStream::from_std);
        if let Ok(mut agent) = agent
            && additions.needs_rules
        {
            let _ = timeout(AGENT_TIMEOUT, agent.read_u8()).await;
        }
        true
    }

    async fn forward(&self, query: &[u8], transport: Transport) -> Option<Vec<u8>> {
        if self.is_internal {
            return None;
        }
        let (upstreams, namespace) = match &self.own_upstreams[..] {
            // The file changes when the machine joins another network.
            [] => {
                (upstreams(&std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default()), None)
            }
            own => (own.to_vec(), Some(&self.container)),
        };
        let response =
            ask_in_turn(&upstreams, namespace, &self.preferred, query, transport).await?;
        self.answers.record(&self.dir, &response);
        Some(response)
    }
}

/// Returns an answer's addresses. Most programs use the first, so those that take calls lead, in turn.
fn rotated(answer: &Answer, turn: usize) -> Vec<Ipv4Addr> {
    let mut containers = Vec::from_iter(&answer.containers);
    containers.sort_by_key(|container| !container.is_routed);

    let routed = containers.iter().filter(|container| container.is_routed).count();
    let leading = if routed == 0 { containers.len() } else { routed };
    containers[..leading].rotate_left(turn % leading.max(1));

    containers.iter().map(|container| container.address).collect()
}

fn asks_for_addresses(question: &Query) -> bool {
    matches!(question.query_type(), RecordType::A | RecordType::ANY)
}

fn address_records(question: &Query, addresses: &[Ipv4Addr], ttl: u32) -> Vec<Record> {
    let record = |address: &Ipv4Addr| {
        Record::from_rdata(question.name().clone(), ttl, RData::A(A(*address)))
    };
    let wanted = addresses.iter().filter(|_| asks_for_addresses(question));
    wanted.take(ADDRESSES_MAX).map(record).collect()
}

/// Answers a question about the container's network. Returns `None` for other names.
fn look_up<'a>(
    own_names: &[String],
    membership: &Membership,
    zones: &'a Zones,
    question: &Query,
) -> Option<Lookup<'a>> {
    let name = asked_name(question);
    let name = name.as_str();
    if let Some(address) = reversed(name).filter(|a| membership.attachment.range.net().contains(a))
    {
        return Some(look_up_address(own_names, membership, zones, question, address));
    }

    let found = |addresses: &[Ipv4Addr], ttl| {
        Lookup::Records(ResponseCode::NoError, address_records(question, addresses, ttl))
    };
    let find = |name: &str, visible: &'a [Arc<Zone>]| {
        let mut names = visible.iter().flat_map(|zone| &zone.names);
        let service = names.find(|(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, one)| one);

        if let Some(position) = own_names.iter().position(|own| own.eq_ignore_ascii_case(name)) {
            // The first is the host name.
            let replicas = service.filter(|_| membership.finds_replicas && position > 0);
            return Some(found(&own_addresses(membership, replicas), CONTAINER_TTL));
        }
        if let Some((.., address)) = membership.api_addresses().find(|(api, ..)| *api == name) {
            return Some(found(&[address], TTL));
        }

        match service {
            Some(service) if asks_for_addresses(question) => Some(Lookup::Service(service)),
            Some(_) => Some(found(&[], TTL)),
            None => Some(found(&[host_address(visible, name)?], CONTAINER_TTL)),
        }
    };

    if let Some(hostname) = name.strip_suffix(CONTAINER_DOMAIN) {
        return Some(match host_address(&zones.0, hostname) {
            Some(address) => found(&[address], CONTAINER_TTL),
            None => Lookup::Records(ResponseCode::NXDomain, Vec::new()),
        });
    }
    find(name, &zones.0).or_else(|| {
        let (name, position) = membership.split_network(name)?;
        find(name, zones.0.get(position..=position)?)
    })
}

/// Answers a reverse lookup of an address in the cluster's range.
fn look_up_address(
    own_names: &[String],
    membership: &Membership,
    zones: &Zones,
    question: &Query,
    address: Ipv4Addr,
) -> Lookup<'static> {
    let own = own_names.iter().map(|name| (&**name, membership.attachment.address));
    let apis = membership.api_addresses().map(|(name, _, address)| (name, address));
    let services = zones.names().map(|(name, found)| (&**name, found.address));
    let named = own.chain(apis).chain(services).find(|(_, known)| *known == address);

    // Servers check that the name leads back to the address, which a service's name may not.
    let member = || Some(zones.member(address)?.hostname.clone()? + CONTAINER_DOMAIN);
    let Some(host) = named.map(|(name, _)| name.to_owned()).or_else(member) else {
        return Lookup::Records(ResponseCode::NXDomain, Vec::new());
    };

    let host =
        Name::from_ascii(host + ".").ok().filter(|_| question.query_type() == RecordType::PTR);
    let record =
        |host| Record::from_rdata(question.name().clone(), CONTAINER_TTL, RData::PTR(PTR(host)));
    Lookup::Records(ResponseCode::NoError, Vec::from_iter(host.map(record)))
}

/// Returns the address of the container with a host name.
fn host_address(zones: &[Arc<Zone>], hostname: &str) -> Option<Ipv4Addr> {
    let is_wanted = |host: &String| host.eq_ignore_ascii_case(hostname);
    let mut members = zones.iter().flat_map(|zone| &zone.members);

    let found = members.find(|(_, member)| member.hostname.as_ref().is_some_and(is_wanted));
    found.map(|(address, _)| *address)
}

/// Returns the container's address, so that it can listen on its name, and then those of the `replicas`.
/// They are never forwarded, because replicas may need each other to become healthy.
fn own_addresses(membership: &Membership, replicas: Option<&ServiceName>) -> Vec<Ipv4Addr> {
    let own = membership.attachment.address;
    let containers = replicas.iter().flat_map(|name| &name.answer).flat_map(|one| &one.containers);

    let others = containers.map(|container| container.address).filter(|address| *address != own);
    [own].into_iter().chain(others).collect()
}

/// Returns the address that a reverse lookup asks for.
fn reversed(name: &str) -> Option<Ipv4Addr> {
    let address: Ipv4Addr = name.strip_suffix(".in-addr.arpa")?.parse().ok()?;
    Some(address.to_bits().swap_bytes().into())
}

/// Returns the name servers in a `resolv.conf`. Without any, resolvers use the local machine.
fn upstreams(conf: &str) -> Vec<SocketAddr> {
    let address = |line: &str| -> Option<IpAddr> {
        line.strip_prefix("nameserver")?.split_whitespace().next()?.parse().ok()
    };
    let mut addresses: Vec<IpAddr> = conf.lines().filter_map(address).take(UPSTREAMS_MAX).collect();
    if addresses.is_empty() {
        addresses.push(Ipv4Addr::LOCALHOST.into());
    }
    addresses.into_iter().map(|address| (address, 53).into()).collect()
}

/// Returns the first answer. A name server that fails or is slow makes way for the next one.
async fn ask_in_turn(
    upstreams: &[SocketAddr],
    namespace: Option<&Arc<Namespace>>,
    preferred: &AtomicUsize,
    query: &[u8],
    transport: Transport,
) -> Option<Vec<u8>> {
    let first = preferred.load(Ordering::Relaxed);
    let mut waiting = (0..upstreams.len()).map(|turn| (first + turn) % upstreams.len());
    let mut asked = JoinSet::new();
    loop {
        if let Some(index) = waiting.next() {
            let answer = ask(upstreams[index], namespace.cloned(), query.to_vec(), transport);
            let answer = timeout(UPSTREAM_TIMEOUT, answer);
            asked.spawn(synod_task::boxed(async move { Some((index, answer.await.ok()?.ok()?)) }));
        }
        if let Ok(ended) = timeout(NEXT_UPSTREAM_DELAY, asked.join_next()).await
            && let Ok(Some((index, response))) = ended?
            && is_conclusive(&response)
        {
            preferred.store(index, Ordering::Relaxed);
            return Some(response);
        }
    }
}

/// Reads the outcome of a look-up from the header of its response.
fn outcome(response: &[u8]) -> &'static str {
    let [_, _, flags, code, _, _, high, low, ..] = *response else { return "failed" };
    let is_truncated = flags & 0x02 != 0;
    match ResponseCode::from_low(code & 0x0f) {
        ResponseCode::NoError if is_truncated || [high, low] != [0, 0] => "ok",
        ResponseCode::NoError | ResponseCode::NXDomain => "unknown",
        _ => "failed",
    }
}

fn is_conclusive(response: &[u8]) -> bool {
    let failures = [ResponseCode::ServFail, ResponseCode::Refused].map(ResponseCode::low);
    response.get(3).is_some_and(|flags| !failures.contains(&(flags & 0x0f)))
}

/// Creates a socket in `namespace`, or else in the machine's.
fn socket_in<T>(
    namespace: Option<&Namespace>,
    create: impl FnOnce() -> io::Result<T>,
) -> io::Result<T> {
    match namespace {
        Some(namespace) => namespace.enter(create),
        None => create(),
    }
}

async fn ask(
    upstream: SocketAddr,
    namespace: Option<Arc<Namespace>>,
    query: Vec<u8>,
    transport: Transport,
) -> io::Result<Vec<u8>> {
    if let Transport::Tcp = transport {
        let create = if upstream.is_ipv4() { TcpSocket::new_v4 } else { TcpSocket::new_v6 };
        let mut stream = socket_in(namespace.as_deref(), create)?.connect(upstream).await?;
        write_message(&mut stream, &query).await?;
        return read_message(&mut stream).await;
    }
    let any: IpAddr = if upstream.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = socket_in(namespace.as_deref(), || std::net::UdpSocket::bind((any, 0)))?;
    socket.set_nonblocking(true)?;
    let socket = UdpSocket::from_std(socket)?;
    socket.connect(upstream).await?;
    socket.send(&query).await?;
    let mut response = Vec::with_capacity(MESSAGE_MAX);
    socket.recv_buf(&mut response).await?;
    Ok(response)
}

async fn read_message(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut message = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

async fn write_message(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    stream.write_all(&[&(message.len() as u16).to_be_bytes(), message].concat()).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Candidate, Member};
    use synod_jobs_network::Range;
    use synod_jobs_router::Attachment;

    #[test]
    fn services_resolve_in_both_directions_and_other_names_are_forwarded() {
        let range = Range::avoiding(&[]);
        let address = Ipv4Addr::new(10, 72, 0, 3);
        let attachment =
            Attachment { dir: PathBuf::new(), range, address, has_ipv6: false, mtu: None };
        let networks = vec!["shop/default".into(), "/edge".into()];
        let apis = vec!["synod-s3".into()];
        let membership = Membership { attachment, networks, apis, finds_replicas: false };
        let zone = |last: u8| {
            let address = [10, 79, 0, last].into();
            let name = ServiceName { address, endpoints: Vec::new(), answer: None };
            let member = Member {
                job: "db".into(),
                instance: "0@n".into(),
                hostname: Some("pg".into()),
                is_unloaded: false,
            };
            let members = [([10, 72, 2, last].into(), member)].into();
            Arc::new(Zone { names: [("my_db".into(), name)].into(), members })
        };
        let zones = Zones(vec![zone(20), zone(30)]);
        let answer = |name: &str, kind: RecordType| {
            let question = Query::query(Name::from_ascii(name).unwrap(), kind);
            let (code, record) = match look_up(&["web-0".into()], &membership, &zones, &question)? {
                Lookup::Records(code, records) => (code, records),
                Lookup::Service(name) => {
                    (ResponseCode::NoError, address_records(&question, &[name.address], TTL))
                }
            };
            Some((code, record.iter().map(|record| record.data.to_string()).collect::<String>()))
        };
        let found = |data: &str| Some((ResponseCode::NoError, data.to_owned()));
        assert_eq!(answer("MY_db.", RecordType::A), found("10.79.0.20"));
        assert_eq!(answer("my_db.", RecordType::AAAA), found(""));
        assert_eq!(answer("synod-s3.", RecordType::A), found("10.79.0.4"));
        assert_eq!(answer("synod-etcd-0.", RecordType::A), None);
        assert_eq!(answer("3.0.72.10.in-addr.arpa.", RecordType::PTR), found("web-0."));
        assert_eq!(
            answer("20.2.72.10.in-addr.arpa.", RecordType::PTR),
            found("pg.synod.internal.")
        );
        assert_eq!(answer("pg.synod.internal.", RecordType::A), found("10.72.2.20"));
        let unknown = answer("4.0.72.10.in-addr.arpa.", RecordType::PTR);
        assert_eq!(unknown, Some((ResponseCode::NXDomain, String::new())));
        assert_eq!(answer("my_db.shop_default.", RecordType::A), found("10.79.0.20"));
        assert_eq!(answer("my_db.edge.", RecordType::A), found("10.79.0.30"));
        assert_eq!(answer("pg.edge.", RecordType::A), found("10.72.2.30"));
        assert_eq!(answer("my_db.blog_default.", RecordType::A), None);
        assert_eq!(answer("gone.", RecordType::A), None);
        assert_eq!(answer("my_db.example.com.", RecordType::A), None);
    }

    #[test]
    fn addresses_that_take_calls_lead_in_turn() {
        let order = |routed: [bool; 3], turn| {
            let candidate = |(last, is_routed)| Candidate {
                address: Ipv4Addr::new(10, 72, 0, last),
                job: "web".into(),
                is_routed,
            };
            let answer =
                Answer { containers: (1..).zip(routed).map(candidate).collect(), wanted: 3 };
            Vec::from_iter(rotated(&answer, turn).iter().map(|address| address.octets()[3]))
        };

        assert_eq!(order([false, true, true], 0), [2, 3, 1]);
        assert_eq!(order([false, true, true], 1), [3, 2, 1]);
        assert_eq!(order([false; 3], 2), [3, 1, 2]);
    }

    #[tokio::test]
    async fn silent_and_failing_name_servers_are_passed_over() {
        let mut addresses = Vec::new();
        for code in [None, Some(ResponseCode::ServFail), Some(ResponseCode::NXDomain)] {
            let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            addresses.push(socket.local_addr().unwrap());
            synod_task::spawn(async move {
                while let Ok((_, client)) = socket.recv_from(&mut [0; 16]).await {
                    let Some(code) = code else { continue };
                    socket.send_to(&[0, 0, 0, code.low()], client).await.unwrap();
                }
            });
        }
        let preferred = AtomicUsize::new(0);
        let response = ask_in_turn(&addresses, None, &preferred, b"?", Transport::Udp).await;
        assert_eq!((response, preferred.load(Ordering::Relaxed)), (Some(vec![0, 0, 0, 3]), 2));
        assert_eq!(
            ask_in_turn(&addresses[1..2], None, &preferred, b"?", Transport::Udp).await,
            None
        );
        let conf = "nameserver ::1 # own\n#nameserver 10.0.0.1\nnameserver\t10.0.0.2\n";
        assert_eq!(format!("{:?}", upstreams(conf)), "[[::1]:53, 10.0.0.2:53]");
    }
}
