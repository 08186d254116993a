//! Lists the entries of mounted files, so that two versions of them can be compared.

use crate::{Archive, Registry};
use ring::digest::{Context, SHA256};
use std::io::{self, Read};
use synod_oci::project_files::{Entry, EntryKind, Tree};
use synod_oci::{CONTENT_ENTRY, Content, Descriptor, Digest};

const BUFFER_BYTES: usize = 64 << 10;

impl Archive {
    /// Reads a file's contents, and describes them.
    pub fn describe_file(mut contents: impl Read) -> io::Result<EntryKind> {
        let mut hasher = Context::new(&SHA256);
        let mut buffer = vec![0; BUFFER_BYTES];
        let mut size = 0;
        while let count @ 1.. = contents.read(&mut buffer)? {
            hasher.update(&buffer[..count]);
            size += count as u64;
        }

        let hash = Digest::from_sha256(hasher.finish().as_ref()).hex().to_owned();
        Ok(EntryKind::File { size, hash })
    }

    /// Lists an archive. If it is that of a single file, the entry gets the name `file`.
    pub fn read_tree(archive: impl Read, file: Option<&str>) -> io::Result<Tree> {
        let mut tree = Tree::new();
        for entry in tar::Archive::new(archive).entries()? {
            let entry = entry?;
            let path = entry.path()?;
            let path = path.strip_prefix(CONTENT_ENTRY).map_err(io::Error::other)?;
            if path.components().any(|part| !matches!(part, std::path::Component::Normal(_))) {
                return Err(io::Error::other("an entry is outside the archive's directory"));
            }

            let path = path.to_string_lossy().trim_end_matches('/').to_owned();
            let mode = entry.header().mode()? & 0o7777;
            let entry = match entry.header().entry_type() {
                tar::EntryType::Directory => Entry { kind: EntryKind::Directory, mode },
                tar::EntryType::Regular => Entry { kind: Archive::describe_file(entry)?, mode },
                tar::EntryType::Symlink => {
                    let target = entry.link_name()?.unwrap_or_default().to_string_lossy().into();
                    Entry { kind: EntryKind::Link { target }, mode: 0 }
                }
                _ => return Err(io::Error::other(format!("{path} is a special file"))),
            };

            match (file, path.is_empty()) {
                (None, true) => {}
                (None, false) => drop(tree.insert(path, entry)),
                (Some(name), true) => drop(tree.insert(name.to_owned(), entry)),
                (Some(name), false) => return Err(io::Error::other(format!("{name} is no file"))),
            }
        }
        Ok(tree)
    }
}

impl Registry {
    /// Returns the blob of an archive that was uploaded.
    pub fn content_blob(content: &Content) -> io::Result<Descriptor> {
        let digest = content.digest.clone();
        let digest = digest.ok_or_else(|| io::Error::other("its content was not uploaded"))?;
        let size = content.size;
        Ok(Descriptor { media_type: String::new(), digest, size, platform: None, urls: Vec::new() })
    }
}
