//! Dumps and loads that fail or are interrupted, and the copies that must outlive them.

use super::target::{Target, wait_for_text};
use super::{restored_site, synod};
use crate::common::machine::Machine;
use crate::common::shell::{self, fails_with, succeeds, try_synod};
use crate::common::{Cluster, free_ports};
use crate::storage_client::WITHIN;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use synod_testkit::{Process, wait_for, wait_until};

/// Commits when its input ends, as `psql -1` does. The files `NAME.refuse` and `NAME.hold` in the
/// directory `$SWITCHES` make it fail, or wait in the middle of its input.
const RESTORE: &str = r#"switch=$SWITCHES/$NAME
[ -e "$switch.refuse" ] && { echo no way >&2; exit 3; }
dd bs=1 count=3 of=data/new 2>/dev/null
while [ -e "$switch.hold" ]; do echo $$ >"$switch.pid"; sleep 0.1; done
cat >>data/new && mv data/new data/rows"#;

/// Deploys a service whose data is the file `rows` in a volume with the service's name.
fn deploy_with(at: &str, target: &Target, name: &str, port: &str, program: &str) {
    let line = format!(
        "deploy {name} --volume {name}:data {port} --cores 0.01 --memory 64MiB --env NAME={name} \
         --env SWITCHES={}",
        target.dir.path().display()
    );
    let restore = format!("--env=SYNOD_BACKUP_RESTORE={RESTORE}");
    let dump = "--env=SYNOD_BACKUP_DUMP=cat data/rows 2>/dev/null || true";
    succeeds(at, &line, &[dump, &restore, "--command", "sh", "-c", program]);
}

fn deploy(at: &str, target: &Target, name: &str) {
    deploy_with(at, target, name, "--no-port", "exec sleep 600");
}

/// Deploys a service that has a port, and so is registered for its clients.
fn deploy_server(at: &str, target: &Target, name: &str) {
    let port = format!("--tcp --port db={}", free_ports(1)[0]);
    deploy_with(at, target, name, &port, "exec python3 -m http.server --bind 127.0.0.1 $PORT");
}

fn exec(at: &str, name: &str, script: &str) -> String {
    let line = format!("job exec {name} -- sh -c");
    wait_for("a command", WITHIN, || try_synod(at, &line, &[script])).trim().to_owned()
}

fn write(at: &str, name: &str, rows: &str) {
    exec(at, name, &format!("echo {rows} >data/rows"));
}

fn rows(at: &str, name: &str) -> String {
    exec(at, name, "cat data/rows 2>/dev/null || true")
}

fn switch(target: &Target, name: &str) -> PathBuf {
    target.dir.path().join(name)
}

fn has_clients(at: &str, name: &str) -> bool {
    succeeds(at, "get --prefix --keys-only", &[&format!("synod/service/{name}/")]).contains(name)
}

fn volume_states(at: &str, name: &str) -> Vec<String> {
    let list = succeeds(at, "volume list", &[]);
    let rows = list.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    rows.filter(|row| row[0] == format!("{name}/0")).map(|row| row[1..3].join(" ")).collect()
}

fn create(target: &Target, at: &str) -> String {
    target.run(at, "create").unwrap()[0]["id"].as_str().unwrap().to_owned()
}

fn start() -> (Target, Cluster, String) {
    let cluster = Cluster::with_settings(1, &["--jobs"]);
    let at = cluster.endpoints();
    wait_for("a ready node", WITHIN, || try_synod(&at, "status --ready", &[]));
    (Target::new(), cluster, at)
}

