//! Applies a stream to directories that hold an earlier copy, in a way that can be repeated after a crash.
//!
//! Only patches and links depend on what a path holds, and an interrupted attempt may have replaced that.
//! Each file of the earlier copy that they refer to therefore gets a hard link, its *pin*, before
//! anything changes. A pin is named after the position of the first record that needs it.

use super::{Place, Tree};
use crate::format::{Decoder, Encoder, Record, at_path, damaged};
use crate::kernel;
use rustix::fs::{self, AtFlags, FileType, Mode};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Write};

/// The disk begins to write after this many records, and at the end of each file of this length. That leaves
/// little for the final sync.
const WRITEBACK_RECORDS: u64 = 128;
const WRITEBACK_BYTES: u64 = 1 << 20;

/// The directories, by volume name.
pub(super) type Trees = BTreeMap<Vec<u8>, Tree>;

fn needed_path(record: &Record) -> Option<&[u8]> {
    match record {
        Record::Patch(path, _) | Record::Link(_, path) => Some(path),
        _ => None,
    }
}

fn created_path(record: &Record) -> Option<&[u8]> {
    match record {
        Record::Entry(path, _) | Record::Link(path, _) => Some(path),
        _ => None,
    }
}

fn unknown_volume() -> io::Error {
    damaged("it has an unexpected volume")
}

/// Copies a stream to `out`, and makes its pins. The directories keep their contents. Returns the volume
/// and the path of each pinned file.
pub(super) fn stage(
    input: impl Read,
    trees: &Trees,
    pins: &File,
    out: &mut dyn Write,
) -> io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
    let mut decoder = Decoder::new(input)?;
    let mut encoder = Encoder::default();
    let mut volume = Vec::new();
    let mut known = BTreeSet::new();
    let mut pinned = Vec::new();
    for position in 0_u64.. {
        let record = decoder.read()?;
        encoder.write(out, &record)?;
        match &record {
            Record::End => break,
            Record::Volume(name) => volume.clone_from(name),
            _ => {}
        }
        let tree = trees.get(&volume).ok_or_else(unknown_volume)?;
        if let Some(path) = needed_path(&record)
            && known.insert((volume.clone(), path.to_vec()))
        {
            let Place { dir, name } = tree.place(path).map_err(|e| at_path(path, e))?;
            fs::linkat(&dir, name, pins, position.to_string(), AtFlags::empty())
                .map_err(|e| at_path(path, e.into()))?;
            pinned.push((volume.clone(), path.to_vec()));
        }
        known.extend(created_path(&record).map(|path| (volume.clone(), path.to_vec())));
    }
    out.flush().map(|()| pinned)
}

/// Applies a stream, except for the attributes of directories. `check` can end it between two steps.
pub(super) fn apply(
    input: impl Read,
    trees: &mut Trees,
    pins: &File,
    check: &mut dyn FnMut() -> io::Result<()>,
) -> io::Result<()> {
    let mut decoder = Decoder::new(input)?;
    let mut volume = Vec::new();
    for position in 0_u64.. {
        let record = decoder.read()?;
        match &record {
            Record::End => break,
            Record::Volume(name) => volume.clone_from(name),
            _ => {}
        }
        let tree = trees.get_mut(&volume).ok_or_else(unknown_volume)?;
        if let Some(path) = needed_path(&record) {
            let number = position.to_string();
            let pin = Place { dir: pins.try_clone()?, name: number.as_bytes() };
            if pin.kind()?.is_some() {
                tree.restore_parents(path)?;
                let to = tree.clear(path)?;
                check()?;
                fs::linkat(&pin.dir, pin.name, &to.dir, to.name, AtFlags::empty())?;
            }
        }
        if let Some(path) = created_path(&record) {
            tree.restore_parents(path)?;
        }
        if let Some((file, _)) = &tree.file
            && (position.is_multiple_of(WRITEBACK_RECORDS)
                || matches!(record, Record::Close(length) if length >= WRITEBACK_BYTES))
        {
            kernel::start_writeback(file);
        }
        tree.apply(record)?;
        check()?;
    }
    Ok(())
}

impl Tree {
    /// Brings back the directories above a path, which a later record of an interrupted attempt has removed.
    fn restore_parents(&self, path: &[u8]) -> io::Result<()> {
        if self.place(path).is_ok() {
            return Ok(());
        }
        for (end, _) in path.iter().enumerate().filter(|(_, byte)| **byte == b'/') {
            let parent = self.place(&path[..end])?;
            if parent.kind()? != Some(FileType::Directory) {
                parent.remove()?;
                fs::mkdirat(&parent.dir, parent.name, Mode::RWXU)?;
            }
        }
        Ok(())
    }
}
