//! Leads a container's connections to the cluster's own APIs.
//!
//! The container speaks plain HTTP to names that never change. The relay finds a node that answers,
//! and adds TLS and the application's certificate. A program therefore needs no restart when a member
//! is replaced or the certificate is renewed, and never sees the certificate's key.

use serde::{Deserialize, Serialize};
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use synod_client::Access;
use synod_jobs_router::replace_file;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Each name starts with another member, so that a client can leave one that accepts connections but
/// does not answer.
pub const ETCD_HOSTS: [&str; 3] = ["synod-etcd-0", "synod-etcd-1", "synod-etcd-2"];
pub const S3_HOST: &str = "synod-s3";
/// Files in the bundle.
const SETTINGS: &str = "gateway.json";
const IDENTITY: &str = "gateway.pem";
/// The time after which the next node is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The first bytes of HTTP/2's preface.
const HTTP2_START: &[u8; 3] = b"PRI";

/// The nodes behind a container's names for the cluster's APIs. The agent keeps them current.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Upstreams {
    /// The members' client URLs, nearest first.
    pub etcd: Vec<String>,
    /// The storage nodes' URLs, nearest first.
    pub s3: Vec<String>,
    /// The file with the CAs of these nodes.
    pub ca: Option<PathBuf>,
}

impl Upstreams {
    /// Writes the settings into a bundle. `identity` is the certificate and key for etcd's API.
    pub fn save(&self, dir: &Path, identity: &str) -> io::Result<()> {
        replace_file(&dir.join(IDENTITY), identity.as_bytes())?;
        replace_file(&dir.join(SETTINGS), &serde_json::to_vec(self)?)
    }
}

/// One container's gateway.
#[derive(Default)]
pub(super) struct Gateway {
    /// For each name, how many nodes to skip because they did not answer last time.
    skipped: [AtomicUsize; ETCD_HOSTS.len() + 1],
}

impl Gateway {
    /// Returns the number by which [`Gateway::serve`] knows a name, if it is one of its names.
    pub fn position(name: &str) -> Option<usize> {
        ETCD_HOSTS.iter().chain(&[S3_HOST]).position(|host| *host == name)
    }

    /// Carries one connection of the container in `dir`.
    pub async fn serve(
        &self,
        dir: &Path,
        position: usize,
        client: &mut TcpStream,
    ) -> io::Result<()> {
        let mut start = [0; HTTP2_START.len()];
        client.read_exact(&mut start).await?;
        let protocol = if start == *HTTP2_START { "h2" } else { "http/1.1" };
        let Upstreams { etcd, s3, ca } = serde_json::from_slice(&fs::read(dir.join(SETTINGS))?)?;
        let is_etcd = position < ETCD_HOSTS.len();
        let identity = dir.join(IDENTITY);
        let (urls, first) = if is_etcd { (etcd, position) } else { (s3, 0) };
        let mut access = Access::default();
        if let Some(ca) = ca.filter(|_| urls.iter().any(|url| url.starts_with("https:"))) {
            let identity = is_etcd.then_some((identity.as_path(), identity.as_path()));
            access = access.with_tls(&ca, identity).map_err(io::Error::other)?;
        }
        let skipped = self.skipped[position].load(Ordering::Relaxed);
        for turn in (skipped..skipped + urls.len()).map(|turn| turn % urls.len()) {
            let url = &urls[(first + turn) % urls.len()];
            let Ok(Ok(mut node)) = timeout(CONNECT_TIMEOUT, access.dial(url, protocol)).await
            else {
                continue;
            };
            self.skipped[position].store(turn, Ordering::Relaxed);
            let peer = node.tcp().map(super::liveness::Peer::watch).transpose()?;
            node.write_all(&start).await?;
            node.flush().await?;
            return tokio::select! {
                copied = super::pump::pump(client, &mut node, None) => copied,
                error = super::liveness::until_stale(peer, || false) => Err(error),
            };
        }
        Err(ErrorKind::HostUnreachable.into())
    }
}
