//! Builds the test executables and lists their tests.

use super::scenarios::Scenario;
use crate::{clear_cargo_env, tidy};
use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

/// Prefixes of cluster tests that run while no other test does. They saturate the machine, measure
/// CPU shares or delays, or expect the diagnosis to find nothing but the fault that they inject.
const EXCLUSIVE: [&str; 8] = [
    "explain::injected_faults",
    "explain::postmortems::",
    "cgroup_v2::",
    "fleet::",
    "memory_budgets::",
    "objects_faults::",
    "scale::ten_thousand_locks",
    "tour::",
];

/// Prefixes of tests that may take hours.
const LONGEST: [&str; 2] = ["wheel::", "etcd_export::"];

/// Cargo's flags for every test target. Unlike `--tests`, the pattern includes the targets that have
/// `test = false`.
pub const ALL_TARGETS: [&str; 4] = ["--lib", "--bins", "--test", "*"];

/// Cargo's flag that optimises the cores and the storage engines of a debug build.
pub const OPTIMIZED: &str = "--config=.cargo/optimized.toml";

/// One test function, or one run of a scenario.
#[derive(Clone)]
pub struct Test {
    pub package: String,
    /// The Cargo target: a library, a binary or an integration test.
    pub target: String,
    pub name: String,
    /// The consensus protocol of its clusters, unless that is the default.
    pub(super) protocol: Option<&'static str>,
    pub(super) package_dir: PathBuf,
    pub(super) program: Program,
}

#[derive(Clone)]
pub(super) enum Program {
    Rust { executable: PathBuf },
    Python { scenario: Scenario, synod: PathBuf },
}

impl Test {
    /// Returns whether the package, the target or the name has one of the words, and none that follows a `--skip`.
    pub fn matches(&self, filters: &[&str]) -> bool {
        let name = self.to_string();
        let mut wanted = Vec::new();
        let mut filters = filters.iter();
        while let Some(filter) = filters.next() {
            match *filter {
                "--skip" if filters.next().is_some_and(|word| name.contains(word)) => {
                    return false;
                }
                "--skip" => {}
                word => wanted.push(word),
            }
        }
        wanted.is_empty() || wanted.iter().any(|word| name.contains(word))
    }

    /// Returns the path of the binary `synod` that belongs to this test.
    pub fn synod(&self) -> PathBuf {
        match &self.program {
            Program::Rust { executable } => executable.with_file_name("..").join("synod"),
            Program::Python { synod, .. } => synod.clone(),
        }
    }

    pub fn scenario(&self) -> Option<&Scenario> {
        match &self.program {
            Program::Rust { .. } => None,
            Program::Python { scenario, .. } => Some(scenario),
        }
    }

    /// Returns the same test, with another consensus protocol.
    pub fn on_protocol(&self, protocol: &'static str) -> Test {
        Test { protocol: Some(protocol), ..self.clone() }
    }

    pub fn starts_clusters(&self) -> bool {
        self.target == "cluster" || self.scenario().is_some()
    }

    pub(super) fn is_cpu_bound(&self) -> bool {
        match self.package.strip_prefix("synod-") {
            Some("jobs") => self.name.starts_with("model::"),
            name => name.is_some_and(|name| tidy::PURE.contains(&name)),
        }
    }

    pub(super) fn is_exclusive(&self) -> bool {
        if let Some(scenario) = self.scenario() {
            return scenario.is_exclusive;
        }

        let is_listed = EXCLUSIVE.iter().any(|prefix| self.name.starts_with(prefix));
        // A virtual machine takes a whole core, and several GiB.
        self.target == "debian" || self.target == "cluster" && is_listed
    }

    /// Returns the time after which the test counts as hung.
    pub(super) fn time_limit(&self) -> Duration {
        let minutes = match &*self.target {
            _ if self.is_long() => 210,
            _ if self.is_exclusive() => 120,
            "cells" | "cluster" | "packages" | "peers" | "scenarios" | "seeds" => 45,
            _ => 20,
        };
        Duration::from_secs(60 * minutes)
    }

    fn is_long(&self) -> bool {
        self.target == "cluster" && LONGEST.iter().any(|prefix| self.name.starts_with(prefix))
    }

    #[cfg(test)]
    pub fn example(package: &str, target: &str, name: &str) -> Test {
        let [package, target, name] = [package, target, name].map(str::to_owned);
        let program = Program::Rust { executable: PathBuf::new() };
        Test { package, target, name, protocol: None, package_dir: PathBuf::new(), program }
    }
}

impl fmt::Display for Test {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.package, self.target, self.name)?;
        self.protocol.map_or(Ok(()), |protocol| write!(f, " ({protocol})"))
    }
}

/// Builds the packages and targets that `selection` gives to Cargo, and lists their tests.
pub fn discover(root: &Path, selection: &[&str]) -> Result<Vec<Test>, String> {
    let args = [&["test", "--locked", "--no-run"], selection];
    eprintln!("+ cargo {}", args.concat().join(" "));
    let mut cargo = Command::new("cargo");
    clear_cargo_env(&mut cargo);
    cargo.args(args.concat()).arg("--message-format=json-render-diagnostics").current_dir(root);
    let mut tests = Vec::new();
    for (executable, unnamed) in stdout_of(&mut cargo)?.lines().filter_map(parse_artifact) {
        let list = stdout_of(Command::new(executable).arg("--list"))?;
        let names = list.lines().filter_map(|line| line.strip_suffix(": test"));
        tests.extend(names.map(|name| Test { name: name.to_owned(), ..unnamed.clone() }));
    }
    tests.sort_by_cached_key(Test::to_string);
    Ok(tests)
}

