//! Lists the tests that the modules of the Python package `scenarios` declare in lines that begin
//! with `##`. `docs/internals/scenarios.md` describes those lines.

use super::discover::{Program, Test};
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// The crate whose directory `tests` holds the package.
const CRATE: &str = "crates/synod";
/// The package's directories that have no tests.
const WITHOUT_TESTS: [&str; 2] = ["benchmarks", "harness"];

/// What every scenario needs, besides root.
const COMMON_NEEDS: [&str; 2] = ["python3", "ip"];

/// The Debian packages of the prerequisites that are not named after theirs.
const DEBIAN_PACKAGES: [(&str, &str); 12] = [
    ("/usr/lib/postgresql", "postgresql"),
    ("/usr/lib/python3/dist-packages/websockets", "python3-websockets"),
    ("certutil", "libnss3-tools"),
    ("ip", "iproute2"),
    ("javac", "default-jdk-headless"),
    ("jlink", "default-jdk-headless"),
    ("mkfs.ext4", "e2fsprogs"),
    ("mkfs.xfs", "xfsprogs"),
    ("nft", "nftables"),
    ("setpriv", "util-linux"),
    ("ssh", "openssh-client"),
    ("systemd-nspawn", "systemd-container"),
];

/// One run of a module.
#[derive(Clone, Default, PartialEq, Debug)]
pub struct Scenario {
    /// The module's name within the package, such as `data.replicas`.
    pub module: String,
    pub args: Vec<String>,
    pub needs: Vec<String>,
    /// The declared name of its level.
    pub level: Option<String>,
    pub is_exclusive: bool,
}

/// Looks up a variable of a test's environment.
pub(super) type Variables<'a> = &'a dyn Fn(&str) -> Option<OsString>;

impl Scenario {
    /// Returns the reason for a skip, if a prerequisite is missing.
    pub(super) fn skip_reason(&self, peers: &Path, variables: Variables) -> Option<String> {
        if !rustix::process::geteuid().is_root() {
            return Some("needs root to create namespaces".into());
        }

        let mut needs = COMMON_NEEDS.into_iter().chain(self.needs.iter().map(String::as_str));
        needs.find_map(|need| check_need(need, peers, variables).err())
    }

    /// Returns the command that runs it. An argument `$NAME` is left out if that variable is not set.
    pub(super) fn command(
        &self,
        synod: &Path,
        peers: &Path,
        variables: Variables,
    ) -> Vec<OsString> {
        let module = format!("scenarios.{}", self.module);
        let mut command = Vec::from(["python3", "-B", "-m", &module].map(OsString::from));
        command.extend([synod, peers].map(OsString::from));

        command.extend(self.args.iter().filter_map(|arg| match arg.strip_prefix('$') {
            Some(name) => variables(name),
            None => Some(arg.into()),
        }));
        command
    }
}

fn check_need(need: &str, peers: &Path, variables: Variables) -> Result<(), String> {
    if let Some(name) = need.strip_prefix('$') {
        return variables(name).map(drop).ok_or_else(|| format!("needs the variable {name}"));
    }

    if let Some(file) = need.strip_prefix("peers/").map(|file| peers.join(file)) {
        let reason = || format!("needs {} (cargo xtask peers)", file.display());
        return if file.exists() { Ok(()) } else { Err(reason()) };
    }

    // An absolute path replaces the directory that it is joined to.
    let path = variables("PATH").unwrap_or_default();
    if std::env::split_paths(&path).any(|dir| dir.join(need).exists()) {
        return Ok(());
    }
    let listed = DEBIAN_PACKAGES.iter().find(|(name, _)| *name == need);
    Err(format!("needs {need} (apt-get install {})", listed.map_or(need, |(_, package)| package)))
}

/// Lists the package's tests, which will run the binary `synod`.
pub fn list(root: &Path, synod: &Path) -> Result<Vec<Test>, String> {
    let package_dir = root.join(CRATE);
    let top = package_dir.join("tests/scenarios");
    let mut files = Vec::new();
    python_files(&top, &mut files).map_err(|error| format!("{}: {error}", top.display()))?;
    files.sort();

    let mut tests = Vec::new();
    for file in files {
        let path = file.strip_prefix(&top).unwrap_or(&file).with_extension("");
        if WITHOUT_TESTS.iter().any(|dir| path.starts_with(dir)) {
            continue;
        }

        let module = path.to_string_lossy().trim_end_matches("/__main__").replace('/', ".");
        let source = std::fs::read_to_string(&file).map_err(|error| error.to_string());
        let declared = source
            .and_then(|source| parse(&module, &source))
            .map_err(|error| format!("{}: {error}", file.display()))?;

        tests.extend(declared.into_iter().map(|(name, scenario)| Test {
            package: "synod".into(),
            target: "scenarios".into(),
            name: format!("{module}::{name}"),
            protocol: None,
            package_dir: package_dir.clone(),
            program: Program::Python { scenario, synod: synod.to_owned() },
        }));
    }
    Ok(tests)
}

