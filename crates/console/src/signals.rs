//! This node's health signals, sampled twice a second.

use crate::Own;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use synod_base::NodeId;
use synod_diagnose::{Asks, Cell, Change, EXPOSED_PROXIES, Mistakes, Peer, Signals, Waits};
use synod_host::{Handle, Segments, Silence, segments};
use synod_http::{Asked, Mistake};
use synod_mvcc::KeyRange;
use synod_services::deadlock;

const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Interval of the leader's deadlock detection, which runs only after a write.
const DEADLOCKS_EVERY: Duration = Duration::from_secs(5);
/// Number of samples in the averaging window (ten seconds).
const LOOKS: usize = 20;
/// Shorter window for log write latency, so that a slowing disk is detected quickly.
const LATEST: usize = 6;
/// Number of leader changes remembered.
const CHANGES: usize = 20;
/// Number of top request kinds reported.
const ASKS: usize = 5;
/// Maximum number of exposed proxies reported, and of bytes read to list them.
const PROXIES: usize = 20;
const PROXIES_BYTES: usize = 4 << 10;
/// How long a backward clock jump is reported. The clock may have been years ahead and never catch
/// up.
const CLOCK_BACK_TOLD: Duration = Duration::from_secs(3_600);

/// One sample of the cumulative counters.
struct Look {
    at: Instant,
    writes: u64,
    write_s: f64,
    io_s: f64,
    cpu_s: f64,
    used_s: Option<f64>,
    memory_s: f64,
    late_s: f64,
    leases_expired: u64,
    peers: BTreeMap<NodeId, Sums>,
}

/// Cumulative counters of one peer.
#[derive(Clone, Copy, Default)]
struct Sums {
    trips: u64,
    /// Total round-trip time in seconds.
    trips_s: f64,
    /// TCP segment counters of the current connection.
    segments: Segments,
}

#[derive(Default)]
struct Past {
    looks: VecDeque<Look>,
    /// Total and available memory in bytes.
    memory: Option<(u64, u64)>,
    leaders: VecDeque<(String, Instant)>,
    /// For each leaderless cell, by number, the time since which it has had no leader.
    leaderless: BTreeMap<u32, Instant>,
    /// The current wait-for cycle, if this node is the leader.
    deadlock: Vec<Waits>,
    /// The highest wall clock reading in Unix milliseconds, and when it was taken.
    latest: Option<(u64, Instant)>,
    /// IDs of members whose large responses are being lost.
    large_lost: BTreeSet<String>,
}

/// Collects this node's signals.
#[derive(Clone)]
pub(crate) struct Watched {
    handle: Handle,
    own: Own,
    past: Arc<Mutex<Past>>,
    /// The previous run's shutdown reason.
    pub(crate) before: Arc<OnceLock<String>>,
    /// Settings that changed since the previous run.
    pub(crate) new_settings: Arc<OnceLock<Vec<String>>>,
    /// This run's shutdown reason, once known.
    ends: Arc<OnceLock<String>>,
    /// Monotonic start time, since the wall clock may jump.
    since: Instant,
}

/// Formats a node ID as hex, or `None` as an empty string.
pub(crate) fn id(of: Option<NodeId>) -> String {
    of.map_or(String::new(), |id| format!("{:x}", id.0))
}

/// Starts sampling, which continues until every clone of the result is dropped.
pub(crate) fn watch(handle: Handle, own: Own) -> Watched {
    let (past, before, new_settings, ends) = Default::default();
    let watched = Watched { handle, own, past, before, new_settings, ends, since: Instant::now() };
    let (handle, past) = (watched.handle.clone(), Arc::downgrade(&watched.past));
    tokio::spawn(async move {
        while let Some(past) = past.upgrade() {
            look(&handle, &past);
            drop(past);
            tokio::time::sleep(LOOK_EVERY).await;
        }
    });
    tokio::spawn(find_deadlocks(watched.handle.clone(), Arc::downgrade(&watched.past)));
    watched
}

