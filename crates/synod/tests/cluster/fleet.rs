//! Fifty workers in three zones run 200 instances through a partition, the loss of a zone and a
//! restart of all voters. No instance on a healthy, reachable worker is lost.

use crate::common::shell::{succeeds, try_synod};
use crate::common::{Cluster, block_on, free_ports, synod_binary};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use synod_client::Client;
use synod_jobs::{JobClient, JobSnapshot, TaskState};
use synod_testkit::{Process, require_root, wait_for};

const WORKERS: usize = 50;
const ZONES: usize = 3;
const SERVICES: usize = 20;
const INSTANCES: usize = 10;
/// Longer than a worker's session.
const OUTAGE: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(90);
/// The pause between two reads of all jobs.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The worker and the fencing token of each healthy instance. A restart changes the token.
type Instances = BTreeMap<(String, u32), (usize, i64)>;

struct Fleet {
    /// Each is `unshare` with a worker as its child, which therefore has a machine of its own.
    workers: Vec<Process>,
    cluster: Cluster,
    started: Instant,
}

impl Fleet {
    fn start() -> Fleet {
        // The voters share their CPUs with 450 processes, which real ones do not.
        let settings = ["--monitor", "false", "--heartbeat-ms", "100", "--election-ms", "1000"];
        let cluster = Cluster::with_settings(3, &settings);
        let start = |(index, port): (usize, u16)| {
            let name = format!("w{index}");
            let listen = format!("127.0.0.1:{port}");
            let log = File::create(cluster.dir().join(format!("{name}.log"))).unwrap();
            let mut worker = Command::new("unshare");
            worker.args(["--pid", "--mount-proc", "--kill-child", synod_binary(), "worker"]);
            worker.args(["--name", &name, "--listen", &listen]);
            worker.args([
                "--endpoints",
                &cluster.endpoints(),
                "--job-offer",
                "cores=4,memory=8GiB",
            ]);
            worker.arg(format!("--job-attributes=zone=z{}", index % ZONES));
            worker.arg("--data-dir").arg(cluster.dir().join(&name));
            Process::spawn(worker.stdin(Stdio::null()).stderr(log))
        };
        let workers = free_ports(WORKERS).into_iter().enumerate().map(start).collect();
        Fleet { workers, cluster, started: Instant::now() }
    }

    /// Signals a worker, but not its instances.
    fn signal(&self, index: usize, name: &str) {
        let id = self.workers[index].0.id();
        let child = fs::read_to_string(format!("/proc/{id}/task/{id}/children"));
        let child = child.expect("the kernel lists a process's children");
        let sent = Command::new("kill").args(["-s", name, child.trim()]).status();
        assert!(sent.is_ok_and(|status| status.success()), "cannot send {name} to w{index}");
    }

    fn log(&self, index: usize) -> String {
        fs::read_to_string(self.cluster.dir().join(format!("w{index}.log"))).unwrap_or_default()
    }

    fn deploy(&self, name: &str, count: usize) {
        let flags = "--detach --no-port --cores 0.01 --memory 128MiB --command sleep 3600";
        succeeds(&self.cluster.endpoints(), &format!("deploy {name} --count {count} {flags}"), &[]);
    }

    /// Waits until `check` accepts the state of all jobs.
    fn wait<T>(&self, description: &str, check: impl Fn(&JobSnapshot) -> Result<T, String>) -> T {
        let endpoints: Vec<String> = (0..3).map(|i| self.cluster.endpoint(i)).collect();
        let found = wait_for(description, TIMEOUT, || {
            std::thread::sleep(POLL_INTERVAL);
            let view = block_on(async {
                let client = Client::connect(&endpoints).await.map_err(|e| e.to_string())?;
                JobClient::new(client).view().await.map_err(|e| e.to_string())
            });
            check(&view?)
        });
        println!("after {:.0?}: {description}", self.started.elapsed());
        found
    }

    fn wait_for_offers(&self, count: usize) {
        self.wait(&format!("{count} workers are connected"), |view| {
            let found = view.offers.len();
            if found == count { Ok(()) } else { Err(format!("{found} are\n{}", self.log(1))) }
        });
    }

