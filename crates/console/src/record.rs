//! Records the members' signals on this node's disk once a second, so that a dead node or a past
//! moment can still be diagnosed.

use crate::changes::{self, Things};
use crate::members::{Members, in_names};
use crate::registry::Registry;
use crate::signals::unix_ms;
use crate::{Own, json};
use http::Response;
use serde_json::Value;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};
use synod_base::NodeId;
use synod_diagnose::{
    Changed, Diagnosis, History, NO_INODES, Past, Record, Service, Timeline, judge, remembered,
    successor,
};
use synod_host::Handle;
use synod_http::Body;
use synod_recorder::Recorder;

const NOTE_EVERY: Duration = Duration::from_secs(1);
/// Maximum time, in seconds, between a record and the later moment it is used for.
const GAP_S: u64 = 10;
/// Capacity of the write queue. If the disk hangs, later records are dropped instead of blocking.
const WAITING_MAX: usize = 8;
/// The interval between keyspace scans is this multiple of the scan's duration, up to `PAUSE_MAX`.
const PAUSE_TIMES: u32 = 200;
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// Interval for saving the incidents while any is open.
const INCIDENTS_EVERY: Duration = Duration::from_secs(10);
/// Timeout for writing the final record at shutdown.
const LAST_WORDS_WITHIN: Duration = Duration::from_millis(500);
/// The recording uses at most the disk size divided by this value. It is created only if
/// `ROOM_TIMES` its size is free.
const PART_OF_DISK: u64 = 100;
const ROOM_TIMES: u64 = 10;

/// Time in milliseconds that a leader must be unhealthy before it transfers leadership.
const SICK_MS: u64 = 5_000;
/// Minimum interval between transfers, so that two unhealthy nodes do not pass leadership back and
/// forth.
const HEAL_AGAIN: Duration = Duration::from_secs(60);
const HAND_OVER_WITHIN: Duration = Duration::from_secs(2);

/// A handle to a running node's recording.
#[derive(Clone)]
pub struct Recording(Arc<Shared>);

/// A message to the writer thread.
enum ToWrite {
    /// A record, and optionally a channel to notify once it is written.
    Record(Record, Option<SyncSender<()>>),
    Timeline(Timeline),
    /// The incidents and the current time.
    Incidents(Vec<Value>, u64),
}

struct Shared {
    name: String,
    members: Members,
    dir: PathBuf,
    history: Mutex<History>,
    /// Incidents from earlier runs.
    earlier: Vec<Value>,
    timeline: Mutex<Timeline>,
    registry: Registry,
    /// Channel to the writer thread, or `None` if recording is disabled.
    writer: Option<SyncSender<ToWrite>>,
}

/// Paces a keyspace scan: it repeats only after a write, and slower scans repeat less often.
struct Pace {
    applied: Option<u64>,
    next: Instant,
}

impl Pace {
    fn new() -> Pace {
        Pace { applied: None, next: Instant::now() }
    }

    /// Starts a scan if one is due, and returns its start time.
    fn begin(&mut self, handle: &Handle) -> Option<Instant> {
        let (now, applied) = (Instant::now(), Some(handle.published().applied()));
        (now >= self.next && std::mem::replace(&mut self.applied, applied) != applied)
            .then_some(now)
    }

    fn end(&mut self, begun: Instant) {
        self.next = begun + (begun.elapsed() * PAUSE_TIMES).min(PAUSE_MAX);
    }
}

