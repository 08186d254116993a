//! A pool of frame buffers. Reuse avoids zeroing and keeps the memory in the CPU cache.

use crate::disk::format::FRAME_BYTES;
use bytes::Bytes;
use std::ops::{Deref, DerefMut};
use std::sync::{Mutex, PoisonError};

/// The maximum number of idle buffers (4 MiB in total).
const MAX_POOLED: usize = 64;
static POOL: Mutex<Vec<Box<[u8]>>> = Mutex::new(Vec::new());

/// A pooled frame buffer with arbitrary initial contents.
pub struct FrameBuffer {
    memory: Box<[u8]>,
    length: usize,
}

impl FrameBuffer {
    /// Returns a buffer of `length` bytes, at most [`FRAME_BYTES`].
    pub fn new(length: usize) -> FrameBuffer {
        let free = POOL.lock().unwrap_or_else(PoisonError::into_inner).pop();
        let memory = free.unwrap_or_else(|| vec![0; FRAME_BYTES].into());
        FrameBuffer { memory, length: length.min(FRAME_BYTES) }
    }

    /// Sets the length, up to [`FRAME_BYTES`].
    pub fn resize(&mut self, length: usize) {
        self.length = length.min(FRAME_BYTES);
    }

    /// Converts to shared bytes. Dropping the last reference returns the memory to the pool.
    pub fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl Deref for FrameBuffer {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        &self.memory[..self.length]
    }
}

impl DerefMut for FrameBuffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[..self.length]
    }
}

impl AsRef<[u8]> for FrameBuffer {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl AsMut<[u8]> for FrameBuffer {
    fn as_mut(&mut self) -> &mut [u8] {
        self
    }
}

impl Drop for FrameBuffer {
    fn drop(&mut self) {
        let mut free = POOL.lock().unwrap_or_else(PoisonError::into_inner);
        if free.len() < MAX_POOLED {
            free.push(std::mem::take(&mut self.memory));
        }
    }
}
