//! Combines the destinations that were typed on this computer with the cluster's list. It is pure.
//!
//! **Invariant**: the cluster decides which machines exist. A computer that has been away only fills gaps
//! in the list, and neither brings a machine back nor replaces a newer destination.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use synod_join::machine_list::{Destination, ListedMachine, MachineList};

/// A context's knowledge of its cluster's machines.
#[derive(Serialize, Deserialize, Clone, PartialEq, Debug, Default)]
pub struct Inventory {
    /// The SSH destinations of the machines that were set up from here, by the machines' names.
    #[serde(default)]
    pub hosts: BTreeMap<String, String>,
    /// The cluster's list as it was last read, for when the cluster does not answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    machines: Option<MachineList>,
}

impl Inventory {
    pub fn new(hosts: BTreeMap<String, String>) -> Inventory {
        Inventory { hosts, machines: None }
    }

    fn listed(&self) -> impl Iterator<Item = (&String, &ListedMachine)> {
        self.machines.iter().flatten()
    }

    /// Takes the cluster's current list, and drops the destinations that it outdates.
    pub fn update(&mut self, current: MachineList) {
        let earlier = self.machines.take();

        self.hosts.retain(|name, typed| {
            let before = earlier.as_ref().and_then(|list| list.get(name));
            let Some(now) = current.get(name) else {
                // A machine goes on joining after its `machine add` was killed.
                return earlier.is_some() && before.is_none();
            };

            match &now.destination {
                Some(listed) => listed.as_str() == typed.as_str() || before == Some(now),
                None => before.is_none_or(|before| before.joined_ms == now.joined_ms),
            }
        });

        self.machines = Some(current);
    }

    pub fn forget(&mut self, name: &str) {
        self.hosts.remove(name);

        if let Some(list) = &mut self.machines {
            list.remove(name);
        }
    }

    /// Returns the destinations that the cluster lacks, and this computer has.
    pub fn contributions(&self) -> MachineList {
        let lacking = self.listed().filter(|(_, machine)| machine.destination.is_none());
        let filled = lacking.filter_map(|(name, machine)| {
            let typed = Destination::try_from(self.hosts.get(name)?.clone()).ok()?;
            Some((
                name.clone(),
                ListedMachine { joined_ms: machine.joined_ms, destination: Some(typed) },
            ))
        });

        filled.collect()
    }

    /// Returns the machines whose destination neither the cluster nor this computer has.
    pub fn without_destination(&self) -> Vec<String> {
        let known = self.destinations(None);
        self.listed()
            .map(|(name, _)| name)
            .filter(|name| !known.contains_key(*name))
            .cloned()
            .collect()
    }

    /// Returns the destinations by name, for a user who has logged in at `login`.
    pub fn destinations(&self, login: Option<&str>) -> BTreeMap<String, String> {
        let listed =
            self.listed().filter_map(|(name, machine)| Some((name, machine.destination.as_ref()?)));
        let listed = Vec::from_iter(listed);

        // A user whom the list does not name has a personal account, and no key for a colleague's.
        let login = login.and_then(|text| Destination::try_from(text.to_owned()).ok());
        let personal =
            login.filter(|login| listed.iter().all(|(_, other)| other.user() != login.user()));

        let mut all = self.hosts.clone();
        for (name, destination) in listed {
            let own = personal.as_ref().map(|login| destination.with_user_of(login));
            let chosen = own.as_ref().unwrap_or(destination);
            all.entry(name.clone()).or_insert_with(|| chosen.as_str().to_owned());
        }

        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(machines: &[(&str, u64, Option<&str>)]) -> MachineList {
        let entries = machines.iter().map(|&(name, joined_ms, text)| {
            let destination = text.map(|text| Destination::try_from(text.to_owned()).unwrap());
            (name.to_owned(), ListedMachine { joined_ms, destination })
        });

        entries.collect()
    }

    fn typed(names: &[&str]) -> Inventory {
        Inventory::new(
            names.iter().map(|&name| (name.to_owned(), format!("root@{name}"))).collect(),
        )
    }

    fn destinations(inventory: &Inventory, login: Option<&str>) -> Vec<String> {
        inventory.destinations(login).into_values().collect()
    }

    #[test]
    fn context_with_hosts_only_fills_gaps() {
        let mut inventory = typed(&["a", "moved", "removed"]);
        inventory.update(list(&[("a", 1, None), ("moved", 2, Some("root@new")), ("d", 3, None)]));

        assert_eq!(inventory.contributions(), list(&[("a", 1, Some("root@a"))]));
        assert_eq!(destinations(&inventory, None), ["root@a", "root@new"]);
        assert_eq!(inventory.without_destination(), ["d"]);
    }

    #[test]
    fn namesake_does_not_inherit_a_destination() {
        let mut inventory = typed(&["a"]);
        inventory.update(list(&[("a", 1, Some("root@a"))]));
        inventory.update(list(&[("a", 2, None)]));

        assert!(inventory.contributions().is_empty());
        assert_eq!(inventory.without_destination(), ["a"]);
    }

    #[test]
    fn machine_is_kept_while_it_joins_and_dropped_once_it_has_left() {
        let mut inventory = Inventory::default();
        inventory.update(list(&[]));
        inventory.hosts.insert("a".into(), "root@a".into());

        inventory.update(list(&[]));
        inventory.update(list(&[("a", 1, None)]));
        assert_eq!(inventory.contributions(), list(&[("a", 1, Some("root@a"))]));

        inventory.update(list(&[]));
        assert!(destinations(&inventory, None).is_empty());
    }

    #[test]
    fn colleague_with_a_personal_account_uses_it_everywhere() {
        let mut inventory = Inventory::default();
        inventory.update(list(&[("a", 1, Some("root@a")), ("b", 2, Some("ssh://admin@b:2222"))]));

        assert_eq!(destinations(&inventory, Some("bob@a")), ["bob@a", "ssh://bob@b:2222"]);
        for login in [None, Some("root@a"), Some("alias")] {
            assert_eq!(destinations(&inventory, login), ["root@a", "ssh://admin@b:2222"]);
        }
    }
}
