//! Secures a cluster from its first start. The cluster file, identical on all nodes, holds the CA,
//! with which each node issues its own certificates. A new cluster has one user, root, who
//! authenticates with a certificate from that CA.

use crate::CliResult;
use crate::settings::{Settings, parse_initial_cluster, split_list};
use clap::Args;
use std::collections::BTreeSet;
use std::io::Write;
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use synod_formats::Address;
use synod_http::ListenConfig;
use synod_kv_runtime::MemberHandle;
use synod_kv_services::sealing::Sealer;
use synod_tls::{CertPair, ClusterCa, MEMBER_COMMON_NAME, expires, self_signed};

const DAY: Duration = Duration::from_secs(24 * 3_600);
/// Validity period and renewal interval of a node's certificates.
const CERT_LIFETIME: Duration = Duration::from_secs(90 * 24 * 3_600);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(30 * 24 * 3_600);
/// A renewal that fails, as on a full disk, may leave the files unusable.
const RENEWAL_RETRY_DELAY: Duration = Duration::from_secs(60);
/// Self-signed certificate and key files, for clients and for peers.
const CLIENT_FILES: (&str, &str) = ("clients.pem", "clients.key");
const PEER_FILES: (&str, &str) = ("peers.pem", "peers.key");

/// Arguments of `synod cluster-file`.
#[derive(Args)]
pub struct ClusterFileArgs {
    /// Path of the file to create. Anyone who can read it has full access to the cluster
    file: PathBuf,
    /// Succeed if the file is already a cluster file, and keep it
    #[arg(long)]
    if_missing: bool,
}

/// Arguments of `synod certificate`.
#[derive(Args)]
pub struct CertificateArgs {
    /// User to issue the certificate for
    user: String,
    /// Path to the cluster file
    #[arg(long, env = "SYNOD_CLUSTER_FILE", value_name = "FILE")]
    cluster_file: PathBuf,
    /// Validity period in days
    #[arg(long, default_value_t = 365, value_name = "DAYS")]
    days: u32,
    /// Host names or IP addresses for which it is also valid as a server certificate, such as for a
    /// worker
    #[arg(long, value_delimiter = ',', value_name = "HOSTS")]
    hosts: Vec<String>,
}

/// Writes a file that only its owner can read.
fn write_private_file(path: &Path, text: &str, mut options: std::fs::OpenOptions) -> CliResult {
    let written = options
        .write(true)
        .mode(0o600)
        .open(path)
        .and_then(|mut file| file.write_all(text.as_bytes()));
    written.map_err(|e| format!("cannot write {}: {e}", path.display()))
}

fn create_new() -> std::fs::OpenOptions {
    std::fs::File::options().create_new(true).clone()
}

fn overwrite() -> std::fs::OpenOptions {
    std::fs::File::options().create(true).truncate(true).clone()
}

impl ClusterFileArgs {
    /// Creates the cluster file.
    pub fn run(&self) -> CliResult {
        if self.if_missing && self.file.exists() {
            return ClusterCa::open(&self.file).map(drop);
        }
        write_private_file(&self.file, &ClusterCa::generate()?, create_new())
    }
}

impl CertificateArgs {
    /// Writes the certificate, its key and the CA certificate to the current directory.
    pub fn run(&self) -> CliResult {
        let user = &self.user;
        if user.is_empty() || user.contains('/') || user == MEMBER_COMMON_NAME {
            return Err(format!("the user name {user:?} cannot be used as a file name"));
        }
        let authority = ClusterCa::open(&self.cluster_file)?;
        let CertPair { cert, key } = authority.issue(user, self.hosts.clone(), DAY * self.days)?;
        let files = [(format!("{user}.pem"), cert), (format!("{user}.key"), key)];
        for (file, text) in &files {
            // Overwriting does not revoke an earlier certificate.
            write_private_file(Path::new(file), text, overwrite())?;
        }
        write_private_file(Path::new("ca.pem"), &authority.pem(), overwrite())?;
        synod_cli_base::note(&format!("wrote {user}.pem, {user}.key and ca.pem"));
        Ok(())
    }
}

fn is_set(path: &Path) -> bool {
    !path.as_os_str().is_empty()
}

/// Fills in the paths of this node's generated certificates.
pub fn fill_paths(s: &mut Settings) {
    if is_set(&s.cluster_file) {
        apply_cluster_file(s);
    }
    let tls_path = |file: &str| s.data_dir.join("tls").join(file);
    // Configured certificates take precedence over self-signed ones.
    let cert = tls_path(CLIENT_FILES.0);
    let key = tls_path(CLIENT_FILES.1);
    s.auto_tls &= !is_set(&s.cert_file) || s.cert_file == cert;
    if s.auto_tls {
        (s.cert_file, s.key_file) = (cert, key);
    }
    let cert = tls_path(PEER_FILES.0);
    let key = tls_path(PEER_FILES.1);
    s.peer_auto_tls &= !is_set(&s.peer_cert_file) || s.peer_cert_file == cert;
    if s.peer_auto_tls {
        (s.peer_cert_file, s.peer_key_file) = (cert, key);
    }
}

