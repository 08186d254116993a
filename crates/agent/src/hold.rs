//! Runs a command, with all its descendants, only while a lock or similar resource is held.

use super::say;
use super::signals::{Signals, asks_to_end, came_from_terminal};
use super::terminal::{AtFirst, Terminal};
use super::watchdog::{Named, Watchdog};
use crate::Outcome;
use rustix::process::Signal;
use std::io::ErrorKind;
use std::io::IsTerminal;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;
use synod_client::{Session, since_boot_ms};
use synod_keeper::{END_WITHIN, Program, Reach, exit_code_of, processes};
use tokio::signal::unix::{SignalKind, signal};

/// A description of the held resource.
pub struct Holding {
    /// Environment variables for the command.
    pub environment: Vec<(&'static str, String)>,
    /// The line to print if there is no command.
    pub says: String,
}

/// The way a held command ended.
pub enum Ended {
    /// The command exited with this code.
    Code(i32),
    /// The command was stopped so that the resource can be released, for this reason.
    Asked(String),
    /// The command was killed because the resource may be lost, for this reason.
    Lost(String),
}

/// Runs the command and returns its exit code (128 plus the signal number if a signal ended it).
/// Kills the command if `doubt` resolves, and returns that reason as the error. Forwards signals to
/// the command. Without a command, waits for a termination signal.
pub async fn run_held(
    command: &[String],
    holding: &Holding,
    session: Option<&Session>,
    signals: &mut Signals,
    doubt: impl Future<Output = String>,
) -> Outcome<i32> {
    match run_until(command, holding, session, signals, doubt, std::future::pending()).await? {
        Ended::Code(code) => Ok(code),
        Ended::Asked(why) | Ended::Lost(why) => Err(why),
    }
}

/// Like `run_held`, but also terminates the command gracefully when `leave` resolves, and kills it
/// if it takes too long.
pub async fn run_until(
    command: &[String],
    holding: &Holding,
    session: Option<&Session>,
    signals: &mut Signals,
    doubt: impl Future<Output = String>,
    leave: impl Future<Output = String>,
) -> Outcome<Ended> {
    tokio::pin!(doubt, leave);
    // This process may have been paused since it acquired the resource.
    if let Ok(why) = tokio::time::timeout(Duration::ZERO, doubt.as_mut()).await {
        return Ok(Ended::Lost(format!("nothing was begun: {why}")));
    }
    let Some((program, args)) = command.split_first() else {
        say::out(&holding.says);
        // Tell an interactive user why this does not exit.
        if std::io::stderr().is_terminal() {
            say::note("no command was given, so this is held until Ctrl-C");
        }
        return Ok(tokio::select! {
            why = doubt => Ended::Lost(why),
            why = leave => Ended::Asked(why),
            _ = signals.end() => Ended::Code(0),
        });
    };
    let listen = |e| format!("cannot listen for signals: {e}");
    let mut children = signal(SignalKind::child()).map_err(listen)?;
    let mut held = match Held::start(program, args, holding, session, Terminal::of_job()) {
        Ok(held) => held,
        Err(Unstarted::Lost(why)) => return Ok(Ended::Lost(why)),
        Err(Unstarted::Not { code, why }) => {
            say::note(&why);
            return Ok(Ended::Code(code));
        }
    };
    let mut asked = None;
    let mut told_to_end = false;
    loop {
        tokio::select! {
            status = held.program.ended() => {
                let status = status.map_err(|e| format!("{program}: {e}"))?;
                // Leftover descendants must not outlive the lock either.
                let lost = tokio::select! {
                    biased;
                    () = held.rest_ends(&status, session) => None,
                    why = &mut doubt => Some(why),
                    _ = signals.end() => None,
                };
                held.program.end_rest();
                if let Some(why) = lost {
                    return Ok(Ended::Lost(format!("what {program} had started was killed: {why}")));
                }
                return Ok(match asked {
                    // If a termination signal arrived as well, this process should exit too.
                    Some(why) if !told_to_end => Ended::Asked(why),
                    _ => match held.was_lost(status, doubt.as_mut()).await {
                        Some(why) => Ended::Lost(format!("{program} was killed: {why}")),
                        None => Ended::Code(code_of(status)),
                    },
                });
            }
            why = &mut doubt => {
                // The command must not act on a lock that others may hold.
                held.kill().await;
                return Ok(Ended::Lost(format!("{program} was killed: {why}")));
            }
            why = &mut leave, if asked.is_none() => {
                held.program.leave(Signal::TERM);
                asked = Some(why);
            }
            () = held.watchdog.keep_quiet(session) => {}
            signal = signals.next() => {
                told_to_end |= asked.is_some() && asks_to_end(signal);
                held.pass_on(signal);
            }
            _ = children.recv() => held.children_changed().await,
        }
    }
}

fn code_of(status: ExitStatus) -> i32 {
    status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0))
}