    /// Waits until this many instances are healthy on workers that are not `removed`. Checks that
    /// those of `before` on such workers never stopped.
    fn wait_healthy(&self, count: usize, before: &Instances, removed: &[usize]) -> Instances {
        self.wait(&format!("{count} instances are healthy"), |view| {
            let mut current = instances(view);
            current.retain(|_, (worker, _)| !removed.contains(worker));
            for (instance, run) in before.iter().filter(|(_, run)| !removed.contains(&run.0)) {
                assert_eq!(current.get(instance), Some(run), "{instance:?}\n{}", self.log(run.0));
            }
            if current.len() == count { Ok(current) } else { Err(format!("{} are", current.len())) }
        })
    }

    /// Waits until the status of a service says that its instances are replaced slowly.
    fn wait_for_pacing(&self) {
        self.wait("replacements wait for their turn", |view| {
            let until_ms = |task: &synod_jobs::TaskRecord| task.delay.map(|delay| delay.until_ms);
            let last = view.tasks.iter().max_by_key(|(_, task)| until_ms(&task.record));
            let ((job, _), _) = last.ok_or("there are no tasks")?;
            let status = try_synod(&self.cluster.endpoints(), "job status", &[job.as_str()])?;
            if status.contains("workers were lost at once") { Ok(()) } else { Err(status) }
        });
    }
}

fn instances(view: &JobSnapshot) -> Instances {
    let mut found = Instances::new();
    for ((job, number), task) in &view.tasks {
        if let TaskState::Running { node, token, .. } = &task.record.state
            && task.record.healthy_ms.is_some()
            && view.grants.contains_key(&(node.clone(), job.clone(), *number))
        {
            let worker: usize = node[1..].parse().expect("a worker's name has its index");
            found.insert((job.clone(), *number), (worker, *token));
        }
    }
    found
}

/// Checks that all workers have instances, and that no zone has more than its share of a service.
fn check_spread(instances: &Instances) {
    let mut in_zone: BTreeMap<(&str, usize), usize> = BTreeMap::new();
    for ((job, _), (worker, _)) in instances {
        *in_zone.entry((job.as_str(), worker % ZONES)).or_default() += 1;
    }
    assert!(in_zone.values().all(|count| *count <= INSTANCES.div_ceil(ZONES)), "{in_zone:?}");
    let used: BTreeSet<usize> = instances.values().map(|(worker, _)| *worker).collect();
    assert_eq!(used.len(), WORKERS, "{instances:?}");
}

#[test]
fn fifty_workers_lose_no_healthy_instance() {
    require_root("create PID namespaces");
    let mut fleet = Fleet::start();
    fleet.wait_for_offers(WORKERS);
    let total = SERVICES * INSTANCES;
    (0..SERVICES).for_each(|service| fleet.deploy(&format!("s{service}"), INSTANCES));
    let instances = fleet.wait_healthy(total, &Instances::new(), &[]);
    check_spread(&instances);

    // To the cluster, a paused worker looks like one that is cut off. Its instances keep running.
    let cut_off: Vec<usize> = (0..WORKERS).filter(|index| index % 10 < 3).collect();
    cut_off.iter().for_each(|index| fleet.signal(*index, "STOP"));
    fleet.wait_for_pacing();
    let instances = fleet.wait_healthy(total, &instances, &cut_off);
    assert!((0..WORKERS).any(|index| fleet.log(index).contains("task_delayed")));
    cut_off.iter().for_each(|index| fleet.signal(*index, "CONT"));
    fleet.wait_for_offers(WORKERS);

    // The instances die with their worker, which is the first process of their namespace.
    let zone: Vec<usize> = (0..WORKERS).step_by(ZONES).collect();
    zone.iter().for_each(|index| fleet.signal(*index, "KILL"));
    let instances = fleet.wait_healthy(total, &instances, &zone);

    (0..3).for_each(|voter| fleet.cluster.kill(voter));
    std::thread::sleep(OUTAGE);
    (0..3).for_each(|voter| fleet.cluster.spawn(voter));
    fleet.cluster.wait_ready();
    // A session that is not renewed would end within this time.
    std::thread::sleep(OUTAGE);
    fleet.deploy("late", 1);
    fleet.wait_healthy(total + 1, &instances, &[]);
    fleet.wait_for_offers(WORKERS - zone.len());

    // A clean stop removes the workers' control groups.
    (0..WORKERS)
        .filter(|index| !zone.contains(index))
        .for_each(|index| fleet.signal(index, "TERM"));
    for worker in &mut fleet.workers {
        worker.0.wait().unwrap();
    }
}
