//! Compares single-machine MapReduce with `sort`, mrjob's local runner and PySpark.

use super::servers::fresh_dir;
use super::{build, describe_machine, write_section};
use crate::peers;
use std::fmt::Write;
use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

/// Size of a sort record: ten random letters, a tab, and text.
const RECORD_BYTES: usize = 100;
const KEY_BYTES: usize = 10;
/// Vocabulary size. Lower-numbered words are more frequent.
const VOCABULARY_SIZE: u64 = 50_000;
/// Size of the repeated text block, in bytes.
const BLOCK_BYTES: usize = 16 << 20;
/// Sort buffer per side, in MiB. Synod uses a quarter of a task's memory and runs two tasks.
const SORT_MIB: u64 = 512;
const TASK_MEMORY: &str = "1GiB";

/// Input limit for mrjob, which needs half an hour per GiB.
const MRJOB_MIB: u64 = 64;

/// An awk mapper that counts in its own table, as a shell user would write it.
pub(super) const AWK_MAPPER: &str =
    "{ for (i = 1; i <= NF; i++) n[$i]++ } END { for (w in n) print w \"\\t\" n[w] }";
pub(super) const AWK_REDUCER: &str = "{ n[$1] += $2 } END { for (w in n) print w \"\\t\" n[w] }";
/// The first example in mrjob's documentation.
const MRJOB: &str = "from mrjob.job import MRJob
class Words(MRJob):
    def mapper(self, _, line):
        for word in line.split():
            yield word, 1
    def combiner(self, word, counts):
        yield word, sum(counts)
    def reducer(self, word, counts):
        yield word, sum(counts)
if __name__ == '__main__':
    Words.run()
";
/// The first example in Spark's documentation, with tab-separated output.
const SPARK: &str = "import sys
from operator import add
from pyspark import SparkContext
lines = SparkContext().textFile(sys.argv[1])
counts = lines.flatMap(lambda line: line.split(' ')).map(lambda word: (word, 1)).reduceByKey(add)
counts.map(lambda pair: '%s\\t%d' % pair).saveAsTextFile(sys.argv[2])
";

/// A deterministic xorshift generator.
struct Xorshift(u64);

impl Xorshift {
    fn next(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0
    }
}

pub(super) fn io_error(path: &Path) -> impl Fn(std::io::Error) -> String {
    move |e| format!("{}: {e}", path.display())
}

/// Generates text with twelve words per line.
fn text(bytes: usize) -> Vec<u8> {
    let (mut numbers, mut text) = (Xorshift(7), String::new());
    while text.len() < bytes {
        for at in 0..12 {
            let number = numbers.next();
            // Shrink the vocabulary by a random power of two to get a skewed distribution.
            let word_range = VOCABULARY_SIZE >> (number % 16);
            let end = if at == 11 { '\n' } else { ' ' };
            let _ = write!(text, "w{}{end}", (number >> 8) % word_range.max(1));
        }
    }
    text.into_bytes()
}

/// Writes a file of about `bytes` bytes by repeating one text block.
pub(super) fn write_text(path: &Path, bytes: u64) -> Result<(), String> {
    let text = text(BLOCK_BYTES);
    let mut file = File::create(path).map_err(io_error(path))?;
    let mut left = bytes;
    while left > 0 {
        let part = usize::try_from(left).unwrap_or(BLOCK_BYTES).min(text.len());
        let end = text[..part].iter().rposition(|byte| *byte == b'\n').map_or(part, |at| at + 1);
        file.write_all(&text[..end]).map_err(io_error(path))?;
        left = if part < text.len() { 0 } else { left - part as u64 };
    }
    Ok(())
}

fn write_records(path: &Path, mib: u64) -> Result<(), String> {
    let (text, mut numbers) = (text(1 << 20), Xorshift(11));
    let text: Vec<u8> = text.iter().map(|b| if *b == b'\n' { b' ' } else { *b }).collect();
    let mut file = BufWriter::with_capacity(1 << 20, File::create(path).map_err(io_error(path))?);
    let mut record = [b'\n'; RECORD_BYTES];
    record[KEY_BYTES] = b'\t';
    for _ in 0..(mib << 20) / RECORD_BYTES as u64 {
        let (mut key, from) =
            (numbers.next(), numbers.next() as usize % (text.len() - RECORD_BYTES));
        for byte in &mut record[..KEY_BYTES] {
            *byte = b'a' + (key % 26) as u8;
            key /= 26;
        }
        let value = RECORD_BYTES - KEY_BYTES - 2;
        record[KEY_BYTES + 1..RECORD_BYTES - 1].copy_from_slice(&text[from..from + value]);
        file.write_all(&record).map_err(io_error(path))?;
    }
    file.flush().map_err(io_error(path))
}

