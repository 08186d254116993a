//! Finds the applications whose tasks were stopped to protect a machine.

use std::collections::BTreeMap;
use synod_jobs_records::{JobSnapshot, RunEnd, TaskState};

/// How long a stopped task counts against its application, ms.
const RECENT_MS: u64 = 300_000;
/// Maximum applications reported.
const REPORTED_MAX: usize = 5;

/// Returns these applications, each with a description of its latest such task.
pub fn noisy_applications(view: &JobSnapshot, now_ms: u64) -> Vec<(String, String)> {
    let mut latest: BTreeMap<&str, (u64, String)> = BTreeMap::new();
    for ((name, number), task) in &view.tasks {
        let Some(job) = view.jobs.get(name).map(|stored| &stored.record.job) else { continue };
        let last = match &task.record.state {
            TaskState::Ended { node, at_ms, end, .. } => Some((node, *at_ms, end)),
            _ => None,
        };
        let earlier = task.record.attempts.iter().map(|run| (&run.node, run.at_ms, &run.end));
        for (node, at_ms, end) in
            earlier.chain(last).filter(|run| run.1.abs_diff(now_ms) < RECENT_MS)
        {
            // A task that cannot exceed its reservation is a victim.
            let can_exceed = job.memory_max.is_some_and(|max| max > job.memory);
            if end.is_killed_for_others() || *end == RunEnd::MACHINE_OUT_OF_MEMORY && can_exceed {
                let entry = latest.entry(job.application_name()).or_default();
                *entry = entry.clone().max((at_ms, format!("{name}/{number} on {node}: {end}")));
            }
        }
    }
    latest.into_iter().take(REPORTED_MAX).map(|(name, (_, text))| (name.to_owned(), text)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_kill_at_the_volumes_own_limit_is_no_noise() {
        let killed = |is_own_limit| RunEnd::Killed { reason: "full".into(), is_own_limit };
        assert!(killed(false).is_killed_for_others());
        assert!(!killed(true).is_killed_for_others());

        let failed_check = RunEnd::Unhealthy { error: "timed out".into() };
        assert!(!failed_check.is_killed_for_others());
    }
}
