//! Converts an `etcdctl snapshot save` file to Synod records: live key-value pairs with their
//! revisions and versions, leases, users and roles.

use crate::bbolt::{Bbolt, Bucket};
use bytes::Bytes;
use prost::Message;
use std::collections::HashMap;
use synod_api_proto::{authpb, mvccpb};
use synod_kv_state::{
    AuthStore, KEY_BYTES_MAX, KeyRange, KeyValue, RangeGrant, SnapshotHeader, StagedPairs,
    StateImporter, User,
};

type CliResult<T = ()> = Result<T, String>;

/// Number of records per batch.
const BATCH_SIZE: usize = 1_000;

/// etcd's record of a lease.
#[derive(Clone, PartialEq, Message)]
struct Lease {
    #[prost(int64, tag = "1")]
    id: i64,
    #[prost(int64, tag = "2")]
    ttl: i64,
    /// Remaining TTL at the last checkpoint; 0 means the full TTL.
    #[prost(int64, tag = "3")]
    remaining_ttl: i64,
}

fn decode_error<E: std::fmt::Display>(subject: &str) -> impl FnOnce(E) -> String {
    let subject = subject.to_owned();
    move |e| format!("{subject} cannot be read: {e}")
}

/// Decodes an etcd revision key into main revision, sub-revision and tombstone flag.
fn decode_revision(key: &[u8]) -> CliResult<(i64, u32, bool)> {
    let number = |offset: usize| {
        let bytes = key.get(offset..offset + 8)?;
        Some(u64::from_be_bytes(bytes.try_into().ok()?))
    };
    let sub = number(9).and_then(|sub| u32::try_from(sub).ok());
    let revision = number(0).zip(sub).filter(|_| key.get(8) == Some(&b'_'));
    let (main, sub) = revision.ok_or("a revision in etcd's history is malformed")?;
    Ok((main as i64, sub, key.get(17) == Some(&b't')))
}

/// Converts an etcd key-value pair. Fails if the key is too long for Synod.
pub fn convert_pair(kv: mvccpb::KeyValue) -> CliResult<KeyValue> {
    let mvccpb::KeyValue { key, create_revision, mod_revision, version, value, lease } = kv;
    if key.len() > KEY_BYTES_MAX {
        let key_prefix = synod_cli::client::display_inline(&key[..60]);
        return Err(format!(
            "a key exceeds the limit of {KEY_BYTES_MAX} bytes: delete {key_prefix}… from etcd first"
        ));
    }
    Ok(KeyValue { key, create_revision, mod_revision, version, value, lease })
}

/// Passes all records to `on_batch`, and returns the snapshot header and the number of pairs.
pub fn read(
    file: &Bbolt,
    mut on_batch: impl FnMut(StagedPairs) -> CliResult,
) -> CliResult<(SnapshotHeader, u64)> {
    let mut importer = StateImporter::default();
    let header = read_pairs(file, &mut importer, &mut on_batch)?;
    let mut batch = StagedPairs::new();
    if let Some(leases) = file.bucket("lease")? {
        file.for_each(&leases, |_, value| {
            let Lease { id, ttl, remaining_ttl: left } =
                Lease::decode(value).map_err(decode_error("a lease"))?;
            batch.extend(importer.lease(id, ttl, if left > 0 { left } else { ttl }));
            Ok(())
        })?;
    }
    on_batch(batch)?;
    let count = importer.pairs();
    on_batch(importer.finish(header.revision, &read_users(file)?))?;
    Ok((header, count))
}

