//! Calls that are read from a copy of their packets.

use crate::entry::{replay, turns};
use crate::tally;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use synod_call_parser::{Call, Outcome, PERIOD_US, Sampler, Segment, Side};

const CLIENT: [u8; 4] = [10, 72, 0, 3];
const SERVER: [u8; 4] = [10, 79, 0, 20];
const GET: &[u8] = b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n";
const SORT: &[u8] = b"*2\r\n$4\r\nSORT\r\n$1\r\nk\r\n";
const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const ACK: u8 = 0x10;

/// A client's interface, with the filters that the sampler asks for.
#[derive(Default)]
struct Wire {
    sampler: Sampler<()>,
    /// The next sequence numbers of each connection, by the client's port.
    next: BTreeMap<u16, [u32; 2]>,
    now_us: u64,
    missed: u64,
    copied: u64,
    calls: Vec<(Call, u64)>,
}

impl Wire {
    /// Returns the next packet of a connection.
    fn packet(&mut self, port: u16, side: Side, flags: u8, payload: &[u8]) -> Vec<u8> {
        // The numbers wrap around in the middle of the conversations.
        let next = self.next.entry(port).or_insert([u32::MAX - 100, 0]);
        let mut ends = [(CLIENT, port), (SERVER, 6379)];
        let from = side as usize;
        ends.rotate_left(from);
        let mut packet = vec![0x45, 0, 0, 0, 0, 0, 0, 0, 64, 6, 0, 0];
        packet.extend(ends.iter().flat_map(|(address, _)| *address));
        packet.extend(ends.iter().flat_map(|(_, port)| port.to_be_bytes()));
        packet.extend([next[from], next[1 - from]].into_iter().flat_map(u32::to_be_bytes));
        packet.extend([0x50, flags, 0, 0, 0, 0, 0, 0].iter().chain(payload));
        next[from] = next[from].wrapping_add(payload.len() as u32 + u32::from(flags & SYN != 0));
        packet
    }

    fn copy(&mut self, packet: &[u8]) {
        let segment = Segment::parse(packet, Ipv4Addr::from(CLIENT)).unwrap();
        let exclusions = self.sampler.exclusions();
        if exclusions.muted.contains(&segment.server) {
            self.missed += u64::from(segment.side == Side::Client && !segment.payload.is_empty());
            if !exclusions.followed.contains(&segment.port) {
                return;
            }
        }
        self.copied += 1;
        let count = |(): &(), call: &Call, weight| self.calls.push((call.clone(), weight));
        self.sampler.feed(&segment, self.now_us, || Some(()), count);
    }

    fn send(&mut self, port: u16, side: Side, flags: u8, payload: &[u8]) {
        let packet = self.packet(port, side, flags, payload);
        self.copy(&packet);
    }

    fn open(&mut self, port: u16) {
        self.send(port, Side::Client, SYN, b"");
        self.send(port, Side::Server, SYN | ACK, b"");
    }

    /// Lets 100 µs pass.
    fn tick(&mut self) {
        self.now_us += 100;
        if self.now_us.is_multiple_of(PERIOD_US) {
            let count = |(): &(), call: &Call, weight| self.calls.push((call.clone(), weight));
            self.sampler.end_period(self.now_us, std::mem::take(&mut self.missed), count);
        } else if self.now_us.is_multiple_of(10_000) {
            self.sampler.enforce_budgets(self.now_us);
        }
    }

    fn count(&self, statement: &str) -> u64 {
        let is_wanted = |call: &Call| call.statement.as_deref() == Some(statement);
        self.calls.iter().filter(|(call, _)| is_wanted(call)).map(|(_, weight)| weight).sum()
    }

    fn tally(&self) -> Vec<String> {
        tally(&Vec::from_iter(self.calls.iter().map(|(call, _)| call.clone())))
    }
}

#[test]
fn packets_give_the_calls_that_the_bytes_give_despite_retransmissions() {
    for (name, bytes, _) in crate::captures::captures() {
        let turns = turns(&bytes);
        let mut wire = Wire::default();
        wire.open(40_000);
        for (side, bytes) in &turns {
            for part in bytes.chunks(1_400) {
                let packet = wire.packet(40_000, *side, ACK, part);
                wire.copy(&packet);
                wire.copy(&packet);
            }
        }
        wire.send(40_000, Side::Client, RST, b"");
        wire.calls.retain(|(call, _)| !call.protocol.is_empty());
        assert_eq!(wire.tally(), tally(&replay(&turns, false, || 1_400)), "{name}");
    }
}

#[test]
fn connection_is_read_again_after_a_gap_and_a_refusal_counts() {
    let mut wire = Wire::default();
    wire.open(40_000);
    wire.send(40_000, Side::Client, ACK, SORT);
    wire.packet(40_000, Side::Server, ACK, b"+OK\r\n");
    wire.packet(40_000, Side::Client, ACK, &SORT[..9]);
    wire.send(40_000, Side::Client, ACK, &SORT[9..]);
    wire.send(40_000, Side::Server, ACK, b"+OK\r\n");
    wire.send(40_000, Side::Client, ACK, GET);
    wire.send(40_000, Side::Server, ACK, b"-OOM\r\n");
    wire.send(40_001, Side::Client, SYN, b"");
    wire.send(40_001, Side::Server, RST | ACK, b"");
    assert_eq!(wire.tally(), ["1 500 [OOM] GET", "1 503 -"]);
}

#[test]
fn refusal_does_not_count_for_the_instance_that_was_tried() {
    let mut wire = Wire::default();
    let mut sampler = Sampler::default();
    let mut counted = Vec::new();
    for (side, flags, callee) in [(Side::Client, SYN, "0@n1"), (Side::Server, RST | ACK, "")] {
        let packet = wire.packet(40_000, side, flags, b"");
        let segment = Segment::parse(&packet, Ipv4Addr::from(CLIENT)).unwrap();
        sampler.feed(&segment, 0, || Some(callee), |callee, _, _| counted.push(*callee));
    }
    assert_eq!(counted, [""]);
}

#[test]
fn heavy_load_is_counted_from_a_sample_that_includes_its_slow_calls() {
    let mut wire = Wire::default();
    // Every 100 µs a quick call, and every 50 ms one that takes 2 s, on a connection of its own.
    let slow_port = |step: u64| 41_000 + (step / 500) as u16;
    wire.open(40_000);
    for step in 0..150_000_u64 {
        if step < 125_000 {
            wire.send(40_000, Side::Client, ACK, GET);
            wire.send(40_000, Side::Server, ACK, b"$-1\r\n");
        }
        if step % 500 == 250 && step < 100_000 {
            wire.open(slow_port(step));
            wire.send(slow_port(step), Side::Client, ACK, SORT);
        }
        if step % 500 == 250 && (20_000..120_000).contains(&step) {
            wire.send(slow_port(step - 20_000), Side::Server, ACK, b"*0\r\n");
        }
        wire.tick();
    }
    assert!(wire.copied < 30_000, "{} packets were copied", wire.copied);
    assert!(wire.count("GET").abs_diff(125_000) < 1_000, "{}", wire.count("GET"));
    assert!(wire.count("SORT").abs_diff(200) < 40, "{}", wire.count("SORT"));
    let slow = wire.calls.iter().find(|(call, _)| call.statement.as_deref() == Some("SORT"));
    assert_eq!(slow.unwrap().0.outcome, Outcome::Timed { status: 200, latency_us: 2_000_000 });
}
