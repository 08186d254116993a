//! Many kinds of MapReduce jobs produce the same bytes locally, on a cluster, on real Spark, and
//! with `cat | mapper | sort | reducer`.

use crate::common;
use crate::common::synod_binary;

use crate::jobs::Worker;
use crate::objects::{Aws, url};
use common::{Cluster, output};
use std::fs::Permissions;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use synod_testkit::{require_root, scaled};

/// A kind of job: its programs, and its settings other than input and output.
#[derive(Clone, Copy)]
pub struct Kind {
    pub name: &'static str,
    pub settings: &'static str,
    pub map: &'static str,
    pub reduce: &'static str,
}

pub const SUM: &str = "awk -F '\\t' '$1 != k { if (NR > 1) print k \"\\t\" n; k = $1 \"\"; n = 0 } \
                   { n += $2 } END { if (NR) print k \"\\t\" n }'";

const KINDS: [Kind; 13] = [
    Kind {
        name: "secondary",
        settings: "key_fields = 2\nsort_by = \"-k1,1 -k2,2nr\"",
        map: "awk '{ print $1 \"\\t\" substr($2, 2) \"\\t\" $3 }'",
        reduce: "awk -F '\\t' '$1 != k { print $0; k = $1 }'",
    },
    Kind { name: "unsorted", settings: "reduces = 0", map: "sed 's/ /\\t/'", reduce: "" },
    Kind {
        name: "count",
        settings: "split = \"20K\"",
        map: "tr -cs '[:alnum:]' '\\n' | awk 'NF { print $0 \"\\t1\" }'",
        reduce: SUM,
    },
    Kind { name: "sort", settings: "", map: "", reduce: "" },
    Kind {
        name: "parts",
        settings: "reduces = 3\nsplit = \"50K\"",
        map: "awk '{ print $1 \"\\t\" $2 }'",
        reduce: "cat",
    },
    Kind {
        name: "join",
        settings: "",
        map: "awk -F, '{ print $1 \"\\t\" $2 }'",
        reduce: "awk -F '\\t' '$1 != k { k = $1; v = \"\" } { v = v $2 \";\"; print k \"\\t\" v }'",
    },
    Kind { name: "binary", settings: "", map: "cat", reduce: "cat" },
    Kind { name: "empty", settings: "", map: "cat", reduce: "cat; cat" },
    Kind {
        name: "hot",
        settings: "split = \"50K\"",
        map: "awk '{ print ($1 ~ /7/ ? $1 : \"hot\") \"\\t\" $2 }'",
        reduce: "awk -F '\\t' '{ print $2 \"\\t\" $1 }'",
    },
    Kind { name: "lines", settings: "", map: "cat", reduce: "" },
    Kind {
        name: "packed",
        settings: "",
        map: "sed 's/ /\\t/'",
        reduce: "uniq -c | sed 's/^ *//; s/ /\\t/'",
    },
    Kind {
        name: "combined",
        settings: "combiner = [\"sh\", \"sum.sh\"]\nfiles = [\"sum.sh\"]",
        map: "awk '{ print $1 \"\\t\" 1 }'",
        reduce: SUM,
    },
    Kind {
        name: "many",
        settings: "",
        map: "awk '{ print length($0) \"\\t\" $0 }'",
        reduce: "cat",
    },
];

/// Writes the input files for a kind of job. The reference pipeline reads the same files.
fn input(dir: &Path, name: &str) {
    let write = |file: &str, bytes: &[u8]| {
        std::fs::write(dir.join("in").join(file), bytes).unwrap();
    };
    let words = |from: usize, to: usize| -> String {
        (from..to).map(|n| format!("w{} x{} y\t{n}\n", n * n % 97, n % 1_009)).collect()
    };
    match name {
        "join" => {
            write("names", b"1,ann\n2,bob\n3,eve\n");
            write("towns", b"3,rome\r\n1,oslo\r\n4,bonn");
        }
        "binary" => {
            let line = |n: usize| {
                let byte = |at: usize| ((n * 31 + at * 7) % 256) as u8;
                let bytes = (0..n % 40).map(byte).filter(|b| !b"\r\n\t".contains(b));
                [&bytes.collect::<Vec<u8>>()[..], b"\t", &n.to_le_bytes()[..1], b"\n"].concat()
            };
            let lines = (0..3_000).filter(|n| !b"\r\n".contains(&(*n as u8)));
            write("bytes", &lines.flat_map(line).collect::<Vec<u8>>());
        }
        "empty" => write("nothing", b""),
        "lines" => {
            write("dos", b"\xef\xbb\xbfa\tone\r\nb\ttwo\r\n\t\r\n");
            write("mac", b"c\t1\rb\t2\ra\t3");
        }
        "packed" => {
            for (program, file, from) in [("gzip", "a", 0), ("bzip2", "b", 4_000)] {
                write(file, words(from, from + 5_000).as_bytes());
                let path = dir.join("in").join(file).display().to_string();
                assert!(output(Path::new(program), &[&path]).0, "{program}");
            }
        }
        "many" => (0..40).for_each(|n| write(&format!("{n:02}"), words(n, n + 9).as_bytes())),
        "unsorted" => write("a", words(0, 3_000).as_bytes()),
        _ => {
            write("a", words(0, 4_000).as_bytes());
            write("b", words(2_000, 9_000).as_bytes());
        }
    }
}

