//! Records the members' signals on this node's disk once a second, so that a dead node or a past
//! moment can still be diagnosed.

use crate::CollectorConfig;
use crate::changes::{self, TrackedObjects};
use crate::collector::{SignalCollector, replace_ids};
use crate::erasure::{ActiveErasures, erase_stored_incident, erased_record};
use crate::registry::ServiceView;
use crate::sampler::unix_ms;
use serde_json::Value;
use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};
use synod_base::NodeId;
use synod_diagnose::{
    Audience, ChangeEvent, ChangeKind, ClusterRecord, Diagnosis, HIDDEN_OUTPUT, HealthTransition,
    Incident, IncidentHistory, IncidentRecord, MonitorFindings, NO_INODES, Node, ServiceSummary,
    Timeline, analyze_with, pick_successor, trim_history,
};
use synod_diagnose_recorder::Recorder;
use synod_kv_runtime::MemberHandle;
use synod_kv_services::WriteTarget;
use synod_kv_services::access::{AuthAction, Principal, RequiredAccess, authorize_caller};
use synod_masking::Erasure;
use tokio::sync::oneshot;

const RECORD_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum age, in seconds, of the record used to diagnose a past time.
const GAP_MAX_S: u64 = 10;
/// Capacity of the write queue. If the disk hangs, later records are dropped instead of blocking.
const QUEUE_MAX: usize = 8;
/// The interval between keyspace scans is this multiple of the scan's duration, up to `SCAN_DELAY_MAX`.
const SCAN_DELAY_FACTOR: u32 = 200;
const SCAN_DELAY_MAX: Duration = Duration::from_secs(5);
/// Interval for saving the incidents while any is open.
const INCIDENT_SAVE_INTERVAL: Duration = Duration::from_secs(10);
/// The age at which the signals of the last round no longer describe the present.
const ROUND_AGE_MAX: Duration = Duration::from_secs(15);
/// Timeout for writing the final record at shutdown.
const FINAL_WRITE_TIMEOUT: Duration = Duration::from_millis(500);
/// The recording uses at most the disk size divided by this value. It is created only if
/// `FREE_SPACE_FACTOR` times its size is free.
const DISK_SHARE_DIVISOR: u64 = 100;
const FREE_SPACE_FACTOR: u64 = 10;

/// Time in milliseconds that a leader must be unhealthy before it transfers leadership.
const UNHEALTHY_MIN_MS: u64 = 5_000;
/// Minimum interval between transfers, so that two unhealthy nodes do not pass leadership back and
/// forth.
const TRANSFER_COOLDOWN: Duration = Duration::from_secs(60);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// A handle to a running node's recording.
#[derive(Clone)]
pub struct Recording(Arc<Shared>);

/// A message to the writer thread.
enum WriterMessage {
    /// A record, and optionally a channel to notify once it is written.
    Record(Arc<ClusterRecord>, Option<SyncSender<()>>),
    Timeline(Timeline),
    /// The incidents and the current time.
    Incidents(Vec<Value>, u64),
    /// Rewrites all files, with this timeline and these incidents.
    Erase(Arc<Erasure>, Timeline, Vec<Value>, oneshot::Sender<std::io::Result<()>>),
}

struct Shared {
    name: String,
    members: SignalCollector,
    dir: PathBuf,
    history: Mutex<IncidentHistory>,
    /// The signals of the last round, and its end.
    latest: Mutex<Option<(Arc<ClusterRecord>, Instant)>>,
    /// Incidents from earlier runs.
    prior_incidents: Mutex<Vec<Value>>,
    erasures: ActiveErasures,
    timeline: Mutex<Timeline>,
    registry: ServiceView,
    findings: Arc<dyn Fn() -> Arc<MonitorFindings> + Send + Sync>,
    /// Channel to the writer thread, or `None` if recording is disabled.
    writer: Option<SyncSender<WriterMessage>>,
}

/// Paces a keyspace scan: it repeats only after a key has changed, and slower scans repeat less often.
struct ScanPacer {
    revision: Option<i64>,
    next: Instant,
}

impl ScanPacer {
    fn new() -> ScanPacer {
        ScanPacer { revision: None, next: Instant::now() }
    }

    /// Starts a scan if one is due, and returns its start time.
    fn start_if_due(&mut self, handle: &MemberHandle) -> Option<Instant> {
        let now = Instant::now();
        let revision = Some(handle.published().revision());
        (now >= self.next && std::mem::replace(&mut self.revision, revision) != revision)
            .then_some(now)
    }

