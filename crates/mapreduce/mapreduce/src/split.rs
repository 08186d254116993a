//! Divides the input into splits, one per map task.

use serde::{Deserialize, Serialize};

/// Maximum map tasks per job.
pub const MAPS_MAX: usize = 10_000;
/// Maximum input files per job. The plan lists each, and every task reads the plan.
pub const FILES_MAX: usize = 100_000;
/// The target parallelism for small inputs. It is a constant so that all backends create the same
/// tasks.
const TARGET_SPLITS: u64 = 8;
/// Replaces `TARGET_SPLITS` when the mapper restarts for each file, which costs more than starting extra
/// tasks.
const TARGET_SPLITS_PER_FILE: u64 = 64;

/// A file's compression format.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Compression {
    /// `.gz`
    Gzip,
    /// `.bz2`
    Bzip2,
    /// `.zst`
    Zstd,
    /// An unsupported format.
    Unknown,
}

impl Compression {
    /// Detects the format from the file extension. Returns `None` if the file is uncompressed.
    pub fn from_path(path: &str) -> Option<Compression> {
        let name = path.rsplit('/').next().unwrap_or(path);
        match name.rsplit_once('.')?.1 {
            "gz" => Some(Compression::Gzip),
            "bz2" => Some(Compression::Bzip2),
            "zst" => Some(Compression::Zstd),
            "xz" | "lz4" | "snappy" | "deflate" | "lzo" | "lzma" | "br" => {
                Some(Compression::Unknown)
            }
            _ => None,
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InputFile {
    /// The path or URL.
    pub path: String,
    /// The size.
    pub bytes: u64,
    /// An object's ETag, which detects overwrites.
    pub etag: Option<String>,
}

impl InputFile {
    /// Returns whether the file is splittable.
    fn is_splittable(&self) -> bool {
        Compression::from_path(&self.path).is_none()
    }

    /// Cuts the file into pieces of `size` bytes; the last may be 10% larger. An empty file yields
    /// one piece too, since a mapper may print without input.
    fn ranges(&self, size: u64) -> impl Iterator<Item = FileRange> {
        let max_size = if self.is_splittable() { size.saturating_add(size / 10) } else { u64::MAX };
        let mut next = Some(0);
        std::iter::from_fn(move || {
            let start = next.take()?;
            let end = if self.bytes - start > max_size { start + size } else { self.bytes };
            next = Some(end).filter(|end| *end < self.bytes);
            Some(FileRange { path: self.path.clone(), start, end, etag: self.etag.clone() })
        })
    }
}

/// A byte range of a file. It owns the lines that start in it.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct FileRange {
    pub path: String,
    /// The first byte.
    pub start: u64,
    /// The end offset, exclusive.
    pub end: u64,
    /// An object's ETag, which detects overwrites.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "tag")]
    pub etag: Option<String>,
}

impl FileRange {
    fn bytes(&self) -> u64 {
        self.end - self.start
    }
}

/// The input of one map task, in order: a piece of a file, or several small files. No line spans
/// two pieces.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
#[serde(transparent)]
pub struct InputSplit(pub Vec<FileRange>);

impl InputSplit {
    /// Returns the total size.
    pub fn bytes(&self) -> u64 {
        self.0.iter().map(FileRange::bytes).fold(0, u64::saturating_add)
    }

    /// Returns the only piece, if there is exactly one.
    pub fn single_range(&self) -> Option<&FileRange> {
        if let [piece] = &self.0[..] { Some(piece) } else { None }
    }
}

/// Limits for packing small files into one split.
struct PackLimits {
    /// Maximum bytes.
    size: u64,
    /// A fixed weight per file, equal to the average file size, so that neither many empty files
    /// nor a few large ones make a task a straggler.
    file_weight: u64,
    /// Maximum total weight.
    max_weight: u64,
}

impl PackLimits {
    /// Computes the limits for splits of `size` bytes.
    fn new(sources: &[InputFile], total_bytes: u64, size: u64, target_splits: u64) -> PackLimits {
        let file_weight = (total_bytes / (sources.len() as u64).max(1)).max(1);
        let weight = file_weight.saturating_mul(sources.len() as u64).saturating_add(total_bytes);
        PackLimits { size, file_weight, max_weight: weight.div_ceil(target_splits) }
    }

    /// Packs consecutive pieces into splits. Returns `None` if that exceeds [`MAPS_MAX`].
    fn pack(&self, pieces: impl Iterator<Item = FileRange>) -> Option<Vec<InputSplit>> {
        let mut splits = Vec::<InputSplit>::new();
        let mut bytes = 0u64;
        let mut weight = 0u64;
        for piece in pieces {
            bytes = bytes.saturating_add(piece.bytes());
            weight = weight.saturating_add(piece.bytes()).saturating_add(self.file_weight);
            let fits = bytes <= self.size && weight <= self.max_weight;
            if let Some(last) = splits.last_mut().filter(|_| fits) {
                last.0.push(piece);
                continue;
            }
            if splits.len() == MAPS_MAX {
                return None;
            }
            (bytes, weight) = (piece.bytes(), piece.bytes().saturating_add(self.file_weight));
            splits.push(InputSplit(vec![piece]));
        }
        Some(splits)
    }
}

/// Cuts large files and packs small ones into splits of `size` bytes (0 for the default). The size
/// grows as needed to stay within [`MAPS_MAX`]. `per_file` means that the mapper restarts for each
/// file.
pub fn plan_splits(
    sources: &[InputFile],
    size: u64,
    per_file: bool,
) -> Result<Vec<InputSplit>, String> {
    if sources.len() > FILES_MAX {
        return Err(format!(
            "the input has {} files; a job reads at most {FILES_MAX}: concatenate them, for \
             example with cat",
            sources.len()
        ));
    }
    let total_bytes = sources.iter().fold(0, |sum: u64, source| sum.saturating_add(source.bytes));
    let mut limits = match size {
        0 => {
            let target_splits = if per_file { TARGET_SPLITS_PER_FILE } else { TARGET_SPLITS };
            PackLimits::new(
                sources,
                total_bytes,
                (total_bytes / TARGET_SPLITS).clamp(4 << 20, 32 << 20),
                target_splits,
            )
        }
        // Honor an explicit size, even if it limits parallelism.
        size => PackLimits { size, file_weight: 0, max_weight: u64::MAX },
    };
    loop {
        let pieces = sources.iter().flat_map(|source| source.ranges(limits.size));
        if let Some(splits) = limits.pack(pieces) {
            return Ok(splits);
        }
        limits.size = limits.size.saturating_mul(2);
        limits.max_weight = limits.max_weight.saturating_mul(2);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(bytes: u64, splits: bool) -> InputFile {
        InputFile { path: if splits { "a.b/f" } else { "a/f.gz" }.into(), bytes, etag: None }
    }

    /// Returns the start and end offsets of each split's ranges.
    fn bounds(sources: &[InputFile], size: u64) -> Vec<Vec<(u64, u64)>> {
        let splits = plan_splits(sources, size, false).unwrap();
        splits.iter().map(|split| split.0.iter().map(|s| (s.start, s.end)).collect()).collect()
    }

    #[test]
    fn files_are_split_without_small_remainders() {
        let sources = [source(109, true), source(250, true), source(250, false), source(0, true)];
        let expected = [(0, 109), (0, 100), (100, 200), (200, 250), (0, 250), (0, 0)];
        assert_eq!(bounds(&sources, 100), expected.map(|piece| vec![piece]));
        let median = |bytes| plan_splits(&[source(bytes, true)], 0, false).unwrap().len();
        assert_eq!([1 << 20, 12 << 20, 64 << 20, 1 << 30].map(median), [1, 3, 8, 32]);
    }

    #[test]
    fn small_files_share_splits() {
        let sources = [60, 40, 1, 250, 0, 50].map(|bytes| source(bytes, true));
        let expected = [
            vec![(0, 60), (0, 40)],
            vec![(0, 1)],
            vec![(0, 100)],
            vec![(100, 200)],
            vec![(200, 250), (0, 0), (0, 50)],
        ];
        assert_eq!(bounds(&sources, 100), expected);
        // With the default size, even empty files are spread over several splits to use several
        // cores.
        let shared_by = |count, bytes, per_file| {
            let splits = plan_splits(&vec![source(bytes, true); count], 0, per_file).unwrap();
            let files = splits.iter().map(|split| split.0.len());
            (splits.len(), files.max().unwrap_or(0))
        };
        let shared = |count, bytes| shared_by(count, bytes, false);
        assert_eq!([3, 8].map(|count| shared(count, 9)), [(3, 1), (8, 1)]);
        assert_eq!([0, 140].map(|bytes| shared(8_000, bytes)), [(8, 1_000); 2]);
        assert_eq!(shared(8_000, 1 << 20), (250, 32));
        assert_eq!([60, 8_000].map(|count| shared_by(count, 140, true)), [(60, 1), (64, 125)]);
    }

    #[test]
    fn split_and_file_counts_are_limited() {
        let splits = plan_splits(&[source(u64::MAX, true), source(5, true)], 1, false).unwrap();
        assert!(splits.len() <= MAPS_MAX && splits.len() > MAPS_MAX / 3, "{}", splits.len());
        let sources = vec![source(1 << 30, true); MAPS_MAX + 1];
        assert!(plan_splits(&sources, 0, false).unwrap().len() <= MAPS_MAX);
        let sources = vec![source(1, true); FILES_MAX + 1];
        assert!(plan_splits(&sources, 0, false).expect_err("too many").contains("100001 files"));
    }
}
