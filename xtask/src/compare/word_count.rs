//! Compares word count on one machine: wall time, CPU time and memory of Synod, a shell pipeline,
//! Hadoop's local runner and Spark.

use super::mapreduce::{AWK_MAPPER, AWK_REDUCER, counts, io_error, spark, write_text};
use super::servers::{fresh_dir, status_kib};
use super::{build, describe_machine, write_section};
use crate::peers;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs::File;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// The memory sampling interval.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// The shell pipeline. `sort` gets as much memory as two Synod tasks.
const PIPELINE: &str = "mkdir out && tr ' ' '\\n' <words | sort -S 1G -T . | uniq -c \
                        | awk '{ print $2 \"\\t\" $1 }' >out/part-00000";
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
    let (mut open, mut kib) = (vec![first], 0.0);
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
    let (started, before, mut mib) = (Instant::now(), children_cpu_s(), 0_f64);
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

/// Returns each side's command, which counts the file `word_count` into the directory `out`.
fn sides(root: &Path, dir: &Path) -> Result<[(&'static str, Command); 4], String> {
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
    let mut pipeline = Command::new("sh");
    pipeline.args(["-c", PIPELINE]);
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let mut hadoop = Command::new("java");
    hadoop.arg("-cp").arg(peers.join("hadoop/lib/*"));
    hadoop.arg("org.apache.hadoop.streaming.HadoopStreaming");
    hadoop.arg(format!("-Dmapreduce.local.map.tasks.maximum={cores}"));
    hadoop.arg(format!("-Dhadoop.tmp.dir={}/hadoop", dir.display()));
    let mut submit = spark(&peers, &format!("local[{cores}]"));
    submit.arg("spark.py");
    Ok([
        ("Synod", job(synod)),
        ("`sort \\| uniq -c`", pipeline),
        ("Hadoop", job(hadoop)),
        ("Spark", submit),
    ])
}

/// `cargo xtask compare words [MB...]`
pub fn word_count(root: &Path, args: &[&str]) -> Result<(), String> {
    let size =
        |text: &&str| text.parse::<u64>().map_err(|_| format!("{text:?} is no number of MB"));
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
                return Err(format!("{name} counts otherwise: see {}", dir.display()));
            }
            let times = seconds / *own_s;
            let row =
                format!("| {mb} | {name} | {seconds:.1} | {times:.1} | {cpu_s:.1} | {mib:.0} |");
            eprintln!("{row}");
            let _ = writeln!(text, "{row}");
        }
    }
    std::fs::remove_dir_all(&dir).map_err(io_error(&dir))?;
    write_section(&root.join("docs/internals/performance.md"), "compare words", &text)
}
