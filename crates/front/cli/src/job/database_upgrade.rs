//! `synod deploy --upgrade-database` and `--undo-database-upgrade`: the operations that precede the release.

use super::follow::Application;
use super::operations::run_in_cluster;
use crate::{CliResult, host};
use synod_cli_base::input::Confirmation;
use synod_formats::format_timestamp;
use synod_jobs_records::JobSnapshot;
use synod_jobs_records::releases::{Action, Deployment, Intent, Plan};
use synod_jobs_records::volumes::operations::Command;
use synod_jobs_records::volumes::postgres_major::{DatabaseUpgrade, Upgrade};
use synod_operations::postgres_upgrade;

/// The databases whose major version a deployment changes.
#[derive(Default)]
pub(super) struct Upgrades(Vec<(DatabaseUpgrade, Upgrade)>);

impl Upgrades {
    pub fn find(view: &JobSnapshot, deployment: &Deployment, undo: bool) -> CliResult<Upgrades> {
        let mut found = Vec::new();
        for job in deployment.services.iter().filter_map(|service| service.spec.as_ref()) {
            let refusal = |reason: String| format!("nothing was deployed: {}: {reason}", job.name);
            if let Some(request) = DatabaseUpgrade::before(view, job, undo).map_err(refusal)?
                && let Some(upgrade) = request.plan(view).map_err(refusal)?
            {
                found.push((request, upgrade));
            }
        }
        Ok(Upgrades(found))
    }

    /// Returns the rest of a deployment, which the cluster can check before any database stops.
    pub fn leave_out(&self, deployment: &Deployment) -> Intent {
        let mut rest = deployment.clone();
        for (request, upgrade) in &self.0 {
            for service in rest.services.iter_mut().filter(|one| one.job == request.service) {
                service.spec = Some(upgrade.old.clone());
            }
            rest.replaced_volumes.extend(request.undo.then(|| request.volume.clone()));
        }
        Intent::Deploy(Box::new(rest))
    }

    pub fn add_to(&self, mut plan: Plan) -> Plan {
        for (DatabaseUpgrade { service, .. }, Upgrade { from, to, back, .. }) in &self.0 {
            for step in plan.steps.iter_mut().filter(|step| step.job == *service) {
                step.action = Action::Update;
                step.changes = vec!["image".into(), "data".into()];
            }

            plan.notices.push(match back {
                Some(former) => format!(
                    "{service}: returns to PostgreSQL {to}, and discards all writes since its upgrade, \
                     which began at {}. Other volumes keep their present data. The data of {from} is \
                     kept as an orphan",
                    format_timestamp(former.left_ms)
                ),
                None => format!(
                    "{service}: goes from PostgreSQL {from} to {to}, and is down while its data is \
                     converted. The old data is kept"
                ),
            });
        }
        plan
    }

    /// Asks before an undo discards the writes that the plan has named.
    pub fn confirm(&self, yes: bool) -> CliResult {
        for (request, _) in self.0.iter().filter(|(request, _)| request.undo) {
            let question = format!("Discard all writes to {} since its upgrade?", request.service);
            Confirmation::of(yes).require(&question, "nothing was deployed")?;
        }
        Ok(())
    }

    /// Has the cluster carry them out, or else does that here.
    pub async fn run(self, Application { connect, jobs, name }: Application<'_>) -> CliResult {
        for (request, _) in self.0 {
            let command = Command::DatabaseUpgrade(request.clone());
            if !run_in_cluster(connect, jobs, Some(name), command).await? {
                let context = host::context(connect);
                let work = move || postgres_upgrade::run(&context, &request);
                synod_task::spawn_blocking(work).await.map_err(|e| e.to_string())??;
            }
        }
        Ok(())
    }
}
