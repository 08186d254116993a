//! Storage shared by a job's machines: the plan, the job's files, task outcomes and map outputs. It
//! lives in the working directory, or in the output bucket if there is no shared file system.

use crate::access::{at, open_up, take_to};
use crate::folder::Folder;
use crate::merge::{Bad, Sorted};
use crate::runs::Places;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use synod_mapreduce::{Attempt, Plan, TaskId};
use synod_s3::client::{Buckets, Place};

/// Maximum concurrent fetches of map output.
const FETCHED_AT_ONCE: usize = 4;

/// The location of a job's shared storage.
#[derive(Clone, Debug)]
pub enum Shared {
    /// A directory.
    Folder(PathBuf),
    /// A prefix in a bucket.
    Bucket(Buckets, Place),
}

/// A batch of attempts that start together.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Round {
    /// The attempts, each run as a task of one scheduler job.
    pub attempts: Vec<Attempt>,
    /// The names of the map outputs, if the attempts are reducers.
    pub maps: Vec<String>,
}

impl Shared {
    /// Opens the storage at a directory path or bucket URL.
    pub fn at(path: &str, buckets: Option<&Buckets>) -> Shared {
        match (Place::read(path), buckets) {
            (Some(place), Some(buckets)) => Shared::Bucket(buckets.clone(), place),
            _ => Shared::Folder(path.into()),
        }
    }

    /// Opens a plan's shared storage.
    pub fn of(plan: &Plan, buckets: Option<&Buckets>) -> Shared {
        Shared::at(plan.shared.as_ref().unwrap_or(&plan.folder), buckets)
    }

    fn read_bytes(&self, name: &str) -> io::Result<Vec<u8>> {
        match self {
            Shared::Folder(folder) => {
                let path = folder.join(name);
                fs::read(&path).map_err(at(&path))
            }
            Shared::Bucket(buckets, place) => buckets.get(&place.join(name)),
        }
    }

    fn read<T: DeserializeOwned>(&self, name: &str) -> io::Result<T> {
        Ok(serde_json::from_slice(&self.read_bytes(name)?)?)
    }

