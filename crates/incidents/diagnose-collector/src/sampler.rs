//! This node's health signals, sampled twice a second.

use crate::CollectorConfig;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use synod_base::NodeId;
use synod_diagnose::{CERTIFICATES, CertificateRecord, CertificateRemedy};
use synod_diagnose::{
    CellSignals, ClientErrors, ClientPattern, EXPOSED_PROXIES, LeaderChange, LockWait, PeerView,
    Signals,
};
use synod_http::{ClientError, ClientLoad};
use synod_kv_runtime::{DialFailure, MemberHandle, TcpStats, tcp_stats};
use synod_kv_services::deadlock;
use synod_kv_state::KeyRange;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// Interval of the leader's deadlock detection, which runs only after a write.
const DEADLOCK_INTERVAL: Duration = Duration::from_secs(5);
/// Number of samples in the averaging window (ten seconds).
const WINDOW_SAMPLES: usize = 20;
/// Shorter window for log write latency, so that a slowing disk is detected quickly.
const WRITE_WINDOW_SAMPLES: usize = 6;
/// Number of leader changes remembered.
const LEADER_CHANGES_MAX: usize = 20;
/// Number of top request kinds reported.
const TOP_REQUESTS: usize = 5;
/// Maximum number of certificates examined, and of bytes read to list them.
const CERTIFICATES_MAX: usize = 1_000;
const CERTIFICATES_BYTES_MAX: usize = 1 << 20;
/// Maximum number of exposed proxies reported, and of bytes read to list them.
const PROXIES_MAX: usize = 20;
const PROXIES_BYTES_MAX: usize = 4 << 10;
/// How long a backward clock jump is reported. The clock may have been years ahead and never catch
/// up.
const CLOCK_JUMP_TTL: Duration = Duration::from_secs(3_600);

/// One sample of the cumulative counters.
struct CounterSample {
    taken_at: Instant,
    writes: u64,
    write_s: f64,
    io_s: f64,
    cpu_s: f64,
    cpu_time_s: Option<f64>,
    memory_s: f64,
    late_s: f64,
    leases_expired: u64,
    peers: BTreeMap<NodeId, PeerCounters>,
}

/// Cumulative counters of one peer.
#[derive(Clone, Copy, Default)]
struct PeerCounters {
    round_trips: u64,
    /// Total round-trip time in seconds.
    round_trip_total_s: f64,
    /// TCP segment counters of the current connection.
    segments: TcpStats,
}

#[derive(Default)]
struct SampleHistory {
    samples: VecDeque<CounterSample>,
    /// Total and available memory in bytes.
    memory: Option<(u64, u64)>,
    leaders: VecDeque<(String, Instant)>,
    /// For each leaderless cell, by number, the time since which it has had no leader.
    leaderless: BTreeMap<u32, Instant>,
    /// The current wait-for cycle, if this node is the leader.
    deadlock: Vec<LockWait>,
    /// The highest wall clock reading in Unix milliseconds, and when it was taken.
    max_clock: Option<(u64, Instant)>,
    /// IDs of members whose large responses are being lost.
    large_lost: BTreeSet<String>,
}

/// Returns how long the node refuses samples because its clock is behind an earlier reading.
fn awaited_ms(highest_ms: u64, now_ms: u64) -> u64 {
    let back_ms = highest_ms.saturating_sub(now_ms);
    if back_ms <= synod_clock::CATCH_UP_MAX_MS { back_ms } else { 0 }
}

/// Collects this node's signals.
#[derive(Clone)]
pub(crate) struct SignalSampler {
    handle: MemberHandle,
    pub(crate) config: CollectorConfig,
    history: Arc<Mutex<SampleHistory>>,
    /// The previous run's shutdown reason.
    pub(crate) previous_exit: Arc<OnceLock<String>>,
    /// Settings that changed since the previous run.
    pub(crate) new_settings: Arc<OnceLock<Vec<String>>>,
    /// This run's shutdown reason, once known.
    exit_reason: Arc<OnceLock<String>>,
    /// Monotonic start time, since the wall clock may jump.
    started: Instant,
}

/// Formats a node ID as hex, or `None` as an empty string.
pub(crate) fn format_id(node_id: Option<NodeId>) -> String {
    node_id.map_or(String::new(), |id| format!("{:x}", id.0))
}

