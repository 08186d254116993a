//! Simulates an operator who removes a member, possibly the leader, and re-adds the machine under a
//! new ID. It joins as a learner and is promoted once in sync.

use crate::machine::Machine;
use crate::oracle::Found;
use crate::world::{Event, Waiter, World};
use std::collections::BTreeSet;
use synod_base::NodeId;
use synod_cell::{CellInput, Work};
use synod_consensus::Change;
use synod_mvcc::Command;

/// The operator's retry interval, in µs.
const AGAIN_US: u64 = 500_000;

impl World {
    /// Returns the machines that are or will be members.
    pub fn wanted(&self) -> impl Iterator<Item = &Machine> {
        self.machines.iter().filter(|m| !m.gone)
    }

    /// Schedules the non-founding machines to join late and leave again.
    pub fn invite(&mut self) {
        for who in self.scenario.founders() as usize..self.machines.len() {
            self.ids += 1;
            self.machines[who].lose_everything(NodeId(self.ids));
            (self.machines[who].guest, self.machines[who].joining) = (true, true);
            let wait = self.rng.between(600_000, 1_000_000);
            let stays = self.rng.below(self.scenario.ms * 1_000 / 3);
            self.at(wait, Event::Rejoin { who });
            self.at(wait + AGAIN_US, Event::Promote { who, id: NodeId(self.ids) });
            self.at(wait + AGAIN_US + stays, Event::Leave { who });
        }
    }

    /// Removes a temporary member as soon as no other change is in progress.
    pub fn leave(&mut self, who: usize) {
        if self.calm || self.machines[who].gone {
            return;
        }
        self.retire(who, false);
        if !self.machines[who].retiring {
            self.after(AGAIN_US / 4, Event::Leave { who });
        }
    }

    /// Starts removing member `who`, or the current leader if `leader` is set.
    pub fn retire(&mut self, who: usize, leader: bool) {
        let who = self.leader().filter(|_| leader).unwrap_or(who);
        if self.may_lose(who) {
            self.machines[who].retiring = true;
            self.say(who, || "is to be removed".into());
            self.after(1, Event::Retire { who });
        }
    }

    /// Retries the removal until it succeeds. The machine then rejoins as a new member, unless it
    /// is a guest.
    pub fn retire_on(&mut self, who: usize) -> Result<(), Found> {
        let id = self.machines[who].id;
        // A partitioned node may lack the member only because it never learned of it.
        let lacks = |m: &&Machine| {
            let state = m.up.as_ref().map(|up| up.cell.published());
            m.number != who && state.is_some_and(|s| !s.members().contains_key(&id))
        };
        let gone = self.wanted().filter(lacks).count() > (self.wanted().count() - 1) / 2;
        if gone {
            self.machines[who].retiring = false;
            if self.machines[who].guest {
                self.say(who, || "has left".into());
                self.kill(who, false);
                (self.machines[who].gone, self.machines[who].away) = (true, true);
                return Ok(());
            }
            self.machines[who].joining = true;
            self.replace(who, 10_000);
            let id = self.machines[who].id;
            self.after(AGAIN_US, Event::Promote { who, id });
            return Ok(());
        }
        let change = Change { remove: [id].into(), ..Change::default() };
        self.propose_change(change, vec![Command::MemberRemove(id).encode()]);
        self.after(AGAIN_US, Event::Retire { who });
        Ok(())
    }

    /// Requests a member's promotion whenever it is not a voter, including when an apparent
    /// promotion was rolled back. Stops when the member is gone, since its machine may then host
    /// another.
    pub fn promote(&mut self, who: usize, id: NodeId) {
        let machine = &self.machines[who];
        if machine.id != id || machine.gone || machine.retiring {
            return;
        }
        let away = machine.away;
        let votes = |m: &&Machine| {
            let members = m.up.as_ref().map(|up| up.cell.membership());
            members.is_some_and(|all| all.voters.contains(&id) && !all.is_joint())
        };
        let joining = self.wanted().filter(votes).count() <= self.wanted().count() / 2;
        self.machines[who].joining = joining;
        if joining && !away {
            let change = Change { promote: BTreeSet::from([id]), ..Change::default() };
            self.propose_change(change, Vec::new());
        }
        self.after(AGAIN_US, Event::Promote { who, id });
    }

    /// Proposes a change at any running member without waiting for the response.
    fn propose_change(&mut self, change: Change, commands: Vec<bytes::Bytes>) {
        let ups = self.machines.iter().filter(|m| m.up.is_some() && !m.away);
        let ups: Vec<(usize, NodeId)> = ups.map(|m| (m.number, m.id)).collect();
        if ups.is_empty() {
            return;
        }
        let (via, _) = ups[self.rng.below(ups.len() as u64) as usize];
        self.tickets += 1;
        let ticket = self.tickets;
        self.waiting.insert(ticket, Waiter::Nobody);
        self.input(via, CellInput::Propose { ticket, work: Work::Change(change, commands) });
    }
}
