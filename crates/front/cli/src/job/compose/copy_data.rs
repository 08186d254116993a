//! `synod copy-data`: has the cluster give an environment a scrubbed copy of another's data.

use super::promote::FileArgs;
use super::{load, scope};
use crate::client::ConnectArgs;
use crate::job::operations::run_in_cluster;
use crate::job::ready;
use crate::{CliResult, host};
use clap::Args;
use std::collections::BTreeMap;
use synod_cli_base::input::Confirmation;
use synod_cli_base::note;
use synod_jobs_client::JobClient;
use synod_jobs_records::volumes::operations::{Command, DataCopy, Scrub};
use synod_operations::data_copy;

/// The exit status after SIGINT.
const EXIT_INTERRUPTED: i32 = 130;
const GOES_ON: &str = "interrupted. If the cluster has taken the copy, it goes on, and deletes its \
    temporary service and volumes at its end. `synod backup operations` shows it";
const LEFT_BEHIND: &str = "interrupted. A temporary service and its volumes, with unscrubbed data, \
    may be left: the cluster deletes them, and `synod volume list` shows them until then. To finish \
    the copy, run the command again";

/// Waits for `work`, or ends the process with a message at Ctrl-C.
async fn explain_interrupt<T>(work: impl Future<Output = T>, message: &str, is_dry_run: bool) -> T {
    // A handler stays for good, and would keep Ctrl-C from ending the question after the dry run.
    if is_dry_run {
        return work.await;
    }

    tokio::select! {
        done = work => done,
        Ok(()) = tokio::signal::ctrl_c() => {
            note(message);
            // The runtime would wait for a copy that runs in this process.
            std::process::exit(EXIT_INTERRUPTED)
        }
    }
}

/// Arguments of `synod copy-data`.
#[derive(Args)]
pub struct CopyDataArgs {
    /// Environment whose data is read, such as production
    from: String,
    /// Environment whose data is replaced, such as staging
    to: String,
    /// Copy only this service's data; repeatable [default: all services with x-synod.scrub]
    #[arg(long = "service", value_name = "NAME")]
    services: Vec<String>,
    /// Print what would be copied, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    files: FileArgs,
    #[command(flatten)]
    connect: ConnectArgs,
}

impl CopyDataArgs {
    /// Reads the scrubbing steps as the source's environment sees them, so that the target's files have no say.
    fn scrubs(&self) -> CliResult<BTreeMap<String, Scrub>> {
        let (file, args) = self.files.select(&self.from)?;
        let (project, _) = load::load(&file, &args)?;
        if !project.findings.refused.is_empty() {
            let findings = super::format_section("refused", &project.findings.refused);
            return Err(format!("nothing was copied{findings}"));
        }

        let services = project.services.into_iter();
        let mut scrubs =
            BTreeMap::from_iter(services.filter_map(|one| Some((one.name, one.scrub?))));
        let lacking = self.services.iter().find(|name| !scrubs.contains_key(*name));
        if scrubs.is_empty() || lacking.is_some() {
            let subject =
                lacking.map_or("no service has a".into(), |name| format!("{name} has no"));
            return Err(format!(
                "nothing was copied: {subject} scrubbing step. Give each service whose data you want \
                 `x-synod: {{ scrub: COMMAND }}`, or `scrub: false` if {} may see it as it is",
                self.to
            ));
        }

        scrubs.retain(|name, _| self.services.is_empty() || self.services.contains(name));
        Ok(scrubs)
    }

    /// Has the cluster carry out the request, or else does so here.
    async fn operate(&self, jobs: &JobClient, application: &str, request: DataCopy) -> CliResult {
        let is_dry_run = request.dry_run;
        let command = Command::DataCopy(request.clone());
        let watched = run_in_cluster(&self.connect, jobs, Some(application), command);
        if explain_interrupt(watched, GOES_ON, is_dry_run).await? {
            return Ok(());
        }

        let context = host::context(&self.connect);
        let application = application.to_owned();
        let work = move || data_copy::run(&context, &application, &request);
        let done = explain_interrupt(synod_task::spawn_blocking(work), LEFT_BEHIND, is_dry_run);
        done.await.map_err(|e| e.to_string())?
    }

    pub(in crate::job) async fn run(self) -> CliResult {
        let source = self.files.application(&self.from)?;
        let application = self.files.application(&self.to)?;
        let request = DataCopy { source, services: self.scrubs()?, dry_run: false };

        let (file, _) = self.files.select(&self.to)?;
        scope::enter_application((&application, Some(&self.to)), Some(&file), &[]);
        let jobs = ready::connect(&self.connect).await?;

        if self.dry_run || !self.yes {
            self.operate(&jobs, &application, DataCopy { dry_run: true, ..request.clone() })
                .await?;
        }
        if self.dry_run {
            note("dry run: nothing was changed");
            return Ok(());
        }
        let question = format!("Replace this data of {application}?");
        Confirmation::of(self.yes).require(&question, "nothing was copied")?;

        self.operate(&jobs, &application, request).await?;
        let deploy = synod_advice::deploy_application(&application);
        note(&format!(
            "if {} has newer migrations than {}, {deploy} runs them",
            self.to, self.from
        ));
        Ok(())
    }
}
