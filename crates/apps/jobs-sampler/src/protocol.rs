//! The lines of JSON between the agent and the sampler.
//!
//! Each line of the sampler's input lists all [`Subject`]s. Each line of its output is a [`Report`].

use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// A run that is to be sampled.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Subject {
    pub run: String,
    pub shim_pid: i32,
    /// Without a cgroup, its processes are the shim's descendants.
    pub cgroup: Option<PathBuf>,
    /// The bundle directory of a container that has its own network.
    pub bundle: Option<PathBuf>,
    pub has_incident: bool,
    /// Whether its runtimes are left alone.
    pub skips_runtimes: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Totals {
    pub looks: u64,
    pub cpu_us: u64,
    /// The tasks that are now sampled at the higher rate.
    pub hurried: u64,
    /// The running processes of a known runtime whose stacks cannot be read.
    pub skipped: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Report {
    /// The fields of a run's events.
    Samples {
        run: String,
        time_ms: u64,
        rows: Vec<String>,
    },
    /// The sampler begins to attach to a process of a run. If it fails before its next report, that
    /// run is the cause.
    Attaching {
        run: String,
    },
    Attached,
    /// Also shows that the sampler is alive.
    Totals(Totals),
}

impl Report {
    /// Writes it to the agent, and exits if the agent is gone.
    pub(crate) fn send(&self) {
        use std::io::Write;

        let line = serde_json::to_string(self).expect("a report has only plain fields") + "\n";
        if std::io::stdout().write_all(line.as_bytes()).is_err() {
            std::process::exit(0);
        }
    }
}