/// Builds the command that runs a job on the given backend.
pub fn command(dir: &Path, kind: &Kind, (input, out): (&str, &str), on: &str) -> Command {
    let program = |name: &str, script: &str| match script {
        "" => String::new(),
        _ => format!("{name} = [\"sh\", \"-c\", '''{script}''']\n"),
    };
    let map = program("mapper", kind.map);
    let reduce = program("reducer", kind.reduce);
    let text = format!("input = \"{input}\"\noutput = \"{out}\"\n{map}{reduce}{}\n", kind.settings);
    let file = dir.join(format!("{}.toml", name_of(on)));
    std::fs::write(&file, text).unwrap();
    std::fs::write(dir.join("sum.sh"), SUM).unwrap();
    let spark = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/peers/spark/bin");
    let path = format!("{}:{}", spark.display(), std::env::var("PATH").unwrap_or_default());
    let mut command = Command::new(synod_binary());
    command.args(["mapreduce", "run"]).arg(file).args(["--on", on]).env("PATH", path);
    command
}

/// Returns the backend's name, such as `spark` for `spark:local[2]`.
fn name_of(on: &str) -> &str {
    on.split([':', '[']).next().unwrap_or(on)
}

/// Runs a job on the given backend, and returns its concatenated output parts.
pub fn run(dir: &Path, kind: &Kind, on: &str, extra: &[&str]) -> Vec<u8> {
    let out = format!("out-{}", name_of(on));
    let done = command(dir, kind, ("in", &out), on).args(extra).output().unwrap();
    assert!(done.status.success(), "{} on {on}: {done:?}", kind.name);
    let part = |n: usize| std::fs::read(dir.join(&out).join(format!("part-{n:05}")));
    let parts: Vec<Vec<u8>> = (0..).map_while(|n| part(n).ok()).collect();
    assert_eq!(parts.len(), if kind.name == "parts" { 3 } else { 1 }, "{}", kind.name);
    parts.concat()
}

/// Whether a job's output matches the reference pipeline's. With several parts, each is sorted
/// separately.
fn is_right(kind: &Kind, output: &[u8], expected: &[u8]) -> bool {
    let sorted = |bytes: &[u8]| {
        let mut lines: Vec<Vec<u8>> = bytes.split(|b| *b == b'\n').map(<[u8]>::to_vec).collect();
        lines.sort();
        lines
    };
    if kind.name == "parts" { sorted(output) == sorted(expected) } else { output == expected }
}

/// Returns the output of the reference shell pipeline. `sort` determines the order of lines with
/// only a tab.
pub fn pipeline(dir: &Path, kind: &Kind) -> Vec<u8> {
    let script = "for f in in/*; do
            case $f in *.gz) gzip -dc $f;; *.bz2) bzip2 -dc $f;; *) cat $f; echo;; esac
        done | sed 's/^\\xef\\xbb\\xbf//; s/\\r$//' | tr '\\r' '\\n' | sed '/^$/d' | sh -c \"$0\" |
        $2 | sh -c \"$1\"";
    let sort = match kind.name {
        "unsorted" => "cat",
        "secondary" => "sort -s -t\t -k1,1 -k2,2nr",
        _ => "sort -s -t\t -k1,1",
    };
    let or_cat = |script: &'static str| if script.is_empty() { "cat" } else { script };
    let mut shell = Command::new("sh");
    // Split the sort command on spaces only, to preserve its tab argument.
    let script = format!("IFS=' '; {script}");
    shell.args(["-c", &script, or_cat(kind.map), or_cat(kind.reduce), sort]).env("LC_ALL", "C");
    shell.current_dir(dir).output().unwrap().stdout
}

