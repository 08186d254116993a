//! Compares local jobs with the same programs in a pipeline: `cat | mapper | sort | reducer`.

mod fixtures;

use fixtures::{Fixture, finish, program};
use std::collections::BTreeMap;
use std::io::Write;
use synod_mapreduce::{FailureCause, Job, JobStatus, Phase, TaskTracker};
use synod_mapreduce_runner::{CancelHandle, JobError, TaskContext, locate_line};

/// The word count mapper and reducer.
const COUNT: [&str; 2] = [
    "tr -cs '[:alnum:]' '\\n' | awk 'NF { print $0 \"\\t1\" }'",
    "awk -F '\\t' '$1 != k { if (NR > 1) print k \"\\t\" n; k = $1 \"\"; n = 0 } { n += $2 }
        END { if (NR) print k \"\\t\" n }'",
];

fn counts() -> Job {
    Job { mapper: program(COUNT[0]), reducer: program(COUNT[1]), ..Fixture::job() }
}

#[test]
fn word_count_matches_a_pipeline_for_any_split() {
    let fixture = Fixture::new();
    let text: String = (0..20_000).map(|n| format!("w{} w{} x\n", n % 97, n % 1_009)).collect();
    fixture.input("a.txt", text.as_bytes());
    fixture.input("b.txt", b"the last line has no end");
    fixture.input("c.txt", b"");
    fixture.input("_skipped", b"not read");
    let expected = fixture.pipeline(COUNT[0], COUNT[1]);
    assert!(expected.starts_with(b"end\t1\n"), "{}", String::from_utf8_lossy(&expected));
    for split in [1 << 30, 10_000] {
        let job = Job { split, ..counts() };
        assert_eq!(fixture.run(&job).unwrap().parts, std::slice::from_ref(&expected), "{split}");
    }
    let parts = fixture.run(&Job { reduces: 3, ..counts() }).unwrap().parts;
    let lines_of = |part: &'_ Vec<u8>| -> Vec<Vec<u8>> {
        part.split_inclusive(|b| *b == b'\n').map(<[u8]>::to_vec).collect()
    };
    assert!(parts.len() == 3 && parts.iter().all(|part| lines_of(part).is_sorted()));
    let mut lines: Vec<Vec<u8>> = parts.iter().flat_map(lines_of).collect();
    lines.sort_unstable();
    assert_eq!(lines.concat(), expected);
}

#[test]
fn lines_are_sorted_by_several_fields() {
    let fixture = Fixture::new();
    let mut rng = synod_base::Rng::new(3);
    let mut line = |_| {
        let numbers = [rng.below(20), rng.below(900), rng.below(9)];
        format!("k{}\t-{}.{}\tv{}\n", numbers[0], numbers[1], numbers[2], numbers[2])
    };
    fixture.input("a", (0..5_000).map(&mut line).collect::<String>().as_bytes());
    fixture.input("b", (0..5_000).map(line).collect::<String>().as_bytes());
    let mut job = Job { mapper: program("cat"), ..Fixture::job() };
    job.keys.fields = 2;
    job.keys.sort_by("-k1,1r -k2,2n").unwrap();
    let script = "cat in/a in/b | LC_ALL=C sort -s -t \"$(printf '\\t')\" -k1,1r -k2,2n";
    let expected = fixture.shell(script);
    assert!(fixture.run(&job).unwrap().parts == [expected], "the order is another");
    // All lines with the same first field go to one reducer.
    job.keys.partition_by("-k1,1").unwrap();
    let parts = fixture.run(&Job { reduces: 4, ..job }).unwrap().parts;
    let keys = |part: &Vec<u8>| -> std::collections::BTreeSet<Vec<u8>> {
        let lines = part.split(|b| *b == b'\n').filter(|line| !line.is_empty());
        lines.filter_map(|line| line.split(|b| *b == b'\t').next().map(<[u8]>::to_vec)).collect()
    };
    assert_eq!(parts.iter().map(|part| keys(part).len()).sum::<usize>(), 20);
    assert!(parts.iter().filter(|part| !part.is_empty()).count() > 1);
}

