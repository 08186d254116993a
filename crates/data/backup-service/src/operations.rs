//! Carries out the stored backups, moves and restores. The decisions are in
//! [`synod_jobs_records::volumes::operations`].

mod process;

use crate::Config;
use crate::child::Launcher;
use process::{Event, Process};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use synod_client::claim::{Claim, Terms};
use synod_client::{Access, Change, Client, Condition, SessionOptions};
use synod_http::InProcess;
use synod_jobs_client::now_ms;
use synod_jobs_records::state::records::encode;
use synod_jobs_records::volumes::operations::{
    ACTIVE, Abilities, Active, CLAIMS, Operation, Report, SCHEDULED_ACTIVE, State, next_step,
    surplus,
};
use synod_kv_coordination::prefix_range;
use synod_kv_services::Keyspace;
use synod_kv_state::KeyValue;
use synod_metrics::progress::Progress;
use synod_metrics::{Family, MetricsPage, counter};
use tokio::sync::watch;
use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const ERROR_PAUSE: Duration = Duration::from_secs(2);
const STALLED_AFTER: Duration = Duration::from_secs(600);
/// A claim outlasts an overloaded node's delays, because a second attempt only adds to the load.
const CLAIM_TTL: Duration = Duration::from_secs(45);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
/// How long before its claim could end a process is interrupted, so that it can clean up.
const STOP_MARGIN: Duration = Duration::from_secs(5);
/// Each write stores the whole record, so a long output is stored less often.
const OUTPUT_BYTES_PER_MS: usize = 4;
/// The records that one read covers, and that one transaction forgets.
const READ_MAX: usize = 1_000;
const FORGOTTEN_MAX: usize = 50;

pub const METRICS: &[Family] = &[counter(
    "synod_backup_operations_total",
    "Number of stored backups, moves and restores that this node has ended, by state.",
)];

static OUTCOMES: Mutex<BTreeMap<&str, u64>> = Mutex::new(BTreeMap::new());

pub fn write_metrics(page: &mut MetricsPage) {
    let outcomes = OUTCOMES.lock().unwrap_or_else(PoisonError::into_inner);
    let states = [State::Succeeded, State::Failed, State::Cancelled].map(State::name);
    let sample = |state| (format!("state=\"{state}\""), outcomes.get(state).copied().unwrap_or(0));
    page.describe(METRICS);
    page.samples("synod_backup_operations_total", states.into_iter().map(sample));
}

pub(crate) struct Runner {
    config: Config,
    keyspace: Keyspace,
    access: Access,
    launcher: Launcher,
    /// The latest revision among the unfinished operations that have been read.
    seen_revision: AtomicI64,
}

/// Starts taking operations, if this node can run any.
pub fn start(
    config: Config,
    abilities: Abilities,
    keyspace: &Keyspace,
    endpoint: &str,
    in_process: InProcess,
) -> Result<(), String> {
    if !abilities.has_login {
        return Ok(());
    }

    let access = Access::default().with_inside(move || in_process.connect());
    let runner = Runner::new(config, keyspace, endpoint.to_owned(), access)?;
    synod_task::spawn(async move {
        let progress = Progress::new("the queue of backups, moves and restores");
        loop {
            progress.expect_within(STALLED_AFTER);
            tokio::time::sleep(POLL_INTERVAL).await;
            for prefix in [ACTIVE, SCHEDULED_ACTIVE] {
                if let Err(error) = runner.clone().take_step(prefix, abilities).await {
                    tracing::warn!(error, "cannot advance the backups, moves and restores");
                    tokio::time::sleep(ERROR_PAUSE).await;
                }
            }
        }
    });
    Ok(())
}

/// Counts and logs an outcome. The schedule has its own metrics and events.
fn report_end(operation: &Operation) {
    if operation.is_scheduled {
        return;
    }

    let state = operation.status.state.name();
    *OUTCOMES.lock().unwrap_or_else(PoisonError::into_inner).entry(state).or_default() += 1;
    tracing::info!(
        operation = operation.request.id,
        command = operation.request.title(),
        event = state,
        error = operation.status.error,
        "an operation has ended"
    );
}

/// Records a process's events for one interval, or until it waits for a write. Returns whether it does.
async fn collect(process: &mut Process, operation: &mut Operation, began: Instant) -> bool {
    let until = Instant::now() + POLL_INTERVAL;
    while Instant::now() < until
        && let Ok(event) = tokio::time::timeout_at(until, process.next_event()).await
    {
        match event {
            Event::Printed(line) => operation.push_line(line),
            Event::Reported(report @ Report::Wait(_)) => operation.record(report),
            Event::Reported(report @ Report::Step(_)) => {
                operation.record(report);
                return true;
            }
            Event::Exited(result) => {
                let overrun = operation.check_time(began.elapsed().as_millis() as u64).err();
                operation.end(result.map_err(|reason| overrun.unwrap_or(reason)), now_ms());
                break;
            }
        }
    }
    false
}

