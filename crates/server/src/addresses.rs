//! Listen addresses and who may use them. This is the source for the listeners, the startup log,
//! the warning about open addresses and the manual's table.

use crate::Outcome;
use crate::places::{addresses, socket_file, urls};
use crate::settings::Settings;
use std::path::PathBuf;
use std::sync::Arc;
use synod_http::{Listen, Serves};
use synod_net::{Tls, TlsOptions};

/// A kind of listen address.
pub struct Kind {
    /// The setting, or the command and flag, that configures it.
    pub setting: &'static str,
    /// Default port.
    pub port: &'static str,
    /// The APIs served.
    pub serves: &'static str,
    /// The clients admitted.
    pub whom: &'static str,
}

const CLIENTS: &str = "listen-client-urls";
const PEOPLE: &str = "listen-http-urls";
const MONITORING: &str = "listen-metrics-urls";
const PEERS: &str = "listen-peer-urls";
const OBJECTS: &str = "listen-s3-urls";
const ZOOKEEPER: &str = "listen-zookeeper-urls";

/// All kinds of addresses that Synod listens on.
pub const KINDS: [Kind; 12] = [
    Kind {
        setting: CLIENTS,
        port: "2379",
        serves: "clients and the other nodes: gRPC, JSON and the pages below",
        whom: "users; without users, whoever has a certificate of `trusted-ca-file`; without both, everybody",
    },
    Kind {
        setting: PEOPLE,
        port: "7070",
        serves: "you and your monitoring: the same",
        whom: "the same",
    },
    Kind {
        setting: MONITORING,
        port: "none",
        serves: "your monitoring: `/metrics`, `/health`, `/livez` and `/readyz`, and nothing else",
        whom: "everybody",
    },
    Kind {
        setting: PEERS,
        port: "2380",
        serves: "the other nodes: the members' own protocol",
        whom: "whoever has a certificate of `peer-trusted-ca-file` or the cluster file; without both, everybody",
    },
    Kind {
        setting: OBJECTS,
        port: "none, 9000 is usual",
        serves: "S3 clients and the other nodes: [objects](../use/objects.md); below `/v2/` clients of \
                 [container images](../use/containers.md)",
        whom: "whoever signs with [a key pair](../use/objects.md#who-may-do-what)",
    },
    Kind {
        setting: ZOOKEEPER,
        port: "none, 2181 is usual",
        serves: "[ZooKeeper's clients](../use/zookeeper.md)",
        whom: "users, by their certificates alone; without users, as the first",
    },
    Kind {
        setting: "`synod cell create --port-offset`",
        port: "those of the first two, and the offset",
        serves: "one [cell](../use/cells.md), by etcd's API",
        whom: "as the first two",
    },
    Kind {
        setting: "`synod proxy --listen`",
        port: "8080",
        serves: "clients of [your services](../use/balancing.md)",
        whom: "everybody",
    },
    Kind {
        setting: "`synod proxy --public-listen`",
        port: "none",
        serves: "clients that you do not trust: [routes](../use/balancing.md#a-listener-for-the-public), \
                 and nothing else",
        whom: "everybody",
    },
    Kind {
        setting: "`synod proxy --pages`",
        port: "8404",
        serves: "its page and metrics, and Consul's API to read services; with `--register`, to register them",
        whom: "everybody",
    },
    Kind {
        setting: "`synod proxy --dns`",
        port: "8600",
        serves: "the names of services",
        whom: "everybody",
    },
    Kind {
        setting: "`synod worker --listen`",
        port: "2378",
        serves: "the nodes: what [jobs](../use/jobs.md) have written",
        whom: "whoever has a node's ticket for the task; without users, whoever has the key in its tasks' records",
    },
];

/// Paths served on metrics addresses. They reveal nothing about keys.
const HARMLESS: &[&str] = &["/metrics", "/health", "/livez", "/livez/", "/readyz", "/readyz/"];

/// The clients that have full access through an address.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Whom {
    Users,
    Certified,
    Everybody,
}

impl Whom {
    fn at(listen: &Listen, are_users: bool) -> Whom {
        match &listen.tls {
            _ if are_users => Whom::Users,
            Some(tls) if tls.demands() => Whom::Certified,
            _ => Whom::Everybody,
        }
    }

    fn words(self) -> &'static str {
        match self {
            Whom::Users => "users",
            Whom::Certified => "who has a certificate",
            Whom::Everybody => "everybody",
        }
    }
}

