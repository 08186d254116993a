//! The leader's loop, which observes the cluster and stores its incidents, and one task for each
//! receiver, so that a slow receiver delays no other.

use crate::errors::ErrorKeeper;
use crate::findings::{Observation, Precautions};
use crate::records::Archive;
use crate::round::Round;
use crate::store::StoredReceiver;
use crate::stories::is_intervention;
use crate::{ClusterAlerts, Service, lock};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_diagnose::{Audience, CertificateRecord, Diagnosis, Incident};
use synod_diagnose_collector::history::with_reader;
use synod_jobs::model::history::{Entry, History};
use synod_jobs::model::releases::Cluster;
use synod_jobs::model::releases::verdict::{WorseRelease, worse_releases};
use synod_jobs::{JobSnapshot, ReadRange, now_ms};
use synod_jobs_secrets::{KnownSecrets, list_files, read_file};
use synod_kv_coordination::Principal;
use synod_kv_runtime::MemberHandle;
use synod_kv_services::LeaderJob;
use synod_kv_services::access::{run_as, spawn_as_member};
use synod_metrics::progress::Progress;
use synod_notify::api::SEND_TIMEOUT_S;
use synod_notify::{Heartbeat, Ledger, Message, Outbox, Receiver, Tracker};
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
/// The time that a write of incidents may hold up the next round.
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);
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
    worse_releases: Vec<WorseRelease>,
    precautions: Arc<Precautions>,
    /// The applications with open incidents of services. Only their histories are read.
    harmed: BTreeSet<String>,
    interventions: Arc<BTreeMap<String, Vec<Entry>>>,
    secrets: Arc<KnownSecrets>,
    alerts: Arc<ClusterAlerts>,
    /// The rules are long, so they are read only while an incident waits for them.
    needs_rules: bool,
    rule_groups: Option<Arc<Vec<serde_json::Value>>>,
    certificates: Arc<Vec<(String, CertificateRecord)>>,
    unreadable_certificates: Vec<String>,
    alerts_due: Instant,
}

/// Returns a clock in Unix time, ms, that does not follow steps of the system's. They must neither
/// resolve findings nor hold back retries.
pub(crate) fn steady_clock() -> impl Fn() -> u64 + Copy + Send + Sync {
    let started = Instant::now();
    let started_ms = now_ms();
    move || started_ms + started.elapsed().as_millis() as u64
}

impl Observer {
    pub fn new() -> Observer {
        let now = Instant::now();
        let alerts = Arc::default();
        let certificates = Arc::default();
        Observer {
            jobs: None,
            jobs_due: now,
            worse_releases: Vec::new(),
            precautions: Arc::default(),
            harmed: BTreeSet::new(),
            interventions: Arc::default(),
            secrets: Arc::default(),
            alerts,
            needs_rules: false,
            rule_groups: None,
            certificates,
            unreadable_certificates: Vec::new(),
            alerts_due: now,
        }
    }

