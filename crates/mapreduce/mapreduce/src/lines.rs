//! Line handling. Input lines end with LF, CR LF or a lone CR; output lines end with LF.

use memchr::{memchr, memchr_iter, memchr2, memrchr};

/// The UTF-8 byte order mark (BOM), which is not part of the first line.
const UTF8_BOM: &[u8] = b"\xef\xbb\xbf";

/// Appends `bytes` with line endings normalized to LF. `after_cr` means the previous chunk ended
/// with a CR, so a leading LF is skipped.
fn normalize_newlines(after_cr: &mut bool, mut bytes: &[u8], out: &mut Vec<u8>) {
    if bytes.is_empty() {
        return;
    }
    if std::mem::take(after_cr) && bytes[0] == b'\n' {
        bytes = &bytes[1..];
    }
    while let Some(pos) = memchr(b'\r', bytes) {
        out.extend_from_slice(&bytes[..pos]);
        out.push(b'\n');
        bytes = &bytes[pos + 1..];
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
pub struct LineSplitter {
    buffer: Vec<u8>,
    /// Bytes of `buffer` already returned.
    consumed: usize,
    /// Bytes of `buffer` already scanned for a line ending.
    scanned: usize,
    after_cr: bool,
}

impl LineSplitter {
    /// Buffers the next chunk.
    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.drain(..self.consumed);
        self.scanned -= self.consumed;
        self.consumed = 0;
        normalize_newlines(&mut self.after_cr, bytes, &mut self.buffer);
    }

    /// Calls `on_line` for each line that ends in this chunk, without the terminator. Most lines
    /// are not copied.
    pub fn for_each_line<E>(
        &mut self,
        mut bytes: &[u8],
        on_line: &mut dyn FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        if self.after_cr || memchr(b'\r', bytes).is_some() {
            self.push(bytes);
            while let Some(line) = self.next_line() {
                on_line(line)?;
            }
            return Ok(());
        }
        if self.partial_len() > 0 {
            let end = memchr(b'\n', bytes).map_or(bytes.len(), |end| end + 1);
            let (first, rest) = bytes.split_at(end);
            self.push(first);
            if let Some(line) = self.next_line() {
                on_line(line)?;
            }
            bytes = rest;
        }
        let mut start = 0;
        for end in memchr_iter(b'\n', bytes) {
            on_line(&bytes[start..end])?;
            start = end + 1;
        }
        self.push(&bytes[start..]);
        Ok(())
    }

    /// Returns the next complete line, without its terminator.
    pub fn next_line(&mut self) -> Option<&[u8]> {
        let Some(pos) = memchr(b'\n', &self.buffer[self.scanned..]) else {
            self.scanned = self.buffer.len();
            return None;
        };
        let from = self.consumed;
        let to = self.scanned + pos;
        self.consumed = to + 1;
        self.scanned = self.consumed;
        Some(&self.buffer[from..to])
    }

    /// Returns the length of the incomplete line.
    pub fn partial_len(&self) -> usize {
        self.buffer.len() - self.consumed
    }

    /// Returns the unterminated last line at the end of the stream, if any.
    pub fn last_line(&mut self) -> Option<&[u8]> {
        let from = std::mem::replace(&mut self.consumed, self.buffer.len());
        self.scanned = self.consumed;
        (from < self.buffer.len()).then(|| &self.buffer[from..])
    }
}

/// A split reader's state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ReaderState {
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
pub struct SplitReader {
    offset: u64,
    end: u64,
    state: ReaderState,
    after_cr: bool,
    /// Whether the current line is unterminated.
    in_line: bool,
    /// Whether the file starts with a BOM.
    has_bom: bool,
}

impl SplitReader {
    /// Creates a reader for the lines that start in `start..end`.
    pub fn new(start: u64, end: u64) -> SplitReader {
        // Read the preceding byte to learn whether a line starts at `start`.
        let state = if start == 0 { ReaderState::Within } else { ReaderState::Before };
        SplitReader {
            offset: start.saturating_sub(1),
            end,
            state,
            after_cr: false,
            in_line: false,
            has_bom: false,
        }
    }

    /// Returns the file offset of the next byte to supply.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Consumes the next chunk and appends the split's lines to `out`. Returns `false` when the
    /// split is complete. A file's first chunk must hold at least three bytes, unless the file is
    /// shorter.
    pub fn feed(&mut self, mut bytes: &[u8], out: &mut Vec<u8>) -> bool {
        if self.offset == 0 && self.state == ReaderState::Within && bytes.starts_with(UTF8_BOM) {
            (bytes, self.has_bom) = (self.skip(bytes, UTF8_BOM.len()), true);
            if self.offset >= self.end {
                self.state = ReaderState::Last;
            }
        }
        while !bytes.is_empty() && self.state != ReaderState::Done {
            bytes = self.step(bytes, out);
        }
        self.state != ReaderState::Done
    }

    /// Works like `feed`, but prefixes each line with its file offset and a tab.
    pub fn feed_with_offsets(&mut self, bytes: &[u8], out: &mut Vec<u8>) -> bool {
        for line in bytes.split_inclusive(|byte| matches!(byte, b'\r' | b'\n')) {
            let begins = (!self.in_line).then_some(self.offset);
            let from = out.len();
            self.feed(line, out);
            // The first line's offset is 0, even after a BOM.
            let reported_offset =
                |pos: u64| if self.has_bom && pos <= UTF8_BOM.len() as u64 { 0 } else { pos };
            if let Some(pos) = begins.filter(|_| out.len() > from) {
                out.splice(from..from, format!("{}\t", reported_offset(pos)).into_bytes());
            }
        }
        self.state != ReaderState::Done
    }

    fn skip<'a>(&mut self, bytes: &'a [u8], count: usize) -> &'a [u8] {
        self.offset += count as u64;
        &bytes[count..]
    }

    /// Advances to the next state or the end of `bytes`.
    fn step<'a>(&mut self, bytes: &'a [u8], out: &mut Vec<u8>) -> &'a [u8] {
        match self.state {
            ReaderState::Before => match memchr2(b'\r', b'\n', bytes) {
                Some(end) => {
                    self.after_cr = bytes[end] == b'\r';
                    self.state = ReaderState::Between;
                    self.skip(bytes, end + 1)
                }
                None => self.skip(bytes, bytes.len()),
            },
            ReaderState::Between => {
                let is_crlf = std::mem::take(&mut self.after_cr) && bytes[0] == b'\n';
                let bytes = self.skip(bytes, usize::from(is_crlf));
                self.state =
                    if self.offset < self.end { ReaderState::Within } else { ReaderState::Done };
                bytes
            }
            ReaderState::Within => {
                let left = usize::try_from(self.end - self.offset).unwrap_or(usize::MAX);
                let (in_range, _) = bytes.split_at(left.min(bytes.len()));
                normalize_newlines(&mut self.after_cr, in_range, out);
                if let Some(last) = in_range.last() {
                    self.in_line = !matches!(last, b'\r' | b'\n');
                }
                let bytes = self.skip(bytes, in_range.len());
                if self.offset == self.end {
                    self.state = if self.in_line { ReaderState::Last } else { ReaderState::Done };
                }
                bytes
            }
            ReaderState::Last => {
                let end = memchr2(b'\r', b'\n', bytes);
                out.extend_from_slice(&bytes[..end.unwrap_or(bytes.len())]);
                self.in_line = end.is_none();
                if end.is_some() {
                    out.push(b'\n');
                    self.state = ReaderState::Done;
                }
                self.skip(bytes, end.map_or(bytes.len(), |end| end + 1))
            }
            ReaderState::Done => &[],
        }
    }

    /// Terminates the last line at the end of the file.
    pub fn finish(&mut self, out: &mut Vec<u8>) {
        if std::mem::take(&mut self.in_line) {
            out.push(b'\n');
        }
        self.state = ReaderState::Done;
    }
}

