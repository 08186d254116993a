//! Keeps watching volumes with many files between two updates of their standby, so that an update visits
//! only what has changed.
//!
//! **Invariant**: a token names the end of one stream, works once, and is never stored. A standby's node
//! presents it only if it has committed that stream. After a failure or a restart on either side, the next
//! update therefore begins with the standby's own index, and checks every file.

use rustix::process::Pid;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::num::NonZeroU64;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use synod_jobs::VolumeId;
use synod_process::OpenFiles;
use synod_volume_archive::{Index, Watch};

/// Fewer files are cheap to check in each update.
const ENTRIES_MIN: usize = 5_000;
/// Maximum entries of all indexes that stay in memory.
const ENTRIES_MAX: usize = 1_000_000;
/// Maximum watched volumes. Each adds a little to every write in its file system.
const VOLUMES_MAX: usize = 16;
/// How long a watch waits for the next update.
const RETENTION: Duration = Duration::from_secs(30 * 60);
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);

struct Watched {
    token: NonZeroU64,
    volumes: Vec<VolumeId>,
    index: Index,
    watch: Watch,
    since: Instant,
}

/// Returns the watches, by the ID of their standby.
fn all() -> MutexGuard<'static, BTreeMap<u64, Watched>> {
    static ALL: Mutex<BTreeMap<u64, Watched>> = Mutex::new(BTreeMap::new());
    ALL.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Keeps the end of a stream if that pays and there is room, and returns its token.
pub(super) fn keep(
    id: u64,
    volumes: &[VolumeId],
    index: Index,
    watch: Watch,
) -> Option<NonZeroU64> {
    let mut all = all();
    let entries: usize = all.values().map(|other| other.index.entries()).sum();
    let count: usize = all.values().map(|other| other.volumes.len()).sum();
    if index.entries() < ENTRIES_MIN
        || entries + index.entries() > ENTRIES_MAX
        || count + volumes.len() > VOLUMES_MAX
    {
        return None;
    }
    let token = NonZeroU64::new(RandomState::new().hash_one(id))?;
    all.insert(
        id,
        Watched { token, volumes: volumes.to_vec(), index, watch, since: Instant::now() },
    );
    Some(token)
}

/// Removes a standby's watch, and returns it if the token is its own.
pub(super) fn take(id: u64, volumes: &[VolumeId], token: u64) -> Option<(Index, Watch)> {
    let kept = all().remove(&id)?;
    (kept.token.get() == token && kept.volumes == volumes).then_some((kept.index, kept.watch))
}

/// Returns the files that any process of the machine can write to without a report from the kernel, unless
/// some may be missing.
pub(super) fn files_in_use() -> Option<BTreeSet<u64>> {
    let files = OpenFiles::of_descendants(&[Pid::INIT]).ok().filter(|files| !files.is_partial)?;
    Some(files.open.into_iter().chain(files.mapped).chain(files.protected).collect())
}

/// Ends the watches that no update has asked for. Runs until dropped.
pub(super) async fn expire() {
    loop {
        tokio::time::sleep(EXPIRY_INTERVAL).await;
        let sweep = || all().retain(|_, kept| kept.since.elapsed() < RETENTION);
        let _ = synod_task::spawn_blocking(sweep).await;
    }
}
