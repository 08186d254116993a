//! External actions on the cluster: fault injection, and an operator who replaces lost machines.

use crate::clients::file::FileClient;
use crate::disk::FailingOp;
use crate::faults::schedule::FaultAction;
use crate::invariants::oracle::RuleViolation;
use crate::machine::Machine;
use crate::scenario::Fault;
use crate::world::{Event, Waiter, World};
use synod_base::{NodeId, Rng};
use synod_consensus::{Change, Membership};
use synod_kv_replica::{CellInput, CellReply, RequestFailure, WriteRequest};
use synod_kv_state::{Command, MemberInfo};

impl World {
    pub fn inject_fault(&mut self, number: usize) {
        if self.faults_stopped {
            return;
        }
        self.faults_injected += 1;
        let action = self.schedule[number].1.clone();
        let end_after = |duration_us: u64| (duration_us, Event::EndFault { act: number });
        self.trace_fault(number, &action);
        let (wait, follow_up) = match action {
            FaultAction::Storm { .. }
            | FaultAction::SlowLink { .. }
            | FaultAction::Isolate { .. }
            | FaultAction::Cut { .. }
            | FaultAction::Close { .. }
            | FaultAction::Star { .. }
            | FaultAction::Chain { .. } => match self.inject_network_fault(&action) {
                Some(duration_us) => end_after(duration_us),
                None => return,
            },
            FaultAction::Crash { node, down } => {
                let power_loss = self.rng.one_in(2);
                self.kill(node, power_loss);
                (down, Event::Start { node })
            }
            FaultAction::CrashOnDecision { odds, duration_us } => {
                self.crash_odds = odds;
                end_after(duration_us)
            }
            FaultAction::Blackout { down } => {
                for node in 0..self.machines.len() {
                    self.kill(node, true);
                    let wait = down + self.rng.below(50_000);
                    self.schedule_in(wait, Event::Start { node });
                }
                return;
            }
            FaultAction::Pause { node, duration_us } => {
                if let Some(up) = &mut self.machines[node].process {
                    up.paused = true;
                }
                end_after(duration_us)
            }
            FaultAction::Jump { node, delta_us } => {
                self.machines[node].clock.jump(delta_us);
                self.oracle.jump(delta_us);
                self.clients.iter_mut().for_each(|c| c.jump(delta_us));
                self.file_clients.iter_mut().for_each(FileClient::jump);
                return;
            }
            FaultAction::SlowDisk { node, each, duration_us } => {
                self.machines[node].sync_us = each;
                end_after(duration_us)
            }
            FaultAction::BadDisk { node } => {
                // Choose by fault number instead of drawing, to keep existing seeds reproducible.
                let op = if number.is_multiple_of(2) { FailingOp::Sync } else { FailingOp::Any };
                return self.machines[node].disk.fail_next(op);
            }
            FaultAction::FullDisk { node, duration_us } => {
                self.machines[node].disk.set_full(true);
                end_after(duration_us)
            }
            FaultAction::Rot { .. }
            | FaultAction::StateRot { .. }
            | FaultAction::MisdirectedWrite { .. }
            | FaultAction::Upgrade { .. }
            | FaultAction::OldCopy { .. }
            | FaultAction::Retire { .. }
            | FaultAction::Replace { .. } => return self.inject_disk_fault(action),
            FaultAction::Transfer { to } => return self.transfer(to),
        };
        self.schedule_in(wait, follow_up);
    }

    /// Injects a network fault. Returns its duration, if it has one.
    fn inject_network_fault(&mut self, action: &FaultAction) -> Option<u64> {
        match *action {
            FaultAction::Storm { loss, duplicate, max_delay_us: late, duration_us } => {
                self.network.set_storm(Some((loss, duplicate, late)));
                Some(duration_us)
            }
            FaultAction::SlowLink { from, to, delay, duration_us } => {
                self.network.set_delay(from, to, delay);
                Some(duration_us)
            }
            FaultAction::Isolate { node, duration_us } => {
                for other in 0..self.machines.len() {
                    self.network.cut(node, other);
                    self.network.cut(other, node);
                }
                Some(duration_us)
            }
            FaultAction::Cut { from, to, both, duration_us } => {
                self.network.cut(from, to);
                if both {
                    self.network.cut(to, from);
                }
                Some(duration_us)
            }
            FaultAction::Close { from, to } => {
                self.close_connection(from, to);
                None
            }
            FaultAction::Star { hub, duration_us } => {
                self.partition_star(hub);
                Some(duration_us)
            }
            FaultAction::Chain { first, duration_us } => {
                let count = self.machines.len();
                let position = |node: usize| (node + count - first) % count;
                self.network.keep_only(count, |a, b| position(a).abs_diff(position(b)) == 1);
                Some(duration_us)
            }
            _ => None,
        }
    }

