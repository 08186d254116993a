//! The leader's loop, which observes the cluster, and one task for each receiver, so that a slow
//! receiver delays no other.

use crate::Service;
use crate::findings::Observation;
use crate::store::StoredReceiver;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_jobs::{JobSnapshot, now_ms};
use synod_kv_coordination::Principal;
use synod_kv_runtime::MemberHandle;
use synod_kv_services::LeaderJob;
use synod_kv_services::access::{run_as, spawn_as_member};
use synod_metrics::progress::Progress;
use synod_notify::api::SEND_TIMEOUT_S;
use synod_notify::{Failure, Ledger, Outbox, Receiver};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};

const OBSERVE_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between reads of all jobs is at least this multiple of a read's duration, up to
/// `READ_DELAY_MAX`.
const READ_DELAY_FACTOR: u32 = 100;
const READ_DELAY_MAX: Duration = Duration::from_secs(5);
/// The interval between reads of the alerts, whose rules are evaluated less often.
const ALERTS_INTERVAL: Duration = Duration::from_secs(5);
/// The time that a previous leader gets to record a message that it had in flight.
const HANDOVER_DELAY: Duration = Duration::from_secs(SEND_TIMEOUT_S);
/// The time without a round after which the loop counts as stalled.
const STALLED_AFTER: Duration = Duration::from_secs(300);

pub(crate) struct Sender(pub Arc<Service>);

impl LeaderJob for Sender {
    const NAME: &'static str = "notifications";
    const FIRST_CELL_ONLY: bool = true;

    async fn lead(self: Arc<Self>, cell: MemberHandle) {
        tokio::time::sleep(HANDOVER_DELAY).await;
        run_as(Principal::Member, observe_loop(&self.0, cell)).await;
    }
}

/// Reads the sources of findings, each no more often than it is worth.
struct Observer {
    cell: MemberHandle,
    /// The jobs, and the revision at which they were read.
    jobs: Option<(Arc<JobSnapshot>, i64)>,
    jobs_due: Instant,
    alerts: Arc<Vec<serde_json::Value>>,
    alerts_due: Instant,
}

impl Observer {
    /// Returns `None` if the jobs cannot be read, because their absence would resolve everything.
    async fn observe(&mut self, service: &Service) -> Option<Observation> {
        let (started, revision) = (Instant::now(), self.cell.published().revision());
        if self.jobs.as_ref().is_none_or(|(_, seen)| *seen != revision && started >= self.jobs_due)
        {
            let (read, cell) = (service.config.jobs, self.cell.clone());
            let jobs = tokio::task::spawn_blocking(move || read(&cell)).await.ok()??;
            self.jobs = Some((Arc::new(jobs), revision));
            self.jobs_due = started + (started.elapsed() * READ_DELAY_FACTOR).min(READ_DELAY_MAX);
        }
        if let Some(read) = service.config.alerts.as_ref().filter(|_| started >= self.alerts_due) {
            self.alerts_due = started + ALERTS_INTERVAL;
            let body = read().await.and_then(|body| serde_json::from_slice(&body).ok());
            let mut body: serde_json::Value = body.unwrap_or_default();
            if let Some(serde_json::Value::Array(alerts)) = body.pointer_mut("/data/alerts") {
                self.alerts = Arc::new(std::mem::take(alerts));
            }
        }
        let open =
            (service.config.incidents)().into_iter().filter(|past| past["until_ms"].is_null());
        Some(Observation {
            jobs: self.jobs.as_ref()?.0.clone(),
            incidents: open.filter_map(|incident| serde_json::from_value(incident).ok()).collect(),
            alerts: self.alerts.clone(),
            now_ms: now_ms(),
        })
    }
}

async fn observe_loop(service: &Arc<Service>, cell: MemberHandle) {
    let now = Instant::now();
    let mut observer =
        Observer { cell, jobs: None, jobs_due: now, alerts: Arc::default(), alerts_due: now };
    let observations = watch::Sender::new(Arc::<Observation>::default());
    // Dropping the set ends the tasks when the leadership ends.
    let (mut tasks, mut running) = (JoinSet::new(), BTreeMap::<(String, i64), AbortHandle>::new());
    let progress = Progress::new("the sender of notifications");
    loop {
        progress.expect_within(STALLED_AFTER);
        tokio::time::sleep(OBSERVE_INTERVAL).await;
        let Ok(receivers) = service.store.receivers() else { continue };
        service.transport.set_receivers(receivers.iter().map(|stored| &stored.name));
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
        let Ok(mut saved) = self.service.store.ledger(&self.stored.name) else { return };
        // A step of the clock must neither resolve findings nor hold back retries.
        let (started, started_ms) = (Instant::now(), now_ms());
        let clock = move || started_ms + started.elapsed().as_millis() as u64;
        let mut outbox = Outbox::new(saved.clone(), clock());
        while observations.changed().await.is_ok() {
            let observation = observations.borrow_and_update().clone();
            outbox.observe(&observation.findings(&self.receiver), clock());
            if outbox.due(clock()).is_none() && *outbox.ledger() == saved {
                continue;
            }
            // A task of its own records a delivered message even if the leadership moves meanwhile.
            let channel = self.clone();
            let step = spawn_as_member(async move {
                channel.deliver(&mut outbox, &mut saved, clock).await;
                (outbox, saved)
            });
            let Ok(state) = step.await else { return };
            (outbox, saved) = state;
        }
    }

    /// Sends the message that is due, if any, and stores the ledger. A ledger that cannot be stored
    /// holds up nothing, because a full disk is worth a message.
    async fn deliver(&self, outbox: &mut Outbox, saved: &mut Ledger, clock: impl Fn() -> u64) {
        let (Service { store, transport, .. }, name) = (&*self.service, &self.stored.name);
        if let Some(message) = outbox.due(clock()) {
            let result = transport.send(&self.receiver, message).await;
            transport.count(name, result.is_ok());
            match &result {
                Ok(()) => tracing::info!(
                    receiver = name,
                    cause = message.finding.cause,
                    "sent a notification"
                ),
                Err(Failure { reason, is_rejected: true, .. }) => {
                    tracing::error!(receiver = name, error = reason, "a notification was refused");
                }
                Err(Failure { reason, .. }) => {
                    tracing::warn!(
                        receiver = name,
                        error = reason,
                        "a notification could not be sent"
                    );
                }
            }
            outbox.record(result, clock());
        }
        if outbox.ledger() != saved
            && store.save_ledger(&self.stored, outbox.ledger()).await.is_ok()
        {
            saved.clone_from(outbox.ledger());
        }
    }
}