#[test]
fn failed_load_gets_no_clients_and_is_repeated_without_touching_other_services() {
    let target = Target::new();
    let cluster = Cluster::start(1);
    let at = cluster.endpoints();
    let mut east = Machine::start(&cluster, "east");
    for name in ["orders", "users"] {
        deploy_server(&at, &target, name);
        write(&at, name, "saved");
    }
    let good = create(&target, &at);
    east.power_off();
    // The latest backup has no dumps.
    target.assert_fails(&at, "create", "a volume dump failed");
    let _west = Machine::start(&cluster, "west");

    std::fs::write(switch(&target, "orders.refuse"), "").unwrap();
    let error = target.run(&at, "recover --volumes").unwrap_err();
    let advice = format!("`--service orders --backup {good}`");
    assert!(error.contains(&advice) && !error.contains("--replace"), "{error}");
    assert_eq!(volume_states(&at, "orders"), ["west unloaded"]);
    wait_until("the loaded service", || has_clients(&at, "users"));
    assert!(!has_clients(&at, "orders"));
    write(&at, "users", "newer");

    target.assert_fails(&at, "recover --volumes", "no way");
    target.assert_fails(&at, "create", "a volume dump failed");
    target.run(&at, "prune --keep last=1,min-age=0s").unwrap();
    std::fs::remove_file(switch(&target, "orders.refuse")).unwrap();
    assert_eq!(target.recover(&at, "--volumes"), [[1, 1, 0]]);
    assert_eq!([rows(&at, "orders"), rows(&at, "users")], ["saved", "newer"]);
    wait_until("the loaded service", || has_clients(&at, "orders"));

    east.power_on();
    wait_until("the orphan", || volume_states(&at, "users") == ["west in-use", "east orphan"]);
    fails_with(&at, "volume adopt east users", &[], "--replace");
    succeeds(&at, "volume adopt east users --replace", &[]);
    wait_for_text("the adopted data", "saved", || rows(&at, "users"));
    wait_until("the swap", || volume_states(&at, "users") == ["east in-use", "west orphan"]);
    fails_with(&at, "volume adopt west users --replace", &[], "--created");
}

#[test]
fn interrupted_load_commits_nothing() {
    let (target, _cluster, at) = start();
    deploy_server(&at, &target, "db");
    // More than the pipes and the sockets hold.
    let saved = exec(&at, "db", "seq 4000000 >data/rows; cksum <data/rows");
    create(&target, &at);
    write(&at, "db", "newer");
    assert_eq!(target.recover(&at, "--volumes --replace --dry-run"), [[1, 0, 0]]);
    assert_eq!((rows(&at, "db").as_str(), has_clients(&at, "db")), ("newer", true));

    std::fs::write(switch(&target, "db.hold"), "").unwrap();
    let mut recover = shell::foreground_command(crate::common::synod_binary());
    recover.args(["backup", "recover", "--volumes", "--replace", "--endpoints", &at]);
    recover.args(["--from", &target.path, "--key-file", &target.key]).stdin(Stdio::null());
    let recover = Process::spawn(&mut recover);
    let pid: u32 = wait_for("the load", WITHIN, || {
        std::fs::read_to_string(switch(&target, "db.pid")).unwrap_or_default().trim().parse()
    });
    drop(recover);
    std::fs::remove_file(switch(&target, "db.hold")).unwrap();
    wait_until("the end of the command", || !Path::new(&format!("/proc/{pid}")).exists());
    assert_eq!((rows(&at, "db").as_str(), has_clients(&at, "db")), ("", false));

    assert_eq!(target.recover(&at, "--volumes"), [[1, 0, 0]]);
    assert_eq!(exec(&at, "db", "cksum <data/rows"), saved);
}

#[test]
fn last_dump_of_an_excluded_volume_survives_pruning_and_needs_no_cluster() {
    let (target, cluster, at) = start();
    deploy(&at, &target, "db");
    succeeds(&at, "deploy db --env SYNOD_BACKUP_EXCLUDE=db", &[]);
    let [first, second] = ["first", "second"].map(|rows| {
        write(&at, "db", rows);
        create(&target, &at)
    });
    succeeds(&at, "job stop db", &[]);
    let latest = wait_for("a backup", WITHIN, || target.run(&at, "create")).remove(0);
    drop(cluster);
    let prune = |rules: &str| target.run("", &format!("prune --keep {rules}")).unwrap().remove(0);
    assert_eq!(prune("last=1")["removed"], serde_json::json!([]));
    let pruned = prune("last=1,min-age=0s");
    assert_eq!(pruned["removed"][0], first, "{pruned}");
    assert_eq!(pruned["kept"], serde_json::json!([second, latest["id"]]));

    let file = switch(&target, "dump").display().to_string();
    assert_eq!(target.run("", &format!("dump db {file}")).unwrap()[0]["backup"], second);
    assert_eq!(std::fs::read_to_string(&file).unwrap(), "second\n");
    target.assert_fails("", &format!("dump db {file}"), "already exists");
    target.assert_fails("", "dump other -", "the backups have dumps of db/0");
}

