//! Compares Synod with ZooKeeper over the ZooKeeper protocol.

use super::servers::{Side, ZOOKEEPER_PORTS, cpu_of, fresh_dir, spawn, status_kib};
use super::{Sample, build, describe_machine, mean, publish, ratio, seconds};
use crate::peers;
use std::fmt::Write;
use std::io::{Read, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

/// ZooKeeper's ports: clients, peers, elections.
const PORTS: [[u16; 3]; 3] =
    [[12_181, 12_888, 13_888], [22_181, 22_888, 23_888], [32_181, 32_888, 33_888]];
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Warm-up time in seconds, enough for the JVM to compile its hot paths.
pub(super) const WARM_UP: &str = "5";

/// Each row's name, and the arguments of `synod tool bench zookeeper`.
const ROWS: [(&str, &[&str]); 5] = [
    ("create, 64 sessions", &["create"]),
    ("get, 64 sessions", &["get"]),
    ("set, 64 sessions", &["set"]),
    ("set, 1,000 sessions", &["set", "--clients", "1000"]),
    ("lock and unlock, 100 sessions on one lock", &["lock", "--keys", "1", "--clients", "100"]),
];

/// `cargo xtask compare zookeeper [--seconds S]`.
pub fn zookeeper(root: &Path, args: &[&str]) -> Result<(), String> {
    let seconds = seconds(args)?;
    let jars = peers::reference_zookeeper(root)?;
    let synod = build(root)?;
    let all_rows = |at: &str, cpu: &dyn Fn() -> f64| {
        let row = |(_, load): &(&str, &[&str])| {
            let run = |seconds: &str| {
                let flags =
                    ["--warmup", "0", "--seconds", seconds, "--output", "json", "--endpoints", at];
                run_json(Command::new(&synod).args(["bench", "zookeeper"]).args(*load).args(flags))
            };
            measure(run, cpu, seconds)
        };
        ROWS.iter().map(row).collect::<Result<Vec<Sample>, String>>()
    };
    let mut samples: [[Vec<Sample>; 2]; ROWS.len()] = Default::default();
    let mut memory = [0f64; 2];
    for which in [0, 1, 1, 0] {
        let (rows, mib) = if which == 0 {
            let servers = Side::AsZooKeeper(synod.clone()).start(root, 3)?;
            let addresses = ZOOKEEPER_PORTS.map(|port| format!("127.0.0.1:{port}")).join(",");
            (all_rows(&addresses, &|| servers.cpu())?, servers.memory_mib().0)
        } else {
            let servers = Ensemble::start(root, &jars)?;
            (all_rows(&ensemble_addresses(), &|| servers.cpu())?, servers.memory_mib())
        };
        samples.iter_mut().zip(rows).for_each(|(row, sample)| row[which].push(sample));
        memory[which] += mib / 2.0;
    }
    let mut text = format!(
        "Machine: {}.\n\n\
         - The peer is ZooKeeper 3.9.6 (Maven, default settings). Each cluster has three servers, and each \
         znode holds 256 bytes.\n\
         - Each session has its own connection and one request in flight.\n\
         - A run measures the rows in order on one cluster, each for {seconds} s after a warm-up of {WARM_UP} \
         s. Each product runs twice, in the order A B B A.\n\
         - Both products sync their logs to disk before they acknowledge a write.\n\n\
         | workload | Synod ops/s | ZooKeeper ops/s | ratio (spread) | p99 ms: Synod, ZooKeeper | server CPU \
         s per 1,000 requests: Synod, ZooKeeper |\n\
         |---|---|---|---|---|---|\n",
        describe_machine()
    );
    for ((name, _), [own, peer]) in ROWS.iter().zip(&samples) {
        let means = |of: fn(&Sample) -> f64| (mean(own, of), mean(peer, of));
        let rate = means(|s| s.per_second);
        let p99 = means(|s| s.p99_ms);
        let cpu = means(|s| s.cpu_s_per_1000);
        let _ = writeln!(
            text,
            "| {name} | {:.0} | {:.0} | {} | {:.1}, {:.1} | {:.3}, {:.3} |",
            rate.0,
            rate.1,
            ratio(own, peer),
            p99.0,
            p99.1,
            cpu.0,
            cpu.1
        );
    }
    let [own, peer] = memory;
    let _ = writeln!(
        text,
        "\nAt the end of a run, the three servers use {own:.0} MiB with Synod and {peer:.0} MiB with ZooKeeper, \
         excluding mapped files. The ratio is {:.2}.",
        own / peer
    );
    eprint!("{text}");
    publish(root, "zookeeper", &text)
}

pub(super) struct Ensemble {
    children: Vec<Child>,
    dir: PathBuf,
}

impl Drop for Ensemble {
    fn drop(&mut self) {
        for child in &mut self.children {
            let _ = child.kill();
            let _ = child.wait();
        }
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

pub(super) fn ensemble_addresses() -> String {
    PORTS.map(|[client, ..]| format!("127.0.0.1:{client}")).join(",")
}

impl Ensemble {
    /// Starts three fresh servers with default settings, apart from addresses and paths.
    pub fn start(root: &Path, jars: &str) -> Result<Ensemble, String> {
        let mut ensemble = Ensemble { children: Vec::new(), dir: fresh_dir(root, "zookeeper")? };
        for (i, [client, ..]) in PORTS.iter().enumerate() {
            let dir = ensemble.dir.join(format!("n{i}"));
            std::fs::create_dir_all(&dir).map_err(|e| e.to_string())?;
            let mut settings = format!(
                "tickTime=2000\ninitLimit=10\nsyncLimit=5\nmaxClientCnxns=0\nadmin.enableServer=false\n\
                 4lw.commands.whitelist=srvr\nclientPortAddress=127.0.0.1\nclientPort={client}\ndataDir={}\n",
                dir.display()
            );
            for (n, [_, peer, election]) in PORTS.iter().enumerate() {
                let _ = writeln!(settings, "server.{}=127.0.0.1:{peer}:{election}", n + 1);
            }
            let file = dir.join("zoo.cfg");
            let written = std::fs::write(&file, settings)
                .and_then(|()| std::fs::write(dir.join("myid"), format!("{}\n", i + 1)));
            written.map_err(|e| format!("{}: {e}", dir.display()))?;
            let main = "org.apache.zookeeper.server.quorum.QuorumPeerMain";
            let args = ["-cp", jars, main, &file.to_string_lossy()].map(str::to_owned);
            let log = ensemble.dir.join(format!("log{i}"));
            ensemble.children.push(spawn(Path::new("java"), &args, &log)?);
        }
        ensemble.ready()?;
        Ok(ensemble)
    }

    /// Waits until each server reports that it is a leader or follower.
    fn ready(&self) -> Result<(), String> {
        let started = Instant::now();
        for [client, ..] in PORTS {
            while !srvr_output(client).contains("\nMode: ") {
                if started.elapsed() > READY_TIMEOUT {
                    return Err(format!(
                        "the ZooKeeper at port {client} is not ready after a minute"
                    ));
                }
                std::thread::sleep(Duration::from_millis(100));
            }
        }
        Ok(())
    }

    pub fn cpu(&self) -> f64 {
        self.children.iter().map(|c| cpu_of(c.id())).sum()
    }

    /// Returns memory use, excluding mapped files.
    fn memory_mib(&self) -> f64 {
        self.children.iter().map(|c| status_kib(c.id(), "RssAnon:")).sum::<f64>() / 1024.0
    }
}

/// Returns a ZooKeeper server's `srvr` output.
fn srvr_output(port: u16) -> String {
    let mut text = String::new();
    let Ok(mut stream) = TcpStream::connect(("127.0.0.1", port)) else { return text };
    let _ = stream.set_read_timeout(Some(Duration::from_secs(5)));
    let _ = stream.write_all(b"srvr");
    let _ = stream.read_to_string(&mut text);
    text
}

/// Does a warm-up run and then a measured run.
pub(super) fn measure(
    run: impl Fn(&str) -> Result<serde_json::Value, String>,
    cpu: impl Fn() -> f64,
    seconds: &str,
) -> Result<Sample, String> {
    run(WARM_UP)?;
    let before = cpu();
    let line = run(seconds)?;
    let spent = cpu() - before;
    let number = |name: &str| line[name].as_f64().unwrap_or(0.0);
    if number("failed") > 0.0 {
        return Err(format!("some clients failed: {line}"));
    }
    Ok(Sample {
        per_second: number("per_second"),
        p99_ms: number("p99_ms"),
        cpu_s_per_1000: spent * 1_000.0 / number("ok").max(1.0),
        ..Sample::default()
    })
}

/// Runs a command and parses its last output line as JSON.
pub(super) fn run_json(command: &mut Command) -> Result<serde_json::Value, String> {
    let out = command.output().map_err(|e| e.to_string())?;
    let text = String::from_utf8_lossy(&out.stdout);
    let line = text.lines().last().and_then(|l| serde_json::from_str(l).ok());
    line.ok_or_else(|| format!("{command:?}: {}", String::from_utf8_lossy(&out.stderr)))
}
