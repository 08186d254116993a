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
use synod_base::crc32c_append;

/// The maximum length of a mapper's output line, bytes.
pub const LINE_MAX: usize = 16 << 20;
/// A frame is flushed at this size.
const FRAME: usize = 64 << 10;
/// The maximum size of a record's two varints.
const LENGTHS_MAX: usize = 10;
/// Allows for a separate sort key, whose escaping can double its size.
const FRAME_MAX: usize = FRAME + 4 * LINE_MAX + LENGTHS_MAX;
const HEAD: usize = 12;
const FOOT: usize = 16;
const MAGIC: u32 = 0x6e75_7253;

/// A line, including its LF, with its sort key.
#[derive(Clone, Copy)]
pub struct Line<'a> {
    /// The whole record.
    pub bytes: &'a [u8],
    /// The length of the sort key at the start of `bytes`.
    pub rank: usize,
    /// Whether the sort key precedes the line instead of being its prefix.
    pub apart: bool,
}

impl<'a> Line<'a> {
    /// Returns the sort key.
    pub fn rank(&self) -> &'a [u8] {
        &self.bytes[..self.rank]
    }

    /// Returns the line.
    pub fn text(&self) -> &'a [u8] {
        &self.bytes[if self.apart { self.rank } else { 0 }..]
    }
}

/// Writes a run file line by line.
pub struct Writer {
    file: BufWriter<File>,
    at: u64,
    frame: Vec<u8>,
    packed: Vec<u8>,
    reduces: u32,
    /// The start offset of each part, plus one end offset per run.
    places: Vec<u64>,
    runs: u32,
}

impl Writer {
    /// Creates a file with `reduces` parts per run.
    pub fn create(path: &Path, reduces: u32) -> io::Result<Writer> {
        let file = BufWriter::with_capacity(256 << 10, File::create(path)?);
        let (frame, packed, places) = (Vec::new(), Vec::new(), Vec::new());
        Ok(Writer { file, at: 0, frame, packed, reduces, places, runs: 0 })
    }

    /// Returns the number of the next part to start in the current run.
    fn part(&self) -> u32 {
        (self.places.len() - self.runs as usize * (self.reduces as usize + 1)) as u32
    }

    /// Appends a line. The lines of a run must arrive in order.
    pub fn put(&mut self, part: u32, line: Line) -> io::Result<()> {
        if self.part() <= part {
            self.begin(part)?;
        }
        let rank = (line.rank as u64) << 1 | u64::from(line.apart);
        synod_base::codec::put_varint(&mut self.frame, rank);
        synod_base::codec::put_varint(&mut self.frame, line.bytes.len() as u64);
        self.frame.extend_from_slice(line.bytes);
        if self.frame.len() >= FRAME { self.flush() } else { Ok(()) }
    }

    /// Starts all parts up to and including `part` at the current offset.
    fn begin(&mut self, part: u32) -> io::Result<()> {
        self.flush()?;
        while self.part() <= part {
            self.places.push(self.at);
        }
        Ok(())
    }

    /// Ends the current run.
    pub fn end_run(&mut self) -> io::Result<()> {
        self.begin(self.reduces)?;
        self.runs += 1;
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.frame.is_empty() {
            return Ok(());
        }
        self.packed.resize(lz4_flex::block::get_maximum_output_size(self.frame.len()), 0);
        let packed = lz4_flex::compress_into(&self.frame, &mut self.packed);
        let packed = &self.packed[..packed.map_err(io::Error::other)?];
        let sizes = [self.frame.len() as u32, packed.len() as u32].map(u32::to_le_bytes).concat();
        self.file.write_all(&sizes)?;
        self.file.write_all(&crc32c_append(&[&sizes, packed]).to_le_bytes())?;
        self.file.write_all(packed)?;
        self.at += (HEAD + packed.len()) as u64;
        self.frame.clear();
        Ok(())
    }

    /// Writes the footer and returns the file size.
    pub fn finish(mut self) -> io::Result<u64> {
        let end = end_of(&self.places, self.runs, self.reduces);
        self.file.write_all(&end)?;
        self.file.flush()?;
        Ok(self.at + end.len() as u64)
    }
}

