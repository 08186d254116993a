//! Compares Synod with Hadoop's local runner: the same arguments and input must produce the same
//! files. The jobs come from `hadoop/jobs.txt` and from mrjob's examples.
//!
//! With `SYNOD_KINDS=all`, all of them run, also on a cluster and on Spark.

use crate::common::{Cluster, peers, synod_binary};
use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

const JOBS: &str = include_str!("hadoop/jobs.txt");
const SORTED: &str = "-D mapreduce.job.output.key.comparator.class=\
                      org.apache.hadoop.mapreduce.lib.partition.KeyFieldBasedComparator";
const PARTITIONER: &str = "-partitioner org.apache.hadoop.mapred.lib.KeyFieldBasedPartitioner";
/// The jobs that always run on a cluster and on Spark too.
const EVERYWHERE: [&str; 2] = ["no-options", "lines-each"];
/// mrjob's deterministic, streaming-only examples, with their flags. The first two always run.
const EXAMPLES: [&str; 9] = [
    "mr_most_used_word.py",
    // Its output depends on the order of a key's values (float addition) and on set iteration
    // order.
    "mr_text_classifier.py -D stream.num.map.output.key.fields=2 --cmdenv PYTHONHASHSEED=0",
    "mr_count_lines_right.py",
    "mr_grep.py -e the",
    "mr_log_sampler.py --sample-size 100000",
    "mr_next_word_stats.py",
    "mr_wc.py",
    "mr_word_freq_count.py",
    "mr_words_containing_u_freq_count.py",
];

fn is_all() -> bool {
    std::env::var("SYNOD_KINDS").is_ok_and(|kinds| kinds == "all")
}

/// A cluster that runs jobs, and their working directory.
struct Bench {
    cluster: Cluster,
    dir: PathBuf,
}

impl Bench {
    fn new() -> Bench {
        let cluster = Cluster::with_settings(if is_all() { 3 } else { 1 }, &["--jobs"]);
        let dir = cluster.dir().join("jobs");
        std::fs::create_dir(&dir).unwrap();
        Bench { cluster, dir }
    }

    fn try_shell(&self, script: &str) -> Output {
        let peers = peers();
        let own = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cluster/hadoop");
        let path = std::env::var("PATH").unwrap_or_default();
        let path = format!("{0}/spark/bin:{path}", peers.display());
        let java = format!("java -XX:TieredStopAtLevel=1 -cp {}/hadoop/lib/*:.", peers.display());
        let mut shell = Command::new("sh");
        shell.args(["-c", script]).current_dir(&self.dir).env("LC_ALL", "C.UTF-8");
        shell.envs([("PATH", &*path), ("JAVA", &java), ("SYNOD", synod_binary())]);
        shell.envs([("FILES", "-files course.py"), ("SORTED", SORTED), ("PARTED", PARTITIONER)]);
        shell.env("OWN", own).env("PEERS", peers).env("SYNOD_HDFS", self.dir.join("hdfs"));
        shell.env("SYNOD_ENDPOINTS", self.cluster.endpoints()).output().unwrap()
    }

    fn shell(&self, script: &str) -> Vec<u8> {
        let done = self.try_shell(script);
        assert!(done.status.success(), "{script}\n{}", String::from_utf8_lossy(&done.stderr));
        done.stdout
    }

    /// Returns the output files, without markers and checksums.
    fn parts(&self, output: &str) -> BTreeMap<String, String> {
        let files = std::fs::read_dir(self.dir.join(output)).unwrap().flatten();
        let files = files.map(|file| (file.file_name().into_string().unwrap(), file.path()));
        let parts = files.filter(|(name, _)| !name.starts_with(['_', '.']));
        parts.map(|(name, path)| (name, std::fs::read_to_string(path).unwrap())).collect()
    }
}

fn back_ends(everywhere: bool) -> &'static [&'static str] {
    if everywhere || is_all() { &["local", "cluster", "spark:local[2]"] } else { &["local"] }
}

