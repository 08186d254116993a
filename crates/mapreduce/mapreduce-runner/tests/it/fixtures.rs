//! A temporary directory with input files, and helpers to run jobs on them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use synod_mapreduce::{Job, JobSummary, JobTotals, TaskFailure, TaskId, TaskReport, TaskTracker};
use synod_mapreduce_runner::{
    CancelHandle, JobError, JobRequest, LocalRunner, PreparedJob, ProgressObserver, prepare,
};

pub struct Fixture(tempfile::TempDir);

/// A completed job.
pub struct Done {
    pub output: PathBuf,
    /// The contents of the output part files, in order.
    pub parts: Vec<Vec<u8>>,
    pub totals: JobTotals,
}

struct NoProgress;

impl ProgressObserver for NoProgress {
    fn on_log(&self, _: TaskId, _: &[u8]) {}
    fn on_read(&self, _: TaskId, _: u64) {}
    fn on_attempt_end(&self, _: &TaskTracker, _: Option<&TaskFailure>) {}
}

/// Returns the command that runs a shell script, or no command if the script is empty.
pub fn program(script: &str) -> Vec<String> {
    let words = ["sh", "-c", script].map(str::to_owned);
    if script.is_empty() { Vec::new() } else { words.to_vec() }
}

impl Fixture {
    pub fn new() -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("in")).unwrap();
        Fixture(dir)
    }

    /// Returns a job that passes lines through unchanged.
    pub fn job() -> Job {
        Job { name: "test".into(), ..Job::default() }
    }

    pub fn dir(&self) -> &Path {
        self.0.path()
    }

    pub fn file(&self, name: &str, bytes: &[u8]) {
        std::fs::write(self.dir().join(name), bytes).unwrap();
    }

    pub fn input(&self, name: &str, bytes: &[u8]) {
        self.file(&format!("in/{name}"), bytes);
    }

    pub fn prepare(&self, input: &[&str], job: &Job) -> Result<PreparedJob, JobError> {
        let request = JobRequest {
            job: job.clone(),
            input: input.iter().map(|path| (*path).to_owned()).collect(),
            recursive: false,
            output: "out".into(),
            files: Vec::new(),
            base: self.dir().to_owned(),
            remote: false,
        };
        prepare(&request, "test")
    }

    fn start_job(&self, job: &Job) -> (PreparedJob, Result<TaskTracker, TaskFailure>) {
        let prepared = self.prepare(&["in"], job).unwrap();
        let stop = CancelHandle::default();
        let done = LocalRunner { slots: 2, cancel: &stop, observer: &NoProgress, s3: None }
            .run(&prepared.plan);
        (prepared, done)
    }

    /// Runs the job, removing any previous output first.
    pub fn run(&self, job: &Job) -> Result<Done, TaskFailure> {
        if self.dir().join("out/_SUCCESS").exists() {
            std::fs::remove_dir_all(self.dir().join("out")).expect("the directory is removed");
        }
        let (prepared, done) = self.start_job(job);
        let tasks = done?;
        let output = PathBuf::from(finish(prepared, tasks.reports()));
        assert!(!output.join("_temporary").exists());
        Ok(Done { parts: parts(&output), output, totals: tasks.totals() })
    }

    pub fn fails(&self, job: &Job) -> TaskFailure {
        self.run(job).map(|done| done.totals).expect_err("run fails")
    }

    /// Runs a shell script, and returns its stdout.
    pub fn shell(&self, script: &str) -> Vec<u8> {
        let mut shell = Command::new("sh");
        shell.args(["-c", script]).current_dir(self.dir()).output().unwrap().stdout
    }

    /// Returns the output of the same programs in a shell pipeline.
    pub fn pipeline(&self, mapper: &str, reducer: &str) -> Vec<u8> {
        let script = "for f in in/[!_]*; do cat \"$f\"; done | sh -c \"$0\" |
            LC_ALL=C sort -s -t \"$(printf '\\t')\" -k1,1 | sh -c \"$1\"";
        let mut shell = Command::new("sh");
        let shell = shell.args(["-c", script, mapper, reducer]).current_dir(self.dir());
        shell.output().unwrap().stdout
    }
}

/// Commits the output, and returns its path.
pub fn finish(job: PreparedJob, reports: &BTreeMap<TaskId, TaskReport>) -> String {
    let summary = JobSummary::from_reports(&job.plan, reports, 1_000);
    job.commit(reports, &summary).unwrap()
}

/// Reads the part files of an output, in order.
fn parts(output: &Path) -> Vec<Vec<u8>> {
    let files = std::fs::read_dir(output).unwrap().flatten();
    let mut parts: Vec<PathBuf> = files.map(|file| file.path()).collect();
    parts.retain(|path| path.to_string_lossy().contains("/part-"));
    parts.sort();
    parts.iter().map(|part| std::fs::read(part).unwrap()).collect()
}