/// The combiner may print in any order, and gets one buffer of lines at a time.
#[test]
fn combiner_does_not_change_the_result() {
    let fixture = Fixture::new();
    let line = |n: u32| format!("w{}\t{n:0400}\n", n % 997);
    fixture.input("a.txt", (0..100_000).map(line).collect::<String>().as_bytes());
    let sum = "awk -F '\t' '{ n[$1] += $2 } END { for (k in n) print k \"\t\" n[k] }'";
    let job =
        Job { memory: 128 << 20, split: 1 << 30, reducer: program(COUNT[1]), ..Fixture::job() };
    let baseline = fixture.run(&job).unwrap();
    let combined = fixture.run(&Job { combiner: program(sum), ..job }).unwrap();
    assert_eq!(baseline.totals.map.lines, 100_000);
    let lines = combined.totals.map.lines;
    assert!(
        lines > 997 && lines.is_multiple_of(997) && lines < 10_000,
        "{lines}: it ran once, or never"
    );
    assert_eq!(combined.parts, baseline.parts);
}

#[test]
fn compressed_input_matches_plain_input() {
    let fixture = Fixture::new();
    let text: String = (0..30_000).map(|n| format!("line {n}\t{}\n", n * n)).collect();
    let halves = text.as_bytes().split_at(text.len() / 3);
    let gzip = |bytes: &[u8]| {
        let mut file = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        file.write_all(bytes).and_then(|()| file.finish()).unwrap()
    };
    let bzip2 = |bytes: &[u8]| {
        let mut file = bzip2::write::BzEncoder::new(Vec::new(), bzip2::Compression::fast());
        file.write_all(bytes).and_then(|()| file.finish()).unwrap()
    };
    let zstd = |bytes: &[u8]| zstd::bulk::compress(bytes, 1).unwrap();
    // Each file is two concatenated streams, and the zstd file has a skippable frame.
    fixture.input("a.gz", &[gzip(halves.0), gzip(halves.1)].concat());
    fixture.input("b.bz2", &[bzip2(halves.0), bzip2(halves.1)].concat());
    let skipped = b"\x50\x2a\x4d\x18\x03\0\0\0abc".to_vec();
    fixture.input("c.zst", &[zstd(halves.0), skipped, zstd(halves.1)].concat());
    let job = Job { reduces: 0, split: 1_000, ..Fixture::job() };
    let parts = fixture.run(&job).unwrap().parts;
    assert!(parts.len() == 3 && parts.iter().all(|part| part == text.as_bytes()));
    for name in ["a.gz", "b.bz2", "c.zst"] {
        let path = fixture.dir().join("in").join(name);
        let contents = std::fs::read(&path).unwrap();
        std::fs::write(&path, &contents[..contents.len() - 9]).unwrap();
        let reason = format!("{:?}", fixture.fails(&job).cause);
        assert!(reason.contains("Final") && reason.contains(name), "{reason}");
        std::fs::write(&path, contents).unwrap();
    }
    fixture.input("d.xz", b"");
    assert_eq!(fixture.prepare(&["in"], &job).expect_err("prepare fails").exit_code(), 2);
}

/// Covers several sorted runs from one map, and more files than one merge pass reads.
#[test]
fn input_larger_than_memory_is_sorted() {
    let fixture = Fixture::new();
    let mut rng = synod_base::Rng::new(7);
    for file in 0..80 {
        let line = |n: u32| format!("{:04}\t{file}.{n}\n", rng.below(5_000));
        fixture.input(&format!("{file:02}"), (0..3_000).map(line).collect::<String>().as_bytes());
    }
    let long_text = "x".repeat(2_000);
    let line = |_| format!("{:04}\t{long_text}\n", rng.below(5_000));
    fixture.input("large", (0..20_000).map(line).collect::<String>().as_bytes());
    let expected = fixture.pipeline("cat", "cat");
    let job = Job { memory: 128 << 20, split: 1 << 30, ..Fixture::job() };
    let done = fixture.run(&job).unwrap();
    assert!(done.parts == [expected], "the order is another");
    assert_eq!(done.totals.reduce.lines, 260_000);
}

