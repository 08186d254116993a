//! All automation: `cargo xtask <command>`.

mod client;
mod compare;
mod dashboards;
mod levels;
mod licences;
mod log_lint;
mod manual;
mod package;
mod peers;
mod previous_release;
mod proto;
mod qualify;
mod rca;
mod runner;
mod scripts;
mod searches;
mod tidy;
mod year;

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

const HELP: &str = "\
cargo xtask <command>

  test [FILTERS]   the quick tests, with one end-to-end test for each subsystem
  verify [FILTERS] the gate: format, linters, clippy, the quick tests, a user's whole way, and the long searches
  test --all [FILTERS]  everything: also real clients, faults and the scenarios, on the optimised binary
                   FILTERS are words of a test's crate, target or name, `--skip WORD`, `--nocapture` (show
                   the output of passed tests) and `--strict` (a skipped test fails)
  qualify [PART [WORDS]]  the checks for a version, which take hours: see docs/internals/qualifying.md
  costs [WORDS]    list the tests and suites that took the most wall and CPU time when they last passed
  year --seed N    operate real applications on three machines through random events; `--help` has more
  tidy             layers, banned calls, the map, links, licences (also a part of the tests)
  scripts          linters and type checkers of the console's pages and of Python programs
  proto            write crates/keyspace/api-proto/src/generated after a change of a .proto file
  package [image|deb|wheel] [--arch amd64|arm64] [--binary FILE]
                   build a static program; a container image, a Debian package and a Python wheel of it
  release [--tag vVERSION] [--arch amd64|arm64]... [--binary FILE]... [--mac-client FILE]...
                   make all files of a release page in target/package/release; without options for both machines
  python           write the generated part of python/synod after a change of a .proto file or of python/synod/aio
  manual           write the manual's page of settings
  site             build the manual's site, with its sidebar and search, in target/site
  screenshots      renew the console's pictures in docs/images, from the demo
  dashboards       write dashboards/*.json for Grafana
  rca DIRECTORY    score the root cause ranker on recorded incidents: see docs/internals/ranker.md
  peers            fetch the real clients and servers that the tests use into target/peers
  consul-api       run the tests of Consul's Go API package against Synod
  compare [NAME]   run a benchmark and rewrite its table in the manual; without a name, list the benchmarks
  bench cores      measure the protocols' cores and others' in one process; writes benches/cores/README.md
";

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let argv: Vec<&str> = args.iter().map(String::as_str).collect();
    let done = match argv.as_slice() {
        ["test", "--all", rest @ ..] => levels::all(rest),
        ["test", rest @ ..] => levels::quick(rest),
        ["qualify", rest @ ..] => qualify::run_parts(rest),
        ["costs", words @ ..] => runner::costs::print(&root(), words),
        ["year", rest @ ..] => year::run(rest),
        ["verify", rest @ ..] => verify(rest),
        ["tidy"] => tidy::run(&root()),
        ["scripts"] => scripts::check(&root()),
        ["proto"] => proto::write(&root()),
        ["manual"] => manual::settings::write(&root(), false),
        ["site"] => manual::site::build(&root()),
        ["screenshots"] => screenshots(&root()),
        ["dashboards"] => dashboards::write(&root(), false),
        ["package", rest @ ..] => package::run(&root(), rest),
        ["release", rest @ ..] => package::release::run(&root(), rest),
        ["rca", directory] => rca::run(Path::new(directory)),
        ["python"] => scripts::generate(&root()),
        ["peers"] => peers::all(&root()),
        ["consul-api"] => consul_api(&root()),
        ["compare", rest @ ..] => compare::run(&root(), rest),
        ["bench", "cores", rest @ ..] => compare::cores(&root(), rest),
        _ => {
            print!("{HELP}");
            return if argv.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE };
        }
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            eprintln!("xtask: {e}");
            ExitCode::FAILURE
        }
    }
}

/// `cargo xtask consul-api`.
fn consul_api(root: &Path) -> Result<(), String> {
    let tests = peers::consul_api_tests(root)?;
    run(root, "cargo", &["build", "--locked", "--package", "synod"])?;
    let [synod, tests] =
        [root.join("target/debug/synod"), tests].map(|path| path.display().to_string());
    run(root, "python3", &["xtask/src/consul_api.py", &synod, &tests])
}

/// `cargo xtask screenshots`.
fn screenshots(root: &Path) -> Result<(), String> {
    let synod = levels::optimized_binary(root)?.display().to_string();
    let script = ["-B", "crates/synod/tests/cluster/console/screenshots.py", "docs/images"];
    run_with(root, "python3", &script, &[("SYNOD", &synod)])
}

/// Returns the workspace root.
pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap_or(Path::new(".")).to_owned()
}

/// Runs a program and returns a descriptive error if it fails.
pub fn run(dir: &Path, program: &str, args: &[&str]) -> Result<(), String> {
    run_with(dir, program, args, &[])
}

/// Removes the Cargo variables that describe xtask itself. Otherwise a build script that watches
/// them would rerun, rebuilding its dependents, whenever you alternate between `cargo xtask` and
/// plain Cargo.
fn clear_cargo_env(command: &mut Command) {
    for (name, _) in std::env::vars_os() {
        let about_xtask = ["CARGO_PKG_", "CARGO_MANIFEST_"];
        if name.to_str().is_some_and(|name| about_xtask.iter().any(|a| name.starts_with(a))) {
            command.env_remove(name);
        }
    }
    // This is for the compiler. Redis and other programs under test would obey it too.
    command.env_remove("MALLOC_CONF");
    // A test must never reach the cluster that its developer has logged in to.
    command.env("SYNOD_CONTEXT", "local").env_remove("SYNOD_CREDENTIAL");
}

fn run_with(dir: &Path, program: &str, args: &[&str], env: &[(&str, &str)]) -> Result<(), String> {
    let set: String = env.iter().map(|(name, value)| format!("{name}={value} ")).collect();
    eprintln!("+ {set}{program} {}", args.join(" "));
    let mut command = Command::new(program);
    clear_cargo_env(&mut command);
    let status = command
        .args(args)
        .envs(env.iter().copied())
        .current_dir(dir)
        .status()
        .map_err(|e| format!("cannot run {program}: {e}"))?;
    if status.success() { Ok(()) } else { Err(format!("{program} {} failed", args.join(" "))) }
}

/// Runs the gate. The arguments are those of `test`.
fn verify(args: &[&str]) -> Result<(), String> {
    let root = root();
    run(&root, "cargo", &["fmt", "--all", "--check"])?;
    for outside in ["benches/cores", "peers/rust", "fuzz"] {
        run(&root.join(outside), "cargo", &["fmt", "--check"])?;
    }
    std::thread::scope(|scope| {
        // The linters and the later steps' downloads run while the compiler works.
        let scripts = scope.spawn(|| {
            scripts::check(&root)?;
            licences::fetch(&root)?;
            peers::quick(&root)
        });
        // `--all-targets` would leave out the targets that have `test = false`. `--benches` selects
        // the unit tests of libraries and binaries.
        let command = ["clippy", "--workspace", "--all-features", "--locked"];
        let rest = ["--benches", "--examples", "--", "-D", "warnings"];
        let clippy = run(&root, "cargo", &[&command[..], &runner::ALL_TARGETS, &rest].concat());
        clippy.and(scripts.join().unwrap_or_else(|_| Err("checking the scripts panicked".into())))
    })?;

    levels::gate(args)
}
