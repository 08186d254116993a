//! TLS handshakes on loopback: which clients are accepted, and how rejections are counted.

use rcgen::{
    CertificateParams, CertificateRevocationListParams, DnType, Issuer, KeyPair, KeyUsagePurpose,
    RevokedCertParams, SerialNumber,
};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use synod_tls::{
    CertPair, ClientTls, ClusterCa, MEMBER_COMMON_NAME, PeerCertificate, Stream, Tls, TlsOptions,
};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

const DAY: Duration = Duration::from_secs(24 * 3_600);

struct Files {
    dir: TempDir,
    authority: ClusterCa,
}

fn write_secret(path: &Path, text: &str) {
    use std::os::unix::fs::PermissionsExt;
    std::fs::write(path, text).unwrap();
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))
        .expect("the file mode is set");
}

impl Files {
    fn new() -> Files {
        let dir = tempfile::tempdir().unwrap();
        write_secret(&dir.path().join("cluster.pem"), &ClusterCa::generate().unwrap());
        let authority =
            ClusterCa::open(&dir.path().join("cluster.pem")).expect("the key files are valid");
        let files = Files { dir, authority };
        files.certify("server", MEMBER_COMMON_NAME, &["127.0.0.1", "n1.test"], DAY);
        files
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn certify(&self, file: &str, name: &str, hosts: &[&str], life: Duration) {
        let hosts = hosts.iter().map(|host| (*host).to_owned()).collect();
        let CertPair { cert, key } = self.authority.issue(name, hosts, life).unwrap();
        std::fs::write(self.path(&format!("{file}.pem")), cert).unwrap();
        std::fs::write(self.path(&format!("{file}.key")), key).unwrap();
    }

    fn options(&self) -> TlsOptions {
        TlsOptions {
            cert: self.path("server.pem"),
            key: self.path("server.key"),
            ca: self.path("cluster.pem"),
            ..TlsOptions::default()
        }
    }

    fn caller(&self, name: &str) -> ClientTls {
        let cert = self.path(&format!("{name}.pem"));
        let key = self.path(&format!("{name}.key"));
        let identity = (!name.is_empty()).then_some((&*cert, &*key));
        ClientTls::open(&self.path("cluster.pem"), identity).unwrap()
    }

    /// Writes a CRL that lists the named certificate. The issuer is arbitrary, because only the
    /// serial number matters.
    fn revoke(&self, name: &str) {
        let pem = std::fs::read(self.path(&format!("{name}.pem"))).unwrap();
        let (_, pem) = x509_parser::pem::parse_x509_pem(&pem).unwrap();
        let serial = pem.parse_x509().unwrap().raw_serial().to_vec();
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "another");
        params.key_usages = vec![KeyUsagePurpose::CrlSign];
        let issuer = Issuer::new(params, KeyPair::generate().unwrap());
        let then = SystemTime::now() - 2 * DAY;
        let now = SystemTime::now() - DAY;
        let list = CertificateRevocationListParams {
            this_update: then.into(),
            next_update: now.into(),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: vec![RevokedCertParams {
                serial_number: SerialNumber::from_slice(&serial),
                revocation_time: then.into(),
                reason_code: None,
                invalidity_date: None,
            }],
            key_identifier_method: rcgen::KeyIdMethod::Sha256,
        };
        let list = list.signed_by(&issuer).unwrap();
        std::fs::write(self.path("revoked.crl"), list.der()).unwrap();
    }
}

/// Connects a client to a listener. Returns the listener's result and whether the client could
/// exchange data.
async fn handshake_with(
    tls: &Arc<Tls>,
    dial: impl AsyncFnOnce(TcpStream) -> io::Result<Stream>,
) -> (io::Result<(Stream, PeerCertificate)>, bool) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let listen = async {
        let (stream, _) = listener.accept().await.unwrap();
        let mut accepted = tls.accept(stream).await;
        if let Ok((stream, _)) = &mut accepted {
            let mut received = [0; 5];
            stream.read_exact(&mut received).await?;
            stream.write_all(&received).await?;
            stream.flush().await?;
        }
        accepted
    };
    let call = async {
        let stream = TcpStream::connect(address).await.expect("the server accepts the connection");
        let mut stream = dial(stream).await?;
        stream.write_all(b"hello").await?;
        stream.flush().await?;
        let mut echoed = [0; 5];
        stream.read_exact(&mut echoed).await?;
        Ok::<_, io::Error>(echoed == *b"hello")
    };
    let (accepted, called) = tokio::join!(listen, call);
    (accepted, called.unwrap_or_default())
}

