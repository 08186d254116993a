//! Names the orphans that a sequence leaves, for an operation that does not reach its own report.

use crate::transfer::orphan_advice;
use synod_jobs_records::volumes::orphans::{is_assigned, orphaned_volumes};
use synod_jobs_records::volumes::sequence_state::{Directory, Phase, SequenceState, Source};
use synod_jobs_records::{JobSnapshot, volume_label};

/// Describes the orphans that exist if a sequence ends now.
pub(crate) fn describe(state: &SequenceState, view: &JobSnapshot) -> Vec<String> {
    // A move and a failover have their own reports.
    if matches!(state.source, Source::Move { .. } | Source::Standby) {
        return Vec::new();
    }

    let is_unused = |one: &&Directory| !is_assigned(&view.volumes, &one.node, &one.id);
    let old = state.old.iter().filter(is_unused).map(|one| orphan_advice(&one.node, &one.id));

    // A node deletes a copy that it has not received whole.
    let is_whole = |Directory { node, id }: &&Directory| {
        state.phase > Phase::Stage
            || orphaned_volumes(view).any(|orphan| orphan == (node.as_str(), id))
    };
    let copies = state.new.iter().filter(|one| state.phase <= Phase::Switch && is_unused(one));
    let copies = copies.filter(is_whole).map(|Directory { node, id }| {
        let label = volume_label(&id.key());
        format!(
            "a copy for {label} was not put to use, and stays on {node} as an orphan: {} deletes it",
            synod_advice::volume_remove_orphan(&label, id.created_ms)
        )
    });
    old.chain(copies).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_jobs_records::volumes::sequence_state::Health;
    use synod_jobs_records::{Stored, VolumeId, VolumeRecord};

    #[test]
    fn names_the_copy_before_the_switch_and_the_old_data_after_it() {
        let directory = |created_ms| Directory {
            node: "n1".into(),
            id: VolumeId { name: "data".into(), instance: 0, created_ms },
        };

        for (phase, in_use_ms, expected) in [
            (Phase::Stage, 1, None),
            (Phase::Stop, 1, Some("--orphan 2")),
            (Phase::Switch, 2, Some("--orphan 1")),
            (Phase::Done, 2, Some("--orphan 1")),
        ] {
            let state = SequenceState {
                id: 1,
                source: Source::Files,
                health: Health::Deferred,
                phase,
                volumes: vec![directory(1).id.key()],
                old: vec![directory(1)],
                new: vec![directory(2)],
                back: None,
                has_served: false,
            };
            let record = VolumeRecord {
                node: "n1".into(),
                created_ms: in_use_ms,
                ..VolumeRecord::default()
            };
            let mut view = JobSnapshot::default();
            view.volumes.insert(
                directory(1).id.key(),
                Stored { record, created: 1, modified: 1, session: 0 },
            );

            let notes = describe(&state, &view);
            assert_eq!(notes.len(), usize::from(expected.is_some()), "{phase:?}");
            assert!(notes.concat().contains(expected.unwrap_or_default()), "{notes:?}");
        }
    }
}