#[test]
fn handles_bom_line_endings_and_binary_input() {
    let fixture = Fixture::new();
    fixture.input("1", b"\xef\xbb\xbfwindows\t1\r\nmac\t2\rno tab\r\n\r\nlast\t3");
    fixture.input("2", b"bytes\t\xff\x00\n");
    // Lines without a tab get one, and an empty line is a key.
    let expected = b"\t\nbytes\t\xff\x00\nlast\t3\nmac\t2\nno tab\t\nwindows\t1\n";
    for mapper in ["", "cat"] {
        let job = Job { mapper: program(mapper), ..Fixture::job() };
        assert_eq!(fixture.run(&job).unwrap().parts, [expected.to_vec()], "{mapper}");
    }
    let job = Job { reduces: 0, mapper: program("cat"), ..Fixture::job() };
    let parts = fixture.run(&job).unwrap().parts;
    assert_eq!(parts[0], b"windows\t1\nmac\t2\nno tab\t\n\t\nlast\t3\n");
    // As in Hadoop's `KeyValueTextInputFormat`.
    fixture.input("1", b"one,two,three\r\nfour\n");
    let job = Job { input_separator: Some(b','), mapper: program("sed s/^/+/"), ..job };
    assert_eq!(fixture.run(&job).unwrap().parts[0], b"+one\ttwo,three\n+four\t\n");
}

#[test]
fn reducer_without_input_runs_but_produces_no_output() {
    let fixture = Fixture::new();
    fixture.input("empty", b"");
    let reducer = program("cat; echo never; echo reporter:counter:g,runs,1 >&2");
    let done = fixture.run(&Job { reducer, reduces: 2, ..Fixture::job() }).unwrap();
    assert_eq!(done.parts, [b"", b""]);
    assert_eq!(done.totals.reduce.counters["g"]["runs"], 2);
}

#[test]
fn task_details_are_passed_in_the_environment() {
    let fixture = Fixture::new();
    fixture.input("a", b"x\n");
    let script = "cat >/dev/null; basename \"$map_input_file\"; echo $mapreduce_task_partition \
                  $mapred_reduce_tasks $COLOUR; echo side >$mapreduce_task_output_dir/side";
    let env = [("COLOUR".to_owned(), "red".to_owned())].into();
    let job = Job { mapper: program(script), reduces: 0, env, ..Fixture::job() };
    let done = fixture.run(&job).unwrap();
    assert_eq!(done.parts, [b"a\t\n0 0 red\t\n"]);
    assert_eq!(std::fs::read(done.output.join("side")).unwrap(), b"side\n");
}

/// Lines from different files stay separate, even without a final newline, and keep the file order.
#[test]
fn small_files_share_tasks() {
    let fixture = Fixture::new();
    let names: Vec<String> = (0..300).map(|n| format!("{n:03}")).collect();
    names.iter().for_each(|name| fixture.input(name, format!("a {name}\r\nb {name}").as_bytes()));
    let expected_lines = |line: fn(&String) -> String| names.iter().map(line).collect::<String>();
    let job = Job { reduces: 0, mapper: program("cat"), ..Fixture::job() };
    let done = fixture.run(&job).unwrap();
    let lines = expected_lines(|name| format!("a {name}\t\nb {name}\t\n"));
    assert_eq!(done.parts.concat(), lines.as_bytes());
    assert_eq!((done.totals.maps, done.totals.map.read), (9, 300 * 12));
    // A mapper that reads its input file name runs once per file, and may omit the final newline.
    fixture.file("own.sh", b"read line; printf %s \"$(basename $mapreduce_map_input_file) $line\"");
    let script_job = Job { mapper: ["sh", "own.sh"].map(str::to_owned).to_vec(), ..job.clone() };
    let done = fixture.run(&script_job).unwrap();
    let lines = expected_lines(|name| format!("{name} a {name}\t\n"));
    assert_eq!(done.parts.concat(), lines.as_bytes());
    assert!((64..=75).contains(&done.totals.maps), "{}", done.totals.maps);
    // A bad line is traced to its file and can be skipped, in both mapper modes.
    let script = "while read a b; do [ \"$a $b\" != 'b 033' ] || exit 3; echo $a; done";
    for per_file in [false, true] {
        let failing_job = Job { mapper: program(script), attempts: 2, per_file, ..job.clone() };
        let failure = fixture.fails(&failing_job);
        let FailureCause::Program(broken) = failure.cause else { panic!("{failure:?}") };
        let line = broken.record.unwrap().line;
        let plan = fixture.prepare(&["in"], &failing_job).unwrap().plan;
        let split = &plan.splits[failure.task.number as usize];
        let (piece, line) = locate_line(split, line).unwrap();
        assert!(piece.path.ends_with("/033") && line == 2, "{piece:?} {line}");
        let done = fixture.run(&Job { skip_bad: 1, ..failing_job }).unwrap();
        assert_eq!(done.totals.map.lines, 599);
    }
}