#[test]
fn shrunken_dump_raises_a_warning_and_displaces_nothing() {
    let (target, _cluster, at) = start();
    deploy(&at, &target, "db");
    exec(&at, "db", "seq 500000 >data/rows");
    let whole = create(&target, &at);
    write(&at, "db", "emptied");
    let shrunken = target.run(&at, "create").unwrap().remove(0);
    assert!(shrunken["warnings"][0].as_str().is_some_and(|w| w.contains("db/0")), "{shrunken}");
    create(&target, &at);
    assert_eq!(target.run(&at, "prune --keep last=1,min-age=0s").unwrap()[0]["kept"][0], whole);
}

#[test]
fn failure_in_a_pipe_fails_the_dump() {
    let (target, _cluster, at) = start();
    deploy(&at, &target, "db");
    succeeds(&at, "deploy db", &["--env=SYNOD_BACKUP_DUMP=cat data/absent | gzip"]);
    target.assert_fails(&at, "create", "data/absent");
}

#[test]
fn restored_copy_does_not_reach_the_workers_of_the_original() {
    let target = Target::new();
    let original = Cluster::start(1);
    let at = original.endpoints();
    let _east = Machine::start(&original, "east");
    deploy(&at, &target, "db");
    write(&at, "db", "saved");
    create(&target, &at);
    write(&at, "db", "newer");

    let env = [("SYNOD_BACKUP_KEY_FILE", target.key.as_str())];
    let copy = restored_site(&env, &target.path, 1, &["--jobs"]);
    let overwrite = ["job", "exec", "db", "--", "sh", "-c", "echo copy >data/rows"];
    assert!(synod(&[("SYNOD_ENDPOINTS", &copy.endpoints)], &overwrite).is_err());
    assert_eq!(target.recover(&copy.endpoints, "--volumes --replace"), [[1, 0, 0]]);
    assert_eq!([rows(&copy.endpoints, "db"), rows(&at, "db")], ["saved", "newer"]);
}

#[test]
fn volume_whose_load_ended_after_the_backup_is_not_overwritten() {
    let (target, mut cluster, at) = start();
    deploy(&at, &target, "db");
    write(&at, "db", "saved");
    create(&target, &at);
    std::fs::write(switch(&target, "db.refuse"), "").unwrap();
    target.assert_fails(&at, "recover --volumes --replace", "no way");
    target.assert_fails(&at, "create", "a volume dump failed");
    std::fs::remove_file(switch(&target, "db.refuse")).unwrap();
    target.recover(&at, "--volumes");
    write(&at, "db", "newer");

    cluster.signal(0, "-INT");
    assert!(cluster.wait_end(0, WITHIN));
    let dir = cluster.nodes[0].dir.clone();
    let old = switch(&target, "old");
    std::fs::rename(&dir, &old).unwrap();
    let env = [("SYNOD_BACKUP_KEY_FILE", target.key.as_str())];
    super::restore(&env, &target.path, &dir, "n0", &format!("n0={}", cluster.peer_url(0))).unwrap();
    std::fs::rename(old.join("jobs"), dir.join("jobs")).unwrap();
    cluster.start_all();
    target.assert_fails(&at, "recover --volumes", "`synod volume cancel-load db/0`");
    succeeds(&at, "volume cancel-load db/0", &[]);
    assert_eq!(rows(&at, "db"), "newer");
}

