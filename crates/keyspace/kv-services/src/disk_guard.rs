//! Refuses writes that add data while they could fill a member's disk.
//!
//! Each member measures its own disk, and publishes its pressure as a key that exists only while
//! there is any. The member that takes a request applies the highest pressure of those it can reach.
//! etcd's `NOSPACE` alarm does not serve here, because it also stops sessions and the scheduler.

use crate::{AbortOnDrop, Error, Keyspace, Result};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use synod_disk::{DiskSpace, KeyspaceGauge, KeyspacePressure};
use synod_kv_coordination::prefix_range;
use synod_kv_coordination::txn::{change_if, delete, put, single_key};
use synod_kv_runtime::{MemberHandle, sleep_aligned};
use synod_kv_state::{Command, Op, PutRequest, TxnRequest, ZnodeOp};

/// The prefix of the members' pressures, by member ID.
const PRESSURES: &str = "synod/disk-pressure/";
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The largest write that [`KeyspacePressure::Low`] admits.
const SMALL_WRITE_BYTES: usize = 4 << 10;
/// Locks and elections are keys with a lease and a short value, under names that clients choose.
const LOCK_VALUE_BYTES: usize = 128;
/// The keys below `synod/` that hold clients' data. The others hold the cluster's own records.
const DATA_PREFIXES: [&str; 6] = [
    "synod/file/node/",
    synod_kv_coordination::CONSUL_KEYS,
    "synod/s3/object/",
    "synod/s3/part/",
    "synod/s3/upload/",
    "synod/s3/version/",
];

fn is_data(put: &PutRequest) -> bool {
    if put.key.starts_with(b"synod/") {
        DATA_PREFIXES.iter().any(|prefix| put.key.starts_with(prefix.as_bytes()))
    } else {
        put.lease == 0 || put.value.len() > LOCK_VALUE_BYTES
    }
}

fn put_bytes(put: &PutRequest) -> usize {
    if is_data(put) { put.key.len() + put.value.len() } else { 0 }
}

/// Returns the bytes of clients' data that a transaction may add.
pub(crate) fn txn_bytes(txn: &TxnRequest) -> usize {
    let bytes = |op: &Op| match op {
        Op::Put(put) => put_bytes(put),
        Op::Txn(nested) => txn_bytes(nested),
        Op::Range(_) | Op::Delete(_) => 0,
    };
    txn.success.iter().chain(&txn.failure).map(bytes).sum()
}

/// Returns the bytes of clients' data that a command may add.
pub(crate) fn command_bytes(command: &Command) -> usize {
    let grows = |op: &ZnodeOp| matches!(op, ZnodeOp::Create(_) | ZnodeOp::Set { .. });
    match command {
        Command::Put(put) => put_bytes(put),
        Command::Txn(txn) => txn_bytes(txn),
        Command::Znodes(writes) if writes.requests.iter().flatten().any(grows) => {
            command.encode().len()
        }
        _ => 0,
    }
}

/// The verdict that all cells of a node apply to their writes.
#[derive(Default)]
pub(crate) struct DiskGuard {
    /// Spares each write the lock while there is no pressure.
    is_active: AtomicBool,
    /// The highest pressure, and the name of the member that has it.
    worst: Mutex<(KeyspacePressure, String)>,
}

impl DiskGuard {
    /// Checks a write, given a function that measures the data it adds.
    pub fn admit(&self, added_bytes: impl FnOnce() -> usize) -> Result<()> {
        if !self.is_active.load(Relaxed) {
            return Ok(());
        }
        let bytes = added_bytes();
        let (pressure, member) = &*self.worst.lock().unwrap_or_else(PoisonError::into_inner);
        let refused = match pressure {
            KeyspacePressure::Full if bytes > 0 => "writes that add data".to_owned(),
            KeyspacePressure::Low if bytes > SMALL_WRITE_BYTES => {
                format!("writes of more than {} KiB", SMALL_WRITE_BYTES >> 10)
            }
            _ => return Ok(()),
        };
        Err(Error::DiskFull(format!(
            "the disk of member {member} is nearly full, so {refused} are refused: free space on \
             that disk, or delete data and drop its old versions with `synod keyspace compact`"
        )))
    }

    fn set(&self, worst: (KeyspacePressure, String)) {
        self.is_active.store(worst.0 != KeyspacePressure::None, Relaxed);
        *self.worst.lock().unwrap_or_else(PoisonError::into_inner) = worst;
    }
}

/// Returns the size of all cells, old versions included.
fn keyspace_bytes(first: &MemberHandle) -> u64 {
    let published = first.published();
    let others = published.cells().iter().filter_map(|cell| first.for_cell(cell.number));
    published.logical_size() + others.map(|cell| cell.published().logical_size()).sum::<u64>()
}