#[test]
fn failure_reports_the_input_line_and_stderr() {
    let fixture = Fixture::new();
    let text: String = (1..=2_000).map(|n| format!("line {n}\n")).collect();
    fixture.input("a", text.as_bytes());
    let script = "while read a b; do if [ $b = 1234 ]; then echo no $b >&2; exit 3; fi; done";
    let job = Job { mapper: program(script), attempts: 2, ..Fixture::job() };
    let failure = fixture.fails(&job);
    let FailureCause::Program(broken) = failure.cause else { panic!("{failure:?}") };
    assert_eq!(
        (&*broken.exit_reason, &*broken.stderr),
        ("exit code 3", &["no 1234".to_owned()][..])
    );
    let record = broken.record.unwrap();
    assert_eq!((record.text.as_str(), record.line), ("line 1234", 1_234));
    // A failed job does not block the output directory for the next run.
    assert!(fixture.run(&Fixture::job()).is_ok());
}

#[test]
fn bad_lines_are_skipped_when_enabled() {
    let fixture = Fixture::new();
    let line = |n: u32| format!("line {n} {}\n", "x".repeat(90));
    fixture.input("a", (1..=20_000).map(line).collect::<String>().as_bytes());
    // Python handles each line as it arrives; awk would read ahead.
    let script = "import sys
for line in sys.stdin:
    number = line.split()[1]
    if number in ('3000', '19000'): sys.exit(3)
    print(number + '\\t1')";
    let mapper = ["python3", "-c", script].map(str::to_owned).to_vec();
    let job = Job { mapper, attempts: 2, split: 1 << 30, ..Fixture::job() };
    assert!(matches!(
        fixture.fails(&Job { skip_bad: 1, ..job.clone() }).cause,
        FailureCause::Program(_)
    ));
    let done = fixture.run(&Job { skip_bad: 2, ..job }).unwrap();
    assert_eq!((done.totals.reduce.lines, done.totals.failed), (19_998, 4));
    let skipped = std::fs::read(done.output.join("_skipped/m-00000")).unwrap();
    assert_eq!(skipped, [line(3_000), line(19_000)].concat().as_bytes());
}

#[test]
fn handles_missing_hanging_and_early_exiting_programs() {
    let fixture = Fixture::new();
    fixture.input("a", b"x\n");
    fixture.file("dos.sh", b"#!/bin/sh\r\ncat\r\n");
    fixture.file("bare.sh", b"cat\n");
    let reason = |words: &[&str], quiet_s| {
        let mapper = words.iter().map(|w| (*w).to_owned()).collect();
        format!(
            "{:?}",
            fixture
                .fails(&Job { mapper, idle_timeout_s: quiet_s, attempts: 1, ..Fixture::job() })
                .cause
        )
    };
    assert!(reason(&["nowhere"], 0).contains("not found among the job's files or in PATH"));
    assert!(reason(&["./dos.sh"], 0).contains("its first line ends with CR LF"));
    assert!(reason(&["sleep", "60"], 1).contains("did not read, write or report anything for 1 s"));
    assert!(reason(&["sh", "-c", "kill -9 $$"], 0).contains("ended by signal 9"));
    // A script without a shebang runs in the shell.
    let mapper = vec!["./bare.sh".to_owned()];
    assert_eq!(fixture.run(&Job { mapper, ..Fixture::job() }).unwrap().parts, [b"x\t\n"]);
    // A program may end before it has read everything.
    fixture.input("b", "many\n".repeat(1 << 19).as_bytes());
    let job = Job { mapper: program("head -n 1"), ..Fixture::job() };
    assert_eq!(fixture.run(&job).unwrap().parts, [b"many\t\nx\t\n"]);
}

