//! The leader's loop, which observes the cluster, and one task for each receiver, so that a slow
//! receiver delays no other.

use crate::findings::Observation;
use crate::secrets::{KnownSecrets, list_files, read_file};
use crate::store::StoredReceiver;
use crate::{Service, lock};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_diagnose::CertificateRecord;
use synod_jobs::{JobSnapshot, now_ms};
use synod_kv_coordination::Principal;
use synod_kv_runtime::MemberHandle;
use synod_kv_services::LeaderJob;
use synod_kv_services::access::{run_as, spawn_as_member};
use synod_metrics::progress::Progress;
use synod_notify::api::SEND_TIMEOUT_S;
use synod_notify::{Heartbeat, Ledger, Message, Outbox, Receiver};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};

const OBSERVE_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between reads of all jobs is at least this multiple of a read's duration, up to
/// `READ_DELAY_MAX`.
const READ_DELAY_FACTOR: u32 = 100;
const READ_DELAY_MAX: Duration = Duration::from_secs(5);
/// The interval between reads of the alerts and the certificates, which change less often.
const ALERTS_INTERVAL: Duration = Duration::from_secs(5);
/// The time that a previous leader gets to record a message that it had in flight.
const HANDOVER_DELAY: Duration = Duration::from_secs(SEND_TIMEOUT_S);
/// The time without a round after which the loop counts as stalled.
const STALLED_AFTER: Duration = Duration::from_secs(300);

pub(crate) struct Sender(pub Arc<Service>);

impl LeaderJob for Sender {
    const NAME: &'static str = "notifications";
    const FIRST_CELL_ONLY: bool = true;

    async fn lead(self: Arc<Self>, _: MemberHandle) {
        tokio::time::sleep(HANDOVER_DELAY).await;
        // What was sent without a quorum must not be sent again.
        self.0.poll_members().await;
        run_as(Principal::Member, observe_loop(&self.0)).await;
    }
}

/// Reads the sources of findings, each no more often than it is worth.
pub(crate) struct Observer {
    /// The jobs, and the revision at which they were read.
    jobs: Option<(Arc<JobSnapshot>, i64)>,
    jobs_due: Instant,
    secrets: Arc<KnownSecrets>,
    lacks_alerts: bool,
    alerts: Arc<Vec<serde_json::Value>>,
    certificates: Arc<Vec<(String, CertificateRecord)>>,
    alerts_due: Instant,
}

/// Returns a clock in Unix time, ms, that does not follow steps of the system's. They must neither
/// resolve findings nor hold back retries.
pub(crate) fn steady_clock() -> impl Fn() -> u64 + Copy + Send + Sync {
    let (started, started_ms) = (Instant::now(), now_ms());
    move || started_ms + started.elapsed().as_millis() as u64
}

impl Observer {
    pub fn new() -> Observer {
        let (now, alerts, certificates) = (Instant::now(), Arc::default(), Arc::default());
        Observer {
            jobs: None,
            jobs_due: now,
            secrets: Arc::default(),
            lacks_alerts: false,
            alerts,
            certificates,
            alerts_due: now,
        }
    }

    /// Returns `None` if the jobs cannot be read, because their absence would resolve everything.
    pub async fn observe(&mut self, service: &Service) -> Option<Observation> {
        let Service { config, store, .. } = service;
        let (started, revision) = (Instant::now(), store.0.handle().published().revision());
        if self.jobs.as_ref().is_none_or(|(_, seen)| *seen != revision && started >= self.jobs_due)
        {
            let (read_jobs, keyspace) = (config.jobs, store.0.clone());
            let read = move || {
                let jobs = read_jobs(keyspace.handle())?;
                let list = |application: &str| list_files(&keyspace, application);
                Some((KnownSecrets::collect(&jobs, list, |path| read_file(&keyspace, path)), jobs))
            };
            let (secrets, jobs) = tokio::task::spawn_blocking(read).await.ok()??;
            self.secrets = Arc::new(secrets);
            self.jobs = Some((Arc::new(jobs), revision));
            self.jobs_due = started + (started.elapsed() * READ_DELAY_FACTOR).min(READ_DELAY_MAX);
        }
        if started >= self.alerts_due {
            self.certificates = Arc::new(store.certificates().ok()?);
            self.alerts_due = started + ALERTS_INTERVAL;
            self.lacks_alerts = config.alerts_url.is_some();
            let body = match &config.alerts_url {
                Some(url) => (config.fetch)(url.clone()).await,
                None => None,
            };
            let mut body: serde_json::Value =
                body.and_then(|body| serde_json::from_slice(&body).ok()).unwrap_or_default();
            if let Some(serde_json::Value::Array(alerts)) = body.pointer_mut("/data/alerts") {
                self.alerts = Arc::new(std::mem::take(alerts));
                self.lacks_alerts = false;
            }
        }
        let open = (config.incidents)().into_iter().filter(|past| past["until_ms"].is_null());
        Some(Observation {
            jobs: self.jobs.as_ref()?.0.clone(),
            incidents: open.filter_map(|incident| serde_json::from_value(incident).ok()).collect(),
            alerts: self.alerts.clone(),
            lacks_alerts: self.lacks_alerts,
            secrets: self.secrets.clone(),
            certificates: self.certificates.clone(),
            failing_receivers: config.failing.names(),
            silences: store.silences().ok()?,
            now_ms: now_ms(),
        })
    }
}