/// Applies the settings that a cluster file implies: certificates from its CA, and TLS on all
/// addresses.
fn apply_cluster_file(s: &mut Settings) {
    let tls_path = |file: &str| s.data_dir.join("tls").join(file);
    let cert = tls_path("node.pem");
    let key = tls_path("node.key");
    if !is_set(&s.cert_file) && !is_set(&s.trusted_ca_file) {
        (s.cert_file, s.key_file) = (cert.clone(), key.clone());
        s.trusted_ca_file.clone_from(&s.cluster_file);
    }
    if !is_set(&s.peer_cert_file) && !is_set(&s.peer_trusted_ca_file) {
        (s.peer_cert_file, s.peer_key_file) = (cert, key);
        s.peer_trusted_ca_file.clone_from(&s.cluster_file);
        // The same CA also signs user certificates.
        s.peer_cert_allowed_cn = MEMBER_COMMON_NAME.into();
    }
    for list in [
        &mut s.listen_client_urls,
        &mut s.listen_peer_urls,
        &mut s.listen_http_urls,
        &mut s.listen_s3_urls,
        &mut s.listen_zookeeper_urls,
        &mut s.listen_consul_urls,
        &mut s.advertise_s3_url,
        &mut s.advertise_client_urls,
        &mut s.initial_advertise_peer_urls,
        &mut s.initial_cluster,
    ] {
        *list = list.replace("http://", "https://");
    }
}

/// Returns the host names and addresses for this node's certificate.
fn hosts(s: &Settings) -> Vec<String> {
    let lists = [
        &s.advertise_client_urls,
        &s.initial_advertise_peer_urls,
        &s.listen_client_urls,
        &s.listen_peer_urls,
        &s.listen_http_urls,
        &s.listen_s3_urls,
        &s.listen_zookeeper_urls,
        &s.listen_consul_urls,
        &s.advertise_s3_url,
    ];
    let host = |url: String| Some(Address::parse(&url)?.host().to_owned());
    // For virtual-hosted-style S3 requests.
    let domain = s.s3_domain.trim_matches('.');
    let buckets =
        if domain.is_empty() { Vec::new() } else { vec![domain.to_owned(), format!("*.{domain}")] };
    let machine = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let default_hosts = ["localhost".to_owned(), "127.0.0.1".into(), "::1".into(), machine];
    let hosts: BTreeSet<String> = lists
        .into_iter()
        .flat_map(|list| split_list(list))
        .filter_map(host)
        .chain(default_hosts)
        .chain(buckets)
        .chain(s.cert_hosts.value().iter().cloned())
        .collect();
    let is_specific_host = |host: &String| {
        !host.is_empty() && host.parse::<IpAddr>().map_or(true, |ip| !ip.is_unspecified())
    };
    hosts.into_iter().filter(is_specific_host).collect()
}

fn issue_from_ca(s: &Settings) -> CliResult {
    let dir = s.data_dir.join("tls");
    std::fs::create_dir_all(&dir).map_err(|e| format!("{}: {e}", dir.display()))?;
    let CertPair { cert, key } =
        ClusterCa::open(&s.cluster_file)?.issue(MEMBER_COMMON_NAME, hosts(s), CERT_LIFETIME)?;
    write_private_file(&dir.join("node.key"), &key, overwrite())?;
    write_private_file(&dir.join("node.pem"), &cert, overwrite())
}

/// Creates self-signed certificates only if they are missing or expire soon, since others may have
/// pinned them.
fn issue_self_signed(s: &Settings) -> CliResult {
    let dir = s.data_dir.join("tls");
    let lifetime = 365 * DAY * s.self_signed_cert_validity;
    for (wanted, (cert_file, key_file)) in
        [(s.auto_tls, CLIENT_FILES), (s.peer_auto_tls, PEER_FILES)]
    {
        let renew_before = (SystemTime::now() + RENEWAL_INTERVAL + DAY).duration_since(UNIX_EPOCH);
        let renew_before = renew_before.map_or(0, |renew_before| renew_before.as_secs() as i64);
        let cert_file = dir.join(cert_file);
        let key_file = dir.join(key_file);
        let is_valid =
            key_file.exists() && expires(&cert_file).is_some_and(|end| end > renew_before);
        if wanted && !is_valid {
            std::fs::create_dir_all(&dir).map_err(|e| format!("{}: {e}", dir.display()))?;
            let CertPair { cert, key } = self_signed(hosts(s), lifetime)?;
            write_private_file(&key_file, &key, overwrite())?;
            write_private_file(&cert_file, &cert, overwrite())?;
        }
    }
    Ok(())
}

/// Returns whether the node issues certificates for itself.
pub(crate) fn creates_certificates(settings: &Settings) -> bool {
    is_set(&settings.cluster_file) || settings.auto_tls || settings.peer_auto_tls
}

