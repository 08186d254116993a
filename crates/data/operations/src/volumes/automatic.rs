//! Accompanies a copy of files with the automatic dumps of their databases, and flushes Redis before it.

use super::output::Stored;
use super::{Purpose, RemoteCommand, VolumeSaver};
use crate::exec::CommandError;
use crate::model::backup::{AutomaticDump, DumpTarget, automatic_dumps, has_kept_running};
use crate::model::flush::{RedisFlush, redis_flushes};
use std::time::{Duration, Instant};
use synod_backup::{BackupError, Dump, InstanceVolumes, VolumeData};
use synod_jobs_records::{AUTOMATIC_DUMP_VARIABLE, Database, Job, VolumeId};
use synod_jobs_rules::volumes::databases::{Script, dump_gap, dump_script};

/// The exit code of a script that has nothing to do.
const EXIT_SKIPPED: u8 = 77;
/// How long a node may take to report the end of a task.
const END_REPORT_TIMEOUT: Duration = Duration::from_secs(10);

type RankedDump = (InstanceVolumes, DumpRank);

impl VolumeSaver<'_> {
    pub(super) fn save_files_and_dumps(
        &mut self,
        target: &DumpTarget,
        ids: &[VolumeId],
    ) -> Result<Vec<InstanceVolumes>, BackupError> {
        let planned = automatic_dumps(&self.view, ids);
        let mut dumps = Vec::new();
        // These come first, because their success spares the server the second fork of a flush.
        for dump in planned.iter().filter(|dump| dump.is_preferred) {
            dumps.extend(self.dump_automatically(target, dump)?);
        }
        self.refresh_if_old()?;
        let mut outcomes = Vec::new();
        for flush in redis_flushes(&self.view, ids) {
            if !restores_dump(&dumps, &flush.service) {
                let outcome = self.flush(target, ids, &flush)?;
                outcomes.push((flush.service, outcome));
            }
        }
        let mut files = self.save_by(target, &target.action)?;
        record_flushes(&mut files, outcomes);
        for dump in planned.iter().filter(|dump| !dump.is_preferred) {
            dumps.extend(self.dump_automatically(target, dump)?);
        }
        Ok(with_automatic_dumps(files, dumps))
    }

    fn run_script(
        &mut self,
        target: &DumpTarget,
        purpose: Purpose,
        instance: (&str, u32),
        script: &Script,
    ) -> Stored {
        let started = RemoteCommand::start(self.context, &self.view, instance, script);
        self.store(target, purpose, started, None)
    }

    /// Returns whether a failed probe leaves it open if Redis runs in a service whose spec shows none.
    fn may_hide_redis(
        &mut self,
        instance: (&str, u32),
        error: &CommandError,
    ) -> Result<bool, BackupError> {
        // In an image without a shell, any script exits with an error.
        if error.exit_code().is_some() {
            return Ok(false);
        }

        // A task refuses commands before its node has reported its end.
        let before = self.refresh()?;
        let deadline = Instant::now() + END_REPORT_TIMEOUT;
        while has_kept_running(&self.view, &before, instance) {
            if Instant::now() >= deadline {
                return Ok(true);
            }
            std::thread::sleep(END_REPORT_TIMEOUT / 20);
            self.refresh()?;
        }
        Ok(false)
    }

    /// Returns nothing if the service has no database to dump.
    fn dump_automatically(
        &mut self,
        target: &DumpTarget,
        planned: &AutomaticDump,
    ) -> Result<Option<RankedDump>, BackupError> {
        let AutomaticDump { job, database, probe, .. } = planned;
        if self.view.jobs.get(&job.name).is_none_or(|stored| stored.record.stopped) {
            return Ok(None);
        }
        let instance = (job.name.as_str(), 0);
        let entry = |dump| automatic_entry(target, job, *database, dump);

        // A release may have replaced the instance while its files were copied.
        self.refresh_if_old()?;
        let probed = match probe {
            Some(probe) => {
                Some(self.run_script(target, Purpose::AutomaticDump, instance, probe)?)
            }
            None => None,
        };
        let is_proven = matches!(probed, Some(Ok(_)));
        let rank = match (planned.is_dedicated || is_proven, planned.is_preferred) {
            (true, _) if dump_gap(*database, job).is_some() => DumpRank::Supplement,
            (true, true) => DumpRank::Preferred,
            (true, false) => DumpRank::Substitute,
            (false, _) if planned.is_recognised => DumpRank::Supplement,
            (false, _) => {
                let Some(Err(error)) = probed else { return Ok(None) };
                let is_doubtful = self.may_hide_redis(instance, &error)?;
                return Ok(is_doubtful.then(|| (entry(Err(error)), DumpRank::Supplement)));
            }
        };

        let script = dump_script(*database, job);
        Ok(match self.run_script(target, Purpose::AutomaticDump, instance, &script)? {
            Err(reason) if *database == Database::Redis && is_skipped(&reason) => None,
            dump => Some((entry(dump), rank)),
        })
    }

    /// Flushes an instance, and tries again if it was not reached, as when its worker reloads.
    fn flush(
        &mut self,
        target: &DumpTarget,
        ids: &[VolumeId],
        flush: &RedisFlush,
    ) -> Result<FlushOutcome, BackupError> {
        let outcome = self.attempt_flush(target, flush)?;
        if !matches!(&outcome, FlushOutcome::Failed(reason) if reason.exit_code().is_none()) {
            return Ok(outcome);
        }
        self.wait_for_reload(target)?;
        let is_same =
            |now: &RedisFlush| now.service == flush.service && now.instance == flush.instance;
        let running = redis_flushes(&self.view, ids).into_iter().find(is_same);
        running.map_or(Ok(FlushOutcome::Skipped), |flush| self.attempt_flush(target, &flush))
    }

    fn attempt_flush(
        &mut self,
        target: &DumpTarget,
        flush: &RedisFlush,
    ) -> Result<FlushOutcome, BackupError> {
        let instance = (flush.service.as_str(), flush.instance);
        if let Err(reason) = self.run_script(target, Purpose::Flush, instance, &flush.probe)? {
            let matters = flush.is_recognised || self.may_hide_redis(instance, &reason)?;
            return Ok(if matters {
                FlushOutcome::of_error(reason)
            } else {
                FlushOutcome::Skipped
            });
        }
        (self.progress)("waiting for Redis to write a snapshot", 0, None);
        Ok(match self.run_script(target, Purpose::Flush, instance, &flush.script)? {
            Ok(_) => FlushOutcome::Flushed,
            Err(reason) => FlushOutcome::of_error(reason),
        })
    }
}