    /// Returns `None` if the jobs cannot be read, because their absence would resolve everything.
    pub async fn observe(&mut self, service: &Service) -> Option<Observation> {
        let Service { config, store, .. } = service;
        let started = Instant::now();
        let revision = store.0.handle().published().revision();
        if self.jobs.as_ref().is_none_or(|(_, seen)| *seen != revision && started >= self.jobs_due)
        {
            let read_jobs = config.jobs;
            let keyspace = store.0.clone();
            let harmed = self.harmed.clone();
            let read = move || {
                let jobs = read_jobs(keyspace.handle())?;
                let list = |application: &str| list_files(&keyspace, application);
                let secrets = KnownSecrets::collect(&jobs, list, |path| read_file(&keyspace, path));
                let worse = with_reader(keyspace.handle(), |read| {
                    worse_releases(Cluster { jobs: &jobs, read, now_ms: now_ms() })
                });
                let changes = with_reader(keyspace.handle(), |read| interventions(read, harmed));
                let precautions =
                    with_reader(keyspace.handle(), |read| Precautions::read(read, &jobs));
                Some((secrets, worse, changes, precautions.ok(), jobs))
            };
            let (secrets, worse, changes, precautions, jobs) =
                synod_task::spawn_blocking(read).await.ok()??;
            self.worse_releases = worse;
            if let Some(precautions) = precautions {
                self.precautions = Arc::new(precautions);
            }
            self.interventions = Arc::new(changes);
            self.secrets = Arc::new(secrets);
            self.jobs = Some((jobs, revision));
            self.jobs_due = started + (started.elapsed() * READ_DELAY_FACTOR).min(READ_DELAY_MAX);
        }
        if started >= self.alerts_due {
            let listing = store.certificates().ok()?;
            self.certificates = Arc::new(listing.present);
            self.unreadable_certificates =
                listing.unreadable.into_iter().map(|(host, _)| host).collect();

            self.alerts_due = started + ALERTS_INTERVAL;
            let (alerts, rule_groups) = service.read_alerts(self.needs_rules).await;
            self.alerts = Arc::new(alerts);
            self.rule_groups = rule_groups;
        }
        let jobs = self.jobs.as_ref()?.0.clone();
        let diagnosis = (config.diagnose)(&Audience::unrestricted());
        Some(Observation {
            team_incidents: diagnose_teams(service, &jobs, diagnosis.as_ref()),
            jobs,
            diagnosis,
            alerts: self.alerts.clone(),
            open: Vec::new(),
            rule_groups: self.rule_groups.clone(),
            secrets: self.secrets.clone(),
            certificates: self.certificates.clone(),
            unreadable_certificates: self.unreadable_certificates.clone(),
            receivers: Vec::new(),
            failing_receivers: config.failing.names(),
            silences: store.silences().ok()?,
            worse_releases: self.worse_releases.clone(),
            precautions: self.precautions.clone(),
            interventions: self.interventions.clone(),
            new_errors: Vec::new(),
            now_ms: now_ms(),
        })
    }
}

/// Reads the applications' interventions. A history that cannot be read must hold up no message.
fn interventions(read: ReadRange<'_>, names: BTreeSet<String>) -> BTreeMap<String, Vec<Entry>> {
    let of = |application: String| {
        let History(mut entries) = History::read(read, &application).ok()?;
        entries.retain(is_intervention);
        Some((application, entries))
    };
    names.into_iter().filter_map(of).collect()
}

/// Returns the incidents of each harmed application, as its team sees them.
fn diagnose_teams(
    service: &Service,
    jobs: &JobSnapshot,
    diagnosis: Option<&Diagnosis>,
) -> BTreeMap<String, Vec<Incident>> {
    let incidents = diagnosis.iter().flat_map(|all| &all.incidents);
    let harmed = incidents.filter(|one| one.cause.is_about_service()).flat_map(Incident::harmed);
    let owners = harmed.filter_map(|name| Some(jobs.jobs.get(name)?.record.job.application_name()));
    let diagnose = |application: &str| {
        let own =
            jobs.jobs.iter().filter(|(_, one)| one.record.job.application_name() == application);
        let own_jobs = own.map(|(name, _)| name.clone()).collect();
        let team = (service.config.diagnose)(&Audience { own_jobs, ..Audience::default() })?;
        Some((application.to_owned(), team.incidents))
    };
    BTreeSet::from_iter(owners).into_iter().filter_map(diagnose).collect()
}

