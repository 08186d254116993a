//! The link between an operation's process and its node, which is the socket on stdin.

use rustix::process::{Signal, getpid, kill_process};
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::time::Duration;
use synod_cli_base::CliResult;
use synod_client::since_boot_ms;
use synod_jobs_client::Journal;
use synod_jobs_records::volumes::operations::{Operation, Report, STEP_STORED};

/// A timer would not count the time for which the machine is suspended.
const DEADLINE_POLL_INTERVAL: Duration = Duration::from_millis(100);
const INTERRUPTED: &str = "the operation was interrupted";

struct Link {
    socket: File,
    confirmations: mpsc::Receiver<()>,
}

impl Link {
    fn send(&mut self, report: &Report) -> Result<(), String> {
        let line = format!("{}\n", serde_json::json!(report));
        self.socket.write_all(line.as_bytes()).map_err(|_| INTERRUPTED)?;

        if matches!(report, Report::Step(_)) {
            self.confirmations.recv().map_err(|_| INTERRUPTED)?;
        }
        Ok(())
    }
}

fn read_line() -> Option<String> {
    io::stdin().lines().next()?.ok()
}

/// Interrupts this process when stdin ends. Kills it at the last deadline that stdin has given, because
/// another member may then take the operation. Returns the confirmations of steps.
fn obey_node() -> CliResult<mpsc::Receiver<()>> {
    static DEADLINE_MS: AtomicU64 = AtomicU64::new(0);
    let first = read_line().and_then(|line| line.parse::<u64>().ok());
    let first = first.filter(|deadline| since_boot_ms() < *deadline);
    DEADLINE_MS.store(first.ok_or("the node has no claim to the operation")?, Ordering::Relaxed);

    let (confirm, confirmations) = mpsc::sync_channel(1);
    std::thread::spawn(move || {
        while let Some(line) = read_line() {
            if line == STEP_STORED {
                let _ = confirm.try_send(());
            } else if let Ok(deadline) = line.parse() {
                DEADLINE_MS.store(deadline, Ordering::Relaxed);
            }
        }
        let _ = kill_process(getpid(), Signal::TERM);
    });

    std::thread::spawn(|| {
        while since_boot_ms() < DEADLINE_MS.load(Ordering::Relaxed) {
            std::thread::sleep(DEADLINE_POLL_INTERVAL);
        }
        let _ = kill_process(getpid(), Signal::KILL);
    });
    Ok(confirmations)
}

/// Reads the operation, and binds this process to its claim.
pub(super) fn attach() -> CliResult<(Operation, Journal)> {
    let record = read_line().ok_or("the node has sent no operation")?;
    let operation: Operation = serde_json::from_str(&record).map_err(|e| e.to_string())?;
    let confirmations = obey_node()?;

    let failed = |e: io::Error| format!("cannot reach the node through stdin: {e}");
    let socket = File::from(io::stdin().as_fd().try_clone_to_owned().map_err(failed)?);

    let link = Mutex::new(Link { socket, confirmations });
    let send =
        move |report: &Report| link.lock().unwrap_or_else(PoisonError::into_inner).send(report);
    let journal = Journal::new(&operation, Arc::new(send));
    Ok((operation, journal))
}
