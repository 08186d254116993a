//! Reads the tar archives that Go's `archive/tar` reads, which decides what an image's layer may be.
//!
//! The `tar` crate splits PAX records at newlines, which file capabilities may contain, and does not
//! know PAX's sparse files.

use std::collections::{BTreeMap, VecDeque};
use std::ffi::OsString;
use std::io::{self, ErrorKind, Read};
use std::ops::Range;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use tar::EntryType;

/// The longest file name or link target, in bytes: Linux's `PATH_MAX`.
pub const PATH_MAX: usize = 4_096;
/// The maximum size of one entry's metadata: long names, extended attributes and the sparse map.
const HEADERS_MAX: u64 = 1 << 20;
const BLOCK: u64 = 512;
pub(crate) const XATTR_PREFIX: &str = "SCHILY.xattr.";

type Block = [u8; BLOCK as usize];

/// A file's metadata.
pub struct Entry {
    /// Every kind of file with contents is `Regular`.
    pub kind: EntryType,
    pub path: PathBuf,
    /// The target of a link.
    pub link: PathBuf,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    /// The modification time, in seconds since the epoch.
    pub mtime: i64,
    /// The major and minor number of a device.
    pub device: (u32, u32),
    pub xattrs: Vec<(String, Vec<u8>)>,
    /// Whether an ACL is stored only as text, with the names of another machine's users.
    pub has_text_acl: bool,
    /// Whether the contents can be larger than their part of the archive.
    pub is_sparse: bool,
}

/// A stream of entries. Reading from it yields the current entry's contents, with holes as zeros.
pub struct TarReader<R> {
    source: R,
    /// The bytes of the archive that the current entry has left, and the padding after them.
    unread: u64,
    padding: u64,
    /// The bytes of metadata that the next entry may still have.
    allowance: u64,
    /// The parts of the file that the archive stores, the position in the file, and its size.
    extents: VecDeque<Range<u64>>,
    position: u64,
    size: u64,
}

pub fn invalid(reason: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, reason.into())
}

fn malformed(what: &str) -> io::Error {
    invalid(format!("the archive has a malformed {what}"))
}

fn until_nul(field: &[u8]) -> &[u8] {
    field.split(|byte| *byte == 0).next().unwrap_or_default()
}

/// Parses a header's number, which is blank, octal, or binary if its top bit is set.
fn number<T: TryFrom<i128>>(field: &[u8]) -> io::Result<T> {
    let value = if field[0] & 0x80 != 0 {
        // The second bit is the sign.
        let first = i128::from((field[0] << 1) as i8 >> 1);
        Some(field[1..].iter().fold(first, |value, byte| (value << 8) | i128::from(*byte)))
    } else {
        let text = String::from_utf8_lossy(field);
        let digits = text.trim_matches([' ', '\0']).split('\0').next().unwrap_or_default();
        if digits.is_empty() { Some(0) } else { i128::from_str_radix(digits, 8).ok() }
    };
    value.and_then(|value| T::try_from(value).ok()).ok_or_else(|| malformed("number"))
}

fn decimal<T: std::str::FromStr>(text: &[u8]) -> io::Result<T> {
    let parsed = std::str::from_utf8(text).ok().and_then(|text| text.parse().ok());
    parsed.ok_or_else(|| malformed("PAX record"))
}

fn has_valid_checksum(header: &Block) -> bool {
    let bytes = || header[..148].iter().chain(&[b' '; 8]).chain(&header[156..]).copied();
    // Some old archivers summed signed bytes.
    let sums = [bytes().map(i64::from).sum(), bytes().map(|byte| i64::from(byte as i8)).sum()];
    number::<i64>(&header[148..156]).is_ok_and(|sum| sums.contains(&sum))
}

/// The extension headers before an entry.
#[derive(Default)]
struct Extensions {
    records: BTreeMap<String, Vec<u8>>,
    /// The offsets and lengths of a sparse file's extents, in turn.
    sparse_map: Vec<u64>,
}

impl Extensions {
    /// Parses records of the form `LENGTH KEY=VALUE\n`.
    fn add_pax(&mut self, mut text: &[u8]) -> io::Result<()> {
        let find = |text: &[u8], wanted: u8| text.iter().position(|byte| *byte == wanted);
        let broken = || malformed("PAX record");
        while !text.is_empty() {
            let space = find(text, b' ').ok_or_else(broken)?;
            let length: usize = decimal(&text[..space])?;
            let record = text.get(space + 1..length).and_then(|record| record.strip_suffix(b"\n"));
            let record = record.ok_or_else(broken)?;
            let equals = find(record, b'=').ok_or_else(broken)?;
            let key = String::from_utf8_lossy(&record[..equals]);
            let value = &record[equals + 1..];
            match &*key {
                "GNU.sparse.offset" | "GNU.sparse.numbytes" | "GNU.sparse.map" => {
                    for part in value.split(|byte| *byte == b',').filter(|part| !part.is_empty()) {
                        self.sparse_map.push(decimal(part)?);
                    }
                }
                _ => drop(self.records.insert(key.into_owned(), value.to_vec())),
            }
            text = &text[length..];
        }
        Ok(())
    }

