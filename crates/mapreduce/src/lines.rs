//! Line handling. Input lines end with LF, CR LF or a lone CR; output lines end with LF.

use memchr::{memchr, memchr_iter, memchr2, memrchr};

/// The UTF-8 byte order mark (BOM), which is not part of the first line.
const MARK: &[u8] = b"\xef\xbb\xbf";

/// Appends `bytes` with line endings normalized to LF. `after_cr` means the previous chunk ended
/// with a CR, so a leading LF is skipped.
fn with_lf(after_cr: &mut bool, mut bytes: &[u8], out: &mut Vec<u8>) {
    if bytes.is_empty() {
        return;
    }
    if std::mem::take(after_cr) && bytes[0] == b'\n' {
        bytes = &bytes[1..];
    }
    while let Some(at) = memchr(b'\r', bytes) {
        out.extend_from_slice(&bytes[..at]);
        out.push(b'\n');
        bytes = &bytes[at + 1..];
        match bytes.first() {
            Some(b'\n') => bytes = &bytes[1..],
            Some(_) => {}
            None => *after_cr = true,
        }
    }
    out.extend_from_slice(bytes);
}

/// Splits a chunked stream into lines.
#[derive(Default)]
pub struct Lines {
    held: Vec<u8>,
    /// Bytes of `held` already returned.
    given: usize,
    /// Bytes of `held` already scanned for a line ending.
    seen: usize,
    after_cr: bool,
}

impl Lines {
    /// Buffers the next chunk.
    pub fn push(&mut self, bytes: &[u8]) {
        self.held.drain(..self.given);
        self.seen -= self.given;
        self.given = 0;
        with_lf(&mut self.after_cr, bytes, &mut self.held);
    }

    /// Calls `to` for each line that ends in this chunk, without the terminator. Most lines are not
    /// copied.
    pub fn each<E>(
        &mut self,
        mut bytes: &[u8],
        to: &mut dyn FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        if self.after_cr || memchr(b'\r', bytes).is_some() {
            self.push(bytes);
            while let Some(line) = self.next_line() {
                to(line)?;
            }
            return Ok(());
        }
        if self.open() > 0 {
            let end = memchr(b'\n', bytes).map_or(bytes.len(), |end| end + 1);
            let (first, rest) = bytes.split_at(end);
            self.push(first);
            if let Some(line) = self.next_line() {
                to(line)?;
            }
            bytes = rest;
        }
        let mut begin = 0;
        for end in memchr_iter(b'\n', bytes) {
            to(&bytes[begin..end])?;
            begin = end + 1;
        }
        self.push(&bytes[begin..]);
        Ok(())
    }

    /// Returns the next complete line, without its terminator.
    pub fn next_line(&mut self) -> Option<&[u8]> {
        let Some(at) = memchr(b'\n', &self.held[self.seen..]) else {
            self.seen = self.held.len();
            return None;
        };
        let (from, to) = (self.given, self.seen + at);
        self.given = to + 1;
        self.seen = self.given;
        Some(&self.held[from..to])
    }

    /// Returns the length of the incomplete line.
    pub fn open(&self) -> usize {
        self.held.len() - self.given
    }

    /// Returns the unterminated last line at the end of the stream, if any.
    pub fn last_line(&mut self) -> Option<&[u8]> {
        let from = std::mem::replace(&mut self.given, self.held.len());
        self.seen = self.given;
        (from < self.held.len()).then(|| &self.held[from..])
    }
}

/// A split reader's state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Place {
    /// In a line that started before the split.
    Before,
    /// At the end of that line.
    Between,
    /// Inside the split.
    Within,
    /// Past the end, finishing the last line that started in the split.
    Last,
    /// All of the split's lines have been read.
    Done,
}

/// Extracts from a file the lines that start in a split.
pub struct Cut {
    at: u64,
    end: u64,
    place: Place,
    after_cr: bool,
    /// Whether the current line is unterminated.
    open: bool,
    /// Whether the file starts with a BOM.
    marked: bool,
}

impl Cut {
    /// Creates a reader for the lines that start in `start..end`.
    pub fn new(start: u64, end: u64) -> Cut {
        // Read the preceding byte to learn whether a line starts at `start`.
        let place = if start == 0 { Place::Within } else { Place::Before };
        Cut { at: start.saturating_sub(1), end, place, after_cr: false, open: false, marked: false }
    }

    /// Returns the file offset of the next byte to supply.
    pub fn at(&self) -> u64 {
        self.at
    }

    /// Consumes the next chunk and appends the split's lines to `out`. Returns `false` when the
    /// split is complete. A file's first chunk must hold at least three bytes, unless the file is
    /// shorter.
    pub fn take(&mut self, mut bytes: &[u8], out: &mut Vec<u8>) -> bool {
        if self.at == 0 && self.place == Place::Within && bytes.starts_with(MARK) {
            (bytes, self.marked) = (self.skip(bytes, MARK.len()), true);
            if self.at >= self.end {
                self.place = Place::Last;
            }
        }
        while !bytes.is_empty() && self.place != Place::Done {
            bytes = self.step(bytes, out);
        }
        self.place != Place::Done
    }