/// Returns the published pressures, by member ID.
fn published_pressures(first: &MemberHandle) -> Vec<(String, KeyspacePressure)> {
    let pairs = first.published().page(&prefix_range(PRESSURES.as_bytes()), usize::MAX, usize::MAX);
    let pressures = pairs.unwrap_or_default().into_iter().map(|kv| {
        let member = String::from_utf8_lossy(&kv.key[PRESSURES.len()..]).into_owned();
        (member, if kv.value == "full" { KeyspacePressure::Full } else { KeyspacePressure::Low })
    });
    pressures.collect()
}

fn pressure_of(pressures: &[(String, KeyspacePressure)], member: &str) -> KeyspacePressure {
    pressures.iter().find(|(id, _)| id == member).map_or(KeyspacePressure::None, |found| found.1)
}

impl Keyspace {
    /// Guards the members' disks against this node's clients. Call it on the first cell. Runs until
    /// dropped.
    pub async fn guard_disks(self) {
        let handle = self.handle();
        let own_id = self.handle().id().to_string();
        let mut pressures = published_pressures(handle);
        let mut own = pressure_of(&pressures, &own_id);
        let mut last_size = keyspace_bytes(handle);
        let mut gauge = KeyspaceGauge::new(own, last_size);
        let mut publishing: Option<AbortOnDrop> = None;
        loop {
            sleep_aligned(POLL_INTERVAL).await;
            let size = keyspace_bytes(handle);
            let is_idle = std::mem::replace(&mut last_size, size) == size;
            if is_idle && own == KeyspacePressure::None && pressures.is_empty() {
                continue;
            }
            let dir = handle.data_dir().to_owned();
            let measured = synod_task::spawn_blocking(move || DiskSpace::measure(&dir)).await;
            if let Ok(Ok(space)) = measured {
                let before = std::mem::replace(&mut own, gauge.update(space, size));
                log_change(before, own, space.free);
            }
            pressures = published_pressures(handle);
            self.disk_guard().set(worst(handle, own, &pressures));
            // A cluster without a leader must not hold up the measurements.
            if pressure_of(&pressures, &own_id) != own
                && publishing.as_ref().is_none_or(|task| task.0.is_finished())
            {
                publishing =
                    Some(AbortOnDrop(synod_task::spawn(self.clone().publish_pressure(own))));
            }
        }
    }

    async fn publish_pressure(self, pressure: KeyspacePressure) {
        let key = format!("{PRESSURES}{}", self.handle().id());
        let write = match pressure {
            KeyspacePressure::None => delete(single_key(key)),
            KeyspacePressure::Low => put(key, "low", 0),
            KeyspacePressure::Full => put(key, "full", 0),
        };
        let command = Command::Txn(change_if(Vec::new(), vec![write]));
        let command = self.handle().published().authorize_internal(command);
        // Unlike `commit`, this also works on a learner, whose disk fills just the same.
        let request = synod_kv_replica::WriteRequest::Command(command.encode());
        if let Err(e) = self.handle().propose(request).await {
            tracing::debug!(error = ?e, "cannot publish the state of this member's disk; will retry");
        }
    }
}

/// Returns the highest pressure and its member's name. A member that is down cannot withdraw its
/// pressure, and stores nothing.
fn worst(
    first: &MemberHandle,
    own: KeyspacePressure,
    pressures: &[(String, KeyspacePressure)],
) -> (KeyspacePressure, String) {
    let published = first.published();
    let connected = first.connected_peers();
    let members = published.members().iter().filter_map(|(id, member)| {
        let peer = || connected.contains(id).then(|| pressure_of(pressures, &id.to_string()));
        Some((if *id == first.id() { own } else { peer()? }, member.name.clone()))
    });
    members.max().unwrap_or_default()
}

fn log_change(before: KeyspacePressure, now: KeyspacePressure, free_bytes: u64) {
    match now {
        _ if now == before => {}
        KeyspacePressure::None => {
            tracing::info!(free_bytes, "this member's disk no longer limits writes");
        }
        KeyspacePressure::Low => {
            tracing::warn!(free_bytes, "the disk is nearly full: the cluster refuses large writes");
        }
        KeyspacePressure::Full => {
            tracing::warn!(
                free_bytes,
                "the disk is full: the cluster refuses writes that add data"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_data_of_clients_is_refused() {
        let admits = |pressure, op: Op| {
            let guard = DiskGuard::default();
            guard.set((pressure, "n1".into()));
            guard.admit(|| command_bytes(&Command::Txn(change_if(Vec::new(), vec![op])))).is_ok()
        };
        let verdicts = |op: Op| {
            [KeyspacePressure::Low, KeyspacePressure::Full]
                .map(|pressure| admits(pressure, op.clone()))
        };
        let large = || vec![0; SMALL_WRITE_BYTES];
        assert_eq!(verdicts(put("key", "value", 0)), [true, false]);
        assert_eq!(verdicts(put("synod/file/node/01/a", "", 7)), [true, false]);
        assert_eq!(verdicts(put("key", large(), 7)), [false, false]);
        assert_eq!(verdicts(put("lock/7", "", 7)), [true, true]);
        assert_eq!(verdicts(put("synod/job/task/web/0", large(), 0)), [true, true]);
        assert_eq!(verdicts(delete(single_key("key"))), [true, true]);
    }
}