/// Logs each listen address and who may use it.
pub fn tell(settings: &Settings, listening: &[Listen], are_users: bool) {
    for listen in listening {
        let whom = match listen.serves {
            Serves::All => Whom::at(listen, are_users),
            Serves::Only(_) => Whom::at(listen, false),
        };
        told(listen.setting, &listen.address.to_string(), whom.words());
    }
    for file in settings.socket_files() {
        let whom = if are_users { Whom::Users.words() } else { "who may open the file" };
        told(CLIENTS, &file.to_string_lossy(), whom);
    }
    let whom = if is_peer_open(settings) { Whom::Everybody.words() } else { "members" };
    told(PEERS, &settings.listen_peer_urls, whom);
    if !settings.listen_s3_urls.is_empty() {
        let is_certified = settings.demands_certificates()
            && urls(&settings.listen_s3_urls).iter().all(|url| url.starts_with("https://"));
        let whom = match is_certified {
            true => "who has a certificate and a key pair",
            false => "who has a key pair",
        };
        told(OBJECTS, &settings.listen_s3_urls, whom);
    }
}

fn told(setting: &str, address: &str, whom: &str) {
    tracing::info!(setting, address, whom, "listening");
}

/// Returns whether anyone who reaches a peer address can impersonate a member.
fn is_peer_open(settings: &Settings) -> bool {
    let is_plain = urls(&settings.listen_peer_urls).iter().any(|url| url.starts_with("http://"));
    is_plain || settings.peer_auto_tls || settings.allow_plain
}

/// Returns the addresses that unintentionally give everyone read and write access: those reachable
/// from other machines, or open while another address requires authentication.
pub fn open_to_everybody(
    settings: &Settings,
    listening: &[Listen],
    are_users: bool,
) -> Vec<String> {
    if settings.allow_everybody {
        return Vec::new();
    }
    let all = || listening.iter().filter(|listen| listen.serves == Serves::All);
    let is_open = |listen: &&Listen| Whom::at(listen, are_users) == Whom::Everybody;
    let some_ask = all().any(|listen| !is_open(&listen));
    let open = all().filter(is_open);
    let open = open.filter(|listen| some_ask || !listen.address.ip().is_loopback());
    let mut found: Vec<String> =
        open.map(|listen| format!("{} ({})", listen.address, listen.setting)).collect();
    let peers = addresses(PEERS, &settings.listen_peer_urls).unwrap_or_default();
    if is_peer_open(settings) {
        let reached =
            peers.iter().filter(|address| are_users || some_ask || !address.ip().is_loopback());
        found.extend(reached.map(|address| format!("{address} ({PEERS})")));
    }
    found
}

/// Loads the TLS configuration, if certificates are configured.
fn tls(what: &str, options: TlsOptions) -> Outcome<Option<Arc<Tls>>> {
    let given = |path: &PathBuf| !path.as_os_str().is_empty();
    match (given(&options.cert), given(&options.key)) {
        (false, false) if given(&options.ca) => {
            Err(format!("{what}trusted-ca-file needs {what}cert-file and {what}key-file beside it"))
        }
        (false, false) => Ok(None),
        (true, true) => Tls::open(options).map(Some),
        _ => Err(format!("{what}cert-file and {what}key-file go together")),
    }
}

impl Settings {
    /// Returns the client listeners and their TLS configuration.
    pub fn listen(&self) -> Outcome<Vec<Listen>> {
        let mut on_ports = urls(&self.listen_client_urls);
        on_ports.retain(|url| socket_file(url).is_none());
        self.listen_on(&[
            (CLIENTS, &on_ports.join(","), Serves::All),
            (PEOPLE, &self.listen_http_urls, Serves::All),
            (MONITORING, &self.listen_metrics_urls, Serves::Only(HARMLESS)),
        ])
    }

    /// Returns the Unix sockets for local clients.
    pub fn socket_files(&self) -> Vec<PathBuf> {
        urls(&self.listen_client_urls).iter().filter_map(|url| socket_file(url)).collect()
    }

    /// Returns whether every `https://` client address requires a client certificate.
    fn demands_certificates(&self) -> bool {
        let ca = &self.trusted_ca_file;
        !ca.as_os_str().is_empty() && *ca != self.cluster_file && !self.allow_plain
    }

    /// Returns the S3 listeners.
    pub fn listen_s3(&self) -> Outcome<Vec<Listen>> {
        self.listen_on(&[(OBJECTS, &self.listen_s3_urls, Serves::All)])
    }

    /// Returns the ZooKeeper listeners.
    pub fn listen_zookeeper(&self) -> Outcome<Vec<Listen>> {
        self.listen_on(&[(ZOOKEEPER, &self.listen_zookeeper_urls, Serves::All)])
    }

