//! Tests of the Debian package on Debian 13 in QEMU: `cargo xtask qualify debian`. Each test runs
//! one script of `scenarios`.

use std::path::Path;
use std::process::Command;
use synod_testkit::{require_program, require_root};

fn play(scenario: &str) {
    require_root("build the guest's disk");
    require_program("mmdebstrap", "apt install mmdebstrap");
    require_program("mke2fs", "apt install e2fsprogs");
    require_program("qemu-system-x86_64", "apt install qemu-system-x86");
    let output = Command::new("python3")
        .args(["-B", "xtask/tests/debian/run.py", scenario])
        .args(["--deb", "target/package/synod-amd64.deb", "--cache", "target/debian"])
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap())
        .output()
        .unwrap();
    let text = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&text));
}

#[test]
fn containers_run_from_a_root_shell() {
    play("shell");
}

#[test]
fn containers_run_under_the_units() {
    play("units");
}

#[test]
fn containers_have_an_apparmor_profile() {
    play("apparmor");
}

#[test]
fn reboot_lets_a_container_save_its_data() {
    play("reboot");
}

#[test]
fn other_users_are_told_that_containers_need_root() {
    play("unprivileged");
}

#[test]
fn reference_application_runs_from_a_root_shell() {
    play("reference-shell");
}

#[test]
fn kernel_wireguard_carries_calls_between_nodes() {
    play("wireguard");
}

#[test]
fn reference_application_runs_under_the_units() {
    play("reference-units");
}

#[test]
fn containers_see_what_they_see_under_docker() {
    require_program("jlink", "apt install default-jdk-headless");
    play("probes");
}