#[tokio::test]
async fn rejected_handshakes_are_counted_by_reason() {
    let files = Files::new();
    files.certify("ann", "ann", &["ann.test"], DAY);
    files.certify("late", "ann", &["ann.test"], Duration::ZERO);
    // Certificate expiry has a granularity of one second.
    tokio::time::sleep(Duration::from_millis(1_100)).await;
    let untrusted = Files::new();
    untrusted.certify("ann", "ann", &["ann.test"], DAY);
    files.revoke("server");
    let name_options = TlsOptions { names: vec!["bob".into(), "ann".into()], ..files.options() };
    let hosted = TlsOptions { hosts: vec!["*.test".into()], ..files.options() };
    for (options, caller, expected) in [
        (files.options(), files.caller("ann"), None),
        (files.options(), files.caller(""), Some("no_certificate")),
        (TlsOptions { client_cert_optional: true, ..files.options() }, files.caller(""), None),
        (files.options(), files.caller("late"), Some("expired")),
        (files.options(), untrusted.caller("ann"), Some("ours_refused")),
        (name_options.clone(), files.caller("ann"), None),
        (name_options, files.caller("server"), Some("not_allowed")),
        (TlsOptions { hosts: vec!["ann.test".into()], ..hosted }, files.caller("ann"), None),
        (
            TlsOptions { hosts: vec!["bob.test".into()], ..files.options() },
            files.caller("ann"),
            Some("not_allowed"),
        ),
        (
            TlsOptions { crl: files.path("revoked.crl"), ..files.options() },
            files.caller("server"),
            Some("revoked"),
        ),
    ] {
        let tls = Tls::open(options).expect("the key files are valid");
        let dial = async |stream| caller.connect("127.0.0.1", "h2", stream).await;
        let (accepted, exchanged) = handshake_with(&tls, dial).await;
        let failed: Vec<_> = tls
            .failures()
            .into_iter()
            .filter(|(_, count)| *count > 0)
            .map(|(why, _)| why)
            .collect();
        assert_eq!(
            failed,
            expected.into_iter().collect::<Vec<_>>(),
            "{accepted:?}",
            accepted = accepted.err()
        );
        assert_eq!(exchanged, expected.is_none());
        let left = tls.expires()
            - SystemTime::now()
                .duration_since(SystemTime::UNIX_EPOCH)
                .expect("the clock is after 1970")
                .as_secs() as i64;
        assert!((86_000..=86_401).contains(&left), "{left}");
    }
}

#[tokio::test]
async fn connection_ends_when_certificate_is_revoked() {
    let files = Files::new();
    files.certify("ann", "ann", &[], DAY);
    files.revoke("server");
    let tls = Tls::open(TlsOptions { crl: files.path("revoked.crl"), ..files.options() })
        .expect("the key files are valid");
    let caller = files.caller("ann");
    let dial = async |stream| caller.connect("127.0.0.1", "h2", stream).await;
    let (_stream, shown) = handshake_with(&tls, dial).await.0.expect("the connection is accepted");
    assert_eq!(shown.name.as_deref(), Some("ann"));
    let revoked = tls.wait_revoked(&shown);
    tokio::pin!(revoked);
    assert!(tokio::time::timeout(Duration::from_millis(50), &mut revoked).await.is_err());
    files.revoke("ann");
    assert_eq!(tls.reload(), Ok(true));
    revoked.await;
    // An invalid CRL leaves the configuration unchanged.
    std::fs::write(files.path("revoked.crl"), "x").unwrap();
    assert!(tls.reload().expect_err("no list").contains("revocation list"));
}

#[tokio::test]
async fn plaintext_is_accepted_only_when_allowed() {
    let files = Files::new();
    let connect_plain = async |stream| Ok(Stream::Plain(stream));
    let strict = Tls::open(files.options()).expect("the key files are valid");
    assert!(!handshake_with(&strict, connect_plain).await.1);
    assert_eq!(strict.failures()["not_tls"], 1);
    let permissive = Tls::open(TlsOptions { allow_plain: true, ..files.options() })
        .expect("the key files are valid");
    let (accepted, exchanged) = handshake_with(&permissive, connect_plain).await;
    assert!(
        exchanged && matches!(accepted.expect("the connection is accepted").0, Stream::Plain(_))
    );
    let members = async |stream| permissive.connect("127.0.0.1", stream).await;
    assert!(handshake_with(&permissive, members).await.1);
    // A member verifies the host name that it dials.
    let connect_wrong_host = async |stream| permissive.connect("127.0.0.2", stream).await;
    assert!(!handshake_with(&permissive, connect_wrong_host).await.1);
}

#[tokio::test]
async fn client_uses_replaced_cluster_file_immediately() {
    let old = Files::new();
    let new = Files::new();
    let caller = ClusterCa::client_tls(&old.path("cluster.pem"), "ann").unwrap();
    let node = Tls::open(new.options()).expect("the key files are valid");
    std::fs::copy(new.path("cluster.pem"), old.path("next.pem")).unwrap();
    std::fs::rename(old.path("next.pem"), old.path("cluster.pem")).unwrap();
    let dial = async |stream| caller.connect("127.0.0.1", "h2", stream).await;
    assert!(handshake_with(&node, dial).await.1);
}

