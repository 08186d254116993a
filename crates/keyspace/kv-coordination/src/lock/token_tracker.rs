//! Lets a recipient reject stale sequencers locally, without calling the cluster.

use crate::lock::sequencer::{Mode, Sequencer};
use std::collections::BTreeMap;

/// The highest fencing tokens seen for each lock. Tokens only increase, so a lower token means that
/// its holder has lost the lock. The check is only as current as the recipient's input; a watch on
/// the holders' writes reveals each holder in turn.
#[derive(Clone, Default, Debug)]
pub struct Newest(BTreeMap<Vec<u8>, HighestTokens>);

#[derive(Clone, Copy, Default, Debug)]
struct HighestTokens {
    any: i64,
    exclusive: i64,
}

impl Newest {
    /// Records a request's sequencer. Returns `false` if its holder is known to have lost the lock,
    /// in which case the request must be dropped.
    ///
    /// An exclusive holder is ordered against all other holders. Shared holders may arrive in any
    /// order among themselves.
    pub fn admit(&mut self, s: &Sequencer) -> bool {
        let highest = self.0.get(&s.name).copied().unwrap_or_default();
        let is_stale = match s.mode {
            Mode::Exclusive => s.token < highest.any,
            Mode::Shared => s.token < highest.exclusive,
        };
        if is_stale {
            return false;
        }
        let exclusive = match s.mode {
            Mode::Exclusive => s.token,
            Mode::Shared => highest.exclusive,
        };
        self.0.insert(s.name.clone(), HighestTokens { any: highest.any.max(s.token), exclusive });
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequencer_older_than_newest_seen_is_rejected() {
        let mut newest = Newest::default();
        let mut admit = |text: &str| newest.admit(&text.parse().unwrap());
        assert!(admit("5:exclusive:1:a") && admit("5:exclusive:1:a"));
        // Tokens of different locks are independent.
        assert!(admit("3:exclusive:1:b"));
        assert!(admit("9:exclusive:2:a") && !admit("5:exclusive:1:a"));
        assert!(admit("9:exclusive:2:a"), "it holds still, as far as is known");
        // Shared holders do not invalidate each other. An exclusive holder invalidates them all.
        assert!(admit("12:shared:3:a") && admit("11:shared:4:a") && admit("12:shared:3:a"));
        assert!(!admit("9:exclusive:2:a") && !admit("8:shared:5:a"));
        assert!(admit("20:exclusive:6:a"));
        assert!(!admit("12:shared:3:a") && admit("20:exclusive:6:a"));
    }
}
