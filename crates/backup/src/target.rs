//! The place that holds backups: a directory, or a prefix in an S3 bucket.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use synod_s3::client::{S3Account, S3Client, S3Url};

/// No valid file is longer.
const FILE_BYTES_MAX: u64 = 64 << 20;
/// Where files are written before they get their names.
const TEMP_DIR: &str = "unfinished";

/// A store of files that appear whole or not at all. Names are relative paths.
pub enum Target {
    /// A directory.
    Directory(PathBuf),
    /// A prefix in a bucket.
    S3(S3Client, S3Url),
}

fn with_path(path: &Path, e: &io::Error) -> io::Error {
    io::Error::new(e.kind(), format!("{}: {e}", path.display()))
}

fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn write_file(root: &Path, path: &Path, bytes: &[u8]) -> io::Result<()> {
    std::fs::create_dir_all(root.join(TEMP_DIR))?;
    std::fs::create_dir_all(path.parent().unwrap_or(root))?;
    let mut file = tempfile::NamedTempFile::new_in(root.join(TEMP_DIR))?;
    file.write_all(bytes)?;
    file.as_file().sync_all()?;
    file.persist(path).map(drop).map_err(|e| e.error)
}

fn list_dir(path: &Path) -> io::Result<Vec<String>> {
    let entries = std::fs::read_dir(path)?;
    entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

impl Target {
    /// Parses a path or `s3://BUCKET/PREFIX`. `variable` looks up the standard AWS variables.
    pub fn parse(text: &str, variable: impl Fn(&str) -> Option<String>) -> Result<Target, String> {
        match S3Url::parse(text) {
            Some(url) => Ok(Target::S3(S3Client::open(S3Account::from_env(variable)?)?, url)),
            None if text.is_empty() || text.contains("://") => {
                Err(format!("{text:?} is neither a directory nor s3://BUCKET/PREFIX"))
            }
            None => Ok(Target::Directory(text.into())),
        }
    }

    /// Reads a file, if it exists.
    pub(crate) fn get(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        if_exists(match self {
            Target::Directory(root) => {
                let path = root.join(name);
                read_file(&path).map_err(|e| with_path(&path, &e))
            }
            Target::S3(client, root) => client.get(&root.join(name)),
        })
    }

    /// Returns whether a file exists and is not empty.
    pub(crate) fn contains(&self, name: &str) -> io::Result<bool> {
        let length = match self {
            Target::Directory(root) => {
                let path = root.join(name);
                let found = if_exists(path.metadata()).map_err(|e| with_path(&path, &e))?;
                found.map(|file| file.len())
            }
            Target::S3(client, root) => client.find(&root.join(name))?.map(|object| object.size),
        };
        Ok(length.is_some_and(|length| length > 0))
    }

    /// Writes a file. Its name is durable after [`Target::sync`].
    pub(crate) fn put(&self, name: &str, bytes: Vec<u8>) -> io::Result<()> {
        match self {
            Target::Directory(root) => {
                let path = root.join(name);
                write_file(root, &path, &bytes).map_err(|e| with_path(&path, &e))
            }
            Target::S3(client, root) => client.put(&root.join(name), bytes),
        }
    }

    /// Returns the names of the files in a subdirectory, without that directory.
    pub(crate) fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        match self {
            Target::Directory(root) => {
                let path = root.join(dir);
                let names = if_exists(list_dir(&path)).map_err(|e| with_path(&path, &e))?;
                Ok(names.unwrap_or_default())
            }
            Target::S3(client, root) => {
                let prefix = root.join(&format!("{dir}/"));
                let objects = client.list(&prefix, false)?.objects;
                let names =
                    objects.iter().filter_map(|object| object.key.strip_prefix(&prefix.key));
                Ok(names.map(str::to_owned).collect())
            }
        }
    }

    /// Makes the names of all files durable, including those that an interrupted run has left.
    pub(crate) fn sync(&self) -> io::Result<()> {
        let Target::Directory(root) = self else { return Ok(()) };
        let chunks = (0..=u8::MAX).map(|byte| format!("chunks/{byte:02x}"));
        for dir in chunks.chain(["chunks", "backups", "."].map(str::to_owned)) {
            let path = root.join(dir);
            if_exists(synod_kv_runtime::sync_dir(&path)).map_err(|e| with_path(&path, &e))?;
        }
        // The parent matters only if the target is new, and it may be unreadable otherwise.
        let _ = synod_kv_runtime::sync_dir(&root.join(".."));
        Ok(())
    }
}
