//! The records of a stream. `docs/internals/backup-format.md` specifies them. Backups hold such
//! streams, so kinds of records can only be added.

use std::io::{self, ErrorKind, Read, Write};
use xxhash_rust::xxh3::Xxh3Default;

const MAGIC: &[u8] = b"synod volume 1\n";
/// The unit in which files are compared and sent, and the limit for all other byte strings.
pub(crate) const BLOCK_BYTES: usize = 256 << 10;
pub(crate) const XATTRS_MAX: u64 = 1_024;
pub(crate) static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

/// The metadata of a directory entry.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Attributes {
    /// The type and the permissions, as in `st_mode`.
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    /// Seconds and nanoseconds.
    pub modified: (i64, i64),
    pub device: u64,
    /// The target of a symbolic link.
    pub target: Vec<u8>,
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

/// Paths are relative to the current volume, whose own path is empty.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Record {
    /// Ends the stream. Its checksum follows.
    End,
    /// Selects the volume that the following records are about.
    Volume(Vec<u8>),
    /// Creates or replaces an entry. A directory keeps its children. `Data` and `Close` follow a file.
    Entry(Vec<u8>, Attributes),
    /// Like `Entry`, for a file that keeps its contents where no `Data` replaces them.
    Patch(Vec<u8>, Attributes),
    /// Bytes at this offset of the current file. What is never written is a hole.
    Data(u64, Vec<u8>),
    /// Ends the current file at this length.
    Close(u64),
    /// Makes the first path a hard link to the second.
    Link(Vec<u8>, Vec<u8>),
    Remove(Vec<u8>),
    /// Asks the receiver to make everything so far durable.
    Checkpoint,
}

pub(crate) fn damaged(reason: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("the copy of the volume is damaged: {reason}"))
}

/// Writes one stream, index or list of packs, whose parts may go to different writers.
pub(crate) struct Encoder {
    checksum: Xxh3Default,
    buffer: Vec<u8>,
}

impl Default for Encoder {
    fn default() -> Encoder {
        Encoder::with_magic(MAGIC)
    }
}

impl Encoder {
    pub fn with_magic(magic: &[u8]) -> Encoder {
        Encoder { checksum: Xxh3Default::new(), buffer: magic.into() }
    }

    pub fn number(&mut self, number: u64) -> &mut Encoder {
        self.buffer.extend_from_slice(&number.to_le_bytes());
        self
    }

    pub fn hash(&mut self, hash: u128) -> &mut Encoder {
        self.number(hash as u64).number((hash >> 64) as u64)
    }

    pub fn list<T>(
        &mut self,
        items: &[T],
        item: impl for<'a> Fn(&'a mut Encoder, &T) -> &'a mut Encoder,
    ) {
        items.iter().fold(self.number(items.len() as u64), item);
    }

    pub fn bytes(&mut self, bytes: &[u8]) -> &mut Encoder {
        self.number(bytes.len() as u64).buffer.extend_from_slice(bytes);
        self
    }

    pub fn attributes(&mut self, attributes: &Attributes) -> &mut Encoder {
        let Attributes { mode, uid, gid, modified, device, target, xattrs } = attributes;
        self.number((*mode).into()).number((*uid).into()).number((*gid).into());
        self.number(modified.0 as u64).number(modified.1 as u64).number(*device);
        self.bytes(target).number(xattrs.len() as u64);
        xattrs.iter().fold(self, |encoder, (name, value)| encoder.bytes(name).bytes(value))
    }

    pub fn write(&mut self, out: &mut dyn Write, record: &Record) -> io::Result<()> {
        match record {
            Record::End => return self.number(0).end(out),
            Record::Volume(name) => self.number(1).bytes(name),
            Record::Entry(path, attributes) => self.number(2).bytes(path).attributes(attributes),
            Record::Patch(path, attributes) => self.number(3).bytes(path).attributes(attributes),
            Record::Data(offset, bytes) => self.number(4).number(*offset).bytes(bytes),
            Record::Close(length) => self.number(5).number(*length),
            Record::Link(path, target) => self.number(6).bytes(path).bytes(target),
            Record::Remove(path) => self.number(7).bytes(path),
            Record::Checkpoint => self.number(8),
        };
        self.send(out)
    }

    /// Writes the fields that were added since the previous call.
    pub fn send(&mut self, out: &mut dyn Write) -> io::Result<()> {
        self.checksum.update(&self.buffer);
        out.write_all(&self.buffer).map(|()| self.buffer.clear())
    }

    /// Writes the remaining fields and the checksum.
    pub fn end(&mut self, out: &mut dyn Write) -> io::Result<()> {
        self.send(out)?;
        out.write_all(&self.checksum.digest().to_le_bytes())
    }
}

