//! Compares Synod's rates and latencies with etcd's, without and with TLS and users.

use super::servers::{PORTS, Side, endpoints, fresh_dir};
use super::{
    Sample, bench, build, describe_machine, load, mean, measure, publish, ratio, report_of,
};
use crate::peers;
use Workload::{Bench, EtcdClient};
use std::path::{Path, PathBuf};
use std::process::Command;

const NODES: usize = 3;
/// The default duration of a row, in the whole table and with `--short`.
const SECONDS: &str = "3";
const SHORT_SECONDS: &str = "9";

const HEADER: &str = "| workload | Synod ops/s | etcd ops/s | ratio (spread) | p99 ms: Synod, etcd | \
    p99 ratio | server CPU ms per request: Synod, etcd | ratio of requests per server CPU s |\n\
    |---|---|---|---|---|---|---|---|\n";

#[derive(Clone, Copy)]
enum Workload {
    /// The arguments of `synod tool bench`.
    Bench(&'static str),
    /// The operation and the number of clients of `peers/rust/src/bin/load.rs`.
    EtcdClient(&'static str, &'static str),
}

/// A table row, with its name.
type Row = (&'static str, Workload);

const GET: Row = ("linearizable get, 256 clients", Bench("get --filled --clients 256"));
const PUT: Row = ("put, 256 clients", Bench("put --clients 256"));
const CRATE_GET: Row = ("`etcd-client`: linearizable get, 256 clients", EtcdClient("get", "256"));
const CRATE_PUT: Row = ("`etcd-client`: put, 256 clients", EtcdClient("put", "256"));

const SHORT_ROWS: [Row; 4] = [GET, CRATE_GET, PUT, CRATE_PUT];
const CRATE_ROWS: [Row; 4] = [
    ("`etcd-client`: linearizable get, 64 clients", EtcdClient("get", "64")),
    CRATE_GET,
    ("`etcd-client`: put, 64 clients", EtcdClient("put", "64")),
    CRATE_PUT,
];
const PLAIN_ROWS: [Row; 8] = [
    ("linearizable get, 64 clients", Bench("get --filled")),
    GET,
    ("range of 100 keys, 16 clients", Bench("range --filled --clients 16")),
    ("put, 64 clients", Bench("put")),
    PUT,
    ("lease grant and revoke, 64 clients", Bench("lease")),
    ("watch events, 100 watchers per put", Bench("watch")),
    ("lock and unlock, 64 clients on one lock", Bench("lock --keys 1")),
];
const SECURE_ROWS: [Row; 4] = [
    ("TLS and users: linearizable get, 64 clients", Bench("get --filled")),
    ("TLS and users: linearizable get, 256 clients", Bench("get --filled --clients 256")),
    ("TLS and users: put, 64 clients", Bench("put")),
    ("TLS and users: put, 256 clients", Bench("put --clients 256")),
];

/// The etcdctl commands that create the load's user. It is not root, so its rights are checked.
const USER_SETUP: [&str; 8] = [
    "user add root:root",
    "role add root",
    "user grant-role root root",
    "user add bench:bench",
    "role add bench",
    "role grant-permission bench readwrite bench/ --prefix",
    "user grant-role bench bench",
    "auth enable",
];

/// The certificates, and the tool that creates users on both sides.
struct Security {
    dir: PathBuf,
    etcdctl: PathBuf,
}

impl Security {
    fn create(root: &Path, synod: &Path) -> Result<Security, String> {
        peers::etcdctl(root)?;
        let etcdctl = peers::dir(root).join("deb/etcd-client/usr/bin/etcdctl");
        let synod = synod.canonicalize().map_err(|e| format!("{}: {e}", synod.display()))?;
        let security = Security { dir: fresh_dir(root, "certificates")?, etcdctl };
        security.run(&synod, "cluster-file cluster.pem")?;
        security.run(&synod, "certificate node --cluster-file cluster.pem --hosts 127.0.0.1")?;
        Ok(security)
    }

    fn run(&self, program: &Path, line: &str) -> Result<(), String> {
        let output = Command::new(program).args(line.split(' ')).current_dir(&self.dir).output();
        let output = output.map_err(|e| format!("cannot run {}: {e}", program.display()))?;
        if output.status.success() {
            Ok(())
        } else {
            Err(format!("{line}: {}", String::from_utf8_lossy(&output.stderr)))
        }
    }

    /// Turns authentication on, and returns the arguments with which `synod tool bench` logs in.
    fn enable_users(&self) -> Result<Vec<String>, String> {
        let connect = format!("--cacert ca.pem --endpoints https://127.0.0.1:{}", PORTS[0]);
        for step in USER_SETUP {
            self.run(&self.etcdctl, &format!("{connect} {step}"))?;
        }
        Ok(vec![format!("--cacert={}/ca.pem", self.dir.display()), "--user=bench:bench".into()])
    }
}

struct Comparison<'a> {
    root: &'a Path,
    synod: &'a Path,
    etcd_client: PathBuf,
    sides: [Side; 2],
    seconds: &'a str,
}

impl Comparison<'_> {
    /// Measures all rows on one new cluster.
    fn run(
        &self,
        side: &Side,
        rows: &[Row],
        security: Option<&Security>,
    ) -> Result<Vec<Sample>, String> {
        let certificates = security.map(|security| security.dir.as_path());
        let servers = side.start_with(self.root, NODES, certificates)?;
        let login = security.map(Security::enable_users).transpose()?.unwrap_or_default();
        let args = |line: &'static str| -> Vec<&str> {
            line.split(' ').chain(login.iter().map(String::as_str)).collect()
        };
        bench(self.synod, &args("batch --fill --clients 4 --keys 100"), NODES)?;
        let mut samples = Vec::new();
        for &(name, workload) in rows {
            let sample = match workload {
                Bench(line) => load(self.synod, &args(line), NODES, self.seconds, &servers)?,
                EtcdClient(operation, clients) => measure(&servers, self.seconds, |seconds| {
                    let mut command = Command::new(&self.etcd_client);
                    report_of(command.args([operation, clients, seconds]).arg(endpoints(NODES)))
                })?,
            };
            if sample.failed > 0.0 || sample.per_second <= 0.0 {
                return Err(format!("{name}: {} requests failed", sample.failed));
            }
            samples.push(sample);
        }
        Ok(samples)
    }

    /// Measures both sides twice, and returns the lines of the table.
    fn table(&self, rows: &[Row], security: Option<&Security>) -> Result<String, String> {
        let mut samples: Vec<[Vec<Sample>; 2]> = rows.iter().map(|_| Default::default()).collect();
        for which in [0, 1, 1, 0] {
            let run = self.run(&self.sides[which], rows, security);
            let run = run.map_err(|e| format!("{}: {e}", ["Synod", "etcd"][which]))?;
            samples.iter_mut().zip(run).for_each(|(row, sample)| row[which].push(sample));
        }
        let rows = rows.iter().zip(&samples);
        let lines: String = rows.map(|((name, _), row)| row_with_cpu_ratio(name, row)).collect();
        eprint!("{lines}");
        Ok(lines)
    }
}

