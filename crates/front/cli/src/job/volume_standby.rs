//! Describes standbys in `synod volume list`.

use std::collections::BTreeMap;
use std::time::Duration;
use synod_cli_base::{note, printable};
use synod_jobs_records::{VolumeKey, volume_label};
use synod_jobs_rules::standby::status::StandbyStatus;

fn format_ms(ms: u64) -> String {
    humantime::format_duration(Duration::from_secs(ms.div_ceil(1_000))).to_string()
}

/// Returns the standby's node and age.
pub(super) fn cell(status: &StandbyStatus) -> String {
    match (&status.node, status.age_ms) {
        (Some(node), Some(age_ms)) => format!("{node}, {} old", format_ms(age_ms)),
        (Some(node), None) if status.is_damaged => format!("{node}, damaged"),
        (Some(node), None) => format!("{node}, no copy"),
        (None, _) => "no copy".into(),
    }
}

/// Returns what holds up the next copy, unless the last one is as young as asked for.
fn overdue_because(status: &StandbyStatus) -> Option<&str> {
    let is_overdue = status.age_ms.is_none_or(|ms| ms > status.configured_interval_ms);
    status.problem.as_deref().filter(|_| is_overdue)
}

/// Says why standbys are older than their files ask for.
pub(super) fn note_delays(statuses: &BTreeMap<VolumeKey, StandbyStatus>) {
    for (key, status) in statuses {
        let label = volume_label(key);
        if let Some(problem) = status.failover.as_ref().and_then(|one| one.problem.as_ref()) {
            note(&format!("warning: {label} cannot fail over: {problem}"));
        }
        if let Some(problem) = overdue_because(status) {
            let state = if status.is_damaged { "cannot be used" } else { "gets no new copy" };
            note(&printable(&format!("warning: the standby of {label} {state}: {problem}")));
        } else if status.interval_ms > status.configured_interval_ms {
            let [actual, configured] =
                [status.interval_ms, status.configured_interval_ms].map(format_ms);
            note(&format!(
                "{label} is copied every {actual} instead of {configured}, so that its programs are paused for at most 1% of the time"
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn young_copy_gets_no_warning() {
        for (age_ms, warns) in [(Some(9_000), false), (Some(61_000), true), (None, true)] {
            let status = StandbyStatus {
                node: Some("c".into()),
                copied_ms: None,
                age_ms,
                interval_ms: 60_000,
                configured_interval_ms: 60_000,
                is_current: age_ms.is_some(),
                problem: Some("the next copy waits".into()),
                failover: None,
                is_damaged: false,
                verified_ms: None,
            };
            assert_eq!(overdue_because(&status).is_some(), warns, "{age_ms:?}");
        }
    }
}
