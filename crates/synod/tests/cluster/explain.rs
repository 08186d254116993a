//! `synod explain` names what is wrong: each fault of a catalogue is made with real processes and real
//! packets, and the first verdict that lasts has to name its cause and its place. `SYNOD_FAULTS=all` makes
//! all of them, others in `SYNOD_FAULTS` those with such names.

use crate::common::load::Load;
use crate::common::shell::synod;
use crate::common::{Cluster, Mounted, block_on, output};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use synod_etcd_proto::etcdserverpb as pb;
use synod_etcd_proto::etcdserverpb::kv_client::KvClient;
use synod_etcd_proto::etcdserverpb::lease_client::LeaseClient;
use synod_etcd_proto::etcdserverpb::watch_client::WatchClient;
use tonic::transport::Channel;

/// A verdict is what is the worst for so long.
const LASTS: Duration = Duration::from_secs(2);
const PATIENCE: Duration = Duration::from_secs(40);
/// Part of the faults whose cause and place have to be named.
const RIGHT: f64 = 0.9;

/// A cluster of which anything can break.
struct Stage {
    cluster: Cluster,
    disks: Vec<Mounted>,
    leader: usize,
    follower: usize,
    other: usize,
    programs: Vec<Child>,
    /// Connections that a fault needs for as long as it lasts.
    runtime: Option<tokio::runtime::Runtime>,
}

struct Fault {
    name: &'static str,
    /// The cause that has to be named; and where: the `leader`, a `follower`, the `link` between the
    /// followers, or something by its name.
    cause: &'static str,
    place: &'static str,
    make: fn(&mut Stage),
    mend: fn(&mut Stage),
}

const fn fault(
    name: &'static str,
    (cause, place): (&'static str, &'static str),
    make: fn(&mut Stage),
    mend: fn(&mut Stage),
) -> Fault {
    Fault { name, cause, place, make, mend }
}

/// Those that are made if nobody asks for others.
const USUAL: [&str; 5] =
    ["slow disk", "killed leader", "paused follower", "cut link", "service with its database"];

const FAULTS: &[Fault] = &[
    fault("slow disk", ("slow disk", "follower"), |s| s.sick(s.follower, [250, 0, 0]), Stage::well),
    fault(
        "slow disk of the leader",
        ("slow disk", "leader"),
        |s| s.sick(s.leader, [250, 0, 0]),
        Stage::well,
    ),
    fault(
        "disk that fails a sync",
        ("node ended", "follower"),
        |s| s.sick(s.follower, [0, 1, 0]),
        Stage::started_again,
    ),
    fault(
        "disk nearly full",
        ("disk nearly full", "follower"),
        |s| s.disks[s.follower].resize("900m"),
        |s| s.disks[s.follower].resize("16g"),
    ),
    fault(
        "clock that jumps",
        ("clock differs", "follower"),
        |s| s.sick(s.follower, [0, 0, 37]),
        Stage::well,
    ),
    fault("cut link", ("link cut", "link"), |s| s.link(1.0, 0), Stage::well),
    fault(
        "link cut in one direction",
        ("link cut", "link"),
        |s| s.cluster.wire().rule(s.follower, s.other, 1.0, 0),
        Stage::well,
    ),
    fault("link that loses packets", ("packets lost", "link"), |s| s.link(0.1, 0), Stage::well),
    fault(
        "node whose network loses packets",
        ("packets lost", "follower"),
        |s| {
            s.link(0.1, 0);
            s.cluster.wire().both(s.follower, s.leader, 0.1, 0);
        },
        Stage::well,
    ),
    fault("slow link", ("slow link", "link"), |s| s.link(0.0, 90), Stage::well),
    fault(
        "leader that is cut off",
        ("leader down", "leader"),
        |s| {
            s.cluster.wire().both(s.leader, s.follower, 1.0, 0);
            s.cluster.wire().both(s.leader, s.other, 1.0, 0);
        },
        Stage::well,
    ),
    fault(
        "paused follower",
        ("node stands still", "follower"),
        |s| s.cluster.signal(s.follower, "-STOP"),
        |s| s.cluster.signal(s.follower, "-CONT"),
    ),
    fault(
        "paused leader",
        ("node stands still", "leader"),
        |s| s.cluster.signal(s.leader, "-STOP"),
        |s| s.cluster.signal(s.leader, "-CONT"),
    ),
    fault(
        "killed follower",
        ("node down", "follower"),
        |s| s.cluster.kill(s.follower),
        Stage::started_again,
    ),
    fault(
        "killed leader",
        ("leader down", "leader"),
        |s| s.cluster.kill(s.leader),
        Stage::started_again,
    ),
    fault(
        "two nodes killed",
        ("no quorum", ""),
        |s| {
            s.cluster.kill(s.leader);
            s.cluster.kill(s.follower);
        },
        Stage::started_again,
    ),
    fault(
        "node that may use little of a processor",
        ("short of CPU", "follower"),
        |s| s.starve(s.follower),
        Stage::fed,
    ),
    fault(
        "client that does not read",
        ("client does not read", "leader"),
        Stage::deaf,
        Stage::quiet,
    ),
    fault("client that dies with its leases", ("leases ended", ""), Stage::leases, Stage::quiet),
    fault(
        "client that renews too late",
        ("leases renewed late", "client"),
        Stage::late,
        Stage::quiet,
    ),
    fault(
        "many writers of one counter",
        ("writes collide", "counter"),
        Stage::collide,
        Stage::quiet,
    ),
    fault(
        "locks taken in different orders",
        ("deadlock", ""),
        |s| {
            s.locks("left", "right");
            s.locks("right", "left");
        },
        Stage::quiet,
    ),
    fault("keyspace at its quota", ("quota used up", ""), Stage::fill, Stage::empty),
    fault(
        "service with its database",
        ("service down", "db"),
        |s| {
            s.service("db", "d1", "false", &[]);
            s.service("web", "w1", "false", &["--needs", "db"]);
        },
        Stage::quiet,
    ),
    fault(
        "bad version",
        ("bad version", "web"),
        |s| {
            s.service("web", "w1", "false", &["--release", "1.8"]);
            s.service("web", "w2", "false", &["--release", "1.8"]);
            s.service("web", "w3", "true", &["--release", "1.7"]);
        },
        Stage::quiet,
    ),
];

