//! Finds the nodes that a restored cluster knows only from its original, and their volumes.

use std::collections::BTreeMap;
use synod_backup::status::ORIGINAL_NODES_KEY;
use synod_jobs::{JobSnapshot, VolumeKey};
use synod_kv_coordination::prefix_range;
use synod_kv_runtime::MemberHandle;

pub(crate) struct OriginalNodes {
    /// Each node's last session in the original cluster.
    sessions: BTreeMap<String, i64>,
    /// The revision of the restore.
    revision: i64,
}

impl OriginalNodes {
    pub(crate) fn read(handle: &MemberHandle) -> Option<OriginalNodes> {
        let range = prefix_range(ORIGINAL_NODES_KEY.as_bytes());
        let stored = handle.published().page(&range, 1, usize::MAX).ok()?.pop()?;
        let sessions = synod_facts::if_readable(&stored.value)?;
        Some(OriginalNodes { sessions, revision: stored.mod_revision })
    }

    /// Lists the known nodes that have not joined since the restore.
    pub(crate) fn remaining(&self, view: &JobSnapshot) -> Vec<String> {
        let nodes = view.nodes.iter();
        let old = nodes.filter(|(name, one)| self.sessions.get(*name) == Some(&one.record.session));
        old.map(|(name, _)| name.clone()).collect()
    }

    /// Returns whether a volume is on a node that has not joined since the restore.
    pub(crate) fn hold(&self, view: &JobSnapshot, key: &VolumeKey) -> bool {
        let Some(volume) = view.volumes.get(key) else { return false };
        let Some(session) = self.sessions.get(&volume.record.node) else { return false };
        match view.nodes.get(&volume.record.node) {
            Some(node) => node.record.session == *session,
            // A new machine may have had the same name.
            None => volume.modified <= self.revision,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_jobs::{NodeOffer, NodeRecord, Stored, VolumeRecord};

    #[test]
    fn node_belongs_to_the_original_until_it_joins() {
        let original = OriginalNodes { sessions: [("b".to_owned(), 7)].into(), revision: 100 };
        let holds = |node: &str, modified: i64, session: Option<i64>| {
            let mut view = JobSnapshot::default();
            let key = ("db".to_owned(), 0);
            let record = VolumeRecord { node: node.into(), ..VolumeRecord::default() };
            view.volumes.insert(key.clone(), Stored { record, created: 1, modified, session: 0 });
            if let Some(session) = session {
                let record = NodeRecord::new(&NodeOffer::default(), session, 0);
                view.nodes.insert(node.into(), Stored { record, created: 1, modified, session: 0 });
            }
            assert_eq!(original.remaining(&view).len(), usize::from(session == Some(7)));
            original.hold(&view, &key)
        };
        assert!(holds("b", 50, None) && holds("b", 50, Some(7)));
        assert!(!holds("b", 50, Some(8)) && !holds("b", 150, None) && !holds("e", 150, None));
    }
}