/// Passes the live pairs to `on_batch`, and returns the snapshot header.
pub fn read_pairs(
    file: &Bbolt,
    importer: &mut StateImporter,
    mut on_batch: impl FnMut(StagedPairs) -> CliResult,
) -> CliResult<SnapshotHeader> {
    let history = file
        .bucket("key")?
        .ok_or("this bbolt file is not an etcd database: bucket `key` not found")?;
    let mut header = read_header(file)?;
    // Find each key's latest revision, omitting deleted keys.
    let mut live: HashMap<Bytes, (i64, u32)> = HashMap::new();
    file.for_each(&history, |revision_key, value| {
        let (main, sub, deleted) = decode_revision(revision_key)?;
        header.revision = header.revision.max(main);
        let key = mvccpb::KeyValue::decode(value).map_err(decode_error("a pair"))?.key;
        // A restore that bumps the revision leaves a record with an empty key.
        if deleted || key.is_empty() {
            live.remove(&key);
        } else {
            live.insert(key, (main, sub));
        }
        Ok(())
    })?;
    let mut live = Vec::from_iter(live.into_values());
    live.sort_unstable();

    let mut batch = StagedPairs::new();
    file.for_each(&history, |revision_key, value| {
        let (main, sub, deleted) = decode_revision(revision_key)?;
        if deleted || live.binary_search(&(main, sub)).is_err() {
            return Ok(());
        }

        let kv = mvccpb::KeyValue::decode(value).map_err(decode_error("a pair"))?;
        batch.extend(importer.pair(convert_pair(kv)?, sub));
        if batch.len() >= BATCH_SIZE { on_batch(std::mem::take(&mut batch)) } else { Ok(()) }
    })?;
    on_batch(batch)?;
    Ok(header)
}

/// Reads etcd's `meta` bucket.
fn read_header(file: &Bbolt) -> CliResult<SnapshotHeader> {
    let mut header = SnapshotHeader { applied: 0, term: 0, revision: 1, compacted: 0 };
    let number = |value: &[u8]| value.first_chunk().map_or(0, |n| u64::from_be_bytes(*n));
    if let Some(about) = file.bucket("meta")? {
        file.for_each(&about, |key, value| {
            match key {
                b"consistent_index" => header.applied = number(value),
                b"term" => header.term = number(value),
                b"finishedCompactRev" => header.compacted = number(value) as i64,
                _ => {}
            }
            Ok(())
        })?;
    }
    header.revision = header.revision.max(header.compacted);
    Ok(header)
}

/// Reads the users and roles. The token signing key is established at the first start.
pub fn read_users(file: &Bbolt) -> CliResult<AuthStore> {
    let mut auth = AuthStore::default();
    let for_each_pair =
        |name: &str, take: &mut dyn FnMut(&[u8], &[u8]) -> CliResult| -> CliResult {
            let bucket: Option<Bucket> = file.bucket(name)?;
            bucket.map_or(Ok(()), |bucket| file.for_each(&bucket, take))
        };
    for_each_pair("auth", &mut |key, value| {
        match key {
            b"authEnabled" => auth.enabled = value == [1],
            b"authRevision" => {
                let revision = value.first_chunk().map_or(1, |n| u64::from_be_bytes(*n));
                auth.revision = revision.max(1);
            }
            _ => {}
        }
        Ok(())
    })?;
    for_each_pair("authRoles", &mut |_, value| {
        let role = authpb::Role::decode(value).map_err(decode_error("a role"))?;
        let name = String::from_utf8(role.name.to_vec()).map_err(decode_error("a role's name"))?;
        let grants = role.key_permission.into_iter().map(|allowed| RangeGrant {
            read: allowed.perm_type != authpb::permission::Type::Write as i32,
            write: allowed.perm_type != authpb::permission::Type::Read as i32,
            range: KeyRange { key: allowed.key, end: allowed.range_end },
        });
        // The `root` role needs no permissions, and Synod does not store it.
        if name != synod_kv_state::ROOT {
            auth.roles.insert(name, grants.collect());
        }
        Ok(())
    })?;
    for_each_pair("authUsers", &mut |_, value| {
        let user = authpb::User::decode(value).map_err(decode_error("a user"))?;
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).map_err(decode_error("a user"));
        let name = text(&user.name)?;
        let hash = text(&user.password)?;
        let number = auth.users.len() as u64 + 1;
        auth.users.insert(name, User { number, hash, roles: user.roles.into_iter().collect() });
        Ok(())
    })?;
    // User numbers must never be reused.
    auth.revision = auth.revision.max(auth.users.len() as u64 + 1);
    Ok(auth)
}
