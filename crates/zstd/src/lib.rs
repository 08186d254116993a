//! Streaming Zstandard decompression.
//!
//! **Why a crate**: both MapReduce input and container image layers use this format.

use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use ruzstd::decoding::{FrameDecoder, StreamingDecoder};
use std::cell::RefCell;
use std::io::{self, BufRead, BufReader, ErrorKind, Read};
use std::rc::Rc;

/// The size of the read buffer, in bytes.
const READ_BUFFER_BYTES: usize = 256 << 10;
/// Maximum window size in bytes, the same as the limit of `zstd -d`.
const WINDOW_MAX: u64 = 128 << 20;

/// A reader with shared ownership, so that several users can read from it in turn.
struct SharedReader<R>(Rc<RefCell<R>>);

impl<R: Read> Read for SharedReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.borrow_mut().read(buffer)
    }
}

/// A reader that decompresses consecutive Zstandard frames.
pub struct ZstdReader<R: Read> {
    source: Rc<RefCell<BufReader<R>>>,
    frame: Option<StreamingDecoder<SharedReader<BufReader<R>>, FrameDecoder>>,
}

impl<R: Read> ZstdReader<R> {
    /// Wraps a source without reading from it.
    pub fn new(source: R) -> ZstdReader<R> {
        let source = Rc::new(RefCell::new(BufReader::with_capacity(READ_BUFFER_BYTES, source)));
        ZstdReader { source, frame: None }
    }

    /// Advances to the next data frame. Returns `false` at the end of the input.
    fn next_frame(&mut self) -> io::Result<bool> {
        while !self.source.borrow_mut().fill_buf()?.is_empty() {
            let source = SharedReader(self.source.clone());
            match StreamingDecoder::new_with_max_window_size(source, WINDOW_MAX) {
                Ok(frame) => {
                    self.frame = Some(frame);
                    return Ok(true);
                }
                Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame {
                    length,
                    ..
                })) => {
                    let mut skipped = SharedReader(self.source.clone()).take(length.into());
                    io::copy(&mut skipped, &mut io::sink())?;
                }
                Err(e) => return Err(io::Error::other(e)),
            }
        }
        Ok(false)
    }
}

impl<R: Read> Read for ZstdReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            if let Some(frame) = &mut self.frame {
                let count = frame.read(buffer)?;
                if count > 0 || buffer.is_empty() {
                    return Ok(count);
                }
                let checksum = frame.decoder.get_checksum_from_data();
                if checksum.is_some() && checksum != frame.decoder.get_calculated_checksum() {
                    return Err(io::Error::new(ErrorKind::InvalidData, "its checksum is wrong"));
                }
                self.frame = None;
            }
            if !self.next_frame()? {
                return Ok(0);
            }
        }
    }
}
