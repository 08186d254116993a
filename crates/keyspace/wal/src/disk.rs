//! The file operations that the journal needs.

use crate::sectors::SECTOR_BYTES;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// A directory of files. The host implements it with real files, and tests with memory.
pub trait Disk: Send {
    /// Returns the names of the files.
    fn list(&mut self) -> io::Result<Vec<String>>;
    /// Reads a whole file.
    fn read(&mut self, name: &str) -> io::Result<Vec<u8>>;
    /// Returns a file's length in bytes.
    fn len(&mut self, name: &str) -> io::Result<u64>;
    /// Creates a file of `len` durably written zeros, so that later overwrites change no metadata.
    fn create(&mut self, name: &str, len: u64) -> io::Result<()>;
    /// Overwrites bytes within a file.
    fn write_at(&mut self, name: &str, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Makes what was written to a file durable.
    fn sync(&mut self, name: &str) -> io::Result<()>;
    /// Renames a file durably, syncing the directory.
    fn rename(&mut self, from: &str, to: &str) -> io::Result<()>;
    /// Removes a file durably.
    fn remove(&mut self, name: &str) -> io::Result<()>;
}

/// An in-memory disk that can lose unsynced writes.
#[derive(Clone, Default, Debug)]
pub struct MemDisk {
    files: BTreeMap<String, MemFile>,
}

#[derive(Clone, Default, Debug)]
struct MemFile {
    /// The contents that reads see (the page cache).
    cached: Vec<u8>,
    durable: Vec<u8>,
    /// Sectors written since the last sync.
    dirty: BTreeSet<usize>,
    /// Whether the durable bytes were corrupted without updating the cache.
    corrupted: bool,
}

impl MemFile {
    fn refresh(&mut self) {
        if std::mem::take(&mut self.corrupted) {
            self.cached.clone_from(&self.durable);
        }
    }

    fn persist_sector(&mut self, sector: usize) {
        let from = sector * SECTOR_BYTES;
        let to = (from + SECTOR_BYTES).min(self.cached.len());
        if let (Some(to), Some(from)) = (self.durable.get_mut(from..to), self.cached.get(from..to))
        {
            to.copy_from_slice(from);
        }
    }
}

impl MemDisk {
    /// Simulates a crash. Keeps the durable bytes, and the unsynced sectors for which `keep(file,
    /// sector)` returns true.
    pub fn crash(&mut self, mut keep: impl FnMut(&str, usize) -> bool) {
        for (name, file) in &mut self.files {
            // A sector is written whole or not at all.
            for sector in std::mem::take(&mut file.dirty) {
                if keep(name, sector) {
                    file.persist_sector(sector);
                }
            }
            file.cached.clone_from(&file.durable);
        }
    }

    /// Simulates a failed sync as on Linux, which marks dirty pages clean. The data stays readable,
    /// but no later sync writes it and a power loss discards it.
    pub fn fail_sync(&mut self, name: &str) {
        if let Some(f) = self.files.get_mut(name) {
            f.dirty.clear();
        }
    }

    /// Returns a file's bytes, for inspection or corruption.
    pub fn bytes_mut(&mut self, name: &str) -> Option<&mut Vec<u8>> {
        let f = self.files.get_mut(name)?;
        f.refresh();
        f.dirty.clear();
        f.durable.clone_from(&f.cached);
        f.corrupted = true;
        Some(&mut f.durable)
    }

    /// Simulates a misdirected write, which is immediately durable and is clipped to the file's
    /// length.
    pub fn overwrite(&mut self, name: &str, offset: u64, bytes: &[u8]) {
        let Some(f) = self.files.get_mut(name) else { return };
        for copy in [&mut f.cached, &mut f.durable] {
            let target = copy.get_mut(offset as usize..);
            target.into_iter().flatten().zip(bytes).for_each(|(to, from)| *to = *from);
        }
    }

    fn file(&mut self, name: &str) -> io::Result<&mut MemFile> {
        let f = self.files.get_mut(name).ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))?;
        f.refresh();
        Ok(f)
    }
}

impl Disk for MemDisk {
    fn list(&mut self) -> io::Result<Vec<String>> {
        Ok(self.files.keys().cloned().collect())
    }

    fn read(&mut self, name: &str) -> io::Result<Vec<u8>> {
        Ok(self.file(name)?.cached.clone())
    }

    fn len(&mut self, name: &str) -> io::Result<u64> {
        Ok(self.file(name)?.durable.len() as u64)
    }

    fn create(&mut self, name: &str, len: u64) -> io::Result<()> {
        let zeros = vec![0; len as usize];
        let file = MemFile { cached: zeros.clone(), durable: zeros, ..MemFile::default() };
        self.files.insert(name.to_owned(), file);
        Ok(())
    }

    fn write_at(&mut self, name: &str, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let f = self.file(name)?;
        let start = offset as usize;
        let Some(target) = f.cached.get_mut(start..start + bytes.len()) else {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof));
        };
        target.copy_from_slice(bytes);
        f.dirty.extend(start / SECTOR_BYTES..(start + bytes.len()).div_ceil(SECTOR_BYTES));
        Ok(())
    }

    fn sync(&mut self, name: &str) -> io::Result<()> {
        let f = self.file(name)?;
        for sector in std::mem::take(&mut f.dirty) {
            f.persist_sector(sector);
        }
        Ok(())
    }

    fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        let f = self.files.remove(from).ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))?;
        self.files.insert(to.to_owned(), f);
        Ok(())
    }

    fn remove(&mut self, name: &str) -> io::Result<()> {
        self.files.remove(name);
        Ok(())
    }
}
