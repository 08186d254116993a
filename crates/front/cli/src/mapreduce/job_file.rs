//! TOML job files for `synod mapreduce`. Unknown fields are rejected by name.

use super::Backend;
use crate::job::{parse_bytes, parse_seconds, read_job_file};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::path::Path;
use synod_cli_base::toml_text;
use synod_mapreduce::{Job, KeyFormat, split_command};
use synod_mapreduce_runner::{JobError, JobRequest};

/// Default attempts for local runs. Failures repeat there; one retry finds the bad line.
const LOCAL_ATTEMPTS: u32 = 2;

/// A string or a list of strings.
#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a string or a list of strings")]
enum OneOrMany {
    One(String),
    Many(Vec<String>),
}

impl OneOrMany {
    /// Returns a command line: a list is used as is, and a string is split into arguments.
    fn program(program: Option<OneOrMany>) -> Vec<String> {
        match program {
            Some(OneOrMany::One(line)) => split_command(&line),
            Some(OneOrMany::Many(words)) => words,
            None => Vec::new(),
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct JobFile {
    name: Option<String>,
    input: OneOrMany,
    #[serde(default)]
    recursive: bool,
    output: String,
    mapper: Option<OneOrMany>,
    combiner: Option<OneOrMany>,
    reducer: Option<OneOrMany>,
    reduces: Option<u32>,
    separator: Option<char>,
    key_fields: Option<u32>,
    partition_by: Option<String>,
    sort_by: Option<String>,
    #[serde(default)]
    files: Vec<String>,
    #[serde(default)]
    env: BTreeMap<String, String>,
    attempts: Option<u32>,
    timeout: Option<String>,
    memory: Option<String>,
    split: Option<String>,
    #[serde(default)]
    per_file: bool,
    skip_bad: Option<u32>,
}

/// Reads a job file for the given backend.
pub fn read(path: &Path, backend: &Backend) -> Result<JobRequest, JobError> {
    let with_path = |e: &dyn std::fmt::Display| format!("{}: {e}", path.display());
    let text = read_job_file(path).map_err(|e| JobError::Io(with_path(&e)))?;
    let text = text.map_err(|reason| JobError::Settings(with_path(&reason)))?;
    let name = path.file_stem().unwrap_or_default().to_string_lossy();
    let mut spec = parse(&text, &name, backend).map_err(|e| JobError::Settings(with_path(&e)))?;
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    let dir = dir.unwrap_or(Path::new("."));
    spec.base = dir.canonicalize().map_err(|e| JobError::Io(with_path(&e)))?;
    Ok(spec)
}

/// Sanitizes a string, such as a file name, into a valid job name.
pub fn job_name(text: &str) -> String {
    let sanitize = |c: char| if c.is_ascii_alphanumeric() || "._-".contains(c) { c } else { '-' };
    text.chars().take(40).map(sanitize).collect()
}

fn parse(text: &str, file_stem: &str, backend: &Backend) -> Result<JobRequest, String> {
    let spec: JobFile = toml_text::parse(text)?;
    let default = Job::default();
    let name = spec.name.filter(|name| !name.is_empty()).unwrap_or_else(|| job_name(file_stem));
    let attempts = if *backend == Backend::Local { LOCAL_ATTEMPTS } else { default.attempts };
    let size = |text: Option<String>, default| text.map_or(Ok(default), |text| parse_bytes(&text));
    let mut keys = KeyFormat { fields: spec.key_fields.unwrap_or(1), ..KeyFormat::default() };
    if let Some(separator) = spec.separator {
        let byte = u8::try_from(separator).ok().filter(u8::is_ascii);
        keys.separator = byte.ok_or("separator: expected a single ASCII character")?;
        keys.key_field_separator = keys.separator;
    }
    keys.partition_by(&spec.partition_by.unwrap_or_default())?;
    keys.sort_by(&spec.sort_by.unwrap_or_default())?;
    let job = Job {
        name,
        keys,
        mapper: OneOrMany::program(spec.mapper),
        combiner: OneOrMany::program(spec.combiner),
        reducer: OneOrMany::program(spec.reducer),
        reduces: spec.reduces.unwrap_or(default.reduces),
        env: spec.env,
        attempts: spec.attempts.unwrap_or(attempts),
        idle_timeout_s: spec
            .timeout
            .map_or(Ok(default.idle_timeout_s), |text| parse_seconds(&text))?,
        memory: size(spec.memory, default.memory)?,
        split: size(spec.split, default.split)?,
        per_file: spec.per_file,
        skip_bad: spec.skip_bad.unwrap_or(default.skip_bad),
        ..default
    };
    if job.skip_bad > 0 && matches!(backend, Backend::Spark(_)) {
        return Err("skip_bad is not supported on Spark, which does not report the line \
                    at which a program fails: run the job locally or on the cluster"
            .into());
    }
    let input = match spec.input {
        OneOrMany::One(value) => vec![value],
        OneOrMany::Many(values) => values,
    };
    let recursive = spec.recursive;
    let output = spec.output;
    let files = spec.files;
    if output.trim().is_empty() {
        return Err(
            "the `output` setting is empty: specify a directory that does not exist yet".into()
        );
    }
    let remote = *backend != Backend::Local;
    Ok(JobRequest { job, input, recursive, output, files, base: ".".into(), remote })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_file_is_parsed_or_rejected_with_a_reason() {
        let text = "input = \"logs\"\r\noutput = \"out\"\r\nmapper = \"awk '{print $1}'\"\r\n\
                    reducer = [\"uniq\", \"-c\"]\r\nmemory = \"1GiB\"\r\ntimeout = \"2m\"\r\n";
        let spec = parse(text, "word count", &Backend::Local).unwrap();
        assert_eq!(spec.job.name, "word-count");
        assert_eq!(spec.job.mapper, ["awk", "{print $1}"]);
        assert_eq!(spec.job.reducer, ["uniq", "-c"]);
        assert_eq!(
            (spec.job.memory, spec.job.idle_timeout_s, spec.job.attempts),
            (1 << 30, 120, 2)
        );
        assert_eq!(parse(text, "x", &Backend::Cluster).unwrap().job.attempts, 4);
        let invalid_cases = [
            ("output = \"o\"", "input is missing"),
            ("input = \"i\"\noutput = \"\"", "`output` setting is empty"),
            (
                "input = \"i\"\noutput = \"o\"\nmaper = \"x\"",
                "unknown field \"maper\"; did you mean \"mapper\"?",
            ),
            ("input = \"i\"\noutput = \"o\"\nmemory = \"much\"", "not an amount of memory"),
            (
                "input = 5\noutput = \"o\"",
                "line 1 column 9: expected a string or a list of strings",
            ),
        ];
        for (text, spec) in invalid_cases {
            let reason = parse(text, "x", &Backend::Local).expect_err(spec);
            assert!(reason.contains(spec), "{reason}");
        }
    }
}
