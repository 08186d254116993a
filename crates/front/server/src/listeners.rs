//! Listen addresses and who may use them. This is the source for the listeners, the startup log,
//! the warning about open addresses and the manual's table.

use crate::CliResult;
use crate::config::url_lists::{resolve_urls, socket_file, split_list};
use crate::settings::Settings;
use std::path::PathBuf;
use std::sync::Arc;
use synod_http::{ListenConfig, ServedPaths};
use synod_tls::{Tls, TlsOptions};

/// A kind of listen address.
pub struct ListenerKind {
    /// The setting, or the command and flag, that configures it.
    pub setting: &'static str,
    /// Default port.
    pub port: &'static str,
    /// The APIs served.
    pub apis: &'static str,
    /// The clients admitted.
    pub audience: &'static str,
}

const CLIENT_URLS: &str = "listen-client-urls";
const CONSUL_URLS: &str = "listen-consul-urls";
const HTTP_URLS: &str = "listen-http-urls";
const METRICS_URLS: &str = "listen-metrics-urls";
const PEER_URLS: &str = "listen-peer-urls";
const S3_URLS: &str = "listen-s3-urls";
const ZOOKEEPER_URLS: &str = "listen-zookeeper-urls";

/// All kinds of addresses that Synod listens on.
pub const LISTENER_KINDS: [ListenerKind; 14] = [
    ListenerKind {
        setting: CLIENT_URLS,
        port: "2379",
        apis: "the gRPC and JSON APIs and the HTTP paths listed below, for clients and other nodes",
        audience: "authenticated users. If the cluster has no users: clients with a certificate signed by `trusted-ca-file`, or everybody if that is not set",
    },
    ListenerKind {
        setting: HTTP_URLS,
        port: "7070",
        apis: "the same APIs and paths, for browsers and monitoring",
        audience: "the same clients as `listen-client-urls`",
    },
    ListenerKind {
        setting: METRICS_URLS,
        port: "none",
        apis: "only `/metrics`, `/health`, `/livez` and `/readyz`",
        audience: "everybody",
    },
    ListenerKind {
        setting: PEER_URLS,
        port: "2380",
        apis: "traffic between cluster members",
        audience: "peers with a certificate signed by the CA in `peer-trusted-ca-file` or `cluster-file`. If neither is set: everybody",
    },
    ListenerKind {
        setting: S3_URLS,
        port: "none (typically 9000)",
        apis: "the [S3 API](../replacing/s3.md) and, under `/v2/`, the registry for \
                 [container images](jobs.md#container-images)",
        audience: "requests signed with [an S3 key pair](s3.md#key-pairs-and-roles)",
    },
    ListenerKind {
        setting: ZOOKEEPER_URLS,
        port: "none (typically 2181)",
        apis: "[the ZooKeeper protocol](../replacing/zookeeper.md)",
        audience: "users, who must authenticate with a client certificate. If the cluster has no users: the same clients as `listen-client-urls`",
    },
    ListenerKind {
        setting: CONSUL_URLS,
        port: "none (typically 8500)",
        apis: "[the Consul API](../replacing/consul.md)",
        audience: "authenticated users. If the cluster has no users: the same clients as `listen-client-urls`",
    },
    ListenerKind {
        setting: "`synod keyspace cell create --port-offset`",
        port: "the client and HTTP ports plus the offset",
        apis: "etcd's API for one [cell](coordination.md#cells)",
        audience: "the same clients as `listen-client-urls`",
    },
    ListenerKind {
        setting: "`synod proxy --listen`",
        port: "8080",
        apis: "[your services](network.md)",
        audience: "everybody",
    },
    ListenerKind {
        setting: "`synod proxy --public-listen`",
        port: "none",
        apis: "only services that have a [route](network.md#a-listener-for-the-public), \
                 for untrusted clients",
        audience: "everybody",
    },
    ListenerKind {
        setting: "`synod proxy --https-listen`",
        port: "none",
        apis: "the same routes over [HTTPS](network.md#https)",
        audience: "everybody",
    },
    ListenerKind {
        setting: "`synod proxy --pages`",
        port: "8404",
        apis: "the status page, metrics, and Consul's service API (read-only unless `--register` is set)",
        audience: "everybody",
    },
    ListenerKind {
        setting: "`synod proxy --dns`",
        port: "8600",
        apis: "DNS for service names",
        audience: "everybody",
    },
    ListenerKind {
        setting: "`synod worker --listen`",
        port: "2378",
        apis: "the output of [jobs](jobs.md), which the nodes fetch from the worker",
        audience: "requests with a ticket (an access token) that a node issued for the task. If the cluster has no users: requests with the access key that is stored with the task",
    },
];

