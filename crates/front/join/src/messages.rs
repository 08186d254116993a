//! The paths and JSON messages of the join protocol.

use serde::{Deserialize, Serialize};
use std::fmt;

/// `GET` returns a [`ClusterInfo`] to anyone, or status 410 to a worker that is revoked.
pub const CLUSTER_PATH: &str = "/synod/join/cluster";
/// `POST` exchanges a [`JoinRequest`] for an [`Enrollment`].
pub const ENROLL_PATH: &str = "/synod/join/enroll";
/// `POST` returns a new [`Enrollment`] to a worker.
pub const RENEW_PATH: &str = "/synod/join/renew";
/// `POST` exchanges a [`MachineRequest`] for an [`Admission`].
pub const MACHINE_PATH: &str = "/synod/join/machine";
/// `GET` returns a [`crate::machine_list::MachineList`]. `POST` first stores the destinations of another.
pub const MACHINES_PATH: &str = "/synod/join/machines";
/// `POST` returns a new [`Enrollment`] to the balancer of a machine.
pub const RENEW_BALANCER_PATH: &str = "/synod/join/renew-balancer";
/// `POST` promotes the machines that are learners if that makes three voters, and returns [`Members`].
pub const PROMOTE_PATH: &str = "/synod/join/promote";
/// `GET` returns a [`Roster`], even on a learner and without a quorum.
pub const ROSTER_PATH: &str = "/synod/join/roster";
/// `GET` returns a list of [`TokenInfo`]. `POST` takes a [`TokenRequest`], and returns a [`NewToken`].
pub const TOKENS_PATH: &str = "/synod/join/tokens";
/// `POST` takes a [`Revocation`].
pub const REVOKE_PATH: &str = "/synod/join/revoke";
/// `GET` returns a list of [`CredentialInfo`]. `POST` takes a [`CredentialRequest`], and returns an
/// [`IssuedCredential`].
pub const CREDENTIALS_PATH: &str = "/synod/join/credentials";
/// `POST` takes a credential's ID, and returns a [`CredentialRevoked`].
pub const REVOKE_CREDENTIAL_PATH: &str = "/synod/join/revoke-credential";
/// `POST` takes a user's name, and returns a [`UserDeleted`].
pub const DELETE_USER_PATH: &str = "/synod/join/delete-user";
/// The query that cancels a credential's operations even if it revokes itself, which is otherwise a logout.
pub const CANCEL_QUERY: &str = "cancel";

/// The files beside the cluster file in which `synod init` keeps the settings and the key of
/// scheduled backups.
pub const BACKUP_FILES: [&str; 2] = ["backup.env", "backup.key"];

/// The number of machines that become members. Later machines run no node.
pub const VOTERS: usize = 3;
/// The client port of a machine's node.
pub const CLIENT_PORT: u16 = 2379;
/// The peer port of a machine's node.
pub const PEER_PORT: u16 = 2380;

