//! What a MapReduce job on the cluster makes of a slow node, of nodes and workers that are killed, and of a damaged
//! file between its tasks: the output that it always has. The times are printed beside one another.

use crate::jobs::Worker;
use crate::mapreduce::{Kind, SUM, folder, pipeline, run};
use crate::{common, mapreduce::until_runs};
use common::Cluster;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use synod_testkit::scaled;

/// What each map does beside its work. `node` is the one that it runs on; `OUT` is the job's folder, where the
/// maps leave their lines.
const BESIDE: [(&str, &str); 5] = [
    ("undisturbed", "sleep 1"),
    // It is sixty times slower with the task that begins first. (All nodes are on one machine here, and
    // the scheduler gives the same one all places.)
    (
        "a slow node",
        "me=$node-$mapreduce_task_id; echo $me >first.$$; ln first.$$ $OUT/slow 2>/dev/null
         if [ $(cat $OUT/slow) = $me ]; then sleep 60; else sleep 1; fi",
    ),
    // One bit of what the first map has written, once.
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

/// Sets `node`: who runs the task knows its node, and the program itself does not.
const NODE: &str = "node=$(tr '\\0' '\\n' </proc/$PPID/environ | sed -n 's/^SYNOD_NODE=//p')";

/// The node that gives out places: it logs each.
fn scheduler(cluster: &Cluster) -> usize {
    let placed = |i: &usize| cluster.log(*i).matches("task_placed").count();
    (0..cluster.nodes.len()).max_by_key(placed).expect("nodes")
}

#[test]
fn slow_and_killed_nodes_and_damage_change_no_byte() {
    let mut cluster = Cluster::with_settings(3, &["--jobs"]);
    let mut times = Vec::new();
    for (name, beside) in BESIDE {
        let at = cluster.folder().join(name.replace(' ', "-"));
        let out = format!("OUT=$(echo {}/faults/out-cluster/_temporary/job_*)", at.display());
        let map = format!("{out}; {NODE}; {beside}; awk '{{ print $1 \"\\t1\" }}'");
        let kind = Kind {
            name: "faults",
            settings: "split = \"20K\"\nattempts = 6",
            map: map.leak(),
            reduce: SUM,
        };
        let folder = folder(&at, &kind);
        // The pipeline has no node, and nothing to disturb.
        let plain = Kind { map: "awk '{ print $1 \"\\t1\" }'", ..kind };
        let wanted = pipeline(&folder, &plain);
        let (endpoints, begun) = (cluster.endpoints(), Instant::now());
        let job = std::thread::spawn(move || {
            let output = run(&folder, &kind, "cluster", &["--endpoints", &endpoints]);
            (output, begun.elapsed())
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
        let (output, took) = job.join().expect("the job ends");
        assert!(output == wanted, "{name}: the output is another");
        times.push((name, took));
        if let Some(victim) = victim {
            cluster.spawn(victim);
            cluster.wait_node(victim);
        }
    }
    times.iter().for_each(|(name, took)| println!("{name}: {:.1} s", took.as_secs_f64()));
    // A second copy on another node is done before the first one would be.
    assert!(times[1].1 < Duration::from_secs(60), "{times:?}");
}

#[test]
fn workers_killed_under_a_map_and_under_the_reducer_change_no_byte() {
    let cluster = Cluster::start(1);
    let (endpoints, at) = (cluster.endpoints(), cluster.folder());
    let start = |port: u16| {
        let (name, listen) = (format!("w{port}"), format!("127.0.0.1:{port}"));
        let mut worker = Command::new(env!("CARGO_BIN_EXE_synod"));
        worker.args(["worker", "--endpoints", &endpoints, "--name", &name, "--listen", &listen]);
        worker.arg("--data-dir").arg(at.join(&name)).stderr(Stdio::null());
        (name, Worker(worker.spawn().expect("it starts")))
    };
    let mut workers: Vec<_> = common::free_ports(3).into_iter().map(start).collect();
    // The first of its kind prints a part of its lines, names its worker, and waits to be killed.
    let stops = |kind: &str, program: &str| -> &str {
        let mark = at.join(kind).display().to_string();
        let first = format!("{program} | head -n 50; echo $node >{mark}/node; sleep 100");
        format!("{NODE}; if mkdir {mark} 2>/dev/null; then {first}; else {program}; fi").leak()
    };
    let map = "awk '{ print $1 \"\\t1\" }'";
    let plain = Kind { name: "workers", settings: "split = \"50K\"", map, reduce: SUM };
    let kind = Kind { map: stops("map", map), reduce: stops("reduce", SUM), ..plain };
    let folder = folder(at, &kind);
    let wanted = pipeline(&folder, &plain);
    let job =
        std::thread::spawn(move || run(&folder, &kind, "cluster", &["--endpoints", &endpoints]));
    for kind in ["map", "reduce"] {
        let (begun, before) = (Instant::now(), workers.len());
        while workers.len() == before {
            assert!(begun.elapsed() < scaled(Duration::from_secs(60)), "no {kind} has begun");
            std::thread::sleep(Duration::from_millis(50));
            let busy = std::fs::read_to_string(at.join(kind).join("node")).unwrap_or_default();
            workers.retain(|(name, _)| format!("{name}\n") != busy);
        }
    }
    assert!(job.join().expect("the job ends") == wanted, "the output is another");
}
