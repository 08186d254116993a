//! Runs the modules of the Python package `tests/scenarios`.

use super::images::package_file;
use crate::common::SYNOD;
use std::path::Path;
use std::process::Command;
use synod_testkit::{require_peer, require_program, require_root};

pub(crate) const COMPOSE: &str = "compose-env/bin/docker-compose";

/// Runs a module that needs these files in `target/peers`.
pub fn run(script: &str, needs: &[&str], args: &[String]) {
    require_root("create namespaces");
    require_program("ip", "apt-get install iproute2");
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let peers = root.join("../../target/peers");
    needs.iter().for_each(|path| require_peer(&peers.join(path)));
    let mut python = Command::new("python3");
    python.env("PYTHONPATH", root.join("tests")).args(["-B", "-m", &format!("scenarios.{script}")]);
    let status = python.arg(SYNOD).arg(peers).args(args).status();
    assert!(status.expect("python3 starts").success(), "{script} failed");
}

/// `COMPOSE_SAMPLES=DIR` reads each `DIR/*/compose.yaml` instead of this repository's files.
#[test]
fn files_are_read_as_docker_compose_reads_them() {
    run("compose.agree", &[COMPOSE], &Vec::from_iter(std::env::var("COMPOSE_SAMPLES")));
}

#[test]
fn applications_answer_as_under_docker_and_survive_faults() {
    require_program("iptables", "apt-get install iptables");
    require_program("nft", "apt-get install nftables");
    crate::common::postgres::programs();
    package_file("docker.io", "usr/sbin/dockerd");
    run(
        "compose.applications",
        &[COMPOSE, "deb/docker-registry", "deb/pebble", "deb/redis-tools"],
        &[],
    );
}

fn adopt(cases: &[&str]) {
    require_program("iptables", "apt-get install iptables");
    require_program("nft", "apt-get install nftables");
    let needs = [COMPOSE, "deb/docker.io", "deb/containerd", "deb/runc", "deb/openssh-server"];
    run("compose.adopt", &needs, &Vec::from_iter(cases.iter().map(|case| (*case).to_owned())));
}

#[test]
fn directories_of_any_size_become_volumes_with_standbys() {
    adopt(&["directories"]);
}

#[test]
fn adoption_from_docker_survives_kills_and_questions() {
    adopt(&["killed", "asked"]);
}

#[test]
fn unhealthy_adoption_returns_to_docker() {
    adopt(&["unhealthy", "side_door"]);
}

#[test]
fn adoption_reports_a_broken_route_and_a_second_deployment() {
    adopt(&["wrong_route", "colleague"]);
}

#[test]
fn silent_adoption_returns_to_docker_only_before_its_services_start() {
    adopt(&["silent"]);
}

#[test]
fn adoption_with_too_few_rights_or_a_lost_machine_leaves_the_site_on_docker() {
    adopt(&["few_rights", "lost_machine"]);
}

#[test]
fn adoption_over_ssh_moves_out_again() {
    require_program("ssh", "apt-get install openssh-client");
    adopt(&["over_ssh_and_out"]);
}

#[test]
fn adopted_rabbitmq_finds_its_data() {
    require_program("mmdebstrap", "apt-get install mmdebstrap");
    require_program("zstd", "apt-get install zstd");
    adopt(&["rabbitmq"]);
}

/// `ADOPT_MEGABYTES=2048` sets the size of its uploads.
#[test]
fn wordpress_moves_in_from_docker_under_traffic_and_out_again() {
    require_program("mmdebstrap", "apt-get install mmdebstrap");
    require_program("zstd", "apt-get install zstd");
    let size = std::env::var("ADOPT_MEGABYTES").unwrap_or("20".into());
    adopt(&["wordpress", &format!("--megabytes={size}")]);
}

#[test]
fn connections_of_containers_behave_as_tcp_does() {
    require_program("nft", "apt-get install nftables");
    run("containers.streams", &["deb/busybox-static"], &[]);
}

#[test]
fn balancers_bypass_the_keeper_and_nobody_else_does() {
    require_program("nft", "apt-get install nftables");
    run("containers.shortcuts", &["deb/runc", "deb/busybox-static"], &[]);
}

fn network(cases: &str) {
    require_program("iptables", "apt-get install iptables");
    require_program("nft", "apt-get install nftables");
    require_program("curl", "apt-get install curl");
    let cases = Vec::from_iter(cases.split(' ').map(str::to_owned));
    run("containers.network", &["deb/runc", "deb/busybox-static"], &cases);
}

#[test]
fn containers_have_addresses_and_reach_only_what_they_may() {
    network("addresses round_robin isolation outbound firewalls");
}

