//! The files of an archive. Each is sealed with its full name, so none can pass for another's.

use super::catalog::{BACKUP_INFO, MARKS};
use super::retention::RETENTION;
use crate::key::random;
use crate::manifest::hex;
use crate::target::if_exists;
use crate::{BackupError, Repository, Result, Target};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::File;

/// The largest upload. A larger file is uploaded, and stored, in parts.
pub const PART_BYTES_MAX: usize = 24 << 20;
const NAME_BYTES_MAX: usize = 512;
const DEPTH_MAX: usize = 16;
/// The most entries that one walk visits.
const ENTRIES_MAX: usize = 1_000_000;
/// Separates a file's name from the upload and the number of a part.
pub(super) const PART_SEPARATOR: &str = "~part~";
/// The last byte of a stored file says whether the rest is its content, or its [`Parts`].
const WHOLE: u8 = 0;
const IN_PARTS: u8 = 1;

#[derive(Serialize, Deserialize, Default)]
struct Parts {
    upload: String,
    count: usize,
    bytes: u64,
}

/// All series of one database.
#[derive(Clone)]
pub struct WalArchive {
    pub(crate) repository: Repository,
    pub(crate) root: String,
}

/// One repository of pgBackRest, named `REVISION-SYSTEM_ID` after Patroni's key `initialize`.
#[derive(Clone)]
pub struct Series {
    pub(super) archive: WalArchive,
    pub revision: u64,
    pub system_id: u64,
    /// Whether files in a bucket change by editions alone. Readers accept overwritten ones too.
    pub is_append_only: bool,
}

fn invalid(name: &str) -> BackupError {
    BackupError::Unsupported(format!("{name:?} is not a valid name in an archive"))
}

/// Fails unless a relative path stays inside its directory.
fn check_name(name: &str, depth_max: usize) -> Result<()> {
    let is_valid = name.len() <= NAME_BYTES_MAX
        && !name.contains(|c: char| c.is_control() || c == '\\')
        && name.split('/').count() <= depth_max
        && name.split('/').all(|part| !["", ".", ".."].contains(&part));
    if is_valid { Ok(()) } else { Err(invalid(name)) }
}

/// Returns whether pgBackRest or the gateway may write a file again, with other content.
pub(super) fn is_mutable(name: &str) -> bool {
    let endings = [MARKS, RETENTION, BACKUP_INFO, ".copy", ".manifest", ".history"];
    endings.iter().any(|ending| name.ends_with(ending))
}

/// Returns the stored form of a file that has no parts.
pub(super) fn whole(mut content: Vec<u8>) -> Vec<u8> {
    content.push(WHOLE);
    content
}

fn part_name(name: &str, upload: &str, number: usize) -> String {
    format!("{name}{PART_SEPARATOR}{upload}-{number}")
}

/// Returns the files below a directory, and their lengths.
pub(super) fn walk(
    dir: &str,
    list: impl Fn(&str) -> Result<Vec<(String, Option<u64>)>>,
) -> Result<Vec<(String, u64)>> {
    let mut dirs = vec![dir.to_owned()];
    let mut files = Vec::new();
    let mut visited = 0;
    while let Some(dir) = dirs.pop() {
        for (name, length) in list(&dir)? {
            let name = if dir.is_empty() { name } else { format!("{dir}/{name}") };
            match length {
                Some(length) => files.push((name, length)),
                None => dirs.push(name),
            }
            visited += 1;
        }
        if visited > ENTRIES_MAX {
            return Err(BackupError::local(format!("more than {ENTRIES_MAX} files")));
        }
    }
    Ok(files)
}

impl WalArchive {
    pub fn new(
        repository: &Repository,
        cluster: &str,
        application: &str,
        service: &str,
    ) -> Result<WalArchive> {
        [cluster, application, service].into_iter().try_for_each(|name| check_name(name, 1))?;
        let root = format!("archives/{cluster}/{application}/{service}");
        Ok(WalArchive { repository: repository.clone(), root })
    }

    /// Lists the archives of a cluster that have a directory below `top`.
    pub(crate) fn all(
        repository: &Repository,
        top: &str,
        cluster: &str,
    ) -> Result<Vec<WalArchive>> {
        let dirs = |path: String| -> Result<Vec<String>> {
            let entries = repository.parts().0.entries(&path).map_err(BackupError::Target)?;
            let dirs = entries.into_iter().filter(|(_, length)| length.is_none());
            Ok(dirs.map(|(name, _)| format!("{path}/{name}")).collect())
        };
        let mut all = Vec::new();
        for application in dirs(format!("{top}/{cluster}"))? {
            let roots = dirs(application)?.into_iter().map(|dir| dir.replacen(top, "archives", 1));
            all.extend(roots.map(|root| WalArchive { repository: repository.clone(), root }));
        }
        Ok(all)
    }

