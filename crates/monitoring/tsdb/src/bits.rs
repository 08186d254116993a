//! Bit streams and the number encodings used in chunks.

use crate::chunk::CorruptChunk;

/// Allocation increment of a chunk's buffer, in bytes.
const GROWTH: usize = 48;
/// Bit widths of the variable-length integer code. Each has one more leading 1 bit than the last,
/// and larger values use all 64 bits.
const WIDTHS: [u32; 7] = [3, 6, 9, 12, 18, 25, 56];

/// XOR encoder state: the leading and trailing zero counts, which the next value can reuse.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct XorState {
    leading: u8,
    trailing: u8,
}

impl XorState {
    /// The initial state, before any window is written.
    pub const NONE: XorState = XorState { leading: 0xff, trailing: 0 };

    /// Writes `value` XORed with the previous value.
    #[inline]
    pub fn write(&mut self, bits: &mut BitWriter, previous: f64, value: f64) {
        let xor = value.to_bits() ^ previous.to_bits();
        if xor == 0 {
            bits.put(0, 1);
            return;
        }
        // The leading zero count is stored in five bits.
        let leading = (xor.leading_zeros() as u8).min(31);
        let trailing = xor.trailing_zeros() as u8;
        let has_window = self.leading != XorState::NONE.leading;
        if has_window && leading >= self.leading && trailing >= self.trailing {
            bits.put(0b10, 2);
            let width = 64 - self.leading - self.trailing;
            bits.put(xor >> self.trailing, u32::from(width));
            return;
        }
        (self.leading, self.trailing) = (leading, trailing);
        let width = 64 - leading - trailing;
        // A width of 64 is stored as 0, since a width of 0 cannot occur.
        let window = u64::from(leading) << 6 | u64::from(width) & 63;
        bits.put(0b11 << 11 | window, 13);
        bits.put(xor >> trailing, u32::from(width));
    }

    /// Reads the value that follows `previous`.
    #[inline]
    pub fn read(&mut self, reader: &mut BitReader<'_>, previous: f64) -> Result<f64, CorruptChunk> {
        if reader.get(1)? == 0 {
            return Ok(previous);
        }
        if reader.get(1)? == 1 {
            let window = reader.get(11)?;
            self.leading = (window >> 6) as u8;
            let width = match window as u8 & 63 {
                0 => 64,
                width => width,
            };
            self.trailing = 64u8.checked_sub(self.leading + width).ok_or(CorruptChunk)?;
        }
        let width = u32::from(64 - self.leading - self.trailing);
        let xor = reader.get(width)? << self.trailing;
        Ok(f64::from_bits(previous.to_bits() ^ xor))
    }
}

#[derive(Clone, Debug)]
pub(crate) struct BitWriter {
    pub bytes: Vec<u8>,
    /// Unused bits in the last byte.
    free: u8,
}

impl BitWriter {
    /// Creates a stream that starts with the bytes `head`.
    pub fn with_header(head: &[u8]) -> BitWriter {
        let mut bytes = Vec::with_capacity(32);
        bytes.extend_from_slice(head);
        BitWriter { bytes, free: 0 }
    }

    /// Writes the low `count` bits, most significant first. `count` must be at least 1.
    pub fn put(&mut self, value: u64, count: u32) {
        let mut value = value << (64 - count);
        let mut left = count;
        let free = u32::from(self.free);
        if free > 0
            && let Some(last) = self.bytes.last_mut()
        {
            *last |= (value >> (64 - free)) as u8;
            if left <= free {
                self.free = (free - left) as u8;
                return;
            }
            value <<= free;
            left -= free;
        }
        let count = left.div_ceil(8) as usize;
        if self.bytes.len() + count > self.bytes.capacity() {
            // Grow in small steps, since these buffers make up most of the head's memory.
            self.bytes.reserve_exact(GROWTH);
        }
        self.bytes.extend_from_slice(&value.to_be_bytes()[..count]);
        self.free = (count as u32 * 8 - left) as u8;
    }

    pub fn uvarint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.put(value & 0x7f | 0x80, 8);
            value >>= 7;
        }
        self.put(value, 8);
    }

    pub fn varint(&mut self, value: i64) {
        self.uvarint(((value << 1) ^ (value >> 63)) as u64);
    }
}

impl BitWriter {
    /// Writes a signed integer in a variable-length code that favours small values.
    pub fn put_signed(&mut self, value: i64) {
        let fits = |bits: u32| (-(1i64 << (bits - 1)) + 1..=1i64 << (bits - 1)).contains(&value);
        self.put_varbit(value as u64, fits);
    }

    /// Writes an unsigned integer in the same variable-length code.
    pub fn put_unsigned(&mut self, value: u64) {
        self.put_varbit(value, |bits| value >> bits == 0);
    }

    /// Writes an Exp-Golomb code. A value that fits in `width` bits takes one extra bit, and each
    /// further bit costs about two. `value` must be below 2^62.
    pub fn golomb(&mut self, value: u64, width: u32) {
        let prefix = (value >> width) + 1;
        let zeros = prefix.ilog2();
        if zeros > 0 {
            self.put(0, zeros);
        }
        self.put(prefix, zeros + 1);
        if width > 0 {
            self.put(value, width);
        }
    }

