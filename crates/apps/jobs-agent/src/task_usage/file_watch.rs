//! Learns from inotify which files of a volume change. Unlike fanotify, it needs no privilege, and
//! costs nothing for the rest of the file system.
//!
//! **Invariant**: no file is opened, and no symbolic link in a volume is followed.

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::fs::{Mode, OFlags, open, openat};
use std::collections::{BTreeMap, VecDeque};
use std::ffi::{OsStr, OsString};
use std::fs::{self, Metadata};
use std::io::ErrorKind;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use synod_jobs::digest::FileEvent;

/// Maximum watched directories, of which the upper ones come first, and the length of their paths.
const DIRS_MAX: usize = 8_192;
const PATH_BYTES_MAX: usize = 256;
/// The limits of one poll: listed entries, events, examined directories, and files in each of those.
const ENTRIES_MAX: usize = 20_000;
const EVENTS_MAX: usize = 20_000;
const CHANGED_DIRS_MAX: usize = 128;
const CHANGED_FILES_MAX: usize = 32;
/// Watching a directory takes about as long as listing this many entries.
const DIR_COST: usize = 20;
/// After this many writes, a directory reports only those that end with a `close`, which spares databases.
const WRITES_MAX: u32 = 200;
/// A file that was closed with an older `ctime` has not been written.
const FRESH_S: i64 = 10;
/// A full queue loses the news of created and deleted directories, so all are listed again this much later.
const RENEWAL_DELAY_MS: u64 = 300_000;

fn open_dir(root: &Path, path: &Path) -> Option<OwnedFd> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    path.components().try_fold(open(root, flags, Mode::empty()).ok()?, |dir, part| match part {
        Component::Normal(name) => openat(dir, name, flags | OFlags::NOFOLLOW, Mode::empty()).ok(),
        _ => None,
    })
}

/// Returns a path that leads to an open directory, whatever happens to its name.
fn pinned(dir: &OwnedFd) -> PathBuf {
    format!("/proc/self/fd/{}", dir.as_raw_fd()).into()
}

pub(super) fn metadata_beneath(root: &Path, path: &Path) -> Option<Metadata> {
    let dir = open_dir(root, path.parent()?)?;
    fs::symlink_metadata(pinned(&dir).join(path.file_name()?)).ok()
}

/// The first event of each name in a directory, and all its events together.
type Events = BTreeMap<OsString, (ReadFlags, ReadFlags)>;

fn classify(path: &Path, (first, all): (ReadFlags, ReadFlags), now_s: i64) -> Option<FileEvent> {
    let is_new = first.contains(ReadFlags::CREATE);
    let file = match fs::symlink_metadata(path) {
        Ok(file) => file,
        Err(e) => {
            return (e.kind() == ErrorKind::NotFound && !is_new).then_some(FileEvent::Deleted);
        }
    };
    let is_written = all.intersects(ReadFlags::CREATE | ReadFlags::MOVED_TO)
        || all.contains(ReadFlags::CLOSE_WRITE) && file.ctime() >= now_s - FRESH_S;
    let is_touched = (file.mtime(), file.mtime_nsec()) == (file.ctime(), file.ctime_nsec());
    if is_new {
        Some(FileEvent::Created)
    } else if file.is_file() && file.size() == 0 && (is_written || all.contains(ReadFlags::MODIFY))
    {
        Some(FileEvent::Emptied)
    } else if is_written {
        Some(FileEvent::Written)
    } else {
        let event = FileEvent::Permissions { mode: file.mode() & 0o7777, owner: file.uid() };
        (all.contains(ReadFlags::ATTRIB) && !is_touched).then_some(event)
    }
}

pub(super) struct FileWatch {
    root: PathBuf,
    queue: OwnedFd,
    /// The path of each watched directory, and the number of writes in it.
    dirs: BTreeMap<i32, (PathBuf, u32)>,
    unwatched: VecDeque<PathBuf>,
    overflow_ms: Option<u64>,
    /// Whether a directory was left out, for a limit or because inotify has refused it.
    has_skipped: bool,
}

impl FileWatch {
    pub fn new(root: &Path) -> Option<FileWatch> {
        let queue = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok()?;
        let unwatched = VecDeque::from([PathBuf::new()]);
        let dirs = BTreeMap::new();
        Some(FileWatch {
            root: root.into(),
            queue,
            dirs,
            unwatched,
            overflow_ms: None,
            has_skipped: false,
        })
    }

    pub fn watches(&self) -> usize {
        self.dirs.len()
    }

