//! The client's side of giving a replicated database other data. `synod_jobs` plans the switch.

use crate::model::reseed::{ReseedProgress, reseed_progress};
use crate::model::sequence::{Effect, Outcome, Sequence};
use crate::sequence::{Runner, new_id};
use crate::{Context, OpResult, with_timeout};
use std::collections::BTreeMap;
use synod_jobs_client::{JobClient, now_ms};
use synod_jobs_records::volumes::placement::lacks_volume_data;
use synod_jobs_records::volumes::postgres_major::check_postgres_orphan;
use synod_jobs_records::volumes::replicas::{plan_reseed, sole_primary};
use synod_jobs_records::volumes::sequence_state::{Health, Source};
use synod_jobs_records::{
    ApplicationKeys, Job, JobSnapshot, Reseed, SeedSource, VolumeKey, VolumeSwitch, etcd_prefix,
    volume_label,
};
use tokio::runtime::Runtime;

pub(crate) async fn read_application_keys(
    context: &Context,
    jobs: &JobClient,
    application: &str,
) -> OpResult<ApplicationKeys> {
    let client = jobs.client();
    let prefix = etcd_prefix(application);
    let read = async { client.read_all(&prefix).await.map_err(synod_jobs_records::JobError::from) };

    let entries = with_timeout(context, read).await?.1.into_iter();
    Ok(entries
        .map(|(key, entry)| (String::from_utf8_lossy(&key).into_owned(), entry.value))
        .collect())
}

/// If one of a database's replicas has just got other data, waits until the database runs with that.
pub(crate) async fn await_seed(
    context: &Context,
    jobs: &JobClient,
    view: &JobSnapshot,
    job: &Job,
) -> OpResult {
    let seeds = job
        .replica_keys()
        .filter(|key| view.volumes.get(key).is_some_and(|stored| stored.record.is_unconfirmed));
    let seeds = Vec::from_iter(seeds);
    let Some(seed) = seeds.first().map(|key| key.1) else { return Ok(()) };

    let reseeder = Reseeder { context, jobs, job, seed };
    let mut runner = Runner::new(context, jobs, reseeder.take_over(view, seeds));
    runner.complete().await.map_err(|failure| failure.reason)
}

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
        let live_keys = match job.uses_etcd() {
            true => read_application_keys(context, jobs, job.application_name()).await?,
            false => ApplicationKeys::new(),
        };
        plan_reseed(view, &Reseed { job, seed, source, live_keys, saved_keys }, now_ms())
    }

    /// Begins a switch that was planned in `view`.
    pub(crate) fn begin(
        &self,
        view: &JobSnapshot,
        switch: &VolumeSwitch,
        source: Source,
    ) -> Sequence {
        Sequence::switch(new_id(), view, switch.clone(), source, Health::of_database(self.job))
    }

    /// Continues after a command that has switched the seed's volumes, and left no stored sequence.
    pub(crate) fn take_over(&self, view: &JobSnapshot, volumes: Vec<VolumeKey>) -> Sequence {
        Sequence::switched(new_id(), view, volumes, Source::Files, Health::of_database(self.job))
    }

    pub(crate) fn runner(&self, sequence: Sequence) -> Runner {
        let mut runner = Runner::new(self.context, self.jobs, sequence);
        runner.service = Some(self.job.clone());
        runner
    }

    /// Runs a sequence until the database runs with the seed's data. `stage` fills its directories.
    pub(crate) fn run(
        &self,
        runtime: &Runtime,
        runner: &mut Runner,
        stage: &mut dyn FnMut(&JobSnapshot) -> OpResult,
    ) -> OpResult {
        runner.run(runtime, &mut |effect, view| {
            if effect == Effect::Stage {
                return stage(view);
            }
            self.note_orphans(view);
            Ok(())
        })?;

        self.warn_of_missing(&runner.view);
        Ok(())
    }

    /// Returns the database to the data of the seed's orphans on a node.
    pub async fn adopt(&self, view: &JobSnapshot, node: &str, created_ms: u64) -> OpResult {
        for (name, instance) in self.job.volume_keys(self.seed) {
            check_postgres_orphan(
                view,
                &synod_jobs_records::VolumeId { name, instance, created_ms },
            )?;
        }

        let source = SeedSource::Orphans(node.into(), created_ms);
        let switch = self.plan(view, source, ApplicationKeys::new()).await?;
        let mut runner = self.runner(self.begin(view, &switch, Source::Files));

        // An orphan needs no staging.
        loop {
            let next = runner.next_effect().await;
            let Some(effect) = next.map_err(|failure| runner.describe(failure))? else { break };
            if effect == Effect::Verify {
                self.note_orphans(&runner.view);
            }
            runner.answer(Ok(Outcome::Succeeded));
        }

        self.warn_of_missing(&runner.view);
        Ok(())
    }

    fn warn_of_missing(&self, view: &JobSnapshot) {
        if let ReseedProgress::Done(missing) = reseed_progress(view, self.job, self.seed) {
            for number in missing {
                self.context.warn(&format!("{}/{number} waits for a machine", self.job.name));
            }
        }
    }

    /// Call it before the stop: no later view says which replica was the primary.
    fn note_orphans(&self, view: &JobSnapshot) {
        let primary = sole_primary(view, self.job);
        let mut times = BTreeMap::<_, Vec<_>>::new();
        for key in self.job.replica_keys() {
            let record = view.volumes.get(&key).map(|stored| &stored.record);
            let Some(old) = record.filter(|record| record.initialized) else { continue };
            // The data has gone with its machine.
            if !view.nodes.contains_key(&old.node) || lacks_volume_data(view, &self.job.name, &key)
            {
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
}
