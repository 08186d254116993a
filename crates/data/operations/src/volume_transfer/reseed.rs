//! The client's side of giving a replicated database other data. `synod_jobs` plans the switch.

use crate::{Context, OpResult, with_timeout};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use synod_jobs::{
    ApplicationKeys, Job, JobClient, JobSnapshot, Reseed, ReseedProgress, SeedSource, VolumeId,
    VolumeSwitch, etcd_prefix, now_ms, volume_label,
};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const REPORT_INTERVAL: Duration = Duration::from_secs(30);
/// The number of times that the seed may exit before the wait for it ends.
const EXITS_MAX: usize = 3;

/// A replicated database, and the replica that gets its data.
#[derive(Clone, Copy)]
pub struct Reseeder<'a> {
    pub context: &'a Context,
    pub jobs: &'a JobClient,
    pub job: &'a Job,
    pub seed: u32,
}

impl Reseeder<'_> {
    /// Plans the switch of all replicas. `saved_keys` are the application's keys in a backup.
    pub async fn plan(
        &self,
        view: &JobSnapshot,
        source: SeedSource,
        saved_keys: ApplicationKeys,
    ) -> OpResult<VolumeSwitch> {
        let Reseeder { context, jobs, job, seed } = *self;
        let mut live_keys = ApplicationKeys::new();
        if job.uses_etcd() {
            let (client, prefix) = (jobs.client(), etcd_prefix(job.application_name()));
            let read = async { client.read_all(&prefix).await.map_err(synod_jobs::JobError::from) };
            for (key, entry) in with_timeout(context, read).await?.1 {
                live_keys.insert(String::from_utf8_lossy(&key).into_owned(), entry.value);
            }
        }
        view.plan_reseed(&Reseed { job, seed, source, live_keys, saved_keys }, now_ms())
    }

    /// Switches all replicas, and waits until the database runs with the seed's data.
    pub async fn run(&self, switch: &VolumeSwitch) -> OpResult {
        // No later view says which replica was the primary, and the command may be interrupted.
        self.note_orphans(&with_timeout(self.context, self.jobs.view()).await?);
        super::switch(self.context, self.jobs, switch, async { Ok(()) }).await?;
        self.finish(&switch.copies()).await
    }

    fn note_orphans(&self, view: &JobSnapshot) {
        let (primary, mut times) = (view.sole_primary(self.job), BTreeMap::<_, Vec<_>>::new());
        for key in self.job.replica_keys() {
            let record = view.volumes.get(&key).map(|stored| &stored.record);
            let Some(old) = record.filter(|record| record.initialized) else { continue };
            // The data has gone with its machine.
            if !view.nodes.contains_key(&old.node) || view.lacks_volume_data(&self.job.name, &key) {
                continue;
            }
            let label = volume_label(&key);
            let adopt = synod_advice::volume_adopt_replacing(&old.node, &label, old.created_ms);
            if primary.is_none_or(|(primary, _)| primary == key.1) {
                let whose = if primary.is_some() { "the primary" } else { &label };
                self.context.note(&format!(
                    "{} goes back to the data of {whose}",
                    adopt.flag("--as-primary")
                ));
            }
            times.entry(key.0).or_default().push(old.created_ms.to_string());
        }
        for (name, times) in times {
            let remove = synod_advice::volume_remove_orphan(name, times.join(","));
            self.context.note(&format!(
                "the replicas' old data is kept as orphans, until {remove} deletes it"
            ));
        }
    }

    /// Starts the database if it is stopped, and waits until the seed is the primary with these
    /// directories, and the standbys have copied it.
    pub async fn finish(&self, directories: &[VolumeId]) -> OpResult {
        let Reseeder { context, jobs, job, .. } = *self;
        let view = with_timeout(context, jobs.view()).await?;
        if view.jobs.get(&job.name).is_none_or(|stored| stored.record.stopped) {
            context.note(&format!("starting {}", job.name));
            with_timeout(context, jobs.deploy(&job.name, false, |_| Ok(job.clone()))).await?;
        }
        let view = self.wait(&view, directories).await.map_err(|reason| {
            let logs = synod_advice::job_logs(&job.name);
            format!("the replicas were switched, but {reason}: see {logs}")
        })?;
        with_timeout(context, jobs.commit(view.confirm_reseed(job))).await.map(drop)
    }

    async fn wait(&self, before: &JobSnapshot, directories: &[VolumeId]) -> OpResult<JobSnapshot> {
        let (Reseeder { context, jobs, job, seed }, name) = (*self, &self.job.name);
        let last_exit = |view: &JobSnapshot| Some(view.task(name, seed)?.attempts.last()?.at_ms);
        let (started, mut reported) = (Instant::now(), Instant::now());
        let (limit, mut exits) =
            (Duration::from_millis(job.catch_up_millis()), vec![last_exit(before)]);
        loop {
            let mut reason = "the cluster does not answer".to_owned();
            if let Ok(view) = with_timeout(context, jobs.view()).await {
                let is_used = |id: &VolumeId| {
                    view.volumes.get(&id.key()).is_some_and(|v| id.is(&id.key(), &v.record))
                };
                if !directories.iter().all(is_used) {
                    return Err("another command has changed them meanwhile".into());
                }
                if view.jobs.get(name).is_none_or(|stored| stored.record.stopped) {
                    return Err(format!("{name} was stopped meanwhile"));
                }
                exits.push(last_exit(&view));
                exits.dedup();
                reason = match view.reseed_progress(job, seed) {
                    ReseedProgress::Done(missing) => {
                        for number in missing {
                            context.warn(&format!("{name}/{number} waits for a machine"));
                        }
                        return Ok(view);
                    }
                    ReseedProgress::OtherPrimary(other) => {
                        return Err(format!(
                            "{name}/{other} is the primary instead of {name}/{seed}, which got the data"
                        ));
                    }
                    _ if exits.len() > 1 && view.due_fallback(job, seed).is_some() => {
                        return Err(format!("{name}/{seed} cannot replay the WAL"));
                    }
                    _ if exits.len() > EXITS_MAX => {
                        return Err(format!("{name}/{seed} keeps exiting"));
                    }
                    ReseedProgress::Electing => format!("{name}/{seed} is not the primary yet"),
                    ReseedProgress::Copying(numbers) => {
                        let names = Vec::from_iter(numbers.iter().map(|n| format!("{name}/{n}")));
                        format!("these replicas have not caught up yet: {}", names.join(", "))
                    }
                };
            }
            if started.elapsed() > limit {
                return Err(reason);
            }
            if reported.elapsed() > REPORT_INTERVAL {
                reported = Instant::now();
                context.note(&format!("waiting for up to {} s, because {reason}", limit.as_secs()));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