fn is_skipped(error: &CommandError) -> bool {
    error.exit_code() == Some(EXIT_SKIPPED)
}

/// Returns whether a restore takes one of these dumps instead of the service's files.
fn restores_dump(dumps: &[RankedDump], service: &str) -> bool {
    dumps.iter().any(|(entry, rank)| {
        entry.service == service && *rank == DumpRank::Preferred && entry.dump().is_some()
    })
}

enum FlushOutcome {
    Flushed,
    /// No running server keeps snapshots in the volumes.
    Skipped,
    Failed(CommandError),
}

impl FlushOutcome {
    fn of_error(error: CommandError) -> FlushOutcome {
        if is_skipped(&error) { FlushOutcome::Skipped } else { FlushOutcome::Failed(error) }
    }
}

fn record_flushes(files: &mut InstanceVolumes, outcomes: Vec<(String, FlushOutcome)>) {
    for (service, outcome) in outcomes {
        match outcome {
            FlushOutcome::Flushed => files.flushed.push(service),
            FlushOutcome::Failed(reason) if files.dump().is_some() => {
                let remark = format!(
                    "its files may lack writes, because the request for a Redis snapshot in service {service} failed: {reason}"
                );
                add_remark(files, &remark);

                // Unlike a remark, this reaches `synod doctor` and the receivers.
                if let VolumeData::Dump(Dump { packed: Some(packed), .. }) = &mut files.data {
                    packed.add_warning(&format!("the Redis of {service} has written no snapshot"));
                }
            }
            FlushOutcome::Failed(_) | FlushOutcome::Skipped => {}
        }
    }
}

fn add_remark(copy: &mut InstanceVolumes, remark: &str) {
    let earlier = copy.remark.take().map(|text| text + "; ").unwrap_or_default();
    copy.remark = Some(earlier + remark);
}

/// Describes the automatic dump of a service whose volumes are among those of `target`.
fn automatic_entry(
    target: &DumpTarget,
    job: &Job,
    database: Database,
    dump: Result<Dump, CommandError>,
) -> InstanceVolumes {
    let mut created_ms = target.volumes.clone();
    created_ms.retain(|name, _| {
        job.own_volumes()
            .any(|mount| mount.name == *name && database.keeps_data_in(job, &mount.path))
    });
    InstanceVolumes {
        service: job.name.clone(),
        instance: 0,
        names: created_ms.keys().cloned().collect(),
        created_ms,
        data: dump.map_or_else(|error| VolumeData::Failed(error.to_string()), VolumeData::Dump),
        is_files: false,
        database: Some(database.name().into()),
        remark: dump_gap(database, job).map(String::from),
        is_primary: false,
        flushed: Vec::new(),
        may_lack_migrations: false,
    }
}

