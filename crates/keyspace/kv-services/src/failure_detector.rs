//! Detects service instances whose agents have gone silent. Session renewals serve as heartbeats.
//! The leader runs a failure detector on them and, long before a session expires, writes a mark
//! attached to that session.
//!
//! The mark removes the instance from client routing. It does not revoke a leader lock, because
//! suspicion is not proof and an active instance may act until its own deadline.

use crate::LeaderJob;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_kv_coordination::{
    HeartbeatMonitor, InstanceRecord, LivenessChange, PhiOptions, SERVICES, SILENCES, prefix_range,
};
use synod_kv_replica::WriteRequest;
use synod_kv_runtime::{HostView, MemberHandle, sleep_aligned};
use synod_kv_state::{
    Command, DeleteRequest, KeyRange, KeyValue, PublishedState, PutRequest, RangeRequest,
};
use synod_metrics::{Counter, Gauge};

/// The polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The minimum interval between rereads of the instance list.
const REREAD_INTERVAL: Duration = Duration::from_millis(300);

/// The failure detector's metrics.
#[derive(Default)]
pub struct SilenceMetrics {
    /// Instances that this member, as the leader, currently suspects.
    pub suspected: Gauge,
    /// The number of times that an instance became suspected.
    pub suspicions: Counter,
}

/// The leader job that monitors instances.
pub(crate) struct SilenceDetector(pub Arc<SilenceMetrics>);

impl LeaderJob for SilenceDetector {
    const NAME: &'static str = "silences";
    const FIRST_CELL_ONLY: bool = true;

    async fn lead(self: Arc<Self>, cell: MemberHandle) {
        let mut monitor = InstanceMonitor::new(self.0.clone());
        loop {
            monitor.poll(&cell).await;
            sleep_aligned(POLL_INTERVAL).await;
        }
    }
}

/// One instance: its key below [`SERVICES`], and its session's lease.
struct Instance {
    key: Bytes,
    lease: i64,
}

/// The monitor's state during one term of leadership.
struct InstanceMonitor {
    metrics: Arc<SilenceMetrics>,
    started: Instant,
    /// The time and revision of the last read of instances and marks.
    last_read: Option<(Instant, i64)>,
    instances: Vec<Instance>,
    /// The instances marked as silent, by their key below [`SERVICES`].
    marked: BTreeSet<Bytes>,
    /// Each lease's last seen expiry. A change indicates a renewal.
    expiries: BTreeMap<i64, u64>,
    /// The log index at which those were read.
    expiries_at: Option<u64>,
    /// Leases renewed since this member became leader.
    renewed: BTreeSet<i64>,
    suspected: BTreeSet<i64>,
    heartbeats: HeartbeatMonitor,
}

impl InstanceMonitor {
    fn new(metrics: Arc<SilenceMetrics>) -> InstanceMonitor {
        InstanceMonitor {
            metrics,
            started: Instant::now(),
            last_read: None,
            instances: Vec::new(),
            marked: BTreeSet::new(),
            expiries: BTreeMap::new(),
            expiries_at: None,
            renewed: BTreeSet::new(),
            suspected: BTreeSet::new(),
            heartbeats: HeartbeatMonitor::new(
                PhiOptions::default(),
                POLL_INTERVAL.as_millis() as u64,
            ),
        }
    }

    async fn poll(&mut self, handle: &MemberHandle) {
        // Without a quorum no renewal can commit, so do not blame the instances.
        let has_unmarked = self.instances.iter().any(|i| self.needs_mark(i));
        if has_unmarked && handle.barrier().await.is_err() {
            return;
        }
        let published = handle.published();
        let fresh = |(read_at, revision): &(Instant, i64)| {
            *revision == published.revision() || read_at.elapsed() < REREAD_INTERVAL
        };
        if !self.last_read.as_ref().is_some_and(fresh) {
            self.reload(&published);
        }
        self.check_heartbeats(&published);
        self.metrics.suspected.set(self.suspected.len() as i64);
        for command in self.commands() {
            // The next poll rereads the marks, and retries whatever failed.
            self.last_read = None;
            let command = handle.published().authorize_internal(command).encode();
            if handle.propose(WriteRequest::Command(command)).await.is_err() {
                return;
            }
        }
    }

    /// Returns whether an instance is suspected but not yet marked.
    fn needs_mark(&self, instance: &Instance) -> bool {
        self.suspected.contains(&instance.lease) && !self.marked.contains(&instance.key)
    }

