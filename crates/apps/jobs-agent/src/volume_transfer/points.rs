//! Takes, lists, restores and deletes this node's parts of restore points.
//!
//! **Invariants**
//! - A part gets its report only when it is durable, and loses that first when it is deleted.
//! - Whoever uses a part's directory holds a lock on it.

use super::Transfer;
use std::cell::Cell;
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Weak;
use std::time::Duration;
use synod_disk::{DiskSpace, WriteClass};
use synod_formats::format_bytes;
use synod_jobs::VolumeId;
use synod_jobs::exec::VOLUMES_DIR;
use synod_jobs::model::releases::PointReport;
use synod_volume_archive::{Index, PAUSE_MAX, PackDir};

/// It is among the volumes, which may have a disk of their own.
const POINTS_DIR: &str = "points";
const REPORT_FILE: &str = "report.json";
/// A command that starts during the pause, such as a health check, spoils a copy.
const ATTEMPTS_MAX: usize = 8;
const RETRY_DELAY: Duration = Duration::from_millis(300);

pub(crate) fn root(jobs_dir: &Path) -> PathBuf {
    jobs_dir.join(VOLUMES_DIR).join(POINTS_DIR)
}

/// Returns the report of a complete part.
pub(crate) fn read_report(dir: &Path) -> Option<PointReport> {
    serde_json::from_slice(&fs::read(dir.join(REPORT_FILE)).ok()?).ok()
}

/// Returns [`PointReport::bytes`].
pub(crate) fn measure(dir: &Path) -> u64 {
    let files = fs::read_dir(dir).into_iter().flatten().flatten();
    files.filter_map(|file| file.metadata().ok()).map(|file| file.len() / file.nlink().max(1)).sum()
}

fn clear(dir: &Path) -> io::Result<()> {
    if dir.join(REPORT_FILE).try_exists()? {
        fs::remove_file(dir.join(REPORT_FILE))?;
    }
    fs::read_dir(dir)?.try_for_each(|entry| fs::remove_file(entry?.path()))
}

/// Deletes a part, unless it is in use. Returns whether it did.
pub(crate) fn delete(dir: &Path) -> io::Result<bool> {
    let lock = File::open(dir)?;
    if lock.try_lock().is_err() {
        return Ok(false);
    }

    clear(dir)?;
    fs::remove_dir(dir).map(|()| true)
}

/// A part that this node is asked for.
pub(crate) struct PointOrder {
    pub id: u64,
    pub application: String,
    pub volumes: Vec<VolumeId>,
    /// The volumes' size when they were last measured.
    pub bytes: u64,
    /// The application's other points, newest first.
    pub earlier: Vec<u64>,
    /// It lives while a release waits for the part.
    pub demand: Weak<()>,
}

/// Ends a copy for which no release waits any more, before it pauses a task.
struct WhileWanted<'a>(&'a PointOrder, &'a mut dyn Write);

impl Write for WhileWanted<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.check_wanted()?;
        self.1.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.check_wanted()?;
        self.1.flush()
    }
}

impl PointOrder {
    fn check_wanted(&self) -> io::Result<()> {
        self.demand.upgrade().map(drop).ok_or_else(|| io::Error::other("its release has ended"))
    }

    pub fn take(&self, jobs_dir: &Path) -> io::Result<()> {
        let dir_of = |id: &u64| root(jobs_dir).join(id.to_string());
        let dir = dir_of(&self.id);
        DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
        let lock = File::open(&dir)?;
        lock.lock()?;
        if read_report(&dir).is_some() {
            return Ok(());
        }

        let transfer = Transfer {
            jobs_dir: jobs_dir.to_owned(),
            volumes: self.volumes.clone(),
            is_for_standby: false,
            pause: Cell::default(),
        };
        let mut paused = Duration::ZERO;
        let mut attempt = 1;
        loop {
            // The earlier point may be what is wrong, so the last attempt does without it.
            let earlier = self.earlier.iter().map(dir_of).find(|dir| read_report(dir).is_some());
            let earlier = earlier.filter(|_| attempt < ATTEMPTS_MAX);
            clear(&dir)?;
            self.check_wanted()?;
            let Err(error) = self.copy(&transfer, &dir, earlier.as_deref()) else {
                return lock.sync_all();
            };

            // A database that is too busy must not stand still again and again.
            paused += Duration::from_millis(transfer.pause.take().took_ms);
            if attempt == ATTEMPTS_MAX
                || paused >= PAUSE_MAX / 2
                || error.kind() == ErrorKind::StorageFull
            {
                return clear(&dir).and(Err(error));
            }
            attempt += 1;
            std::thread::sleep(RETRY_DELAY);
        }
    }

    fn copy(&self, transfer: &Transfer, dir: &Path, earlier: Option<&Path>) -> io::Result<()> {
        // A copy that cannot fit must not first take the room that the services write to.
        let space = DiskSpace::measure(dir)?;
        let available = space.available(WriteClass::Bulk);
        if earlier.is_none() && space.total > 0 && self.bytes > available {
            let reason = format!(
                "it needs {}, and the disk has room for {}",
                format_bytes(self.bytes),
                format_bytes(available)
            );
            return Err(io::Error::new(ErrorKind::StorageFull, reason));
        }

        let mut export = |index: Index, output: &mut dyn Write| {
            transfer.snapshot(index, &mut WhileWanted(self, output)).map(|(index, _)| index)
        };
        let check_room = |bytes: u64| synod_disk::claim(dir, WriteClass::Bulk, bytes).map(drop);
        let added_bytes = PackDir(dir).store(earlier.map(PackDir), &mut export, &check_room)?;

        let report = PointReport {
            id: self.id,
            application: self.application.clone(),
            taken_ms: transfer.pause.get().at_ms,
            added_bytes,
            ..PointReport::default()
        };
        let draft = dir.join(REPORT_FILE).with_extension("new");
        fs::write(&draft, serde_json::to_vec(&report)?)?;
        File::open(&draft)?.sync_all()?;
        fs::rename(draft, dir.join(REPORT_FILE))
    }
}

impl Transfer {
    pub(super) fn restore_point(&self, id: u64) -> io::Result<()> {
        let dir = root(&self.jobs_dir).join(id.to_string());
        let lock = File::open(&dir)?;
        lock.lock_shared()?;
        read_report(&dir).ok_or_else(|| io::Error::other("the restore point is gone"))?;

        PackDir(&dir).load(&mut |input| self.receive(input, &mut io::sink()))
    }
}