#[test]
fn jobs_match_hadoop_output_or_are_explicitly_rejected() {
    let bench = Bench::new();
    bench.shell("cp $OWN/course.py . && python3 course.py inputs");
    let jobs =
        JOBS.lines().filter(|line| !line.starts_with('#')).filter_map(|l| l.split_once(": "));
    let (refused, taken): (Vec<_>, Vec<_>) = jobs.partition(|(_, words)| words.contains(" => "));
    let job_args: Vec<String> =
        taken.iter().map(|(name, words)| format!("{words} -output hadoop/{name} ::")).collect();
    bench.shell(&format!("$JAVA $OWN/Jobs.java {}", job_args.join(" ")));
    let mut mismatches = Vec::new();
    for (name, words) in &taken {
        let expected = bench.parts(&format!("hadoop/{name}"));
        assert_eq!(expected.values().all(String::is_empty), *name == "empty", "{name}");
        for (number, on) in back_ends(EVERYWHERE.contains(name)).iter().enumerate() {
            let output = format!("{name}.{number}");
            bench
                .shell(&format!("$SYNOD hadoop jar x -D 'synod.on={on}' {words} -output {output}"));
            if bench.parts(&output) != expected {
                mismatches.push(format!("{name} on {on}"));
            }
        }
    }
    assert!(mismatches.is_empty(), "these differ from Hadoop's: {mismatches:?}");
    for (name, line) in &refused {
        let (words, wanted) = line.split_once(" => ").expect("the separator is present");
        let done = bench.try_shell(&format!("$SYNOD hadoop jar x {words} -output {name}"));
        let message = String::from_utf8_lossy(&done.stderr);
        assert!(done.status.code() == Some(3) && message.contains(wanted), "{name}: {message}");
    }
    println!("{} jobs are equal, {} are refused", taken.len(), refused.len());
}

#[test]
fn mrjob_examples_match_hadoop_output() {
    let bench = Bench::new();
    // Synod handles the file commands for Hadoop too, because each JVM start takes seconds.
    let judge = format!(
        "#!/bin/sh\n[ $1 = jar ] || exec {} hadoop \"$@\"\nshift 2\nexec $JAVA Jobs \"$@\" ::\n",
        synod_binary()
    );
    std::fs::write(bench.dir.join("judge"), judge).unwrap();
    std::fs::set_permissions(bench.dir.join("judge"), PermissionsExt::from_mode(0o755)).unwrap();
    bench.shell(
        "javac -cp \"$PEERS/hadoop/lib/*\" -d . $OWN/Jobs.java && ln -s $SYNOD hadoop && touch any.jar \
         && cp -r $PEERS/mrjob/lib/*/site-packages/mrjob/examples .",
    );
    for (number, example) in EXAMPLES.iter().enumerate().take(if is_all() { usize::MAX } else { 2 })
    {
        let lines = |how: &str| {
            let python = "$PEERS/mrjob/bin/python3";
            let printed = bench.shell(&format!(
                "{python} examples/{example} --no-conf -r hadoop --hadoop-streaming-jar any.jar \
                 --python-bin {python} --no-bootstrap-mrjob --no-read-logs {how} examples/docs-to-classify/*"
            ));
            let printed = String::from_utf8(printed).unwrap();
            let mut lines: Vec<String> = printed.lines().map(str::to_owned).collect();
            lines.sort();
            lines
        };
        let expected = lines("--hadoop-bin $PWD/judge --hadoop-tmp-dir file://$PWD/judged");
        assert!(!expected.is_empty(), "{example}");
        for on in back_ends(number == 0) {
            let actual = lines(&format!("--hadoop-bin $PWD/hadoop -D 'synod.on={on}'"));
            let other = actual.iter().zip(&expected).find(|(actual, expected)| actual != expected);
            assert!(actual == expected, "{example} on {on}: {other:?}");
            println!("{example} on {on}: {} lines are equal", actual.len());
        }
    }
}
