//! Resolves input paths, directories and glob patterns to files and objects.

use crate::prepare::{JobError, JobRequest, io_error_at, path_to_string};
use glob::{MatchOptions, Pattern};
use std::fs;
use std::path::{Path, PathBuf};
use synod_mapreduce::{Compression, InputFile};
use synod_s3_client::{Listing, ObjectInfo, S3Client, S3Url};

/// The glob metacharacters.
const GLOB_CHARS: [char; 3] = ['*', '?', '['];

/// Lists all input files in reading order.
pub fn resolve_inputs(
    request: &JobRequest,
    s3: Option<&S3Client>,
) -> Result<Vec<InputFile>, JobError> {
    let mut found_objects = Vec::new();
    let mut dir = DirCache::default();
    for pattern in &request.input {
        if pattern.contains("**") {
            let reason = "** is not supported; set recursive = true to read subdirectories";
            return Err(JobError::Input(format!("{pattern:?}: {reason}")));
        }
        if let (Some(url), Some(s3)) = (S3Url::parse(pattern), s3) {
            let mut objects = Vec::new();
            let recursive = request.recursive;
            BucketWalker { s3, bucket: &url.bucket, recursive }.find(&url, &mut objects)?;
            for ObjectInfo { key, size, etag } in objects {
                let path = S3Url { bucket: url.bucket.clone(), key }.to_string();
                found_objects.push(InputFile {
                    path: check_compression(path)?,
                    bytes: size,
                    etag: Some(etag),
                });
            }
            continue;
        }
        let path = request.base.join(pattern);
        // An existing path is taken literally, not as a pattern.
        let found = if path.exists() { vec![path] } else { expand_glob(&path, pattern)? };
        let mut files = Vec::new();
        for path in found {
            if path.is_dir() {
                list(&path, request.recursive, &mut files)?;
            } else {
                files.push(path);
            }
        }
        for path in &files {
            found_objects.push(dir.input_file(path)?);
        }
    }
    Ok(found_objects)
}

/// Applies Hadoop's rule for hidden files, which excludes markers such as `_SUCCESS` and dotfiles.
fn is_hidden(name: &str) -> bool {
    name.starts_with(['_', '.'])
}

fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

fn expand_glob(path: &Path, pattern: &str) -> Result<Vec<PathBuf>, JobError> {
    let found = glob::glob(&path_to_string(path)?).map_err(|e| pattern_error(pattern, &e))?;
    let found: Result<Vec<PathBuf>, _> = found.collect();
    let mut found = found.map_err(|e| JobError::Input(format!("{pattern:?}: {e}")))?;
    found.retain(|path| !is_hidden(&file_name(path)));
    if found.is_empty() {
        return Err(no_input_error(&path.display()));
    }
    Ok(found)
}

fn pattern_error(pattern: &str, e: &glob::PatternError) -> JobError {
    JobError::Input(format!("{pattern:?} is not a valid file pattern: {e}"))
}

fn no_input_error(url: &dyn std::fmt::Display) -> JobError {
    JobError::Input(format!("{url}: input not found"))
}

fn nested_dir_error(dir: &dyn std::fmt::Display) -> JobError {
    JobError::Input(format!(
        "{dir} is a subdirectory of an input directory; set recursive = true to read it"
    ))
}

/// Lists a directory's files, sorted by name.
fn list(dir: &Path, recursive: bool, files: &mut Vec<PathBuf>) -> Result<(), JobError> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir).map_err(io_error_at(dir))? {
        paths.push(entry.map_err(io_error_at(dir))?.path());
    }
    paths.retain(|path| !is_hidden(&file_name(path)));
    paths.sort_by(|a, b| a.as_os_str().cmp(b.as_os_str()));
    for path in paths {
        match (path.is_dir(), recursive) {
            (true, true) => list(&path, recursive, files)?,
            (true, false) => return Err(nested_dir_error(&path.display())),
            (false, _) => files.push(path),
        }
    }
    Ok(())
}

/// Caches the canonical path of the previous file's directory, which may hold thousands of files.
#[derive(Default)]
struct DirCache {
    path: PathBuf,
    canonical: PathBuf,
}

impl DirCache {
    fn input_file(&mut self, path: &Path) -> Result<InputFile, JobError> {
        let mut metadata = fs::symlink_metadata(path).map_err(io_error_at(path))?;
        let dir = path.parent();
        let name = path.file_name();
        let canonical = match dir.zip(name).filter(|_| !metadata.is_symlink()) {
            Some((dir, name)) => {
                if self.path != dir {
                    self.canonical = dir.canonicalize().map_err(io_error_at(dir))?;
                    self.path = dir.to_owned();
                }
                self.canonical.join(name)
            }
            None => {
                metadata = fs::metadata(path).map_err(io_error_at(path))?;
                path.canonicalize().map_err(io_error_at(path))?
            }
        };
        if !metadata.is_file() {
            return Err(JobError::Input(format!("{} is not a regular file", path.display())));
        }
        Ok(InputFile {
            path: check_compression(path_to_string(&canonical)?)?,
            bytes: metadata.len(),
            etag: None,
        })
    }
}

