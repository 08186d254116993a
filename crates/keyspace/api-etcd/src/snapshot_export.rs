//! Exports the state as an etcd bbolt database, so that `etcdutl snapshot restore` accepts the
//! output of `etcdctl snapshot save`.

use crate::bbolt::{self, PAGE_BYTES, TreeBuilder};
use bytes::Bytes;
use prost::Message;
use sha2::{Digest, Sha256};
use synod_api_proto::{authpb, mvccpb};
use synod_kv_runtime::HostView;
use synod_kv_services::Result;
use synod_kv_state::{
    AuthStore, ExportedWrite, KeyRange, KeyValue, PublishedState, ROOT, RangeGrant, RangeRequest,
};

/// Chunk size in bytes.
const CHUNK_BYTES: usize = 64 << 10;

/// etcd's stored lease record.
#[derive(Clone, PartialEq, Message)]
struct LeaseRecord {
    #[prost(int64, tag = "1")]
    id: i64,
    #[prost(int64, tag = "2")]
    ttl: i64,
    #[prost(int64, tag = "3")]
    remaining_ttl: i64,
}

/// etcd's stored user record, including fields that its public protobuf omits.
#[derive(Clone, PartialEq, Message)]
struct UserRecord {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    password: String,
    #[prost(string, repeated, tag = "3")]
    roles: Vec<String>,
    #[prost(message, optional, tag = "4")]
    options: Option<authpb::UserAddOptions>,
}

