//! Keeps the restore points that the applications' targets ask of this node.
//!
//! **Invariants**
//! - A part is deleted only if all targets can be read and none lists it, or if the disk budget evicts it.
//! - The budget does not evict a point that its target protects.

use crate::standby::on_thread;
use crate::task_runner::AgentContext;
use crate::volume_transfer::points::{self, PointOrder};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, UNIX_EPOCH};
use std::{fs, io};
use synod_disk::{CacheEntry, EvictableCache};
use synod_jobs::JobSnapshot;
use synod_jobs::exec::VOLUMES_DIR;
use synod_jobs::model::releases::{PointReport, Target};
use synod_jobs::model::state::keys;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Maximum parts that a node copies at once.
const COPIES_MAX: usize = 3;
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How soon an eviction is reported.
const SCAN_INTERVAL: Duration = Duration::from_secs(10);

/// The directory of all parts.
struct Shelf {
    dir: PathBuf,
    evictable: Mutex<Vec<CacheEntry>>,
}

impl Shelf {
    fn evictable(&self) -> MutexGuard<'_, Vec<CacheEntry>> {
        self.evictable.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Deletes the parts that no target lists, and returns the reports of the others.
    fn sweep(&self, view: &JobSnapshot, are_all_readable: bool) -> Vec<PointReport> {
        let mut listed = BTreeSet::new();
        let mut protected = BTreeSet::new();
        for target in view.targets.values().map(|stored| &stored.record) {
            listed.extend(target.points.taken.iter().map(|point| point.id));
            let now_ms = synod_clock::expiry_time_ms(synod_clock::PROBATION_MAX_MS);
            let needed = target.pending_point().into_iter().chain(target.protected_points(now_ms));
            protected.extend(needed.map(|point| point.id));
        }

        let mut reports = Vec::new();
        let mut evictable = Vec::new();
        for entry in fs::read_dir(&self.dir).into_iter().flatten().flatten() {
            let Ok(id) = entry.file_name().to_string_lossy().parse::<u64>() else { continue };
            let path = entry.path();
            if are_all_readable && !listed.contains(&id) && !protected.contains(&id) {
                if let Err(error) = points::delete(&path) {
                    tracing::warn!(file = %path.display(), %error, "cannot delete a restore point");
                }
                continue;
            }

            let Some(mut report) = points::read_report(&path) else { continue };
            report.bytes = points::measure(&path);
            if listed.contains(&id) && !protected.contains(&id) {
                let last_used = UNIX_EPOCH + Duration::from_millis(report.taken_ms);
                evictable.push(CacheEntry { path, last_used, unique_bytes: Some(report.bytes) });
            }
            reports.push(report);
        }

        *self.evictable() = evictable;
        reports.sort_by_key(|report| report.id);
        reports
    }
}

impl EvictableCache for Shelf {
    fn dir(&self) -> &Path {
        &self.dir
    }

    fn entries(&self) -> Vec<CacheEntry> {
        self.evictable().iter().filter(|entry| entry.path.exists()).cloned().collect()
    }

    fn evict(&self, entry: &Path) -> io::Result<bool> {
        tracing::info!(file = %entry.display(), "the disk is nearly full: evicting a restore point");
        points::delete(entry)
    }
}

fn order_of(agent: &AgentContext, application: &str, target: &Target) -> Option<PointOrder> {
    let point = target.pending_point()?;
    let part = point.parts.get(&agent.settings.name)?;
    let volumes = Vec::from_iter(part.iter().map(|(id, _)| id.clone()));
    let sizes = agent.offer().volume_sizes.into_iter();

    Some(PointOrder {
        id: point.id,
        application: application.to_owned(),
        bytes: sizes.filter(|size| volumes.contains(&size.volume)).map(|size| size.bytes).sum(),
        volumes,
        earlier: target.points.taken.iter().map(|point| point.id).collect(),
        demand: Weak::new(),
    })
}

/// Takes a part. Only a failure has a report that is not on the disk.
async fn take(jobs_dir: PathBuf, order: PointOrder) -> Option<PointReport> {
    let report = PointReport {
        id: order.id,
        application: order.application.clone(),
        ..PointReport::default()
    };
    let error = on_thread(move || order.take(&jobs_dir)).await.err()?;
    Some(PointReport { error: Some(error.to_string()), ..report })
}

