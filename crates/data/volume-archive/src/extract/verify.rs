//! Reads a copy in full, for a stream that repairs it, or after which its original is deleted.

use super::scrub::is_damage;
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
    let mut differs = false;
    let length = inode.length;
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
    /// of such entries.
    pub(super) fn verify(
        &self,
        expected: &mut index::Tree,
        seed: u64,
        check: Check<'_>,
    ) -> io::Result<usize> {
        let mut strays = Vec::new();
        let dirs = expected.inodes.values().filter(|inode| inode.kind() == FileType::Directory);
        for path in dirs.flat_map(|inode| &inode.paths) {
            check()?;
            strays.extend(self.strays(path, expected)?);
        }

        let mut count = strays.len();
        for path in strays {
            expected.attach_stray(&path);
        }

        // The caller's error must not pass for damage.
        let mut check = || check().map_err(io::Error::other);
        for inode in expected.inodes.values_mut() {
            check()?;
            match self.differs(inode, seed, &mut check) {
                Ok(false) => continue,
                Ok(true) => inode.changed_ns = None,
                Err(e) if is_damage(&e) || e.kind() == ErrorKind::PermissionDenied => {
                    inode.condemn()
                }
                Err(e) => return Err(at_path(&inode.paths[0], e)),
            }
            count += 1;
        }

        Ok(count)
    }

    /// Returns the paths of a directory's entries that the index lacks.
    pub(super) fn strays(&self, path: &[u8], expected: &index::Tree) -> io::Result<Vec<Vec<u8>>> {
        let dir = if path.is_empty() { open_dir(&self.root, b".")? } else { self.handle(path)? };
        let child =
            |name: Vec<u8>| if path.is_empty() { name } else { [path, &name[..]].join(&b'/') };

        let children = names_in(&dir)?.into_iter().map(child);
        Ok(children.filter(|child| expected.at(child).is_none()).collect())
    }

    fn handle(&self, path: &[u8]) -> io::Result<File> {
        let Place { dir, name } = self.place(path)?;
        os::open_entry(&dir, name)?.ok_or_else(|| ErrorKind::NotFound.into())
    }

    /// Checks an entry's hard links, and a symbolic link's target. Returns the handle of a regular file.
    pub(super) fn check_links(&self, inode: &Inode) -> io::Result<Option<File>> {
        if !matches!(inode.kind(), FileType::RegularFile | FileType::Symlink) {
            return Ok(None);
        }

        let handle = self.handle(&inode.paths[0])?;
        let found = handle.metadata()?;
        for path in &inode.paths[1..] {
            if self.handle(path)?.metadata()?.ino() != found.ino() {
                return Err(damaged("a hard link has become a file of its own"));
            }
        }

        if found.is_symlink() && os::link_target(&handle)?.into_bytes() != inode.attributes.target {
            return Err(damaged("a symbolic link has another target"));
        }

        Ok(found.is_file().then_some(handle))
    }

    fn differs(&self, inode: &mut Inode, seed: u64, check: Check<'_>) -> io::Result<bool> {
        let Some(handle) = self.check_links(inode)? else { return Ok(false) };
        let file = File::open(os::path_of(&handle)?)?;

        Ok(rehash(inode, &file, seed, check)? || file.metadata()?.mode() != inode.attributes.mode)
    }
}
