//! Builds the test executables and lists their tests.

use crate::{clear_cargo_env, tidy};
use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

/// Prefixes of cluster tests that run while no other test does. They saturate the machine, measure
/// CPU shares or delays, or expect the diagnosis to find nothing but the fault that they inject.
const EXCLUSIVE: [&str; 10] = [
    "compose::scripts::reference_application_is_unharmed",
    "explain::injected_faults",
    "explain::postmortems::",
    "cgroup_v2::",
    "fleet::",
    "memory_budgets::",
    "objects_faults::",
    "scale::ten_thousand_locks",
    "setup::volumes_of_wordpress_and_gitea_fail_over",
    "tour::",
];

/// Prefixes of tests that take many minutes. They start first, so that a run does not end with them.
const LONGEST: [&str; 2] = ["wheel::", "etcd_export::"];

/// Cargo's flags for every test target. Unlike `--tests`, the pattern includes the targets that have
/// `test = false`.
pub const ALL_TARGETS: [&str; 4] = ["--lib", "--bins", "--test", "*"];

/// Cargo's flag that optimises the cores and the storage engines of a debug build.
pub const OPTIMIZED: &str = "--config=.cargo/optimized.toml";

/// One test function.
#[derive(Clone)]
pub struct Test {
    pub package: String,
    /// The Cargo target: a library, a binary or an integration test.
    pub target: String,
    pub name: String,
    pub(super) package_dir: PathBuf,
    pub(super) executable: PathBuf,
}

impl Test {
    /// Returns whether the name has one of the words, and none that follows a `--skip`.
    pub fn matches(&self, filters: &[&str]) -> bool {
        let mut wanted = Vec::new();
        let mut filters = filters.iter();
        while let Some(filter) = filters.next() {
            match *filter {
                "--skip" if filters.next().is_some_and(|word| self.name.contains(word)) => {
                    return false;
                }
                "--skip" => {}
                word => wanted.push(word),
            }
        }
        wanted.is_empty() || wanted.iter().any(|word| self.name.contains(word))
    }

    /// Returns the path of a binary that Cargo built together with this test.
    pub fn binary(&self, name: &str) -> PathBuf {
        self.executable.with_file_name("..").join(name)
    }

    pub(super) fn is_cpu_bound(&self) -> bool {
        match self.package.strip_prefix("synod-") {
            Some("jobs") => self.name.starts_with("model::"),
            name => name.is_some_and(|name| tidy::PURE.contains(&name)),
        }
    }

    pub(super) fn is_exclusive(&self) -> bool {
        let is_listed = EXCLUSIVE.iter().any(|prefix| self.name.starts_with(prefix));
        // A virtual machine takes a whole core, and several GiB.
        self.target == "debian" || self.target == "cluster" && is_listed
    }

    /// Returns the time after which the test counts as hung.
    pub(super) fn time_limit(&self) -> Duration {
        let minutes = match &*self.target {
            _ if self.is_long() => 210,
            _ if self.is_exclusive() => 120,
            "cluster" | "packages" | "peers" => 45,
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
        Test { package, target, name, package_dir: PathBuf::new(), executable: PathBuf::new() }
    }
}

impl fmt::Display for Test {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.package, self.target, self.name)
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
    for executable in stdout_of(&mut cargo)?.lines().filter_map(parse_artifact) {
        let list = stdout_of(Command::new(&executable.executable).arg("--list"))?;
        let names = list.lines().filter_map(|line| line.strip_suffix(": test"));
        tests.extend(names.map(|name| Test { name: name.to_owned(), ..executable.clone() }));
    }
    tests.sort_by_cached_key(|test| (!test.is_long(), test.to_string()));
    Ok(tests)
}

/// Returns the names of the workspace's integration test targets.
pub fn test_targets(root: &Path) -> Result<BTreeSet<String>, String> {
    let args = ["metadata", "--format-version", "1", "--no-deps", "--locked"];
    let text = stdout_of(Command::new("cargo").args(args).current_dir(root))?;
    let metadata: serde_json::Value =
        serde_json::from_str(&text).map_err(|error| format!("cargo metadata: {error}"))?;
    let packages = metadata["packages"].as_array().ok_or("cargo metadata lists no packages")?;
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

/// Parses one of Cargo's JSON messages. Returns a test without a name if it announces a test
/// executable.
fn parse_artifact(line: &str) -> Option<Test> {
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
    Some(Test { package, target, name: String::new(), package_dir, executable })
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
            parse_artifact(&message.to_string()).map(|test| test.to_string())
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
        assert!(test.matches(&["--skip", "jobs"]));
        assert!(!test.matches(&["jobs"]) && !test.matches(&["locks", "--skip", "shared"]));
    }
}
