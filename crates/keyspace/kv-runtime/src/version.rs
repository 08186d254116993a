//! Keeps programs that are too old away from a cluster, and from its data directories.
//!
//! **Invariants**
//! - A member takes no messages from a peer that is known to be older than the cluster's version.
//! - `member.json` follows the cluster's version, so an older program refuses the directory before it
//!   opens the journal.

use crate::bootstrap::{MemberConfig, StartError, with_context};
use crate::handle::MemberHandle;
use crate::peer::transport::query_peer;
use crate::storage::identity::{MemberIdentity, read_identity};
use crate::wire::{Handshake, HandshakeResponse};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use synod_base::Version;
use synod_kv_replica::WriteRequest;
use synod_kv_state::{Command, FIRST_CELL, VersionChange};
use synod_tls::Tls;
use tokio::task::JoinSet;

/// Shorter than a dial's timeout, because a handshake may wait for this query.
const QUERY_TIMEOUT: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Asks these URLs at once, and returns those that answer, with the versions of their programs.
async fn query_versions(
    urls: impl IntoIterator<Item = String>,
    tls: Option<&Arc<Tls>>,
) -> Vec<(String, Version)> {
    let mut queries = JoinSet::new();
    for url in urls {
        let tls = tls.cloned();
        queries.spawn(synod_task::boxed(async move {
            let handshake = Handshake::Info { cell: FIRST_CELL };
            match query_peer(&url, &handshake, QUERY_TIMEOUT, tls.as_deref()).await {
                Ok(HandshakeResponse::Info { version, .. }) => Some((url, Version(version))),
                _ => None,
            }
        }));
    }
    queries.join_all().await.into_iter().flatten().collect()
}

/// Fails if a running peer is too old to share a cluster with this program. It changes no file.
pub(crate) async fn refuse_old_peers(config: &MemberConfig) -> Result<(), StartError> {
    // A later step reports an identity that cannot be read.
    let identity = read_identity(&config.data_dir).ok().flatten();
    if identity.as_ref().is_some_and(|identity| identity.version() >= Version::CURRENT) {
        return Ok(());
    }

    let seeds = identity.into_iter().flat_map(|identity| identity.seeds);
    let mut urls = BTreeSet::from_iter(seeds.flat_map(|seed| seed.peer_urls));
    urls.extend(config.initial_cluster.iter().map(|(_, url)| url.clone()));
    urls.retain(|url| !config.peer_urls.contains(url));

    let versions = query_versions(urls, config.tls.as_ref()).await;
    match versions.into_iter().find(|(_, version)| *version < Version::PREVIOUS) {
        Some((url, _)) => Err(StartError(format!(
            "nothing was changed: the member at {url} runs a version that is too old for a rolling \
             upgrade. Start the former program here again, or stop all nodes, and upgrade them together"
        ))),
        None => Ok(()),
    }
}

/// Returns why a peer may not send messages. `stated` is the version in its handshake.
pub(crate) async fn check_peer(
    handle: &MemberHandle,
    stated: Option<Version>,
    urls: &[String],
) -> Result<(), String> {
    let first = handle.for_cell(FIRST_CELL);
    let oldest = first.map_or(Version::PREVIOUS, |first| first.cluster_version().version);

    let version = match stated {
        Some(version) => version,
        None if oldest > Version::UNRECORDED => Version::UNRECORDED,
        // The previous version states none, and neither do those before it.
        None => {
            let answers = query_versions(urls.to_vec(), handle.tls()).await;
            answers.first().map_or(Version::UNRECORDED, |(_, version)| *version)
        }
    };

    if version < oldest {
        return Err(format!("the cluster has version {oldest}: upgrade this node"));
    }
    Ok(())
}

/// Stores the version of a cluster that this member has founded. Any other cluster gets its version
/// from the migrations.
pub(crate) async fn found(handle: &MemberHandle, version: Version) {
    let command = Command::Version(VersionChange::Found(version)).encode();
    while version > Version::UNRECORDED && !handle.cluster_version().is_recorded() {
        if handle.leader().is_some()
            && let Err(e) = handle.propose(WriteRequest::Command(command.clone())).await
        {
            tracing::debug!(error = ?e, "cannot store the cluster's version");
        }
        if !handle.cluster_version().is_recorded() {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// Writes the cluster's version into `member.json`.
pub(crate) fn mark_directory(config: &MemberConfig, version: Version) -> Result<(), StartError> {
    let identity = read_identity(&config.data_dir)?;
    let Some(identity) = identity.filter(|identity| identity.version() < version) else {
        return Ok(());
    };

    // The file's time says when the node was created or restored.
    let path = config.data_dir.join("member.json");
    let created = path.metadata().and_then(|file| file.modified());
    let created = created.map_err(with_context("cannot read member.json"))?;

    MemberIdentity { format: version.0, ..identity }.write(&config.data_dir)?;
    let restored = std::fs::File::open(path).and_then(|file| file.set_modified(created));
    restored.map_err(with_context("cannot set the time of member.json"))
}

impl MemberHandle {
    /// Returns the cluster's version as this member knows it. Only the first cell stores it.
    pub fn cluster_version(&self) -> synod_kv_state::ClusterVersion {
        self.published().cluster_version()
    }

    /// Returns the name of each member, and the version of its program if it answers now.
    pub async fn member_versions(&self) -> Vec<(String, Option<Version>)> {
        let members = self.published().members().clone();
        let others = members.values().filter(|member| member.id != self.id());
        let urls = Vec::from_iter(others.flat_map(|member| member.peer_urls.clone()));
        let answers = query_versions(urls, self.tls()).await;

        let versions = members.values().map(|member| {
            let answer = answers.iter().find(|(url, _)| member.peer_urls.contains(url));
            let version = match member.id == self.id() {
                true => Some(Version::CURRENT),
                false => answer.map(|(_, version)| *version),
            };

            // A member that was added but never started has no name.
            match member.name.is_empty() {
                true => (member.peer_urls.join(","), version),
                false => (member.name.clone(), version),
            }
        });
        versions.collect()
    }
}