/// Starts sampling, which continues until every clone of the result is dropped.
pub(crate) fn start_sampler(handle: MemberHandle, config: CollectorConfig) -> SignalSampler {
    let (history, previous_exit, new_settings, exit_reason) = Default::default();
    let sampler = SignalSampler {
        handle,
        config,
        history,
        previous_exit,
        new_settings,
        exit_reason,
        started: Instant::now(),
    };
    let handle = sampler.handle.clone();
    let history = Arc::downgrade(&sampler.history);
    synod_task::spawn(async move {
        while let Some(history) = history.upgrade() {
            take_sample(&handle, &history);
            drop(history);
            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
    });
    synod_task::spawn(find_deadlocks(sampler.handle.clone(), Arc::downgrade(&sampler.history)));
    sampler
}

async fn find_deadlocks(handle: MemberHandle, history: Weak<Mutex<SampleHistory>>) {
    let mut last_revision = None;
    while history.strong_count() > 0 {
        let revision = handle.is_leader().then(|| handle.published().revision());
        if std::mem::replace(&mut last_revision, revision) != revision {
            let handle = handle.clone();
            let leads = revision.is_some();
            let find = move || if leads { deadlock::find_local(&handle) } else { Ok(Vec::new()) };
            let found = synod_task::spawn_blocking(find).await.ok().and_then(Result::ok);
            let found = found.unwrap_or_default().into_iter().map(|waits| LockWait {
                waiter: waits.waiter,
                lock: waits.lock.map(|name| String::from_utf8_lossy(&name).into_owned()),
                awaited: waits.awaited,
            });
            if let Some(history) = history.upgrade() {
                history.lock().unwrap_or_else(|e| e.into_inner()).deadlock = found.collect();
            }
        }
        tokio::time::sleep(DEADLOCK_INTERVAL).await;
    }
}

fn take_sample(handle: &MemberHandle, history: &Mutex<SampleHistory>) {
    let (_, writes, write_s) = handle.metrics().journal_sync.snapshot();
    let machine = synod_kv_runtime::machine::read(handle.data_dir());
    let waited = |resource: &str| {
        let entry = machine.pressures.iter().find(|p| p.resource == resource && p.kind == "some");
        entry.map_or(0.0, |p| p.seconds)
    };
    let io_s = waited("io");
    let cpu_s = waited("cpu");
    let memory_s = waited("memory");
    let late_s = handle.metrics().tick_late_us.get() as f64 / 1e6;
    let leases_expired = handle.published().counts().leases_expired;
    let peer_metrics: Vec<_> =
        handle.metrics().peers().iter().map(|(id, p)| (*id, p.clone())).collect();
    let counters = peer_metrics.into_iter().map(|(id, peer)| {
        let (_, trips, trips_s) = peer.round_trip.snapshot();
        let endpoints = *peer.endpoints.lock().unwrap_or_else(|e| e.into_inner());
        let segments =
            endpoints.and_then(|(config, other)| tcp_stats(config, other)).unwrap_or_default();
        (id, PeerCounters { round_trips: trips, round_trip_total_s: trips_s, segments })
    });
    let peers = counters.collect();
    let mut history = history.lock().unwrap_or_else(|e| e.into_inner());
    let sampled_at = Instant::now();
    history.memory = machine.memory;
    let now_ms = unix_ms(SystemTime::now());
    if history.max_clock.is_none_or(|(ms, seen_at)| {
        awaited_ms(ms, now_ms) == 0 || sampled_at - seen_at > CLOCK_JUMP_TTL
    }) {
        history.max_clock = Some((now_ms, sampled_at));
    }
    history.samples.push_back(CounterSample {
        taken_at: sampled_at,
        writes,
        write_s,
        io_s,
        cpu_s,
        cpu_time_s: synod_kv_runtime::machine::process_usage().map(|(seconds, _)| seconds),
        memory_s,
        late_s,
        leases_expired,
        peers,
    });
    if history.samples.len() > WINDOW_SAMPLES {
        history.samples.pop_front();
    }
    let cells = handle.all_cells();
    let leaderless = cells.iter().filter(|cell| cell.leader().is_none()).map(MemberHandle::cell);
    let leaderless =
        leaderless.map(|cell| (cell, history.leaderless.get(&cell).copied().unwrap_or(sampled_at)));
    history.leaderless = leaderless.collect();
    let leader = format_id(handle.leader());
    if history.leaders.back().is_none_or(|(last, _)| *last != leader) {
        history.leaders.push_back((leader, Instant::now()));
        if history.leaders.len() > LEADER_CHANGES_MAX {
            history.leaders.pop_front();
        }
    }
}

/// Converts a time to Unix milliseconds.
pub(crate) fn unix_ms(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

fn alarm_name(kind: synod_kv_state::AlarmKind) -> &'static str {
    use synod_kv_state::AlarmKind;
    match kind {
        AlarmKind::NoSpace => "NOSPACE",
        AlarmKind::Corrupt => "CORRUPT",
    }
}

/// Returns the alarm names, one per member and kind.
fn alarms_of(handle: &MemberHandle) -> Vec<String> {
    handle.published().alarms().iter().map(|(_, kind)| alarm_name(*kind).to_owned()).collect()
}

/// Describes the consensus state that this node had lost at startup, for the first cell that
/// reports a loss.
fn lost_state(handle: &MemberHandle) -> String {
    let cells = handle.all_cells();
    let first = cells.iter().map(MemberHandle::rebuild_reason).find(|reason| !reason.is_empty());
    first.unwrap_or_default().to_owned()
}

fn snapshots(handle: &MemberHandle) -> Vec<synod_diagnose::SnapshotTransfer> {
    let status = handle.status();
    let transfers = status.snapshots.iter().map(|s| synod_diagnose::SnapshotTransfer {
        to: format_id(Some(s.to)),
        sent_bytes: s.sent_bytes,
        total_bytes: s.total_bytes,
    });
    transfers.collect()
}

/// Returns the addresses that exposed proxies have recorded. Only the leader reports them, since
/// followers may lag.
fn exposed_proxies(handle: &MemberHandle) -> Vec<String> {
    if !handle.is_leader() {
        return Vec::new();
    }
    // `0` is the byte after `/`, so this range covers the whole prefix.
    let end = format!("{}0", EXPOSED_PROXIES.trim_end_matches('/'));
    let range = KeyRange { key: EXPOSED_PROXIES.into(), end: end.into() };
    let pairs = handle.published().page(&range, PROXIES_MAX, PROXIES_BYTES_MAX).unwrap_or_default();
    let parse = |value: &[u8]| std::str::from_utf8(value).ok()?.parse::<SocketAddr>().ok();
    pairs.iter().filter_map(|kv| parse(&kv.value)).map(|address| address.to_string()).collect()
}

/// Describes the first certificates that are not being obtained or renewed, if this is the leader.
fn certificate_problems(handle: &MemberHandle) -> Vec<(String, CertificateRemedy)> {
    if !handle.is_leader() {
        return Vec::new();
    }
    let end = format!("{}0", CERTIFICATES.trim_end_matches('/'));
    let range = KeyRange { key: CERTIFICATES.into(), end: end.into() };
    let pairs = handle.published().page(&range, CERTIFICATES_MAX, CERTIFICATES_BYTES_MAX);
    let pairs = pairs.unwrap_or_default();
    let now = (unix_ms(SystemTime::now()) / 1_000) as i64;
    let reports = pairs.iter().filter_map(|kv| {
        let record: CertificateRecord = synod_facts::if_readable(&kv.value)?;
        let host = String::from_utf8_lossy(&kv.key[CERTIFICATES.len()..]);
        let report = record.report(&host, now)?;
        Some((report.replace(char::is_control, " "), record.remedy(&host)))
    });
    reports.take(PROXIES_MAX).collect()
}

/// Converts a client's request statistics to the signal type.
fn to_pattern(ClientLoad { client, call, keys, rate, in_flight }: ClientLoad) -> ClientPattern {
    ClientPattern { client, call, keys, rate, in_flight }
}

impl SignalSampler {
    fn cells(&self, history: &SampleHistory) -> Vec<CellSignals> {
        let directory = self.handle.published().cells().clone();
        let members = self.handle.all_cells().into_iter();
        let cells = members.filter_map(|member| {
            let since = history.leaderless.get(&member.cell());
            Some(CellSignals {
                name: directory.get(member.cell())?.name.clone(),
                alarms: alarms_of(&member),
                leaderless_ms: since.map_or(0, |since| since.elapsed().as_millis() as u64),
            })
        });
        cells.collect()
    }

    /// Returns the earliest expiry of the client-facing and peer certificates, or 0 if there are
    /// none.
    fn certificate_expiry_s(&self) -> i64 {
        let tls_configs = self.config.clients.tls().into_iter().chain(self.handle.tls());
        tls_configs.map(|tls| tls.expires()).filter(|end| *end > 0).min().unwrap_or_default()
    }

    fn client_errors(&self) -> ClientErrors {
        let clients = &self.config.clients;
        let top_errors = |which| {
            clients
                .client_errors(which)
                .heaviest(TOP_REQUESTS)
                .0
                .into_iter()
                .map(to_pattern)
                .collect()
        };
        // Every node records this each second, so omit it while it is far below the limit.
        let busiest =
            clients.busiest_address().filter(|(_, open)| open * 2 > clients.max_per_address());
        ClientErrors {
            credentials: top_errors(ClientError::Credentials),
            compacted: top_errors(ClientError::Compacted),
            large_reads: top_errors(ClientError::LargeRead),
            connections: busiest
                .map(|(from, open)| (from.to_string(), open, clients.max_per_address())),
        }
    }

    /// Sets the shutdown reason reported in the signals.
    pub fn set_exit_reason(&self, reason: &str) {
        let _ = self.exit_reason.set(reason.to_owned());
    }

    /// Sets the members whose large responses are being lost.
    pub fn set_large_lost(&self, members: BTreeSet<String>) {
        self.history.lock().unwrap_or_else(|e| e.into_inner()).large_lost = members;
    }

    /// Returns the state of the link to each peer.
    fn peers(&self, history: &SampleHistory) -> Vec<PeerView> {
        let handle = &self.handle;
        let connected = handle.connected_peers();
        let silent = handle.silent_peers();
        let window = history.samples.front().zip(history.samples.back());
        let counters_for = |peer: &NodeId| {
            let (first, last) = window?;
            Some((first.peers.get(peer).copied().unwrap_or_default(), *last.peers.get(peer)?))
        };
        let peers = handle.suspicions().into_iter().map(|(peer, hearing)| {
            let (from, to) = counters_for(&peer).unwrap_or_default();
            let trips = to.round_trips.saturating_sub(from.round_trips);
            // A new connection's counters start at zero.
            let is_same_connection = to.segments.sent >= from.segments.sent;
            let before = if is_same_connection { from.segments } else { TcpStats::default() };
            let sent = to.segments.sent - before.sent;
            let retransmitted = to.segments.retransmitted.saturating_sub(before.retransmitted);
            PeerView {
                id: format!("{:x}", peer.0),
                connected: connected.contains(&peer),
                refused: silent.get(&peer) == Some(&DialFailure::Refused),
                unresponsive: silent.get(&peer) == Some(&DialFailure::Unresponsive),
                wrong_member: silent.get(&peer) == Some(&DialFailure::WrongMember),
                large_lost: history.large_lost.contains(&format_id(Some(peer))),
                round_trip_ms: (to.round_trip_total_s - from.round_trip_total_s) * 1e3
                    / trips.max(1) as f64,
                wire_ms: f64::from(to.segments.rtt_us) / 1e3,
                sent: sent.into(),
                loss_rate: f64::from(retransmitted) / f64::from(sent.max(1)),
                suspected: hearing.suspected,
                silence_ms: hearing.silence_ms,
                rejoining: handle.is_rejoining(peer),
            }
        });
        peers.collect()
    }

    /// Returns the current signals.
    pub fn signals(&self) -> Signals {
        let handle = &self.handle;
        let published = self.handle.published();
        let history = self.history.lock().unwrap_or_else(|e| e.into_inner());
        let (patterns, requests, open) = self.config.clients.load().heaviest(TOP_REQUESTS);
        let (futile, ..) = self.config.clients.ineffective().heaviest(TOP_REQUESTS);
        let slow_watchers = self.config.clients.load().stalled_clients();
        let clock = SystemTime::now();
        let up = self.started.elapsed();

        let certificates = certificate_problems(handle);
        let (certificate_problems, certificate_remedies) = certificates.into_iter().unzip();

        let mut signals = Signals {
            id: format_id(Some(handle.id())),
            files: synod_kv_runtime::machine::file_descriptors(),
            leader: format_id(handle.leader()),
            term: handle.term(),
            is_voter: !handle.is_learner(),
            rebuild_reason: lost_state(handle),
            snapshots: snapshots(handle),
            rare_write_ms: self.config.rare_writes.latest_ms(),
            applied: published.applied(),
            revision: published.revision(),
            pending_write_ms: handle.metrics().journal_writing.age().as_millis() as u64,
            disk: synod_kv_runtime::machine::disk(handle.data_dir())
                .map(|(total, free)| (free, total)),
            inodes: synod_kv_runtime::machine::inodes(handle.data_dir())
                .map(|(total, free)| (free, total)),
            alarms: alarms_of(handle),
            cells: self.cells(&history),
            peers: self.peers(&history),
            memory: history.memory.map(|(total, free)| (free, total)),
            clock_ms: unix_ms(clock),
            clock_back_ms: history.max_clock.map_or(0, |(ms, _)| awaited_ms(ms, unix_ms(clock))),
            started_ms: unix_ms(handle.started_at()),
            new_settings: self.new_settings.get().cloned().unwrap_or_default(),
            version: env!("CARGO_PKG_VERSION").into(),
            up_ms: up.as_millis() as u64,
            certificate_expiry_s: self.certificate_expiry_s(),
            used_bytes: published.logical_size(),
            old_bytes: published.reclaimable_size(),
            quota_bytes: self.config.quota_bytes,
            requests,
            in_flight: open,
            top_requests: patterns.into_iter().map(to_pattern).collect(),
            futile_requests: futile.into_iter().map(to_pattern).collect(),
            stalled_watchers: slow_watchers
                .into_iter()
                .map(|(from, streams)| (from.to_string(), streams))
                .collect(),
            client_errors: self.client_errors(),
            series: (self.config.series)(),
            election_ms: self.config.election_ms,
            jobs: (self.config.jobs)(),
            stalled_loops: synod_metrics::progress::stalled(),
            zookeeper: (self.config.zookeeper)(),
            lost_copies: (self.config.lost_replicas)(),
            sealing: (self.config.sealing)(),
            stalled_archives: (self.config.stalled_archives)(),
            backups: (self.config.backups)(),
            backup_target: (self.config.backup_target)(),
            backup_warnings: (self.config.backup_warnings)(),
            failing_receivers: (self.config.failing_receivers)(),
            alerts: (self.config.findings)().alerts.clone(),
            verdicts: (self.config.findings)().outlines(),
            open_addresses: (self.config.open_addresses)(),
            image_bucket_roles: crate::image_grants::image_bucket_roles(published.users()),
            exposed_proxies: exposed_proxies(handle),
            sites: (self.config.sites)(),
            certificate_problems,
            certificate_remedies,
            deadlock: history.deadlock.clone(),
            previous_exit: self.previous_exit.get().cloned().unwrap_or_default(),
            exit_reason: self.exit_reason.get().cloned().unwrap_or_default(),
            ..Signals::default()
        };
        history.add_rates(&mut signals);
        let change = |(to, time): &(String, Instant)| LeaderChange {
            to: to.clone(),
            ago_ms: time.elapsed().as_millis() as u64,
        };
        signals.leaders = history.leaders.iter().map(change).collect();
        signals
    }
}

impl SampleHistory {
    /// Fills in the signals that come from differences between samples.
    fn add_rates(&self, signals: &mut Signals) {
        if let Some((first, last)) = self.samples.front().zip(self.samples.back()) {
            let seconds = (last.taken_at - first.taken_at).as_secs_f64().max(0.001);
            let from = self.samples.iter().rev().nth(WRITE_WINDOW_SAMPLES).unwrap_or(first);
            signals.writes = last.writes - from.writes;
            signals.writes_window_ms = (last.taken_at - from.taken_at).as_millis() as u64;
            signals.write_ms = (last.write_s - from.write_s) * 1e3 / (signals.writes.max(1)) as f64;
            signals.io_wait = (last.io_s - first.io_s) / seconds;
            signals.cpu_wait = (last.cpu_s - first.cpu_s) / seconds;
            signals.cpu_used =
                last.cpu_time_s.zip(first.cpu_time_s).map(|(to, from)| (to - from) / seconds);
            signals.memory_wait = (last.memory_s - first.memory_s) / seconds;
            signals.tick_lateness = (last.late_s - first.late_s) / seconds;
            signals.leases_expired = last.leases_expired.saturating_sub(first.leases_expired);
            let gaps = self.samples.iter().zip(self.samples.iter().skip(1));
            let longest = gaps
                .map(|(sample, next)| next.taken_at - sample.taken_at)
                .max()
                .unwrap_or_default();
            signals.stall_ms = longest.saturating_sub(SAMPLE_INTERVAL).as_millis() as u64;
        }
    }
}
