//! Runs the passes of a copy, and decides where each must look.
//!
//! **Invariants**
//! - A pass skips a path only if the kernel reported no change to it, and no process could have written
//!   to it unreported. Without complete reports, it visits every path.
//! - A visit skips a file's contents only if its `ctime` is the same as at the last read, and no write
//!   with that `ctime` could still have followed that read ([`Pass::settles`]).

use crate::format::{Encoder, Record};
use crate::index::{FileId, Index, Tree};
use crate::kernel::{self, Changes, Watcher};
use crate::walk::{Cloned, Scope, Sender, Walk};
use rustix::time::{ClockId, clock_gettime};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

pub(crate) const SECOND_NS: i64 = 1_000_000_000;
/// File times are coarse, so a file that changed shortly before a pass can change again unnoticed.
pub(crate) const TICK_MARGIN_NS: i64 = 2 * SECOND_NS;
/// A write sets the file's times when it begins, and a large or asynchronous one ends later.
const WRITE_MARGIN_NS: i64 = 10 * SECOND_NS;
/// A page that is made writable again changes no time until the kernel has written it back.
const WRITEBACK_MARGIN_NS: i64 = 60 * SECOND_NS;
/// A clock that is set back further could give a new change the time of an old one.
const CLOCK_STEP_MAX_NS: i64 = SECOND_NS / 2;

/// The settings of one pass, and what the writers had open when it began. Files are given by their
/// inode numbers.
#[derive(Clone)]
pub struct Pass {
    /// A time before the writers were inspected.
    pub began: SystemTime,
    /// The files that are mapped for writing. Such writes need not change a file's times.
    pub mapped: BTreeSet<u64>,
    /// The files with a read-only mapping that could be made writable.
    pub protected: BTreeSet<u64>,
    /// The files that are open for writing.
    pub open: BTreeSet<u64>,
    /// Whether a writer uses AIO or io_uring, whose writes the kernel need not report.
    pub is_async: bool,
    /// Whether more files may be open than those in `open`.
    pub has_unlisted: bool,
    /// Whether the writers are paused or stopped. An entry that vanishes is then an error.
    pub is_last: bool,
    /// The time at which the pass fails with [`io::ErrorKind::TimedOut`].
    pub deadline: Option<Instant>,
}

impl Default for Pass {
    fn default() -> Pass {
        Pass {
            began: SystemTime::now(),
            mapped: BTreeSet::new(),
            protected: BTreeSet::new(),
            open: BTreeSet::new(),
            is_async: false,
            has_unlisted: false,
            is_last: false,
            deadline: None,
        }
    }
}

fn unix_ns(time: SystemTime) -> i64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos() as i64
}

impl Pass {
    /// Returns whether a file that this pass reads can change later only by getting another `ctime`, or
    /// with a report from the kernel.
    pub(crate) fn settles(&self, number: u64, changed_ns: i64, is_watched: bool) -> bool {
        let may_be_open = self.has_unlisted || self.open.contains(&number);
        let margin_ns = if self.protected.contains(&number) {
            WRITEBACK_MARGIN_NS
        } else if may_be_open && (self.is_async || !is_watched) {
            WRITE_MARGIN_NS
        } else {
            TICK_MARGIN_NS
        };
        !self.mapped.contains(&number) && changed_ns < unix_ns(self.began) - margin_ns
    }

    fn in_use(&self) -> impl Iterator<Item = &u64> {
        self.mapped.iter().chain(&self.protected).chain(&self.open)
    }
}

/// The work of one pass.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Effort {
    /// The number of entries that it visited.
    pub entries: u64,
    pub read_bytes: u64,
    /// The time that it spent cloning files.
    pub cloning: Duration,
    /// The length and the path of the largest file that it began to read.
    pub largest: (u64, String),
}

