//! Compares Synod's lock API with ZooKeeper's lock recipe.

use super::etcd::table_row;
use super::servers::{Side, endpoints};
use super::zookeeper::{Ensemble, WARM_UP, ensemble_addresses, measure, run_json};
use super::{Sample, build, describe_machine, publish, seconds};
use crate::peers;
use std::path::Path;
use std::process::Command;

/// The number of locks in each row.
const LOCKS: [&str; 2] = ["1", "64"];

/// `cargo xtask compare locks [--seconds S]`.
pub fn locks(root: &Path, args: &[&str]) -> Result<(), String> {
    let seconds = seconds(args)?;
    let jars = peers::reference_zookeeper(root)?;
    let synod = build(root)?;
    let mut samples: [[Vec<Sample>; 2]; LOCKS.len()] = Default::default();
    for side in [0, 1, 1, 0] {
        let mut measure_rows = |workload: &str, addresses: &str, cpu: &dyn Fn() -> f64| {
            for (row, locks) in samples.iter_mut().zip(LOCKS) {
                let run = |seconds: &str| {
                    let line = format!(
                        "bench {workload} --keys {locks} --clients 64 --warmup 0 --seconds {seconds} \
                         --output json --endpoints {addresses}"
                    );
                    run_json(Command::new(&synod).args(line.split(' ')))
                };
                row[side].push(measure(run, cpu, seconds)?);
            }
            Ok::<(), String>(())
        };
        if side == 0 {
            let servers = Side::Synod(synod.clone(), "raft").start(root, 3)?;
            // 22 connections to each of three nodes give every client its own.
            measure_rows("fenced-lock --connections 22", &endpoints(3), &|| servers.cpu())?;
        } else {
            let servers = Ensemble::start(root, &jars)?;
            measure_rows("zookeeper-lock", &ensemble_addresses(), &|| servers.cpu())?;
        }
    }
    let mut text = format!(
        "Machine: {}.\n\n\
         - The peer is ZooKeeper 3.9.6 (Maven, default settings). Each cluster has three servers.\n\
         - There are 64 clients, each with its own session and connection. In one cycle, a client \
         picks a lock at random, acquires it and releases it.\n\
         - A run measures both rows on one cluster, each for {seconds} s after a warm-up of {WARM_UP} s. \
         Each product runs twice, in the order A B B A.\n\
         - Both products sync their logs to disk before they acknowledge a write.\n\
         - `synod tool bench` uses Synod's lock API, and ZooKeeper's lock recipe: create a sequential znode, list \
         the znodes, watch the predecessor, and delete.\n\n\
         | locks | Synod cycles/s | ZooKeeper cycles/s | ratio (spread) | p99 ms: Synod, ZooKeeper | \
         p99 ratio | server CPU s per 1,000 cycles: Synod, ZooKeeper |\n\
         |---|---|---|---|---|---|---|\n",
        describe_machine()
    );
    text.extend(LOCKS.iter().zip(&samples).map(|(locks, row)| table_row(locks, row)));
    eprint!("{text}");
    publish(root, "locks", &text)
}
