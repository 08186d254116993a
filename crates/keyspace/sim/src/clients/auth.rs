//! Simulated users that each write their own key, and an administrator that revokes and regrants
//! their permissions. Requests go to any member, which authorizes them against its local auth
//! state, as the API does.

use crate::clients::kv::{REQUEST_TIMEOUT_US, put};
use crate::invariants::auth::{grant, name_of, own_key};
use crate::invariants::oracle::RuleViolation;
use crate::world::{Event, Waiter, World};
use bytes::Bytes;
use synod_base::NodeId;
use synod_kv_replica::{CellInput, CellReply, RequestFailure, WriteRequest};
use synod_kv_state::{AuthChange, AuthStore, Command, KeyPermission, ROOT};

struct PendingRequest {
    ticket: (NodeId, u64),
    frontier: u64,
    deadline: u64,
}

/// A simulated writer or administrator.
#[derive(Default)]
pub struct Writer {
    pending: Option<PendingRequest>,
    /// Whether it has stopped issuing requests.
    pub stopped: bool,
}

impl Writer {
    pub fn is_waiting(&self) -> bool {
        self.pending.is_some()
    }
}

impl World {
    /// The administrator is numbered after the writers.
    fn is_administrator(&self, number: usize) -> bool {
        number as u64 == self.scenario.writers
    }

    /// Runs the next step of a writer or the administrator.
    pub fn step_writer(&mut self, number: usize) {
        let think_time = if self.is_administrator(number) {
            self.rng.between(50_000, 400_000)
        } else {
            self.rng.between(1_000, 15_000)
        };
        self.schedule_in(think_time, Event::Writer { writer: number });
        let now = self.now;
        if let Some(pending) =
            self.writers[number].pending.take_if(|pending| pending.deadline <= now)
        {
            self.waiting.remove(&pending.ticket.1);
        }
        if self.writers[number].pending.is_some() || self.writers[number].stopped {
            return;
        }
        let node = self.random_machine();
        let Some(up) = &self.machines[node].process else { return };
        let users = up.cell.published().users().clone();
        self.last_ticket += 1;
        let (command, may) = if self.is_administrator(number) {
            (Command::Users(self.random_auth_change(&users)), users.is_root(ROOT))
        } else {
            let name = name_of(number);
            let key_range = own_key(&name);
            let is_permitted = users.is_permitted(&name, &key_range, KeyPermission::Write);
            (Command::Put(put(key_range.key, self.last_ticket, 0, 0)), is_permitted)
        };
        if !may {
            return;
        }
        let command = Command::Checked { revision: users.revision, command: Box::new(command) };
        let ticket = (self.machines[node].id, self.last_ticket);
        let frontier = self.oracle.frontier;
        let deadline = now + REQUEST_TIMEOUT_US;
        self.writers[number].pending = Some(PendingRequest { ticket, frontier, deadline });
        self.waiting.insert(ticket.1, Waiter::Writer(number));
        let work = WriteRequest::Command(command.encode());
        self.input(node, CellInput::Propose { ticket: ticket.1, work });
    }

    /// Picks a change that revokes or restores a permission, based on a member's possibly stale
    /// view.
    fn random_auth_change(&mut self, users: &AuthStore) -> AuthChange {
        let name = name_of(self.rng.below(self.scenario.writers) as usize);
        let key_range = own_key(&name);
        let has_role = users.users.get(&name).is_some_and(|user| user.roles.contains(&name));
        match users.is_permitted(&name, &key_range, KeyPermission::Write) {
            true if self.rng.one_in(2) => AuthChange::RevokePermission(name, key_range),
            true => AuthChange::RevokeRole(name.clone(), name),
            false if has_role => grant(&name),
            false => AuthChange::GrantRole(name.clone(), name),
        }
    }

    /// Handles the response to a writer's request.
    pub fn on_writer_response(
        &mut self,
        number: usize,
        ticket: u64,
        result: Result<CellReply, RequestFailure>,
    ) -> Result<(), RuleViolation> {
        let Some(pending) = self.writers[number].pending.take_if(|b| b.ticket.1 == ticket) else {
            return Ok(());
        };
        let response = match result {
            Ok(CellReply::Applied { outcome, revision, .. }) => Ok((outcome, revision)),
            Err(RequestFailure::State(reason)) => Err(reason),
            Err(RequestFailure::Rejected(_) | RequestFailure::TimedOut) => {
                return self.oracle.check_rejected(pending.ticket);
            }
            Ok(CellReply::ReadReady | CellReply::Done) | Err(RequestFailure::Unknown) => {
                return Ok(());
            }
        };
        self.oracle.check_response(pending.ticket, pending.frontier, &response)
    }

    /// Encodes a command, authorized as `root` at member `node` if access control is enabled.
    pub(crate) fn encode_as_root(&self, node: usize, command: Command) -> Bytes {
        match &self.machines[node].process {
            Some(up) => up.cell.published().authorize_internal(command).encode(),
            None => command.encode(),
        }
    }
}