/// Returns what Cargo knows of the workspace's packages.
fn packages(root: &Path) -> Result<Vec<serde_json::Value>, String> {
    let args = ["metadata", "--format-version", "1", "--no-deps", "--locked"];
    let text = stdout_of(Command::new("cargo").args(args).current_dir(root))?;
    let metadata: serde_json::Value =
        serde_json::from_str(&text).map_err(|error| format!("cargo metadata: {error}"))?;
    Ok(metadata["packages"].as_array().ok_or("cargo metadata lists no packages")?.clone())
}

/// Returns the names of the workspace's packages that have this feature.
pub fn packages_with_feature(root: &Path, feature: &str) -> Result<Vec<String>, String> {
    let packages = packages(root)?;
    let found = packages.iter().filter(|package| package["features"].get(feature).is_some());
    Ok(found.filter_map(|package| package["name"].as_str().map(str::to_owned)).collect())
}

/// Returns the names of the workspace's integration test targets.
pub fn test_targets(root: &Path) -> Result<BTreeSet<String>, String> {
    let packages = packages(root)?;
    let targets = packages.iter().filter_map(|package| package["targets"].as_array()).flatten();
    let tests = targets.filter(|target| target["kind"][0] == "test");
    Ok(tests.filter_map(|target| target["name"].as_str().map(str::to_owned)).collect())
}

/// Checks that each prefix in the schedule matches one of the workspace's cluster tests. A renamed
/// test would otherwise lose its place unnoticed.
pub fn check_schedule(tests: &[Test]) -> Result<(), String> {
    let is_stale = |prefix: &&&str| !tests.iter().any(|test| test.name.starts_with(**prefix));
    match EXCLUSIVE.iter().chain(&LONGEST).find(is_stale) {
        Some(stale) => {
            Err(format!("xtask/src/runner/discover.rs lists {stale}, which matches no test"))
        }
        None => Ok(()),
    }
}

fn stdout_of(command: &mut Command) -> Result<String, String> {
    let program = command.get_program().display().to_string();
    let output = command.stderr(Stdio::inherit()).output();
    let output = output.map_err(|error| format!("cannot run {program}: {error}"))?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => Err(format!("{program} failed")),
    }
}

/// Parses one of Cargo's JSON messages. If it announces a test executable, returns that, and a test
/// of it without a name.
fn parse_artifact(line: &str) -> Option<(PathBuf, Test)> {
    let message: serde_json::Value = serde_json::from_str(line).ok()?;
    let executable = PathBuf::from(message["executable"].as_str()?);
    if message["profile"]["test"] != true {
        return None;
    }
    let package_dir = Path::new(message["manifest_path"].as_str()?).parent()?.to_owned();
    // The ID ends in `#NAME@VERSION`, or in `#VERSION` if the directory has the package's name.
    let package = match message["package_id"].as_str()?.rsplit_once('#')?.1.split_once('@') {
        Some((name, _)) => name.to_owned(),
        None => package_dir.file_name()?.to_str()?.to_owned(),
    };
    let target = match message["target"]["kind"][0].as_str()? {
        "test" => message["target"]["name"].as_str()?.to_owned(),
        kind => kind.to_owned(),
    };
    let program = Program::Rust { executable: executable.clone() };
    let test = Test { package, target, name: String::new(), protocol: None, package_dir, program };
    Some((executable, test))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn test_executables_are_recognised() {
        let parse = |id: &str, kind: &str, test: bool| {
            let message = serde_json::json!({
                "package_id": format!("path+file:///w/crates/x{id}"), "executable": "/w/t/x-1",
                "manifest_path": "/w/crates/x/Cargo.toml", "profile": {"test": test},
                "target": {"kind": [kind], "name": "it"},
            });
            parse_artifact(&message.to_string()).map(|(_, test)| test.to_string())
        };
        assert_eq!(parse("#synod-x@0.1.0", "test", true).as_deref(), Some("synod-x it "));
        assert_eq!(parse("#0.1.0", "lib", true).as_deref(), Some("x lib "));
        assert_eq!(parse("#0.1.0", "bin", false), None);
        assert!(parse_artifact("{}").is_none());
    }

    #[test]
    fn only_pure_code_runs_at_low_priority() {
        assert!(Test::example("synod-sim", "seeds", "regressions").is_cpu_bound());
        assert!(Test::example("synod-jobs", "lib", "model::tests::a").is_cpu_bound());
        assert!(!Test::example("synod-jobs", "lib", "client::tests::a").is_cpu_bound());
        assert!(!Test::example("synod", "quick", "model::a").is_cpu_bound());
    }

    #[test]
    fn filters_select_and_exclude() {
        let test = Test::example("synod", "cluster", "locks::shared");
        assert!(test.matches(&[]) && test.matches(&["jobs", "locks"]));
        assert!(test.matches(&["cluster"]) && test.matches(&["--skip", "jobs"]));
        assert!(!test.matches(&["jobs"]) && !test.matches(&["locks", "--skip", "shared"]));
    }
}