async fn find_deadlocks(handle: Handle, past: Weak<Mutex<Past>>) {
    let mut seen = None;
    while past.strong_count() > 0 {
        let revision = handle.leads().then(|| handle.published().revision());
        if std::mem::replace(&mut seen, revision) != revision {
            let (handle, leads) = (handle.clone(), revision.is_some());
            let find = move || if leads { deadlock::known_here(&handle) } else { Ok(Vec::new()) };
            let found = tokio::task::spawn_blocking(find).await.ok().and_then(Result::ok);
            let found = found.unwrap_or_default().into_iter().map(|waits| Waits {
                who: waits.who,
                lock: waits.lock.map(|name| String::from_utf8_lossy(&name).into_owned()),
                whom: waits.whom,
            });
            if let Some(past) = past.upgrade() {
                past.lock().unwrap_or_else(|e| e.into_inner()).deadlock = found.collect();
            }
        }
        tokio::time::sleep(DEADLOCKS_EVERY).await;
    }
}

/// Returns this process's CPU time in seconds. Linux reports it in hundredths, in fields 14 and 15.
fn used_s() -> Option<f64> {
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    // Field 2 is the command name, which may contain spaces.
    let fields = stat.rsplit_once(')')?.1.split_whitespace().skip(11).take(2);
    fields.map(|ticks| Some(ticks.parse::<f64>().ok()? / 100.0)).sum()
}

fn look(handle: &Handle, past: &Mutex<Past>) {
    let (_, writes, write_s) = handle.metrics().journal_sync.read();
    let machine = synod_host::machine::read(handle.data_dir());
    let waited = |resource: &str| {
        let of = machine.pressures.iter().find(|p| p.resource == resource && p.kind == "some");
        of.map_or(0.0, |p| p.seconds)
    };
    let (io_s, cpu_s, memory_s) = (waited("io"), waited("cpu"), waited("memory"));
    let late_s = handle.metrics().tick_late_us.get() as f64 / 1e6;
    let leases_expired = handle.published().counts().leases_expired;
    let known: Vec<_> = handle.metrics().peers().iter().map(|(id, p)| (*id, p.clone())).collect();
    let sums = known.into_iter().map(|(id, peer)| {
        let (_, trips, trips_s) = peer.round_trip.read();
        let ends = *peer.ends.lock().unwrap_or_else(|e| e.into_inner());
        let segments = ends.and_then(|(own, other)| segments(own, other)).unwrap_or_default();
        (id, Sums { trips, trips_s, segments })
    });
    let peers = sums.collect();
    let mut past = past.lock().unwrap_or_else(|e| e.into_inner());
    let at = Instant::now();
    past.memory = machine.memory;
    let now_ms = unix_ms(SystemTime::now());
    if past.latest.is_none_or(|(ms, when)| now_ms >= ms || at - when > CLOCK_BACK_TOLD) {
        past.latest = Some((now_ms, at));
    }
    past.looks.push_back(Look {
        at,
        writes,
        write_s,
        io_s,
        cpu_s,
        used_s: used_s(),
        memory_s,
        late_s,
        leases_expired,
        peers,
    });
    if past.looks.len() > LOOKS {
        past.looks.pop_front();
    }
    let cells = handle.of_all_cells();
    let leaderless = cells.iter().filter(|cell| cell.leader().is_none()).map(Handle::cell);
    let leaderless =
        leaderless.map(|cell| (cell, past.leaderless.get(&cell).copied().unwrap_or(at)));
    past.leaderless = leaderless.collect();
    let leader = id(handle.leader());
    if past.leaders.back().is_none_or(|(last, _)| *last != leader) {
        past.leaders.push_back((leader, Instant::now()));
        if past.leaders.len() > CHANGES {
            past.leaders.pop_front();
        }
    }
}

/// Converts a time to Unix milliseconds.
pub(crate) fn unix_ms(at: SystemTime) -> u64 {
    at.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

fn alarm(kind: synod_mvcc::AlarmKind) -> &'static str {
    use synod_mvcc::AlarmKind;
    match kind {
        AlarmKind::NoSpace => "NOSPACE",
        AlarmKind::Corrupt => "CORRUPT",
    }
}

/// Returns the alarm names, one per member and kind.
fn alarms_of(handle: &Handle) -> Vec<String> {
    handle.published().alarms().iter().map(|(_, kind)| alarm(*kind).to_owned()).collect()
}

/// Describes the consensus state that this node had lost at startup, for the first cell that
/// reports a loss.
fn forgot(handle: &Handle) -> String {
    let cells = handle.of_all_cells();
    let first = cells.iter().map(Handle::forgot).find(|what| !what.is_empty());
    first.unwrap_or_default().to_owned()
}

fn snapshots(handle: &Handle) -> Vec<synod_diagnose::SnapshotTransfer> {
    let status = handle.status();
    let transfers = status.snapshots.iter().map(|s| synod_diagnose::SnapshotTransfer {
        to: id(Some(s.to)),
        sent_bytes: s.sent_bytes,
        total_bytes: s.total_bytes,
    });
    transfers.collect()
}

