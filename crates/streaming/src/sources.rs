//! Resolves input paths, directories and glob patterns to files and objects.

use crate::prepare::{Refused, Wanted, io_at, text};
use glob::{MatchOptions, Pattern};
use std::fs;
use std::path::{Path, PathBuf};
use synod_mapreduce::{Packing, Source};
use synod_s3::client::{Buckets, Found, Listing, Place};

/// The glob metacharacters.
const SPECIAL: [char; 3] = ['*', '?', '['];

/// Lists all input files in reading order.
pub fn sources(wanted: &Wanted, buckets: Option<&Buckets>) -> Result<Vec<Source>, Refused> {
    let (mut all, mut folder) = (Vec::new(), Parent::default());
    for pattern in &wanted.input {
        if pattern.contains("**") {
            let why = "for folders in folders say recursive = true instead of **";
            return Err(Refused::Input(format!("{pattern:?}: {why}")));
        }
        if let (Some(place), Some(buckets)) = (Place::read(pattern), buckets) {
            let (mut objects, recursive) = (Vec::new(), wanted.recursive);
            Below { buckets, bucket: &place.bucket, recursive }.find(&place, &mut objects)?;
            for Found { key, bytes, tag } in objects {
                let path = Place { bucket: place.bucket.clone(), key }.to_string();
                all.push(Source { path: readable(path)?, bytes, tag: Some(tag) });
            }
            continue;
        }
        let path = wanted.base.join(pattern);
        // An existing path is taken literally, not as a pattern.
        let found = if path.exists() { vec![path] } else { matches(&path, pattern)? };
        let mut files = Vec::new();
        for path in found {
            if path.is_dir() {
                list(&path, wanted.recursive, &mut files)?;
            } else {
                files.push(path);
            }
        }
        for path in &files {
            all.push(folder.source(path)?);
        }
    }
    Ok(all)
}

/// Applies Hadoop's rule for hidden files, which excludes markers such as `_SUCCESS` and dotfiles.
fn is_hidden(name: &str) -> bool {
    name.starts_with(['_', '.'])
}

fn name_of(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

fn matches(path: &Path, pattern: &str) -> Result<Vec<PathBuf>, Refused> {
    let found = glob::glob(&text(path)?).map_err(|e| no_pattern(pattern, &e))?;
    let found: Result<Vec<PathBuf>, _> = found.collect();
    let mut found = found.map_err(|e| Refused::Input(format!("{pattern:?}: {e}")))?;
    found.retain(|path| !is_hidden(&name_of(path)));
    if found.is_empty() {
        return Err(nothing(&path.display()));
    }
    Ok(found)
}

fn no_pattern(pattern: &str, e: &glob::PatternError) -> Refused {
    Refused::Input(format!("{pattern:?} is no pattern of files: {e}"))
}

fn nothing(place: &dyn std::fmt::Display) -> Refused {
    Refused::Input(format!("{place}: there is no such input"))
}

fn folder_inside(folder: &dyn std::fmt::Display) -> Refused {
    Refused::Input(format!(
        "{folder} is a folder in an input folder; recursive = true reads such folders, too"
    ))
}

/// Lists a directory's files, sorted by name.
fn list(folder: &Path, recursive: bool, files: &mut Vec<PathBuf>) -> Result<(), Refused> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(folder).map_err(io_at(folder))? {
        paths.push(entry.map_err(io_at(folder))?.path());
    }
    paths.retain(|path| !is_hidden(&name_of(path)));
    paths.sort_by(|a, b| a.as_os_str().cmp(b.as_os_str()));
    for path in paths {
        match (path.is_dir(), recursive) {
            (true, true) => list(&path, recursive, files)?,
            (true, false) => return Err(folder_inside(&path.display())),
            (false, _) => files.push(path),
        }
    }
    Ok(())
}

/// Caches the canonical path of the previous file's directory, which may hold thousands of files.
#[derive(Default)]
struct Parent {
    path: PathBuf,
    plain: PathBuf,
}

impl Parent {
    fn source(&mut self, path: &Path) -> Result<Source, Refused> {
        let mut about = fs::symlink_metadata(path).map_err(io_at(path))?;
        let (folder, name) = (path.parent(), path.file_name());
        let plain = match folder.zip(name).filter(|_| !about.is_symlink()) {
            Some((folder, name)) => {
                if self.path != folder {
                    self.plain = folder.canonicalize().map_err(io_at(folder))?;
                    self.path = folder.to_owned();
                }
                self.plain.join(name)
            }
            None => {
                about = fs::metadata(path).map_err(io_at(path))?;
                path.canonicalize().map_err(io_at(path))?
            }
        };
        if !about.is_file() {
            return Err(Refused::Input(format!("{} is no file", path.display())));
        }
        Ok(Source { path: readable(text(&plain)?)?, bytes: about.len(), tag: None })
    }
}

