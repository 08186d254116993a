//! Explains a slow job by applying heuristics to its task reports.

use crate::{Compression, Phase, Plan, TaskId, TaskReport};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use synod_formats::format_bytes;

/// A task is a straggler if it takes this many times the median.
const STRAGGLER_FACTOR: u64 = 2;
/// Shorter durations are not reported, ms.
const MIN_REPORTED_MS: u64 = 1_000;
/// The percentage of a reducer's input that makes a key hot.
const HOT_KEY_PERCENT: u64 = 20;
/// The percentage of time that counts as dominant.
const DOMINANT_PERCENT: u64 = 50;
/// Splits are too small if there are `MANY_MAPS` maps with a median below `TINY_MAP_MS`.
const MANY_MAPS: usize = 50;
const TINY_MAP_MS: u64 = 200;

/// The job statistics kept for this analysis.
#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
pub struct JobSummary {
    /// The run ID.
    pub id: String,
    /// The job's duration so far, ms.
    pub took_ms: u64,
    /// The numbers of maps and reducers.
    pub tasks: (u32, u32),
    /// Memory per task, bytes.
    pub memory: u64,
    pub done: Vec<CompletedTask>,
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
pub struct CompletedTask {
    pub task: TaskId,
    /// The input path, if it read a single file.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub input: String,
    #[serde(flatten)]
    pub report: TaskReport,
}

/// A cause of slowness. Its `Display` form includes advice.
#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
#[serde(tag = "why", rename_all = "snake_case")]
pub enum SlowCause {
    /// One task had to read a whole compressed file.
    Packed {
        task: TaskId,
        file: String,
        /// The task's duration.
        ms: u64,
        /// The median task duration.
        usual_ms: u64,
    },
    /// A large share of a reducer's input has one key.
    HotKey {
        /// The reducer.
        task: TaskId,
        /// The start of the key.
        key: String,
        /// The key's percentage of the reducer's input.
        percent: u64,
        /// The reducer's duration.
        ms: u64,
    },
    /// The only reducer is the bottleneck.
    OneReducer {
        /// Its percentage of the job's duration.
        percent: u64,
    },
    /// A node is slower than others.
    SlowNode {
        node: String,
        /// The median read rate of its maps, bytes per second.
        rate: u64,
        /// The median read rate on the other nodes.
        #[serde(rename = "usual")]
        median: u64,
    },
    /// The user's programs take most of the time.
    Programs {
        /// The phase: map or reduce.
        #[serde(rename = "of")]
        phase: Phase,
        /// The percentage of task time.
        percent: u64,
    },
    /// Reading takes most of the time.
    Input {
        /// The percentage of task time.
        percent: u64,
    },
    /// Maps had too little memory.
    Memory {
        /// The number of maps that spilled.
        maps: usize,
        /// Memory per task, bytes.
        memory: u64,
    },
    /// Task startup takes longer than the work.
    Tiny {
        /// The number of maps.
        maps: usize,
        /// Their median duration, ms.
        usual_ms: u64,
    },
    /// A straggler without a known cause.
    Late {
        task: TaskId,
        /// The task's duration.
        ms: u64,
        /// The median task duration.
        usual_ms: u64,
    },
}

fn median_of(mut values: Vec<u64>) -> u64 {
    values.sort_unstable();
    values.get(values.len() / 2).copied().unwrap_or(0)
}

fn percent(part: u64, total: u64) -> u64 {
    part.saturating_mul(100) / total.max(1)
}

impl JobSummary {
    /// Summarizes a job from the reports of its completed tasks.
    pub fn from_reports(
        plan: &Plan,
        reports: &BTreeMap<TaskId, TaskReport>,
        took_ms: u64,
    ) -> JobSummary {
        let completed = |(task, report): (&TaskId, &TaskReport)| {
            let split = plan.splits.get(task.number as usize).filter(|_| task.kind == Phase::Map);
            let input = split
                .and_then(|split| Some(split.single_range()?.path.clone()))
                .unwrap_or_default();
            let report = TaskReport { outputs: Default::default(), ..report.clone() };
            CompletedTask { task: *task, input, report }
        };
        JobSummary {
            id: plan.id.clone(),
            took_ms,
            tasks: (plan.maps(), plan.job.reduces),
            memory: plan.job.memory,
            done: reports.iter().map(completed).collect(),
        }
    }

    fn tasks_in_phase(&self, kind: Phase) -> Vec<&CompletedTask> {
        self.done.iter().filter(|completed| completed.task.kind == kind).collect()
    }