#[tokio::test]
async fn failed_handshake_makes_a_listener_reload() {
    let old = Files::new();
    let new = Files::new();
    let node = Tls::open(old.options()).expect("the key files are valid");
    let started = std::time::Instant::now();
    for file in ["cluster.pem", "server.pem", "server.key"] {
        std::fs::copy(new.path(file), old.path(file)).unwrap();
    }
    let caller = ClusterCa::client_tls(&new.path("cluster.pem"), "ann").unwrap();
    while !handshake_with(&node, async |stream| caller.connect("127.0.0.1", "h2", stream).await)
        .await
        .1
    {
        assert!(started.elapsed() < Duration::from_secs(9), "it waits for the regular poll");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn nodes_stay_connected_during_ca_rotation() {
    let old = Files::new();
    let new = Files::new();
    let read = |files: &Files| std::fs::read_to_string(files.path("cluster.pem")).unwrap();
    let first = read(&old);
    let last = read(&new);
    // Builds a node's certificate and trust roots from this cluster file content.
    let node = |content: &str| {
        let mut files = Files::new();
        write_secret(&files.path("cluster.pem"), content);
        files.authority =
            ClusterCa::open(&files.path("cluster.pem")).expect("the key files are valid");
        files.certify("server", MEMBER_COMMON_NAME, &["127.0.0.1"], DAY);
        let options = TlsOptions { names: vec![MEMBER_COMMON_NAME.into()], ..files.options() };
        (Tls::open(options).expect("the key files are valid"), files)
    };
    let rounds = [first.clone(), format!("{first}{last}"), format!("{last}{first}"), last];
    let nodes: Vec<_> = rounds.iter().map(|content| node(content)).collect();
    for (a, b, talk) in [(0, 1, true), (1, 2, true), (2, 3, true), (0, 3, false)] {
        for (listens, calls) in [(&nodes[a].0, &nodes[b].0), (&nodes[b].0, &nodes[a].0)] {
            let dial = async |stream| calls.connect("127.0.0.1", stream).await;
            assert_eq!(handshake_with(listens, dial).await.1, talk, "{a} {b}");
        }
    }
}

#[test]
fn cluster_file_must_be_private_and_contain_key() {
    use std::os::unix::fs::PermissionsExt;
    let files = Files::new();
    let path = files.path("cluster.pem");
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644))
        .expect("the file mode is set");
    assert!(ClusterCa::open(&path).expect_err("too open").contains("chmod 600"));
    write_secret(&path, &files.authority.pem());
    assert!(ClusterCa::open(&path).expect_err("no key").contains("not a cluster file"));
    assert!(!files.authority.pem().contains("PRIVATE"));
    let missing = ClusterCa::open(&files.path("none.pem")).expect_err("open fails");
    assert!(missing.contains("synod admin cluster-file"), "{missing}");
}

/// The certificates come from common openssl commands: X.509 v1, P-521, and a self-signed one used
/// as server, client and CA.
#[tokio::test]
async fn certificates_accepted_by_go_are_accepted() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/openssl");
    let path_of = |name: &str| dir.join(name);
    let listens = |name: &str, ca: &str| TlsOptions {
        cert: path_of(&format!("{name}.pem")),
        key: path_of(&format!("{name}.key")),
        ca: path_of(ca),
        ..TlsOptions::default()
    };
    for (node, user, ca, let_in) in [
        ("node", "ann", "ca.pem", Some("ann")),
        ("node", "node", "ca.pem", Some("node")),
        ("alone", "alone", "alone.pem", Some("bob")),
        ("node", "alone", "ca.pem", None),
        ("alone", "ann", "alone.pem", None),
    ] {
        for version in ["TLS1.2", "TLS1.3"] {
            let mut options = listens(node, ca);
            options.cipher_policy.max = version.into();
            let tls = Tls::open(options).expect("the key files are valid");
            let cert = path_of(&format!("{user}.pem"));
            let key = path_of(&format!("{user}.key"));
            let caller = ClientTls::open(&path_of(ca), Some((&cert, &key))).unwrap();
            let dial = async |stream| caller.connect("127.0.0.1", "h2", stream).await;
            let (accepted, exchanged) = handshake_with(&tls, dial).await;
            let name = accepted.as_ref().ok().and_then(|(_, shown)| shown.name.clone());
            assert_eq!(name.as_deref(), let_in, "{node} {user} {version}: {:?}", accepted.err());
            assert_eq!(exchanged, let_in.is_some());
        }
    }
    // Members can use the same certificate between them.
    let tls = Tls::open(listens("alone", "alone.pem")).expect("the key files are valid");
    let members = async |stream| tls.connect("127.0.0.1", stream).await;
    assert!(handshake_with(&tls, members).await.1);
}
