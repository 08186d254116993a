//! Compares random reads and writes with etcd's when the keyspace is large.

use super::servers::{Servers, Side};
use super::{Sample, bench, build, describe_machine, load, mean, publish, ratio, seconds};
use crate::peers;
use std::fmt::Write;
use std::path::Path;
use std::time::Duration;

const SIZES: [u64; 2] = [10_000, 10_000_000];
const WORKLOADS: [&str; 2] = ["get", "put"];
const RUNS: usize = 2;
/// Random reads fill the caches for this long, in seconds for each million keys.
const WARM_UP_SECS: u64 = 3;

/// `cargo xtask compare many-keys [--seconds S]`.
pub fn many_keys(root: &Path, args: &[&str]) -> Result<(), String> {
    let seconds = seconds(args)?;
    let etcd = peers::newest_etcd_server(root)?;
    let synod = build(root)?;
    let mut text = format!(
        "Machine: {}.\n\n\
         - The peer is etcd {}. One node holds the keys, with values of 256 bytes. 64 clients read or write \
         random keys.\n\
         - Reads warm the caches for {WARM_UP_SECS} s per million keys. Each workload then runs twice for \
         {seconds} s.\n\
         - The products do not alternate, because filling one takes minutes. Memory includes mapped files.\n\n\
         | workload | keys | Synod ops/s | etcd ops/s | ratio (spread) | memory, MiB: Synod, etcd |\n\
         |---|---|---|---|---|---|\n",
        describe_machine(),
        peers::NEWEST_ETCD
    );
    for keys in SIZES {
        let measure = |side: Side| measure(&synod, &side.start(root, 1)?, keys, seconds);
        let (ours, our_mib) = measure(Side::Synod(synod.clone(), "raft"))?;
        let (theirs, their_mib) = measure(Side::Etcd(etcd.clone()))?;
        for ((name, ours), theirs) in WORKLOADS.iter().zip(ours).zip(theirs) {
            let [a, b] = [&ours, &theirs].map(|runs| mean(runs, |run| run.per_second));
            let ratio = ratio(&ours, &theirs);
            let _ = writeln!(
                text,
                "| {name} | {keys} | {a:.0} | {b:.0} | {ratio} | {our_mib:.0}, {their_mib:.0} |"
            );
        }
    }
    eprint!("{text}");
    publish(root, "many-keys", &text)
}

/// Fills a server, and returns the runs of each workload, and the server's memory after them.
fn measure(
    synod: &Path,
    servers: &Servers,
    keys: u64,
    seconds: &str,
) -> Result<(Vec<Vec<Sample>>, f64), String> {
    let all = keys.to_string();
    let batches = (keys / 100).to_string();
    bench(synod, &["batch", "--fill", "--clients", "16", "--keys", &batches], 1)?;
    // Wait until the store has finished compacting.
    let mut before = -1.0;
    while servers.cpu() - std::mem::replace(&mut before, servers.cpu()) > 0.1 {
        std::thread::sleep(Duration::from_secs(1));
    }
    let warm_up = (WARM_UP_SECS * keys).div_ceil(1_000_000).to_string();
    bench(synod, &["get", "--filled", "--keys", &all, "--seconds", &warm_up], 1)?;
    let run = |workload| {
        let sample = load(synod, &[workload, "--filled", "--keys", &all], 1, seconds, servers)?;
        match sample.failed > 0.0 {
            true => Err(format!("{} requests of the workload {workload} failed", sample.failed)),
            false => Ok(sample),
        }
    };
    let runs = WORKLOADS.iter().map(|workload| (0..RUNS).map(|_| run(workload)).collect());
    Ok((runs.collect::<Result<_, _>>()?, servers.memory_mib().1))
}
