//! The paths, services and settings of a machine. The paths and units are those of the Debian
//! package, so that the package can be installed before or after, and the manual applies to both.

use serde::{Deserialize, Serialize};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use synod_join::messages::{CLIENT_PORT, PEER_PORT, first_port};

pub const BINARY: &str = "/usr/bin/synod";
/// The binary that `synod upgrade` has replaced.
pub const PREVIOUS_BINARY: &str = "/usr/lib/synod/synod.previous";
pub const UNIT_DIR: &str = "/usr/lib/systemd/system";
/// Stops the containers in order when the machine shuts down. The worker's unit starts it.
pub const SHUTDOWN_UNIT: &str = "synod-shutdown.service";
/// The stored [`Machine`]. It holds no secret.
pub const RECORD_FILE: &str = "/etc/synod/machine.json";
pub const CLUSTER_FILE: &str = "/etc/synod/cluster.pem";
pub const BACKUP_SETTINGS_FILE: &str = "/etc/synod/backup.env";
pub const BACKUP_KEY_FILE: &str = "/etc/synod/backup.key";
pub const NODE_DIR: &str = "/var/lib/synod";
pub const WORKER_DIR: &str = "/var/lib/synod-container-worker";
pub const BALANCER_DIR: &str = "/var/lib/synod-proxy";

pub const NODE_USER: &str = "synod";
/// The user of tasks that run outside containers.
const TASK_USER: &str = "synod-task";
pub const USERS: [&str; 3] = [NODE_USER, "synod-proxy", TASK_USER];

/// The balancer's status page.
pub const BALANCER_PAGES: SocketAddr = loopback(8404);
/// The balancer's internal listener. Its default, 8080, is the port that Compose files publish most.
const BALANCER_INTERNAL: SocketAddr = loopback(8403);
const NODE_HTTP: SocketAddr = loopback(7070);
pub const WORKER_PORT: u16 = 2378;
/// The object store's port in a new cluster. Compose files publish the customary one.
pub const S3_PORT: u16 = 2382;
/// The customary port. A cluster that was founded with it keeps it, for its firewalls and clients.
pub const EARLIER_S3_PORT: u16 = 9000;

/// The setting with which the first node creates the cluster, and its replacement afterwards.
pub const FOUNDING: &str = "initial-cluster-state = \"new\"";
pub const FOUNDED: &str = "initial-cluster-state = \"existing\"";

const fn loopback(port: u16) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), port)
}

/// A machine's place in its cluster, which later runs must keep.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Machine {
    /// The name of its node and its worker.
    pub name: String,
    /// The address at which the other machines reach it.
    pub address: IpAddr,
    /// Whether it has run `synod init` rather than `synod join`.
    pub is_founder: bool,
}

/// A process that systemd runs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Service {
    Node,
    Worker,
    Balancer,
}

impl Service {
    pub const ALL: [Service; 3] = [Service::Node, Service::Worker, Service::Balancer];

    pub fn unit(self) -> &'static str {
        match self {
            Service::Node => "synod.service",
            Service::Worker => "synod-container-worker.service",
            Service::Balancer => "synod-proxy.service",
        }
    }

    pub fn unit_file(self) -> String {
        format!("{UNIT_DIR}/{}", self.unit())
    }

    fn unit_text(self) -> &'static str {
        match self {
            Service::Node => include_str!("../../../../deploy/synod.service"),
            Service::Worker => include_str!("../../../../deploy/synod-container-worker.service"),
            Service::Balancer => include_str!("../../../../deploy/synod-proxy.service"),
        }
    }

    /// Returns the path and text of each unit that the service needs. Its own comes last, and so
    /// shows that all are written.
    pub fn unit_files(self) -> impl Iterator<Item = (String, &'static str)> {
        let text = include_str!("../../../../deploy/synod-shutdown.service");
        let shutdown =
            (self == Service::Worker).then(|| (format!("{UNIT_DIR}/{SHUTDOWN_UNIT}"), text));
        shutdown.into_iter().chain([(self.unit_file(), self.unit_text())])
    }

    pub fn settings_file(self) -> &'static str {
        match self {
            Service::Node => "/etc/synod/synod.toml",
            Service::Worker => "/etc/synod/worker.env",
            Service::Balancer => "/etc/synod/proxy.env",
        }
    }

    /// Returns the settings file as the package installs it.
    pub fn packaged_settings(self) -> &'static str {
        match self {
            Service::Node => include_str!("../../../../deploy/synod.toml"),
            Service::Worker => include_str!("../../../../deploy/worker.env"),
            Service::Balancer => include_str!("../../../../deploy/proxy.env"),
        }
    }

    /// Returns whether `text` sets only what the package's file sets. Earlier packages set less.
    pub fn is_packaged(self, text: &str) -> bool {
        fn settings(text: &str) -> impl Iterator<Item = &str> {
            text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'))
        }
        settings(text).all(|line| settings(self.packaged_settings()).any(|own| own == line))
    }

    /// Returns the addresses that the service listens on. `public` is from [`public_address`].
    pub fn listeners(self, address: IpAddr, public: IpAddr, s3_port: u16) -> Vec<SocketAddr> {
        let own = |port| SocketAddr::new(address, port);
        let public = |port| SocketAddr::new(public, port);
        match self {
            Service::Node => vec![
                own(CLIENT_PORT),
                loopback(CLIENT_PORT),
                own(PEER_PORT),
                own(s3_port),
                NODE_HTTP,
            ],
            Service::Worker => vec![own(WORKER_PORT)],
            Service::Balancer => vec![public(80), public(443), BALANCER_INTERNAL, BALANCER_PAGES],
        }
    }
}

