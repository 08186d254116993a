//! `synod deploy --upgrade-database` and `--undo-database-upgrade`: watches the conversions of a release,
//! and does them itself in a cluster that runs no operations.

use super::follow::Application;
use super::operations::{follow_stored, outcome};
use super::with_timeout;
use crate::{CliResult, host};
use std::time::Duration;
use synod_cli_base::input::Confirmation;
use synod_cli_base::note;
use synod_client::claim::{Claim, Terms};
use synod_client::{Condition, SessionOptions};
use synod_jobs_records::JobWrite;
use synod_jobs_records::releases::upgrades::{MajorChange, UpgradeState, UpgradeStep};
use synod_jobs_records::releases::{Plan, Run};
use synod_jobs_records::state::keys;
use synod_operations::postgres_upgrade;

const CLAIM_INTERVAL: Duration = Duration::from_secs(1);

/// Accepts the conversions of a dry run's plan. Asks before an undo discards writes.
pub(super) fn confirm(change: &mut MajorChange, plan: &Plan, yes: bool) -> CliResult {
    for job in plan.upgrades.iter().filter(|_| change.undo) {
        let question = format!("Discard all writes to {job} since its upgrade?");
        Confirmation::of(yes).require(&question, "nothing was deployed")?;
    }

    change.confirmed.clone_from(&plan.upgrades);
    Ok(())
}

/// Names the conversion that a release waits for.
pub(super) fn describe_wait(run: &Run) -> Option<String> {
    let upgrade = run.open_upgrades().next()?;
    let hint = match upgrade.runs_in_command {
        true => {
            "it runs in the command that has deployed it. If that was interrupted, run it again"
                .into()
        }
        false => format!("{} shows it", synod_advice::backup_operation(upgrade.id())),
    };
    Some(format!("{} waits for the upgrade of {}: {hint}", run.kind, upgrade.request.service))
}

impl Application<'_> {
    /// Waits for the conversions of a release. With `detach`, waits only for those that need this command.
    pub async fn attend_upgrades(&self, plan: &Plan, detach: bool) -> CliResult {
        let view = with_timeout(self.connect, self.jobs.view()).await?;
        let mut runs = view.targets.get(self.name).into_iter().flat_map(|it| it.record.runs());
        let run = runs.find(|run| plan.run.as_ref().is_some_and(|own| own.id == run.id));

        for upgrade in run.into_iter().flat_map(Run::upgrades) {
            let result = match upgrade.runs_in_command {
                true => self.convert_here(upgrade).await?,
                false if detach => continue,
                false => outcome(&follow_stored(self.connect, self.jobs, upgrade.id()).await?),
            };

            // The next command must find the release with its result.
            if let Err(reason) = result {
                let ending = self.follow(plan, false).await.err();
                return Err(Vec::from_iter([reason].into_iter().chain(ending)).join("\n"));
            }
        }
        Ok(())
    }

    /// Does a conversion, unless it ends otherwise. The inner result is the one that the release has got.
    async fn convert_here(&self, upgrade: &UpgradeStep) -> CliResult<CliResult> {
        let Some(claim) = self.claim_upgrade(upgrade).await? else { return Ok(Ok(())) };
        note("this cluster runs no operations, so the upgrade needs this command until it ends");

        let context = host::context(self.connect);
        let request = upgrade.request.clone();
        let work = move || postgres_upgrade::run(&context, &request);
        let result = synod_task::spawn_blocking(work).await.map_err(|e| e.to_string())?;

        let state = if result.is_ok() { UpgradeState::Succeeded } else { UpgradeState::Failed };
        let reported = self.report_upgrade(upgrade.id(), state).await;
        let _ = self.connect.await_quorum(claim.release()).await;

        match reported {
            Ok(()) => Ok(result),
            Err(error) => {
                let lost = format!(
                    "the release has not learned of the upgrade's end: {error}. Run this command again"
                );
                Err(Vec::from_iter(result.err().into_iter().chain([lost])).join("\n"))
            }
        }
    }

    /// Returns `None` once no release waits for the conversion.
    async fn claim_upgrade(&self, upgrade: &UpgradeStep) -> CliResult<Option<Claim>> {
        let client = self.jobs.client();
        let mut refusals = 0;
        loop {
            let view = with_timeout(self.connect, self.jobs.view()).await?;
            view.check_target_readable(self.name)?;
            let Some(target) = view.targets.get(self.name) else { return Ok(None) };
            if target.record.open_upgrades().all(|open| open.id() != upgrade.id()) {
                return Ok(None);
            }

            let terms = Terms {
                keys: vec![upgrade.claim_key()],
                session: SessionOptions::named("synod deploy"),
                conditions: vec![Condition::Modified(keys::target(self.name), target.modified)],
                ..Terms::default()
            };
            let claim = self.connect.await_quorum(Claim::take(&client, terms)).await?;
            let claim = claim.map_err(|e| e.to_string())?;
            if claim.is_some() {
                return Ok(claim);
            }

            // The first refusal may be due to a write of the leader.
            refusals += 1;
            if refusals == 2 {
                note("waiting for another command, which has begun the upgrade");
            }
            tokio::time::sleep(CLAIM_INTERVAL).await;
        }
    }

    async fn report_upgrade(&self, id: &str, state: UpgradeState) -> CliResult {
        loop {
            let view = with_timeout(self.connect, self.jobs.view()).await?;
            let write = JobWrite::end_upgrade(&view, self.name, id, state);
            if write.changes.is_empty()
                || with_timeout(self.connect, self.jobs.commit(write)).await?
            {
                return Ok(());
            }
        }
    }
}