    /// Returns why changes may go unnoticed.
    pub fn gap(&self) -> Option<&'static str> {
        if self.dirs.is_empty() {
            Some("inotify cannot watch it")
        } else if self.has_skipped || !self.unwatched.is_empty() {
            Some("only some of its directories are watched")
        } else {
            self.overflow_ms.map(|_| "inotify has lost events")
        }
    }

    fn watch(&self, dir: &OwnedFd, more: WatchFlags) -> Option<i32> {
        let names = WatchFlags::CREATE | WatchFlags::DELETE | WatchFlags::MOVE;
        let files = WatchFlags::CLOSE_WRITE | WatchFlags::ATTRIB | WatchFlags::EXCL_UNLINK;
        inotify::add_watch(&self.queue, pinned(dir), names | files | more).ok()
    }

    fn enqueue(&mut self, path: PathBuf) {
        if self.unwatched.len() < DIRS_MAX && path.as_os_str().len() <= PATH_BYTES_MAX {
            self.unwatched.push_back(path);
        } else {
            self.has_skipped = true;
        }
    }

    /// Watches up to `spare` more directories. One that was renamed keeps its watch, under the new path.
    pub fn descend(&mut self, spare: usize) {
        let mut entries = 0;
        let dirs_max = DIRS_MAX.min(self.dirs.len() + spare);
        while entries < ENTRIES_MAX
            && self.dirs.len() < dirs_max
            && let Some(path) = self.unwatched.pop_front()
        {
            entries += DIR_COST;
            let Some(dir) = open_dir(&self.root, &path) else { continue };
            let Some(id) = self.watch(&dir, WatchFlags::MODIFY) else {
                self.has_skipped = true;
                continue;
            };
            let listed = fs::read_dir(pinned(&dir)).into_iter().flatten().take(ENTRIES_MAX);
            for entry in listed.flatten() {
                entries += 1;
                if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                    self.enqueue(path.join(entry.file_name()));
                }
            }
            self.dirs.insert(id, (path, 0));
        }
    }

    fn drain(&mut self, now_ms: u64) -> BTreeMap<i32, Events> {
        let mut buffer = [MaybeUninit::<u8>::uninit(); 8 << 10];
        let mut reader = inotify::Reader::new(&self.queue, &mut buffer);
        let mut found = BTreeMap::<i32, Events>::new();
        let mut new_dirs = Vec::new();
        for _ in 0..EVENTS_MAX {
            let Ok(event) = reader.next() else { break };
            let id = event.wd();
            let flags = event.events();
            if flags.contains(ReadFlags::IGNORED) {
                self.dirs.remove(&id);
            } else if flags.contains(ReadFlags::QUEUE_OVERFLOW) {
                self.overflow_ms.get_or_insert(now_ms);
            }
            let Some((path, writes)) = self.dirs.get_mut(&id) else { continue };
            *writes = writes.saturating_add(u32::from(flags.contains(ReadFlags::MODIFY)));
            let name = match event.file_name() {
                Some(name) => OsStr::from_bytes(name.to_bytes()),
                // Any other directory is reported by its parent too.
                None if path.as_os_str().is_empty() => OsStr::new("."),
                None => continue,
            };
            let has_arrived = flags.intersects(ReadFlags::CREATE | ReadFlags::MOVED_TO);
            if has_arrived && flags.contains(ReadFlags::ISDIR) {
                new_dirs.push(path.join(name));
            }
            let events = found.entry(id).or_default();
            if let Some((_, all)) = events.get_mut(name) {
                *all |= flags;
            } else if events.len() < CHANGED_FILES_MAX {
                events.insert(name.to_owned(), (flags, flags));
            }
        }
        new_dirs.into_iter().for_each(|path| self.enqueue(path));
        found
    }

    /// Returns the changes since the last call. A deleted directory stands for its files.
    pub fn poll(&mut self, now_ms: u64) -> Vec<(String, FileEvent)> {
        let mut found = Vec::new();
        for (id, events) in self.drain(now_ms).into_iter().take(CHANGED_DIRS_MAX) {
            let Some((path, writes)) = self.dirs.get(&id) else { continue };
            let Some(dir) = open_dir(&self.root, path) else { continue };
            if *writes > WRITES_MAX {
                self.watch(&dir, WatchFlags::empty());
            }
            for (name, flags) in events {
                let event = classify(&pinned(&dir).join(&name), flags, (now_ms / 1_000) as i64);
                found.extend(event.map(|event| (path.join(name).display().to_string(), event)));
            }
        }
        if self.overflow_ms.is_some_and(|at_ms| now_ms >= at_ms + RENEWAL_DELAY_MS)
            && let Some(new) = FileWatch::new(&self.root)
        {
            *self = new;
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{PermissionsExt, symlink};

    #[test]
    fn each_kind_of_change_is_seen_but_none_behind_a_link() {
        let [volume, outside] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let at = |name: &str| volume.path().join(name);
        fs::create_dir(at("sub")).unwrap();
        symlink(outside.path(), at("link")).unwrap();
        for name in ["a", "b", "c", "sub/d"] {
            fs::write(at(name), "old").unwrap();
        }
        fs::File::open(at("c")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        let mut watch = FileWatch::new(volume.path()).unwrap();
        for (spare, has_gap) in [(0, true), (1, true), (9, false)] {
            watch.descend(spare);
            assert_eq!(watch.gap().is_some(), has_gap);
        }
        for (name, text) in [("a", "x"), ("sub/d", ""), ("new", ""), ("tmp", ""), ("link/x", "")] {
            fs::write(at(name), text).unwrap();
        }
        for name in ["b", "tmp"] {
            fs::remove_file(at(name)).unwrap();
        }
        fs::set_permissions(at("c"), fs::Permissions::from_mode(0o400)).unwrap();
        let owner = fs::metadata(at("c")).unwrap().uid();
        let expected = [
            ("a", FileEvent::Written),
            ("b", FileEvent::Deleted),
            ("c", FileEvent::Permissions { mode: 0o400, owner }),
            ("new", FileEvent::Created),
            ("sub/d", FileEvent::Emptied),
        ];
        assert_eq!(watch.poll(0), expected.map(|(path, event)| (path.to_owned(), event)));
        assert_eq!(watch.watches(), 2);
        assert!(metadata_beneath(volume.path(), Path::new("link/x")).is_none());
    }

    #[test]
    fn watches_whose_end_was_lost_are_given_up() {
        let volume = tempfile::tempdir().unwrap();
        let mut watch = FileWatch::new(volume.path()).unwrap();
        watch.dirs.insert(99, ("deleted".into(), 0));
        watch.overflow_ms = Some(0);
        for (now_ms, count) in [(1, 2), (RENEWAL_DELAY_MS, 1)] {
            watch.poll(now_ms);
            watch.descend(9);
            assert_eq!(watch.watches(), count);
        }
    }
}
