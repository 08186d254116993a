//! The three levels of tests. `docs/internals/testing.md` says when to run each.

use crate::qualify::{self, Part};
use crate::runner::{OPTIMIZED, Runner, Test, check_schedule, discover, scenarios, test_targets};
use crate::{client, peers, previous_release, root, run, searches, tidy};
use std::path::{Path, PathBuf};

/// The first level that runs a test. Each of the three levels includes those before it.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Level {
    Quick,
    Gate,
    All,
    /// The test runs only for a version, in this part of `cargo xtask qualify`.
    Version(Part),
}

/// Names the binary that the tests with clusters run.
const PROGRAM_VARIABLE: &str = "TEST_PROGRAM";

/// Test targets with real processes, or with other products.
const DEEP_TARGETS: [&str; 3] = ["cluster", "peers", "scenarios"];

/// One short test with real processes for each subsystem. The quick level runs them all, and fails
/// if one no longer exists. Only the test of Compose needs root, and programs that `.ci/run`
/// installs.
const END_TO_END: [(&str, &str); 13] = [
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
    ("Compose", "compose::compose_file_runs_with_names_volumes_and_updates"),
    ("backups", "backup::operations::prefix_and_cell_are_recovered_without_overwriting"),
    ("joining", "join::worker_joins_runs_tasks_restarts_and_is_revoked"),
];

/// In the gate, random cases are the same each time, so that a change is not held up by a bug that
/// another one brought. Searches are shorter than under `--all`. Deadlines are tripled, because
/// unoptimised clusters share the CPU, and a busy host makes a virtual machine four times as slow.
const GATE_ENV: [(&str, &str); 3] =
    [("PROPTEST_RNG_SEED", "1"), ("TEST_SHORT", "1"), ("TEST_TIME_SCALE", "3")];

/// `--all` streams 10 GiB through the HTTP server, injects every fault
/// of the diagnosis's catalogue, and doubles the deadlines, because many clusters share the CPU.
const ALL_ENV: [(&str, &str); 3] =
    [("SYNOD_STREAM_MIB", "10240"), ("SYNOD_FAULTS", "all"), ("TEST_TIME_SCALE", "2")];

/// The consensus protocols besides the default.
const OTHER_PROTOCOLS: [&str; 2] = ["paxos", "zab"];

/// Words in the names of the cluster tests that `--all` repeats on the other protocols.
const PER_PROTOCOL: [&str; 6] =
    ["partitions", "faults", "members", "snapshots", "starts", "clients"];

/// The suites that run on the default protocol only, although their names have such words.
const ONE_PROTOCOL: [&str; 3] = ["compose::", "explain::", "mapreduce"];

impl Level {
    pub fn of(test: &Test) -> Result<Level, String> {
        match test.scenario().and_then(|scenario| scenario.level.as_deref()) {
            Some("gate") => return Ok(Level::Gate),
            Some(part) => {
                return part.parse().map(Level::Version).map_err(|e| format!("{test}: {e}"));
            }
            None => {}
        }

        let is_end_to_end = END_TO_END.iter().any(|(_, name)| test.name == *name);
        Ok(match Part::of(test) {
            Some(part) => Level::Version(part),
            None if DEEP_TARGETS.contains(&&*test.target) && !is_end_to_end => Level::All,
            None if searches::includes(test) => Level::Gate,
            None => Level::Quick,
        })
    }
}

/// `cargo xtask test`, the README's command.
pub fn quick(args: &[&str]) -> Result<(), String> {
    let (runner, filters) = parse(args)?;
    let tests = select(&prepare_quick(&root())?, &filters, |level| level == Level::Quick)?;
    Runner { env: &unless_set(&GATE_ENV), ..runner }.run(&tests)
}

/// The tests of `cargo xtask verify`: the quick level, a user's whole way, and the searches.
pub fn gate(args: &[&str]) -> Result<(), String> {
    let root = root();
    let (runner, filters) = parse(args)?;
    let env = unless_set(&GATE_ENV);
    let runner = Runner { env: &env, ..runner };
    let mut count = 0;
    let mut run_stage = |tests: Vec<Test>| {
        count += tests.len();
        if tests.is_empty() { Ok(()) } else { runner.run(&tests) }
    };

    let mut tests = prepare_quick(&root)?;
    run_stage(select(&tests, &filters, |level| level == Level::Quick)?)?;

    let journeys = scenarios::list(&root, &synod_of(&tests)?)?;
    run_stage(select(&journeys, &filters, |level| level == Level::Gate)?)?;

    tests.extend(build_searches(&root)?);
    run_stage(select(&tests, &filters, |level| level == Level::Gate)?)?;

    if count == 0 { Err("no test matches".into()) } else { Ok(()) }
}

