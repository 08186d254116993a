//! Compares word count on one machine: wall time, CPU time and memory of Synod, Hadoop's local
//! runner and Spark.

use super::mapreduce::{io_error, write_text};
use super::servers::{fresh_dir, status_kib};
use super::{build, describe_machine, publish};
use crate::peers;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs::File;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// The memory sampling interval.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// An awk mapper that counts in its own table, as a shell user would write it.
const AWK_MAPPER: &str =
    "{ for (i = 1; i <= NF; i++) n[$i]++ } END { for (w in n) print w \"\\t\" n[w] }";
const AWK_REDUCER: &str = "{ n[$1] += $2 } END { for (w in n) print w \"\\t\" n[w] }";
/// Uses DataFrames, so that no word passes through Python.
const SPARK: &str = "from pyspark.sql import SparkSession, functions as f
lines = SparkSession.builder.getOrCreate().read.text('words')
words = lines.select(f.explode(f.split('value', ' ')).alias('word'))
words.groupBy('word').count().write.csv('out', sep='\\t')
";

/// A side's resource usage.
struct ResourceUsage {
    seconds: f64,
    cpu_s: f64,
    mib: f64,
}

/// Returns the fields of `/proc/PID/stat` as numbers, starting with the state.
fn stat(process: &str) -> Vec<u64> {
    let text = std::fs::read_to_string(format!("/proc/{process}/stat")).unwrap_or_default();
    let fields = text.rsplit_once(')').map_or("", |(_, fields)| fields).split_whitespace();
    fields.map(|field| field.parse().unwrap_or(0)).collect()
}

/// Returns the CPU time of all terminated children and their descendants. Linux reports it in
/// hundredths of a second.
fn children_cpu_s() -> f64 {
    stat("self").iter().skip(13).take(2).sum::<u64>() as f64 / 100.0
}

/// Returns the current memory of a process tree, excluding mapped files.
fn memory_mib(first: u32) -> f64 {
    let mut children: BTreeMap<u64, Vec<u32>> = BTreeMap::new();
    for entry in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if let Ok(process) = name.parse() {
            children.entry(stat(&name).get(1).copied().unwrap_or(0)).or_default().push(process);
        }
    }
    let mut open = vec![first];
    let mut kib = 0.0;
    while let Some(process) = open.pop() {
        kib += status_kib(process, "RssAnon:");
        open.extend(children.remove(&process.into()).unwrap_or_default());
    }
    kib / 1_024.0
}

/// Runs a command in `dir` and measures its resource usage.
fn measure(command: &mut Command, dir: &Path) -> Result<ResourceUsage, String> {
    let path = dir.join("log");
    let log = File::create(&path).map_err(io_error(&path))?;
    command.current_dir(dir).env("LC_ALL", "C").stdin(Stdio::null());
    command.stdout(Stdio::null()).stderr(log);
    let started = Instant::now();
    let before = children_cpu_s();
    let mut mib = 0_f64;
    let mut child = command.spawn().map_err(|e| format!("{command:?}: {e}"))?;
    let status = loop {
        if let Some(status) = child.try_wait().map_err(|e| e.to_string())? {
            break status;
        }
        mib = mib.max(memory_mib(child.id()));
        std::thread::sleep(SAMPLE_INTERVAL);
    };
    if !status.success() {
        return Err(format!("{command:?}: {status}; see {}", path.display()));
    }
    Ok(ResourceUsage {
        seconds: started.elapsed().as_secs_f64(),
        cpu_s: children_cpu_s() - before,
        mib,
    })
}

/// Returns a `spark-submit` command without the job arguments.
fn spark(peers: &Path, master: &str) -> Command {
    let bin = peers.join("spark/bin");
    let mut submit = Command::new(bin.join("spark-submit"));
    submit.args(["--master", master, "--conf", "spark.ui.enabled=false"]);
    submit.env("PYSPARK_PYTHON", bin.join("python3")).env("SPARK_LOCAL_IP", "127.0.0.1");
    submit
}