impl Machine {
    /// Returns the address of the machine's node.
    pub fn endpoint(&self) -> String {
        SocketAddr::new(self.address, CLIENT_PORT).to_string()
    }

    /// Returns the value of `initial-cluster`.
    fn member_list(&self, peers: &[(String, String)]) -> String {
        let others = peers.iter().filter(|(name, _)| *name != self.name);
        let others: String = others.map(|(name, url)| format!("{name}={url},")).collect();
        let own = SocketAddr::new(self.address, PEER_PORT);
        // The other members choose their names, so the list may need escapes. JSON's are TOML's too.
        serde_json::json!(format!("{others}{}=https://{own}", self.name)).to_string()
    }

    /// Replaces the members in the node's settings, unless someone has given that line another form.
    pub fn with_peers(&self, settings: &str, peers: &[(String, String)]) -> String {
        const KEY: &str = "initial-cluster = ";
        let replace = |line: &str| match line.strip_prefix(KEY).map(serde_json::from_str::<String>)
        {
            Some(Ok(_)) => format!("{KEY}{}\n", self.member_list(peers)),
            _ => line.to_owned(),
        };
        settings.split_inclusive('\n').map(replace).collect()
    }

    /// Replaces the machine's `old` address in the URLs of the node's settings.
    pub fn with_address(&self, settings: &str, old: IpAddr) -> String {
        let [old, new] = [old, self.address].map(|address| match address {
            IpAddr::V4(address) => format!("//{address}:"),
            IpAddr::V6(address) => format!("//[{address}]:"),
        });
        settings.replace(&old, &new)
    }

    /// Returns the node's settings. `peers` has the other members' names and peer URLs.
    pub fn node_settings(&self, peers: &[(String, String)], s3_port: u16) -> String {
        let url = |port| format!("https://{}", SocketAddr::new(self.address, port));
        let name = &self.name;
        let client = url(CLIENT_PORT);
        let peer = url(PEER_PORT);
        let s3 = url(s3_port);
        let members = self.member_list(peers);
        let state = if self.is_founder { FOUNDING } else { FOUNDED };
        format!(
            r#"# This node's settings; `synod server --help` lists them all. `synod init` and `synod join` keep
# your changes. Apply them with `systemctl restart synod`, on one machine at a time.

name = "{name}"
data-dir = "{NODE_DIR}"
cluster-file = "{CLUSTER_FILE}"
listen-client-urls = "{client},https://127.0.0.1:{CLIENT_PORT}"
advertise-client-urls = "{client}"
listen-peer-urls = "{peer}"
listen-s3-urls = "{s3}"
initial-cluster = {members}
{state}

# The node shares its CPUs with containers, so it gets more time than the defaults allow.
heartbeat-ms = 100
election-ms = 1000
auto-compaction-s = 86400
"#
        )
    }
}

/// Returns the object store's port in a node's settings.
pub fn s3_port_in(settings: &str) -> Option<u16> {
    let value = settings.lines().find_map(|line| line.trim().strip_prefix("listen-s3-urls"))?;
    first_port(value.split(['"', '\'']).nth(1)?)
}

/// Returns the worker's settings.
pub fn worker_settings() -> String {
    let packaged = Service::Worker.packaged_settings();
    let node = Service::Node.settings_file();
    format!(
        "{packaged}
# These protect the cluster: docs/reference/machines.md#what-is-protected.
SYNOD_PRIVATE_PORTS=true
SYNOD_TASK_USER={TASK_USER}
# Jobs are not offered the memory that this node's cache of keys may take.
SYNOD_MEMBER_CONFIG={node}
"
    )
}