impl Recording {
    pub(crate) fn begin(members: &Members, own: &Own) -> Recording {
        let handle = &members.handle;
        let dir = handle.data_dir().join("recorder");
        let (all, free) = synod_host::machine::disk(handle.data_dir()).unwrap_or_default();
        let mut bytes = own.record_bytes.min(all / PART_OF_DISK);
        if !dir.exists() && free < bytes * ROOM_TIMES {
            tracing::warn!(free_bytes = free, "nothing is recorded: the disk is too full");
            bytes = 0;
        }
        let published = handle.published();
        let name = published.members().get(&handle.id()).map(|member| member.name.clone());
        let writer = (bytes > 0).then(|| {
            // The writer thread logs an error if the directory cannot be created.
            let _ = std::fs::create_dir_all(&dir);
            let _ = members.watched.new_settings.set(changes::new_settings(&dir, &own.settings));
            let (to, records) = sync_channel(WAITING_MAX);
            let (dir, before) = (dir.clone(), members.watched.before.clone());
            let write = move || {
                synod_host::contain_panics();
                write(&dir, bytes, &records, |end| drop(before.set(end)));
            };
            match std::thread::Builder::new().name("recorder".into()).spawn(write) {
                Ok(_) => Some(to),
                Err(e) => {
                    tracing::warn!(error = %e, "nothing is recorded");
                    None
                }
            }
        });
        let history = Mutex::default();
        let (name, members) = (name.unwrap_or_default(), members.clone());
        let writer = writer.flatten();
        let timeline = Mutex::new(changes::kept_timeline(&dir));
        let registry = Registry::new(handle.clone());
        let earlier = changes::kept_incidents(&dir);
        let shared = Shared { name, members, dir, history, earlier, timeline, registry, writer };
        let recording = Recording(Arc::new(shared));
        tokio::spawn(recording.clone().note(own.heal, own.things));
        recording
    }

    async fn note(self, heal: bool, things: fn(&Handle) -> Things) {
        let handle = &self.0.members.handle;
        let mut healed: Option<Instant> = None;
        let (mut since, mut kept) = (handle.started(), Instant::now());
        let mut all_services: Vec<Service> = Vec::new();
        let (mut of_services, mut of_things, mut applied) = (Pace::new(), Pace::new(), None);
        loop {
            tokio::time::sleep(NOTE_EVERY).await;
            // A flapping check can settle without any write, so force a rescan.
            if all_services.iter().any(|service| !service.flapping.is_empty()) {
                of_services.applied = None;
            }
            if let Some(begun) = of_services.begin(handle) {
                all_services = self.0.registry.services();
                of_services.end(begun);
            }
            let all = self.0.members.nodes().await;
            let now = SystemTime::now();
            self.timeline().hear(unix_ms(now), &all);
            let mut seen = Things::new();
            if changes::is_current(handle, &all, &mut applied) {
                seen = changes::things(handle, &all_services);
                if let Some(begun) = of_things.begin(handle) {
                    let handle = handle.clone();
                    seen.extend(
                        tokio::task::spawn_blocking(move || things(&handle))
                            .await
                            .unwrap_or_default(),
                    );
                    of_things.end(begun);
                }
            }
            self.compare(unix_ms(now), seen);
            let found = judge(all, &all_services);
            let (begun, ended) = self.history().look(unix_ms(now), &found);
            let is_due = !found.incidents.is_empty() && kept.elapsed() > INCIDENTS_EVERY;
            if is_due || !begun.is_empty() || !ended.is_empty() {
                kept = Instant::now();
                self.keep(|| ToWrite::Incidents(self.incidents(), unix_ms(now)));
            }
            for Past { incident, .. } in begun {
                tracing::warn!(
                    cause = incident.cause.as_str(),
                    node = incident.node,
                    "an incident began"
                );
            }
            for Past { incident, .. } in ended {
                tracing::info!(
                    cause = incident.cause.as_str(),
                    node = incident.node,
                    "an incident is over"
                );
            }
            let events = handle.events_after(since);
            since = events.last().map_or(since, |event| event.at);
            let words = |event: String| in_names(event, &found.nodes);
            let events = events.into_iter().map(|e| (unix_ms(e.at), words(e.event.to_string())));
            let mut events: Vec<(u64, String)> = events.collect();
            if heal && healed.is_none_or(|at| at.elapsed() > HEAL_AGAIN) {
                let done = self.hand_over(handle, &found).await;
                healed = done.as_ref().map(|_| Instant::now()).or(healed);
                events.extend(done.map(|what| (unix_ms(now), what)));
            }
            let record = Record {
                at_ms: unix_ms(now),
                by: self.0.name.clone(),
                nodes: found.nodes,
                services: all_services.clone(),
                events,
                end: String::new(),
            };
            self.keep(|| ToWrite::Record(record, None));
        }
    }

