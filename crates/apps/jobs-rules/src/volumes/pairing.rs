//! Changes code and data together: a switch of volumes that also writes jobs.
//!
//! **Invariants**
//! - One transaction writes the volumes and the specs, while no task of those jobs is placed.
//! - While an application has a hold, all of its tasks are stopped. The hold ends with its session.

use crate::volumes::switch::SwitchStep;
use std::collections::BTreeSet;
use synod_facts::Change;
use synod_jobs_records::state::keys;
use synod_jobs_records::state::records::encode;
use synod_jobs_records::state::snapshot::GrantKey;
use synod_jobs_records::volumes::pairing::{hold_of, is_application_held};
use synod_jobs_records::volumes::placement::grants_with;
use synod_jobs_records::{Grant, JobSnapshot, Stored, VolumeSwitch};

/// A server accepts 128 changes, and as many conditions. The sequence adds a few.
const WRITES_MAX: usize = 120;

/// Returns the placed tasks of the applications that have a hold.
pub(crate) fn grants_of_held_applications(
    view: &JobSnapshot,
) -> impl Iterator<Item = (&GrantKey, &Stored<Grant>)> {
    let grants = view.grants.iter().take_while(|_| !view.volume_holds.is_empty());
    grants.filter(|((_, job, _), _)| {
        view.record(job).is_some_and(|live| is_application_held(&view.volume_holds, &live.job))
    })
}

/// Returns a job that has to stop before a switch, and has not yet.
pub fn unstopped_job(view: &JobSnapshot, switch: &VolumeSwitch) -> Option<String> {
    let is_paired = |job: &str| {
        view.record(job).zip(switch.release.as_ref()).is_some_and(|(live, release)| {
            live.job.application_name() == release.application && !live.job.is_temporary()
        })
    };

    let mounting = switch.replaced.keys().flat_map(|key| grants_with(&view.grants, key));
    let paired = view.grants.iter().filter(|((_, job, _), _)| is_paired(job));
    mounting.chain(paired).next().map(|((_, job, _), _)| job.clone())
}

/// Adds a switch's code, and its further nodes, to the step for its volumes.
pub(crate) fn pair(
    view: &JobSnapshot,
    mut step: SwitchStep,
    switch: &VolumeSwitch,
    session: i64,
    now_ms: u64,
) -> Result<SwitchStep, String> {
    let Some(release) = &switch.release else { return Ok(step) };
    let (write, is_hold) = match &mut step {
        SwitchStep::Hold(write) => (write, true),
        SwitchStep::Commit(write) => (write, false),
        _ => return Ok(step),
    };

    let mut arrivals = BTreeSet::new();
    for (key, record) in &switch.records {
        let node = &record.node;
        if !view.offers.contains_key(node) {
            return Err(format!("node {node} has gone down"));
        }
        if view.volumes.get(key).is_none_or(|stored| stored.record.node != *node) {
            arrivals.insert(node);
        }
    }
    for node in arrivals {
        if view.drains.contains_key(node) {
            return Err(format!("node {node} is being drained"));
        }
        write.require::<()>(keys::drain(node), None);
    }

    // A refusal should come before anything stops, so the hold makes these checks too.
    let code = release.write(view, now_ms)?;
    if switch.change_count() + code.changes.len() > WRITES_MAX {
        return Err("too many services and volumes would have to change in one step".into());
    }

    let hold = hold_of(&release.application);
    let stored = view.volume_holds.get(&hold);
    if stored.map(|stored| stored.session) != (!is_hold).then_some(session) {
        return Err(format!("another command is rolling {} back", release.application));
    }

    let key = keys::volume_hold(&hold.0, hold.1);
    write.require(key.clone(), stored);
    write.changes.push(match is_hold {
        true => Change::Put(key, encode(&switch.node), session),
        false => Change::Delete(key),
    });

    write.conditions.extend(code.conditions);
    if !is_hold {
        write.changes.extend(code.changes);
    }
    Ok(step)
}
