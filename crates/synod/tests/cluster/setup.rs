//! `synod init` and `synod join` on machines that run systemd. The scripts are in `compose`.

use crate::compose::scripts::run;
use synod_testkit::require_program;

fn run_on_machines(script: &str, needs: &[&str]) {
    require_program("systemd-nspawn", "apt-get install systemd-container");
    require_program("nft", "apt-get install nftables");
    require_program("slirp4netns", "apt-get install slirp4netns");
    require_program("curl", "apt-get install curl");
    run(script, &[&["deb/runc", "deb/busybox-static"], needs].concat(), &[]);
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
fn capture_between_machines_shows_no_data_and_tasks_read_no_key() {
    run_on_machines("encryption.py", &[]);
}

#[test]
fn init_sets_up_three_machines_over_ssh() {
    require_program("ssh", "apt-get install openssh-client");
    run_on_machines("setup_ssh.py", &["deb/openssh-server", "deb/libwrap0"]);
}
