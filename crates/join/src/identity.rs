//! The worker side of joining: obtains a certificate, stores it for restarts and renews it.

use crate::messages::{
    CLUSTER_PATH, ClusterInfo, ENROLL_PATH, Enrollment, JoinRequest, RENEW_PATH,
};
use crate::service::CERTIFICATE_LIFETIME;
use crate::token::JoinToken;
use base64::prelude::{BASE64_STANDARD, Engine};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use synod_client::{Access, address_of};
use synod_jobs::now_ms;
use synod_supervisor::{CliResult, printable};
use synod_tls::{ClientTls, PublicKey, expires, fingerprints, generate_key};

/// The directory of the identity, in the worker's data directory, and its files.
const DIR: &str = "identity";
const RECORD_FILE: &str = "worker.json";
const CA_FILE: &str = "ca.pem";
const CERT_FILE: &str = "worker.pem";
const KEY_FILE: &str = "worker.key";

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a worker keeps trying to join an unavailable cluster, and the delay between attempts.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How often a worker asks whether it is revoked, and whether the CAs have changed.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The age at which a certificate is renewed.
const RENEWAL_AGE: Duration = Duration::from_secs(30 * 86_400);
/// The hint shown when a worker's certificate is unusable.
const JOIN_AGAIN: &str = "start it with a new token: `synod worker --join TOKEN`";

/// The reason that a call to a node failed.
enum CallError {
    /// Another node or a later try may succeed.
    Unavailable(String),
    Revoked,
    Refused(String),
}

impl CallError {
    fn into_text(self) -> String {
        match self {
            CallError::Unavailable(reason) | CallError::Refused(reason) => reason,
            CallError::Revoked => "this worker is revoked".into(),
        }
    }
}

/// Calls a node, always with TLS.
async fn call<T: DeserializeOwned>(
    access: &Access,
    endpoint: &str,
    path: &str,
    body: Option<&str>,
) -> Result<T, CallError> {
    let address = address_of(endpoint);
    let url = format!("https://{address}");
    let format_error = |reason: &str| format!("{address}: {}", printable(reason.trim()));
    let request = async {
        match body {
            Some(body) => access.post(&url, path, body.as_bytes()).await,
            None => access.get(&url, path).await,
        }
    };
    let response = tokio::time::timeout(REQUEST_TIMEOUT, request).await;
    let response =
        response.map_err(|_| CallError::Unavailable(format_error("request timed out")))?;
    let (status, _, body) =
        response.map_err(|e| CallError::Unavailable(format_error(&e.to_string())))?;
    match status {
        200 => serde_json::from_slice(&body)
            .map_err(|e| CallError::Refused(format_error(&e.to_string()))),
        410 => Err(CallError::Revoked),
        401 | 403 | 404 => Err(CallError::Unavailable(format_error(
            "the node denied the request; its release may be too old",
        ))),
        500.. => Err(CallError::Unavailable(format_error(&String::from_utf8_lossy(&body)))),
        _ => Err(CallError::Refused(format_error(&String::from_utf8_lossy(&body)))),
    }
}

/// Fetches a node's CAs, and returns an `Access` that trusts only the CA pinned by the token.
async fn verify_cluster(token: &JoinToken, endpoint: &str) -> Result<Access, CallError> {
    let access = |tls: CliResult<ClientTls>| {
        tls.map(|tls| Access::default().with_client_tls(tls)).map_err(CallError::Refused)
    };
    let unverified = access(ClientTls::unverified())?;
    let ClusterInfo { ca, .. } = call(&unverified, endpoint, CLUSTER_PATH, None).await?;
    let pinned = fingerprints(&ca).into_iter().find(|(hash, _)| *hash == token.ca_hash);
    let (_, pem) = pinned.ok_or_else(|| {
        let address = address_of(endpoint);
        CallError::Refused(format!(
            "{address} does not belong to the token's cluster: it has a different CA"
        ))
    })?;
    access(ClientTls::trusting(pem.to_owned()))
}

