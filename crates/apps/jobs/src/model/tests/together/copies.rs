//! A model of the standbys that machines keep.

use super::machine::{Data, Machine};
use super::world::World;
use crate::VolumeId;
use crate::model::volumes::orphans::is_assigned;
use crate::model::volumes::standby::{StandbyRecord, StandbyReport};
use std::collections::BTreeMap;

#[derive(Clone, Default)]
pub struct StandbyCopy {
    pub report: StandbyReport,
    /// By the directories that it follows.
    pub data: BTreeMap<VolumeId, Data>,
}

impl Machine {
    /// Turns a standby into directories. Returns whether it has a copy.
    pub fn seal(&mut self, id: u64) -> bool {
        let Some(copy) = self.copies.get_mut(&id).filter(|copy| !copy.data.is_empty()) else {
            return false;
        };

        if !std::mem::replace(&mut copy.report.is_sealed, true) {
            for (source, data) in copy.data.clone() {
                self.disk.insert(VolumeId { created_ms: id, ..source }, data);
            }
        }
        true
    }
}

impl World {
    pub fn keep_standbys(&mut self) {
        let standbys = self.store.view.standbys.clone();
        for machine in self.machines.values_mut().filter(|machine| machine.is_up()) {
            let is_own = |id: &u64| {
                standbys.get(id).is_some_and(|stored| stored.record.node == machine.name)
            };
            let unassigned = machine.copies.keys().filter(|id| !is_own(id));
            for id in Vec::from_iter(unassigned.copied()) {
                machine.seal(id);
                machine.copies.remove(&id);
            }
        }

        for (id, stored) in standbys {
            if self.machines[&stored.record.node].is_up() {
                self.keep_standby(id, &stored.record);
            }
        }
    }

    fn keep_standby(&mut self, id: u64, standby: &StandbyRecord) {
        let now_ms = self.now_ms;
        let is_followed = |id| is_assigned(&self.store.view.volumes, &standby.source, id);
        let can_copy = !self.are_copies_stalled && standby.volumes.iter().all(is_followed);
        let fresh = self.read(&standby.source, &standby.volumes).ok().filter(|_| can_copy);

        let machine = self.machine(&standby.node);
        let is_promoted = standby.is_promoting() && machine.seal(id);
        let copy = machine.copies.entry(id).or_default();
        let is_due = copy.report.copied_ms.is_none_or(|ms| ms + standby.interval_ms <= now_ms);

        if standby.is_retired {
            *copy = StandbyCopy::default();
            copy.report.is_deleted = true;
        } else if is_due && !copy.report.is_sealed {
            match fresh.filter(|_| !machine.is_full) {
                Some(data) => {
                    copy.data = data;
                    copy.report.copied_ms = Some(now_ms);
                    copy.report.error = None;
                }
                None => copy.report.error = Some("the copy has failed".into()),
            }
        }
        copy.report.id = id;
        copy.report.is_promoted = is_promoted;
    }

    /// Reads directories over the network.
    pub fn read(&self, node: &str, ids: &[VolumeId]) -> Result<BTreeMap<VolumeId, Data>, String> {
        let machine = &self.machines[node];
        let read = |id: &VolumeId| match machine.disk.get(id) {
            Some(data) if machine.is_up() => Ok((id.clone(), data.clone())),
            _ => Err(format!("cannot read {} on {node}", id.dir_name())),
        };
        ids.iter().map(read).collect()
    }
}
