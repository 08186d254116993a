//! The file format for sorted intermediate data. A file holds runs, a run holds one part per
//! reducer, and a part holds compressed, checksummed frames. All numbers are little-endian.
//!
//! A frame has three 32-bit fields (uncompressed size, compressed size, and the CRC-32C of both
//! sizes and the payload), then the payload in LZ4 block format.
//!
//! Each record in a frame starts with two varints. The first is twice the sort key's length, plus 1
//! if the key is stored before the line instead of being its prefix. The second is the total
//! length. The bytes follow, including the line's LF.
//!
//! The file ends with the 64-bit offsets of all parts, their CRC-32C, the run count, the reducer
//! count, and [`MAGIC`].

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use synod_base::crc32c_concat;

/// The maximum length of a mapper's output line, bytes.
pub const LINE_MAX: usize = 16 << 20;
/// A frame is flushed at this size.
const FRAME_BYTES: usize = 64 << 10;
/// The maximum size of a record's two varints.
const LENGTHS_MAX: usize = 10;
/// The maximum frame size. It allows for a separate sort key, which escaping can double in size.
const FRAME_MAX: usize = FRAME_BYTES + 4 * LINE_MAX + LENGTHS_MAX;
const HEADER_BYTES: usize = 12;
const FOOTER_BYTES: usize = 16;
const MAGIC: u32 = 0x6e75_7253;

/// A line, including its LF, with its sort key.
#[derive(Clone, Copy)]
pub struct SortRecord<'a> {
    /// The whole record.
    pub bytes: &'a [u8],
    /// The length of the sort key at the start of `bytes`.
    pub key_len: usize,
    /// Whether the sort key precedes the line instead of being its prefix.
    pub separate_key: bool,
}

impl<'a> SortRecord<'a> {
    pub fn sort_key(&self) -> &'a [u8] {
        &self.bytes[..self.key_len]
    }

    /// Returns the line.
    pub fn text(&self) -> &'a [u8] {
        &self.bytes[if self.separate_key { self.key_len } else { 0 }..]
    }
}

/// Writes a run file line by line.
pub struct RunWriter {
    file: BufWriter<File>,
    offset: u64,
    frame: Vec<u8>,
    compressed: Vec<u8>,
    reduces: u32,
    /// The start offset of each part, plus one end offset per run.
    offsets: Vec<u64>,
    runs: u32,
}

impl RunWriter {
    /// Creates a file with `reduces` parts per run.
    pub fn create(path: &Path, reduces: u32) -> io::Result<RunWriter> {
        let file = BufWriter::with_capacity(256 << 10, File::create(path)?);
        let frame = Vec::new();
        let compressed = Vec::new();
        let offsets = Vec::new();
        Ok(RunWriter { file, offset: 0, frame, compressed, reduces, offsets, runs: 0 })
    }

    /// Returns the number of the next part to start in the current run.
    fn next_partition(&self) -> u32 {
        (self.offsets.len() - self.runs as usize * (self.reduces as usize + 1)) as u32
    }

    /// Appends a line. The lines of a run must arrive in order.
    pub fn put(&mut self, partition: u32, line: SortRecord) -> io::Result<()> {
        if self.next_partition() <= partition {
            self.start_partition(partition)?;
        }
        let key_header = (line.key_len as u64) << 1 | u64::from(line.separate_key);
        synod_base::codec::put_varint(&mut self.frame, key_header);
        synod_base::codec::put_varint(&mut self.frame, line.bytes.len() as u64);
        self.frame.extend_from_slice(line.bytes);
        if self.frame.len() >= FRAME_BYTES { self.flush() } else { Ok(()) }
    }

    /// Starts all parts up to and including `partition` at the current offset.
    fn start_partition(&mut self, partition: u32) -> io::Result<()> {
        self.flush()?;
        while self.next_partition() <= partition {
            self.offsets.push(self.offset);
        }
        Ok(())
    }

    /// Ends the current run.
    pub fn end_run(&mut self) -> io::Result<()> {
        self.start_partition(self.reduces)?;
        self.runs += 1;
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.frame.is_empty() {
            return Ok(());
        }
        self.compressed.resize(lz4_flex::block::get_maximum_output_size(self.frame.len()), 0);
        let compressed = lz4_flex::compress_into(&self.frame, &mut self.compressed);
        let compressed = &self.compressed[..compressed.map_err(io::Error::other)?];
        let sizes =
            [self.frame.len() as u32, compressed.len() as u32].map(u32::to_le_bytes).concat();
        self.file.write_all(&sizes)?;
        self.file.write_all(&crc32c_concat(&[&sizes, compressed]).to_le_bytes())?;
        self.file.write_all(compressed)?;
        self.offset += (HEADER_BYTES + compressed.len()) as u64;
        self.frame.clear();
        Ok(())
    }