    /// Logs a fault and draws it on the lanes of the affected machines.
    fn trace_fault(&mut self, number: usize, action: &FaultAction) {
        let nodes: Vec<usize> = (0..self.machines.len()).collect();
        let lanes = action.affected_machines().unwrap_or(nodes);
        let text = action.describe(|node| crate::trace::name(self.machines[node].id));
        self.tracer.fault(self.now, number, lanes, text);
        if action.is_instantaneous() {
            self.tracer.end_fault(self.now, number);
        }
    }

    /// Injects a fault that affects disks or the processes that write them.
    fn inject_disk_fault(&mut self, action: FaultAction) {
        match action {
            FaultAction::Rot { node, position, down } => self.corrupt_journal(node, position, down),
            FaultAction::StateRot { node, odds, salt } if self.may_lose_disk(node) => {
                self.machines[node].rot.set(odds, salt);
            }
            FaultAction::MisdirectedWrite { node, position, uptime_us, down }
                if self.may_lose_disk(node) =>
            {
                self.machines[node].journal_corrupted = true;
                self.machines[node].disk.misdirect_next_write(position);
                self.schedule_in(uptime_us, Event::Restart { node, down, upgrade: false });
            }
            FaultAction::Upgrade { gap, down } => {
                for node in 0..self.machines.len() {
                    let wait = node as u64 * gap;
                    self.schedule_in(wait, Event::Restart { node, down, upgrade: true });
                }
            }
            FaultAction::Replace { node, down } if self.may_lose_disk(node) => {
                self.replace(node, down)
            }
            FaultAction::Retire { node, leader } => self.retire(node, leader),
            FaultAction::OldCopy { node, uptime_us, down } if self.may_lose_disk(node) => {
                self.copy_data(node, uptime_us, down);
            }
            _ => {}
        }
    }

    pub fn end_fault(&mut self, number: usize) {
        self.tracer.end_fault(self.now, number);
        match self.schedule[number].1 {
            FaultAction::Storm { .. } => self.network.set_storm(None),
            FaultAction::SlowLink { from, to, .. } => self.network.clear_delay(from, to),
            FaultAction::Isolate { node, .. } => {
                for other in 0..self.machines.len() {
                    self.network.restore_link(node, other);
                    self.network.restore_link(other, node);
                }
            }
            FaultAction::Cut { from, to, .. } => {
                self.network.restore_link(from, to);
                self.network.restore_link(to, from);
            }
            FaultAction::Star { .. } | FaultAction::Chain { .. } => {
                self.network.keep_only(self.machines.len(), |_, _| true);
            }
            FaultAction::Pause { node, .. } => self.resume(node),
            FaultAction::CrashOnDecision { .. } => self.crash_odds = 0,
            FaultAction::SlowDisk { node, .. } => self.machines[node].sync_us = 0,
            FaultAction::FullDisk { node, .. } => self.machines[node].disk.set_full(false),
            _ => {}
        }
    }

    /// Cuts all links except those to and from `hub`.
    fn partition_star(&mut self, hub: usize) {
        self.network.keep_only(self.machines.len(), |a, b| a == hub || b == hub);
    }

    fn close_connection(&mut self, from: usize, to: usize) {
        if from == to {
            return;
        }
        self.network.close(self.now, from, to);
        for (side, other) in [(from, to), (to, from)] {
            let id = self.machines[other].id;
            if self.network.is_connected(other, side) {
                self.schedule_in(50, Event::Disconnect { from: id, to: side });
            }
        }
    }

    fn resume(&mut self, node: usize) {
        let incarnation = self.machines[node].incarnation;
        let Some(up) = &mut self.machines[node].process else { return };
        up.paused = false;
        if !up.turn_scheduled {
            up.turn_scheduled = true;
            self.schedule_in(1, Event::Turn { node, incarnation });
        }
    }

