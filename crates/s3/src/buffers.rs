//! A pool of frame buffers. Reuse avoids zeroing and keeps the memory in the CPU cache.

use crate::image::FRAME;
use bytes::Bytes;
use std::ops::{Deref, DerefMut};
use std::sync::{Mutex, PoisonError};

/// The maximum number of idle buffers (4 MiB in total).
const FREE_MAX: usize = 64;
static FREE: Mutex<Vec<Box<[u8]>>> = Mutex::new(Vec::new());

/// A pooled frame buffer with arbitrary initial contents.
pub struct Buffer {
    memory: Box<[u8]>,
    length: usize,
}

impl Buffer {
    /// Returns a buffer of `length` bytes, at most [`FRAME`].
    pub fn new(length: usize) -> Buffer {
        let free = FREE.lock().unwrap_or_else(PoisonError::into_inner).pop();
        let memory = free.unwrap_or_else(|| vec![0; FRAME].into());
        Buffer { memory, length: length.min(FRAME) }
    }

    /// Sets the length, up to [`FRAME`].
    pub fn resize(&mut self, length: usize) {
        self.length = length.min(FRAME);
    }

    /// Converts to shared bytes. Dropping the last reference returns the memory to the pool.
    pub fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl Deref for Buffer {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        &self.memory[..self.length]
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[..self.length]
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl AsMut<[u8]> for Buffer {
    fn as_mut(&mut self) -> &mut [u8] {
        self
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        let mut free = FREE.lock().unwrap_or_else(PoisonError::into_inner);
        if free.len() < FREE_MAX {
            free.push(std::mem::take(&mut self.memory));
        }
    }
}
