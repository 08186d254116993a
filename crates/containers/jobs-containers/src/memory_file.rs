//! Files that a keeper rewrites every second, and that need not outlive it.
//!
//! On a disk, each version would cost a page and a commit of the file system's journal. The file is
//! therefore a link to one of the keeper's descriptors, and readers open it like any other.

use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::{DupFlags, dup3};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

static FILES: Mutex<BTreeMap<PathBuf, OwnedFd>> = Mutex::new(BTreeMap::new());

/// Replaces a file's contents. A reader sees either the old or the new ones.
pub(crate) fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut new = File::from(memfd_create("counts", MemfdFlags::CLOEXEC)?);
    new.write_all(bytes)?;

    let mut files = FILES.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(linked) = files.get_mut(path) {
        return Ok(dup3(new, linked, DupFlags::CLOEXEC)?);
    }

    let target = format!("/proc/{}/fd/{}", std::process::id(), new.as_raw_fd());
    std::os::unix::fs::symlink(target, path)?;
    files.insert(path.to_owned(), new.into());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reader_keeps_the_version_that_it_has_opened() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("calls.json");
        replace(&path, b"the first").unwrap();
        let reader = File::open(&path).unwrap();
        replace(&path, b"next").unwrap();

        assert_eq!(io::read_to_string(reader).unwrap(), "the first");
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "next");
    }
}
