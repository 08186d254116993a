//! A worker in a PID namespace of its own. It counts as a separate machine, and all its tasks die
//! with it.

use super::shell::try_synod;
use super::{Cluster, free_ports};
use crate::common::synod_binary;
use std::fs::File;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;
use synod_testkit::{Process, require_root, wait_for};

/// The number of dynamic ports. Each machine has its own, because all share one network.
const PORTS: usize = 8;

pub struct Machine {
    pub name: &'static str,
    endpoints: String,
    dir: PathBuf,
    /// The worker's own port, then the dynamic ones.
    ports: Vec<u16>,
    process: Option<Process>,
}

impl Machine {
    pub fn start(cluster: &Cluster, name: &'static str) -> Machine {
        require_root("create a PID namespace");
        let is_contiguous = |ports: &Vec<u16>| ports.windows(2).all(|pair| pair[1] == pair[0] + 1);
        let ports = (0..20).map(|_| free_ports(PORTS + 1)).find(is_contiguous);
        let ports = ports.expect("a range of ports is free");
        let endpoints = cluster.endpoints();
        let dir = cluster.dir().join(name);
        let mut machine = Machine { name, endpoints, dir, ports, process: None };
        machine.power_on();
        machine
    }

    /// Starts the worker, and waits until the cluster lists it.
    pub fn power_on(&mut self) {
        let log = File::options().create(true).append(true).open(self.dir.with_extension("log"));
        let listen = format!("127.0.0.1:{}", self.ports[0]);
        let offer = format!("cores=4,memory=4GiB,ports={}-{}", self.ports[1], self.ports[PORTS]);
        let mut worker = Command::new("unshare");
        worker.args(["--pid", "--mount-proc", "--kill-child", synod_binary(), "worker"]);
        worker.args(["--name", self.name, "--endpoints", &self.endpoints]);
        worker.args(["--listen", &listen, "--job-offer", &offer, "--data-dir"]).arg(&self.dir);
        worker.stdin(Stdio::null()).stderr(log.expect("the log can be opened"));
        self.process = Some(Process::spawn(&mut worker));
        self.wait_offer(true);
    }

    /// Kills the worker and all its tasks, and waits until the cluster has noticed.
    pub fn power_off(&mut self) {
        self.process = None;
        self.wait_offer(false);
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(self.dir.with_extension("log")).unwrap_or_default()
    }

    fn wait_offer(&self, exists: bool) {
        let key = format!("synod/job/offer/{}", self.name);
        wait_for(&key, Duration::from_secs(30), || {
            let offer = try_synod(&self.endpoints, "get --prefix", &[&key])?;
            if offer.contains("cores_milli") == exists { Ok(()) } else { Err(self.log()) }
        });
    }
}
