//! Certificate loading and TLS handshakes.

use crate::insecure::InsecureVerifier;
use crate::log_limiter::LogLimiter;
use crate::options::{ResolvedCiphers, TlsOptions};
use crate::peer_certificate::{CertRejection, PeerCertificate, Serial, expiry, parse_crl};
use crate::stream::Stream;
use crate::verify;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{CertificateError, ClientConfig, RootCertStore, ServerConfig};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::future::pending;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, RwLock, Weak};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::net::TcpStream;
use tokio::sync::{Notify, watch};
use tokio_rustls::{TlsAcceptor, TlsConnector};

pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval for polling the certificate files.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);
/// The minimum interval between reloads caused by failed handshakes, which any client can trigger.
const EARLY_RELOAD_INTERVAL: Duration = Duration::from_millis(200);

/// The first byte of a TLS handshake.
pub const HANDSHAKE_BYTE: u8 = 0x16;

#[derive(Clone)]
struct Loaded {
    contents: Arc<[Vec<u8>]>,
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
    revoked: Arc<BTreeSet<Serial>>,
    expires: i64,
}

/// Server and client TLS configurations that reload when their files change.
pub struct Tls {
    options: TlsOptions,
    loaded: RwLock<Loaded>,
    reloads: watch::Sender<()>,
    failures: Mutex<BTreeMap<&'static str, u64>>,
    log_limiter: Mutex<LogLimiter>,
    /// Wakes the polling task so that it checks the files immediately.
    handshake_failed: Arc<Notify>,
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Tls").field(&self.options).finish()
    }
}

impl Tls {
    /// Loads the files and spawns a task on the current runtime that polls them while the result is
    /// in use. The error names the faulty file and the problem.
    pub fn open(options: TlsOptions) -> Result<Arc<Tls>, String> {
        let loaded = RwLock::new(load(&options, read_files(&options)?)?);
        let reloads = watch::Sender::new(());
        let failures = Mutex::default();
        let tls = Arc::new(Tls {
            options,
            loaded,
            reloads,
            failures,
            log_limiter: Mutex::new(LogLimiter::new()),
            handshake_failed: Arc::default(),
        });
        tls.warn_if_expired();
        synod_task::spawn(watch_files(Arc::downgrade(&tls), tls.handshake_failed.clone()));
        Ok(tls)
    }