/// The folder of a limit on processors for one process, in either version of Linux's control groups.
fn group() -> (PathBuf, bool) {
    let name = format!("synod-{}", std::process::id());
    let old = Path::new("/sys/fs/cgroup/cpu");
    if old.exists() {
        (old.join(name), true)
    } else {
        (Path::new("/sys/fs/cgroup").join(name), false)
    }
}

impl Stage {
    fn new() -> Stage {
        let folder = tempfile::tempdir().expect("a folder").keep();
        let library = folder.join("faults.so");
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/common/faults.c");
        let mut compiler = Command::new("cc");
        compiler.args(["-shared", "-fPIC", "-o"]).arg(&library).args([source, "-ldl"]);
        assert!(compiler.status().expect("a C compiler").success());
        let disks = std::cell::RefCell::new(Vec::new());
        let settings = ["--quota-bytes", "100000000"];
        let cluster = Cluster::with_wire(3, &settings, |node| {
            disks.borrow_mut().push(Mounted::new(&node.dir, "16g"));
            let told = folder.join(&node.name);
            std::fs::write(&told, [0; 12]).expect("a file");
            node.vars = vec![("LD_PRELOAD", library.clone()), ("FAULTS", told)];
        });
        let disks = disks.into_inner();
        Stage {
            cluster,
            disks,
            leader: 0,
            follower: 1,
            other: 2,
            programs: Vec::new(),
            runtime: None,
        }
    }

    fn sick(&self, node: usize, told: [i32; 3]) {
        let file = &self.cluster.nodes[node].vars[1].1;
        let bytes: Vec<u8> = told.iter().flat_map(|n| n.to_ne_bytes()).collect();
        let file = File::options().write(true).open(file).expect("its file");
        file.write_all_at(&bytes, 0).expect("written");
    }

    fn link(&self, loss: f64, delay_ms: u32) {
        self.cluster.wire().both(self.follower, self.other, loss, delay_ms);
    }

    fn well(&mut self) {
        (0..3).for_each(|i| self.sick(i, [0; 3]));
        self.cluster.wire().heal();
    }

    fn started_again(&mut self) {
        self.well();
        for i in 0..3 {
            let child = self.cluster.nodes[i].child.as_mut();
            if child.is_none_or(|child| child.try_wait().expect("wait").is_some()) {
                self.cluster.nodes[i].child = None;
                self.cluster.spawn(i);
            }
        }
        self.cluster.wait_ready();
    }

    fn starve(&mut self, node: usize) {
        let (group, old) = group();
        std::fs::create_dir(&group).expect("a control group, which needs root");
        let limit = if old { ("cpu.cfs_quota_us", "2000") } else { ("cpu.max", "2000 100000") };
        std::fs::write(group.join(limit.0), limit.1).expect("a limit");
        let id = self.cluster.nodes[node].child.as_ref().expect("running").id();
        std::fs::write(group.join("cgroup.procs"), id.to_string()).expect("moved");
    }

