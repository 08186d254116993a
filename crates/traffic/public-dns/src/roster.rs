//! Decides which machines are published. A machine leaves at once and returns slowly, so that one that
//! keeps failing stays out.

use crate::{Addresses, MachineState, MachineStatus, Presence, is_public};
use core::net::IpAddr;
use std::collections::{BTreeMap, BTreeSet};

/// The time for which a machine must serve before it is published. Each repeated loss doubles it.
const HOLD_S: u64 = 10;
const DOUBLINGS_MAX: u32 = 5;
/// The time without a change after which a machine's losses are forgotten.
const MEMORY_S: u64 = 900;

#[derive(Default)]
struct History {
    is_up: bool,
    changed_at: u64,
    admitted_at: u64,
    losses: u32,
}

/// The machines that one leader has seen.
#[derive(Default)]
pub struct Roster {
    machines: BTreeMap<String, History>,
    has_observed: bool,
}

impl Roster {
    /// Returns the machines that are up. `now` is in seconds of a steady clock.
    pub fn observe(
        &mut self,
        present: &[Presence],
        configured: &BTreeMap<String, Addresses>,
        withdrawn: &BTreeSet<String>,
        now: u64,
    ) -> BTreeMap<String, MachineStatus> {
        let mut up = BTreeMap::<String, Addresses>::new();
        for Presence { machine, address } in present {
            let is_usable = |ip: &IpAddr| is_public(*ip) && !ip.is_loopback();
            up.entry(machine.clone()).or_default().extend(address.filter(is_usable));
        }
        self.machines.retain(|name, history| {
            if now >= history.changed_at + MEMORY_S {
                history.losses = 0;
            }
            if history.is_up && !up.contains_key(name) {
                (history.is_up, history.changed_at) = (false, now);
                history.losses += u32::from(!withdrawn.contains(name));
            }
            history.is_up || history.losses > 0
        });
        // A new leader must not withdraw the machines that its predecessor has published.
        let hold_s = if std::mem::replace(&mut self.has_observed, true) { HOLD_S } else { 0 };
        let mut statuses = BTreeMap::new();
        for (name, own) in up {
            let history = self.machines.entry(name.clone()).or_default();
            if !history.is_up {
                (history.is_up, history.changed_at) = (true, now);
                let doublings = history.losses.saturating_sub(1).min(DOUBLINGS_MAX);
                history.admitted_at = now + (hold_s << doublings);
            }
            let addresses =
                configured.get(&name).filter(|set| !set.is_empty()).cloned().unwrap_or(own);
            let state = if addresses.is_empty() {
                MachineState::NoAddress
            } else if withdrawn.contains(&name) {
                MachineState::Withdrawn
            } else if now < history.admitted_at {
                MachineState::Returning
            } else {
                MachineState::Serving
            };
            statuses.insert(name, MachineStatus { state, addresses });
        }
        statuses
    }
}

/// Returns the addresses of the machines in the best state, since any machine is better than none.
pub(crate) fn best_addresses(machines: &BTreeMap<String, MachineStatus>) -> Addresses {
    let best = machines.values().map(|machine| machine.state).min();
    let chosen = machines.values().filter(|machine| Some(machine.state) == best);
    chosen.flat_map(|machine| machine.addresses.iter().copied()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each digit is a machine, and the end of its address.
    fn published(roster: &mut Roster, up: &str, withdrawn: &str, now: u64) -> String {
        let presence = |digit: char| Presence {
            machine: digit.into(),
            address: format!("192.0.2.{digit}").parse().ok(),
        };
        let present = Vec::from_iter(up.chars().map(presence));
        let withdrawn = withdrawn.chars().map(String::from).collect();
        let machines = roster.observe(&present, &BTreeMap::new(), &withdrawn, now);
        best_addresses(&machines).iter().filter_map(|ip| ip.to_string().pop()).collect()
    }

    #[test]
    fn machine_leaves_at_once_and_returns_ever_later_unless_it_is_the_last() {
        let mut roster = Roster::default();
        for (now, up, withdrawn, expected) in [
            (0, "12", "", "12"),
            (1, "1", "", "1"),
            (2, "12", "", "1"),
            (12, "12", "", "12"),
            (13, "1", "", "1"),
            (14, "12", "", "1"),
            (32, "12", "1", "2"),
            (33, "12", "", "1"),
            (34, "12", "", "12"),
            (1_000, "1", "1", "1"),
            (1_001, "12", "", "1"),
            (1_011, "12", "", "12"),
        ] {
            assert_eq!(published(&mut roster, up, withdrawn, now), expected, "at {now}");
        }
    }

    #[test]
    fn private_address_is_published_only_if_the_operator_gives_it() {
        let address = IpAddr::from([10, 0, 0, 1]);
        let present =
            ["a", "b"].map(|name| Presence { machine: name.into(), address: Some(address) });
        let configured = BTreeMap::from([("b".to_owned(), Addresses::from([address]))]);
        let machines = Roster::default().observe(&present, &configured, &BTreeSet::new(), 0);
        assert_eq!(
            [machines["a"].state, machines["b"].state],
            [MachineState::NoAddress, MachineState::Serving]
        );
    }
}