    /// Writes the footer and returns the file size.
    pub fn finish(mut self) -> io::Result<u64> {
        let footer = encode_footer(&self.offsets, self.runs, self.reduces);
        self.file.write_all(&footer)?;
        self.file.flush()?;
        Ok(self.offset + footer.len() as u64)
    }
}

/// Encodes the index and footer.
fn encode_footer(offsets: &[u64], runs: u32, reduces: u32) -> Vec<u8> {
    let mut encoded: Vec<u8> = offsets.iter().flat_map(|offset| offset.to_le_bytes()).collect();
    let footer = [crc32c_concat(&[&encoded]), runs, reduces, MAGIC];
    encoded.extend(footer.iter().flat_map(|number| number.to_le_bytes()));
    encoded
}

fn corrupt_error(section: &str, offset: u64) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{section} at byte {offset} is damaged"))
}

fn read_u32(bytes: &[u8]) -> u32 {
    bytes.try_into().map_or(0, u32::from_le_bytes)
}

/// A run file's index of parts.
pub struct RunIndex {
    runs: u32,
    /// The start offset of each part, run by run, plus one end offset per run.
    offsets: Vec<u64>,
}

impl RunIndex {
    /// Reads the index of a file of `size` bytes. `read` fills a buffer from an offset.
    pub fn read(
        size: u64,
        reduces: u32,
        read: &dyn Fn(&mut [u8], u64) -> io::Result<()>,
    ) -> io::Result<RunIndex> {
        let footer_offset =
            size.checked_sub(FOOTER_BYTES as u64).ok_or_else(|| corrupt_error("its end", size))?;
        let mut footer = [0; FOOTER_BYTES];
        read(&mut footer, footer_offset)?;
        let [sum, runs, partition_count, magic] =
            [0, 4, 8, 12].map(|offset| read_u32(&footer[offset..offset + 4]));
        let index_len = u64::from(runs) * (u64::from(reduces) + 1) * 8;
        if magic != MAGIC || partition_count != reduces || index_len > footer_offset {
            return Err(corrupt_error("its end", footer_offset));
        }
        let mut offsets = vec![0; index_len as usize];
        read(&mut offsets, footer_offset - index_len)?;
        if crc32c_concat(&[&offsets]) != sum {
            return Err(corrupt_error("the partition index", footer_offset - index_len));
        }
        let decoded =
            offsets.chunks_exact(8).map(|chunk| chunk.try_into().map_or(0, u64::from_le_bytes));
        Ok(RunIndex { runs, offsets: decoded.collect() })
    }

    /// Returns a part's half-open byte range in each run.
    pub fn ranges(&self, partition: u32) -> Vec<(u64, u64)> {
        let stride = self.offsets.len() / self.runs.max(1) as usize;
        let run = |offsets: &[u64]| (offsets[partition as usize], offsets[partition as usize + 1]);
        self.offsets.chunks_exact(stride.max(1)).map(run).collect()
    }

    /// Returns the footer that turns a part's concatenated ranges into a single-reducer file.
    pub fn encode_footer(&self, partition: u32) -> Vec<u8> {
        let mut position = 0;
        let offsets = self.ranges(partition).into_iter().flat_map(|(from, to)| {
            let start = position;
            position += to - from;
            [start, position]
        });
        encode_footer(&offsets.collect::<Vec<_>>(), self.runs, 1)
    }
}

/// Opens one reducer's nonempty parts, one per run.
pub fn open_partition(
    path: &Path,
    reduces: u32,
    partition: u32,
) -> io::Result<Vec<PartitionReader>> {
    let file = Arc::new(File::open(path)?);
    let read = |buffer: &mut [u8], offset| file.read_exact_at(buffer, offset);
    let index = RunIndex::read(file.metadata()?.len(), reduces, &read)?;
    let open = |(offset, end)| {
        let frame = Vec::new();
        let compressed = Vec::new();
        PartitionReader {
            file: file.clone(),
            offset,
            end,
            frame,
            compressed,
            next_record: 0,
            line_start: 0,
            key_len: 0,
            separate_key: false,
        }
    };
    Ok(index.ranges(partition).into_iter().filter(|(offset, end)| offset < end).map(open).collect())
}

/// One sorted part, read line by line.
pub struct PartitionReader {
    file: Arc<File>,
    offset: u64,
    end: u64,
    frame: Vec<u8>,
    compressed: Vec<u8>,
    /// The frame offset of the next record.
    next_record: usize,
    /// The frame offset of the current line.
    line_start: usize,
    key_len: usize,
    separate_key: bool,
}

impl PartitionReader {
    /// Advances to the next line. Returns `false` at the end.
    pub fn advance(&mut self) -> io::Result<bool> {
        if self.next_record == self.frame.len() {
            if self.offset >= self.end {
                return Ok(false);
            }
            self.load_frame()?;
        }
        let (rank, offset) = self.varint(self.next_record)?;
        let (line, offset) = self.varint(offset)?;
        if rank >> 1 > line || line > self.frame.len() - offset {
            return Err(corrupt_error("a line before", self.offset));
        }
        (self.key_len, self.separate_key) = (rank >> 1, rank & 1 == 1);
        (self.line_start, self.next_record) = (offset, offset + line);
        Ok(true)
    }