pub fn job_dir(parent: &Path, kind: &Kind) -> PathBuf {
    let dir = parent.join(kind.name);
    std::fs::create_dir_all(dir.join("in")).unwrap();
    input(&dir, kind.name);
    dir
}

#[test]
fn local_and_cluster_output_match_shell_pipeline() {
    let cluster = Cluster::with_settings(3, &["--jobs", "--job-session-ttl-s", "20"]);
    let endpoints = ["--endpoints", &cluster.endpoints()];
    for kind in &KINDS {
        let dir = job_dir(cluster.dir(), kind);
        let expected = pipeline(&dir, kind);
        assert_eq!(expected.is_empty(), kind.name == "empty", "{}", kind.name);
        let local = run(&dir, kind, "local", &[]);
        assert!(is_right(kind, &local, &expected), "{} is another here", kind.name);
        let on_cluster = run(&dir, kind, "cluster", &endpoints);
        assert!(on_cluster == local, "{} is another on the cluster", kind.name);
    }
}

/// The job's machines share nothing but the cluster's object store.
#[test]
fn jobs_read_and_write_s3_buckets() {
    let cluster = Cluster::with_settings(3, &["--jobs", "--listen-s3-urls", "http://127.0.0.1:0"]);
    let aws = Aws::new(&cluster);
    let url = url(&cluster, 0);
    aws.s3(&url, &["mb", "s3://work"]);
    let endpoints = ["--endpoints", &cluster.endpoints()];
    for name in ["secondary", "packed", "unsorted"] {
        let kind = KINDS.iter().find(|kind| kind.name == name).unwrap();
        let dir = job_dir(cluster.dir(), kind);
        let expected = pipeline(&dir, kind);
        let from = dir.join("in");
        let input = format!("s3://work/{name}/in");
        aws.s3(&url, &["cp", "--recursive", &from.display().to_string(), &input]);
        let pattern = format!("s3://work/{}*/in", &name[..2]);
        for on in ["local", "cluster", "spark:local[2]"] {
            let output = format!("s3://work/{name}/out-{}", name_of(on));
            let extra = if on == "cluster" { &endpoints[..] } else { &[] };
            let mut command = command(&dir, kind, (&pattern, &output), on);
            command.args(extra).env("AWS_ENDPOINT_URL", &url).envs(aws.keys.iter().cloned());
            command.env("TMPDIR", dir.join("work"));
            let done = command.output().unwrap();
            assert!(done.status.success(), "{name} on {on}: {done:?}");
            let download_dir = dir.join(format!("back-{}", name_of(on)));
            aws.s3(&url, &["cp", "--recursive", &output, &download_dir.display().to_string()]);
            let part = std::fs::read(download_dir.join("part-00000")).unwrap();
            assert!(part == expected, "{name} is another on {on}");
            assert!(
                download_dir.join("_SUCCESS").exists() && !download_dir.join("_temporary").exists()
            );
            // A rerun refuses to overwrite the existing output.
            assert_eq!(command.output().unwrap().status.code(), Some(4));
        }
    }
}

/// As the manual recommends, the worker runs as a separate Unix user.
#[test]
fn workers_run_as_another_user() {
    const NOBODY: u32 = 65_534;
    require_root("start a worker as another user");
    let cluster = Cluster::with_settings(3, &["--allow-everybody"]);
    let endpoints = ["--endpoints", &cluster.endpoints()];
    let worker_dir = cluster.dir().with_extension("worker");
    std::fs::create_dir(&worker_dir).unwrap();
    chown(&worker_dir, Some(NOBODY), Some(NOBODY)).unwrap();
    let listen = format!("127.0.0.1:{}", common::free_ports(1)[0]);
    let mut worker = Command::new(synod_binary());
    worker.args(["worker", "--name", "w", "--listen", &listen, "--data-dir"]).arg(&worker_dir);
    worker.args(endpoints).uid(NOBODY).gid(NOBODY).current_dir("/");
    let worker = Worker(worker.stderr(Stdio::null()).spawn().unwrap());
    let kind = KINDS.iter().find(|kind| kind.name == "combined").unwrap();
    let dir = job_dir(cluster.dir(), kind);
    let open = |mode| std::fs::set_permissions(cluster.dir(), Permissions::from_mode(mode));
    open(0o700).unwrap();
    let mut closed = command(&dir, kind, ("in", "out-cluster"), "cluster");
    let closed = closed.args(endpoints).output().unwrap();
    let error = String::from_utf8_lossy(&closed.stderr);
    let barrier = format!("user nobody cannot access directory {}", cluster.dir().display());
    assert!(error.contains(&barrier), "{error}");
    open(0o711).unwrap();
    assert!(run(&dir, kind, "cluster", &endpoints) == pipeline(&dir, kind));
    // The submitter owns the files that the worker wrote.
    let part = std::fs::metadata(dir.join("out-cluster/part-00000")).unwrap();
    assert_eq!((part.uid(), part.mode() & 0o777), (0, 0o644));
    drop(worker);
    std::fs::remove_dir_all(worker_dir).expect("the directory is removed");
}

