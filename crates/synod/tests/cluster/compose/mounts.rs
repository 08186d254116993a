//! Mounted files and volumes beside a real Docker engine, and their way in from it.

use super::scripts::{COMPOSE, run};
use synod_testkit::require_program;

fn run_beside_docker(script: &str, cases: &str) {
    require_program("iptables", "apt-get install iptables");
    require_program("nft", "apt-get install nftables");
    require_program("sqlite3", "apt-get install sqlite3");

    let engine = [COMPOSE, "deb/docker.io", "deb/containerd", "deb/runc"];
    let needs = [&engine[..], &["deb/docker-registry", "deb/busybox-static"]].concat();
    run(script, &needs, &Vec::from_iter(cases.split(' ').map(str::to_owned)));
}

#[test]
fn each_kind_of_mount_shows_what_it_shows_under_docker() {
    run_beside_docker("compose.mounts", "service job database dockers_data");
}

#[test]
fn adoption_moves_single_files_host_names_and_containerds_images() {
    run_beside_docker("compose.adopt", "single_files containerd_store");
}

#[test]
fn adoption_does_not_leave_a_copy_that_calls_outside() {
    run_beside_docker("compose.adopt", "tunnel");
}

#[test]
fn log_of_a_mounted_database_survives_updates_moves_and_restores() {
    run_beside_docker("data.mounted_files", "database");
}

#[test]
fn edits_are_refused_in_large_directories_and_decided_for_a_run() {
    run_beside_docker("data.mounted_files", "large_directory run_with_preferences");
}
