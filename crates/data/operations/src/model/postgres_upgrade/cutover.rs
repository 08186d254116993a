//! Stops a database, and gives it another image and other directories.
//!
//! Unlike the sequence of a move, it stops replicas in an order, and stages only after the stop.
//!
//! **Invariants**
//! - The volumes stay held by one session from before their data is read until the switch. If that
//!   session ends, the old spec starts on the old directories, and the switch can no longer commit.
//! - One transaction writes the spec and the volumes, and leaves the rollout nothing to return to.
//! - The step of a release stops and switches only while that release is running.

use super::Upgrade;
use std::collections::BTreeMap;
use synod_facts::Change;
use synod_jobs_records::releases::upgrades::awaiting_run;
use synod_jobs_records::state::keys;
use synod_jobs_records::state::records::encode;
use synod_jobs_records::volumes::placement::grants_with;
use synod_jobs_records::volumes::postgres_major::FormerMajor;
use synod_jobs_records::{Job, JobSnapshot, JobWrite, VolumeKey, VolumeSwitch};
use synod_jobs_rules::volumes::switch::{SwitchStep, next_switch_step};

/// The next write towards a goal. It is empty during a wait, and `None` at the goal.
pub type NextWrite = Result<Option<JobWrite>, String>;

#[derive(Clone, Debug)]
pub struct Cutover {
    pub switch: VolumeSwitch,
    old: Job,
    new: Job,
    /// [`Upgrade::step`].
    step: String,
    /// The session of each node with one of the volumes.
    sessions: BTreeMap<String, i64>,
}

impl Cutover {
    /// Completes a switch that was planned in `view` with the new spec and the way back.
    pub fn new(
        view: &JobSnapshot,
        upgrade: &Upgrade,
        mut switch: VolumeSwitch,
        now_ms: u64,
    ) -> Result<Cutover, String> {
        let former = FormerMajor {
            major: upgrade.from,
            directory: upgrade.source.clone(),
            left_ms: now_ms,
            image: upgrade.old.image.clone(),
        };
        for (key, record) in switch.records.iter_mut().chain(&mut switch.emptied) {
            // A conversion keeps every write.
            if upgrade.back.is_none() {
                record.replaced_ms = view.volumes.get(key).map_or(0, |old| old.record.replaced_ms);
            }
            record.former_major = Some(Box::new(former.clone()));
            record.origin_ms = upgrade.record.origin_ms;
        }

        let new = upgrade.new.clone();
        let old = view.record(&new.name).ok_or("the service does not exist")?.job.clone();

        let mut sessions = BTreeMap::new();
        for stored in switch.replaced.keys().filter_map(|key| view.volumes.get(key)) {
            let node = &stored.record.node;
            let offer = view.offers.get(node).ok_or_else(|| format!("node {node} is down"))?;
            sessions.insert(node.clone(), offer.session);
        }

        Ok(Cutover { switch, old, new, step: upgrade.step.clone(), sessions })
    }

    fn check_premises(&self, view: &JobSnapshot) -> Result<(), String> {
        if !self.step.is_empty() {
            awaiting_run(view, self.old.application_name(), &self.step)?;
        }

        // A node that is cut off loses its grants, while its instance may still take writes.
        for (node, session) in &self.sessions {
            if view.offers.get(node).is_none_or(|offer| offer.session != *session) {
                return Err(format!("node {node} was out of reach meanwhile"));
            }
        }

        match view.record(&self.old.name) {
            Some(live) if !live.stopped && live.job == self.old => Ok(()),
            _ => Err(format!("{} was changed or stopped meanwhile", self.old.name)),
        }
    }

    /// Stops the tasks of all volumes but the `spared` one. A primary stops last, so that no standby
    /// can take over and acknowledge commits.
    pub fn stop(
        &self,
        view: &JobSnapshot,
        spared: Option<&VolumeKey>,
        session: i64,
        now_ms: u64,
    ) -> NextWrite {
        self.check_premises(view)?;

        let mut write = JobWrite::default();
        let mut is_running = false;
        for key in self.switch.replaced.keys().filter(|key| Some(*key) != spared) {
            is_running |= grants_with(&view.grants, key).next().is_some();
            match view.volume_holds.get(key) {
                Some(hold) if hold.session == session => {}
                Some(_) => return Err(format!("another command holds {}", keys::label(key))),
                None => {
                    let hold = keys::volume_hold(&key.0, key.1);
                    write.require::<()>(hold.clone(), None);
                    write.changes.push(Change::Put(hold, encode(&self.switch.node), session));
                }
            }
        }
        if write.changes.is_empty() {
            return Ok(is_running.then_some(write));
        }

        // Placements from an older view then fail.
        write.changes.push(Change::Put(keys::PLACEMENT_FENCE.into(), encode(&now_ms), 0));
        Ok(Some(write))
    }

    /// Switches the spec and the volumes, once `session` has stopped all tasks and the new directory is filled.
    pub fn commit(&self, view: &JobSnapshot, session: i64, now_ms: u64) -> NextWrite {
        let mut write = match next_switch_step(view, &self.switch, session, true, now_ms) {
            SwitchStep::Done => return Ok(None),
            SwitchStep::Commit(write) => *write,
            SwitchStep::Refuse(reason) => return Err(reason),
            SwitchStep::Hold(_) | SwitchStep::Wait => {
                return Err("a task has used the volume meanwhile".into());
            }
        };
        self.check_premises(view)?;

        let record = write.replace_spec(view, &self.new, now_ms);
        if !self.step.is_empty() {
            write.record_switch(view, record, &self.step, now_ms)?;
        }
        Ok(Some(write))
    }
}
