//! `synod machine`, whose list comes from `synod-cli`, and whose changes from `synod-setup`.

use clap::{Args, Subcommand};
use synod_cli::job::NodesArgs;
use synod_cli_base::CliResult;
use synod_cli_base::connect::ConnectArgs;

/// Arguments of `synod machine`.
#[derive(Args)]
pub struct MachineArgs {
    #[command(subcommand)]
    command: MachineCommand,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Subcommand)]
enum MachineCommand {
    /// List the machines, with their state and free resources
    List(NodesArgs),
    #[command(flatten)]
    Change(synod_setup::MachineCommand),
}

impl MachineArgs {
    pub fn run(self) -> CliResult {
        match self.command {
            MachineCommand::List(args) => args.run(&self.connect),
            MachineCommand::Change(change) => change.run(&self.connect).map_err(|e| e.to_string()),
        }
    }
}