    fn varint(&self, mut offset: usize) -> io::Result<(usize, usize)> {
        let mut value = 0;
        let mut shift = 0;
        while let Some(byte) = self.frame.get(offset).filter(|_| shift < 35) {
            value |= usize::from(byte & 0x7f) << shift;
            offset += 1;
            shift += 7;
            if byte & 0x80 == 0 {
                return Ok((value, offset));
            }
        }
        Err(corrupt_error("a line before", self.offset))
    }

    fn load_frame(&mut self) -> io::Result<()> {
        let mut head = [0; HEADER_BYTES];
        self.file.read_exact_at(&mut head, self.offset)?;
        let [size, compressed, sum] = [0, 4, 8].map(|offset| read_u32(&head[offset..offset + 4]));
        let size = size as usize;
        let compressed = compressed as usize;
        if size > FRAME_MAX || compressed > lz4_flex::block::get_maximum_output_size(size) {
            return Err(corrupt_error("a frame", self.offset));
        }
        self.compressed.resize(compressed, 0);
        self.file.read_exact_at(&mut self.compressed, self.offset + HEADER_BYTES as u64)?;
        if crc32c_concat(&[&head[..8], &self.compressed]) != sum {
            return Err(corrupt_error("a frame", self.offset));
        }
        self.frame.resize(size, 0);
        match lz4_flex::decompress_into(&self.compressed, &mut self.frame) {
            Ok(bytes) if bytes == size && size > 0 => {}
            _ => return Err(corrupt_error("a frame", self.offset)),
        }
        self.offset += (HEADER_BYTES + compressed) as u64;
        self.next_record = 0;
        Ok(())
    }

    /// Returns the current line.
    pub fn line(&self) -> SortRecord<'_> {
        let bytes = &self.frame[self.line_start..self.next_record];
        SortRecord { bytes, key_len: self.key_len, separate_key: self.separate_key }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_round_trip_and_corruption_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("runs");
        let mut writer = RunWriter::create(&path, 3).unwrap();
        let long_line = format!("{}\tx\n", "k".repeat(200_000));
        for run in 0..2 {
            for n in 0..5_000 {
                let line = format!("{run}{n:05}\t{n}\n");
                let line =
                    SortRecord { bytes: line.as_bytes(), key_len: 6, separate_key: n % 2 == 1 };
                writer.put(0, line).unwrap();
            }
            let line =
                SortRecord { bytes: long_line.as_bytes(), key_len: 200_000, separate_key: false };
            writer.put(2, line).unwrap();
            writer.end_run().unwrap();
        }
        let size = writer.finish().unwrap();
        assert_eq!(size, std::fs::metadata(&path).unwrap().len());
        let read_partition = |partition| -> io::Result<Vec<Vec<u8>>> {
            let mut lines = Vec::new();
            for mut partition in open_partition(&path, 3, partition)? {
                while partition.advance()? {
                    assert!(partition.line().bytes.starts_with(partition.line().sort_key()));
                    lines.push(partition.line().text().to_vec());
                }
            }
            Ok(lines)
        };
        assert_eq!(read_partition(0).unwrap().len(), 10_000);
        assert_eq!(read_partition(0).unwrap()[7_000..][..2], [&b"102000\t2000\n"[..], b"\t2001\n"]);
        assert!(read_partition(1).unwrap().is_empty());
        assert_eq!(read_partition(2).unwrap(), [long_line.as_bytes(), long_line.as_bytes()]);
        let original = std::fs::read(&path).unwrap();
        let read = |buffer: &mut [u8], offset: u64| {
            buffer.copy_from_slice(&original[offset as usize..][..buffer.len()]);
            Ok(())
        };
        let offsets = RunIndex::read(size, 3, &read).unwrap();
        let partition_bytes = offsets
            .ranges(2)
            .into_iter()
            .flat_map(|(from, to)| &original[from as usize..to as usize]);
        let single_partition: Vec<u8> =
            partition_bytes.copied().chain(offsets.encode_footer(2)).collect();
        let single = dir.path().join("single");
        std::fs::write(&single, single_partition).unwrap();
        let mut single = open_partition(&single, 1, 0).unwrap();
        assert!(single.len() == 2 && single[1].advance().unwrap());
        assert_eq!(single[1].line().text(), long_line.as_bytes());
        for offset in (0..original.len()).step_by(original.len() / 300) {
            let mut corrupted = original.clone();
            corrupted[offset] ^= 0x10;
            std::fs::write(&path, &corrupted).unwrap();
            assert!(
                (0..3).any(|partition| read_partition(partition).is_err()),
                "a flipped bit at {offset} is not seen"
            );
        }
        std::fs::write(&path, &original[..original.len() - 5]).unwrap();
        assert!(read_partition(0).is_err());
    }
}