    /// Heals all faults but one: either a minority stays down, or only one node reaches a majority.
    /// Returns whether such a fault remains.
    pub fn heal_all_but_one(&mut self) -> bool {
        let mut rng = Rng::new(self.scenario.seed ^ 0x57a7);
        let faults = &self.scenario.faults;
        let partial = faults.contains(Fault::Partial);
        let minority = faults.contains(Fault::Minority);
        if self.machines.len() < 3 || !(partial || minority) {
            return false;
        }
        let is_intact = |m: &Machine| {
            self.is_settled_voter(m) && !m.retiring && !m.journal_corrupted && !m.rot.is_set()
        };
        let first = rng.below(self.machines.len() as u64) as usize;
        let order = (0..self.machines.len()).map(|n| (first + n) % self.machines.len());
        let intact_nodes: Vec<usize> = order.filter(|w| is_intact(&self.machines[*w])).collect();
        self.heal_all();
        if partial && (!minority || rng.one_in(2)) {
            let Some(hub) = intact_nodes.into_iter().find(|w| self.machines[*w].process.is_some())
            else {
                return false;
            };
            self.log(hub, || "is the only one that the others reach".into());
            self.partition_star(hub);
            // Another node may lead and be unreachable for some, but the hub reaches it.
            self.pinned_machine = Some(hub);
            return true;
        }
        // Machines that are lost, or may turn out to be, count toward the minority.
        let member_count = self.expected_members().count();
        let max_down = (member_count - 1) / 2;
        for node in
            intact_nodes.iter().take(max_down.saturating_sub(member_count - intact_nodes.len()))
        {
            self.kill(*node, false);
            self.machines[*node].held_down = true;
        }
        true
    }

    /// Returns whether a majority is up and all running members consider the machine a voter.
    /// Returns false during a membership change, which also needs a majority of the old voters, one
    /// of which may already be lost.
    fn is_settled_voter(&self, machine: &Machine) -> bool {
        let running: Vec<_> = self.machines.iter().filter_map(|m| m.process.as_ref()).collect();
        let settled = |m: &Membership| !m.is_joint() && m.voters.contains(&machine.id);
        !machine.wiped
            && running.len() > self.expected_members().count() / 2
            && running.iter().all(|up| settled(up.cell.membership()))
    }

    /// Heals all faults.
    pub fn heal_all(&mut self) {
        self.faults_stopped = true;
        self.pinned_machine = None;
        self.machines.iter_mut().for_each(|m| m.held_down = false);
        self.tracer.end_all_faults(self.now);
        self.crash_odds = 0;
        self.network.heal();
        for node in 0..self.machines.len() {
            self.machines[node].disk.set_full(false);
            self.machines[node].sync_us = 0;
            // Only the checkers would hit corruption that is still undetected.
            self.machines[node].end_corruption(self.now);
            self.resume(node);
            self.schedule_in(1_000, Event::Start { node });
        }
    }

    /// Returns whether `node` may lose its disk. Only a minority may, and no further machine until
    /// the cluster has recovered.
    pub fn may_lose_disk(&mut self, node: usize) -> bool {
        let is_intact = |m: &crate::machine::Machine| {
            !m.wiped && !m.retiring && !m.joining && !m.journal_corrupted && !m.rot.is_set()
        };
        let count = self.expected_members().count();
        count >= 3
            && self.expected_members().all(is_intact)
            && self.leader().is_some_and(|l| {
                let Some(up) = &self.machines[l].process else { return false };
                let members = up.cell.membership();
                let status = up.cell.consensus_status();
                // The end of a membership change must be committed, not just logged. The remaining
                // members must also know of it, or they still need the old voters.
                let knows_membership = |m: &&crate::machine::Machine| {
                    m.process.as_ref().is_some_and(|up| up.cell.membership() == members)
                };
                let remaining = self.expected_members().filter(|m| m.number != node);
                !members.is_joint()
                    && status.commit == status.last
                    && remaining.filter(knows_membership).count() > count / 2
                    && self.expected_members().all(|m| members.voters.contains(&m.id))
                    && members.all().len() == count
            })
            && self.machines[node].process.is_some()
    }

    fn corrupt_journal(&mut self, node: usize, position: u64, down: u64) {
        if !self.may_lose_disk(node) {
            return;
        }
        self.kill(node, false);
        if let Some(description) = self.machines[node].disk.damage(position) {
            self.machines[node].journal_corrupted = true;
            self.log(node, || description);
        }
        self.schedule_in(down, Event::Start { node });
    }

    /// Restarts the process, as a different release if `upgrade` is set.
    pub fn restart(&mut self, node: usize, down: u64, upgrade: bool) {
        if self.faults_stopped {
            return;
        }
        let power_loss = !upgrade && self.rng.one_in(2);
        self.kill(node, power_loss);
        if upgrade {
            self.machines[node].change_version();
            self.log(node, || "is of another release".into());
        }
        self.schedule_in(down, Event::Start { node });
    }