    /// Returns the causes of slowness; empty if nothing stands out.
    pub fn diagnose(&self) -> Vec<SlowCause> {
        let maps = self.tasks_in_phase(Phase::Map);
        let reduces = self.tasks_in_phase(Phase::Reduce);
        let mut causes = Vec::new();
        self.find_stragglers(&maps, &mut causes);
        self.find_stragglers(&reduces, &mut causes);
        if let ([reduce], true) = (&reduces[..], self.tasks.1 == 1) {
            let ms = reduce.report.times.total_ms;
            let share = percent(ms, self.took_ms);
            if ms > MIN_REPORTED_MS
                && share >= DOMINANT_PERCENT
                && reduce.report.times.hot_key.is_none()
            {
                causes.push(SlowCause::OneReducer { percent: share });
            }
        }
        causes.extend(slow_nodes(&maps));
        let spilled_count = maps.iter().filter(|completed| completed.report.times.runs > 1).count();
        if spilled_count > 0 {
            causes.push(SlowCause::Memory { maps: spilled_count, memory: self.memory });
        }
        let median_ms =
            median_of(maps.iter().map(|completed| completed.report.times.total_ms).collect());
        if maps.len() >= MANY_MAPS && median_ms < TINY_MAP_MS {
            causes.push(SlowCause::Tiny { maps: maps.len(), usual_ms: median_ms });
        }
        causes.extend(
            [(Phase::Map, &maps), (Phase::Reduce, &reduces)].into_iter().filter_map(dominant_cost),
        );
        causes
    }

