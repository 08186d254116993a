//! Carries out the stored backups, moves and restores. The decisions are in
//! [`synod_jobs::model::volumes::operations`].

mod process;

use crate::Config;
use crate::child::Launcher;
use process::{Event, Process};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use synod_client::{Access, Change, Client, Condition, Session, SessionOptions};
use synod_http::InProcess;
use synod_jobs::model::state::records::encode;
use synod_jobs::model::volumes::operations::{
    ACTIVE, Abilities, Active, CLAIMS, ENDED, Operation, State, next_step, surplus,
};
use synod_jobs::now_ms;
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

struct Runner {
    config: Config,
    abilities: Abilities,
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
    let runner = Arc::new(Runner {
        launcher: Launcher::new(&config, endpoint.to_owned())?,
        config,
        abilities,
        seen_revision: AtomicI64::new(0),
        keyspace: keyspace.clone(),
        access: Access::default().with_inside(move || in_process.connect()),
    });
    synod_task::spawn(async move {
        let progress = Progress::new("the queue of backups, moves and restores");
        loop {
            progress.expect_within(STALLED_AFTER);
            tokio::time::sleep(POLL_INTERVAL).await;
            if let Err(error) = runner.clone().take_step().await {
                tracing::warn!(error, "cannot advance the backups, moves and restores");
                tokio::time::sleep(ERROR_PAUSE).await;
            }
        }
    });
    Ok(())
}

impl Runner {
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
            let (id, error) = (&one.request.id, &one.status.error);
            tracing::warn!(operation = id, error, "cannot read an operation");
        }
    }

    async fn take_step(self: Arc<Runner>) -> Result<(), String> {
        let records = self.records(ACTIVE)?;
        self.report_unreadable(&records);
        let (operations, revisions): (Vec<_>, Vec<_>) = records.into_iter().unzip();
        if operations.is_empty() || self.keyspace.handle().leader().is_none() {
            return Ok(());
        }
        let claims = self.read(CLAIMS)?;
        let active = Vec::from_iter(operations.into_iter().map(|operation| {
            let is_claimed = claims.iter().any(|claim| claim.key == operation.key(CLAIMS));
            Active { operation, is_claimed }
        }));
        let (node, message) = (&self.config.name, |e: synod_client::Error| e.to_string());
        let Some((position, next)) = next_step(&active, node, self.abilities, now_ms()) else {
            return Ok(());
        };
        let client = Client::connect_as([self.launcher.endpoint.clone()], &self.access)
            .await
            .map_err(message)?;
        let conditions = vec![
            Condition::Modified(next.key(ACTIVE), revisions[position]),
            Condition::Created(next.key(CLAIMS), 0),
        ];
        if next.has_ended() {
            return self.store(&client, &next, conditions).await.map(drop);
        }
        let cluster = super::identity::cluster_id(&self.keyspace).await?;
        let options = SessionOptions {
            ttl: CLAIM_TTL,
            heartbeat: Some(RENEWAL_INTERVAL),
            ..SessionOptions::named(&format!("operation {} at {node}", next.request.id))
        };
        let session = client.open_session(options).await.map_err(message)?;
        let changes = vec![
            Change::Put(next.key(CLAIMS), node.clone().into(), session.id()),
            Change::Put(next.key(ACTIVE), encode(&next), 0),
        ];
        let claimed = client.write_if(conditions, changes, None).await.map_err(message);
        let revision = claimed.clone().ok().flatten();
        synod_task::spawn(async move {
            if let Some(revision) = revision {
                self.run(&client, (&session, revision), next, &cluster).await;
            }
            let _ = session.close().await;
        });
        claimed.map(drop)
    }

    /// Writes a record, and returns whether the conditions held.
    async fn store(
        &self,
        client: &Client,
        one: &Operation,
        conditions: Vec<Condition>,
    ) -> Result<bool, String> {
        let prefix = if one.has_ended() { ENDED } else { ACTIVE };
        let mut changes = vec![Change::Put(one.key(prefix), encode(one), 0)];
        if one.has_ended() {
            let ended = Vec::from_iter(self.records(ENDED)?.into_iter().map(|(old, _)| old));
            let forgotten =
                surplus(&ended).into_iter().take(FORGOTTEN_MAX).map(|old| old.key(ENDED));
            changes.extend(forgotten.chain([one.key(ACTIVE)]).map(Change::Delete));
        }
        let written =
            client.write_if(conditions, changes, None).await.map_err(|e| e.to_string())?;
        if written.is_some() && one.has_ended() {
            let (id, state, error) = (&one.request.id, one.status.state.name(), &one.status.error);
            *OUTCOMES.lock().unwrap_or_else(PoisonError::into_inner).entry(state).or_default() += 1;
            tracing::info!(
                operation = id,
                command = one.request.title(),
                event = state,
                error,
                "an operation has ended"
            );
        }
        Ok(written.is_some())
    }

    /// Runs an operation whose claim was created at revision `claimed`, and stores its output and outcome.
    async fn run(
        &self,
        client: &Client,
        (session, claimed): (&Session, i64),
        mut one: Operation,
        cluster: &str,
    ) {
        let (id, attempt) = (one.request.id.clone(), one.status.attempts);
        tracing::info!(
            operation = id,
            command = one.request.title(),
            count = attempt,
            "an operation begins"
        );
        let deadline = watch::Sender::new(session.may_run_until_ms());
        let mut process = Process::start(self, &one, cluster, deadline.subscribe());
        let hold_claim = async {
            while tokio::time::timeout(RENEWAL_INTERVAL, session.closer_than(STOP_MARGIN))
                .await
                .is_err()
            {
                deadline.send_replace(session.may_run_until_ms());
            }
        };
        let mut stored_at = Instant::now();
        let work = async {
            loop {
                tokio::time::sleep(POLL_INTERVAL).await;
                let key = one.key(ACTIVE);
                let Ok(pairs) = self.read(&key) else { continue };
                // An earlier write may have ended it without an answer.
                let Some(pair) = pairs.iter().find(|pair| pair.key == key) else { return };
                let stored = Operation::decode(ACTIVE, &pair.key, &pair.value);
                one.status.is_cancelled = stored.status.is_cancelled;
                if one.status.is_cancelled {
                    process.interrupt();
                }
                while let Some(event) = process.next_event() {
                    match event {
                        Event::Printed(line) => one.push_line(line),
                        Event::Exited(result) => one.end(result, now_ms()),
                    }
                }
                let pause = (stored.status.output.bytes() / OUTPUT_BYTES_PER_MS) as u128;
                let has_news = one.status.output != stored.status.output;
                if one.has_ended() || has_news && stored_at.elapsed().as_millis() > pause {
                    let conditions = vec![
                        Condition::Modified(key, pair.mod_revision),
                        Condition::Created(one.key(CLAIMS), claimed),
                    ];
                    (one.status.updated_ms, stored_at) = (now_ms(), Instant::now());
                    if let Err(error) = self.store(client, &one, conditions).await {
                        tracing::warn!(
                            operation = id,
                            error,
                            "cannot store an operation's progress"
                        );
                        tokio::time::sleep(ERROR_PAUSE).await;
                    }
                }
            }
        };
        tokio::select! {
            biased;
            () = hold_claim => {
                tracing::warn!(operation = id, "stopping an operation, because this node may lose its claim");
            }
            () = work => {}
        }
        // Another member may begin as soon as the session is closed.
        process.stop().await;
    }
}