/// Rejects files in an unsupported compression format.
fn readable(path: String) -> Result<String, Refused> {
    if Packing::of(&path) == Some(Packing::Unknown) {
        let why = "it is compressed, and only .gz, .bz2 and .zst are read; unpack it first";
        return Err(Refused::Input(format!("{path}: {why}")));
    }
    Ok(path)
}

/// Finds objects in a bucket, treating slashes in keys as directory separators.
struct Below<'a> {
    buckets: &'a Buckets,
    bucket: &'a str,
    recursive: bool,
}

impl Below<'_> {
    fn place(&self, key: &str) -> Place {
        Place { bucket: self.bucket.to_owned(), key: key.to_owned() }
    }

    /// Lists a directory's non-hidden direct entries that start with `begin`.
    fn look(&self, folder: &str, begin: &str) -> Result<Listing, Refused> {
        let place = self.place(&format!("{folder}{begin}"));
        let mut found = self.buckets.list(&place, false).map_err(|e| Refused::Io(e.to_string()))?;
        let own = |key: &str| {
            // Ignore the empty directory marker object that some tools create.
            let name = key[folder.len()..].trim_end_matches('/');
            !name.is_empty() && !is_hidden(name)
        };
        found.objects.retain(|object| own(&object.key) && !object.key.ends_with('/'));
        found.folders.retain(|folder| own(folder));
        Ok(found)
    }

    /// Finds all objects that a name or pattern refers to.
    fn find(&self, wanted: &Place, all: &mut Vec<Found>) -> Result<(), Refused> {
        let before = all.len();
        if !wanted.key.is_empty() && !wanted.key.ends_with('/') {
            let found = self.buckets.find(wanted).map_err(|e| Refused::Io(e.to_string()))?;
            if let Some(found) = found {
                all.push(found);
                return Ok(());
            }
        }
        let key = wanted.key.trim_end_matches('/');
        let folder = if key.is_empty() { String::new() } else { format!("{key}/") };
        self.list(&folder, all)?;
        if all.len() == before && key.contains(SPECIAL) {
            self.pattern("", key, all)?;
        }
        if all.len() == before {
            return Err(nothing(wanted));
        }
        Ok(())
    }

    /// Lists a directory's objects, sorted by name.
    fn list(&self, folder: &str, all: &mut Vec<Found>) -> Result<(), Refused> {
        let Listing { objects, folders } = self.look(folder, "")?;
        if let Some(inner) = folders.first().filter(|_| !self.recursive) {
            return Err(folder_inside(&self.place(inner)));
        }
        let mut objects = objects.into_iter().peekable();
        // A directory sorts by its name without the trailing slash.
        for inner in folders {
            let name = inner.trim_end_matches('/');
            while let Some(object) = objects.next_if(|object| *object.key < *name) {
                all.push(object);
            }
            self.list(&inner, all)?;
        }
        all.extend(objects);
        Ok(())
    }

    /// Matches a pattern one path segment at a time.
    fn pattern(&self, folder: &str, pattern: &str, all: &mut Vec<Found>) -> Result<(), Refused> {
        let (first, rest) = pattern.split_once('/').map_or((pattern, None), |(f, r)| (f, Some(r)));
        let Some(special) = first.find(SPECIAL) else {
            let inner = format!("{folder}{first}");
            return match rest {
                Some(rest) => self.pattern(&format!("{inner}/"), rest, all),
                None => match self.buckets.find(&self.place(&inner)) {
                    Ok(Some(found)) => {
                        all.push(found);
                        Ok(())
                    }
                    Ok(None) => self.list(&format!("{inner}/"), all),
                    Err(e) => Err(Refused::Io(e.to_string())),
                },
            };
        };
        let matcher = Pattern::new(first).map_err(|e| no_pattern(pattern, &e))?;
        let is = |key: &str| {
            let name = key[folder.len()..].trim_end_matches('/');
            matcher.matches_with(name, MatchOptions::new())
        };
        let found = self.look(folder, &first[..special])?;
        if rest.is_none() {
            all.extend(found.objects.into_iter().filter(|object| is(&object.key)));
        }
        for inner in found.folders.iter().filter(|inner| is(inner)) {
            match rest {
                Some(rest) => self.pattern(inner, rest, all)?,
                None => self.list(inner, all)?,
            }
        }
        Ok(())
    }
}
