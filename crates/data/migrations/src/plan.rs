//! Decides the next step of an upgrade, and the writes of a migration.

use crate::list::{Edit, Migration};
use bytes::Bytes;
use synod_base::Version;
use synod_kv_coordination::{prefix_range, txn};
use synod_kv_state::{
    ClusterVersion, KeyRange, KeyValue, PublishedState, StoreError, StoreView, TxnRequest,
};

/// The limits on the records that one transaction rewrites.
const BATCH_RECORDS_MAX: usize = 64;
const BATCH_BYTES_MAX: usize = 512 << 10;

pub enum Step<'a> {
    /// Raise the version to this, once all nodes support it.
    Raise(Version),
    Migrate(&'a Migration),
    Done,
}

pub fn next_step(cluster: ClusterVersion, migrations: &[Migration]) -> Step<'_> {
    let Some(latest) = migrations.last() else { return Step::Done };
    let next = migrations.iter().find(|migration| migration.number > cluster.migrated);

    match next {
        // An earlier program may have left its migrations unfinished.
        Some(next) if next.number <= cluster.version => Step::Migrate(next),
        Some(_) => Step::Raise(latest.number),
        None => Step::Done,
    }
}

/// The rewrite of some consecutive records.
pub struct Batch {
    /// Takes effect only if none of its records has changed. It may be empty.
    pub txn: TxnRequest,
    /// The key at which the next batch begins.
    pub next: Bytes,
}

