//! `synod volume`: the commands that need backups or the user's files, and those of `synod-cli`.

use super::copies::CopiesArgs;
use super::recover::{RecoverNodeArgs, RestoreArgs};
use super::transfer::{ExportArgs, ImportArgs};
use crate::CliResult;
use clap::{Args, Subcommand};
use synod_cli::client::ConnectArgs;
use synod_cli::job::VolumeCommand;

/// Arguments of `synod volume`.
#[derive(Args)]
pub struct VolumeArgs {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Subcommand)]
enum Command {
    #[command(flatten)]
    Basic(VolumeCommand),
    /// Fill a volume from a directory or a tar archive, and restart its services with that data
    Import(ImportArgs),
    /// Write a volume's files, as they are at one moment, to a directory or a tar archive
    Export(ExportArgs),
    /// List the backups that have a copy of a volume
    Backups(CopiesArgs),
    /// Give a volume the data of its last copy in a backup
    Restore(RestoreArgs),
    /// Start the services of a lost node on other nodes, with their volumes' standbys or backups. `synod
    /// explain` prints this command with its options
    Recover(RecoverNodeArgs),
}

impl VolumeArgs {
    /// Runs `synod volume`.
    pub fn run(self) -> CliResult {
        let VolumeArgs { command, connect } = self;
        let reachable = || super::submit::reachable_first(&connect);
        match command {
            Command::Basic(command) => synod_cli::job::run_volume(command, connect),
            Command::Import(args) => args.run(&reachable()?),
            Command::Export(args) => args.run(&reachable()?),
            Command::Backups(args) => args.submit(&reachable()?),
            Command::Restore(args) => args.submit(&reachable()?),
            Command::Recover(args) => args.submit(&reachable()?),
        }
    }
}
