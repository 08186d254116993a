//! Signal handling for a process that holds a resource. Signals are meant for the command it runs,
//! and must not make it exit without releasing the resource.

use crate::CliResult;
use rustix::process::Signal;
use std::sync::Once;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::Poll;
use tokio::signal::unix::{SignalKind, signal};

/// Termination signals.
const TERMINATION: [Signal; 4] = [Signal::INT, Signal::TERM, Signal::HUP, Signal::QUIT];
/// Other forwarded signals: the application-defined ones, and `CONT`, which resumes a job.
const FORWARDED: [Signal; 3] = [Signal::USR1, Signal::USR2, Signal::CONT];

/// A stream of incoming signals. Once one exists, these signals no longer kill this process.
pub struct Signals(Vec<(Signal, tokio::signal::unix::Signal)>);

impl Signals {
    /// Starts listening. Signals ignored at startup, as under `nohup`, stay ignored for the command
    /// too.
    pub fn listen() -> CliResult<Signals> {
        track_origins();
        let handled_signals = TERMINATION.into_iter().chain(FORWARDED).filter(|s| !is_ignored(*s));
        let open = |s: Signal| match signal(SignalKind::from_raw(s.as_raw())) {
            Ok(stream) => Ok((s, stream)),
            Err(e) => Err(format!("cannot listen for signals: {e}")),
        };
        handled_signals.map(open).collect::<CliResult<_>>().map(Signals)
    }

    /// Lets the signals kill this process again.
    pub fn restore(self) {
        for (signal, _) in self.0 {
            crate::terminal::set_disposition(signal.as_raw(), libc::SIG_DFL);
        }
    }

    /// Waits for the next signal.
    pub async fn next(&mut self) -> Signal {
        std::future::poll_fn(|cx| {
            for (signal, stream) in &mut self.0 {
                if stream.poll_recv(cx).is_ready() {
                    return Poll::Ready(*signal);
                }
            }
            Poll::Pending
        })
        .await
    }

    /// Waits for the next termination signal.
    pub async fn termination(&mut self) -> Signal {
        loop {
            let signal = self.next().await;
            if is_termination(signal) {
                return signal;
            }
        }
    }
}

/// Returns whether this is a termination signal.
pub fn is_termination(signal: Signal) -> bool {
    TERMINATION.contains(&signal)
}

/// Bit set, by signal number, of the signals whose last delivery came from the terminal.
static FROM_TERMINAL: AtomicU64 = AtomicU64::new(0);

/// Returns whether the signal's last delivery came from the terminal, as with Ctrl-C. In that case
/// the whole foreground job received it.
pub fn came_from_terminal(signal: Signal) -> bool {
    FROM_TERMINAL.load(Ordering::Relaxed) & (1 << signal.as_raw()) != 0
}

/// Installs handlers that record the origin of `INT` and `QUIT`.
#[allow(unsafe_code)]
fn track_origins() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        for signal in [Signal::INT, Signal::QUIT].into_iter().filter(|s| !is_ignored(*s)) {
            let bit = 1 << signal.as_raw();
            let record_origin = move |info: &libc::siginfo_t| {
                // `si_code` is positive only for signals sent by the kernel.
                if info.si_code > 0 {
                    FROM_TERMINAL.fetch_or(bit, Ordering::Relaxed)
                } else {
                    FROM_TERMINAL.fetch_and(!bit, Ordering::Relaxed)
                };
            };
            // SAFETY: the handler only updates an atomic, which is async-signal-safe. If
            // registration fails, all signals count as sent by processes.
            let _ =
                unsafe { signal_hook_registry::register_sigaction(signal.as_raw(), record_origin) };
        }
    });
}

/// Whether `SIGINT` has made this process give up a wait.
static WAIT_INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Returns whether Ctrl-C has made this process give up a wait.
pub fn user_abandoned_wait() -> bool {
    WAIT_INTERRUPTED.load(Ordering::Relaxed) && came_from_terminal(Signal::INT)
}

/// Records that a signal has ended a wait, and returns the command's error.
pub fn abandon_wait(signal: Signal) -> String {
    WAIT_INTERRUPTED.store(signal == Signal::INT, Ordering::Relaxed);

    let outcome = if signal == Signal::INT { "interrupted" } else { "terminated" };
    format!("{outcome} while waiting")
}

#[allow(unsafe_code)]
fn is_ignored(signal: Signal) -> bool {
    let mut current = std::mem::MaybeUninit::<libc::sigaction>::uninit();
    // SAFETY: this only queries the action, and the result is read only on success.
    unsafe {
        libc::sigaction(signal.as_raw(), std::ptr::null(), current.as_mut_ptr()) == 0
            && current.assume_init().sa_sigaction == libc::SIG_IGN
    }
}