/// Waits until a task is running, and returns its node.
pub fn until_runs(cluster: &Cluster) -> usize {
    let started = Instant::now();
    loop {
        let endpoint = cluster.endpoint(0);
        let keys = output(
            Path::new(synod_binary()),
            &["get", "--prefix", "synod/job/", "--endpoints", &endpoint],
        );
        let runs = |i: &usize| keys.1.contains(&format!("\"state\":\"running\",\"node\":\"n{i}\""));
        if let Some(busy) = (0..3).find(runs) {
            return busy;
        }
        assert!(started.elapsed() < scaled(Duration::from_secs(30)), "nothing runs: {keys:?}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Spark starts slowly. Without `SYNOD_KINDS=all`, only the jobs that differ most from Spark's
/// native behaviour run.
#[test]
fn spark_output_matches_shell_pipeline() {
    let temp_dir = tempfile::tempdir().unwrap();
    let default_kinds = ["secondary", "unsorted", "binary", "lines"];
    let run_all = std::env::var("SYNOD_KINDS").is_ok_and(|kinds| kinds == "all");
    for kind in KINDS.iter().filter(|kind| run_all || default_kinds.contains(&kind.name)) {
        let dir = job_dir(temp_dir.path(), kind);
        let expected = pipeline(&dir, kind);
        let on_cluster = run(&dir, kind, "spark:local[2]", &[]);
        assert!(is_right(kind, &on_cluster, &expected), "{} is another", kind.name);
        if kind.name == "parts" {
            assert!(on_cluster == run(&dir, kind, "local", &[]), "its lines are in other parts");
        }
    }
}

/// The introductory job from mrjob's documentation. The test also derives a failing job from it.
const WORDS: &str = "from mrjob.job import MRJob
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

#[test]
fn mrjob_runs_jobs_through_hadoop_cli() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path();
    std::os::unix::fs::symlink(synod_binary(), dir.join("hadoop")).unwrap();
    let lines: String = (0..2_000).map(|n| format!("w{} all\n", n % 50)).collect();
    for (name, text) in [("words.py", WORDS), ("in.txt", &lines), ("any.jar", "")] {
        std::fs::write(dir.join(name), text).unwrap();
    }
    let python = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/peers/mrjob/bin");
    let inherited_path = std::env::var("PATH").unwrap_or_default();
    let path = format!("{}:{}:{inherited_path}", dir.display(), python.display());
    let mrjob = |runner: &[&str]| {
        let mut command = Command::new(python.join("python3"));
        command.args(["words.py", "in.txt", "--no-conf"]).args(runner).current_dir(dir);
        command.env("PATH", &path).env("HADOOP_HOME", dir);
        command.env("SYNOD_HDFS", dir.join("hdfs")).output().unwrap()
    };
    let sorted = |bytes: &[u8]| {
        let mut lines: Vec<Vec<u8>> = bytes.split(|b| *b == b'\n').map(<[u8]>::to_vec).collect();
        lines.sort();
        lines
    };
    let hadoop = ["-r", "hadoop", "--hadoop-streaming-jar", "any.jar"];
    let done = mrjob(&hadoop);
    assert!(done.status.success(), "{done:?}");
    assert_eq!(sorted(&done.stdout), sorted(&mrjob(&["-r", "inline"]).stdout));
    assert_eq!(sorted(&done.stdout).len(), 52);
    let failing_script = WORDS.replace("yield word, 1", "yield word, 1 / (word != 'w7')");
    std::fs::write(dir.join("words.py"), failing_script).unwrap();
    let failed = String::from_utf8_lossy(&mrjob(&hadoop).stderr).into_owned();
    let cause = failed.split("Probable cause of failure").nth(1).unwrap();
    assert!(cause.contains("up to line 8 of") && cause.contains("ZeroDivisionError"), "{failed}");
}