    fn listen_on(&self, lists: &[(&'static str, &String, Serves)]) -> Outcome<Vec<Listen>> {
        let options = TlsOptions {
            cert: self.cert_file.clone(),
            key: self.key_file.clone(),
            dialling: None,
            ca: self.trusted_ca_file.clone(),
            crl: self.client_crl_file.clone(),
            names: Vec::new(),
            hosts: self.client_cert_allowed_hostname.value().clone(),
            protocols: vec!["h2", "http/1.1"],
            strength: self.strength(),
            nameless: !self.client_cert_users,
            optional: self.trusted_ca_file == self.cluster_file,
            unproven: false,
            allow_plain: self.allow_plain,
        };
        let tls = tls("", options)?;
        let mut all = Vec::new();
        for (what, list, serves) in lists {
            for (address, url) in addresses(what, list)?.into_iter().zip(urls(list)) {
                let tls = match (url.starts_with("https://"), &tls) {
                    (false, _) => None,
                    (true, Some(tls)) => Some(tls.clone()),
                    (true, None) => {
                        return Err(format!("{what}: {url} needs cert-file and key-file"));
                    }
                };
                all.push(Listen { address, tls, setting: what, serves: *serves });
            }
        }
        Ok(all)
    }

    /// Returns the TLS configuration for peer connections.
    pub(crate) fn peer_tls(&self) -> Outcome<Option<Arc<Tls>>> {
        let secure = urls(&self.listen_peer_urls).iter().any(|url| url.starts_with("https://"));
        let (cert, key) = (&self.peer_client_cert_file, &self.peer_client_key_file);
        let dialling = match (cert.as_os_str().is_empty(), key.as_os_str().is_empty()) {
            (true, true) => None,
            (false, false) => Some((cert.clone(), key.clone())),
            _ => return Err("peer-client-cert-file and peer-client-key-file go together".into()),
        };
        let options = TlsOptions {
            dialling,
            cert: self.peer_cert_file.clone(),
            key: self.peer_key_file.clone(),
            ca: self.peer_trusted_ca_file.clone(),
            crl: self.peer_crl_file.clone(),
            names: self.peer_cert_allowed_cn.value().clone(),
            hosts: self.peer_cert_allowed_hostname.value().clone(),
            strength: self.strength(),
            unproven: self.peer_auto_tls,
            allow_plain: self.allow_plain,
            ..TlsOptions::default()
        };
        match (secure, tls("peer-", options)?) {
            (true, None) => {
                Err("listen-peer-urls: https:// needs peer-cert-file, peer-key-file and \
                                 peer-trusted-ca-file"
                    .into())
            }
            (true, tls)
                if self.peer_auto_tls || !self.peer_trusted_ca_file.as_os_str().is_empty() =>
            {
                Ok(tls)
            }
            (true, _) => Err("peer-trusted-ca-file is not given: whoever reaches this port could \
                              speak as a member"
                .into()),
            (false, _) => Ok(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_has_the_table() {
        let path =
            std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/http.md");
        let page = std::fs::read_to_string(&path).expect("the page");
        let head =
            "| setting | port | who uses it, and for what | it answers to |\n|---|---|---|---|\n";
        let row = |kind: &Kind| {
            let setting = match kind.setting.starts_with('`') {
                true => kind.setting.to_owned(),
                false => format!("`{}`", kind.setting),
            };
            format!("| {setting} | {} | {} | {} |\n", kind.port, kind.serves, kind.whom)
        };
        let table = KINDS.iter().map(row).fold(head.to_owned(), |table, row| table + &row);
        let (before, rest) = page.split_once("\n| setting |").expect("the table's head");
        let (_, after) = rest.split_once("\n\n").expect("the table's end");
        let written = format!("{before}\n{table}\n{after}");
        if std::env::var_os("SYNOD_REWRITE").is_some() {
            std::fs::write(&path, &written).expect("written");
        } else {
            assert_eq!(written, page, "run again with SYNOD_REWRITE=1");
        }
    }

    #[tokio::test]
    async fn what_is_open_without_a_word_is_named() {
        let open = |change: &dyn Fn(&mut Settings), are_users: bool| {
            let mut settings = Settings::default();
            change(&mut settings);
            settings.complete();
            let listening = settings.listen().expect("addresses");
            open_to_everybody(&settings, &listening, are_users)
        };
        assert_eq!(open(&|_| {}, false), [""; 0]);
        let everywhere = |s: &mut Settings| {
            s.listen_client_urls = "http://0.0.0.0:2379".into();
            s.listen_peer_urls = "http://0.0.0.0:2380".into();
            s.listen_metrics_urls = "http://0.0.0.0:2381".into();
        };
        let both = ["0.0.0.0:2379 (listen-client-urls)", "0.0.0.0:2380 (listen-peer-urls)"];
        assert_eq!(open(&everywhere, false), both);
        assert_eq!(open(&everywhere, true), both[1..]);
        let meant = |s: &mut Settings| {
            everywhere(s);
            s.allow_everybody = true;
        };
        assert_eq!(open(&meant, false), [""; 0]);
    }
}
