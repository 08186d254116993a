//! Builds earlier releases from the git history, for the upgrade tests.

use crate::runner::Test;
use crate::{peers, run};
use std::path::{Path, PathBuf};

struct Release {
    commit: &'static str,
    /// The variable in which tests find its binary.
    variable: &'static str,
    /// Words in the names of the tests that need it.
    tests: &'static [&'static str],
}

/// The previous version, which takes part in rolling upgrades, and the one before it, which must not.
const RELEASES: [Release; 2] = [
    Release { commit: "e8fd7f81", variable: "SYNOD_PREVIOUS", tests: &["previous_version"] },
    Release { commit: "f3ed1979", variable: "SYNOD_OLDER", tests: &["older_version"] },
];

/// Returns the variables that these tests need and that are not set, with the binaries' paths.
pub fn for_tests(root: &Path, tests: &[Test]) -> Result<Vec<(&'static str, String)>, String> {
    RELEASES
        .iter()
        .filter(|release| std::env::var_os(release.variable).is_none())
        .filter(|release| tests.iter().any(|test| test.matches(release.tests)))
        .map(|release| Ok((release.variable, binary(root, release.commit)?.display().to_string())))
        .collect()
}

/// Returns the release's binary, which is built once and kept in `target/peers`.
fn binary(root: &Path, commit: &str) -> Result<PathBuf, String> {
    let binary = peers::dir(root).join(format!("synod-{commit}"));
    if binary.exists() {
        return Ok(binary);
    }
    let source = binary.with_extension("src");
    let io_error = |error: std::io::Error| format!("{}: {error}", source.display());
    std::fs::create_dir_all(&source).map_err(io_error)?;
    let archive = source.join("source.tar").display().to_string();
    run(root, "git", &["archive", "--output", &archive, commit])
        .map_err(|error| format!("{error}: the checkout needs commit {commit} in its history"))?;
    run(&source, "tar", &["--extract", "--touch", "--file", &archive])?;
    run(&source, "cargo", &["build", "--locked", "--package", "synod", "--target-dir", "target"])?;
    std::fs::rename(source.join("target/debug/synod"), &binary).map_err(io_error)?;
    std::fs::remove_dir_all(&source).map_err(io_error)?;
    Ok(binary)
}
