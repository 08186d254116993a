//! The stored operations, and the members that claim them.

use super::application::SHOP;
use super::attempt::Attempt;
use super::machine::SESSION_TTL_MS;
use super::world::World;
use super::{Checked, Rule, ensure};
use crate::model::volumes::operations::{
    Abilities, Active, Command, Operation, OperationRequest, Wait, next_step, waiting,
};
use std::collections::BTreeMap;

#[derive(Clone, Default)]
pub struct Queue {
    active: Vec<Active>,
    /// By operation. Each has its claim.
    attempts: BTreeMap<String, Attempt>,
    /// The errors of the operations that have failed.
    pub failures: BTreeMap<String, String>,
}

impl Queue {
    pub fn is_empty(&self) -> bool {
        self.active.is_empty()
    }

    pub fn has(&self, id: &str) -> bool {
        self.active.iter().any(|entry| entry.operation.request.id == id)
    }

    pub fn is_running(&self, id: &str) -> bool {
        self.active.iter().any(|entry| entry.is_claimed && entry.operation.request.id == id)
    }

    /// Returns whether an operation that changes volumes is running.
    pub fn is_changing_volumes(&self) -> bool {
        let mut running = self.active.iter().filter(|entry| entry.is_claimed);
        running.any(|entry| !matches!(entry.operation.request.command, Command::BackupCreate))
    }

    /// Kills the processes of all operations. Returns whether there were any.
    pub fn interrupt(&mut self, now_ms: u64) -> bool {
        for attempt in self.attempts.values_mut() {
            attempt.died_ms.get_or_insert(now_ms);
        }
        !self.attempts.is_empty()
    }
}

impl World {
    /// Stores an operation, and returns its ID.
    pub fn submit(&mut self, command: Command) -> Result<String, String> {
        let id = format!("{:08x}", self.store.new_id());
        let is_own = matches!(
            command,
            Command::VolumeMove(_)
                | Command::DatabaseUpgrade(_)
                | Command::VolumeRestore(_)
                | Command::DataRollback(_)
        );
        let application = is_own.then(|| SHOP.into());
        let request = OperationRequest {
            id: id.clone(),
            application,
            command,
            json: false,
            evacuation: None,
        };
        request.validate()?;

        let operation = Operation::new(request, None, false, self.now_ms);
        self.queue.active.push(Active { operation, is_claimed: false });
        self.is_busy = true;
        Ok(id)
    }

    /// Carries out the steps that were decided in the last tick.
    pub fn take_operations_steps(&mut self) -> Checked {
        for (id, mut attempt) in std::mem::take(&mut self.queue.attempts) {
            attempt.take_step(self)?;
            self.queue.attempts.insert(id, attempt);
        }

        let now_ms = self.now_ms;
        for (session, _) in self.abandoned_sessions.extract_if(.., |(_, end_ms)| *end_ms <= now_ms)
        {
            self.store.end_session(session);
        }
        Ok(())
    }

    pub fn decide_operations_steps(&mut self) -> Checked {
        self.claim_operations()?;

        let mut active = std::mem::take(&mut self.queue.active);
        for Active { operation, is_claimed } in &mut active {
            let id = operation.request.id.clone();
            let Some(mut attempt) = self.queue.attempts.remove(&id) else { continue };
            if !self.machines[&operation.status.node].is_up() {
                attempt.died_ms.get_or_insert(self.now_ms);
            }

            match attempt.died_ms {
                None => attempt.decide(self, operation)?,
                Some(died_ms) => {
                    // The holds have a session of their own, which may outlast the claim's.
                    let end_ms = died_ms + 2 * SESSION_TTL_MS;
                    self.abandoned_sessions.extend(attempt.session.take().map(|id| (id, end_ms)));
                    *is_claimed = self.now_ms < died_ms + SESSION_TTL_MS;
                }
            }
            if *is_claimed && !operation.has_ended() {
                self.queue.attempts.insert(id, attempt);
            }
        }

        self.queue.active = active;
        self.retire_operations();
        Ok(())
    }

    fn claim_operations(&mut self) -> Checked {
        let abilities = Abilities { has_login: true, has_backups: true };
        let Some(member) = self.machines.values().rfind(|machine| machine.is_up()) else {
            return Ok(());
        };
        let member = member.name.clone();

        while let Some((position, operation)) =
            next_step(&self.queue.active, &member, abilities, self.now_ms)
        {
            if !operation.has_ended() {
                self.queue.attempts.insert(operation.request.id.clone(), Attempt::new(&operation));
            }
            self.queue.active[position] = Active { operation, is_claimed: true };
            self.retire_operations();
        }

        let active = &self.queue.active;
        for position in (0..active.len()).filter(|position| !active[*position].is_claimed) {
            let wait = waiting(active, position);
            let is_true = matches!(&wait, Some(Wait::Operation { id, .. })
                if active[..position].iter().any(|earlier| earlier.operation.request.id == *id));
            ensure(is_true, Rule::TrueReason, || format!("an operation is queued for {wait:?}"))?;
        }
        Ok(())
    }

    fn retire_operations(&mut self) {
        for ended in self.queue.active.extract_if(.., |entry| entry.operation.has_ended()) {
            let Operation { request, status, .. } = ended.operation;
            self.queue.failures.extend(status.error.map(|error| (request.id, error)));
            self.is_busy = true;
        }
    }
}
