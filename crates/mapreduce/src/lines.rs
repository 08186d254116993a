//! Lines, which end with LF, CR LF or a lone CR, and are written with LF.

use memchr::{memchr, memchr_iter, memchr2, memrchr};

/// The mark that some programs begin a text in UTF-8 with. It is no part of the first line.
const MARK: &[u8] = b"\xef\xbb\xbf";

/// Appends the bytes, with each end of a line as LF. `after_cr`: the last byte before was a CR,
/// whose line has its end already; a LF that follows belongs to it.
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

/// The lines of a stream that comes in pieces.
#[derive(Default)]
pub struct Lines {
    held: Vec<u8>,
    /// What was given out.
    given: usize,
    /// Up to here there is no end of a line that was not given out.
    seen: usize,
    after_cr: bool,
}

impl Lines {
    /// Takes the next piece.
    pub fn push(&mut self, bytes: &[u8]) {
        self.held.drain(..self.given);
        self.seen -= self.given;
        self.given = 0;
        with_lf(&mut self.after_cr, bytes, &mut self.held);
    }

    /// Takes the next piece, and gives out all lines that end in it, without their ends. Most of them
    /// are not copied for that.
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

    /// The next line that has ended, without its end.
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

    /// Bytes of the line that has not ended.
    pub fn open(&self) -> usize {
        self.held.len() - self.given
    }

    /// The last line, if it has no end. The stream is over.
    pub fn last_line(&mut self) -> Option<&[u8]> {
        let from = std::mem::replace(&mut self.given, self.held.len());
        self.seen = self.given;
        (from < self.held.len()).then(|| &self.held[from..])
    }
}

/// Where a split's reader is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Place {
    /// In a line that began before the split.
    Before,
    /// At the end of that line.
    Between,
    /// In the split.
    Within,
    /// Behind it, in the last line that began in it.
    Last,
    /// All of its lines were seen.
    Done,
}

/// Cuts a split's lines out of a file: those that begin in it.
pub struct Cut {
    at: u64,
    end: u64,
    place: Place,
    after_cr: bool,
    /// The last line has no end yet.
    open: bool,
    /// The file has begun with a mark.
    marked: bool,
}

impl Cut {
    /// The lines that begin at the bytes from `start` up to, and without, `end`.
    pub fn new(start: u64, end: u64) -> Cut {
        // The byte before says whether a line begins here.
        let place = if start == 0 { Place::Within } else { Place::Before };
        Cut { at: start.saturating_sub(1), end, place, after_cr: false, open: false, marked: false }
    }

    /// Where in the file it goes on.
    pub fn at(&self) -> u64 {
        self.at
    }

    /// Takes the bytes that follow, and appends the lines among them. False: it wants no more.
    /// The first piece of a file has three bytes at least, if the file has.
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

    /// The same with each line's place in the file before it, and a tab.
    pub fn take_with_offsets(&mut self, bytes: &[u8], out: &mut Vec<u8>) -> bool {
        for line in bytes.split_inclusive(|byte| matches!(byte, b'\r' | b'\n')) {
            let (begins, from) = ((!self.open).then_some(self.at), out.len());
            self.take(line, out);
            // The first line begins before its mark.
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

    /// Goes on to the next place, or to the end of the bytes.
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

    /// The file is over: its last line may have no end.
    pub fn finish(&mut self, out: &mut Vec<u8>) {
        if std::mem::take(&mut self.open) {
            out.push(b'\n');
        }
        self.place = Place::Done;
    }
}

/// Puts a tab where a line's key ends: at the first separator, or else at its end.
pub struct Pairs {
    separator: u8,
    lines: Lines,
    pairs: Vec<u8>,
}

impl Pairs {
    /// Keys end at this byte.
    pub fn new(separator: u8) -> Pairs {
        Pairs { separator, lines: Lines::default(), pairs: Vec::new() }
    }

    /// Takes the next piece of some lines, and gives out those that end in it.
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

/// Writes lines as the contract has them in an output: with LF, and with a tab at the end of a
/// line that has none.
#[derive(Default)]
pub struct Tabs {
    after_cr: bool,
    /// The last line has no end yet; whether it has a tab.
    open: Option<bool>,
    held: Vec<u8>,
}

impl Tabs {
    /// Appends what follows.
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

    /// There is no more: the last line may have no end.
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
