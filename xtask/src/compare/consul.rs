//! Compares Synod with Consul over Consul's HTTP API.

use super::servers::{CONSUL_PORTS, ChildGuard, Side, cpu_of, fresh_dir, spawn, wait_until};
use super::zookeeper::run_json;
use super::{Sample, build, describe_machine, mean, publish, ratio, seconds};
use crate::peers;
use serde_json::json;
use std::fmt::Write;
use std::path::Path;
use std::process::Command;

/// Each row's name, and the arguments of `synod tool bench consul`.
const ROWS: [(&str, &[&str]); 5] = [
    ("consistent get, 64 clients", &["get"]),
    ("put, 64 clients", &["put"]),
    ("put, 64 clients, 5,000 blocking queries", &["put", "--waiting", "5000"]),
    ("put, 1 client", &["put", "--clients", "1"]),
    ("put, 1 client, 5,000 blocking queries", &["put", "--clients", "1", "--waiting", "5000"]),
];
/// A run repeats the rows and keeps the medians, because a flush or compaction can halve one round.
/// Consul gets one round, since opening 5,000 queries takes it most of a run's time.
const ROUNDS: usize = 3;
/// The default duration of a row in one round.
const SECONDS: &str = "2";
/// The rows without and with blocking queries.
const SLOWDOWNS: [(usize, usize); 2] = [(1, 2), (3, 4)];

fn bench(synod: &Path, ports: &[u16], args: &[&str]) -> Result<serde_json::Value, String> {
    let endpoints: Vec<String> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let mut command = Command::new(synod);
    command.args(["bench", "consul"]).args(args).args(["--output", "json", "--endpoints"]);
    let line = run_json(command.arg(endpoints.join(",")))?;
    if line["failed"] == 0 { Ok(line) } else { Err(format!("some clients failed: {line}")) }
}

/// Waits until every server takes writes, and measures all rows.
fn measure(
    synod: &Path,
    seconds: &str,
    rounds: usize,
    cpu: &dyn Fn() -> f64,
) -> Result<Vec<Sample>, String> {
    let probe = ["put", "--clients", "1", "--warmup", "0", "--seconds", "0.2"];
    for port in CONSUL_PORTS {
        wait_until("a server to take writes", || bench(synod, &[port], &probe).is_ok())?;
    }
    // This writes all keys, so that the rows overwrite or read keys that exist.
    bench(synod, &CONSUL_PORTS, &["get", "--seconds", "1"])?;
    let row = |(_, load): &(&str, &[&str])| -> Result<Sample, String> {
        let before = cpu();
        let flags = ["--filled", "--warmup", "1", "--seconds", seconds];
        let line = bench(synod, &CONSUL_PORTS, &[*load, &flags[..]].concat())?;
        let number = |name: &str| line[name].as_f64().unwrap_or(0.0);
        let requests = number("per_second") * (number("seconds") + 1.0);
        let cpu_s_per_1000 = (cpu() - before) * 1_000.0 / requests.max(1.0);
        Ok(Sample {
            per_second: number("per_second"),
            p99_ms: number("p99_ms"),
            cpu_s_per_1000,
            ..Sample::default()
        })
    };
    let mut rows: [Vec<Sample>; ROWS.len()] = Default::default();
    for _ in 0..rounds {
        for (samples, load) in rows.iter_mut().zip(&ROWS) {
            samples.push(row(load)?);
        }
    }
    let median = |mut samples: Vec<Sample>| {
        samples.sort_by(|a, b| a.per_second.total_cmp(&b.per_second));
        samples.swap_remove(rounds / 2)
    };
    Ok(rows.map(median).into())
}