/// Formats the rates, latencies and CPU times of Synod's runs and the peer's.
pub(super) fn table_row(name: &str, [own, peer]: &[Vec<Sample>; 2]) -> String {
    let means = |of: fn(&Sample) -> f64| [mean(own, of), mean(peer, of)];
    let [own_rate, peer_rate] = means(|s| s.per_second);
    let [own_p99, peer_p99] = means(|s| s.p99_ms);
    let [own_cpu, peer_cpu] = means(|s| s.cpu_s_per_1000);
    format!(
        "| {name} | {own_rate:.0} | {peer_rate:.0} | {} | {own_p99:.1}, {peer_p99:.1} | {:.2} | \
         {own_cpu:.3}, {peer_cpu:.3} |\n",
        ratio(own, peer),
        own_p99 / peer_p99,
    )
}

/// Adds the ratio that does not depend on how much of the cores the load generator takes.
fn row_with_cpu_ratio(name: &str, row: &[Vec<Sample>; 2]) -> String {
    let cpu = |side: usize| mean(&row[side], |s| s.cpu_s_per_1000);
    format!("{} {:.2} |\n", table_row(name, row).trim_end(), cpu(1) / cpu(0))
}

/// `cargo xtask compare etcd [--short] [--seconds S]`. The short table is only printed.
pub fn etcd(root: &Path, args: &[&str]) -> Result<(), String> {
    let (is_short, seconds) = match *args {
        [] => (false, SECONDS),
        ["--short"] => (true, SHORT_SECONDS),
        ["--seconds", s] => (false, s),
        ["--short", "--seconds", s] | ["--seconds", s, "--short"] => (true, s),
        _ => return Err("this benchmark takes only the options --short and --seconds S".into()),
    };
    let etcd = peers::newest_etcd_server(root)?;
    let synod = build(root)?;
    let etcd_client = peers::etcd_client_load(root)?;
    let sides = [Side::Synod(synod.clone(), "raft"), Side::Etcd(etcd)];
    let comparison = Comparison { root, synod: &synod, etcd_client, sides, seconds };
    eprint!("Machine: {}.\n\n{HEADER}", describe_machine());
    if is_short {
        return comparison.table(&SHORT_ROWS, None).map(drop);
    }
    let security = Security::create(root, &synod)?;
    let mut text = format!(
        "Machine: {}.\n\n\
         - The peer is etcd {}. Each cluster has three nodes and holds 10,000 keys of 256 bytes. The load \
         generator is `synod tool bench`.\n\
         - In the `etcd-client` rows, the load comes from that crate instead. Its clients are tasks on one \
         thread, and share one connection to each node.\n\
         - The load generator shares the cores with the servers. The CPU columns count only the three servers.\n\
         - A run measures the rows in order on one cluster, each for {seconds} s after a warm-up. Each \
         product runs twice, in the order A B B A.\n\
         - Both products sync their logs to disk before they acknowledge a write.\n\
         - In the \"TLS and users\" rows, all connections use TLS. Clients log in with a password, as a user \
         who can read and write one prefix.\n\n\
         {HEADER}",
        describe_machine(),
        peers::NEWEST_ETCD
    );
    text += &comparison.table(&PLAIN_ROWS, None)?;
    text += &comparison.table(&CRATE_ROWS, None)?;
    text += &comparison.table(&SECURE_ROWS, Some(&security))?;
    publish(root, "etcd", &text)
}
