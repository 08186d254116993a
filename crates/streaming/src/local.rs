//! Runs a job on this machine, with one thread per concurrent task.

use crate::program::Stop;
use crate::shared::Shared;
use crate::task::Site;
use std::sync::{Condvar, Mutex, PoisonError};
use synod_mapreduce::{Failure, Plan, TaskId, Tasks, Verdict};
use synod_s3::client::Buckets;

/// An observer of a job's progress.
pub trait Watch: Sync {
    /// Called for each log line on a program's stderr.
    fn log(&self, task: TaskId, line: &[u8]);
    /// Called when a task has read `bytes` more bytes.
    fn read(&self, task: TaskId, bytes: u64);
    /// Called when an attempt has succeeded or failed.
    fn tasks(&self, tasks: &Tasks, failure: Option<&Failure>);
}

/// The local backend.
pub struct Local<'a> {
    /// Maximum concurrent tasks.
    pub slots: usize,
    /// Cancels the job.
    pub stop: &'a Stop,
    /// The progress observer.
    pub watch: &'a dyn Watch,
    /// The S3 client for input and output in buckets.
    pub buckets: Option<&'a Buckets>,
}

impl Local<'_> {
    /// Runs all tasks of a plan to completion.
    pub fn run(&self, plan: &Plan) -> Result<Tasks, Failure> {
        let tasks = Mutex::new(Tasks::of(plan));
        self.run_all(plan, &tasks);
        let tasks = tasks.into_inner().unwrap_or_else(PoisonError::into_inner);
        match tasks.verdict() {
            Verdict::Failed(failure) => Err(*failure),
            _ => Ok(tasks),
        }
    }

    fn run_all(&self, plan: &Plan, tasks: &Mutex<Tasks>) {
        let changed = &Condvar::new();
        let log = |task: TaskId, line: &[u8]| self.watch.log(task, line);
        let read = |task: TaskId, bytes: u64| self.watch.read(task, bytes);
        let maps = || tasks.lock().unwrap_or_else(PoisonError::into_inner).sorted();
        let (mark, shared) = (String::new(), &Shared::of(plan, self.buckets));
        let (buckets, stop) = (self.buckets, self.stop);
        let site = &Site { plan, shared, buckets, maps: &maps, mark, stop, log: &log, read: &read };
        std::thread::scope(|threads| {
            for _ in 0..self.slots.max(1) {
                threads.spawn(move || self.work(site, tasks, changed));
            }
        });
    }

    /// Runs attempts until the job ends.
    fn work(&self, site: &Site, tasks: &Mutex<Tasks>, changed: &Condvar) {
        let mut all = tasks.lock().unwrap_or_else(PoisonError::into_inner);
        while all.verdict() == Verdict::Goes {
            let Some(attempt) = all.begin() else {
                all = changed.wait(all).unwrap_or_else(PoisonError::into_inner);
                continue;
            };
            drop(all);
            let done = site.run(&attempt);
            all = tasks.lock().unwrap_or_else(PoisonError::into_inner);
            // Do not report an interrupted attempt as a failure.
            let failure = done.as_ref().err().filter(|_| !self.stop.is_stopped()).cloned();
            all.ended(&attempt, done);
            if all.has_failed() {
                self.stop.stop();
            }
            self.watch.tasks(&all, failure.as_ref());
            changed.notify_all();
        }
        changed.notify_all();
    }
}