    fn finish(&mut self, started_at: Instant) {
        self.next = started_at + (started_at.elapsed() * SCAN_DELAY_FACTOR).min(SCAN_DELAY_MAX);
    }
}

impl Recording {
    pub(crate) fn start(collector: &SignalCollector, config: &CollectorConfig) -> Recording {
        let handle = &collector.handle;
        let dir = handle.data_dir().join("recorder");
        let (total, free) = synod_kv_runtime::machine::disk(handle.data_dir()).unwrap_or_default();
        let mut bytes = config.record_bytes.min(total / DISK_SHARE_DIVISOR);
        if !dir.exists() && free < bytes * FREE_SPACE_FACTOR {
            tracing::warn!(
                free_bytes = free,
                "the flight recorder is disabled: the disk is too full"
            );
            bytes = 0;
        }
        let published = handle.published();
        let name = published.members().get(&handle.id()).map(|member| member.name.clone());
        let writer = (bytes > 0).then(|| {
            // The writer thread logs an error if the directory cannot be created.
            let _ = std::fs::create_dir_all(&dir);
            let _ = collector
                .sampler
                .new_settings
                .set(changes::changed_settings(&dir, &config.settings));
            let (to, records) = sync_channel(QUEUE_MAX);
            let dir = dir.clone();
            let before = collector.sampler.previous_exit.clone();
            let write = move || {
                synod_kv_runtime::contain_panics();
                write_loop(&dir, bytes, &records, |end| drop(before.set(end)));
            };
            match std::thread::Builder::new().name("recorder".into()).spawn(write) {
                Ok(_) => Some(to),
                Err(e) => {
                    tracing::warn!(error = %e, "cannot start the flight recorder");
                    None
                }
            }
        });
        let history = Mutex::default();
        let name = name.unwrap_or_default();
        let collector = collector.clone();
        let writer = writer.flatten();
        let timeline = Mutex::new(changes::load_timeline(&dir));
        let registry = ServiceView::new(handle.clone(), config);
        let prior_incidents = Mutex::new(changes::load_incidents(&dir));
        let findings = config.findings.clone();
        let erasures = ActiveErasures::load(&dir);
        let shared = Shared {
            name,
            members: collector,
            dir,
            history,
            latest: Mutex::default(),
            prior_incidents,
            erasures,
            timeline,
            registry,
            findings,
            writer,
        };
        let recording = Recording(Arc::new(shared));
        synod_task::spawn(recording.clone().record_loop(config.heal, config.tracked_objects));
        recording
    }

