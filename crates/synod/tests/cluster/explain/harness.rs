//! The cluster for fault injection, and the operations that break and repair it.

use crate::common::shell::synod;
use crate::common::{Cluster, Mounted, block_on, output, synod_binary};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::kv_client::KvClient;
use synod_api_proto::etcdserverpb::lease_client::LeaseClient;
use synod_api_proto::etcdserverpb::watch_client::WatchClient;
use tonic::transport::Channel;

/// An incident counts as the verdict once it has been the most severe for this long.
const VERDICT_STABLE_FOR: Duration = Duration::from_secs(2);
const WAIT_TIMEOUT: Duration = Duration::from_secs(40);

/// A cluster with injectable disk, clock, network and process faults.
pub struct Stage {
    pub cluster: Cluster,
    pub disks: Vec<Mounted>,
    pub leader: usize,
    pub follower: usize,
    pub other: usize,
    programs: Vec<Child>,
    /// Holds the connections that the current fault needs.
    runtime: Option<tokio::runtime::Runtime>,
}

/// Returns the directory of a cgroup that limits CPU, and whether it is cgroup v1.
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
    pub fn new() -> Stage {
        let dir = tempfile::tempdir().unwrap().keep();
        let library = dir.join("faults.so");
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/common/faults.c");
        let mut compiler = Command::new("cc");
        compiler.args(["-shared", "-fPIC", "-o"]).arg(&library).args([source, "-ldl"]);
        assert!(compiler.status().unwrap().success());
        let disks = std::cell::RefCell::new(Vec::new());
        let settings = ["--quota-bytes", "100000000"];
        let cluster = Cluster::with_wire(3, &settings, |node| {
            disks.borrow_mut().push(Mounted::new(&node.dir, "16g"));
            let fault_settings = dir.join(&node.name);
            std::fs::write(&fault_settings, [0; 12]).unwrap();
            node.vars = vec![("LD_PRELOAD", library.clone()), ("FAULTS", fault_settings)];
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

    pub fn inject_faults(&self, node: usize, fault_settings: [i32; 3]) {
        let file = &self.cluster.nodes[node].vars[1].1;
        let bytes: Vec<u8> = fault_settings.iter().flat_map(|n| n.to_ne_bytes()).collect();
        let file = File::options().write(true).open(file).unwrap();
        file.write_all_at(&bytes, 0).unwrap();
    }

    pub fn link(&self, loss: f64, delay_ms: u32) {
        self.cluster.wire().rule_both(self.follower, self.other, loss, delay_ms);
    }

    pub fn recover(&mut self) {
        (0..3).for_each(|i| self.inject_faults(i, [0; 3]));
        self.cluster.wire().heal();
    }

    pub fn started_again(&mut self) {
        self.recover();
        for i in 0..3 {
            let child = self.cluster.nodes[i].child.as_mut();
            if child.is_none_or(|child| child.try_wait().unwrap().is_some()) {
                self.cluster.nodes[i].child = None;
                self.cluster.spawn(i);
            }
        }
        self.cluster.wait_ready();
    }

    /// Restarts the followers, each with its own name and data but on the other's address.
    pub fn swap(&mut self) {
        [self.follower, self.other].into_iter().for_each(|i| self.cluster.kill(i));
        let [a, b] = self.cluster.nodes.get_disjoint_mut([self.follower, self.other]).unwrap();
        std::mem::swap(&mut a.name, &mut b.name);
        std::mem::swap(&mut a.dir, &mut b.dir);
        [self.follower, self.other].into_iter().for_each(|i| self.cluster.spawn(i));
    }

    /// Exhausts the inodes of a follower's disk with empty files.
    pub fn exhaust_inodes(&mut self) {
        self.disks[self.follower].inodes(2_000);
        let dir = self.cluster.nodes[self.follower].dir.join("litter");
        std::fs::create_dir(&dir).unwrap();
        let first_failure = (0..2_000).find(|n| File::create(dir.join(n.to_string())).is_err());
        assert!(first_failure.is_some(), "there are inodes left");
    }

    pub fn tidy(&mut self) {
        std::fs::remove_dir_all(self.cluster.nodes[self.follower].dir.join("litter")).unwrap();
        self.started_again();
    }

    pub fn starve_cpu(&mut self, node: usize) {
        let (group, old) = group();
        std::fs::create_dir(&group).expect("a control group, which needs root");
        let limit = if old { ("cpu.cfs_quota_us", "2000") } else { ("cpu.max", "2000 100000") };
        std::fs::write(group.join(limit.0), limit.1).unwrap();
        let id = self.cluster.nodes[node].child.as_ref().unwrap().id();
        std::fs::write(group.join("cgroup.procs"), id.to_string()).unwrap();
    }

    pub fn remove_cgroup(&mut self) {
        let (group, _) = group();
        let pids =
            std::fs::read_to_string(group.join("cgroup.procs")).expect("the file is readable");
        for id in pids.lines() {
            std::fs::write(group.with_file_name("cgroup.procs"), id).unwrap();
        }
        std::fs::remove_dir(group).unwrap();
    }

    /// Stops the fault's processes and connections.
    pub fn stop_fault(&mut self) {
        for mut program in self.programs.drain(..) {
            let _ = Command::new("kill").args(["-TERM", &program.id().to_string()]).status();
            let _ = program.wait();
        }
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }

    pub fn service(&mut self, name: &str, instance: &str, check: &str, extra: &[&str]) {
        let check = format!("exec:{check}");
        let mut args = vec!["service", "register", name, "--instance", instance];
        args.extend(["--check", &check, "--every", "200", "--address", "127.0.0.1:1"]);
        args.extend(extra);
        let mut agent = synod(&self.cluster.endpoints(), &args);
        let child = agent.stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        self.programs.push(child.unwrap());
    }

    /// Acquires one lock, then the other while holding the first.
    pub fn locks(&mut self, first: &str, then: &str) {
        let program = synod_binary();
        let inner = ["sh", "-c", "sleep 1; exec \"$@\"", "sh", program, "lock", then, "--", "true"];
        let mut outer =
            synod(&self.cluster.endpoints(), &[&["lock", first, "--"], &inner[..]].concat());
        outer.env("SYNOD_ENDPOINTS", self.cluster.endpoints()).stdout(Stdio::null());
        self.programs.push(outer.stderr(Stdio::null()).spawn().unwrap());
    }

    pub fn client(&mut self) -> &tokio::runtime::Runtime {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).enable_all().build().unwrap();
        self.runtime.insert(runtime)
    }

    /// Opens a watch and never reads its responses.
    pub fn deaf(&mut self) {
        let url = format!("http://{}", self.cluster.endpoint(self.leader));
        self.client().spawn(async move {
            let channel = Channel::from_shared(url).unwrap().connect_lazy();
            let mut watch = WatchClient::new(channel.clone());
            let mut kv = KvClient::new(channel);
            let create = pb::WatchCreateRequest { key: "deaf".into(), ..Default::default() };
            let create = pb::watch_request::RequestUnion::CreateRequest(create);
            let request = pb::WatchRequest { request_union: Some(create) };
            let requests = tokio_stream::iter([request]);
            let requests = tokio_stream::StreamExt::chain(requests, tokio_stream::pending());
            let _answers = watch.watch(requests).await.unwrap();
            for _ in 0..200 {
                let value = vec![b'x'; 256 << 10].into();
                let put = pb::PutRequest { key: "deaf".into(), value, ..Default::default() };
                let _ = kv.put(put).await;
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            std::future::pending::<()>().await;
        });
    }

    pub fn leases(&mut self) {
        let url = format!("http://{}", self.cluster.endpoint(self.leader));
        self.client().block_on(async {
            let channel = Channel::from_shared(url).unwrap().connect_lazy();
            let mut client = LeaseClient::new(channel);
            for _ in 0..300 {
                let grant = pb::LeaseGrantRequest { ttl: 3, ..Default::default() };
                client.lease_grant(grant).await.unwrap();
            }
        });
    }

    /// Starts workers that renew two-second leases after three seconds, and then request new ones.
    pub fn renew_late(&mut self) {
        let url = format!("http://{}", self.cluster.endpoint(self.leader));
        let runtime = self.client();
        let channel = runtime.block_on(async { Channel::from_shared(url).unwrap().connect_lazy() });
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

    /// Starts workers that contend on a counter with compare-and-swap.
    pub fn collide(&mut self) {
        let url = format!("http://{}", self.cluster.endpoint(self.leader));
        let runtime = self.client();
        let channel = runtime.block_on(async { Channel::from_shared(url).unwrap().connect_lazy() });
        let together = std::sync::Arc::new(tokio::sync::Barrier::new(30));
        for _ in 0..30 {
            let mut kv = KvClient::new(channel.clone());
            let together = together.clone();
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

    pub fn fill(&mut self) {
        block_on(async {
            let mut kv = self.cluster.kv(self.leader);
            for i in 0..200 {
                let key = format!("full/{i}").into();
                let value = vec![b'x'; 1 << 20].into();
                let put = pb::PutRequest { key, value, ..Default::default() };
                if kv.put(put).await.is_err() {
                    return;
                }
            }
            panic!("the quota was not reached");
        });
    }

    pub fn empty(&mut self) {
        let endpoints = self.cluster.endpoints();
        let ctl = crate::common::etcdctl();
        let run = |args: &[&str]| {
            let (ok, out, err) = output(&ctl, &[&["--endpoints", &endpoints], args].concat());
            assert!(ok, "{args:?}: {out}{err}");
        };
        run(&["del", "full/", "--prefix"]);
        let revision = self.cluster.status(self.leader).unwrap().header.unwrap().revision;
        run(&["compact", &revision.to_string()]);
        run(&["alarm", "disarm"]);
    }

    /// Returns the cause and location of the most severe incident, and the full output.
    pub fn diagnosis(&self) -> (String, String, serde_json::Value) {
        let args = ["explain", "--output", "json", "--endpoints", &self.cluster.endpoints()];
        let (ok, out, err) = output(Path::new(synod_binary()), &args);
        assert!(ok, "{out}{err}");
        let found: serde_json::Value = serde_json::from_str(&out).unwrap();
        let text = |name: &str| found["incidents"][0][name].as_str().unwrap_or_default().to_owned();
        (text("cause"), text("node"), found)
    }

    /// Returns the first stable verdict and when it first appeared. The verdict is empty if there
    /// is no incident.
    pub fn verdict(&self, is_fault: bool) -> ((String, String), Duration) {
        let started = Instant::now();
        let mut last = (Instant::now(), Default::default());
        loop {
            let (cause, node, found) = self.diagnosis();
            let now = (cause, node);
            if now != last.1 {
                last = (Instant::now(), now);
            }
            let waited = started.elapsed();
            if last.0.elapsed() >= VERDICT_STABLE_FOR && last.1.0.is_empty() != is_fault {
                return (last.1, last.0 - started);
            }
            if waited > WAIT_TIMEOUT {
                eprintln!("{:#}", found["incidents"]);
                return (last.1, waited);
            }
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    /// Resolves a location to the name that the diagnosis uses.
    pub fn resolve_location(&self, place: &str) -> String {
        let name = |i: usize| self.cluster.nodes[i].name.clone();
        match place {
            "leader" => name(self.leader),
            "follower" => name(self.follower),
            "link" => {
                let mut link_ends = [name(self.follower), name(self.other)];
                link_ends.sort();
                link_ends.join("-")
            }
            "client" => self.client_address(),
            other => other.to_owned(),
        }
    }

    /// The source address of this process's connections to the leader.
    pub fn client_address(&self) -> String {
        let stream = std::net::TcpStream::connect(self.cluster.endpoint(self.leader));
        stream
            .and_then(|stream| stream.local_addr())
            .expect("the server is listening")
            .ip()
            .to_string()
    }
}

impl Drop for Stage {
    fn drop(&mut self) {
        self.stop_fault();
        if group().0.exists() {
            self.remove_cgroup();
        }
        if let Some(dir) = self.cluster.nodes[0].vars[0].1.parent() {
            let _ = std::fs::remove_dir_all(dir);
        }
    }
}