async fn observe_loop(service: &Arc<Service>) {
    let mut observer = Observer::new();
    let mut tracker = Tracker::default();
    let mut archive = None;
    let observations = watch::Sender::new(Arc::<Round>::default());
    let mut errors = ErrorKeeper::new();
    // Dropping the set ends the tasks when the leadership ends.
    let mut tasks = JoinSet::new();
    let mut running = BTreeMap::<(String, i64), AbortHandle>::new();
    let progress = Progress::new("the sender of notifications");
    loop {
        progress.expect_within(STALLED_AFTER);
        synod_kv_runtime::sleep_aligned(OBSERVE_INTERVAL).await;
        let Ok(receivers) = service.active_receivers() else { continue };
        let silences = service.store.silences().unwrap_or_default();
        let expiry_time_ms = synod_clock::expiry_time_ms(synod_clock::PROBATION_MAX_MS);
        if let Some(expired) = silences.iter().find(|silence| silence.until_ms <= expiry_time_ms) {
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
        if receivers.is_empty() && !service.store.keeps_incidents() {
            continue;
        }
        // A leader that was cut off or paused may have a successor. Writes need no barrier, because
        // they are fenced.
        let keyspace = &service.store.0;
        if (archive.is_none() || !receivers.is_empty())
            && !(keyspace.barrier().await.is_ok() && keyspace.handle().is_leader())
        {
            continue;
        }
        archive = archive.or_else(|| Archive::load(&service.store, &mut tracker).ok());
        let names = Vec::from_iter(receivers.iter().map(|one| one.name.clone()));
        for stored in receivers {
            let Ok(receiver) = stored.receiver.clone() else { continue };
            if !stored.is_sealed && service.store.seals() {
                // The next round tries again.
                let _ = service.store.reseal(&stored, &receiver).await;
            }
            running.entry((stored.name.clone(), stored.created)).or_insert_with(|| {
                let channel = Arc::new(Channel { service: service.clone(), stored, receiver });
                tasks.spawn(synod_task::boxed(run_as(
                    Principal::Member,
                    channel.run(observations.subscribe()),
                )))
            });
        }

        let findings = tracker.open().into_iter().map(|incident| incident.finding);
        let of_services =
            findings.filter(|finding| !finding.is_event && !finding.service.is_empty());
        observer.harmed = of_services.map(|finding| finding.application).collect();
        observer.harmed.remove("");

        let Some(observation) = observer.observe(service).await else { continue };
        let erasures = (service.config.erasures)();
        for (error, _) in &mut errors.news {
            for erasure in &erasures {
                erasure.apply(&[&error.service], &mut error.message);
            }
        }

        let observation =
            Observation { receivers: names, new_errors: errors.news.clone(), ..observation };
        let round = Arc::new(Round::lead(&mut tracker, observation));
        erasures.iter().for_each(|erasure| tracker.erase(erasure));

        observer.needs_rules = round.needs_rules();
        let open = round.incidents.iter().filter(|one| !one.finding.is_event);
        service.metrics.open.set(open.count() as i64);
        // Records that cannot be stored hold up no message, because a full disk is worth one.
        observations.send_replace(round.clone());
        let update = errors.update(service, &round.observation, &round.incidents);
        if !matches!(tokio::time::timeout(WRITE_TIMEOUT, update).await, Ok(Ok(()))) {
            service.metrics.failed_writes.inc();
        }
        let Some(loaded) = &mut archive else { continue };
        match tokio::time::timeout(WRITE_TIMEOUT, loaded.save(&service.store, &mut tracker)).await {
            Ok(Ok(true)) => {}
            Ok(Ok(false)) => archive = None,
            Ok(Err(_)) | Err(_) => service.metrics.failed_writes.inc(),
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
    async fn run(self: Arc<Self>, mut observations: watch::Receiver<Arc<Round>>) {
        let (Service { store, transport, report, .. }, name) = (&*self.service, &self.stored.name);
        let Ok(mut saved) = store.ledger(name) else { return };
        if let Some(period_s) = self.receiver.heartbeat_s() {
            return self.beat(saved, period_s, observations).await;
        }
        let clock = steady_clock();
        let mut outbox = Outbox::new(saved.clone(), clock());
        outbox.pace_for(self.receiver.format);
        while observations.changed().await.is_ok() {
            let round = observations.borrow_and_update().clone();
            outbox.absorb(&lock(report).notes, self.stored.created, clock());
            let findings = round.silence(round.findings(name, &self.receiver), &self.receiver);
            let silenced = outbox.observe(&findings, clock());
            outbox.resolve(|key, cause| round.continues(key, cause), &round.endings, clock());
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
        mut observations: watch::Receiver<Arc<Round>>,
    ) {
        let mut heartbeat = Heartbeat::new(saved.clone(), period_s);
        let name = &self.stored.name;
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