#[test]
fn address_that_a_caller_keeps_follows_its_name() {
    network("cached_addresses vacant_name late_peer reused_address");
}

#[test]
fn nginx_loses_no_request_while_its_replicas_change() {
    require_program("nft", "apt-get install nftables");
    run("containers.nginx", &["deb/runc", "deb/busybox-static", "deb/nginx"], &[]);
}

#[test]
fn machine_keeps_its_guests_and_faults_of_its_network_are_named() {
    network("guests large_packets blocked_output");
}

#[test]
fn silent_peers_still_get_their_answers() {
    network("long_silences");
}

#[test]
fn containers_network_survives_faults_and_leaves_nothing_behind() {
    network("blocked_port restarts demotion leftovers new_range lost_machine");
}

#[test]
fn members_of_a_cluster_spread_and_restart_in_turn() {
    require_program("nft", "apt-get install nftables");
    run("containers.siblings", &["deb/runc", "deb/busybox-static"], &[]);
}

#[test]
fn containers_work_beside_ufw_firewalld_and_docker() {
    require_program("ufw", "apt-get install ufw");
    require_program("firewalld", "apt-get install firewalld");
    require_program("curl", "apt-get install curl");
    let needs = ["deb/docker.io", "deb/containerd", "deb/runc", "deb/busybox-static"];
    run("containers.firewalls", &needs, &[]);
}

/// Plays a scenario of `shop.py` with the reference application, under Docker and under Synod.
fn compare_with_docker(scenario: &str) {
    require_program("iptables", "apt-get install iptables");
    require_program("nft", "apt-get install nftables");
    let needs = [COMPOSE, "deb/docker.io", "deb/containerd", "deb/runc"];
    run("compose.shop", &needs, &[scenario.to_owned()]);
}

#[test]
fn reference_application_ships_an_order_as_under_docker() {
    compare_with_docker("order");
}

#[test]
fn reference_application_keeps_an_upload_as_under_docker() {
    compare_with_docker("upload");
}

#[test]
fn reference_application_sees_its_limits_and_names_as_under_docker() {
    compare_with_docker("limits");
}

#[test]
fn containers_see_what_they_see_under_docker() {
    require_program("iptables", "apt-get install iptables");
    require_program("nft", "apt-get install nftables");
    require_program("curl", "apt-get install curl");
    require_program("jlink", "apt-get install default-jdk-headless");
    run(
        "compose.probes",
        &[COMPOSE, "deb/docker.io", "deb/containerd", "deb/runc", "deb/tini"],
        &[],
    );
}

/// Plays scenarios of `lifecycle.py` under Docker and under Synod.
fn compare_lifecycle(scenarios: &str) {
    require_program("iptables", "apt-get install iptables");
    require_program("nft", "apt-get install nftables");
    let needs = [
        COMPOSE,
        "deb/docker.io",
        "deb/containerd",
        "deb/runc",
        "deb/docker-registry",
        "deb/busybox-static",
    ];
    run("compose.lifecycle", &needs, &Vec::from_iter(scenarios.split(' ').map(str::to_owned)));
}

#[test]
fn services_start_and_restart_as_under_docker() {
    compare_lifecycle("upstream start_period restarts migration failing_check");
}

#[test]
fn services_are_updated_as_under_docker() {
    compare_lifecycle("port alone moving_tag");
}

#[test]
fn services_use_their_machine_as_under_docker() {
    compare_lifecycle("live_directories loopback devices overlap");
}

/// Runs a module that deploys projects of `examples/`.
fn with_examples(script: &str, case: &str) {
    require_program("iptables", "apt-get install iptables");
    require_program("nft", "apt-get install nftables");
    require_program("mmdebstrap", "apt-get install mmdebstrap");
    require_program("zstd", "apt-get install zstd");
    let needs = [COMPOSE, "deb/docker.io", "deb/containerd", "deb/runc", "deb/docker-registry"];
    run(script, &needs, &[case.to_owned()]);
}

#[test]
fn example_of_the_readme_serves_with_its_commands() {
    require_program("curl", "apt-get install curl");
    with_examples("compose.first_run", "readme");
}

#[test]
fn example_counter_keeps_its_data_as_under_docker() {
    with_examples("compose.examples", "counter");
}

#[test]
fn example_wordpress_keeps_its_data_as_under_docker() {
    with_examples("compose.examples", "wordpress");
}

#[test]
fn example_shop_keeps_its_data_as_under_docker() {
    with_examples("compose.examples", "shop");
}

#[test]
fn example_shop_survives_the_machine_of_its_primary() {
    with_examples("compose.examples", "failover");
}

