//! Runs a command of this program in a child process, with the server's login.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Stdio;
use synod_cli_base::CliResult;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;

/// The most that is read from each stream of a command.
const OUTPUT_BYTES_MAX: u64 = 8 << 20;

pub(crate) struct Program {
    path: PathBuf,
    cluster_flags: Vec<OsString>,
}

pub(crate) struct Output {
    pub has_succeeded: bool,
    pub stdout: String,
    pub stderr: String,
}

async fn read(stream: Option<impl AsyncRead + Unpin>) -> CliResult<String> {
    let mut stream = stream.ok_or("the command has no pipe")?.take(OUTPUT_BYTES_MAX + 1);
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes).await.map_err(|e| format!("cannot read the result: {e}"))?;
    if stream.limit() == 0 {
        return Err(format!("the result exceeds {} MiB: ask for less", OUTPUT_BYTES_MAX >> 20));
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

impl Program {
    pub fn new(cluster_flags: Vec<OsString>) -> CliResult<Program> {
        let path = std::env::current_exe().map_err(|e| format!("cannot find this program: {e}"))?;
        Ok(Program { path, cluster_flags })
    }

    /// Dropping the future kills the process.
    pub async fn run(&self, command: &str, args: &[String], input: &str) -> CliResult<Output> {
        let failed = |e: std::io::Error| format!("cannot run {}: {e}", self.path.display());
        let mut child = Command::new(&self.path)
            .args(command.split(' '))
            .args(&self.cluster_flags)
            .args(args)
            .env(synod_jobs_client::masking::VARIABLE, "1")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .map_err(failed)?;
        let stdin = child.stdin.take();
        let stdout = child.stdout.take();
        let stderr = child.stderr.take();
        let write = async move {
            if let Some(mut stdin) = stdin {
                // A command that ends early gives its reason on stderr.
                let _ = stdin.write_all(input.as_bytes()).await;
            }
            Ok::<(), String>(())
        };
        let ((), stdout, stderr) = tokio::try_join!(write, read(stdout), read(stderr))?;
        let has_succeeded = child.wait().await.map_err(failed)?.success();
        Ok(Output { has_succeeded, stdout, stderr })
    }
}

#[cfg(test)]
mod tests {
    #[tokio::test]
    async fn endless_output_is_refused() {
        let error = super::read(Some(tokio::io::repeat(b'x'))).await.unwrap_err();
        assert!(error.contains("8 MiB"), "{error}");
    }
}
