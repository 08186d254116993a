//! TLS for client programs, with an optional client certificate.

use crate::config::{handshake, parse_certificates};
use crate::stream::Stream;
use rustls::{CertificateError, ClientConfig};
use std::fmt;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};
use tokio::net::TcpStream;

/// The configuration is rebuilt at this age even if no file has changed, because certificates
/// expire.
const REBUILD_INTERVAL: Duration = Duration::from_secs(60);

type BuildConfig = dyn Fn() -> Result<ClientConfig, String> + Send + Sync;

/// A client's trusted CAs and its own certificate. Cheap to clone.
#[derive(Clone)]
pub struct ClientTls {
    build: Arc<BuildConfig>,
    files: Arc<[PathBuf]>,
    cached: Arc<Mutex<CachedConfig>>,
}

/// A file's inode, size and ctime; `None` if it cannot be read.
type FileVersion = Option<(u64, u64, i64, i64)>;

struct CachedConfig {
    built_at: SystemTime,
    /// The versions of the files just before they were read; empty if they must be read again.
    versions: Vec<FileVersion>,
    config: Arc<ClientConfig>,
}

fn versions(files: &[PathBuf]) -> Vec<FileVersion> {
    let version = |file: &PathBuf| {
        let metadata = std::fs::metadata(file).ok()?;
        Some((metadata.ino(), metadata.size(), metadata.ctime(), metadata.ctime_nsec()))
    };
    files.iter().map(version).collect()
}

impl fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CallerTls")
    }
}

impl ClientTls {
    /// Trusts servers signed by the CA in `ca`. `client_cert` is the client certificate and its
    /// key. All files are PEM. The error names the faulty file and the problem.
    pub fn open(ca: &Path, client_cert: Option<(&Path, &Path)>) -> Result<ClientTls, String> {
        let ca = ca.to_owned();
        let client_cert = client_cert.map(|(cert, key)| (cert.to_owned(), key.to_owned()));
        let mut files = vec![ca.clone()];
        files.extend(client_cert.iter().flat_map(|(cert, key)| [cert.clone(), key.clone()]));
        ClientTls::with_builder(files, move || {
            let read = crate::pem::read;
            let pair =
                client_cert.as_ref().map(|(cert, key)| Ok::<_, String>((read(cert)?, read(key)?)));
            let pair = pair.transpose()?;
            let pair = pair.as_ref().map(|(cert, key)| (&cert[..], &key[..]));
            config(&read(&ca)?, pair).map_err(|e| {
                let client_cert = client_cert.as_ref();
                let cert_files = client_cert
                    .map(|(cert, key)| format!(", {} or {}", cert.display(), key.display()));
                format!("in {}{}: {e}", ca.display(), cert_files.unwrap_or_default())
            })
        })
    }

    /// Builds the configuration with `build`, now and whenever one of the files changes.
    pub(crate) fn with_builder(
        files: Vec<PathBuf>,
        build: impl Fn() -> Result<ClientConfig, String> + Send + Sync + 'static,
    ) -> Result<ClientTls, String> {
        let versions = versions(&files);
        let first =
            CachedConfig { built_at: SystemTime::now(), versions, config: Arc::new(build()?) };
        let files = files.into();
        let cached = Arc::new(Mutex::new(first));
        Ok(ClientTls { build: Arc::new(build), files, cached })
    }

    /// Returns the file with the trusted CAs, if they come from one.
    pub fn ca_file(&self) -> Option<&Path> {
        self.files.first().map(PathBuf::as_path)
    }

    /// Returns the current configuration, keeping the previous one if a rebuild fails.
    ///
    /// The files are checked before each handshake, because a TLS 1.3 client learns that its
    /// certificate was rejected only after its side of the handshake has succeeded.
    fn config(&self) -> Arc<ClientConfig> {
        let mut cached = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        let versions = versions(&self.files);
        // If the clock was set back, the age is unknown, so rebuild.
        if cached.versions == versions
            && cached.built_at.elapsed().is_ok_and(|age| age < REBUILD_INTERVAL)
        {
            return cached.config.clone();
        }
        cached.built_at = SystemTime::now();
        cached.versions = versions;
        if let Ok(new) = (self.build)() {
            cached.config = Arc::new(new);
        }
        cached.config.clone()
    }

    /// Performs the client handshake with `host`, offering this ALPN protocol (`h2`, `http/1.1`).
    pub async fn connect(
        &self,
        host: &str,
        protocol: &str,
        stream: TcpStream,
    ) -> io::Result<Stream> {
        let mut config = (*self.config()).clone();
        config.alpn_protocols = vec![protocol.as_bytes().to_vec()];
        handshake(Arc::new(config), host, stream).await.map_err(|e| {
            // Force a reload, because coarse file timestamps can hide a change.
            self.cached.lock().unwrap_or_else(PoisonError::into_inner).versions.clear();
            explain_error(&e)
        })
    }
}

/// Builds a client configuration from PEM data.
pub(crate) fn config(ca: &[u8], identity: Option<(&[u8], &[u8])>) -> Result<ClientConfig, String> {
    let provider = Arc::new(crate::provider::provider());
    let verifier = crate::verify::server_verifier(&parse_certificates(ca)?, &provider)?;
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|e| e.to_string())?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    Ok(match identity {
        None => config.with_no_client_auth(),
        Some((cert, key)) => {
            let cert = parse_certificates(cert)?;
            let secret = crate::pem::parse_private_key(key)?;
            let certified_key = crate::pem::certified_key(cert, &secret);
            config.with_client_cert_resolver(
                certified_key.map_err(|e| crate::pem::explain_mismatch(&e).to_owned())?,
            )
        }
    })
}

/// Rewrites a handshake error as a message for the command-line user.
fn explain_error(e: &io::Error) -> io::Error {
    use CertificateError as Bad;
    let reason = match e.get_ref().and_then(|e| e.downcast_ref::<rustls::Error>()) {
        Some(rustls::Error::InvalidMessage(_)) => "the server does not speak TLS".into(),
        Some(rustls::Error::AlertReceived(_)) => {
            "the server rejected the handshake: the client certificate may be missing or not trusted".into()
        }
        Some(rustls::Error::InvalidCertificate(bad)) => match bad {
            Bad::Expired | Bad::ExpiredContext { .. } => "the server's certificate has expired".into(),
            Bad::UnknownIssuer | Bad::BadSignature => {
                "the server's certificate is signed by an untrusted authority".into()
            }
            Bad::NotValidForName | Bad::NotValidForNameContext { .. } => {
                "the server's certificate is not valid for this address".into()
            }
            _ => "the server's certificate cannot be used".into(),
        },
        Some(_) => "no TLS version or cipher suite in common".into(),
        None => e.to_string(),
    };
    io::Error::new(e.kind(), reason)
}
