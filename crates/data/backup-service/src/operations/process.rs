//! The child process of an operation.
//!
//! The process reads the record from stdin, and then one line for each new deadline of the claim. It stops
//! when stdin ends, and kills itself at the deadline, so it does not outlive the claim of a node that hangs.

use super::Runner;
use crate::child::Priority;
use std::process::Stdio;
use std::time::Duration;
use synod_jobs::model::volumes::operations::{ERROR_MARK, Kind, Line, OUTPUT_BYTES_MAX, Operation};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin};
use tokio::sync::{mpsc, oneshot, watch};

const QUEUE_MAX: usize = 256;
/// How long an interrupted process may take to remove its lock from the target.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) enum Event {
    Printed(Line),
    Exited(Result<(), String>),
}

/// Dropping it interrupts the process.
pub(super) struct Process {
    events: mpsc::Receiver<Event>,
    keep_running: Option<oneshot::Sender<()>>,
}

impl Process {
    /// `deadline` is on the clock of [`synod_client::since_boot_ms`].
    pub fn start(
        runner: &Runner,
        operation: &Operation,
        cluster: &str,
        deadline: watch::Receiver<u64>,
    ) -> Process {
        let Runner { config, launcher, .. } = runner;
        let mut command = launcher.command("run-operation");
        command.args(["--cluster", cluster]).stdin(Stdio::piped());
        launcher.add_login(&mut command);
        if !config.target.is_empty() {
            command.arg("--from").arg(&config.target).arg("--key-file").arg(&config.key_file);
        }
        let priority = match operation.request.kind {
            Kind::BackupCreate | Kind::VolumeBackups => Priority::Background,
            _ => Priority::Normal,
        };
        let child = launcher.spawn(command, priority);
        let input = format!("{}\n", serde_json::json!(operation));
        let ((sender, events), (keep_running, stop)) =
            (mpsc::channel(QUEUE_MAX), oneshot::channel());
        synod_task::spawn(async move {
            let result = match child {
                Ok(child) => execute(child, &input, deadline, &sender, stop).await,
                Err(reason) => Err(reason),
            };
            let _ = sender.send(Event::Exited(result)).await;
        });
        Process { events, keep_running: Some(keep_running) }
    }

    pub fn next_event(&mut self) -> Option<Event> {
        self.events.try_recv().ok()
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

/// Writes the record, and then each deadline, until it is dropped.
async fn feed(mut stdin: ChildStdin, record: &str, mut deadline: watch::Receiver<u64>) {
    let mut text = format!("{record}{}\n", *deadline.borrow_and_update());
    while stdin.write_all(text.as_bytes()).await.is_ok() && deadline.changed().await.is_ok() {
        text = format!("{}\n", *deadline.borrow_and_update());
    }
    // A process that has exited may still have output to forward, however long that takes.
    std::future::pending::<()>().await;
}

/// Forwards a stream's lines, and returns the error that is among them.
async fn forward(
    stream: Option<impl AsyncRead + Unpin>,
    kind: fn(String) -> Line,
    events: &mpsc::Sender<Event>,
) -> Option<String> {
    let (mut reader, mut error) = (BufReader::new(stream?), None);
    loop {
        let (mut bytes, mut limited) = (Vec::new(), (&mut reader).take(OUTPUT_BYTES_MAX as u64));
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
    input: &str,
    deadline: watch::Receiver<u64>,
    events: &mpsc::Sender<Event>,
    stop: oneshot::Receiver<()>,
) -> Result<(), String> {
    let (stdin, stdout, stderr) = (child.stdin.take(), child.stdout.take(), child.stderr.take());
    let interrupted = async move {
        if let Some(stdin) = stdin {
            tokio::select! {
                () = feed(stdin, input, deadline) => {}
                _ = stop => {}
            }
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