    /// Writes a JSON file atomically.
    fn write<T: Serialize>(&self, name: &str, what: &T) -> io::Result<()> {
        let bytes = serde_json::to_vec(what)?;
        match self {
            Shared::Folder(folder) => {
                let path = folder.join(name);
                let new = path.with_extension("new");
                fs::write(&new, bytes).map_err(at(&new))?;
                if Folder::is_open(folder) {
                    open_up(&new, 0)?;
                }
                fs::rename(new, &path).map_err(at(&path))
            }
            Shared::Bucket(buckets, place) => buckets.put(&place.join(name), bytes),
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

    /// Stores a round for the nodes that run it.
    pub fn write_round(&self, number: u32, round: &Round) -> io::Result<()> {
        self.write(&format!("round-{number}.json"), round)
    }

    /// Reads a round.
    pub fn read_round(&self, number: u32) -> io::Result<Round> {
        self.read(&format!("round-{number}.json"))
    }

    /// Stores a task's outcome for the coordinator.
    pub fn tell<T: Serialize>(&self, task: TaskId, failed: bool, what: &T) -> io::Result<()> {
        self.write(&told(task, failed), what)
    }

    /// Reads and removes a task's outcome, since the task may run again.
    pub fn hear<T: DeserializeOwned>(&self, task: TaskId, failed: bool) -> io::Result<T> {
        let (name, what) = (told(task, failed), self.look(task, failed)?);
        match self {
            Shared::Folder(folder) => fs::remove_file(folder.join(name))?,
            Shared::Bucket(buckets, place) => {
                buckets.delete(&place.bucket, &[place.join(&name).key])?;
            }
        }
        Ok(what)
    }

    /// Reads a task's outcome without removing it.
    pub fn look<T: DeserializeOwned>(&self, task: TaskId, failed: bool) -> io::Result<T> {
        self.read(&told(task, failed))
    }

    /// Lists the tasks with a stored outcome.
    pub fn told(&self, failed: bool) -> io::Result<Vec<TaskId>> {
        let inner = folder_of(failed);
        let names: Vec<String> = match self {
            Shared::Folder(folder) => {
                let entries = fs::read_dir(folder.join(inner))?.flatten();
                entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
            }
            Shared::Bucket(buckets, place) => {
                let found = buckets.list(&place.join(&format!("{inner}/")), true)?.objects;
                found.into_iter().map(|object| object.key).collect()
            }
        };
        let task = |name: &String| name.rsplit('/').next()?.strip_suffix(".json")?.parse().ok();
        Ok(names.iter().filter_map(task).collect())
    }

    /// Uploads the job's files to the bucket. A shared directory has them already.
    pub(crate) fn bring(&self, files: &Path) -> io::Result<()> {
        let Shared::Bucket(buckets, place) = self else { return Ok(()) };
        for (name, path) in below(files)? {
            buckets.put(&place.join("files").join(&name), fs::read(path)?)?;
        }
        Ok(())
    }

    /// Creates a task's local working directory and populates it with the job's files.
    pub fn fetch(&self, folder: &Folder) -> io::Result<()> {
        folder.make()?;
        let (buckets, place) = match self {
            Shared::Folder(own) => return link(&own.join("files"), &folder.files()),
            Shared::Bucket(buckets, place) => (buckets, place),
        };
        let all = place.join("files/");
        for object in buckets.list(&all, true)?.objects {
            let name = object.key.strip_prefix(&all.key).unwrap_or_default();
            let to = folder.files().join(name);
            to.parent().map_or(Ok(()), fs::create_dir_all)?;
            fs::write(&to, buckets.get(&Place { key: object.key.clone(), ..place.clone() })?)?;
            fs::set_permissions(&to, PermissionsExt::from_mode(0o755))?;
        }
        Ok(())
    }

    /// Stores a map's sorted output under `name`.
    pub(crate) fn keep(&self, name: &str, sorted: &Path) -> io::Result<()> {
        match self {
            Shared::Folder(_) => self.take("maps", name, sorted),
            Shared::Bucket(buckets, place) => {
                let place = place.join("maps").join(name);
                let sent = buckets.upload(&place, sorted)?;
                buckets.complete(&place, &sent)?;
                fs::remove_file(sorted)
            }
        }
    }

    /// Stores an attempt's final output under `name`. Requires a shared directory.
    pub(crate) fn keep_part(&self, name: &str, output: &Path) -> io::Result<()> {
        self.take("parts", name, output)
    }

    fn take(&self, inner: &str, name: &str, what: &Path) -> io::Result<()> {
        let Shared::Folder(folder) = self else {
            return Err(io::Error::other("the job has no folder that its machines see"));
        };
        if Folder::is_open(folder) {
            open_up(what, 0o777)?;
        }
        take_to(what, &folder.join(inner).join(name))
    }

    /// Returns one reducer's partition of each map output. Outputs in a bucket are downloaded to
    /// `folder`.
    pub(crate) fn sorted(
        &self,
        maps: &[String],
        (reduces, part): (u32, u32),
        folder: &Path,
    ) -> Result<Vec<Sorted>, Bad> {
        let (buckets, place) = match self {
            Shared::Folder(own) => {
                let path = |name| own.join("maps").join(name);
                let sorted = maps.iter().map(|name| Sorted { path: path(name), reduces, part });
                return Ok(sorted.collect());
            }
            Shared::Bucket(buckets, place) => (buckets, place.join("maps")),
        };
        let path = |number: usize| folder.join(format!("m-{number:05}"));
        let (next, bad) = (&AtomicUsize::new(0), &Mutex::new(None));
        std::thread::scope(|threads| {
            for _ in 0..FETCHED_AT_ONCE.min(maps.len()) {
                threads.spawn(|| {
                    let numbers = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
                    for number in numbers.take_while(|number| *number < maps.len()) {
                        let from = place.join(&maps[number]);
                        if let Err(error) = bring(buckets, &from, (reduces, part), &path(number)) {
                            let map = Some(number as u32);
                            let mut bad = bad.lock().unwrap_or_else(PoisonError::into_inner);
                            bad.get_or_insert(Bad { map, error });
                            next.store(maps.len(), Ordering::Relaxed);
                        }
                    }
                });
            }
        });
        match bad.lock().unwrap_or_else(PoisonError::into_inner).take() {
            Some(bad) => Err(bad),
            None => {
                let own = |number| Sorted { path: path(number), reduces: 1, part: 0 };
                Ok((0..maps.len()).map(own).collect())
            }
        }
    }

    /// Returns the name of each map's latest stored output, or the bare task ID if it has none.
    pub fn latest(&self, maps: u32) -> io::Result<Vec<String>> {
        let mut names: Vec<String> = match self {
            Shared::Folder(folder) => {
                let entries = fs::read_dir(folder.join("maps"))?.flatten();
                entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
            }
            Shared::Bucket(buckets, place) => {
                let all = place.join("maps/");
                let found = buckets.list(&all, true)?.objects.into_iter();
                found.map(|object| object.key[all.key.len()..].to_owned()).collect()
            }
        };
        names.sort_by_cached_key(|name| (attempt_order(name), name.clone()));
        let latest = |map| {
            let task = format!("m-{map:05}");
            let own = |name: &&String| {
                name.strip_prefix(&task).is_some_and(|r| !r.starts_with(char::is_numeric))
            };
            names.iter().rfind(own).cloned().unwrap_or(task.clone())
        };
        Ok((0..maps).map(latest).collect())
    }
}

/// Returns the numbers in an output's name `TASK.ATTEMPT[.TOKEN]`, by which attempts are ordered.
fn attempt_order(name: &str) -> Vec<Option<u64>> {
    name.split('.').skip(1).map(|number| number.parse().ok()).collect()
}

/// Symlinks every entry of `from` into `to`.
pub(crate) fn link(from: &Path, to: &Path) -> io::Result<()> {
    for file in fs::read_dir(from).map_err(at(from))? {
        let file = file.map_err(at(from))?;
        let link = to.join(file.file_name());
        std::os::unix::fs::symlink(file.path(), &link).map_err(at(&link))?;
    }
    Ok(())
}

fn folder_of(failed: bool) -> &'static str {
    if failed { "failed" } else { "done" }
}

fn told(task: TaskId, failed: bool) -> String {
    format!("{}/{task}.json", folder_of(failed))
}

/// Lists all files under a directory, as relative name and full path.
pub(crate) fn below(folder: &Path) -> io::Result<Vec<(String, PathBuf)>> {
    let mut all = Vec::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let (path, name) = (entry.path(), entry.file_name().to_string_lossy().into_owned());
        // Do not follow symlinks, which may point to another user's files.
        match entry.file_type()?.is_dir() {
            true => {
                let inner = below(&path)?.into_iter();
                all.extend(inner.map(|(inner, path)| (format!("{name}/{inner}"), path)));
            }
            false => all.push((name, path)),
        }
    }
    all.sort();
    Ok(all)
}

