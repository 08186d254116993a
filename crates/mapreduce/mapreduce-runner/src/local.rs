//! Runs a job on this machine, with one thread per concurrent task.

use crate::program::CancelHandle;
use crate::shared_store::SharedStore;
use crate::task::TaskContext;
use std::sync::{Condvar, Mutex, PoisonError};
use synod_mapreduce::{JobStatus, Plan, TaskFailure, TaskId, TaskTracker};
use synod_s3_client::S3Client;

/// An observer of a job's progress.
pub trait ProgressObserver: Sync {
    /// Called for each log line on a program's stderr.
    fn on_log(&self, task: TaskId, line: &[u8]);
    /// Called when a task has read `bytes` more bytes.
    fn on_read(&self, task: TaskId, bytes: u64);
    /// Called when an attempt has succeeded or failed.
    fn on_attempt_end(&self, tasks: &TaskTracker, failure: Option<&TaskFailure>);
}

/// The local backend.
pub struct LocalRunner<'a> {
    /// Maximum concurrent tasks.
    pub slots: usize,
    /// Cancels the job.
    pub cancel: &'a CancelHandle,
    /// The progress observer.
    pub observer: &'a dyn ProgressObserver,
    /// The S3 client for input and output in buckets.
    pub s3: Option<&'a S3Client>,
}

impl LocalRunner<'_> {
    /// Runs all tasks of a plan to completion.
    pub fn run(&self, plan: &Plan) -> Result<TaskTracker, TaskFailure> {
        let tasks = Mutex::new(TaskTracker::from_plan(plan));
        self.run_all(plan, &tasks);
        let tasks = tasks.into_inner().unwrap_or_else(PoisonError::into_inner);
        match tasks.status() {
            JobStatus::Failed(failure) => Err(*failure),
            _ => Ok(tasks),
        }
    }

    fn run_all(&self, plan: &Plan, tasks: &Mutex<TaskTracker>) {
        let changed = &Condvar::new();
        let log = |task: TaskId, line: &[u8]| self.observer.on_log(task, line);
        let read = |task: TaskId, bytes: u64| self.observer.on_read(task, bytes);
        let maps = || tasks.lock().unwrap_or_else(PoisonError::into_inner).map_outputs();
        let suffix = String::new();
        let shared = &SharedStore::for_plan(plan, self.s3);
        let s3 = self.s3;
        let cancel = self.cancel;
        let context = &TaskContext {
            plan,
            shared,
            s3,
            map_outputs: &maps,
            suffix,
            cancel,
            log: &log,
            on_read: &read,
        };
        std::thread::scope(|threads| {
            for _ in 0..self.slots.max(1) {
                threads.spawn(move || self.run_worker(context, tasks, changed));
            }
        });
    }

    /// Runs attempts until the job ends.
    fn run_worker(&self, context: &TaskContext, tasks: &Mutex<TaskTracker>, changed: &Condvar) {
        let mut shared_tasks = tasks.lock().unwrap_or_else(PoisonError::into_inner);
        while shared_tasks.status() == JobStatus::Running {
            let Some(attempt) = shared_tasks.start_next() else {
                shared_tasks = changed.wait(shared_tasks).unwrap_or_else(PoisonError::into_inner);
                continue;
            };
            drop(shared_tasks);
            let outcome = context.run(&attempt);
            shared_tasks = tasks.lock().unwrap_or_else(PoisonError::into_inner);
            // Do not report an interrupted attempt as a failure.
            let failure = outcome.as_ref().err().filter(|_| !self.cancel.is_cancelled()).cloned();
            shared_tasks.record_outcome(&attempt, outcome);
            if shared_tasks.has_failed() {
                self.cancel.cancel();
            }
            self.observer.on_attempt_end(&shared_tasks, failure.as_ref());
            changed.notify_all();
        }
        changed.notify_all();
    }
}