fn first_run(cases: [&str; 2]) {
    require_program("nft", "apt-get install nftables");
    run("compose.first_run", &["deb/runc", "deb/busybox-static"], &cases.map(String::from));
}

#[test]
fn local_cluster_explains_what_needs_root_and_what_root_has_left() {
    first_run(["without_root", "after_root"]);
}

#[test]
fn container_sees_its_visitors_and_has_no_unpublished_port() {
    require_program("curl", "apt-get install curl");
    first_run(["visitors", "unpublished"]);
}

#[test]
fn port_of_synod_serves_a_container_or_is_refused_in_the_plan() {
    first_run(["ports_of_up", "balancer_by_hand"]);
}

#[test]
fn seed_without_a_restart_policy_runs_once() {
    run("compose.seed", &["deb/busybox-static"], &[]);
}

#[test]
fn upgrade_ends_on_the_code_that_fits_the_data() {
    require_program("nft", "apt-get install nftables");
    run("compose.upgrades", &["deb/runc", "deb/busybox-static"], &[]);
}

#[test]
fn release_goes_on_without_the_first_replica_of_a_database() {
    require_program("nft", "apt-get install nftables");
    run("compose.lost_machine", &["deb/runc", "deb/busybox-static"], &[]);
}

#[test]
fn replicas_spread_out_by_themselves_and_doctor_predicts_a_loss() {
    require_program("nft", "apt-get install nftables");
    run("compose.balance", &["deb/runc", "deb/busybox-static"], &[]);
}

fn releases(cases: &str) {
    require_program("nft", "apt-get install nftables");
    let needs = ["deb/runc", "deb/busybox-static", "deb/pebble"];
    run("compose.releases", &needs, &Vec::from_iter(cases.split(' ').map(str::to_owned)));
}

#[test]
fn bad_releases_are_called_worse_once_and_a_scanned_one_is_not() {
    require_program("nft", "apt-get install nftables");
    run("compose.verdicts", &["deb/runc", "deb/busybox-static"], &[]);
}

#[test]
fn release_outlives_its_client_and_its_leader() {
    releases("killed interrupted_rollback hotfix undeclared_dependency");
}

#[test]
fn rollback_returns_code_and_data_together() {
    releases("with_data during_migration lost_machines");
}

#[test]
fn deployment_succeeds_only_with_a_page_and_with_migrated_data() {
    releases("without_tables restored");
}

#[test]
fn commands_succeed_only_if_their_pages_answer() {
    releases("pages private_balancer");
}

#[test]
fn early_interrupt_stops_a_job() {
    releases("interrupted_job");
}

#[test]
fn failed_release_is_reported_and_undone() {
    releases("failed secrets plan");
}

#[test]
fn team_manages_releases_and_previews_without_root() {
    releases("colleague preview");
}

fn mounted_files(cases: &str) {
    require_program("nft", "apt-get install nftables");
    let cases = Vec::from_iter(cases.split(' ').map(str::to_owned));
    run("data.mounted_files", &["deb/runc", "deb/busybox-static"], &cases);
}

#[test]
fn edits_reach_mounted_files_and_spare_what_containers_have_written() {
    mounted_files("directory single_file replicas imported");
}

#[test]
fn writes_of_jobs_and_to_an_images_volume_are_kept() {
    mounted_files("one_off image_volume");
}

#[test]
fn migration_does_not_meet_the_server_that_initialises_its_database() {
    mounted_files("first_check");
}

fn keep_data(lookalike: &str) {
    require_program("nft", "apt-get install nftables");
    run("data.lookalikes", &["deb/runc", "deb/busybox-static"], &[lookalike.to_owned()]);
}

#[test]
fn lookalike_of_mastodon_keeps_its_data() {
    keep_data("mastodon");
}

#[test]
fn lookalike_of_airflow_keeps_its_data() {
    keep_data("airflow");
}

#[test]
fn keeper_sees_to_the_streams_and_the_end_of_its_container() {
    require_program("nft", "apt-get install nftables");
    run("containers.endings", &["deb/runc", "deb/busybox-static"], &[]);
}

#[test]
fn container_is_confined_and_runs_32_bit_programs() {
    run("containers.confinement", &["deb/runc", "deb/busybox-static"], &[]);
}

#[test]
fn wrong_clock_deletes_nothing_and_stops_no_schedule() {
    run("data.clocks", &[], &[]);
}

#[test]
fn health_check_is_confined_like_its_container() {
    require_program("nft", "apt-get install nftables");
    run("containers.health_checks", &["deb/runc", "deb/busybox-static"], &[]);
}

