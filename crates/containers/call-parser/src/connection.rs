//! Puts the copied segments of one TCP connection in order, and passes their bytes to a parser.

use crate::{Call, Parser, Side};
use core::net::{Ipv4Addr, SocketAddrV4};

const TCP: u8 = 6;
const FIN: u8 = 0x01;
const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const ACK: u8 = 0x10;
/// A segment that lies further back is no retransmission.
const WINDOW_MAX: usize = 16 << 20;

/// A TCP segment that a client has sent or received.
#[derive(Clone, Copy, Debug)]
pub struct Segment<'a> {
    pub side: Side,
    /// The client's port.
    pub port: u16,
    pub server: SocketAddrV4,
    pub payload: &'a [u8],
    pub(crate) sequence: u32,
    pub(crate) acknowledged: u32,
    pub(crate) flags: u8,
}

impl Segment<'_> {
    /// Reads an IPv4 packet without options, which the client at `own` has sent or received.
    pub fn parse(packet: &[u8], own: Ipv4Addr) -> Option<Segment<'_>> {
        let (head, _) =
            packet.split_first_chunk::<40>().filter(|(h, _)| (h[0], h[9]) == (0x45, TCP))?;
        let short = |at: usize| u16::from_be_bytes([head[at], head[at + 1]]);
        let long = |at: usize| (u32::from(short(at)) << 16) | u32::from(short(at + 2));
        let [from, to] =
            [(12, 20), (16, 22)].map(|(a, p)| SocketAddrV4::new(long(a).into(), short(p)));
        let (side, client, server) =
            if *from.ip() == own { (Side::Client, from, to) } else { (Side::Server, to, from) };
        let payload = packet.get(20 + 4 * usize::from(head[32] >> 4)..)?;
        let sequence = long(24);
        let acknowledged = long(28);
        let flags = head[33];
        Some(Segment { side, port: client.port(), server, payload, sequence, acknowledged, flags })
    }

    /// Returns whether it is the first segment of a connection.
    pub(crate) fn opens(&self) -> bool {
        self.flags & (SYN | ACK) == SYN
    }

    /// Returns whether it is the answer of an open port.
    pub(crate) fn accepts(&self) -> bool {
        self.side == Side::Server && self.flags & (SYN | ACK) == SYN | ACK
    }

    /// Returns whether it is the answer of a closed port.
    pub fn refuses(&self) -> bool {
        self.side == Side::Server && self.flags & (RST | ACK) == RST | ACK && self.sequence == 0
    }
}

pub(crate) struct Connection {
    pub parser: Parser,
    /// The next sequence number of the client and of the server.
    next: [u32; 2],
    pub has_ended: [bool; 2],
}

impl Connection {
    pub fn new(parser: Parser) -> Connection {
        Connection { parser, next: [0; 2], has_ended: [false; 2] }
    }

    /// Notes that a side has sent everything before `sequence`. Returns how much of the bytes from there
    /// on has been seen already.
    fn catch_up(&mut self, side: Side, sequence: u32, now_us: u64, calls: &mut Vec<Call>) -> usize {
        let ahead = sequence.wrapping_sub(self.next[side as usize]).cast_signed();
        let count = ahead.unsigned_abs() as usize;
        if ahead <= 0 && count < WINDOW_MAX {
            return count;
        }
        // Only the middle of a database's value can be missed without harm.
        if (count..usize::MAX).contains(&self.parser.skippable(side)) {
            self.parser.skip(side, count, now_us, calls);
        } else {
            self.parser.is_lost = true;
        }
        self.next[side as usize] = sequence;
        0
    }

    /// Appends the calls that a segment ends. Returns whether the connection is over.
    pub fn feed(&mut self, segment: &Segment<'_>, now_us: u64, calls: &mut Vec<Call>) -> bool {
        let Segment { side, sequence, acknowledged, flags, payload, .. } = *segment;
        if flags & SYN != 0 {
            self.next[side as usize] = sequence.wrapping_add(1);
            return false;
        }
        if flags & RST == 0 && !self.parser.is_lost {
            if side == Side::Client {
                self.catch_up(Side::Server, acknowledged, now_us, calls);
            }
            let seen = self.catch_up(side, sequence, now_us, calls);
            if let Some(new) = payload.get(seen..).filter(|_| !self.parser.is_lost) {
                self.parser.feed(side, new, now_us, calls);
                let used = new.len() as u32 + u32::from(flags & FIN);
                self.next[side as usize] = self.next[side as usize].wrapping_add(used);
            }
        }
        if self.parser.is_lost && side == Side::Client && !payload.is_empty() {
            self.parser.resume(payload);
            self.parser.feed(side, payload, now_us, calls);
            self.next = [sequence.wrapping_add(payload.len() as u32), acknowledged];
        }
        let has_client_left = self.has_ended[Side::Client as usize];
        self.has_ended[side as usize] |= flags & FIN != 0;
        let is_reset = flags & RST != 0;
        // A client that has only closed its half may still get its response.
        if is_reset || side == Side::Server && flags & FIN != 0 {
            let closer = if has_client_left { Side::Client } else { side };
            calls.extend(self.parser.close(closer, now_us));
        }
        is_reset || self.has_ended == [true; 2]
    }
}
