//! Storage shared by a job's machines: the plan, the job's files, task outcomes and map outputs. It
//! lives in the working directory, or in the output bucket if there is no shared file system.

use crate::fs_util::{make_readable, move_tree, with_path};
use crate::merge::{MapPartition, MergeError};
use crate::run_file::RunIndex;
use crate::work_dir::WorkDir;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use synod_mapreduce::{Attempt, Plan, TaskId};
use synod_s3_client::{S3Client, S3Url};

/// Maximum concurrent fetches of map output.
const MAX_PARALLEL_FETCHES: usize = 4;

/// The location of a job's shared storage.
#[derive(Clone, Debug)]
pub enum SharedStore {
    /// A directory.
    Dir(PathBuf),
    /// A prefix in a bucket.
    Bucket(S3Client, S3Url),
}

/// A batch of attempts that start together.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct AttemptBatch {
    /// The attempts, each run as a task of one scheduler job.
    pub attempts: Vec<Attempt>,
    /// The names of the map outputs, if the attempts are reducers.
    pub maps: Vec<String>,
}

impl SharedStore {
    /// Opens the storage at a directory path or bucket URL.
    pub fn open(path: &str, s3: Option<&S3Client>) -> SharedStore {
        match (S3Url::parse(path), s3) {
            (Some(url), Some(s3)) => SharedStore::Bucket(s3.clone(), url),
            _ => SharedStore::Dir(path.into()),
        }
    }

    /// Opens a plan's shared storage.
    pub fn for_plan(plan: &Plan, s3: Option<&S3Client>) -> SharedStore {
        SharedStore::open(plan.shared.as_ref().unwrap_or(&plan.work_dir), s3)
    }

    fn read_bytes(&self, name: &str) -> io::Result<Vec<u8>> {
        match self {
            SharedStore::Dir(dir) => {
                let path = dir.join(name);
                fs::read(&path).map_err(with_path(&path))
            }
            SharedStore::Bucket(s3, url) => s3.get(&url.join(name)),
        }
    }

    fn read<T: DeserializeOwned>(&self, name: &str) -> io::Result<T> {
        Ok(serde_json::from_slice(&self.read_bytes(name)?)?)
    }

    /// Writes a JSON file atomically.
    fn write<T: Serialize>(&self, name: &str, value: &T) -> io::Result<()> {
        let bytes = serde_json::to_vec(value)?;
        match self {
            SharedStore::Dir(dir) => {
                let path = dir.join(name);
                let tmp_path = path.with_extension("new");
                fs::write(&tmp_path, bytes).map_err(with_path(&tmp_path))?;
                if WorkDir::is_shared(dir) {
                    make_readable(&tmp_path, 0)?;
                }
                fs::rename(tmp_path, &path).map_err(with_path(&path))
            }
            SharedStore::Bucket(s3, url) => s3.put(&url.join(name), bytes),
        }
    }

    /// Stores the plan for the tasks.
    pub fn write_plan(&self, plan: &Plan) -> io::Result<()> {
        self.write("plan.json", plan)
    }

    /// Reads the plan of a running or failed job.
    pub fn read_plan(&self) -> io::Result<Plan> {
        self.read("plan.json")
    }

    /// Stores a round (a batch of attempts) for the nodes that run it.
    pub fn write_round(&self, number: u32, round: &AttemptBatch) -> io::Result<()> {
        self.write(&format!("round-{number}.json"), round)
    }

    pub fn read_round(&self, number: u32) -> io::Result<AttemptBatch> {
        self.read(&format!("round-{number}.json"))
    }

    /// Stores a task's outcome for the coordinator.
    pub fn write_outcome<T: Serialize>(
        &self,
        task: TaskId,
        failed: bool,
        value: &T,
    ) -> io::Result<()> {
        self.write(&outcome_path(task, failed), value)
    }

    /// Reads and removes a task's outcome, since the task may run again.
    pub fn take_outcome<T: DeserializeOwned>(&self, task: TaskId, failed: bool) -> io::Result<T> {
        let name = outcome_path(task, failed);
        let value = self.read_outcome(task, failed)?;
        match self {
            SharedStore::Dir(dir) => fs::remove_file(dir.join(name))?,
            SharedStore::Bucket(s3, url) => {
                s3.delete(&url.bucket, &[url.join(&name).key])?;
            }
        }
        Ok(value)
    }

    /// Reads a task's outcome without removing it.
    pub fn read_outcome<T: DeserializeOwned>(&self, task: TaskId, failed: bool) -> io::Result<T> {
        self.read(&outcome_path(task, failed))
    }

