//! Stores task statistics for explaining a slow job: in the working directory while the job runs,
//! and in `_SUCCESS` afterwards.

use crate::prepare::s3_client_for;
use crate::work_dir::{SUCCESS, WorkDir};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};
use synod_mapreduce::{JobSummary, Plan, TaskId, TaskReport};
use synod_s3_client::S3Url;

/// The minimum interval between writes.
const WRITE_INTERVAL: Duration = Duration::from_secs(2);
const STATS_FILE: &str = "tasks.json";

/// A writer of a running job's statistics.
pub struct StatsWriter {
    plan: Plan,
    started: Instant,
    path: PathBuf,
    last_write: Mutex<Option<Instant>>,
}

impl StatsWriter {
    /// Creates the writer for a job that starts now.
    pub fn new(plan: &Plan) -> StatsWriter {
        let path = WorkDir::for_plan(plan).path().join(STATS_FILE);
        StatsWriter {
            plan: plan.clone(),
            started: Instant::now(),
            path,
            last_write: Mutex::default(),
        }
    }

    /// Returns the job's elapsed time.
    pub fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// Summarizes the task reports.
    pub fn summary(&self, reports: &BTreeMap<TaskId, TaskReport>) -> JobSummary {
        JobSummary::from_reports(&self.plan, reports, self.elapsed().as_millis() as u64)
    }

    /// Writes the summary, unless it was written recently.
    pub fn write(&self, reports: &BTreeMap<TaskId, TaskReport>) {
        let mut last_write = self.last_write.lock().unwrap_or_else(PoisonError::into_inner);
        if last_write.is_none_or(|time| time.elapsed() > WRITE_INTERVAL) {
            *last_write = Some(Instant::now());
            let bytes = serde_json::to_vec(&self.summary(reports)).unwrap_or_default();
            // Best effort: the file is only for diagnostics.
            let tmp_path = self.path.with_extension("new");
            let _ = fs::write(&tmp_path, bytes).and_then(|()| fs::rename(tmp_path, &self.path));
        }
    }
}

/// Loads the statistics of the job with this output.
pub fn load_summary(output: &str) -> Result<JobSummary, String> {
    let success_file = match S3Url::parse(output) {
        Some(url) => {
            let s3 = s3_client_for([&output.to_owned()]).map_err(|e| e.to_string())?;
            s3.and_then(|s3| s3.get(&url.join(SUCCESS)).ok())
        }
        None => fs::read(Path::new(output).join(SUCCESS)).ok(),
    };
    let json = match success_file {
        Some(success_file) if success_file.is_empty() => {
            return Err(format!("{output}: the job that wrote this output recorded no timings"));
        }
        Some(success_file) => success_file,
        None => fs::read(WorkDir::for_output(output).path().join(STATS_FILE))
            .map_err(|e| format!("{output} is not the output of a finished or running job: {e}"))?,
    };
    serde_json::from_slice(&json).map_err(|e| format!("{output}: its job's times: {e}"))
}
