//! The programs in classic BPF that select which of a container's packets the kernel copies.
//!
//! A program sees a packet from its IP header on. Each part ends in returns of its own, because a jump
//! spans at most 255 instructions.

use libc::{
    BPF_ABS, BPF_ADD, BPF_ALU, BPF_AND, BPF_B, BPF_H, BPF_JA, BPF_JEQ, BPF_JGE, BPF_JGT, BPF_JMP,
    BPF_JSET, BPF_LD, BPF_LEN, BPF_MISC, BPF_RET, BPF_RSH, BPF_TAX, BPF_W, BPF_X,
};
use socket2::SockFilter;
use std::net::SocketAddrV4;
use synod_call_parser::Exclusions;
use synod_jobs_network::Ipv4Net;
use synod_jobs_router::Attachment;

/// Offsets in a packet whose IP header has no options.
const PROTOCOL: u32 = 9;
const ICMP_TYPE: u32 = 20;
const SEQUENCE: u32 = 24;
const DATA_OFFSET: u32 = 32;
const FLAGS: u32 = 33;
/// The offsets of the address and the port of a packet's source, and of its destination.
const SOURCE: (u32, u32) = (12, 20);
const DESTINATION: (u32, u32) = (16, 22);
const SYN: u32 = 0x02;
const RST: u32 = 0x04;
const SYN_FIN_RST: u32 = 0x07;
const UNREACHABLE: u32 = 3;
/// Linux opens connections from this port on. Below it, the container is the server.
const EPHEMERAL_PORT_MIN: u32 = 32_768;

fn op(code: u32, operand: u32) -> SockFilter {
    SockFilter::new(code as u16, 0, 0, operand)
}

fn load(size: u32, offset: u32) -> SockFilter {
    op(BPF_LD | size | BPF_ABS, offset)
}

/// Skips `if_true` or `if_false` instructions.
fn skip(test: u32, operand: u32, if_true: u8, if_false: u8) -> SockFilter {
    SockFilter::new((BPF_JMP | test) as u16, if_true, if_false, operand)
}

fn verdict(is_copied: bool) -> SockFilter {
    op(BPF_RET, if is_copied { u32::MAX } else { 0 })
}

/// Drops the packet unless a field has this value.
fn require(size: u32, offset: u32, value: u32) -> [SockFilter; 3] {
    [load(size, offset), skip(BPF_JEQ, value, 1, 0), verdict(false)]
}

/// Skips `count` instructions if an address is in a network.
fn skip_if_in(offset: u32, net: Ipv4Net, count: u8) -> [SockFilter; 3] {
    let is_inside = skip(BPF_JEQ, net.network().to_bits(), count, 0);
    [load(BPF_W, offset), op(BPF_ALU | BPF_AND, net.netmask().to_bits()), is_inside]
}

/// Drops a TCP segment without data, in 8 instructions.
fn require_data() -> [SockFilter; 8] {
    [
        load(BPF_B, DATA_OFFSET),
        op(BPF_ALU | BPF_AND, 0xf0),
        op(BPF_ALU | BPF_RSH, 2),
        op(BPF_ALU | BPF_ADD, 20),
        op(BPF_MISC | BPF_TAX, 0),
        op(BPF_LD | BPF_W | BPF_LEN, 0),
        skip(BPF_JGT | BPF_X, 0, 1, 0),
        verdict(false),
    ]
}

/// Ends with a verdict if the packet's `end` is this server.
fn if_server(end: (u32, u32), server: &SocketAddrV4, is_copied: bool) -> [SockFilter; 5] {
    [
        load(BPF_W, end.0),
        skip(BPF_JEQ, server.ip().to_bits(), 0, 3),
        load(BPF_H, end.1),
        skip(BPF_JEQ, server.port().into(), 0, 1),
        verdict(is_copied),
    ]
}

/// Selects the segments of one direction.
fn direction(
    [client, server]: [(u32, u32); 2],
    to: &Attachment,
    exclusions: &Exclusions,
) -> Vec<SockFilter> {
    let mut program = Vec::from(skip_if_in(server.0, to.range.virtual_net(), 13));
    program.extend(skip_if_in(server.0, to.range.net(), 7));
    // Of a host outside, only the handshake or its refusal is wanted.
    program.extend([load(BPF_B, FLAGS), skip(BPF_JSET, SYN, 3, 0), skip(BPF_JSET, RST, 0, 3)]);
    program.extend([load(BPF_W, SEQUENCE), skip(BPF_JEQ, 0, 0, 1), verdict(true), verdict(false)]);
    program.extend([
        load(BPF_H, client.1),
        skip(BPF_JGE, EPHEMERAL_PORT_MIN, 1, 0),
        verdict(false),
    ]);
    program.extend([load(BPF_B, FLAGS), skip(BPF_JSET, SYN_FIN_RST, 8, 0)]);
    program.extend(require_data());
    program.push(load(BPF_H, client.1));
    for (ports, is_copied) in [(&exclusions.served, false), (&exclusions.followed, true)] {
        let check = |port: &u16| [skip(BPF_JEQ, (*port).into(), 0, 1), verdict(is_copied)];
        program.extend(ports.iter().flat_map(check));
    }
    program.extend(exclusions.muted.iter().flat_map(|muted| if_server(server, muted, false)));
    program.push(verdict(true));
    program
}

/// Selects the segments of a container's calls to other containers, and the signs that a connection to
/// any host has begun or failed.
pub(super) fn calls(to: &Attachment, exclusions: &Exclusions) -> Vec<SockFilter> {
    let mut program = Vec::from(require(BPF_B, 0, 0x45));
    program.extend([load(BPF_B, PROTOCOL), skip(BPF_JEQ, libc::IPPROTO_ICMP as u32, 0, 4)]);
    program.extend(require(BPF_B, ICMP_TYPE, UNREACHABLE));
    program.push(verdict(true));
    program.extend(require(BPF_B, PROTOCOL, libc::IPPROTO_TCP as u32));
    let sent = direction([SOURCE, DESTINATION], to, exclusions);
    program.extend([load(BPF_W, SOURCE.0), skip(BPF_JEQ, to.address.to_bits(), 1, 0)]);
    program.push(op(BPF_JMP | BPF_JA, sent.len() as u32));
    program.extend(sent);
    program.extend(direction([DESTINATION, SOURCE], to, exclusions));
    program
}

/// Selects no packet.
pub(super) fn nothing() -> Vec<SockFilter> {
    vec![verdict(false)]
}

/// Selects the data that a container sends to muted servers.
pub(super) fn missed(exclusions: &Exclusions) -> Vec<SockFilter> {
    let mut program = Vec::new();
    if !exclusions.muted.is_empty() {
        program.extend(require(BPF_B, 0, 0x45));
        program.extend(require(BPF_B, PROTOCOL, libc::IPPROTO_TCP as u32));
        program.extend(require_data());
        program.extend(exclusions.muted.iter().flat_map(|one| if_server(DESTINATION, one, true)));
    }
    program.push(verdict(false));
    program
}
