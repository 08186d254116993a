//! `cargo xtask qualify`: the checks that run for each version, because they need a virtual machine,
//! packages, a JVM, another build, or hours. A missing prerequisite is a failure.

use crate::levels::{self, Level};
use crate::package::{self, Arch, PROGRAM_ENV};
use crate::runner::{OPTIMIZED, Runner, Test, discover, packages_with_feature};
use crate::{peers, root, run, year};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Instant;

#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Part {
    Jvm,
    Binaries,
    Seeds,
    Planted,
    Year,
    Debian,
    Packages,
    Manual,
    ManualLong,
    Documentation,
}

/// `.github/workflows/qualify.yml` has a job for each name.
const PARTS: [(&str, Part); 10] = [
    ("jvm", Part::Jvm),
    ("binaries", Part::Binaries),
    ("seeds", Part::Seeds),
    ("planted", Part::Planted),
    ("year", Part::Year),
    ("debian", Part::Debian),
    ("packages", Part::Packages),
    ("manual", Part::Manual),
    ("manual-long", Part::ManualLong),
    ("documentation", Part::Documentation),
];

/// Words in the names of the cluster tests that belong to a part. A scenario declares its part itself.
const CLUSTER_TESTS: [(&str, Part); 9] = [
    ("mapreduce::jobs_read_and_write_s3_buckets", Part::Jvm),
    ("mapreduce::spark_", Part::Jvm),
    ("mapreduce_hadoop::", Part::Jvm),
    ("zookeeper::hbase_", Part::Jvm),
    ("zookeeper::kafka_", Part::Jvm),
    ("zookeeper::random_requests_match_real_zookeeper", Part::Jvm),
    ("zookeeper::solr_", Part::Jvm),
    ("older_version", Part::Binaries),
    ("wheel::", Part::Manual),
];

/// Events of the year that its first seed lacks.
const YEAR_REPLAY: &str = "deploy shop; torn-write shop/redis; deploy hub; undone-migration hub; \
                           interrupted-migration hub";

impl FromStr for Part {
    type Err = String;

    fn from_str(name: &str) -> Result<Part, String> {
        let found = PARTS.iter().find(|(known, _)| *known == name);
        found.map(|(_, part)| *part).ok_or_else(|| {
            let known = PARTS.map(|(name, _)| name).join(", ");
            format!("there is no part {name}: the parts are {known}")
        })
    }
}

impl Part {
    /// Returns the part of a cluster test, if it belongs to one.
    pub fn of(test: &Test) -> Option<Part> {
        CLUSTER_TESTS.iter().find(|(word, _)| is_named(test, word)).map(|(_, part)| *part)
    }

    fn run(self, filters: &[&str]) -> Result<(), String> {
        let root = root();
        match self {
            Part::Jvm => {
                peers::jvm(&root)?;
                run_declared(self, &[], filters)
            }
            Part::Binaries => run_declared(self, &[], filters),
            Part::Seeds => seeds(&root, filters),
            Part::Planted => planted(&root, filters),
            Part::Year => {
                year::run(&["--conditions", "none", "--replay", YEAR_REPLAY])?;
                year::run(&["--seed", "1"])?;
                run_declared(self, &[], filters)
            }
            Part::Debian => debian(&root, filters),
            Part::Packages => packages(&root, filters),
            Part::Manual => {
                manual(&root, &[("TEST_PAGES", "-README -install -internals/ -tour")], filters)
            }
            Part::ManualLong => {
                let env = [("TEST_PAGES", "README install internals/"), ("TEST_LONG", "1")];
                manual(&root, &env, filters)
            }
            Part::Documentation => {
                crate::manual::site::build(&root)?;
                run(&root, "cargo", &["doc", "--workspace", "--no-deps", "--locked"])
            }
        }
    }
}

fn is_named(test: &Test, word: &str) -> bool {
    test.target == "cluster" && test.name.contains(word)
}

/// Returns whether only a part builds this test target.
pub fn has_target(name: &str) -> bool {
    ["debian", "packages"].contains(&name) || name.ends_with("planted")
}

/// Checks that each entry of [`CLUSTER_TESTS`] matches one of the workspace's tests.
pub fn check(tests: &[Test]) -> Result<(), String> {
    match CLUSTER_TESTS.iter().find(|(word, _)| !tests.iter().any(|test| is_named(test, word))) {
        Some((stale, _)) => {
            Err(format!("xtask/src/qualify.rs lists {stale}, which matches no test"))
        }
        None => Ok(()),
    }
}