#[test]
fn images_share_layers_and_are_pulled_by_deploy() {
    require_program("nft", "apt-get install nftables");
    run("containers.layers", &["deb/runc", "deb/busybox-static", "deb/docker-registry"], &[]);
}

#[test]
fn shared_volumes_survive_updates_moves_and_a_lost_machine() {
    require_program("nft", "apt-get install nftables");
    run("data.sharing", &["deb/runc"], &[]);
}

#[test]
fn files_of_running_programs_are_backed_up_and_moved_intact() {
    run("data.copies", &[], &[crate::common::postgres::programs().display().to_string()]);
}

#[test]
fn stored_operations_confine_teams_and_outlive_commands_and_nodes() {
    run("data.operations", &["deb/busybox-static"], &[]);
}

#[test]
fn operations_say_why_they_wait_and_end_with_their_claim_or_user() {
    run("data.records", &[], &[]);
}

#[test]
fn standby_takes_over_from_a_lost_machine() {
    synod_testkit::require_program("sqlite3", "apt-get install sqlite3");
    let cases = ["loss", "cut", "drain", "emptied", "removal"];
    run("data.standby", &["deb/busybox-static"], &cases.map(String::from));
}

#[test]
fn damaged_standby_is_repaired_and_never_chosen() {
    synod_testkit::require_program("sqlite3", "apt-get install sqlite3");
    run("data.standby", &["deb/busybox-static"], &["damage".to_owned()]);
}

#[test]
fn planned_switch_to_a_standby_loses_no_write() {
    synod_testkit::require_program("sqlite3", "apt-get install sqlite3");
    let cases = ["advice", "move", "evacuation", "broken_move", "mixed"];
    run("data.standby", &["deb/busybox-static"], &cases.map(String::from));
}

#[test]
fn volume_fails_over_and_never_has_two_writers() {
    synod_testkit::require_program("sqlite3", "apt-get install sqlite3");
    run(
        "data.takeover",
        &["deb/busybox-static"],
        &["kill", "freeze", "cut", "agent"].map(String::from),
    );
}

#[test]
fn restored_volume_fails_over_during_a_rollout() {
    require_program("sqlite3", "apt-get install sqlite3");
    run("data.takeover", &["deb/busybox-static"], &["rollout".to_owned()]);
}

#[test]
fn lone_node_outlives_a_full_disk() {
    run("machines.full_disk", &[], &[]);
}

#[test]
fn health_checks_outlast_a_full_disk() {
    require_program("nft", "apt-get install nftables");
    run("containers.full_disk", &["deb/runc", "deb/busybox-static"], &[]);
}

#[test]
fn volume_stays_after_a_restart_a_lost_quorum_or_an_old_copy() {
    synod_testkit::require_program("sqlite3", "apt-get install sqlite3");
    run(
        "data.takeover",
        &["deb/busybox-static"],
        &["restart", "quorum", "stale"].map(String::from),
    );
}

#[test]
fn workers_keep_standbys_in_a_secure_cluster() {
    synod_testkit::require_program("sqlite3", "apt-get install sqlite3");
    run("data.standby", &["deb/busybox-static"], &["secure", "cut", "removal"].map(String::from));
}

#[test]
fn backups_read_only_changes_and_outlive_pruned_or_damaged_ones() {
    run("data.increments", &[], &[]);
}

fn data(case: &str) {
    run("data.volumes", &["deb/busybox-static"], &[case.to_owned()]);
}

#[test]
fn services_of_a_lost_machine_come_back_with_the_advised_command() {
    data("loss");
}

#[test]
fn volumes_are_imported_exported_restored_drained_and_limited() {
    data("transfer");
}

#[test]
fn move_loses_nothing_whenever_either_machine_dies() {
    data("kills");
}

#[test]
fn official_databases_are_dumped_without_being_asked() {
    run("data.databases", &["deb/busybox-static"], &[]);
}

#[test]
fn trials_raise_no_false_alarm_give_way_and_leave_nothing() {
    run("data.trials", &["deb/busybox-static"], &["neighbours".into()]);
}

#[test]
fn trials_find_corrupt_sqlite_and_an_empty_dump_behind_init_scripts() {
    run("data.trials", &["deb/busybox-static"], &["hidden".into()]);
}

#[test]
fn trials_see_through_logs_and_destroyed_headers() {
    run("data.trials", &["deb/busybox-static"], &["disguised".into()]);
}

#[test]
fn trials_find_damage_in_mariadb_and_redis() {
    run("data.trials", &["deb/busybox-static"], &["databases".into()]);
}

#[test]
fn empty_dump_and_corrupt_database_raise_alerts() {
    run("data.trials", &["deb/busybox-static"], &["alerts".into()]);
}