/// Paths served on metrics addresses. They reveal nothing about keys.
const PUBLIC_PATHS: &[&str] = &["/metrics", "/health", "/livez", "/livez/", "/readyz", "/readyz/"];

/// The clients that have full access through an address.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Audience {
    Users,
    Certified,
    Everybody,
}

impl Audience {
    fn for_listener(listen: &ListenConfig, auth_enabled: bool) -> Audience {
        match &listen.tls {
            _ if auth_enabled => Audience::Users,
            Some(tls) if tls.requires_client_cert() => Audience::Certified,
            _ => Audience::Everybody,
        }
    }

    fn description(self) -> &'static str {
        match self {
            Audience::Users => "users",
            Audience::Certified => "clients with a certificate",
            Audience::Everybody => "everybody",
        }
    }
}

/// Logs each listen address and who may use it.
pub fn log_listeners(settings: &Settings, listening: &[ListenConfig], auth_enabled: bool) {
    for listen in listening {
        let audience = match listen.served_paths {
            ServedPaths::All => Audience::for_listener(listen, auth_enabled),
            ServedPaths::Only(_) => Audience::for_listener(listen, false),
        };
        log_listener(listen.setting, &listen.address.to_string(), audience.description());
    }
    for file in settings.socket_files() {
        let audience = if auth_enabled {
            Audience::Users.description()
        } else {
            "clients that can open the socket file"
        };
        log_listener(CLIENT_URLS, &file.to_string_lossy(), audience);
    }
    let audience =
        if is_peer_open(settings) { Audience::Everybody.description() } else { "members" };
    log_listener(PEER_URLS, &settings.listen_peer_urls, audience);
    if !settings.listen_s3_urls.is_empty() {
        let is_certified = settings.requires_client_certs()
            && split_list(&settings.listen_s3_urls).iter().all(|url| url.starts_with("https://"));
        let audience = if is_certified {
            "clients with a certificate and an S3 key pair"
        } else {
            "clients with an S3 key pair"
        };
        log_listener(S3_URLS, &settings.listen_s3_urls, audience);
    }
}

fn log_listener(setting: &str, address: &str, whom: &str) {
    tracing::info!(setting, address, whom, "listening");
}

/// Returns whether anyone who reaches a peer address can impersonate a member.
fn is_peer_open(settings: &Settings) -> bool {
    let is_plain =
        split_list(&settings.listen_peer_urls).iter().any(|url| url.starts_with("http://"));
    is_plain || settings.peer_auto_tls || settings.allow_plain
}

/// Returns the addresses that unintentionally give everyone read and write access: those reachable
/// from other machines, or open while another address requires authentication.
pub fn exposed_addresses(
    settings: &Settings,
    listening: &[ListenConfig],
    auth_enabled: bool,
) -> Vec<String> {
    if settings.allow_everybody {
        return Vec::new();
    }
    let full_listeners =
        || listening.iter().filter(|listen| listen.served_paths == ServedPaths::All);
    let is_open = |listen: &&ListenConfig| {
        Audience::for_listener(listen, auth_enabled) == Audience::Everybody
    };
    let some_authenticate = full_listeners().any(|listen| !is_open(&listen));
    let open = full_listeners().filter(is_open);
    let open = open.filter(|listen| some_authenticate || !listen.address.ip().is_loopback());
    let mut found: Vec<String> =
        open.map(|listen| format!("{} ({})", listen.address, listen.setting)).collect();
    let peers = resolve_urls(PEER_URLS, &settings.listen_peer_urls).unwrap_or_default();
    if is_peer_open(settings) {
        let exposed_peers = peers
            .iter()
            .filter(|address| auth_enabled || some_authenticate || !address.ip().is_loopback());
        found.extend(exposed_peers.map(|address| format!("{address} ({PEER_URLS})")));
    }
    found
}

