//! Background jobs that run only on a cell's leader. They start and stop with leadership, and
//! export metrics.

use crate::AbortOnDrop;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use synod_kv_runtime::{MemberHandle, sleep_aligned};
use synod_metrics::{Counter, Gauge};
use tokio::task::JoinSet;

/// The polling interval for leadership.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A background job that runs on a cell's leader.
pub trait LeaderJob: Send + Sync + 'static {
    /// The job's name in metrics.
    const NAME: &'static str;

    /// Whether the job runs only in the first cell.
    const FIRST_CELL_ONLY: bool = false;

    /// Runs the job in a cell. The future is dropped when this member's term as leader ends, and
    /// restarted if it returns or panics earlier.
    fn lead(self: Arc<Self>, cell: MemberHandle) -> impl Future<Output = ()> + Send;

    /// Runs periodically on every member, to collect state that a new leader will need.
    fn follow(&self, _cell: &MemberHandle) {}
}

#[derive(Default)]
pub struct LeaderJobMetrics {
    /// The number of cells in which the job runs on this member.
    pub running: Gauge,
    /// The number of times that the job started on this member.
    pub starts: Counter,
}

/// All leader jobs of a node.
pub struct LeaderJobs {
    first: MemberHandle,
    metrics: Mutex<BTreeMap<&'static str, Arc<LeaderJobMetrics>>>,
    tasks: Mutex<JoinSet<()>>,
}

impl LeaderJobs {
    pub(crate) fn new(first: MemberHandle) -> LeaderJobs {
        LeaderJobs { first, metrics: Mutex::default(), tasks: Mutex::default() }
    }

    /// Registers a job for every cell that this node leads. Call it within a runtime.
    pub fn add<J: LeaderJob>(&self, job: J) {
        let metrics = Arc::<LeaderJobMetrics>::default();
        let mut metrics_by_job = self.metrics.lock().unwrap_or_else(PoisonError::into_inner);
        metrics_by_job.insert(J::NAME, metrics.clone());
        let mut tasks = self.tasks.lock().unwrap_or_else(PoisonError::into_inner);
        tasks.spawn(synod_task::boxed(supervise(self.first.clone(), Arc::new(job), metrics)));
    }

    /// Returns each job's metrics, by name.
    pub fn metrics(&self) -> BTreeMap<&'static str, Arc<LeaderJobMetrics>> {
        self.metrics.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

async fn supervise<J: LeaderJob>(first: MemberHandle, job: Arc<J>, metrics: Arc<LeaderJobMetrics>) {
    // By cell: the term in which this member leads, and the running job.
    let mut running: BTreeMap<u32, (u64, AbortOnDrop)> = BTreeMap::new();
    loop {
        let cells = if J::FIRST_CELL_ONLY { vec![first.clone()] } else { first.all_cells() };
        running.retain(|number, (ballot, work)| {
            let cell = cells.iter().find(|cell| cell.cell() == *number);
            !work.0.is_finished() && cell.is_some_and(|c| c.is_leader() && c.term() == *ballot)
        });
        for cell in cells {
            job.follow(&cell);
            if cell.is_leader() && !running.contains_key(&cell.cell()) {
                metrics.starts.inc();
                let number = cell.cell();
                let ballot = cell.term();
                running.insert(
                    number,
                    (ballot, AbortOnDrop(synod_task::spawn(job.clone().lead(cell)))),
                );
            }
        }
        metrics.running.set(running.len() as i64);
        sleep_aligned(POLL_INTERVAL).await;
    }
}