    /// Finds stragglers among tasks of one kind, and their causes.
    fn find_stragglers(&self, tasks: &[&CompletedTask], causes: &mut Vec<SlowCause>) {
        let median_ms =
            median_of(tasks.iter().map(|completed| completed.report.times.total_ms).collect());
        let is_only_task = tasks.len() == 1;
        for completed in tasks {
            let task = completed.task;
            let times = &completed.report.times;
            let ms = times.total_ms;
            if ms < MIN_REPORTED_MS || (!is_only_task && ms < STRAGGLER_FACTOR * median_ms) {
                continue;
            }
            let hot =
                times.hot_key.as_ref().map(|hot| (hot, percent(hot.bytes, completed.report.read)));
            if let Some((hot, percent)) = hot.filter(|(_, percent)| *percent >= HOT_KEY_PERCENT) {
                causes.push(SlowCause::HotKey { task, key: hot.key.clone(), percent, ms });
            } else if is_only_task {
                // A single task has no baseline.
            } else if Compression::from_path(&completed.input).is_some() {
                causes.push(SlowCause::Packed {
                    task,
                    file: completed.input.clone(),
                    ms,
                    usual_ms: median_ms,
                });
            } else {
                causes.push(SlowCause::Late { task, ms, usual_ms: median_ms });
            }
        }
    }
}

/// Finds nodes whose maps read at less than half the rate of the others.
fn slow_nodes(maps: &[&CompletedTask]) -> Vec<SlowCause> {
    let mut rates: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    // Short tasks give unreliable rates.
    for completed in maps.iter().filter(|completed| completed.report.times.total_ms >= TINY_MAP_MS)
    {
        let times = &completed.report.times;
        let rate = completed.report.read.saturating_mul(1_000) / times.total_ms.max(1);
        rates.entry(&times.node).or_default().push(rate);
    }
    let slow = rates.iter().filter_map(|(node, node_rates)| {
        let other_rates =
            rates.iter().filter(|(other, _)| *other != node).flat_map(|(_, rates)| rates);
        let rate = median_of(node_rates.clone());
        let median = median_of(other_rates.copied().collect());
        (rate < median / STRAGGLER_FACTOR).then(|| SlowCause::SlowNode {
            node: (*node).into(),
            rate,
            median,
        })
    });
    slow.collect()
}

/// Reports whether input or the user's programs dominate a phase's time.
fn dominant_cost((phase, all): (Phase, &Vec<&CompletedTask>)) -> Option<SlowCause> {
    let sum = |part: fn(&TaskReport) -> u64| {
        all.iter().map(|completed| part(&completed.report)).sum::<u64>()
    };
    let time = sum(|r| r.times.total_ms);
    let input = sum(|r| r.times.input_ms);
    let output = sum(|r| r.times.output_ms);
    if time < MIN_REPORTED_MS || input + output == 0 {
        return None;
    }
    let programs = percent(time.saturating_sub(input + output), time);
    match percent(input, time) {
        percent if percent >= DOMINANT_PERCENT && phase == Phase::Map => {
            Some(SlowCause::Input { percent })
        }
        _ if programs >= DOMINANT_PERCENT => Some(SlowCause::Programs { phase, percent: programs }),
        _ => None,
    }
}

fn seconds(ms: u64) -> String {
    format!("{}.{} s", ms / 1_000, ms % 1_000 / 100)
}

impl fmt::Display for SlowCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SlowCause::Packed { task, file, ms, usual_ms: median_ms } => write!(
                f,
                "{task} took {}, while others took {}: it read all of {file}, which \
                 is compressed and cannot be split; write the input as several files",
                seconds(*ms),
                seconds(*median_ms)
            ),
            SlowCause::HotKey { task, key, percent, ms } => write!(
                f,
                "{task} took {}: {percent} % of its lines have the key {key:?}; add \
                 a combiner, or use a longer key to spread the lines across reducers",
                seconds(*ms)
            ),
            SlowCause::OneReducer { percent } => write!(
                f,
                "the only reducer took {percent} % of the time; set `reduces = 4`, for example, \
                 to run several in parallel"
            ),
            SlowCause::SlowNode { node, rate, median } => write!(
                f,
                "{node} is slow: its map tasks read {} per second, compared with \
                 {} on other nodes; run `synod explain` to find the cause",
                format_bytes(*rate),
                format_bytes(*median)
            ),
            SlowCause::Programs { phase, percent } => {
                let role = if *phase == Phase::Map { "mapper" } else { "reducer" };
                write!(
                    f,
                    "{percent} % of the tasks' time is spent in the {role}: optimize it first"
                )
            }
            SlowCause::Input { percent } => write!(
                f,
                "the map tasks waited for their input {percent} % of the time: the disk, the network \
                 or the object store is the bottleneck"
            ),
            SlowCause::Memory { maps, memory } => write!(
                f,
                "{maps} of the map tasks had too little \
                 memory to sort in one pass; raise `memory` \
                 above {}, or use a smaller `split`",
                format_bytes(*memory)
            ),
            SlowCause::Tiny { maps, usual_ms: median_ms } => write!(
                f,
                "{maps} map tasks took {} each, which is no longer than their startup time; choose a \
                 larger `split`",
                seconds(*median_ms)
            ),
            SlowCause::Late { task, ms, usual_ms: median_ms } => write!(
                f,
                "{task} took {}, while others took {}: its input \
                 takes longer to process, or its node was busy",
                seconds(*ms),
                seconds(*median_ms)
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{HotKey, TaskTimings};

    fn completed_task(task: &str, input: &str, times: TaskTimings) -> CompletedTask {
        let report = TaskReport { read: 100 << 20, times, ..TaskReport::default() };
        CompletedTask { task: task.parse().unwrap(), input: input.into(), report }
    }

    fn summary(done: Vec<CompletedTask>) -> JobSummary {
        let reduces =
            done.iter().filter(|completed| completed.task.kind == Phase::Reduce).count() as u32;
        JobSummary {
            id: "job_1".into(),
            took_ms: 60_000,
            tasks: (3, reduces),
            memory: 1 << 30,
            done,
        }
    }

    fn timings_on(node: &str, all_ms: u64) -> TaskTimings {
        TaskTimings { total_ms: all_ms, node: node.into(), ..TaskTimings::default() }
    }

    #[test]
    fn each_cause_of_slowness_is_diagnosed() {
        let first = |done| summary(done).diagnose().first().map(ToString::to_string);
        let make_tasks = |times: [TaskTimings; 3], inputs: [&str; 3]| {
            let samples = times.into_iter().zip(inputs).enumerate();
            samples
                .map(|(n, (times, input))| completed_task(&format!("m-{n}"), input, times))
                .collect::<Vec<_>>()
        };
        let balanced = [timings_on("a", 5_000), timings_on("b", 5_100), timings_on("c", 4_900)];
        assert_eq!(first(make_tasks(balanced.clone(), ["x", "y", "z"])), None);
        let straggling = [timings_on("a", 5_000), timings_on("a", 5_100), timings_on("a", 14_900)];
        let message = first(make_tasks(straggling.clone(), ["x", "y", "z.gz"]))
            .expect("the list is not empty");
        assert!(
            message
                .starts_with("m-00002 took 14.9 s, while others took 5.1 s: it read all of z.gz"),
            "{message}"
        );
        let message =
            first(make_tasks(straggling, ["x", "y", "z"])).expect("the list is not empty");
        assert!(message.contains("its input takes longer"), "{message}");
        let slow = [timings_on("a", 500), timings_on("b", 600), timings_on("c", 3_000)];
        let message = summary(make_tasks(slow, ["x", "y", "z"])).diagnose();
        let rate =
            |found: &SlowCause| matches!(found, SlowCause::SlowNode { node, .. } if node == "c");
        assert!(message.iter().any(rate), "{message:?}");
        let spilling = [
            TaskTimings { runs: 3, ..timings_on("a", 900) },
            timings_on("a", 900),
            timings_on("a", 900),
        ];
        let message = first(make_tasks(spilling, ["x", "y", "z"])).expect("the list is not empty");
        assert!(message.starts_with("1 of the map tasks had too little memory"), "{message}");
        let hot = Some(HotKey { key: "the".into(), bytes: 60 << 20 });
        let message = first(vec![completed_task(
            "r-0",
            "",
            TaskTimings { hot_key: hot, ..timings_on("a", 50_000) },
        )])
        .expect("the list is not empty");
        assert!(message.contains("60 % of its lines have the key \"the\""), "{message}");
        let message = first(vec![completed_task("r-0", "", timings_on("a", 50_000))])
            .expect("the list is not empty");
        assert!(message.starts_with("the only reducer took 83 %"), "{message}");
        let busy = TaskTimings { input_ms: 100, output_ms: 200, ..timings_on("a", 2_000) };
        let message = first(make_tasks([busy.clone(), busy.clone(), busy], ["x"; 3]))
            .expect("the list is not empty");
        assert!(message.starts_with("85 % of the tasks' time is spent in the mapper"), "{message}");
    }
}