    /// Returns a record. An empty one leaves the header's field in effect.
    fn get(&self, key: &str) -> Option<&[u8]> {
        self.records.get(key).map(Vec::as_slice).filter(|value| !value.is_empty())
    }

    fn number<T: TryFrom<i128> + std::str::FromStr>(&self, key: &str, or: &[u8]) -> io::Result<T> {
        // A time may have a fraction.
        let whole = self.get(key).and_then(|text| text.split(|byte| *byte == b'.').next());
        whole.map_or_else(|| number(or), decimal)
    }

    fn has_text_acl(&self, kind: &str) -> bool {
        // An access list without a mask only repeats the mode.
        let is_extended = |text: &[u8]| kind == "default" || text.windows(5).any(|w| w == b"mask:");
        self.get(&format!("SCHILY.acl.{kind}")).is_some_and(is_extended)
            && self.get(&format!("{XATTR_PREFIX}system.posix_acl_{kind}")).is_none()
    }

    fn entry(&self, header: &Block) -> io::Result<Entry> {
        let mut name = until_nul(&header[..100]).to_vec();
        let prefix = until_nul(&header[345..500]);
        if header[257..263] == *b"ustar\0" && !prefix.is_empty() {
            name = [prefix, b"/", &name].concat();
        }
        let name = self.get("GNU.sparse.name").or(self.get("path")).unwrap_or(&name);
        let link = self.get("linkpath").unwrap_or(until_nul(&header[157..257]));
        if name.len().max(link.len()) > PATH_MAX {
            return Err(invalid(format!("a file name has more than {PATH_MAX} bytes")));
        }
        let kind = match header[156] {
            0 if name.ends_with(b"/") => EntryType::Directory,
            b'7' | b'S' => EntryType::Regular,
            other => EntryType::new(other),
        };
        let is_device = matches!(kind, EntryType::Char | EntryType::Block);
        let device_part = |field: &[u8]| if is_device { number(field) } else { Ok(0) };
        let xattr = |(key, value): (&String, &Vec<u8>)| {
            Some((key.strip_prefix(XATTR_PREFIX)?.to_owned(), value.clone()))
        };
        Ok(Entry {
            kind,
            path: OsString::from_vec(name.to_vec()).into(),
            link: OsString::from_vec(link.to_vec()).into(),
            mode: number::<u32>(&header[100..108])? & 0o7777,
            uid: self.number("uid", &header[108..116])?,
            gid: self.number("gid", &header[116..124])?,
            mtime: self.number("mtime", &header[136..148]).unwrap_or(0),
            device: (device_part(&header[329..337])?, device_part(&header[337..345])?),
            xattrs: self.records.iter().filter_map(xattr).collect(),
            has_text_acl: ["access", "default"].into_iter().any(|kind| self.has_text_acl(kind)),
            is_sparse: false,
        })
    }
}

impl<R: Read> TarReader<R> {
    pub fn new(source: R) -> TarReader<R> {
        let extents = VecDeque::new();
        TarReader { source, unread: 0, padding: 0, allowance: 0, extents, position: 0, size: 0 }
    }

    /// Moves to the next entry.
    pub fn next_entry(&mut self) -> io::Result<Option<Entry>> {
        let mut extensions = Extensions::default();
        self.allowance = HEADERS_MAX;
        loop {
            let Some(header) = self.next_header()? else { return Ok(None) };
            let kind = header[156];
            if !b"xgLK".contains(&kind) {
                return self.open(&header, extensions).map(Some);
            }
            self.set_stored_size(number(&header[124..136])?);
            let text = self.read_metadata(self.unread)?;
            self.unread = 0;
            match kind {
                b'x' => extensions.add_pax(&text)?,
                // Docker ignores global records.
                b'g' => {}
                _ => {
                    let key = if kind == b'L' { "path" } else { "linkpath" };
                    extensions.records.insert(key.into(), until_nul(&text).to_vec());
                }
            }
        }
    }

