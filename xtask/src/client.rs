//! Builds the client, which is the program without the servers, for the test that runs it.

use crate::package::{Arch, target_dir};
use crate::run_with;
use crate::runner::Test;
use std::path::Path;
use std::process::Command;

const VARIABLE: &str = "TEST_CLIENT";
const TEST: &str = "client_sets_up_machines";
const ARM: &str = "aarch64-unknown-linux-gnu";
const ARM_LINKER: &str = "aarch64-linux-gnu-gcc";

fn has_arm_tools(root: &Path) -> bool {
    let output =
        |program: &str, args: &[&str]| Command::new(program).args(args).current_dir(root).output();
    let libraries = output("rustc", &["--print", "target-libdir", "--target", ARM]);
    libraries.is_ok_and(|out| Path::new(String::from_utf8_lossy(&out.stdout).trim()).exists())
        && [ARM_LINKER, "qemu-aarch64"].iter().all(|tool| output(tool, &["--version"]).is_ok())
}

/// Returns the variable with the client's path, if these tests need it and it is not set.
pub fn for_tests(root: &Path, tests: &[Test]) -> Result<Option<(&'static str, String)>, String> {
    if std::env::var_os(VARIABLE).is_some() || !tests.iter().any(|test| test.matches(&[TEST])) {
        return Ok(None);
    }
    // Without a target, the client would replace the whole program, which the tests run.
    let target = if has_arm_tools(root) { ARM } else { Arch::host().target };
    let args = ["build", "--locked", "-p", "synod", "--no-default-features", "--target", target];
    run_with(
        root,
        "cargo",
        &args,
        &[("CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER", ARM_LINKER)],
    )?;
    Ok(Some((VARIABLE, target_dir(root)?.join(target).join("debug/synod").display().to_string())))
}
