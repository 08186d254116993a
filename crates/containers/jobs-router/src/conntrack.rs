//! Reads and changes the connections that a router tracks.

use crate::Namespace;
use crate::netlink::Netlink;
use crate::programs::set_sysctl;
use netlink_packet_core::{
    DefaultNla, Emitable, NLA_F_NESTED, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL,
};
use netlink_packet_netfilter::conntrack::{
    ConntrackAttribute as Attribute, ConntrackMessage, IPTuple, ProtoInfo, ProtoInfoTCP,
    ProtoTuple, Protocol, Status, Tuple,
};
use netlink_packet_netfilter::{
    NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily,
};
use std::io;
use std::net::{IpAddr, SocketAddrV4};
use synod_jobs_network::{Flow, FlowState, PASS_MARK, RESET_MARK};

/// Values of the kernel's `enum tcp_conntrack`.
const SYN_SENT: u8 = 1;
const SYN_RECEIVED: u8 = 2;
const ESTABLISHED: u8 = 3;
const FIN_WAIT: u8 = 4;
const CLOSE_WAIT: u8 = 5;

/// The kernel's numbers for the attributes of a translation, which the netlink crate lacks.
const CTA_NAT_DST: u16 = 13;
const CTA_NAT_V4_MINIP: u16 = 1;
const CTA_NAT_PROTO: u16 = 3;
const CTA_PROTONAT_PORT_MIN: u16 = 1;

/// How long an admitted connection may take to begin, s.
const PASS_TIMEOUT: u32 = 3;
/// The kernel's time limit for an idle open connection, s.
const ESTABLISHED_TIMEOUT: &str = "432000";

/// Makes this thread's namespace remember a half-closed connection as long as an open one. The kernel
/// would forget its translation after a minute, and the answer to a slow request would be lost.
pub fn keep_half_closed() -> io::Result<()> {
    set_sysctl("netfilter/nf_conntrack_tcp_timeout_close_wait", ESTABLISHED_TIMEOUT)
}

/// A router's table of connections.
pub struct Conntrack(Netlink);

fn tuple(protocol: Protocol, from: SocketAddrV4, to: SocketAddrV4) -> Vec<Tuple> {
    let [source, destination] = [from, to].map(|end| IpAddr::V4(*end.ip()));
    vec![
        Tuple::Ip(vec![IPTuple::SourceAddress(source), IPTuple::DestinationAddress(destination)]),
        Tuple::Proto(vec![
            ProtoTuple::Protocol(protocol),
            ProtoTuple::SourcePort(from.port()),
            ProtoTuple::DestinationPort(to.port()),
        ]),
    ]
}

fn key(protocol: Protocol, from: SocketAddrV4, to: SocketAddrV4) -> Attribute {
    Attribute::CtaTupleOrig(tuple(protocol, from, to))
}

fn nested(kind: u16, parts: &[DefaultNla]) -> DefaultNla {
    let mut bytes = vec![0; parts.buffer_len()];
    parts.emit(&mut bytes);
    DefaultNla::new(kind | NLA_F_NESTED, bytes)
}

/// Returns the attribute that translates a connection's destination.
fn translation(to: SocketAddrV4) -> Attribute {
    let address = DefaultNla::new(CTA_NAT_V4_MINIP, to.ip().octets().into());
    let port = DefaultNla::new(CTA_PROTONAT_PORT_MIN, to.port().to_be_bytes().into());
    Attribute::Other(nested(CTA_NAT_DST, &[address, nested(CTA_NAT_PROTO, &[port])]))
}

fn key_of(flow: &Flow) -> Attribute {
    let protocol = if flow.state == FlowState::Udp { Protocol::Udp } else { Protocol::Tcp };
    key(protocol, flow.client, flow.destination)
}

/// Returns the source and the destination of one direction, and whether it is UDP or else TCP.
fn ends(tuple: &[Tuple]) -> Option<([SocketAddrV4; 2], bool)> {
    let mut ends = [SocketAddrV4::new(0.into(), 0); 2];
    let mut protocol = None;
    for part in tuple {
        match part {
            Tuple::Ip(fields) => fields.iter().for_each(|field| match field {
                IPTuple::SourceAddress(IpAddr::V4(address)) => ends[0].set_ip(*address),
                IPTuple::DestinationAddress(IpAddr::V4(address)) => ends[1].set_ip(*address),
                _ => {}
            }),
            Tuple::Proto(fields) => fields.iter().for_each(|field| match field {
                ProtoTuple::SourcePort(port) => ends[0].set_port(*port),
                ProtoTuple::DestinationPort(port) => ends[1].set_port(*port),
                ProtoTuple::Protocol(found) => protocol = Some(*found),
                _ => {}
            }),
            _ => {}
        }
    }
    let protocol = protocol.filter(|found| matches!(found, Protocol::Tcp | Protocol::Udp))?;
    Some((ends, protocol == Protocol::Udp))
}

