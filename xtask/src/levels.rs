//! The levels of tests. `docs/internals/testing.md` says what each proves and when to run it.

use crate::runner::{Runner, Test, discover};
use crate::{package, peers, previous_release, root, run, run_with, tidy};
use std::time::Instant;

/// Test targets that the quick level leaves out.
const DEEP_TARGETS: [&str; 3] = ["cluster", "packages", "peers"];

/// One short test with real processes for each subsystem. The quick level runs them all, and fails
/// if one no longer exists. They need neither root nor any peer but etcdctl.
const END_TO_END: [(&str, &str); 10] = [
    ("keys", "faults::killing_all_nodes_loses_no_writes"),
    ("locks", "locks::command_runs_while_lock_is_held"),
    ("ZooKeeper", "zookeeper::watch_event_precedes_response_that_shows_the_change"),
    ("TLS and users", "secure::etcdctl_manages_users_over_tls"),
    ("objects", "secure_migration::objects_replicate_over_tls"),
    ("jobs", "jobs::job_runs_and_oversized_job_reports_missing_resources"),
    ("deployments", "deploy::rolling_update_under_load_drops_no_requests"),
    ("the balancer", "proxy::round_robin_drops_no_requests_when_instance_dies"),
    ("monitoring", "monitor::every_node_scrapes_all_and_serves_without_quorum"),
    ("MapReduce", "mapreduce::local_and_cluster_output_match_shell_pipeline"),
];

/// Selects the cluster tests whose result depends on the consensus protocol.
const PER_PROTOCOL: [&str; 9] = [
    "partitions",
    "faults",
    "members",
    "snapshots",
    "starts",
    "clients",
    "explain",
    "--skip",
    "mapreduce",
];

/// Makes the diagnosis tests inject every fault of their catalogue.
const ALL_FAULTS: (&str, &str) = ("SYNOD_FAULTS", "all");

/// `cargo xtask test`, the README's command. Random cases are the same each time, so that a change is
/// not held up by a bug that another one brought.
pub fn quick(args: &[&str]) -> Result<(), String> {
    let (runner, filters) = parse(args)?;
    run_quick(Runner { env: &[("PROPTEST_RNG_SEED", "1")], ..runner }, &filters)
}

/// `cargo xtask test --cluster`: real processes, real clients and faults.
pub fn cluster(args: &[&str]) -> Result<(), String> {
    let (runner, filters) = parse(args)?;
    run_cluster(runner, &filters)
}

/// `cargo xtask test --packages`: builds the release packages, and starts them.
pub fn packages(args: &[&str]) -> Result<(), String> {
    let (runner, filters) = parse(args)?;
    run_packages(runner, &filters)
}

/// Returns whether the test belongs to the quick level.
pub fn is_quick(test: &Test) -> bool {
    !DEEP_TARGETS.contains(&&*test.target) || END_TO_END.iter().any(|(_, name)| test.name == *name)
}

/// Splits a level's arguments into options and filters.
fn parse<'a>(args: &[&'a str]) -> Result<(Runner<'static>, Vec<&'a str>), String> {
    let (mut runner, mut filters) = (Runner::default(), Vec::new());
    for arg in args {
        match *arg {
            "--" => {}
            "--strict" => runner.strict = true,
            "--nocapture" => runner.show_output = true,
            filter if filter == "--skip" || !filter.starts_with('-') => filters.push(filter),
            other => {
                return Err(format!("unknown option {other}: `cargo xtask` lists the options"));
            }
        }
    }
    Ok((runner, filters))
}

fn tests_of(target: &str, filters: &[&str]) -> Result<Vec<Test>, String> {
    let mut tests = discover(&root(), &["--workspace"])?;
    tests.retain(|test| test.target == target && test.matches(filters));
    Ok(tests)
}

fn run_quick(runner: Runner, filters: &[&str]) -> Result<(), String> {
    let root = root();
    tidy::run(&root)?;
    peers::etcdctl(&root)?;
    let mut tests = discover(&root, &["--workspace"])?;
    for (subsystem, name) in END_TO_END {
        if !tests.iter().any(|test| test.package == "synod" && test.name == name) {
            return Err(format!("the end-to-end test of {subsystem} is missing: {name}"));
        }
    }
    tests.retain(|test| is_quick(test) && test.matches(filters));
    runner.run(&tests)
}