/// Converts lines to key-value pairs: replaces the first separator with a tab, or appends a tab if
/// there is none.
pub struct KeyValueConverter {
    separator: u8,
    lines: LineSplitter,
    pairs: Vec<u8>,
}

impl KeyValueConverter {
    /// Creates a converter for keys that end at `separator`.
    pub fn new(separator: u8) -> KeyValueConverter {
        KeyValueConverter { separator, lines: LineSplitter::default(), pairs: Vec::new() }
    }

    /// Consumes a chunk and passes the completed lines to `sink`.
    pub fn feed<E>(
        &mut self,
        bytes: &[u8],
        sink: &mut dyn FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        self.pairs.clear();
        self.lines.for_each_line(bytes, &mut |line| {
            let end = memchr(self.separator, line).unwrap_or(line.len());
            self.pairs.extend_from_slice(&line[..end]);
            self.pairs.push(b'\t');
            self.pairs.extend_from_slice(line.get(end + 1..).unwrap_or_default());
            self.pairs.push(b'\n');
            Ok(())
        })?;
        sink(&self.pairs)
    }
}

/// Formats output lines as Hadoop does: LF endings, and a trailing tab on any line without a tab.
#[derive(Default)]
pub struct OutputFormatter {
    after_cr: bool,
    /// For an unterminated line, whether it contains a tab.
    partial_has_tab: Option<bool>,
    buffer: Vec<u8>,
}

