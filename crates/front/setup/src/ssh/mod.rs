//! Runs this program as root on other machines, with the user's own `ssh`, and reaches a cluster through it.

mod mux;
mod program;
mod release;
mod root;
mod shared;
pub mod tunnel;

pub use program::BinariesArg;
pub use root::with_root;
pub use shared::SharedConnection;

use crate::error::{Error, Result};
use crate::layout::BINARY;
use crate::system::io_error;
use program::{PASS_BINARIES, Program, Programs, VERSION};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io::{BufRead, BufReader, IsTerminal, Read, Write};
use std::net::IpAddr;
use std::process::{Child, ChildStdout, Command, Stdio};
use synod_advice::shell_quote;
use synod_cli_base::note;
use synod_cli_base::password::ask_hidden;

/// The copy of this program, relative to the remote user's home. A later run replaces a leftover.
const UPLOAD: &str = "./.synod-setup";
const LOG_IN: &str = "log in";
const BANNER_LINES_MAX: usize = 5;

/// How a command becomes root.
enum Sudo {
    Unneeded,
    WithoutPassword,
    WithPassword(String),
}

/// A machine that `ssh` can log in to, or this one.
pub struct Host {
    /// Empty for this machine.
    pub destination: String,
    /// The address that the user has chosen for it.
    pub address: Option<IpAddr>,
    /// Its name in the cluster, if its host name without the domain is ambiguous.
    default_name: Option<String>,
    /// The output of `uname -n`.
    host_name: String,
    /// The output of `uname -sm`.
    system: String,
    sudo: Sudo,
    program: &'static str,
    /// `None` for this machine.
    connection: Option<SharedConnection>,
    /// Options for `ssh`.
    options: &'static [&'static str],
}

/// A running `synod` that exchanges lines of JSON. Dropping it ends its input, and waits for its end.
pub struct Session<'a> {
    host: &'a Host,
    child: Child,
    output: Option<BufReader<ChildStdout>>,
}

impl Session<'_> {
    fn write(&mut self, text: &str) -> Result {
        let sent = self.child.stdin.as_mut().map(|input| input.write_all(text.as_bytes()));
        sent.transpose().map(drop).map_err(|e| self.host.error(format!("cannot run `synod`: {e}")))
    }

    pub fn send(&mut self, message: &impl Serialize) -> Result {
        self.write(&format!("{}\n", serde_json::json!(message)))
    }

    /// Skips the lines that a login script prints.
    pub fn receive<T: DeserializeOwned>(&mut self) -> Result<T> {
        let lines = self.output.iter_mut().flat_map(|output| output.split(b'\n'));
        let message =
            lines.map_while(|line| line.ok()).find_map(|l| serde_json::from_slice(&l).ok());
        message.ok_or_else(|| self.host.error("`synod` has ended without an answer".into()))
    }
}

impl Drop for Session<'_> {
    fn drop(&mut self) {
        // This closes its input first.
        let _ = self.child.wait();
    }
}

/// Splits `USER@HOST[=ADDRESS]`.
pub fn parse_destination(text: &str) -> Result<(&str, Option<IpAddr>)> {
    let Some((destination, address)) = text.split_once('=') else { return Ok((text, None)) };
    let invalid = || Error::BadArgument(format!("{text}: expected USER@HOST or USER@HOST=IP"));
    Ok((destination, Some(address.parse().map_err(|_| invalid())?)))
}

impl Host {
    /// Returns this machine, on which this process must be root.
    pub fn local() -> Host {
        let (destination, host_name, system) = Default::default();
        Host {
            destination,
            address: None,
            default_name: None,
            host_name,
            system,
            sudo: Sudo::Unneeded,
            program: BINARY,
            connection: None,
            options: &[],
        }
    }

    /// Logs in, and finds out how to become root.
    pub fn connect(text: &str) -> Result<Host> {
        note(&format!("{}: log in", parse_destination(text)?.0));
        Host::log_in(text, &[])
    }

    /// Like [`Host::connect`], for a caller that has other machines to try if this one is dead.
    pub fn connect_quickly(text: &str) -> Result<Host> {
        Host::log_in(text, &[shared::QUICKLY])
    }

