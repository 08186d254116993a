//! The versions of secrets.
//!
//! A release stores a secret's value in a *version*: a file that never changes, which specs name by a
//! negative generation. An instance starts with whichever is newer, its version or the secret's own
//! file. So the old instances keep the old value while a release is on trial, and a value that someone
//! sets by hand reaches all instances.

use crate::{Job, JobError};
use bytes::Bytes;
use synod_oci::MountSource;

/// One of the cluster's files.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoredFile {
    pub value: Bytes,
    /// The revision of its last write.
    pub generation: i64,
}

/// Reads one of the cluster's files with the rights of the submitter.
pub type ReadFile<'a> = &'a dyn Fn(&str) -> Result<Option<StoredFile>, JobError>;

/// Returns the cluster's file that holds a secret of an application.
pub fn secret_file(application: &str, name: &str) -> String {
    format!("{application}/secrets/{name}")
}

pub fn version_directory(application: &str) -> String {
    format!("{application}/secret-versions")
}

/// Returns the file of the version that a generation names, if it names one.
pub fn version_file(file: &str, generation: i64) -> Option<String> {
    let (application, name) = file.split_once("/secrets/").filter(|_| generation < 0)?;
    Some(format!("{}/{name}.{}", version_directory(application), generation.unsigned_abs()))
}

impl StoredFile {
    /// Returns the value with which an instance starts, given a secret's own file and its version.
    pub fn or_newer(self, version: Option<StoredFile>) -> StoredFile {
        version.filter(|version| version.generation > self.generation).unwrap_or(self)
    }
}

impl Job {
    /// Returns the cluster's files that the job mounts, each with its generation.
    pub fn mounted_files(&self) -> impl Iterator<Item = (&str, i64)> {
        let mounts = self.isolation.iter().flat_map(|isolation| &isolation.container.mounts);
        mounts.filter_map(|mount| match &mount.source {
            MountSource::File { name, generation, .. } => Some((name.as_str(), *generation)),
            _ => None,
        })
    }

    fn generation_of(&self, file: &str) -> Option<i64> {
        self.mounted_files().find(|(name, _)| *name == file).map(|(_, generation)| generation)
    }

    /// Returns the file of the version of a secret that the job uses, if it names one.
    pub fn secret_version(&self, file: &str) -> Option<String> {
        version_file(file, self.generation_of(file)?)
    }

    /// Returns every file whose contents the job's programs may get, and so may print.
    pub fn files_to_mask(&self) -> impl Iterator<Item = String> {
        let mounted = self
            .mounted_files()
            .flat_map(move |(file, _)| [Some(file.to_owned()), self.secret_version(file)]);
        self.env_from.values().cloned().chain(mounted.flatten())
    }

    /// Makes the job use another file, or another generation, in the place of `file`.
    pub fn rebind_file(&mut self, file: &str, replacement: &str, new_generation: i64) {
        for mount in self.isolation.iter_mut().flat_map(|own| &mut own.container.mounts) {
            if let MountSource::File { name, generation, .. } = &mut mount.source
                && name == file
            {
                (*name, *generation) = (replacement.to_owned(), new_generation);
            }
        }
        for name in self.env_from.values_mut().filter(|name| *name == file) {
            *name = replacement.to_owned();
        }
    }
}

/// Finds or plans the versions of one request.
pub struct Versions<'a> {
    pub read: ReadFile<'a>,
    /// The generation of the next new version.
    pub next: i64,
    pub writes: Vec<(String, Bytes)>,
}

impl Versions<'_> {
    pub fn value_of(&self, file: &str, generation: i64) -> Result<Option<StoredFile>, JobError> {
        version_file(file, generation).map_or(Ok(None), |version| (self.read)(&version))
    }

    /// Returns whether the instances of a spec with this generation have had `value`, and get it again.
    fn yields(&self, file: &str, generation: i64, value: &Bytes) -> Result<bool, JobError> {
        let Some(own) = (self.read)(file)? else { return Ok(false) };
        Ok(match self.value_of(file, generation)? {
            Some(version) => version.value == value && own.or_newer(Some(version)).value == value,
            None => own.generation == generation && own.value == value,
        })
    }

    /// Returns the generation of a version with this value, which is one of `known` if possible.
    pub fn find_or_add(
        &mut self,
        file: &str,
        value: &Bytes,
        known: &[i64],
    ) -> Result<i64, JobError> {
        let is_new = (self.read)(file)?.is_none();
        if is_new || synod_base::is_planted("releases: a secret changes at once") {
            self.writes.push((file.to_owned(), value.clone()));
        }
        for generation in known {
            if self.yields(file, *generation, value)? {
                return Ok(*generation);
            }
        }
        self.next -= 1;
        self.writes.extend(version_file(file, self.next).map(|version| (version, value.clone())));
        Ok(self.next)
    }

    /// Gives `spec` the generation for `value`. If the `live` job has that value, it stays as it is.
    pub fn bind(
        &self,
        (spec, live): (&mut Job, Option<&Job>),
        file: &str,
        value: &Bytes,
        generation: i64,
    ) -> Result<(), JobError> {
        if spec.generation_of(file).is_some() {
            let kept = match live.and_then(|live| live.generation_of(file)) {
                Some(own) => self.yields(file, own, value)?.then_some(own),
                None => None,
            };
            spec.rebind_file(file, file, kept.unwrap_or(generation));
        }
        Ok(())
    }
}
