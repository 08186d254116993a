//! Tells whether a backup has the newest releases, each with the data that it has left.

use super::{RunState, Target};
use crate::JobSnapshot;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Follows the backup's ID in the record of a volume that was rolled forward.
pub const ROLLED_FORWARD: &str = "+wal";

/// How an application's newest release stands.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct ReleaseStanding {
    /// Numbers begin again after an application is removed, but the ID of its run differs.
    pub run: u64,
    pub number: u64,
    pub state: RunState,
    /// Whether it, or the rollback that follows its failure, may still change code or data.
    pub is_active: bool,
}

/// The newest release of each application.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct ReleaseStandings(pub BTreeMap<String, ReleaseStanding>);

impl ReleaseStandings {
    pub fn of(view: &JobSnapshot) -> ReleaseStandings {
        let mut standings = ReleaseStandings::default();
        for (application, target) in &view.targets {
            standings.add(application, &target.record);
        }
        standings
    }

    pub fn add(&mut self, application: &str, target: &Target) {
        // Backups follow the releases of named applications only.
        let is_named = crate::lone_service(application).is_none();
        let Some(run) = target.release.as_ref().filter(|_| is_named) else { return };

        let will_be_undone = run.state == RunState::Failed && run.undoes_failure;
        let standing = ReleaseStanding {
            run: run.id,
            number: run.number(),
            state: run.state,
            is_active: run.state.is_active() || will_be_undone,
        };
        self.0.insert(application.to_owned(), standing);
    }

    /// Returns the applications whose newest release has ended since `earlier`.
    pub fn ended_since(&self, earlier: &ReleaseStandings) -> Vec<String> {
        self.run_since(earlier).into_keys().filter(|name| !self.0[name].is_active).collect()
    }

    /// Returns the numbers of the releases that have run at any moment since `earlier`, by application.
    pub fn run_since(&self, earlier: &ReleaseStandings) -> BTreeMap<String, u64> {
        let mut numbers = BTreeMap::new();
        for (application, now) in &self.0 {
            if now.is_active || earlier.0.get(application) != Some(now) {
                numbers.insert(application.clone(), now.number);
            }
        }
        numbers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shop(run: u64, state: RunState) -> ReleaseStandings {
        let standing = ReleaseStanding { run, number: 1, state, is_active: state.is_active() };
        ReleaseStandings([("shop".to_owned(), standing)].into())
    }

    #[test]
    fn stuck_release_hides_no_other() {
        let mut now = shop(1, RunState::Running);
        now.0.insert("blog".into(), shop(2, RunState::Succeeded).0["shop"].clone());

        assert_eq!(now.ended_since(&ReleaseStandings::default()), ["blog"]);
        assert!(now.ended_since(&now).is_empty());
    }

    #[test]
    fn backup_has_only_a_release_that_had_ended_when_it_began() {
        let done = shop(1, RunState::Succeeded);
        let running = shop(1, RunState::Running);
        let none = ReleaseStandings::default();

        assert!(done.run_since(&done).is_empty());
        assert!(none.run_since(&done).is_empty());

        assert!(done.run_since(&none).contains_key("shop"));
        assert!(done.run_since(&running).contains_key("shop"));
        assert!(running.run_since(&running).contains_key("shop"));
        assert!(done.run_since(&shop(1, RunState::Failed)).contains_key("shop"));
        assert!(done.run_since(&shop(2, RunState::Succeeded)).contains_key("shop"));
    }
}