    /// Handles unreadable state: the process stops and an operator rebuilds the node.
    pub fn store_failed(&mut self, error: String) -> Result<(), RuleViolation> {
        let Some(node) = self.machines.iter().position(|m| m.is_corrupt(self.now)) else {
            return Err(("store", error));
        };
        self.log(node, || format!("stops: {error}; it is rebuilt"));
        self.replace(node, 10_000);
        Ok(())
    }

    fn transfer(&mut self, to: usize) {
        let Some(leader) = self.leader() else { return };
        let to = self.machines[to].id;
        self.last_ticket += 1;
        let ticket = self.last_ticket;
        self.waiting.insert(ticket, Waiter::Nobody);
        self.input(leader, CellInput::Transfer { ticket, to: Some(to) });
    }

    /// Replaces a machine that is lost along with its disk.
    pub fn replace(&mut self, node: usize, down: u64) {
        self.kill(node, false);
        self.last_node_id += 1;
        let id = NodeId(self.last_node_id);
        self.log(node, || format!("is lost; {id} will take its place"));
        self.machines[node].wipe(id);
        self.schedule_in(down, Event::Rejoin { node });
    }

    /// Asks a member to admit this machine, as a wiped node does at startup.
    pub fn rejoin(&mut self, node: usize) -> Result<(), RuleViolation> {
        if !self.machines[node].wiped || self.machines[node].removed {
            return Ok(());
        }
        self.schedule_in(700_000, Event::Rejoin { node });
        let running = self.machines.iter().filter(|m| m.process.is_some());
        let running: Vec<usize> = running.map(|m| m.number).collect();
        if running.is_empty() {
            return Ok(());
        }
        let via = running[self.rng.below(running.len() as u64) as usize];
        let id = self.machines[node].id;
        let Some(up) = &self.machines[via].process else { return Ok(()) };
        let membership = up.cell.membership();
        // Check the applied state, because an uncommitted log entry may be truncated.
        let published = up.cell.published();
        if published.members().contains_key(&id) {
            return self.on_joined(node);
        }
        let url = crate::machine::peer_url(node);
        let same_url_members = published.members().values().filter(|m| m.peer_urls == url);
        let stale: std::collections::BTreeSet<NodeId> = same_url_members
            .map(|m| m.id)
            .filter(|t| *t != id && membership.learners.contains(t))
            .collect();
        let info =
            MemberInfo { id, name: format!("m{node}"), peer_urls: url, client_urls: Vec::new() };
        let mut commands = vec![Command::MemberSet(info).encode()];
        commands.extend(stale.iter().map(|id| Command::MemberRemove(*id).encode()));
        let change =
            Change { add_learners: [id].into(), remove_learners: stale, ..Change::default() };
        self.last_ticket += 1;
        let ticket = self.last_ticket;
        self.waiting.insert(ticket, Waiter::Joiner(node));
        self.input(
            via,
            CellInput::Propose { ticket, work: WriteRequest::Change(change, commands) },
        );
        Ok(())
    }

    fn on_joined(&mut self, node: usize) -> Result<(), RuleViolation> {
        if self.machines[node].wiped {
            self.machines[node].wiped = false;
            self.start_process(node)?;
        }
        Ok(())
    }

    /// Dispatches a response to its requester.
    pub fn dispatch_response(
        &mut self,
        node: usize,
        ticket: u64,
        result: Result<CellReply, RequestFailure>,
    ) -> Result<(), RuleViolation> {
        match self.waiting.remove(&ticket) {
            Some(Waiter::Client(client)) => self.on_client_response(client, node, ticket, result),
            Some(Waiter::FileClient(filer)) => self.on_file_response(filer, ticket, result),
            Some(Waiter::Writer(writer)) => self.on_writer_response(writer, ticket, result),
            Some(Waiter::Joiner(node)) if result.is_ok() => self.on_joined(node),
            Some(Waiter::Joiner(_) | Waiter::Nobody) => Ok(()),
            Some(Waiter::MultiCell) => {
                self.multi_cell_responses.push((ticket, result));
                Ok(())
            }
            // The client has timed out, but the response must still be correct.
            None => match result {
                Err(RequestFailure::Rejected(_) | RequestFailure::TimedOut) => {
                    self.oracle.check_rejected((self.machines[node].id, ticket))
                }
                _ => Ok(()),
            },
        }
    }
}