/// `cargo xtask test --all`: every test that is not left to `cargo xtask qualify`.
pub fn all(args: &[&str]) -> Result<(), String> {
    let root = root();
    let (runner, filters) = parse(args)?;
    let mut tests = select(&build_all(&root)?, &[], |level| !matches!(level, Level::Version(_)))?;
    tests.extend(on_other_protocols(&tests));
    tests.retain(|test| test.matches(&filters));
    if tests.is_empty() {
        return Err("no test matches".into());
    }

    let env = unless_set(&ALL_ENV);
    let runner = Runner { env: &env, ..runner };

    // Tests without a cluster keep every core busy, so no cluster could start beside them.
    let (clusters, others): (Vec<_>, Vec<_>) = tests.into_iter().partition(Test::starts_clusters);
    let mut outcomes = Vec::new();
    if !others.is_empty() {
        outcomes.push(fetch_peers(&root, &others).and_then(|()| runner.run(&others)));
    }
    if !clusters.is_empty() {
        outcomes.push(run_with_peers(runner, &clusters));
    }
    if filters.is_empty() {
        outcomes.push(run(&root, "cargo", &["test", "--locked", "--workspace", "--doc"]));
    }

    let errors: Vec<String> = outcomes.into_iter().filter_map(Result::err).collect();
    if errors.is_empty() { Ok(()) } else { Err(errors.join("\n")) }
}

/// Returns those of a level's variables that the user has not set.
fn unless_set<'a>(defaults: &[(&'a str, &'a str)]) -> Vec<(&'a str, &'a str)> {
    defaults.iter().copied().filter(|(name, _)| std::env::var_os(name).is_none()).collect()
}

fn on_other_protocols(tests: &[Test]) -> Vec<Test> {
    let depends_on_protocol = |test: &&Test| {
        test.target == "cluster"
            && PER_PROTOCOL.iter().any(|word| test.name.contains(word))
            && !ONE_PROTOCOL.iter().any(|suite| test.name.starts_with(suite))
    };
    let tests = tests.iter().filter(depends_on_protocol);
    tests.flat_map(|test| OTHER_PROTOCOLS.map(|protocol| test.on_protocol(protocol))).collect()
}

/// Splits a level's arguments into options and filters.
fn parse<'a>(args: &[&'a str]) -> Result<(Runner<'static>, Vec<&'a str>), String> {
    let mut runner = Runner::default();
    let mut filters = Vec::new();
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

/// Returns the tests of the wanted levels that match the filters.
pub fn select(
    tests: &[Test],
    filters: &[&str],
    is_wanted: impl Fn(Level) -> bool,
) -> Result<Vec<Test>, String> {
    let mut selected = Vec::new();
    for test in tests {
        if is_wanted(Level::of(test)?) && test.matches(filters) {
            selected.push(test.clone());
        }
    }
    Ok(selected)
}

/// Builds the workspace's unit tests and the wanted test targets, and lists their tests. The
/// targets of `qualify` are left out. Clippy checks that they compile.
fn build(root: &Path, is_wanted: impl Fn(&str) -> bool) -> Result<Vec<Test>, String> {
    let mut targets = test_targets(root)?;
    targets.retain(|name| {
        is_wanted(name) && !qualify::has_target(name) && !searches::TARGETS.contains(&&**name)
    });

    let mut selection = vec!["--workspace", "--lib", "--bins"];
    selection.extend(targets.iter().flat_map(|name| ["--test", name.as_str()]));
    let tests = discover(root, &selection)?;

    // A renamed test would otherwise change its level, or its place in a run, unnoticed.
    check_schedule(&tests)?;
    searches::check(&tests)?;
    qualify::check(&tests)?;
    for (subsystem, name) in END_TO_END {
        if !tests.iter().any(|test| test.package == "synod" && test.name == name) {
            return Err(format!("the end-to-end test of {subsystem} is missing: {name}"));
        }
    }
    Ok(tests)
}

/// Checks the source, and fetches and builds what the quick level needs. It reuses the build of
/// `cargo run`. Lists all tests of that build.
fn prepare_quick(root: &Path) -> Result<Vec<Test>, String> {
    tidy::run(root)?;
    peers::quick(root)?;
    build(root, |target| target != "peers")
}

fn build_searches(root: &Path) -> Result<Vec<Test>, String> {
    let mut selection = vec![OPTIMIZED, "--workspace"];
    selection.extend(searches::TARGETS.iter().flat_map(|name| ["--test", name]));
    discover(root, &selection)
}

/// Makes the gate's builds and the optimised binary, and lists all tests and the scenarios.
pub fn build_all(root: &Path) -> Result<Vec<Test>, String> {
    let mut tests = build(root, |_| true)?;
    tests.extend(build_searches(root)?);
    tests.extend(scenarios::list(root, &optimized_binary(root)?)?);
    Ok(tests)
}

/// Returns the gate's binary: `TEST_PROGRAM`, or the one that was built with these tests.
fn synod_of(tests: &[Test]) -> Result<PathBuf, String> {
    if let Some(program) = std::env::var_os(PROGRAM_VARIABLE) {
        return Ok(program.into());
    }

    let test = tests.iter().find(|test| test.package == "synod" && test.target == "cluster");
    Ok(test.ok_or("there is no cluster test")?.synod())
}

/// Returns `TEST_PROGRAM`, or builds the binary that `cargo install` would. Hundreds of clusters
/// save more CPU time with it than the build takes.
pub fn optimized_binary(root: &Path) -> Result<PathBuf, String> {
    if let Some(program) = std::env::var_os(PROGRAM_VARIABLE) {
        return Ok(program.into());
    }

    run(root, "cargo", &["build", "--release", "--locked", "--package", "synod"])?;
    let target = std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into());
    Ok(root.join(target).join("release/synod"))
}