    /// Lists a cluster's services that have an archive.
    pub fn services(repository: &Repository, cluster: &str) -> Result<Vec<String>> {
        let all = WalArchive::all(repository, "archives", cluster)?;
        Ok(all.iter().map(|archive| archive.service().to_owned()).collect())
    }

    pub(crate) fn service(&self) -> &str {
        self.root.rsplit('/').next().unwrap_or_default()
    }

    /// Returns the series with this name, which need not exist.
    pub fn series(&self, name: &str) -> Result<Series> {
        let numbers = name.split_once('-').and_then(|(a, b)| a.parse().ok().zip(b.parse().ok()));
        let (revision, system_id) = numbers.ok_or_else(|| invalid(name))?;
        Ok(Series { archive: self.clone(), revision, system_id, is_append_only: false })
    }

    /// Lists the series, oldest first.
    pub(super) fn all_series(&self) -> Result<Vec<Series>> {
        let entries = self.repository.parts().0.entries(&self.root).map_err(BackupError::Target)?;
        let dirs = entries.iter().filter(|(_, length)| length.is_none());
        let mut all = Vec::from_iter(dirs.filter_map(|(name, _)| self.series(name).ok()));
        all.sort_by_key(|series| series.revision);
        Ok(all)
    }
}

impl Series {
    /// Returns whether a restore, or a break in this series, has started a later one.
    pub fn has_successor(&self) -> Result<bool> {
        Ok(self.archive.all_series()?.iter().any(|other| other.revision > self.revision))
    }

    pub(crate) fn repository(&self) -> &Repository {
        &self.archive.repository
    }

    fn target(&self) -> &Target {
        self.archive.repository.parts().0
    }

    pub(crate) fn root(&self) -> String {
        format!("{}/{}-{}", self.archive.root, self.revision, self.system_id)
    }

    fn path(&self, name: &str) -> Result<String> {
        check_name(name, DEPTH_MAX).map(|()| format!("{}/{name}", self.root()))
    }

    /// Writes a file that may exist, by its path in the target.
    pub(super) fn change(&self, path: &str, content: &[u8]) -> Result<()> {
        if self.is_append_only && !matches!(self.target(), Target::Directory(_)) {
            self.archive.repository.append_mutable(path, content)
        } else {
            self.archive.repository.write_mutable(path, content)
        }
    }

    fn store(&self, name: &str, mut content: Vec<u8>, kind: u8) -> Result<()> {
        let target = self.target();
        let path = self.path(name)?;
        target.check_location().map_err(BackupError::Local)?;
        content.reserve_exact(1);
        content.push(kind);
        if is_mutable(name) {
            self.change(&path, &content)?;
        } else {
            self.archive.repository.write_once(&path, &content)?;
        }

        // PostgreSQL deletes a segment once it is archived.
        self.sync_dirs(&[path])
    }

    /// Makes the directory entries of files durable, by their paths in the target.
    pub(super) fn sync_dirs(&self, paths: &[String]) -> Result<()> {
        let Target::Directory(root) = self.target() else { return Ok(()) };
        let files = Vec::from_iter(paths.iter().map(|path| root.join(path)));
        let dirs = files.iter().flat_map(|file| file.ancestors().skip(1));

        for dir in BTreeSet::from_iter(dirs.filter(|dir| dir.starts_with(root))).into_iter().rev() {
            let synced = File::open(dir).and_then(|dir| dir.sync_all());
            if_exists(synced).map_err(BackupError::Target)?;
        }
        Ok(())
    }

    /// Returns the paths in the target of a file's parts.
    pub(super) fn part_paths(&self, name: &str) -> Result<Vec<String>> {
        let (_, Parts { upload, count, .. }) = self.load(name)?;
        (1..=count).map(|number| self.path(&part_name(name, &upload, number))).collect()
    }

    fn load(&self, name: &str) -> Result<(Vec<u8>, Parts)> {
        let (target, key) = self.archive.repository.parts();
        let path = self.path(name)?;
        let content = if is_mutable(name) {
            self.archive.repository.read_mutable(&path)?
        } else {
            let file = target.get(&path).map_err(BackupError::Target)?;
            file.map(|file| key.open(&path, file)).transpose()?
        };

        let mut content =
            content.ok_or_else(|| BackupError::NotFound(format!("{path} is missing")))?;
        match content.pop() {
            Some(WHOLE) => Ok((content, Parts::default())),
            Some(IN_PARTS) => serde_json::from_slice(&content)
                .map(|parts| (Vec::new(), parts))
                .map_err(|e| BackupError::damaged(&path, e)),
            _ => Err(BackupError::Unsupported(format!("{path} needs a newer version"))),
        }
    }

