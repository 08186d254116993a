//! The records from which the containers' network follows.

use crate::mirrored::{Records, Source};
use synod_jobs::model::state::keys;
use synod_jobs::model::state::records::decode;
use synod_jobs::{Application, NodeRecord};
use synod_jobs_network::{NAMES_PREFIX, NameRecord, NetworkRecord, RECORD_KEY};

/// The [`NetworkRecord`] and its revision, under the empty name.
pub(crate) const NETWORK: Source<(NetworkRecord, i64)> =
    Source { prefix: RECORD_KEY, decode: |entry| Some((decode(&entry.value)?, entry.modified)) };
pub(crate) const NAMES: Source<NameRecord> =
    Source { prefix: NAMES_PREFIX, decode: |entry| decode(&entry.value) };
pub(crate) const NODES: Source<NodeRecord> =
    Source { prefix: keys::NODES, decode: |entry| decode(&entry.value) };
/// Whether each application may reach link-local addresses.
pub(crate) const LINK_LOCAL: Source<bool> = Source {
    prefix: keys::APPLICATIONS,
    decode: |entry| Some(decode::<Application>(&entry.value).is_some_and(|one| one.link_local)),
};

pub(crate) fn record(network: &Records<(NetworkRecord, i64)>) -> Option<&NetworkRecord> {
    network.get("")?.as_ref().map(|(record, _)| record)
}
