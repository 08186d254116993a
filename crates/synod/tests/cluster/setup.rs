//! Setting up and operating machines that run systemd, and logging in to them.

use crate::compose::scripts::{COMPOSE, run};
use synod_testkit::require_program;

fn run_on_machines(script: &str, needs: &[&str]) {
    run_case_on_machines(script, needs, &[]);
}

fn run_case_on_machines(script: &str, needs: &[&str], args: &[String]) {
    require_program("systemd-nspawn", "apt-get install systemd-container");
    require_program("nft", "apt-get install nftables");
    require_program("curl", "apt-get install curl");
    run(script, &[&["deb/runc", "deb/tini", "deb/busybox-static"], needs].concat(), args);
}

#[test]
fn every_listener_gives_strangers_only_what_the_manual_says() {
    require_program("openssl", "apt-get install openssl");
    for cluster in ["up", "demo", "server", "init", "package", "compose", "kubernetes"] {
        run_case_on_machines("access.listeners", &["patroni/bin/python"], &[cluster.into()]);
    }
}

#[test]
fn node_set_up_by_hand_protects_its_data_and_keys() {
    run("access.own_node", &[], &[]);
}

#[test]
fn no_machine_runs_a_strangers_job_by_default() {
    run("access.whose_jobs", &[], &[]);
}

#[test]
fn foreign_page_in_a_real_browser_reads_and_changes_nothing() {
    require_program("chromium", "apt-get install chromium");
    require_program("curl", "apt-get install curl");
    run("access.browser", &[], &[]);
}

#[test]
fn site_without_its_certificate_is_not_served_and_the_command_fails() {
    require_program("openssl", "apt-get install openssl");
    require_program("nft", "apt-get install nftables");
    require_program("curl", "apt-get install curl");
    run("certificates.no_authority", &["deb/pebble", "deb/runc", "deb/busybox-static"], &[]);
}

#[test]
fn replicated_postgres_loses_no_row_when_its_machine_fails() {
    run_on_machines("data.failover", &[]);
}

#[test]
fn killed_init_and_join_end_in_a_cluster_that_serves_https_and_survives_a_machine() {
    require_program("openssl", "apt-get install openssl");
    run_on_machines("machines.setup", &["deb/pebble"]);
}

#[test]
fn published_ports_become_routes_and_planned_restarts_fail_no_request() {
    run_on_machines("machines.ports", &[]);
}

/// `COMPOSE_SAMPLES=DIR` deploys the projects in that directory instead of this repository's.
#[test]
fn compose_files_run_unchanged_with_stand_in_images() {
    let samples = Vec::from_iter(std::env::var("COMPOSE_SAMPLES"));
    run_case_on_machines("machines.samples", &[COMPOSE], &samples);
}

#[test]
fn twenty_deployments_of_wordpress_fail_no_request() {
    require_program("mmdebstrap", "apt-get install mmdebstrap zstd");
    run_on_machines("machines.wordpress", &[]);
}

#[test]
fn volumes_of_wordpress_and_gitea_fail_over_thirty_times() {
    require_program("ssh", "apt-get install openssh-client");
    require_program("mmdebstrap", "apt-get install mmdebstrap zstd");
    require_program("mkfs.xfs", "apt-get install xfsprogs");
    run_on_machines("machines.failover", &["deb/openssh-server", "deb/libwrap0"]);
}

#[test]
fn public_dns_follows_the_machines() {
    require_program("chromium", "apt-get install chromium");
    let needs = ["deb/openssh-server", "deb/libwrap0", "deb/pebble", "deb/knot", "deb/unbound"];
    run_on_machines("machines.public_dns", &needs);
}

fn use_console(phases: &[&str]) {
    require_program("chromium", "apt-get install chromium");
    require_program("openssl", "apt-get install openssl");
    let phases: Vec<String> = phases.iter().map(|phase| phase.to_string()).collect();
    run_case_on_machines("console", &["deb/pebble", "axe"], &phases);
}

#[test]
fn console_rolls_back_in_five_taps_and_fits_every_screen() {
    use_console(&["taps", "screens"]);
}

#[test]
fn public_console_refuses_each_action_to_all_but_its_owner() {
    use_console(&["matrix"]);
}

#[test]
fn console_shows_a_sites_traffic_only_to_its_team() {
    use_console(&["traffic"]);
}

#[test]
fn reboots_under_traffic_lose_nothing() {
    run_on_machines("machines.reboot", &[]);
}

#[test]
fn capture_between_machines_shows_no_data_and_tasks_read_no_key() {
    run_on_machines("machines.encryption", &[]);
}

#[test]
fn init_over_ssh_finishes_although_it_is_killed_five_times() {
    require_program("ssh", "apt-get install openssh-client");
    run_on_machines("machines.setup_ssh", &["deb/openssh-server", "deb/libwrap0", "deb/sudo"]);
}

#[test]
fn install_script_installs_the_right_file_or_nothing() {
    require_program("curl", "apt-get install curl");
    require_program("openssl", "apt-get install openssl");
    run("machines.install", &[], &[]);
}

