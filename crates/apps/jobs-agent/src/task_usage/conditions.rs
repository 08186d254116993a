//! Reports the services' changed files, full disks and foreign locks. A thread of its own examines
//! the volumes, so that a stalled disk delays no report.

use super::file_history::FileHistory;
use super::file_watch::FileWatch;
use super::holders::read;
use super::volume_locks::VolumeLocks;
use super::{TaskUsage, limits};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;
use synod_jobs::digest::ConditionDigest;
use synod_jobs::{Job, VolumeKey, now_ms};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Programs need inotify too, so a node takes only one in this many of its user's queues and watches.
const INOTIFY_SHARE: usize = 4;
const NO_QUEUE: &str = "its node has used its share of fs.inotify.max_user_instances";
/// A volume stays watched for this long without a task, as between restarts.
const IDLE_MS_MAX: u64 = 600_000;
/// These keep a digest within the size of a report's comment.
const LOCKS_MAX: usize = 2;
const PATH_BYTES_MAX: usize = 150;
/// A word of this length with a digit may be a session's ID.
const TOKEN_BYTES_MIN: usize = 16;

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the end of a file's path as the service sees it, without tokens and what JSON escapes.
fn display_path(mount: &str, path: &str) -> String {
    let mut text = String::new();
    for part in format!("{mount}/{path}").split_inclusive(['/', '.', '_']) {
        let word = part.trim_end_matches(['/', '.', '_']);
        let is_token = word.len() >= TOKEN_BYTES_MIN && word.contains(|c: char| c.is_ascii_digit());
        text.extend([if is_token { "*" } else { word }, &part[word.len()..]]);
    }
    text.retain(|c| !c.is_control() && !matches!(c, '"' | '\\'));
    match text.len().saturating_sub(PATH_BYTES_MAX) {
        0 => text,
        excess => format!("…{}", &text[text.ceil_char_boundary(excess)..]),
    }
}

/// The state that the agent shares with the thread.
#[derive(Default, Debug)]
pub(super) struct Volumes {
    dirs: BTreeMap<VolumeKey, PathBuf>,
    /// Where each service mounts a volume, and when it last ran.
    mounts: BTreeMap<(String, VolumeKey), (String, u64)>,
    found: BTreeMap<VolumeKey, ConditionDigest>,
    has_thread: bool,
}

impl Volumes {
    fn mounted(&self) -> BTreeMap<PathBuf, VolumeKey> {
        let keys = self.mounts.keys().map(|(_, key)| key);
        keys.filter_map(|key| Some((self.dirs.get(key)?.clone(), key.clone()))).collect()
    }
}

/// Runs until the shared state is dropped.
fn examine(shared: &Weak<Mutex<Volumes>>) {
    let [queues_max, watches_max] = ["instances", "watches"].map(|name| {
        let limit = read(format!("/proc/sys/fs/inotify/max_user_{name}"));
        limit.trim().parse::<usize>().unwrap_or(0) / INOTIFY_SHARE
    });
    let mut watched = BTreeMap::<PathBuf, (FileWatch, FileHistory)>::new();
    let mut locks = VolumeLocks::default();
    while let Some(shared) = shared.upgrade() {
        let mounted = locked(&shared).mounted();
        let now_ms = now_ms();
        let mut found = BTreeMap::new();
        watched.retain(|dir, (watch, _)| mounted.contains_key(dir) && watch.watches() > 0);
        let roots: Vec<&Path> = mounted.keys().map(PathBuf::as_path).collect();
        if !roots.is_empty() {
            locks.observe(&read("/proc/locks"), &roots, now_ms);
        }
        for (dir, key) in &mounted {
            if watched.len() < queues_max && !watched.contains_key(dir) {
                let new = FileWatch::new(dir).map(|watch| (watch, FileHistory::default()));
                watched.extend(new.map(|new| (dir.clone(), new)));
            }
            let used: usize = watched.values().map(|(watch, _)| watch.watches()).sum();
            let mut digest = ConditionDigest { locks: locks.within(dir), ..Default::default() };
            digest.limits.extend(limits::of_volume(&key.0, dir));
            if let Some((watch, history)) = watched.get_mut(dir) {
                history.record(watch.poll(now_ms), now_ms);
                // No volume takes more than it leaves to the later ones.
                watch.descend(watches_max.saturating_sub(used + watch.watches()) / 2);
                digest.changes.clone_from(&history.changes);
            }
            let gap = watched.get(dir).map_or(Some(NO_QUEUE), |(watch, _)| watch.gap());
            let describe =
                |reason| format!("changed files in the volume {}, because {reason}", key.0);
            digest.blind_spots.extend(gap.map(describe));
            found.insert(key.clone(), digest);
        }
        let mut volumes = locked(&shared);
        found.retain(|key, _| volumes.dirs.get(key).is_some_and(|dir| mounted.contains_key(dir)));
        volumes.found = found;
        drop(volumes);
        std::thread::sleep(POLL_INTERVAL);
    }
}

