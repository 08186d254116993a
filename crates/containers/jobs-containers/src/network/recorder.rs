//! Records a container's calls from a copy of its packets. A failure here cannot break a call.

use super::bindings::BindingLog;
use super::calls::{CallLog, Callee};
use super::peers::{Failures, PeerNames, host_name};
use super::tap::{Tap, packet_time_us};
use super::{Membership, filter};
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use synod_call_parser::{AttemptKind, Call, Exclusions, Handshakes, PERIOD_US, Sampler, Segment};
use synod_jobs_network::Subnet;
use synod_jobs_relay::Route;
use synod_jobs_router::{Conntrack, Namespace};
use tokio::time::{sleep, timeout};

/// Packets are read in batches, because a wakeup costs more than a packet.
const BATCH_INTERVAL: Duration = Duration::from_millis(10);
const BATCH_PACKETS: usize = 2_048;
const BUFFER_BYTES: usize = 8 << 20;
const PACKET_MAX: usize = 65_535;
/// The most virtual addresses whose jobs are remembered.
const CALLED_MAX: usize = 4_096;
/// How long after the last packet a handshake or a call can still become overdue.
const OVERDUE_US: u64 = 6 * PERIOD_US;
const ICMP: u8 = 1;
const TCP: u8 = 6;
const FRAGMENTATION_NEEDED: u8 = 4;

/// Finds the instance behind a connection.
struct Callees {
    membership: Membership,
    conntrack: Conntrack,
    bindings: Arc<BindingLog>,
    /// The job that each address last led to, for the calls that find no instance.
    last_called: BTreeMap<Ipv4Addr, String>,
}

impl Callees {
    /// Returns `None` for a connection that the relay counts, or that the container has not opened.
    fn find(&mut self, segment: &Segment<'_>) -> Option<Callee> {
        let own = SocketAddrV4::new(self.membership.attachment.address, segment.port);
        let called = self.bindings.current().name_of(*segment.server.ip());
        let zones = self.membership.zones().ok()?;
        let endpoints = zones.endpoints(called).unwrap_or_default();
        // Scripts try again and again while they wait for a service's first instance.
        let is_starting = endpoints.iter().any(|one| one.is_starting);
        if let Some(job) =
            zones.job(called).filter(|_| !is_starting && self.last_called.len() < CALLED_MAX)
        {
            self.last_called.insert(called, job.to_owned());
        }
        // A connection that was refused has reached no instance. The router forgets it, often before
        // its first packet is read here.
        let flow = if segment.refuses() { None } else { self.conntrack.find(own, segment.server) };
        let Some(flow) = flow else {
            // Replicas poll each other, and expect some to be down.
            let is_replica = endpoints.iter().any(|one| one.route == Route::Replica);
            let job = self.last_called.get(&called).filter(|_| !is_replica);
            return Some(Arc::new((job?.clone(), String::new())));
        };
        let is_direct = flow.client == own && *flow.server.ip() != Subnet::relay_of(*own.ip()).0;
        let member = zones.member(*flow.server.ip()).filter(|_| is_direct)?;
        Some(Arc::new((member.job.clone(), member.instance.clone())))
    }
}

/// Returns the host to which an ICMP error says that a TCP connection has failed.
fn unreachable_host(packet: &[u8]) -> Option<SocketAddrV4> {
    let head = packet.first_chunk::<52>()?;
    let is_about_tcp = head[9] == ICMP && head[21] != FRAGMENTATION_NEEDED && head[37] == TCP;
    let address = Ipv4Addr::new(head[44], head[45], head[46], head[47]);
    is_about_tcp.then(|| SocketAddrV4::new(address, u16::from_be_bytes([head[50], head[51]])))
}

pub(super) struct Recorder {
    tap: Tap,
    /// Counts what the sampler misses. It is opened when that first happens, and never read.
    counter: Option<Tap>,
    container: Arc<Namespace>,
    sampler: Sampler<Callee>,
    /// The exclusions that the filters have.
    applied: Exclusions,
    callees: Callees,
    log: Arc<CallLog>,
    failures: Failures,
    handshakes: Handshakes,
    bundle: PathBuf,
    last_packet_us: u64,
    packet: Vec<u8>,
}

impl Recorder {
    pub fn open(
        [container, router]: [&Arc<Namespace>; 2],
        membership: Membership,
        bundle: &Path,
        bindings: Arc<BindingLog>,
        log: Arc<CallLog>,
    ) -> io::Result<Recorder> {
        let applied = Exclusions::default();
        // A socket that gets no packets still reports the loss of the interface.
        let selection = if log.is_off {
            filter::nothing()
        } else {
            filter::calls(&membership.attachment, &applied)
        };
        let tap = Tap::open(container, &selection, BUFFER_BYTES)?;
        let conntrack = Conntrack::open(router)?;
        Ok(Recorder {
            tap,
            counter: None,
            container: container.clone(),
            sampler: Sampler::default(),
            applied,
            callees: Callees { membership, conntrack, bindings, last_called: BTreeMap::new() },
            log,
            failures: Failures::new(bundle),
            handshakes: Handshakes::default(),
            bundle: bundle.to_owned(),
            last_packet_us: 0,
            packet: Vec::with_capacity(PACKET_MAX),
        })
    }

