//! The abilities of Linux's file systems.

use rustix::fs::{self, Mode, OFlags};
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

/// The types of ext4, XFS and btrfs.
const RELIABLE: [u32; 3] = [0xef53, 0x5846_5342, 0x9123_683e];

/// Returns whether the first write through a mapping is known to set a file's `ctime`, from this
/// machine's clock. On tmpfs, for example, it need not.
pub fn has_reliable_times(dir: &File) -> bool {
    fs::fstatfs(dir).is_ok_and(|found| RELIABLE.contains(&(found.f_type as u32)))
}

pub fn create_unnamed(dir: &File) -> io::Result<File> {
    Ok(fs::openat(dir, ".", OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC, Mode::RUSR)?.into())
}

/// Makes `clone` share a range of `file`, which must consist of whole blocks or reach the file's end.
#[allow(unsafe_code)]
pub fn clone_range(file: &File, clone: &File, offset: u64, length: u64) -> io::Result<()> {
    let range = libc::file_clone_range {
        src_fd: file.as_raw_fd().into(),
        src_offset: offset,
        src_length: length,
        dest_offset: offset,
    };
    // SAFETY: both descriptors are open, and the call only reads `range`.
    match unsafe { libc::ioctl(clone.as_raw_fd(), libc::FICLONERANGE, &raw const range) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Begins to write a file's dirty pages. Waiting for them, as `fsync` does, could consume an I/O error
/// that the file's own writer must see.
#[allow(unsafe_code)]
pub fn start_writeback(file: &File) {
    // SAFETY: the descriptor is open, and the call takes no pointer.
    unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE) };
}

/// Evicts a file's clean pages, so that the next read reaches the disk.
pub fn drop_cached_pages(file: &File) {
    let _ = fs::fadvise(file, 0, None, fs::Advice::DontNeed);
}
