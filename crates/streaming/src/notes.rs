//! Stores task statistics for explaining a slow job: in the working directory while the job runs,
//! and in `_SUCCESS` afterwards.

use crate::folder::{Folder, SUCCESS};
use crate::prepare::buckets_for;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};
use synod_mapreduce::{Plan, Report, Summary, TaskId};
use synod_s3::client::Place;

/// The minimum interval between writes.
const WRITE_EVERY: Duration = Duration::from_secs(2);
const TASKS: &str = "tasks.json";

/// A writer of a running job's statistics.
pub struct Notes {
    plan: Plan,
    begun: Instant,
    path: PathBuf,
    written: Mutex<Option<Instant>>,
}

impl Notes {
    /// Creates the writer for a job that starts now.
    pub fn new(plan: &Plan) -> Notes {
        let path = Folder::of_plan(plan).path().join(TASKS);
        Notes { plan: plan.clone(), begun: Instant::now(), path, written: Mutex::default() }
    }

    /// Returns the job's elapsed time.
    pub fn took(&self) -> Duration {
        self.begun.elapsed()
    }

    /// Summarizes the task reports.
    pub fn summary(&self, reports: &BTreeMap<TaskId, Report>) -> Summary {
        Summary::of(&self.plan, reports, self.took().as_millis() as u64)
    }

    /// Writes the summary, unless it was written recently.
    pub fn write(&self, reports: &BTreeMap<TaskId, Report>) {
        let mut written = self.written.lock().unwrap_or_else(PoisonError::into_inner);
        if written.is_none_or(|at| at.elapsed() > WRITE_EVERY) {
            *written = Some(Instant::now());
            let bytes = serde_json::to_vec(&self.summary(reports)).unwrap_or_default();
            // Best effort: the file is only for diagnostics.
            let new = self.path.with_extension("new");
            let _ = fs::write(&new, bytes).and_then(|()| fs::rename(new, &self.path));
        }
    }
}

/// Loads the statistics of the job with this output.
pub fn summary_of(output: &str) -> Result<Summary, String> {
    let done = match Place::read(output) {
        Some(place) => {
            let buckets = buckets_for([&output.to_owned()]).map_err(|e| e.to_string())?;
            buckets.and_then(|buckets| buckets.get(&place.join(SUCCESS)).ok())
        }
        None => fs::read(Path::new(output).join(SUCCESS)).ok(),
    };
    let found = match done {
        Some(done) if done.is_empty() => {
            return Err(format!("{output}: its job has kept no times"));
        }
        Some(done) => done,
        None => fs::read(Folder::of(output).path().join(TASKS))
            .map_err(|e| format!("{output} has no job that is done, or runs: {e}"))?,
    };
    serde_json::from_slice(&found).map_err(|e| format!("{output}: its job's times: {e}"))
}