/// The reason a command did not start.
enum Unstarted {
    /// Spawning failed; `code` is the exit code to report.
    Not { code: i32, why: String },
    /// The session's deadline passed just before the command would have started.
    Lost(String),
}

impl From<String> for Unstarted {
    fn from(why: String) -> Unstarted {
        Unstarted::Not { code: 1, why }
    }
}

impl Unstarted {
    fn of(program: &str, e: &std::io::Error) -> Unstarted {
        if e.kind() == ErrorKind::TimedOut {
            return Unstarted::Lost(format!("{program} was not begun: it was too late for it"));
        }
        Unstarted::Not { code: exit_code_of(e), why: format!("cannot run {program}: {e}") }
    }

    fn words(self) -> String {
        match self {
            Unstarted::Not { why, .. } | Unstarted::Lost(why) => why,
        }
    }
}

/// A running command and its descendants. They have their own process group, except at a terminal,
/// where they share this process's group.
pub struct Held {
    /// The command itself.
    pub program: Program,
    /// The watchdog, which kills the command if this process cannot.
    pub watchdog: Watchdog,
    terminal: Option<Terminal>,
}

impl Held {
    /// Starts the command in the background, without terminal input.
    pub fn spawn(
        program: &str,
        args: &[String],
        holding: &Holding,
        session: Option<&Session>,
    ) -> Outcome<Held> {
        Held::start(program, args, holding, session, None).map_err(Unstarted::words)
    }

    /// Starts the command, in this process's group if `terminal` is set and otherwise in a new one.
    fn start(
        program: &str,
        args: &[String],
        holding: &Holding,
        session: Option<&Session>,
        terminal: Option<Terminal>,
    ) -> Result<Held, Unstarted> {
        let mut watchdog = Watchdog::start(session)?;
        let mut command = Command::new(program);
        command.args(args);
        command.envs(holding.environment.iter().map(|(name, value)| (name, value)));
        if terminal.is_none() && rustix::termios::isatty(std::io::stdin()) {
            command.stdin(Stdio::null());
        }
        let stops = terminal.as_ref().map(Terminal::at_first);
        let until = session.map_or(u64::MAX, Session::may_run_until_ms);
        before_it_begins(&mut command, watchdog.input(), until, stops);
        let reach = if terminal.is_some() { Reach::Terminal } else { Reach::Group };
        let program =
            Program::start(&mut command, reach).map_err(|e| Unstarted::of(program, &e))?;
        watchdog.over(program.pid());
        Ok(Held { program, watchdog, terminal })
    }

    /// Terminates the command and its descendants, and waits for them. Kills them on timeout, when
    /// the session is in doubt, or when `at_once` resolves.
    pub async fn end(mut self, session: &Session, at_once: impl Future<Output = ()>) {
        self.program.ask(Signal::TERM);
        let too_late = async {
            tokio::select! {
                () = tokio::time::sleep(END_WITHIN) => {}
                () = session.closer_than(session.kill_margin()) => {}
                () = at_once => {}
            }
        };
        tokio::select! {
            () = self.has_ended(session) => self.program.end_rest(),
            () = too_late => self.kill().await,
        }
    }