    fn log_in(text: &str, options: &'static [&'static str]) -> Result<Host> {
        let (destination, address) = parse_destination(text)?;
        if destination.is_empty() {
            return Err(Error::BadArgument("a destination is empty: expected USER@HOST".into()));
        }
        let connection = Some(SharedConnection::to(destination)?);
        let mut host =
            Host { destination: destination.into(), address, connection, options, ..Host::local() };
        let script = "uname -n; uname -sm; if [ \"$(id -u)\" = 0 ]; then echo root; \
                      elif sudo -n true 2>/dev/null; then echo sudo; else command -v sudo || echo none; fi";
        // The user's shell may have another syntax.
        let output = host.shell(&format!("sh -c '{script}'"), LOG_IN, std::io::empty())?;
        // A login script may print lines before these.
        let [.., host_name, system, rights] = output.lines().collect::<Vec<_>>()[..] else {
            return Err(host.error(format!("unexpected output of `uname`: {output:?}")));
        };
        (host.host_name, host.system) = (host_name.to_owned(), system.to_owned());
        host.sudo = match rights {
            "root" => Sudo::Unneeded,
            "sudo" => Sudo::WithoutPassword,
            "none" => {
                return Err(host.error("the user is not root, and sudo is not installed".into()));
            }
            _ if std::io::stdin().is_terminal() => {
                let question = format!("sudo password for {destination}");
                Sudo::WithPassword(ask_hidden(&question).map_err(Error::BadArgument)?)
            }
            _ => {
                let reason =
                    "sudo needs a password: run this command at a terminal, or log in as root";
                return Err(host.error(reason.into()));
            }
        };
        if matches!(host.sudo, Sudo::WithPassword(_)) {
            host.as_root("true", "use sudo", "")?;
        }
        Ok(host)
    }

    pub fn error(&self, reason: String) -> Error {
        match self.destination.clone() {
            host if host.is_empty() => Error::System(reason),
            host => Error::Remote { host, reason },
        }
    }

    /// Starts a script. Its progress and errors go to this process's stderr.
    fn spawn(&self, script: &str) -> Result<Child> {
        let mut command = match &self.connection {
            Some(connection) => connection.ssh(self.options),
            None => Command::new("sh"),
        };
        command.args(self.connection.is_none().then_some("-c")).arg(script);
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        child.map_err(io_error("run", command.get_program()))
    }

    /// Runs a script, and returns its output.
    fn shell(&self, script: &str, purpose: &str, mut input: impl Read) -> Result<String> {
        let mut child = self.spawn(script)?;
        let sent = child.stdin.take().map(|mut stdin| std::io::copy(&mut input, &mut stdin));
        let output = child.wait_with_output().map_err(io_error("wait for", "a command"))?;
        if !output.status.success() {
            // A cloud's image may print which user to log in as. Other output may hold secrets.
            let printed =
                String::from_utf8_lossy(if purpose == LOG_IN { &output.stdout } else { &[] });
            let lines = printed.trim().lines().take(BANNER_LINES_MAX);
            let banner: String = lines.map(|line| format!("\n  {line}")).collect();
            return Err(self.error(format!("cannot {purpose} ({}){banner}", output.status)));
        }
        sent.transpose().map_err(|e| self.error(format!("cannot {purpose}: {e}")))?;
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Returns the prefix that makes a command root, and the input that the prefix consumes.
    fn sudo(&self) -> (&'static str, String) {
        match &self.sudo {
            Sudo::Unneeded => ("", String::new()),
            Sudo::WithoutPassword => ("sudo -n ", String::new()),
            // With -k, sudo always reads the password, so that it never reaches the command.
            Sudo::WithPassword(password) => ("sudo -k -S -p '' ", format!("{password}\n")),
        }
    }

    pub fn as_root(&self, command: &str, purpose: &str, input: &str) -> Result<String> {
        let (prefix, password) = self.sudo();
        self.shell(&format!("{prefix}{command}"), purpose, (password + input).as_bytes())
    }

    fn synod_command(&self, args: &str) -> String {
        let variables = "SYNOD_CONTEXT=local SYNOD_CREDENTIAL= SYNOD_ENDPOINTS= SYNOD_NOTIFY=";
        format!("env {variables} {} {args} --output json", self.program)
    }

    /// Starts `synod` as root.
    pub fn start(&self, args: &str) -> Result<Session<'_>> {
        let (prefix, password) = self.sudo();
        let mut child = self.spawn(&format!("{prefix}{}", self.synod_command(args)))?;
        let output = child.stdout.take().map(BufReader::new);
        let mut session = Session { host: self, child, output };
        session.write(&password).map(|()| session)
    }

    /// Runs `synod` as root against the machine's own cluster, and returns its lines of JSON. Secrets
    /// go in `input`, which no process list shows.
    pub fn synod_lines(&self, args: &str, input: &str) -> Result<String> {
        self.as_root(&self.synod_command(args), &format!("run `synod {args}`"), input)
    }

    /// Like [`Host::synod_lines`], but parses the last line.
    pub fn synod<T: DeserializeOwned>(&self, args: &str, input: &str) -> Result<T> {
        let output = self.synod_lines(args, input)?;
        serde_json::from_str(output.lines().last().unwrap_or_default())
            .map_err(|_| self.error(format!("unexpected output of `synod {args}`")))
    }

    /// Returns what the user can type to run a command as root there, if that needs no password.
    pub fn root_prefix(&self) -> Option<String> {
        let ssh = format!("ssh {}", shell_quote(&self.destination));
        match self.sudo {
            Sudo::Unneeded => Some(ssh),
            Sudo::WithoutPassword => Some(ssh + " sudo"),
            Sudo::WithPassword(_) => None,
        }
    }

    /// Returns the option that passes the chosen address on, or nothing.
    pub fn address_option(&self, option: &str) -> String {
        self.address.map(|address| format!(" {option} {address}")).unwrap_or_default()
    }

    /// Returns the options of `init` and `join` that say what the machine is to become.
    pub fn goal_options(&self) -> String {
        let name = self.default_name.as_deref().map(shell_quote);
        let name = name.map(|name| format!(" --default-name={name}")).unwrap_or_default();
        name + &self.address_option("--address")
    }

    /// Copies a program, unless it is the installed one.
    fn upload(&mut self, program: &mut Program) -> Result {
        let script = format!(
            "sh -c 'rm -f {UPLOAD}; sha256sum {BINARY} 2>/dev/null; command -v gzip; true'"
        );
        let found = self.shell(&script, "look for this program", std::io::empty())?;
        if found.contains(&program.digest) {
            return Ok(());
        }
        let name = program.name;
        let has_gzip = found.trim_end().ends_with("/gzip");
        note(&format!("{}: copy {name}", self.destination));
        let (binary, unpack) = program.open(has_gzip)?;
        let script =
            format!("umask 077 && {unpack} >{UPLOAD} && chmod 700 {UPLOAD} && sha256sum {UPLOAD}");
        self.program = UPLOAD;
        if !self.shell(&script, &format!("copy {name}"), binary)?.contains(&program.digest) {
            return Err(self.error(format!("the copy of {name} there has the wrong checksum")));
        }
        Ok(())
    }

    /// Checks that the program starts there, and has this one's version.
    fn check_version(&self, name: &str) -> Result {
        let command = format!("{} version", self.program);
        let printed = self.shell(&command, "start", std::io::empty()).map_err(|_| {
            self.error(format!(
                "{name} does not start there. If it lacks a library or a version of glibc, {PASS_BINARIES}. \
                 If the home directory forbids programs, log in as another user"
            ))
        })?;
        match printed.lines().last().unwrap_or_default() {
            VERSION => Ok(()),
            other => Err(self.error(format!(
                "{name} is {other:?}, and this program installs only {VERSION:?}: use a client and binaries \
                 of the same version"
            ))),
        }
    }

    /// Makes later commands log in again, because the machine is about to end the connection.
    pub fn disconnect(&self) {
        self.connection.iter().for_each(|connection| _ = connection.abandon());
    }

    /// Returns whether the installed program can take part in the checks of another machine.
    pub fn can_probe(&self) -> bool {
        let script = format!("sh -c '{BINARY} init --probe --help >/dev/null 2>&1'");
        self.shell(&script, "probe", std::io::empty()).is_ok()
    }
}