    /// Works like `take`, but prefixes each line with its file offset and a tab.
    pub fn take_with_offsets(&mut self, bytes: &[u8], out: &mut Vec<u8>) -> bool {
        for line in bytes.split_inclusive(|byte| matches!(byte, b'\r' | b'\n')) {
            let (begins, from) = ((!self.open).then_some(self.at), out.len());
            self.take(line, out);
            // The first line's offset is 0, even after a BOM.
            let first = |at: u64| if self.marked && at <= MARK.len() as u64 { 0 } else { at };
            if let Some(at) = begins.filter(|_| out.len() > from) {
                out.splice(from..from, format!("{}\t", first(at)).into_bytes());
            }
        }
        self.place != Place::Done
    }

    fn skip<'a>(&mut self, bytes: &'a [u8], count: usize) -> &'a [u8] {
        self.at += count as u64;
        &bytes[count..]
    }

    /// Advances to the next state or the end of `bytes`.
    fn step<'a>(&mut self, bytes: &'a [u8], out: &mut Vec<u8>) -> &'a [u8] {
        match self.place {
            Place::Before => match memchr2(b'\r', b'\n', bytes) {
                Some(end) => {
                    self.after_cr = bytes[end] == b'\r';
                    self.place = Place::Between;
                    self.skip(bytes, end + 1)
                }
                None => self.skip(bytes, bytes.len()),
            },
            Place::Between => {
                let second = std::mem::take(&mut self.after_cr) && bytes[0] == b'\n';
                let bytes = self.skip(bytes, usize::from(second));
                self.place = if self.at < self.end { Place::Within } else { Place::Done };
                bytes
            }
            Place::Within => {
                let left = usize::try_from(self.end - self.at).unwrap_or(usize::MAX);
                let (own, _) = bytes.split_at(left.min(bytes.len()));
                with_lf(&mut self.after_cr, own, out);
                if let Some(last) = own.last() {
                    self.open = !matches!(last, b'\r' | b'\n');
                }
                let bytes = self.skip(bytes, own.len());
                if self.at == self.end {
                    self.place = if self.open { Place::Last } else { Place::Done };
                }
                bytes
            }
            Place::Last => {
                let end = memchr2(b'\r', b'\n', bytes);
                out.extend_from_slice(&bytes[..end.unwrap_or(bytes.len())]);
                self.open = end.is_none();
                if end.is_some() {
                    out.push(b'\n');
                    self.place = Place::Done;
                }
                self.skip(bytes, end.map_or(bytes.len(), |end| end + 1))
            }
            Place::Done => &[],
        }
    }

    /// Terminates the last line at the end of the file.
    pub fn finish(&mut self, out: &mut Vec<u8>) {
        if std::mem::take(&mut self.open) {
            out.push(b'\n');
        }
        self.place = Place::Done;
    }
}

/// Converts lines to key-value pairs: replaces the first separator with a tab, or appends a tab if
/// there is none.
pub struct Pairs {
    separator: u8,
    lines: Lines,
    pairs: Vec<u8>,
}

impl Pairs {
    /// Creates a converter for keys that end at `separator`.
    pub fn new(separator: u8) -> Pairs {
        Pairs { separator, lines: Lines::default(), pairs: Vec::new() }
    }

    /// Consumes a chunk and passes the completed lines to `to`.
    pub fn take<E>(
        &mut self,
        bytes: &[u8],
        to: &mut dyn FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        self.pairs.clear();
        self.lines.each(bytes, &mut |line| {
            let end = memchr(self.separator, line).unwrap_or(line.len());
            self.pairs.extend_from_slice(&line[..end]);
            self.pairs.push(b'\t');
            self.pairs.extend_from_slice(line.get(end + 1..).unwrap_or_default());
            self.pairs.push(b'\n');
            Ok(())
        })?;
        to(&self.pairs)
    }
}

/// Formats output lines as Hadoop does: LF endings, and a trailing tab on any line without a tab.
#[derive(Default)]
pub struct Tabs {
    after_cr: bool,
    /// For an unterminated line, whether it contains a tab.
    open: Option<bool>,
    held: Vec<u8>,
}

impl Tabs {
    /// Formats a chunk and appends it to `out`.
    pub fn take(&mut self, bytes: &[u8], out: &mut Vec<u8>) {
        let mut held = std::mem::take(&mut self.held);
        held.clear();
        with_lf(&mut self.after_cr, bytes, &mut held);
        let whole = memrchr(b'\n', &held).map_or(0, |last| last + 1);
        let (mut lines, rest) = held.split_at(whole);
        while let Some(end) = memchr(b'\n', lines) {
            let (line, others) = lines.split_at(end);
            let tab = self.open.take() == Some(true) || memchr(b'\t', line).is_some();
            out.extend_from_slice(line);
            out.extend_from_slice(if tab { b"\n" } else { b"\t\n" });
            lines = &others[1..];
        }
        if !rest.is_empty() {
            out.extend_from_slice(rest);
            self.open = Some(self.open == Some(true) || memchr(b'\t', rest).is_some());
        }
        self.held = held;
    }

