//! Packs a local file or directory into an archive that a container can mount.

use ring::digest::{Context, SHA256, digest};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use synod_oci::{CONTENT_BYTES_MAX, CONTENT_ENTRY, Content, Digest, FileAccess};
use tar::{Builder, EntryType, Header};

/// A directory that is excluded because it is large and changes with every commit.
const EXCLUDED_DIR: &str = ".git";

/// An archive in memory, and its description for a job.
pub struct Archive {
    /// The tar archive.
    pub bytes: Vec<u8>,
    /// Its digest, size and fingerprint.
    pub content: Content,
}

struct Packer<'a> {
    archive: Builder<Vec<u8>>,
    fingerprint: Context,
    /// Decides about an entry by its path below the root.
    is_included: &'a dyn Fn(&Path) -> bool,
}

impl Archive {
    /// Packs a file or directory with its owners, modes and times. Links in a directory stay links.
    pub fn from_path(path: &Path) -> io::Result<Archive> {
        Archive::from_selection(path, &|_| true)
    }

    /// Like [`Archive::from_path`], with only the entries whose relative paths are included.
    pub fn from_selection(path: &Path, is_included: &dyn Fn(&Path) -> bool) -> io::Result<Archive> {
        let mut packer = Packer { is_included, ..Packer::new() };
        packer.add_path(&path.canonicalize()?, Path::new(CONTENT_ENTRY))?;
        packer.finish()
    }

    /// Packs one file with these contents.
    pub fn from_bytes(contents: &[u8], access: FileAccess) -> io::Result<Archive> {
        let mut header = Header::new_gnu();
        header.set_entry_type(EntryType::Regular);
        header.set_uid(access.uid.into());
        header.set_gid(access.gid.into());
        header.set_mode(access.mode);
        header.set_mtime(synod_clock::now_ms() / 1_000);
        let mut packer = Packer::new();
        // The owner is configured, not inherited from the checkout, so it is part of the
        // fingerprint.
        packer.fingerprint.update(format!("{}:{}", access.uid, access.gid).as_bytes());
        packer.add(header, Path::new(CONTENT_ENTRY), contents)?;
        packer.finish()
    }
}

impl Packer<'_> {
    fn new() -> Self {
        Packer {
            archive: Builder::new(Vec::new()),
            fingerprint: Context::new(&SHA256),
            is_included: &|_| true,
        }
    }

    fn update_fingerprint(&mut self, header: &Header, name: &Path, data: &[u8]) -> io::Result<()> {
        let kind = header.entry_type().as_byte();
        let summary = format!("{name:?} {kind} {:o} {}\n", header.mode()? & 0o7777, data.len());
        self.fingerprint.update(summary.as_bytes());
        self.fingerprint.update(data);
        Ok(())
    }

    fn add(&mut self, mut header: Header, name: &Path, data: &[u8]) -> io::Result<()> {
        self.check_room(data.len() as u64)?;
        self.update_fingerprint(&header, name, data)?;
        header.set_size(data.len() as u64);
        self.archive.append_data(&mut header, name, data)
    }

    fn check_room(&self, bytes: u64) -> io::Result<()> {
        check_size(bytes.saturating_add(self.archive.get_ref().len() as u64))
    }

    fn add_path(&mut self, path: &Path, name: &Path) -> io::Result<()> {
        let with_path = |e: io::Error| io::Error::new(e.kind(), format!("{}: {e}", path.display()));
        let metadata = fs::symlink_metadata(path).map_err(with_path)?;
        let mut header = Header::new_gnu();
        header.set_metadata(&metadata);
        if metadata.is_symlink() {
            let target = fs::read_link(path).map_err(with_path)?;
            self.update_fingerprint(&header, name, target.as_os_str().as_bytes())?;
            self.archive.append_link(&mut header, name, target)
        } else if metadata.is_file() {
            self.check_room(metadata.len()).map_err(with_path)?;
            let mut data = Vec::new();
            let file = File::open(path).map_err(with_path)?;
            file.take(CONTENT_BYTES_MAX + 1).read_to_end(&mut data).map_err(with_path)?;
            self.add(header, name, &data)
        } else if metadata.is_dir() {
            self.add(header, name, &[])?;
            let entries =
                fs::read_dir(path).map_err(with_path)?.map(|entry| Ok(entry?.file_name()));
            let mut children = entries.collect::<io::Result<Vec<_>>>().map_err(with_path)?;
            children.sort();
            let relative = name.strip_prefix(CONTENT_ENTRY).unwrap_or(name);
            children.retain(|child| (self.is_included)(&relative.join(child)));
            let mut included = children.iter().filter(|child| *child != EXCLUDED_DIR);
            included.try_for_each(|child| self.add_path(&path.join(child), &name.join(child)))
        } else {
            Err(with_path(io::Error::other("a socket, pipe or device cannot be uploaded")))
        }
    }

    fn finish(self) -> io::Result<Archive> {
        let bytes = self.archive.into_inner()?;
        check_size(bytes.len() as u64)?;
        let content = Content {
            digest: Some(Digest::from_sha256(digest(&SHA256, &bytes).as_ref())),
            size: bytes.len() as u64,
            fingerprint: Digest::from_sha256(self.fingerprint.finish().as_ref()).hex().to_owned(),
        };
        Ok(Archive { bytes, content })
    }
}

fn check_size(bytes: u64) -> io::Result<()> {
    if bytes > CONTENT_BYTES_MAX {
        let max = CONTENT_BYTES_MAX >> 20;
        return Err(io::Error::other(format!(
            "the files to upload are larger than {max} MiB; put them into the image instead"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fingerprint_depends_on_contents_but_not_mtimes_or_git() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("app.conf");
        let pack = || Archive::from_path(dir.path()).unwrap().content;
        fs::write(&file, "a").unwrap();
        std::os::unix::fs::symlink("/missing", dir.path().join("link")).unwrap();
        let first = pack();
        fs::create_dir(dir.path().join(EXCLUDED_DIR)).unwrap();
        File::open(&file).and_then(|file| file.set_modified(std::time::UNIX_EPOCH)).unwrap();
        let touched = pack();
        assert!(touched.fingerprint == first.fingerprint && touched.digest != first.digest);
        fs::write(&file, "b").unwrap();
        assert_ne!(pack().fingerprint, first.fingerprint);
    }

    #[test]
    fn large_file_is_refused_before_it_is_packed() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(3 << 30).unwrap();
        let mut packer = Packer::new();
        let error = packer.add_path(file.path(), Path::new(CONTENT_ENTRY)).unwrap_err();
        assert!(error.to_string().contains("larger than 256 MiB"), "{error}");
        assert!(packer.archive.get_ref().is_empty());
    }
}
