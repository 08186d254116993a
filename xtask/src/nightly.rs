//! `cargo xtask test --all`: every test, in parts that can run on separate machines. A missing
//! prerequisite is a failure.

use crate::levels::{
    cluster_tests, run_cluster, run_debian, run_packages, run_quick, static_binary, tests_of,
};
use crate::package::PROGRAM_ENV;
use crate::runner::{OPTIMIZED, Runner, Test};
use crate::{root, run, run_with};
use std::time::Instant;

type Part = (&'static str, fn() -> Result<(), String>);

/// `.github/workflows/nightly.yml` has a job for each name.
const PARTS: [Part; 20] = [
    // Streams 10 GiB through the HTTP server.
    ("quick", || run_quick(strict(&[("SYNOD_STREAM_MIB", "10240")]), &[])),
    ("searches", || crate::searches::run(strict(&[]), &[])),
    ("cluster-1", || cluster_shard(0)),
    ("cluster-2", || cluster_shard(1)),
    ("cluster-3", || cluster_shard(2)),
    ("cluster-4", || cluster_shard(3)),
    ("diagnosis", || run_cluster(strict(&[ALL_FAULTS]), &cluster_tests(&[DIAGNOSIS])?)),
    ("year", || {
        crate::year::run(&[
            "--conditions",
            "none",
            "--replay",
            "deploy shop; torn-write shop/redis; deploy hub; undone-migration hub; interrupted-migration hub",
        ])?;
        crate::year::run(&["--seed", "1"])
    }),
    ("manual", || manual(&[("TEST_PAGES", "-README -install -internals/ -tour")])),
    ("manual-long", || manual(&[("TEST_PAGES", "README install internals/"), ("TEST_LONG", "1")])),
    ("packages", || run_packages(strict(&[]), &[])),
    ("debian", || run_debian(strict(&[]), &[])),
    ("peers", peers),
    ("paxos", || protocol("paxos")),
    ("zab", || protocol("zab")),
    ("seeds", seeds),
    ("planted-clusters", || planted("sim", "synod-sim", &["--test", "planted", "--test", "cells"])),
    ("planted-orders", || planted("sim", "synod-consensus", &["--test", "explore_planted"])),
    ("planted-services", planted_services),
    ("documentation", documentation),
];

/// The number of parts named `cluster-N`.
const SHARDS: usize = 4;
/// Prefixes of the cluster tests that have parts of their own.
const DIAGNOSIS: &str = "explain::";
const MANUAL: &str = "wheel::";
/// Makes the diagnosis tests inject every fault of their catalogue.
const ALL_FAULTS: (&str, &str) = ("SYNOD_FAULTS", "all");
/// Selects the cluster tests whose result depends on the consensus protocol.
const PER_PROTOCOL: [&str; 13] = [
    "partitions",
    "faults",
    "members",
    "snapshots",
    "starts",
    "clients",
    "explain",
    "--skip",
    "mapreduce",
    // The scripts of these tests start their clusters with the default protocol.
    "--skip",
    "compose::",
    "--skip",
    "setup::",
];

/// Runs the named parts, or all of them. A part that fails stops no other.
pub fn run_parts(names: &[&str]) -> Result<(), String> {
    let mut timings = Vec::new();
    let mut failed = Vec::new();
    for (name, part) in select(names)? {
        let started = Instant::now();
        failed.extend(part().err().map(|error| format!("{name}: {error}")));
        timings.push(format!("  {:5.1} min  {name}", started.elapsed().as_secs_f64() / 60.0));
    }
    println!("\nparts:\n{}", timings.join("\n"));
    if failed.is_empty() { Ok(()) } else { Err(failed.join("\n")) }
}

fn select(names: &[&str]) -> Result<Vec<Part>, String> {
    let known = PARTS.map(|(name, _)| name);
    if let Some(unknown) = names.iter().find(|name| !known.contains(name)) {
        return Err(format!("there is no part {unknown}: the parts are {}", known.join(", ")));
    }
    Ok(PARTS.into_iter().filter(|(name, _)| names.is_empty() || names.contains(name)).collect())
}

fn strict<'a>(env: &'a [(&'a str, &'a str)]) -> Runner<'a> {
    Runner { env, strict: true, show_output: false }
}