    /// Terminates the last line at the end of the stream.
    pub fn finish(&mut self, out: &mut Vec<u8>) {
        if let Some(tab) = self.open.take() {
            out.extend_from_slice(if tab { b"\n" } else { b"\t\n" });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    /// The contract in a few slow lines.
    fn naive(text: &[u8]) -> Vec<Vec<u8>> {
        let text = text.strip_prefix(MARK).unwrap_or(text);
        let (mut lines, mut line, mut at) = (Vec::new(), Vec::new(), 0);
        while at < text.len() {
            match text[at] {
                b'\r' if text.get(at + 1) == Some(&b'\n') => {}
                b'\r' | b'\n' => lines.push(std::mem::take(&mut line)),
                byte => line.push(byte),
            }
            at += 1;
        }
        lines.extend(Some(line).filter(|line| !line.is_empty()));
        lines
    }

    fn joined(lines: &[Vec<u8>], end: impl Fn(&[u8]) -> &'static [u8]) -> Vec<u8> {
        lines.iter().flat_map(|line| [&line[..], end(line)].concat()).collect()
    }

    fn texts() -> impl Strategy<Value = Vec<u8>> {
        let pieces = prop::sample::select(vec![
            &b"\r"[..],
            b"\n",
            b"\r\n",
            b"a",
            b"bc\tde",
            b"\t",
            b"\xff\0",
            b"\xef\xbb\xbf",
        ]);
        vec(pieces, 0..12).prop_map(|pieces| pieces.concat())
    }

    proptest! {
        #[test]
        fn each_line_is_in_one_split(text in texts(), size in 1..9u64, piece in 3..7usize) {
            let mut all = Vec::new();
            let whole = text.len() as u64;
            let starts = (0..whole.max(1)).step_by(size as usize);
            for start in starts {
                let mut cut = Cut::new(start, (start + size).min(whole));
                let from = cut.at() as usize;
                let mut more = true;
                for bytes in text[from..].chunks(piece) {
                    prop_assert!(more || cut.place == Place::Done);
                    more = cut.take(bytes, &mut all);
                    if !more {
                        break;
                    }
                }
                cut.finish(&mut all);
            }
            prop_assert_eq!(all, joined(&naive(&text), |_| b"\n"));
        }

        #[test]
        fn offsets_are_where_lines_begin(text in texts(), size in 1..9u64, piece in 3..7usize) {
            let (mut all, whole) = (Vec::new(), text.len() as u64);
            for start in (0..whole).step_by(size as usize) {
                let mut cut = Cut::new(start, (start + size).min(whole));
                for bytes in text[cut.at() as usize..].chunks(piece) {
                    cut.take_with_offsets(bytes, &mut all);
                }
                cut.finish(&mut all);
            }
            let begins = |at: &usize| match text[..*at].last() {
                Some(b'\r') => text[*at] != b'\n',
                last => last.is_none_or(|last| *last == b'\n'),
            };
            let lines = (0..text.len()).filter(begins).zip(naive(&text));
            let line = |(at, line): (usize, Vec<u8>)| [format!("{at}\t").into_bytes(), line].concat();
            prop_assert_eq!(all, joined(&lines.map(line).collect::<Vec<_>>(), |_| b"\n"));
        }

        #[test]
        fn lines_and_tabs_do_not_depend_on_pieces(text in texts(), piece in 1..7usize) {
            // A mark within a stream is what a program has printed.
            let wanted = naive(&[&b"x\n"[..], &text].concat())[1..].to_vec();
            let (mut lines, mut got) = (Lines::default(), Vec::new());
            let (mut tabs, mut out) = (Tabs::default(), Vec::new());
            let (mut each, mut once) = (Lines::default(), Vec::new());
            for bytes in text.chunks(piece) {
                let mut take = |line: &[u8]| {
                    once.push(line.to_vec());
                    Ok::<_, ()>(())
                };
                each.each(bytes, &mut take).expect("it takes all");
                lines.push(bytes);
                while let Some(line) = lines.next_line() {
                    got.push(line.to_vec());
                }
                tabs.take(bytes, &mut out);
            }
            got.extend(lines.last_line().map(<[u8]>::to_vec));
            once.extend(each.last_line().map(<[u8]>::to_vec));
            prop_assert_eq!(&once, &wanted);
            tabs.finish(&mut out);
            prop_assert_eq!(&got, &wanted);
            let tab = |line: &[u8]| if line.contains(&b'\t') { &b"\n"[..] } else { b"\t\n" };
            prop_assert_eq!(out, joined(&wanted, tab));
        }
    }
}
