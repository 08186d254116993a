//! `cargo xtask year`: builds what `crates/synod/tests/scenarios/year` needs, and runs it.

use crate::{levels, peers, root, run_with};
use std::path::{Path, PathBuf};

/// Passes the arguments on to the Python package, which documents them.
pub fn run(args: &[&str]) -> Result<(), String> {
    let root = root();
    // A mistake in the arguments should not cost a build.
    python(&root, Path::new("synod"), &[args, &["--print"]].concat())?;
    if args.iter().any(|arg| ["--print", "--help", "-h"].contains(arg)) {
        return Ok(());
    }
    peers::docker(&root)?;
    let binary = match binary_option(args) {
        Some(binary) => PathBuf::from(binary),
        None => levels::optimized_binary(&root)?,
    };
    python(&root, &binary, args)
}

fn binary_option<'a>(args: &[&'a str]) -> Option<&'a str> {
    args.iter().enumerate().rev().find_map(|(index, arg)| match *arg {
        "--binary" => args.get(index + 1).copied(),
        other => other.strip_prefix("--binary="),
    })
}

fn python(root: &Path, binary: &Path, args: &[&str]) -> Result<(), String> {
    let [binary, peers, tests] = [binary, &peers::dir(root), &root.join("crates/synod/tests")]
        .map(|path| path.display().to_string());
    let args = [&["-B", "-m", "scenarios.year", &binary, &peers], args].concat();
    run_with(Path::new("."), "python3", &args, &[("PYTHONPATH", &tests)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_is_named_in_either_form() {
        assert_eq!(binary_option(&["--binary", "a", "--seed", "1"]), Some("a"));
        assert_eq!(binary_option(&["--binary", "a", "--binary=b"]), Some("b"));
        assert_eq!(binary_option(&["--seed", "1"]), None);
    }

    #[test]
    fn ledger_scenarios_and_known_faults_follow_their_rules() {
        let args = ["-B", "-m", "scenarios.year.tests", "synod", "peers"];
        crate::run(&root().join("crates/synod/tests"), "python3", &args).unwrap();
    }
}
