//! A command that runs while something is held, and not a moment longer: with all
//! that it started.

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

/// What is held, for the command to see.
pub struct Holding {
    /// Variables of its environment.
    pub environment: Vec<(&'static str, String)>,
    /// What is printed when there is no command.
    pub says: String,
}

/// How a command's time ended.
pub enum Ended {
    /// It ended by itself, with this exit code.
    Code(i32),
    /// What was held is to be given back, for this reason, and it has ended.
    Asked(String),
    /// It was killed, for this reason: nobody knows whether it is held.
    Lost(String),
}

/// Runs the command until it ends (its exit code; 128 and the signal's number if
/// one ended it), or until `doubt` says why it must not go on: then it is killed.
/// Signals are passed on to it. Without a command, waits to be asked to end.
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

/// The same, but also until `leave` says why what is held is to be given back: then
/// the command is asked to end, and killed if it takes too long.
pub async fn run_until(
    command: &[String],
    holding: &Holding,
    session: Option<&Session>,
    signals: &mut Signals,
    doubt: impl Future<Output = String>,
    leave: impl Future<Output = String>,
) -> Outcome<Ended> {
    tokio::pin!(doubt, leave);
    // This process may have stood still when it was given what it holds now.
    if let Ok(why) = tokio::time::timeout(Duration::ZERO, doubt.as_mut()).await {
        return Ok(Ended::Lost(format!("nothing was begun: {why}")));
    }
    let Some((program, args)) = command.split_first() else {
        say::out(&holding.says);
        // A person would wonder why it does not end.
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
                // What it left behind must not outlive the lock either.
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
                    // It was asked to end by others besides: they mean this process too.
                    Some(why) if !told_to_end => Ended::Asked(why),
                    _ => match held.was_lost(status, doubt.as_mut()).await {
                        Some(why) => Ended::Lost(format!("{program} was killed: {why}")),
                        None => Ended::Code(code_of(status)),
                    },
                });
            }
            why = &mut doubt => {
                // Nobody may act on a lock that others can have.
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

/// Why a command does not run.
enum Unstarted {
    /// It cannot; the exit code that tells so.
    Not { code: i32, why: String },
    /// When it was about to begin, it was not known any more whether it might.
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

/// The command's process, and those that it starts: a group of its own, or at a terminal
/// a part of this process's group.
pub struct Held {
    /// The command itself.
    pub program: Program,
    /// What ends it if this process cannot.
    pub watchdog: Watchdog,
    terminal: Option<Terminal>,
}

impl Held {
    /// Starts it in the background: it does not read from a terminal.
    pub fn spawn(
        program: &str,
        args: &[String],
        holding: &Holding,
        session: Option<&Session>,
    ) -> Outcome<Held> {
        Held::start(program, args, holding, session, None).map_err(Unstarted::words)
    }

    /// Starts it: at a terminal in this process's group, otherwise in one of its own.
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

    /// Asks it to end and waits for that, with all that it started. It is killed if that
    /// takes too long, if the session comes to be in doubt, or when `at_once` returns.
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

    /// Returns when it has ended, with all that was asked to end with it. Meanwhile it may go
    /// on: its watchdog must not think otherwise.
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

    /// Kills it with all that it started, in other groups too, and waits for its end.
    pub async fn kill(&mut self) {
        self.program.kill();
        let _ = self.program.ended().await;
    }

    /// If the command was asked to end, and has: what it had started has some time to end, too.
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

    /// Why it was killed because it might not go on, if it was: by its watchdog, when this
    /// process did not come to do it.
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

    /// A signal that came for it: what asks it to end is for all that it started, what
    /// has a meaning of its own for it alone.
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

    /// At a terminal: follows the command when it is stopped, and lets go what it has left
    /// behind that has ended.
    async fn children_changed(&mut self) {
        let (Some(terminal), Some(command)) = (&self.terminal, self.program.pid()) else { return };
        terminal.follow_stop(command).await;
        processes::let_orphans_go();
    }
}

/// What the command's process does before its program begins: it names itself to its
/// watchdog, so that it never runs without one, looks whether it is too late for it, and
/// is stopped by its terminal as usual.
#[allow(unsafe_code)]
fn before_it_begins(command: &mut Command, watchdog: i32, until: u64, stops: Option<AtFirst>) {
    let prepare = move || {
        Named::tell_own(watchdog)?;
        // All may have stood still since its holder looked.
        if until <= since_boot_ms() {
            return Err(std::io::Error::from_raw_os_error(libc::ETIMEDOUT));
        }
        if let Some(stops) = stops {
            stops.restore();
        }
        Ok(())
    };
    // SAFETY: it takes no memory and no locks, and only makes system calls.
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