/// Flips a bit in a map's output before the reducer reads it.
#[test]
fn corrupt_map_output_is_recomputed() {
    let fixture = Fixture::new();
    let text: String = (0..3_000).map(|n| format!("{}\t{n}\n", n % 77)).collect();
    for name in ["a", "b", "c"] {
        fixture.input(name, text.as_bytes());
    }
    let job = fixture.prepare(&["in"], &Fixture::job()).unwrap();
    let stop = CancelHandle::default();
    let (plan, log, on_read) = (&job.plan, &|_, _: &[u8]| {}, &|_, _| {});
    let mut tasks = TaskTracker::new(3, 1, 4);
    let mut damaged = false;
    let mut ran = Vec::new();
    while let Some(attempt) = tasks.start_next() {
        let sorted = tasks.map_outputs();
        let suffix = String::new();
        let shared = &job.shared;
        let map_outputs = &|| sorted.clone();
        let site = TaskContext {
            plan,
            shared,
            s3: None,
            map_outputs,
            suffix,
            cancel: &stop,
            log,
            on_read,
        };
        if attempt.task.kind == Phase::Reduce && !std::mem::replace(&mut damaged, true) {
            let path = job.work_dir.path().join("maps").join(&sorted[1]);
            let mut bytes = std::fs::read(&path).expect("a map's file");
            bytes[1_000] ^= 4;
            std::fs::write(path, bytes).unwrap();
        }
        ran.push(attempt.task.to_string());
        tasks.record_outcome(&attempt, site.run(&attempt));
    }
    assert_eq!(tasks.status(), JobStatus::Done);
    assert_eq!(ran, ["m-00000", "m-00001", "m-00002", "r-00000", "m-00001", "r-00000"]);
    let output = finish(job, tasks.reports());
    let part = std::path::Path::new(&output).join("part-00000");
    assert!(std::fs::read(part).unwrap() == fixture.pipeline("cat", "cat"));
}

#[test]
fn invalid_jobs_are_rejected_with_hadoop_exit_codes() {
    let fixture = Fixture::new();
    let code = |input: &str, job: &Job| {
        let refused = fixture.prepare(&[input], job).expect_err("prepare fails");
        (refused.exit_code(), refused.to_string())
    };
    assert_eq!(code("nothing*", &Fixture::job()).0, 2);
    fixture.input("a", b"x\n");
    assert_eq!(code("in", &Job { reduces: 1 << 20, ..Fixture::job() }).0, 3);
    std::fs::create_dir(fixture.dir().join("in/inner")).unwrap();
    let (number, reason) = code("in", &Fixture::job());
    assert!(number == 2 && reason.contains("recursive = true"), "{reason}");
    // A missing reducer is reported before the maps run.
    let misspelled = Job { reducer: vec!["./redcue.sh".into()], ..Fixture::job() };
    let (number, reason) = code("in/a", &misspelled);
    assert!(number == 3 && reason.contains("redcue.sh does not exist"), "{reason}");
    // Two jobs cannot share an output directory, and a completed output is not overwritten.
    let first = fixture.prepare(&["in/a"], &Fixture::job()).unwrap();
    assert!(matches!(fixture.prepare(&["in/a"], &Fixture::job()), Err(JobError::Exists(_))));
    finish(first, &BTreeMap::new());
    let (number, reason) = code("in/a", &Fixture::job());
    assert!(number == 4 && reason.contains("exists; remove it"), "{reason}");
}
