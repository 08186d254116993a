//! A container's own names, and the files through which it resolves others.

use super::{Admission, DNS_ADDRESS, Endpoint, Membership, Services};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// Files in the bundle.
pub(super) const HOSTS: &str = "hosts";
pub(super) const HOSTNAME: &str = "hostname";
pub(super) const RESOLV_CONF: &str = "resolv.conf";
const TABLE: &str = "names.json";
const NEW_TABLE: &str = "names.json.new";
/// The maximum number of service names in a container's table over its lifetime.
const NAMES_MAX: usize = 4_096;
/// The addresses in a container that release 0.3 started: its own, and that of its first name.
const OLD_ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 19, 255, 100);
const FIRST_VIRTUAL_ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 19, 0, 1);

/// The names of one container. The agent writes the table, and the keeper reads it.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct NameTable {
    /// The names that resolve to the container itself, so that it can listen on them and check
    /// them before it is healthy.
    #[serde(rename = "own")]
    pub(super) own_names: Vec<String>,
    /// Its address, and the networks whose names it resolves.
    #[serde(default)]
    pub membership: Option<Membership>,
    /// The other names of a container without a `membership`, which release 0.3 started. The position
    /// determines the virtual address. Programs cache addresses, so entries are only ever appended.
    services: Vec<(String, Vec<Endpoint>)>,
    /// The entries of `services` that no longer resolve.
    #[serde(default)]
    retired: BTreeSet<String>,
    /// Names with fixed addresses, as (name, address).
    #[serde(default)]
    pub(super) extra_hosts: Vec<(String, String)>,
    /// Whether the container has a name server. One that release 0.2 started has none, and finds the
    /// services in its `/etc/hosts`. Any other container may edit that file.
    #[serde(default)]
    has_dns: bool,
    /// An agent of release 0.2 drops this field, so the relay accepts clear text after a downgrade.
    #[serde(default)]
    pub admission: Option<Admission>,
}

impl NameTable {
    /// Writes a new container's name resolution files into its bundle `dir`.
    pub fn create(
        dir: &Path,
        hostname: &str,
        names: &[String],
        extra_hosts: &[(String, String)],
        membership: Option<Membership>,
    ) -> io::Result<NameTable> {
        let host_conf = fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
        write_in_place(dir.join(RESOLV_CONF), &resolv_conf(&host_conf))?;
        write_in_place(dir.join(HOSTNAME), &format!("{hostname}\n"))?;
        let own_names = [hostname.to_owned()].into_iter().chain(names.iter().cloned()).collect();
        let extra_hosts = extra_hosts.to_vec();
        let table =
            NameTable { own_names, membership, extra_hosts, has_dns: true, ..NameTable::default() };
        write_in_place(dir.join(HOSTS), &table.hosts())?;
        table.save(dir)?;
        Ok(table)
    }

    /// Reads the table from a bundle.
    pub fn load(dir: &Path) -> io::Result<NameTable> {
        Ok(serde_json::from_slice(&fs::read(dir.join(TABLE))?)?)
    }

    /// Writes the table.
    pub fn save(&self, dir: &Path) -> io::Result<()> {
        // The relay must know an address before the container can resolve a name to it.
        fs::write(dir.join(NEW_TABLE), serde_json::to_vec(self)?)?;
        fs::rename(dir.join(NEW_TABLE), dir.join(TABLE))?;
        if self.has_dns { Ok(()) } else { write_in_place(dir.join(HOSTS), &self.hosts()) }
    }

    /// Returns this table with the instances of `services`, and with any new names.
    pub fn with_services(&self, services: &Services) -> NameTable {
        let existing_names = || self.services.iter().map(|(name, _)| name);
        let taken = BTreeSet::from_iter(existing_names().chain(&self.own_names));
        let is_new = |name: &&String| !taken.contains(name);
        let names = existing_names().chain(services.keys().filter(is_new)).take(NAMES_MAX);
        let entry = |name: &String| (name.clone(), services.get(name).cloned().unwrap_or_default());
        let own_names = self.own_names.clone();
        let extra_hosts = self.extra_hosts.clone();
        let retired =
            existing_names().filter(|name| !services.contains_key(*name)).cloned().collect();
        let services = names.map(entry).collect();
        let admission = self.admission.clone();
        let membership = self.membership.clone();
        NameTable { own_names, membership, services, retired, extra_hosts, admission, ..*self }
    }

    /// Returns the name that has a virtual address, and the healthy instances behind it.
    pub(super) fn service(&self, address: Ipv4Addr) -> Option<(&str, &[Endpoint])> {
        let index = address.to_bits().checked_sub(FIRST_VIRTUAL_ADDRESS.to_bits())?;
        self.services.get(index as usize).map(|(name, instances)| (&**name, &**instances))
    }

