//! Decides whether a service's requests wait for a planned restart. It does no I/O.
//!
//! **Invariants**
//! - A hold begins only when a healthy instance announces its successor, so a crash holds nothing.
//! - It ends once an instance serves, a successor fails, or its time is up.

use synod_base::Tick;
use synod_jobs_relay::REPLACED_TAG;
use synod_kv_coordination::Instance;

/// How far the replacement of a service's last serving instance has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Hold {
    #[default]
    None,
    /// The old instance finishes its requests.
    Draining,
    /// It has left. `successor` is the session of an instance that has yet to pass its first check.
    Vacant { since: Tick, successor: Option<i64> },
}

impl Hold {
    /// Returns the state for a new list of the service's instances.
    pub fn next(self, instances: &[Instance], now: Tick) -> Hold {
        let active = || instances.iter().filter(|one| one.is_active());
        if active().any(|one| one.record.weight != Some(0)) {
            return Hold::None;
        }
        let is_replaced = |one: &Instance| one.record.tags.iter().any(|tag| tag == REPLACED_TAG);
        if active().any(is_replaced) || self == Hold::Draining && instances.iter().any(is_replaced)
        {
            return Hold::Draining;
        }
        let mut starting =
            instances.iter().filter(|one| one.record.healthy.is_none()).map(|one| one.session);
        match self {
            Hold::Draining => Hold::Vacant { since: now, successor: starting.next() },
            Hold::Vacant { since, successor: None } => {
                Hold::Vacant { since, successor: starting.next() }
            }
            Hold::Vacant { successor: Some(known), .. } if starting.any(|one| one == known) => self,
            _ => Hold::None,
        }
    }

    /// Returns how much longer requests are held, if a successor gets `limit_ms` to become healthy.
    pub fn left_ms(self, limit_ms: u64, now: Tick) -> u64 {
        match self {
            Hold::None => 0,
            Hold::Draining => limit_ms,
            Hold::Vacant { since, .. } => limit_ms.saturating_sub(now.since(since)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_kv_coordination::{InstanceRecord, ServiceMode};

    /// An instance is healthy (h), starting (s, t), draining (d), or replaced while healthy (r) or failing (f).
    fn instance(state: char) -> Instance {
        let record = InstanceRecord {
            mode: ServiceMode::ActiveActive,
            healthy: (!"st".contains(state)).then_some(state != 'f'),
            active: "hdr".contains(state),
            weight: "drf".contains(state).then_some(0),
            tags: Vec::from_iter("rf".contains(state).then(|| REPLACED_TAG.into())),
            ..InstanceRecord::default()
        };
        Instance { record, session: state as i64, ..Instance::default() }
    }

    #[test]
    fn only_the_announced_replacement_of_a_working_service_is_awaited() {
        for (case, tables, expected) in [
            ("an update", "h,r,,s,h,", "033200"),
            ("a crash", "h,,s", "000"),
            ("a stop", "h,d,", "000"),
            ("a successor that crashes", "r,s,,t", "3300"),
            ("a crash between two tables", "r,s,t", "330"),
            ("a successor that never serves", "r,,s,s,s,s", "332100"),
            ("an update during an outage", "f,,s", "000"),
            ("a check that fails during the drain", "r,f,,s", "3332"),
            ("another instance that serves", "hr,h,", "000"),
        ] {
            let mut hold = Hold::None;
            let mut left = String::new();
            for (now, table) in (1..).map(Tick).zip(tables.split(',')) {
                hold = hold.next(&Vec::from_iter(table.chars().map(instance)), now);
                left += &hold.left_ms(3, now).to_string();
            }
            assert_eq!(left, expected, "{case}");
        }
    }
}
