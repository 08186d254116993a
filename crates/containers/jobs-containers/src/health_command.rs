//! Runs a health check's command in a container.

use crate::checker::{Request, RunningCheck};
use crate::runtime::is_out_of_space;
use crate::{ContainerRuntime, ExecDir};
use rustix::process::{Pid, Signal, kill_process_group};
use std::fs;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::sync::Once;
use std::time::Duration;
use synod_health::CheckFailure;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::time::timeout;

/// The maximum number of bytes kept from each output stream.
const OUTPUT_MAX: u64 = 1 << 10;
/// The time the runtime gets to reap a check that was killed.
const REAP_TIMEOUT: Duration = Duration::from_secs(2);

impl ContainerRuntime {
    /// Runs `command` in the container `name`. Fails unless it exits with 0 within `limit`.
    pub async fn check_health(
        &self,
        name: &str,
        bundle: &Path,
        command: &[String],
        limit: Duration,
    ) -> Result<(), CheckFailure> {
        // crun's own `exec` is cheap.
        if let Some(state_dir) = self.runc_state_dir(name) {
            match check_directly(&state_dir, bundle, command, limit).await {
                Ok(result) => return result,
                // The runtime also has the better words for a missing program or an ended container.
                Err(e) => log_fallback(name, &e),
            }
        }
        self.check_by_runtime(name, bundle, command, limit).await
    }

    async fn check_by_runtime(
        &self,
        name: &str,
        bundle: &Path,
        command: &[String],
        limit: Duration,
    ) -> Result<(), CheckFailure> {
        let not_run = |e: io::Error| CheckFailure::NotRun(e.to_string());
        let dir = ExecDir::create(bundle).map_err(not_run)?;
        let pid_file = dir.pid_file();

        let mut exec = self.exec(name, bundle, &dir, command).map_err(not_run)?;
        // crun would make the container's user the owner of the machine's /dev/null.
        let stdin = io::pipe().map_err(not_run)?.0;
        exec.stdin(stdin).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = exec.spawn().map_err(not_run)?;

        let stdout = read_truncated(child.stdout.take());
        let stderr = read_truncated(child.stderr.take());
        let result = timeout(limit, async { tokio::join!(child.wait(), stdout, stderr) }).await;
        let Ok((status, stdout, stderr)) = result else {
            // The check leads a process group, and would outlive the runtime.
            if let Some(leader) = read_pid(&pid_file) {
                let _ = kill_process_group(leader, Signal::KILL);
            }
            if timeout(REAP_TIMEOUT, child.wait()).await.is_err() {
                let _ = child.start_kill();
            }
            return Err(CheckFailure::TimedOut(limit));
        };

        let status = status.map_err(not_run)?;
        if status.success() {
            return Ok(());
        }

        // Without a PID file, the command has not started. That is the container's fault, such as a
        // missing program, unless the runtime lacked room or was killed.
        if !pid_file.exists() {
            if is_out_of_space(&dir.0) || is_out_of_space(bundle) {
                return Err(not_run(io::ErrorKind::StorageFull.into()));
            }
            if status.code().is_none() {
                return Err(CheckFailure::NotRun(format!("the runtime was killed ({status})")));
            }
        }

        Err(failure(status, &stdout, &stderr))
    }
}

/// Runs a check through the node's checker. Fails only if the command has not run.
async fn check_directly(
    state_dir: &Path,
    bundle: &Path,
    command: &[String],
    limit: Duration,
) -> io::Result<Result<(), CheckFailure>> {
    let (request, container) = Request::prepare(state_dir, bundle, command)?;

    let run = async {
        let (mut check, output) = RunningCheck::start(&request, container).await?;
        let [stdout, stderr] = output.map(|pipe| read_truncated(Some(pipe)));
        let (ended, stdout, stderr) = tokio::join!(check.wait(), stdout, stderr);
        check.acknowledge().await;

        Ok(match ended {
            Ok(Ok(status)) if status.success() => Ok(()),
            Ok(Ok(status)) => Err(failure(as_exit_code(status), &stdout, &stderr)),
            Ok(Err(reason)) => return Err(io::Error::other(reason)),
            Err(e) => Err(CheckFailure::NotRun(e.to_string())),
        })
    };
    timeout(limit, run).await.unwrap_or(Ok(Err(CheckFailure::TimedOut(limit))))
}

/// Reports a signal as the runtime and a shell do.
fn as_exit_code(status: ExitStatus) -> ExitStatus {
    status.signal().map_or(status, |signal| ExitStatus::from_raw((128 + signal) << 8))
}

fn log_fallback(task: &str, error: &io::Error) {
    static FIRST: Once = Once::new();
    FIRST.call_once(|| {
        tracing::info!(task, %error, "a health check runs through runc, which takes more CPU time");
    });
}

fn failure(status: ExitStatus, stdout: &str, stderr: &str) -> CheckFailure {
    let reason = format!("the health check failed ({status})");
    CheckFailure::Printed { reason, output: format!("{stdout}{stderr}").trim().into() }
}

/// Drains a pipe and returns its first `OUTPUT_MAX` bytes.
async fn read_truncated(pipe: Option<impl AsyncRead + Unpin>) -> String {
    let Some(mut pipe) = pipe else { return String::new() };
    let mut head = Vec::new();
    let _ = (&mut pipe).take(OUTPUT_MAX).read_to_end(&mut head).await;
    let _ = tokio::io::copy(&mut pipe, &mut tokio::io::sink()).await;
    String::from_utf8_lossy(&head).into_owned()
}

fn read_pid(file: &Path) -> Option<Pid> {
    let number: i32 = fs::read_to_string(file).ok()?.trim().parse().ok()?;
    // Signalling group 1 would signal every process.
    (number > 1).then_some(number).and_then(Pid::from_raw)
}
