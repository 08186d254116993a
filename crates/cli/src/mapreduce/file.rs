//! TOML job files for `synod mapreduce`. Unknown fields are rejected by name.

use super::Back;
use crate::job::{bytes, seconds};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::path::Path;
use synod_base::text_of;
use synod_mapreduce::{Job, Keys, words};
use synod_server::toml_file;
use synod_streaming::{Refused, Wanted};

/// Maximum file size in bytes.
const BYTES_MAX: u64 = 1 << 20;
/// Default attempts for local runs. Failures repeat there; one retry finds the bad line.
const ATTEMPTS_HERE: u32 = 2;

/// A string or a list of strings.
#[derive(Deserialize)]
#[serde(untagged, expecting = "a text or a list of texts is expected here")]
enum Texts {
    One(String),
    Many(Vec<String>),
}

impl Texts {
    /// Returns a command line: a list is used as is, and a string is split into arguments.
    fn program(program: Option<Texts>) -> Vec<String> {
        match program {
            Some(Texts::One(line)) => words(&line),
            Some(Texts::Many(words)) => words,
            None => Vec::new(),
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct JobFile {
    name: Option<String>,
    input: Texts,
    #[serde(default)]
    recursive: bool,
    output: String,
    mapper: Option<Texts>,
    combiner: Option<Texts>,
    reducer: Option<Texts>,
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
pub fn read(path: &Path, back: &Back) -> Result<Wanted, Refused> {
    let at = |e: &dyn std::fmt::Display| format!("{}: {e}", path.display());
    let size = std::fs::metadata(path).map_err(|e| Refused::Io(at(&e)))?.len();
    if size > BYTES_MAX {
        let why = format!("it has {size} bytes; a job file has at most {BYTES_MAX}");
        return Err(Refused::Settings(at(&why)));
    }
    let text = std::fs::read(path).map_err(|e| Refused::Io(at(&e)))?;
    let text = text_of(&text).map_err(|why| Refused::Settings(at(&why)))?;
    let name = path.file_stem().unwrap_or_default().to_string_lossy();
    let mut wanted = parse(&text, &name, back).map_err(|e| Refused::Settings(at(&e)))?;
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    let folder = folder.unwrap_or(Path::new("."));
    wanted.base = folder.canonicalize().map_err(|e| Refused::Io(at(&e)))?;
    Ok(wanted)
}

/// Sanitizes a string, such as a file name, into a valid job name.
pub fn job_name(text: &str) -> String {
    let plain = |c: char| if c.is_ascii_alphanumeric() || "._-".contains(c) { c } else { '-' };
    text.chars().take(40).map(plain).collect()
}

fn parse(text: &str, file: &str, back: &Back) -> Result<Wanted, String> {
    let wanted: JobFile = toml_file::parse(text)?;
    let usual = Job::default();
    let name = wanted.name.filter(|name| !name.is_empty()).unwrap_or_else(|| job_name(file));
    let attempts = if *back == Back::Local { ATTEMPTS_HERE } else { usual.attempts };
    let size = |text: Option<String>, usual| text.map_or(Ok(usual), |text| bytes(&text));
    let mut keys = Keys { fields: wanted.key_fields.unwrap_or(1), ..Keys::default() };
    if let Some(separator) = wanted.separator {
        let byte = u8::try_from(separator).ok().filter(u8::is_ascii);
        keys.separator = byte.ok_or("separator: it is one character of ASCII")?;
        keys.inner = keys.separator;
    }
    keys.partition_by(&wanted.partition_by.unwrap_or_default())?;
    keys.sort_by(&wanted.sort_by.unwrap_or_default())?;
    let job = Job {
        name,
        keys,
        mapper: Texts::program(wanted.mapper),
        combiner: Texts::program(wanted.combiner),
        reducer: Texts::program(wanted.reducer),
        reduces: wanted.reduces.unwrap_or(usual.reduces),
        env: wanted.env,
        attempts: wanted.attempts.unwrap_or(attempts),
        quiet_s: wanted.timeout.map_or(Ok(usual.quiet_s), |text| seconds(&text))?,
        memory: size(wanted.memory, usual.memory)?,
        split: size(wanted.split, usual.split)?,
        per_file: wanted.per_file,
        pairs: usual.pairs,
        offsets: usual.offsets,
        lines_each: usual.lines_each,
        skip_bad: wanted.skip_bad.unwrap_or(usual.skip_bad),
    };
    if job.skip_bad > 0 && matches!(back, Back::Spark(_)) {
        return Err(
            "skip_bad: Spark does not tell at which line a program fails; run the job here or \
                    on the cluster"
                .into(),
        );
    }
    let input = match wanted.input {
        Texts::One(one) => vec![one],
        Texts::Many(many) => many,
    };
    let (recursive, output, files) = (wanted.recursive, wanted.output, wanted.files);
    if output.trim().is_empty() {
        return Err("output is empty: name a folder that is not there yet".into());
    }
    let elsewhere = *back != Back::Local;
    Ok(Wanted { job, input, recursive, output, files, base: ".".into(), elsewhere })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_as_people_write_it() {
        let text = "input = \"logs\"\r\noutput = \"out\"\r\nmapper = \"awk '{print $1}'\"\r\n\
                    reducer = [\"uniq\", \"-c\"]\r\nmemory = \"1GiB\"\r\ntimeout = \"2m\"\r\n";
        let wanted = parse(text, "word count", &Back::Local).expect("a job");
        assert_eq!(wanted.job.name, "word-count");
        assert_eq!(wanted.job.mapper, ["awk", "{print $1}"]);
        assert_eq!(wanted.job.reducer, ["uniq", "-c"]);
        assert_eq!((wanted.job.memory, wanted.job.quiet_s, wanted.job.attempts), (1 << 30, 120, 2));
        assert_eq!(parse(text, "x", &Back::Cluster).expect("a job").job.attempts, 4);
        let bad = [
            ("output = \"o\"", "input is missing"),
            ("input = \"i\"\noutput = \"\"", "output is empty"),
            (
                "input = \"i\"\noutput = \"o\"\nmaper = \"x\"",
                "\"maper\" is not known here: is \"mapper\" meant?",
            ),
            ("input = \"i\"\noutput = \"o\"\nmemory = \"much\"", "no amount of memory"),
            ("input = 5\noutput = \"o\"", "line 1 column 9: a text or a list of texts"),
        ];
        for (text, wanted) in bad {
            let why = parse(text, "x", &Back::Local).expect_err(wanted);
            assert!(why.contains(wanted), "{why}");
        }
    }
}