    fn fed(&mut self) {
        let (group, _) = group();
        let all = std::fs::read_to_string(group.join("cgroup.procs")).expect("its processes");
        for id in all.lines() {
            std::fs::write(group.with_file_name("cgroup.procs"), id).expect("moved");
        }
        std::fs::remove_dir(group).expect("removed");
    }

    /// Programs and connections of the fault end.
    fn quiet(&mut self) {
        for mut program in self.programs.drain(..) {
            let _ = Command::new("kill").args(["-TERM", &program.id().to_string()]).status();
            let _ = program.wait();
        }
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }

    fn service(&mut self, name: &str, instance: &str, check: &str, more: &[&str]) {
        let check = format!("exec:{check}");
        let mut args = vec!["service", "register", name, "--instance", instance];
        args.extend(["--check", &check, "--every", "200", "--address", "127.0.0.1:1"]);
        args.extend(more);
        let mut agent = synod(&self.cluster.endpoints(), &args);
        let child = agent.stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        self.programs.push(child.expect("it starts"));
    }

    /// Takes one lock, and under it the other.
    fn locks(&mut self, first: &str, then: &str) {
        let program = env!("CARGO_BIN_EXE_synod");
        let inner = ["sh", "-c", "sleep 1; exec \"$@\"", "sh", program, "lock", then, "--", "true"];
        let mut outer =
            synod(&self.cluster.endpoints(), &[&["lock", first, "--"], &inner[..]].concat());
        outer.env("SYNOD_ENDPOINTS", self.cluster.endpoints()).stdout(Stdio::null());
        self.programs.push(outer.stderr(Stdio::null()).spawn().expect("it starts"));
    }

