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
use synod_cell::Work;
use synod_coord::{
    InstanceRecord, Listener, PhiOptions, SERVICES, SILENCES, Verdict, prefix_range,
};
use synod_host::{Handle, HostView};
use synod_metrics::{Counter, Gauge};
use synod_mvcc::{Command, DeleteRequest, KeyRange, KeyValue, Published, PutRequest, RangeRequest};

/// The polling interval.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// The minimum interval between rereads of the instance list.
const READ_EVERY: Duration = Duration::from_millis(300);

/// The failure detector's metrics.
#[derive(Default)]
pub struct SilenceMetrics {
    /// Instances that this member currently suspects as leader.
    pub silent: Gauge,
    /// The number of times that an instance became suspected.
    pub suspicions: Counter,
}

/// The leader job that monitors instances.
pub(crate) struct Silences(pub Arc<SilenceMetrics>);

impl LeaderJob for Silences {
    const NAME: &'static str = "silences";
    const FIRST_CELL_ONLY: bool = true;

    async fn lead(self: Arc<Self>, cell: Handle) {
        let mut looks = tokio::time::interval(LOOK_EVERY);
        looks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut watch = Watch::new(self.0.clone());
        loop {
            looks.tick().await;
            watch.look(&cell).await;
        }
    }
}

/// One instance: its key below [`SERVICES`], and its session's lease.
struct Instance {
    key: Bytes,
    lease: i64,
}

/// The monitor's state during one term of leadership.
struct Watch {
    metrics: Arc<SilenceMetrics>,
    begun: Instant,
    /// The time and revision of the last read of instances and marks.
    read: Option<(Instant, i64)>,
    instances: Vec<Instance>,
    /// The instances marked as silent, by their key below [`SERVICES`].
    marked: BTreeSet<Bytes>,
    /// Each lease's last seen expiry. A change indicates a renewal.
    ends: BTreeMap<i64, u64>,
    /// Leases renewed since this member became leader.
    heard: BTreeSet<i64>,
    suspected: BTreeSet<i64>,
    listener: Listener,
}

impl Watch {
    fn new(metrics: Arc<SilenceMetrics>) -> Watch {
        Watch {
            metrics,
            begun: Instant::now(),
            read: None,
            instances: Vec::new(),
            marked: BTreeSet::new(),
            ends: BTreeMap::new(),
            heard: BTreeSet::new(),
            suspected: BTreeSet::new(),
            listener: Listener::new(PhiOptions::default(), LOOK_EVERY.as_millis() as u64),
        }
    }

    async fn look(&mut self, handle: &Handle) {
        // Without a quorum no renewal can commit, so do not blame the instances.
        let unsaid = self.instances.iter().any(|i| self.is_unsaid(i));
        if unsaid && handle.barrier().await.is_err() {
            return;
        }
        let published = handle.published();
        let fresh = |(at, revision): &(Instant, i64)| {
            *revision == published.revision() || at.elapsed() < READ_EVERY
        };
        if !self.read.as_ref().is_some_and(fresh) {
            self.read(&published);
        }
        self.listen(&published);
        self.metrics.silent.set(self.suspected.len() as i64);
        for command in self.commands() {
            // The next poll rereads the marks, and retries whatever failed.
            self.read = None;
            let command = handle.published().own(command).encode();
            if handle.propose(Work::Command(command)).await.is_err() {
                return;
            }
        }
    }

    /// Returns whether an instance is suspected but not yet marked.
    fn is_unsaid(&self, instance: &Instance) -> bool {
        self.suspected.contains(&instance.lease) && !self.marked.contains(&instance.key)
    }

