//! `synod backup trial` and `synod backup verify --load`: start each copy of a volume in a temporary
//! service, check it, and record the result.

mod archive;
mod census;
mod checks;
mod file_census;
pub(crate) mod plan;
mod stage;

use crate::cluster::call;
use crate::load::Loader;
use crate::saved::Saved;
use crate::summary::kind_of;
use crate::{Context, OpResult};
use plan::Plan;
use std::time::{Duration, Instant};
use synod_backup::status::{IDENTITY_KEY, Identity, LAST_BACKUP_KEY, REHEARSAL_KEY};
use synod_backup::trials::{
    Outcome, TRIAL_LOCK_KEY, TRIALS_KEY, Trial, Trials, VolumeTrials, WAL_KIND,
};
use synod_backup::{InstanceVolumes, Manifest, Repository};
use synod_base::printable;
use synod_client::claim::{Claim, Terms};
use synod_client::{Change, SessionOptions};
use synod_jobs_client::{JobClient, now_ms};
use synod_jobs_records::JobSnapshot;
use synod_jobs_records::volumes::operations::Wait;
use synod_jobs_rules::volumes::coverage::job_excluding;
use tokio::runtime::Runtime;

/// How long to wait for the trials of another command.
const LOCK_TIMEOUT: Duration = Duration::from_secs(6 * 3_600);
const LOCK_POLL_INTERVAL: Duration = Duration::from_secs(1);
const CLAIM_LOST: &str = "the connection to the cluster was lost for too long";
/// The limits on the notes of a trial. The results of all volumes share one key.
const NOTES_MAX: usize = 4;
const NOTE_CHARS_MAX: usize = 500;

/// The trials of one backup.
pub struct Request<'a> {
    pub repository: &'a Repository,
    pub backup: &'a Manifest,
    /// The results of an older backup must neither raise nor end an alert.
    pub is_latest: bool,
    /// Empty for all.
    pub volumes: &'a [String],
    pub only_problems: bool,
    /// The schedule skips the copies that [may rest](Trials::may_rest).
    pub is_scheduled: bool,
}

pub(crate) fn take_claim(
    context: &Context,
    runtime: &Runtime,
    jobs: &JobClient,
) -> OpResult<Claim> {
    let client = jobs.client();
    let started = Instant::now();
    let mut has_noted = false;

    while started.elapsed() < LOCK_TIMEOUT {
        let terms = Terms {
            keys: vec![TRIAL_LOCK_KEY.into()],
            session: SessionOptions::named("synod backup trial"),
            ..Terms::default()
        };
        // Each attempt opens a session, which a read does not.
        if call(runtime, context, client.get(TRIAL_LOCK_KEY))?.is_none()
            && let Some(claim) = call(runtime, context, Claim::take(&client, terms))?
        {
            context.journal.wait(None);
            return Ok(claim);
        }

        context.journal.wait(Some(Wait::Trials));
        if !std::mem::replace(&mut has_noted, true) {
            context.note("waiting for the trials of another command");
        }
        std::thread::sleep(LOCK_POLL_INTERVAL);
    }
    Err("another command is still running trials".into())
}

/// Puts a note on one line. Its start says what has failed, and the end of a program's output says why.
fn shorten(text: &str) -> String {
    let line = printable(&Vec::from_iter(text.split_whitespace()).join(" "));
    let mut chars = Vec::from_iter(line.trim_end_matches(':').chars());
    if chars.len() > NOTE_CHARS_MAX {
        chars.splice(NOTE_CHARS_MAX / 2..=chars.len() - NOTE_CHARS_MAX / 2, ['…']);
    }
    String::from_iter(chars)
}

/// Returns whether a failure outlasts a backup that lacks the copy, because the service was stopped or
/// its automatic dump has failed.
fn is_unresolved(trials: &VolumeTrials, saved: &InstanceVolumes, jobs: &JobSnapshot) -> bool {
    let is_wanted = |name: &String| {
        let key = (name.clone(), saved.instance);
        jobs.volumes.contains_key(&key) && job_excluding(jobs, &key).is_none()
    };
    trials.last.outcome == Outcome::Failed
        && is_same_volume(trials, saved)
        && (saved.dump().is_none() || saved.remark.is_some())
        && saved.names.iter().any(is_wanted)
}

