//! Task reports: statistics and outputs.

use crate::{Phase, TaskId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// User counters, by group and name.
pub type Counters = BTreeMap<String, BTreeMap<String, i64>>;

/// A task's statistics and outputs.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct TaskReport {
    /// Bytes read.
    pub read: u64,
    /// Lines written.
    pub lines: u64,
    /// Bytes written.
    pub written: u64,
    /// The counters its programs reported.
    pub counters: Counters,
    #[serde(skip_serializing_if = "TaskOutputs::is_nothing")]
    #[serde(rename = "left")]
    pub outputs: TaskOutputs,
    #[serde(skip_serializing_if = "TaskTimings::is_nothing")]
    pub times: TaskTimings,
}

/// An attempt's timings, and possible causes of slowness.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct TaskTimings {
    /// The total duration, ms.
    #[serde(rename = "all_ms")]
    pub total_ms: u64,
    /// Time spent waiting for input, ms.
    pub input_ms: u64,
    /// Time spent sorting and writing, ms.
    pub output_ms: u64,
    /// The node it ran on; empty for a local job.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub node: String,
    /// The number of sorted runs a map wrote. More than one means that its buffer spilled.
    pub runs: u32,
    /// A reducer's most frequent key, if one stands out.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "hot")]
    pub hot_key: Option<HotKey>,
}

/// A hot key and its approximate volume.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct HotKey {
    /// The start of the key.
    pub key: String,
    /// Bytes in the lines with this key.
    pub bytes: u64,
}

/// An attempt's outputs. They count only if the job commits this attempt.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct TaskOutputs {
    /// The name under which the outputs are stored.
    pub name: String,
    /// Pending uploads to the output bucket.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub uploads: Vec<OutputUpload>,
}

/// A multipart upload that is completed when the job succeeds.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct OutputUpload {
    /// The object's name within the output.
    pub name: String,
    pub id: String,
    /// The ETags of the parts, in order.
    #[serde(rename = "tags")]
    pub etags: Vec<String>,
}

impl TaskTimings {
    fn is_nothing(&self) -> bool {
        *self == TaskTimings::default()
    }
}

impl TaskOutputs {
    fn is_nothing(&self) -> bool {
        self.name.is_empty() && self.uploads.is_empty()
    }
}

impl TaskReport {
    /// Adds another report's statistics and counters, but not its outputs or timings.
    pub fn add(&mut self, other: &TaskReport) {
        self.read += other.read;
        self.lines += other.lines;
        self.written += other.written;
        for (group, names) in &other.counters {
            for (name, count) in names {
                let sum = self.counters.entry(group.clone()).or_default();
                let sum = sum.entry(name.clone()).or_default();
                *sum = sum.saturating_add(*count);
            }
        }
    }
}

/// Totals over a job's tasks.
#[derive(Serialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct JobTotals {
    /// Completed map tasks.
    pub maps: u32,
    /// Completed reduce tasks.
    pub reduces: u32,
    /// The sum of the map reports.
    pub map: TaskReport,
    /// The sum of the reduce reports.
    pub reduce: TaskReport,
    /// Failed attempts.
    pub failed: u32,
}

impl JobTotals {
    /// Adds a completed task's report.
    pub fn add(&mut self, task: TaskId, report: &TaskReport) {
        let (count, sum) = match task.kind {
            Phase::Map => (&mut self.maps, &mut self.map),
            Phase::Reduce => (&mut self.reduces, &mut self.reduce),
        };
        *count += 1;
        sum.add(report);
    }
}