/// Fetches the other programs that the tests need.
fn fetch_peers(root: &Path, tests: &[Test]) -> Result<(), String> {
    // The tour uses none of the other products, which take long to fetch.
    let needs_few = |test: &Test| {
        matches!(Level::of(test), Ok(Level::Quick | Level::Gate)) || test.name.starts_with("tour::")
    };
    if tests.iter().all(needs_few) {
        return peers::quick(root);
    }

    peers::fetch(root)?;
    peers::docker(root)
}

/// Fetches and builds the programs that tests with clusters need, and runs the tests.
pub fn run_with_peers(runner: Runner, tests: &[Test]) -> Result<(), String> {
    let root = root();
    fetch_peers(&root, tests)?;

    let mut binaries = previous_release::for_tests(&root, tests)?;
    binaries.extend(client::for_tests(&root, tests)?);
    binaries.push((PROGRAM_VARIABLE, optimized_binary(&root)?.display().to_string()));
    let mut env = runner.env.to_vec();
    env.extend(binaries.iter().map(|(variable, binary)| (*variable, binary.as_str())));

    Runner { env: &env, waits_for_cpu: true, ..runner }.run(tests)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_test_has_one_level() {
        for (package, target, name, level) in [
            ("synod-wal", "lib", "a::b", Level::Quick),
            ("synod", "cluster", END_TO_END[0].1, Level::Quick),
            ("synod-sim", "seeds", "a", Level::Gate),
            ("synod", "cluster", "locks::a", Level::All),
            ("synod-promql", "peers", "a", Level::All),
            ("synod", "cluster", "mapreduce_hadoop::a", Level::Version(Part::Jvm)),
            ("xtask", "cluster", "wheel::a", Level::Version(Part::Manual)),
        ] {
            assert_eq!(Level::of(&Test::example(package, target, name)), Ok(level), "{name}");
        }
    }

    #[test]
    fn scenarios_declare_their_levels() {
        let tests = scenarios::list(&root(), Path::new("synod")).unwrap();
        let has = |module: &str, wanted: Level| {
            !select(&tests, &[module], |level| level == wanted).unwrap().is_empty()
        };

        assert!(has("machines.journey::", Level::Gate));
        assert!(has("machines.failover::", Level::All));
        assert!(has("containers.flink::", Level::Version(Part::Jvm)));
    }

    #[test]
    fn diagnosis_runs_on_one_protocol() {
        let tests = ["faults::a", "explain::injected_faults", "locks::a"];
        let repeated = on_other_protocols(&tests.map(|name| Test::example("p", "cluster", name)));
        let names: Vec<String> = repeated.iter().map(Test::to_string).collect();

        assert_eq!(names, ["p cluster faults::a (paxos)", "p cluster faults::a (zab)"]);
    }
}
