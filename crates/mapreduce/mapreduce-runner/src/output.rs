//! Claims a job's output location, and commits the tasks' results to it.

use crate::prepare::{JobError, JobRequest, PreparedJob, io_error_at};
use crate::shared_store::{SharedStore, list_files};
use crate::work_dir::{SUCCESS, TEMPORARY, bucket_work_dir, create_work_root};
use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use synod_mapreduce::{JobSummary, TaskFailure, TaskId, TaskOutputs, TaskReport};
use synod_s3_client::{PendingUpload, S3Client, S3Url};

/// Timeout for the output lock. A just-forked child can briefly hold a finished job's lock.
const LOCK_TIMEOUT: Duration = Duration::from_millis(500);

/// A claimed output location.
pub(crate) struct ClaimedOutput {
    /// The local directory that contains `_temporary`.
    pub dir: PathBuf,
    /// The destination of the parts, if it is a bucket.
    pub bucket: Option<S3Url>,
    /// Held while the job runs, to keep other jobs out.
    pub lock: File,
}

fn exists_error(url: &dyn std::fmt::Display) -> JobError {
    JobError::Exists(format!("output {url} exists; remove it, or choose another directory"))
}

/// Claims the output location. It may contain only the leftovers of a failed job.
pub(crate) fn claim_output(
    request: &JobRequest,
    s3: Option<&S3Client>,
) -> Result<ClaimedOutput, JobError> {
    let bucket = S3Url::parse(&request.output);
    let dir = match &bucket {
        Some(url) => {
            create_work_root().map_err(|e| JobError::Io(e.to_string()))?;
            bucket_work_dir(url)
        }
        None => request.base.join(&request.output),
    };
    let lock = claim_dir(&dir)?;
    let dir = dir.canonicalize().map_err(io_error_at(&dir))?;
    if let (Some(url), Some(s3)) = (&bucket, s3) {
        claim_bucket(url, s3)?;
    }
    Ok(ClaimedOutput { dir, bucket, lock })
}

fn claim_dir(output: &Path) -> Result<File, JobError> {
    let temporary = output.join(TEMPORARY);
    if output.exists() {
        let mut entries = fs::read_dir(output).map_err(|_| {
            JobError::Exists(format!("output {} exists and is not a directory", output.display()))
        })?;
        if entries.any(|entry| entry.is_ok_and(|e| e.file_name() != TEMPORARY)) {
            return Err(exists_error(&output.display()));
        }
    }
    fs::create_dir_all(&temporary).map_err(io_error_at(&temporary))?;
    let path = temporary.join("lock");
    let lock = File::create(&path).map_err(io_error_at(&path))?;
    let started = Instant::now();
    while let Err(refusal) = lock.try_lock() {
        if let TryLockError::Error(e) = refusal {
            // On a file system without locks, the directories may be those of a running job.
            let is_alone = fs::read_dir(&temporary).map_err(io_error_at(&temporary))?.count() == 1;
            return if is_alone { Ok(lock) } else { Err(io_error_at(&path)(e)) };
        }
        if started.elapsed() > LOCK_TIMEOUT {
            let reason = "is the output of another running job";
            return Err(JobError::Exists(format!("{} {reason}", output.display())));
        }
        std::thread::sleep(LOCK_TIMEOUT / 20);
    }
    for entry in fs::read_dir(&temporary).map_err(io_error_at(&temporary))?.flatten() {
        let old = entry.path();
        let removed = if old.is_dir() { fs::remove_dir_all(&old) } else { Ok(()) };
        removed.map_err(io_error_at(&old))?;
    }
    Ok(lock)
}

fn io_error(e: std::io::Error) -> JobError {
    JobError::Io(e.to_string())
}

fn claim_bucket(url: &S3Url, s3: &S3Client) -> Result<(), JobError> {
    let found = s3.list(&url.join(""), false).map_err(io_error)?;
    let temporary = url.join(&format!("{TEMPORARY}/"));
    // Ignore the empty directory marker object that some tools create.
    let has_objects = found.objects.iter().any(|object| object.key != url.join("").key);
    if has_objects || found.prefixes.iter().any(|dir| *dir != temporary.key) {
        return Err(exists_error(url));
    }
    clear_temporary(url, s3)
}