async fn observe_loop(service: &Arc<Service>) {
    let mut observer = Observer::new();
    let observations = watch::Sender::new(Arc::<Observation>::default());
    // Dropping the set ends the tasks when the leadership ends.
    let (mut tasks, mut running) = (JoinSet::new(), BTreeMap::<(String, i64), AbortHandle>::new());
    let progress = Progress::new("the sender of notifications");
    loop {
        progress.expect_within(STALLED_AFTER);
        synod_kv_runtime::sleep_aligned(OBSERVE_INTERVAL).await;
        let Ok(receivers) = service.store.receivers() else { continue };
        let silences = service.store.silences().unwrap_or_default();
        if let Some(expired) = silences.iter().find(|silence| !silence.is_active(now_ms())) {
            // The next round tries again.
            let _ = service.store.remove_silence(&expired.id).await;
        }
        while tasks.try_join_next().is_some() {}
        running.retain(|(name, created), task| {
            let exists = receivers.iter().any(|one| one.name == *name && one.created == *created);
            if !exists {
                task.abort();
            }
            exists && !task.is_finished()
        });
        // A leader that was cut off or paused may have a successor.
        if receivers.is_empty() || service.store.0.barrier().await.is_err() {
            continue;
        }
        for stored in receivers {
            let Ok(receiver) = stored.receiver.clone() else { continue };
            if !stored.is_sealed && service.store.seals() {
                // The next round tries again.
                let _ = service.store.reseal(&stored, &receiver).await;
            }
            running.entry((stored.name.clone(), stored.created)).or_insert_with(|| {
                let channel = Arc::new(Channel { service: service.clone(), stored, receiver });
                tasks.spawn(run_as(Principal::Member, channel.run(observations.subscribe())))
            });
        }
        if let Some(observation) = observer.observe(service).await {
            observations.send_replace(Arc::new(observation));
        }
    }
}

/// The way to one receiver.
struct Channel {
    service: Arc<Service>,
    stored: StoredReceiver,
    receiver: Receiver,
}

impl Channel {
    async fn run(self: Arc<Self>, mut observations: watch::Receiver<Arc<Observation>>) {
        let (Service { store, transport, report, .. }, name) = (&*self.service, &self.stored.name);
        let Ok(mut saved) = store.ledger(name) else { return };
        if let Some(period_s) = self.receiver.heartbeat_s() {
            return self.beat(saved, period_s, observations).await;
        }
        let clock = steady_clock();
        let mut outbox = Outbox::new(saved.clone(), clock());
        while observations.changed().await.is_ok() {
            let observation = observations.borrow_and_update().clone();
            outbox.absorb(&lock(report).notes, self.stored.created, clock());
            outbox.keep_open(|key| observation.is_unknown(key), clock());
            let silenced = outbox.observe(&observation.findings(name, &self.receiver), clock());
            transport.count_silenced(name, &self.receiver, silenced);
            // A ledger that cannot be stored holds up nothing, because a full disk is worth a
            // message. But the attempt may have taken long enough for a successor to start.
            let is_saved = self.save(outbox.ledger(), &mut saved).await;
            let Some(message) = outbox.due(clock()).cloned() else { continue };
            if !(is_saved || store.0.barrier().await.is_ok() && store.0.handle().is_leader()) {
                continue;
            }
            // A task of its own records a delivered message even if the leadership moves meanwhile.
            let channel = self.clone();
            let step = spawn_as_member(async move {
                let Channel { service, stored, receiver } = &*channel;
                let result = service.transport.deliver(&stored.name, receiver, &message).await;
                outbox.record(result, clock());
                channel.save(outbox.ledger(), &mut saved).await;
                (outbox, saved)
            });
            let Ok(state) = step.await else { return };
            (outbox, saved) = state;
        }
    }

    /// Sends a heartbeat's requests. Each observation shows that this node still has a quorum.
    async fn beat(
        &self,
        mut saved: Ledger,
        period_s: u64,
        mut observations: watch::Receiver<Arc<Observation>>,
    ) {
        let (mut heartbeat, name) = (Heartbeat::new(saved.clone(), period_s), &self.stored.name);
        while observations.changed().await.is_ok() {
            let now_ms = now_ms();
            if heartbeat.is_due(now_ms) {
                let message = Message::test(name, None, now_ms);
                let result = self.service.transport.deliver(name, &self.receiver, &message).await;
                heartbeat.record(&result, now_ms);
            }
            self.save(heartbeat.ledger(), &mut saved).await;
        }
    }

    /// Stores the ledger if it differs from `saved`. Returns whether they are the same now.
    async fn save(&self, ledger: &Ledger, saved: &mut Ledger) -> bool {
        if ledger != saved && self.service.store.save_ledger(&self.stored, ledger).await.is_ok() {
            saved.clone_from(ledger);
        }
        ledger == saved
    }
}