fn python_files(dir: &Path, files: &mut Vec<PathBuf>) -> std::io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            python_files(&path, files)?;
        } else if path.extension().is_some_and(|extension| extension == "py") {
            files.push(path);
        }
    }
    Ok(())
}

/// Returns a module's tests, with their names. A line applies to the test above it, or to all tests
/// if it precedes them.
fn parse(module: &str, source: &str) -> Result<Vec<(String, Scenario)>, String> {
    let mut shared = Scenario { module: module.to_owned(), ..Scenario::default() };
    let mut tests: Vec<(String, Scenario)> = Vec::new();
    let mut runs_by_hand = false;

    for line in source.lines().filter_map(|line| line.strip_prefix("##")) {
        let (key, value) = line.split_once(':').unwrap_or((line, ""));
        let words: Vec<String> = value.split_whitespace().map(str::to_owned).collect();
        let current = tests.last_mut().map_or(&mut shared, |(_, scenario)| scenario);

        match (key.trim(), words.as_slice()) {
            ("needs", [_, ..]) => current.needs.extend(words),
            ("level", [level]) => current.level = Some(level.clone()),
            ("alone", []) => current.is_exclusive = true,
            ("by hand", [_, ..]) => runs_by_hand = true,
            ("test", [name, args @ ..]) => {
                if tests.iter().any(|(other, _)| other == name) {
                    return Err(format!("two tests have the name {name}"));
                }
                tests.push((name.clone(), Scenario { args: args.to_vec(), ..shared.clone() }));
            }
            _ => return Err(format!("cannot read `##{line}`: see docs/internals/scenarios.md")),
        }
    }

    let is_script = source.lines().any(|line| line.trim_start().starts_with("main("));
    if is_script && tests.is_empty() && !runs_by_hand {
        return Err("nothing runs it: add a line `## test: NAME`, or `## by hand: REASON`".into());
    }
    Ok(tests)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_applies_to_its_test_or_to_all() {
        let source = "## needs: nft\n## test: a x y\n##   needs: ssh\n##   alone\n\
                      ## test: b\n##   level: jvm\nmain(test)\n";
        let tests = parse("m", source).unwrap();
        let [(_, a), (name, b)] = &tests[..] else { panic!("{tests:?}") };

        assert_eq!(a.args, ["x", "y"]);
        assert_eq!(a.needs, ["nft", "ssh"]);
        assert!(a.is_exclusive && a.level.is_none());

        assert_eq!(name, "b");
        assert_eq!(b.needs, ["nft"]);
        assert!(!b.is_exclusive && b.args.is_empty());
        assert_eq!(b.level.as_deref(), Some("jvm"));
    }

    #[test]
    fn no_test_is_lost_to_a_mistake() {
        for source in ["## tset: a", "## test:", "## test: a\n## test: a", "main(test)"] {
            assert!(parse("m", source).is_err(), "{source}");
        }
        assert_eq!(parse("m", "## by hand: it measures\nmain(test)"), Ok(Vec::new()));
    }

    #[test]
    fn missing_prerequisite_is_named_with_its_remedy() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("ssh");
        std::fs::write(&file, "").unwrap();
        let variables = |name: &str| (name == "PATH").then(|| dir.path().into());
        let check = |need: &str| check_need(need, dir.path(), &variables);

        for need in ["ssh", "peers/ssh", "$PATH", file.to_str().unwrap()] {
            assert_eq!(check(need), Ok(()));
        }
        assert_eq!(check("nft"), Err("needs nft (apt-get install nftables)".into()));
        assert_eq!(check("$OTHER"), Err("needs the variable OTHER".into()));
        assert!(check("peers/deb/runc").unwrap_err().ends_with("deb/runc (cargo xtask peers)"));
    }

    #[test]
    fn arguments_take_the_values_of_variables() {
        let (_, scenario) = parse("a.b", "## test: t case $SET $UNSET").unwrap().remove(0);
        let variables = |name: &str| (name == "SET").then(|| "value".into());

        assert_eq!(
            scenario.command(Path::new("synod"), Path::new("peers"), &variables),
            ["python3", "-B", "-m", "scenarios.a.b", "synod", "peers", "case", "value"]
        );
    }
}
