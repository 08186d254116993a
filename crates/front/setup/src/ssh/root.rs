//! Runs this program as root for a command that is no part of this crate.

use super::{BinariesArg, Host, with_copies};
use crate::system::io_error;
use std::process::{Child, Command, Stdio};

/// Starts `synod` with some arguments, and with pipes for its stdin and stdout.
type Launcher<'a> = &'a dyn Fn(&str) -> Result<Child, String>;

fn start_here(args: &str) -> Result<Child, String> {
    let program = std::env::current_exe().map_err(|e| format!("cannot find this program: {e}"))?;

    let is_root = rustix::process::geteuid().is_root();
    let mut command = Command::new(if is_root { "env" } else { "sudo" });
    command.args((!is_root).then_some("env"));

    // `sudo` drops the user's variables, and root's own login to a cluster must not be used.
    command.args(std::env::var("DOCKER_HOST").map(|host| format!("DOCKER_HOST={host}")));
    command.arg("SYNOD_CONTEXT=local").arg(program);

    let child = command.args(args.split(' ')).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
    child.map_err(|e| io_error("run", command.get_program())(e).to_string())
}

impl Host {
    fn start_piped(&self, args: &str) -> crate::error::Result<Child> {
        let (prefix, password) = self.sudo();
        let child = self.spawn(&format!("{prefix}{}", self.synod_command(args)))?;

        if let Some(mut input) = child.stdin.as_ref() {
            let sent = std::io::Write::write_all(&mut input, password.as_bytes());
            sent.map_err(|e| self.error(format!("cannot run `synod`: {e}")))?;
        }
        Ok(child)
    }
}

/// Gives `work` a way to start this program as root: on `destination` over SSH, or here if that is
/// empty. `binaries` is the value of `--binaries`.
pub fn with_root(
    destination: &str,
    binaries: Option<String>,
    work: &dyn Fn(Launcher<'_>) -> Result<(), String>,
) -> Result<(), String> {
    if destination.is_empty() {
        return work(&start_here);
    }

    let done = with_copies(&[destination.to_owned()], &BinariesArg { binaries }, |hosts| {
        Ok(work(&|args| hosts[0].start_piped(args).map_err(|e| e.to_string())))
    });
    done.map_err(|e| e.to_string())?
}
