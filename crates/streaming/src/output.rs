//! Claims a job's output location, and commits the tasks' results to it.

use crate::folder::{SUCCESS, TEMPORARY, make_work_root, work_folder};
use crate::prepare::{Prepared, Refused, Wanted, io_at};
use crate::shared::{Shared, below};
use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use synod_mapreduce::{Failure, Left, Report, Summary, TaskId};
use synod_s3::client::{Buckets, Pending, Place};

/// Timeout for the output lock. A just-forked child can briefly hold a finished job's lock.
const LOCK_WITHIN: Duration = Duration::from_millis(500);

/// A claimed output location.
pub(crate) struct Output {
    /// The local directory that contains `_temporary`.
    pub folder: PathBuf,
    /// The destination of the parts, if it is a bucket.
    pub bucket: Option<Place>,
    /// Held while the job runs, to keep other jobs out.
    pub lock: File,
}

fn exists(place: &dyn std::fmt::Display) -> Refused {
    Refused::Exists(format!("output {place} exists; remove it, or name another folder"))
}

/// Claims the output location. It may contain only the leftovers of a failed job.
pub(crate) fn take(wanted: &Wanted, buckets: Option<&Buckets>) -> Result<Output, Refused> {
    let bucket = Place::read(&wanted.output);
    let folder = match &bucket {
        Some(place) => {
            make_work_root().map_err(|e| Refused::Io(e.to_string()))?;
            work_folder(place)
        }
        None => wanted.base.join(&wanted.output),
    };
    let lock = take_folder(&folder)?;
    let folder = folder.canonicalize().map_err(io_at(&folder))?;
    if let (Some(place), Some(buckets)) = (&bucket, buckets) {
        take_bucket(place, buckets)?;
    }
    Ok(Output { folder, bucket, lock })
}

fn take_folder(output: &Path) -> Result<File, Refused> {
    let inner = output.join(TEMPORARY);
    if output.exists() {
        let mut entries = fs::read_dir(output).map_err(|_| {
            Refused::Exists(format!("output {} exists, and is no folder", output.display()))
        })?;
        if entries.any(|entry| entry.is_ok_and(|e| e.file_name() != TEMPORARY)) {
            return Err(exists(&output.display()));
        }
    }
    fs::create_dir_all(&inner).map_err(io_at(&inner))?;
    let path = inner.join("lock");
    let lock = File::create(&path).map_err(io_at(&path))?;
    let begun = Instant::now();
    while let Err(TryLockError::WouldBlock) = lock.try_lock() {
        if begun.elapsed() > LOCK_WITHIN {
            let why = "is the output of another job that runs now";
            return Err(Refused::Exists(format!("{} {why}", output.display())));
        }
        std::thread::sleep(LOCK_WITHIN / 20);
    }
    for entry in fs::read_dir(&inner).map_err(io_at(&inner))?.flatten() {
        let old = entry.path();
        let gone = if old.is_dir() { fs::remove_dir_all(&old) } else { Ok(()) };
        gone.map_err(io_at(&old))?;
    }
    Ok(lock)
}

fn failed(e: std::io::Error) -> Refused {
    Refused::Io(e.to_string())
}

fn take_bucket(place: &Place, buckets: &Buckets) -> Result<(), Refused> {
    let found = buckets.list(&place.join(""), false).map_err(failed)?;
    let temporary = place.join(&format!("{TEMPORARY}/"));
    // Ignore the empty directory marker object that some tools create.
    let objects = found.objects.iter().any(|object| object.key != place.join("").key);
    if objects || found.folders.iter().any(|folder| *folder != temporary.key) {
        return Err(exists(place));
    }
    clear(place, buckets)
}

/// Removes a job's temporary objects and incomplete uploads.
fn clear(output: &Place, buckets: &Buckets) -> Result<(), Refused> {
    let left = buckets.list(&output.join(&format!("{TEMPORARY}/")), true).map_err(failed)?;
    let keys: Vec<String> = left.objects.into_iter().map(|object| object.key).collect();
    buckets.delete(&output.bucket, &keys).map_err(failed)?;
    // Incomplete uploads use space, but not every store can list them.
    let _ = buckets.abort_all(&output.join(""));
    Ok(())
}

impl Prepared {
    /// Commits the tasks' outputs and writes `_SUCCESS` with the summary. Returns the output's
    /// name.
    pub fn finish(
        self,
        reports: &BTreeMap<TaskId, Report>,
        summary: &Summary,
    ) -> Result<String, Refused> {
        let left = reports.values().map(|report| &report.left);
        let summary = serde_json::to_vec(summary).map_err(|e| Refused::Io(e.to_string()))?;
        let name = match (&self.bucket, &self.buckets) {
            (Some(place), Some(buckets)) => {
                complete(left, place, buckets)?;
                buckets.put(&place.join(SUCCESS), summary).map_err(failed)?;
                clear(place, buckets)?;
                fs::remove_dir_all(&self.output).map_err(io_at(&self.output))?;
                place.to_string()
            }
            _ => {
                self.gather(left)?;
                let temporary = self.output.join(TEMPORARY);
                fs::remove_dir_all(&temporary).map_err(io_at(&temporary))?;
                let success = self.output.join(SUCCESS);
                fs::write(&success, summary).map_err(io_at(&success))?;
                self.output.display().to_string()
            }
        };
        Ok(name)
    }

    fn gather<'a>(&self, left: impl Iterator<Item = &'a Left>) -> Result<(), Refused> {
        let (own, group) = (rustix::process::getuid().as_raw(), rustix::process::getgid().as_raw());
        for left in left {
            let parts = self.folder.parts().join(&left.name);
            for (name, path) in below(&parts).map_err(io_at(&parts))? {
                let to = self.output.join(name);
                let made = to.parent().map_or(Ok(()), fs::create_dir_all);
                made.and_then(|()| fs::rename(path, &to)).map_err(io_at(&to))?;
                // A worker's files belong to the worker's user. Only root can transfer them to the
                // submitter.
                if fs::symlink_metadata(&to).is_ok_and(|about| about.uid() != own) {
                    let _ = lchown(&to, Some(own), Some(group));
                }
            }
        }
        Ok(())
    }

    /// Saves the job's failure for replaying the task, and aborts pending uploads to the output
    /// bucket.
    pub fn give_up(&self, failure: &Failure) {
        // Best effort: without it, a replay just takes longer to find the line.
        let _ = Shared::at(&self.plan.folder, None).tell(failure.task, true, failure);
        if let (Some(place), Some(buckets)) = (&self.bucket, &self.buckets) {
            // Best effort: the next job with this output tries again.
            let _ = buckets.abort_all(&place.join(""));
        }
    }
}

/// Completes the tasks' multipart uploads.
fn complete<'a>(
    left: impl Iterator<Item = &'a Left>,
    place: &Place,
    buckets: &Buckets,
) -> Result<(), Refused> {
    for upload in left.flat_map(|left| &left.uploads) {
        let sent = Pending { id: upload.id.clone(), tags: upload.tags.clone() };
        buckets
            .complete(&place.join(&upload.name), &sent)
            .map_err(|e| Refused::Io(format!("{e}; does another job write to the same output?")))?;
    }
    Ok(())
}
