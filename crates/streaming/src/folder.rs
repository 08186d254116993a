//! A job's local working directory.

use crate::access::{at, open_up};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use synod_base::crc32c_append;
use synod_mapreduce::{Attempt, Plan};
use synod_s3::client::Place;

/// The working subdirectory of the output directory.
pub const TEMPORARY: &str = "_temporary";
/// The file that marks the output as complete.
pub const SUCCESS: &str = "_SUCCESS";
/// The default working location for jobs with output in a bucket, if `TMPDIR` is unset. It survives
/// a reboot and is not limited by memory.
const WORK: &str = "/var/tmp";

/// The name prefix of a working directory that other users write to.
const OPEN: &str = "job_";

/// A job's working directory: `_temporary`, or a subdirectory of it with an unguessable name.
#[derive(Clone, Debug)]
pub struct Folder(PathBuf);

impl Folder {
    /// Finds the working directory of the job with this output directory or bucket URL.
    pub fn of(output: &str) -> Folder {
        let folder = Place::read(output).map_or_else(|| output.into(), |place| work_folder(&place));
        let folder = folder.join(TEMPORARY);
        let mut inner = fs::read_dir(&folder).into_iter().flatten().flatten();
        let open = inner.find_map(|entry| Some(entry.path()).filter(|path| Folder::is_open(path)));
        Folder(open.unwrap_or(folder))
    }

    /// Picks an unguessable subdirectory of `temporary` for workers that run as other users. See
    /// [`Folder::let_in`].
    pub(crate) fn open(temporary: &Path, id: &str) -> io::Result<Folder> {
        let secret = || getrandom::u64().map_err(|e| io::Error::other(format!("no entropy: {e}")));
        Ok(Folder(temporary.join(format!("{id}-{:016x}{:016x}", secret()?, secret()?))))
    }

    /// Returns whether `path` is a working directory shared with other users.
    pub(crate) fn is_open(path: &Path) -> bool {
        path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(OPEN))
    }

    /// Wraps an existing path.
    pub fn at(path: &Path) -> Folder {
        Folder(path.to_owned())
    }

    /// Returns a plan's working directory.
    pub fn of_plan(plan: &Plan) -> Folder {
        Folder(plan.folder.clone().into())
    }

    /// Returns the path.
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
    pub fn let_in(&self) -> io::Result<()> {
        let open = |path: &Path, mode| {
            fs::set_permissions(path, PermissionsExt::from_mode(mode)).map_err(at(path))
        };
        for path in [self.0.parent().unwrap_or(&self.0), &self.0] {
            open(path, 0o711)?;
        }
        for name in ["maps", "parts", "done", "failed"] {
            open(&self.0.join(name), 0o777)?;
        }
        open(&self.0.join("plan.json"), 0o644)?;
        open_up(&self.files(), 0o755)
    }

    pub(crate) fn make(&self) -> io::Result<()> {
        ["files", "maps", "parts", "tries", "done", "failed"]
            .into_iter()
            .map(|name| self.0.join(name))
            .into_iter()
            .try_for_each(|path| fs::create_dir_all(&path).map_err(at(&path)))
    }

    /// Returns the directory of the files shipped to each task.
    pub fn files(&self) -> PathBuf {
        self.0.join("files")
    }

    /// Copies files into the job under the given names, and records their sources.
    pub(crate) fn bring(&self, files: &BTreeMap<PathBuf, PathBuf>) -> io::Result<()> {
        for (name, path) in files {
            let to = self.files().join(name);
            to.parent().map_or(Ok(()), fs::create_dir_all)?;
            fs::copy(path, &to)?;
            // Script authors often forget the execute bit.
            let mode = fs::metadata(&to)?.permissions().mode();
            fs::set_permissions(&to, PermissionsExt::from_mode(mode | 0o555))?;
        }
        write(&self.0.join("files.json"), files)
    }

    /// Copies the files again, to pick up any fixes.
    pub fn bring_again(&self) -> io::Result<()> {
        self.bring(&read(&self.0.join("files.json"))?)
    }

    /// Returns the directory of uncommitted outputs, with one subdirectory per attempt.
    pub fn parts(&self) -> PathBuf {
        self.0.join("parts")
    }

    /// Returns an attempt's working directory. `mark` distinguishes duplicate runs of one attempt.
    pub fn attempt(&self, attempt: &Attempt, mark: &str) -> PathBuf {
        self.0.join("tries").join(format!("{}.{}{mark}", attempt.task, attempt.number))
    }
}

/// Returns the local directory of a job whose output is in a bucket.
pub(crate) fn work_folder(output: &Place) -> PathBuf {
    let name = format!("{}/{}", output.bucket, output.key.trim_end_matches('/'));
    // The checksum separates locations that are identical after sanitizing.
    let sum = crc32c_append(&[name.as_bytes()]);
    let plain = |c: char| if c.is_ascii_alphanumeric() { c } else { '-' };
    let name: String = name.chars().take(80).map(plain).collect();
    work_root().join(format!("{name}-{sum:08x}"))
}

fn work_root() -> PathBuf {
    let work = std::env::var_os("TMPDIR").filter(|path| !path.is_empty());
    let user = rustix::process::getuid().as_raw();
    Path::new(&work.unwrap_or_else(|| WORK.into())).join(format!("synod-mapreduce-{user}"))
}

/// Creates the private parent of these directories, and checks that this user owns it.
pub(crate) fn make_work_root() -> io::Result<()> {
    let root = work_root();
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&root)?;
    match fs::symlink_metadata(&root)? {
        about if about.is_dir() && about.uid() == rustix::process::getuid().as_raw() => Ok(()),
        _ => Err(io::Error::other(format!(
            "{} belongs to somebody else; name another folder with TMPDIR",
            root.display()
        ))),
    }
}

fn write<T: Serialize>(path: &Path, what: &T) -> io::Result<()> {
    fs::write(path, serde_json::to_vec(what)?)
}

fn read<T: DeserializeOwned>(path: &Path) -> io::Result<T> {
    Ok(serde_json::from_slice(&fs::read(path)?)?)
}
