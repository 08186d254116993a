//! A disk on which not even the reserve is left.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

/// A flush or a merge creates a few files.
const INODES_MIN: u64 = 8;

static HAS_RUN_OUT: AtomicBool = AtomicBool::new(false);

/// Returns whether a write has failed for lack of blocks, inodes or quota.
pub fn is_out_of_space(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

/// Notes an error that ends a journal or a state. Measuring the disk afterwards would miss the cause,
/// because the program that has filled it often fails too, and deletes its file.
pub fn note_fatal(error: &io::Error) {
    HAS_RUN_OUT.fetch_or(is_out_of_space(error), SeqCst);
}

/// Returns whether a full disk has caused any such error in this process.
pub fn has_run_out() -> bool {
    HAS_RUN_OUT.load(SeqCst)
}

/// Returns whether a few files of this total size fit below `dir`, if they may use the reserve.
pub fn has_room(dir: &Path, bytes: u64) -> io::Result<bool> {
    let disk = rustix::fs::statvfs(dir)?;

    // Some file systems report no size, or no number of inodes.
    let has_blocks = disk.f_blocks == 0 || disk.f_bavail.saturating_mul(disk.f_frsize) >= bytes;
    let has_inodes = disk.f_files == 0 || disk.f_favail >= INODES_MIN;
    Ok(has_blocks && has_inodes)
}