/// Returns the addresses that exposed proxies have recorded. Only the leader reports them, since
/// followers may lag.
fn exposed_proxies(handle: &Handle) -> Vec<String> {
    if !handle.leads() {
        return Vec::new();
    }
    // `0` follows `/`.
    let end = format!("{}0", EXPOSED_PROXIES.trim_end_matches('/'));
    let range = KeyRange { key: EXPOSED_PROXIES.into(), end: end.into() };
    let pairs = handle.published().page(&range, PROXIES, PROXIES_BYTES).unwrap_or_default();
    let parse = |value: &[u8]| std::str::from_utf8(value).ok()?.parse::<SocketAddr>().ok();
    pairs.iter().filter_map(|kv| parse(&kv.value)).map(|address| address.to_string()).collect()
}

/// Converts a client's request statistics to the signal type.
fn told(Asked { client, call, keys, rate, open }: Asked) -> Asks {
    Asks { client, call, keys, rate, open }
}

impl Watched {
    fn cells(&self, past: &Past) -> Vec<Cell> {
        let directory = self.handle.published().cells().clone();
        let members = self.handle.of_all_cells().into_iter();
        let cells = members.filter_map(|member| {
            let since = past.leaderless.get(&member.cell());
            Some(Cell {
                name: directory.get(member.cell())?.name.clone(),
                alarms: alarms_of(&member),
                leaderless_ms: since.map_or(0, |since| since.elapsed().as_millis() as u64),
            })
        });
        cells.collect()
    }

    /// Returns the earliest expiry of the client-facing and peer certificates, or 0 if there are
    /// none.
    fn certificate_ends_s(&self) -> i64 {
        let all = self.own.clients.tls().into_iter().chain(self.handle.tls());
        all.map(|tls| tls.expires()).filter(|end| *end > 0).min().unwrap_or_default()
    }

    fn mistakes(&self) -> Mistakes {
        let clients = &self.own.clients;
        let of = |which| clients.mistakes(which).most(ASKS).0.into_iter().map(told).collect();
        // Every node records this each second, so omit it while it is far below the limit.
        let greediest = clients.greediest().filter(|(_, open)| open * 2 > clients.most_of_one());
        Mistakes {
            credentials: of(Mistake::Credentials),
            compacted: of(Mistake::Compacted),
            large_reads: of(Mistake::LargeRead),
            connections: greediest
                .map(|(from, open)| (from.to_string(), open, clients.most_of_one())),
        }
    }

    /// Sets the shutdown reason reported in the signals.
    pub fn end(&self, why: &str) {
        let _ = self.ends.set(why.to_owned());
    }

    /// Sets the members whose large responses are being lost.
    pub fn lose_large(&self, members: BTreeSet<String>) {
        self.past.lock().unwrap_or_else(|e| e.into_inner()).large_lost = members;
    }

    /// Returns the state of the link to each peer.
    fn peers(&self, past: &Past) -> Vec<Peer> {
        let handle = &self.handle;
        let (connected, silent) = (handle.connected(), handle.silent());
        let span = past.looks.front().zip(past.looks.back());
        let sums = |peer: &NodeId| {
            let (first, last) = span?;
            Some((first.peers.get(peer).copied().unwrap_or_default(), *last.peers.get(peer)?))
        };
        let peers = handle.hearings().into_iter().map(|(peer, hearing)| {
            let (from, to) = sums(&peer).unwrap_or_default();
            let trips = to.trips.saturating_sub(from.trips);
            // A new connection's counters start at zero.
            let is_same = to.segments.sent >= from.segments.sent;
            let before = if is_same { from.segments } else { Segments::default() };
            let sent = to.segments.sent - before.sent;
            let again = to.segments.again.saturating_sub(before.again);
            Peer {
                id: format!("{:x}", peer.0),
                connected: connected.contains(&peer),
                refused: silent.get(&peer) == Some(&Silence::Refuses),
                mute: silent.get(&peer) == Some(&Silence::Accepts),
                another: silent.get(&peer) == Some(&Silence::Another),
                large_lost: past.large_lost.contains(&id(Some(peer))),
                round_trip_ms: (to.trips_s - from.trips_s) * 1e3 / trips.max(1) as f64,
                wire_ms: f64::from(to.segments.trip_us) / 1e3,
                sent: sent.into(),
                lost: f64::from(again) / f64::from(sent.max(1)),
                suspected: hearing.suspected,
                silence_ms: hearing.silence_ms,
                returns: handle.returns(peer),
            }
        });
        peers.collect()
    }

