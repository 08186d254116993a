//! `synod backup run-operation`: the process in which a node carries out a stored operation.
//!
//! It has root's rights and the node's target. A record's options never name a target or a file, and a
//! team's operation is confined here to the application that the job API has checked.

mod link;

use crate::{CliResult, LocationArgs, SourceArgs};
use clap::Args;
use synod_backup::Retention;
use synod_cli::client::{ConnectArgs, OutputFormat};
use synod_cli::host;
use synod_jobs_records::volumes::operations::{Command, ERROR_MARK, Operation};
use synod_operations::cluster::Jobs;
use synod_operations::recover::volume::{NodeRecovery, Restore};
use synod_operations::{Backups, Context, copies, create, data_rollback, drain, recover};
use synod_supervisor::terminal;

#[derive(Args)]
pub(super) struct RunArgs {
    #[command(flatten)]
    location: LocationArgs,
    /// ID of the cluster's backups
    #[arg(long, value_name = "ID")]
    cluster: String,
    /// Directory in which a verification creates its temporary cluster
    #[arg(long, value_name = "DIR")]
    #[cfg(feature = "server")]
    dir: Option<std::path::PathBuf>,
    #[command(flatten)]
    connect: ConnectArgs,
}

impl RunArgs {
    pub fn run(self) -> CliResult {
        if let Err(error) = self.read_and_run() {
            eprintln!("{ERROR_MARK}{}", serde_json::json!(error));
            terminal::exit(1);
        }
        Ok(())
    }

    fn read_and_run(mut self) -> CliResult {
        let (operation, journal) = link::attach()?;

        // The watching command adds its own flags to the advice.
        synod_cli_base::scope::update(|scope| *scope = Default::default());
        self.location.own_cluster = Some(self.cluster.clone());
        if operation.request.json {
            self.connect.output = OutputFormat::Json;
        }

        let context = Context { journal, ..host::context(&self.connect) };
        self.carry_out(&context, &operation)
    }

    fn carry_out(self, context: &Context, operation: &Operation) -> CliResult {
        let application = operation.request.application.as_deref();
        let team =
            application.filter(|_| operation.is_confined && operation.request.is_for_teams());
        if operation.is_confined && team.is_none() {
            return Err("this operation cannot be confined to an application".into());
        }

        let command = &operation.request.command;
        if matches!(
            command,
            Command::BackupRecover(_)
                | Command::VolumeRestore(_)
                | Command::VolumeRecover(_)
                | Command::DataCopy(_)
        ) {
            host::name_orphans_on_interrupt()?;
        }

        let backups = &self.location;
        match operation.request.command.clone() {
            Command::BackupCreate if operation.follows_release => {
                create::run_extra(context, backups.locate()?)
            }
            Command::BackupCreate => {
                team.map_or(Ok(()), |team| create::check_rate(backups, &self.cluster, team))?;
                let location = backups.locate()?;
                backups.key.check_outside(&location)?;
                create::run(context, location, application)
            }
            Command::BackupRecover(request) => {
                let user = operation.user.as_deref().unwrap_or_default();
                recover::run(
                    context,
                    backups,
                    &request,
                    team.map(|application| (application, user)),
                )
            }
            Command::VolumeBackups(request) => {
                let found = copies::list(context, backups, &request, team)?;
                crate::copies::print(&self.connect, &found);
                Ok(())
            }
            Command::VolumeRestore(request) => {
                Restore::new(request, backups).run_stored(context, team)
            }
            Command::VolumeRecover(request) => NodeRecovery { request, backups }.run(context),
            Command::VolumeMove(request) => {
                let jobs = Jobs::connect(context)?;
                let work =
                    drain::run_stored_move(context, &jobs.client, &operation.request, &request);
                jobs.runtime.block_on(work)
            }
            Command::DatabaseUpgrade(request) => {
                synod_operations::postgres_upgrade::run(context, &request)
            }
            Command::DataRollback(mut request) => {
                request.is_confined = operation.is_confined;
                let application = application.ok_or("a rollback needs an application")?;
                let jobs = Jobs::connect(context)?;
                let user = operation.user.clone();
                jobs.runtime.block_on(data_rollback::run(
                    context,
                    &jobs.client,
                    application,
                    &request,
                    user,
                ))
            }
            Command::DataCopy(request) => {
                let application = application.ok_or("a copy needs an application")?;
                synod_operations::data_copy::run(context, application, &request)
            }
            Command::BackupPrune(request) => {
                let keep: Retention = request.keep.parse()?;
                let source = SourceArgs { location: self.location, output: self.connect.output };
                // A later run deletes what is deferred, and a locked bucket is meant to refuse.
                crate::prune(&source, &keep, Some(&self.cluster), false).map(drop)
            }
            #[cfg(feature = "server")]
            Command::BackupVerify => crate::verify::run(&crate::verify::VerifyArgs {
                location: self.location,
                selection: crate::SelectionArgs { backup: None, cluster: Some(self.cluster) },
                dir: self.dir,
                load: false,
                connect: self.connect,
            }),
            #[cfg(feature = "server")]
            Command::BackupTrial(request) => {
                let args = crate::trial::TrialArgs {
                    volumes: Vec::new(),
                    problems: request.problems,
                    location: self.location,
                    selection: crate::SelectionArgs { backup: None, cluster: Some(self.cluster) },
                    connect: self.connect,
                };
                crate::trial::run(&args, context.journal.clone(), true)
            }
            #[cfg(not(feature = "server"))]
            Command::BackupVerify | Command::BackupTrial(_) => {
                Err("only a node verifies and tries backups".into())
            }
            Command::Unsupported(unsupported) => Err(unsupported.reason),
        }
    }
}