/// A small bucket: its name and key-value pairs.
type SmallBucket = (&'static str, Vec<(Vec<u8>, Vec<u8>)>);

/// Encodes a revision as a key in etcd's `key` bucket.
fn revision_key(revision: i64, sub: u32) -> Vec<u8> {
    [&revision.to_be_bytes()[..], b"_", &u64::from(sub).to_be_bytes()].concat()
}

fn encode_write(write: ExportedWrite) -> (Vec<u8>, Vec<u8>) {
    let ExportedWrite { sub, deleted, kv } = write;
    let mut key = revision_key(kv.mod_revision, sub);
    let KeyValue { key: name, create_revision, mod_revision, version, value, lease } = kv;
    let record = if deleted {
        key.push(b't');
        mvccpb::KeyValue { key: name, ..Default::default() }
    } else {
        mvccpb::KeyValue { key: name, create_revision, mod_revision, version, value, lease }
    };
    (key, record.encode_to_vec())
}

/// Hashes the pairs that are live at `revision`, as an etcd without older versions would.
/// Compaction does not affect the result. Slow: call it on a blocking thread.
pub fn hash_kv(state: &PublishedState<HostView>, revision: i64) -> Result<u32> {
    let read_key = |key| {
        let range = KeyRange { key, ..KeyRange::default() };
        state.range(&RangeRequest { range, revision, ..RangeRequest::default() })
    };
    // Rejects compacted and future revisions.
    read_key("\0".into())??;
    let mut sum = synod_base::crc_digest(crc_fast::CrcAlgorithm::Crc32Iscsi);
    sum.update(b"key");
    state.for_each_write(|write| -> Result<()> {
        let may_be_live = !write.deleted && write.kv.mod_revision <= revision;
        if may_be_live && read_key(write.kv.key.clone())??.kvs.first() == Some(&write.kv) {
            let (key, value) = encode_write(write);
            sum.update(&key);
            sum.update(&value);
        }
        Ok(())
    })?;
    Ok(sum.finalize() as u32)
}

fn encode_role(name: &str, grants: &[RangeGrant]) -> (Vec<u8>, Vec<u8>) {
    use authpb::permission::Type;
    let to_permission = |grant: &RangeGrant| authpb::Permission {
        perm_type: match (grant.read, grant.write) {
            (true, true) => Type::Readwrite,
            (false, true) => Type::Write,
            _ => Type::Read,
        } as i32,
        key: grant.range.key.clone(),
        range_end: grant.range.end.clone(),
    };
    let key_permission = grants.iter().map(to_permission).collect();
    let role = authpb::Role { name: Bytes::copy_from_slice(name.as_bytes()), key_permission };
    (name.into(), role.encode_to_vec())
}

fn auth_buckets(store: &AuthStore) -> [SmallBucket; 3] {
    let auth = vec![
        (b"authEnabled".to_vec(), vec![u8::from(store.enabled)]),
        (b"authRevision".to_vec(), store.revision.to_be_bytes().to_vec()),
    ];
    let mut roles: Vec<_> =
        store.roles.iter().map(|(name, grants)| encode_role(name, grants)).collect();
    if !store.users.is_empty() && !store.roles.contains_key(ROOT) {
        roles.push(encode_role(ROOT, &[]));
        roles.sort();
    }
    let user = |(name, user): (&String, &synod_kv_state::User)| {
        let options = authpb::UserAddOptions { no_password: user.hash.is_empty() };
        let record = UserRecord {
            name: name.clone(),
            password: user.hash.clone(),
            roles: user.roles.iter().cloned().collect(),
            options: Some(options),
        };
        (name.clone().into_bytes(), record.encode_to_vec())
    };
    let users = store.users.iter().map(user).collect();
    [("auth", auth), ("authRoles", roles), ("authUsers", users)]
}

/// Returns all buckets except `key`, sorted by name.
fn small_buckets(state: &PublishedState<HostView>) -> Result<Vec<SmallBucket>> {
    let clock = state.lease_clock();
    let mut leases = Vec::new();
    for id in state.leases()? {
        if let Some((ttl, expiry)) = state.lease_times(id)? {
            let remaining_s = (expiry.saturating_sub(clock) / 1_000).max(1) as i64;
            let record = LeaseRecord { id, ttl, remaining_ttl: remaining_s.min(ttl) };
            leases.push((id.to_be_bytes().to_vec(), record.encode_to_vec()));
        }
    }
    leases.sort();
    let mut meta = vec![
        (b"consistent_index".to_vec(), state.applied().to_be_bytes().to_vec()),
        (b"term".to_vec(), state.applied_term().to_be_bytes().to_vec()),
    ];
    if state.compacted() > 0 {
        let compacted = revision_key(state.compacted(), 0);
        meta.push((b"finishedCompactRev".to_vec(), compacted.clone()));
        meta.push((b"scheduledCompactRev".to_vec(), compacted));
        meta.sort();
    }
    let mut buckets = vec![("alarm", Vec::new()), ("cluster", Vec::new()), ("lease", leases)];
    buckets.extend([("members", Vec::new()), ("members_removed", Vec::new()), ("meta", meta)]);
    buckets.extend(auth_buckets(state.users()));
    buckets.sort();
    Ok(buckets)
}

/// Passes the database to `emit` in chunks, each with the remaining byte count, then its SHA-256 as
/// etcd does. Stops if `emit` fails. Slow: call it on a blocking thread.
pub fn export(
    state: &PublishedState<HostView>,
    mut emit: impl FnMut(Bytes, u64) -> Result<()>,
) -> Result<()> {
    let mut pages = Vec::new();
    let mut roots = Vec::new();
    let mut next = 3;
    for (name, pairs) in small_buckets(state)? {
        let mut tree = TreeBuilder::new(next);
        pages.extend(pairs.into_iter().filter_map(|(key, value)| tree.push(key, value)).flatten());
        let (rest, root, next_free) = tree.finish();
        pages.extend(rest);
        roots.push((name, root));
        next = next_free;
    }
    // The root bucket always takes one page. The `key` bucket follows it.
    let top = next;
    let history = next + 1;
    let mut tree = TreeBuilder::new(history);
    state.for_each_write(|write| -> Result<()> {
        let (key, value) = encode_write(write);
        tree.push(key, value);
        Ok(())
    })?;
    let (_, root, count) = tree.finish();
    roots.push(("key", root));
    roots.sort_unstable();
    let mut builder = TreeBuilder::for_buckets(top);
    roots.into_iter().for_each(|(name, root)| drop(builder.push_bucket(name, root)));
    let mut buffer = [bbolt::header_pages(top, count), pages, builder.finish().0].concat();

    let mut left = count * PAGE_BYTES as u64 + 32;
    let mut hash = Sha256::new();
    let mut send = |buffer: &mut Vec<u8>, min_bytes: usize| -> Result<()> {
        while buffer.len() >= min_bytes.max(1) {
            let rest = buffer.split_off(buffer.len().min(CHUNK_BYTES));
            let chunk = Bytes::from(std::mem::replace(buffer, rest));
            hash.update(&chunk);
            left -= chunk.len() as u64;
            emit(chunk, left)?;
        }
        Ok(())
    };
    let mut tree = TreeBuilder::new(history);
    state.for_each_write(|write| -> Result<()> {
        let (key, value) = encode_write(write);
        buffer.extend(tree.push(key, value).into_iter().flatten());
        send(&mut buffer, CHUNK_BYTES)
    })?;
    buffer.extend(tree.finish().0);
    send(&mut buffer, 0)?;
    emit(Bytes::copy_from_slice(&hash.finalize()), 0)
}
