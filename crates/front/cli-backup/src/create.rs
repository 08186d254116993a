//! `synod backup create`.

use crate::CliResult;
use crate::location::KeyFileArg;
use crate::submit::{reachable_first, submit};
use clap::Args;
use synod_cli::client::ConnectArgs;
use synod_cli::host;
use synod_jobs_records::volumes::operations::Command;

#[derive(Args)]
pub(super) struct CreateArgs {
    /// Backup target that this computer writes to: a directory, or s3://BUCKET/PREFIX (uses the AWS_*
    /// variables) [default: the cluster backs up to the target of its schedule]
    #[arg(long, value_name = "TARGET")]
    to: Option<String>,
    #[command(flatten)]
    key: KeyFileArg,
    /// Back up only this application's volumes, as its team may. Its buckets are only in the cluster's backups
    #[arg(long, value_name = "NAME")]
    application: Option<String>,
    #[command(flatten)]
    connect: ConnectArgs,
}

impl CreateArgs {
    pub fn run(&self) -> CliResult {
        let key_file = self.key.key_file.as_deref();
        let application = self.application.as_deref();
        if application == Some(synod_jobs_records::DEFAULT_APPLICATION) {
            return Err(
                "the services without an application are only backed up with the cluster".into()
            );
        }
        let connect = &reachable_first(&self.connect)?;
        let is_default = self.to.is_none() && key_file.is_none();
        if is_default && submit(connect, application, Command::BackupCreate)? {
            return Ok(());
        }

        let location = self.key.locate(self.to.as_deref(), "--to")?;
        self.key.check_outside(&location)?;
        synod_operations::create::run(&host::context(connect), location, application)
    }
}