/// Plans the batch that begins at the key `from`. Returns `None` after the prefix's last record.
pub fn plan_batch<V: StoreView, E: From<StoreError>>(
    state: &PublishedState<V>,
    prefix: &str,
    from: &Bytes,
    edit: impl Fn(&KeyValue) -> Result<Edit, E>,
) -> Result<Option<Batch>, E> {
    let range = KeyRange { key: from.clone(), ..prefix_range(prefix.as_bytes()) };
    let records = state.page(&range, BATCH_RECORDS_MAX, BATCH_BYTES_MAX)?;
    let Some(last) = records.last() else { return Ok(None) };
    let next = [&last.key[..], &[0]].concat().into();

    let mut unchanged = Vec::new();
    let mut writes = Vec::new();
    for record in records {
        let edit = edit(&record)?;
        let KeyValue { key, lease, mod_revision, .. } = record;
        writes.push(match edit {
            Edit::Keep => continue,
            Edit::Replace(value) => txn::put(key.clone(), value, lease),
            Edit::Delete => txn::delete(txn::single_key(key.clone())),
        });
        unchanged.push(txn::mod_revision_eq(key, mod_revision));
    }

    Ok(Some(Batch { txn: txn::change_if(unchanged, writes), next }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use std::collections::BTreeMap;
    use synod_base::{NodeId, Rng};
    use synod_jobs_records::Job;
    use synod_jobs_records::state::keys;
    use synod_kv_state::{Command, MemStore, Outcome, StateLimits, StateMachine, VersionChange};

    const RECORDS: u64 = 150;

    /// The second migration is wrong for a record that the first has missed.
    const LIST: &[Migration] = &[
        Migration {
            number: Version(13),
            summary: "rename",
            prefixes: &["r/"],
            edit: |pair| match pair.value.strip_prefix(b"a") {
                Some(rest) => Edit::Replace([b"b", rest].concat().into()),
                None => Edit::Keep,
            },
        },
        Migration {
            number: Version(14),
            summary: "delete",
            prefixes: &["r/"],
            edit: |pair| if pair.value.ends_with(b"0") { Edit::Delete } else { Edit::Keep },
        },
        crate::list::TYPE_RECORDS,
    ];

    const JOBS: u64 = 70;

    /// Stores jobs and grants as the previous version does, and returns what they have to become.
    fn add_jobs(cluster: &mut Cluster) -> BTreeMap<String, String> {
        let mut expected = BTreeMap::new();
        for number in 0..JOBS {
            let mut old = json!(Job::default());
            old["constraints"] = json!([{ "attribute": "synod.attach", "is": true, "value": "1" }]);
            let key = keys::job(&number.to_string());
            cluster.put(&key, &json!({ "job_v2": old, "submitted_ms": 1 }).to_string());

            let mut spec = json!(Job::default());
            spec["attached"] = true.into();
            let written = cluster.state.reader().published().revision();
            let record = json!({ "job": spec, "submitted_ms": 1, "written": written });
            expected.insert(key, record.to_string());

            let grant =
                |by: Value| json!({ "leave": { "why": "preempted", "by": by } }).to_string();
            let key = keys::grant("n1", &number.to_string(), 0);
            cluster.put(&key, &grant(json!("~drain")));
            expected.insert(key, grant(json!({ "kind": "drain" })));
        }
        expected
    }

    /// The cluster's version is kept apart, because a state refuses one that no program has.
    struct Cluster {
        state: StateMachine<MemStore>,
        version: ClusterVersion,
    }

    impl Cluster {
        fn commit(&mut self, txn: TxnRequest) -> bool {
            let index = self.state.applied() + 1;
            let outcome = self.state.apply(index, 1, &Command::Txn(txn)).unwrap().unwrap();
            self.state.commit().unwrap();
            matches!(outcome, Outcome::Txn(result) if result.succeeded)
        }

        fn put(&mut self, key: &str, value: &str) {
            let put = txn::put(key.to_owned(), value.to_owned(), 0);
            self.commit(txn::change_if(Vec::new(), vec![put]));
        }

        fn records(&self) -> BTreeMap<String, String> {
            let all = KeyRange { key: "a".into(), end: "z".into() };
            let pairs = self.state.reader().published().page(&all, usize::MAX, usize::MAX).unwrap();
            let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
            pairs.iter().map(|pair| (text(&pair.key), text(&pair.value))).collect()
        }
    }

    #[test]
    fn migrations_lose_no_write_when_leaders_die_at_any_step() {
        for seed in 0..50 {
            let mut rng = Rng::new(seed);
            let state = StateMachine::open(MemStore::default(), StateLimits::default()).unwrap();
            let mut cluster = Cluster { state, version: ClusterVersion::default() };

            let mut expected = BTreeMap::from([("s/outside".to_owned(), "a0".to_owned())]);
            cluster.put("s/outside", "a0");
            for number in 0..RECORDS {
                cluster.put(&format!("r/{number}"), &format!("a{number}"));
                if number % 10 != 0 {
                    expected.insert(format!("r/{number}"), format!("b{number}"));
                }
            }
            expected.extend(add_jobs(&mut cluster));
            let before = cluster.records();

            // Only the leader knows the cursor. A dead leader's last batch may still arrive.
            let mut cursor: Option<(usize, Bytes)> = None;
            let mut delayed: Vec<TxnRequest> = Vec::new();
            loop {
                if rng.below(4) == 0 {
                    delayed.drain(..).for_each(|txn| _ = cluster.commit(txn));
                }

                let migration = match next_step(cluster.version, LIST) {
                    Step::Done => break,
                    Step::Migrate(migration) => migration,
                    Step::Raise(to) => {
                        assert_eq!(cluster.records(), before, "seed {seed}");
                        let snapshot_member = NodeId(1);
                        cluster.version.apply(VersionChange::Raise { to, snapshot_member });
                        continue;
                    }
                };

                let prefixes = migration.prefixes;
                let (index, from) = cursor.take().unwrap_or((0, prefixes[0].into()));
                let state = cluster.state.reader().published();
                let edit = |pair: &KeyValue| Ok::<_, StoreError>((migration.edit)(pair));
                let Some(batch) = plan_batch(&state, prefixes[index], &from, edit).unwrap() else {
                    cursor = prefixes.get(index + 1).map(|&next| (index + 1, next.into()));
                    if cursor.is_none() && rng.below(3) != 0 {
                        cluster.version.apply(VersionChange::Migrated(migration.number));
                    }
                    continue;
                };

                // A job that is changed meanwhile is stored in the new form, and is the latest.
                if rng.below(3) == 0 {
                    let key = keys::job(&rng.below(JOBS).to_string());
                    let value = json!({ "job": Job::default(), "submitted_ms": 2 }).to_string();
                    cluster.put(&key, &value);
                    expected.insert(key, value);
                }

                if rng.below(2) == 0 {
                    let key = format!("r/{}", rng.below(RECORDS));
                    let value = format!("b{}-new", rng.below(1_000));
                    cluster.put(&key, &value);
                    expected.insert(key, value);
                }

                if rng.below(5) == 0 {
                    delayed.push(batch.txn);
                } else {
                    let next = if cluster.commit(batch.txn) { batch.next } else { from };
                    cursor = Some((index, next));
                }
            }

            delayed.into_iter().for_each(|txn| _ = cluster.commit(txn));
            assert_eq!(cluster.records(), expected, "seed {seed}");
        }
    }

    #[test]
    fn unfinished_migration_precedes_the_next_rise() {
        let cluster = |version, migrated| ClusterVersion {
            version: Version(version),
            migrated: Version(migrated),
            snapshot_member: None,
        };

        let resumed = next_step(cluster(13, 12), LIST);
        assert!(matches!(resumed, Step::Migrate(migration) if migration.number == Version(13)));
        assert!(matches!(next_step(cluster(13, 13), LIST), Step::Raise(Version(15))));
        assert!(matches!(next_step(cluster(15, 15), LIST), Step::Done));
    }
}