/// How an automatic dump compares with the files of its volumes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DumpRank {
    /// It has newer data.
    Preferred,
    /// It has the same data.
    Substitute,
    /// The files may also have the data of other programs, or other databases.
    Supplement,
}

/// Orders a copy of files and its automatic dumps by preference. If one kind has failed and the
/// other stands in for it, the failure is only a remark.
fn with_automatic_dumps(
    mut files: InstanceVolumes,
    dumps: Vec<RankedDump>,
) -> Vec<InstanceVolumes> {
    let mut before = Vec::new();
    let mut after = Vec::new();
    for (mut dump, rank) in dumps {
        match (dump.omission_reason(), files.omission_reason()) {
            (Some(reason), _) => {
                let remark = format!(
                    "the automatic dump of service {} failed ({} shows its log, and {AUTOMATIC_DUMP_VARIABLE}=off turns the dump off): {reason}",
                    dump.service,
                    synod_advice::job_logs(&dump.service)
                );
                add_remark(&mut files, &remark);
            }
            (None, Some(reason)) if dump.names == files.names && rank != DumpRank::Supplement => {
                dump.remark = Some(format!("it has only a dump, because {reason}"));
                return vec![dump];
            }
            _ if rank == DumpRank::Preferred => before.push(dump),
            _ => after.push(dump),
        }
    }
    before.into_iter().chain([files]).chain(after).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn copy(is_files: bool, is_saved: bool) -> InstanceVolumes {
        InstanceVolumes {
            service: "db".into(),
            instance: 0,
            names: vec!["data".into()],
            created_ms: Default::default(),
            data: match is_saved {
                true => VolumeData::Dump(Dump { bytes: 1, chunks: Vec::new(), packed: None }),
                false => VolumeData::Failed("no".into()),
            },
            is_files,
            database: None,
            remark: None,
            is_primary: false,
            flushed: Vec::new(),
            may_lack_migrations: false,
        }
    }

    #[test]
    fn one_kind_of_copy_stands_in_for_the_other() {
        let stored = |files: bool, dump: bool| -> Vec<_> {
            let all = with_automatic_dumps(
                copy(true, files),
                vec![(copy(false, dump), DumpRank::Substitute)],
            );
            all.iter().map(|v| (v.is_files, v.dump().is_some(), v.remark.is_some())).collect()
        };
        assert_eq!(stored(true, true), [(true, true, false), (false, true, false)]);
        assert_eq!(stored(true, false), [(true, true, true)]);
        assert_eq!(stored(false, true), [(false, true, true)]);
        assert_eq!(stored(false, false), [(true, false, true)]);
    }

    #[test]
    fn only_a_dump_that_a_restore_takes_spares_the_flush() {
        let spares = |is_saved, rank, name| restores_dump(&[(copy(false, is_saved), rank)], name);
        assert!(spares(true, DumpRank::Preferred, "db"));
        assert!(!spares(false, DumpRank::Preferred, "db"));
        assert!(!spares(true, DumpRank::Supplement, "db"));
        assert!(!spares(true, DumpRank::Preferred, "other"));
    }

    #[test]
    fn only_a_script_that_has_exited_shows_that_no_flush_is_needed() {
        let exited = |code| CommandError::Exited { code, stderr: String::new() };
        assert!(is_skipped(&exited(77)));
        assert!(!is_skipped(&exited(127)));
        assert!(!is_skipped(&CommandError::Other("exit code 77: ".into())));
    }

    #[test]
    fn failed_dump_does_not_hide_a_failed_flush() {
        let mut files = copy(true, true);
        let outcomes = vec![
            ("db".into(), FlushOutcome::Failed(CommandError::Other("full".into()))),
            ("queue".into(), FlushOutcome::Flushed),
            ("cache".into(), FlushOutcome::Skipped),
        ];
        record_flushes(&mut files, outcomes);
        let all = with_automatic_dumps(files, vec![(copy(false, false), DumpRank::Preferred)]);
        assert_eq!(all[0].flushed, ["queue"]);
        let remark = all[0].remark.as_deref().unwrap();
        assert!(remark.contains("may lack writes") && remark.contains("dump"), "{remark}");
    }
}