/// Removes a job's temporary objects and incomplete uploads.
fn clear_temporary(output: &S3Url, s3: &S3Client) -> Result<(), JobError> {
    let listing = s3.list(&output.join(&format!("{TEMPORARY}/")), true).map_err(io_error)?;
    let keys: Vec<String> = listing.objects.into_iter().map(|object| object.key).collect();
    s3.delete(&output.bucket, &keys).map_err(io_error)?;
    // Incomplete uploads use space, but not every store can list them.
    let _ = s3.abort_all(&output.join(""));
    Ok(())
}

impl PreparedJob {
    /// Commits the tasks' outputs and writes `_SUCCESS` with the summary. Returns the output's
    /// name.
    pub fn commit(
        self,
        reports: &BTreeMap<TaskId, TaskReport>,
        summary: &JobSummary,
    ) -> Result<String, JobError> {
        let outputs = reports.values().map(|report| &report.outputs);
        let summary = serde_json::to_vec(summary).map_err(|e| JobError::Io(e.to_string()))?;
        let name = match (&self.bucket, &self.s3) {
            (Some(url), Some(s3)) => {
                complete_uploads(outputs, url, s3)?;
                s3.put(&url.join(SUCCESS), summary).map_err(io_error)?;
                clear_temporary(url, s3)?;
                fs::remove_dir_all(&self.output).map_err(io_error_at(&self.output))?;
                url.to_string()
            }
            _ => {
                self.move_outputs(outputs)?;
                let temporary = self.output.join(TEMPORARY);
                fs::remove_dir_all(&temporary).map_err(io_error_at(&temporary))?;
                let success = self.output.join(SUCCESS);
                fs::write(&success, summary).map_err(io_error_at(&success))?;
                self.output.display().to_string()
            }
        };
        Ok(name)
    }

    fn move_outputs<'a>(
        &self,
        outputs: impl Iterator<Item = &'a TaskOutputs>,
    ) -> Result<(), JobError> {
        let uid = rustix::process::getuid().as_raw();
        let group = rustix::process::getgid().as_raw();
        for outputs in outputs {
            let parts = self.work_dir.parts_dir().join(&outputs.name);
            for (name, path) in list_files(&parts).map_err(io_error_at(&parts))? {
                let to = self.output.join(name);
                let created = to.parent().map_or(Ok(()), fs::create_dir_all);
                created.and_then(|()| fs::rename(path, &to)).map_err(io_error_at(&to))?;
                // A worker's files belong to the worker's user. Only root can transfer them to the
                // submitter.
                if fs::symlink_metadata(&to).is_ok_and(|metadata| metadata.uid() != uid) {
                    let _ = lchown(&to, Some(uid), Some(group));
                }
            }
        }
        Ok(())
    }

    /// Saves the job's failure for replaying the task, and aborts pending uploads to the output
    /// bucket.
    pub fn abort(&self, failure: &TaskFailure) {
        // Best effort: without it, a replay just takes longer to find the line.
        let _ =
            SharedStore::open(&self.plan.work_dir, None).write_outcome(failure.task, true, failure);
        if let (Some(url), Some(s3)) = (&self.bucket, &self.s3) {
            // Best effort: the next job with this output tries again.
            let _ = s3.abort_all(&url.join(""));
        }
    }
}

/// Completes the tasks' multipart uploads.
fn complete_uploads<'a>(
    outputs: impl Iterator<Item = &'a TaskOutputs>,
    url: &S3Url,
    s3: &S3Client,
) -> Result<(), JobError> {
    for upload in outputs.flat_map(|outputs| &outputs.uploads) {
        let pending = PendingUpload { id: upload.id.clone(), etags: upload.etags.clone() };
        s3.complete(&url.join(&upload.name), &pending).map_err(|e| {
            JobError::Io(format!("{e}; another job may be writing to the same output"))
        })?;
    }
    Ok(())
}