/// Runs a command and returns its duration in seconds.
fn time(command: &mut Command) -> Result<f64, String> {
    let started = Instant::now();
    let done = command.stdin(Stdio::null()).output().map_err(|e| format!("{command:?}: {e}"))?;
    let took = started.elapsed().as_secs_f64();
    eprintln!("{took:.1} s: {:?}", command.get_program());
    match done.status.success() {
        true => Ok(took),
        false => Err(format!("{command:?}: {}", String::from_utf8_lossy(&done.stderr))),
    }
}

/// The programs under comparison and their working directory.
struct Sides {
    synod: PathBuf,
    peers: PathBuf,
    dir: PathBuf,
}

impl Sides {
    /// Times a Synod job over a file.
    fn synod(&self, input: &str, more: &str) -> Result<f64, String> {
        let (job, out) = (self.dir.join("job.toml"), self.dir.join("out"));
        let _ = std::fs::remove_dir_all(&out);
        let text = format!("input = {input:?}\noutput = \"out\"\nmemory = {TASK_MEMORY:?}\n{more}");
        std::fs::write(&job, text).map_err(io_error(&job))?;
        time(Command::new(&self.synod).args(["mapreduce", "run"]).arg(&job))
    }

    fn sort(&self) -> Result<f64, String> {
        let mut sort = Command::new("sort");
        sort.env("LC_ALL", "C").args(["--parallel=2", "-o", "sorted", "-T", ".", "records"]);
        time(sort.arg(format!("-S{SORT_MIB}M")).current_dir(&self.dir))
    }

    fn mrjob(&self) -> Result<f64, String> {
        let mut python = Command::new(self.peers.join("mrjob/bin/python3"));
        let flags = ["words.py", "--no-conf", "-r", "local", "--output-dir", "mrjob", "words"];
        time(python.args(flags).env("TMPDIR", &self.dir).current_dir(&self.dir))
    }

    fn spark(&self) -> Result<f64, String> {
        let mut submit = spark(&self.peers, "local[2]");
        time(submit.args(["spark.py", "words", "PySpark"]).current_dir(&self.dir))
    }
}

/// Returns a `spark-submit` command without the job arguments.
pub(super) fn spark(peers: &Path, master: &str) -> Command {
    let bin = peers.join("spark/bin");
    let mut submit = Command::new(bin.join("spark-submit"));
    submit.args(["--master", master, "--conf", "spark.ui.enabled=false"]);
    submit.env("PYSPARK_PYTHON", bin.join("python3")).env("SPARK_LOCAL_IP", "127.0.0.1");
    submit
}

/// Reads a side's word counts, sorted.
pub(super) fn counts(dir: &Path) -> Result<Vec<String>, String> {
    let mut lines = Vec::new();
    for entry in std::fs::read_dir(dir).map_err(io_error(dir))?.flatten() {
        if entry.file_name().to_string_lossy().starts_with("part-") {
            let text = std::fs::read_to_string(entry.path()).map_err(io_error(dir))?;
            // mrjob writes words as JSON.
            lines.extend(text.lines().map(|line| line.replace('"', "")));
        }
    }
    lines.sort();
    Ok(lines)
}

fn mean(values: &[f64]) -> f64 {
    values.iter().sum::<f64>() / values.len() as f64
}

/// Formats a table row from Synod's and the peer's times.
fn row(
    workload: &str,
    mib: u64,
    peer: &str,
    ours: &[f64],
    theirs: &[f64],
    target_ratio: f64,
) -> String {
    let ratios: Vec<f64> = ours.iter().flat_map(|a| theirs.iter().map(move |b| a / b)).collect();
    let (low, high) = ratios.iter().fold((f64::MAX, 0f64), |(l, h), r| (l.min(*r), h.max(*r)));
    let (a, b) = (mean(ours), mean(theirs));
    format!(
        "| {workload} | {mib} | {peer} | {a:.1} | {b:.1} | **{:.2}** ({low:.2} to {high:.2}) | ≤ {target_ratio} |\n",
        a / b
    )
}