pub(crate) struct Volume {
    name: String,
    dir: PathBuf,
    pub tree: Tree,
    pub watcher: Option<Watcher>,
    /// The busy files that the latest pass left to a later one.
    pub postponed: BTreeSet<u64>,
    /// The files that were left to the current pass. They have the first claim to a clone.
    pub awaited: BTreeSet<u64>,
    /// When this stream last began to read each large file.
    pub read_at: BTreeMap<FileId, Instant>,
    pub clones: Vec<Cloned>,
}

impl Volume {
    /// Keeps the times in an earlier copy's index only if they are of this very directory. A crash can
    /// lose a write and keep its time, or the reverse, so they do not outlast a boot either.
    fn check_origin(&mut self, root: &File) -> io::Result<()> {
        let metadata = root.metadata()?;
        let dir = self.dir.display();
        let boot = kernel::boot_id().filter(|_| kernel::has_reliable_times(root));
        let origin = boot.map(|boot| format!("{boot} {} {} {dir}", metadata.dev(), metadata.ino()));
        if origin.as_ref().is_none_or(|origin| origin.as_bytes() != self.tree.origin) {
            self.tree.forget_identities();
        }
        self.tree.origin = origin.unwrap_or_default().into();
        let mounted = self.tree.inodes.iter_mut().filter(|(id, _)| id.1 != metadata.dev());
        mounted.for_each(|(_, inode)| inode.changed_ns = None);
        Ok(())
    }

    fn check_clock(&mut self) {
        let monotonic = clock_gettime(ClockId::Monotonic);
        let offset_ns =
            unix_ns(SystemTime::now()) - monotonic.tv_sec * SECOND_NS - monotonic.tv_nsec;
        let step_ns = offset_ns.saturating_sub(self.tree.clock_offset_ns);
        if step_ns < -CLOCK_STEP_MAX_NS {
            self.tree.inodes.values_mut().for_each(|inode| inode.changed_ns = None);
        }
        // Small steps add up, and an index that stays the same is not stored again.
        if step_ns.saturating_abs() > CLOCK_STEP_MAX_NS {
            self.tree.clock_offset_ns = offset_ns;
        }
    }

    /// Marks the files that a pass must read whatever their times, and returns the paths to visit.
    fn plan(&mut self, pass: &Pass, earlier: Option<&Pass>) -> Scope {
        self.awaited = std::mem::take(&mut self.postponed);
        let tree = &mut self.tree;
        let changes = self.watcher.as_mut().and_then(Watcher::take);
        for number in changes.iter().flat_map(|changes| &changes.written).chain(&pass.mapped) {
            tree.numbered(*number).for_each(|inode| inode.changed_ns = None);
        }
        let Some(earlier) = earlier else { return Scope::everything() };
        let Some(Changes { written, touched, names }) = changes else {
            // The earlier pass may have relied on the reports that are lost.
            for (id, inode) in &mut tree.inodes {
                inode.changed_ns.take_if(|time| !earlier.settles(id.0, *time, false));
            }
            return Scope::everything();
        };
        if pass.has_unlisted || earlier.has_unlisted {
            return Scope::everything();
        }
        let mut scope = Scope::default();
        let reported = written.iter().chain(&touched).chain(&self.awaited);
        for number in reported.chain(pass.in_use()).chain(earlier.in_use()) {
            for path in tree.numbered(*number).flat_map(|inode| &inode.paths) {
                scope.include(path);
            }
        }
        for (dir, name) in &names {
            for path in tree.numbered(*dir).flat_map(|inode| &inode.paths) {
                *scope.include(path).include(name) = Scope::everything();
            }
        }
        scope
    }

    fn describe(&self, error: io::Error) -> io::Error {
        io::Error::new(error.kind(), format!("volume {}: {error}", self.name))
    }
}

/// Collects the kernel's reports after the end of a stream. They wait in the kernel, which merges those that
/// repeat, and says so if its queue overflows.
pub struct Watch {
    /// By directory. A volume may have none.
    watchers: BTreeMap<PathBuf, Watcher>,
    passes: u32,
    last: Option<Pass>,
}