    async fn record_loop(self, heal: bool, objects: fn(&MemberHandle) -> TrackedObjects) {
        let handle = &self.0.members.handle;
        let mut transferred_at: Option<Instant> = None;
        let mut since = handle.started_at();
        let mut saved_at = Instant::now();
        let mut all_services: Vec<ServiceSummary> = Vec::new();
        let mut service_scan = ScanPacer::new();
        let mut object_scan = ScanPacer::new();
        let mut applied = None;
        let mut seen_writes = BTreeMap::new();
        loop {
            synod_kv_runtime::sleep_aligned(RECORD_INTERVAL).await;
            // A flapping check can settle without any write, so force a rescan.
            if all_services.iter().any(|service| !service.flapping.is_empty()) {
                service_scan.revision = None;
            }
            if let Some(opened) = service_scan.start_if_due(handle) {
                all_services = self.0.registry.services();
                service_scan.finish(opened);
            }
            let nodes = self.0.members.nodes().await;
            let now = SystemTime::now();
            self.timeline().observe_nodes(unix_ms(now), &nodes);
            let mut tracked = TrackedObjects::new();
            if changes::is_caught_up(handle, &nodes, &mut applied) {
                tracked = changes::tracked_objects(handle, &all_services);
                if let Some(opened) = object_scan.start_if_due(handle) {
                    let handle = handle.clone();
                    tracked.extend(
                        synod_task::spawn_blocking(move || objects(&handle))
                            .await
                            .unwrap_or_default(),
                    );
                    object_scan.finish(opened);
                }
            }
            self.track_writes(&nodes, &mut seen_writes).await;
            let findings = self.findings();
            self.track_changes(unix_ms(now), tracked, &all_services, &findings);
            let mut diagnosis = analyze_with(nodes, &all_services, &findings);
            if !diagnosis.verdicts.is_empty() {
                self.timeline().attach_suspects(&mut diagnosis, unix_ms(now));
            }
            let (opened, ended) = self.history().observe(unix_ms(now), &diagnosis);
            let is_due =
                !diagnosis.incidents.is_empty() && saved_at.elapsed() > INCIDENT_SAVE_INTERVAL;
            if is_due || !opened.is_empty() || !ended.is_empty() {
                saved_at = Instant::now();
                self.enqueue(|| WriterMessage::Incidents(self.all_incidents(), unix_ms(now)));
            }
            log_incidents(&opened, &ended);
            let events = handle.events_after(since);
            since = events.last().map_or(since, |event| event.time);
            let describe = |event: String| replace_ids(event, &diagnosis.nodes);
            let events =
                events.into_iter().map(|e| (unix_ms(e.time), describe(e.event.to_string())));
            let mut events: Vec<(u64, String)> = events.collect();
            if heal && transferred_at.is_none_or(|time| time.elapsed() > TRANSFER_COOLDOWN) {
                let transfer = self.transfer_if_unhealthy(handle, &diagnosis).await;
                transferred_at = transfer.as_ref().map(|_| Instant::now()).or(transferred_at);
                events.extend(transfer.map(|description| (unix_ms(now), description)));
            }
            let record = Arc::new(ClusterRecord {
                at_ms: unix_ms(now),
                recorded_by: self.0.name.clone(),
                nodes: diagnosis.nodes,
                services: all_services.clone(),
                findings,
                events,
                exit_reason: String::new(),
            });
            *self.latest() = Some((record.clone(), Instant::now()));
            self.enqueue(|| WriterMessage::Record(record, None));
        }
    }

    /// Queues a write if recording is enabled. The write is dropped if the disk hangs and the queue
    /// is full.
    fn enqueue(&self, message: impl FnOnce() -> WriterMessage) {
        if let Some(writer) = &self.0.writer {
            let _ = writer.try_send(message());
        }
    }

    /// Adds the members' new writes of rarely written data to the timeline.
    async fn track_writes(&self, nodes: &[Node], seen: &mut BTreeMap<String, u64>) {
        self.0.members.sampler.config.rare_writes.decay(Instant::now());
        for write in self.0.members.new_writes(nodes, seen).await {
            let kind = match write.target {
                WriteTarget::Key => ChangeKind::Key,
                WriteTarget::File => ChangeKind::File,
                WriteTarget::Object => ChangeKind::Object,
            };
            let verb = if write.deleted { "deleted" } else { "written" };
            self.timeline().observe_write(write.at_ms, kind, &write.name, verb, &write.author);
        }
    }

    /// Adds any changes in `objects` to the timeline, and saves the timeline if it changed.
    fn track_changes(
        &self,
        at_ms: u64,
        objects: TrackedObjects,
        services: &[ServiceSummary],
        findings: &MonitorFindings,
    ) {
        let mut timeline = self.timeline();
        objects
            .into_iter()
            .for_each(|(kind, of_kind)| timeline.observe_objects(at_ms, kind, of_kind));
        timeline.name_releases(at_ms, services);
        timeline.sign(at_ms, |change| crate::history::sign(&self.0.members.handle, change));
        timeline.observe_verdicts(at_ms, &findings.verdicts);
        if timeline.take_unsaved() {
            self.enqueue(|| WriterMessage::Timeline(timeline.clone()));
        }
    }

    /// Transfers leadership if this node is unhealthy and another is healthy. Returns a description
    /// of the transfer.
    async fn transfer_if_unhealthy(
        &self,
        handle: &MemberHandle,
        diagnosis: &Diagnosis,
    ) -> Option<String> {
        if !handle.is_leader() {
            return None;
        }
        let (incident, to) = pick_successor(diagnosis, &self.0.name)?;
        // Ignore transient incidents.
        self.history()
            .since(incident)
            .filter(|since| unix_ms(SystemTime::now()) > since + UNHEALTHY_MIN_MS)?;
        let id = u64::from_str_radix(&to.id, 16).ok()?;
        let result =
            tokio::time::timeout(TRANSFER_TIMEOUT, handle.transfer(Some(NodeId(id)))).await;
        let cause = incident.cause.as_str();
        let to = &to.name;
        match result {
            Ok(Ok(())) => {
                tracing::warn!(
                    cause,
                    node = to,
                    "transferred leadership because this node is unhealthy"
                );
                Some(format!(
                    "transferred leadership to {to} because this node is unhealthy: {cause}"
                ))
            }
            _ => None,
        }
    }