    /// Logs a warning if the certificate has expired, because clients would reject it without any
    /// trace on this side.
    fn warn_if_expired(&self) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        if self.expires() <= now as i64 {
            let file = self.options.cert.display().to_string();
            tracing::warn!(
                file,
                "the certificate has expired: clients that check it refuse to connect"
            );
        }
    }

    fn current(&self) -> Loaded {
        self.loaded.read().unwrap_or_else(|e| e.into_inner()).clone()
    }

    /// Reloads the files and returns whether they had changed.
    pub fn reload(&self) -> Result<bool, String> {
        let contents = read_files(&self.options)?;
        if *self.current().contents == contents[..] {
            return Ok(false);
        }
        let loaded = match load(&self.options, contents.clone()) {
            Ok(loaded) => loaded,
            Err(reason) => {
                self.reload_crl(&contents);
                return Err(reason);
            }
        };
        *self.loaded.write().unwrap_or_else(|e| e.into_inner()) = loaded;
        self.reloads.send_replace(());
        Ok(true)
    }

    /// Loads only the revocation list, so that revocations take effect even while other files are
    /// invalid.
    fn reload_crl(&self, contents: &[Vec<u8>]) {
        let crl = &self.options.crl;
        let list = contents.last().filter(|_| !crl.as_os_str().is_empty());
        let Some(Ok(revoked)) = list.map(|list| parse_crl(crl, list)) else { return };
        let mut loaded = self.loaded.write().unwrap_or_else(|e| e.into_inner());
        if *loaded.revoked != revoked {
            loaded.revoked = Arc::new(revoked);
            drop(loaded);
            self.reloads.send_replace(());
        }
    }

    /// Returns the expiry of this side's certificate, in Unix seconds.
    pub fn expires(&self) -> i64 {
        self.current().expires
    }

    /// Returns the number of failed incoming handshakes for every possible reason.
    pub fn failures(&self) -> BTreeMap<&'static str, u64> {
        let counts = self.failures.lock().unwrap_or_else(|e| e.into_inner());
        FAILURE_REASONS
            .map(|reason| (reason, counts.get(reason).copied().unwrap_or_default()))
            .into()
    }

    /// Returns whether every client must present a certificate.
    pub fn requires_client_cert(&self) -> bool {
        let TlsOptions { ca, client_cert_optional, allow_plain, .. } = &self.options;
        !ca.as_os_str().is_empty() && !client_cert_optional && !allow_plain
    }

    /// Returns the number of suppressed log messages, or `None` if this one must be suppressed too.
    fn admit_log_line(&self) -> Option<u64> {
        self.log_limiter.lock().unwrap_or_else(|e| e.into_inner()).admit()
    }

    /// Performs the server handshake, and returns the stream and the client's certificate.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<(Stream, PeerCertificate)> {
        let address = stream.peer_addr().ok();
        let accepted = tokio::time::timeout(HANDSHAKE_TIMEOUT, self.handshake(stream)).await;
        let accepted = accepted.unwrap_or_else(|late| Err(late.into()));
        if let Err(e) = &accepted {
            self.handshake_failed.notify_one();
            let reason = failure_reason(e);
            let mut counts = self.failures.lock().unwrap_or_else(|e| e.into_inner());
            *counts.entry(reason).or_default() += 1;
            drop(counts);
            // Do not log probes, which connect and close without sending anything.
            let is_refusal = !["not_tls", "timed_out", "broken"].contains(&reason);
            if let Some(left_out) = is_refusal.then(|| self.admit_log_line()).flatten() {
                let address = address.map(tracing::field::display);
                tracing::warn!(address, reason, error = %e, left_out, "a connection was refused: its TLS handshake failed");
            }
        }
        accepted
    }

    async fn handshake(&self, stream: TcpStream) -> io::Result<(Stream, PeerCertificate)> {
        if self.options.allow_plain {
            let mut first = [0];
            if stream.peek(&mut first).await? == 1 && first != [HANDSHAKE_BYTE] {
                return Ok((Stream::Plain(stream), PeerCertificate::default()));
            }
        }
        let loaded = self.current();
        let stream = TlsAcceptor::from(loaded.server.clone()).accept(stream).await?;
        let peer = self.check_peer(stream.get_ref().1.peer_certificates(), &loaded)?;
        Ok((Stream::Accepted(Box::new(stream)), peer))
    }

    fn check_peer(
        &self,
        chain: Option<&[CertificateDer<'static>]>,
        loaded: &Loaded,
    ) -> io::Result<PeerCertificate> {
        let Some(chain) = chain else { return Ok(PeerCertificate::default()) };
        let mut peer = PeerCertificate::read(chain);
        peer.check(chain, &self.options, &loaded.revoked).map_err(|reason| {
            let reason = match reason {
                CertRejection::Revoked => CertificateError::Revoked,
                CertRejection::Name => CertificateError::ApplicationVerificationFailure,
            };
            io::Error::new(io::ErrorKind::InvalidData, rustls::Error::InvalidCertificate(reason))
        })?;
        if self.options.ignore_common_name {
            peer.name = None;
        }
        Ok(peer)
    }

    /// Waits until the peer's certificate is revoked.
    pub async fn wait_revoked(&self, peer: &PeerCertificate) {
        if peer.is_absent() {
            return pending().await;
        }
        let mut reloads = self.reloads.subscribe();
        while !peer.is_revoked(&self.current().revoked) {
            // This cannot fail, because `self` owns the sender.
            let _ = reloads.changed().await;
        }
    }

    /// Returns whether the revocation list has a serial number, as [`PeerCertificate::serial`] spells it.
    pub fn has_revoked(&self, serial: &str) -> bool {
        self.current().revoked.iter().any(|listed| crate::serial::hex(listed) == serial)
    }

    /// Performs the client handshake with `host`, a DNS name or IP address.
    pub async fn connect(&self, host: &str, stream: TcpStream) -> io::Result<Stream> {
        let loaded = self.current();
        let stream = handshake(loaded.client.clone(), host, stream).await;
        let stream = stream.inspect_err(|_| self.handshake_failed.notify_one())?;
        if let Stream::Dialled(dialled) = &stream {
            self.check_peer(dialled.get_ref().1.peer_certificates(), &loaded)?;
        }
        Ok(stream)
    }
}