    fn read(&mut self, published: &Published<HostView>) {
        let Some(found) = pairs(published, SERVICES) else { return };
        let Some(marks) = pairs(published, SILENCES) else { return };
        let is_instance =
            |kv: &KeyValue| kv.lease != 0 && InstanceRecord::decode(&kv.value).is_some();
        self.instances = found
            .into_iter()
            .filter(is_instance)
            .map(|kv| Instance { key: kv.key.slice(SERVICES.len()..), lease: kv.lease })
            .collect();
        self.marked = marks.into_iter().map(|kv| kv.key.slice(SILENCES.len()..)).collect();
        let leases: BTreeSet<i64> = self.instances.iter().map(|i| i.lease).collect();
        self.ends.retain(|lease, _| leases.contains(lease));
        self.heard.retain(|lease| leases.contains(lease));
        self.suspected.retain(|lease| leases.contains(lease));
        self.listener.retain(|lease| leases.contains(&(lease as i64)));
        self.read = Some((Instant::now(), published.revision()));
    }

    fn listen(&mut self, published: &Published<HostView>) {
        let now = self.begun.elapsed().as_millis() as u64;
        for instance in &self.instances {
            let Ok(Some((ttl_s, ends))) = published.lease_times(instance.lease) else { continue };
            match self.ends.insert(instance.lease, ends) {
                None => {
                    // Until the interval is known, assume half the TTL, as clients use by default.
                    let first = (ttl_s.max(1) as u64).saturating_mul(500);
                    self.listener.expect(instance.lease as u64, first, now);
                }
                Some(before) if before != ends => {
                    self.heard.insert(instance.lease);
                    self.listener.heard(instance.lease as u64, now);
                }
                Some(_) => {}
            }
        }
        for verdict in self.listener.look(now) {
            match verdict {
                Verdict::Suspected(lease, hearing) => {
                    self.metrics.suspicions.inc();
                    self.suspected.insert(lease as i64);
                    for name in self.names(lease as i64) {
                        tracing::info!(
                            instance = name,
                            silence_ms = hearing.silence_ms,
                            usual_ms = hearing.usual_ms,
                            phi = hearing.phi,
                            "suspects an instance: its agent is silent"
                        );
                    }
                }
                Verdict::Heard(lease, silence) => {
                    self.suspected.remove(&(lease as i64));
                    for name in self.names(lease as i64) {
                        tracing::info!(
                            instance = name,
                            silence_ms = silence,
                            "heard an instance again"
                        );
                    }
                }
            }
        }
    }

    fn names(&self, lease: i64) -> Vec<String> {
        let own = self.instances.iter().filter(|i| i.lease == lease);
        own.map(|i| String::from_utf8_lossy(&i.key).into_owned()).collect()
    }

    /// Returns the commands that bring the marks in line with the current suspicions.
    fn commands(&self) -> Vec<Command> {
        let now = self.begun.elapsed().as_millis() as u64;
        let mut commands = Vec::new();
        for instance in &self.instances {
            let key = Bytes::from([SILENCES.as_bytes(), &instance.key].concat());
            if self.is_unsaid(instance) {
                let hearing = self.listener.hearing(instance.lease as u64, now).unwrap_or_default();
                let why = format!(
                    "its agent is silent for {} ms, usually {} ms (phi {:.1})",
                    hearing.silence_ms, hearing.usual_ms, hearing.phi
                );
                let (value, lease) = (Bytes::from(why), instance.lease);
                let put = PutRequest { key, value, lease, ..PutRequest::default() };
                commands.push(Command::Put(put));
            } else if self.marked.contains(&instance.key)
                && !self.suspected.contains(&instance.lease)
                && self.heard.contains(&instance.lease)
            {
                let range = KeyRange { key, end: Bytes::new() };
                commands.push(Command::Delete(DeleteRequest { range, prev_kv: false }));
            }
        }
        commands
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        // Another leader takes over the monitoring.
        self.metrics.silent.set(0);
    }
}

/// Returns all pairs under a prefix, or `None` if the read fails.
fn pairs(published: &Published<HostView>, prefix: &str) -> Option<Vec<KeyValue>> {
    let range = prefix_range(prefix.as_bytes());
    let found = published.range(&RangeRequest { range, ..RangeRequest::default() });
    Some(found.ok()?.ok()?.kvs)
}