/// Encodes the index and footer.
fn end_of(places: &[u64], runs: u32, reduces: u32) -> Vec<u8> {
    let mut end: Vec<u8> = places.iter().flat_map(|at| at.to_le_bytes()).collect();
    let foot = [crc32c_append(&[&end]), runs, reduces, MAGIC];
    end.extend(foot.iter().flat_map(|number| number.to_le_bytes()));
    end
}

fn damaged(what: &str, at: u64) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{what} at byte {at} is damaged"))
}

fn number(bytes: &[u8]) -> u32 {
    bytes.try_into().map_or(0, u32::from_le_bytes)
}

/// A run file's index of parts.
pub struct Places {
    runs: u32,
    /// The start offset of each part, run by run, plus one end offset per run.
    at: Vec<u64>,
}

impl Places {
    /// Reads the index of a file of `size` bytes. `read` fills a buffer from an offset.
    pub fn read(
        size: u64,
        reduces: u32,
        read: &dyn Fn(&mut [u8], u64) -> io::Result<()>,
    ) -> io::Result<Places> {
        let end = size.checked_sub(FOOT as u64).ok_or_else(|| damaged("its end", size))?;
        let mut foot = [0; FOOT];
        read(&mut foot, end)?;
        let [sum, runs, has, magic] = [0, 4, 8, 12].map(|at| number(&foot[at..at + 4]));
        let bytes = u64::from(runs) * (u64::from(reduces) + 1) * 8;
        if magic != MAGIC || has != reduces || bytes > end {
            return Err(damaged("its end", end));
        }
        let mut places = vec![0; bytes as usize];
        read(&mut places, end - bytes)?;
        if crc32c_append(&[&places]) != sum {
            return Err(damaged("the list of its parts", end - bytes));
        }
        let at = places.chunks_exact(8).map(|at| at.try_into().map_or(0, u64::from_le_bytes));
        Ok(Places { runs, at: at.collect() })
    }

    /// Returns a part's half-open byte range in each run.
    pub fn of(&self, part: u32) -> Vec<(u64, u64)> {
        let wide = self.at.len() / self.runs.max(1) as usize;
        let run = |places: &[u64]| (places[part as usize], places[part as usize + 1]);
        self.at.chunks_exact(wide.max(1)).map(run).collect()
    }

    /// Returns the footer that turns a part's concatenated ranges into a single-reducer file.
    pub fn end_of(&self, part: u32) -> Vec<u8> {
        let mut at = 0;
        let places = self.of(part).into_iter().flat_map(|(from, to)| {
            let begin = at;
            at += to - from;
            [begin, at]
        });
        end_of(&places.collect::<Vec<_>>(), self.runs, 1)
    }
}

/// Opens one reducer's nonempty parts, one per run.
pub fn parts(path: &Path, reduces: u32, part: u32) -> io::Result<Vec<Part>> {
    let file = Arc::new(File::open(path)?);
    let read = |buffer: &mut [u8], at| file.read_exact_at(buffer, at);
    let places = Places::read(file.metadata()?.len(), reduces, &read)?;
    let open = |(at, end)| {
        let (frame, packed) = (Vec::new(), Vec::new());
        Part { file: file.clone(), at, end, frame, packed, next: 0, line: 0, rank: 0, apart: false }
    };
    Ok(places.of(part).into_iter().filter(|(at, end)| at < end).map(open).collect())
}

/// One sorted part, read line by line.
pub struct Part {
    file: Arc<File>,
    at: u64,
    end: u64,
    frame: Vec<u8>,
    packed: Vec<u8>,
    /// The frame offset of the next record.
    next: usize,
    /// The frame offset of the current line.
    line: usize,
    rank: usize,
    apart: bool,
}

impl Part {
    /// Advances to the next line. Returns `false` at the end.
    pub fn advance(&mut self) -> io::Result<bool> {
        if self.next == self.frame.len() {
            if self.at >= self.end {
                return Ok(false);
            }
            self.load()?;
        }
        let (rank, at) = self.varint(self.next)?;
        let (line, at) = self.varint(at)?;
        if rank >> 1 > line || line > self.frame.len() - at {
            return Err(damaged("a line before", self.at));
        }
        (self.rank, self.apart) = (rank >> 1, rank & 1 == 1);
        (self.line, self.next) = (at, at + line);
        Ok(true)
    }