    fn reload(&mut self, published: &PublishedState<HostView>) {
        let Some(found) = read_prefix(published, SERVICES) else { return };
        let Some(markers) = read_prefix(published, SILENCES) else { return };
        let is_instance =
            |kv: &KeyValue| kv.lease != 0 && InstanceRecord::decode(&kv.value).is_some();
        self.instances = found
            .into_iter()
            .filter(is_instance)
            .map(|kv| Instance { key: kv.key.slice(SERVICES.len()..), lease: kv.lease })
            .collect();
        self.marked = markers.into_iter().map(|kv| kv.key.slice(SILENCES.len()..)).collect();
        let leases: BTreeSet<i64> = self.instances.iter().map(|i| i.lease).collect();
        self.expiries.retain(|lease, _| leases.contains(lease));
        self.renewed.retain(|lease| leases.contains(lease));
        self.suspected.retain(|lease| leases.contains(lease));
        self.heartbeats.retain(|lease| leases.contains(&(lease as i64)));
        self.last_read = Some((Instant::now(), published.revision()));
        self.expiries_at = None;
    }

    fn record_renewals(&mut self, published: &PublishedState<HostView>, now: u64) {
        // Every renewal is an entry of the log.
        if self.expiries_at.replace(published.applied()) == Some(published.applied()) {
            return;
        }

        for instance in &self.instances {
            let Ok(Some((ttl_s, ends))) = published.lease_times(instance.lease) else { continue };
            match self.expiries.insert(instance.lease, ends) {
                None => {
                    // Until the interval is known, assume half the TTL, as clients use by default.
                    let initial_interval_ms = (ttl_s.max(1) as u64).saturating_mul(500);
                    self.heartbeats.track(instance.lease as u64, initial_interval_ms, now);
                }
                Some(before) if before != ends => {
                    self.renewed.insert(instance.lease);
                    self.heartbeats.record_heartbeat(instance.lease as u64, now);
                }
                Some(_) => {}
            }
        }
    }

    fn check_heartbeats(&mut self, published: &PublishedState<HostView>) {
        let now = self.started.elapsed().as_millis() as u64;
        self.record_renewals(published, now);

        for change in self.heartbeats.poll(now) {
            match change {
                LivenessChange::Suspected(lease, suspicion) => {
                    self.metrics.suspicions.inc();
                    self.suspected.insert(lease as i64);
                    for name in self.names(lease as i64) {
                        tracing::info!(
                            instance = name,
                            silence_ms = suspicion.silence_ms,
                            usual_ms = suspicion.mean_interval_ms,
                            phi = suspicion.phi,
                            "an instance is suspected to have failed: its agent has stopped sending heartbeats"
                        );
                    }
                }
                LivenessChange::Recovered(lease, silence) => {
                    self.suspected.remove(&(lease as i64));
                    for name in self.names(lease as i64) {
                        tracing::info!(
                            instance = name,
                            silence_ms = silence,
                            "a suspected instance is responding again"
                        );
                    }
                }
            }
        }
    }

    fn names(&self, lease: i64) -> Vec<String> {
        let on_lease = self.instances.iter().filter(|i| i.lease == lease);
        on_lease.map(|i| String::from_utf8_lossy(&i.key).into_owned()).collect()
    }

    /// Returns the commands that bring the marks in line with the current suspicions.
    fn commands(&self) -> Vec<Command> {
        let now = self.started.elapsed().as_millis() as u64;
        let mut commands = Vec::new();
        for instance in &self.instances {
            let key = Bytes::from([SILENCES.as_bytes(), &instance.key].concat());
            if self.needs_mark(instance) {
                let suspicion =
                    self.heartbeats.suspicion(instance.lease as u64, now).unwrap_or_default();
                let reason = format!(
                    "no heartbeat from its agent for {} ms; the usual interval is {} ms (phi {:.1})",
                    suspicion.silence_ms, suspicion.mean_interval_ms, suspicion.phi
                );
                let value = Bytes::from(reason);
                let lease = instance.lease;
                let put = PutRequest { key, value, lease, ..PutRequest::default() };
                commands.push(Command::Put(put));
            } else if self.marked.contains(&instance.key)
                && !self.suspected.contains(&instance.lease)
                && self.renewed.contains(&instance.lease)
            {
                let range = KeyRange { key, end: Bytes::new() };
                commands.push(Command::Delete(DeleteRequest { range, prev_kv: false }));
            }
        }
        commands
    }
}

impl Drop for InstanceMonitor {
    fn drop(&mut self) {
        // Another leader takes over the monitoring.
        self.metrics.suspected.set(0);
    }
}

/// Returns all pairs under a prefix, or `None` if the read fails.
fn read_prefix(published: &PublishedState<HostView>, prefix: &str) -> Option<Vec<KeyValue>> {
    let range = prefix_range(prefix.as_bytes());
    let found = published.range(&RangeRequest { range, ..RangeRequest::default() });
    Some(found.ok()?.ok()?.kvs)
}
