//! Finds the lasting locks on the files of volumes, whichever process of the machine holds them.

use super::file_watch::metadata_beneath;
use super::holders::{locked_descriptor, program};
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use synod_jobs::digest::FileLock;

/// A younger lock is ordinary work, and its process may not be known as a task's yet.
const AGE_MIN_MS: u64 = 6_000;
/// Maximum locks whose files are looked for in one poll, and maximum depth of such a file.
const LOOKUPS_MAX: usize = 32;
const DEPTH_MAX: usize = 12;

#[derive(Default)]
struct Held {
    since_ms: u64,
    is_examined: bool,
    /// The directory of the volume that has the file, if any does.
    found: Option<(PathBuf, FileLock)>,
}

/// The machine's locks by process, `DEVICE:INODE`, and whether they are exclusive.
#[derive(Default)]
pub(super) struct VolumeLocks(BTreeMap<(i32, String, bool), Held>);

/// Returns a locked file's volume, and its path in there. The holder may have mounted that anywhere.
fn locate(pid: i32, file: &str, roots: &[&Path]) -> Option<(PathBuf, String)> {
    let inode: u64 = file.rsplit(':').next()?.parse().ok()?;
    let descriptor = locked_descriptor(pid, file)?;
    let target = fs::read_link(&descriptor).ok()?;
    target.ancestors().skip(1).take(DEPTH_MAX).find_map(|mount| {
        let path = target.strip_prefix(mount).ok()?;
        let is_same = |own: fs::Metadata| {
            own.ino() == inode && fs::metadata(&descriptor).is_ok_and(|one| one.dev() == own.dev())
        };
        let root = roots.iter().find(|root| metadata_beneath(root, path).is_some_and(is_same))?;
        Some((root.to_path_buf(), path.display().to_string()))
    })
}

impl VolumeLocks {
    /// Takes the text of `/proc/locks`.
    pub fn observe(&mut self, table: &str, roots: &[&Path], now_ms: u64) {
        let mut earlier = std::mem::take(&mut self.0);
        for line in table.lines() {
            let words = Vec::from_iter(line.split_whitespace());
            let [_, _, _, mode, pid, file, _, _] = words[..] else { continue };
            let Ok(pid) = pid.parse::<i32>() else { continue };
            self.0.entry((pid, file.to_owned(), mode == "WRITE")).or_insert_with_key(|key| {
                earlier.remove(key).unwrap_or_else(|| Held { since_ms: now_ms, ..Held::default() })
            });
        }
        let new = self.0.iter_mut().filter(|(_, held)| !held.is_examined);
        let due = new.filter(|(_, held)| now_ms >= held.since_ms + AGE_MIN_MS);
        for ((pid, file, is_exclusive), held) in due.take(LOOKUPS_MAX) {
            let pid = *pid;
            let is_exclusive = *is_exclusive;
            let since_ms = held.since_ms;
            held.is_examined = true;
            held.found = locate(pid, file, roots).map(|(root, path)| {
                (root, FileLock { path, program: program(pid), pid, is_exclusive, since_ms })
            });
        }
    }

    /// Returns a volume's locks: the exclusive ones first, and then the newer ones.
    pub fn within(&self, root: &Path) -> Vec<FileLock> {
        let found = self.0.values().filter_map(|held| held.found.as_ref());
        let mut locks = Vec::from_iter(found.filter(|one| one.0 == root).map(|one| one.1.clone()));
        locks.sort_by_key(|lock| std::cmp::Reverse((lock.is_exclusive, lock.since_ms)));
        locks
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsRawFd;

    #[test]
    fn lock_is_found_in_its_own_volume_while_it_lasts() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let roots = [dirs[0].path(), dirs[1].path()];
        let files = roots.map(|root| fs::File::create(root.join("app.db")).unwrap());
        files[1].try_lock().unwrap();
        let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", files[1].as_raw_fd()));
        let table = info.unwrap().replace("lock:", "");
        let mut locks = VolumeLocks::default();
        for (table, now_ms, count) in [(&*table, 0, 0), (&*table, AGE_MIN_MS, 1), ("", 9_000, 0)] {
            locks.observe(table, &roots, now_ms);
            assert_eq!(roots.map(|root| locks.within(root).len()), [0, count], "{table}");
        }
    }
}