/// Loads the TLS configuration, if certificates are configured.
fn load_tls(setting_prefix: &str, options: TlsOptions) -> CliResult<Option<Arc<Tls>>> {
    let is_set = |path: &PathBuf| !path.as_os_str().is_empty();
    match (is_set(&options.cert), is_set(&options.key)) {
        (false, false) if is_set(&options.ca) => Err(format!(
            "{setting_prefix}trusted-ca-file needs {setting_prefix}cert-file and {setting_prefix}key-file as well"
        )),
        (false, false) => Ok(None),
        (true, true) => Tls::open(options).map(Some),
        _ => Err(format!(
            "{setting_prefix}cert-file and {setting_prefix}key-file must be set together"
        )),
    }
}

impl Settings {
    /// Returns the client listeners and their TLS configuration.
    pub fn listen(&self) -> CliResult<Vec<ListenConfig>> {
        let mut tcp_urls = split_list(&self.listen_client_urls);
        tcp_urls.retain(|url| socket_file(url).is_none());
        self.listen_on(&[
            (CLIENT_URLS, &tcp_urls.join(","), ServedPaths::All),
            (HTTP_URLS, &self.listen_http_urls, ServedPaths::All),
            (METRICS_URLS, &self.listen_metrics_urls, ServedPaths::Only(PUBLIC_PATHS)),
        ])
    }

    /// Returns the Unix sockets for local clients.
    pub fn socket_files(&self) -> Vec<PathBuf> {
        split_list(&self.listen_client_urls).iter().filter_map(|url| socket_file(url)).collect()
    }

    /// Returns whether every `https://` client address requires a client certificate.
    fn requires_client_certs(&self) -> bool {
        let ca = &self.trusted_ca_file;
        !ca.as_os_str().is_empty() && *ca != self.cluster_file && !self.allow_plain
    }

    /// Returns the S3 listeners.
    pub fn listen_s3(&self) -> CliResult<Vec<ListenConfig>> {
        self.listen_on(&[(S3_URLS, &self.listen_s3_urls, ServedPaths::All)])
    }

    /// Returns the ZooKeeper listeners.
    pub fn listen_zookeeper(&self) -> CliResult<Vec<ListenConfig>> {
        self.listen_on(&[(ZOOKEEPER_URLS, &self.listen_zookeeper_urls, ServedPaths::All)])
    }

    /// Returns the Consul listeners.
    pub fn listen_consul(&self) -> CliResult<Vec<ListenConfig>> {
        self.listen_on(&[(CONSUL_URLS, &self.listen_consul_urls, ServedPaths::All)])
    }

