//! `synod rollback`: returns an application to a release, or a service to a version.

use super::changes::find_running_service;
use super::releases::parse_version;
use super::target::{Finder, Intent, ProjectArgs};
use crate::CliResult;
use crate::job::follow::{print_notices, print_widenings};
use crate::job::{deploy, operations, with_timeout};
use clap::Args;
use synod_cli_base::input::{confirm, is_attended, require_yes};
use synod_cli_base::{note, printable};
use synod_jobs_records::Scope;
use synod_jobs_records::releases::{
    self, Action, keep_passwords, keep_ports_closed, opened_ports, withheld_ports,
};
use synod_jobs_records::volumes::operations::{Command, DataRollback};
use synod_jobs_rules::changed_settings::of_jobs as changed_settings;
use synod_operations::data_rollback;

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
    /// Leave an application's secrets as they are, which is the default
    #[arg(id = "keep_secrets", long = "keep-secrets")]
    _keep_secrets: bool,
    /// Print what the rollback would change, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Also bring back a removed host, a closed port or a looser rate limit
    #[arg(long)]
    widen_access: bool,
    /// Also return the application's volumes to the release's restore point. This discards later writes,
    /// and keeps the replaced data as orphans
    #[arg(long, conflicts_with_all = ["keep_secrets", "widen_access"])]
    with_data: bool,
    /// With --with-data: leave this volume as it is
    #[arg(long, value_name = "VOLUME", requires = "with_data")]
    keep_volume: Vec<String>,
    /// With --with-data: do not ask for confirmation
    #[arg(long, requires = "with_data")]
    yes: bool,
    #[command(flatten)]
    project: ProjectArgs,
}

/// Has the cluster carry out a rollback with data, or else does so here.
async fn operate(finder: &Finder, application: &str, request: DataRollback) -> CliResult {
    let command = Command::DataRollback(request.clone());
    if operations::run_in_cluster(&finder.connect, &finder.jobs, Some(application), command).await?
    {
        return Ok(());
    }

    let context = crate::host::context(&finder.connect);
    data_rollback::run(&context, &finder.jobs, application, &request, None).await
}

impl RollbackArgs {
    pub(super) async fn run(self) -> CliResult {
        let finder = self.project.open(Intent::Change).await?;
        let to = self.number.or(self.to);
        let selection = finder.find_all(self.target.as_slice()).await?.swap_remove(0);
        if self.with_data {
            if !selection.is_application {
                return Err("--with-data returns a whole application: leave out the service".into());
            }
            return Box::pin(self.roll_back_with_data(
                &finder,
                selection.jobs[0].application(),
                to,
            ))
            .await;
        }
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
            return deploy::wait_serving(&finder.connect, &finder.jobs, &job.name, rollout.version)
                .await;
        }
        let number = to.or(rollout.previous_version());
        if let Some(number) = number.filter(|_| to.is_none()) {
            note(&format!("returning {} to version {number}", job.label()));
        }

        // Without that version, the cluster refuses the rollback, and lists those that it has.
        let versions = job.record().versions();
        let earlier = versions.iter().find(|(version, ..)| Some(*version) == number);
        let serving = job.record().serving_specs();
        let ports = earlier.map_or(Vec::new(), |(_, spec, _)| opened_ports(&serving, spec));
        let widens = self.approves(&Vec::from_iter(ports.iter().map(ToString::to_string)))?;

        if self.dry_run {
            let (_, spec, _) =
                earlier.ok_or("there is no such earlier version; see `synod releases`")?;
            let mut spec = spec.with_size_of(job.spec());
            if !widens {
                let narrow = keep_ports_closed(&serving, &spec).map_err(|e| e.to_string())?;
                withheld_ports(&serving, &spec).iter().for_each(|port| note(&port.to_string()));
                spec = narrow.unwrap_or(spec);
            }

            let current = job.view.settled_spec(job.record());
            if !rollout.is_abandoned_by(number) {
                let kept = keep_passwords(&mut spec, current).map_err(|e| e.to_string())?;
                kept.iter().for_each(|notice| note(&printable(notice)));
            }

            for setting in changed_settings(job.spec(), &spec) {
                note(&printable(&setting.to_string()));
            }
            note(DRY_RUN);
            return Ok(());
        }

        deploy::revert(&finder.connect, &finder.jobs, &job.name, number, widens).await
    }

    async fn roll_back_with_data(
        &self,
        finder: &Finder,
        application: &str,
        to: Option<u64>,
    ) -> CliResult {
        let jobs = finder.jobs.scoped(Scope::Application(application.to_owned()));
        let view = with_timeout(&finder.connect, jobs.view()).await?;
        view.check_target_readable(application)?;
        let stored = view
            .targets
            .get(application)
            .ok_or("only a Compose file's releases have restore points")?;

        // A repeated command must not discard what was written since the first.
        if let Some(returned) = stored.record.last_return()
            && to.is_none_or(|to| to == returned.to)
        {
            note(&format!(
                "the data has returned to release {} already, and stays as it is",
                returned.to
            ));
            return self.roll_back(finder, application, Some(returned.to)).await;
        }

        let request =
            DataRollback { keep: self.keep_volume.clone(), ..stored.record.data_rollback(to)? };
        if self.dry_run || !self.yes {
            operate(finder, application, DataRollback { dry_run: true, ..request.clone() }).await?;
            if self.dry_run {
                note(DRY_RUN);
                return Ok(());
            }
            if !is_attended() {
                return Err("nothing was changed: pass --yes to discard these writes".into());
            }
            require_yes("Discard these writes?", "nothing was changed")?;
        }
        operate(finder, application, request).await
    }

    fn may_widen(&self) -> bool {
        self.widen_access || !self.dry_run && is_attended()
    }

    /// Returns whether there is access to widen, and the user wants that.
    fn approves(&self, widenings: &[String]) -> CliResult<bool> {
        if widenings.is_empty() || !self.may_widen() {
            return Ok(false);
        }

        widenings.iter().for_each(|widening| note(&printable(widening)));
        if self.widen_access {
            return Ok(true);
        }
        confirm("The rollback goes ahead either way. Widen access too?")
            .map_err(|e| format!("cannot read the answer: {e}"))
    }

    async fn roll_back(&self, finder: &Finder, application: &str, to: Option<u64>) -> CliResult {
        let application = finder.whole(application);
        let intent = |widen_access| releases::Intent::Rollback { to, widen_access };

        // The narrow plan fails if the release cannot serve without a closed port.
        let has_choice = self.may_widen()
            && match application.submit(intent(false), true).await {
                Ok(narrow) => narrow.withholds_access,
                Err(_) => self.widen_access,
            };

        let mut approved = Vec::new();
        if has_choice {
            match application.submit(intent(true), true).await {
                Ok(wide) => {
                    if self.approves(&wide.widenings)? {
                        approved = wide.widenings;
                    }

                    // A colleague may have deployed while the question was open.
                    if application.submit(intent(true), true).await?.release != wide.release {
                        return Err("nothing was changed, because there is a newer release: see `synod release list`".into());
                    }
                }
                Err(error) if self.widen_access => return Err(error),
                // A removed host may be another application's by now.
                Err(_) => {}
            }
        }

        let plan = application.submit(intent(!approved.is_empty()), self.dry_run).await?;
        plan.destination.iter().for_each(|destination| note(&printable(destination)));
        if plan.widenings != approved {
            print_widenings(&plan);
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