/// Downloads one reducer's partition of a map output into a standalone run file.
fn bring(
    buckets: &Buckets,
    from: &Place,
    (reduces, part): (u32, u32),
    to: &Path,
) -> io::Result<()> {
    let gone = || io::Error::new(io::ErrorKind::NotFound, format!("{from} is gone"));
    let object = buckets.find(from)?.ok_or_else(gone)?;
    let tag = Some(&*object.tag);
    let read = |buffer: &mut [u8], at: u64| {
        buckets.read(from, at, at + buffer.len() as u64, tag).read_exact(buffer)
    };
    let places = Places::read(object.bytes, reduces, &read)?;
    let mut file = BufWriter::with_capacity(256 << 10, File::create(to)?);
    // Coalesce adjacent ranges into one request.
    let mut ranges: Vec<(u64, u64)> = Vec::new();
    for (begin, end) in places.of(part).into_iter().filter(|(begin, end)| begin < end) {
        match ranges.last_mut().filter(|last| last.1 == begin) {
            Some(last) => last.1 = end,
            None => ranges.push((begin, end)),
        }
    }
    for (begin, end) in ranges {
        let mut range = buckets.read(from, begin, end, tag).take(end - begin);
        if io::copy(&mut range, &mut file)? != end - begin {
            return Err(io::Error::new(io::ErrorKind::InvalidData, format!("{from} is too short")));
        }
    }
    file.write_all(&places.end_of(part))?;
    file.flush()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_attempt_is_found_by_number() {
        let dir = tempfile::tempdir().expect("a directory");
        let maps = dir.path().join("maps");
        fs::create_dir(&maps).expect("created");
        for name in ["m-00000.9", "m-00000.10", "m-00001.1.99", "m-00001.1.100"] {
            fs::write(maps.join(name), "").expect("written");
        }
        let latest = Shared::Folder(dir.path().into()).latest(3).expect("listed");
        assert_eq!(latest, ["m-00000.10", "m-00001.1.100", "m-00002"]);
    }
}
