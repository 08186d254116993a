//! A job's local working directory.

use crate::fs_util::{make_readable, with_path};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use synod_base::crc32c_concat;
use synod_mapreduce::{Attempt, Plan};
use synod_s3_client::S3Url;

/// The working subdirectory of the output directory.
pub const TEMPORARY: &str = "_temporary";
/// The file that marks the output as complete.
pub const SUCCESS: &str = "_SUCCESS";
/// The default working location for jobs with output in a bucket, if `TMPDIR` is unset. It survives
/// a reboot and is not limited by memory.
const DEFAULT_WORK_ROOT: &str = "/var/tmp";

/// The name prefix of a working directory that other users write to.
const SHARED_DIR_PREFIX: &str = "job_";

/// A job's working directory: `_temporary`, or a subdirectory of it with an unguessable name.
#[derive(Clone, Debug)]
pub struct WorkDir(PathBuf);

impl WorkDir {
    /// Finds the working directory of the job with this output directory or bucket URL.
    pub fn for_output(output: &str) -> WorkDir {
        let dir = S3Url::parse(output).map_or_else(|| output.into(), |url| bucket_work_dir(&url));
        let dir = dir.join(TEMPORARY);
        let mut entries = fs::read_dir(&dir).into_iter().flatten().flatten();
        let shared_dir =
            entries.find_map(|entry| Some(entry.path()).filter(|path| WorkDir::is_shared(path)));
        WorkDir(shared_dir.unwrap_or(dir))
    }

    /// Picks an unguessable subdirectory of `temporary` for workers that run as other users. See
    /// [`WorkDir::grant_access`].
    pub(crate) fn new_shared(temporary: &Path, id: &str) -> io::Result<WorkDir> {
        let secret = || getrandom::u64().map_err(|e| io::Error::other(format!("no entropy: {e}")));
        Ok(WorkDir(temporary.join(format!("{id}-{:016x}{:016x}", secret()?, secret()?))))
    }

    /// Returns whether `path` is a working directory shared with other users.
    pub(crate) fn is_shared(path: &Path) -> bool {
        path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(SHARED_DIR_PREFIX))
    }

    /// Wraps an existing path.
    pub fn from_path(path: &Path) -> WorkDir {
        WorkDir(path.to_owned())
    }

    /// Returns a plan's working directory.
    pub fn for_plan(plan: &Plan) -> WorkDir {
        WorkDir(plan.work_dir.clone().into())
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Returns the enclosing output directory.
    pub fn output(&self) -> &Path {
        let temporary = self.0.ancestors().find(|path| path.ends_with(TEMPORARY));
        temporary.and_then(Path::parent).unwrap_or(&self.0)
    }

    /// Lets other users who know the directory's name read the job's files and write task outputs.
    /// The name is the only protection, so it must be unguessable.
    pub fn grant_access(&self) -> io::Result<()> {
        let chmod = |path: &Path, mode| {
            fs::set_permissions(path, PermissionsExt::from_mode(mode)).map_err(with_path(path))
        };
        for path in [self.0.parent().unwrap_or(&self.0), &self.0] {
            chmod(path, 0o711)?;
        }
        for name in ["maps", "parts", "done", "failed"] {
            chmod(&self.0.join(name), 0o777)?;
        }
        chmod(&self.0.join("plan.json"), 0o644)?;
        make_readable(&self.files_dir(), 0o755)
    }

    pub(crate) fn create(&self) -> io::Result<()> {
        ["files", "maps", "parts", "tries", "done", "failed"]
            .into_iter()
            .map(|name| self.0.join(name))
            .into_iter()
            .try_for_each(|path| fs::create_dir_all(&path).map_err(with_path(&path)))
    }

    /// Returns the directory of the files shipped to each task.
    pub fn files_dir(&self) -> PathBuf {
        self.0.join("files")
    }

    /// Copies files into the job under the given names, and records their sources.
    pub(crate) fn stage_files(&self, files: &BTreeMap<PathBuf, PathBuf>) -> io::Result<()> {
        for (name, path) in files {
            let to = self.files_dir().join(name);
            to.parent().map_or(Ok(()), fs::create_dir_all)?;
            fs::copy(path, &to)?;
            // Script authors often forget the execute bit.
            let mode = fs::metadata(&to)?.permissions().mode();
            fs::set_permissions(&to, PermissionsExt::from_mode(mode | 0o555))?;
        }
        write_json(&self.0.join("files.json"), files)
    }

    /// Copies the files again, to pick up any fixes.
    pub fn restage_files(&self) -> io::Result<()> {
        self.stage_files(&read_json(&self.0.join("files.json"))?)
    }

    /// Returns the directory of uncommitted outputs, with one subdirectory per attempt.
    pub fn parts_dir(&self) -> PathBuf {
        self.0.join("parts")
    }

    /// Returns an attempt's working directory. `suffix` distinguishes duplicate runs of one attempt.
    pub fn attempt_dir(&self, attempt: &Attempt, suffix: &str) -> PathBuf {
        self.0.join("tries").join(format!("{}.{}{suffix}", attempt.task, attempt.number))
    }
}

/// Returns the local directory of a job whose output is in a bucket.
pub(crate) fn bucket_work_dir(output: &S3Url) -> PathBuf {
    let name = format!("{}/{}", output.bucket, output.key.trim_end_matches('/'));
    // The checksum separates locations that are identical after sanitizing.
    let sum = crc32c_concat(&[name.as_bytes()]);
    let sanitize = |c: char| if c.is_ascii_alphanumeric() { c } else { '-' };
    let name: String = name.chars().take(80).map(sanitize).collect();
    work_root().join(format!("{name}-{sum:08x}"))
}

fn work_root() -> PathBuf {
    let tmpdir = std::env::var_os("TMPDIR").filter(|path| !path.is_empty());
    let user = rustix::process::getuid().as_raw();
    Path::new(&tmpdir.unwrap_or_else(|| DEFAULT_WORK_ROOT.into()))
        .join(format!("synod-mapreduce-{user}"))
}

/// Creates the private parent of the [`bucket_work_dir`] directories, and checks that this user
/// owns it.
pub(crate) fn create_work_root() -> io::Result<()> {
    let root = work_root();
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&root)?;
    match fs::symlink_metadata(&root)? {
        metadata if metadata.is_dir() && metadata.uid() == rustix::process::getuid().as_raw() => {
            Ok(())
        }
        _ => Err(io::Error::other(format!(
            "{} belongs to another user; set TMPDIR to another directory",
            root.display()
        ))),
    }
}

fn write_json<T: Serialize>(path: &Path, value: &T) -> io::Result<()> {
    fs::write(path, serde_json::to_vec(value)?)
}

fn read_json<T: DeserializeOwned>(path: &Path) -> io::Result<T> {
    Ok(serde_json::from_slice(&fs::read(path)?)?)
}
