//! Detects lost promises ([`Pledge`]) by comparing a member's state with what its peers have
//! observed. Promises are lost when an old backup is restored or a disk loses acknowledged writes.
//!
//! A member queries all peers at startup. A peer that did not respond makes the comparison when the
//! member connects, before accepting any message.

use crate::bootstrap::{Config, StartError, fail};
use crate::disk::{sync_dir, write_atomically};
use crate::handle::Handle;
use crate::identity::Identity;
use crate::rebuild::MARK;
use crate::transport::ask;
use crate::wire::{Answer, Opening};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use synod_base::NodeId;
use synod_cell::Cell;
use synod_consensus::Pledge;
use synod_store::DiskStore;
use tokio::task::JoinSet;

/// The startup query's timeout. A peer that is down refuses immediately, and a slower one compares
/// later.
const ASK_TIMEOUT: Duration = Duration::from_secs(1);

/// The wire format of a pledge.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Told {
    ballot: u64,
    stage: u8,
    index: u64,
}

impl From<Pledge> for Told {
    fn from(Pledge { ballot, stage, index }: Pledge) -> Told {
        Told { ballot, stage, index }
    }
}

impl From<Told> for Pledge {
    fn from(Told { ballot, stage, index }: Told) -> Pledge {
        Pledge { ballot, stage, index }
    }
}

/// Describes the difference if `own` is behind the state that peers have observed.
fn shortfall(own: &Pledge, known: &Pledge) -> Option<String> {
    own.falls_short_of(known).then(|| {
        format!(
            "its data are older than what it has promised: they go up to index {} of term {}, and others know \
             of index {} and term {}",
            own.index, own.ballot, known.index, known.ballot
        )
    })
}

/// Queries the peers and describes any promises that this member has lost.
pub(crate) async fn forgotten(
    config: &Config,
    identity: &Identity,
    cell: &Cell<DiskStore>,
) -> Option<String> {
    let own = cell.pledge();
    let members = cell.published().members().clone();
    let of_state = members.values().filter(|m| m.id.0 != identity.id).flat_map(|m| &m.peer_urls);
    let first = config.initial_cluster.iter().map(|(_, url)| url);
    let others = of_state.chain(first).filter(|url| !config.peer_urls.contains(url));
    let mut asked = JoinSet::new();
    for url in others.cloned().collect::<BTreeSet<String>>() {
        let tls = config.tls.clone();
        let opening = Opening::Recall { cluster: identity.cluster, member: identity.id };
        asked.spawn(async move { ask(&url, &opening, ASK_TIMEOUT, tls.as_deref()).await });
    }
    while let Some(answer) = asked.join_next().await {
        if let Ok(Ok(Answer::Recalled { known })) = answer
            && let Some(what) = shortfall(&own, &known.into())
        {
            return Some(what);
        }
    }
    None
}

/// Returns the state of `member` as observed locally.
pub(crate) fn known_of(handle: &Handle, member: NodeId) -> Pledge {
    let status = handle.status();
    let found = status.pledges.iter().find(|(id, _)| *id == member);
    found.map_or_else(Pledge::default, |(_, pledge)| *pledge)
}

/// The verified incarnation of each peer.
#[derive(Default)]
pub(crate) struct Lives(Mutex<BTreeMap<NodeId, u64>>);

impl Lives {
    /// Returns whether this incarnation of a member has been verified.
    pub fn know(&self, member: NodeId, life: u64) -> bool {
        let lives = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        lives.get(&member) == Some(&life)
    }

    /// Describes any promises that a connecting member has lost. `held` is its state at startup, so
    /// each incarnation is checked only once, before it makes further promises.
    pub fn compare(&self, handle: &Handle, from: NodeId, life: u64, held: Told) -> Option<String> {
        let mut lives = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // Older versions send no incarnation.
        if life == 0 || lives.get(&from) == Some(&life) {
            return None;
        }
        let what = shortfall(&held.into(), &known_of(handle, from));
        if what.is_none() {
            lives.insert(from, life);
        }
        what
    }
}

/// Marks this member for a rebuild from its peers.
pub(crate) fn give_up(dir: &Path, why: &str) -> Result<(), StartError> {
    write_atomically(&dir.join(MARK), why.as_bytes())
        .map_err(fail("cannot mark that the data are set aside"))?;
    sync_dir(dir).map_err(fail("cannot sync the data directory"))
}
