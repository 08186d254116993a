//! The addresses that a container's name server has given out, each with its name.
//!
//! A program may keep an address for ever. So the keeper records each in a file, from which the agent
//! makes the router forward it once the name leads elsewhere.
//!
//! **Invariants**
//! - An address is in the file before the container learns it.
//! - While the container runs, an address passes to another name only if that is a name of the same job.

use super::zones::{Answer, Zones};
use serde::{Deserialize, Serialize};
use std::io::{self, ErrorKind};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use synod_jobs_router::replace_file;

/// The file in the bundle.
const FILE: &str = "bindings.json";
/// The most addresses that one container is given. Further names get their virtual addresses.
const BINDINGS_MAX: usize = 1_024;

/// An address that a container has got for a name. Later releases must be able to read it.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Binding {
    pub address: Ipv4Addr,
    /// The name's virtual address.
    pub name: Ipv4Addr,
    /// The job that had the address.
    pub job: String,
}

/// One container's bindings, oldest first.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Bindings(pub Vec<Binding>);

/// What must be recorded before a container gets a name's addresses.
#[derive(PartialEq, Eq, Debug, Default)]
pub(super) struct Additions {
    pub bindings: Vec<Binding>,
    /// Whether the router's rules may have to change before the first call.
    pub needs_rules: bool,
}

impl Bindings {
    /// Reads those of the container in a bundle.
    pub fn load(bundle: &Path) -> io::Result<Bindings> {
        match std::fs::read(bundle.join(FILE)) {
            Err(e) if e.kind() == ErrorKind::NotFound => Ok(Bindings::default()),
            read => Ok(serde_json::from_slice(&read?)?),
        }
    }

    fn get(&self, address: Ipv4Addr) -> Option<&Binding> {
        self.0.iter().find(|binding| binding.address == address)
    }

    /// Returns the virtual address of the name that an address stands for, or else the address itself.
    pub(super) fn name_of(&self, address: Ipv4Addr) -> Ipv4Addr {
        self.get(address).map_or(address, |binding| binding.name)
    }

    /// Returns what to record for the answer of the name with the virtual address `name`, or `None` if
    /// the container cannot be given that answer.
    pub(super) fn additions(
        &self,
        name: Ipv4Addr,
        answer: &Answer,
        zones: &Zones,
    ) -> Option<Additions> {
        // The narrowest name decides where an address is forwarded, so that a call for one replica never
        // reaches another.
        let is_narrower = |other: Ipv4Addr| {
            let other = zones.name(other).and_then(|other| other.answer.as_ref());
            other.is_none_or(|other| answer.wanted < other.wanted)
        };

        let mut additions = Additions::default();
        for container in &answer.containers {
            match self.get(container.address) {
                None => additions.needs_rules |= !container.is_routed,
                Some(known) if known.name == name && known.job == container.job => continue,
                // The router takes this address to the instances of the other name.
                Some(known) if known.name != name && known.job != container.job => return None,
                Some(known) if known.name != name && !is_narrower(known.name) => continue,
                Some(_) => additions.needs_rules = true,
            }

            let job = container.job.clone();
            additions.bindings.push(Binding { address: container.address, name, job });
        }

        (self.0.len() + additions.bindings.len() <= BINDINGS_MAX).then_some(additions)
    }

    /// Returns these bindings with more, which replace those of the same addresses.
    fn with(&self, added: Vec<Binding>) -> Bindings {
        let is_kept = |old: &&Binding| added.iter().all(|new| new.address != old.address);
        let kept = Vec::from_iter(self.0.iter().filter(is_kept).cloned());
        Bindings([kept, added].concat())
    }
}

/// The bindings of a keeper's container, as they are in its file.
pub(super) struct BindingLog {
    file: PathBuf,
    bindings: Mutex<Bindings>,
}

impl BindingLog {
    pub fn open(bundle: &Path) -> io::Result<BindingLog> {
        Ok(BindingLog { file: bundle.join(FILE), bindings: Mutex::new(Bindings::load(bundle)?) })
    }

    pub fn current(&self) -> MutexGuard<'_, Bindings> {
        self.bindings.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn record(&self, added: Vec<Binding>) -> io::Result<()> {
        let mut current = self.current();
        let next = current.with(added);

        replace_file(&self.file, &serde_json::to_vec(&next)?)?;
        *current = next;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Candidate, ServiceName, Zone};
    use std::sync::Arc;

    const FIRST: Ipv4Addr = Ipv4Addr::new(10, 72, 2, 3);
    const SECOND: Ipv4Addr = Ipv4Addr::new(10, 72, 4, 3);

    /// Returns a name for the containers of a job, of which only `FIRST` is routed.
    fn name(index: u8, job: &str, addresses: &[Ipv4Addr]) -> ServiceName {
        let candidate =
            |&address| Candidate { address, job: job.into(), is_routed: address == FIRST };
        let containers = addresses.iter().map(candidate).collect();

        let answer = Some(Answer { containers, wanted: addresses.len() });
        ServiceName { address: [10, 79, 0, index].into(), endpoints: Vec::new(), answer }
    }

    /// Records the first of a network's names. Returns whether that needs new rules.
    fn bind(bindings: &mut Bindings, names: &[&ServiceName]) -> Option<bool> {
        let named = names.iter().map(|name| (name.address.to_string(), (*name).clone()));
        let zones = Zones(vec![Arc::new(Zone { names: named.collect(), ..Zone::default() })]);

        let additions = bindings.additions(names[0].address, names[0].answer.as_ref()?, &zones)?;
        *bindings = bindings.with(additions.bindings);
        Some(additions.needs_rules)
    }

    #[test]
    fn only_a_new_address_that_is_not_routed_needs_rules() {
        let mut bindings = Bindings::default();
        let mut web = |addresses| bind(&mut bindings, &[&name(20, "web", addresses)]);

        assert_eq!(web(&[FIRST]), Some(false));
        assert_eq!(web(&[FIRST, SECOND]), Some(true));
        assert_eq!(web(&[FIRST, SECOND]), Some(false));
    }

    #[test]
    fn address_that_has_gone_to_another_service_keeps_its_meaning() {
        let mut bindings = Bindings::default();
        bind(&mut bindings, &[&name(20, "shop", &[FIRST])]);

        let shop = name(20, "shop", &[SECOND]);
        let blog = name(21, "blog", &[FIRST]);

        assert_eq!(bind(&mut bindings, &[&blog, &shop]), None);
        assert_eq!(bind(&mut bindings, &[&blog]), None);
        assert_eq!(bindings.name_of(FIRST), shop.address);
    }

    #[test]
    fn address_follows_its_replica_rather_than_its_service() {
        let service = name(20, "db", &[FIRST, SECOND]);
        let replica = name(21, "db", &[FIRST]);
        let mut bindings = Bindings::default();

        for names in [[&service, &replica], [&replica, &service], [&service, &replica]] {
            assert!(bind(&mut bindings, &names).is_some());
        }
        assert_eq!(bindings.name_of(FIRST), replica.address);
        assert_eq!(bindings.name_of(SECOND), service.address);
    }

    #[test]
    fn address_that_cannot_be_recorded_is_not_bound() {
        let dir = tempfile::tempdir().unwrap();
        let log = BindingLog::open(&dir.path().join("absent")).unwrap();

        let binding = Binding { address: FIRST, name: SECOND, job: "web".into() };
        assert!(log.record(vec![binding]).is_err());
        assert_eq!(*log.current(), Bindings::default());
    }
}
