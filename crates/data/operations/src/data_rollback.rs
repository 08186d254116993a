//! `synod rollback --with-data`: unpacks a restore point beside the volumes, and switches code and data.

use crate::model::sequence::{Effect, Outcome, Sequence};
use crate::sequence::{Runner, new_id, read_view, stored_states};
use crate::volume_move::{HEALTH_TIMEOUT, run_on_node};
use crate::volume_transfer::{await_seed, read_application_keys};
use crate::{Context, OpResult, with_timeout};
use serde_json::json;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use synod_jobs_client::exec::VolumeOperation;
use synod_jobs_client::{JobClient, now_ms};
use synod_jobs_records::api::ReleasesRequest;
use synod_jobs_records::releases::{Action, DataReturn, RunState};
use synod_jobs_records::volumes::operations::{DataRollback, Wait};
use synod_jobs_records::volumes::sequence_state::{Directory, Health, Source};
use synod_jobs_records::{JobSnapshot, Scope, VolumeId, volume_label};

const POLL_INTERVAL: Duration = Duration::from_millis(300);

struct Rollback<'a> {
    context: &'a Context,
    jobs: JobClient,
    application: &'a str,
    request: &'a DataRollback,
}

/// Returns an application to a restore point. It touches no other application's jobs or volumes.
pub async fn run(
    context: &Context,
    jobs: &JobClient,
    application: &str,
    request: &DataRollback,
    user: Option<String>,
) -> OpResult {
    let rollback = Rollback { context, jobs: jobs.scoped(Scope::All), application, request };

    // An earlier attempt's switch can commit for as long as its holds last.
    if let Some(state) = stored_states(context).pop()
        && !rollback.has_switched().await?
    {
        let mut runner = Runner::new(context, &rollback.jobs, Sequence::resume(state));
        let ended = runner.complete().await;
        ended.map_err(|failure| runner.describe(failure))?;
    }

    if !rollback.has_switched().await? {
        Box::pin(rollback.switch(user)).await?;
    }
    if request.dry_run {
        return Ok(());
    }

    let to = request.to;
    let release = Box::pin(rollback.await_health()).await.map_err(|reason| {
        format!("{application} has the code and the data of release {to}, but {reason}")
    })?;

    let stopped = rollback.stopped_services().await?;
    let verb = if stopped.is_empty() { "runs" } else { "has" };
    let mut lines = vec![format!(
        "{application} {verb} the code and the data of release {to}, as release {release}"
    )];
    lines.extend(stopped.iter().map(|job| {
        let start = synod_advice::start(synod_advice::service(application, job));
        format!("{job} was stopped before, and stays stopped: {start} starts it")
    }));

    context.report(
        json!({ "application": application, "release": release, "returned_to": to, "stopped": stopped }),
        lines,
    );
    Ok(())
}

