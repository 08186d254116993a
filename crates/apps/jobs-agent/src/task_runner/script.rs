//! Tells a server from a script, where the job [leaves that open](Job::may_be_script).

use super::TaskRunner;
use crate::builtins::MainProcess;
use crate::container::bundle_dir;
use std::sync::atomic::Ordering;
use std::time::Duration;
use synod_jobs::{Job, TaskRecord};
use synod_jobs_containers::ContainerRuntime;
use tokio::time::{Instant, sleep};

/// A program that has run this long, such as a queue's worker, is no script even without a port.
const SCRIPT_AGE_MAX: Duration = Duration::from_secs(24 * 3_600);
/// The pause between two looks is a tenth of the program's age, within these bounds.
const PAUSE_MIN: Duration = Duration::from_millis(200);
const PAUSE_MAX: Duration = Duration::from_secs(30);

impl TaskRunner {
    /// See [`TaskRecord::has_served`].
    pub(super) fn has_served(&self, previous: Option<&TaskRecord>) -> bool {
        self.is_serving.load(Ordering::Relaxed) || previous.is_some_and(|record| record.has_served)
    }

    /// Returns whether it is still unknown whether the task is a script.
    pub(super) fn may_be_script(&self, job: &Job, previous: Option<&TaskRecord>) -> bool {
        job.may_be_script() && !self.has_served(previous)
    }

    /// Completes once the task listens on a port, or is too old for a script.
    pub(super) async fn wait_until_serving(&self) {
        let pid_file = ContainerRuntime::pid_file(&bundle_dir(&self.dir()));
        let started = Instant::now();

        while started.elapsed() < SCRIPT_AGE_MAX {
            sleep((started.elapsed() / 10).clamp(PAUSE_MIN, PAUSE_MAX)).await;

            let pid_file = pid_file.clone();
            let look = move || MainProcess::find(&pid_file).is_ok_and(|main| main.is_listening());
            if synod_task::spawn_blocking(look).await.is_ok_and(|is_listening| is_listening) {
                break;
            }
        }

        self.is_serving.store(true, Ordering::Relaxed);
    }
}
