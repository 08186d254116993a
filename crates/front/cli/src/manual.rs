//! `synod completion` and `synod manual`: generate shell completions and man pages from the same
//! definitions as `--help`.

use crate::CliResult;
use clap::{Args, Command};
use clap_complete::Shell;
use std::io::Write;
use std::path::PathBuf;

/// Arguments of `synod completion`.
#[derive(Args)]
pub struct CompletionArgs {
    /// Shell to generate the script for. For bash: eval "$(synod tool completion bash)"
    shell: Shell,
}

/// Arguments of `synod manual`.
#[derive(Args)]
pub struct ManualArgs {
    /// Output directory for synod.1 and one page per command
    dir: PathBuf,
}

/// The commands that take the names of applications and services.
const WITH_NAMES: &str =
    "ps logs errors exec run restart scale rollback releases stop start port-forward";

/// Returns the addition to a shell's script that asks the cluster for names.
fn name_completion(shell: Shell) -> &'static str {
    match shell {
        Shell::Bash => {
            r#"
_synod_names() {
    _synod "$@"
    if [[ " COMMANDS " == *" ${COMP_WORDS[1]} "* && $COMP_CWORD -gt 1 && $2 != -* && $3 != --* ]]; then
        COMPREPLY=($(compgen -W "$("$1" ps --complete --timeout 1 2>/dev/null)" -- "$2"))
    fi
}
complete -F _synod_names -o bashdefault -o default synod
"#
        }
        Shell::Zsh => {
            r#"
_synod_names() {
    if [[ " COMMANDS " == *" $words[2] "* && $CURRENT -gt 2 && $PREFIX != -* && $words[CURRENT-1] != --* ]]; then
        compadd -- $(synod ps --complete --timeout 1 2>/dev/null)
    else
        _synod "$@"
    fi
}
compdef _synod_names synod
"#
        }
        Shell::Fish => {
            r#"
complete -c synod -n "__fish_synod_using_subcommand COMMANDS" -f -a "(synod ps --complete --timeout 1 2>/dev/null)"
"#
        }
        _ => "",
    }
}

impl CompletionArgs {
    /// Prints the completion script.
    pub fn run(&self, mut commands: Command) -> CliResult {
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut commands, "synod", &mut script);
        script.extend(name_completion(self.shell).replace("COMMANDS", WITH_NAMES).bytes());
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
