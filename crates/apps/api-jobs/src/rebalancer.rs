//! The leader's loop that begins and withdraws the moves of instances. It runs here and not beside the scheduler,
//! which may be a worker's, because only members can read the incidents.

use crate::replica::Replica;
use crate::service::job_error;
use crate::writes::transaction;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use synod_diagnose::OPEN_INCIDENTS;
use synod_jobs::model::scheduling::decide::Transaction;
use synod_jobs::model::scheduling::rebalance::{rebalance, withdraw_failed_move};
use synod_jobs::model::state::keys::{LEADER_LOCK, OFFERS};
use synod_jobs::{Entries, JobError, JobEvent, Scope, Visibility, now_ms};
use synod_jobs_rules::rebalance::MAINTENANCE_LOCK;
use synod_kv_coordination::{Principal, prefix_range};
use synod_kv_runtime::MemberHandle;
use synod_kv_services::access::run_as;
use synod_kv_services::{Keyspace, LeaderJob};
use synod_kv_state::{Command, Outcome};
use synod_notify::IncidentRecord;
use synod_remedies::Ledger;
use tokio::time::{Instant, sleep};

/// The pause after a round is this multiple of its duration, within these bounds.
const PAUSE_FACTOR: u32 = 100;
const PAUSE_MIN: Duration = Duration::from_secs(10);
const PAUSE_MAX: Duration = Duration::from_secs(300);

pub(crate) struct Rebalancer(pub Keyspace);

fn read_prefix(replica: &Replica, prefix: &str, limit: usize) -> Result<Entries, JobError> {
    let range = prefix_range(prefix.as_bytes());
    replica.reader()(range.key, range.end, limit)
}

/// Returns the services that open incidents are about, or `None` if one cannot be read.
fn harmed_services(incidents: &Entries) -> Option<BTreeSet<String>> {
    let mut harmed = BTreeSet::new();
    for entry in incidents.values() {
        let record: IncidentRecord = synod_facts::if_readable(&entry.value)?;
        let jobs = record.harms.keys().filter_map(|key| key.strip_prefix("job/"));
        harmed.extend(jobs.map(str::to_owned));
        harmed.extend([record.worst.service, record.worst.origin]);
    }
    Some(harmed)
}

fn next_move(replica: &Replica) -> Result<Option<Transaction>, JobError> {
    let is_held =
        |lock: &str| read_prefix(replica, &format!("{lock}/"), 1).map(|keys| !keys.is_empty());

    // Without a scheduler, nothing would replace the instance.
    let has_choice = read_prefix(replica, OFFERS, 2)?.len() > 1;
    if !has_choice || !is_held(LEADER_LOCK)? || is_held(MAINTENANCE_LOCK)? {
        return Ok(None);
    }

    let view = replica.view(&Scope::All, Visibility::All)?;
    if let Some(withdrawal) = withdraw_failed_move(&view, now_ms()) {
        return Ok(Some(withdrawal));
    }

    // One switch stops all that Synod does unasked.
    if Ledger::read(replica.reader())?.switch.is_paused {
        return Ok(None);
    }

    let Some(harmed) = harmed_services(&read_prefix(replica, OPEN_INCIDENTS, 0)?) else {
        return Ok(None);
    };
    Ok(rebalance(&view, &|job| harmed.contains(job), now_ms()))
}

impl Rebalancer {
    /// Returns the time that the round has computed.
    async fn round(&self) -> Result<Duration, JobError> {
        let started = Instant::now();
        let replica = Replica::from_keyspace(&self.0);
        let next = self.0.run_blocking(move || next_move(&replica)).await.map_err(job_error)??;
        let computed = started.elapsed();
        let Some(txn) = next else { return Ok(computed) };

        let command = Command::Txn(transaction(&txn.conditions, &txn.changes));
        let (outcome, _) =
            self.0.commit_if_permitted(&command, |_| Ok(())).await.map_err(job_error)?;
        if matches!(outcome, Outcome::Txn(result) if result.succeeded) {
            txn.events.iter().for_each(JobEvent::log);
        }
        Ok(computed)
    }
}

impl LeaderJob for Rebalancer {
    const NAME: &'static str = "rebalancing";
    const FIRST_CELL_ONLY: bool = true;

    async fn lead(self: Arc<Self>, _: MemberHandle) {
        let mut pause = PAUSE_MIN;
        loop {
            sleep(pause).await;

            match run_as(Principal::Member, self.round()).await {
                Ok(computed) => pause = (computed * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX),
                Err(error) => tracing::warn!(%error, "cannot rebalance the services; will retry"),
            }
        }
    }
}
