//! Reads and authenticates every file that the moments of a cluster's archives need.

use super::catalog::{BACKUP_INFO, MARKS};
use super::store::PART_SEPARATOR;
use super::{Series, WalArchive, Window};
use crate::{BackupError, Damage, ProgressFn, Repository, Result};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};

/// The largest list of a base backup's files that is read into memory.
const MANIFEST_BYTES_MAX: u64 = 256 << 20;
/// The size from which pgBackRest uploads a file in parts, as `deploy/postgres.yaml` sets it.
const UPLOAD_CHUNK_BYTES: u64 = 20 << 20;

/// The stored files of a base backup, each with its size before compression. A bundle, which pgBackRest
/// keeps within one part, has 0.
type BaseFiles = BTreeMap<String, u64>;

/// Returns the files in which pgBackRest has stored the entries of a base backup's manifest.
fn parse_manifest(label: &str, manifest: &str) -> Option<BaseFiles> {
    #[derive(Deserialize)]
    struct Entry {
        size: u64,
        #[serde(rename = "bni")]
        bundle: Option<u64>,
        reference: Option<String>,
    }
    let compression = manifest.lines().find_map(|line| line.strip_prefix("option-compress-type="));
    let extension = match compression?.trim_matches('"') {
        "none" => String::new(),
        name => format!(".{name}"),
    };
    let (_, section) = manifest.split_once("[target:file]\n")?;
    let mut files = BaseFiles::new();
    for line in section.lines().take_while(|line| !line.is_empty()) {
        let (name, json) = line.rsplit_once('=')?;
        let Entry { size, bundle, reference } = serde_json::from_str(json).ok()?;
        let file = bundle.map_or_else(|| format!("{name}{extension}"), |id| format!("bundle/{id}"));
        if size > 0 {
            let name = format!("backup/db/{}/{file}", reference.as_deref().unwrap_or(label));
            files.insert(name, if bundle.is_some() { 0 } else { size });
        }
    }
    Some(files)
}

/// A listing would not show which of a base backup's files are gone.
fn base_files(window: &Window, manifest: &str) -> Result<BaseFiles> {
    let (length, pieces) = window.series.read(manifest)?;
    if length > MANIFEST_BYTES_MAX {
        return Err(BackupError::damaged(manifest, "the file is too large"));
    }
    let text = pieces.collect::<Result<Vec<_>>>()?.concat();
    parse_manifest(window.label(), &String::from_utf8_lossy(&text))
        .ok_or_else(|| BackupError::damaged(manifest, "unknown format"))
}

impl Window {
    /// Reads one of its [files](Window::files), like [`Series::read`]. Returns nothing for an unreadable file in a
    /// base backup whose manifest does not name it, because anybody who can write to the target can add one.
    pub fn read(
        &self,
        name: &str,
    ) -> Result<Option<(u64, impl Iterator<Item = Result<Vec<u8>>> + use<>)>> {
        let error = match self.series.read(name) {
            Ok(file) => return Ok(Some(file)),
            Err(error) => error,
        };

        let path = format!("{}/{name}", self.series.root());
        let is_data = self
            .base_dirs()
            .any(|dir| path.starts_with(&dir) && path != format!("{dir}backup.manifest"));
        if is_data && !base_files(self, &self.manifest_name())?.contains_key(name) {
            return Ok(None);
        }
        Err(error)
    }

    fn manifest_name(&self) -> String {
        format!("backup/db/{}/backup.manifest", self.label())
    }

    /// Returns whether a listing has each file that the manifest of the base backup names, with its parts.
    pub(super) fn has_base_files(&self, listed: &BTreeMap<String, u64>) -> Result<bool> {
        let root = self.series.root();
        let has_all = || -> Result<bool> {
            for (name, size) in base_files(self, &self.manifest_name())? {
                let path = format!("{root}/{name}");
                let prefix = format!("{path}{PART_SEPARATOR}");
                let next = listed.range(prefix.clone()..).next();
                let may_have_parts = size >= UPLOAD_CHUNK_BYTES
                    || next.is_some_and(|(part, _)| part.starts_with(&prefix));

                let parts =
                    if may_have_parts { self.series.part_paths(&name)? } else { Vec::new() };
                if !parts.iter().chain([&path]).all(|path| listed.contains_key(path)) {
                    return Ok(false);
                }
            }
            Ok(true)
        };

        match has_all() {
            Err(BackupError::Damaged { .. } | BackupError::NotFound(_)) => Ok(false),
            result => result,
        }
    }
}

/// The reason for each damaged file of a series.
#[derive(Default)]
struct Findings(BTreeMap<String, String>);

impl Findings {
    /// Records the damage that the reading of `file` has met. Only other errors end the check.
    fn collect<T: Default>(&mut self, file: &str, result: Result<T>) -> Result<T> {
        let (name, reason) = match result {
            Err(BackupError::Damaged { name, reason }) => (name, reason),
            Err(BackupError::NotFound(_)) => {
                (file.into(), "the file, or a part of it, is missing".into())
            }
            Err(BackupError::Unsupported(reason)) => (file.into(), reason),
            other => return other,
        };
        self.0.insert(name, reason);
        Ok(T::default())
    }
}

/// Skips the files in `intact`, and adds to them.
fn check_series(
    series: &Series,
    intact: &mut BTreeSet<String>,
    count: &mut impl FnMut(usize),
) -> Result<Findings> {
    let mut findings = Findings::default();
    let mut files = BTreeSet::new();
    if findings.collect(MARKS, series.read_text(MARKS))?.is_some() {
        files.insert(BACKUP_INFO.to_owned());
    }
    for window in findings.collect(BACKUP_INFO, series.windows())? {
        let manifest = window.manifest_name();
        files.extend(findings.collect(&manifest, base_files(&window, &manifest))?.into_keys());
        files.extend(findings.collect(BACKUP_INFO, window.files(false))?);
    }
    files.retain(|file| !intact.contains(file));
    for file in files {
        let read = series.read(&file).and_then(|(_, mut pieces)| {
            pieces.try_for_each(|piece| piece.map(|bytes| count(bytes.len())))
        });
        if findings.collect(&file, read.map(|()| true))? {
            intact.insert(file);
        }
    }
    Ok(findings)
}

/// Returns the damage in the archives of a cluster.
pub fn check(
    repository: &Repository,
    cluster: &str,
    progress: ProgressFn<'_>,
) -> Result<Vec<Damage>> {
    let mut damage = Vec::new();
    let mut done = 0_u64;
    let mut count = |bytes: usize| {
        done += bytes as u64;
        progress("checking WAL archives", done, None);
    };
    for archive in WalArchive::all(repository, "archives", cluster)? {
        for series in archive.all_series()? {
            let root = series.root();
            let mut intact = BTreeSet::new();
            if check_series(&series, &mut intact, &mut count)?.0.is_empty() {
                continue;
            }
            // A base backup may have expired during the first pass.
            for (name, reason) in check_series(&series, &mut intact, &mut count)?.0 {
                let name = if name.starts_with(&root) { name } else { format!("{root}/{name}") };
                damage.push(Damage { name, reason });
            }
        }
    }
    Ok(damage)
}
