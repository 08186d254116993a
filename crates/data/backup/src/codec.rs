//! Compresses the content of a target's files. They are written with Zstandard or uncompressed, and
//! read with any codec of the format.

use flate2::bufread::DeflateDecoder;
use std::io::{self, Cursor, Read};

const NONE: u8 = 0;
const LZ4: u8 = 1;
const DEFLATE: u8 = 2;
const ZSTD: u8 = 3;
/// At this level, Zstandard skips ahead faster while it finds no match, so already compressed data
/// costs little.
const ZSTD_LEVEL: i32 = 3;

/// Returns the maximum buffer size that [`compress`] needs for content of this length.
pub(crate) fn compress_bound(length: usize) -> usize {
    zstd::compress_bound(length)
}

/// Appends the content to `out`, compressed if that makes it shorter. Returns the codec.
pub(crate) fn compress(content: &[u8], out: &mut Vec<u8>) -> io::Result<u8> {
    let start = out.len();
    out.reserve(compress_bound(content.len()));
    let mut cursor = Cursor::new(&mut *out);
    cursor.set_position(start as u64);
    if zstd::bulk::Compressor::new(ZSTD_LEVEL)?.compress_to_buffer(content, &mut cursor)?
        < content.len()
    {
        return Ok(ZSTD);
    }
    out.truncate(start);
    out.extend_from_slice(content);
    Ok(NONE)
}

/// Returns whether this release can read a codec.
pub(crate) fn is_known(codec: u8) -> bool {
    codec <= ZSTD
}

/// Returns the content, unless the payload is malformed or does not hold `length` bytes.
pub(crate) fn decompress(codec: u8, payload: &[u8], length: usize) -> Option<Vec<u8>> {
    let content = match codec {
        NONE => payload.to_vec(),
        LZ4 => lz4_flex::block::decompress(payload, length).ok()?,
        DEFLATE => {
            let mut content = Vec::with_capacity(length);
            DeflateDecoder::new(payload).take(length as u64 + 1).read_to_end(&mut content).ok()?;
            content
        }
        ZSTD => zstd::bulk::decompress(payload, length).ok()?,
        _ => return None,
    };
    (content.len() == length).then_some(content)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn content_is_compressed_only_if_that_saves_space() {
        let mut rng = synod_base::Rng::new(1);
        let noise: Vec<u8> = (0..100_000).map(|_| rng.below(256) as u8).collect();
        let mixed = [noise.clone(), b"text ".repeat(20_000)].concat();
        for (content, wanted, most) in
            [(vec![], NONE, 0), (noise, NONE, 100_000), (mixed, ZSTD, 102_000)]
        {
            let mut file = b"head".to_vec();
            let codec = compress(&content, &mut file).expect("the buffer is large enough");
            let payload = file.strip_prefix(b"head").expect("the head is kept");
            assert!(codec == wanted && payload.len() <= most, "{codec}: {}", payload.len());
            assert_eq!(decompress(codec, payload, content.len()), Some(content));
        }
    }

    #[test]
    fn every_codec_of_the_format_is_read_and_its_length_checked() {
        let content = b"an older backup ".repeat(100);
        let mut deflate =
            flate2::write::DeflateEncoder::new(Vec::new(), flate2::Compression::new(3));
        deflate.write_all(&content).expect("a vector takes everything");
        let payloads = [
            content.clone(),
            lz4_flex::block::compress(&content),
            deflate.finish().expect("a vector takes everything"),
            zstd::bulk::compress(&content, 1).expect("the level is valid"),
        ];
        for (codec, payload) in (0..).zip(payloads) {
            assert!(is_known(codec));
            assert_eq!(decompress(codec, &payload, content.len()).as_ref(), Some(&content));
            for wrong in [content.len() - 1, content.len() + 1] {
                assert_eq!(decompress(codec, &payload, wrong), None, "codec {codec}");
            }
        }
        assert!(!is_known(4));
    }
}
