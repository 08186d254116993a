//! `synod job exec`: runs a command, or a shell, inside a running task.

use super::exec_output::Printer;
use crate::CliResult;
use crate::client::ConnectArgs;
use crate::terminal_mode::ModeGuard;
use clap::Args;
use rustix::termios::{Termios, tcgetwinsize};
use std::io::{self, IsTerminal, Read};
use synod_jobs_client::exec::{ExecRequest, FRAME_BYTES_MAX, FrameKind, Terminal};
use synod_jobs_records::JobSnapshot;
use synod_operations::exec::{find_run, start_session};
use tokio::io::DuplexStream;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

/// Maximum number of input frames queued for sending.
const QUEUE_MAX: usize = 4;

/// Arguments of `synod job exec`.
#[derive(Args)]
pub(super) struct ExecArgs {
    /// Job or service name
    pub job: String,
    /// Task number [default: the first running task]
    #[arg(long, value_name = "NUMBER")]
    pub task: Option<u32>,
    /// Do not allocate a terminal, even if stdin and stdout are terminals
    #[arg(long, short = 'T')]
    pub no_tty: bool,
    /// Program and arguments, after -- [default: sh]
    #[arg(last = true)]
    pub command: Vec<String>,
}

impl ExecArgs {
    /// Runs the command and returns its exit code.
    pub async fn run(
        self,
        connect: &ConnectArgs,
        view: &JobSnapshot,
        mut printer: Printer,
    ) -> CliResult<i32> {
        let (address, run) = find_run(view, &self.job, self.task)?;
        let has_terminal = uses_terminal(self.no_tty);
        let terminal =
            has_terminal.then(|| Terminal { kind: terminal_kind(), size: window_size() });
        let command = if self.command.is_empty() { vec!["sh".to_owned()] } else { self.command };
        let (input, frames) = mpsc::channel(QUEUE_MAX);
        let request = ExecRequest { run, command, terminal };
        let output =
            start_session(&crate::host::context(connect), &address, &request, frames).await?;
        // Raw mode passes every keystroke to the task's terminal.
        let raw = has_terminal.then(|| ModeGuard::change(Termios::make_raw));
        let _raw = raw.transpose().map_err(|e| e.to_string())?;
        if has_terminal {
            synod_task::spawn(send_resizes(input.clone()));
        }
        let stdin = input.clone();
        // A read of stdin cannot be cancelled, so it gets a thread that ends with the process.
        let (read, has_read) = tokio::sync::oneshot::channel();
        std::thread::spawn(move || read.send(send_stdin(&stdin)));
        let code = tokio::select! {
            code = print_output(output, has_terminal, &mut printer) => code,
            // Hanging up kills the command, which must not take a part of its input for the whole.
            Ok(Err(e)) = has_read => return Err(format!("cannot read stdin: {e}")),
        };
        // Ending the request body signals a hangup, so keep it open until the command has finished.
        drop(input);
        let code = code.and_then(|code| printer.finish(code).map(|()| code));
        code.map_err(|e| format!("the connection closed before the command finished: {e}"))
    }
}

/// Returns whether a command gets a terminal.
pub(super) fn uses_terminal(no_tty: bool) -> bool {
    !no_tty && io::stdin().is_terminal() && io::stdout().is_terminal()
}

pub(super) fn terminal_kind() -> String {
    std::env::var("TERM").unwrap_or_else(|_| "xterm".into())
}

fn send_stdin(frames: &mpsc::Sender<Vec<u8>>) -> io::Result<()> {
    let mut bytes = vec![0; FRAME_BYTES_MAX];
    let mut has_sent = false;
    loop {
        let count = match io::stdin().read(&mut bytes) {
            Err(e) if e.kind() == io::ErrorKind::Interrupted => continue,
            // `nohup` leaves a stdin that cannot be read.
            Err(_) if !has_sent => 0,
            read => read?,
        };
        if frames.blocking_send(FrameKind::Stdin.encode(&bytes[..count])).is_err() || count == 0 {
            return Ok(());
        }
        has_sent = true;
    }
}

async fn send_resizes(frames: mpsc::Sender<Vec<u8>>) -> Option<()> {
    let mut changes = signal(SignalKind::window_change()).ok()?;
    loop {
        changes.recv().await?;
        let (rows, columns) = window_size();
        let size = [rows.to_be_bytes(), columns.to_be_bytes()].concat();
        frames.send(FrameKind::Resize.encode(&size)).await.ok()?;
    }
}

/// If `output` is the complaint of a container runtime that could not start a program, returns a
/// plain message and the shell's exit code.
pub(super) fn explain_start_failure(output: &[u8]) -> Option<(String, i32)> {
    let line = std::str::from_utf8(output).ok()?.trim().replace("\\\"", "\"");
    if line.contains('\n') {
        return None;
    }
    let is_missing = line.contains("not found") || line.contains("no such file");
    let of_runc = line.split_once("unable to start container process: ");
    let of_runc = of_runc.and_then(|(_, rest)| rest.split_once("exec: \"")?.1.split_once("\": "));
    let (program, reason) =
        of_runc.or(line.strip_prefix("executable file `").and_then(|rest| rest.split_once('`')))?;
    Some(match is_missing {
        true => (format!("the container has no program {program:?}"), 127),
        false => (format!("cannot run {program:?}: {}", reason.trim_end_matches('"')), 126),
    })
}

/// Prints the command's output, and returns its exit code.
async fn print_output(
    mut output: DuplexStream,
    has_terminal: bool,
    printer: &mut Printer,
) -> io::Result<i32> {
    // The first output is held back if it may turn out to be the runtime's only words.
    let mut is_first = true;
    let mut held = None::<(FrameKind, Vec<u8>)>;
    loop {
        let (kind, data) = FrameKind::read(&mut output).await?;
        let code = data.first().copied().map_or(1, i32::from);
        if let Some((held_kind, held)) = held.take() {
            let failure = explain_start_failure(&held);
            if let Some((message, code)) = failure.filter(|_| kind == FrameKind::Exit && code != 0)
            {
                eprintln!("synod: {message}{}", if has_terminal { "\r" } else { "" });
                return Ok(code);
            }
            printer.print(held_kind, &held)?;
        }
        match kind {
            FrameKind::Exit => return Ok(code),
            FrameKind::Stdout | FrameKind::Stderr => {
                let is_error = has_terminal || kind == FrameKind::Stderr;
                if std::mem::take(&mut is_first)
                    && is_error
                    && explain_start_failure(&data).is_some()
                {
                    held = Some((kind, data));
                } else {
                    printer.print(kind, &data)?;
                }
            }
            _ => {}
        }
    }
}

fn window_size() -> (u16, u16) {
    tcgetwinsize(io::stdout()).map_or((24, 80), |size| (size.ws_row, size.ws_col))
}

#[cfg(test)]
mod tests {
    #[test]
    fn runtime_complaints_are_reworded() {
        let explain = |line: &str| super::explain_start_failure(line.as_bytes());
        let runc = |rest: &str| {
            explain(&format!(
                r#"time="t" level=error msg="exec failed: unable to start container process: exec: {rest}""#
            ))
        };
        let missing = Some((r#"the container has no program "bash""#.to_owned(), 127));
        assert_eq!(runc(r#"\"bash\": executable file not found in $PATH"#), missing);
        assert_eq!(explain("executable file `bash` not found in $PATH: No such file\n"), missing);
        let denied = Some((r#"cannot run "/a": permission denied"#.to_owned(), 126));
        assert_eq!(runc(r#"\"/a\": permission denied"#), denied);
        assert_eq!(explain("sh: bash: not found\n"), None);
    }
}