    fn history(&self) -> std::sync::MutexGuard<'_, IncidentHistory> {
        self.0.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn latest(&self) -> std::sync::MutexGuard<'_, Option<(Arc<ClusterRecord>, Instant)>> {
        self.0.latest.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn timeline(&self) -> std::sync::MutexGuard<'_, Timeline> {
        self.0.timeline.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn prior_incidents(&self) -> std::sync::MutexGuard<'_, Vec<Value>> {
        self.0.prior_incidents.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn findings(&self) -> MonitorFindings {
        let findings = Arc::unwrap_or_clone((self.0.findings)());
        self.0.erasures.applied_to(findings, unix_ms(SystemTime::now()))
    }

    /// Returns the recent erasures, which still apply to new findings.
    pub fn erasures(&self) -> Vec<Arc<Erasure>> {
        self.0.erasures.all(unix_ms(SystemTime::now()))
    }

    /// Removes the quotes of deleted events from this node's incidents, timeline and recording.
    pub async fn erase(&self, erasure: Arc<Erasure>) -> std::io::Result<()> {
        let shared = self.0.clone();
        let added = erasure.clone();
        synod_task::spawn_blocking(move || shared.erasures.add(added, unix_ms(SystemTime::now())))
            .await??;

        // The round that is under way may have taken its findings already.
        tokio::time::sleep(2 * RECORD_INTERVAL).await;

        self.history().erase(&erasure);
        self.timeline().erase(&erasure);
        self.prior_incidents().iter_mut().for_each(|past| erase_stored_incident(&erasure, past));

        let Some(writer) = &self.0.writer else { return Ok(()) };
        let timeline = self.timeline().clone();
        let (done, written) = oneshot::channel();
        let stalled = || std::io::Error::other("the flight recorder cannot write");
        match writer.try_send(WriterMessage::Erase(erasure, timeline, self.all_incidents(), done)) {
            Ok(()) => written.await.map_err(|_| stalled())?,
            Err(_) => Err(stalled()),
        }
    }

    /// Returns the client that queries the members.
    pub fn members(&self) -> &SignalCollector {
        &self.0.members
    }

    /// Returns the recent health check transitions of a service, by instance.
    pub fn check_transitions(
        &self,
        service: &str,
        audience: &Audience,
    ) -> BTreeMap<String, VecDeque<HealthTransition>> {
        if !audience.sees_service(service) {
            return BTreeMap::new();
        }
        let mut transitions = self.0.registry.transitions(service);
        if !audience.reads_output(service) {
            let with_reason = transitions.values_mut().flatten().filter(|t| !t.reason.is_empty());
            with_reason.for_each(|transition| transition.reason = HIDDEN_OUTPUT.into());
        }
        transitions
    }

    /// Returns the name and free disk bytes of each node that reports them.
    pub async fn free_disks(&self) -> Vec<(String, u64)> {
        let nodes = self.0.members.nodes().await.into_iter();
        nodes.filter_map(|node| Some((node.name, node.signals?.disk?.0))).collect()
    }

    /// Records the shutdown reason and announces it to the other members.
    pub async fn record_shutdown(&self, reason: &str) {
        // The OS returns the same error for running out of space and out of inodes.
        let inodes = synod_kv_runtime::machine::inodes(self.0.members.handle.data_dir());
        let out_of_inodes =
            reason != synod_diagnose::GRACEFUL_STOP && inodes.is_some_and(|(_, free)| free == 0);
        let reason =
            &if out_of_inodes { format!("{reason}; {NO_INODES}") } else { reason.to_owned() };
        self.0.members.announce_shutdown(reason).await;
        let Some(writer) = &self.0.writer else { return };
        let at_ms = unix_ms(SystemTime::now());
        let recorded_by = self.0.name.clone();
        let record = ClusterRecord {
            at_ms,
            recorded_by,
            exit_reason: reason.to_owned(),
            ..ClusterRecord::default()
        };
        let (done, written) = sync_channel(1);
        if writer.try_send(WriterMessage::Record(Arc::new(record), Some(done))).is_ok() {
            let _ = written.recv_timeout(FINAL_WRITE_TIMEOUT);
        }
    }