impl OutputFormatter {
    /// Formats a chunk and appends it to `out`.
    pub fn feed(&mut self, bytes: &[u8], out: &mut Vec<u8>) {
        let mut buffer = std::mem::take(&mut self.buffer);
        buffer.clear();
        normalize_newlines(&mut self.after_cr, bytes, &mut buffer);
        let complete_len = memrchr(b'\n', &buffer).map_or(0, |last| last + 1);
        let (mut lines, rest) = buffer.split_at(complete_len);
        while let Some(end) = memchr(b'\n', lines) {
            let (line, others) = lines.split_at(end);
            let has_tab =
                self.partial_has_tab.take() == Some(true) || memchr(b'\t', line).is_some();
            out.extend_from_slice(line);
            out.extend_from_slice(if has_tab { b"\n" } else { b"\t\n" });
            lines = &others[1..];
        }
        if !rest.is_empty() {
            out.extend_from_slice(rest);
            self.partial_has_tab =
                Some(self.partial_has_tab == Some(true) || memchr(b'\t', rest).is_some());
        }
        self.buffer = buffer;
    }

    /// Terminates the last line at the end of the stream.
    pub fn finish(&mut self, out: &mut Vec<u8>) {
        if let Some(tab) = self.partial_has_tab.take() {
            out.extend_from_slice(if tab { b"\n" } else { b"\t\n" });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    /// A simple, slow reference implementation of line splitting.
    fn naive(text: &[u8]) -> Vec<Vec<u8>> {
        let text = text.strip_prefix(UTF8_BOM).unwrap_or(text);
        let mut lines = Vec::new();
        let mut line = Vec::new();
        let mut pos = 0;
        while pos < text.len() {
            match text[pos] {
                b'\r' if text.get(pos + 1) == Some(&b'\n') => {}
                b'\r' | b'\n' => lines.push(std::mem::take(&mut line)),
                byte => line.push(byte),
            }
            pos += 1;
        }
        lines.extend(Some(line).filter(|line| !line.is_empty()));
        lines
    }

    fn join_lines(lines: &[Vec<u8>], end: impl Fn(&[u8]) -> &'static [u8]) -> Vec<u8> {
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
            let mut collected = Vec::new();
            let total_len = text.len() as u64;
            let starts = (0..total_len.max(1)).step_by(size as usize);
            for start in starts {
                let mut reader = SplitReader::new(start, (start + size).min(total_len));
                let from = reader.offset() as usize;
                let mut wants_more = true;
                for bytes in text[from..].chunks(piece) {
                    prop_assert!(wants_more || reader.state == ReaderState::Done);
                    wants_more = reader.feed(bytes, &mut collected);
                    if !wants_more {
                        break;
                    }
                }
                reader.finish(&mut collected);
            }
            prop_assert_eq!(collected, join_lines(&naive(&text), |_| b"\n"));
        }

        #[test]
        fn offsets_are_where_lines_begin(text in texts(), size in 1..9u64, piece in 3..7usize) {
            let mut collected = Vec::new();
            let total_len = text.len() as u64;
            for start in (0..total_len).step_by(size as usize) {
                let mut reader = SplitReader::new(start, (start + size).min(total_len));
                for bytes in text[reader.offset() as usize..].chunks(piece) {
                    reader.feed_with_offsets(bytes, &mut collected);
                }
                reader.finish(&mut collected);
            }
            let is_line_start = |pos: &usize| match text[..*pos].last() {
                Some(b'\r') => text[*pos] != b'\n',
                last => last.is_none_or(|last| *last == b'\n'),
            };
            let lines = (0..text.len()).filter(is_line_start).zip(naive(&text));
            let line = |(pos, line): (usize, Vec<u8>)| [format!("{pos}\t").into_bytes(), line].concat();
            prop_assert_eq!(collected, join_lines(&lines.map(line).collect::<Vec<_>>(), |_| b"\n"));
        }

        #[test]
        fn lines_and_tabs_do_not_depend_on_pieces(text in texts(), piece in 1..7usize) {
            // A byte order mark in a stream is program output, so it is kept.
            let reference = naive(&[&b"x\n"[..], &text].concat())[1..].to_vec();
            let mut lines = LineSplitter::default();
            let mut received = Vec::new();
            let mut tabs = OutputFormatter::default();
            let mut out = Vec::new();
            let mut piecewise = LineSplitter::default();
            let mut expected = Vec::new();
            for bytes in text.chunks(piece) {
                let mut take = |line: &[u8]| {
                    expected.push(line.to_vec());
                    Ok::<_, ()>(())
                };
                piecewise.for_each_line(bytes, &mut take).unwrap();
                lines.push(bytes);
                while let Some(line) = lines.next_line() {
                    received.push(line.to_vec());
                }
                tabs.feed(bytes, &mut out);
            }
            received.extend(lines.last_line().map(<[u8]>::to_vec));
            expected.extend(piecewise.last_line().map(<[u8]>::to_vec));
            prop_assert_eq!(&expected, &reference);
            tabs.finish(&mut out);
            prop_assert_eq!(&received, &reference);
            let tab = |line: &[u8]| if line.contains(&b'\t') { &b"\n"[..] } else { b"\t\n" };
            prop_assert_eq!(out, join_lines(&reference, tab));
        }
    }
}
