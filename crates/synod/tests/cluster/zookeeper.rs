//! Third-party ZooKeeper applications running against Synod.

use crate::common::shell::{text, until};
use crate::common::{Cluster, fault_time, free_ports, peers, synod_binary};
use std::io::{BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use synod_testkit::{Process, require_peer, require_program};

/// The timeout for Kafka's commands.
const WITHIN_MS: &str = "60000";

/// Starts three nodes with the ZooKeeper API, and returns their comma-separated addresses.
fn start() -> (Cluster, String) {
    start_with(&[])
}

fn start_with(flags: &[&str]) -> (Cluster, String) {
    let mut cluster = Cluster::prepare(3, flags);
    let addresses: Vec<String> =
        free_ports(3).iter().map(|port| format!("127.0.0.1:{port}")).collect();
    for (node, addresses) in cluster.nodes.iter_mut().zip(&addresses) {
        node.vars.push(("SYNOD_LISTEN_ZOOKEEPER_URLS", format!("http://{addresses}").into()));
    }
    cluster.start_all();
    (cluster, addresses.join(","))
}

fn common(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cluster/common").join(file)
}

fn python() -> Command {
    let program = peers().join("kazoo/bin/python");
    require_peer(&program);
    Command::new(program)
}

#[test]
fn kazoo_recipe_tests_pass() {
    let (cluster, at) = start();
    let recipes = ["lock", "party", "counter", "barrier", "election", "queue", "watchers"];
    let out = python()
        .args(["-m", "pytest", "-q", "-p", "running_zk", "-p", "no:cacheprovider"])
        .args(["--timeout=90", "--pyargs"])
        .args(recipes.map(|name| format!("kazoo.tests.test_{name}")))
        .env("PYTHONPATH", common(""))
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .env("ZK_HOST", at)
        .env("ZOOKEEPER_VERSION", "3.9.6")
        .current_dir(cluster.dir())
        .output()
        .expect("pytest runs");
    let printed = text(&out.stdout);
    assert!(out.status.success() && printed.contains(" passed"), "{printed}{}", text(&out.stderr));
}

/// Kills the nodes in turn, each at least once, and restarts each after the callback returns.
/// Returns the number of kills.
fn kill_in_turn(cluster: &mut Cluster, mut meanwhile: impl FnMut()) -> usize {
    let started = Instant::now();
    let mut kills = 0;
    while kills < 3 || started.elapsed() < fault_time() {
        cluster.kill(kills % 3);
        meanwhile();
        cluster.spawn(kills % 3);
        cluster.wait_node(kills % 3);
        kills += 1;
    }
    kills
}

/// Kills nodes under a program that works from printing "begun" until its stdin closes, and then
/// verifies its results.
fn works_under_kills(cluster: &mut Cluster, program: &mut Command) {
    let piped = program.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut working = Process(piped.spawn().unwrap());
    let mut output = BufReader::new(working.0.stdout.take().unwrap()).lines();
    assert_eq!(output.next().and_then(Result::ok).as_deref(), Some("begun"));
    let kills = kill_in_turn(cluster, || std::thread::sleep(Duration::from_secs(1)));
    drop(working.0.stdin.take());
    let found = output.next().and_then(Result::ok);
    assert!(working.0.wait().unwrap().success(), "see its output");
    println!("{kills} kills: {}", found.unwrap());
}

#[test]
fn sequences_and_counters_survive_node_crashes() {
    let (mut cluster, at) = start();
    works_under_kills(&mut cluster, python().arg(common("counting.py")).arg(at));
}

#[test]
fn hbase_survives_rolling_node_crashes() {
    let (mut cluster, at) = start();
    let jars = peers().join("hbase/lib");
    require_peer(&jars);
    let mut java = Command::new(require_program("java", "apt-get install default-jdk-headless"));
    java.args(["-Xmx1g", "-XX:TieredStopAtLevel=1", "-cp", &format!("{}/*", jars.display())]);
    for part in ["java.nio", "sun.nio.ch", "java.lang", "java.lang.reflect", "jdk.internal.misc"] {
        java.arg(format!("--add-opens=java.base/{part}=ALL-UNNAMED"));
    }
    java.arg(common("Tables.java")).arg(at).arg(cluster.dir().join("hbase"));
    works_under_kills(&mut cluster, &mut java);
}

#[test]
fn solr_cloud_runs_and_its_status_page_is_green() {
    let (cluster, at) = start();
    let jars = peers().join("solr/lib");
    require_peer(&jars);
    let mut java = Command::new(require_program("java", "apt-get install default-jdk-headless"));
    java.args(["-Xmx600m", "-XX:TieredStopAtLevel=1", "-cp", &format!("{}/*", jars.display())]);
    let done = java.arg(common("SolrCloud.java")).arg(at).arg(cluster.dir().join("solr")).output();
    let done = done.expect("java runs");
    let printed = text(&done.stdout);
    for part in [r#""numFound":4"#, r#""status":"green""#, r#""mode":"ensemble""#] {
        assert!(printed.contains(part), "no {part} in {printed}{}", text(&done.stderr));
    }
}

/// ZooKeeper's superuser digest for `super` with the password `test`.
const SUPER_TEST: &str = "super:D/InIHSb7yEEbrWz8b9l71RjZJU=";

/// Starts a real ZooKeeper, and returns its address.
fn start_real_zookeeper(dir: &Path) -> (Process, String) {
    let jars = peers().join("zookeeper/lib");
    require_peer(&jars);
    let port = free_ports(1)[0];
    let settings = dir.join("zoo.cfg");
    let written = format!(
        "dataDir={}\nclientPortAddress=127.0.0.1\nclientPort={port}\nadmin.enableServer=false\n",
        dir.display()
    );
    std::fs::write(&settings, written).unwrap();
    let mut java = Command::new(require_program("java", "apt-get install default-jdk-headless"));
    java.args(["-Xmx200m", "-XX:TieredStopAtLevel=1", "-cp", &format!("{}/*", jars.display())]);
    java.arg(format!("-Dzookeeper.DigestAuthenticationProvider.superDigest={SUPER_TEST}"));
    java.arg("org.apache.zookeeper.server.ZooKeeperServerMain").arg(settings);
    let printed = std::fs::File::create(dir.join("log")).unwrap();
    java.stdout(printed.try_clone().unwrap()).stderr(printed);
    let checker = Process(java.spawn().expect("java runs"));
    let address = format!("127.0.0.1:{port}");
    let says_how_it_is = || {
        let mut answer = String::new();
        let mut stream = std::net::TcpStream::connect(&address)?;
        // A request sent too early may never get a response.
        stream.set_read_timeout(Some(Duration::from_secs(1)))?;
        stream.write_all(b"srvr")?;
        stream.read_to_string(&mut answer)?;
        Ok::<_, std::io::Error>(answer.contains("Mode: "))
    };
    until("ZooKeeper", || says_how_it_is().unwrap_or(false));
    (checker, address)
}

#[test]
fn random_requests_match_real_zookeeper() {
    for seed in ["1", "2"] {
        let (cluster, at) = start();
        let dir = cluster.dir().join("zookeeper");
        std::fs::create_dir(&dir).unwrap();
        let (_judge, checker) = start_real_zookeeper(&dir);
        let out = python().arg(common("trees.py")).args([&at, &checker, seed, "500"]).output();
        let out = out.expect("python runs");
        let printed = text(&out.stdout);
        assert!(out.status.success(), "seed {seed}: {printed}{}", text(&out.stderr));
        drop(cluster);
        moves_to_a_new_node(&checker);
    }
}

/// Migrates a ZooKeeper's tree to Synod, and compares the two.
fn moves_to_a_new_node(zookeeper: &str) {
    let mut cluster = Cluster::prepare(1, &[]);
    let synod = |args: &[&str]| {
        let out = Command::new(synod_binary()).args(args).output().unwrap();
        assert!(out.status.success(), "{args:?}: {}", text(&out.stderr));
        text(&out.stdout)
    };
    let file = cluster.dir().join("tree.snapshot").display().to_string();
    let printed = synod(&["snapshot", "zookeeper", zookeeper, &file, "--auth", "super:test"]);
    assert!(printed.starts_with("saved "), "{printed}");
    let address = format!("127.0.0.1:{}", free_ports(1)[0]);
    let node = &mut cluster.nodes[0];
    let dir = node.dir.display().to_string();
    let peers = format!("{}=http://127.0.0.1:{}", node.name, node.peer);
    let name = ["--name", &node.name, "--data-dir", &dir, "--initial-cluster", &peers];
    synod(&[&["snapshot", "restore", &file][..], &name].concat());
    node.vars.push(("SYNOD_LISTEN_ZOOKEEPER_URLS", format!("http://{address}").into()));
    cluster.start_all();
    let out = python().arg(common("same_tree.py")).args([&address, zookeeper]).output();
    let out = out.expect("python runs");
    let printed = text(&out.stdout);
    assert!(
        out.status.success() && printed.contains("all alike"),
        "{printed}{}",
        text(&out.stderr)
    );
}

/// One file for both sides, as many installations have.
const JAAS: &str = r#"
Server { org.apache.zookeeper.server.auth.DigestLoginModule required user_kafka="secret" user_ann="other"; };
Client { org.apache.zookeeper.server.auth.DigestLoginModule required username="kafka" password="secret"; };
"#;

/// Kafka's broker and its commands.
struct Kafka {
    jars: String,
    dir: PathBuf,
    address: String,
}

impl Kafka {
    fn java(&self, class: &str) -> Command {
        let mut java =
            Command::new(require_program("java", "apt-get install default-jdk-headless"));
        java.args(["-Xmx400m", "-XX:TieredStopAtLevel=1", "-cp", &self.jars]);
        let log = self.dir.join("log4j.properties");
        java.arg(format!("-Dlog4j.configuration=file:{}", log.display())).arg(class);
        java
    }

    /// Runs a command with this stdin, and returns its stdout.
    fn run(&self, class: &str, args: &[&str], input: &str) -> String {
        let mut java = self.java(class);
        java.args(["--bootstrap-server", &self.address]).args(args);
        java.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut running = java.spawn().expect("java runs");
        let mut stdin = running.stdin.take().unwrap();
        stdin.write_all(input.as_bytes()).unwrap();
        drop(stdin);
        let out = running.wait_with_output().unwrap();
        let printed = text(&out.stdout);
        assert!(out.status.success(), "{class} {args:?}: {printed}{}", text(&out.stderr));
        printed
    }

    /// Creates a topic, then produces and consumes messages.
    fn carries(&self, topic: &str) {
        let create = ["--create", "--topic", topic, "--partitions", "3"];
        self.run("org.apache.kafka.tools.TopicCommand", &create, "");
        let messages: Vec<String> = (0..20).map(|n| format!("{topic} {n}")).collect();
        let lines = messages.join("\n") + "\n";
        self.run("kafka.tools.ConsoleProducer", &["--topic", topic], &lines);
        let group = format!("group-{topic}");
        let consumer_args = ["--topic", topic, "--group", &group, "--from-beginning"];
        let until = ["--max-messages", "20", "--timeout-ms", WITHIN_MS];
        let class = "org.apache.kafka.tools.consumer.ConsoleConsumer";
        let output = self.run(class, &[&consumer_args[..], &until].concat(), "");
        let mut output: Vec<&str> = output.lines().collect();
        // Messages are ordered only within each of the three partitions.
        output.sort_unstable();
        let mut sent: Vec<&str> = messages.iter().map(String::as_str).collect();
        sent.sort_unstable();
        assert_eq!(output, sent);
    }
}

#[test]
fn kafka_with_sasl_and_acls_survives_rolling_node_crashes() {
    let mut jaas = tempfile::NamedTempFile::new().unwrap();
    jaas.write_all(JAAS.as_bytes()).unwrap();
    let jaas_path = jaas.path().display().to_string();
    let (mut cluster, zookeeper) = start_with(&["--zookeeper-jaas-file", &jaas_path]);
    let jars = peers().join("kafka/lib");
    require_peer(&jars);
    let dir = cluster.dir().join("kafka");
    std::fs::create_dir(&dir).unwrap();
    let address = format!("127.0.0.1:{}", free_ports(1)[0]);
    let settings = format!(
        "broker.id=1\nlisteners=PLAINTEXT://{address}\nzookeeper.connect={zookeeper}/kafka\n\
         log.dirs={}\noffsets.topic.replication.factor=1\noffsets.topic.num.partitions=3\n\
         group.initial.rebalance.delay.ms=0\nzookeeper.set.acl=true\n",
        dir.join("data").display()
    );
    let log = "log4j.rootLogger=WARN, out\nlog4j.appender.out=org.apache.log4j.ConsoleAppender\n\
               log4j.appender.out.target=System.err\n\
               log4j.appender.out.layout=org.apache.log4j.SimpleLayout\n";
    std::fs::write(dir.join("server.properties"), settings).unwrap();
    std::fs::write(dir.join("log4j.properties"), log).unwrap();
    let kafka = Kafka { jars: format!("{}/*", jars.display()), dir: dir.clone(), address };
    let mut broker = kafka.java("kafka.Kafka");
    broker.env("JAVA_TOOL_OPTIONS", format!("-Djava.security.auth.login.config={jaas_path}"));
    let printed = std::fs::File::create(dir.join("log")).unwrap();
    broker.arg(dir.join("server.properties")).stdin(Stdio::null()).stdout(Stdio::null());
    let mut broker = Process(broker.stderr(printed).spawn().expect("java runs"));
    until("Kafka", || std::net::TcpStream::connect(&kafka.address).is_ok());
    kafka.carries("before");
    let checked = python().arg(common("sasl.py")).arg(&zookeeper).output().expect("python runs");
    assert!(checked.status.success(), "{}", text(&checked.stderr));
    let mut topics = (0..).map(|number| format!("without-{number}"));
    let kills = kill_in_turn(&mut cluster, || kafka.carries(&topics.next().unwrap_or_default()));
    println!("{kills} kills, and during each a new topic carried all its messages");
    let printed = || std::fs::read_to_string(dir.join("log")).unwrap_or_default();
    assert!(broker.0.try_wait().unwrap().is_none(), "Kafka has ended: {}", printed());
    // The broker's session survived, so it never had to register again.
    assert!(!printed().contains("Session expired"), "{}", printed());
}