    /// Lists the tasks with a stored outcome.
    pub fn list_outcomes(&self, failed: bool) -> io::Result<Vec<TaskId>> {
        let subdir = outcome_dir(failed);
        let names: Vec<String> = match self {
            SharedStore::Dir(dir) => {
                let entries = fs::read_dir(dir.join(subdir))?.flatten();
                entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
            }
            SharedStore::Bucket(s3, url) => {
                let found = s3.list(&url.join(&format!("{subdir}/")), true)?.objects;
                found.into_iter().map(|object| object.key).collect()
            }
        };
        let task = |name: &String| name.rsplit('/').next()?.strip_suffix(".json")?.parse().ok();
        Ok(names.iter().filter_map(task).collect())
    }

    /// Uploads the job's files to the bucket. A shared directory has them already.
    pub(crate) fn upload_files(&self, files: &Path) -> io::Result<()> {
        let SharedStore::Bucket(s3, url) = self else { return Ok(()) };
        for (name, path) in list_files(files)? {
            s3.put(&url.join("files").join(&name), fs::read(path)?)?;
        }
        Ok(())
    }

    /// Creates a task's local working directory and populates it with the job's files.
    pub fn fetch_files(&self, dir: &WorkDir) -> io::Result<()> {
        dir.create()?;
        let (s3, url) = match self {
            SharedStore::Dir(job_dir) => {
                return symlink_all(&job_dir.join("files"), &dir.files_dir());
            }
            SharedStore::Bucket(s3, url) => (s3, url),
        };
        let files_url = url.join("files/");
        for object in s3.list(&files_url, true)?.objects {
            let name = object.key.strip_prefix(&files_url.key).unwrap_or_default();
            let to = dir.files_dir().join(name);
            to.parent().map_or(Ok(()), fs::create_dir_all)?;
            fs::write(&to, s3.get(&S3Url { key: object.key.clone(), ..url.clone() })?)?;
            fs::set_permissions(&to, PermissionsExt::from_mode(0o755))?;
        }
        Ok(())
    }

    /// Stores a map's sorted output under `name`.
    pub(crate) fn store_map_output(&self, name: &str, sorted: &Path) -> io::Result<()> {
        match self {
            SharedStore::Dir(_) => self.move_into("maps", name, sorted),
            SharedStore::Bucket(s3, url) => {
                let url = url.join("maps").join(name);
                let upload = s3.upload(&url, sorted)?;
                s3.complete(&url, &upload)?;
                fs::remove_file(sorted)
            }
        }
    }

    /// Stores an attempt's final output under `name`. Requires a shared directory.
    pub(crate) fn store_output(&self, name: &str, output: &Path) -> io::Result<()> {
        self.move_into("parts", name, output)
    }

    fn move_into(&self, subdir: &str, name: &str, source: &Path) -> io::Result<()> {
        let SharedStore::Dir(dir) = self else {
            return Err(io::Error::other("the job has no directory shared by all its machines"));
        };
        if WorkDir::is_shared(dir) {
            make_readable(source, 0o777)?;
        }
        move_tree(source, &dir.join(subdir).join(name))
    }

    /// Returns one reducer's partition of each map output. Outputs in a bucket are downloaded to
    /// `dir`.
    pub(crate) fn fetch_partitions(
        &self,
        maps: &[String],
        (reduces, partition): (u32, u32),
        dir: &Path,
    ) -> Result<Vec<MapPartition>, MergeError> {
        let (s3, url) = match self {
            SharedStore::Dir(local) => {
                let path = |name| local.join("maps").join(name);
                let sorted =
                    maps.iter().map(|name| MapPartition { path: path(name), reduces, partition });
                return Ok(sorted.collect());
            }
            SharedStore::Bucket(s3, url) => (s3, url.join("maps")),
        };
        let path = |number: usize| dir.join(format!("m-{number:05}"));
        let next = &AtomicUsize::new(0);
        let bad = &Mutex::new(None);
        std::thread::scope(|threads| {
            for _ in 0..MAX_PARALLEL_FETCHES.min(maps.len()) {
                threads.spawn(|| {
                    let numbers = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
                    for number in numbers.take_while(|number| *number < maps.len()) {
                        let from = url.join(&maps[number]);
                        if let Err(error) =
                            download_partition(s3, &from, (reduces, partition), &path(number))
                        {
                            let map = Some(number as u32);
                            let mut first_error =
                                bad.lock().unwrap_or_else(PoisonError::into_inner);
                            first_error.get_or_insert(MergeError { map, error });
                            next.store(maps.len(), Ordering::Relaxed);
                        }
                    }
                });
            }
        });
        match bad.lock().unwrap_or_else(PoisonError::into_inner).take() {
            Some(bad) => Err(bad),
            None => {
                let local = |number| MapPartition { path: path(number), reduces: 1, partition: 0 };
                Ok((0..maps.len()).map(local).collect())
            }
        }
    }