#[test]
fn trial_starts_the_copy_of_a_replicated_database_alone() {
    run("data.trials", &["deb/busybox-static"], &["replicated".into()]);
}

#[test]
fn databases_in_other_setups_get_dumps_that_load() {
    run("data.dumps", &["deb/busybox-static"], &[]);
}

#[test]
fn data_without_a_backup_is_a_failure_unless_it_is_declined() {
    run("data.coverage", &["deb/busybox-static"], &["declines".into()]);
}

#[test]
fn doctor_knows_of_a_backup_at_once() {
    run("data.coverage", &["deb/busybox-static"], &["at_once".into()]);
}

#[test]
fn unfinished_restores_copies_and_recoveries_say_what_is_left() {
    run("data.unfinished", &["deb/busybox-static"], &[]);
}

#[test]
fn console_and_what_if_know_the_backups_of_each_volume() {
    run("data.coverage", &["deb/busybox-static"], &["views".into()]);
}

#[test]
fn mounts_beside_a_dump_command_survive_their_machine() {
    run("data.coverage", &["deb/busybox-static"], &["beside_dump".into()]);
}

#[test]
fn valkey_with_expiring_fields_gets_a_dump_that_restores() {
    run("data.coverage", &["deb/busybox-static", "valkey-env"], &["valkey".into()]);
}

#[test]
fn pruning_reports_no_space_that_a_versioned_bucket_keeps() {
    run("data.coverage", &["deb/busybox-static", "minio-env"], &["versions".into()]);
}

#[test]
fn acls_and_attributes_survive_a_move_a_restore_and_an_export() {
    run("data.attributes", &["deb/busybox-static"], &[]);
}

#[test]
fn unreadable_manifests_and_backups_are_not_taken_for_absent() {
    require_program("setpriv", "apt-get install util-linux");
    run("data.unreadable", &["deb/busybox-static"], &[]);
}

#[test]
fn node_that_cannot_read_the_backup_key_admits_no_member() {
    require_program("openssl", "apt-get install openssl");
    run("data.backup_key", &[], &[]);
}

#[test]
fn backups_survive_a_protected_bucket_and_an_emptied_one() {
    run("data.protected_bucket", &[], &[]);
}

#[test]
fn trials_and_restores_replay_the_open_segment() {
    run("data.archive_trial", &["deb/runc"], &[]);
}

#[test]
fn wal_archive_makes_few_requests() {
    run("data.archive_cost", &["deb/runc"], &[]);
}

#[test]
fn dumps_of_common_setups_load() {
    run("data.setups", &["deb/busybox-static"], &[]);
}

#[test]
fn tampering_with_a_wal_archive_is_noticed_and_undone() {
    run("data.tampering", &["deb/runc", "minio-env/bin/minio"], &[]);
}

#[test]
fn locked_bucket_is_extended_copied_and_repaired() {
    run("data.object_lock", &["minio-env/bin/minio"], &[]);
}

#[test]
fn wal_archive_survives_a_protected_bucket_and_an_emptied_one() {
    run("data.protected_archive", &["deb/runc"], &[]);
}

#[test]
fn database_refuses_data_that_another_glibc_has_sorted() {
    run("data.collation", &[], &[crate::common::postgres::programs().display().to_string()]);
}

#[test]
fn postgres_changes_its_major_version_with_every_row() {
    let cases = ["single", "migrated", "interrupted"].map(String::from);
    run("data.majors", &["deb/runc", "postgres18-env"], &cases);
}

#[test]
fn replicated_postgres_archives_its_wal_after_a_major_upgrade() {
    run("data.majors", &["deb/runc", "postgres14-env"], &["replicated".to_owned()]);
}

#[test]
fn migration_waits_for_the_init_scripts_of_postgres_and_mysql() {
    run(
        "data.first_start",
        &["deb/runc", "deb/busybox-static", "postgres18-env", "mysql-env"],
        &[],
    );
}

#[test]
fn move_to_replicated_postgres_keeps_routes_and_sort_order() {
    run("data.move_to_replicas", &["deb/runc", "deb/busybox-static"], &[]);
}

fn replicas(case: &str) {
    run("data.replicas", &["deb/runc", "deb/busybox-static"], &[case.to_owned()]);
}

#[test]
fn database_is_restored_whole_with_any_standby_stalled() {
    replicas("stalled");
}

#[test]
fn database_is_restored_in_a_new_cluster_and_without_a_machine() {
    replicas("rebuild");
}

#[test]
fn backup_without_a_primary_restores_its_newest_replica() {
    replicas("unmarked");
}

