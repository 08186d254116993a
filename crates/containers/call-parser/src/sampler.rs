//! Counts a client's calls from a copy of its packets, at a bounded cost.
//!
//! Each server has a budget of packets in a period. Beyond it, the server is *muted*: the copy leaves out
//! its packets for the rest of the period, and only the client's data packets are counted. The calls
//! that were seen then stand for the missed ones. A call that has begun is followed to its end, so that
//! slow calls are as likely to be seen as quick ones.

use crate::call::{Outcome, UNAVAILABLE};
use crate::connection::Connection;
use crate::{Call, Hold, Parser, Segment, Side};
use core::net::SocketAddrV4;
use std::collections::{BTreeMap, BTreeSet};

pub const PERIOD_US: u64 = 1_000_000;
/// A server's budget. It covers 1,000 small calls.
const PACKETS_MAX: u64 = 2_000;
const BYTES_MAX: u64 = 16 << 20;
/// The end of a call that is older has probably been missed.
const PENDING_MAX_US: u64 = 300_000_000;
/// Limits of the state, and of the lists in [`Exclusions`].
const FLOWS_MAX: usize = 8_192;
const SERVERS_MAX: usize = 1_024;
const SAMPLE_MAX: usize = 4_096;
const MUTED_MAX: usize = 32;
const FOLLOWED_MAX: usize = 64;
const SERVED_MAX: usize = 16;

/// The packets that the copy is to leave out.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Exclusions {
    pub muted: BTreeSet<SocketAddrV4>,
    /// The client's ports whose packets are wanted although their servers are muted.
    pub followed: BTreeSet<u16>,
    /// The ports at which the client is a server.
    pub served: BTreeSet<u16>,
}

struct Flow<T> {
    connection: Connection,
    /// `None` if its calls are not counted.
    callee: Option<T>,
    used_us: u64,
    opened_us: u64,
    /// Whether the copy may have left out its latest packets, such as a commit.
    is_stale: bool,
}

/// What one server has cost and yielded in this period.
struct Server<T> {
    packets: u64,
    bytes: u64,
    /// The client's packets with data.
    requests: u64,
    first_us: u64,
    muted_us: Option<u64>,
    /// The number of calls, and the first of them.
    calls: u64,
    sample: Vec<(T, Call)>,
}

/// Follows the connections of one client. `T` names the callee of a connection.
pub struct Sampler<T> {
    flows: BTreeMap<(SocketAddrV4, u16), Flow<T>>,
    servers: BTreeMap<SocketAddrV4, Server<T>>,
    /// The protocol of each server, for the connections that begin while it is muted.
    templates: BTreeMap<SocketAddrV4, Parser>,
    exclusions: Exclusions,
    calls: Vec<Call>,
}

impl<T> Default for Sampler<T> {
    fn default() -> Self {
        let (flows, servers, templates, exclusions, calls) = Default::default();
        Sampler { flows, servers, templates, exclusions, calls }
    }
}

impl<T: Clone> Sampler<T> {
    pub fn exclusions(&self) -> &Exclusions {
        &self.exclusions
    }

    pub fn has_connections(&self) -> bool {
        !self.flows.is_empty()
    }

    /// Starts to follow the connection of a segment.
    fn open(&mut self, segment: &Segment<'_>, now_us: u64, callee: Option<T>) {
        if self.flows.len() >= FLOWS_MAX {
            // The ends of most of these were missed.
            let mut times = Vec::from_iter(self.flows.values().map(|flow| flow.used_us));
            let oldest = *times.select_nth_unstable(FLOWS_MAX / 4).1;
            self.flows.retain(|_, flow| flow.used_us > oldest);
        }
        let known = || self.templates.get(&segment.server).and_then(Parser::sibling);
        let parser = match segment.opens() {
            true => Parser::default(),
            false => known().unwrap_or(Parser { is_lost: true, ..Parser::default() }),
        };
        let connection = Connection::new(parser);
        let flow = Flow { connection, callee, used_us: now_us, opened_us: now_us, is_stale: false };
        self.flows.insert((segment.server, segment.port), flow);
    }

