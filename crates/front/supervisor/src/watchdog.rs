//! The watchdog of a held command: a separate process that kills the command if its holder dies or
//! fails to extend the deadline in time. A paused holder could not do that itself. The watchdog
//! starts first, and the command registers its PID before exec.
//!
//! The watchdog reads lines from stdin: either the deadline, in milliseconds on the machine's
//! monotonic clock, or `pid` followed by the command's PID. EOF means the holder has died.

use super::print;
use super::signals::Signals;
use crate::CliResult;
use clap::Args;
use rustix::process::{Pid, Signal, getppid};
use std::io::ErrorKind;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Duration;
use synod_client::{Session, since_boot_ms};
use synod_process::process_tree::kill_tree;
use synod_process::{Program, Tracking};
use tokio::net::unix::pipe::Receiver;
use tokio::process::ChildStdin;
use tokio::time::Instant;

/// The watchdog's process name.
const PROCESS_NAME: &str = "hold-watchdog";
/// Maximum sleep, because timers do not advance while the machine is suspended.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between deadline updates, and delay after a failed watchdog start.
const UPDATE_INTERVAL_MIN: Duration = Duration::from_millis(20);

/// Maximum wait for a process to finish exiting after its pipes close.
const HOLDER_EXIT_TIMEOUT: Duration = Duration::from_millis(200);
/// Maximum wait for a watchdog to exit after it has killed its command.
const EXIT_TIMEOUT: Duration = Duration::from_millis(500);

/// Arguments of the watchdog. It reads everything else from stdin.
#[derive(Args)]
pub struct WatchdogArgs {}

impl WatchdogArgs {
    /// Guards a command until its holder exits or its deadline passes.
    pub async fn run(self) -> CliResult {
        #[cfg(target_os = "linux")]
        let _ = std::ffi::CString::new(PROCESS_NAME).map(|name| rustix::thread::set_name(&name));
        let holder = getppid();
        // Ignore termination signals meant for the command; the watchdog must outlive it.
        let _signals = Signals::listen()?;
        let mut input = HolderInput::from_stdin()?;
        let reason = loop {
            let deadline = input.deadline.filter(|_| input.pid.is_some());
            let open = tokio::select! {
                biased;
                open = input.read_more() => open,
                () = sleep_until_deadline(deadline) => {
                    // If the watchdog itself was paused, newer deadlines may be in the pipe.
                    let open = input.drain(|pipe, bytes| Ok(rustix::io::read(pipe, bytes)?));
                    if input.is_expired() {
                        break "the supervising process did not renew the deadline in time";
                    }
                    open
                }
            };
            if !open {
                wait_until_orphaned(holder).await;
                break "the supervising process has exited";
            }
        };
        if let Some(pid) = input.pid {
            kill_tree(pid);
            print::note(&format!("the watchdog killed the command: {reason}"));
        }
        Ok(())
    }
}

