//! Aligned write buffers for direct I/O.
//!
//! **Why**: the page cache adds a copy into pages that must be allocated and zeroed. That is a
//! quarter of the cost of a large upload, and it evicts data that clients read.

use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The address and length alignment that direct I/O requires.
const ALIGN: usize = 4 << 10;
/// The size of a file's initial block, which is all that small files need.
const SMALL_BLOCK_BYTES: usize = 128 << 10;
/// The size of a large block.
pub const LARGE_BLOCK_BYTES: usize = 2 << 20;
/// The maximum number of large blocks per node. Further files keep their small blocks.
pub const MAX_LARGE_BLOCKS: usize = 32;

/// An aligned write buffer.
pub struct WriteBuffer {
    memory: Vec<u8>,
    /// The offset of the aligned data in `memory`.
    start: usize,
    capacity: usize,
    large_permit: Option<OwnedSemaphorePermit>,
}

impl WriteBuffer {
    /// Creates an empty small block.
    pub fn new() -> WriteBuffer {
        WriteBuffer::with_capacity(SMALL_BLOCK_BYTES, None)
    }

    fn with_capacity(capacity: usize, large_permit: Option<OwnedSemaphorePermit>) -> WriteBuffer {
        let mut memory = Vec::<u8>::with_capacity(capacity + ALIGN);
        let start = memory.as_ptr().addr().wrapping_neg() % ALIGN;
        memory.resize(start, 0);
        WriteBuffer { memory, start, capacity, large_permit }
    }

    /// Appends as much as fits and returns the rest. The block grows if `large_blocks` has a free
    /// permit.
    pub fn append<'d>(&mut self, data: &'d [u8], large_blocks: &Arc<Semaphore>) -> &'d [u8] {
        if self.large_permit.is_none()
            && self.bytes().len() + data.len() > self.capacity
            && let Ok(permit) = large_blocks.clone().try_acquire_owned()
        {
            let old_buffer = std::mem::replace(
                self,
                WriteBuffer::with_capacity(LARGE_BLOCK_BYTES, Some(permit)),
            );
            self.memory.extend_from_slice(old_buffer.bytes());
        }
        let (chunk, rest) = data.split_at(data.len().min(self.capacity - self.bytes().len()));
        self.memory.extend_from_slice(chunk);
        rest
    }

    pub fn bytes(&self) -> &[u8] {
        &self.memory[self.start..]
    }

    pub fn clear(&mut self) {
        self.memory.truncate(self.start);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_blocks_are_aligned_and_large_blocks_limited() {
        let large = Arc::new(Semaphore::new(1));
        let data = vec![7; LARGE_BLOCK_BYTES + 5];
        let mut first = WriteBuffer::new();
        let mut second = WriteBuffer::new();
        assert!(first.append(b"head", &large).is_empty());
        assert_eq!(first.append(&data, &large).len(), 9);
        assert_eq!(second.append(&data, &large).len(), data.len() - SMALL_BLOCK_BYTES);
        for full in [first.bytes(), second.bytes()] {
            assert_eq!((full.as_ptr().addr() % ALIGN, full.len() % ALIGN), (0, 0));
        }
        assert!(first.bytes().starts_with(b"head\x07"));
        drop(first);
        assert_eq!(second.append(&data, &large).len(), SMALL_BLOCK_BYTES + 5);
    }
}
