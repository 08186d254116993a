//! `synod init USER@HOST...`: copies this program to each machine with the user's own `ssh`, and runs
//! `synod init` on the first and `synod join` on the others.

use crate::command::Options;
use crate::error::{Error, Result};
use crate::report::{Outcome, Plan, closing_advice, describe_members};
use crate::system::{self, io_error};
use serde::de::DeserializeOwned;
use std::io::Read;
use std::process::{Command, Stdio};
use synod_join::messages::VOTERS;
use synod_supervisor::{line, note};

/// The copy of this program, relative to the remote user's home. A later run replaces a leftover.
const UPLOAD: &str = ".synod-setup";

/// A machine that `ssh` can log in to.
struct Host<'a> {
    destination: &'a str,
    /// The prefix with which a command runs as root.
    sudo: &'static str,
}

impl<'a> Host<'a> {
    /// Logs in, and checks that this program can run there.
    fn connect(destination: &'a str) -> Result<Host<'a>> {
        let host = Host { destination, sudo: "" };
        let output = host.shell("uname -sm && id -u", std::io::empty())?;
        let own = format!("Linux {}", std::env::consts::ARCH);
        // A login script may print lines before these.
        match output.lines().collect::<Vec<_>>()[..] {
            [.., system, "0"] if system == own => Ok(host),
            [.., system, _] if system == own => Ok(Host { sudo: "sudo -n ", ..host }),
            [.., system, _] => Err(host.error(format!(
                "it runs {system}, and this program is built for {own}. Fetching another build is not \
                 built: install Synod there, and run `synod init` and `synod join` on the machines"
            ))),
            _ => Err(host.error(format!("unexpected output of `uname` and `id`: {output:?}"))),
        }
    }

    fn error(&self, reason: String) -> Error {
        Error::Remote { host: self.destination.to_owned(), reason }
    }

    /// Runs a script, and returns its output. Its progress and errors go to this process's stderr.
    fn shell(&self, script: &str, mut input: impl Read) -> Result<String> {
        let mut ssh = Command::new("ssh");
        ssh.args(["-T", "--", self.destination, script])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut child = ssh.spawn().map_err(io_error("run", "ssh"))?;
        let sent = child.stdin.take().map(|mut stdin| std::io::copy(&mut input, &mut stdin));
        let output = child.wait_with_output().map_err(io_error("wait for", "ssh"))?;
        if !output.status.success() {
            return Err(self.error(format!("`{script}` failed ({})", output.status)));
        }
        sent.transpose()
            .map_err(|e| self.error(format!("cannot send the input of `{script}`: {e}")))?;
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    fn upload(&self) -> Result {
        note(&format!("{}: copy this program", self.destination));
        let path = system::own_binary()?;
        let binary = std::fs::File::open(&path).map_err(io_error("read", &path))?;
        let script = format!("umask 077 && rm -f {UPLOAD} && cat >{UPLOAD} && chmod 700 {UPLOAD}");
        self.shell(&script, binary).map(drop)
    }

    /// Runs the copy as root, and returns the last line that it prints. Secrets go in `input`, which
    /// no process list shows.
    fn synod<T: DeserializeOwned>(&self, args: &str, input: &str) -> Result<T> {
        let output =
            self.shell(&format!("{}./{UPLOAD} {args} --output json", self.sudo), input.as_bytes())?;
        let last = output.lines().last().unwrap_or_default();
        serde_json::from_str(last)
            .map_err(|e| self.error(format!("unexpected output of `synod {args}`: {e}")))
    }
}

pub(crate) fn run(destinations: &[String], options: &Options) -> Result {
    let hosts = destinations.iter().map(|one| Host::connect(one)).collect::<Result<Vec<_>>>()?;
    let result = hosts.iter().try_for_each(Host::upload).and_then(|()| set_up(&hosts, options));
    for host in &hosts {
        if let Err(e) = host.shell(&format!("rm -f {UPLOAD}"), std::io::empty()) {
            note(&e.to_string());
        }
    }
    result
}

/// Checks all machines before any is changed.
fn plan(hosts: &[Host<'_>], dry_run: bool) -> Result<Vec<Plan>> {
    let mut plans: Vec<Plan> = Vec::new();
    for host in hosts {
        let command = if plans.is_empty() { "init --dry-run" } else { "join --dry-run" };
        let mut plan = Plan { dry_run, ..host.synod(command, "")? };
        if plans.iter().any(|other| other.name == plan.name || other.address == plan.address) {
            return Err(host.error(format!(
                "an earlier machine also has the name {} or the address {}. Change it, or run `synod \
                 init` and `synod join` on the machines, with --name and --address",
                plan.name, plan.address
            )));
        }
        if plans.len() >= VOTERS {
            plan.leave_out_node();
        }
        plans.push(plan);
    }
    Ok(plans)
}

fn set_up(hosts: &[Host<'_>], options: &Options) -> Result {
    plan(hosts, options.dry_run)?.iter().for_each(|plan| options.print(plan));
    let Some((first, others)) = hosts.split_first().filter(|_| !options.dry_run) else {
        return Ok(());
    };
    options.confirm()?;
    // Each machine gets a token of its own, so nobody needs the one that `init` prints.
    let mut outcomes = vec![Outcome { join: None, ..first.synod("init --yes", "")? }];
    for host in others {
        let new: synod_join::messages::NewToken =
            first.synod("join-token create --machines", "")?;
        outcomes.push(host.synod("join --yes -", &format!("{}\n", new.token))?);
    }
    if options.is_json() {
        outcomes.iter().for_each(|outcome| options.print(outcome));
        return Ok(());
    }
    let names: Vec<&str> = outcomes.iter().map(|outcome| &*outcome.name).collect();
    println!();
    line!("Containers run, and ports 80 and 443 are served, on {}.", names.join(", "));
    if let Some(members) = outcomes.iter().rev().find_map(|outcome| outcome.members.as_ref()) {
        line!("{}", describe_members(members));
    }
    println!(
        "To add machines, repeat this command with them at its end.\n\n{}",
        closing_advice(names[0])
    );
    Ok(())
}