    /// Returns the open and recently ended incidents, newest first.
    pub fn incidents(&self, audience: &Audience) -> Vec<Value> {
        self.all_incidents().into_iter().filter_map(|past| limit_incident(past, audience)).collect()
    }

    fn all_incidents(&self) -> Vec<Value> {
        let mut incidents = self.history().all();
        let timeline = self.timeline();
        for past in &mut incidents {
            let began_ms = past.incident.since_ms.unwrap_or(past.from_ms);
            past.incident.context.change = timeline.find_suspect(&past.incident, began_ms);
        }
        let current_run = incidents.iter().map(|past| serde_json::json!(past));
        let (mut incidents, over): (Vec<Value>, Vec<Value>) = current_run
            .chain(self.prior_incidents().clone())
            .partition(|past| past["until_ms"].is_null());
        incidents.extend(trim_history(over, |past| past["cause"].as_str().unwrap_or_default()));
        incidents.sort_by_key(|past| std::cmp::Reverse(past["from_ms"].as_u64()));
        incidents
    }

    /// Returns the changes that a caller may see, newest first.
    pub fn changes(&self, caller: &Principal, audience: &Audience) -> Vec<ChangeEvent> {
        let published = self.0.members.handle.published();
        let root = RequiredAccess::Root;
        let is_root =
            authorize_caller(published.users(), caller, None, None, AuthAction::Call(root)).is_ok();
        let mut changes = self.timeline().all();
        changes.retain(|change| is_root || !change.kind.reveals_user_data());
        changes.into_iter().filter_map(|change| audience.limit_change(change)).collect()
    }

    /// Diagnoses the cluster now, with each incident's start time and the change that preceded it.
    pub async fn diagnose_now(&self, audience: &Audience) -> Diagnosis {
        let nodes = self.0.members.nodes().await;
        let findings = self.findings();
        let diagnosis = audience.diagnose(nodes, self.0.registry.services(), findings);
        self.add_history(diagnosis, audience)
    }

    /// Like [`Recording::diagnose_now`], from the signals of the last round. Returns `None` if those
    /// are stale.
    pub fn diagnose_latest(&self, audience: &Audience) -> Option<Diagnosis> {
        let (record, _) = self.latest().clone().filter(|(_, at)| at.elapsed() < ROUND_AGE_MAX)?;
        let services = record.services.iter().filter(|one| audience.sees_service(&one.name));
        let nodes = record.nodes.clone();
        let findings = record.findings.clone();
        let diagnosis = audience.diagnose(nodes, services.cloned().collect(), findings);
        Some(self.add_history(diagnosis, audience))
    }

    fn add_history(&self, mut diagnosis: Diagnosis, audience: &Audience) -> Diagnosis {
        let history = self.history();
        let now_ms = unix_ms(SystemTime::now());
        for incident in &mut diagnosis.incidents {
            incident.since_ms = incident.since_ms.or(history.since(incident));
        }
        drop(history);
        self.timeline().attach_suspects(&mut diagnosis, now_ms);
        audience.hide_inherited_changes(&mut diagnosis);
        diagnosis
    }

    /// Diagnoses the cluster at a past time from the recording.
    pub async fn diagnose_at(&self, at_ms: u64, audience: &Audience) -> Result<Value, String> {
        let dir = self.0.dir.clone();
        let joined =
            synod_task::spawn_blocking(move || synod_diagnose_recorder::find(&dir, at_ms)).await;
        let lookup = joined.map_err(|e| e.to_string())?;
        let found = lookup.map_err(|e| format!("cannot read this node's recording: {e}"))?;
        let record = found.ok_or("this node has no record of the requested time")?;
        let missing_s = at_ms.saturating_sub(record.at_ms) / 1_000;
        if missing_s > GAP_MAX_S {
            return Err(format!(
                "this node has no record of the requested time; its last record is from {missing_s} s before that time. Try another node"
            ));
        }
        let record: ClusterRecord =
            serde_json::from_slice(&record.bytes).map_err(|e| e.to_string())?;
        let at_ms = record.at_ms;
        let events = if audience.sees_cluster { record.events } else { Vec::new() };
        let mut found = audience.at(at_ms).diagnose(record.nodes, record.services, record.findings);
        self.timeline().attach_suspects(&mut found, at_ms);
        audience.hide_inherited_changes(&mut found);
        let mut body = serde_json::to_value(&found).map_err(|e| e.to_string())?;
        body["at_ms"] = at_ms.into();
        body["events"] = serde_json::json!(events);
        Ok(body)
    }
}

