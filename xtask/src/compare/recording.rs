//! Measures what recording costs: a balancer with and without it, and a worker with twenty tasks.

use super::proxies::{nginx_config, spawn_pinned, wait_for_port, write};
use super::servers::{ChildGuard, cpu_of, free_port, fresh_dir, spawn, wait_until};
use super::{build, describe_machine, publish};
use crate::peers::{self, Balancers};
use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

const TASKS: usize = 20;
/// Each task writes ten lines a second.
const TASK: &str = "import time\nwhile True:\n    print(f'INFO served /item/{time.time_ns()} in 3 ms', flush=True)\n    time.sleep(0.1)";
/// Runs of each load.
const ROUNDS: usize = 6;
/// The worker is measured this many times as long as one such run.
const WORKER_FACTOR: u64 = 12;
/// The kinds of load, each with its `Connection` header.
const LOADS: [(&str, &str); 2] = [
    ("on 64 keep-alive connections", "keep-alive"),
    ("with a new connection per request", "close"),
];

/// A node with an object store, and the processes around it.
struct Bench {
    synod: PathBuf,
    tools: Balancers,
    dir: PathBuf,
    endpoint: String,
    running: ChildGuard,
}

fn local_address() -> Result<String, String> {
    Ok(format!("127.0.0.1:{}", free_port()?))
}

fn words(line: &str) -> Vec<String> {
    line.split(' ').map(str::to_owned).collect()
}

impl Bench {
    /// Runs a client command, with `rest` as its last arguments.
    fn client(&self, line: &str, rest: &[&str]) -> Result<(), String> {
        let mut command = Command::new(&self.synod);
        command.args(words(line)).args(["--endpoints", &self.endpoint]).args(rest);
        let done = command.output().map_err(|e| e.to_string())?;
        let error = format!("{line}: {}", String::from_utf8_lossy(&done.stderr));
        done.status.success().then_some(()).ok_or(error)
    }

    /// Starts a process of Synod with a data directory of this name, and returns its ID.
    fn start(&mut self, name: &str, line: &str) -> Result<u32, String> {
        let mut args = words(line);
        args.extend(["--data-dir".to_owned(), self.dir.join(name).display().to_string()]);
        let child = spawn(&self.synod, &args, &self.dir.join(format!("{name}.log")))?;
        let pid = child.id();
        self.running.0.push(child);
        Ok(pid)
    }

    /// Starts a program on one core, and returns its ID.
    fn start_on(&mut self, core: &str, program: &Path, args: &[String]) -> Result<u32, String> {
        let log = self.dir.join(format!("{}.log", self.running.0.len()));
        let child = spawn_pinned(core, &self.tools, program, args, &log)?;
        let pid = child.id();
        self.running.0.push(child);
        Ok(pid)
    }

    /// Returns the share of a core that a worker takes for everything that it does, in percent.
    fn measure_worker(&mut self, seconds: u64) -> Result<f64, String> {
        let endpoint = self.endpoint.clone();
        let listen = local_address()?;
        let line = format!("worker --name w --endpoints {endpoint} --listen {listen}");
        let pid = self.start("worker", &line)?;
        for task in 0..TASKS {
            let line = format!("deploy task{task} --no-port --cores 0.01 --memory 32MiB");
            let deploy = || self.client(&line, &["--command", "python3", "-c", TASK]).is_ok();
            wait_until("a task runs", deploy)?;
        }
        let before = cpu_of(pid);
        let started = Instant::now();
        std::thread::sleep(Duration::from_secs(seconds));
        Ok(100.0 * (cpu_of(pid) - before) / started.elapsed().as_secs_f64())
    }

    /// Starts a routed service behind two balancers, of which the first records. Returns their ports
    /// and process IDs.
    fn start_balancers(&mut self) -> Result<Vec<(u16, u32)>, String> {
        let synod = self.synod.clone();
        let nginx = self.tools.nginx.clone();
        let endpoint = self.endpoint.clone();
        let backend = local_address()?;
        let server = format!("server {{ listen {backend}; location / {{ return 200 hello; }} }}");
        let config = write(&self.dir.join("nginx.conf"), nginx_config(&self.dir, &server))?;
        self.start_on("1", &nginx, &["-c".to_owned(), config])?;
        let register = format!(
            "service register web --instance a --mode active/active --address {backend} --endpoints {endpoint}"
        );
        self.start_on("1", &synod, &words(&register))?;
        self.client("route set shop.example web", &[])?;
        let mut servers = Vec::new();
        for flag in ["", " --no-record"] {
            let port = free_port()?;
            let line = format!(
                "proxy --endpoints {endpoint} --listen 127.0.0.1:{port} --pages 127.0.0.1:0 --dns 127.0.0.1:0{flag}"
            );
            servers.push((port, self.start_on("0", &synod, &words(&line))?));
            wait_for_port(port)?;
            wait_until("the balancer serves", || self.load(port, "close", 1).is_ok())?;
        }
        Ok(servers)
    }

