//! The worker side of joining: obtains a certificate, stores it for restarts and renews it. The
//! balancer of a whole machine keeps its certificate in the same way.

use crate::messages::{
    CLUSTER_PATH, ClusterInfo, ENROLL_PATH, Enrollment, JoinRequest, RENEW_BALANCER_PATH,
    RENEW_PATH,
};
use crate::token::{CERTIFICATE_LIFETIME, JoinToken};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::io::{ErrorKind, Write};
use std::net::{IpAddr, TcpListener};
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use synod_cli_base::access::{MembersArgs, has_explicit_endpoints};
use synod_cli_base::{CliResult, printable};
use synod_client::{Access, address_of};
use synod_clock::now_ms;
use synod_tls::{ClientTls, PublicKey, expires, fingerprints, generate_key};

/// The directory of the identity, in the process's data directory.
pub const DIR: &str = "identity";
const CA_FILE: &str = "ca.pem";

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a worker keeps trying to join an unavailable cluster, and the delay between attempts.
pub(crate) const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How often a worker asks whether it is revoked, and whether the CAs have changed.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The age at which a certificate is renewed.
const RENEWAL_AGE: Duration = Duration::from_secs(30 * 86_400);
/// The hint shown when a worker's certificate is unusable.
const JOIN_AGAIN: &str = "start it with a new token: `synod worker --join TOKEN`";
/// The same for a whole machine.
pub const ADD_AGAIN: &str = "run `synod machine add USER@HOST` for this machine on your own computer (docs/guides/machines.md)";

/// The errors with which a revoked worker and a revoked balancer exit, or their beginnings.
const WORKER_REVOKED: &str = "this worker is revoked";
pub const BALANCER_REVOKED: &str = "this balancer's machine is revoked";

/// The process that an identity belongs to.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub enum Holder {
    #[default]
    Worker,
    Balancer,
}

impl Holder {
    fn record_file(self) -> &'static str {
        match self {
            Holder::Worker => "worker.json",
            Holder::Balancer => "balancer.json",
        }
    }

    fn cert_file(self) -> &'static str {
        match self {
            Holder::Worker => "worker.pem",
            Holder::Balancer => "balancer.pem",
        }
    }

    fn key_file(self) -> &'static str {
        match self {
            Holder::Worker => "worker.key",
            Holder::Balancer => "balancer.key",
        }
    }

    /// Returns the private key in a data directory, or a new one. With `store`, a new key is stored,
    /// so that a start after a crash repeats the same request.
    pub(crate) fn key(self, data_dir: &Path, store: bool) -> CliResult<String> {
        let dir = data_dir.join(DIR);
        let key = load(&dir, self.key_file())?.map_or_else(generate_key, Ok)?;
        if store {
            save(&dir, self.key_file(), &key)?;
        }
        Ok(key)
    }
}

/// Returns the public half of a private key, as it is sent to a node.
pub(crate) fn public_key(private_key: &str) -> CliResult<String> {
    Ok(BASE64_STANDARD.encode(PublicKey::from_private_key(private_key)?.as_bytes()))
}

/// The reason that [`Identity::maintain`] has returned.
pub enum Interruption {
    /// The identity is revoked. The text is the error message.
    Revoked(String),
    /// The cluster has a member that the process does not know. [`Identity::endpoints`] has it.
    NewMember,
}

/// The reason that a call to a node failed.
pub(crate) enum CallError {
    /// Another node or a later try may succeed.
    Unavailable(String),
    Revoked,
    Refused(String),
}

impl CallError {
    pub fn into_text(self) -> String {
        match self {
            CallError::Unavailable(reason) | CallError::Refused(reason) => reason,
            CallError::Revoked => "this worker is revoked".into(),
        }
    }
}

