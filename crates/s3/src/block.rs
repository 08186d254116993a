//! Aligned write buffers for direct I/O.
//!
//! **Why**: the page cache adds a copy into pages that must be allocated and zeroed. That is a
//! quarter of the cost of a large upload, and it evicts data that clients read.

use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The address and length alignment that direct I/O requires.
const ALIGN: usize = 4 << 10;
/// The size of a file's initial block, which is all that small files need.
const SMALL: usize = 128 << 10;
/// The size of a large block.
pub const LARGE: usize = 2 << 20;
/// The maximum number of large blocks per node. Further files keep their small blocks.
pub const LARGE_MAX: usize = 32;

/// An aligned write buffer.
pub struct Block {
    memory: Vec<u8>,
    /// The offset of the aligned data in `memory`.
    start: usize,
    room: usize,
    large: Option<OwnedSemaphorePermit>,
}

impl Block {
    /// Creates an empty small block.
    pub fn new() -> Block {
        Block::of(SMALL, None)
    }

    fn of(room: usize, large: Option<OwnedSemaphorePermit>) -> Block {
        let mut memory = Vec::<u8>::with_capacity(room + ALIGN);
        let start = memory.as_ptr().addr().wrapping_neg() % ALIGN;
        memory.resize(start, 0);
        Block { memory, start, room, large }
    }

    /// Appends as much as fits and returns the rest. The block grows if `large` has a free permit.
    pub fn take<'d>(&mut self, data: &'d [u8], large: &Arc<Semaphore>) -> &'d [u8] {
        if self.large.is_none()
            && self.bytes().len() + data.len() > self.room
            && let Ok(permit) = large.clone().try_acquire_owned()
        {
            let small = std::mem::replace(self, Block::of(LARGE, Some(permit)));
            self.memory.extend_from_slice(small.bytes());
        }
        let (some, rest) = data.split_at(data.len().min(self.room - self.bytes().len()));
        self.memory.extend_from_slice(some);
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
    fn a_full_block_suits_the_disk_and_only_so_many_are_large() {
        let (large, data) = (Arc::new(Semaphore::new(1)), vec![7; LARGE + 5]);
        let (mut first, mut second) = (Block::new(), Block::new());
        assert!(first.take(b"head", &large).is_empty());
        assert_eq!(first.take(&data, &large).len(), 9);
        assert_eq!(second.take(&data, &large).len(), data.len() - SMALL);
        for full in [first.bytes(), second.bytes()] {
            assert_eq!((full.as_ptr().addr() % ALIGN, full.len() % ALIGN), (0, 0));
        }
        assert!(first.bytes().starts_with(b"head\x07"));
        drop(first);
        assert_eq!(second.take(&data, &large).len(), SMALL + 5);
    }
}
