//! Validates Synod's etcd-format snapshots with real bbolt and real etcd.

use crate::common::{Cluster, Etcd, block_on};
use crate::snapshots::{ctl, pairs};
use serde_json::Value;
use synod_api_proto::etcdserverpb as pb;

const PAGE: usize = 4 << 10;
/// Children of a full branch page in etcd's history.
const FANOUT: usize = 123;
/// Leaves of a full tree with two levels of branches.
const FULL: usize = FANOUT * FANOUT;
/// Sizes that a real etcd restores and compacts.
const COMPACTED: [usize; 6] = [1, FANOUT, FANOUT + 1, 2 * FANOUT + 1, FULL + 1, FULL + FANOUT + 1];
const PUTS_PER_TXN: usize = 100;

/// Adds leaves to the history: no two of these values fit into one page. The last write is to `k/0`.
fn add_leaves(cluster: &Cluster, mut count: usize) {
    let put = |n: usize| {
        let key = format!("k/{n}").into();
        let value = vec![b'x'; PAGE / 2].into();
        let put = pb::PutRequest { key, value, ..Default::default() };
        pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
    };
    block_on(async {
        let mut kv = cluster.kv(0);
        while count > 0 {
            let batch = count.min(PUTS_PER_TXN);
            let success = (0..batch).rev().map(put).collect();
            kv.txn(pb::TxnRequest { success, ..Default::default() }).await.unwrap();
            count -= batch;
        }
    });
}

/// Counts the leaf pages whose first key is a revision.
fn history_leaves(file: &str) -> usize {
    let is_history_leaf = |page: &&[u8]| {
        let field = |at: usize| usize::from(u16::from_le_bytes([page[at], page[at + 1]]));
        page.len() == PAGE && field(8) == 2 && field(24) == 17 && page[16 + field(20) + 8] == b'_'
    };
    std::fs::read(file).unwrap().chunks(PAGE).filter(is_history_leaf).count()
}

/// Saves a snapshot. `snapshot status` fails unless it passes bbolt's `Tx.Check`.
fn save_and_check(address: &str, file: &str) {
    ctl(address, &["snapshot", "save", file]);
    ctl(address, &["snapshot", "status", file]);
}

fn restore(file: &str) -> (Etcd, String) {
    let etcd = Etcd::start_from(Some(file));
    block_on(etcd.channel());
    let address = format!("127.0.0.1:{}", etcd.client);
    (etcd, address)
}

/// bbolt's check accepts a branch with one child. Only rebalancing a page below it fails, so the
/// compaction must remove the large value from the last leaf.
fn restore_and_compact(synod_endpoint: &str, file: &str) {
    let (_etcd, etcd_endpoint) = restore(file);
    assert_eq!(pairs(&etcd_endpoint, &[]), pairs(synod_endpoint, &[]));
    let put = ctl(&etcd_endpoint, &["put", "k/0", "small", "--write-out", "json"]);
    let put: Value = serde_json::from_str(&put).unwrap();
    let revision = put["header"]["revision"].to_string();
    let before = pairs(&etcd_endpoint, &[]);
    ctl(&etcd_endpoint, &["--command-timeout", "120s", "compaction", &revision, "--physical"]);
    assert_eq!(pairs(&etcd_endpoint, &[]), before);
    save_and_check(&etcd_endpoint, file);
}

#[test]
fn exports_pass_bbolt_check_and_etcd_compaction() {
    let cluster = Cluster::start(1);
    let synod_endpoint = cluster.endpoint(0);
    let file = cluster.dir().join("etcd.db");
    let file = file.to_str().unwrap();
    let mut written = 0;
    for leaves in (1..=300).chain(FULL - 1..=FULL + 2).chain([FULL + FANOUT + 1]) {
        add_leaves(&cluster, leaves - written);
        written = leaves;
        save_and_check(&synod_endpoint, file);
        assert_eq!(history_leaves(file), leaves);
        if COMPACTED.contains(&leaves) {
            restore_and_compact(&synod_endpoint, file);
        }
    }
}

#[test]
fn roles_with_long_names_are_exported() {
    let cluster = Cluster::start(1);
    let synod_endpoint = cluster.endpoint(0);
    let file = cluster.dir().join("etcd.db");
    let file = file.to_str().unwrap();
    ctl(&synod_endpoint, &["put", "k", "v"]);
    let names = ["a", "b", "c", "d", "e"].map(|letter| letter.repeat(3_000));
    for name in &names {
        ctl(&synod_endpoint, &["role", "add", name]);
        save_and_check(&synod_endpoint, file);
    }
    let (_etcd, etcd_endpoint) = restore(file);
    for name in &names {
        ctl(&etcd_endpoint, &["role", "delete", name]);
    }
    save_and_check(&etcd_endpoint, file);
}
