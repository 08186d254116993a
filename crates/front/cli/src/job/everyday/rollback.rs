//! `synod rollback`: returns an application to a release, or a service to a version.

use super::changes::{find_running_service, wait_healthy};
use super::releases::parse_version;
use super::target::{Finder, Intent, ProjectArgs};
use crate::CliResult;
use crate::job::deploy;
use crate::job::follow::{print_notices, print_widenings};
use clap::Args;
use synod_cli_base::note;
use synod_jobs::model::releases::{self, Action};

/// Arguments of `synod rollback`.
#[derive(Args)]
pub struct RollbackArgs {
    /// Application (shop) whose last change is undone, or service (web, shop/web) [default: the
    /// application of the Compose file in the current directory]
    #[arg(value_name = "SERVICE")]
    target: Option<String>,
    /// The same as --to
    #[arg(value_name = "VERSION", value_parser = parse_version, conflicts_with = "to")]
    number: Option<u64>,
    /// An application's release from `synod release list`, or a service's version from `synod releases`
    /// [default: the one before the last change]
    #[arg(long, value_name = "NUMBER", value_parser = parse_version)]
    to: Option<u64>,
    /// Leave all of an application's secrets as they are
    #[arg(long)]
    keep_secrets: bool,
    /// Print what an application's rollback would change, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    project: ProjectArgs,
}

impl RollbackArgs {
    pub(super) async fn run(self) -> CliResult {
        let (finder, to) = (self.project.open(Intent::Change).await?, self.number.or(self.to));
        let selection = finder.find_all(self.target.as_slice()).await?.swap_remove(0);
        if selection.is_application {
            let intent = releases::Intent::Rollback { to, keep_secrets: self.keep_secrets };
            return roll_back(&finder, selection.jobs[0].application(), intent, self.dry_run).await;
        }
        if self.dry_run {
            return Err("--dry-run needs an application; `synod releases SERVICE --diff` compares a service's versions".into());
        }

        let job =
            find_running_service(&finder, &self.target.unwrap_or_default(), "rollback").await?;
        let rollout = &job.record().rollout;
        if to.is_none() && rollout.has_returned() {
            note(&format!(
                "{} was rolled back already; to go elsewhere, name a version from `synod releases`",
                job.label()
            ));
        }
        if to.map_or(rollout.has_returned(), |to| to == rollout.version) {
            return wait_healthy(&finder, &[(&job, rollout.version)]).await;
        }
        let number = to.or(rollout.previous_version());
        if let Some(number) = number.filter(|_| to.is_none()) {
            note(&format!("returning {} to version {number}", job.label()));
        }
        deploy::revert(&finder.connect, &finder.jobs, &job.name, number).await
    }
}

async fn roll_back(
    finder: &Finder,
    application: &str,
    intent: releases::Intent,
    dry_run: bool,
) -> CliResult {
    let application = finder.whole(application);
    let plan = application.submit(intent, dry_run).await?;

    print_widenings(&plan);
    for step in plan.steps.iter().filter(|step| step.action != Action::Unchanged) {
        note(&crate::job::compose::describe_step(step));
    }
    plan.deletions.iter().for_each(|deletion| note(&format!("{deletion}: remove")));
    print_notices(&plan);
    if dry_run {
        note("dry run: nothing was changed");
        return Ok(());
    }

    application.follow(&plan, false).await
}