/// Reads a side's word counts, sorted.
fn counts(dir: &Path) -> Result<Vec<String>, String> {
    let mut lines = Vec::new();
    for entry in std::fs::read_dir(dir).map_err(io_error(dir))?.flatten() {
        if entry.file_name().to_string_lossy().starts_with("part-") {
            let text = std::fs::read_to_string(entry.path()).map_err(io_error(dir))?;
            lines.extend(text.lines().map(str::to_owned));
        }
    }
    lines.sort();
    Ok(lines)
}

/// Returns each side's command, which counts the file `words` into the directory `out`.
fn sides(root: &Path, dir: &Path) -> Result<[(&'static str, Command); 3], String> {
    let peers = peers::batch_tools(root)?;
    for (name, text) in [("count.awk", AWK_MAPPER), ("sum.awk", AWK_REDUCER), ("spark.py", SPARK)] {
        std::fs::write(dir.join(name), text).map_err(io_error(dir))?;
    }
    let job = |mut command: Command| {
        command.args(["-files", "count.awk,sum.awk", "-input", "words", "-output", "out"]);
        command.args(["-mapper", "awk -f count.awk", "-reducer", "awk -f sum.awk"]);
        command
    };
    let mut synod = Command::new(build(root)?);
    synod.args(["hadoop", "jar", "streaming.jar"]);
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let mut hadoop = Command::new("java");
    hadoop.arg("-cp").arg(peers.join("hadoop/lib/*"));
    hadoop.arg("org.apache.hadoop.streaming.HadoopStreaming");
    hadoop.arg(format!("-Dmapreduce.local.map.tasks.maximum={cores}"));
    hadoop.arg(format!("-Dhadoop.tmp.dir={}/hadoop", dir.display()));
    let mut submit = spark(&peers, &format!("local[{cores}]"));
    submit.arg("spark.py");
    Ok([("Synod", job(synod)), ("Hadoop", job(hadoop)), ("Spark", submit)])
}

/// `cargo xtask compare words [MB...]`
pub fn word_count(root: &Path, args: &[&str]) -> Result<(), String> {
    let size =
        |text: &&str| text.parse::<u64>().map_err(|_| format!("{text:?} is not a number of MB"));
    let sizes = if args.is_empty() { &["200", "2000"] } else { args };
    let sizes: Vec<u64> = sizes.iter().map(size).collect::<Result<_, _>>()?;
    let dir = fresh_dir(root, "words")?;
    let mut sides = sides(root, &dir)?;
    let mut text = format!(
        "Machine: {}.\n\n\
         Each tool runs once per input size. All tools produce the same counts.\n\n\
         | input, MB | tool | time, s | time relative to Synod | CPU time, s | peak memory, MiB |\n\
         |---|---|---|---|---|---|\n",
        describe_machine()
    );
    for mb in sizes {
        write_text(&dir.join("words"), mb.saturating_mul(1_000_000))?;
        let mut baseline = None;
        for (name, command) in &mut sides {
            let _ = std::fs::remove_dir_all(dir.join("out"));
            let ResourceUsage { seconds, cpu_s, mib } = measure(command, &dir)?;
            let counted = counts(&dir.join("out"))?;
            let (own_s, wanted) = baseline.get_or_insert_with(|| (seconds, counted.clone()));
            if counted.is_empty() || counted != *wanted {
                return Err(format!("{name}'s counts differ from Synod's; see {}", dir.display()));
            }
            let times = seconds / *own_s;
            let row =
                format!("| {mb} | {name} | {seconds:.1} | {times:.1} | {cpu_s:.1} | {mib:.0} |");
            eprintln!("{row}");
            let _ = writeln!(text, "{row}");
        }
    }
    std::fs::remove_dir_all(&dir).map_err(io_error(&dir))?;
    publish(root, "words", &text)
}