    /// Returns the current signals.
    pub fn signals(&self) -> Signals {
        let (handle, published) = (&self.handle, self.handle.published());
        let past = self.past.lock().unwrap_or_else(|e| e.into_inner());
        let (asks, requests, open) = self.own.clients.demand().most(ASKS);
        let (vain, ..) = self.own.clients.vain().most(ASKS);
        let deaf = self.own.clients.demand().all_deaf();
        let (clock, up) = (SystemTime::now(), self.since.elapsed());
        let mut signals = Signals {
            id: id(Some(handle.id())),
            files: synod_host::machine::files(),
            leader: id(handle.leader()),
            term: handle.term(),
            votes: !handle.is_learner(),
            forgot: forgot(handle),
            snapshots: snapshots(handle),
            applied: published.applied(),
            revision: published.revision(),
            writing_ms: handle.metrics().journal_writing.age().as_millis() as u64,
            disk: synod_host::machine::disk(handle.data_dir()).map(|(all, free)| (free, all)),
            inodes: synod_host::machine::inodes(handle.data_dir()).map(|(all, free)| (free, all)),
            alarms: alarms_of(handle),
            cells: self.cells(&past),
            peers: self.peers(&past),
            memory: past.memory.map(|(all, free)| (free, all)),
            clock_ms: unix_ms(clock),
            clock_back_ms: past.latest.map_or(0, |(ms, _)| ms.saturating_sub(unix_ms(clock))),
            started_ms: unix_ms(handle.started()),
            new_settings: self.new_settings.get().cloned().unwrap_or_default(),
            version: env!("CARGO_PKG_VERSION").into(),
            up_ms: up.as_millis() as u64,
            certificate_ends_s: self.certificate_ends_s(),
            used_bytes: published.logical_size(),
            old_bytes: published.old_size(),
            quota_bytes: self.own.quota_bytes,
            requests,
            open,
            asks: asks.into_iter().map(told).collect(),
            vain: vain.into_iter().map(told).collect(),
            deaf: deaf.into_iter().map(|(from, streams)| (from.to_string(), streams)).collect(),
            mistakes: self.mistakes(),
            series: (self.own.series)(),
            election_ms: self.own.election_ms,
            jobs: (self.own.jobs)(),
            zookeeper: (self.own.zookeeper)(),
            lost_copies: (self.own.lost_copies)(),
            sealing: (self.own.sealing)(),
            open_addresses: (self.own.open)(),
            exposed_proxies: exposed_proxies(handle),
            deadlock: past.deadlock.clone(),
            before: self.before.get().cloned().unwrap_or_default(),
            ends: self.ends.get().cloned().unwrap_or_default(),
            ..Signals::default()
        };
        if let Some((first, last)) = past.looks.front().zip(past.looks.back()) {
            let seconds = (last.at - first.at).as_secs_f64().max(0.001);
            let from = past.looks.iter().rev().nth(LATEST).unwrap_or(first);
            signals.writes = last.writes - from.writes;
            signals.writes_in_ms = (last.at - from.at).as_millis() as u64;
            signals.write_ms = (last.write_s - from.write_s) * 1e3 / (signals.writes.max(1)) as f64;
            signals.io_wait = (last.io_s - first.io_s) / seconds;
            signals.cpu_wait = (last.cpu_s - first.cpu_s) / seconds;
            signals.cpu_used =
                last.used_s.zip(first.used_s).map(|(to, from)| (to - from) / seconds);
            signals.memory_wait = (last.memory_s - first.memory_s) / seconds;
            signals.late = (last.late_s - first.late_s) / seconds;
            signals.leases_ended = last.leases_expired.saturating_sub(first.leases_expired);
            let gaps = past.looks.iter().zip(past.looks.iter().skip(1));
            let longest = gaps.map(|(one, next)| next.at - one.at).max().unwrap_or_default();
            signals.stood_ms = longest.saturating_sub(LOOK_EVERY).as_millis() as u64;
        }
        let change = |(to, at): &(String, Instant)| Change {
            to: to.clone(),
            ago_ms: at.elapsed().as_millis() as u64,
        };
        signals.leaders = past.leaders.iter().map(change).collect();
        signals
    }
}
