//! A stable k-way merge of sorted parts. Equal keys keep their part and line order, so the result
//! does not depend on the number of spills.

use crate::runs::{Line, Part, Writer, parts};
use crate::sorter::first_bytes;
use std::io;
use std::path::{Path, PathBuf};

/// The maximum fan-in. Each open part needs a file and two buffers.
const AT_ONCE: usize = 64;

/// An error while reading intermediate data.
#[derive(Debug)]
pub struct Bad {
    /// The map whose output is bad; `None` for one of the reducer's own files.
    pub map: Option<u32>,
    /// The underlying error.
    pub error: io::Error,
}

/// A merge input, positioned at its current line.
struct Source {
    part: Part,
    map: Option<u32>,
    first: u64,
    over: bool,
}

impl Source {
    fn advance(&mut self) -> Result<(), Bad> {
        let more = self.part.advance().map_err(|error| Bad { map: self.map, error })?;
        self.over = !more;
        self.first = if more { first_bytes(self.part.line().rank()) } else { u64::MAX };
        Ok(())
    }
}

/// A sorted stream of the lines of several parts.
pub struct Merge {
    sources: Vec<Source>,
    /// A loser tree: index 0 holds the winner, and every other node the loser of its match.
    tree: Vec<usize>,
    begun: bool,
}

impl Merge {
    fn of(parts: Vec<(Option<u32>, Part)>) -> Result<Merge, Bad> {
        let mut sources = Vec::new();
        for (map, part) in parts {
            let mut source = Source { part, map, first: 0, over: false };
            source.advance()?;
            sources.push(source);
        }
        // The sentinel `usize::MAX` wins every match, so it moves up until real sources replace it.
        let mut merge = Merge { tree: vec![usize::MAX; sources.len()], sources, begun: false };
        for source in (0..merge.sources.len()).rev() {
            merge.play(source);
        }
        Ok(merge)
    }

    /// Returns whether the line of source `a` sorts before that of `b`.
    fn before(&self, a: usize, b: usize) -> bool {
        let (Some(x), Some(y)) = (self.sources.get(a), self.sources.get(b)) else {
            return a == usize::MAX;
        };
        if x.over || y.over {
            return !x.over;
        }
        let keys = || x.part.line().rank().cmp(y.part.line().rank()).then(a.cmp(&b));
        x.first.cmp(&y.first).then_with(keys).is_lt()
    }

    /// Replays a source's matches from its leaf to the root.
    fn play(&mut self, source: usize) {
        let (mut winner, mut at) = (source, (source + self.sources.len()) / 2);
        while at > 0 {
            if self.before(self.tree[at], winner) {
                std::mem::swap(&mut winner, &mut self.tree[at]);
            }
            at /= 2;
        }
        self.tree[0] = winner;
    }

    /// Returns the next line in order.
    pub fn next_line(&mut self) -> Result<Option<Line<'_>>, Bad> {
        let Some(winner) = self.tree.first().copied() else { return Ok(None) };
        if self.begun {
            self.sources[winner].advance()?;
            self.play(winner);
        }
        self.begun = true;
        let source = &self.sources[self.tree[0]];
        Ok((!source.over).then(|| source.part.line()))
    }
}

/// One partition of a map's output.
pub struct Sorted {
    /// The file.
    pub path: PathBuf,
    /// The number of partitions in the file.
    pub reduces: u32,
    /// The partition to read.
    pub part: u32,
}

/// Merges one reducer's partition of all map outputs. Beyond the maximum fan-in, intermediate
/// passes write to files in `folder`.
pub fn merge(maps: &[Sorted], folder: &Path) -> Result<Merge, Bad> {
    let mut all = Groups { open: Vec::new(), files: Vec::new(), folder };
    for (number, of) in (0..).zip(maps) {
        let map = Some(number);
        for part in parts(&of.path, of.reduces, of.part).map_err(|error| Bad { map, error })? {
            all.add(map, part)?;
        }
    }
    let mut level = 0;
    while !all.files.is_empty() {
        all.close()?;
        let inner = folder.join(format!("level-{level}"));
        std::fs::create_dir(&inner).map_err(own)?;
        let mut next = Groups { open: Vec::new(), files: Vec::new(), folder: &inner };
        for file in &all.files {
            for part in parts(file, 1, 0).map_err(own)? {
                next.add(None, part)?;
            }
        }
        (all.open, all.files) = (next.open, next.files);
        level += 1;
    }
    Merge::of(all.open)
}

fn own(error: io::Error) -> Bad {
    Bad { map: None, error }
}

/// One merge pass: the open parts, and the files already merged.
struct Groups<'a> {
    open: Vec<(Option<u32>, Part)>,
    files: Vec<PathBuf>,
    folder: &'a Path,
}

impl Groups<'_> {
    fn add(&mut self, map: Option<u32>, part: Part) -> Result<(), Bad> {
        if self.open.len() == AT_ONCE {
            self.close()?;
        }
        self.open.push((map, part));
        Ok(())
    }

    /// Merges the open parts into a file with one run and one partition.
    fn close(&mut self) -> Result<(), Bad> {
        let path = self.folder.join(format!("group-{}", self.files.len()));
        let mut merge = Merge::of(std::mem::take(&mut self.open))?;
        let mut writer = Writer::create(&path, 1).map_err(own)?;
        while let Some(line) = merge.next_line()? {
            writer.put(0, line).map_err(own)?;
        }
        writer.end_run().and_then(|()| writer.finish()).map_err(own)?;
        self.files.push(path);
        Ok(())
    }
}
