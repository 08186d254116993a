//! Files that a keeper rewrites every second, and that need not outlive it.
//!
//! On a disk, each version would cost a page and a commit of the file system's journal. The file is
//! therefore a link to one of the keeper's descriptors.

use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::{DupFlags, dup3};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

const NAME: &str = "counts";

static FILES: Mutex<BTreeMap<PathBuf, OwnedFd>> = Mutex::new(BTreeMap::new());

/// Replaces a file's contents. A reader sees either the old or the new ones.
pub(crate) fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut new = File::from(memfd_create(NAME, MemfdFlags::CLOEXEC)?);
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

/// Reads such a file.
pub(crate) fn read(path: &Path) -> io::Result<Vec<u8>> {
    // A dead keeper's ID may have gone to a process whose descriptor is a pipe, or a huge file.
    if let Ok(descriptor) = fs::read_link(path)
        && !fs::read_link(descriptor)?.to_string_lossy().starts_with(&format!("/memfd:{NAME} "))
    {
        return Err(io::ErrorKind::NotFound.into());
    }

    fs::read(path)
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
        assert_eq!(read(&path).unwrap(), b"next");
    }

    #[test]
    fn link_to_another_descriptor_is_not_read() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("calls.json");
        let (pipe, _writer) = io::pipe().unwrap();
        std::os::unix::fs::symlink(format!("/proc/self/fd/{}", pipe.as_raw_fd()), &path).unwrap();

        assert_eq!(read(&path).unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
