//! Runs `docs/tour.md` with the manual's runner. The page needs only the binary.

use std::path::{Path, PathBuf};
use std::process::Command;
use synod_testkit::require_root;

#[test]
fn ordinary_user_sees_what_the_page_shows() {
    require_root("give the page its own namespaces and user");

    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let binary = std::env::var_os("SYNOD_PROGRAM")
        .map(|path| root.join(path))
        .or(std::env::var_os("TEST_PROGRAM").map(PathBuf::from))
        .unwrap_or_else(|| Path::new(env!("CARGO_BIN_EXE_xtask")).with_file_name("synod"));
    assert!(binary.exists(), "{} is missing: run `cargo build`", binary.display());

    let mut runner = Command::new("python3");
    runner.arg("-B").arg(root.join("xtask/tests/manual/run.py")).arg(binary).arg("docs/tour.md");
    assert!(runner.status().expect("Python starts").success(), "the tour fails: see the output");
}