/// Tries the endpoints until one admits or refuses the worker.
async fn enroll(token: &JoinToken, endpoints: &[String], request: &str) -> CliResult<Enrollment> {
    let started = Instant::now();
    for (endpoint, tries) in endpoints.iter().cycle().zip(1..) {
        let attempt = async {
            let access = verify_cluster(token, endpoint).await?;
            call::<Enrollment>(&access, endpoint, ENROLL_PATH, Some(request)).await
        };
        match attempt.await {
            Err(CallError::Unavailable(error)) if started.elapsed() < JOIN_TIMEOUT => {
                if tries == endpoints.len() {
                    tracing::warn!(error, "cannot join the cluster yet; retrying");
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
            done => return done.map_err(|e| format!("cannot join: {}", e.into_text())),
        }
    }
    Err("cannot join: no endpoint is given".into())
}

/// Replaces a file durably. Only its owner can read it.
fn save(dir: &Path, file: &str, text: &str) -> CliResult {
    let write = || -> std::io::Result<()> {
        std::fs::create_dir_all(dir)?;
        let mut temp_file = tempfile::NamedTempFile::new_in(dir)?;
        temp_file.write_all(text.as_bytes())?;
        temp_file.as_file().sync_all()?;
        temp_file.persist(dir.join(file))?;
        std::fs::File::open(dir)?.sync_all()
    };
    write().map_err(|e| format!("cannot write {}: {e}", dir.join(file).display()))
}

fn load(dir: &Path, file: &str) -> CliResult<Option<String>> {
    match std::fs::read_to_string(dir.join(file)) {
        Ok(text) => Ok(Some(text)),
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
        Err(e) => Err(format!("cannot read {}: {e}", dir.join(file).display())),
    }
}

/// The settings from which a worker's identity is loaded or created.
pub struct JoinOptions<'a> {
    /// Where the identity is stored.
    pub data_dir: &'a Path,
    /// The join token, which only the first start needs.
    pub token: Option<&'a str>,
    /// The name to use if the worker has to join.
    pub name: &'a str,
    /// The host that the worker advertises, if one is set.
    pub host: Option<String>,
    /// The endpoints, if they are set.
    pub endpoints: Option<&'a [String]>,
}

/// The stored identity of a worker that has joined.
#[derive(Serialize, Deserialize)]
pub struct Identity {
    #[serde(skip)]
    dir: PathBuf,
    /// The worker's name in the cluster.
    pub name: String,
    /// The host that the worker's certificate is valid for.
    pub host: String,
    /// The members' last known endpoints.
    pub endpoints: Vec<String>,
    /// The ID of the token that the worker joined with.
    token: String,
    is_revoked: bool,
}

impl Identity {
    /// Returns the stored identity, or joins if there is no usable one. Returns `None` for a worker
    /// that has never had a token.
    pub async fn open(options: JoinOptions<'_>) -> CliResult<Option<Identity>> {
        let dir = options.data_dir.join(DIR);
        let token = options.token.map(str::parse::<JoinToken>).transpose()?;
        let Some(text) = load(&dir, RECORD_FILE)? else {
            let Some(token) = token else { return Ok(None) };
            return Identity::join(dir, &token, options).await.map(Some);
        };
        let stored = serde_json::from_str::<Identity>(&text);
        let stored = stored.map_err(|e| format!("{}: {e}", dir.join(RECORD_FILE).display()))?;
        let mut stored = Identity { dir: dir.clone(), ..stored };
        if let Some(token) = token.filter(|token| token.id != stored.token) {
            let endpoints = options.endpoints.unwrap_or(&token.endpoints);
            if stored.is_replaceable(&token, endpoints).await? {
                // Delete the old key first: it may be the reason for the revocation.
                for file in [KEY_FILE, RECORD_FILE] {
                    let _ = std::fs::remove_file(dir.join(file));
                }
                return Identity::join(dir, &token, options).await.map(Some);
            }
        }
        if stored.is_revoked {
            return Err(format!("this worker is revoked; {JOIN_AGAIN}"));
        }
        let advice = format!("run `synod job revoke-node {}`, and {JOIN_AGAIN}", stored.name);
        if stored.time_left().is_zero() {
            return Err(format!("this worker's certificate has expired; {advice}"));
        }
        if let Some(host) = options.host.filter(|host| *host != stored.host) {
            let cert_host = &stored.host;
            return Err(format!(
                "this worker's certificate is for {cert_host}, not for {host}; {advice}"
            ));
        }
        Ok(Some(stored))
    }

    /// Returns whether a new token should replace this identity.
    async fn is_replaceable(&mut self, token: &JoinToken, endpoints: &[String]) -> CliResult<bool> {
        if self.is_revoked || self.time_left().is_zero() {
            return Ok(true);
        }
        let ca = load(&self.dir, CA_FILE)?.unwrap_or_default();
        if !fingerprints(&ca).iter().any(|(hash, _)| *hash == token.ca_hash) {
            return Err(format!(
                "this worker has already joined a cluster, and the token is for a different one: remove --join to stay, or delete {} to switch",
                self.dir.display()
            ));
        }
        let [ca, cert, key] = self.files();
        let client_cert = Some((cert.as_path(), key.as_path()));
        let access = Access::default().with_tls(&ca, client_cert).map_err(|e| e.to_string())?;
        Ok(matches!(self.check(&access, endpoints).await, Err(CallError::Revoked)))
    }

    async fn join(
        dir: PathBuf,
        token: &JoinToken,
        options: JoinOptions<'_>,
    ) -> CliResult<Identity> {
        // The key is stored first, so that a start after a crash repeats the same request.
        let key = load(&dir, KEY_FILE)?.map_or_else(generate_key, Ok)?;
        save(&dir, KEY_FILE, &key)?;
        let request = json!(JoinRequest {
            id: token.id.clone(),
            secret: token.secret_text(),
            name: options.name.to_owned(),
            public_key: BASE64_STANDARD.encode(PublicKey::from_private_key(&key)?.as_bytes()),
            host: options.host,
        });
        let endpoints = options.endpoints.unwrap_or(&token.endpoints);
        let enrollment = enroll(token, endpoints, &request.to_string()).await?;
        let identity = Identity {
            dir,
            name: options.name.to_owned(),
            host: enrollment.host.clone(),
            endpoints: enrollment.cluster.endpoints.clone(),
            token: token.id.clone(),
            is_revoked: false,
        };
        identity.save_certificate(&enrollment)?;
        identity.save_record()?;
        tracing::info!(node = identity.name, address = identity.host, "joined the cluster");
        Ok(identity)
    }

    /// Returns the files of the CAs, the certificate and the private key.
    pub fn files(&self) -> [PathBuf; 3] {
        [CA_FILE, CERT_FILE, KEY_FILE].map(|file| self.dir.join(file))
    }

    fn time_left(&self) -> Duration {
        let expiry_s = expires(&self.dir.join(CERT_FILE)).unwrap_or(0).max(0) as u64;
        Duration::from_secs(expiry_s.saturating_sub(now_ms() / 1_000))
    }

    fn save_record(&self) -> CliResult {
        save(&self.dir, RECORD_FILE, &json!(self).to_string())
    }

    /// Stores the certificate and then the CAs. If this is interrupted, the CA mismatch triggers
    /// another renewal.
    fn save_certificate(&self, enrollment: &Enrollment) -> CliResult {
        save(&self.dir, CERT_FILE, &enrollment.certificate)?;
        save(&self.dir, CA_FILE, &enrollment.cluster.ca)
    }

    /// Tries each node in turn until one responds.
    async fn check(&mut self, access: &Access, endpoints: &[String]) -> Result<(), CallError> {
        let mut result = Ok(());
        for endpoint in endpoints {
            result = self.check_at(access, endpoint).await;
            if !matches!(result, Err(CallError::Unavailable(_))) {
                break;
            }
        }
        result
    }

    async fn check_at(&mut self, access: &Access, endpoint: &str) -> Result<(), CallError> {
        let ClusterInfo { ca, endpoints } = call(access, endpoint, CLUSTER_PATH, None).await?;
        if !endpoints.is_empty() && endpoints != self.endpoints {
            self.endpoints = endpoints;
            self.save_record().map_err(CallError::Refused)?;
        }
        let has_same_ca = load(&self.dir, CA_FILE).map_err(CallError::Refused)? == Some(ca);
        if !has_same_ca || self.time_left() + RENEWAL_AGE < CERTIFICATE_LIFETIME {
            let enrollment: Enrollment = call(access, endpoint, RENEW_PATH, Some("")).await?;
            self.save_certificate(&enrollment).map_err(CallError::Refused)?;
            tracing::info!(node = self.name, "renewed this worker's certificate");
        }
        Ok(())
    }

    /// Keeps the certificate and the CAs current. Returns an error message once the worker is revoked.
    pub async fn maintain(mut self, access: Access, mut endpoints: Vec<String>) -> String {
        let mut has_warned = false;
        loop {
            match self.check(&access, &endpoints).await {
                Ok(()) => has_warned = false,
                Err(CallError::Revoked) => break,
                Err(e) => {
                    if !std::mem::replace(&mut has_warned, true) {
                        tracing::warn!(
                            error = e.into_text(),
                            "cannot check this worker's certificate"
                        );
                    }
                }
            }
            // A partitioned node may not know of a revocation, so each check starts at a different
            // node.
            let shift = endpoints.len().min(1);
            endpoints.rotate_left(shift);
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
        self.is_revoked = true;
        self.save_record().err().unwrap_or_else(|| format!("this worker is revoked; {JOIN_AGAIN}"))
    }
}
