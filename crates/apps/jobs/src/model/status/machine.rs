//! What a machine runs, and where the tasks went that it ran when it was lost.

use serde::Serialize;
use synod_jobs_records::{JobSnapshot, RunEnd, TaskRecord, TaskState};

/// Maximum tasks in a report.
const TASKS_MAX: usize = 500;

/// Where a task is now.
#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum Whereabouts {
    Waiting,
    Starting {
        node: String,
    },
    /// `is_healthy` holds only once a service's instance has been found healthy.
    Running {
        node: String,
        is_healthy: bool,
    },
    Ended {
        outcome: String,
    },
}

#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
pub struct MachineTask {
    pub job: String,
    pub task: u32,
    pub is_service: bool,
    /// When the loss of the machine last ended a run of it, as far as its record reaches back.
    pub lost_ms: Option<u64>,
    #[serde(flatten)]
    pub now: Whereabouts,
}

#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
pub struct MachineTasks {
    /// The latest losses come first.
    pub tasks: Vec<MachineTask>,
    /// The number of further tasks.
    pub omitted: usize,
}

fn lost_ms(task: &TaskRecord, machine: &str) -> Option<u64> {
    if let TaskState::Ended { node, at_ms, end: RunEnd::NodeLost, .. } = &task.state
        && node == machine
    {
        return Some(*at_ms);
    }

    let lost = task.attempts.iter().rfind(|run| run.node == machine && run.end == RunEnd::NodeLost);
    lost.map(|run| run.at_ms)
}

fn whereabouts(task: &TaskRecord) -> Whereabouts {
    match &task.state {
        TaskState::Waiting => Whereabouts::Waiting,
        TaskState::Granted { node } => Whereabouts::Starting { node: node.clone() },
        TaskState::Running { node, .. } => Whereabouts::Running {
            node: node.clone(),
            is_healthy: task.healthy_ms.is_some() && task.health_error.is_empty(),
        },
        TaskState::Ended { end, .. } => Whereabouts::Ended { outcome: end.to_string() },
    }
}

/// Lists the tasks of the visible applications that are on a machine, or that its loss has ended.
pub fn machine_tasks(
    view: &JobSnapshot,
    machine: &str,
    is_visible: impl Fn(&str) -> bool,
) -> MachineTasks {
    let mut tasks = Vec::new();
    for ((name, number), stored) in &view.tasks {
        let lost_ms = lost_ms(&stored.record, machine);
        let is_there = matches!(
            &stored.record.state,
            TaskState::Granted { node } | TaskState::Running { node, .. } if node == machine
        );
        if !is_there && lost_ms.is_none() {
            continue;
        }

        let job = view.jobs.get(name).map(|stored| &stored.record.job);
        let Some(job) = job.filter(|job| is_visible(job.application_name())) else { continue };

        let (is_service, now) = (job.is_service, whereabouts(&stored.record));
        tasks.push(MachineTask { job: name.clone(), task: *number, is_service, lost_ms, now });
    }

    tasks.sort_by_key(|task| std::cmp::Reverse(task.lost_ms));
    let omitted = tasks.len().saturating_sub(TASKS_MAX);
    tasks.truncate(TASKS_MAX);
    MachineTasks { tasks, omitted }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_jobs_records::{Attempt, Job, JobRecord, Stored};

    fn stored<T>(record: T) -> Stored<T> {
        Stored { record, created: 1, modified: 1, session: 0 }
    }

    #[test]
    fn lost_tasks_are_followed_and_others_stay_hidden() {
        let mut view = JobSnapshot::default();
        let on = |node: &str| TaskState::Granted { node: node.into() };
        for (name, state, end) in [
            ("cron", on("n2"), RunEnd::Stopped),
            ("db", TaskState::Waiting, RunEnd::NodeLost),
            ("moved", on("n1"), RunEnd::Stopped),
            ("web", on("n3"), RunEnd::NodeLost),
        ] {
            let job = Job { name: name.into(), count: 1, ..Job::default() };
            let task = TaskRecord::transition(None, state).with_attempt(Attempt::new("n2", end, 7));
            view.jobs.insert(name.into(), stored(JobRecord { job, ..JobRecord::default() }));
            view.tasks.insert((name.into(), 0), stored(task));
        }

        let found = machine_tasks(&view, "n2", |_| true).tasks;
        let found = Vec::from_iter(found.iter().map(|one| (&*one.job, one.lost_ms, &one.now)));
        let starting = |node: &str| Whereabouts::Starting { node: node.into() };
        assert_eq!(
            found,
            [
                ("db", Some(7), &Whereabouts::Waiting),
                ("web", Some(7), &starting("n3")),
                ("cron", None, &starting("n2")),
            ]
        );
        assert_eq!(machine_tasks(&view, "n2", |_| false).tasks, []);
    }
}