/// Rejects files in an unsupported compression format.
fn check_compression(path: String) -> Result<String, JobError> {
    if Compression::from_path(&path) == Some(Compression::Unknown) {
        let reason = "unsupported compression format (only .gz, .bz2 and .zst are supported); decompress the file first";
        return Err(JobError::Input(format!("{path}: {reason}")));
    }
    Ok(path)
}

/// Finds objects in a bucket, treating slashes in keys as directory separators.
struct BucketWalker<'a> {
    s3: &'a S3Client,
    bucket: &'a str,
    recursive: bool,
}

impl BucketWalker<'_> {
    fn url(&self, key: &str) -> S3Url {
        S3Url { bucket: self.bucket.to_owned(), key: key.to_owned() }
    }

    /// Lists a directory's non-hidden direct entries that start with `prefix`.
    fn list_entries(&self, dir: &str, prefix: &str) -> Result<Listing, JobError> {
        let url = self.url(&format!("{dir}{prefix}"));
        let mut found = self.s3.list(&url, false).map_err(|e| JobError::Io(e.to_string()))?;
        let is_input = |key: &str| {
            // Ignore the empty directory marker object that some tools create.
            let name = key[dir.len()..].trim_end_matches('/');
            !name.is_empty() && !is_hidden(name)
        };
        found.objects.retain(|object| is_input(&object.key) && !object.key.ends_with('/'));
        found.prefixes.retain(|dir| is_input(dir));
        Ok(found)
    }

    /// Finds all objects that a name or pattern refers to.
    fn find(&self, url: &S3Url, objects: &mut Vec<ObjectInfo>) -> Result<(), JobError> {
        let initial_len = objects.len();
        if !url.key.is_empty() && !url.key.ends_with('/') {
            let found = self.s3.find(url).map_err(|e| JobError::Io(e.to_string()))?;
            if let Some(found) = found {
                objects.push(found);
                return Ok(());
            }
        }
        let key = url.key.trim_end_matches('/');
        let dir = if key.is_empty() { String::new() } else { format!("{key}/") };
        self.list(&dir, objects)?;
        if objects.len() == initial_len && key.contains(GLOB_CHARS) {
            self.expand_pattern("", key, objects)?;
        }
        if objects.len() == initial_len {
            return Err(no_input_error(url));
        }
        Ok(())
    }

    /// Lists a directory's objects, sorted by name.
    fn list(&self, dir: &str, listed: &mut Vec<ObjectInfo>) -> Result<(), JobError> {
        let Listing { objects, prefixes } = self.list_entries(dir, "")?;
        if let Some(inner) = prefixes.first().filter(|_| !self.recursive) {
            return Err(nested_dir_error(&self.url(inner)));
        }
        let mut objects = objects.into_iter().peekable();
        // A directory sorts by its name without the trailing slash.
        for inner in prefixes {
            let name = inner.trim_end_matches('/');
            while let Some(object) = objects.next_if(|object| *object.key < *name) {
                listed.push(object);
            }
            self.list(&inner, listed)?;
        }
        listed.extend(objects);
        Ok(())
    }

    /// Matches a pattern one path segment at a time.
    fn expand_pattern(
        &self,
        dir: &str,
        pattern: &str,
        objects: &mut Vec<ObjectInfo>,
    ) -> Result<(), JobError> {
        let (first, rest) = pattern.split_once('/').map_or((pattern, None), |(f, r)| (f, Some(r)));
        let Some(special) = first.find(GLOB_CHARS) else {
            let inner = format!("{dir}{first}");
            return match rest {
                Some(rest) => self.expand_pattern(&format!("{inner}/"), rest, objects),
                None => match self.s3.find(&self.url(&inner)) {
                    Ok(Some(found)) => {
                        objects.push(found);
                        Ok(())
                    }
                    Ok(None) => self.list(&format!("{inner}/"), objects),
                    Err(e) => Err(JobError::Io(e.to_string())),
                },
            };
        };
        let matcher = Pattern::new(first).map_err(|e| pattern_error(pattern, &e))?;
        let is_match = |key: &str| {
            let name = key[dir.len()..].trim_end_matches('/');
            matcher.matches_with(name, MatchOptions::new())
        };
        let found = self.list_entries(dir, &first[..special])?;
        if rest.is_none() {
            objects.extend(found.objects.into_iter().filter(|object| is_match(&object.key)));
        }
        for inner in found.prefixes.iter().filter(|inner| is_match(inner)) {
            match rest {
                Some(rest) => self.expand_pattern(inner, rest, objects)?,
                None => self.list(inner, objects)?,
            }
        }
        Ok(())
    }
}