/// Limits a stored incident to what a caller may see. Another release may have stored it, and what
/// this one cannot read is shown only to those who may see everything.
fn limit_incident(past: Value, audience: &Audience) -> Option<Value> {
    if audience.sees_cluster && audience.reads_all_jobs {
        return Some(past);
    }
    let incident: Incident = serde_json::from_value(past.clone()).ok()?;
    if !incident.cause.is_about_service() {
        return audience.sees_cluster.then_some(past);
    }
    let from_ms = past["from_ms"].as_u64()?;
    let until_ms = past["until_ms"].as_u64();
    let incident = audience.at(from_ms).limit_past_incident(incident)?;
    Some(serde_json::json!(IncidentRecord { incident, from_ms, until_ms }))
}

fn log_incidents(opened: &[IncidentRecord], ended: &[IncidentRecord]) {
    for IncidentRecord { incident, .. } in opened {
        tracing::warn!(cause = incident.cause.as_str(), node = incident.node, "an incident began");
    }
    for IncidentRecord { incident, .. } in ended {
        tracing::info!(cause = incident.cause.as_str(), node = incident.node, "an incident ended");
    }
}

/// Writes records until the channel closes. First passes the previous run's shutdown reason to
/// `on_previous_exit`.
fn write_loop(
    dir: &std::path::Path,
    bytes: u64,
    records: &Receiver<WriterMessage>,
    on_previous_exit: impl FnOnce(String),
) {
    let is_full = |e: &std::io::Error| e.kind() == std::io::ErrorKind::StorageFull;
    let mut opened = Recorder::open(dir, bytes);
    if opened.as_ref().is_err_and(is_full) {
        tracing::warn!(file = %dir.display(), "the disk is full: the flight recorder waits for free space");
    }

    // The records, which are lost meanwhile, pace the attempts.
    while opened.as_ref().is_err_and(is_full) && records.recv().is_ok() {
        opened = Recorder::open(dir, bytes);
    }

    let mut recorder = match opened {
        Ok(recorder) => recorder,
        Err(e) => {
            tracing::warn!(file = %dir.display(), error = %e, "cannot start the flight recorder");
            return;
        }
    };
    let last = synod_diagnose_recorder::find(dir, u64::MAX).ok().flatten();
    if let Some(last) =
        last.and_then(|last| serde_json::from_slice::<ClusterRecord>(&last.bytes).ok())
    {
        on_previous_exit(if last.exit_reason.is_empty() {
            "it was killed, or lost power".into()
        } else {
            last.exit_reason
        });
    }
    let mut failed = false;
    let mut end = String::new();
    while let Ok(next) = records.recv() {
        let (written, done) = match next {
            WriterMessage::Timeline(timeline) => (changes::save_timeline(dir, &timeline), None),
            WriterMessage::Incidents(incidents, now_ms) => {
                (changes::save_incidents(dir, incidents, now_ms), None)
            }
            WriterMessage::Erase(erasure, timeline, incidents, done) => {
                let erased = changes::save_timeline(dir, &timeline)
                    .and(changes::save_incidents(dir, incidents, unix_ms(SystemTime::now())))
                    .and(recorder.rewrite(|record| erased_record(&erasure, record)));
                let _ = done.send(erased);
                continue;
            }
            WriterMessage::Record(mut record, done) => {
                // Recording continues while clients drain, so repeat the shutdown reason to keep it
                // in the last record.
                if !record.exit_reason.is_empty() {
                    end.clone_from(&record.exit_reason);
                } else if !end.is_empty() {
                    Arc::make_mut(&mut record).exit_reason.clone_from(&end);
                }
                let Ok(text) = serde_json::to_vec(&*record) else { continue };
                (recorder.write(record.at_ms, &text), done)
            }
        };
        if let Err(e) = written
            && !std::mem::replace(&mut failed, true)
        {
            tracing::warn!(file = %dir.display(), error = %e, "cannot write to the flight recorder");
        }
        if let Some(done) = done {
            let _ = done.send(());
        }
    }
}