    /// Takes a segment, and passes the calls that it ends to `count`. `callee` names the instance behind a
    /// new connection, and is asked again if the connection is refused.
    pub fn feed(
        &mut self,
        segment: &Segment<'_>,
        now_us: u64,
        mut callee: impl FnMut() -> Option<T>,
        mut count: impl FnMut(&T, &Call, u64),
    ) {
        let Segment { side, port, server: address, payload, .. } = *segment;
        if side == Side::Server && segment.opens() && self.exclusions.served.len() < SERVED_MAX {
            self.exclusions.served.insert(port);
        }
        let muted_us = self.servers.get(&address).and_then(|server| server.muted_us);
        let is_muted = muted_us.is_some_and(|since_us| now_us > since_us);
        if is_muted && !self.exclusions.followed.contains(&port)
            || self.servers.len() >= SERVERS_MAX && !self.servers.contains_key(&address)
        {
            return;
        }
        let is_request = side == Side::Client && !payload.is_empty();
        if side == Side::Client && segment.opens()
            || is_request && !self.flows.contains_key(&(address, port))
        {
            self.open(segment, now_us, callee());
        }
        let new = || {
            let (packets, bytes, requests, muted_us, calls, sample) = Default::default();
            Server { packets, bytes, requests, first_us: now_us, muted_us, calls, sample }
        };
        let server = self.servers.entry(address).or_insert_with(new);
        (server.packets, server.bytes) = (server.packets + 1, server.bytes + payload.len() as u64);
        server.requests += u64::from(is_request && !is_muted);
        let Some(flow) = self.flows.get_mut(&(address, port)) else { return };
        (flow.used_us, flow.is_stale) = (now_us, false);
        if segment.refuses() {
            flow.callee = callee();
            self.calls.push(Call::plain(Outcome::timed(UNAVAILABLE, flow.opened_us, now_us)));
        }
        let is_over = flow.connection.feed(segment, now_us, &mut self.calls);
        if !self.calls.is_empty()
            && !self.templates.contains_key(&address)
            && let Some(template) = flow.connection.parser.sibling()
        {
            if self.templates.len() >= SERVERS_MAX {
                self.templates.clear();
            }
            self.templates.insert(address, template);
        }
        if is_muted && (is_over || !self.calls.is_empty() || server.bytes > 2 * BYTES_MAX) {
            self.exclusions.followed.remove(&port);
            flow.is_stale = true;
        }
        for call in self.calls.drain(..) {
            let Some(callee) = &flow.callee else { continue };
            count(callee, &call, 1);
            if server.sample.len() < SAMPLE_MAX {
                server.sample.push((callee.clone(), call));
            }
            server.calls += 1;
        }
        if is_over {
            self.flows.remove(&(address, port));
        }
    }

    /// Returns what the connections have kept open for a while. `job` names a callee's job.
    pub fn holds(&self, now_us: u64, job: impl Fn(&T) -> String) -> Vec<Hold> {
        let hold = |flow: &Flow<T>| {
            let is_live = !flow.is_stale && flow.connection.has_ended == [false; 2];
            let (kind, shape, since_us) =
                flow.connection.parser.held(now_us).filter(|_| is_live)?;
            let party = job(flow.callee.as_ref()?);
            let detail = shape.to_string();
            Some(Hold { kind, party, detail, since_ms: since_us / 1_000, count: 1 })
        };
        Hold::summarize(self.flows.values().filter_map(hold).collect())
    }

    /// Mutes the servers that have used up their budgets.
    pub fn enforce_budgets(&mut self, now_us: u64) {
        let Exclusions { muted, followed, .. } = &mut self.exclusions;
        for (address, server) in &mut self.servers {
            let is_over = server.packets > PACKETS_MAX || server.bytes > BYTES_MAX;
            if is_over && muted.len() < MUTED_MAX && muted.insert(*address) {
                server.muted_us = Some(now_us);
                let flows = self.flows.range((*address, 0)..=(*address, u16::MAX));
                let since = |flow: &Flow<T>| {
                    let since_us = flow.connection.parser.pending_since_us();
                    let held = flow.connection.parser.held(now_us).filter(|_| !flow.is_stale);
                    since_us
                        .filter(|since_us| now_us.saturating_sub(*since_us) < PENDING_MAX_US)
                        .or(held.map(|held| held.2))
                };
                let mut pending = Vec::from_iter(
                    flows.filter_map(|((_, port), flow)| Some((since(flow)?, *port))),
                );
                // The oldest are the most likely to be slow.
                pending.sort_unstable();
                let room = FOLLOWED_MAX.saturating_sub(followed.len());
                followed.extend(pending.into_iter().take(room).map(|(_, port)| port));
                for ((_, port), flow) in self.flows.range_mut((*address, 0)..=(*address, u16::MAX))
                {
                    flow.is_stale |= !followed.contains(port);
                }
            }
        }
    }

    /// Ends a period, in which the client has sent `missed` data packets to muted servers. Passes the
    /// calls that these stand for to `count`, each with its weight.
    pub fn end_period(&mut self, now_us: u64, missed: u64, mut count: impl FnMut(&T, &Call, u64)) {
        // The number that it would have missed at its earlier rate.
        let expected = |server: &Server<T>| {
            let Some(muted_us) = server.muted_us else { return 0.0 };
            let span = |from: u64, to: u64| to.saturating_sub(from).max(1) as f64;
            server.requests as f64 * span(muted_us, now_us) / span(server.first_us, muted_us)
        };
        let total: f64 = self.servers.values().map(expected).sum();
        for server in self.servers.values().filter(|server| expected(server) > 0.0) {
            let share = missed as f64 * expected(server) / total;
            let calls = server.calls as f64 * share / server.requests as f64;
            let weight = calls / server.sample.len() as f64;
            let mut due = 0.5;
            for (callee, call) in &server.sample {
                due += weight;
                if due >= 1.0 {
                    count(callee, call, due as u64);
                    due = due.fract();
                }
            }
        }
        self.servers.clear();
        self.exclusions.muted.clear();
        self.exclusions.followed.clear();
    }
}
