//! Says which release a rollback returns to, and why.

use super::submit::Draft;
use super::{Outcome, ReleaseKind, RunState};

impl Draft<'_> {
    /// Describes a rollback to release `goal`, before it is added to the target.
    pub fn destination(&self, goal: Option<u64>, is_named: bool) -> String {
        let application = self.archive.application;
        let Some(goal) = goal else {
            return format!(
                "{application} returns to what it ran before its last change, which was made without a release"
            );
        };

        let head = format!("{application} returns to release {goal}");
        let later = Vec::from_iter(self.target.outcomes().filter(|one| one.number > goal));
        let Some(newest) = later.first().filter(|_| !is_named) else { return head };

        let number = newest.number;
        if self.latest.as_ref().is_some_and(|one| one.kind == ReleaseKind::Rollback(Some(goal))) {
            let state = newest.state.name();
            return format!(
                "{head}, because the rollback to it in release {number} is unfinished ({state})"
            );
        }

        let (reason, skipped) = match newest.state {
            RunState::Succeeded => {
                (format!("the last success before release {number}"), &later[1..])
            }
            _ => ("the last one that has succeeded".to_owned(), &later[..]),
        };
        let describe = |Outcome { number, state, .. }: &Outcome| {
            let why = match state {
                RunState::Succeeded if self.target.is_undone(*number) => "its data was discarded",
                RunState::Succeeded => "the same as the newest, or rolled back",
                state => state.name(),
            };
            format!("release {number} ({why})")
        };
        match Vec::from_iter(skipped.iter().map(describe)).join(", ") {
            skipped if skipped.is_empty() => format!("{head}, {reason}"),
            skipped => format!("{head}, {reason}. It skips {skipped}"),
        }
    }
}