#[test]
fn client_sets_up_machines_from_a_release_and_deploys() {
    require_program("ssh", "apt-get install openssh-client");
    require_program("openssl", "apt-get install openssl");
    let client =
        std::env::var("TEST_CLIENT").expect("`cargo xtask test --cluster` sets TEST_CLIENT");
    let needs = ["deb/openssh-server", "deb/libwrap0", "deb/docker.io", "deb/containerd"];
    run_case_on_machines("machines.client", &needs, &[client]);
}

fn operate(case: &str) {
    require_program("ssh", "apt-get install openssh-client");
    require_program("openssl", "apt-get install openssl");
    let needs = ["deb/openssh-server", "deb/libwrap0", "deb/pebble"];
    run_case_on_machines("machines.operations", &needs, &[case.to_owned()]);
}

#[test]
fn two_commands_serve_the_reference_application_over_https() {
    operate("https");
}

#[test]
fn grown_cluster_survives_the_loss_of_its_first_machine_at_once() {
    operate("growth");
}

#[test]
fn no_request_fails_in_an_upgrade_a_replacement_or_a_removal() {
    operate("changes");
}

fn live_through(case: &str) {
    require_program("ssh", "apt-get install openssh-client");
    require_program("openssl", "apt-get install openssl");
    run_case_on_machines(
        "machines.life",
        &["deb/openssh-server", "deb/libwrap0"],
        &[case.to_owned()],
    );
}

#[test]
fn machines_return_with_expired_certificates_or_new_addresses_and_take_a_free_vote() {
    live_through("returns");
}

#[test]
fn database_outlives_a_replacement_and_the_loss_of_two_machines() {
    live_through("losses");
}

#[test]
fn only_machine_changes_its_address_and_a_learner_succeeds_it() {
    live_through("small");
}

#[test]
fn instances_spread_out_after_a_rolling_reboot() {
    require_program("ssh", "apt-get install openssh-client");
    run_on_machines("machines.spreading", &["deb/openssh-server", "deb/libwrap0"]);
}

#[test]
fn rehearsal_runs_beside_its_original_and_calls_nothing() {
    require_program("ssh", "apt-get install openssh-client");
    run_on_machines("machines.rehearsal", &["deb/openssh-server", "deb/libwrap0"]);
}

#[test]
fn rebuild_has_the_newest_release_and_supersedes_its_original() {
    require_program("ssh", "apt-get install openssh-client");
    run_on_machines("machines.rebuild", &["deb/openssh-server", "deb/libwrap0"]);
}

#[test]
fn one_command_restores_a_lost_cluster_although_it_is_killed_five_times() {
    require_program("ssh", "apt-get install openssh-client");
    require_program("openssl", "apt-get install openssl");
    run_on_machines("machines.restore", &["deb/openssh-server", "deb/libwrap0", "deb/pebble"]);
}

#[test]
fn application_returns_after_a_stolen_key_and_the_loss_of_all_machines() {
    require_program("ssh", "apt-get install openssh-client");
    run_on_machines(
        "machines.stolen_key",
        &["deb/openssh-server", "deb/libwrap0", "minio-env/bin/minio"],
    );
}

#[test]
fn shop_wordpress_and_gitea_return_after_the_loss_of_all_machines() {
    require_program("ssh", "apt-get install openssh-client");
    require_program("mmdebstrap", "apt-get install mmdebstrap zstd");
    run_on_machines("machines.disaster", &["deb/openssh-server", "deb/libwrap0", "deb/pebble"]);
}

fn in_cloud(case: &str) {
    require_program("ssh", "apt-get install openssh-client");
    require_program("openssl", "apt-get install openssl");
    let needs = ["deb/openssh-server", "deb/libwrap0", "deb/pebble"];
    run_case_on_machines("machines.cloud", &needs, &[case.to_owned()]);
}

#[test]
fn every_command_works_through_nat_and_firewalls() {
    require_program("ufw", "apt-get install ufw");
    require_program("firewalld", "apt-get install firewalld");
    in_cloud("nat");
}

#[test]
fn two_commands_serve_https_beside_docker_in_one_gibibyte() {
    require_program("iptables", "apt-get install iptables");
    in_cloud("small");
}

#[test]
fn two_commands_serve_an_application_with_only_ipv6() {
    in_cloud("ipv6");
}

#[test]
fn credentials_serve_people_ci_and_the_console_until_they_are_revoked() {
    run("teams.login", &[], &[]);
}

#[test]
fn copies_end_with_their_person_or_with_the_advised_commands() {
    require_program("openssl", "apt-get install openssl");
    run("teams.departure", &["deb/pebble", "aws"], &[]);
}

#[test]
fn mapreduce_tasks_get_a_key_pair_that_ends_with_their_job() {
    run("teams.lent_keys", &[], &[]);
}

#[test]
fn znode_with_an_acl_has_no_second_door() {
    run("teams.znodes", &["deb/etcd-client", "kazoo"], &[]);
}

#[test]
fn work_on_machines_depends_on_no_single_laptop() {
    require_program("openssl", "apt-get install openssl");
    run("machines.laptops", &[], &[]);
}
