//! Simulated users that each write their own key, and an administrator that revokes and regrants
//! their permissions. Requests go to any member, which authorizes them against its local auth
//! state, as the API does.

use crate::client::{PATIENCE_US, put};
use crate::oracle::Found;
use crate::rights::{grant, name_of, own_key};
use crate::world::{Event, Waiter, World};
use bytes::Bytes;
use synod_base::NodeId;
use synod_cell::{CellInput, Failure, Reply, Work};
use synod_mvcc::{Command, ROOT, Right, Users, UsersChange};

struct Busy {
    ticket: (NodeId, u64),
    frontier: u64,
    deadline: u64,
}

/// A simulated writer or administrator.
#[derive(Default)]
pub struct Writer {
    busy: Option<Busy>,
    /// Whether it has stopped issuing requests.
    pub resting: bool,
}

impl Writer {
    pub fn waits(&self) -> bool {
        self.busy.is_some()
    }
}

impl World {
    /// The administrator is numbered after the writers.
    fn is_administrator(&self, number: usize) -> bool {
        number as u64 == self.scenario.writers
    }

    /// Runs the next step of a writer or the administrator.
    pub fn writer(&mut self, number: usize) {
        let think = match self.is_administrator(number) {
            true => self.rng.between(50_000, 400_000),
            false => self.rng.between(1_000, 15_000),
        };
        self.after(think, Event::Writer { writer: number });
        let now = self.now;
        if let Some(busy) = self.writers[number].busy.take_if(|busy| busy.deadline <= now) {
            self.waiting.remove(&busy.ticket.1);
        }
        if self.writers[number].busy.is_some() || self.writers[number].resting {
            return;
        }
        let who = self.any_machine();
        let Some(up) = &self.machines[who].up else { return };
        let users = up.cell.published().users().clone();
        self.tickets += 1;
        let (command, may) = match self.is_administrator(number) {
            true => (Command::Users(self.any_change(&users)), users.is_root(ROOT)),
            false => {
                let name = name_of(number);
                let own = own_key(&name);
                let may = users.may(&name, &own, Right::Write);
                (Command::Put(put(own.key, self.tickets, 0, 0)), may)
            }
        };
        if !may {
            return;
        }
        let command = Command::Checked { revision: users.revision, command: Box::new(command) };
        let ticket = (self.machines[who].id, self.tickets);
        let (frontier, deadline) = (self.oracle.frontier, now + PATIENCE_US);
        self.writers[number].busy = Some(Busy { ticket, frontier, deadline });
        self.waiting.insert(ticket.1, Waiter::Writer(number));
        let work = Work::Command(command.encode());
        self.input(who, CellInput::Propose { ticket: ticket.1, work });
    }

    /// Picks a change that revokes or restores a permission, based on a member's possibly stale
    /// view.
    fn any_change(&mut self, users: &Users) -> UsersChange {
        let name = name_of(self.rng.below(self.scenario.writers) as usize);
        let own = own_key(&name);
        let has_role = users.users.get(&name).is_some_and(|user| user.roles.contains(&name));
        match users.may(&name, &own, Right::Write) {
            true if self.rng.one_in(2) => UsersChange::Forbid(name, own),
            true => UsersChange::RevokeRole(name.clone(), name),
            false if has_role => grant(&name),
            false => UsersChange::GrantRole(name.clone(), name),
        }
    }

    /// Handles the response to a writer's request.
    pub fn writer_done(
        &mut self,
        number: usize,
        ticket: u64,
        result: Result<Reply, Failure>,
    ) -> Result<(), Found> {
        let Some(busy) = self.writers[number].busy.take_if(|b| b.ticket.1 == ticket) else {
            return Ok(());
        };
        let answer = match result {
            Ok(Reply::Applied { outcome, revision, .. }) => Ok((outcome, revision)),
            Err(Failure::State(why)) => Err(why),
            Err(Failure::Refused(_) | Failure::TimedOut) => {
                return self.oracle.was_refused(busy.ticket);
            }
            Ok(Reply::ReadNow | Reply::Done) | Err(Failure::Unknown) => return Ok(()),
        };
        self.oracle.answered(busy.ticket, busy.frontier, &answer)
    }

    /// Encodes a command, authorized as `root` at member `who` if access control is enabled.
    pub(crate) fn by_root(&self, who: usize, command: Command) -> Bytes {
        match &self.machines[who].up {
            Some(up) => up.cell.published().own(command).encode(),
            None => command.encode(),
        }
    }
}
