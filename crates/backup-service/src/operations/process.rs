//! The child process of an operation, which keeps its memory use and its failures away from the node.
//!
//! The process reads the record from stdin, and stops when stdin ends, so it never outlives the node.

use super::Runner;
use std::process::Stdio;
use std::time::Duration;
use synod_jobs::model::volumes::operations::{ERROR_MARK, Line, OUTPUT_BYTES_MAX, Operation};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::Command;
use tokio::sync::{mpsc, oneshot};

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
    pub fn start(runner: &Runner, operation: &Operation, cluster: &str) -> Process {
        let Runner { config, endpoint, program, .. } = runner;
        let mut command = Command::new(program);
        // The program acts as etcd if it is called by that name.
        command.arg0("synod").args(["backup", "run-operation", "--cluster", cluster]);
        command.arg("--endpoints").arg(endpoint);
        if !config.target.is_empty() {
            command.arg("--from").arg(&config.target).arg("--key-file").arg(&config.key_file);
        }
        if !config.cluster_file.as_os_str().is_empty() && endpoint.starts_with("https://") {
            command.arg("--cluster-file").arg(&config.cluster_file);
        }
        let input = format!("{}\n", serde_json::json!(operation));
        let ((sender, events), (keep_running, stop)) =
            (mpsc::channel(QUEUE_MAX), oneshot::channel());
        tokio::spawn(async move {
            let result = execute(command, &input, &sender, stop).await;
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
    mut command: Command,
    input: &str,
    events: &mpsc::Sender<Event>,
    stop: oneshot::Receiver<()>,
) -> Result<(), String> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let child = command.kill_on_drop(true).spawn();
    let mut child = child.map_err(|e| format!("cannot start the operation's process: {e}"))?;
    let (stdin, stdout, stderr) = (child.stdin.take(), child.stdout.take(), child.stderr.take());
    let interrupted = async move {
        if let Some(mut stdin) = stdin {
            let _ = stdin.write_all(input.as_bytes()).await;
            let _ = stop.await;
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
