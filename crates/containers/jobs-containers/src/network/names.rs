//! A container's own names, and the files through which it resolves others.

use super::{Admission, DNS_ADDRESS, Membership};
use serde::{Deserialize, Serialize};
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// Files in the bundle.
pub(super) const HOSTS: &str = "hosts";
pub(super) const HOSTNAME: &str = "hostname";
pub(super) const RESOLV_CONF: &str = "resolv.conf";
const TABLE: &str = "names.json";
const NEW_TABLE: &str = "names.json.new";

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
    /// Names with fixed addresses, as (name, address).
    #[serde(default)]
    pub(super) extra_hosts: Vec<(String, String)>,
    #[serde(default)]
    pub admission: Option<Admission>,
    #[serde(flatten, skip_deserializing)]
    previous: PreviousFields,
}

/// The fields that the previous version expects in a table. Its keepers outlive an upgrade.
#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
struct PreviousFields {
    services: [(); 0],
    has_dns: bool,
}

impl Default for PreviousFields {
    fn default() -> PreviousFields {
        PreviousFields { services: [], has_dns: true }
    }
}

/// What a container adds to its `/etc/hosts`, and changes in its `/etc/resolv.conf`.
#[derive(Default)]
pub struct EtcSettings<'a> {
    /// Names with fixed addresses, as (name, address).
    pub extra_hosts: Vec<(String, String)>,
    /// The domain that completes its host name.
    pub domain: Option<&'a str>,
    /// Each of these lists replaces the machine's, unless it is empty.
    pub name_servers: &'a [IpAddr],
    pub search: &'a [String],
    pub options: &'a [String],
}

impl NameTable {
    /// Writes a new container's name resolution files into its bundle `dir`. One without a `membership`
    /// uses the machine's network.
    pub fn create(
        dir: &Path,
        hostname: &str,
        names: &[String],
        settings: &EtcSettings<'_>,
        membership: Option<Membership>,
    ) -> io::Result<NameTable> {
        let host_conf = fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
        write_in_place(
            dir.join(RESOLV_CONF),
            &resolv_conf(&host_conf, settings, membership.is_some()),
        )?;
        write_in_place(dir.join(HOSTNAME), &format!("{hostname}\n"))?;
        let own_names = [hostname.to_owned()].into_iter().chain(names.iter().cloned()).collect();
        let extra_hosts = settings.extra_hosts.clone();
        let table = NameTable { own_names, membership, extra_hosts, ..NameTable::default() };
        write_in_place(dir.join(HOSTS), &table.hosts(settings.domain))?;
        table.save(dir)?;
        Ok(table)
    }

    /// Reads the table from a bundle.
    pub fn load(dir: &Path) -> io::Result<NameTable> {
        Ok(serde_json::from_slice(&fs::read(dir.join(TABLE))?)?)
    }

    /// Writes the table.
    pub fn save(&self, dir: &Path) -> io::Result<()> {
        fs::write(dir.join(NEW_TABLE), serde_json::to_vec(self)?)?;
        fs::rename(dir.join(NEW_TABLE), dir.join(TABLE))
    }

    fn hosts(&self, domain: Option<&str>) -> String {
        let extra = host_lines(&self.extra_hosts);
        let Some(membership) = &self.membership else {
            return extra + &fs::read_to_string("/etc/hosts").unwrap_or_default();
        };

        let mut text = format!("127.0.0.1 localhost\n::1 localhost ip6-localhost\n{extra}");
        let address = membership.attachment.address;

        // `hostname -f` prints the first name on the first line that has the host name.
        if let Some((hostname, domain)) = self.own_names.first().zip(domain) {
            text += &format!("{address} {hostname}.{domain} {hostname}\n");
        }

        // The first is the host name. The others would hide the name server's longer answer.
        let listed = if membership.finds_replicas { 1 } else { usize::MAX };
        text.extend(self.own_names.iter().take(listed).map(|name| format!("{address} {name}\n")));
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

/// Returns the machine's resolver settings with the container's changes.
fn resolv_conf(host_conf: &str, settings: &EtcSettings<'_>, has_name_server: bool) -> String {
    let lines = |keywords: &[&str], own: &[String]| -> String {
        if !own.is_empty() {
            return format!("{} {}\n", keywords[0], own.join(" "));
        }
        let is_kept = |line: &&str| keywords.iter().any(|keyword| line.starts_with(keyword));
        host_conf.lines().filter(is_kept).flat_map(|line| [line, "\n"]).collect()
    };

    let mut text = match settings.name_servers {
        _ if has_name_server => format!("nameserver {DNS_ADDRESS}\n"),
        [] => lines(&["nameserver"], &[]),
        own => own.iter().map(|address| format!("nameserver {address}\n")).collect(),
    };
    text += &lines(&["search", "domain"], settings.search);
    text += &lines(&["options"], settings.options);

    // As in Docker, a service's name is tried before the search domains are.
    if has_name_server && !text.contains("ndots:") {
        text += "options ndots:0\n";
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_keeps_its_own_hosts_file() {
        let dir = tempfile::tempdir().unwrap();
        let table =
            NameTable::create(dir.path(), "web-0", &[], &EtcSettings::default(), None).unwrap();
        fs::write(dir.path().join(HOSTS), "edited").unwrap();
        table.save(dir.path()).unwrap();
        assert_eq!(fs::read_to_string(dir.path().join(HOSTS)).unwrap(), "edited");
    }

    #[test]
    fn table_has_the_fields_that_the_previous_version_needs() {
        let json = serde_json::to_value(NameTable::default()).unwrap();

        assert_eq!(json["services"], serde_json::json!([]));
        assert_eq!(json["has_dns"], true);
        assert_eq!(serde_json::from_value::<NameTable>(json).unwrap(), NameTable::default());
    }

    #[test]
    fn settings_of_a_container_replace_those_of_the_machine() {
        let machine = "nameserver 127.0.0.53\nsearch example.com\noptions edns0\n";
        let name_servers = &[IpAddr::from([192, 0, 2, 1])];
        let search = &["a.test".to_owned(), "b.test".to_owned()];
        let settings = EtcSettings { name_servers, search, ..EtcSettings::default() };

        assert_eq!(resolv_conf(machine, &EtcSettings::default(), false), machine);
        assert_eq!(
            resolv_conf(machine, &settings, false),
            "nameserver 192.0.2.1\nsearch a.test b.test\noptions edns0\n"
        );
        assert!(
            resolv_conf(machine, &settings, true).starts_with("nameserver 127.0.0.11\nsearch a")
        );
    }

    #[test]
    fn search_domains_are_kept_and_name_servers_replaced() {
        let machine = "# comment\nnameserver 127.0.0.53\nsearch example.com\n";
        assert_eq!(
            resolv_conf(machine, &EtcSettings::default(), true),
            "nameserver 127.0.0.11\nsearch example.com\noptions ndots:0\n"
        );
    }
}