fn tcp_state(info: &[ProtoInfo]) -> Option<u8> {
    let [ProtoInfo::TCP(fields), ..] = info else { return None };
    fields.iter().find_map(|one| if let ProtoInfoTCP::State(s) = one { Some(*s) } else { None })
}

fn flow(message: NetfilterMessage) -> Option<Flow> {
    let NetfilterMessageInner::Conntrack(ConntrackMessage::New(attributes)) = message.inner else {
        return None;
    };
    let mut original = None;
    let mut reply = None;
    let mut tcp = None;
    for attribute in &attributes {
        match attribute {
            Attribute::CtaTupleOrig(tuple) => original = ends(tuple),
            Attribute::CtaTupleReply(tuple) => reply = ends(tuple),
            Attribute::CtaProtoInfo(info) => tcp = tcp_state(info),
            _ => {}
        }
    }
    let (([client, destination], is_udp), ([server, source], _)) = (original?, reply?);
    let state = match tcp {
        _ if is_udp => FlowState::Udp,
        Some(SYN_SENT) => FlowState::Connecting,
        Some(SYN_RECEIVED | ESTABLISHED) => FlowState::Established,
        Some(FIN_WAIT | CLOSE_WAIT) => FlowState::HalfClosed,
        _ => FlowState::Closed,
    };
    Some(Flow { state, client, destination, server, source })
}

impl Conntrack {
    pub fn open(router: &Namespace) -> io::Result<Conntrack> {
        router.enter(|| Netlink::open(Some(rustix::net::netlink::NETFILTER))).map(Conntrack)
    }

    fn send(
        &self,
        body: ConntrackMessage,
        flags: u16,
        mut visit: impl FnMut(Flow),
    ) -> io::Result<()> {
        let header = NetfilterHeader::new(NetfilterProtoFamily::IPv4, 0, 0);
        let visit = |answer| flow(answer).into_iter().for_each(&mut visit);
        self.0.request(NetfilterMessage::new(header, body), flags, visit)
    }

    /// Returns the TCP connection that has packets from `from` to `to`.
    pub fn find(&self, from: SocketAddrV4, to: SocketAddrV4) -> Option<Flow> {
        let request = ConntrackMessage::Get(vec![key(Protocol::Tcp, from, to)]);
        let mut found = None;
        self.send(request, 0, |flow| found = Some(flow)).ok().and(found)
    }

    /// Lets one TCP connection from `client` to `called` pass, and leads it to `server`.
    pub fn admit(
        &self,
        client: SocketAddrV4,
        called: SocketAddrV4,
        server: SocketAddrV4,
    ) -> io::Result<()> {
        // The last connection from the client's port may not have expired yet.
        let original = key(Protocol::Tcp, client, called);
        let _ = self.send(ConntrackMessage::Delete(vec![original.clone()]), 0, drop);

        let entry = vec![
            original,
            Attribute::CtaTupleReply(tuple(Protocol::Tcp, called, client)),
            translation(server),
            Attribute::CtaStatus(Status::Confirmed | Status::SeenReply),
            Attribute::CtaMark(PASS_MARK),
            Attribute::CtaTimeout(PASS_TIMEOUT),
        ];
        self.send(ConntrackMessage::New(entry), NLM_F_CREATE | NLM_F_EXCL, drop)
    }

    pub(crate) fn for_each(&self, visit: impl FnMut(Flow)) -> io::Result<()> {
        self.send(ConntrackMessage::Get(Vec::new()), NLM_F_DUMP, visit)
    }

    /// Makes the router answer each further packet of a flow with a reset.
    pub(crate) fn condemn(&self, flow: &Flow) -> io::Result<()> {
        self.send(
            ConntrackMessage::New(vec![key_of(flow), Attribute::CtaMark(RESET_MARK)]),
            0,
            drop,
        )
    }

    pub(crate) fn forget(&self, flow: &Flow) -> io::Result<()> {
        self.send(ConntrackMessage::Delete(vec![key_of(flow)]), 0, drop)
    }
}
