//! Detects lost promises ([`DurableState`]) by comparing a member's state with what its peers have
//! observed. Promises are lost when an old backup is restored or a disk loses acknowledged writes.
//!
//! A member queries all peers at startup. A peer that did not respond makes the comparison when the
//! member connects, before accepting any message.

use crate::bootstrap::{MemberConfig, StartError, with_context};
use crate::handle::MemberHandle;
use crate::peer::transport::query_peer;
use crate::storage::disk::{sync_dir, write_atomically};
use crate::storage::identity::MemberIdentity;
use crate::storage::rebuild::REBUILD_MARKER;
use crate::wire::{Handshake, HandshakeResponse};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use synod_base::NodeId;
use synod_consensus::DurableState;
use synod_kv_replica::Replica;
use synod_kv_store::DiskStore;
use tokio::task::JoinSet;

/// The startup query's timeout. A peer that is down refuses immediately, and a slower one compares
/// later.
const PEER_REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// The wire format of a durable state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct WireDurableState {
    ballot: u64,
    stage: u8,
    index: u64,
}

impl From<DurableState> for WireDurableState {
    fn from(DurableState { ballot, stage, index }: DurableState) -> WireDurableState {
        WireDurableState { ballot, stage, index }
    }
}

impl From<WireDurableState> for DurableState {
    fn from(WireDurableState { ballot, stage, index }: WireDurableState) -> DurableState {
        DurableState { ballot, stage, index }
    }
}

/// Describes the difference if `local` is behind the state that peers have observed.
fn describe_lost_state(local: &DurableState, observed: &DurableState) -> Option<String> {
    local.is_behind(observed).then(|| {
        format!(
            "the member's data is older than the state that it acknowledged: the data ends at index {} of term {}, but peers have seen index {} and term {}",
            local.index, local.ballot, observed.index, observed.ballot
        )
    })
}

/// Queries the peers and describes any promises that this member has lost.
pub(crate) async fn find_lost_promises(
    config: &MemberConfig,
    identity: &MemberIdentity,
    cell: &Replica<DiskStore>,
) -> Option<String> {
    let local_state = cell.durable_state();
    let members = cell.published().members().clone();
    let member_urls = members.values().filter(|m| m.id.0 != identity.id).flat_map(|m| &m.peer_urls);
    let initial_urls = config.initial_cluster.iter().map(|(_, url)| url);
    let other_urls = member_urls.chain(initial_urls).filter(|url| !config.peer_urls.contains(url));
    let mut requests = JoinSet::new();
    for url in other_urls.cloned().collect::<BTreeSet<String>>() {
        let tls = config.tls.clone();
        let handshake = Handshake::Recall { cluster: identity.cluster, member: identity.id };
        requests.spawn(synod_task::boxed(async move {
            query_peer(&url, &handshake, PEER_REQUEST_TIMEOUT, tls.as_deref()).await
        }));
    }
    while let Some(response) = requests.join_next().await {
        if let Ok(Ok(HandshakeResponse::Recalled { observed: known })) = response
            && let Some(problem) = describe_lost_state(&local_state, &known.into())
        {
            return Some(problem);
        }
    }
    None
}

/// Returns the state of `member` as observed locally.
pub(crate) fn observed_state(handle: &MemberHandle, member: NodeId) -> DurableState {
    let status = handle.status();
    let found = status.peer_states.iter().find(|(id, _)| *id == member);
    found.map_or_else(DurableState::default, |(_, state)| *state)
}

/// The verified incarnation of each peer.
#[derive(Default)]
pub(crate) struct VerifiedIncarnations(Mutex<BTreeMap<NodeId, u64>>);

impl VerifiedIncarnations {
    /// Returns whether this incarnation of a member has been verified.
    pub fn is_verified(&self, member: NodeId, incarnation: u64) -> bool {
        let verified = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        verified.get(&member) == Some(&incarnation)
    }

    /// Describes any promises that a connecting member has lost. `startup_state` is its state at
    /// startup, so each incarnation is checked only once, before it makes further promises.
    pub fn verify(
        &self,
        handle: &MemberHandle,
        from: NodeId,
        incarnation: u64,
        startup_state: WireDurableState,
    ) -> Option<String> {
        let mut verified = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if verified.get(&from) == Some(&incarnation) {
            return None;
        }
        let reason = describe_lost_state(&startup_state.into(), &observed_state(handle, from));
        if reason.is_none() {
            verified.insert(from, incarnation);
        }
        reason
    }
}

/// Marks this member for a rebuild from its peers.
pub(crate) fn mark_for_rebuild(dir: &Path, reason: &str) -> Result<(), StartError> {
    write_atomically(&dir.join(REBUILD_MARKER), reason.as_bytes())
        .map_err(with_context("cannot write the rebuild marker"))?;
    sync_dir(dir).map_err(with_context("cannot sync the data directory"))
}