/// Starts three servers with the Raft timing that Consul recommends for production.
fn start_consul(program: &Path, dir: &Path) -> Result<ChildGuard, String> {
    let mut servers = ChildGuard(Vec::new());
    let gossip = CONSUL_PORTS.map(|port| format!("127.0.0.1:{}", port + 1));
    for (i, port) in CONSUL_PORTS.into_iter().enumerate() {
        let ports = json!({"http": port, "serf_lan": port + 1, "server": port + 2, "dns": -1, "serf_wan": -1});
        let config = json!({
            "node_name": format!("n{i}"), "data_dir": dir.join(format!("n{i}")), "server": true,
            "bootstrap_expect": 3, "bind_addr": "127.0.0.1", "retry_join": gossip, "retry_interval": "1s",
            "ports": ports, "log_level": "warn", "disable_update_check": true,
            "performance": {"raft_multiplier": 1}, "limits": {"http_max_conns_per_client": 10_000},
        });
        let file = dir.join(format!("n{i}.json"));
        std::fs::write(&file, config.to_string())
            .map_err(|e| format!("{}: {e}", file.display()))?;
        // Consul does not raise its own limit on open files.
        let script = r#"ulimit -n "$(ulimit -Hn)"; exec "$0" agent -config-file "$1""#;
        let args =
            ["-c", script, &program.to_string_lossy(), &file.to_string_lossy()].map(str::to_owned);
        servers.0.push(spawn(Path::new("sh"), &args, &dir.join(format!("log{i}")))?);
    }
    Ok(servers)
}

/// `cargo xtask compare consul [--seconds S]`.
pub fn consul(root: &Path, args: &[&str]) -> Result<(), String> {
    let seconds = if args.is_empty() { SECONDS } else { seconds(args)? };
    let program = peers::reference_consul(root)?;
    let synod = build(root)?;
    let mut samples: [[Vec<Sample>; 2]; ROWS.len()] = Default::default();
    for side in [0, 1, 1, 0] {
        let rows = if side == 0 {
            let servers = Side::AsConsul(synod.clone()).start(root, 3)?;
            measure(&synod, seconds, ROUNDS, &|| servers.cpu())?
        } else {
            let servers = start_consul(&program, &fresh_dir(root, "consul")?)?;
            measure(&synod, seconds, 1, &|| servers.0.iter().map(|child| cpu_of(child.id())).sum())?
        };
        samples.iter_mut().zip(rows).for_each(|(row, sample)| row[side].push(sample));
    }
    let mut text = format!(
        "Machine: {}.\n\n\
         - The peer is Consul 1.7.3 (conda-forge) with `raft_multiplier` set to 1. Each cluster has three \
         servers and holds 10,000 keys of 256 bytes.\n\
         - Each client and each blocking query has its own connection. The connections are spread over the \
         servers.\n\
         - Each row is measured for {seconds} s after a warm-up of 1 s. Each product runs twice, in the order \
         A B B A. For Synod, a run's result is the median of {ROUNDS} rounds.\n\
         - In rows with blocking queries, the CPU time includes setting up those queries.\n\
         - Both products sync their logs to disk before they acknowledge a write.\n\n\
         | workload | Synod ops/s | Consul ops/s | ratio (spread) | p99 ms: Synod, Consul | server CPU s per \
         1,000 requests: Synod, Consul |\n\
         |---|---|---|---|---|---|\n",
        describe_machine()
    );
    for ((name, _), [own, peer]) in ROWS.iter().zip(&samples) {
        let means = |of: fn(&Sample) -> f64| [mean(own, of), mean(peer, of)];
        let [own_rate, peer_rate] = means(|s| s.per_second);
        let ([own_p99, peer_p99], [own_cpu, peer_cpu]) =
            (means(|s| s.p99_ms), means(|s| s.cpu_s_per_1000));
        let _ = writeln!(
            text,
            "| {name} | {own_rate:.0} | {peer_rate:.0} | {} | {own_p99:.1}, {peer_p99:.1} | {own_cpu:.3}, {peer_cpu:.3} |",
            ratio(own, peer)
        );
    }
    for (without, with) in SLOWDOWNS {
        let rate = |row: usize, side: usize| mean(&samples[row][side], |s| s.per_second);
        let [own, peer] = [0, 1].map(|side| (rate(without, side) / rate(with, side) - 1.0) * 100.0);
        let name = ROWS[without].0;
        let _ = writeln!(
            text,
            "\nFor the workload \"{name}\", blocking queries change the time per write by {own:+.0} % on Synod \
             and {peer:+.0} % on Consul."
        );
    }
    eprint!("{text}");
    publish(root, "consul", &text)
}
