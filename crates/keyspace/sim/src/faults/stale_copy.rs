//! Simulates an operator who restores an old copy of a member's data while the others run. The
//! member has then forgotten its later promises. As on every real start, its peers are consulted
//! first.

use crate::disk::SimDisk;
use crate::invariants::oracle::RuleViolation;
use crate::machine::Machine;
use crate::world::{Event, World};
use synod_base::NodeId;
use synod_kv_state::MemStore;

/// A copy of a machine's data, taken while its process was stopped.
pub struct DataCopy {
    /// The member that owns the data.
    pub id: NodeId,
    pub disk: SimDisk,
    pub store: MemStore,
    /// Each machine's incarnation at the time. Only those processes know what has happened since.
    pub incarnations: Vec<u64>,
}

impl World {
    /// Briefly stops a process, copies its data and schedules the restore.
    pub fn copy_data(&mut self, node: usize, uptime_us: u64, down_us: u64) {
        self.kill(node, false);
        let incarnations = self.machines.iter().map(|m| m.incarnation).collect();
        self.machines[node].copy_data(incarnations);
        self.schedule_in(1_000, Event::Start { node });
        self.schedule_in(1_000 + uptime_us, Event::RestoreCopy { node, down: down_us });
    }

    /// Stops the process for `down_us` and then restores the copy. With 0, restores it now.
    pub fn restore_copy(&mut self, node: usize, down_us: u64) -> Result<(), RuleViolation> {
        if self.faults_stopped || self.machines[node].copy.is_none() {
            return Ok(());
        }
        if down_us > 0 {
            self.kill(node, false);
            self.schedule_in(down_us, Event::RestoreCopy { node, down: 0 });
            return Ok(());
        }
        let Some(copy) = self.machines[node].copy.take() else { return Ok(()) };
        let machine = &self.machines[node];
        let is_restorable =
            machine.process.is_none() && machine.id == copy.id && !machine.held_down;
        if is_restorable && self.peers_remember(node, &copy) {
            self.log(node, || "has an old copy of its data".into());
            for other in 0..self.machines.len() {
                // Its in-flight messages must arrive before the peers are consulted, or never.
                self.network.close(self.now, node, other);
            }
            self.machines[node].use_copy(copy);
        }
        self.schedule_in(0, Event::Start { node });
        Ok(())
    }

    /// Returns whether all peers are reachable and healthy and have not restarted since the copy.
    fn peers_remember(&self, node: usize, copy: &DataCopy) -> bool {
        let is_intact = |m: &&Machine| {
            let is_same_process_running = m.process.as_ref().is_some_and(|up| !up.paused)
                && m.incarnation == copy.incarnations[m.number];
            let is_healthy =
                !m.wiped && !m.retiring && !m.joining && !m.journal_corrupted && !m.rot.is_set();
            is_same_process_running && is_healthy && self.can_reach(node, m.number)
        };
        let mut peers = self.expected_members().filter(|m| m.number != node);
        peers.all(|m| is_intact(&m))
    }

    fn can_reach(&self, a: usize, b: usize) -> bool {
        self.network.is_connected(a, b) && self.network.is_connected(b, a)
    }

    /// Returns whether a member that just started has forgotten promises that its peers remember.
    pub fn has_lost_promises(&self, node: usize) -> Result<bool, RuleViolation> {
        let machine = &self.machines[node];
        let Some(up) = &machine.process else { return Ok(false) };
        let local_state = up.cell.durable_state();
        let reachable =
            self.machines.iter().filter(|m| m.number != node && self.can_reach(node, m.number));
        let peers = reachable.filter_map(|m| m.process.as_ref().filter(|up| !up.paused));
        let known = peers.filter_map(|up| up.cell.observed_state(machine.id));
        let Some(newer) = known.into_iter().find(|known| local_state.is_behind(known)) else {
            return Ok(false);
        };
        if !machine.is_copy {
            let detail =
                format!("{} holds {local_state:?}, and others know of {newer:?}", machine.id);
            return Err(("an intact member is never suspected of data loss", detail));
        }
        Ok(true)
    }
}