#[test]
fn directory_that_was_put_back_is_not_abandoned() {
    let (target, cluster, at) = start();
    deploy(&at, &target, "db");
    write(&at, "db", "saved");
    create(&target, &at);
    write(&at, "db", "newer");
    let volumes = cluster.nodes[0].dir.join("jobs/volumes");
    let aside = switch(&target, "aside");
    std::fs::rename(&volumes, &aside).unwrap();
    try_synod(&at, "job restart db", &[]).expect_err("the data is missing");
    succeeds(&at, "job stop db", &[]);
    std::fs::rename(&aside, &volumes).unwrap();
    wait_for_text("a scan", r#""missing_volumes":[]"#, || {
        succeeds(&at, "get synod/job/offer/n0", &[])
    });
    assert_eq!(target.recover(&at, "--service db")[1], [0, 1, 0]);
    assert_eq!(rows(&at, "db"), "newer");

    succeeds(&at, "job stop db", &[]);
    succeeds(&at, "deploy renamed --volume db:data --no-port --command sleep 600", &[]);
    for line in ["recover --service db --replace --dry-run", "recover --service db --replace"] {
        target.assert_fails(&at, line, "in use by service renamed");
    }
    assert_eq!(volume_states(&at, "db"), ["n0 in-use"]);
}

#[test]
fn renamed_worker_gets_its_volume_back() {
    let target = Target::new();
    let cluster = Cluster::start(1);
    let at = cluster.endpoints();
    let mut machine = Machine::start(&cluster, "east");
    deploy(&at, &target, "db");
    write(&at, "db", "intact");
    machine.power_off();
    machine.name = "west";
    machine.power_on();
    wait_for_text("the advice", "`synod volume adopt west", || {
        try_synod(&at, "job status db", &[]).unwrap_or_else(|error| error)
    });
    succeeds(&at, "volume adopt west", &[]);
    assert_eq!(rows(&at, "db"), "intact");
    assert_eq!(volume_states(&at, "db"), ["west in-use"]);
    fails_with(&at, "volume adopt west", &[], "has no orphan");
}

#[test]
fn volume_without_directory_or_dump_can_start_empty() {
    let (target, cluster, at) = start();
    create(&target, &at);
    deploy(&at, &target, "db");
    std::fs::remove_dir_all(cluster.nodes[0].dir.join("jobs/volumes")).unwrap();
    try_synod(&at, "job restart db", &[]).expect_err("the data is missing");
    let forget = "volume remove db/0 --forget";
    wait_for_text("the advice", forget, || {
        target.run(&at, "recover --volumes").err().unwrap_or_default()
    });
    wait_for("the removal", WITHIN, || try_synod(&at, forget, &[]));
    assert_eq!(rows(&at, "db"), "");
}

#[test]
fn namesake_gets_neither_the_volume_nor_the_job_of_another_application() {
    let (_, _cluster, at) = start();
    let deploy = |flags: &str| format!("deploy {flags} --no-port --cores 0.01 --command sleep 600");
    succeeds(&at, &deploy("db --application wiki-test --volume data:data"), &[]);
    write(&at, "wiki-test-db", "private");
    fails_with(&at, &deploy("test-db --application wiki"), &[], "belongs to application wiki-test");
    succeeds(&at, "job stop wiki-test-db", &[]);
    let namesake = "db --application blog --volume data:data";
    fails_with(&at, &deploy(namesake), &[], "has the data of application wiki-test");
    let taking = deploy(&format!("{namesake} --take-over"));
    wait_for("the takeover", WITHIN, || try_synod(&at, &taking, &[]));
    assert_eq!(rows(&at, "blog-db"), "private");
}

#[test]
fn endless_dumps_fail_alone() {
    let (target, _cluster, at) = start();
    deploy(&at, &target, "orders");
    write(&at, "orders", "saved");
    for (application, limit, dump) in [
        ("slow", "--dump-time 2s", "while sleep 0.2; do echo; done"),
        ("fast", "--dump-size 1MiB", "yes"),
    ] {
        succeeds(&at, &format!("application set {application} {limit}"), &[]);
        let line = format!(
            "deploy db --application {application} --volume {application}-data --no-port --cores 0.01"
        );
        succeeds(
            &at,
            &line,
            &[&format!("--env=SYNOD_BACKUP_DUMP={dump}"), "--command", "sleep", "600"],
        );
    }
    let error = target.run(&at, "create").unwrap_err();
    assert!(
        error.contains("set slow --dump-time") && error.contains("set fast --dump-size"),
        "{error}"
    );
    write(&at, "orders", "newer");
    target.run(&at, "recover --service orders --replace").unwrap();
    assert_eq!(rows(&at, "orders"), "saved");
}