    /// Queues a write if recording is enabled. The write is dropped if the disk hangs and the queue
    /// is full.
    fn keep(&self, what: impl FnOnce() -> ToWrite) {
        if let Some(writer) = &self.0.writer {
            let _ = writer.try_send(what());
        }
    }

    /// Adds any changes in `things` to the timeline, and saves the timeline if it changed.
    fn compare(&self, at_ms: u64, things: Things) {
        let mut timeline = self.timeline();
        things.into_iter().for_each(|(kind, all)| timeline.look(at_ms, kind, all));
        if timeline.take_unsaved() {
            self.keep(|| ToWrite::Timeline(timeline.clone()));
        }
    }

    /// Transfers leadership if this node is unhealthy and another is healthy. Returns a description
    /// of the transfer.
    async fn hand_over(&self, handle: &Handle, found: &Diagnosis) -> Option<String> {
        if !handle.leads() {
            return None;
        }
        let (incident, to) = successor(found, &self.0.name)?;
        // Ignore transient incidents.
        self.history()
            .since(incident)
            .filter(|since| unix_ms(SystemTime::now()) > since + SICK_MS)?;
        let id = u64::from_str_radix(&to.id, 16).ok()?;
        let done = tokio::time::timeout(HAND_OVER_WITHIN, handle.transfer(Some(NodeId(id)))).await;
        let (cause, to) = (incident.cause.as_str(), &to.name);
        match done {
            Ok(Ok(())) => {
                tracing::warn!(cause, node = to, "handed leadership over, since this node is sick");
                Some(format!("handed leadership over to {to}, since it is sick: {cause}"))
            }
            _ => None,
        }
    }

    fn history(&self) -> std::sync::MutexGuard<'_, History> {
        self.0.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn timeline(&self) -> std::sync::MutexGuard<'_, Timeline> {
        self.0.timeline.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn registry(&self) -> &Registry {
        &self.0.registry
    }

    /// Returns the name and free disk bytes of each node that reports them.
    pub async fn free_disks(&self) -> Vec<(String, u64)> {
        let nodes = self.0.members.nodes().await.into_iter();
        nodes.filter_map(|node| Some((node.name, node.signals?.disk?.0))).collect()
    }

    /// Records the shutdown reason and announces it to the other members.
    pub async fn end(&self, why: &str) {
        // The OS returns the same error for running out of space and out of inodes.
        let inodes = synod_host::machine::inodes(self.0.members.handle.data_dir());
        let lacks = why.contains("No space left") && inodes.is_some_and(|(_, free)| free == 0);
        let why = &if lacks { format!("{why}; {NO_INODES}") } else { why.to_owned() };
        self.0.members.end(why).await;
        let Some(writer) = &self.0.writer else { return };
        let (at_ms, by) = (unix_ms(SystemTime::now()), self.0.name.clone());
        let record = Record { at_ms, by, end: why.to_owned(), ..Record::default() };
        let (done, written) = sync_channel(1);
        if writer.try_send(ToWrite::Record(record, Some(done))).is_ok() {
            let _ = written.recv_timeout(LAST_WORDS_WITHIN);
        }
    }

    /// Returns the open and recently ended incidents, newest first.
    pub(crate) fn incidents(&self) -> Vec<Value> {
        let mut all = self.history().all();
        let timeline = self.timeline();
        for past in &mut all {
            past.incident.change = timeline.fitting(&past.incident, past.from_ms);
        }
        let own = all.iter().map(|past| serde_json::json!(past));
        let (mut all, over): (Vec<Value>, Vec<Value>) =
            own.chain(self.0.earlier.iter().cloned()).partition(|past| past["until_ms"].is_null());
        all.extend(remembered(over, |past| past["cause"].as_str().unwrap_or_default()));
        all.sort_by_key(|past| std::cmp::Reverse(past["from_ms"].as_u64()));
        all
    }