    /// Sends requests, and returns their number.
    fn load(&self, port: u16, connection: &str, seconds: u64) -> Result<f64, String> {
        let mut wrk = Command::new("taskset");
        wrk.args(["-c", "1"]).arg(&self.tools.wrk).args([
            "-t1",
            "-c64",
            "-H",
            "Host: shop.example",
        ]);
        wrk.args(["-H", &format!("Connection: {connection}"), "-d", &seconds.to_string()]);
        wrk.arg(format!("http://127.0.0.1:{port}/")).env("LD_LIBRARY_PATH", &self.tools.libraries);
        let done = wrk.output().map_err(|e| e.to_string())?;
        let text = String::from_utf8_lossy(&done.stdout).into_owned();
        let line = text.lines().find(|line| line.contains(" requests in "));
        let count = line.and_then(|line| line.split_whitespace().next()?.parse::<f64>().ok());
        count.filter(|count| *count > 0.0 && !text.contains("Non-2xx")).ok_or(text)
    }

    /// Returns a table row that compares the balancers' requests per CPU second.
    fn compare(
        &self,
        sides: &[(u16, u32)],
        connection: &str,
        seconds: u64,
    ) -> Result<String, String> {
        let rate = |(port, pid): (u16, u32)| -> Result<f64, String> {
            let before = cpu_of(pid);
            Ok(self.load(port, connection, seconds)? / (cpu_of(pid) - before))
        };
        let mut costs = Vec::new();
        for _ in 0..ROUNDS {
            // Both run at once, so that changes in the machine's speed affect them alike.
            let (recording, plain) = std::thread::scope(|scope| {
                let recording = scope.spawn(|| rate(sides[0]));
                let baseline = rate(sides[1]);
                (recording.join().unwrap_or_else(|_| Err("the load panicked".into())), baseline)
            });
            costs.push(100.0 * (1.0 - recording? / plain?));
        }
        costs.sort_by(f64::total_cmp);
        let mean = costs.iter().sum::<f64>() / ROUNDS as f64;
        Ok(format!("{mean:.1} % ({:.1} to {:.1})", costs[0], costs[ROUNDS - 1]))
    }
}

impl Drop for Bench {
    fn drop(&mut self) {
        // A service outlives a worker that is killed.
        for task in 0..TASKS {
            let _ = self.client(&format!("job stop task{task}"), &[]);
        }
    }
}

/// `cargo xtask compare recording [--seconds S]`.
pub fn recording(root: &Path, args: &[&str]) -> Result<(), String> {
    let seconds: u64 = super::seconds(args)?.parse().map_err(|e| format!("--seconds: {e}"))?;
    let mut bench = Bench {
        synod: build(root)?,
        tools: peers::balancers(root)?,
        dir: fresh_dir(root, "recording")?,
        endpoint: local_address()?,
        running: ChildGuard(Vec::new()),
    };
    let client = bench.endpoint.clone();
    let peer = local_address()?;
    let line = format!(
        "server --listen-client-urls http://{client} --listen-peer-urls http://{peer} --listen-s3-urls http://127.0.0.1:0 --listen-http-urls="
    );
    bench.start("node", &line)?;
    wait_until("the node serves", || bench.client("job list", &[]).is_ok())?;
    let worker = bench.measure_worker(WORKER_FACTOR * seconds)?;
    let sides = bench.start_balancers()?;
    let mut text = format!(
        "Machine: {}.\n\n\
         - Two load balancers share one core, and one of them runs with `--no-record`. Both receive the same \
         load simultaneously, in {ROUNDS} runs of {seconds} s.\n\
         - The requests match a route and come from the same machine, so the load balancer also looks up \
         which task sent them.\n\
         - On the worker, each task logs ten lines per second. The worker counts and archives these lines.\n\n\
         | measurement | cost |\n\
         |---|---|\n",
        describe_machine()
    );
    for (name, connection) in LOADS {
        let cost = bench.compare(&sides, connection, seconds)?;
        let _ = writeln!(
            text,
            "| drop in the load balancer's requests per CPU second, {name} | {cost} |"
        );
    }
    let _ = writeln!(
        text,
        "| CPU use of a worker with {TASKS} tasks, including work other than recording | {worker:.2} % of a core |"
    );
    print!("{text}");
    publish(root, "recording", &text)
}