    fn put_varbit(&mut self, value: u64, fits: impl Fn(u32) -> bool) {
        if value == 0 {
            return self.put(0, 1);
        }
        for (ones, width) in (1..).zip(WIDTHS) {
            if fits(width) {
                self.put(!1, ones + 1);
                return self.put(value, width);
            }
        }
        self.put(0xff, 8);
        self.put(value, 64);
    }
}

/// A bit stream reader.
pub(crate) struct BitReader<'a> {
    bytes: &'a [u8],
    position: usize,
}

impl<'a> BitReader<'a> {
    /// Creates a reader at the given byte offset.
    pub fn at_offset(bytes: &'a [u8], byte: usize) -> BitReader<'a> {
        BitReader { bytes, position: byte * 8 }
    }

    /// Reads `count` bits, at most 64.
    pub fn get(&mut self, count: u32) -> Result<u64, CorruptChunk> {
        let byte = self.position / 8;
        let shift = (self.position % 8) as u32;
        if count > 0
            && shift + count <= 64
            && let Some(next) = self.bytes.get(byte..).and_then(|b| b.first_chunk::<8>())
        {
            self.position += count as usize;
            return Ok((u64::from_be_bytes(*next) << shift) >> (64 - count));
        }
        self.get_slow(count)
    }

    /// Slow path for reads near the end of the data or spanning nine bytes.
    fn get_slow(&mut self, count: u32) -> Result<u64, CorruptChunk> {
        let mut value = 0u64;
        let mut left = count;
        while left > 0 {
            let byte = *self.bytes.get(self.position / 8).ok_or(CorruptChunk)?;
            let free = 8 - (self.position % 8) as u32;
            let take = left.min(free);
            let part = (u64::from(byte) >> (free - take)) & ((1 << take) - 1);
            value = value << take | part;
            self.position += take as usize;
            left -= take;
        }
        Ok(value)
    }

    pub fn uvarint(&mut self) -> Result<u64, CorruptChunk> {
        let mut value = 0u64;
        for shift in (0..64).step_by(7) {
            let byte = self.get(8)?;
            value |= (byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(CorruptChunk)
    }

    pub fn varint(&mut self) -> Result<i64, CorruptChunk> {
        let raw = self.uvarint()?;
        Ok((raw >> 1) as i64 ^ -((raw & 1) as i64))
    }

    pub fn delta_of_delta(&mut self) -> Result<i64, CorruptChunk> {
        let mut width = 0;
        for bits in [14, 17, 20, 64] {
            if self.get(1)? == 0 {
                break;
            }
            width = bits;
        }
        if width == 0 || width == 64 {
            return Ok(self.get(width)? as i64);
        }
        let raw = self.get(width)? as i64;
        // The range is from −(half − 1) to half.
        Ok(if raw > 1 << (width - 1) { raw - (1 << width) } else { raw })
    }

    fn read_width(&mut self) -> Result<u32, CorruptChunk> {
        let mut ones = 0;
        while ones < 8 && self.get(1)? == 1 {
            ones += 1;
        }
        Ok(match ones {
            0 => 0,
            8 => 64,
            _ => WIDTHS[ones - 1],
        })
    }

    /// See [`BitWriter::put_signed`].
    pub fn get_signed(&mut self) -> Result<i64, CorruptChunk> {
        match self.read_width()? {
            0 => Ok(0),
            64 => Ok(self.get(64)? as i64),
            width => {
                let raw = self.get(width)? as i64;
                Ok(if raw > 1 << (width - 1) { raw - (1 << width) } else { raw })
            }
        }
    }

    /// See [`BitWriter::put_unsigned`].
    pub fn get_unsigned(&mut self) -> Result<u64, CorruptChunk> {
        match self.read_width()? {
            0 => Ok(0),
            width => self.get(width),
        }
    }

    /// See [`BitWriter::golomb`].
    #[inline]
    pub fn golomb(&mut self, width: u32) -> Result<u64, CorruptChunk> {
        let byte = self.position / 8;
        let shift = (self.position % 8) as u32;
        if let Some(next) = self.bytes.get(byte..).and_then(|b| b.first_chunk::<8>()) {
            let word = u64::from_be_bytes(*next) << shift;
            let len = 2 * word.leading_zeros() + 1 + width;
            if shift + len <= 64 {
                self.position += len as usize;
                return Ok((word >> (64 - len)) - (1 << width));
            }
        }
        self.golomb_slow(width)
    }

    /// Slow path for codes near the end of the data or spanning more than eight bytes.
    fn golomb_slow(&mut self, width: u32) -> Result<u64, CorruptChunk> {
        let mut zeros = 0;
        while self.get(1)? == 0 {
            zeros += 1;
        }
        let len = zeros + width;
        if len > 62 {
            return Err(CorruptChunk);
        }
        Ok((1 << len | self.get(len)?) - (1 << width))
    }
}
