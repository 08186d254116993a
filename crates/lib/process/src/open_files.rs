//! Lists the files that some processes can write to without opening them again.

use crate::process_tree::descendants_of_all;
use rustix::process::Pid;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Maximum number of descriptors that are inspected, because the processes may be paused meanwhile.
const DESCRIPTORS_MAX: usize = 20_000;
const RING: &str = "anon_inode:[io_uring]";

/// The files of some processes, by inode number.
#[derive(Default, Debug)]
pub struct OpenFiles {
    /// The files that are mapped shared and writable.
    pub mapped: BTreeSet<u64>,
    /// The files with a shared, read-only mapping that could be made writable.
    pub protected: BTreeSet<u64>,
    /// The files that are open for writing.
    pub open: BTreeSet<u64>,
    pub has_aio: bool,
    /// Whether a process uses io_uring, which holds files without descriptors.
    pub has_ring: bool,
    /// Whether some descriptors could not be inspected.
    pub is_partial: bool,
    descriptors: usize,
}

/// Returns whether a link in `/proc` is to a file that was opened only for reading.
fn is_read_only(link: &Path) -> bool {
    link.symlink_metadata().is_ok_and(|link| link.mode() & 0o200 == 0)
}

impl OpenFiles {
    /// Inspects the descendants of `roots`.
    pub fn of_descendants(roots: &[Pid]) -> io::Result<OpenFiles> {
        let mut files = OpenFiles::default();
        for process in descendants_of_all(roots) {
            match files.add_process(&PathBuf::from(format!("/proc/{}", process.pid.as_raw_pid()))) {
                Err(e) if e.kind() == ErrorKind::PermissionDenied && !process.is_stopped() => {
                    return Err(e);
                }
                // The process has exited.
                Err(e) if e.kind() == ErrorKind::NotFound => {}
                added => files.is_partial |= added.is_err(),
            }
        }
        Ok(files)
    }

    fn add_process(&mut self, dir: &Path) -> io::Result<()> {
        if self.add_thread(dir)? {
            return Ok(());
        }
        // The main thread has exited. Others may run, or may not have released their files yet.
        let mut is_exiting = false;
        for thread in fs::read_dir(dir.join("task"))? {
            let dir = Path::new("/proc").join(thread?.file_name());
            if self.add_thread(&dir).unwrap_or(false) {
                return Ok(());
            }
            let status = fs::read(dir.join("status")).unwrap_or_default();
            is_exiting |= !String::from_utf8_lossy(&status).contains("\nState:\tZ");
        }
        self.is_partial |= is_exiting;
        Ok(())
    }

    /// Returns whether the thread still has its process's memory.
    fn add_thread(&mut self, dir: &Path) -> io::Result<bool> {
        let maps = fs::read(dir.join("maps"))?;
        if maps.is_empty() {
            return Ok(false);
        }
        for line in String::from_utf8_lossy(&maps).lines() {
            self.add_mapping(dir, line);
        }
        self.is_partial |=
            self.add_descriptors(dir).is_err_and(|e| e.kind() != ErrorKind::NotFound);
        Ok(true)
    }

    /// Parses a line of the form `RANGE PERMISSIONS OFFSET DEVICE INODE PATH`.
    fn add_mapping(&mut self, dir: &Path, line: &str) -> Option<()> {
        let mut fields = line.split_whitespace();
        let range = fields.next()?;
        let permissions = fields.next().filter(|p| p.ends_with('s'))?;
        let inode = fields.nth(2)?.parse().ok()?;
        let path = fields.next();
        self.has_aio |= path == Some("/[aio]");
        self.has_ring |= path == Some(RING);
        if permissions.contains('w') {
            self.mapped.insert(inode);
        } else if !is_read_only(&dir.join("map_files").join(range)) {
            self.protected.insert(inode);
        }
        Some(())
    }

    fn add_descriptors(&mut self, dir: &Path) -> io::Result<()> {
        for entry in fs::read_dir(dir.join("fd"))? {
            self.descriptors += 1;
            if self.descriptors > DESCRIPTORS_MAX {
                return Err(ErrorKind::QuotaExceeded.into());
            }
            match self.add_descriptor(dir, &entry?.file_name()) {
                // It was closed meanwhile.
                Err(e) if e.kind() == ErrorKind::NotFound => {}
                added => added?,
            }
        }
        Ok(())
    }

    fn add_descriptor(&mut self, dir: &Path, number: &OsStr) -> io::Result<()> {
        let link = &dir.join("fd").join(number);
        let target = link.read_link()?;
        self.has_ring |= target.as_os_str() == RING;
        if target.is_absolute() && !is_read_only(link) {
            // Asking the file system could block, but Linux lists the inode only since 5.14.
            let info = fs::read_to_string(dir.join("fdinfo").join(number))?;
            let listed =
                info.lines().find_map(|line| line.strip_prefix("ino:")?.trim().parse().ok());
            self.open.insert(listed.map_or_else(|| link.metadata().map(|file| file.ino()), Ok)?);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_shared_mappings_count() {
        let mut files = OpenFiles::default();
        for rest in ["rw-s 0 fe:00 1  /a b", "r--s 0 fe:00 2  /c", "rw-p 0 fe:00 3  /d"] {
            files.add_mapping(Path::new("/proc/self"), &format!("7f00-7f01 {rest}"));
        }
        assert_eq!((&files.mapped, &files.protected), (&[1].into(), &[2].into()));
        assert!(!files.has_aio);
        files.add_mapping(Path::new("/proc/self"), "7f00-7f01 rw-s 0 00:12 4  /[aio] (deleted)");
        assert!(files.has_aio && !files.has_ring);
    }

    #[test]
    fn only_descriptors_for_writing_count() {
        let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        let both = [tempfile::tempfile().unwrap(), fs::File::open(&path).unwrap()];
        let mut files = OpenFiles::default();
        files.add_process(Path::new("/proc/self")).unwrap();
        let is_listed = both.map(|file| files.open.contains(&file.metadata().unwrap().ino()));
        assert_eq!(is_listed, [true, false]);
    }
}
