//! `synod completion` and `synod manual`: generate shell completions and man pages from the same
//! definitions as `--help`.

use crate::CliResult;
use clap::{Args, Command};
use std::io::Write;
use std::path::PathBuf;

/// Arguments of `synod completion`.
#[derive(Args)]
pub struct CompletionArgs {
    /// Shell to generate the script for. For bash: eval "$(synod completion bash)"
    shell: clap_complete::Shell,
}

/// Arguments of `synod manual`.
#[derive(Args)]
pub struct ManualArgs {
    /// Output directory for synod.1 and one page per command
    dir: PathBuf,
}

impl CompletionArgs {
    /// Prints the completion script.
    pub fn run(&self, mut commands: Command) -> CliResult {
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut commands, "synod", &mut script);
        std::io::stdout()
            .write_all(&script)
            .map_err(|e| format!("cannot print the completion script: {e}"))
    }
}

impl ManualArgs {
    /// Writes the man pages.
    pub fn run(&self, commands: Command) -> CliResult {
        let dir = self.dir.display();
        std::fs::create_dir_all(&self.dir).map_err(|e| format!("cannot create {dir}: {e}"))?;
        clap_mangen::generate_to(commands, &self.dir)
            .map_err(|e| format!("cannot write the man pages to {dir}: {e}"))
    }
}
