//! Builds the previous release from the git history, for the upgrade test.

use crate::{peers, run};
use std::path::{Path, PathBuf};

/// The commit that users upgrade from. Move it forward after each release.
const COMMIT: &str = "ce5ef93";

/// Returns the release's binary, which is built once and kept in `target/peers`.
pub fn binary(root: &Path) -> Result<PathBuf, String> {
    let binary = peers::dir(root).join(format!("synod-{COMMIT}"));
    if binary.exists() {
        return Ok(binary);
    }
    let source = binary.with_extension("src");
    let io_error = |error: std::io::Error| format!("{}: {error}", source.display());
    std::fs::create_dir_all(&source).map_err(io_error)?;
    let archive = source.join("source.tar").display().to_string();
    run(root, "git", &["archive", "--output", &archive, COMMIT])
        .map_err(|error| format!("{error}: the checkout needs commit {COMMIT} in its history"))?;
    run(&source, "tar", &["--extract", "--touch", "--file", &archive])?;
    run(&source, "cargo", &["build", "--locked", "--package", "synod", "--target-dir", "target"])?;
    std::fs::rename(source.join("target/debug/synod"), &binary).map_err(io_error)?;
    std::fs::remove_dir_all(&source).map_err(io_error)?;
    Ok(binary)
}
