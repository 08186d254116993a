//! The watchdog of a held command: a process of its own that ends the command when
//! its holder dies, or when the holder has not said in time that it may go on (it
//! may be paused, and could not end the command itself). It is there before the
//! command, which names itself before its program begins.
//!
//! It reads lines on its standard input: until when, in milliseconds of the machine's
//! monotonic clock, the command may run; and `pid` with the command's process. The end
//! of the input is the end of the holder.

use super::say;
use super::signals::Signals;
use crate::Outcome;
use clap::Args;
use rustix::process::{Pid, Signal, getppid};
use std::ffi::CString;
use std::io::ErrorKind;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Duration;
use synod_client::{Session, since_boot_ms};
use synod_keeper::processes::end_all;
use synod_keeper::{Program, Reach};
use tokio::net::unix::pipe::Receiver;
use tokio::process::ChildStdin;
use tokio::time::Instant;

/// Its name for the system.
const NAME: &str = "hold-watchdog";
/// A sleep does not see that the machine was suspended: none is longer.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Pause when there is nothing more to tell, or a watchdog could not be started.
const REST: Duration = Duration::from_millis(20);

/// How long it takes the system to do with a process whose pipes are closed, at most.
const GONE_WITHIN: Duration = Duration::from_millis(200);
/// How long it takes a watchdog to end that has ended its command, at most.
const ENDS_WITHIN: Duration = Duration::from_millis(500);

/// Arguments of the watchdog: what it needs to know it reads.
#[derive(Args)]
pub struct WatchdogArgs {}

impl WatchdogArgs {
    /// Watches over a command until its holder ends.
    pub async fn run(self) -> Outcome {
        let _ = CString::new(NAME).map(|name| rustix::thread::set_name(&name));
        let holder = getppid();
        // What asks a command to end may reach its watchdog, too: it ends after it.
        let _deaf = Signals::listen()?;
        let mut told = Told::on_stdin()?;
        let why = loop {
            let until = told.until.filter(|_| told.pid.is_some());
            let open = tokio::select! {
                biased;
                open = told.more() => open,
                () = late(until) => {
                    // If it was this process that stood still, it was told more meanwhile.
                    let open = told.take(|pipe, bytes| Ok(rustix::io::read(pipe, bytes)?));
                    if told.is_late() {
                        break "its holder has not said in time that it may go on";
                    }
                    open
                }
            };
            if !open {
                orphaned_by(holder).await;
                break "its holder has ended";
            }
        };
        if let Some(pid) = told.pid {
            end_all(pid);
            say::note(&format!("the watchdog killed the command: {why}"));
        }
        Ok(())
    }
}

