//! Splits a stream into messages that have a header of fixed size, and keeps the start of each.

use crate::call::Stop;

/// The length of a message's body, and how much of it to keep.
pub(crate) struct Layout {
    pub len: usize,
    pub kept: usize,
}

/// Follows messages with a header of `N` bytes. The fields describe the latest message.
pub(crate) struct Framer<const N: usize> {
    pub header: [u8; N],
    /// The length of the whole body.
    pub len: usize,
    /// The start of the body.
    pub body: Vec<u8>,
    header_len: usize,
    kept: usize,
    /// The bytes of the body that have not arrived.
    remaining: usize,
}

impl<const N: usize> Default for Framer<N> {
    fn default() -> Self {
        Framer { header: [0; N], len: 0, body: Vec::new(), header_len: 0, kept: 0, remaining: 0 }
    }
}

/// Removes up to `count` bytes from the front.
pub(crate) fn take<'a>(bytes: &mut &'a [u8], count: usize) -> &'a [u8] {
    let (front, rest) = bytes.split_at(count.min(bytes.len()));
    *bytes = rest;
    front
}

impl<const N: usize> Framer<N> {
    /// Consumes bytes up to the end of a message, and returns whether it has reached one.
    pub fn advance(
        &mut self,
        bytes: &mut &[u8],
        layout: impl FnOnce([u8; N]) -> Result<Layout, Stop>,
    ) -> Result<bool, Stop> {
        if self.header_len < N {
            let part = take(bytes, N - self.header_len);
            self.header[self.header_len..][..part.len()].copy_from_slice(part);
            self.header_len += part.len();
            if self.header_len < N {
                return Ok(false);
            }
            let Layout { len, kept } = layout(self.header)?;
            (self.len, self.remaining, self.kept) = (len, len, kept.min(len));
            self.body.clear();
            self.body.reserve_exact(self.kept);
        }
        let part = take(bytes, self.remaining);
        self.body.extend_from_slice(&part[..part.len().min(self.kept - self.body.len())]);
        self.remaining -= part.len();
        if self.remaining == 0 {
            self.header_len = 0;
        }
        Ok(self.remaining == 0)
    }

    /// Returns whether the body is longer than what was kept.
    pub fn is_cut(&self) -> bool {
        self.body.len() < self.len
    }

    /// Returns the count of the body's remaining bytes, if none of them is to be kept.
    pub fn payload(&mut self) -> Option<&mut usize> {
        (self.body.len() == self.kept).then_some(&mut self.remaining)
    }
}