impl Rollback<'_> {
    async fn view(&self) -> OpResult<JobSnapshot> {
        let view = read_view(self.context, &self.jobs, HEALTH_TIMEOUT).await?;
        view.check_target_readable(self.application)?;
        Ok(view)
    }

    /// Returns the stopped services, except those that the rollback itself has taken out.
    async fn stopped_services(&self) -> OpResult<Vec<String>> {
        let view = self.view().await?;
        let run =
            view.targets.get(self.application).and_then(|target| target.record.release.as_ref());
        let is_removed = |job: &str| {
            run.and_then(|run| run.step(job)).is_some_and(|step| step.action == Action::Stop)
        };

        let stopped = view.jobs_of(self.application).filter(|live| live.stopped);
        let jobs =
            stopped.map(|live| &live.job).filter(|job| job.is_lasting() && !is_removed(&job.name));
        Ok(jobs.map(|job| job.name.clone()).collect())
    }

    async fn has_switched(&self) -> OpResult<bool> {
        let view = self.view().await?;
        let returned = view
            .targets
            .get(self.application)
            .and_then(|stored| stored.record.points.returned.as_ref());
        Ok(returned.is_some_and(|returned| returned.id == self.request.mark(None).id))
    }

    async fn switch(&self, user: Option<String>) -> OpResult {
        let Rollback { context, application, request, .. } = *self;
        let jobs = &self.jobs;
        with_timeout(context, jobs.send_release(request.trial(application))).await?;

        let query = ReleasesRequest {
            application: application.to_owned(),
            number: Some(request.to),
            with_source: false,
        };
        let status = with_timeout(context, jobs.releases(&query)).await?.pop();
        let content = status.ok_or("that release is no longer kept")?.release.content;
        let mut wanted = DataReturn {
            application: application.to_owned(),
            request: request.clone(),
            user,
            content,
        };

        let keys = read_application_keys(context, jobs, application).await?;
        let view = self.view().await?;
        wanted.keep_majors(&view)?;
        let plan = wanted.plan(&view, &keys, now_ms())?;
        let volumes = Vec::from_iter(plan.switch.copies().iter().map(|id| volume_label(&id.key())));
        let summary = json!({
            "application": application, "to": request.to, "volumes": volumes,
            "discards_since_ms": plan.since_ms, "effects": plan.effects,
        });
        context.report(summary, plan.effects);
        if request.dry_run {
            return Ok(());
        }

        let sequence =
            Sequence::switch(new_id(), &view, plan.switch, Source::Files, Health::Deferred);
        let state = sequence.state().clone();
        let mut runner = Runner::new(context, jobs, sequence);
        loop {
            let next = runner.next_effect().await;
            let Some(effect) = next.map_err(|failure| runner.describe(failure))? else { break };

            // Each block is checked as it is unpacked, so nothing is left to verify.
            let result = match effect {
                Effect::Stage => self.unpack(&runner.view, &state.new).await,
                _ => Ok(()),
            };
            runner.answer(result.map(|()| Outcome::Succeeded));
        }

        for Directory { node, id } in &state.old {
            let label = volume_label(&id.key());
            let remove = synod_advice::volume_remove_orphan(&label, id.created_ms);
            context.note(&format!(
                "{node} keeps the replaced data of {label}, until {remove} deletes it"
            ));
        }
        Ok(())
    }

    async fn unpack(&self, view: &JobSnapshot, directories: &[Directory]) -> OpResult {
        let mut parts = BTreeMap::<&str, Vec<VolumeId>>::new();
        for Directory { node, id } in directories {
            parts.entry(node).or_default().push(id.clone());
        }

        for (node, ids) in parts {
            self.context.note(&format!("unpacking the restore point on {node}"));
            let request = (VolumeOperation::RestorePoint { id: self.request.point }, ids);
            let unpacked = run_on_node(self.context, view, node, request).await;
            unpacked.map_err(|reason| format!("nothing was changed: {reason}. Without --with-data, only the code returns, which needs no room"))?;
        }
        Ok(())
    }

    /// Waits for the replicas of databases, and for the rollback's release. Returns its number.
    async fn await_health(&self) -> OpResult<u64> {
        let view = self.view().await?;
        for live in view.jobs_of(self.application) {
            if !live.stopped && live.job.is_replicated_database() {
                await_seed(self.context, &self.jobs, &view, &live.job).await?;
            }
        }

        let follow = synod_advice::release_follow(self.application);
        let deadline = Instant::now() + 2 * HEALTH_TIMEOUT;
        while Instant::now() < deadline {
            let progress = self.check_release(&self.view().await?);
            match progress.map_err(|reason| format!("{reason}: see {follow}"))? {
                Some(number) => return Ok(number),
                None => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
        Err(format!("its services are not healthy yet: see {follow}"))
    }

    fn check_release(&self, view: &JobSnapshot) -> OpResult<Option<u64>> {
        const REPLACED: &str = "another change has followed";
        let target = &view.targets.get(self.application).ok_or(REPLACED)?.record;
        let id = self.request.mark(None).id;
        let Some(run) = target.runs().find(|run| run.id == id) else {
            return match &target.points.returned {
                Some(returned) if returned.is_pending => Ok(None),
                Some(returned) if !returned.error.is_empty() => {
                    Err(format!("not its routes and secrets ({})", returned.error))
                }
                _ => Err(REPLACED.into()),
            };
        };

        let open = run.steps.iter().find(|step| !step.state.is_ready());
        self.context.journal.wait(open.map(|step| Wait::Health { service: step.job.clone() }));
        match run.state {
            RunState::Succeeded => Ok(Some(run.number().max(self.request.seen))),
            state if state.is_active() || run.resumes_until_ms.is_some() => Ok(None),
            state => Err(format!("{} has ended as {}", run.kind, state.name())),
        }
    }
}