/// Returns when the system has done with the holder, whose pipes close before that. A group
/// that loses its last parent then and is stopped already gets `HUP` and goes on: the
/// command would die of that, and what it started in other groups could not be found.
async fn orphaned_by(holder: Option<Pid>) {
    let late = Instant::now() + GONE_WITHIN;
    while getppid() == holder && Instant::now() < late {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// What the holder has told.
struct Told {
    pipe: Receiver,
    /// The beginning of a line.
    rest: Vec<u8>,
    until: Option<u64>,
    pid: Option<Pid>,
}

impl Told {
    fn on_stdin() -> Outcome<Told> {
        let stdin = std::io::stdin().as_fd().try_clone_to_owned();
        let pipe = stdin.and_then(Receiver::from_owned_fd);
        let pipe = pipe.map_err(|e| format!("a watchdog is told by a pipe: {e}"))?;
        Ok(Told { pipe, rest: Vec::new(), until: None, pid: None })
    }

    /// Returns when there was more; whether there can be more yet.
    async fn more(&mut self) -> bool {
        self.pipe.readable().await.is_ok() && self.take(Receiver::try_read)
    }

    /// Takes all that is there; whether there can be more.
    fn take(&mut self, read: impl Fn(&Receiver, &mut [u8]) -> std::io::Result<usize>) -> bool {
        let mut bytes = [0; 512];
        loop {
            match read(&self.pipe, &mut bytes) {
                Ok(0) => return false,
                Ok(count) => self.hear(&bytes[..count]),
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                Err(e) => return e.kind() == ErrorKind::WouldBlock,
            }
        }
    }

    fn hear(&mut self, bytes: &[u8]) {
        self.rest.extend(bytes);
        while let Some(end) = self.rest.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = self.rest.drain(..=end).collect();
            let line = String::from_utf8_lossy(&line);
            match line.trim().strip_prefix("pid ") {
                Some(process) => self.pid = process.parse().ok().and_then(Pid::from_raw),
                None => self.until = line.trim().parse().ok().or(self.until),
            }
        }
    }

    /// Whether the command may not run any longer. One that is about to begin is still to
    /// be heard of.
    fn is_late(&self) -> bool {
        self.pid.is_some() && self.until.is_some_and(|until| until <= since_boot_ms())
    }
}

/// Returns at that time since the machine was started; never, if there is none.
async fn late(until: Option<u64>) {
    let Some(until) = until else { return std::future::pending().await };
    loop {
        let left = until.saturating_sub(since_boot_ms());
        if left == 0 {
            return;
        }
        tokio::time::sleep(Duration::from_millis(left).min(LOOK_EVERY)).await;
    }
}

/// The holder's end of it.
pub struct Watchdog {
    process: Program,
    /// Writes to it do not block.
    input: Option<ChildStdin>,
    /// The command's.
    pid: Option<Pid>,
    has_killed: bool,
}

impl Watchdog {
    /// Starts one, which knows from the first until when the command may run.
    pub fn start(session: Option<&Session>) -> Outcome<Watchdog> {
        // This program, also if its file was replaced meanwhile. Neither its name nor its
        // command line has `synod` in it: who kills all holders by that must not kill it.
        let mut command = Command::new("/proc/self/exe");
        command.arg0(NAME).arg("watchdog");
        command.stdin(Stdio::piped()).stdout(Stdio::null());
        let failed = |e| format!("cannot start the watchdog: {e}");
        // In a group of its own: what is meant for the holder must not end it.
        let mut process = Program::start(&mut command, Reach::Group).map_err(failed)?;
        let input = process.stdin.take().map(ChildStdin::from_std).transpose().map_err(failed)?;
        let watchdog = Watchdog { process, input, pid: None, has_killed: false };
        watchdog.tell_deadline(session);
        Ok(watchdog)
    }

    /// Where the command, before its program begins, writes [`Named`].
    pub fn input(&self) -> i32 {
        self.input.as_ref().map_or(-1, |input| input.as_raw_fd())
    }

    /// Whether it has killed the command: it ends in order only then, and at once.
    pub async fn has_killed(&mut self) -> bool {
        if !self.has_killed {
            let end = tokio::time::timeout(ENDS_WITHIN, self.process.ended()).await;
            self.has_killed = end.is_ok_and(|status| status.is_ok_and(|s| s.success()));
        }
        self.has_killed
    }

    /// The command was started, as this process.
    pub fn over(&mut self, pid: Option<Pid>) {
        self.pid = pid;
    }

    /// Tells it, now and then, until when the command may run. Returns when it is time to tell
    /// it again. A watchdog that has ended is followed by another; if there can be none,
    /// the command is killed.
    pub async fn keep_quiet(&mut self, session: Option<&Session>) {
        let again = self.tell_deadline(session);
        let doubt = async {
            match session {
                Some(session) if session.is_safe() => session.in_doubt().await,
                _ => std::future::pending().await,
            }
        };
        tokio::select! {
            () = tokio::time::sleep(again) => {}
            () = doubt => {}
            status = self.process.ended() => {
                self.has_killed |= status.is_ok_and(|s| s.success());
                match self.has_killed {
                    true => tokio::time::sleep(REST).await,
                    false => self.replace(session).await,
                }
            }
        }
    }

    async fn replace(&mut self, session: Option<&Session>) {
        match Watchdog::start(session) {
            Ok(mut next) => {
                say::note("the watchdog has ended: another takes its place");
                next.pid = self.pid;
                if let Some(pid) = self.pid {
                    next.tell(&Named::of(pid.as_raw_pid()).0);
                }
                *self = next;
            }
            Err(e) => {
                say::note(&format!("the watchdog has ended, and so must the command: {e}"));
                if let Some(pid) = self.pid {
                    end_all(pid);
                }
                tokio::time::sleep(REST).await;
            }
        }
    }

    /// For how long that holds.
    fn tell_deadline(&self, session: Option<&Session>) -> Duration {
        let Some(session) = session else { return LOOK_EVERY };
        let until = session.may_run_until_ms();
        self.tell(format!("{until}\n").as_bytes());
        let left = Duration::from_millis(until.saturating_sub(since_boot_ms()));
        (left / 4).max(REST)
    }

    fn tell(&self, line: &[u8]) {
        if let Some(input) = &self.input {
            // If it is gone there is nobody to tell.
            let _ = rustix::io::write(input.as_fd(), line);
        }
    }
}

impl Drop for Watchdog {
    /// The command has ended. The watchdog must be gone before its input ends.
    fn drop(&mut self) {
        self.process.signal(Signal::KILL);
        let _ = self.process.wait();
    }
}

/// The line that names a process; of one length, so that it can be made without
/// memory.
pub struct Named([u8; 15]);

impl Named {
    /// The line for a process.
    pub fn of(pid: i32) -> Named {
        let mut line = *b"pid 0000000000\n";
        let mut rest = pid.unsigned_abs();
        for digit in line[4..14].iter_mut().rev() {
            *digit = b'0' + (rest % 10) as u8;
            rest /= 10;
        }
        Named(line)
    }

    /// Writes it, as the process itself: for one between its fork and its program, so
    /// it only makes system calls.
    #[allow(unsafe_code)]
    pub fn tell_own(input: i32) -> std::io::Result<()> {
        let line = Named::of(rustix::process::getpid().as_raw_pid()).0;
        // SAFETY: the bytes are this function's own; a closed descriptor is an error.
        let written = unsafe { libc::write(input, line.as_ptr().cast(), line.len()) };
        if written == line.len() as isize { Ok(()) } else { Err(std::io::Error::last_os_error()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_names_itself_without_memory() {
        assert_eq!(&Named::of(1).0, b"pid 0000000001\n");
        assert_eq!(&Named::of(i32::MAX).0, b"pid 2147483647\n");
    }
}
