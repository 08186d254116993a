//! What a user asks for, and the plan that all back ends carry out.

use crate::{Keys, Split};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Reducers of one job.
pub const REDUCES_MAX: u32 = 10_000;
/// How often a task may be tried.
const ATTEMPTS_MAX: u32 = 100;
/// The least memory of a task, bytes: a line of the largest size has to find room in it.
const MEMORY_MIN: u64 = 128 << 20;
/// The longest name, bytes.
const NAME_MAX: usize = 40;

/// A job. A program is its words; without any there is none, and lines pass as they are.
#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
pub struct Job {
    /// By which people know it.
    pub name: String,
    /// Gets the lines of the input.
    pub mapper: Vec<String>,
    /// Gets sorted lines of one mapper, before they are sent to the reducers.
    pub combiner: Vec<String>,
    /// Gets sorted lines of all mappers.
    pub reducer: Vec<String>,
    /// How many reducers there are. 0: what the mappers print is the output.
    pub reduces: u32,
    /// Where a mapper's lines have their keys.
    pub keys: Keys,
    /// Variables for the programs.
    pub env: BTreeMap<String, String>,
    /// How often a task is tried until the job has failed.
    pub attempts: u32,
    /// A program that neither reads nor writes for so long is ended, s. 0: never.
    pub quiet_s: u64,
    /// What each task may use, bytes.
    pub memory: u64,
    /// Into how large parts files are cut, bytes. 0: that depends on how large they are.
    pub split: u64,
    /// The mapper gets a tab where a line's key ends: at the first such byte, or else at its end.
    #[serde(default)]
    pub pairs: Option<u8>,
    /// The mapper gets before each line where that begins in its file, and a tab.
    #[serde(default)]
    pub offsets: bool,
    /// Each map task reads so many lines. 0: splits go by their bytes.
    #[serde(default)]
    pub lines_each: u32,
    /// The mapper begins anew for each file, also if a task reads several.
    #[serde(default)]
    pub per_file: bool,
    /// So many lines at which a program fails are left out.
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
            keys: Keys::default(),
            env: BTreeMap::new(),
            attempts: 4,
            quiet_s: 600,
            memory: 512 << 20,
            split: 0,
            pairs: None,
            offsets: false,
            lines_each: 0,
            per_file: false,
            skip_bad: 0,
        }
    }
}

/// A setting that no job can have, in words for who wrote it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Bad(pub String);

impl Job {
    /// Refuses what cannot be run.
    pub fn check(&self) -> Result<(), Bad> {
        let bad = |why: String| Err(Bad(why));
        let plain = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        if self.name.is_empty() || self.name.len() > NAME_MAX || !self.name.chars().all(plain) {
            return bad(format!(
                "name {:?}: use 1 to {NAME_MAX} letters, digits, '.', '_' and '-'",
                self.name
            ));
        }
        if self.reduces > REDUCES_MAX {
            return bad(format!("reduces = {}: at most {REDUCES_MAX}", self.reduces));
        }
        if self.reduces == 0 && !(self.reducer.is_empty() && self.combiner.is_empty()) {
            return bad("reduces = 0: then there is no reducer and no combiner".into());
        }
        if self.keys.fields == 0 || [b'\r', b'\n'].contains(&self.keys.separator) {
            return bad("a key has one field at least, and no separator ends a line".into());
        }
        if self.attempts == 0 || self.attempts > ATTEMPTS_MAX {
            return bad(format!("attempts = {}: 1 to {ATTEMPTS_MAX}", self.attempts));
        }
        if self.memory < MEMORY_MIN {
            return bad(format!("memory: a task needs {} MiB at least", MEMORY_MIN >> 20));
        }
        let programs = [&self.mapper, &self.combiner, &self.reducer];
        let words = programs.into_iter().flatten().chain(self.env.keys()).chain(self.env.values());
        if words.into_iter().any(|word| word.contains('\0')) {
            return bad("no program can be given a zero byte".into());
        }
        if let Some(name) = self.env.keys().find(|name| name.is_empty() || name.contains('=')) {
            return bad(format!("env: {name:?} is no name of a variable"));
        }
        Ok(())
    }
}

/// What is to be done: made once, and carried out by any back end.
#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
pub struct Plan {
    /// Who wrote it: another version may read it differently.
    pub version: String,
    /// The run's name, such as `job_1766230662123_0042`.
    pub id: String,
    /// What was asked for.
    pub job: Job,
    /// The input, a map task for each.
    pub splits: Vec<Split>,
    /// Mappers begin anew for each file of a split: the job wants that, or they ask which file they read.
    pub per_file: bool,
    /// Language and time zone of who started it: programs sort and print by them.
    pub locale: BTreeMap<String, String>,
    /// The folder with all that the run needs and makes.
    pub folder: String,
    /// Where the output goes if that is in a bucket: `s3://BUCKET/PREFIX`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bucket: Option<String>,
    /// Where the job's machines find what they share, if that is not the folder.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shared: Option<String>,
}

impl Plan {
    /// How many map tasks there are.
    pub fn maps(&self) -> u32 {
        self.splits.len() as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_cannot_run_is_refused_by_name() {
        let good = Job { name: "count".into(), ..Job::default() };
        assert_eq!(good.check(), Ok(()));
        type Spoil = fn(&mut Job);
        let bad: [(&str, Spoil); 9] = [
            ("one field", |job| job.keys.fields = 0),
            ("name", |job| job.name = "a b".into()),
            ("reduces = 10001", |job| job.reduces = 10_001),
            ("no combiner", |job| (job.reduces, job.combiner) = (0, vec!["cat".into()])),
            ("attempts = 0", |job| job.attempts = 0),
            ("memory", |job| job.memory = 1),
            ("zero byte", |job| job.mapper = vec!["\0".into()]),
            ("variable", |job| drop(job.env.insert("A=B".into(), String::new()))),
            ("name \"\"", |job| job.name.clear()),
        ];
        for (wanted, spoil) in bad {
            let mut job = good.clone();
            spoil(&mut job);
            let Bad(why) = job.check().expect_err(wanted);
            assert!(why.contains(wanted), "{why}");
        }
    }
}