#[test]
fn database_backup_outlasts_a_failover_and_its_restore_a_kill() {
    replicas("interrupted");
}

#[test]
fn replicated_database_returns_to_its_restore_point() {
    replicas("migrated");
}

#[test]
fn lagging_standby_is_reported_and_copied_anew() {
    replicas("behind");
}

fn moments(cases: &str) {
    run("data.moments", &["deb/runc"], &[cases.to_owned()]);
}

#[test]
fn database_returns_to_a_moment_after_a_stalled_bucket_and_a_failover() {
    moments("alert,temporary,shutdown,replay,failover");
}

#[test]
fn gap_in_a_wal_archive_is_healed_and_a_lost_database_rolls_forward() {
    moments("loss,gap,check,rights");
}

#[test]
fn wal_archive_has_no_gap_if_a_primary_is_lost_while_it_ends_a_segment() {
    moments("torn");
}

fn drill(name: &str) {
    require_program("nft", "apt-get install nftables");
    require_program("curl", "apt-get install curl");
    run("data.drill", &["deb/runc"], &[name.to_owned()]);
}

#[test]
fn reference_application_is_restored_as_the_manual_says() {
    drill("restore");
}

#[test]
fn reference_application_keeps_its_rows_through_mistakes() {
    drill("mistakes");
}

#[test]
fn reference_application_is_unharmed_by_a_careless_team() {
    require_program("nft", "apt-get install nftables");
    require_program("mkfs.ext4", "apt-get install e2fsprogs");
    run("teams.careless", &["deb/runc"], &[]);
}

#[test]
fn verdict_names_the_database_and_quotes_the_exception_and_the_release() {
    require_program("nft", "apt-get install nftables");
    run("incidents.causes", &["deb/runc"], &[]);
}

#[test]
fn verdict_separates_own_time_from_waiting_and_quotes_the_deepest_cause() {
    require_program("nft", "apt-get install nftables");
    run("incidents.blame", &[], &[]);
}

#[test]
fn verdict_names_the_causes_that_no_log_does() {
    require_program("nft", "apt-get install nftables");
    run("incidents.evidence", &[], &[]);
}

#[test]
fn verdict_names_a_slow_dependency_that_only_sockets_reveal() {
    require_program("nft", "apt-get install nftables");
    run("incidents.peers", &["deb/runc", "deb/busybox-static", "deb/redis-tools"], &[]);
}

#[test]
fn verdicts_name_failed_lookups_and_connections_and_the_holders_of_locks() {
    require_program("nft", "apt-get install nftables");
    run("incidents.wire", &["deb/runc"], &[]);
}

#[test]
fn leaks_are_announced_and_remedied_and_workers_follow_their_queue() {
    require_program("nft", "apt-get install nftables");
    run("incidents.remedies", &["deb/runc"], &[]);
}

#[test]
fn worse_release_is_rolled_back_once_unless_it_has_migrated() {
    require_program("nft", "apt-get install nftables");
    run("incidents.rollbacks", &["deb/runc"], &[]);
}

#[test]
fn verdicts_quote_what_databases_know() {
    require_program("nft", "apt-get install nftables");
    run("incidents.surveys", &["deb/runc"], &[]);
}

#[test]
fn chat_and_explain_begin_with_the_cause() {
    require_program("nft", "apt-get install nftables");
    run("incidents.first_lines", &["deb/runc"], &[]);
}

#[test]
fn statements_are_listed_and_quoted_without_their_values() {
    require_program("nft", "apt-get install nftables");
    run("incidents.statements", &["deb/runc"], &[]);
}

#[test]
fn deployment_uses_the_intended_files_name_and_images_and_keeps_its_secrets() {
    beside_docker("compose.selection", &[]);
}

/// Runs cases of a module that needs Docker and Docker Compose.
fn beside_docker(script: &str, cases: &[&str]) {
    require_program("nft", "apt-get install nftables");
    let needs = [COMPOSE, "deb/docker.io", "deb/containerd", "deb/runc", "deb/busybox-static"];
    run(script, &needs, &Vec::from_iter(cases.iter().map(|case| (*case).to_owned())));
}

#[test]
fn slow_upgrades_end_as_under_docker_compose() {
    beside_docker("compose.slow_upgrades", &[]);
}

#[test]
fn builds_follow_their_inputs_and_only_unused_images_are_removed() {
    beside_docker(
        "compose.builds",
        &["inputs", "old_build", "bases", "template", "secrets", "images"],
    );
}

#[test]
fn dry_run_foresees_what_a_build_changes() {
    beside_docker("compose.builds", &["dry_run"]);
}

