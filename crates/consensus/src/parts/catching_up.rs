//! Peers that get a snapshot from here, and then need the entries that came meanwhile.
//!
//! Without these entries a peer needs the next snapshot when it has the first, and never catches up
//! while clients write. So more of the log is kept for it, though not without a bound.

use crate::contract::Limits;
use std::collections::BTreeMap;
use synod_base::{NodeId, Tick};

/// So many times the usual bytes are kept for them.
const BYTES_TIMES: u64 = 16;
/// For so many election times after its snapshot a peer is waited for.
const WAITED_FOR: u64 = 200;

/// How much of what is durable in the state stays in the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Retained {
    pub bytes: u64,
    pub entries: u64,
}

/// Until when each of them is waited for; `None` while its snapshot is under way.
#[derive(Debug, Default)]
pub struct CatchingUp(BTreeMap<NodeId, Option<Tick>>);

impl CatchingUp {
    pub fn begin(&mut self, to: NodeId) {
        self.0.insert(to, None);
    }

    /// Its snapshot has arrived, or will not.
    pub fn sent(&mut self, to: NodeId, installed: bool, now: Tick, election_ms: u64) {
        if self.0.remove(&to).is_some() && installed {
            self.0.insert(to, Some(now.plus(election_ms * WAITED_FOR)));
        }
    }

    /// Forgets those that have caught up, or have had their time.
    pub fn look(&mut self, now: Tick, has_caught_up: impl Fn(NodeId) -> bool) {
        self.0.retain(|id, until| until.is_none_or(|until| now < until && !has_caught_up(*id)));
    }

    pub fn retained(&self, limits: &Limits) -> Retained {
        let bytes = limits.retained_bytes_max as u64;
        match self.0.is_empty() {
            true => Retained { bytes, entries: limits.retained_entries_max as u64 },
            // No entry costs less than a byte.
            false => Retained { bytes: bytes * BYTES_TIMES, entries: bytes * BYTES_TIMES },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_is_kept_only_while_it_can_help() {
        let (limits, to) = (Limits::default(), NodeId(2));
        let keeps_more = |installed: Option<bool>, now: u64, has_caught_up: bool| {
            let mut all = CatchingUp::default();
            let usual = all.retained(&limits);
            all.begin(to);
            installed.inspect(|installed| all.sent(to, *installed, Tick(0), 100));
            all.look(Tick(now), |_| has_caught_up);
            all.retained(&limits) != usual
        };
        assert!(keeps_more(None, 1_000_000, false) && keeps_more(Some(true), 19_999, false));
        assert!(!keeps_more(Some(false), 0, false), "it has failed");
        assert!(!keeps_more(Some(true), 0, true), "it needs nothing more");
        assert!(!keeps_more(Some(true), 20_000, false), "it may be gone");
    }
}
