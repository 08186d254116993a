//! Runs the Python package's quick tests against this build's binary.

use std::path::Path;
use std::process::Command;

#[test]
fn python_package_quick_tests_pass() {
    let dir = Path::new(env!("CARGO_BIN_EXE_synod")).parent().unwrap();
    let path = format!("{}:{}", dir.display(), std::env::var("PATH").unwrap_or_default());
    let done = Command::new("python3")
        .args(["-B", "-m", "unittest", "discover", "-s", "tests/quick", "-t", "."])
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../python"))
        .env("PATH", path)
        .output()
        .expect("python3 runs");
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
}