#[test]
fn plans_and_their_advice_come_true() {
    run("compose.plans", &["deb/busybox-static", "deb/docker-registry"], &[]);
}

#[test]
fn podman_builds_if_docker_has_no_daemon_and_keeps_the_health_check() {
    require_program("podman", "apt-get install podman");
    beside_docker("compose.builds", &["podman"]);
}

#[test]
fn new_routes_are_probed_and_services_without_instances_can_run() {
    beside_docker("compose.builds", &["routes", "settings", "one_off"]);
}

#[test]
fn planted_secrets_reach_no_snapshot_other_worker_or_viewer() {
    require_program("nft", "apt-get install nftables");
    run("teams.planted", &["deb/runc", "deb/busybox-static"], &[]);
}

#[test]
fn ci_builds_and_deploys_previews_without_root() {
    require_program("nft", "apt-get install nftables");
    let needs = ["deb/docker.io", "deb/containerd", "deb/runc", "deb/busybox-static"];
    run("teams.previews", &needs, &[]);
}

#[test]
fn hooks_subpaths_logging_and_restarts_work_as_under_docker_compose() {
    require_program("nft", "apt-get install nftables");
    run("compose.settings", &["deb/runc", "deb/busybox-static"], &[]);
}

#[test]
fn files_that_docker_runs_on_a_small_machine_run() {
    require_program("nft", "apt-get install nftables");
    run("compose.small", &["deb/runc", "deb/busybox-static", "deb/docker-registry"], &[]);
}

#[test]
fn team_uses_the_everyday_commands_for_two_days() {
    require_program("nft", "apt-get install nftables");
    run("teams.everyday", &["deb/runc", "deb/busybox-static"], &[]);
}

#[test]
fn advice_for_a_copy_does_not_change_production() {
    run("teams.advice", &["deb/busybox-static"], &[]);
}

#[test]
fn empty_ambiguous_and_huge_inputs_are_refused() {
    run("teams.inputs", &[], &[]);
}

#[test]
fn unreadable_records_keep_their_place_until_root_discards_them() {
    run("teams.unreadable", &[], &[]);
}

#[test]
fn slow_response_events_and_websocket_pass_with_every_option_of_a_route() {
    require_program("openssl", "apt-get install openssl");
    require_program("curl", "apt-get install curl");
    if !Path::new("/usr/lib/python3/dist-packages/websockets").exists() {
        synod_testkit::skip("needs `apt-get install python3-websockets`");
    }
    run("teams.routes", &["deb/runc", "deb/busybox-static"], &[]);
}

#[test]
fn each_change_of_an_application_has_its_author() {
    run("teams.history", &["deb/runc", "deb/busybox-static"], &[]);
}

#[test]
fn only_a_deployed_file_lets_a_removed_user_back_in() {
    require_program("curl", "apt-get install curl");
    run("teams.route_access", &["deb/runc", "deb/busybox-static"], &[]);
}

#[test]
fn console_host_serves_only_sessions_that_a_link_has_begun() {
    require_program("openssl", "apt-get install openssl");
    require_program("curl", "apt-get install curl");
    run("teams.console_host", &["deb/pebble"], &[]);
}

#[test]
fn only_the_owning_team_takes_each_action_of_the_console() {
    run("teams.console_actions", &["deb/runc", "deb/busybox-static"], &[]);
}

#[test]
fn team_gets_no_more_logs_images_or_space_than_it_was_given() {
    run("teams.limits", &["deb/busybox-static"], &[]);
}

#[test]
fn relays_of_a_manual_cluster_accept_no_clear_text() {
    require_program("nft", "apt-get install nftables");
    run("containers.manual_cluster_tls", &["deb/runc", "deb/busybox-static"], &[]);
}

#[test]
fn crash_loop_is_notified_once_although_the_sender_dies() {
    run("incidents.notifications", &[], &[]);
}

#[test]
fn each_harm_is_notified_once_and_recorded_through_a_change_of_leader() {
    run("incidents.records", &[], &[]);
}

#[test]
fn twenty_incidents_are_notified_and_resolved_through_five_kills() {
    run("incidents.notify_faults", &[], &["kills".into()]);
}

#[test]
fn lost_quorum_is_notified_once_and_resolved() {
    run("incidents.notify_faults", &[], &["quorum".into()]);
}

#[test]
fn cut_off_node_repeats_no_notification_of_the_majority() {
    run("incidents.notify_faults", &[], &["partition".into()]);
}

#[test]
fn default_alerts_arrive_by_mail_and_obey_silences() {
    require_program("openssl", "apt-get install openssl");
    run("incidents.notify_mail", &["smtp"], &[]);
}

