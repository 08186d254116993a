//! Job control for a held command at a terminal. As with `env` or `nice`, the command stays in the
//! process group of the shell's job (a pipeline or script). The whole job can therefore read the
//! terminal and receives Ctrl-C and Ctrl-Z. The holder stops only when the command does, so the
//! command never runs without its session being kept alive.

use super::signals::came_from_terminal;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use std::time::Duration;

/// The job control signals with which a terminal stops a job.
const STOP_SIGNALS: [i32; 3] = [libc::SIGTSTP, libc::SIGTTIN, libc::SIGTTOU];
/// Exit code of a command killed by `SIGINT`.
pub const EXIT_INTERRUPTED: i32 = 128 + libc::SIGINT;
/// Delay before rechecking a stop, because a job's processes do not resume simultaneously.
const RECHECK_DELAY: Duration = Duration::from_millis(50);

/// This process's controlling terminal. While this value exists, the process ignores the terminal's
/// stop signals.
pub struct Terminal(Dispositions);

/// The original dispositions of the `STOP_SIGNALS` signals.
#[derive(Clone, Copy)]
pub struct Dispositions([libc::sighandler_t; 3]);

impl Terminal {
    /// Returns `None` if there is no controlling terminal.
    pub fn controlling() -> Option<Terminal> {
        std::fs::File::open("/dev/tty").ok()?;
        Some(Terminal(Dispositions(
            STOP_SIGNALS.map(|signal| set_disposition(signal, libc::SIG_IGN)),
        )))
    }

    /// Returns the original dispositions, so that the command can be stopped normally.
    pub fn original_dispositions(&self) -> Dispositions {
        self.0
    }

    /// Stops this process too if the terminal has stopped the command, until the job resumes.
    pub async fn follow_stop(&self, command: Pid) {
        if is_stopped(command) {
            tokio::time::sleep(RECHECK_DELAY).await;
            if is_stopped(command) {
                let _ = kill_process(rustix::process::getpid(), Signal::STOP);
            }
        }
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        self.0.restore();
    }
}

impl Dispositions {
    /// Restores the dispositions, using only system calls.
    pub fn restore(self) {
        for (signal, action) in STOP_SIGNALS.into_iter().zip(self.0) {
            set_disposition(signal, action);
        }
    }
}

/// Returns whether the child was stopped by the terminal rather than by `SIGSTOP`.
fn is_stopped(child: Pid) -> bool {
    let options = WaitIdOptions::STOPPED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    let status = waitid(WaitId::Pid(child), options).ok().flatten();
    let stop_signal = status.and_then(|s| s.stopping_signal());
    STOP_SIGNALS.iter().any(|signal| stop_signal == Some(*signal))
}

/// Exits with the command's exit code. If Ctrl-C killed the command, this process dies of `SIGINT`
/// too, which tells a shell to abort its script.
pub fn exit(code: i32) -> ! {
    if code == EXIT_INTERRUPTED && came_from_terminal(Signal::INT) {
        set_disposition(libc::SIGINT, libc::SIG_DFL);
        let _ = kill_process(rustix::process::getpid(), Signal::INT);
    }
    std::process::exit(code)
}

#[allow(unsafe_code)]
pub(crate) fn set_disposition(signal: i32, handler: libc::sighandler_t) -> libc::sighandler_t {
    // SAFETY: the disposition is `SIG_IGN`, `SIG_DFL` or the previous one, so it never points to
    // invalid code.
    unsafe { libc::signal(signal, handler) }
}