    fn listen_on(
        &self,
        lists: &[(&'static str, &String, ServedPaths)],
    ) -> CliResult<Vec<ListenConfig>> {
        let options = TlsOptions {
            cert: self.cert_file.clone(),
            key: self.key_file.clone(),
            outgoing: None,
            ca: self.trusted_ca_file.clone(),
            crl: self.client_crl_file.clone(),
            names: Vec::new(),
            hosts: self.client_cert_allowed_hostname.value().clone(),
            protocols: vec!["h2", "http/1.1"],
            cipher_policy: self.cipher_policy(),
            ignore_common_name: !self.client_cert_users,
            client_cert_optional: self.trusted_ca_file == self.cluster_file,
            skip_verify: false,
            allow_plain: self.allow_plain,
        };
        let tls = load_tls("", options)?;
        let mut listeners = Vec::new();
        for (setting, list, serves) in lists {
            for (address, url) in resolve_urls(setting, list)?.into_iter().zip(split_list(list)) {
                let tls = match (url.starts_with("https://"), &tls) {
                    (false, _) => None,
                    (true, Some(tls)) => Some(tls.clone()),
                    (true, None) => {
                        return Err(format!("{setting}: {url} needs cert-file and key-file"));
                    }
                };
                listeners.push(ListenConfig { address, tls, setting, served_paths: *serves });
            }
        }
        Ok(listeners)
    }

    /// Returns the TLS configuration for peer connections.
    pub(crate) fn peer_tls(&self) -> CliResult<Option<Arc<Tls>>> {
        let secure =
            split_list(&self.listen_peer_urls).iter().any(|url| url.starts_with("https://"));
        let cert = &self.peer_client_cert_file;
        let key = &self.peer_client_key_file;
        let outgoing = match (cert.as_os_str().is_empty(), key.as_os_str().is_empty()) {
            (true, true) => None,
            (false, false) => Some((cert.clone(), key.clone())),
            _ => {
                return Err(
                    "peer-client-cert-file and peer-client-key-file must be set together".into()
                );
            }
        };
        let options = TlsOptions {
            outgoing,
            cert: self.peer_cert_file.clone(),
            key: self.peer_key_file.clone(),
            ca: self.peer_trusted_ca_file.clone(),
            crl: self.peer_crl_file.clone(),
            names: self.peer_cert_allowed_cn.value().clone(),
            hosts: self.peer_cert_allowed_hostname.value().clone(),
            cipher_policy: self.cipher_policy(),
            skip_verify: self.peer_auto_tls,
            allow_plain: self.allow_plain,
            ..TlsOptions::default()
        };
        match (secure, load_tls("peer-", options)?) {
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
            (true, _) => {
                Err("peer-trusted-ca-file is not set, so anyone who can reach this port could \
                 impersonate a member"
                    .into())
            }
            (false, _) => Ok(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documented_address_table_is_current() {
        let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("../../../docs/reference/http.md");
        let page = std::fs::read_to_string(&path).unwrap();
        let head = "| setting | port | what it serves | who is admitted |\n|---|---|---|---|\n";
        let row = |kind: &ListenerKind| {
            let setting = if kind.setting.starts_with('`') {
                kind.setting.to_owned()
            } else {
                format!("`{}`", kind.setting)
            };
            format!("| {setting} | {} | {} | {} |\n", kind.port, kind.apis, kind.audience)
        };
        let table = LISTENER_KINDS.iter().map(row).fold(head.to_owned(), |table, row| table + &row);
        let (before, rest) = page.split_once("\n| setting |").expect("the table's head");
        let (_, after) = rest.split_once("\n\n").expect("the table's end");
        let written = format!("{before}\n{table}\n{after}");
        synod_testkit::assert_generated("docs/reference/http.md", &written);
    }

    #[tokio::test]
    async fn exposed_listeners_are_reported_unless_allowed() {
        let open = |change: &dyn Fn(&mut Settings), auth_enabled: bool| {
            let mut settings = Settings::default();
            change(&mut settings);
            settings.fill_derived();
            let listening = settings.listen().unwrap();
            exposed_addresses(&settings, &listening, auth_enabled)
        };
        assert_eq!(open(&|_| {}, false), [""; 0]);
        let use_wildcard = |s: &mut Settings| {
            s.listen_client_urls = "http://0.0.0.0:2379".into();
            s.listen_peer_urls = "http://0.0.0.0:2380".into();
            s.listen_metrics_urls = "http://0.0.0.0:2381".into();
        };
        let expected = ["0.0.0.0:2379 (listen-client-urls)", "0.0.0.0:2380 (listen-peer-urls)"];
        assert_eq!(open(&use_wildcard, false), expected);
        assert_eq!(open(&use_wildcard, true), expected[1..]);
        let meant = |s: &mut Settings| {
            use_wildcard(s);
            s.allow_everybody = true;
        };
        assert_eq!(open(&meant, false), [""; 0]);
    }
}
