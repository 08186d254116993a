//! A stable k-way merge of sorted parts. Equal keys keep their part and line order, so the result
//! does not depend on the number of spills.

use crate::run_file::{PartitionReader, RunWriter, SortRecord, open_partition};
use crate::sorter::pack_key_prefix;
use std::io;
use std::path::{Path, PathBuf};

/// The maximum fan-in. Each open part needs a file and two buffers.
const MAX_FAN_IN: usize = 64;

/// An error while reading intermediate data.
#[derive(Debug)]
pub struct MergeError {
    /// The map whose output is bad; `None` for one of the reducer's own files.
    pub map: Option<u32>,
    /// The underlying error.
    pub error: io::Error,
}

/// A merge input, positioned at its current line.
struct MergeInput {
    part: PartitionReader,
    map: Option<u32>,
    key_prefix: u64,
    exhausted: bool,
}

impl MergeInput {
    fn advance(&mut self) -> Result<(), MergeError> {
        let has_more = self.part.advance().map_err(|error| MergeError { map: self.map, error })?;
        self.exhausted = !has_more;
        self.key_prefix =
            if has_more { pack_key_prefix(self.part.line().sort_key()) } else { u64::MAX };
        Ok(())
    }
}

/// A sorted stream of the lines of several parts.
pub struct Merger {
    sources: Vec<MergeInput>,
    /// A loser tree: index 0 holds the winner, and every other node the loser of its match.
    tree: Vec<usize>,
    started: bool,
}

impl Merger {
    fn new(parts: Vec<(Option<u32>, PartitionReader)>) -> Result<Merger, MergeError> {
        let mut sources = Vec::new();
        for (map, part) in parts {
            let mut source = MergeInput { part, map, key_prefix: 0, exhausted: false };
            source.advance()?;
            sources.push(source);
        }
        // The sentinel `usize::MAX` wins every match, so it moves up until real sources replace it.
        let mut merge = Merger { tree: vec![usize::MAX; sources.len()], sources, started: false };
        for source in (0..merge.sources.len()).rev() {
            merge.replay(source);
        }
        Ok(merge)
    }

    /// Returns whether the line of source `a` sorts before that of `b`.
    fn sorts_before(&self, a: usize, b: usize) -> bool {
        let (Some(x), Some(y)) = (self.sources.get(a), self.sources.get(b)) else {
            return a == usize::MAX;
        };
        if x.exhausted || y.exhausted {
            return !x.exhausted;
        }
        let keys = || x.part.line().sort_key().cmp(y.part.line().sort_key()).then(a.cmp(&b));
        x.key_prefix.cmp(&y.key_prefix).then_with(keys).is_lt()
    }

    /// Replays a source's matches from its leaf to the root.
    fn replay(&mut self, source: usize) {
        let mut winner = source;
        let mut node = (source + self.sources.len()) / 2;
        while node > 0 {
            if self.sorts_before(self.tree[node], winner) {
                std::mem::swap(&mut winner, &mut self.tree[node]);
            }
            node /= 2;
        }
        self.tree[0] = winner;
    }

    /// Returns the next line in order.
    pub fn next_line(&mut self) -> Result<Option<SortRecord<'_>>, MergeError> {
        let Some(winner) = self.tree.first().copied() else { return Ok(None) };
        if self.started {
            self.sources[winner].advance()?;
            self.replay(winner);
        }
        self.started = true;
        let source = &self.sources[self.tree[0]];
        Ok((!source.exhausted).then(|| source.part.line()))
    }
}

/// One partition of a map's output.
pub struct MapPartition {
    /// The file.
    pub path: PathBuf,
    /// The number of partitions in the file.
    pub reduces: u32,
    /// The partition to read.
    pub partition: u32,
}

/// Merges one reducer's partition of all map outputs. Beyond the maximum fan-in, intermediate
/// passes write to files in `dir`.
pub fn merge(maps: &[MapPartition], dir: &Path) -> Result<Merger, MergeError> {
    let mut pass = MergePass { open: Vec::new(), files: Vec::new(), dir };
    for (number, map_output) in (0..).zip(maps) {
        let map = Some(number);
        for part in open_partition(&map_output.path, map_output.reduces, map_output.partition)
            .map_err(|error| MergeError { map, error })?
        {
            pass.add(map, part)?;
        }
    }
    let mut level = 0;
    while !pass.files.is_empty() {
        pass.flush()?;
        let level_dir = dir.join(format!("level-{level}"));
        std::fs::create_dir(&level_dir).map_err(local_error)?;
        let mut next = MergePass { open: Vec::new(), files: Vec::new(), dir: &level_dir };
        for file in &pass.files {
            for part in open_partition(file, 1, 0).map_err(local_error)? {
                next.add(None, part)?;
            }
        }
        (pass.open, pass.files) = (next.open, next.files);
        level += 1;
    }
    Merger::new(pass.open)
}

fn local_error(error: io::Error) -> MergeError {
    MergeError { map: None, error }
}

/// One merge pass: the open parts, and the files already merged.
struct MergePass<'a> {
    open: Vec<(Option<u32>, PartitionReader)>,
    files: Vec<PathBuf>,
    dir: &'a Path,
}

impl MergePass<'_> {
    fn add(&mut self, map: Option<u32>, part: PartitionReader) -> Result<(), MergeError> {
        if self.open.len() == MAX_FAN_IN {
            self.flush()?;
        }
        self.open.push((map, part));
        Ok(())
    }

    /// Merges the open parts into a file with one run and one partition.
    fn flush(&mut self) -> Result<(), MergeError> {
        let path = self.dir.join(format!("group-{}", self.files.len()));
        let mut merge = Merger::new(std::mem::take(&mut self.open))?;
        let mut writer = RunWriter::create(&path, 1).map_err(local_error)?;
        while let Some(line) = merge.next_line()? {
            writer.put(0, line).map_err(local_error)?;
        }
        writer.end_run().and_then(|()| writer.finish()).map_err(local_error)?;
        self.files.push(path);
        Ok(())
    }
}