impl Runner {
    /// `endpoint` is this node's client URL.
    pub fn new(
        config: Config,
        keyspace: &Keyspace,
        endpoint: String,
        access: Access,
    ) -> Result<Arc<Runner>, String> {
        Ok(Arc::new(Runner {
            launcher: Launcher::new(&config, endpoint)?,
            config,
            keyspace: keyspace.clone(),
            access,
            seen_revision: AtomicI64::new(0),
        }))
    }

    async fn connect(&self) -> Result<Client, String> {
        let endpoints = [self.launcher.endpoint.clone()];
        Client::connect_as(endpoints, &self.access).await.map_err(|e| e.to_string())
    }

    fn read(&self, prefix: &str) -> Result<Vec<KeyValue>, String> {
        let range = prefix_range(prefix.as_bytes());
        let page = self.keyspace.handle().published().page(&range, READ_MAX, usize::MAX);
        page.map_err(|e| format!("cannot read {prefix}: {e}"))
    }

    /// Returns the records with their revisions, oldest first.
    fn records(&self, prefix: &str) -> Result<Vec<(Operation, i64)>, String> {
        let mut pairs = self.read(prefix)?;
        pairs.sort_by_key(|pair| pair.create_revision);
        let decode =
            |kv: &KeyValue| (Operation::decode(prefix, &kv.key, &kv.value), kv.mod_revision);
        Ok(pairs.iter().map(decode).collect())
    }

    /// Logs each unreadable record once.
    fn report_unreadable(&self, records: &[(Operation, i64)]) {
        let latest = records.iter().map(|(_, revision)| *revision).max().unwrap_or(0);
        let seen = self.seen_revision.fetch_max(latest, Ordering::Relaxed);
        for (one, _) in records.iter().filter(|(one, at)| *at > seen && one.is_unreadable()) {
            let id = &one.request.id;
            let error = &one.status.error;
            tracing::warn!(operation = id, error, "cannot read an operation");
        }
    }

    /// Begins or ends one of the unfinished operations below `prefix`, if one is due.
    async fn take_step(
        self: Arc<Runner>,
        prefix: &str,
        abilities: Abilities,
    ) -> Result<(), String> {
        let records = self.records(prefix)?;
        if prefix == ACTIVE {
            self.report_unreadable(&records);
        }
        let (operations, revisions): (Vec<_>, Vec<_>) = records.into_iter().unzip();
        if operations.is_empty() || self.keyspace.handle().leader().is_none() {
            return Ok(());
        }

        let claims = self.read(CLAIMS)?;
        let active = Vec::from_iter(operations.into_iter().map(|operation| {
            let is_claimed = claims.iter().any(|claim| claim.key == operation.key(CLAIMS));
            Active { operation, is_claimed }
        }));
        let Some((position, mut next)) = next_step(&active, &self.config.name, abilities, now_ms())
        else {
            return Ok(());
        };

        let unchanged = Condition::Modified(next.active_key(), revisions[position]);
        if next.has_ended() {
            let conditions = vec![unchanged, Condition::Created(next.key(CLAIMS), 0)];
            let changes = self.changes(&next)?;
            let client = self.connect().await?;
            if client
                .write_if(conditions, changes, None)
                .await
                .map_err(|e| e.to_string())?
                .is_some()
            {
                report_end(&next);
            }
            return Ok(());
        }

        let cluster = super::identity::cluster_id(&self.keyspace).await?;
        let Some(claim) = self.claim(&next, None, unchanged).await? else { return Ok(()) };
        tracing::info!(
            operation = next.request.id,
            command = next.request.title(),
            count = next.status.attempts,
            "an operation begins"
        );
        synod_task::spawn(async move {
            self.run(&claim, &mut next, &cluster).await;
            let _ = claim.release().await;
        });
        Ok(())
    }

