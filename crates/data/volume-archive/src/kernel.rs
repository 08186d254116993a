//! The help that Linux gives to a copy: reports of changes, and clones of files. A copy is also correct
//! without either.

#[cfg(target_os = "linux")]
mod files;
#[cfg(target_os = "linux")]
mod watcher;

use std::collections::BTreeSet;

#[cfg(not(target_os = "linux"))]
pub(crate) use elsewhere::*;
#[cfg(target_os = "linux")]
pub(crate) use {files::*, watcher::Watcher};

/// The changes in a file system, by inode number.
#[derive(Default)]
pub(crate) struct Changes {
    pub written: BTreeSet<u64>,
    /// The files whose attributes have changed, or that a writer has closed or unmapped.
    pub touched: BTreeSet<u64>,
    /// The names that were created, removed or renamed, each with its directory.
    pub names: BTreeSet<(u64, Vec<u8>)>,
}

pub(crate) fn boot_id() -> Option<String> {
    Some(std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?.trim().into())
}

#[cfg(not(target_os = "linux"))]
mod elsewhere {
    use std::fs::File;
    use std::io::{ErrorKind, Result};

    pub struct Watcher {
        pub device: u64,
    }

    impl Watcher {
        pub fn new(_root: File) -> Result<Watcher> {
            Err(ErrorKind::Unsupported.into())
        }

        pub fn poll(&mut self) -> Vec<u64> {
            Vec::new()
        }

        pub(crate) fn take(&mut self) -> Option<super::Changes> {
            None
        }
    }

    pub fn has_reliable_times(_dir: &File) -> bool {
        false
    }

    pub fn create_unnamed(_dir: &File) -> Result<File> {
        Err(ErrorKind::Unsupported.into())
    }

    pub fn clone_range(_file: &File, _clone: &File, _offset: u64, _length: u64) -> Result<()> {
        Err(ErrorKind::Unsupported.into())
    }

    pub fn start_writeback(_file: &File) {}

    pub fn drop_cached_pages(_file: &File) {}
}
