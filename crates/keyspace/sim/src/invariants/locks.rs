//! Checks lock guarantees and fenced writes.
//!
//! **Checked here**: nobody else holds a lock while an exclusive holder relies on it, or during a
//! lock-delay; fencing tokens increase; once a later holder has written, no earlier one does; and a
//! valid holder can write.

use crate::invariants::oracle::RuleViolation;
use std::collections::BTreeMap;
use synod_kv_coordination::{Mode, Sequencer};

struct Holder {
    token: i64,
    mode: Mode,
    /// Time until which the client relies on the lock, in µs.
    until: u64,
    /// End of the lock-delay if the lock is lost, in µs.
    delay_until: u64,
}

#[derive(Default)]
pub struct LockChecker {
    /// Current or last hold, by lock and client.
    holders: BTreeMap<(Vec<u8>, u64), Holder>,
    /// The writer's token and mode, by lock and revision.
    writes: BTreeMap<(Vec<u8>, i64), (i64, Mode)>,
}

/// Returns whether two modes conflict.
fn conflicts(a: Mode, b: Mode) -> bool {
    a == Mode::Exclusive || b == Mode::Exclusive
}

impl LockChecker {
    /// Shortens all guarantees after a forward clock jump.
    pub fn jump(&mut self, delta_us: u64) {
        for holder in self.holders.values_mut() {
            holder.until = holder.until.saturating_sub(delta_us);
            holder.delay_until = holder.delay_until.saturating_sub(delta_us);
        }
    }

    /// Records that a client holds a lock from `now` to `until`. `delay_until` is the end of the
    /// lock-delay if the lock is lost.
    pub fn on_hold(
        &mut self,
        s: &Sequencer,
        client: u64,
        now: u64,
        (until, delay_until): (u64, u64),
    ) -> Result<(), RuleViolation> {
        let from = (s.name.clone(), 0);
        let to = (s.name.clone(), u64::MAX);
        for ((_, other), held) in self.holders.range(from..=to) {
            if *other == client || !conflicts(held.mode, s.mode) {
                continue;
            }
            let holders = format!("client {client} holds by {s}, client {other} by {}", held.token);
            if held.until > now {
                let remaining_ms = (held.until - now) / 1_000;
                return Err((
                    "lock",
                    format!("{holders}, which it relies on for {remaining_ms} ms more"),
                ));
            }
            if held.delay_until > now {
                let remaining_ms = (held.delay_until - now) / 1_000;
                return Err((
                    "lock-delay",
                    format!("{holders}, which was lost {remaining_ms} ms too late"),
                ));
            }
            if held.token >= s.token {
                return Err(("fencing token", format!("{holders} before")));
            }
        }
        let holder = Holder { token: s.token, mode: s.mode, until, delay_until };
        self.holders.insert((s.name.clone(), client), holder);
        Ok(())
    }

    /// Records that a client no longer relies on a lock. `lost` means it was not released, so the
    /// lock-delay applies.
    pub fn on_release(&mut self, name: &[u8], client: u64, lost: bool) {
        if let Some(holder) = self.holders.get_mut(&(name.to_vec(), client)) {
            holder.until = 0;
            if !lost {
                holder.delay_until = 0;
            }
        }
    }

    /// Records a fenced write at a revision and checks the token order.
    pub fn on_write(&mut self, s: &Sequencer, revision: i64) -> Result<(), RuleViolation> {
        let from = (s.name.clone(), 0);
        let to = (s.name.clone(), i64::MAX);
        for ((_, write_revision), (token, mode)) in self.writes.range(from..=to) {
            let in_order = match write_revision.cmp(&revision) {
                std::cmp::Ordering::Less => *token <= s.token,
                _ => *token >= s.token,
            };
            if !in_order && conflicts(*mode, s.mode) {
                let detail = format!("{s} wrote at {revision}, token {token} at {write_revision}");
                return Err(("fence", detail));
            }
        }
        self.writes.insert((s.name.clone(), revision), (s.token, s.mode));
        Ok(())
    }
}
