//! The journal's file system backend.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use synod_wal::{Disk, JournalError};

/// The write size for zero-filling a new segment. Linux caches a file in units as large as the
/// writes that created it, and processes a whole unit whenever part of it is written and synced.
const ZERO_FILL_BYTES: usize = 16 << 10;

/// A journal directory.
pub struct FileDisk {
    dir: PathBuf,
    open_files: BTreeMap<String, File>,
}

impl FileDisk {
    /// Opens `dir`, creating it if missing.
    pub fn open(dir: &Path) -> io::Result<FileDisk> {
        std::fs::create_dir_all(dir)?;
        if let Some(parent) = dir.parent() {
            sync_dir(parent)?;
        }
        Ok(FileDisk { dir: dir.to_owned(), open_files: BTreeMap::new() })
    }

    fn file(&mut self, name: &str) -> io::Result<&File> {
        if !self.open_files.contains_key(name) {
            let file = OpenOptions::new().read(true).write(true).open(self.dir.join(name))?;
            self.open_files.insert(name.to_owned(), file);
        }
        Ok(&self.open_files[name])
    }
}

/// Makes a directory's entries durable.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Writes a small file so that a crash leaves the old one or the new one.
pub fn write_atomically(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("new");
    let mut file = File::create(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    std::fs::rename(&temporary, path)?;
    sync_dir(path.parent().unwrap_or(Path::new(".")))
}

/// Describes an error that ends a member's journal, and notes whether a full disk has caused it.
pub(crate) fn journal_failure(error: &JournalError) -> String {
    if let JournalError::Io { source, .. } = error {
        synod_disk::note_fatal(source);
    }

    error.to_string()
}

fn fill_with_zeros(mut file: File, len: u64) -> io::Result<()> {
    let zeros = vec![0u8; ZERO_FILL_BYTES];
    let mut left = len;
    while left > 0 {
        let n = left.min(zeros.len() as u64) as usize;
        file.write_all(&zeros[..n])?;
        left -= n as u64;
    }

    file.sync_all()
}

impl Disk for FileDisk {
    fn list(&mut self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(&self.dir)? {
            if let Ok(name) = entry?.file_name().into_string() {
                if name.ends_with(".making") {
                    std::fs::remove_file(self.dir.join(&name))?;
                    continue;
                }
                names.push(name);
            }
        }
        Ok(names)
    }

    fn read(&mut self, name: &str) -> io::Result<Vec<u8>> {
        std::fs::read(self.dir.join(name))
    }

    fn len(&mut self, name: &str) -> io::Result<u64> {
        Ok(std::fs::metadata(self.dir.join(name))?.len())
    }

    fn create(&mut self, name: &str, len: u64) -> io::Result<()> {
        let path = self.dir.join(name);
        let filled = fill_with_zeros(File::create(&path)?, len);
        if filled.is_err() {
            // The fragment would hold the last free space of a full disk.
            let _ = std::fs::remove_file(path);
        }

        filled
    }

    fn write_at(&mut self, name: &str, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.file(name)?.write_all_at(bytes, offset)
    }

    fn sync(&mut self, name: &str) -> io::Result<()> {
        self.file(name)?.sync_data()
    }

    fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        self.open_files.remove(from);
        self.open_files.remove(to);
        std::fs::rename(self.dir.join(from), self.dir.join(to))?;
        sync_dir(&self.dir)
    }

    fn remove(&mut self, name: &str) -> io::Result<()> {
        self.open_files.remove(name);
        std::fs::remove_file(self.dir.join(name))?;
        sync_dir(&self.dir)
    }
}
