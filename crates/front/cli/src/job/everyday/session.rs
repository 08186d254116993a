//! Runs one of the shim's own commands in an instance, for `synod cp` and `synod port-forward`.

use super::target::Finder;
use crate::CliResult;
use crate::client::ConnectArgs;
use crate::job::exec::explain_start_failure;
use crate::job::with_timeout;
use synod_cli_base::printable;
use synod_jobs_client::JobClient;
use synod_jobs_client::exec::{Builtin, ExecRequest, FrameKind};
use synod_operations::exec::{find_run, start_session};
use tokio::io::{AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::sync::mpsc;

/// Maximum number of input frames queued for sending.
const QUEUE_MAX: usize = 4;
/// Maximum bytes of error output that are kept.
const ERRORS_MAX: usize = 16 << 10;

/// A named instance of a service, or whichever is running.
#[derive(Clone)]
pub(super) struct Instance {
    connect: ConnectArgs,
    jobs: JobClient,
    pub job: String,
    number: Option<u32>,
}

impl Instance {
    /// Finds the service that `word` names, and checks that the instance is running.
    pub async fn find(
        finder: &Finder,
        word: &str,
        index: Option<u32>,
        command: &str,
    ) -> CliResult<Instance> {
        let selection = finder.find(word).await?.with_index(index)?;
        let job = selection.only_job(command)?.name.clone();
        let connect = finder.connect.clone();
        let jobs = finder.jobs.for_job(&job);
        let instance = Instance { connect, jobs, job, number: selection.instance };
        instance.find_run().await.map(|_| instance)
    }

    async fn find_run(&self) -> CliResult<(String, String)> {
        find_run(&with_timeout(&self.connect, self.jobs.view()).await?, &self.job, self.number)
    }

    /// Starts a command, which is killed if the sender of its input frames is dropped.
    pub async fn start(
        &self,
        command: &Builtin,
    ) -> CliResult<(mpsc::Sender<Vec<u8>>, DuplexStream)> {
        let ((address, run), (input, frames)) = (self.find_run().await?, mpsc::channel(QUEUE_MAX));
        let request = ExecRequest { run, command: command.to_command(), terminal: None };
        let context = crate::host::context(&self.connect);
        Ok((input, start_session(&context, &address, &request, frames).await?))
    }
}

/// Copies a command's output until it exits. Returns its error output, as an error if it has failed.
pub(super) async fn finish(
    mut frames: DuplexStream,
    mut stdout: impl AsyncWrite + Unpin,
) -> CliResult<String> {
    let mut errors = Vec::new();
    loop {
        let frame = FrameKind::read(&mut frames).await;
        match frame.map_err(|e| format!("the connection to the instance was lost: {e}"))? {
            (FrameKind::Stdout, data) => {
                stdout.write_all(&data).await.map_err(|e| e.to_string())?
            }
            (FrameKind::Stderr, data) if errors.len() < ERRORS_MAX => errors.extend(data),
            (FrameKind::Exit, code) => {
                let text = String::from_utf8_lossy(&errors);
                let lines =
                    text.trim().lines().map(|line| printable(line.trim_start_matches("synod: ")));
                let text = Vec::from_iter(lines).join("\n");
                return match explain_start_failure(&errors) {
                    _ if code == [0] => Ok(text),
                    Some((reason, _)) => Err(reason),
                    None if text.is_empty() => Err("the instance has ended the transfer".into()),
                    None => Err(text),
                };
            }
            _ => {}
        }
    }
}
