//! Simulates an operator who restores an old copy of a member's data while the others run. The
//! member has then forgotten its later promises. As on every real start, its peers are consulted
//! first.

use crate::disk::SimDisk;
use crate::machine::Machine;
use crate::oracle::Found;
use crate::world::{Event, World};
use synod_base::NodeId;
use synod_mvcc::MemStore;

/// A copy of a machine's data, taken while its process was stopped.
pub struct Copy {
    /// The member that owns the data.
    pub id: NodeId,
    pub disk: SimDisk,
    pub store: MemStore,
    /// Each machine's incarnation at the time. Only those processes know what has happened since.
    pub others: Vec<u64>,
}

impl World {
    /// Briefly stops a process, copies its data and schedules the restore.
    pub fn copy_data(&mut self, who: usize, lives: u64, down: u64) {
        self.kill(who, false);
        let others = self.machines.iter().map(|m| m.lives).collect();
        self.machines[who].copy_data(others);
        self.after(1_000, Event::Start { who });
        self.after(1_000 + lives, Event::PutBack { who, down });
    }

    /// Stops the process for `down` µs and then restores the copy. With 0, restores it now.
    pub fn put_back(&mut self, who: usize, down: u64) -> Result<(), Found> {
        if self.calm || self.machines[who].copy.is_none() {
            return Ok(());
        }
        if down > 0 {
            self.kill(who, false);
            self.after(down, Event::PutBack { who, down: 0 });
            return Ok(());
        }
        let Some(copy) = self.machines[who].copy.take() else { return Ok(()) };
        let machine = &self.machines[who];
        let same = machine.up.is_none() && machine.id == copy.id && !machine.held_down;
        if same && self.others_know(who, &copy) {
            self.say(who, || "has an old copy of its data".into());
            for other in 0..self.machines.len() {
                // Its in-flight messages must arrive before the peers are consulted, or never.
                self.network.close(self.now, who, other);
            }
            self.machines[who].use_copy(copy);
        }
        self.after(0, Event::Start { who });
        Ok(())
    }

    /// Returns whether all peers are reachable and healthy and have not restarted since the copy.
    fn others_know(&self, who: usize, copy: &Copy) -> bool {
        let sound = |m: &&Machine| {
            let runs =
                m.up.as_ref().is_some_and(|up| !up.paused) && m.lives == copy.others[m.number];
            let whole = !m.away && !m.retiring && !m.joining && !m.rotted && !m.rot.is_set();
            runs && whole && self.reach(who, m.number)
        };
        let mut others = self.wanted().filter(|m| m.number != who);
        others.all(|m| sound(&m))
    }

    fn reach(&self, a: usize, b: usize) -> bool {
        self.network.carries(a, b) && self.network.carries(b, a)
    }

    /// Returns whether a member that just started has forgotten promises that its peers remember.
    pub fn has_forgotten(&self, who: usize) -> Result<bool, Found> {
        let machine = &self.machines[who];
        let Some(up) = &machine.up else { return Ok(false) };
        let own = up.cell.pledge();
        let others = self.machines.iter().filter(|m| m.number != who && self.reach(who, m.number));
        let asked = others.filter_map(|m| m.up.as_ref().filter(|up| !up.paused));
        let known = asked.filter_map(|up| up.cell.pledge_of(machine.id));
        let Some(more) = known.into_iter().find(|known| own.falls_short_of(known)) else {
            return Ok(false);
        };
        if !machine.is_copy {
            let what = format!("{} holds {own:?}, and others know of {more:?}", machine.id);
            return Err(("who forgot nothing is not taken for one who did", what));
        }
        Ok(true)
    }
}