    fn varint(&self, mut at: usize) -> io::Result<(usize, usize)> {
        let (mut value, mut shift) = (0, 0);
        while let Some(byte) = self.frame.get(at).filter(|_| shift < 35) {
            value |= usize::from(byte & 0x7f) << shift;
            at += 1;
            shift += 7;
            if byte & 0x80 == 0 {
                return Ok((value, at));
            }
        }
        Err(damaged("a line before", self.at))
    }

    fn load(&mut self) -> io::Result<()> {
        let mut head = [0; HEAD];
        self.file.read_exact_at(&mut head, self.at)?;
        let [size, packed, sum] = [0, 4, 8].map(|at| number(&head[at..at + 4]));
        let (size, packed) = (size as usize, packed as usize);
        if size > FRAME_MAX || packed > lz4_flex::block::get_maximum_output_size(size) {
            return Err(damaged("a frame", self.at));
        }
        self.packed.resize(packed, 0);
        self.file.read_exact_at(&mut self.packed, self.at + HEAD as u64)?;
        if crc32c_append(&[&head[..8], &self.packed]) != sum {
            return Err(damaged("a frame", self.at));
        }
        self.frame.resize(size, 0);
        match lz4_flex::decompress_into(&self.packed, &mut self.frame) {
            Ok(bytes) if bytes == size && size > 0 => {}
            _ => return Err(damaged("a frame", self.at)),
        }
        self.at += (HEAD + packed) as u64;
        self.next = 0;
        Ok(())
    }

    /// Returns the current line.
    pub fn line(&self) -> Line<'_> {
        let bytes = &self.frame[self.line..self.next];
        Line { bytes, rank: self.rank, apart: self.apart }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_come_back_and_damage_is_found() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("runs");
        let mut writer = Writer::create(&path, 3).expect("a file");
        let long = format!("{}\tx\n", "k".repeat(200_000));
        for run in 0..2 {
            for n in 0..5_000 {
                let line = format!("{run}{n:05}\t{n}\n");
                let line = Line { bytes: line.as_bytes(), rank: 6, apart: n % 2 == 1 };
                writer.put(0, line).expect("it is written");
            }
            let line = Line { bytes: long.as_bytes(), rank: 200_000, apart: false };
            writer.put(2, line).expect("it is written");
            writer.end_run().expect("it is written");
        }
        let size = writer.finish().expect("it is written");
        assert_eq!(size, std::fs::metadata(&path).expect("a file").len());
        let all = |part| -> io::Result<Vec<Vec<u8>>> {
            let mut lines = Vec::new();
            for mut part in parts(&path, 3, part)? {
                while part.advance()? {
                    assert!(part.line().bytes.starts_with(part.line().rank()));
                    lines.push(part.line().text().to_vec());
                }
            }
            Ok(lines)
        };
        assert_eq!(all(0).expect("lines").len(), 10_000);
        assert_eq!(all(0).expect("lines")[7_000..][..2], [&b"102000\t2000\n"[..], b"\t2001\n"]);
        assert!(all(1).expect("none").is_empty());
        assert_eq!(all(2).expect("lines"), [long.as_bytes(), long.as_bytes()]);
        let good = std::fs::read(&path).expect("bytes");
        let read = |buffer: &mut [u8], at: u64| {
            buffer.copy_from_slice(&good[at as usize..][..buffer.len()]);
            Ok(())
        };
        let places = Places::read(size, 3, &read).expect("places");
        let own = places.of(2).into_iter().flat_map(|(from, to)| &good[from as usize..to as usize]);
        let alone: Vec<u8> = own.copied().chain(places.end_of(2)).collect();
        let single = folder.path().join("single");
        std::fs::write(&single, alone).expect("it is written");
        let mut single = parts(&single, 1, 0).expect("parts");
        assert!(single.len() == 2 && single[1].advance().expect("a line"));
        assert_eq!(single[1].line().text(), long.as_bytes());
        for at in (0..good.len()).step_by(good.len() / 300) {
            let mut bad = good.clone();
            bad[at] ^= 0x10;
            std::fs::write(&path, &bad).expect("it is written");
            assert!((0..3).any(|part| all(part).is_err()), "a flipped bit at {at} is not seen");
        }
        std::fs::write(&path, &good[..good.len() - 5]).expect("it is written");
        assert!(all(0).is_err());
    }
}