/// The reasons for which a handshake can fail.
const FAILURE_REASONS: [&str; 10] = [
    "no_certificate",
    "expired",
    "unknown_authority",
    "revoked",
    "not_allowed",
    "ours_refused",
    "incompatible",
    "not_tls",
    "timed_out",
    "broken",
];

fn failure_reason(e: &io::Error) -> &'static str {
    use CertificateError as Bad;
    use rustls::Error::{
        AlertReceived, InvalidCertificate, InvalidMessage, NoCertificatesPresented,
        PeerIncompatible,
    };
    let reason = e.get_ref().and_then(|e| e.downcast_ref::<rustls::Error>());
    match reason {
        Some(NoCertificatesPresented) => "no_certificate",
        Some(InvalidCertificate(reason)) => match reason {
            Bad::Expired | Bad::ExpiredContext { .. } => "expired",
            // A bad signature can come from another CA with the same name as the trusted one.
            Bad::UnknownIssuer | Bad::BadSignature => "unknown_authority",
            Bad::Revoked => "revoked",
            _ => "not_allowed",
        },
        Some(AlertReceived(_)) => "ours_refused",
        Some(PeerIncompatible(_)) => "incompatible",
        Some(InvalidMessage(_)) => "not_tls",
        None if e.kind() == io::ErrorKind::TimedOut => "timed_out",
        _ => "broken",
    }
}

/// Performs the client handshake with `host`.
pub(crate) async fn handshake(
    config: Arc<ClientConfig>,
    host: &str,
    stream: TcpStream,
) -> io::Result<Stream> {
    let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
    let name = ServerName::try_from(host).map_err(io::Error::other)?;
    let connecting = TlsConnector::from(config).connect(name, stream);
    let stream = tokio::time::timeout(HANDSHAKE_TIMEOUT, connecting).await??;
    Ok(Stream::Dialled(Box::new(stream)))
}

async fn watch_files(tls: Weak<Tls>, handshake_failed: Arc<Notify>) {
    let mut next_poll = tokio::time::Instant::now() + RELOAD_INTERVAL;
    loop {
        tokio::time::sleep(EARLY_RELOAD_INTERVAL).await;
        let _ = tokio::time::timeout_at(next_poll, handshake_failed.notified()).await;
        let is_early = tokio::time::Instant::now() < next_poll;
        if !is_early {
            next_poll = tokio::time::Instant::now() + RELOAD_INTERVAL;
        }
        let Some(tls) = tls.upgrade() else { return };
        let file = tls.options.cert.display().to_string();
        match tls.reload() {
            Ok(false) => {}
            Ok(true) => {
                tracing::info!(file, "reloaded the TLS certificate");
                tls.warn_if_expired();
            }
            // Failed handshakes must not flood the log.
            Err(_) if is_early => {}
            Err(error) => tracing::warn!(
                file,
                error,
                "cannot reload the TLS certificate; keeping the previous one"
            ),
        }
    }
}

fn read_files(options: &TlsOptions) -> Result<Vec<Vec<u8>>, String> {
    let TlsOptions { cert, key, ca, crl, .. } = options;
    let read = |path: &PathBuf| {
        if path.as_os_str().is_empty() { Ok(Vec::new()) } else { crate::pem::read(path) }
    };
    let (own_cert, own_key) = options.outgoing.as_ref().map_or((cert, key), |(c, k)| (c, k));
    [cert, key, own_cert, own_key, ca, crl].into_iter().map(read).collect()
}