/// `cargo xtask compare mapreduce [SORTED COUNTED]`, in MiB.
pub fn mapreduce(root: &Path, args: &[&str]) -> Result<(), String> {
    let mib = |text: &str| text.parse().map_err(|_| format!("{text:?} is no number of MiB"));
    let (sorted, counted) = match args {
        [] => (1_024, 1_024),
        [sorted, counted] => (mib(sorted)?, mib(counted)?),
        _ => return Err("usage: compare mapreduce [MIB-TO-SORT MIB-TO-COUNT]".into()),
    };
    let synod = build(root)?;
    let sides =
        Sides { synod, peers: peers::batch_tools(root)?, dir: fresh_dir(root, "mapreduce")? };
    let mut text = format!(
        "Machine: {}.\n\n\
         - The sort input consists of {RECORD_BYTES}-byte lines with random keys. Synod runs a job without a \
         mapper or reducer, and the peer is `LC_ALL=C sort --parallel=2`.\n\
         - Both sort with a buffer of {SORT_MIB} MiB, and their outputs are identical.\n\
         - For the word count, Synod runs a job with two awk scripts. mrjob 0.7.4 (`-r local`) and PySpark \
         4.3.0 (`local[2]`) each run the first example in their documentation. The counts are identical.\n\
         - The runs are interleaved. The ratio is Synod's time divided by the peer's.\n\n\
         | workload | input, MiB | peer | Synod time, s | peer time, s | ratio (spread) | target ratio |\n\
         |---|---|---|---|---|---|---|\n",
        describe_machine()
    );
    write_records(&sides.dir.join("records"), sorted)?;
    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    for own in [true, false, false, true] {
        match own {
            true => ours.push(sides.synod("records", "")?),
            false => theirs.push(sides.sort()?),
        }
    }
    time(Command::new("cmp").args(["out/part-00000", "sorted"]).current_dir(&sides.dir))?;
    text += &row("sorting", sorted, "sort", &ours, &theirs, 1.2);
    for (name, script) in [("words.py", MRJOB), ("spark.py", SPARK)] {
        std::fs::write(sides.dir.join(name), script).map_err(io_error(&sides.dir))?;
    }
    let programs =
        format!("mapper = [\"awk\", '{AWK_MAPPER}']\nreducer = [\"awk\", '{AWK_REDUCER}']\n");
    for (peer, mib) in [("mrjob", counted.min(MRJOB_MIB)), ("PySpark", counted)] {
        write_text(&sides.dir.join("words"), mib << 20)?;
        let first = sides.synod("words", &programs)?;
        let theirs = if peer == "mrjob" { sides.mrjob()? } else { sides.spark()? };
        let ours = [first, sides.synod("words", &programs)?];
        if counts(&sides.dir.join(peer))? != counts(&sides.dir.join("out"))? {
            return Err(format!("{peer} counts otherwise: see {}", sides.dir.display()));
        }
        text += &row("counting words", mib, peer, &ours, &[theirs], 0.5);
    }
    std::fs::remove_dir_all(&sides.dir).map_err(io_error(&sides.dir))?;
    write_section(&root.join("docs/internals/performance.md"), "compare mapreduce", &text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_inputs_have_the_expected_format() {
        let dir = tempfile::tempdir().unwrap();
        let (records, words) = (dir.path().join("records"), dir.path().join("words"));
        write_records(&records, 1).unwrap();
        let text = std::fs::read_to_string(records).unwrap();
        assert!(
            text.lines()
                .all(|line| line.len() == RECORD_BYTES - 1 && line.find('\t') == Some(KEY_BYTES))
        );
        assert_eq!(text.len(), (1 << 20) / RECORD_BYTES * RECORD_BYTES);
        write_text(&words, 17 << 20).unwrap();
        let text = std::fs::read_to_string(words).unwrap();
        assert!(text.ends_with('\n') && text.len() > 16 << 20 && text.len() <= 18 << 20);
    }
}
