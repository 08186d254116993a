//! `synod rollback`: returns an application, or one of its services, to an earlier release.

use super::changes::find_running_service;
use super::target::{Finder, Intent, ProjectArgs};
use crate::CliResult;
use crate::client::ConnectArgs;
use crate::job::follow::{Application, print_notices, print_steps, print_widenings};
use crate::job::{operations, with_timeout};
use clap::Args;
use synod_cli_base::input::{confirm, is_attended, require_yes};
use synod_cli_base::{note, printable};
use synod_jobs_client::JobClient;
use synod_jobs_records::releases::{self, Goal, Number, Plan, WayBack, way_back};
use synod_jobs_records::volumes::operations::{Command, DataRollback};
use synod_jobs_records::{DEFAULT_APPLICATION, Scope};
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
    #[arg(value_name = "RELEASE", conflicts_with = "to")]
    number: Option<Number>,
    /// A release from `synod releases` [default: the one before the last change]
    #[arg(long, value_name = "NUMBER")]
    to: Option<Number>,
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
        let (word, to) = match (&self.target, finder.lone_service()) {
            // With -p, a number has always been that of a release.
            (None, Some(job)) => {
                let to = to.map(|number| Number::Exact(Goal::Release(number.release())));
                (Some(synod_advice::service(DEFAULT_APPLICATION, job)), to)
            }
            (word, _) => (word.clone(), to),
        };

        let selection = finder.find_all(word.as_slice()).await?.swap_remove(0);
        if selection.is_application {
            let application = selection.jobs[0].application();
            let to = to.map(Number::release);
            return match self.with_data {
                true => Box::pin(self.roll_back_with_data(&finder, application, to)).await,
                false => self.roll_back_application(&finder, application, to).await,
            };
        }
        if self.with_data {
            return Err("--with-data returns a whole application: leave out the service".into());
        }

        let job = find_running_service(&finder, &word.unwrap_or_default(), "rollback").await?;
        let to = to.map(|number| number.goal_for(job.record())).transpose()?;
        let application = job.spec().released_as();
        self.options().roll_back_service(finder.whole(&application), &job.name, to).await
    }

    fn options(&self) -> Rollback {
        Rollback { dry_run: self.dry_run, widen_access: self.widen_access }
    }

    async fn roll_back_application(
        &self,
        finder: &Finder,
        application: &str,
        to: Option<u64>,
    ) -> CliResult {
        let application = finder.whole(application);
        let intent = |widen_access| releases::Intent::Rollback { to, widen_access };
        match self.options().submit(application, &intent).await? {
            Some(plan) => application.follow(&plan, false).await,
            None => Ok(()),
        }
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
            return self.roll_back_application(finder, application, Some(returned.to)).await;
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
}

/// Runs `synod job revert`.
pub(in crate::job) async fn revert(
    connect: &ConnectArgs,
    jobs: &JobClient,
    name: &str,
    to: Option<Number>,
) -> CliResult {
    let view = with_timeout(connect, jobs.for_job(name).view()).await?;
    let record = &view.running_service(name).map_err(|error| error.to_string())?.record;

    // Unlike `synod rollback`, each call goes one step further.
    let to = match to {
        Some(number) => Some(number.goal_for(record)?),
        None => record.rollout.previous_version().map(Goal::Version),
    };
    let application = Application { connect, jobs, name: &record.job.released_as() };
    Rollback { dry_run: false, widen_access: false }.roll_back_service(application, name, to).await
}

#[derive(Clone, Copy)]
struct Rollback {
    dry_run: bool,
    widen_access: bool,
}

impl Rollback {
    async fn roll_back_service(
        self,
        application: Application<'_>,
        job: &str,
        to: Option<Goal>,
    ) -> CliResult {
        let intent =
            |widen_access| releases::Intent::RollbackService { job: job.into(), to, widen_access };
        let Some(plan) = self.submit(application, &intent).await? else { return Ok(()) };
        let Err(error) = application.follow_service(&plan, job).await else { return Ok(()) };

        // The data may be why the earlier code fails.
        let whole = application.jobs.scoped(Scope::Application(application.name.into()));
        let view = with_timeout(application.connect, whole.view()).await.map_err(|_| &error)?;
        Err(match way_back(&view.offers, &view.targets, application.name) {
            Some(way) => {
                let way = WayBack { has_tried_code: true, ..way };
                format!("{error}\n{}", way.after_failed_rollback())
            }
            None => error,
        })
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

    /// Asks whether to widen access, and submits the rollback. Returns `None` after a dry run.
    async fn submit(
        self,
        application: Application<'_>,
        intent: &dyn Fn(bool) -> releases::Intent,
    ) -> CliResult<Option<Plan>> {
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
        if self.dry_run {
            application.print_dry_run(&plan);
            return Ok(None);
        }

        if plan.widenings != approved {
            print_widenings(&plan);
        }
        print_steps(&plan);
        print_notices(&plan);
        Ok(Some(plan))
    }
}
