//! Setting up and operating machines that run systemd, and logging in to them. The scripts are in `compose`.

use crate::compose::scripts::run;
use synod_testkit::require_program;

fn run_on_machines(script: &str, needs: &[&str]) {
    require_program("systemd-nspawn", "apt-get install systemd-container");
    require_program("nft", "apt-get install nftables");
    require_program("slirp4netns", "apt-get install slirp4netns");
    require_program("curl", "apt-get install curl");
    run(script, &[&["deb/runc", "deb/tini", "deb/busybox-static"], needs].concat(), &[]);
}

#[test]
fn replicated_postgres_loses_no_row_when_its_machine_fails() {
    run_on_machines("failover.py", &[]);
}

#[test]
fn killed_init_and_join_end_in_a_cluster_that_serves_https_and_survives_a_machine() {
    require_program("openssl", "apt-get install openssl");
    run_on_machines("setup.py", &["deb/pebble"]);
}

#[test]
fn init_over_ssh_finishes_although_it_is_killed_five_times() {
    require_program("ssh", "apt-get install openssh-client");
    run_on_machines("setup_ssh.py", &["deb/openssh-server", "deb/libwrap0", "deb/sudo"]);
}

#[test]
fn two_commands_serve_https_and_no_request_fails_in_an_upgrade_or_a_replacement() {
    require_program("ssh", "apt-get install openssh-client");
    require_program("openssl", "apt-get install openssl");
    run_on_machines("operations.py", &["deb/openssh-server", "deb/libwrap0", "deb/pebble"]);
}

#[test]
fn credentials_serve_people_ci_and_the_console_until_they_are_revoked() {
    run("login.py", &[], &[]);
}