    /// Stores an operation that begins here, and takes its claim. That of a scheduled one includes its `lane`.
    pub async fn claim(
        &self,
        operation: &Operation,
        lane: Option<&str>,
        is_due: Condition,
    ) -> Result<Option<Claim>, String> {
        let node = &self.config.name;
        let mut keys = vec![operation.key(CLAIMS)];
        keys.extend(lane.map(str::to_owned));

        let terms = Terms {
            keys,
            holder: node.clone(),
            session: SessionOptions {
                ttl: CLAIM_TTL,
                heartbeat: Some(RENEWAL_INTERVAL),
                ..SessionOptions::named(&format!("operation {} at {node}", operation.request.id))
            },
            conditions: vec![is_due],
            changes: self.changes(operation)?,
        };
        let client = self.connect().await?;
        Claim::take(&client, terms).await.map_err(|e| e.to_string())
    }

    /// Returns the changes that store a record.
    fn changes(&self, operation: &Operation) -> Result<Vec<Change>, String> {
        if !operation.has_ended() {
            return Ok(vec![Change::Put(operation.active_key(), encode(operation), 0)]);
        }

        let prefix = operation.ended_prefix();
        let ended = Vec::from_iter(self.records(prefix)?.into_iter().map(|(old, _)| old));
        let forgotten = surplus(&ended).into_iter().take(FORGOTTEN_MAX).map(|old| old.key(prefix));

        let mut changes = vec![Change::Put(operation.key(prefix), encode(operation), 0)];
        changes.extend(forgotten.chain([operation.active_key()]).map(Change::Delete));
        Ok(changes)
    }

    /// Runs an operation, and stores its steps, output and outcome. If the claim is lost, the process is
    /// stopped, and the operation stays unfinished.
    pub async fn run(&self, claim: &Claim, operation: &mut Operation, cluster: &str) {
        let id = operation.request.id.clone();
        let session = claim.session();
        let deadline = watch::Sender::new(session.may_run_until_ms());
        let mut process = Process::start(self, operation, cluster, deadline.subscribe());

        let hold_claim = async {
            while tokio::time::timeout(RENEWAL_INTERVAL, session.closer_than(STOP_MARGIN))
                .await
                .is_err()
            {
                deadline.send_replace(session.may_run_until_ms());
            }
        };
        tokio::select! {
            biased;
            () = hold_claim => {
                tracing::warn!(operation = id, "stopping an operation, because this node may lose its claim");
            }
            () = self.follow(claim, operation, &mut process) => {}
        }

        // Another member may begin as soon as the claim is released.
        process.stop().await;
    }

    /// Keeps the record in step with the process, until the operation has ended or its record is gone.
    async fn follow(&self, claim: &Claim, operation: &mut Operation, process: &mut Process) {
        let key = operation.active_key();
        let prefix = if operation.is_scheduled { SCHEDULED_ACTIVE } else { ACTIVE };
        let began = Instant::now();
        let mut stored_at = began;
        let mut has_new_step = false;

        loop {
            has_new_step |= collect(process, operation, began).await;

            let Ok(pairs) = self.read(&key) else { continue };
            // An earlier write may have ended it without an answer.
            let Some(pair) = pairs.iter().find(|pair| pair.key == key) else { return };
            let stored = Operation::decode(prefix, &pair.key, &pair.value).status;

            operation.status.is_cancelled = stored.is_cancelled;
            operation.status.is_revoked = stored.is_revoked;
            if stored.is_cancelled
                || operation.check_time(began.elapsed().as_millis() as u64).is_err()
            {
                process.interrupt();
            }

            let pause_ms = (stored.output.bytes() / OUTPUT_BYTES_PER_MS) as u128;
            let has_news = operation.status.output != stored.output
                || operation.status.waiting != stored.waiting;
            let is_due = has_new_step
                || operation.has_ended()
                || has_news && stored_at.elapsed().as_millis() > pause_ms;
            if !is_due {
                continue;
            }

            operation.status.updated_ms = now_ms();
            stored_at = Instant::now();
            match self.store(claim, operation, pair.mod_revision).await {
                Ok(true) if operation.has_ended() => return report_end(operation),
                Ok(true) if has_new_step => {
                    has_new_step = false;
                    process.confirm_step();
                }
                Ok(_) => {}
                Err(error) => {
                    let id = &operation.request.id;
                    tracing::warn!(operation = id, error, "cannot store an operation's progress");
                    tokio::time::sleep(ERROR_PAUSE).await;
                }
            }
        }
    }

    /// Replaces the record of this revision, so that no cancellation is overwritten. Returns whether it has.
    async fn store(
        &self,
        claim: &Claim,
        operation: &Operation,
        revision: i64,
    ) -> Result<bool, String> {
        let unchanged = Condition::Modified(operation.active_key(), revision);
        let changes = self.changes(operation)?;
        claim.write_if(vec![unchanged], changes).await.map_err(|e| e.to_string())
    }
}