impl Request<'_> {
    /// Returns the recorded trials, or `None` if this cluster is not to record those of this backup.
    fn recorded(&self, loader: &Loader<'_>, jobs: &JobSnapshot) -> OpResult<Option<Trials>> {
        let client = loader.jobs.client();
        let read = |key| loader.call(client.get(key));
        let is_own = match read(IDENTITY_KEY)? {
            Some(json) => {
                synod_facts::decode::<Identity>(IDENTITY_KEY.as_bytes(), &json)?.id
                    == self.backup.cluster
            }
            None => read(LAST_BACKUP_KEY)?.is_some(),
        };

        let stored = read(TRIALS_KEY)?;
        let mut trials =
            match synod_facts::Record::<Trials>::read(TRIALS_KEY, stored.as_deref()).known() {
                Ok(trials) => trials.unwrap_or_default(),
                Err(record) if record.is_newer => return Err(record.into()),
                Err(record) => {
                    loader.context.warn(&format!("{record}; the results of new trials replace it"));
                    Trials::default()
                }
            };

        let is_stale = trials.volumes.iter().any(|one| one.last.backup > self.backup.id);
        if !is_own || !self.is_latest || is_stale || read(REHEARSAL_KEY)?.is_some() {
            loader
                .context
                .note("the results are recorded only for the latest backup of this cluster itself");
            return Ok(None);
        }
        trials.volumes.retain(|one| {
            if one.kind == WAL_KIND {
                let database = jobs.jobs.get(&one.service);
                return database.is_some_and(|stored| stored.record.job.archives_wal())
                    && self.backup.volumes.iter().any(|saved| is_same_volume(one, saved));
            }

            self.backup
                .volumes
                .iter()
                .any(|saved| concerns(one, saved) || is_unresolved(one, saved, jobs))
        });
        Ok(Some(trials))
    }

    fn store(&self, loader: &Loader<'_>, claim: &Claim, trials: &Trials) -> OpResult {
        let put = Change::Put(TRIALS_KEY.into(), serde_json::json!(trials).to_string().into(), 0);
        if !loader.call(claim.write_if(Vec::new(), vec![put]))? {
            return Err(CLAIM_LOST.into());
        }

        if let Err(e) = self.repository.store_trials(&self.backup.cluster, trials) {
            loader.context.warn(&format!("`synod backup list` will not show this result: {e}"));
        }
        Ok(())
    }

    /// Tries one copy, and adds the result for each of its volumes.
    fn try_copy(&self, loader: &Loader<'_>, plan: &Plan<'_>, trials: &mut Trials) -> OpResult {
        let kind = plan.kind();
        let began_ms = now_ms();
        loader
            .context
            .note(&printable(&format!("trying the {kind} of volume {}", plan.labels.join(", "))));
        let earlier = plan.labels.iter().find_map(|label| trials.find(label, kind));
        let mut found = checks::examine(loader, plan, earlier);
        found.notes.sort_by_key(|(outcome, _)| std::cmp::Reverse(*outcome));
        let last = Trial {
            backup: self.backup.id.clone(),
            began_ms,
            took_ms: now_ms().saturating_sub(began_ms),
            outcome: found.notes.first().map_or(Outcome::Passed, |(outcome, _)| *outcome),
            notes: found.notes.iter().take(NOTES_MAX).map(|(_, text)| shorten(text)).collect(),
        };
        if last.outcome.is_problem()
            && self.repository.list().is_ok_and(|ids| !ids.contains(&last.backup))
        {
            return Err(format!("backup {} was pruned during its trial", last.backup));
        }
        for label in &plan.labels {
            let new = VolumeTrials {
                volume: label.clone(),
                kind: kind.into(),
                application: plan.application.into(),
                service: plan.copy.volumes.service.clone(),
                last: last.clone(),
                last_worked: None,
                healthy_specs: found.healthy_specs.clone(),
                failed_checks: found.failed.clone(),
                sqlite_files: found.sqlite_files.clone(),
                sample: plan.sample(),
            };
            trials.record(new, &found.passed);
        }
        Ok(())
    }

    /// Runs the trials one after the other, and returns their results.
    pub fn run(&self, context: &Context) -> OpResult<Trials> {
        let saved = Saved::read_unsealed(context, self.repository, self.backup)?.jobs;
        let mut plans = Plan::all(self.backup, &saved, now_ms());
        let has = |plan: &Plan<'_>, name: &String| {
            plan.labels.contains(name) || plan.copy.volumes.has(name)
        };
        if let Some(name) = self.volumes.iter().find(|name| !plans.iter().any(|one| has(one, name)))
        {
            return Err(format!(
                "the backup has no copy of volume {name:?}: see `synod volume list`"
            ));
        }
        plans.retain(|one| {
            self.volumes.is_empty() || self.volumes.iter().any(|name| has(one, name))
        });
        // Its thread renews the session while this one waits for a check.
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.map_err(|e| e.to_string())?;
        let loader = &Loader::connect(self.repository, &runtime, context)?;
        let claim = take_claim(context, &runtime, &loader.jobs)?;
        let began_ms = now_ms();
        let recorded = self.recorded(loader, &saved)?;
        if self.only_problems {
            let known = recorded.as_ref().ok_or("--problems needs recorded results")?;
            plans.retain(|plan| {
                let kind = plan.kind();
                known.problems().any(|one| one.kind == kind && plan.labels.contains(&one.volume))
            });
        }
        let records = recorded.is_some();
        let mut trials = recorded.unwrap_or_default();
        let store =
            |trials: &Trials| if records { self.store(loader, &claim, trials) } else { Ok(()) };
        stage::clear(loader)?;
        // If trials keep breaking off, each copy still gets its turn.
        plans.sort_by_key(|plan| {
            let earlier = trials.find(plan.labels.first()?, plan.kind());
            earlier.map(|one| one.last.began_ms)
        });
        for plan in &plans {
            if records && !plan.is_current(&loader.view()?) {
                context.note(&printable(&format!(
                    "skipping volume {}, which was removed or replaced",
                    plan.labels.join(", ")
                )));
                trials.volumes.retain(|one| !plan.labels.contains(&one.volume));
                continue;
            }
            if self.is_scheduled && plan.may_rest(&trials, now_ms()) {
                context.note(&printable(&format!(
                    "skipping the {} of volume {}, which is large, and whose data has worked in a recent trial",
                    plan.kind(),
                    plan.labels.join(", ")
                )));
                continue;
            }

            self.try_copy(loader, plan, &mut trials)?;
            if *claim.session().state().borrow() == synod_client::SessionState::Expired {
                return Err(CLAIM_LOST.into());
            }
            store(&trials)?;
            stage::clear(loader)?;
        }
        if self.volumes.is_empty() {
            trials.finished_ms = now_ms();
            store(&trials)?;
        }
        call(&runtime, context, claim.release())?;
        trials.volumes.retain(|one| one.last.began_ms >= began_ms);
        Ok(trials)
    }
}

/// Fails if a copy has failed, or its trial was blocked.
pub fn conclude(trials: &Trials) -> OpResult {
    let problems = trials.problems().map(|VolumeTrials { volume, kind, last, .. }| {
        let reason = last.notes.first().map_or("", String::as_str);
        format!("\n  the {kind} of volume {volume}: {reason}")
    });
    match String::from_iter(problems) {
        lines if lines.is_empty() => Ok(()),
        lines => Err(format!("these copies were not shown to work:{lines}")),
    }
}

fn is_same_volume(trials: &VolumeTrials, saved: &InstanceVolumes) -> bool {
    saved.has(&trials.volume) || saved.labels().contains(&trials.volume)
}

/// Returns whether these are the trials of a backup's entry. One without a copy stands for both kinds.
pub fn concerns(trials: &VolumeTrials, saved: &InstanceVolumes) -> bool {
    is_same_volume(trials, saved)
        && match saved.data {
            synod_backup::VolumeData::Skipped(_) => false,
            _ => saved.dump().is_none() || trials.kind == kind_of(saved),
        }
}
