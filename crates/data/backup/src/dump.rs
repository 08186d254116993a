//! Stores the output of a service's dump command. Chunking is content-defined, so an insertion
//! leaves later chunks unchanged.

use crate::manifest::Dump;
use crate::upload::{Upload, Uploader};
use crate::{BackupError, Repository, Result};
use bytes::Bytes;
use synod_base::hash64;

const CHUNK_BYTES_MIN: usize = 256 << 10;
const CHUNK_BYTES_MAX: usize = 4 << 20;
/// A chunk ends where the rolling hash begins with this many zeros: once in 512 KiB.
const BOUNDARY_BITS: u32 = 19;

/// Writes one dump to a target.
pub struct DumpWriter {
    uploader: Uploader,
    uploads: Vec<Upload>,
    buffer: Vec<u8>,
    bytes: u64,
    /// A gear hash of the last 64 bytes, and its table.
    hash: u64,
    gear: [u64; 256],
}

impl DumpWriter {
    /// Begins a dump. Call it only from [`crate::ClusterSource::dump_volumes`], which runs under the
    /// backup's lock.
    pub fn new(repository: &Repository) -> DumpWriter {
        DumpWriter {
            uploader: Uploader::new(repository),
            uploads: Vec::new(),
            buffer: Vec::new(),
            bytes: 0,
            hash: 0,
            // The checksum is linear; cubing it hides the linearity.
            gear: std::array::from_fn(|byte| hash64(&[&[byte as u8][..]]).wrapping_pow(3)),
        }
    }

    /// Appends data, and returns the dump's length so far.
    pub fn write(&mut self, data: &[u8]) -> Result<u64> {
        for &byte in data {
            self.buffer.push(byte);
            self.hash = (self.hash << 1).wrapping_add(self.gear[usize::from(byte)]);
            let is_boundary = self.hash.leading_zeros() >= BOUNDARY_BITS;
            if self.buffer.len() >= if is_boundary { CHUNK_BYTES_MIN } else { CHUNK_BYTES_MAX } {
                self.flush()?;
            }
        }
        self.bytes += data.len() as u64;
        Ok(self.bytes)
    }

    fn flush(&mut self) -> Result<()> {
        if !self.buffer.is_empty() {
            self.uploads.push(self.uploader.submit(std::mem::take(&mut self.buffer))?);
        }
        Ok(())
    }

    /// Waits until the dump is stored.
    pub fn finish(mut self) -> Result<Dump> {
        self.flush()?;
        Ok(Dump { bytes: self.bytes, chunks: self.uploader.finish(&self.uploads)?, packed: None })
    }
}

impl Dump {
    /// Returns about how many bytes a restore writes.
    pub fn content_bytes(&self) -> u64 {
        self.packed.as_ref().map_or(self.bytes, |packed| packed.content_bytes)
    }

    /// Reads and authenticates the dump, one piece at a time.
    pub fn read<'a>(
        &'a self,
        repository: &'a Repository,
    ) -> Box<dyn Iterator<Item = Result<Bytes>> + Send + 'a> {
        match self.packed.as_ref().map(|packed| crate::packed::unpack(repository, self, packed)) {
            None => Box::new(self.chunks.iter().map(move |id| repository.chunk(*id))),
            Some(Ok(stream)) => Box::new(stream),
            Some(Err(e)) => Box::new(std::iter::once(Err(e))),
        }
    }

    /// Reads the whole dump, and fails if it is damaged.
    pub fn verify(&self, repository: &Repository) -> Result<()> {
        let lengths = self.read(repository).map(|chunk| chunk.map(|data| data.len() as u64));
        // Unpacking compares each block with the catalog.
        if lengths.sum::<Result<u64>>()? == self.bytes || self.packed.is_some() {
            Ok(())
        } else {
            Err(BackupError::damaged("a volume's dump", "unexpected length"))
        }
    }
}
