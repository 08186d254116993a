//! The paths and JSON messages of the join protocol.

use serde::{Deserialize, Serialize};

/// `GET` returns a [`ClusterInfo`] to anyone, or status 410 to a worker that is revoked.
pub const CLUSTER_PATH: &str = "/synod/join/cluster";
/// `POST` exchanges a [`JoinRequest`] for an [`Enrollment`].
pub const ENROLL_PATH: &str = "/synod/join/enroll";
/// `POST` returns a new [`Enrollment`] to a worker.
pub const RENEW_PATH: &str = "/synod/join/renew";
/// `GET` returns a list of [`TokenInfo`]. `POST` takes a [`TokenRequest`], and returns a [`NewToken`].
pub const TOKENS_PATH: &str = "/synod/join/tokens";
/// `POST` takes a [`Revocation`].
pub const REVOKE_PATH: &str = "/synod/join/revoke";

/// The information that a worker needs to reach the cluster.
#[derive(Serialize, Deserialize)]
pub struct ClusterInfo {
    /// The certificates of the trusted CAs, as PEM.
    pub ca: String,
    /// The members' client URLs. Only workers get them.
    pub endpoints: Vec<String>,
}

/// A machine's request to join.
#[derive(Serialize, Deserialize)]
pub struct JoinRequest {
    /// The token's ID.
    pub id: String,
    /// The token's secret.
    pub secret: String,
    /// The worker's name.
    pub name: String,
    /// The worker's public key, in Base64.
    pub public_key: String,
    /// The host at which the worker is reached, if that is not the address of this request.
    pub host: Option<String>,
}

/// A worker's certificate.
#[derive(Serialize, Deserialize)]
pub struct Enrollment {
    /// The certificate, as PEM.
    pub certificate: String,
    /// The host for which it is valid.
    pub host: String,
    /// The cluster that issued it.
    pub cluster: ClusterInfo,
}

/// A request for a token.
#[derive(Serialize, Deserialize)]
pub struct TokenRequest {
    /// The token's lifetime in seconds.
    pub ttl_s: u64,
    /// The number of workers that may join with it.
    pub uses: u32,
    /// Hosts for which a worker may get a certificate, besides its own address.
    #[serde(default)]
    pub hosts: Vec<String>,
    /// Whether its workers may hold objects.
    #[serde(default)]
    pub storage: bool,
}

/// The public part of a token.
#[derive(Serialize, Deserialize, Clone)]
pub struct TokenInfo {
    pub id: String,
    /// The user who created it.
    pub created_by: String,
    /// The expiry time in Unix ms.
    pub expires_ms: u64,
    /// The number of workers that may join with it.
    pub uses: u32,
    /// The number of workers that have joined with it.
    pub used: u32,
    /// Hosts for which a worker may get a certificate, besides its own address.
    pub hosts: Vec<String>,
    /// Whether its workers may hold objects.
    #[serde(default)]
    pub storage: bool,
}

impl TokenInfo {
    /// Returns why the token can no longer be used, or `None` if it is valid.
    pub fn problem(&self, now_ms: u64) -> Option<&'static str> {
        if now_ms >= self.expires_ms {
            Some("expired")
        } else {
            (self.used >= self.uses).then_some("used up")
        }
    }
}

/// A token that was just created. Its text cannot be shown again.
#[derive(Serialize, Deserialize)]
pub struct NewToken {
    /// The text for `synod worker --join`.
    pub token: String,
    /// Its public part.
    #[serde(flatten)]
    pub info: TokenInfo,
}

/// A request to revoke a token or a worker.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Revocation {
    /// The token with this ID.
    Token(String),
    /// The worker with this name.
    Worker(String),
}