/// Calls a node, always with TLS.
pub(crate) async fn call<T: DeserializeOwned>(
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
        401 | 403 | 404 => Err(CallError::Unavailable(format_error("the node denied the request"))),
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

/// Tries the endpoints until one grants or refuses a request that holds the token's secret.
pub(crate) async fn present_token<T: DeserializeOwned>(
    token: &JoinToken,
    endpoints: &[String],
    path: &str,
    request: &str,
    timeout: Duration,
) -> CliResult<T> {
    let started = Instant::now();
    for (endpoint, tries) in endpoints.iter().cycle().zip(1..) {
        let attempt = async {
            let access = verify_cluster(token, endpoint).await?;
            call::<T>(&access, endpoint, path, Some(request)).await
        };
        match attempt.await {
            Err(CallError::Unavailable(error)) if started.elapsed() < timeout => {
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
        if temp_file.as_file().metadata()?.uid() == 0 {
            // Root also replaces the files of a balancer, which runs as another user.
            fchown(temp_file.as_file(), Some(dir.metadata()?.uid()), None)?;
        }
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
    #[serde(skip)]
    holder: Holder,
    /// The worker's name in the cluster.
    pub name: String,
    /// The host that the worker's certificate is valid for.
    pub host: String,
    /// The members' last known endpoints.
    pub endpoints: Vec<String>,
    /// The ID of the token that the worker joined with.
    token: String,
    is_revoked: bool,
    /// Whether a whole machine has joined. Such a cluster grows around its first machines, so their
    /// processes must learn of the later members.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_machine: bool,
}

impl Identity {
    /// Returns the identity that is stored in a data directory, if there is one.
    pub fn stored(data_dir: &Path, holder: Holder) -> CliResult<Option<Identity>> {
        let dir = data_dir.join(DIR);
        let file = holder.record_file();
        let Some(text) = load(&dir, file)? else { return Ok(None) };
        let stored = serde_json::from_str::<Identity>(&text);
        let stored = stored.map_err(|e| format!("{}: {e}", dir.join(file).display()))?;
        Ok(Some(Identity { dir, holder, ..stored }))
    }

    /// Stores a new identity, whose key is in the data directory already.
    pub(crate) fn create(
        data_dir: &Path,
        holder: Holder,
        request: &JoinRequest,
        enrollment: &Enrollment,
        is_machine: bool,
    ) -> CliResult<Identity> {
        let identity = Identity {
            dir: data_dir.join(DIR),
            holder,
            name: request.name.clone(),
            host: enrollment.host.clone(),
            endpoints: enrollment.cluster.endpoints.clone(),
            token: request.id.clone(),
            is_revoked: false,
            is_machine,
        };
        identity.save_certificate(enrollment)?;
        identity.save_record()?;
        Ok(identity)
    }

    /// Makes `members`, and all later connections of this process, use the identity.
    pub fn adopt(&self, members: &mut MembersArgs) -> CliResult {
        members.access.use_certificate(self.files())?;
        if !has_explicit_endpoints() {
            members.endpoints.clone_from(&self.endpoints);
        }
        Ok(())
    }

    /// Returns the credentials with which the holder connects.
    pub fn access(&self) -> CliResult<Access> {
        let [ca, cert, key] = self.files();
        Access::default().with_tls(&ca, Some((&cert, &key))).map_err(|e| e.to_string())
    }

    /// Returns whether the holder has learned that it is revoked.
    pub fn is_revoked(&self) -> bool {
        self.is_revoked
    }

    /// Returns whether the holder cannot renew its certificate, because that has expired or is unreadable.
    pub fn has_expired(&self) -> bool {
        self.time_left().is_zero()
    }

    /// Returns whether one of the members that the holder knows accepts its certificate.
    pub async fn is_accepted(&self) -> CliResult<bool> {
        let access = self.access()?;
        for endpoint in &self.endpoints {
            if call::<ClusterInfo>(&access, endpoint, CLUSTER_PATH, None).await.is_ok() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Says how to replace a certificate that is of no use.
    fn advice(&self) -> String {
        match self.is_machine {
            true => ADD_AGAIN.to_owned(),
            false => format!("run {}, and {JOIN_AGAIN}", synod_advice::job_revoke_node(&self.name)),
        }
    }

    fn revocation_error(&self) -> String {
        match self.holder {
            Holder::Worker if self.is_machine => format!(
                "{WORKER_REVOKED}; to use this machine again, start over (docs/guides/machines.md#uninstall)"
            ),
            Holder::Worker => format!("{WORKER_REVOKED}; {JOIN_AGAIN}"),
            Holder::Balancer => BALANCER_REVOKED.to_owned(),
        }
    }

    /// Fails if a whole machine lacks the address on which its worker is to listen.
    pub(crate) fn check_address(&self, address: IpAddr) -> CliResult {
        match TcpListener::bind((address, 0)) {
            Err(e) if self.is_machine && e.kind() == ErrorKind::AddrNotAvailable => Err(format!(
                "this machine does not have the address {address}; if it has a new one, {ADD_AGAIN}"
            )),
            _ => Ok(()),
        }
    }

    /// Returns the certificates of the CAs that the holder trusts.
    pub fn ca(&self) -> CliResult<String> {
        Ok(load(&self.dir, CA_FILE)?.unwrap_or_default())
    }

    /// Returns the stored identity, or joins if there is no usable one. Returns `None` for a worker
    /// that has never had a token.
    pub async fn open(options: JoinOptions<'_>) -> Result<Option<Identity>, synod_facts::Error> {
        let dir = options.data_dir.join(DIR);
        let token = options.token.map(str::parse::<JoinToken>).transpose()?;
        let Some(mut stored) = Identity::stored(options.data_dir, Holder::Worker)? else {
            let Some(token) = token else { return Ok(None) };
            return Ok(Some(Identity::join(&token, options).await?));
        };
        if let Some(token) = token.filter(|token| token.id != stored.token) {
            let endpoints = options.endpoints.unwrap_or(&token.endpoints);
            if stored.is_replaceable(&token, endpoints).await? {
                // Delete the old key first: it may be the reason for the revocation.
                for file in [Holder::Worker.key_file(), Holder::Worker.record_file()] {
                    let _ = std::fs::remove_file(dir.join(file));
                }
                return Ok(Some(Identity::join(&token, options).await?));
            }
        }
        if stored.is_revoked {
            let kind = synod_facts::ErrorKind::Removed;
            return Err(synod_facts::Error::new(kind, stored.revocation_error()));
        }
        let advice = stored.advice();
        if stored.has_expired() {
            return Err(format!("this worker's certificate has expired; {advice}").into());
        }
        if let Some(host) = options.host.filter(|host| *host != stored.host) {
            let cert_host = &stored.host;
            return Err(format!(
                "this worker's certificate is for {cert_host}, not for {host}; {advice}"
            )
            .into());
        }
        Ok(Some(stored))
    }

    /// Returns whether a new token should replace this identity.
    async fn is_replaceable(&mut self, token: &JoinToken, endpoints: &[String]) -> CliResult<bool> {
        if self.is_revoked || self.has_expired() {
            return Ok(true);
        }
        if !token.is_for(&self.ca()?) {
            return Err(format!(
                "this worker has already joined a cluster, and the token is for a different one: remove --join to stay, or delete {} to switch",
                self.dir.display()
            ));
        }
        let access = self.access()?;
        Ok(matches!(self.check(&access, endpoints).await, Err(CallError::Revoked)))
    }

    async fn join(token: &JoinToken, options: JoinOptions<'_>) -> CliResult<Identity> {
        let request = JoinRequest {
            id: token.id.clone(),
            secret: token.secret_text(),
            name: options.name.to_owned(),
            public_key: public_key(&Holder::Worker.key(options.data_dir, true)?)?,
            host: options.host,
        };
        let endpoints = options.endpoints.unwrap_or(&token.endpoints);
        let body = json!(request).to_string();
        let enrollment = present_token(token, endpoints, ENROLL_PATH, &body, JOIN_TIMEOUT).await?;
        let identity =
            Identity::create(options.data_dir, Holder::Worker, &request, &enrollment, false)?;
        tracing::info!(node = identity.name, address = identity.host, "joined the cluster");
        Ok(identity)
    }

    /// Returns the files of the CAs, the certificate and the private key.
    pub fn files(&self) -> [PathBuf; 3] {
        [CA_FILE, self.holder.cert_file(), self.holder.key_file()].map(|file| self.dir.join(file))
    }

    fn time_left(&self) -> Duration {
        let expiry_s = expires(&self.dir.join(self.holder.cert_file())).unwrap_or(0).max(0) as u64;
        Duration::from_secs(expiry_s.saturating_sub(now_ms() / 1_000))
    }

    fn save_record(&self) -> CliResult {
        save(&self.dir, self.holder.record_file(), &json!(self).to_string())
    }

    /// Stores the certificate and then the CAs. If this is interrupted, the CA mismatch triggers
    /// another renewal.
    fn save_certificate(&self, enrollment: &Enrollment) -> CliResult {
        save(&self.dir, self.holder.cert_file(), &enrollment.certificate)?;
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
            let stored = std::mem::replace(&mut self.endpoints, endpoints);
            if let Err(e) = self.save_record() {
                // Otherwise a worker would reload for a new member, and start without it again.
                self.endpoints = stored;
                return Err(CallError::Refused(e));
            }
        }
        let has_same_ca = load(&self.dir, CA_FILE).map_err(CallError::Refused)? == Some(ca);
        if !has_same_ca || self.time_left() + RENEWAL_AGE < CERTIFICATE_LIFETIME {
            let path = match self.holder {
                Holder::Worker => RENEW_PATH,
                Holder::Balancer => RENEW_BALANCER_PATH,
            };
            let enrollment: Enrollment = call(access, endpoint, path, Some("")).await?;
            self.save_certificate(&enrollment).map_err(CallError::Refused)?;
            tracing::info!(node = self.name, "renewed this process's certificate");
        }
        Ok(())
    }

    /// Keeps the certificate and the CAs current. `endpoints` are the ones that the process uses.
    pub async fn maintain(&mut self, access: Access, mut endpoints: Vec<String>) -> Interruption {
        let follows_members = self.is_machine && !has_explicit_endpoints();
        let mut has_warned = false;
        loop {
            match self.check(&access, &endpoints).await {
                Ok(())
                    if follows_members
                        && self.endpoints.iter().any(|one| !endpoints.contains(one)) =>
                {
                    return Interruption::NewMember;
                }
                Ok(()) => has_warned = false,
                Err(CallError::Revoked) => break,
                Err(e) => {
                    if !std::mem::replace(&mut has_warned, true) {
                        let error = match self.has_expired() {
                            true => format!("it has expired; {}", self.advice()),
                            false => e.into_text(),
                        };
                        tracing::warn!(error, "cannot check this process's certificate");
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
        let reason = self.revocation_error();
        Interruption::Revoked(self.save_record().err().unwrap_or(reason))
    }
}
