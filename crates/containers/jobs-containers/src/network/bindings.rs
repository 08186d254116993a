//! The addresses that a container's name server has given out, each with its name.
//!
//! A program may keep an address for ever. So the keeper records each in a file, from which the agent
//! makes the router forward it once the name leads elsewhere.
//!
//! **Invariants**
//! - An address is in the file before the container learns it.
//! - While the container runs, an address passes to another name only if both lead to it.

use super::zones::{ServiceName, Zones};
use serde::{Deserialize, Serialize};
use std::io::{self, ErrorKind};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use synod_jobs_relay::Route;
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

/// The answer for a name.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Resolution {
    /// The containers' own addresses.
    Direct(Vec<Ipv4Addr>),
    Virtual,
    /// Nothing runs, and neither the node nor the container has had an address for the name.
    Vacant,
    /// These must be recorded first.
    Unbound(Vec<Binding>),
}

/// Orders the names that lead to one container. The narrowest decides where its address is forwarded, so
/// that a call for one replica never reaches another.
fn breadth(name: &ServiceName) -> (bool, usize) {
    let is_of_replica = name.endpoints.iter().any(|endpoint| endpoint.route == Route::Replica);
    (!is_of_replica, name.endpoints.len())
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

    /// Decides what a name resolves to.
    pub(super) fn resolve(&self, name: &ServiceName, zones: &Zones) -> Resolution {
        if !name.resolves_directly {
            return Resolution::Virtual;
        }

        let mut addresses = Vec::new();
        let mut unbound = Vec::new();
        for (address, job) in name.containers() {
            addresses.push(address);

            let is_due = match self.get(address) {
                None => true,
                Some(binding) if binding.name == name.address => false,
                Some(binding) => match zones.name(binding.name) {
                    Some(other) if other.leads_to(address) => breadth(name) < breadth(other),
                    // The router takes this address to the instances of the other name.
                    _ => return Resolution::Virtual,
                },
            };
            if is_due {
                unbound.push(Binding { address, name: name.address, job: job.to_owned() });
            }
        }

        if addresses.is_empty() {
            // A task that restarts gets its address again.
            let last = self.0.iter().rfind(|binding| binding.name == name.address);
            return last.map_or(Resolution::Vacant, |last| Resolution::Direct(vec![last.address]));
        }

        match unbound.len() {
            0 => Resolution::Direct(addresses),
            count if self.0.len() + count > BINDINGS_MAX => Resolution::Virtual,
            _ => Resolution::Unbound(unbound),
        }
    }

    /// Returns these bindings with more, which replace those of the same addresses.
    pub(super) fn with(&self, added: Vec<Binding>) -> Bindings {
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
    use crate::{Endpoint, Zone};
    use std::sync::Arc;

    const FIRST: Ipv4Addr = Ipv4Addr::new(10, 72, 2, 3);
    const SECOND: Ipv4Addr = Ipv4Addr::new(10, 72, 4, 3);

    fn name(index: u8, route: Route, containers: &[Ipv4Addr]) -> ServiceName {
        let endpoint = |address: &Ipv4Addr| Endpoint {
            container: Some(*address),
            route,
            ..Endpoint::default()
        };
        let endpoints = containers.iter().map(endpoint).collect();
        ServiceName {
            resolves_directly: true,
            ..ServiceName::new([10, 79, 0, index].into(), endpoints)
        }
    }

    /// Resolves the first of a network's names, and records what it takes.
    fn resolve(bindings: &mut Bindings, names: &[&ServiceName]) -> Resolution {
        let named = names.iter().map(|name| (name.address.to_string(), (*name).clone()));
        let zones = Zones(vec![Arc::new(Zone { names: named.collect(), ..Zone::default() })]);

        if let Resolution::Unbound(added) = bindings.resolve(names[0], &zones) {
            *bindings = bindings.with(added);
        }
        bindings.resolve(names[0], &zones)
    }

    #[test]
    fn name_resolves_to_its_containers_and_to_the_last_one_while_none_runs() {
        let mut bindings = Bindings::default();
        let mut web = |containers| resolve(&mut bindings, &[&name(20, Route::Any, containers)]);

        assert_eq!(web(&[]), Resolution::Vacant);
        assert_eq!(web(&[FIRST]), Resolution::Direct(vec![FIRST]));
        assert_eq!(web(&[FIRST, SECOND]), Resolution::Direct(vec![FIRST, SECOND]));
        assert_eq!(web(&[]), Resolution::Direct(vec![SECOND]));
    }

    #[test]
    fn address_that_has_gone_to_another_service_keeps_its_meaning() {
        let mut bindings = Bindings::default();
        resolve(&mut bindings, &[&name(20, Route::Any, &[FIRST])]);

        let shop = name(20, Route::Any, &[SECOND]);
        let blog = name(21, Route::Any, &[FIRST]);

        assert_eq!(resolve(&mut bindings, &[&blog, &shop]), Resolution::Virtual);
        assert_eq!(resolve(&mut bindings, &[&blog]), Resolution::Virtual);
        assert_eq!(bindings.name_of(FIRST), shop.address);
    }

    #[test]
    fn address_follows_its_replica_rather_than_its_service() {
        let service = name(20, Route::Any, &[FIRST]);
        let replica = name(21, Route::Replica, &[FIRST]);
        let mut bindings = Bindings::default();

        for names in [[&service, &replica], [&replica, &service], [&service, &replica]] {
            assert_eq!(resolve(&mut bindings, &names), Resolution::Direct(vec![FIRST]));
        }
        assert_eq!(bindings.name_of(FIRST), replica.address);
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