/// Writes one stream.
pub struct Exporter {
    volumes: Vec<Volume>,
    encoder: Encoder,
    seed: u64,
    /// The number of passes that have begun, also in the streams that this one resumes.
    passes: u32,
    /// The number of this stream's first pass.
    first_pass: u32,
    has_changes: bool,
    earlier: Option<Pass>,
    effort: Effort,
    clone_dir: Option<File>,
}

impl Exporter {
    /// Begins a stream of these directories, each with its volume's name.
    pub fn new(volumes: impl IntoIterator<Item = (String, PathBuf)>) -> Exporter {
        Exporter::since(Index::empty(), volumes)
    }

    /// Begins a stream for a receiver that has the copy with this index, which may be of other directories.
    pub fn since(
        mut index: Index,
        volumes: impl IntoIterator<Item = (String, PathBuf)>,
    ) -> Exporter {
        let volume = |(name, dir): (String, PathBuf)| Volume {
            tree: index.trees.remove(name.as_bytes()).unwrap_or_default(),
            name,
            dir,
            watcher: None,
            postponed: BTreeSet::new(),
            awaited: BTreeSet::new(),
            read_at: BTreeMap::new(),
            clones: Vec::new(),
        };
        Exporter {
            volumes: volumes.into_iter().map(volume).collect(),
            encoder: Encoder::default(),
            seed: index.seed,
            passes: 0,
            first_pass: 1,
            has_changes: false,
            earlier: None,
            effort: Effort::default(),
            clone_dir: None,
        }
    }

    /// Asks the kernel to report changes, and returns whether it will. Each [`Pass`] must then list the
    /// writers' files.
    pub fn watch(&mut self) -> bool {
        // Nothing is known about the time since an earlier pass.
        self.earlier = None;
        for volume in &mut self.volumes {
            volume.watcher = File::open(&volume.dir).and_then(Watcher::new).ok();
        }
        self.is_watched()
    }

    /// Returns whether the kernel reports the changes of all volumes.
    pub fn is_watched(&self) -> bool {
        self.volumes.iter().all(|volume| volume.watcher.is_some())
    }

    /// Begins the stream after one that was [suspended](Exporter::suspend), for a receiver that has applied
    /// that one. The first pass visits what was reported since, and `in_use`: the files that processes other
    /// than the known writers have open. If those are unknown, it visits every path.
    pub fn resume(
        (index, mut watch): (Index, Watch),
        volumes: impl IntoIterator<Item = (String, PathBuf)>,
        in_use: Option<BTreeSet<u64>>,
    ) -> Exporter {
        let mut exporter = Exporter::since(index, volumes);
        for volume in &mut exporter.volumes {
            volume.watcher = watch.watchers.remove(&volume.dir);
        }
        if let Some(last) = &mut watch.last {
            last.has_unlisted |= in_use.is_none();
            last.open.extend(in_use.unwrap_or_default());
        }
        let Watch { passes, last, .. } = watch;
        Exporter { passes, first_pass: passes + 1, earlier: last, ..exporter }
    }

    /// Returns whether the receiver needs this stream. If not, its files and its index are still right.
    pub fn has_changes(&self) -> bool {
        self.has_changes
    }

    /// Leaves large, busy files to the last pass. If the file system can, that pass only clones them into
    /// unnamed files in `clone_dir`, which [`Exporter::send_clones`] reads.
    pub fn postpone_busy_files(&mut self, clone_dir: File) {
        self.clone_dir = Some(clone_dir);
    }

