//! Simulates an operator who removes a member, possibly the leader, and re-adds the machine under a
//! new ID. It joins as a learner and is promoted once in sync.

use crate::invariants::oracle::RuleViolation;
use crate::machine::Machine;
use crate::world::{Event, Waiter, World};
use std::collections::BTreeSet;
use synod_base::NodeId;
use synod_consensus::Change;
use synod_kv_replica::{CellInput, WriteRequest};
use synod_kv_state::Command;

/// The operator's retry interval, in µs.
const RETRY_US: u64 = 500_000;

impl World {
    /// Returns the machines that are or will be members.
    pub fn expected_members(&self) -> impl Iterator<Item = &Machine> {
        self.machines.iter().filter(|m| !m.removed)
    }

    /// Schedules the non-founding machines to join late and leave again.
    pub fn schedule_joins(&mut self) {
        for node in self.scenario.founders() as usize..self.machines.len() {
            self.last_node_id += 1;
            self.machines[node].wipe(NodeId(self.last_node_id));
            (self.machines[node].temporary, self.machines[node].joining) = (true, true);
            let wait = self.rng.between(600_000, 1_000_000);
            let lifetime_us = self.rng.below(self.scenario.ms * 1_000 / 3);
            self.schedule_at(wait, Event::Rejoin { node });
            self.schedule_at(
                wait + RETRY_US,
                Event::Promote { node, id: NodeId(self.last_node_id) },
            );
            self.schedule_at(wait + RETRY_US + lifetime_us, Event::Leave { node });
        }
    }

    /// Removes a temporary member as soon as no other change is in progress.
    pub fn leave(&mut self, node: usize) {
        if self.faults_stopped || self.machines[node].removed {
            return;
        }
        self.retire(node, false);
        if !self.machines[node].retiring {
            self.schedule_in(RETRY_US / 4, Event::Leave { node });
        }
    }

    /// Starts removing member `node`, or the current leader if `leader` is set.
    pub fn retire(&mut self, node: usize, leader: bool) {
        let node = self.leader().filter(|_| leader).unwrap_or(node);
        if self.may_lose_disk(node) {
            self.machines[node].retiring = true;
            self.log(node, || "is to be removed".into());
            self.schedule_in(1, Event::Retire { node });
        }
    }

    /// Retries the removal until it succeeds. The machine then rejoins as a new member, unless it
    /// is temporary.
    pub fn retry_removal(&mut self, node: usize) -> Result<(), RuleViolation> {
        let id = self.machines[node].id;
        // A partitioned node may lack the member only because it never learned of it.
        let lacks_member = |m: &&Machine| {
            let state = m.process.as_ref().map(|up| up.cell.published());
            m.number != node && state.is_some_and(|s| !s.members().contains_key(&id))
        };
        let is_removed = self.expected_members().filter(lacks_member).count()
            > (self.expected_members().count() - 1) / 2;
        if is_removed {
            self.machines[node].retiring = false;
            if self.machines[node].temporary {
                self.log(node, || "has left".into());
                self.kill(node, false);
                (self.machines[node].removed, self.machines[node].wiped) = (true, true);
                return Ok(());
            }
            self.machines[node].joining = true;
            self.replace(node, 10_000);
            let id = self.machines[node].id;
            self.schedule_in(RETRY_US, Event::Promote { node, id });
            return Ok(());
        }
        let change = Change { remove: [id].into(), ..Change::default() };
        self.propose_change(change, vec![Command::MemberRemove(id).encode()]);
        self.schedule_in(RETRY_US, Event::Retire { node });
        Ok(())
    }

    /// Requests a member's promotion whenever it is not a voter, including when an apparent
    /// promotion was rolled back. Stops when the member is gone, since its machine may then host
    /// another.
    pub fn promote(&mut self, node: usize, id: NodeId) {
        let machine = &self.machines[node];
        if machine.id != id || machine.removed || machine.retiring {
            return;
        }
        let is_wiped = machine.wiped;
        let sees_as_voter = |m: &&Machine| {
            let members = m.process.as_ref().map(|up| up.cell.membership());
            members
                .is_some_and(|membership| membership.voters.contains(&id) && !membership.is_joint())
        };
        let joining = self.expected_members().filter(sees_as_voter).count()
            <= self.expected_members().count() / 2;
        self.machines[node].joining = joining;
        if joining && !is_wiped {
            let change = Change { promote: BTreeSet::from([id]), ..Change::default() };
            self.propose_change(change, Vec::new());
        }
        self.schedule_in(RETRY_US, Event::Promote { node, id });
    }

    /// Proposes a change at any running member without waiting for the response.
    fn propose_change(&mut self, change: Change, commands: Vec<bytes::Bytes>) {
        let running = self.machines.iter().filter(|m| m.process.is_some() && !m.wiped);
        let running: Vec<(usize, NodeId)> = running.map(|m| (m.number, m.id)).collect();
        if running.is_empty() {
            return;
        }
        let (via, _) = running[self.rng.below(running.len() as u64) as usize];
        self.last_ticket += 1;
        let ticket = self.last_ticket;
        self.waiting.insert(ticket, Waiter::Nobody);
        self.input(
            via,
            CellInput::Propose { ticket, work: WriteRequest::Change(change, commands) },
        );
    }
}
