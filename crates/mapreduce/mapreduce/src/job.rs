//! The job spec, and the plan that every backend executes.

use crate::{InputSplit, KeyFormat};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Maximum reducers per job.
pub const REDUCES_MAX: u32 = 10_000;
/// The upper bound for a job's `attempts`.
const ATTEMPTS_MAX: u32 = 100;
/// Minimum memory per task, bytes. A line of the maximum size must fit.
const MEMORY_MIN: u64 = 128 << 20;
/// Maximum name length, bytes.
const NAME_MAX: usize = 40;

/// A MapReduce job. Each program is an argument list; an empty list passes lines through unchanged.
#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
pub struct Job {
    /// The display name.
    pub name: String,
    /// The program that receives the input lines.
    pub mapper: Vec<String>,
    /// The program that receives one mapper's sorted output before the shuffle.
    pub combiner: Vec<String>,
    /// The program that receives the sorted output of all mappers.
    pub reducer: Vec<String>,
    /// The number of reducers; 0 makes a map-only job.
    pub reduces: u32,
    /// The key format of the mapper's output.
    pub keys: KeyFormat,
    /// Environment variables for the programs.
    pub env: BTreeMap<String, String>,
    /// Maximum attempts per task before the job fails.
    pub attempts: u32,
    /// The inactivity timeout for a program, s; 0 disables it.
    #[serde(rename = "quiet_s")]
    pub idle_timeout_s: u64,
    /// Memory per task, bytes.
    pub memory: u64,
    /// The split size in bytes; 0 derives it from the input size.
    pub split: u64,
    /// The key-value separator of input lines. Its first occurrence becomes a tab; a line without
    /// it gets a trailing tab.
    #[serde(default)]
    #[serde(rename = "pairs")]
    pub input_separator: Option<u8>,
    /// Whether to prefix each input line with its file offset and a tab.
    #[serde(default)]
    pub offsets: bool,
    /// Lines per map task; 0 splits by bytes.
    #[serde(default)]
    #[serde(rename = "lines_each")]
    pub lines_per_map: u32,
    /// Whether to restart the mapper for each file of a split.
    #[serde(default)]
    pub per_file: bool,
    /// Maximum bad records to skip: lines on which a program fails.
    #[serde(default)]
    pub skip_bad: u32,
}

impl Default for Job {
    fn default() -> Job {
        Job {
            name: String::new(),
            mapper: Vec::new(),
            combiner: Vec::new(),
            reducer: Vec::new(),
            reduces: 1,
            keys: KeyFormat::default(),
            env: BTreeMap::new(),
            attempts: 4,
            idle_timeout_s: 600,
            memory: 512 << 20,
            split: 0,
            input_separator: None,
            offsets: false,
            lines_per_map: 0,
            per_file: false,
            skip_bad: 0,
        }
    }
}

/// An invalid setting, with a user-facing message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InvalidJob(pub String);

impl Job {
    pub fn validate(&self) -> Result<(), InvalidJob> {
        let invalid = |message: String| Err(InvalidJob(message));
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        if self.name.is_empty() || self.name.len() > NAME_MAX || !self.name.chars().all(is_allowed)
        {
            return invalid(format!(
                "invalid job name {:?}: use 1 to {NAME_MAX} letters, digits, '.', '_' and '-'",
                self.name
            ));
        }
        if self.reduces > REDUCES_MAX {
            return invalid(format!("reduces = {}: must be at most {REDUCES_MAX}", self.reduces));
        }
        if self.reduces == 0 && !(self.reducer.is_empty() && self.combiner.is_empty()) {
            return invalid(
                "reduces = 0: a map-only job cannot have a reducer or a combiner".into(),
            );
        }
        if self.keys.fields == 0 || [b'\r', b'\n'].contains(&self.keys.separator) {
            return invalid(
                "a key needs at least one field, and a separator cannot be a newline".into(),
            );
        }
        if self.attempts == 0 || self.attempts > ATTEMPTS_MAX {
            return invalid(format!(
                "attempts = {}: must be from 1 to {ATTEMPTS_MAX}",
                self.attempts
            ));
        }
        if self.memory < MEMORY_MIN {
            return invalid(format!("memory: a task needs at least {} MiB", MEMORY_MIN >> 20));
        }
        let programs = [&self.mapper, &self.combiner, &self.reducer];
        let args = programs.into_iter().flatten().chain(self.env.keys()).chain(self.env.values());
        if args.into_iter().any(|arg| arg.contains('\0')) {
            return invalid("commands and environment variables cannot contain a NUL byte".into());
        }
        if let Some(name) = self.env.keys().find(|name| name.is_empty() || name.contains('=')) {
            return invalid(format!("env: {name:?} is not a valid variable name"));
        }
        Ok(())
    }
}

/// An execution plan, built once and run by any backend.
#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
pub struct Plan {
    /// The Synod version that wrote the plan. Other versions may interpret it differently.
    pub version: String,
    /// The run ID, such as `job_1766230662123_0042`.
    pub id: String,
    /// The job spec.
    pub job: Job,
    /// The input splits, one per map task.
    pub splits: Vec<InputSplit>,
    /// Whether mappers restart for each file, because the job says so or they use the input file
    /// variables.
    pub per_file: bool,
    /// The submitter's locale and time zone, which affect how programs sort and print.
    pub locale: BTreeMap<String, String>,
    /// The run's working directory.
    #[serde(rename = "folder")]
    pub work_dir: String,
    /// The output location if it is in a bucket: `s3://BUCKET/PREFIX`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bucket: Option<String>,
    /// The location of the state shared between machines, if not the working directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shared: Option<String>,
}

impl Plan {
    /// Returns the number of map tasks.
    pub fn maps(&self) -> u32 {
        self.splits.len() as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validation_names_the_invalid_field() {
        let valid_job = Job { name: "count".into(), ..Job::default() };
        assert_eq!(valid_job.validate(), Ok(()));
        type Mutation = fn(&mut Job);
        let invalid: [(&str, Mutation); 9] = [
            ("one field", |job| job.keys.fields = 0),
            ("name", |job| job.name = "a b".into()),
            ("reduces = 10001", |job| job.reduces = 10_001),
            ("map-only job", |job| (job.reduces, job.combiner) = (0, vec!["cat".into()])),
            ("attempts = 0", |job| job.attempts = 0),
            ("memory", |job| job.memory = 1),
            ("NUL byte", |job| job.mapper = vec!["\0".into()]),
            ("variable", |job| drop(job.env.insert("A=B".into(), String::new()))),
            ("name \"\"", |job| job.name.clear()),
        ];
        for (wanted, mutate) in invalid {
            let mut job = valid_job.clone();
            mutate(&mut job);
            let InvalidJob(message) = job.validate().expect_err(wanted);
            assert!(message.contains(wanted), "{message}");
        }
    }
}