    /// Sends the changes since the previous pass. After an error, the stream cannot go on.
    pub fn pass(&mut self, out: &mut dyn Write, pass: &Pass) -> io::Result<()> {
        (self.passes, self.effort) = (self.passes + 1, Effort::default());
        let earlier = self.earlier.replace(pass.clone());
        let check = &mut || match pass.deadline.is_some_and(|deadline| Instant::now() > deadline) {
            true => Err(io::ErrorKind::TimedOut.into()),
            false => Ok(()),
        };
        let mut sender = Sender {
            encoder: &mut self.encoder,
            out,
            seed: self.seed,
            effort: &mut self.effort,
            has_changes: &mut self.has_changes,
            is_urgent: pass.is_last,
            check,
            selected: None,
        };
        for volume in &mut self.volumes {
            sender.select(&volume.name)?;
            let walked = File::open(&volume.dir).and_then(|root| {
                if self.passes == self.first_pass {
                    volume.check_origin(&root)?;
                }
                volume.check_clock();
                let scope = volume.plan(pass, earlier.as_ref());
                Walk::new(&mut sender, volume, pass, self.passes, self.clone_dir.as_ref())
                    .run(&root, &scope)
            });
            walked.map_err(|e| volume.describe(e))?;
        }
        Ok(())
    }

    /// Returns the work of the latest pass, even if that has failed.
    pub fn effort(&self) -> &Effort {
        &self.effort
    }

    /// Returns whether the kernel has reported a write to the volumes since the previous call, or since
    /// the latest pass began.
    pub fn has_new_writes(&mut self) -> bool {
        let mut is_written = false;
        for Volume { watcher, tree, .. } in &mut self.volumes {
            let numbers = watcher.as_mut().map(Watcher::poll).unwrap_or_default();
            is_written |= numbers.iter().any(|number| tree.numbered(*number).next().is_some());
        }
        is_written
    }

    /// Sends the files that the last pass has cloned. The writers may run meanwhile. Their writes take
    /// additional space while a clone exists, so `check` is called before each block, and can end the copy.
    pub fn send_clones(
        &mut self,
        out: &mut dyn Write,
        check: &mut dyn FnMut() -> io::Result<()>,
    ) -> io::Result<()> {
        let mut sender = Sender {
            encoder: &mut self.encoder,
            out,
            seed: self.seed,
            effort: &mut Effort::default(),
            has_changes: &mut self.has_changes,
            is_urgent: false,
            check,
            selected: None,
        };
        for volume in self.volumes.iter_mut().filter(|volume| !volume.clones.is_empty()) {
            sender.select(&volume.name)?;
            for Cloned { id, file, length } in std::mem::take(&mut volume.clones) {
                let inode = volume.tree.inodes.get_mut(&id);
                let inode = inode.ok_or_else(|| io::Error::other("it changed during the pause"));
                let sent = inode.and_then(|inode| sender.send_file(inode, &file, length, false));
                sent.map_err(|e| volume.describe(e))?;
            }
        }
        Ok(())
    }

    /// Asks the receiver to make everything so far durable, which shortens the last pass.
    pub fn checkpoint(&mut self, out: &mut dyn Write) -> io::Result<()> {
        self.encoder.write(out, &Record::Checkpoint)?;
        out.flush()
    }

    /// Like [`Exporter::finish`], but goes on watching the volumes.
    pub fn suspend(mut self, out: &mut dyn Write) -> io::Result<(Index, Watch)> {
        let volumes = self.volumes.iter_mut();
        let watchers = volumes.filter_map(|v| Some((v.dir.clone(), v.watcher.take()?))).collect();
        let watch = Watch { watchers, passes: self.passes, last: self.earlier.take() };
        Ok((self.finish(out)?, watch))
    }

    /// Ends the stream, and returns the index of what its receiver then has.
    pub fn finish(mut self, out: &mut dyn Write) -> io::Result<Index> {
        if self.volumes.iter().any(|v| !v.postponed.is_empty() || !v.clones.is_empty()) {
            return Err(io::Error::other("the busy files have not been copied"));
        }
        self.encoder.write(out, &Record::End)?;
        out.flush()?;
        let trees = self.volumes.into_iter().map(|volume| (volume.name.into(), volume.tree));
        Ok(Index { seed: self.seed, trees: trees.collect() })
    }
}
