//! Memory in which a file's bytes gather, so that the disk can take them from there.
//!
//! **Why**: on their way through the system's cache they would be copied once more, to pages that have to be
//! found and cleared. That is a quarter of what a large upload costs, and it pushes out what people read.

use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Disks want addresses and lengths that are multiples of this.
const ALIGN: usize = 4 << 10;
/// Bytes of a file's first block: small files have no other.
const SMALL: usize = 128 << 10;
/// Bytes of the others.
pub const LARGE: usize = 2 << 20;
/// Large blocks of a node. Files beyond so many keep their small ones.
pub const LARGE_MAX: usize = 32;

/// See the file's header.
pub struct Block {
    memory: Vec<u8>,
    /// Where the bytes begin, and how many fit.
    start: usize,
    room: usize,
    large: Option<OwnedSemaphorePermit>,
}

impl Block {
    /// An empty, small one.
    pub fn new() -> Block {
        Block::of(SMALL, None)
    }

    fn of(room: usize, large: Option<OwnedSemaphorePermit>) -> Block {
        let mut memory = Vec::<u8>::with_capacity(room + ALIGN);
        let start = memory.as_ptr().addr().wrapping_neg() % ALIGN;
        memory.resize(start, 0);
        Block { memory, start, room, large }
    }

    /// Takes as much as fits, and gives the rest. It becomes large if one of `large` is free.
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