pub(crate) struct Decoder<R> {
    input: R,
    checksum: Xxh3Default,
}

impl<R: Read> Decoder<R> {
    pub fn new(input: R) -> io::Result<Decoder<R>> {
        Decoder::with_magic(input, MAGIC)
    }

    pub fn with_magic(input: R, expected: &[u8]) -> io::Result<Decoder<R>> {
        let mut decoder = Decoder { input, checksum: Xxh3Default::new() };
        let mut magic = vec![0; expected.len()];
        decoder.fill(&mut magic)?;
        if magic == expected { Ok(decoder) } else { Err(damaged("unknown format")) }
    }

    fn fill(&mut self, bytes: &mut [u8]) -> io::Result<()> {
        self.input.read_exact(bytes).map_err(|e| match e.kind() {
            ErrorKind::UnexpectedEof => damaged("it ends early"),
            _ => e,
        })?;
        self.checksum.update(bytes);
        Ok(())
    }

    pub fn number(&mut self) -> io::Result<u64> {
        let mut bytes = [0; 8];
        self.fill(&mut bytes).map(|()| u64::from_le_bytes(bytes))
    }

    pub fn hash(&mut self) -> io::Result<u128> {
        let mut bytes = [0; 16];
        self.fill(&mut bytes).map(|()| u128::from_le_bytes(bytes))
    }

    /// Reads a count and that many items. Memory grows only with the input that has arrived.
    pub fn list<T>(&mut self, item: impl Fn(&mut Self) -> io::Result<T>) -> io::Result<Vec<T>> {
        let count = self.number()?;
        let mut items = Vec::with_capacity(count.min(16) as usize);
        for _ in 0..count {
            items.push(item(self)?);
        }
        Ok(items)
    }

    /// Reads and compares the checksum.
    pub fn end(&mut self) -> io::Result<()> {
        if self.checksum.digest() == self.number()? {
            Ok(())
        } else {
            Err(damaged("wrong checksum"))
        }
    }

    pub fn at_most(&mut self, max: u64) -> io::Result<u64> {
        Some(self.number()?).filter(|n| *n <= max).ok_or_else(|| damaged("a number is too large"))
    }

    pub fn bytes(&mut self) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; self.at_most(BLOCK_BYTES as u64)? as usize];
        self.fill(&mut bytes).map(|()| bytes)
    }

    pub fn attributes(&mut self) -> io::Result<Attributes> {
        // The highest ID means "unchanged" to the kernel.
        let mut id = || self.at_most(u64::from(u32::MAX) - 1).map(|number| number as u32);
        let mode = id()?;
        let uid = id()?;
        let gid = id()?;
        let modified = (self.number()? as i64, self.number()? as i64);
        let device = self.number()?;
        let target = self.bytes()?;
        let count = self.at_most(XATTRS_MAX)?;
        let xattrs = (0..count).map(|_| Ok((self.bytes()?, self.bytes()?)));
        let xattrs = xattrs.collect::<io::Result<_>>()?;
        Ok(Attributes { mode, uid, gid, modified, device, target, xattrs })
    }

    pub fn read(&mut self) -> io::Result<Record> {
        Ok(match self.number()? {
            0 => self.end().map(|()| Record::End)?,
            1 => Record::Volume(self.bytes()?),
            2 => Record::Entry(self.bytes()?, self.attributes()?),
            3 => Record::Patch(self.bytes()?, self.attributes()?),
            4 => Record::Data(self.number()?, self.bytes()?),
            5 => Record::Close(self.number()?),
            6 => Record::Link(self.bytes()?, self.bytes()?),
            7 => Record::Remove(self.bytes()?),
            8 => Record::Checkpoint,
            _ => return Err(damaged("unknown kind of record")),
        })
    }
}

/// Returns whether an extended attribute is copied. The others belong to the machine.
pub(crate) fn is_portable_xattr(name: &[u8]) -> bool {
    ["user.", "security.capability", "system.posix_acl_"]
        .iter()
        .any(|p| name.starts_with(p.as_bytes()))
}

/// Adds an entry's path to an error.
pub(crate) fn at_path(path: &[u8], error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{:?}: {error}", String::from_utf8_lossy(path)))
}