/// Follows the targets, and sends the reports for the node's offer. Runs until dropped.
pub(crate) async fn maintain(agent: Arc<AgentContext>, reports: watch::Sender<Vec<PointReport>>) {
    // Most workers of a large cluster have no volumes, and need not hear of every release.
    let jobs_dir = &agent.settings.dir;
    while !jobs_dir.join(VOLUMES_DIR).exists() {
        tokio::time::sleep(RETRY_DELAY).await;
    }

    let shelf = Arc::new(Shelf { dir: points::root(jobs_dir), evictable: Mutex::default() });
    synod_disk::register(&shelf);
    let mut mirror = agent.client.mirror(keys::TARGETS);
    let mut copies = JoinSet::<Option<PointReport>>::new();
    let mut begun = BTreeMap::<u64, Arc<()>>::new();
    let mut failures = Vec::<PointReport>::new();
    let mut is_current = false;

    loop {
        tokio::select! {
            changed = mirror.changed() => is_current = changed.is_ok(),
            Some(ended) = copies.join_next(), if is_current => {
                failures.extend(ended.ok().flatten());
            }
            () = tokio::time::sleep(SCAN_INTERVAL), if is_current => {}
        }
        if !is_current {
            tokio::time::sleep(RETRY_DELAY).await;
            mirror = agent.client.mirror(keys::TARGETS);
            continue;
        }

        let view = JobSnapshot::from_entries(mirror.entries());
        let are_all_readable = view.targets.len() == mirror.entries().len();
        let orders = Vec::from_iter(
            view.targets.iter().filter_map(|(name, stored)| order_of(&agent, name, &stored.record)),
        );

        let swept = shelf.clone();
        let sweep = synod_task::spawn_blocking(move || swept.sweep(&view, are_all_readable));
        let Ok(mut found) = sweep.await else { continue };

        begun.retain(|id, _| orders.iter().any(|order| order.id == *id));
        failures.retain(|failure| begun.contains_key(&failure.id));
        found.extend(failures.iter().cloned());
        reports.send_if_modified(|sent| std::mem::replace(sent, found) != *sent);

        for order in orders {
            if copies.len() >= COPIES_MAX || begun.contains_key(&order.id) {
                continue;
            }
            let demand = Arc::downgrade(begun.entry(order.id).or_default());
            copies.spawn(take(jobs_dir.clone(), PointOrder { demand, ..order }));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use synod_jobs::{Stored, now_ms};

    /// Returns a view with the points 3 and 2, each before the release with its number.
    fn view(taken_ms: u64, last_success: u64) -> JobSnapshot {
        let taken = [3, 2].map(|id| json!({ "id": id, "before": id, "taken_ms": taken_ms }));
        let earlier = json!([{ "number": last_success, "state": "succeeded" }]);
        let target = json!({ "earlier": earlier, "points": { "taken": taken } });
        let record = serde_json::from_value(target).unwrap();

        let mut view = JobSnapshot::default();
        view.targets.insert("shop".into(), Stored { record, created: 1, modified: 1, session: 0 });
        view
    }

    #[test]
    fn eviction_spares_points_that_are_needed_in_use_or_unknown() {
        let dir = tempfile::tempdir().unwrap();
        let shelf = Shelf { dir: dir.path().to_owned(), evictable: Mutex::default() };
        for id in 1..=3 {
            let part = shelf.dir.join(id.to_string());
            fs::create_dir(&part).unwrap();
            fs::write(part.join("report.json"), json!({ "id": id }).to_string()).unwrap();
        }

        let left_after_eviction = |view: JobSnapshot, are_all_readable: bool| {
            shelf.sweep(&view, are_all_readable);
            for entry in shelf.entries() {
                shelf.evict(&entry.path).unwrap();
            }
            Vec::from_iter(shelf.sweep(&view, are_all_readable).iter().map(|report| report.id))
        };

        let reader = fs::File::open(shelf.dir.join("2")).unwrap();
        reader.lock_shared().unwrap();
        assert_eq!(left_after_eviction(view(now_ms(), 3), false), [1, 2, 3]);
        assert_eq!(left_after_eviction(view(now_ms(), 3), true), [2, 3]);

        reader.unlock().unwrap();
        assert_eq!(left_after_eviction(view(now_ms(), 3), true), [3], "it is recent");
        assert_eq!(left_after_eviction(view(0, 2), true), [3], "its release has not succeeded");
        assert!(left_after_eviction(view(0, 3), true).is_empty());
    }

    #[test]
    fn copy_needs_room_and_a_release_that_waits() {
        let dir = tempfile::tempdir().unwrap();
        let demand = Arc::new(());
        let order = PointOrder {
            id: 1,
            application: "shop".into(),
            volumes: Vec::new(),
            bytes: 1 << 60,
            earlier: Vec::new(),
            demand: Arc::downgrade(&demand),
        };
        assert_eq!(order.take(dir.path()).unwrap_err().kind(), io::ErrorKind::StorageFull);

        drop(demand);
        assert_eq!(order.take(dir.path()).unwrap_err().to_string(), "its release has ended");
    }
}