    fn observe(&mut self, time_us: u64) {
        self.last_packet_us = time_us;
        let attachment = &self.callees.membership.attachment;
        let own = attachment.address;
        let range = attachment.range.net();
        let segment = Segment::parse(&self.packet, own);
        if let Some(segment) = segment.filter(|one| range.contains(one.server.ip())) {
            let count = |callee: &Callee, call: &Call, weight| self.log.count(callee, call, weight);
            return self.sampler.feed(&segment, time_us, || self.callees.find(&segment), count);
        }
        if let Some(segment) = &segment {
            self.handshakes.feed(segment, time_us);
        } else if let Some(host) = unreachable_host(&self.packet) {
            let port = u16::from_be_bytes([self.packet[48], self.packet[49]]);
            self.handshakes.end((host, port), "unreachable", time_us);
        }
        let refused = segment.filter(Segment::refuses).map(|segment| segment.server);
        if let Some(host) = refused.or_else(|| unreachable_host(&self.packet))
            && !range.contains(host.ip())
        {
            self.failures.record(host.into());
        }
    }

    /// Passes the holds, and the outcomes of outside connections, to the log.
    fn report(&mut self, now_us: u64) {
        self.log.set_holds(self.sampler.holds(now_us, |callee| callee.0.clone()));
        let ended = self.handshakes.take(now_us);
        if ended.is_empty() {
            return;
        }
        let hosts = PeerNames::load(&self.bundle).hosts;
        let mut names = BTreeMap::new();
        for (server, outcome, latency_us) in ended {
            let name = names.entry(server).or_insert_with(|| host_name(server.into(), &hosts));
            self.log.count_attempt(AttemptKind::Connect, name, (outcome, latency_us));
        }
    }

    /// Reads the packets that wait. Fails if the interface is gone.
    fn read_batch(&mut self) -> io::Result<()> {
        for _ in 0..BATCH_PACKETS {
            match self.tap.receive(&mut self.packet) {
                Ok(time_us) => {
                    if catch_unwind(AssertUnwindSafe(|| self.observe(time_us))).is_err() {
                        self.sampler = Sampler::default();
                    }
                }
                Err(e) if e.kind() == ErrorKind::NetworkDown && !self.tap.has_interface() => {
                    return Err(io::Error::other("the container's network interface was removed"));
                }
                Err(_) => break,
            }
        }
        Ok(())
    }

    fn apply_exclusions(&mut self) -> io::Result<()> {
        let wanted = self.sampler.exclusions();
        if *wanted == self.applied {
            return Ok(());
        }
        self.tap.set_filter(&filter::calls(&self.callees.membership.attachment, wanted))?;
        match &self.counter {
            _ if wanted.muted == self.applied.muted => {}
            Some(counter) => counter.set_filter(&filter::missed(wanted))?,
            None => self.counter = Some(Tap::open(&self.container, &filter::missed(wanted), 0)?),
        }
        self.applied = wanted.clone();
        Ok(())
    }

    /// Returns whether only a new packet can change what was reported at the start of the period.
    fn is_quiet(&self, period_start_us: u64) -> bool {
        let is_waiting = self.sampler.has_connections() || self.handshakes.has_attempts();
        let patience_us = if is_waiting { OVERDUE_US } else { 0 };
        let silence_us = period_start_us.saturating_sub(self.last_packet_us);

        // A muted server sends nothing that would end the wait.
        self.applied.muted.is_empty() && silence_us > patience_us
    }

    /// Records until the container's interface is gone.
    pub async fn run(mut self) -> io::Error {
        let mut period_start_us = packet_time_us();
        loop {
            let left = PERIOD_US.saturating_sub(packet_time_us().abs_diff(period_start_us));
            let limit = if self.is_quiet(period_start_us) { u32::MAX.into() } else { left };
            let has_packets = timeout(Duration::from_micros(limit), self.tap.wait()).await.is_ok();

            let has_period_ended = packet_time_us().abs_diff(period_start_us) >= PERIOD_US;
            if has_period_ended {
                let missed = self.counter.iter().flat_map(Tap::take_count).sum();
                let count =
                    |callee: &Callee, call: &Call, weight| self.log.count(callee, call, weight);
                period_start_us = packet_time_us();
                self.sampler.end_period(period_start_us, missed, count);
                // A filter that cannot be set is tried again after the next batch.
                let _ = self.apply_exclusions();
            }

            if has_packets {
                sleep(BATCH_INTERVAL).await;
            }
            if let Err(e) = self.read_batch() {
                return e;
            }
            if has_period_ended {
                self.report(packet_time_us());
            }
            self.sampler.enforce_budgets(packet_time_us());
            let _ = self.apply_exclusions();
        }
    }
}