    /// Waits for the command and its signaled descendants to exit, while feeding the watchdog.
    async fn has_ended(&mut self, session: &Session) {
        loop {
            tokio::select! {
                status = self.program.ended() => {
                    if let Ok(status) = status {
                        self.rest_ends(&status, Some(session)).await;
                    }
                    return;
                }
                () = self.watchdog.keep_quiet(Some(session)) => {}
            }
        }
    }

    /// Kills the command and its descendants, in any process group, and waits for it to exit.
    pub async fn kill(&mut self) {
        self.program.kill();
        let _ = self.program.ended().await;
    }

    /// After a requested termination, gives the command's descendants time to exit too.
    async fn rest_ends(&mut self, status: &ExitStatus, session: Option<&Session>) {
        let ended_by = |s: &Signal| came_from_terminal(*s) && code_of(*status) == 128 + s.as_raw();
        let typed = [Signal::INT, Signal::QUIT].into_iter().find(ended_by);
        let rest = self.program.rest_ends(typed.filter(|_| self.terminal.is_some()));
        tokio::pin!(rest);
        loop {
            tokio::select! {
                biased;
                () = &mut rest => return,
                () = self.watchdog.keep_quiet(session) => {}
            }
        }
    }

    /// Returns the reason if the command was killed for losing the resource. The watchdog does that
    /// when this process is too late.
    async fn was_lost(
        &mut self,
        status: ExitStatus,
        doubt: impl Future<Output = String>,
    ) -> Option<String> {
        if status.signal() != Some(Signal::KILL.as_raw()) {
            return None;
        }
        match tokio::time::timeout(Duration::ZERO, doubt).await {
            Ok(why) => Some(why),
            Err(_) if self.watchdog.has_killed().await => {
                Some("its watchdog did not hear in time that it may go on".to_owned())
            }
            Err(_) => None,
        }
    }

    /// Forwards a signal. Termination signals go to the descendants too, and application-defined
    /// signals only to the command.
    fn pass_on(&mut self, signal: Signal) {
        let has_it = self.terminal.is_some() && came_from_terminal(signal);
        if signal == Signal::CONT || (has_it && asks_to_end(signal)) {
            self.program.wake();
        } else if asks_to_end(signal) {
            self.program.ask(signal);
        } else {
            self.program.signal(signal);
        }
    }

    /// Handles `SIGCHLD` at a terminal: stops this process if the command was stopped, and reaps
    /// orphans.
    async fn children_changed(&mut self) {
        let (Some(terminal), Some(command)) = (&self.terminal, self.program.pid()) else { return };
        terminal.follow_stop(command).await;
        processes::let_orphans_go();
    }
}

/// Installs the pre-exec hook. The child registers its PID with the watchdog, so it never runs
/// unguarded, then checks the deadline and restores the job control signals.
#[allow(unsafe_code)]
fn before_it_begins(command: &mut Command, watchdog: i32, until: u64, stops: Option<AtFirst>) {
    let prepare = move || {
        Named::tell_own(watchdog)?;
        // Everything may have been paused since the holder last checked.
        if until <= since_boot_ms() {
            return Err(std::io::Error::from_raw_os_error(libc::ETIMEDOUT));
        }
        if let Some(stops) = stops {
            stops.restore();
        }
        Ok(())
    };
    // SAFETY: the closure does not allocate or take locks, and only makes system calls.
    unsafe {
        command.pre_exec(prepare);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsRawFd;

    #[tokio::test]
    async fn a_command_does_not_begin_when_it_is_too_late() {
        let watchdog = std::fs::File::options().write(true).open("/dev/null").expect("it opens");
        let begin = |until| {
            let mut command = Command::new("true");
            before_it_begins(&mut command, watchdog.as_raw_fd(), until, None);
            Program::start(&mut command, Reach::Group).map_err(|e| Unstarted::of("true", &e))
        };
        assert!(matches!(begin(since_boot_ms()), Err(Unstarted::Lost(_))));
        let Ok(begun) = begin(u64::MAX) else { panic!("it did not begin") };
        assert!(begun.ended().await.is_ok_and(|status| status.success()));
    }
}
