//! `synod rollback`: returns an application to a release, or a service to a version.

use super::changes::{find_running_service, wait_healthy};
use super::releases::parse_version;
use super::target::{Finder, Intent, ProjectArgs};
use crate::CliResult;
use crate::job::deploy;
use crate::job::follow::{print_notices, print_widenings};
use clap::Args;
use synod_cli_base::input::{is_attended, require_yes};
use synod_cli_base::{note, printable};
use synod_jobs::model::history::changed_settings;
use synod_jobs::model::releases::{self, Action, opened_ports};

const DRY_RUN: &str = "dry run: nothing was changed";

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
    /// Print what the rollback would change, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask before bringing back a removed host, a published port or a looser rate limit
    #[arg(long)]
    widen_access: bool,
    #[command(flatten)]
    project: ProjectArgs,
}

impl RollbackArgs {
    pub(super) async fn run(self) -> CliResult {
        let (finder, to) = (self.project.open(Intent::Change).await?, self.number.or(self.to));
        let selection = finder.find_all(self.target.as_slice()).await?.swap_remove(0);
        if selection.is_application {
            return self.roll_back(&finder, selection.jobs[0].application(), to).await;
        }

        let job =
            find_running_service(&finder, self.target.as_deref().unwrap_or_default(), "rollback")
                .await?;
        let rollout = &job.record().rollout;
        if to.is_none() && rollout.has_returned() {
            note(&format!(
                "{} was rolled back already; to go elsewhere, name a version from `synod releases`",
                job.label()
            ));
        }
        if to.map_or(rollout.has_returned(), |to| to == rollout.version) {
            if self.dry_run {
                note(DRY_RUN);
                return Ok(());
            }
            return wait_healthy(&finder, &[(&job, rollout.version)]).await;
        }
        let number = to.or(rollout.previous_version());
        if let Some(number) = number.filter(|_| to.is_none()) {
            note(&format!("returning {} to version {number}", job.label()));
        }

        // Without that version, the cluster refuses the rollback, and lists those that it has.
        let versions = job.record().versions();
        let earlier = versions.iter().find(|(version, ..)| Some(*version) == number);
        if let Some((_, spec, _)) = earlier {
            let ports = opened_ports(Some(job.spec()), spec);
            self.approve(&Vec::from_iter(ports.iter().map(ToString::to_string)))?;
        }
        if self.dry_run {
            let (_, spec, _) =
                earlier.ok_or("there is no such earlier version; see `synod releases`")?;
            for setting in changed_settings(job.spec(), &spec.with_size_of(job.spec())) {
                note(&printable(&setting.to_string()));
            }
            note(DRY_RUN);
            return Ok(());
        }

        deploy::revert(&finder.connect, &finder.jobs, &job.name, number).await
    }

    fn approve(&self, widenings: &[String]) -> CliResult {
        if widenings.is_empty() {
            return Ok(());
        }

        widenings.iter().for_each(|widening| note(&printable(widening)));
        let refusal =
            "nothing was changed, because this rollback widens access; --widen-access accepts that";
        if self.widen_access || self.dry_run {
            Ok(())
        } else if is_attended() {
            require_yes("Roll back, and widen access?", refusal)
        } else {
            Err(refusal.into())
        }
    }

    async fn roll_back(&self, finder: &Finder, application: &str, to: Option<u64>) -> CliResult {
        let application = finder.whole(application);
        let intent = releases::Intent::Rollback { to, keep_secrets: self.keep_secrets };
        let mut plan = application.submit(intent.clone(), true).await?;
        self.approve(&plan.widenings)?;

        if !self.dry_run {
            // A colleague may have deployed while the question was open.
            let approved = plan.widenings;
            if !approved.is_empty()
                && application.submit(intent.clone(), true).await?.release != plan.release
            {
                return Err("nothing was changed, because there is a newer release: see `synod release list`".into());
            }

            plan = application.submit(intent, false).await?;
            if plan.widenings != approved {
                print_widenings(&plan);
            }
        }

        for step in plan.steps.iter().filter(|step| step.action != Action::Unchanged) {
            note(&crate::job::compose::describe_step(step));
        }
        plan.deletions.iter().for_each(|deletion| note(&format!("{deletion}: remove")));
        print_notices(&plan);
        if self.dry_run {
            note(DRY_RUN);
            return Ok(());
        }

        application.follow(&plan, false).await
    }
}