    /// Returns the changes, newest first.
    pub(crate) fn changes(&self) -> Vec<Changed> {
        self.timeline().all()
    }

    /// Diagnoses the cluster now, with each incident's start time and the change that preceded it.
    pub(crate) async fn now(&self) -> Diagnosis {
        let mut found = judge(self.0.members.nodes().await, &self.0.registry.services());
        let (history, now_ms) = (self.history(), unix_ms(SystemTime::now()));
        found.incidents.iter_mut().for_each(|incident| incident.since_ms = history.since(incident));
        drop(history);
        self.timeline().blame(&mut found, now_ms);
        found
    }

    /// Diagnoses the cluster at a past time from the recording.
    pub(crate) async fn at(&self, at_ms: u64) -> Result<Response<Body>, String> {
        let dir = self.0.dir.clone();
        let found = tokio::task::spawn_blocking(move || synod_recorder::find(&dir, at_ms)).await;
        let found = found.map_err(|e| e.to_string())?;
        let found = found.map_err(|e| format!("the record of this node cannot be read: {e}"))?;
        let record = found.ok_or("this node has no record of that time")?;
        let missing_s = at_ms.saturating_sub(record.at_ms) / 1_000;
        if missing_s > GAP_S {
            return Err(format!(
                "this node noted nothing then, and last {missing_s} s before: ask another one"
            ));
        }
        let record: Record = serde_json::from_slice(&record.bytes).map_err(|e| e.to_string())?;
        let (at_ms, events) = (record.at_ms, record.events);
        let mut found = judge(record.nodes, &record.services);
        self.timeline().blame(&mut found, at_ms);
        let mut told = serde_json::to_value(&found).map_err(|e| e.to_string())?;
        told["at_ms"] = at_ms.into();
        told["events"] = serde_json::json!(events);
        Ok(json(&told))
    }
}

/// Writes records until the channel closes. First passes the previous run's shutdown reason to
/// `before`.
fn write(
    dir: &std::path::Path,
    bytes: u64,
    records: &Receiver<ToWrite>,
    before: impl FnOnce(String),
) {
    let mut recorder = match Recorder::open(dir, bytes) {
        Ok(recorder) => recorder,
        Err(e) => {
            tracing::warn!(file = %dir.display(), error = %e, "nothing is recorded");
            return;
        }
    };
    let last = synod_recorder::find(dir, u64::MAX).ok().flatten();
    if let Some(last) = last.and_then(|last| serde_json::from_slice::<Record>(&last.bytes).ok()) {
        before(match last.end.is_empty() {
            true => "without a word: it was killed, or lost power".into(),
            false => last.end,
        });
    }
    let (mut failed, mut end) = (false, String::new());
    while let Ok(next) = records.recv() {
        let (written, done) = match next {
            ToWrite::Timeline(timeline) => (changes::keep_timeline(dir, &timeline), None),
            ToWrite::Incidents(all, now_ms) => (changes::keep_incidents(dir, all, now_ms), None),
            ToWrite::Record(mut record, done) => {
                // Recording continues while clients drain, so repeat the shutdown reason to keep it
                // in the last record.
                end = if record.end.is_empty() { end } else { record.end };
                record.end = end.clone();
                let Ok(text) = serde_json::to_vec(&record) else { continue };
                (recorder.write(record.at_ms, &text), done)
            }
        };
        if let Err(e) = written
            && !std::mem::replace(&mut failed, true)
        {
            tracing::warn!(file = %dir.display(), error = %e, "a record was not written");
        }
        if let Some(done) = done {
            let _ = done.send(());
        }
    }
}