/// Runs all parts, or the tests that match the filters in the part that the first argument names. A
/// part that fails stops no other.
pub fn run_parts(args: &[&str]) -> Result<(), String> {
    if let [name, filters @ ..] = args {
        return name.parse::<Part>()?.run(filters);
    }

    let mut timings = Vec::new();
    let mut failed = Vec::new();
    for (name, part) in PARTS {
        let started = Instant::now();
        failed.extend(part.run(&[]).err().map(|error| format!("{name}: {error}")));
        timings.push(format!("  {:5.1} min  {name}", started.elapsed().as_secs_f64() / 60.0));
    }

    println!("\nparts:\n{}", timings.join("\n"));
    if failed.is_empty() { Ok(()) } else { Err(failed.join("\n")) }
}

fn strict<'a>(env: &'a [(&'a str, &'a str)]) -> Runner<'a> {
    Runner { env, strict: true, ..Runner::default() }
}

/// Runs a part's cluster tests and scenarios, with the build of `--all`.
fn run_declared(part: Part, env: &[(&str, &str)], filters: &[&str]) -> Result<(), String> {
    let tests = levels::build_all(&root())?;
    let tests = levels::select(&tests, filters, |level| level == Level::Version(part))?;
    levels::run_with_peers(strict(env), &tests)
}

/// Builds these test targets as `--all` would, and lists their tests that match. Selecting the whole
/// workspace gives the dependencies the same features as in other builds.
fn tests_of(root: &Path, targets: &[&str], filters: &[&str]) -> Result<Vec<Test>, String> {
    let mut selection = vec![OPTIMIZED, "--workspace"];
    selection.extend(targets.iter().flat_map(|name| ["--test", name]));

    let mut tests = discover(root, &selection)?;
    tests.retain(|test| test.matches(filters));
    Ok(tests)
}

fn seeds(root: &Path, filters: &[&str]) -> Result<(), String> {
    let tests = tests_of(root, &["seeds", "cells"], filters)?;
    strict(&[("SYNOD_SEEDS", "200")]).run(&tests)
}

/// Runs the tests of the crates with planted bugs. One build has all the bugs, and each test enables
/// its own at run time.
fn planted(root: &Path, filters: &[&str]) -> Result<(), String> {
    let packages = packages_with_feature(root, "planted")?;
    let mut args = vec!["test", OPTIMIZED, "--locked", "--no-fail-fast", "--features", "planted"];
    args.extend(packages.iter().flat_map(|name| ["-p", name.as_str()]));
    args.extend(["--lib", "--test", "*planted", "--test", "cells", "--test", "it"]);

    // The longest simulations are ignored at the three levels. The replay of a trace needs a file
    // that the repository does not have.
    args.extend(["--", "--include-ignored", "--skip", "balance::replay::trace"]);
    args.extend(filters);
    run(root, "cargo", &args)
}

fn debian(root: &Path, filters: &[&str]) -> Result<(), String> {
    let program = match std::env::var_os(PROGRAM_ENV) {
        Some(program) => root.join(program),
        None => levels::optimized_binary(root)?,
    };
    package::run(root, &["deb", "--binary", &program.to_string_lossy()])?;
    peers::quick(root)?;
    strict(&[]).run(&tests_of(root, &["debian"], filters)?)
}

fn packages(root: &Path, filters: &[&str]) -> Result<(), String> {
    package::run(root, &["--binary", &static_binary(root)?.to_string_lossy()])?;
    peers::etcdctl(root)?;
    strict(&[]).run(&tests_of(root, &["packages"], filters)?)
}

/// Runs the wheel's tests, and the examples of the pages that `env` selects.
fn manual(root: &Path, env: &[(&str, &str)], filters: &[&str]) -> Result<(), String> {
    // Some examples run Spark, Hadoop or ZooKeeper's tools.
    peers::jvm(root)?;

    // Whoever checks a few pages should not wait an hour for the static binary.
    if std::env::var_os("TEST_PAGES").is_some() {
        return run_declared(Part::Manual, &[], filters);
    }

    let program = static_binary(root)?.display().to_string();
    run_declared(Part::Manual, &[env, &[(PROGRAM_ENV, program.as_str())]].concat(), filters)
}

/// Puts the release's binary where the tests of the packages look for it, and returns that path. It
/// is built unless [`PROGRAM_ENV`] names one.
fn static_binary(root: &Path) -> Result<PathBuf, String> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workflow_has_a_job_for_every_part() {
        let workflow = std::fs::read_to_string(root().join(".github/workflows/qualify.yml"));
        let workflow: serde_json::Value = serde_saphyr::from_str(&workflow.unwrap()).unwrap();
        let listed = &workflow["jobs"]["part"]["strategy"]["matrix"]["part"];
        assert_eq!(*listed, serde_json::json!(PARTS.map(|(name, _)| name)));
    }

    #[test]
    fn unknown_part_is_refused() {
        assert!(run_parts(&["cluster"]).unwrap_err().contains("the parts are jvm, "));
    }
}