    pub fn put(&self, name: &str, content: Vec<u8>) -> Result<()> {
        self.store(name, content, WHOLE)
    }

    /// Returns the ID for an upload in parts.
    pub fn new_upload() -> Result<String> {
        Ok(hex(&random::<8>()?))
    }

    /// Stores a part. The first has the number 1.
    pub fn put_part(&self, name: &str, upload: &str, number: usize, part: Vec<u8>) -> Result<()> {
        self.put(&part_name(name, upload, number), part)
    }

    /// Makes the file appear whose parts have these lengths.
    pub fn complete(&self, name: &str, upload: &str, lengths: &[u32]) -> Result<()> {
        let bytes = lengths.iter().copied().map(u64::from).sum();
        let parts = Parts { upload: upload.into(), count: lengths.len(), bytes };
        self.store(name, serde_json::to_vec(&parts).map_err(BackupError::local)?, IN_PARTS)
    }

    /// Returns a file's length and its pieces, or [`BackupError::NotFound`].
    pub fn read(&self, name: &str) -> Result<(u64, impl Iterator<Item = Result<Vec<u8>>> + use<>)> {
        let (whole, Parts { upload, count, bytes }) = self.load(name)?;
        let series = self.clone();
        let name = name.to_owned();
        let mut seen = 0;
        let parts = (1..=count).map(move |number| {
            let (part, _) = series.load(&part_name(&name, &upload, number))?;
            seen += part.len() as u64;
            match seen > bytes || number == count && seen < bytes {
                true => Err(BackupError::damaged(&name, "its parts do not have its length")),
                false => Ok(part),
            }
        });
        Ok((bytes + whole.len() as u64, std::iter::once(Ok(whole)).chain(parts)))
    }

    pub(super) fn read_text(&self, name: &str) -> Result<Option<String>> {
        Ok(self.read_whole(name)?.map(|text| String::from_utf8_lossy(&text).into()))
    }

    /// Reads a file that was stored whole, if it exists.
    pub(super) fn read_whole(&self, name: &str) -> Result<Option<Vec<u8>>> {
        match self.load(name) {
            Ok((content, Parts { count: 0, .. })) => Ok(Some(content)),
            Ok(_) => Err(BackupError::damaged(name, "the file is too large")),
            Err(BackupError::NotFound(_)) => Ok(None),
            Err(e) => Err(e),
        }
    }

    pub(super) fn has(&self, name: &str) -> Result<bool> {
        Ok(self.length(name)?.is_some())
    }

    pub(super) fn length(&self, name: &str) -> Result<Option<u64>> {
        self.target().length(&self.path(name)?).map_err(BackupError::Target)
    }

    /// Deletes the superseded editions of the files that change daily or more often.
    pub fn trim_editions(&self) -> Result<()> {
        let names = [MARKS, BACKUP_INFO, &format!("{BACKUP_INFO}.copy")];
        names.iter().try_for_each(|name| self.archive.repository.trim_editions(&self.path(name)?))
    }

    pub fn is_part(name: &str) -> bool {
        name.contains(PART_SEPARATOR)
    }

    /// Lists a directory, with the stored length of each file and part. The root's name is empty.
    pub fn list(&self, dir: &str) -> Result<Vec<(String, Option<u64>)>> {
        let path = if dir.is_empty() { self.root() } else { self.path(dir)? };
        self.target().entries(&path).map_err(BackupError::Target)
    }

    /// Returns the full names and stored lengths of all files and parts below a directory.
    pub fn walk(&self, dir: &str) -> Result<Vec<(String, u64)>> {
        walk(dir, |dir| self.list(dir))
    }

    /// Deletes files and parts. Missing ones are not an error, and protected ones stay. Returns false,
    /// and leaves all, if the first is protected.
    pub fn delete(&self, names: &[String]) -> Result<bool> {
        let paths = names.iter().map(|name| self.path(name)).collect::<Result<Vec<_>>>()?;
        if !self.target().try_delete_group(&paths).map_err(BackupError::Target)? {
            return self.archive.note_protection().map(|()| false);
        }

        // As in a bucket, a directory ends with its last file.
        if let Target::Directory(root) = self.target() {
            let own = root.join(self.root());
            for path in paths {
                for dir in root.join(path).ancestors().skip(1) {
                    if !dir.starts_with(&own) || std::fs::remove_dir(dir).is_err() {
                        break;
                    }
                }
            }
        }
        Ok(true)
    }
}
