//! Finds the sessions of a SQL database that came first: those that others wait for, and those that run long.

use crate::Finding;
use crate::rows::{Row, Session, State};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use synod_call_parser::{Dialect, shape};

/// Shorter statements and waits are routine.
const LONG_MS: u64 = 1_000;

pub(crate) struct Sessions {
    by_id: BTreeMap<u64, Session>,
    dialect: Dialect,
    now_ms: u64,
}

impl Sessions {
    pub fn new(rows: &[Row], dialect: Dialect, now_ms: u64) -> Sessions {
        let mut by_id = BTreeMap::new();
        for row in rows {
            if let Row::Session(session) = row {
                by_id.insert(session.id, session.clone());
            }
        }

        for row in rows {
            if let Row::Wait { waiter, holder } = row
                && let Some(session) = by_id.get_mut(waiter)
            {
                session.state = State::Waiting;
                session.blockers.push(*holder);
            }
        }
        Sessions { by_id, dialect, now_ms }
    }

    fn statement(&self, session: &Session) -> Option<String> {
        let text = Some(&session.statement).filter(|text| !text.is_empty())?;
        Some(String::from(&*shape(text, self.dialect, session.is_cut)))
    }

    /// Returns the sessions at the head of a waiter's queue, each with whether it is a guess.
    fn heads(&self, waiter: &Session) -> BTreeMap<u64, bool> {
        let mut heads = BTreeMap::new();
        let mut seen = BTreeSet::from([waiter.id]);
        let mut pending = vec![waiter];
        while let Some(session) = pending.pop() {
            if session.state != State::Waiting {
                heads.insert(session.id, false);
            } else if session.blockers.is_empty()
                && let Some(holder) = self.likely_holder(session)
            {
                heads.entry(holder.id).or_insert(true);
            }

            // A deadlock is a cycle.
            let blockers = session.blockers.iter().filter(|id| seen.insert(**id));
            pending.extend(blockers.filter_map(|id| self.by_id.get(id)));
        }
        heads
    }

    /// MySQL does not tell who holds a table's lock. It must have been there before the wait.
    fn likely_holder(&self, waiter: &Session) -> Option<&Session> {
        let candidates = self.by_id.values().filter(|session| {
            session.state != State::Waiting && session.age_ms >= waiter.statement_age_ms
        });
        candidates.max_by_key(|session| session.age_ms)
    }

    /// Returns the blockers, those with the most waiters first, and then the long statements, oldest first.
    pub fn findings(&self) -> [Vec<Finding>; 2] {
        let mut queues = BTreeMap::<u64, Vec<(&Session, bool)>>::new();
        for waiter in self.by_id.values().filter(|session| session.state == State::Waiting) {
            for (head, is_guess) in self.heads(waiter) {
                queues.entry(head).or_default().push((waiter, is_guess));
            }
        }
        queues
            .retain(|_, queue| queue.iter().any(|(waiter, _)| waiter.statement_age_ms >= LONG_MS));

        let mut longest_first = Vec::from_iter(&queues);
        longest_first.sort_by_key(|(_, queue)| Reverse(queue.len()));
        let blockers = longest_first.into_iter().map(|(head, queue)| {
            let session = &self.by_id[head];
            let certain = queue.iter().filter(|(_, is_guess)| !is_guess).count();
            let waiters = if certain == 0 { queue.len() } else { certain };

            Finding::Blocker {
                session: session.id,
                statement: self.statement(session),
                is_idle: session.state == State::Idle,
                is_guess: certain == 0,
                waiters: waiters as u32,
                since_ms: self.now_ms.saturating_sub(session.age_ms),
            }
        });

        let others = self.by_id.values().filter(|session| !queues.contains_key(&session.id));
        [blockers.collect(), self.long_statements(others)]
    }

    fn long_statements<'a>(&self, sessions: impl Iterator<Item = &'a Session>) -> Vec<Finding> {
        let mut by_shape = BTreeMap::<String, (u64, u32)>::new();
        for session in sessions {
            if session.state == State::Running
                && session.statement_age_ms >= LONG_MS
                && let Some(statement) = self.statement(session)
            {
                let (age_ms, count) = by_shape.entry(statement).or_default();
                *age_ms = session.statement_age_ms.max(*age_ms);
                *count += 1;
            }
        }

        let mut oldest_first = Vec::from_iter(by_shape);
        oldest_first.sort_by_key(|(_, (age_ms, _))| Reverse(*age_ms));
        let finding = |(statement, (age_ms, sessions))| Finding::LongStatement {
            statement,
            sessions,
            since_ms: self.now_ms.saturating_sub(age_ms),
        };
        oldest_first.into_iter().map(finding).collect()
    }
}
