//! Names the addresses to which a container connects.

use super::zones::Zones;
use super::{Bindings, NameTable, names};
use hickory_proto::op::Message;
use hickory_proto::rr::RData;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The file in the bundle that lists the latest answers, in the format of `/etc/hosts`.
const RESOLVED: &str = "resolved";
const ANSWERS_MAX: usize = 256;
/// The file in the bundle with the last address to which the container could not connect, and the
/// minimum time between two writes of it.
const UNREACHABLE: &str = "unreachable";
const UNREACHABLE_INTERVAL: Duration = Duration::from_secs(1);

/// The latest addresses that a container's name server has passed on, with the names asked for.
#[derive(Default)]
pub(super) struct Answers(Mutex<Vec<(Ipv4Addr, String)>>);

impl Answers {
    /// Records the addresses in a DNS response, in the bundle `dir`.
    pub fn record(&self, dir: &Path, response: &[u8]) {
        let Ok(response) = Message::from_vec(response) else { return };
        let Some(name) = response.queries.first().map(|query| query.name().to_ascii()) else {
            return;
        };
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        let mut answers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut has_changed = false;
        for record in &response.answers {
            if let RData::A(address) = &record.data
                && !answers.iter().any(|(known, _)| *known == address.0)
            {
                answers.insert(0, (address.0, name.clone()));
                answers.truncate(ANSWERS_MAX);
                has_changed = true;
            }
        }
        if has_changed {
            let lines = answers.iter().map(|(address, name)| format!("{address} {name}\n"));
            let temporary = dir.join(RESOLVED).with_extension("new");
            // Without the file, the series have addresses instead of names.
            let _ = fs::write(&temporary, String::from_iter(lines))
                .and_then(|()| fs::rename(&temporary, dir.join(RESOLVED)));
        }
    }
}

/// Records a container's failed connections, which end too soon for a sample of its sockets.
pub(super) struct Failures {
    file: PathBuf,
    next_write: Mutex<Instant>,
}

impl Failures {
    pub fn new(bundle: &Path) -> Failures {
        Failures { file: bundle.join(UNREACHABLE), next_write: Mutex::new(Instant::now()) }
    }

    pub fn record(&self, destination: SocketAddr) {
        let mut next_write = self.next_write.lock().unwrap_or_else(PoisonError::into_inner);
        if Instant::now() >= *next_write {
            *next_write = Instant::now() + UNREACHABLE_INTERVAL;
            // Without the file, a verdict names the caller instead of the host.
            let _ = fs::write(&self.file, destination.to_string());
        }
    }
}

/// Returns `HOST:PORT`, with the address's first name in the lines of `hosts`.
pub fn host_name(address: SocketAddr, hosts: &str) -> String {
    let name = hosts.lines().find_map(|line| {
        let mut words = line.split('#').next()?.split_whitespace();
        words.next()?.parse::<IpAddr>().ok().filter(|ip| *ip == address.ip()).and(words.next())
    });
    name.map_or_else(|| address.to_string(), |name| format!("{name}:{}", address.port()))
}

/// What is behind an address.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Destination<'a> {
    /// A service, by its job's name.
    Service(&'a str),
    /// A host outside the container's network.
    Host,
    /// The container itself, the cluster's own APIs, or a name without instances.
    Internal,
}

/// An isolated container's view of the network.
pub struct PeerNames {
    table: NameTable,
    zones: Zones,
    bindings: Bindings,
    /// Lines in the format of `/etc/hosts`.
    pub hosts: String,
}

impl PeerNames {
    /// Returns the network namespace of the container in a bundle.
    pub fn namespace(bundle: &Path) -> PathBuf {
        bundle.join(super::NAMESPACE_LINK)
    }

    /// Returns an address to which the container has failed to connect since the last call.
    pub fn take_unreachable(bundle: &Path) -> Option<SocketAddr> {
        let file = bundle.join(UNREACHABLE);
        let address = fs::read_to_string(&file).ok()?.parse().ok()?;
        fs::remove_file(file).ok().map(|()| address)
    }

    /// Reads the names from a bundle. The container can write its own `/etc/hosts`, so that is not used.
    pub fn load(bundle: &Path) -> PeerNames {
        let table = NameTable::load(bundle).unwrap_or_default();
        let resolved = fs::read_to_string(bundle.join(RESOLVED)).unwrap_or_default();
        let zones = table.membership.as_ref().and_then(|one| one.zones().ok()).unwrap_or_default();
        let bindings = Bindings::load(bundle).unwrap_or_default();
        PeerNames {
            hosts: names::host_lines(&table.extra_hosts) + &resolved,
            table,
            zones,
            bindings,
        }
    }

    /// Returns what is behind an address.
    pub fn destination(&self, address: IpAddr) -> Destination<'_> {
        let range = self.table.membership.as_ref().map(|one| one.attachment.range.net());
        match address {
            IpAddr::V4(address) if range.is_some_and(|range| range.contains(&address)) => {
                let job = self.zones.job(self.bindings.name_of(address));
                job.or_else(|| self.zones.job(address))
                    .map_or(Destination::Internal, Destination::Service)
            }
            _ if address.is_loopback() => Destination::Internal,
            _ => Destination::Host,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hickory_proto::op::{OpCode, Query};
    use hickory_proto::rr::{Name, Record, RecordType};

    #[test]
    fn address_gets_the_name_that_was_asked_for() {
        let name = |text: &str| Name::from_ascii(text).unwrap();
        let mut response = Message::response(1, OpCode::Query);
        response.add_query(Query::query(name("Pay.example."), RecordType::A));
        let address = RData::A(Ipv4Addr::new(203, 0, 113, 9).into());
        response.answers.push(Record::from_rdata(name("edge.cdn.example."), 60, address));
        let dir = tempfile::tempdir().unwrap();
        Answers::default().record(dir.path(), &response.to_vec().unwrap());
        assert_eq!(PeerNames::load(dir.path()).hosts, "203.0.113.9 pay.example\n");
    }
}
