//! An external sort of lines, for lists that may not fit in memory.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Lines, Seek, Write};

/// Collects lines, and spills them to unnamed temporary files in sorted runs.
pub(crate) struct Sorter {
    run_bytes: usize,
    lines: Vec<String>,
    bytes: usize,
    runs: Vec<Lines<BufReader<File>>>,
}

impl Sorter {
    /// Creates a sorter that keeps about `run_bytes` in memory.
    pub fn new(run_bytes: usize) -> Sorter {
        Sorter { run_bytes, lines: Vec::new(), bytes: 0, runs: Vec::new() }
    }

    /// Adds a line, which has no line break.
    pub fn push(&mut self, line: String) -> io::Result<()> {
        self.bytes += line.capacity();
        self.lines.push(line);
        if self.bytes >= self.run_bytes { self.spill() } else { Ok(()) }
    }

    fn spill(&mut self) -> io::Result<()> {
        self.lines.sort_unstable();
        let mut file = BufWriter::new(tempfile::tempfile()?);
        for line in self.lines.drain(..) {
            writeln!(file, "{line}")?;
        }
        let mut file = file.into_inner().map_err(io::IntoInnerError::into_error)?;
        file.rewind()?;
        self.runs.push(BufReader::new(file).lines());
        self.bytes = 0;
        Ok(())
    }

    pub fn finish(mut self) -> io::Result<SortedLines> {
        if !self.lines.is_empty() {
            self.spill()?;
        }
        let mut sorted = SortedLines { runs: self.runs, heads: BinaryHeap::new() };
        for run in 0..sorted.runs.len() {
            sorted.advance(run)?;
        }
        Ok(sorted)
    }
}

/// A merge of sorted runs.
pub(crate) struct SortedLines {
    runs: Vec<Lines<BufReader<File>>>,
    /// The next line of each run that has one.
    heads: BinaryHeap<Reverse<(String, usize)>>,
}

impl SortedLines {
    fn advance(&mut self, run: usize) -> io::Result<()> {
        let line = self.runs[run].next().transpose()?;
        self.heads.extend(line.map(|line| Reverse((line, run))));
        Ok(())
    }
}

impl Iterator for SortedLines {
    type Item = io::Result<String>;

    fn next(&mut self) -> Option<io::Result<String>> {
        let Reverse((line, run)) = self.heads.pop()?;
        Some(self.advance(run).map(|()| line))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merges_spilled_runs_in_order() {
        let mut lines: Vec<String> = (0..500).map(|i| format!("{}", i * 7_919 % 331)).collect();
        let mut sorter = Sorter::new(256);
        for line in &lines {
            sorter.push(line.clone()).unwrap();
        }
        assert!(sorter.runs.len() > 2);
        lines.sort();
        let sorted = sorter.finish().unwrap().collect::<io::Result<Vec<_>>>();
        assert_eq!(sorted.unwrap(), lines);
    }
}
