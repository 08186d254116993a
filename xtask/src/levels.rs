//! The levels of tests. `docs/internals/testing.md` says what each proves and when to run it.

use crate::package::{self, Arch, PROGRAM_ENV};
use crate::runner::{OPTIMIZED, Runner, Test, check_schedule, discover, test_targets};
use crate::{client, peers, previous_release, root, run, searches, tidy};
use std::path::{Path, PathBuf};

/// Test targets that the quick level leaves out.
const DEEP_TARGETS: [&str; 4] = ["cluster", "debian", "packages", "peers"];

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
/// another one brought. Searches are shorter than under `--all`.
const GATE_ENV: &[(&str, &str)] = &[("PROPTEST_RNG_SEED", "1"), ("TEST_SHORT", "1")];

/// `cargo xtask test`, the README's command.
pub fn quick(args: &[&str]) -> Result<(), String> {
    let (runner, filters) = parse(args)?;
    run_quick(Runner { env: GATE_ENV, ..runner }, &filters)
}

/// `cargo xtask test --searches`.
pub fn searches(args: &[&str]) -> Result<(), String> {
    let (runner, filters) = parse(args)?;
    searches::run(Runner { env: GATE_ENV, ..runner }, &filters)
}

/// `cargo xtask test --cluster`: real processes, real clients and faults.
pub fn cluster(args: &[&str]) -> Result<(), String> {
    let (runner, filters) = parse(args)?;
    run_cluster(runner, &cluster_tests(&filters)?)
}

/// `cargo xtask test --packages`: builds the release packages, and starts them.
pub fn packages(args: &[&str]) -> Result<(), String> {
    let (runner, filters) = parse(args)?;
    run_packages(runner, &filters)
}

/// `cargo xtask test --debian`: installs the Debian package on current Linux, in a virtual machine.
pub fn debian(args: &[&str]) -> Result<(), String> {
    let (runner, filters) = parse(args)?;
    run_debian(runner, &filters)
}

/// Returns whether the test belongs to the quick level or to the searches.
pub fn is_quick(test: &Test) -> bool {
    !DEEP_TARGETS.contains(&&*test.target) || END_TO_END.iter().any(|(_, name)| test.name == *name)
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

/// Builds only the test executables named `target`, and lists their tests that match. Selecting the
/// whole workspace gives the dependencies the same features as in other builds.
pub fn tests_of(target: &str, filters: &[&str]) -> Result<Vec<Test>, String> {
    let mut tests = discover(&root(), &[OPTIMIZED, "--workspace", "--test", target])?;
    tests.retain(|test| test.matches(filters));
    Ok(tests)
}

/// Builds the cluster tests, and lists those that match.
pub fn cluster_tests(filters: &[&str]) -> Result<Vec<Test>, String> {
    let mut tests = tests_of("cluster", &[])?;
    check_schedule(&tests)?;
    tests.retain(|test| test.matches(filters));
    Ok(tests)
}

/// Builds the executables of the quick level, and lists all their tests.
pub fn build_quick_tests(root: &Path) -> Result<Vec<Test>, String> {
    let mut targets = test_targets(root)?;
    // `cluster` has the end-to-end tests. Clippy checks that the other deep targets compile.
    targets.retain(|name| name == "cluster" || !DEEP_TARGETS.contains(&name.as_str()));
    targets
        .retain(|name| !searches::TARGETS.contains(&name.as_str()) && !name.ends_with("planted"));

    let mut selection = vec!["--workspace", "--lib", "--bins"];
    selection.extend(targets.iter().flat_map(|name| ["--test", name.as_str()]));
    discover(root, &selection)
}

pub fn run_quick(runner: Runner, filters: &[&str]) -> Result<(), String> {
    let root = root();
    tidy::run(&root)?;
    peers::quick(&root)?;

    let mut tests = build_quick_tests(&root)?;
    check_schedule(&tests)?;
    for (subsystem, name) in END_TO_END {
        if !tests.iter().any(|test| test.package == "synod" && test.name == name) {
            return Err(format!("the end-to-end test of {subsystem} is missing: {name}"));
        }
    }
    tests.retain(|test| is_quick(test) && !searches::includes(test) && test.matches(filters));
    runner.run(&tests)
}

pub fn run_cluster(runner: Runner, tests: &[Test]) -> Result<(), String> {
    let root = root();
    // The tour uses none of the other products, which take long to fetch.
    if tests.iter().all(|test| is_quick(test) || test.name.starts_with("tour::")) {
        peers::quick(&root)?;
    } else {
        peers::fetch(&root)?;
        peers::docker(&root)?;
    }
    let mut binaries = previous_release::for_tests(&root, tests)?;
    binaries.extend(client::for_tests(&root, tests)?);
    let mut env = runner.env.to_vec();
    env.extend(binaries.iter().map(|(variable, binary)| (*variable, binary.as_str())));
    Runner { env: &env, ..runner }.run(tests)
}

pub fn run_packages(runner: Runner, filters: &[&str]) -> Result<(), String> {
    let root = root();
    package::run(&root, &["--binary", &static_binary(&root)?.to_string_lossy()])?;
    peers::etcdctl(&root)?;
    runner.run(&tests_of("packages", filters)?)
}

pub fn run_debian(runner: Runner, filters: &[&str]) -> Result<(), String> {
    let root = root();
    let program = match std::env::var_os(PROGRAM_ENV) {
        Some(program) => root.join(program),
        None => debug_binary(&root)?,
    };
    package::run(&root, &["deb", "--binary", &program.to_string_lossy()])?;
    peers::quick(&root)?;
    runner.run(&tests_of("debian", filters)?)
}

/// Builds the binary that the cluster tests run, and returns a copy without symbols, which would
/// double the time for packaging and installing it.
pub fn debug_binary(root: &Path) -> Result<PathBuf, String> {
    let built =
        tests_of("cluster", &[])?.first().ok_or("there is no cluster test")?.binary("synod");
    let stripped = package::output_dir(root)?.join("synod-debug");
    run(root, "strip", &[&built.to_string_lossy(), "-o", &stripped.to_string_lossy()])?;
    Ok(stripped)
}

/// Puts the release's binary where the tests of the packages look for it, and returns that path. It
/// is built unless [`PROGRAM_ENV`] names one.
pub fn static_binary(root: &Path) -> Result<PathBuf, String> {
    let Some(program) = std::env::var_os(PROGRAM_ENV) else {
        return package::build(root, Arch::host());
    };
    let program = root.join(program);
    let expected = Arch::host().binary_path(root);
    let failed = |error: std::io::Error| format!("{PROGRAM_ENV}: {}: {error}", program.display());
    package::output_dir(root)?;
    // Copying a file onto itself would empty it.
    if expected.canonicalize().ok() != Some(program.canonicalize().map_err(failed)?) {
        std::fs::copy(&program, &expected).map_err(failed)?;
    }
    Ok(expected)
}
