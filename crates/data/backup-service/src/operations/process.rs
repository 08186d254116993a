//! The child process of an operation.
//!
//! The process reads the record from stdin, and then one line for each new deadline of the claim. It stops
//! when stdin ends, and kills itself at the deadline, so it does not outlive the claim of a node that hangs.
//!
//! Stdin is a socket, on which the process also sends its reports, as lines of JSON. After a step it waits
//! for the line [`STEP_STORED`]. Its output may quote a team's programs, so that never carries a step.

use super::Runner;
use crate::child::Priority;
use crate::schedule::VERIFY_DIR;
use std::os::fd::OwnedFd;
use std::time::Duration;
use synod_jobs_records::volumes::operations::{
    ERROR_MARK, Kind, Line, OUTPUT_BYTES_MAX, Operation, Report, STEP_STORED,
};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::process::Child;
use tokio::sync::{mpsc, oneshot, watch};

const QUEUE_MAX: usize = 256;
/// How long an interrupted process may take to remove its lock from the target.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) enum Event {
    Printed(Line),
    Reported(Report),
    Exited(Result<(), String>),
}

/// Dropping it interrupts the process.
pub(super) struct Process {
    events: mpsc::Receiver<Event>,
    confirmations: mpsc::Sender<()>,
    keep_running: Option<oneshot::Sender<()>>,
}

/// The sources of a process's stdin.
struct Input {
    record: String,
    deadline: watch::Receiver<u64>,
    confirmations: mpsc::Receiver<()>,
}

/// Returns this node's end of a process's stdin, and the process's.
fn socket_pair() -> std::io::Result<(UnixStream, OwnedFd)> {
    let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
    ours.set_nonblocking(true)?;
    Ok((UnixStream::from_std(ours)?, theirs.into()))
}

fn spawn(runner: &Runner, kind: Kind, cluster: &str) -> Result<(Child, UnixStream), String> {
    let Runner { config, launcher, .. } = runner;
    let (socket, stdin) = socket_pair().map_err(|e| format!("cannot create a socket: {e}"))?;

    let mut command = launcher.command("run-operation");
    command.args(["--cluster", cluster]).stdin(stdin);
    launcher.add_login(&mut command);
    if !config.target.is_empty() {
        command.arg("--from").arg(&config.target).arg("--key-file").arg(&config.key_file);
    }
    if kind == Kind::BackupVerify {
        command.arg("--dir").arg(config.data_dir.join(VERIFY_DIR));
    }

    let priority = if kind.changes_data() { Priority::Normal } else { Priority::Background };
    Ok((launcher.spawn(command, priority)?, socket))
}

impl Process {
    /// `deadline` is on the clock of [`synod_client::since_boot_ms`].
    pub fn start(
        runner: &Runner,
        operation: &Operation,
        cluster: &str,
        deadline: watch::Receiver<u64>,
    ) -> Process {
        let (sender, events) = mpsc::channel(QUEUE_MAX);
        let (keep_running, stop) = oneshot::channel();
        // A process sends no step before the last one is confirmed.
        let (confirmations, confirmed) = mpsc::channel(1);

        let record = serde_json::json!(operation).to_string();
        let input = Input { record, deadline, confirmations: confirmed };
        let spawned = spawn(runner, operation.request.kind(), cluster);
        synod_task::spawn(async move {
            let result = match spawned {
                Ok((child, socket)) => execute(child, socket, input, &sender, stop).await,
                Err(reason) => Err(reason),
            };
            let _ = sender.send(Event::Exited(result)).await;
        });

        Process { events, confirmations, keep_running: Some(keep_running) }
    }

    /// Waits for the next event. None follows the exit.
    pub async fn next_event(&mut self) -> Event {
        match self.events.recv().await {
            Some(event) => event,
            None => std::future::pending().await,
        }
    }

    /// Lets the process go on after its last step, unless it was interrupted.
    pub fn confirm_step(&self) {
        if self.keep_running.is_some() {
            let _ = self.confirmations.try_send(());
        }
    }

    pub fn interrupt(&mut self) {
        self.keep_running = None;
    }

    /// Interrupts the process, and waits until it has exited or was killed.
    pub async fn stop(mut self) {
        self.interrupt();
        while self.events.recv().await.is_some() {}
    }
}

/// Writes the record, and then each deadline and confirmation, until it is dropped.
async fn feed(mut stdin: OwnedWriteHalf, input: Input) {
    let Input { record, mut deadline, mut confirmations } = input;
    let mut text = format!("{record}\n{}\n", *deadline.borrow_and_update());
    while stdin.write_all(text.as_bytes()).await.is_ok() {
        let is_confirmation = tokio::select! {
            Ok(()) = deadline.changed() => false,
            Some(()) = confirmations.recv() => true,
            else => break,
        };
        text = match is_confirmation {
            true => format!("{STEP_STORED}\n"),
            false => format!("{}\n", *deadline.borrow_and_update()),
        };
    }

    // A process that has exited may still have output to forward, however long that takes.
    std::future::pending::<()>().await;
}

/// Forwards the reports. Returns only after an unreadable one, as from a program that was just upgraded.
async fn receive(socket: OwnedReadHalf, events: &mpsc::Sender<Event>) {
    let mut lines = BufReader::new(socket).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        match serde_json::from_str(&line) {
            Ok(report) => drop(events.send(Event::Reported(report)).await),
            Err(e) => {
                let text = format!("stopping, because the node cannot read a step: {e}");
                return drop(events.send(Event::Printed(Line::Stderr(text))).await);
            }
        }
    }
    std::future::pending::<()>().await;
}

/// Forwards a stream's lines, and returns the error that is among them.
async fn forward(
    stream: Option<impl AsyncRead + Unpin>,
    kind: fn(String) -> Line,
    events: &mpsc::Sender<Event>,
) -> Option<String> {
    let mut reader = BufReader::new(stream?);
    let mut error = None;
    loop {
        let mut bytes = Vec::new();
        let mut limited = (&mut reader).take(OUTPUT_BYTES_MAX as u64);
        if !matches!(limited.read_until(b'\n', &mut bytes).await, Ok(1..)) {
            return error;
        }
        let text = String::from_utf8_lossy(&bytes).trim_end_matches('\n').to_owned();
        match text.strip_prefix(ERROR_MARK) {
            Some(json) => error = serde_json::from_str(json).ok(),
            None => drop(events.send(Event::Printed(kind(text))).await),
        }
    }
}

async fn execute(
    mut child: Child,
    socket: UnixStream,
    input: Input,
    events: &mpsc::Sender<Event>,
    stop: oneshot::Receiver<()>,
) -> Result<(), String> {
    let stdout = child.stdout.take();
    let stderr = child.stderr.take();
    let (reports, stdin) = socket.into_split();

    let interrupted = async move {
        tokio::select! {
            () = feed(stdin, input) => {}
            () = receive(reports, events) => {}
            _ = stop => {}
        }
        tokio::time::sleep(STOP_TIMEOUT).await;
    };
    let exited = async {
        let printed = forward(stdout, Line::Stdout, events);
        tokio::join!(child.wait(), forward(stderr, Line::Stderr, events), printed)
    };
    tokio::select! {
        () = interrupted => Err("the operation's process was killed".into()),
        (status, error, _) = exited => match status.map_err(|e| e.to_string())? {
            status if status.success() => Ok(()),
            status => Err(error.unwrap_or_else(|| format!("the operation's process has ended with {status}"))),
        },
    }
}