/// Returns whether the cluster file is missing, and this is the only node that needs it.
pub(crate) fn creates_cluster_file(settings: &Settings) -> bool {
    let is_alone =
        parse_initial_cluster(&settings.initial_cluster).is_ok_and(|members| members.len() == 1);
    is_set(&settings.cluster_file) && !settings.cluster_file.exists() && is_alone
}

/// Issues this node's certificates and renews them while it runs. A single-node cluster also
/// creates the cluster file.
pub fn prepare(settings: &Settings) -> CliResult {
    let file = &settings.cluster_file;
    if !creates_certificates(settings) {
        return Ok(());
    }
    let issue_certificates = if is_set(file) { issue_from_ca } else { issue_self_signed };
    if creates_cluster_file(settings) {
        write_private_file(file, &ClusterCa::generate()?, create_new()).map_err(|e| {
            format!(
                "cluster-file: {e}; create the file with `synod admin cluster-file`, and let only \
                 this node's user read it (docs/guides/by-hand.md)"
            )
        })?;
        tracing::info!(file = %file.display(), "created the cluster file; keep a copy elsewhere");
    }
    issue_certificates(settings)?;
    let settings = settings.clone();
    synod_task::spawn(async move {
        loop {
            tokio::time::sleep(RENEWAL_INTERVAL).await;
            while let Err(error) = issue_certificates(&settings) {
                tracing::warn!(error, "cannot renew this node's certificate");
                tokio::time::sleep(RENEWAL_RETRY_DELAY).await;
            }
        }
    });
    Ok(())
}

/// Waits until a new cluster has enabled authentication and sealing, if the settings require them.
pub async fn bootstrap(settings: &Settings, handle: &MemberHandle) -> CliResult {
    let sealer = Sealer::new(handle.clone(), crate::security::sealing::master_keys(settings)?);
    // Users come first, because a cluster with a keyring no longer counts as new.
    bootstrap_users(settings, handle).await?;
    sealer.seal_new_cluster().await.map_err(|e| e.to_string())
}

async fn bootstrap_users(settings: &Settings, handle: &MemberHandle) -> CliResult {
    synod_kv_services::users::ensure_token_secret(handle).await.map_err(|e| e.to_string())?;
    if !is_set(&settings.cluster_file) {
        return Ok(());
    }

    // While a cluster moves to TLS, its clients have no certificates yet. And if the file cannot
    // vouch for root, nobody could log in.
    let may_stay_open =
        settings.allow_everybody || settings.allow_plain || signing_file(settings).is_none();
    let enabled = synod_kv_services::users::bootstrap_auth(handle, may_stay_open).await;
    enabled.map_err(|e| e.to_string())?;

    if !handle.published().users().enabled && !settings.allow_everybody {
        tracing::warn!(
            "authentication is off, although the node has a cluster file: add the user root, then \
             run `synod admin auth enable`"
        );
    }
    Ok(())
}

/// Returns the cluster file, if clients that it signs are accepted as users.
pub(crate) fn signing_file(settings: &Settings) -> Option<PathBuf> {
    let file = &settings.cluster_file;
    let can_sign = is_set(file) && settings.trusted_ca_file == *file && settings.client_cert_users;
    can_sign.then(|| file.clone())
}

/// Returns the URL at which local programs, including jobs, reach this node.
pub fn own_address(settings: &Settings, listen: &ListenConfig) -> String {
    if listen.tls.is_some() {
        // The certificate is issued for the advertised address.
        return split_list(&settings.advertise_client_urls).into_iter().next().unwrap_or_default();
    }
    let mut address = listen.address;
    if address.ip().is_unspecified() {
        address.set_ip(IpAddr::from([127, 0, 0, 1]));
    }
    format!("http://{address}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_file_alone_configures_tls() {
        let mut s = Settings { cluster_file: "c.pem".into(), ..Settings::default() };
        s.listen_client_urls = "http://0.0.0.0:2379,https://[::1]:1".into();
        s.advertise_client_urls = "http://n1.test:2379".into();
        s.s3_domain = "s3.test".into();
        s.fill_derived();
        assert_eq!(s.cert_file, Path::new("default.synod/tls/node.pem"));
        assert_eq!(s.advertise_client_urls, "https://n1.test:2379");
        assert_eq!(s.initial_cluster, "default=https://127.0.0.1:2380");
        assert_eq!(s.peer_cert_allowed_cn.text(), MEMBER_COMMON_NAME);
        let hosts = hosts(&s);
        let has_host = |host: &str| hosts.iter().any(|listed| listed == host);
        assert!(has_host("n1.test") && has_host("::1") && has_host("*.s3.test"), "{hosts:?}");
        assert!(!hosts.contains(&"0.0.0.0".to_owned()), "{hosts:?}");
        // An explicitly configured certificate for the client API is kept.
        let mut s = Settings { cluster_file: "c.pem".into(), ..Settings::default() };
        s.cert_file = "own.pem".into();
        s.fill_derived();
        assert_eq!((s.cert_file.to_str(), s.trusted_ca_file.to_str()), (Some("own.pem"), Some("")));
        assert_eq!(s.peer_trusted_ca_file, Path::new("c.pem"));
    }
}