/// The information that a worker needs to reach the cluster.
#[derive(Serialize, Deserialize)]
pub struct ClusterInfo {
    /// The certificates of the trusted CAs, as PEM.
    pub ca: String,
    /// The members' client URLs. Only authenticated callers get them.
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

/// A request to join with a worker, a balancer and, if the cluster needs one, a node.
#[derive(Serialize, Deserialize)]
pub struct MachineRequest {
    /// The token, and the machine's name, address and worker key.
    pub worker: JoinRequest,
    /// The balancer's public key, in Base64.
    pub balancer_key: String,
    /// A secret by which the cluster recognises a repeated request. The public keys cannot serve,
    /// because anyone can see them, and the response may hold the cluster file.
    pub proof: String,
    /// Whether the machine has founded the cluster, and so is a member already.
    pub is_founder: bool,
    /// Whether to check the request only, and change nothing.
    pub dry_run: bool,
    /// Set if the machine has joined before. It may then have a new address, but is never admitted anew.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub returning: Option<Returning>,
}

/// The state of a machine that has joined before.
#[derive(Serialize, Deserialize, Clone, Copy)]
pub struct Returning {
    /// Whether its node has data, with which it can only keep the seat that it has.
    pub has_node: bool,
}

/// The response to a [`MachineRequest`].
#[derive(Serialize, Deserialize)]
pub struct Admission {
    /// Whether the machine runs a node.
    pub is_member: bool,
    /// The machine's credentials, unless the request was a dry run.
    pub credentials: Option<MachineCredentials>,
}

/// The credentials of a machine's processes.
#[derive(Serialize, Deserialize)]
pub struct MachineCredentials {
    pub worker: Enrollment,
    pub balancer: Enrollment,
    /// The settings of its node, if it is a new member.
    pub node: Option<NodeSeed>,
}

/// The settings with which a new member starts.
#[derive(Serialize, Deserialize)]
pub struct NodeSeed {
    /// The text of the cluster file.
    pub cluster_file: String,
    /// The name and peer URL of each other member that has started.
    pub peers: Vec<(String, String)>,
    /// The texts of the [`BACKUP_FILES`], if the node has them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_files: Option<[String; 2]>,
    /// The port of the node's object store, which the cluster's firewalls admit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub s3_port: Option<u16>,
}

/// Returns the port of the first in a list of URLs.
pub fn first_port(urls: &str) -> Option<u16> {
    urls.split(',').next()?.trim().trim_end_matches('/').rsplit(':').next()?.parse().ok()
}

/// The names of the members that have started.
#[derive(Serialize, Deserialize, Clone, Default)]
pub struct Members {
    pub voters: Vec<String>,
    pub learners: Vec<String>,
}

/// The members that one node knows.
#[derive(Serialize, Deserialize)]
pub struct Roster {
    /// The node's own name.
    pub name: String,
    /// The name and client URL of each other member. One that has never started has neither.
    pub others: Vec<(String, Option<String>)>,
}

/// The most that a token's holder can become.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug, Default)]
#[serde(rename_all = "snake_case")]
pub enum TokenScope {
    /// A worker.
    #[default]
    Worker,
    /// A machine with a worker and a balancer.
    Machine,
    /// A machine that is also a member, and so has the cluster file.
    Member,
}

impl TokenScope {
    /// Returns whether the token admits workers only.
    pub fn is_worker(&self) -> bool {
        *self == TokenScope::Worker
    }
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
    /// Whether it admits whole machines.
    #[serde(default)]
    pub machines: bool,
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
    #[serde(default, skip_serializing_if = "TokenScope::is_worker")]
    pub scope: TokenScope,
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
    /// The text for `synod worker --join` or `synod join`.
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

/// A request for a credential.
#[derive(Serialize, Deserialize)]
pub struct CredentialRequest {
    /// Who holds it, such as `ci`.
    pub name: String,
    /// The user as whom it acts, if that is not the caller.
    pub user: Option<String>,
    /// Its lifetime in seconds.
    pub ttl_s: u64,
    /// Its public key, in Base64.
    pub public_key: String,
}

/// The record of a credential. It holds no secret.
#[derive(Serialize, Deserialize)]
pub struct CredentialInfo {
    pub id: String,
    pub name: String,
    /// The user as whom it acts.
    pub user: String,
    pub created_by: String,
    /// The expiry time in Unix ms.
    pub expires_ms: u64,
    /// The serial number of its certificate.
    pub serial: String,
    /// When its certificate was issued, in Unix ms, if that is recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issued_ms: Option<u64>,
    /// Whether the deletion of its user has ended it. Only a list sets this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_user_deleted: bool,
    /// Its creator, after those who are behind the creator's credential. Release 0.5 does not record that.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub origin: Vec<Creator>,
    /// The revision of the users when it was issued, unless the cluster was still of release 0.5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub users_revision: Option<u64>,
}

/// Someone who has created a credential or a token.
#[derive(Serialize, Deserialize, Clone)]
pub struct Creator {
    pub user: String,
    /// The ID of the credential that they used, unless it was a password or another certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credential: Option<String>,
}

/// A secret that a person could have copied, and that outlasts their access.
#[derive(Serialize, Deserialize)]
pub struct Leftover {
    pub kind: LeftoverKind,
    /// Which one it is. It is empty if the cluster has only one of its kind.
    pub name: String,
    /// What a reader needs to know besides the commands.
    pub advice: String,
    /// The commands that replace it, in order.
    pub commands: Vec<String>,
}

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum LeftoverKind {
    Credential,
    Password,
    JoinToken,
    Worker,
    ClusterFile,
    BackupKey,
    /// All of Synod's own secrets, which include the S3 key pairs.
    ClusterSecrets,
    ObjectKeys,
    Secret,
    Certificate,
    DnsToken,
    File,
    Variable,
    /// A password in the arguments of a job's command.
    Argument,
    /// The files that were deployed with a job.
    Upload,
    Receiver,
    /// A stored file of scrape jobs, which may have passwords.
    ScrapeFile,
}

impl fmt::Display for LeftoverKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            LeftoverKind::Credential => "credential",
            LeftoverKind::Password => "password",
            LeftoverKind::JoinToken => "join token",
            LeftoverKind::Worker => "worker",
            LeftoverKind::ClusterFile => "cluster file",
            LeftoverKind::BackupKey => "backup key",
            LeftoverKind::ClusterSecrets => "cluster's secrets",
            LeftoverKind::ObjectKeys => "S3 key pairs",
            LeftoverKind::Secret => "secret",
            LeftoverKind::Certificate => "certificate",
            LeftoverKind::DnsToken => "DNS token",
            LeftoverKind::File => "file",
            LeftoverKind::Variable => "variable",
            LeftoverKind::Argument => "argument",
            LeftoverKind::Upload => "upload",
            LeftoverKind::Receiver => "receiver",
            LeftoverKind::ScrapeFile => "scrape file",
        })
    }
}

/// The response to a credential's revocation.
#[derive(Serialize, Deserialize, Default)]
pub struct CredentialRevoked {
    /// What is left to rotate. Only the role `root` learns that, and not at a logout.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rotate: Option<Vec<Leftover>>,
}

/// The response to a user's deletion.
#[derive(Serialize, Deserialize)]
pub struct UserDeleted {
    pub rotate: Vec<Leftover>,
    /// What has failed, although the user is deleted.
    pub error: Option<String>,
}

/// The response to a [`CredentialRequest`].
#[derive(Serialize, Deserialize)]
pub struct IssuedCredential {
    pub info: CredentialInfo,
    /// The certificate, as PEM.
    pub certificate: String,
    pub cluster: ClusterInfo,
}
