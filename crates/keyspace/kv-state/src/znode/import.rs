//! Converts a znode from another ZooKeeper server to pairs that preserve its stat.

use crate::types::KeyValue;
use crate::znode::acl::{Acl, StoredAcl, znode_acl_key};
use crate::znode::layout::{ChildCounts, Znode, ZnodeStat, znode_counts_key, znode_key};
use bytes::Bytes;

/// Returns the znode's pair and, if needed, those of its child counters and ACL. `stat.children`
/// must be the number of children imported with it.
pub fn znode_pairs(
    path: &[u8],
    data: Option<Bytes>,
    stat: &ZnodeStat,
    acl: Acl,
) -> impl Iterator<Item = KeyValue> {
    // Built-in znodes have a `czxid` of 0.
    let create_revision = stat.czxid.max(1);
    let pair = |key, value, mod_revision: i64, version| KeyValue {
        key,
        value,
        create_revision,
        mod_revision: mod_revision.max(create_revision),
        version,
        lease: 0,
    };
    let ctime = stat.ctime as u64;
    let mtime = stat.mtime as u64;
    let value = Znode { ctime, mtime, data, is_container: false }.encode();
    let node = pair(znode_key(path), value, stat.mzxid, (i64::from(stat.version) + 1).max(1));
    let counts = ChildCounts {
        created: ((i64::from(stat.cversion) + i64::from(stat.children)) / 2).max(0) as u64,
        present: stat.children as u64,
    };
    let counts = (stat.cversion != 0 || stat.children != 0)
        .then(|| pair(znode_counts_key(path), counts.encode(), stat.pzxid, 1));
    let is_stored = stat.aversion != 0 || acl != Acl::default();
    let stored = is_stored.then(|| StoredAcl { version: stat.aversion, acl }.encode());
    let acl = stored.map(|stored| pair(znode_acl_key(path), stored, create_revision, 1));
    [Some(node), counts, acl].into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{AclEntry, AuthId, znode_stat};

    #[test]
    fn import_preserves_stat_and_acl() {
        let stat = ZnodeStat {
            czxid: 4_294_967_297,
            mzxid: 4_294_967_301,
            ctime: 1_000,
            mtime: 2_000,
            version: 3,
            cversion: 8,
            aversion: 2,
            data_length: 4,
            children: 2,
            pzxid: 4_294_967_400,
            ..ZnodeStat::default()
        };
        let acl = Acl(vec![AclEntry { perms: 1, grantee: AuthId::ANYONE }]);
        let pairs: Vec<_> = znode_pairs(b"/a", Some("data".into()), &stat, acl.clone()).collect();
        let [node, counts, stored] = &pairs[..] else { panic!("{pairs:?}") };
        let stored = StoredAcl::decode(stored.value.clone()).unwrap();
        assert_eq!((znode_stat(node, Some(counts), Some(&stored)), stored.acl), (stat, acl));
        let new = ZnodeStat { czxid: 5, mzxid: 5, ..ZnodeStat::default() };
        let open = Acl::default();
        assert_eq!(znode_pairs(b"/b", None, &new, open).count(), 1);
    }
}
