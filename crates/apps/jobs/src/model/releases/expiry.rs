//! Removes the environments that have had no deployment for their time.
//!
//! **Invariants**
//! - No decision reads a clock. The leader measures how long it has watched a target, and adds that to
//!   the target in steps, so a change of leader only delays an expiry.
//! - The removal is conditional on the target, so a deployment that comes first prevents it.

use super::record::{guarded, put_target};
use super::{Intent, ReleaseRequest, Target};
use crate::Stored;
use crate::model::scheduling::decide::Transaction;

/// The number of steps in which a short lifetime is recorded.
const STEPS: u64 = 8;
/// The longest step, and the pause before a failed removal is repeated.
pub const EXPIRY_STEP_MAX_MS: u64 = 600_000;

/// The leader's next task for an environment that expires.
#[derive(Debug)]
pub enum Expiry {
    /// Record the time that was watched.
    Count(Transaction),
    /// Submit this removal as [`super::ClusterAuthority::Confined`].
    Remove(ReleaseRequest),
}

/// Returns the next task, after the leader has watched this state of an environment for `watched_ms`.
/// `id` is a random ID for a request.
pub fn expiry(
    application: &str,
    stored: &Stored<Target>,
    watched_ms: u64,
    id: u64,
) -> Option<Expiry> {
    let environment = stored.record.environment.as_ref()?;
    let lifetime_ms = environment.lifetime_ms()?;
    if stored.record.is_active() {
        return None;
    }

    let idle_ms = environment.idle_ms.saturating_add(watched_ms);
    if idle_ms >= lifetime_ms {
        let application = application.to_owned();
        let intent = Intent::Remove { volumes: true, has_events: false };
        return Some(Expiry::Remove(ReleaseRequest {
            application,
            id,
            dry_run: false,
            intent,
            seen: None,
        }));
    }
    if watched_ms < (lifetime_ms / STEPS).min(EXPIRY_STEP_MAX_MS) {
        return None;
    }

    let mut target = stored.record.clone();
    target.environment.as_mut()?.idle_ms = idle_ms;

    let mut txn = guarded(application, Some(stored));
    txn.changes.push(put_target(application, &target));
    Some(Expiry::Count(txn))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::releases::Environment;

    const DAY_MS: u64 = 86_400_000;

    fn preview() -> Environment {
        Environment {
            project: "shop".into(),
            name: "pr-7".into(),
            expires_after_ms: Some(DAY_MS),
            ..Environment::default()
        }
    }

    fn task(environment: Environment, watched_ms: u64) -> Option<Expiry> {
        let record = Target { environment: Some(environment), ..Target::default() };
        expiry("shop-pr-7", &Stored { record, created: 1, modified: 1, session: 0 }, watched_ms, 1)
    }

    #[test]
    fn only_watched_time_counts() {
        // Its deployment seems to have been in 1970.
        assert!(task(preview(), EXPIRY_STEP_MAX_MS - 1).is_none());
        assert!(matches!(task(preview(), DAY_MS - 1), Some(Expiry::Count(_))));

        let old = Environment { idle_ms: DAY_MS - 5, deployed_ms: u64::MAX, ..preview() };
        assert!(task(old.clone(), 4).is_none());
        assert!(matches!(task(old, 5), Some(Expiry::Remove(_))));
    }

    #[test]
    fn production_and_protected_environments_never_expire() {
        assert!(task(Environment { name: "production".into(), ..preview() }, u64::MAX).is_none());
        assert!(task(Environment { is_protected: true, ..preview() }, u64::MAX).is_none());
        assert!(task(Environment { expires_after_ms: None, ..preview() }, u64::MAX).is_none());
    }
}