fn run_cluster(runner: Runner, filters: &[&str]) -> Result<(), String> {
    let root = root();
    peers::fetch(&root)?;
    peers::docker(&root)?;
    let tests = tests_of("cluster", filters)?;
    let upgrades = tests.iter().any(|test| {
        ["upgrade::", "storage_workers::"].iter().any(|module| test.name.starts_with(module))
    });
    let mut env = runner.env.to_vec();
    let previous;
    if upgrades && std::env::var_os("SYNOD_OLDER").is_none() {
        previous = previous_release::binary(&root)?.display().to_string();
        env.push(("SYNOD_OLDER", &previous));
    }
    Runner { env: &env, ..runner }.run(&tests)
}

fn run_packages(runner: Runner, filters: &[&str]) -> Result<(), String> {
    let root = root();
    package::run(&root, &[])?;
    peers::etcdctl(&root)?;
    runner.run(&tests_of("packages", filters)?)
}

/// `cargo xtask test --all`: everything, for hours. A missing prerequisite is a failure, and a part
/// that fails stops no other.
pub fn run_all() -> Result<(), String> {
    fn strict<'a>(env: &'a [(&'a str, &'a str)]) -> Runner<'a> {
        Runner { env, strict: true, show_output: false }
    }
    let root = root();
    let cargo = |args: &[&str]| run(&root, "cargo", args);
    let protocol =
        |name: &str| run_cluster(strict(&[("SYNOD_PROTOCOL", name), ALL_FAULTS]), &PER_PROTOCOL);
    let sim = ["test", "--profile", "sim", "--locked", "-p", "synod-sim"];
    let seeds = [&sim[..], &["--test", "seeds", "--test", "cells"]].concat();
    let planted = ["--features", "planted", "--test", "planted", "--test", "cells"];
    let txn = ["test", "-p", "synod-kv-twophase", "--features", "planted", "--test", "it"];
    let jobs = ["test", "-p", "synod-jobs", "--features", "planted", "--lib"];
    // The simulation of a thousand workers is ignored at the other levels.
    let jobs = [&jobs[..], &["--", "--include-ignored"]].concat();
    let explorer = ["-p", "synod-consensus", "--features", "planted", "--test", "explore_planted"];
    let explorer = [&["test", "--profile", "sim", "--locked"], &explorer[..]].concat();
    let arch = if cfg!(target_arch = "x86_64") { "amd64" } else { "arm64" };
    let shipped = format!("target/package/synod-linux-{arch}");
    let long_examples = [("SYNOD_PROGRAM", &*shipped), ("TEST_LONG", "1")];
    type Part<'a> = (&'a str, &'a dyn Fn() -> Result<(), String>);
    let parts: [Part; 11] = [
        // Streams 10 GiB through the HTTP server.
        ("quick", &|| run_quick(strict(&[("SYNOD_STREAM_MIB", "10240")]), &[])),
        ("cluster", &|| run_cluster(strict(&[ALL_FAULTS]), &["--skip", "wheel::"])),
        ("packages", &|| run_packages(strict(&[]), &[])),
        ("the wheel and the manual", &|| run_cluster(strict(&long_examples), &["wheel::"])),
        ("peers", &|| strict(&[]).run(&tests_of("peers", &[])?)),
        ("Multi-Paxos", &|| protocol("paxos")),
        ("Zab", &|| protocol("zab")),
        ("seeds", &|| run_with(&root, "cargo", &seeds, &[("SYNOD_SEEDS", "200")])),
        ("planted bugs: clusters", &|| cargo(&[&sim[..], &planted[..]].concat())),
        ("planted bugs: transactions, services and message orders", &|| {
            cargo(&txn).and_then(|()| cargo(&jobs)).and_then(|()| cargo(&explorer))
        }),
        ("documentation", &|| {
            cargo(&["test", "--workspace", "--doc", "--locked"])?;
            cargo(&["doc", "--workspace", "--no-deps", "--locked"])
        }),
    ];
    let (mut timings, mut failed) = (Vec::new(), Vec::new());
    for (name, part) in parts {
        let started = Instant::now();
        failed.extend(part().err().map(|error| format!("{name}: {error}")));
        timings.push(format!("  {:5.1} min  {name}", started.elapsed().as_secs_f64() / 60.0));
    }
    println!("\nparts:\n{}", timings.join("\n"));
    if failed.is_empty() { Ok(()) } else { Err(failed.join("\n")) }
}
