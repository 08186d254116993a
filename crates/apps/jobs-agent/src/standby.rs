//! Keeps the standbys that the scheduler has assigned to this node.
//!
//! **Invariants**
//! - A copy is deleted only if its record says so. One without a record becomes orphans.
//! - A copy is reported only once it is durable.
//! - A damaged copy is reported without a time, so that no scheduler or client of any version chooses it.

mod follower;
mod scrubber;
mod source;
mod takeover;

use crate::task_runner::AgentContext;
use crate::volumes::DATA_DIR;
use follower::Follower;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError};
use std::time::Duration;
use std::{fs, io};
use synod_jobs::exec::VOLUMES_DIR;
use synod_jobs::model::state::keys;
use synod_jobs::model::volumes::standby::{StandbyRecord, StandbyReport};
use synod_jobs::{Entries, JobSnapshot, VolumeId};
use synod_volume_archive::StandbyDir;
use tokio::sync::{Mutex, Semaphore, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

/// It is among the volumes, which may have a disk of their own, because a recovery renames directories.
const STANDBYS_DIR: &str = "standbys";
/// Maximum first copies that a node receives at once, and maximum updates.
const PASSES_MAX: usize = 3;
const RETRY_DELAY: Duration = Duration::from_secs(1);
const CLEANUP_RETRY_DELAY: Duration = Duration::from_secs(60);

pub(crate) type Reports = BTreeMap<u64, StandbyReport>;

/// What the standbys of a node share.
struct Site {
    agent: Arc<AgentContext>,
    reports: watch::Sender<Reports>,
    /// First copies take long, and must not hold up the updates.
    first_copies: Semaphore,
    updates: Semaphore,
    /// When the next step of any copy's verification may begin. A step holds the lock.
    next_scrub: Mutex<Instant>,
}

impl Site {
    fn publish(&self, report: &StandbyReport) {
        self.reports
            .send_if_modified(|all| all.insert(report.id, report.clone()).as_ref() != Some(report));
    }
}

/// Puts the reports into the node's offer, and counts the copies for their applications' quotas.
pub(crate) fn add_to_offer(agent: &AgentContext, reports: &Reports) {
    let sizes = reports.values().filter(|report| report.bytes > 0);
    agent
        .disk_users
        .set_standbys(sizes.map(|report| (report.application.clone(), report.bytes)).collect());
    agent.offer.lock().unwrap_or_else(PoisonError::into_inner).standbys =
        reports.values().cloned().collect();
}

pub(crate) fn dir_of(jobs_dir: &Path, id: u64) -> PathBuf {
    jobs_dir.join(VOLUMES_DIR).join(STANDBYS_DIR).join(id.to_string())
}

/// Runs work on a thread of its own, because a runtime that shuts down would wait for a blocking task.
pub(crate) async fn on_thread<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (sender, result) = oneshot::channel();
    std::thread::Builder::new()
        .name("volume-standby".into())
        .spawn(move || drop(sender.send(work())))?;
    result.await.map_err(io::Error::other)?
}

/// Turns a standby into directories of volumes, which are orphans until a record names them. Returns the
/// copy's time, or `None` if there is no copy.
pub(crate) fn seal(jobs_dir: &Path, id: u64) -> io::Result<Option<u64>> {
    StandbyDir::open(&dir_of(jobs_dir, id))?.seal(&|label| volume_dir(jobs_dir, id, label))
}

fn volume_dir(jobs_dir: &Path, id: u64, label: &str) -> io::Result<PathBuf> {
    let volume = VolumeId::from_dir_name(&format!("{}.{id}", label.replace('/', ".")));
    let volume = volume.ok_or_else(|| io::Error::other(format!("{label:?} is no volume")))?;
    Ok(jobs_dir.join(VOLUMES_DIR).join(volume.dir_name()).join(DATA_DIR))
}

/// Returns this node's standbys, with `None` for the directories that no record assigns to it.
fn assignments(agent: &AgentContext, entries: &Entries) -> BTreeMap<u64, Option<StandbyRecord>> {
    let records = JobSnapshot::from_entries(entries).standbys;
    let is_unreadable =
        |id: u64| !records.contains_key(&id) && entries.contains_key(keys::standby(id).as_bytes());
    let dirs = fs::read_dir(agent.settings.dir.join(VOLUMES_DIR).join(STANDBYS_DIR));
    let ids = dirs
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|dir| dir.file_name().to_str()?.parse::<u64>().ok());
    let mut all = BTreeMap::from_iter(ids.filter(|id| !is_unreadable(*id)).map(|id| (id, None)));
    let own = records.into_iter().filter(|(_, stored)| stored.record.node == agent.settings.name);
    all.extend(own.map(|(id, stored)| (id, Some(stored.record))));
    all
}

/// Follows the records, and sends the reports for the node's offer. Runs until dropped.
pub(crate) async fn maintain(agent: Arc<AgentContext>, reports: watch::Sender<Reports>) {
    let mut mirror = agent.client.mirror(keys::STANDBYS);
    let first_copies = Semaphore::new(PASSES_MAX);
    let updates = Semaphore::new(PASSES_MAX);
    let next_scrub = Mutex::new(Instant::now());
    let site = Arc::new(Site { agent, reports, first_copies, updates, next_scrub });
    let mut running: BTreeMap<u64, (Option<StandbyRecord>, JoinSet<()>)> = BTreeMap::new();
    let mut images = takeover::ReadyImages::default();
    loop {
        if mirror.changed().await.is_err() {
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        }
        let mut assigned = assignments(&site.agent, mirror.entries());
        images.update(&site.agent, assigned.values().flatten());
        // Of a failover's steps, only the promotion interrupts the copying.
        for record in assigned.values_mut().flatten().filter(|record| !record.is_promoting()) {
            record.armed = None;
        }
        running.retain(|id, (record, _)| assigned.get(id) == Some(&*record));
        site.reports.send_if_modified(|all| {
            let count = all.len();
            all.retain(|id, _| matches!(assigned.get(id), Some(Some(_))));
            all.len() != count
        });
        for (id, record) in assigned {
            let start =
                || (record.clone(), JoinSet::from_iter([keep(site.clone(), id, record.clone())]));
            running.entry(id).or_insert_with(start);
        }
    }
}

async fn keep(site: Arc<Site>, id: u64, record: Option<StandbyRecord>) {
    let is_retired = match record {
        Some(record) if record.is_promoting() => return takeover::promote(&site, id, record).await,
        Some(record) if !record.is_retired => return Follower::new(site, id, record).run().await,
        other => other.is_some(),
    };
    let jobs_dir = site.agent.settings.dir.clone();
    let file = dir_of(&jobs_dir, id).display().to_string();
    let end = move || {
        if !is_retired {
            // Even a damaged copy may be the last of its data.
            let standby = StandbyDir::open(&dir_of(&jobs_dir, id))?;
            standby.salvage(&|label| volume_dir(&jobs_dir, id, label))?;
        }
        StandbyDir::delete(&dir_of(&jobs_dir, id))
    };
    while let Err(e) = on_thread(end.clone()).await {
        tracing::warn!(file, error = %e, "cannot end a standby; retrying");
        tokio::time::sleep(CLEANUP_RETRY_DELAY).await;
    }
    if is_retired {
        tracing::info!(file, "deleted a standby that is no longer needed");
        site.publish(&StandbyReport { id, is_deleted: true, ..StandbyReport::default() });
    } else {
        tracing::info!(file, "a standby has lost its record; any copy in it is now an orphan");
    }
}
