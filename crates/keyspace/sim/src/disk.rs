//! A simulated directory that can lose power mid-write, fail, fill up and corrupt data.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use synod_base::Rng;
use synod_wal::{Disk, MemDisk, SECTOR_BYTES};

/// A disk shared by a process and the machine that outlives it.
#[derive(Clone, Default)]
pub struct SimDisk(Arc<Mutex<Inner>>);

#[derive(Default)]
struct Inner {
    files: MemDisk,
    /// Operations left until power is lost.
    ops_until_power_loss: Option<u64>,
    full: bool,
    fails: Option<FailingOp>,
    /// Selects the wrong location for the next segment write.
    misdirect: Option<u64>,
    /// The misdirected write, kept until the next segment write.
    misdirected: Option<MisdirectedWrite>,
}

/// The operation that fails once.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FailingOp {
    /// The next write or sync, whichever comes first.
    Any,
    /// The next sync. Its data reads back as written, but never becomes durable.
    Sync,
}

struct MisdirectedWrite {
    file: String,
    offset: u64,
    bytes: Vec<u8>,
}

impl SimDisk {
    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns an independent disk with the same files.
    pub fn copy(&self) -> SimDisk {
        let files = self.inner().files.clone();
        SimDisk(Arc::new(Mutex::new(Inner { files, ..Inner::default() })))
    }

    /// Makes every operation after the next `n` fail.
    pub fn cut_power_after(&self, n: u64) {
        self.inner().ops_until_power_loss = Some(n);
    }

    /// Simulates power loss: each unsynced sector may or may not survive.
    pub fn lose_power(&self, rng: &mut Rng) {
        let mut inner = self.inner();
        let surviving_quarters = rng.between(1, 4);
        inner.files.crash(|_, _| rng.below(4) < surviving_quarters);
        inner.ops_until_power_loss = None;
        inner.fails = None;
    }

    /// Sets whether creating files fails for lack of space.
    pub fn set_full(&self, full: bool) {
        self.inner().full = full;
    }

    /// Returns whether the disk is full.
    pub fn is_full(&self) -> bool {
        self.inner().full
    }

    /// Makes the next operation of this kind fail.
    pub fn fail_next(&self, op: FailingOp) {
        self.inner().fails = Some(op);
    }

    /// Misdirects the next segment write, which still reports success.
    pub fn misdirect_next_write(&self, position: u64) {
        self.inner().misdirect = Some(position);
    }

    /// Prepares for a process start. A misdirected write at the very end of the journal is also
    /// written to its proper location, because no journal could detect its loss.
    pub fn prepare_for_start(&self) {
        let mut inner = self.inner();
        inner.misdirect = None;
        if let Some(missing) = inner.misdirected.take() {
            inner.files.overwrite(&missing.file, missing.offset, &missing.bytes);
        }
    }

    /// Flips a bit in a segment, or truncates, zeroes or removes one, as a crash-damaged file
    /// system might. Returns a description of the damage.
    pub fn damage(&self, position: u64) -> Option<String> {
        let mut inner = self.inner();
        let mut names = inner.files.list().ok()?;
        names.retain(|n| n.ends_with(".seg"));
        names.sort();
        let name = names.get(position as usize % names.len().max(1))?.clone();
        let bytes = inner.files.bytes_mut(&name)?;
        let bit = (position >> 16) as usize % (bytes.len() * 8).max(1);
        match position >> 61 {
            _ if bytes.is_empty() => {}
            0 => {
                inner.files.remove(&name).ok()?;
                return Some(format!("{name} is gone"));
            }
            1 => {
                bytes.truncate(bit / 8 % 3 * (bit / 16));
                return Some(format!("{name} ends after {} bytes", bytes.len()));
            }
            2 => {
                bytes.fill(0);
                return Some(format!("{name} is full of zeros"));
            }
            _ => bytes[bit / 8] ^= 1 << (bit % 8),
        }
        Some(format!("a bit of {name} flips"))
    }
}

impl Inner {
    /// Writes to the wrong sector.
    fn write_misdirected(
        &mut self,
        file: &str,
        offset: u64,
        bytes: &[u8],
        position: u64,
    ) -> io::Result<()> {
        let mut names = self.files.list()?;
        names.retain(|n| n.ends_with(".seg"));
        names.sort();
        let victim = names[position as usize % names.len()].clone();
        let sectors = self.files.read(&victim)?.len() as u64 / SECTOR_BYTES as u64;
        let wrong_offset = (position >> 16) % sectors.max(1) * SECTOR_BYTES as u64;
        let missing = MisdirectedWrite { file: file.to_owned(), offset, bytes: bytes.to_vec() };
        self.files.overwrite(&victim, wrong_offset, bytes);
        self.misdirected = Some(missing);
        Ok(())
    }

    fn check_power(&mut self) -> io::Result<()> {
        match &mut self.ops_until_power_loss {
            Some(0) => Err(io::Error::other("the power is gone")),
            Some(n) => {
                *n -= 1;
                Ok(())
            }
            None => Ok(()),
        }
    }

    fn check_writable(&mut self) -> io::Result<()> {
        self.check_power()?;
        self.fail_if(self.fails == Some(FailingOp::Any))
    }

    fn fail_if(&mut self, fails: bool) -> io::Result<()> {
        if !fails {
            return Ok(());
        }
        self.fails = None;
        Err(io::Error::other("the disk reports an error"))
    }
}

impl Disk for SimDisk {
    fn list(&mut self) -> io::Result<Vec<String>> {
        self.inner().files.list()
    }

    fn read(&mut self, name: &str) -> io::Result<Vec<u8>> {
        self.inner().files.read(name)
    }

    fn len(&mut self, name: &str) -> io::Result<u64> {
        self.inner().files.len(name)
    }

    fn create(&mut self, name: &str, len: u64) -> io::Result<()> {
        let mut inner = self.inner();
        inner.check_writable()?;
        if inner.full {
            return Err(io::ErrorKind::StorageFull.into());
        }
        inner.files.create(name, len)
    }

    fn write_at(&mut self, name: &str, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut inner = self.inner();
        inner.check_writable()?;
        if name.ends_with(".seg") {
            // A later write either reveals the gap or overwrites it.
            inner.misdirected = None;
            if let Some(position) = inner.misdirect.take() {
                return inner.write_misdirected(name, offset, bytes, position);
            }
        }
        inner.files.write_at(name, offset, bytes)
    }

    fn sync(&mut self, name: &str) -> io::Result<()> {
        let mut inner = self.inner();
        inner.check_power()?;
        let fails = inner.fails.is_some();
        if fails {
            inner.files.fail_sync(name);
        }
        inner.fail_if(fails)?;
        inner.files.sync(name)
    }

    fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        let mut inner = self.inner();
        inner.check_writable()?;
        inner.files.rename(from, to)
    }

    fn remove(&mut self, name: &str) -> io::Result<()> {
        let mut inner = self.inner();
        inner.check_writable()?;
        inner.files.remove(name)
    }
}