/// Runs `work` while each machine has a copy of the program that fits it.
pub fn with_copies<T>(
    destinations: &[String],
    binaries: &BinariesArg,
    work: impl FnOnce(&[Host]) -> Result<T>,
) -> Result<T> {
    let mut hosts =
        destinations.iter().map(|one| Host::connect(one)).collect::<Result<Vec<_>>>()?;
    let host_names = Vec::from_iter(hosts.iter().map(|host| host.host_name.clone()));
    for host in &mut hosts {
        host.default_name = crate::plan::qualified_name(&host.host_name, &host_names);
    }
    let mut programs = Programs::new(binaries);
    // A refusal need not wait for the copies to earlier machines.
    for host in &hosts {
        programs.get(&host.system).map_err(|e| host.error(e.to_string()))?;
    }
    let copied = hosts.iter_mut().try_for_each(|host| {
        let program = programs.get(&host.system)?;
        host.upload(program).and_then(|()| host.check_version(program.name))
    });
    let result = copied.and_then(|()| work(&hosts));
    for host in hosts.iter().filter(|host| host.program == UPLOAD) {
        if let Err(e) = host.shell(&format!("rm -f {UPLOAD}"), "delete the copy", std::io::empty())
        {
            note(&e.to_string());
        }
    }
    result
}
