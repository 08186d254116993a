//! Writes the inputs of each round to a file, so that a test can replay an incident (`recorded.rs`).

use crate::jobs::Jobs;
use crate::peers::Addresses;
use crate::round::{Calls, Inputs, Registry};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use synod_diagnose::Evidence;
use synod_monitor::Monitor;
use synod_promql::{Matcher, Series, SeriesSource};

/// The environment variable that names the directory of the traces.
const VARIABLE: &str = "SYNOD_TRACE_DIAGNOSIS";
const FILE_BYTES_MAX: usize = 256 << 20;

pub(crate) type LabelPairs = Vec<(String, String)>;

/// One line of a trace.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Round {
    pub inputs: Inputs,
    pub declared_calls: Calls,
    pub addresses: Addresses,
    pub jobs: Jobs,
    /// The samples that no earlier round has read. Values are given by their bits, because JSON has no
    /// number for a staleness marker.
    pub series: Vec<(LabelPairs, Vec<(i64, u64)>)>,
}

impl Registry for Round {
    fn declared_calls(&self) -> Calls {
        self.declared_calls.clone()
    }

    fn addresses(&self) -> Addresses {
        self.addresses.clone()
    }

    fn jobs(&self) -> Jobs {
        self.jobs.clone()
    }

    fn changed_settings(&self, _: &str, _: u64) -> Vec<Evidence> {
        Vec::new()
    }
}

/// A monitor that keeps the samples which are read from it.
pub(crate) struct Trace {
    monitor: Monitor,
    state: Mutex<State>,
}

struct State {
    file: File,
    bytes: usize,
    seen: BTreeMap<LabelPairs, BTreeSet<i64>>,
    unwritten: BTreeMap<LabelPairs, Vec<(i64, u64)>>,
}

impl Trace {
    /// Returns `None` unless the environment asks for a trace.
    pub fn open(monitor: &Monitor) -> Option<Trace> {
        let name = format!("{}-{}.jsonl", synod_jobs::now_ms(), std::process::id());
        let path = Path::new(&std::env::var_os(VARIABLE)?).join(name);

        // It quotes the errors and statements of all applications.
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
        let file =
            file.inspect_err(|error| tracing::warn!(%error, "cannot trace the diagnosis")).ok()?;

        let state = State { file, bytes: 0, seen: BTreeMap::new(), unwritten: BTreeMap::new() };
        Some(Trace { monitor: monitor.clone(), state: Mutex::new(state) })
    }

    pub fn write(&self, inputs: Inputs, registry: &dyn Registry) -> io::Result<()> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if state.bytes >= FILE_BYTES_MAX {
            return Ok(());
        }

        let round = Round {
            inputs,
            declared_calls: registry.declared_calls(),
            addresses: registry.addresses(),
            jobs: registry.jobs(),
            series: std::mem::take(&mut state.unwritten).into_iter().collect(),
        };
        let line = serde_json::to_string(&round)? + "\n";
        state.bytes += line.len();
        state.file.write_all(line.as_bytes())
    }
}

impl SeriesSource for Trace {
    fn select(&self, matchers: &[Matcher], from: i64, to: i64) -> Result<Vec<Series>, String> {
        let found = self.monitor.select(matchers, from, to)?;

        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let State { bytes, seen, unwritten, .. } = &mut *state;
        for series in found.iter().filter(|_| *bytes < FILE_BYTES_MAX) {
            let pairs =
                series.labels.iter().map(|(name, value)| (name.to_owned(), value.to_owned()));
            let labels = Vec::from_iter(pairs);

            let times = seen.entry(labels.clone()).or_default();
            let new = series.samples.iter().filter(|sample| times.insert(sample.timestamp_ms));
            let new =
                Vec::from_iter(new.map(|sample| (sample.timestamp_ms, sample.value.to_bits())));
            if !new.is_empty() {
                unwritten.entry(labels).or_default().extend(new);
            }
        }
        Ok(found)
    }
}
