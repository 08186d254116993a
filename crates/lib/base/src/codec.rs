//! The binary codec for Synod's own formats: little-endian fixed integers, LEB128 varints and
//! length-prefixed byte strings. A reader shares its buffer without copying, and never allocates
//! more than the input's size.

use bytes::{Buf, BufMut, Bytes};
use std::fmt;

/// A decoding error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DecodeError {
    /// The name of the item being read.
    pub item: &'static str,
    /// Offset from the start of the buffer.
    pub offset: usize,
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "malformed bytes: no valid {} at offset {}", self.item, self.offset)
    }
}

impl std::error::Error for DecodeError {}

/// Appends `v` as a varint: 1 to 10 bytes.
pub fn put_varint(out: &mut Vec<u8>, mut v: u64) {
    while v >= 0x80 {
        out.push((v as u8) | 0x80);
        v >>= 7;
    }
    out.push(v as u8);
}

/// Appends `bytes` with a length prefix.
pub fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.put_slice(bytes);
}

/// A decoder for the output of the `put_*` functions.
#[derive(Clone, Debug)]
pub struct Reader {
    rest: Bytes,
    total: usize,
}

impl Reader {
    /// Creates a reader at the start of `bytes`.
    pub fn new(bytes: Bytes) -> Reader {
        let total = bytes.len();
        Reader { rest: bytes, total }
    }

    fn fail<T>(&self, item: &'static str) -> Result<T, DecodeError> {
        Err(DecodeError { item, offset: self.total - self.rest.len() })
    }

    /// Returns the number of unread bytes.
    pub fn remaining(&self) -> usize {
        self.rest.len()
    }

    /// Returns whether all bytes have been read.
    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Reads one byte.
    pub fn u8(&mut self, item: &'static str) -> Result<u8, DecodeError> {
        if self.rest.is_empty() {
            return self.fail(item);
        }
        Ok(self.rest.get_u8())
    }

    /// Reads a little-endian `u32`.
    pub fn u32(&mut self, item: &'static str) -> Result<u32, DecodeError> {
        if self.rest.len() < 4 {
            return self.fail(item);
        }
        Ok(self.rest.get_u32_le())
    }

    /// Reads a little-endian `u64`.
    pub fn u64(&mut self, item: &'static str) -> Result<u64, DecodeError> {
        if self.rest.len() < 8 {
            return self.fail(item);
        }
        Ok(self.rest.get_u64_le())
    }

    /// Reads a varint. Fails if it overflows 64 bits.
    pub fn varint(&mut self, item: &'static str) -> Result<u64, DecodeError> {
        let mut v = 0u64;
        for (i, &b) in self.rest.iter().take(10).enumerate() {
            if i == 9 && b > 1 {
                return self.fail(item);
            }
            v |= u64::from(b & 0x7f) << (7 * i);
            if b < 0x80 {
                self.rest.advance(i + 1);
                return Ok(v);
            }
        }
        self.fail(item)
    }

    /// Reads a length-prefixed byte string without copying.
    pub fn bytes(&mut self, item: &'static str) -> Result<Bytes, DecodeError> {
        let len = self.varint(item)?;
        if len > self.rest.len() as u64 {
            return self.fail(item);
        }
        Ok(self.rest.split_to(len as usize))
    }

    /// Reads a length-prefixed UTF-8 string.
    pub fn string(&mut self, item: &'static str) -> Result<String, DecodeError> {
        let b = self.bytes(item)?;
        String::from_utf8(b.to_vec()).or_else(|_| self.fail(item))
    }

    /// Reads a count of items of at least one byte each. Fails if it exceeds the remaining bytes,
    /// so it is safe for sizing an allocation.
    pub fn count(&mut self, item: &'static str) -> Result<usize, DecodeError> {
        let n = self.varint(item)?;
        if n > self.rest.len() as u64 {
            return self.fail(item);
        }
        Ok(n as usize)
    }

    /// Returns the unread bytes.
    pub fn rest(self) -> Bytes {
        self.rest
    }

    /// Fails if any bytes are unread.
    pub fn end(self, item: &'static str) -> Result<(), DecodeError> {
        if self.rest.is_empty() { Ok(()) } else { self.fail(item) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn values_round_trip(v: u64, b: Vec<u8>) {
            let mut out = Vec::new();
            put_varint(&mut out, v);
            put_bytes(&mut out, &b);
            let mut r = Reader::new(out.into());
            prop_assert_eq!(r.varint("v").unwrap(), v);
            prop_assert_eq!(r.bytes("b").unwrap(), b);
            prop_assert!(r.end("end").is_ok());
        }

        #[test]
        fn any_bytes_never_panic(b: Vec<u8>) {
            let mut r = Reader::new(b.clone().into());
            while r.varint("v").is_ok() {}
            let mut r = Reader::new(b.into());
            while r.bytes("b").is_ok() && !r.is_empty() {}
        }
    }
}