impl TaskUsage {
    /// Takes the directories with the data of this node's volumes.
    pub(crate) fn set_volumes(&self, dirs: BTreeMap<VolumeKey, PathBuf>) {
        let Volumes { dirs: known, mounts, found, .. } = &mut *locked(&self.volumes);
        // The next volume of that name may belong to another team.
        let is_kept = |key: &VolumeKey| known.get(key).is_none_or(|dir| dirs.get(key) == Some(dir));
        mounts.retain(|(_, key), _| is_kept(key));
        found.retain(|key, _| is_kept(key));
        *known = dirs;
    }

    /// Begins to watch the volumes of a task, or ends that if its recording is off.
    pub(super) fn watch_volumes(&self, job: &Job, task: u32) {
        let mut volumes = locked(&self.volumes);
        let is_watched = job.is_service && super::is_recorded(job);
        volumes.mounts.retain(|(name, key), _| {
            *name != job.name || is_watched && job.volumes.iter().any(|one| one.name == key.0)
        });
        for mount in job.volumes.iter().filter(|_| is_watched) {
            let path = if mount.path.is_empty() { &mount.name } else { &mount.path };
            volumes.mounts.insert((job.name.clone(), mount.key(task)), (path.clone(), now_ms()));
        }
        if !volumes.has_thread && !volumes.mounts.is_empty() {
            let shared = Arc::downgrade(&self.volumes);
            let thread = std::thread::Builder::new().name("volume-watch".into());
            volumes.has_thread = thread.spawn(move || examine(&shared)).is_ok();
        }
    }

    /// Describes the tasks and the volumes about which there is anything to say.
    pub fn conditions(&self, now_ms: u64) -> Vec<ConditionDigest> {
        let runs = Vec::from_iter(self.lock().iter().filter_map(|((job, _), entry)| {
            Some((job.clone(), entry.run.clone().filter(|_| !entry.is_batch)?))
        }));
        let mut digests = Vec::new();
        let mut pids = BTreeMap::<String, BTreeSet<i32>>::new();
        for (job, run) in runs {
            let Some(watch) = &run.watch else { continue };
            pids.entry(job.clone()).or_default().extend(locked(watch).processes.keys());
            let blind_spots = locked(watch).blind_spots();
            digests.push(ConditionDigest { job, blind_spots, ..Default::default() });
        }
        let Volumes { mounts, found, .. } = &mut *locked(&self.volumes);
        for ((job, key), (mount, ran_ms)) in mounts.iter_mut() {
            let own = pids.get(job);
            if own.is_some() {
                *ran_ms = now_ms;
            }
            let Some(mut digest) = found.get(key).cloned() else { continue };
            digest.locks.retain(|lock| own.is_none_or(|own| !own.contains(&lock.pid)));
            digest.locks.truncate(LOCKS_MAX);
            let changed = digest.changes.iter_mut().map(|one| &mut one.path);
            for path in changed.chain(digest.locks.iter_mut().map(|one| &mut one.path)) {
                *path = display_path(mount, path);
            }
            digests.push(ConditionDigest { job: job.clone(), ..digest });
        }
        mounts.retain(|_, (_, ran_ms)| now_ms < *ran_ms + IDLE_MS_MAX);
        digests.retain(|one| {
            one.changes.len() + one.limits.len() + one.locks.len() + one.blind_spots.len() > 0
        });
        digests
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_short_and_without_tokens() {
        assert_eq!(display_path("/srv", "sess_0123456789abcdef.t\nmp"), "/srv/sess_*.tmp");
        assert!(display_path("/srv", &"é/".repeat(99)).len() <= PATH_BYTES_MAX + 3);
    }

    #[test]
    fn service_learns_nothing_of_the_next_volume_with_the_same_name() {
        let usage = TaskUsage::default();
        let mut job = Job::service("web");
        job.volumes.push(synod_jobs::VolumeMount::new("data", "/srv"));
        usage.watch_volumes(&job, 0);
        for (dir, count) in [("first", 1), ("first", 1), ("second", 0)] {
            usage.set_volumes([(job.volumes[0].key(0), dir.into())].into());
            assert_eq!(locked(&usage.volumes).mounts.len(), count);
        }
    }

    #[test]
    fn turning_the_recording_off_ends_the_watch() {
        let usage = TaskUsage::default();
        let mut job = Job::service("web");
        job.volumes.push(synod_jobs::VolumeMount::new("data", "/srv"));
        for (setting, count) in [("on", 1), ("off", 0)] {
            job.env.insert("SYNOD_RECORD_CALLS".into(), setting.into());
            usage.watch_volumes(&job, 0);
            assert_eq!(locked(&usage.volumes).mounts.len(), count);
        }
    }
}