fn cluster_shard(index: usize) -> Result<(), String> {
    let tests = cluster_tests(&["--skip", DIAGNOSIS, "--skip", MANUAL])?;
    run_cluster(strict(&[]), &shard(tests, index))
}

/// Deals the tests out in turn, which spreads each slow suite over the shards.
fn shard(tests: Vec<Test>, index: usize) -> Vec<Test> {
    tests.into_iter().skip(index).step_by(SHARDS).collect()
}

fn manual(pages: &[(&str, &str)]) -> Result<(), String> {
    let program = static_binary(&root())?.display().to_string();
    run_cluster(strict(&[&[(PROGRAM_ENV, &*program)], pages].concat()), &cluster_tests(&[MANUAL])?)
}

fn peers() -> Result<(), String> {
    crate::peers::fetch(&root())?;
    strict(&[]).run(&tests_of("peers", &[])?)
}

fn protocol(name: &str) -> Result<(), String> {
    run_cluster(strict(&[("SYNOD_PROTOCOL", name), ALL_FAULTS]), &cluster_tests(&PER_PROTOCOL)?)
}

fn seeds() -> Result<(), String> {
    let command = ["test", "--profile", "sim", "--locked", "-p", "synod-sim"];
    let args = [&command[..], &["--test", "seeds", "--test", "cells"]].concat();
    run_with(&root(), "cargo", &args, &[("SYNOD_SEEDS", "200")])
}

/// Runs a package's tests with its planted bugs compiled in.
fn planted(profile: &str, package: &str, targets: &[&str]) -> Result<(), String> {
    let command = [
        "test",
        OPTIMIZED,
        "--profile",
        profile,
        "--locked",
        "-p",
        package,
        "--features",
        "planted",
    ];
    run(&root(), "cargo", &[&command, targets].concat())
}

fn planted_services() -> Result<(), String> {
    planted("test", "synod-kv-twophase", &["--test", "it"])?;
    planted("test", "synod-notify", &["--lib"])?;
    // The simulation of a thousand workers is ignored at the other levels. The replay of a
    // trace needs a file that the repository does not have.
    let args = ["--lib", "--", "--include-ignored", "--skip", "balance::replay::trace"];
    planted("test", "synod-jobs", &args)
}

fn documentation() -> Result<(), String> {
    run(&root(), "cargo", &["test", "--workspace", "--doc", "--locked"])?;
    run(&root(), "cargo", &["doc", "--workspace", "--no-deps", "--locked"])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workflow_has_a_job_for_every_part() {
        let workflow = std::fs::read_to_string(root().join(".github/workflows/nightly.yml"));
        let workflow: serde_json::Value = serde_saphyr::from_str(&workflow.unwrap()).unwrap();
        let listed = &workflow["jobs"]["part"]["strategy"]["matrix"]["part"];
        assert_eq!(*listed, serde_json::json!(PARTS.map(|(name, _)| name)));
    }

    #[test]
    fn each_cluster_test_is_in_one_shard() {
        let names: Vec<String> = (10..21).map(|number| number.to_string()).collect();
        let tests = || names.iter().map(|name| Test::example("synod", "cluster", name)).collect();
        let parts = PARTS.iter().filter(|(name, _)| name.starts_with("cluster-")).count();
        let shards = (0..parts).flat_map(|index| shard(tests(), index));
        let mut dealt: Vec<String> = shards.map(|test| test.name).collect();
        dealt.sort();
        assert_eq!(dealt, names);
    }

    #[test]
    fn unknown_part_is_refused() {
        assert_eq!(select(&[]).unwrap().len(), PARTS.len());
        assert_eq!(select(&["zab", "seeds"]).unwrap().len(), 2);
        assert!(select(&["zab", "cluster"]).unwrap_err().contains("cluster-1"));
    }
}
