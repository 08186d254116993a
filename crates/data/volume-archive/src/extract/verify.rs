//! Reads a copy in full, for a stream after which its original is deleted.

use super::{Place, Tree, open_dir};
use crate::format::{Encoder, at_path, damaged};
use crate::index::{self, Inode};
use crate::walk::{Sender, names_in};
use crate::{Effort, os};
use rustix::fs::FileType;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;

type Check<'a> = &'a mut dyn FnMut() -> io::Result<()>;

/// Gives an inode the hashes of a file's blocks. Returns whether it had others.
fn rehash(inode: &mut Inode, file: &File, seed: u64, check: Check<'_>) -> io::Result<bool> {
    let (mut differs, length) = (false, inode.length);
    let mut sender = Sender {
        encoder: &mut Encoder::default(),
        out: &mut io::sink(),
        seed,
        effort: &mut Effort::default(),
        has_changes: &mut differs,
        is_urgent: false,
        check: &mut *check,
        selected: None,
    };
    sender.send_file(inode, file, length, false)?;
    Ok(differs)
}

impl Tree {
    /// Corrects an index so that a stream that begins with it sends what differs here. Returns the number
    /// of such files. Fails for damage that no stream would repair.
    pub(super) fn verify(
        &self,
        expected: &mut index::Tree,
        seed: u64,
        check: Check<'_>,
    ) -> io::Result<usize> {
        let dirs = expected.inodes.values().filter(|inode| inode.kind() == FileType::Directory);
        for path in dirs.flat_map(|inode| &inode.paths) {
            check()?;
            self.check_names(path, expected)?;
        }
        let mut count = 0;
        for inode in expected.inodes.values_mut() {
            check()?;
            if self.differs(inode, seed, &mut *check).map_err(|e| at_path(&inode.paths[0], e))? {
                inode.changed_ns = None;
                count += 1;
            }
        }
        Ok(count)
    }

    fn check_names(&self, path: &[u8], expected: &index::Tree) -> io::Result<()> {
        let dir = if path.is_empty() { open_dir(&self.root, b".")? } else { self.handle(path)? };
        for name in names_in(&dir)? {
            let child = if path.is_empty() { name } else { [path, &name[..]].join(&b'/') };
            if expected.at(&child).is_none() {
                return Err(at_path(&child, damaged("its index lacks this entry")));
            }
        }
        Ok(())
    }

    fn handle(&self, path: &[u8]) -> io::Result<File> {
        let Place { dir, name } = self.place(path)?;
        os::open_entry(&dir, name)?.ok_or_else(|| ErrorKind::NotFound.into())
    }

    fn differs(&self, inode: &mut Inode, seed: u64, check: Check<'_>) -> io::Result<bool> {
        if !matches!(inode.kind(), FileType::RegularFile | FileType::Symlink) {
            return Ok(false);
        }
        let handle = self.handle(&inode.paths[0])?;
        let found = handle.metadata()?;
        for path in &inode.paths[1..] {
            if self.handle(path)?.metadata()?.ino() != found.ino() {
                return Err(damaged("a hard link has become a file of its own"));
            }
        }
        if !found.is_file() {
            return Ok(os::link_target(&handle)?.into_bytes() != inode.attributes.target);
        }
        let file = File::open(os::path_of(&handle)?)?;
        Ok(rehash(inode, &file, seed, check)? || found.mode() != inode.attributes.mode)
    }
}
