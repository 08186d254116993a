//! Finds the volumes whose file system is full or read-only.

use rustix::fs::{StatVfsMountFlags, statvfs};
use std::path::Path;
use synod_jobs::digest::ReachedLimit;

const FREE_BYTES_MIN: u64 = 1 << 20;

/// Returns why the file system of a volume takes no more writes.
pub(super) fn of_volume(name: &str, dir: &Path) -> Option<ReachedLimit> {
    let disk = statvfs(dir).ok()?;
    let volume = name.to_owned();
    if disk.f_flag.contains(StatVfsMountFlags::RDONLY) {
        Some(ReachedLimit::ReadOnly { volume })
    } else if disk.f_blocks > 0 && disk.f_bavail.saturating_mul(disk.f_frsize) < FREE_BYTES_MIN {
        Some(ReachedLimit::Space { volume, limit: disk.f_blocks.saturating_mul(disk.f_frsize) })
    } else {
        let limit = disk.f_files;
        (limit > 0 && disk.f_favail == 0).then_some(ReachedLimit::Inodes { volume, limit })
    }
}