/// Returns the address of the balancer's public listeners. An IPv6 socket also accepts IPv4, unless the
/// kernel is set to `bindv6only`.
pub fn public_address(own: IpAddr, has_ipv6_route: bool, is_v6_only: bool) -> IpAddr {
    match own.is_ipv6() || has_ipv6_route && !is_v6_only {
        true => Ipv6Addr::UNSPECIFIED.into(),
        false => Ipv4Addr::UNSPECIFIED.into(),
    }
}

/// Returns the balancer's settings.
pub fn balancer_settings(public: IpAddr) -> String {
    let [http, https] = [80, 443].map(|port| SocketAddr::new(public, port));
    format!(
        r#"# Settings of synod-proxy.service: docs/reference/network.md. `synod init` and `synod join` keep your
# changes. Apply them with `systemctl restart synod-proxy`.

OPTIONS="--data-dir {BALANCER_DIR} --listen {BALANCER_INTERNAL} --public-listen {http} --https-listen {https}"
# The contact address for the Let's Encrypt account.
#SYNOD_ACME_EMAIL=ops@example.com
# The load balancers in front of this one, and whether they send the PROXY protocol.
#SYNOD_TRUSTED_PROXIES=192.0.2.0/24
#SYNOD_PROXY_PROTOCOL=true
"#
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_use_the_paths_of_the_layout() {
        for (service, dir) in Service::ALL.into_iter().zip([NODE_DIR, WORKER_DIR, BALANCER_DIR]) {
            let unit = service.unit_text();
            assert!(unit.contains(&format!("ExecStart={BINARY} ")), "{unit}");
            assert!(unit.contains(service.settings_file()), "{unit}");
            assert!(
                unit.contains(&format!("{}\n", dir.replace("/var/lib/", "StateDirectory="))),
                "{unit}"
            );
            let mut users = unit.lines().filter_map(|line| line.strip_prefix("User="));
            assert!(users.all(|user| USERS.contains(&user)), "{unit}");
        }
    }

    #[test]
    fn node_reads_the_backup_files_that_it_passes_to_new_members() {
        let passed = synod_join::messages::BACKUP_FILES
            .map(|name| CLUSTER_FILE.replace("cluster.pem", name));
        assert_eq!(passed, [BACKUP_SETTINGS_FILE, BACKUP_KEY_FILE]);
        assert!(
            Service::Node.unit_text().contains(&format!("EnvironmentFile=-{BACKUP_SETTINGS_FILE}"))
        );
    }

    #[test]
    fn only_settings_count_as_edits() {
        let packaged = Service::Worker.packaged_settings();
        assert!(Service::Worker.is_packaged(&format!("# A note.\n\n{packaged}")));
        assert!(!Service::Worker.is_packaged(&packaged.replace("#SYNOD_NAME", "SYNOD_NAME")));
        assert!(!Service::Balancer.is_packaged(&balancer_settings(Ipv4Addr::UNSPECIFIED.into())));
    }

    #[test]
    fn balancer_serves_ipv6_where_that_costs_no_ipv4() {
        let listens = |own: &str, has_ipv6_route, is_v6_only| {
            balancer_settings(public_address(own.parse().unwrap(), has_ipv6_route, is_v6_only))
        };
        assert!(listens("fd00::1", false, true).contains(" [::]:80 "));
        assert!(listens("10.0.0.1", true, false).contains(" [::]:443"));
        assert!(listens("10.0.0.1", true, true).contains(" 0.0.0.0:80 "));
        assert!(listens("10.0.0.1", false, false).contains(" 0.0.0.0:443"));
    }

    #[test]
    fn new_addresses_leave_the_other_settings_alone() {
        let at = |ip: &str| Machine {
            name: "b".into(),
            address: ip.parse().unwrap(),
            is_founder: false,
        };
        let old = at("10.0.0.1");
        let new = at("fd00::2");
        let peers = [("a".to_owned(), "https://10.0.0.11:2380".to_owned())];
        let edited =
            |machine: &Machine, peers| machine.node_settings(peers, S3_PORT) + "jobs = false";
        assert_eq!(new.with_address(&edited(&old, &peers), old.address), edited(&new, &peers));
        assert_eq!(new.with_peers(&edited(&new, &[]), &peers), edited(&new, &peers));
    }

    #[test]
    fn joining_node_lists_its_peers_and_never_founds_a_cluster() {
        let machine =
            Machine { name: "b".into(), address: "fd00::2".parse().unwrap(), is_founder: false };
        let text = machine.node_settings(&[("a\"".into(), "https://[fd00::1]:2380".into())], 9000);
        assert_eq!([&*text, Service::Node.packaged_settings()].map(s3_port_in), [Some(9000), None]);
        let members = r#"initial-cluster = "a\"=https://[fd00::1]:2380,b=https://[fd00::2]:2380""#;
        assert!(
            text.contains(members) && text.contains(FOUNDED) && !text.contains(FOUNDING),
            "{text}"
        );
    }
}