    /// Skips as many multiples of `unit` as the hole at the current position has, and returns the
    /// new position. A small archive can describe exabytes of holes.
    pub(crate) fn skip_hole(&mut self, unit: u64) -> u64 {
        let next = self.extents.iter().find(|extent| extent.end > self.position);
        let hole = next.map_or(self.size, |extent| extent.start).saturating_sub(self.position);
        self.position += hole - hole % unit;
        self.position
    }

    fn next_header(&mut self) -> io::Result<Option<Block>> {
        let rest = self.unread.saturating_add(self.padding);
        if io::copy(&mut (&mut self.source).take(rest), &mut io::sink())? < self.unread {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        self.set_stored_size(0);
        self.spend_allowance(BLOCK)?;
        let mut bytes = Vec::with_capacity(BLOCK as usize);
        (&mut self.source).take(BLOCK).read_to_end(&mut bytes)?;
        // Some builders write neither the last padding nor the blocks of zeros that end an archive.
        if bytes.iter().all(|byte| *byte == 0) {
            return Ok(None);
        }
        let header = Block::try_from(bytes).map_err(|_| ErrorKind::UnexpectedEof)?;
        if has_valid_checksum(&header) { Ok(Some(header)) } else { Err(malformed("header")) }
    }

    fn set_stored_size(&mut self, size: u64) {
        (self.unread, self.padding) = (size, size.wrapping_neg() % BLOCK);
    }

    fn spend_allowance(&mut self, bytes: u64) -> io::Result<()> {
        self.allowance = self.allowance.checked_sub(bytes).ok_or_else(|| {
            invalid(format!("the name and attributes of a file exceed {} MiB", HEADERS_MAX >> 20))
        })?;
        Ok(())
    }

    fn read_metadata(&mut self, length: u64) -> io::Result<Vec<u8>> {
        self.spend_allowance(length)?;
        let mut bytes = vec![0; length as usize];
        self.source.read_exact(&mut bytes)?;
        Ok(bytes)
    }

    /// Prepares to read an entry's contents.
    fn open(&mut self, header: &Block, extensions: Extensions) -> io::Result<Entry> {
        let entry = extensions.entry(header)?;
        let has_contents = entry.kind == EntryType::Regular;
        let stored = if has_contents { extensions.number("size", &header[124..136])? } else { 0 };
        self.set_stored_size(stored);
        let real_size = extensions.get("GNU.sparse.realsize").or(extensions.get("GNU.sparse.size"));
        let (size, map) = match real_size.filter(|_| has_contents) {
            _ if header[156] == b'S' => (number(&header[483..495])?, self.read_gnu_map(header)?),
            Some(size) if extensions.get("GNU.sparse.major") == Some(b"1") => {
                (decimal(size)?, self.read_leading_map()?)
            }
            Some(size) => (decimal(size)?, extensions.sparse_map),
            None => (stored, vec![0, stored]),
        };
        (self.position, self.size) = (0, size);
        self.extents.clear();
        let mut end = 0;
        let mut total = 0;
        for pair in map.chunks(2) {
            let &[offset, length] = pair else { return Err(malformed("sparse map")) };
            let next_end = offset.checked_add(length).filter(|next| offset >= end && *next <= size);
            end = next_end.ok_or_else(|| malformed("sparse map"))?;
            total += length;
            self.extents.push_back(offset..end);
        }
        if total != self.unread {
            return Err(malformed("sparse map"));
        }
        Ok(Entry { is_sparse: total < size, ..entry })
    }

    /// Reads GNU tar's old sparse map, which starts in the header and continues in extra blocks.
    fn read_gnu_map(&mut self, header: &Block) -> io::Result<Vec<u64>> {
        let mut map = Vec::new();
        let mut part = header[386..483].to_vec();
        while let Some((&continues, pairs)) = part.split_last() {
            for pair in pairs.chunks(24).take_while(|pair| pair[0] != 0) {
                map.extend([number::<u64>(&pair[..12])?, number(&pair[12..])?]);
            }
            part = if continues == 0 { Vec::new() } else { self.read_metadata(BLOCK)? };
            part.truncate(21 * 24 + 1);
        }
        Ok(map)
    }

    /// Reads a sparse map of format 1.0: the number of extents and their pairs, a number on each
    /// line, in whole blocks before the contents.
    fn read_leading_map(&mut self) -> io::Result<Vec<u64>> {
        let mut numbers = Vec::<u64>::new();
        let mut line = Vec::new();
        loop {
            self.unread = self.unread.checked_sub(BLOCK).ok_or_else(|| malformed("sparse map"))?;
            for byte in self.read_metadata(BLOCK)? {
                if byte != b'\n' {
                    line.push(byte);
                    continue;
                }
                numbers.push(decimal(&std::mem::take(&mut line))?);
                if numbers[0].checked_mul(2) == Some(numbers.len() as u64 - 1) {
                    return Ok(numbers.split_off(1));
                }
            }
        }
    }
}

impl<R: Read> Read for TarReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.extents.front().is_some_and(|extent| extent.end <= self.position) {
            self.extents.pop_front();
        }
        let extent = self.extents.front().cloned().unwrap_or(self.size..self.size);
        let is_stored = extent.contains(&self.position);
        let end = if is_stored { extent.end } else { extent.start };
        let mut count = (end - self.position).min(buffer.len() as u64) as usize;
        if is_stored && count > 0 {
            count = self.source.read(&mut buffer[..count])?;
            if count == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            self.unread -= count as u64;
        } else {
            buffer[..count].fill(0);
        }
        self.position += count as u64;
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::FileExt;
    use std::process::Command;

