//! The sizes of a volume's upper directories, which tell where it grows. Has no I/O.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// A deeper directory counts for its ancestor at this depth.
const DEPTH_MAX: usize = 3;
const DIRECTORIES_MAX: usize = 2_000;

#[derive(Default)]
pub(super) struct DirectorySizes(BTreeMap<PathBuf, u64>);

impl DirectorySizes {
    /// Adds the bytes of the files in a directory, which is relative to the volume.
    pub fn add(&mut self, directory: &Path, bytes: u64) {
        let ancestor = PathBuf::from_iter(directory.components().take(DEPTH_MAX));
        if self.0.len() < DIRECTORIES_MAX || self.0.contains_key(&ancestor) {
            *self.0.entry(ancestor).or_default() += bytes;
        }
    }

    /// Returns the directory that has grown most, unless there are too many to tell.
    pub fn grown_most_since(&self, before: &DirectorySizes) -> Option<String> {
        if self.0.len().max(before.0.len()) >= DIRECTORIES_MAX {
            return None;
        }

        let growths = self.0.iter().map(|(path, bytes)| {
            (bytes.saturating_sub(before.0.get(path).copied().unwrap_or(0)), path)
        });
        let (_, path) = growths.max().filter(|(growth, _)| *growth > 0)?;
        Some(if path.as_os_str().is_empty() { ".".into() } else { path.display().to_string() })
    }
}