fn load(options: &TlsOptions, contents: Vec<Vec<u8>>) -> Result<Loaded, String> {
    let TlsOptions { cert: cert_file, key: key_file, ca: ca_file, crl: crl_file, .. } = options;
    let [cert, key, dialling_cert, dialling_key, ca, crl] = &contents[..] else {
        return Err("TLS needs a certificate and its private key".into());
    };
    let parse_file = |path: &Path, pem: &[u8]| {
        parse_certificates(pem).map_err(|e| format!("{}: {e}", path.display()))
    };
    let load_pair = |(cert_file, key_file): (&PathBuf, &PathBuf), cert: &[u8], key: &[u8]| {
        let chain = parse_file(cert_file, cert)?;
        let secret = crate::pem::parse_private_key(key)
            .map_err(|e| format!("{}: {e}", key_file.display()))?;
        let expires = expiry(&chain);
        let certified_key = crate::pem::certified_key(chain, &secret).map_err(|e| {
            let reason = crate::pem::explain_mismatch(&e);
            format!("{} and {} do not match: {reason}", cert_file.display(), key_file.display())
        })?;
        Ok::<_, String>((certified_key, expires))
    };
    let (resolver, expires) = load_pair((cert_file, key_file), cert, key)?;
    let files = options.outgoing.as_ref().map_or((cert_file, key_file), |(cert, key)| (cert, key));
    let (dialling, dialling_expires) = load_pair(files, dialling_cert, dialling_key)?;
    let expires = expires.min(dialling_expires);
    let roots = if ca_file.as_os_str().is_empty() { Vec::new() } else { parse_file(ca_file, ca)? };
    let ca_error = |reason: String| format!("{}: {reason}", ca_file.display());
    let revoked =
        if crl_file.as_os_str().is_empty() { BTreeSet::new() } else { parse_crl(crl_file, crl)? };
    let ResolvedCiphers { provider, versions } = options.cipher_policy.resolve()?;
    let server = ServerConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&versions)
        .map_err(|e| e.to_string())?;
    let server = if roots.is_empty() {
        server.with_no_client_auth()
    } else {
        let verifier = verify::client_verifier(&roots, options.client_cert_optional, &provider)
            .map_err(ca_error)?;
        server.with_client_cert_verifier(verifier)
    };
    let mut server = server.with_cert_resolver(resolver);
    server.alpn_protocols = options.protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
    server.send_tls13_tickets = 0;
    server.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
    let client = ClientConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&versions)
        .map_err(|e| e.to_string())?;
    let client = match options.skip_verify {
        true => client
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(InsecureVerifier(provider))),
        false if roots.is_empty() => client.with_root_certificates(RootCertStore::empty()),
        false => {
            let verifier = verify::server_verifier(&roots, &provider).map_err(ca_error)?;
            client.dangerous().with_custom_certificate_verifier(verifier)
        }
    };
    let client = client.with_client_cert_resolver(dialling);
    Ok(Loaded {
        contents: contents.into(),
        server: Arc::new(server),
        client: Arc::new(client),
        revoked: Arc::new(revoked),
        expires,
    })
}

/// Returns the earliest expiry of the certificates in a file, in Unix seconds, or `None` if none
/// can be read.
pub fn expires(path: &Path) -> Option<i64> {
    parse_certificates(&crate::pem::read(path).ok()?).ok().map(|chain| expiry(&chain))
}

/// The error message for a malformed certificate in a PEM file.
pub(crate) const DAMAGED_CERTIFICATE: &str = "a certificate in the file is damaged";

/// Parses the certificates in PEM data, and fails if there are none.
pub(crate) fn parse_certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    let certificates = certificates.map_err(|_| DAMAGED_CERTIFICATE.to_owned())?;
    if certificates.is_empty() { Err("no PEM certificate found".into()) } else { Ok(certificates) }
}
