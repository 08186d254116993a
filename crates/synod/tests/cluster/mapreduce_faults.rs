//! A MapReduce job's output is unchanged by a slow node, killed nodes and workers, or a corrupt
//! intermediate file. The run times are printed for comparison.

use crate::common::synod_binary;
use crate::jobs::Worker;
use crate::mapreduce::{Kind, SUM, job_dir, pipeline, run};
use crate::{common, mapreduce::until_runs};
use common::Cluster;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use synod_testkit::scaled;

/// An extra script that each map task runs. `node` is the task's node; `OUT` is the job's directory
/// for map output.
const BESIDE: [(&str, &str); 5] = [
    ("undisturbed", "sleep 1"),
    // The first task to start is 60 times slower. (All nodes share one machine here, and the
    // scheduler places all tasks on the same node.)
    (
        "a slow node",
        "me=$node-$mapreduce_task_id; echo $me >first.$$; ln first.$$ $OUT/slow 2>/dev/null
         if [ $(cat $OUT/slow) = $me ]; then sleep 60; else sleep 1; fi",
    ),
    // Corrupts one byte of the first map task's output, once.
    (
        "a damaged file",
        "sleep 1; file=$(ls $OUT/maps/m-00000.* 2>/dev/null | head -n 1)
         if [ -n \"$file\" ] && mkdir $OUT/damaged 2>/dev/null; then
             printf '\\377' | dd of=$file bs=1 seek=300 conv=notrunc 2>/dev/null
         fi",
    ),
    ("the scheduler is killed", "sleep 1"),
    ("a node with tasks is killed", "sleep 1"),
];

/// Sets `node` from the parent's environment, because the program itself does not know its node.
const NODE: &str = "node=$(tr '\\0' '\\n' </proc/$PPID/environ | sed -n 's/^SYNOD_NODE=//p')";

/// Finds the scheduler's node by its placement log lines.
fn scheduler(cluster: &Cluster) -> usize {
    let placed = |i: &usize| cluster.log(*i).matches("task_placed").count();
    (0..cluster.nodes.len()).max_by_key(placed).unwrap()
}

#[test]
fn node_faults_and_corruption_do_not_change_output() {
    let mut cluster = Cluster::with_settings(3, &["--jobs"]);
    let mut times = Vec::new();
    for (name, beside) in BESIDE {
        let case_dir = cluster.dir().join(name.replace(' ', "-"));
        let out = format!("OUT=$(echo {}/faults/out-cluster/_temporary/job_*)", case_dir.display());
        let map = format!("{out}; {NODE}; {beside}; awk '{{ print $1 \"\\t1\" }}'");
        let kind = Kind {
            name: "faults",
            settings: "split = \"20K\"\nattempts = 6",
            map: map.leak(),
            reduce: SUM,
        };
        let dir = job_dir(&case_dir, &kind);
        // The reference pipeline runs without the fault script.
        let reference = Kind { map: "awk '{ print $1 \"\\t1\" }'", ..kind };
        let expected = pipeline(&dir, &reference);
        let endpoints = cluster.endpoints();
        let started = Instant::now();
        let job = std::thread::spawn(move || {
            let output = run(&dir, &kind, "cluster", &["--endpoints", &endpoints]);
            (output, started.elapsed())
        });
        let victim = match name {
            "the scheduler is killed" => {
                until_runs(&cluster);
                Some(scheduler(&cluster))
            }
            "a node with tasks is killed" => Some(until_runs(&cluster)),
            _ => None,
        };
        if let Some(victim) = victim {
            cluster.kill(victim);
        }
        let (output, elapsed) = job.join().unwrap();
        assert!(output == expected, "{name}: the output is another");
        times.push((name, elapsed));
        if let Some(victim) = victim {
            cluster.spawn(victim);
            cluster.wait_node(victim);
        }
    }
    times.iter().for_each(|(name, elapsed)| println!("{name}: {:.1} s", elapsed.as_secs_f64()));
    // A speculative attempt on another node finishes before the slow one would.
    assert!(times[1].1 < Duration::from_secs(60), "{times:?}");
}

#[test]
fn killed_map_and_reduce_workers_do_not_change_output() {
    let cluster = Cluster::start(1);
    let endpoints = cluster.endpoints();
    let at = cluster.dir();
    let start = |port: u16| {
        let name = format!("w{port}");
        let listen = format!("127.0.0.1:{port}");
        let mut worker = Command::new(synod_binary());
        worker.args(["worker", "--endpoints", &endpoints, "--name", &name, "--listen", &listen]);
        worker.arg("--data-dir").arg(at.join(&name)).stderr(Stdio::null());
        (name, Worker(worker.spawn().unwrap()))
    };
    let mut workers: Vec<_> = common::free_ports(3).into_iter().map(start).collect();
    // The first task of each kind prints partial output, records its worker, and waits to be
    // killed.
    let stops = |kind: &str, program: &str| -> &str {
        let mark = at.join(kind).display().to_string();
        let first = format!("{program} | head -n 50; echo $node >{mark}/node; sleep 100");
        format!("{NODE}; if mkdir {mark} 2>/dev/null; then {first}; else {program}; fi").leak()
    };
    let map = "awk '{ print $1 \"\\t1\" }'";
    let reference = Kind { name: "workers", settings: "split = \"50K\"", map, reduce: SUM };
    let kind = Kind { map: stops("map", map), reduce: stops("reduce", SUM), ..reference };
    let dir = job_dir(at, &kind);
    let expected = pipeline(&dir, &reference);
    let job = std::thread::spawn(move || run(&dir, &kind, "cluster", &["--endpoints", &endpoints]));
    for kind in ["map", "reduce"] {
        let started = Instant::now();
        let before = workers.len();
        while workers.len() == before {
            assert!(started.elapsed() < scaled(Duration::from_secs(60)), "no {kind} has begun");
            std::thread::sleep(Duration::from_millis(50));
            let busy = std::fs::read_to_string(at.join(kind).join("node")).unwrap_or_default();
            workers.retain(|(name, _)| format!("{name}\n") != busy);
        }
    }
    assert!(job.join().unwrap() == expected, "the output is another");
}
