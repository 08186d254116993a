//! The leader's loop that removes expired environments.

use super::files;
use super::leader::Releaser;
use crate::replica::Replica;
use crate::service::job_error;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use synod_jobs::model::releases::{
    Cluster, ClusterAuthority, EXPIRY_STEP_MAX_MS, Expiry, ReleaseRequest, Target, expiry, submit,
};
use synod_jobs::model::scheduling::decide::Transaction;
use synod_jobs::model::state::keys::TARGETS;
use synod_jobs::{JobError, JobSnapshot, Scope, Stored, Visibility, now_ms};
use synod_kv_coordination::{Principal, prefix_range};
use synod_kv_runtime::MemberHandle;
use synod_kv_services::access::run_as;
use synod_kv_services::{Keyspace, LeaderJob};
use tokio::time::{Instant, sleep};

const INTERVAL: Duration = Duration::from_secs(2);
/// The longest wait while no environment expires.
const IDLE_INTERVAL: Duration = Duration::from_secs(600);

pub(crate) struct Expiries(pub Keyspace);

/// What this leader has seen of a target.
struct Watch {
    /// The target's create revision.
    created: i64,
    /// The environment's `deployed_ms` and `idle_ms`.
    state: (u64, u64),
    since: Instant,
    tried_removal_at: Option<Instant>,
}

fn expiring(replica: &Replica) -> Result<BTreeMap<String, Stored<Target>>, JobError> {
    let range = prefix_range(TARGETS.as_bytes());
    let mut targets =
        JobSnapshot::from_entries(&replica.reader()(range.key, range.end, 0)?).targets;
    targets.retain(|_, stored| {
        stored.record.environment.as_ref().is_some_and(|one| one.lifetime_ms().is_some())
    });
    Ok(targets)
}

fn plan_removal(
    keyspace: &Keyspace,
    replica: &Replica,
    request: &ReleaseRequest,
) -> Result<Vec<Transaction>, JobError> {
    let jobs = replica.view(&Scope::All, Visibility::All)?;
    let cluster = Cluster { jobs: &jobs, read: replica.reader(), now_ms: now_ms() };
    let read_file = |file: &str| files::read(keyspace, replica, file);
    Ok(submit(cluster, (request, 0), &ClusterAuthority::Confined, &read_file)?.transactions)
}

impl Expiries {
    /// Takes a task that was decided on `replica`, so that its conditions are those of the decision.
    async fn perform(&self, replica: &Replica, task: Expiry) -> Result<(), JobError> {
        let transactions = match task {
            Expiry::Count(txn) => vec![txn],
            Expiry::Remove(request) => {
                let (keyspace, replica) = (self.0.clone(), replica.clone());
                let plan = move || plan_removal(&keyspace, &replica, &request);
                self.0.run_blocking(plan).await.map_err(job_error)??
            }
        };

        let releaser = Releaser(self.0.clone());
        for txn in transactions {
            if !releaser.commit(replica, txn).await? {
                break;
            }
        }
        Ok(())
    }

    async fn round(
        &self,
        replica: Replica,
        watches: &mut BTreeMap<String, Watch>,
    ) -> Result<(), JobError> {
        let state = replica.clone();
        let targets = self.0.run_blocking(move || expiring(&state)).await.map_err(job_error)??;

        let mut earlier = std::mem::take(watches);
        for (application, stored) in targets {
            let Some(environment) = &stored.record.environment else { continue };
            let (created, state) = (stored.created, (environment.deployed_ms, environment.idle_ms));
            let known = earlier
                .remove(&application)
                .filter(|old| (old.created, old.state) == (created, state));
            let mut watch = known.unwrap_or(Watch {
                created,
                state,
                since: Instant::now(),
                tried_removal_at: None,
            });

            let elapsed_ms = |since: Instant| since.elapsed().as_millis() as u64;
            let has_just_failed =
                watch.tried_removal_at.is_some_and(|time| elapsed_ms(time) < EXPIRY_STEP_MAX_MS);
            let id = super::new_id();

            if !has_just_failed
                && let Some(task) = expiry(&application, &stored, elapsed_ms(watch.since), id)
            {
                watch.tried_removal_at = matches!(task, Expiry::Remove(_)).then(Instant::now);
                if let Err(error) = self.perform(&replica, task).await {
                    tracing::warn!(application, %error, "cannot expire an environment; will retry");
                }
            }
            watches.insert(application, watch);
        }
        Ok(())
    }
}

impl LeaderJob for Expiries {
    const NAME: &'static str = "expiry";
    const FIRST_CELL_ONLY: bool = true;

    async fn lead(self: Arc<Self>, _: MemberHandle) {
        let mut watches = BTreeMap::new();
        loop {
            let replica = Replica::from_keyspace(&self.0);
            let next = replica.revision + 1;
            if let Err(error) = run_as(Principal::Member, self.round(replica, &mut watches)).await {
                tracing::warn!(%error, "cannot read the environments; will retry");
            }

            sleep(INTERVAL).await;
            if watches.is_empty() {
                let targets = prefix_range(TARGETS.as_bytes());
                self.0.wait_for_change_within(targets, next, false, IDLE_INTERVAL).await;
            }
        }
    }
}