    fn read_all(archive: &[u8]) -> io::Result<Vec<(Entry, Vec<u8>)>> {
        let mut reader = TarReader::new(archive);
        let mut files = Vec::new();
        while let Some(entry) = reader.next_entry()? {
            let mut contents = Vec::new();
            (&mut reader).take(8 << 20).read_to_end(&mut contents)?;
            files.push((entry, contents));
        }
        Ok(files)
    }

    /// Returns a file with more extents than a header holds, and its archive in each of GNU tar's
    /// sparse formats.
    fn sparse_archives(name: &str) -> (Vec<u8>, Vec<Vec<u8>>) {
        let dir = tempfile::tempdir().unwrap();
        let file = std::fs::File::create(dir.path().join(name)).unwrap();
        file.set_len(4 << 20).unwrap();
        for extent in 1..60 {
            file.write_all_at(format!("extent {extent}").as_bytes(), extent << 16).unwrap();
        }
        std::fs::write(dir.path().join("next"), "x").unwrap();
        let pax =
            ["0.0", "0.1", "1.0"].map(|version| format!("--posix --sparse-version={version}"));
        let pack = |options: &str| {
            let mut tar = Command::new("tar");
            tar.args(options.split(' ')).args(["--sparse", "-cf", "-", name, "next"]);
            tar.current_dir(dir.path()).output().unwrap().stdout
        };
        let archives = pax.iter().map(String::as_str).chain(["--format=gnu"]).map(pack).collect();
        (std::fs::read(dir.path().join(name)).unwrap(), archives)
    }

    #[test]
    fn sparse_files_of_every_format_keep_their_name_and_contents() {
        let name = "long".repeat(40);
        let (expected, archives) = sparse_archives(&name);
        for archive in archives {
            let files = read_all(&archive).unwrap();
            let [(sparse, contents), (next, _)] = &files[..] else { panic!("two files") };
            assert!(sparse.is_sparse && *contents == expected);
            assert_eq!([sparse.path.to_str(), next.path.to_str()], [Some(&*name), Some("next")]);
        }
    }

    #[test]
    fn damaged_metadata_never_panics() {
        for archive in sparse_archives("file").1 {
            for position in (0..2_048).step_by(3) {
                let mut damaged = archive[..8_192].to_vec();
                damaged[position] = b"9\n\xff "[position % 4];
                let _ = TarReader::new(&damaged[..]).next_entry();
            }
        }
    }

    #[test]
    fn attribute_with_newlines_does_not_hide_later_records() {
        // `cap_dac_override,cap_fowner+ep` has the mask 0x0a.
        let capability = b"\x01\0\0\x02\n\0\0\0\n\n";
        let mut builder = tar::Builder::new(Vec::new());
        let records: [(&str, &[u8]); 5] = [
            ("SCHILY.xattr.security.capability", capability),
            ("mtime", b"1700000000.5"),
            ("path", b"bin/real"),
            ("size", b"2"),
            ("uid", b"3000000"),
        ];
        builder.append_pax_extensions(records).unwrap();
        let mut header = tar::Header::new_ustar();
        header.set_path("short").unwrap();
        header.set_cksum();
        builder.append(&header, &b"ok"[..]).unwrap();
        let archive = builder.into_inner().unwrap();
        // Without the padding and the end marker.
        let files = read_all(&archive[..3 * 512 + 2]).unwrap();
        let [(file, contents)] = &files[..] else { panic!("one file") };
        assert_eq!((file.path.to_str(), &contents[..]), (Some("bin/real"), &b"ok"[..]));
        assert_eq!((file.uid, file.mtime), (3_000_000, 1_700_000_000));
        assert_eq!(file.xattrs, [("security.capability".to_owned(), capability.to_vec())]);
        assert!(read_all(&archive[..3 * 512 + 1]).is_err(), "the contents are cut off");
    }
}