    /// Returns the name of each map's latest stored output, or the bare task ID if it has none.
    pub fn latest_map_outputs(&self, maps: u32) -> io::Result<Vec<String>> {
        let mut names: Vec<String> = match self {
            SharedStore::Dir(dir) => {
                let entries = fs::read_dir(dir.join("maps"))?.flatten();
                entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
            }
            SharedStore::Bucket(s3, url) => {
                let maps_url = url.join("maps/");
                let found = s3.list(&maps_url, true)?.objects.into_iter();
                found.map(|object| object.key[maps_url.key.len()..].to_owned()).collect()
            }
        };
        names.sort_by_cached_key(|name| (attempt_order(name), name.clone()));
        let latest = |map| {
            let task = format!("m-{map:05}");
            let belongs_to_task = |name: &&String| {
                name.strip_prefix(&task).is_some_and(|r| !r.starts_with(char::is_numeric))
            };
            names.iter().rfind(belongs_to_task).cloned().unwrap_or(task.clone())
        };
        Ok((0..maps).map(latest).collect())
    }
}

/// Returns the numbers in an output's name `TASK.ATTEMPT[.TOKEN]`, by which attempts are ordered.
fn attempt_order(name: &str) -> Vec<Option<u64>> {
    name.split('.').skip(1).map(|number| number.parse().ok()).collect()
}

/// Symlinks every entry of `from` into `to`.
pub(crate) fn symlink_all(from: &Path, to: &Path) -> io::Result<()> {
    for file in fs::read_dir(from).map_err(with_path(from))? {
        let file = file.map_err(with_path(from))?;
        let link = to.join(file.file_name());
        std::os::unix::fs::symlink(file.path(), &link).map_err(with_path(&link))?;
    }
    Ok(())
}

fn outcome_dir(failed: bool) -> &'static str {
    if failed { "failed" } else { "done" }
}

fn outcome_path(task: TaskId, failed: bool) -> String {
    format!("{}/{task}.json", outcome_dir(failed))
}

/// Lists all files under a directory, as relative name and full path.
pub(crate) fn list_files(dir: &Path) -> io::Result<Vec<(String, PathBuf)>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let path = entry.path();
        let name = entry.file_name().to_string_lossy().into_owned();
        // Do not follow symlinks, which may point to another user's files.
        if entry.file_type()?.is_dir() {
            let inner = list_files(&path)?.into_iter();
            files.extend(inner.map(|(inner, path)| (format!("{name}/{inner}"), path)));
        } else {
            files.push((name, path))
        }
    }
    files.sort();
    Ok(files)
}

/// Downloads one reducer's partition of a map output into a standalone run file.
fn download_partition(
    s3: &S3Client,
    from: &S3Url,
    (reduces, partition): (u32, u32),
    to: &Path,
) -> io::Result<()> {
    let not_found = || io::Error::new(io::ErrorKind::NotFound, format!("{from} is gone"));
    let object = s3.find(from)?.ok_or_else(not_found)?;
    let tag = Some(&*object.etag);
    let read = |buffer: &mut [u8], offset: u64| {
        s3.read(from, offset, offset + buffer.len() as u64, tag).read_exact(buffer)
    };
    let index = RunIndex::read(object.size, reduces, &read)?;
    let mut file = BufWriter::with_capacity(256 << 10, File::create(to)?);
    // Coalesce adjacent ranges into one request.
    let mut ranges: Vec<(u64, u64)> = Vec::new();
    for (begin, end) in index.ranges(partition).into_iter().filter(|(begin, end)| begin < end) {
        match ranges.last_mut().filter(|last| last.1 == begin) {
            Some(last) => last.1 = end,
            None => ranges.push((begin, end)),
        }
    }
    for (begin, end) in ranges {
        let mut range = s3.read(from, begin, end, tag).take(end - begin);
        if io::copy(&mut range, &mut file)? != end - begin {
            return Err(io::Error::new(io::ErrorKind::InvalidData, format!("{from} is truncated")));
        }
    }
    file.write_all(&index.encode_footer(partition))?;
    file.flush()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_attempt_is_found_by_number() {
        let dir = tempfile::tempdir().unwrap();
        let maps = dir.path().join("maps");
        fs::create_dir(&maps).unwrap();
        for name in ["m-00000.9", "m-00000.10", "m-00001.1.99", "m-00001.1.100"] {
            fs::write(maps.join(name), "").unwrap();
        }
        let latest = SharedStore::Dir(dir.path().into()).latest_map_outputs(3).unwrap();
        assert_eq!(latest, ["m-00000.10", "m-00001.1.100", "m-00002"]);
    }
}