/// Waits until the holder has fully exited, which is after its pipes close. A group that is already
/// stopped when it is orphaned gets `HUP` and `CONT`. That would kill the command and make its
/// descendants in other groups untraceable.
async fn wait_until_orphaned(holder: Option<Pid>) {
    let exit_deadline = Instant::now() + HOLDER_EXIT_TIMEOUT;
    while getppid() == holder && Instant::now() < exit_deadline {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// The state received from the holder.
struct HolderInput {
    pipe: Receiver,
    /// Buffered partial line.
    partial: Vec<u8>,
    deadline: Option<u64>,
    pid: Option<Pid>,
}

impl HolderInput {
    fn from_stdin() -> CliResult<HolderInput> {
        let stdin = std::io::stdin().as_fd().try_clone_to_owned();
        let pipe = stdin.and_then(Receiver::from_owned_fd);
        let pipe =
            pipe.map_err(|e| format!("the watchdog's standard input must be a pipe: {e}"))?;
        Ok(HolderInput { pipe, partial: Vec::new(), deadline: None, pid: None })
    }

    /// Waits for input and reads it. Returns whether the pipe is still open.
    async fn read_more(&mut self) -> bool {
        self.pipe.readable().await.is_ok() && self.drain(Receiver::try_read)
    }

    /// Reads all available input. Returns whether the pipe is still open.
    fn drain(&mut self, read: impl Fn(&Receiver, &mut [u8]) -> std::io::Result<usize>) -> bool {
        let mut bytes = [0; 512];
        loop {
            match read(&self.pipe, &mut bytes) {
                Ok(0) => return false,
                Ok(count) => self.parse(&bytes[..count]),
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                Err(e) => return e.kind() == ErrorKind::WouldBlock,
            }
        }
    }

    fn parse(&mut self, bytes: &[u8]) {
        self.partial.extend(bytes);
        while let Some(end) = self.partial.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = self.partial.drain(..=end).collect();
            let line = String::from_utf8_lossy(&line);
            match line.trim().strip_prefix("pid ") {
                Some(process) => self.pid = process.parse().ok().and_then(Pid::from_raw),
                None => self.deadline = line.trim().parse().ok().or(self.deadline),
            }
        }
    }

    /// Returns whether the deadline has passed. Always false until the command has sent its PID.
    fn is_expired(&self) -> bool {
        self.pid.is_some() && self.deadline.is_some_and(|deadline| deadline <= since_boot_ms())
    }
}

/// Sleeps until the given milliseconds since boot, or forever if `deadline` is `None`.
async fn sleep_until_deadline(deadline: Option<u64>) {
    let Some(deadline) = deadline else { return std::future::pending().await };
    loop {
        let remaining = deadline.saturating_sub(since_boot_ms());
        if remaining == 0 {
            return;
        }
        tokio::time::sleep(Duration::from_millis(remaining).min(POLL_INTERVAL)).await;
    }
}

/// The holder's handle to its watchdog.
pub struct Watchdog {
    process: Program,
    /// The watchdog's stdin, in non-blocking mode.
    input: Option<ChildStdin>,
    /// The command's PID.
    pid: Option<Pid>,
    has_killed: bool,
}

impl Watchdog {
    /// Starts a watchdog and sends it the initial deadline.
    pub fn start(session: Option<&Session>) -> CliResult<Watchdog> {
        if !cfg!(target_os = "linux") {
            return Err(
                "running a program under a lock, a leadership or a registration needs Linux".into(),
            );
        }
        // `/proc/self/exe` works even if the binary was replaced. The name and command line omit
        // `synod`, so that killing all holders by that name does not kill the watchdog.
        let mut command = Command::new("/proc/self/exe");
        command.arg0(PROCESS_NAME).arg("watchdog");
        command.stdin(Stdio::piped()).stdout(Stdio::null());
        let start_error = |e| format!("cannot start the watchdog: {e}");
        // Use a separate process group, so that signals for the holder miss the watchdog.
        let mut process = Program::start(&mut command, Tracking::Group).map_err(start_error)?;
        let input =
            process.stdin.take().map(ChildStdin::from_std).transpose().map_err(start_error)?;
        let watchdog = Watchdog { process, input, pid: None, has_killed: false };
        watchdog.send_deadline(session);
        Ok(watchdog)
    }

    /// Returns the file descriptor to which the command writes [`PidLine`] before exec.
    pub fn input(&self) -> i32 {
        self.input.as_ref().map_or(-1, |input| input.as_raw_fd())
    }

    /// Returns whether the watchdog killed the command. That is the only case in which the watchdog
    /// promptly exits with 0.
    pub async fn has_killed(&mut self) -> bool {
        if !self.has_killed {
            let exit = tokio::time::timeout(EXIT_TIMEOUT, self.process.wait_for_exit()).await;
            self.has_killed = exit.is_ok_and(|status| status.is_ok_and(|s| s.success()));
        }
        self.has_killed
    }

    /// Records the PID of the started command.
    pub fn set_pid(&mut self, pid: Option<Pid>) {
        self.pid = pid;
    }

    /// Feeds the watchdog the current deadline, and returns when the next update is due. Replaces a
    /// watchdog that has died, or kills the command if that fails.
    pub async fn feed(&mut self, session: Option<&Session>) {
        let next_update = self.send_deadline(session);
        let jeopardy = async {
            match session {
                Some(session) if session.is_safe() => session.in_doubt().await,
                _ => std::future::pending().await,
            }
        };
        tokio::select! {
            () = tokio::time::sleep(next_update) => {}
            () = jeopardy => {}
            status = self.process.wait_for_exit() => {
                self.has_killed |= status.is_ok_and(|s| s.success());
                if self.has_killed { tokio::time::sleep(UPDATE_INTERVAL_MIN).await } else { self.replace(session).await }
            }
        }
    }

    async fn replace(&mut self, session: Option<&Session>) {
        match Watchdog::start(session) {
            Ok(mut next) => {
                print::note("the watchdog exited; starting a new one");
                next.pid = self.pid;
                if let Some(pid) = self.pid {
                    next.send(&PidLine::new(pid.as_raw_pid()).0);
                }
                *self = next;
            }
            Err(e) => {
                print::note(&format!(
                    "the watchdog exited and cannot be restarted, so the command is killed: {e}"
                ));
                if let Some(pid) = self.pid {
                    kill_tree(pid);
                }
                tokio::time::sleep(UPDATE_INTERVAL_MIN).await;
            }
        }
    }

    /// Sends the deadline, and returns the time until the next update.
    fn send_deadline(&self, session: Option<&Session>) -> Duration {
        let Some(session) = session else { return POLL_INTERVAL };
        let deadline = session.may_run_until_ms();
        self.send(format!("{deadline}\n").as_bytes());
        let remaining = Duration::from_millis(deadline.saturating_sub(since_boot_ms()));
        (remaining / 4).max(UPDATE_INTERVAL_MIN)
    }

    fn send(&self, line: &[u8]) {
        if let Some(input) = &self.input {
            // A dead watchdog needs no update.
            let _ = rustix::io::write(input.as_fd(), line);
        }
    }
}

impl Drop for Watchdog {
    /// Kills the watchdog before its stdin closes, which it would take as the holder's death.
    fn drop(&mut self) {
        self.process.signal(Signal::KILL);
        let _ = self.process.wait();
    }
}

/// The `pid` line of the protocol. It has a fixed length so that it needs no allocation.
pub struct PidLine([u8; 15]);

impl PidLine {
    /// Formats the line for a PID.
    pub fn new(pid: i32) -> PidLine {
        let mut line = *b"pid 0000000000\n";
        let mut rest = pid.unsigned_abs();
        for digit in line[4..14].iter_mut().rev() {
            *digit = b'0' + (rest % 10) as u8;
            rest /= 10;
        }
        PidLine(line)
    }

    /// Writes the calling process's line. Runs between fork and exec, so it only makes system
    /// calls.
    #[allow(unsafe_code)]
    pub fn write_own(input: i32) -> std::io::Result<()> {
        let line = PidLine::new(rustix::process::getpid().as_raw_pid()).0;
        // SAFETY: the buffer is a live local, and a closed descriptor only causes an error.
        let written = unsafe { libc::write(input, line.as_ptr().cast(), line.len()) };
        if written == line.len() as isize { Ok(()) } else { Err(std::io::Error::last_os_error()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pid_is_formatted_without_allocating() {
        assert_eq!(&PidLine::new(1).0, b"pid 0000000001\n");
        assert_eq!(&PidLine::new(i32::MAX).0, b"pid 2147483647\n");
    }
}
