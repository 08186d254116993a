//! Jute, ZooKeeper's wire encoding: untagged big-endian numbers, and length-prefixed strings and
//! lists.
//!
//! **Invariant**: reading shares the buffer and never allocates more than it was given.

use bytes::{Buf, BufMut, Bytes, BytesMut};

/// A decoding error.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Malformed;

type Result<T> = std::result::Result<T, Malformed>;

/// A decoder for one message.
pub struct JuteReader(pub Bytes);

impl JuteReader {
    /// Reads a one-byte boolean.
    pub fn bool(&mut self) -> Result<bool> {
        Ok(self.0.try_get_u8().map_err(|_| Malformed)? != 0)
    }

    /// Reads a 32-bit integer.
    pub fn int(&mut self) -> Result<i32> {
        self.0.try_get_i32().map_err(|_| Malformed)
    }

    /// Reads a 64-bit integer.
    pub fn long(&mut self) -> Result<i64> {
        self.0.try_get_i64().map_err(|_| Malformed)
    }

    /// Reads a byte buffer. A length of -1 means null.
    pub fn buffer(&mut self) -> Result<Option<Bytes>> {
        match self.int()? {
            -1 => Ok(None),
            n => match usize::try_from(n) {
                Ok(n) if n <= self.0.len() => Ok(Some(self.0.split_to(n))),
                _ => Err(Malformed),
            },
        }
    }

    /// Reads a UTF-8 string. Null becomes the empty string.
    pub fn string(&mut self) -> Result<Bytes> {
        let text = self.buffer()?.unwrap_or_default();
        std::str::from_utf8(&text).map_err(|_| Malformed)?;
        Ok(text)
    }

    /// Reads a count followed by that many items.
    pub fn list<T>(
        &mut self,
        mut read_item: impl FnMut(&mut JuteReader) -> Result<T>,
    ) -> Result<Vec<T>> {
        let n = self.int()?.max(0);
        // Do not preallocate: each item consumes input, so a bogus count fails when the input runs
        // out.
        let mut items = Vec::new();
        for _ in 0..n {
            items.push(read_item(self)?);
        }
        Ok(items)
    }
}

/// Jute encoding for output buffers.
pub trait JuteWrite {
    /// Writes length-prefixed bytes.
    fn string(&mut self, text: &[u8]);
    /// Writes length-prefixed bytes, or null.
    fn buffer(&mut self, data: Option<&[u8]>);
}

impl JuteWrite for BytesMut {
    fn string(&mut self, text: &[u8]) {
        self.put_i32(text.len() as i32);
        self.put_slice(text);
    }

    fn buffer(&mut self, data: Option<&[u8]>) {
        match data {
            Some(data) => self.string(data),
            None => self.put_i32(-1),
        }
    }
}