#[test]
fn receiver_gets_no_secret_or_false_resolution_and_no_team_mutes_it() {
    run("incidents.receivers", &[], &[]);
}

#[test]
fn lost_machine_is_one_story_in_the_chat() {
    run("incidents.episodes", &[], &[]);
}

#[test]
fn settings_of_routes_hold_for_every_spelling_and_are_named() {
    run("incidents.refusals", &["deb/nginx"], &[]);
}

#[test]
fn assistant_finds_an_exception_and_nothing_of_another_team() {
    run("incidents.assistant", &["mcp"], &[]);
}

#[test]
fn balancer_logs_requests_and_refuses_when_it_cannot_serve() {
    require_program("curl", "apt-get install curl");
    run("incidents.balancer", &[], &[]);
}

#[test]
fn site_that_fails_without_visitors_reaches_the_chat() {
    require_program("openssl", "apt-get install openssl");
    run("incidents.probes", &[], &[]);
}

#[test]
fn failing_orders_a_hung_worker_a_full_disk_and_a_new_exception_are_reported_at_night() {
    run("incidents.night", &[], &[]);
}

#[test]
fn containers_run_under_crun_within_their_limits() {
    run("containers.crun", &["deb/crun", "deb/libyajl2", "deb/docker.io"], &[]);
}

#[test]
fn certificate_is_issued_and_renewed_although_the_renewing_balancer_dies() {
    require_program("openssl", "apt-get install openssl");
    require_program("curl", "apt-get install curl");
    run("certificates.https", &["deb/pebble"], &[]);
}

#[test]
fn site_behind_cloudflare_has_its_certificate_its_visitors_and_its_options() {
    require_program("openssl", "apt-get install openssl");
    require_program("curl", "apt-get install curl");
    run("certificates.behind_proxy", &["deb/pebble", "deb/runc", "deb/busybox-static"], &[]);
}

#[test]
fn previews_share_their_wildcard_and_the_dns_providers_limits_are_kept() {
    require_program("openssl", "apt-get install openssl");
    require_program("curl", "apt-get install curl");
    run("certificates.previews", &["deb/pebble"], &[]);
}

#[test]
fn certificates_follow_the_directory_its_advice_and_its_rate_limits() {
    require_program("openssl", "apt-get install openssl");
    run("certificates.renewals", &[], &[]);
}

#[test]
fn three_machines_serve_an_application_as_the_manual_says() {
    require_program("nft", "apt-get install nftables");
    require_program("curl", "apt-get install curl");
    run("machines.manual", &["deb/pebble", "deb/docker.io"], &[]);
}

#[test]
fn registry_passes_the_oci_conformance_suite() {
    run("containers.conformance", &["go/conformance"], &[]);
}

/// Plays cases of `programs.py` under Docker, and under Synod on one machine and across three.
fn compare_programs(cases: &str, more_needs: &[&str]) {
    require_program("iptables", "apt-get install iptables");
    require_program("nft", "apt-get install nftables");
    require_program("mmdebstrap", "apt-get install mmdebstrap");
    require_program("zstd", "apt-get install zstd");
    let needs = [&[COMPOSE, "deb/docker.io", "deb/containerd", "deb/runc"], more_needs].concat();
    run("containers.programs", &needs, &Vec::from_iter(cases.split(' ').map(str::to_owned)));
}

#[test]
fn closed_ports_callers_and_datagrams_appear_as_under_docker() {
    compare_programs("wait_for_it require_local statsd", &[]);
}

#[test]
fn redis_sentinel_fails_over_as_under_docker() {
    compare_programs("sentinel", &[]);
}

/// Runs a scenario of `containers` whose image has a Java program from `target/peers`.
fn java_cluster(name: &str) {
    require_program("nft", "apt-get install nftables");
    require_program("mmdebstrap", "apt-get install mmdebstrap");
    require_program("zstd", "apt-get install zstd");
    run(&format!("containers.{name}"), &["deb/runc", &format!("{name}/lib")], &[]);
}

#[test]
fn cassandra_keeps_its_quorum_writes_through_a_lost_machine_and_a_release() {
    java_cluster("cassandra");
}

#[test]
fn flink_fails_over_with_synod_as_its_zookeeper_and_its_s3() {
    require_program("curl", "apt-get install curl");
    require_program("javac", "apt-get install default-jdk-headless");
    java_cluster("flink");
}

#[test]
fn rabbitmq_pair_is_whole_after_an_update_as_under_docker() {
    compare_programs("rabbitmq", &[]);
}

#[test]
fn kafka_is_reached_at_its_advertised_address_as_under_docker() {
    compare_programs("kafka", &["kafka/lib"]);
}