    /// Returns each name of the container or of a service, with its address.
    fn addresses(&self) -> impl Iterator<Item = (Ipv4Addr, &String)> {
        let own = self.membership.as_ref().map_or(OLD_ADDRESS, |one| one.attachment.address);
        // The first is the host name. The others would hide the name server's longer answer.
        let finds_replicas = self.membership.as_ref().is_some_and(|member| member.finds_replicas);
        let listed = if finds_replicas { 1 } else { usize::MAX };
        let own_entries = self.own_names.iter().take(listed).map(move |name| (own, name));
        let addresses = (FIRST_VIRTUAL_ADDRESS.to_bits()..).map(Ipv4Addr::from_bits);
        own_entries.chain(addresses.zip(self.services.iter().map(|(name, _)| name)))
    }

    fn hosts(&self) -> String {
        let mut text = String::from("127.0.0.1 localhost\n::1 localhost ip6-localhost\n");
        text += &host_lines(&self.extra_hosts);
        text.extend(self.addresses().map(|(address, name)| format!("{address} {name}\n")));
        text
    }
}

/// Formats pairs of name and address as lines of `/etc/hosts`.
pub(super) fn host_lines(hosts: &[(String, String)]) -> String {
    hosts.iter().map(|(name, address)| format!("{address} {name}\n")).collect()
}

/// Overwrites a file in place, because the container's mount would not see a replacement. `text`
/// must start with the file's old contents, so that readers never see a partial file.
fn write_in_place(path: PathBuf, text: &str) -> io::Result<()> {
    let mut file = File::options().write(true).create(true).truncate(false).open(path)?;
    // The node's umask would hide it from a container whose user is not root.
    file.set_permissions(Permissions::from_mode(0o644))?;
    file.write_all(text.as_bytes())
}

/// Returns the machine's resolver settings with the container's own name server.
fn resolv_conf(host_conf: &str) -> String {
    let is_kept = |line: &&str| ["search", "domain", "options"].iter().any(|k| line.starts_with(k));
    let mut text = format!("nameserver {DNS_ADDRESS}\n");
    text.extend(host_conf.lines().filter(is_kept).flat_map(|line| [line, "\n"]));
    // As in Docker, a service's name is tried before the search domains are.
    if !text.contains("ndots:") {
        text += "options ndots:0\n";
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn services(names: &[&str]) -> Services {
        let endpoint =
            |name: &str| Endpoint { address: format!("{name}:1"), ..Endpoint::default() };
        names.iter().map(|name| (name.to_string(), vec![endpoint(name)])).collect()
    }

    #[test]
    fn name_keeps_its_address_when_others_are_added_or_removed() {
        let dir = tempfile::tempdir().unwrap();
        let table = NameTable::create(dir.path(), "web-0", &["web".into()], &[], None).unwrap();
        let first = NameTable { has_dns: false, ..table }.with_services(&services(&["db", "web"]));
        first.with_services(&services(&["cache"])).save(dir.path()).unwrap();
        let second = NameTable::load(dir.path()).unwrap();
        let hosts = fs::read_to_string(dir.path().join(HOSTS)).unwrap();
        assert!(hosts.starts_with(&first.hosts()), "{hosts}");
        assert!(
            hosts.ends_with("198.19.255.100 web\n198.19.0.1 db\n198.19.0.2 cache\n"),
            "{hosts}"
        );
        let count = |last: u8| Some(second.service(Ipv4Addr::new(198, 19, 0, last))?.1.len());
        assert_eq!([0, 1, 2, 3].map(count), [None, Some(0), Some(1), None]);
    }

    #[test]
    fn container_with_a_name_server_keeps_its_own_hosts_file() {
        let dir = tempfile::tempdir().unwrap();
        let table = NameTable::create(dir.path(), "web-0", &[], &[], None).unwrap();
        fs::write(dir.path().join(HOSTS), "edited").unwrap();
        table.with_services(&services(&["db"])).save(dir.path()).unwrap();
        assert_eq!(fs::read_to_string(dir.path().join(HOSTS)).unwrap(), "edited");
    }

    #[test]
    fn search_domains_are_kept_and_name_servers_replaced() {
        let machine = "# comment\nnameserver 127.0.0.53\nsearch example.com\n";
        assert_eq!(
            resolv_conf(machine),
            "nameserver 127.0.0.11\nsearch example.com\noptions ndots:0\n"
        );
    }
}