    fn client(&mut self) -> &tokio::runtime::Runtime {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).enable_all().build().expect("a runtime");
        self.runtime.insert(runtime)
    }

    /// A watch whose answers nobody takes.
    fn deaf(&mut self) {
        let url = format!("http://{}", self.cluster.endpoint(self.leader));
        self.client().spawn(async move {
            let channel = Channel::from_shared(url).expect("a URL").connect_lazy();
            let (mut watch, mut kv) = (WatchClient::new(channel.clone()), KvClient::new(channel));
            let create = pb::WatchCreateRequest { key: "deaf".into(), ..Default::default() };
            let create = pb::watch_request::RequestUnion::CreateRequest(create);
            let request = pb::WatchRequest { request_union: Some(create) };
            let requests = tokio_stream::iter([request]);
            let requests = tokio_stream::StreamExt::chain(requests, tokio_stream::pending());
            let _answers = watch.watch(requests).await.expect("a stream");
            for _ in 0..200 {
                let value = vec![b'x'; 256 << 10].into();
                let put = pb::PutRequest { key: "deaf".into(), value, ..Default::default() };
                let _ = kv.put(put).await;
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            std::future::pending::<()>().await;
        });
    }

    fn leases(&mut self) {
        let url = format!("http://{}", self.cluster.endpoint(self.leader));
        self.client().block_on(async {
            let channel = Channel::from_shared(url).expect("a URL").connect_lazy();
            let mut client = LeaseClient::new(channel);
            for _ in 0..300 {
                let grant = pb::LeaseGrantRequest { ttl: 3, ..Default::default() };
                client.lease_grant(grant).await.expect("a lease");
            }
        });
    }

    /// Workers that renew their leases of two seconds after three, and then take new ones.
    fn late(&mut self) {
        let url = format!("http://{}", self.cluster.endpoint(self.leader));
        let runtime = self.client();
        let channel =
            runtime.block_on(async { Channel::from_shared(url).expect("a URL").connect_lazy() });
        for worker in 0..20 {
            let mut client = LeaseClient::new(channel.clone());
            runtime.spawn(async move {
                tokio::time::sleep(Duration::from_millis(150 * worker)).await;
                let grant = pb::LeaseGrantRequest { ttl: 2, ..Default::default() };
                while let Ok(lease) = client.lease_grant(grant).await {
                    tokio::time::sleep(Duration::from_secs(3)).await;
                    let renewal = pb::LeaseKeepAliveRequest { id: lease.into_inner().id };
                    if let Ok(answers) = client.lease_keep_alive(tokio_stream::once(renewal)).await
                    {
                        let _ = answers.into_inner().message().await;
                    }
                }
            });
        }
    }

    /// Workers that read a counter, and write it if nobody else has.
    fn collide(&mut self) {
        let url = format!("http://{}", self.cluster.endpoint(self.leader));
        let runtime = self.client();
        let channel =
            runtime.block_on(async { Channel::from_shared(url).expect("a URL").connect_lazy() });
        let together = std::sync::Arc::new(tokio::sync::Barrier::new(30));
        for _ in 0..30 {
            let (mut kv, together) = (KvClient::new(channel.clone()), together.clone());
            runtime.spawn(async move {
                let read = pb::RangeRequest { key: "counter".into(), ..Default::default() };
                while let Ok(found) = kv.range(read.clone()).await {
                    let revision = found.into_inner().kvs.first().map_or(0, |kv| kv.mod_revision);
                    let unchanged = pb::Compare {
                        key: "counter".into(),
                        target: pb::compare::CompareTarget::Mod.into(),
                        target_union: Some(pb::compare::TargetUnion::ModRevision(revision)),
                        ..Default::default()
                    };
                    let put = pb::PutRequest { key: "counter".into(), ..Default::default() };
                    let put =
                        pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) };
                    let txn = pb::TxnRequest {
                        compare: vec![unchanged],
                        success: vec![put],
                        failure: vec![],
                    };
                    together.wait().await;
                    let _ = kv.txn(txn).await;
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            });
        }
    }

    fn fill(&mut self) {
        block_on(async {
            let mut kv = self.cluster.kv(self.leader);
            for i in 0..200 {
                let (key, value) = (format!("full/{i}").into(), vec![b'x'; 1 << 20].into());
                let put = pb::PutRequest { key, value, ..Default::default() };
                if kv.put(put).await.is_err() {
                    return;
                }
            }
            panic!("the quota was not reached");
        });
    }

    fn empty(&mut self) {
        let at = self.cluster.endpoints();
        let ctl = crate::common::etcdctl();
        let run = |args: &[&str]| {
            let (ok, out, err) = output(&ctl, &[&["--endpoints", &at], args].concat());
            assert!(ok, "{args:?}: {out}{err}");
        };
        run(&["del", "full/", "--prefix"]);
        let revision =
            self.cluster.status(self.leader).expect("status").header.expect("header").revision;
        run(&["compact", &revision.to_string()]);
        run(&["alarm", "disarm"]);
    }

    /// The worst that is wrong: its cause, where, and the whole.
    fn explained(&self) -> (String, String, serde_json::Value) {
        let args = ["explain", "--output", "json", "--endpoints", &self.cluster.endpoints()];
        let (ok, out, err) = output(Path::new(env!("CARGO_BIN_EXE_synod")), &args);
        assert!(ok, "{out}{err}");
        let found: serde_json::Value = serde_json::from_str(&out).expect("JSON");
        let text = |name: &str| found["incidents"][0][name].as_str().unwrap_or_default().to_owned();
        (text("cause"), text("node"), found)
    }

    /// The first verdict that lasts, and when it was seen first; nothing, if that is what lasts.
    fn verdict(&self, is_fault: bool) -> ((String, String), Duration) {
        let begun = Instant::now();
        let mut last = (Instant::now(), Default::default());
        loop {
            let (cause, node, found) = self.explained();
            let now = (cause, node);
            if now != last.1 {
                last = (Instant::now(), now);
            }
            let waited = begun.elapsed();
            if last.0.elapsed() >= LASTS && last.1.0.is_empty() != is_fault {
                return (last.1, last.0 - begun);
            }
            if waited > PATIENCE {
                eprintln!("{:#}", found["incidents"]);
                return (last.1, waited);
            }
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    /// The name that the diagnosis has for a place.
    fn place(&self, place: &str) -> String {
        let name = |i: usize| self.cluster.nodes[i].name.clone();
        match place {
            "leader" => name(self.leader),
            "follower" => name(self.follower),
            "link" => {
                let mut ends = [name(self.follower), name(self.other)];
                ends.sort();
                ends.join("-")
            }
            "client" => self.client_address(),
            other => other.to_owned(),
        }
    }

    /// The address by which this process reaches the leader.
    fn client_address(&self) -> String {
        let stream = std::net::TcpStream::connect(self.cluster.endpoint(self.leader));
        stream.and_then(|stream| stream.local_addr()).expect("it listens").ip().to_string()
    }
}

impl Drop for Stage {
    fn drop(&mut self) {
        self.quiet();
        if group().0.exists() {
            self.fed();
        }
        if let Some(folder) = self.cluster.nodes[0].vars[0].1.parent() {
            let _ = std::fs::remove_dir_all(folder);
        }
    }
}

#[test]
fn faults_are_named() {
    let asked = std::env::var("SYNOD_FAULTS").unwrap_or_default();
    let is_asked = |fault: &&Fault| match &asked[..] {
        "" => USUAL.contains(&fault.name),
        "all" => true,
        names => names.split(',').any(|name| fault.name.contains(name)),
    };
    let mut stage = Stage::new();
    let load = Load::start(&stage.cluster, Duration::from_millis(50));
    let (mut right, mut times, mut lines) = (0, Vec::new(), Vec::new());
    for fault in FAULTS.iter().filter(is_asked) {
        let (before, _) = stage.verdict(false);
        assert_eq!(before.0, "", "before {}", fault.name);
        stage.leader = stage.cluster.leader();
        (stage.follower, stage.other) = ((stage.leader + 1) % 3, (stage.leader + 2) % 3);
        (fault.make)(&mut stage);
        let (found, took) = stage.verdict(true);
        let wanted = (fault.cause.to_owned(), stage.place(fault.place));
        let is_right = found == wanted;
        if !is_right {
            eprintln!("{:#}", stage.explained().2["incidents"]);
        }
        let says = if is_right { found.0 } else { format!("{found:?} instead of {wanted:?}") };
        let line = format!("| {} | {says} | {:.1} |", fault.name, took.as_secs_f64());
        eprintln!("{line}");
        lines.push(line);
        right += usize::from(is_right);
        times.push(took);
        (fault.mend)(&mut stage);
    }
    drop(load.finish());
    times.sort();
    let all = times.len();
    println!(
        "{}\n{right} of {all} right, in the median after {:?}",
        lines.join("\n"),
        times[all / 2]
    );
    assert!(right as f64 >= all as f64 * RIGHT, "{right} of {all} faults were named");
}

/// Somebody looks at the console and says what is wrong. `SYNOD_GUESSES` is a folder: each fault has its
/// console's address in `console`, and lasts until `guess` is there; `faults` gets both at the end.
#[test]
#[ignore = "somebody has to look meanwhile"]
fn faults_that_somebody_names_by_the_console() {
    let folder = std::env::var("SYNOD_GUESSES").expect("SYNOD_GUESSES names a folder");
    let folder = Path::new(&folder);
    let mut stage = Stage::new();
    let load = Load::start(&stage.cluster, Duration::from_millis(50));
    let mut told = String::new();
    let mut left: Vec<&Fault> = FAULTS.iter().collect();
    for round in 1..=8 {
        let (before, _) = stage.verdict(false);
        assert_eq!(before.0, "", "before round {round}");
        stage.leader = stage.cluster.leader();
        (stage.follower, stage.other) = ((stage.leader + 1) % 3, (stage.leader + 2) % 3);
        let any = SystemTime::now().duration_since(UNIX_EPOCH).expect("now").subsec_micros();
        let fault = left.swap_remove(any as usize % left.len());
        (fault.make)(&mut stage);
        // Before that there is nothing to see.
        std::thread::sleep(Duration::from_secs(15));
        let well = [stage.other, stage.follower, stage.leader];
        let answers = |i: &usize| stage.cluster.status(*i).is_some();
        let at = well.into_iter().find(answers).unwrap_or(stage.other);
        let console = format!("{round} http://{}/console\n", stage.cluster.endpoint(at));
        std::fs::write(folder.join("console"), console).expect("written");
        let guess = loop {
            if let Ok(guess) = std::fs::read_to_string(folder.join("guess")) {
                break guess;
            }
            std::thread::sleep(Duration::from_millis(200));
        };
        std::fs::remove_file(folder.join("console")).expect("removed");
        std::fs::remove_file(folder.join("guess")).expect("removed");
        let place = stage.place(fault.place);
        told += &format!("{}, {} {place}: {}\n", fault.name, fault.cause, guess.trim());
        (fault.mend)(&mut stage);
    }
    drop(load.finish());
    std::fs::write(folder.join("faults"), told).expect("written");
}

#[test]
fn a_cluster_that_is_gone_is_explained_from_its_files() {
    let mut cluster = Cluster::start(3);
    // Its record begins with the first second.
    std::thread::sleep(Duration::from_secs(3));
    (0..3).for_each(|i| cluster.kill(i));
    let program = Path::new(env!("CARGO_BIN_EXE_synod"));
    let (ok, _, err) = output(program, &["explain", "--endpoints", &cluster.endpoints()]);
    assert!(!ok && err.contains("--data-dir"), "{err}");
    // What one noted is enough to know how the others were.
    let dir = cluster.nodes[1].dir.display().to_string();
    let (ok, out, err) = output(program, &["explain", "--data-dir", &dir]);
    assert!(ok, "{out}{err}");
    assert!(out.contains("the last that") && out.contains("Before that:"), "{out}");
    assert!(out.contains("3 of 3 nodes"), "{out}");
}
