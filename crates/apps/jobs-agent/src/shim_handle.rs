//! The agent's handle to a shim, either newly started or adopted.

use crate::shim::{PROCESS_NAME, ShimCommand, ShimReport};
use std::fs::{self, Permissions};
use std::io::{self, ErrorKind, Read};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream as BlockingStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use synod_jobs::exec::with_short_path;
use synod_jobs_output::{FINAL_REPORT, SOCKET};
use synod_process::ForkServer;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

/// How long the fork server may take to start a shim.
const FORK_TIMEOUT: Duration = Duration::from_secs(60);

/// A handle to a shim. Dropping it leaves the shim and its task running.
pub(crate) struct ShimHandle {
    pub pid: i32,
    dir: PathBuf,
    /// `None` if the shim has exited.
    stream: Option<UnixStream>,
    /// Received bytes not yet parsed.
    unread: Vec<u8>,
}

fn connect(dir: &Path) -> io::Result<UnixStream> {
    let stream = with_short_path(dir, SOCKET, |socket| BlockingStream::connect(socket))?;
    stream.set_nonblocking(true)?;
    UnixStream::from_std(stream)
}

fn start_server(arguments: &[String], socket: Stdio) -> io::Result<Child> {
    // `/proc/self/exe` works even if the binary was replaced. A distinct name keeps shims
    // alive when nodes are killed by name, so they can still stop their tasks.
    let mut command = Command::new("/proc/self/exe");
    command.arg0(PROCESS_NAME).args(arguments).process_group(0).current_dir("/");
    // A shim makes no connections to the cluster, so it needs no credentials.
    for variable in ["SYNOD_CLUSTER_FILE", "SYNOD_CACERT", "SYNOD_CERT", "SYNOD_KEY"] {
        command.env_remove(variable);
    }

    // Shims outlive the node, so they must not hold its log pipe open.
    command.stdin(socket).stdout(Stdio::null()).stderr(Stdio::null()).spawn()
}

/// Returns the ID of a new shim, from [`crate::shim::fork_shims`].
fn fork_shim(arguments: &[String], listener: &UnixListener, dir: &Path) -> io::Result<i32> {
    static SERVER: ForkServer = ForkServer::new();

    let (mut ours, theirs) = BlockingStream::pair()?;
    let dir = fs::File::open(dir)?;
    let files = [listener.as_fd(), dir.as_fd(), theirs.as_fd()];
    SERVER.request(&files, |socket| start_server(arguments, socket))?;
    drop(theirs);

    let mut pid = [0; 4];
    ours.set_read_timeout(Some(FORK_TIMEOUT))?;
    ours.read_exact(&mut pid)?;
    Ok(i32::from_ne_bytes(pid))
}

impl ShimHandle {
    /// Starts a shim for the task in `dir`. `arguments` run this binary as the shims' fork server.
    pub fn start(arguments: &[String], dir: &Path) -> io::Result<ShimHandle> {
        fs::create_dir_all(dir)?;
        let listener = with_short_path(dir, SOCKET, |socket| UnixListener::bind(socket))?;
        fs::set_permissions(dir.join(SOCKET), Permissions::from_mode(0o600))?;
        let stream = Some(connect(dir)?);

        // A server that is killed takes the request with it. The second request starts another.
        let fork = || fork_shim(arguments, &listener, dir);
        let pid = match fork() {
            Err(e) if e.kind() == ErrorKind::UnexpectedEof => fork()?,
            pid => pid?,
        };
        Ok(ShimHandle { pid, dir: dir.to_owned(), stream, unread: Vec::new() })
    }

    /// Returns the shim in `dir`, if it is running or left a final report.
    pub fn find(dir: &Path, pid: i32) -> io::Result<Option<ShimHandle>> {
        let stream = match connect(dir) {
            Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) => {
                None
            }
            stream => Some(stream?),
        };
        let shim = ShimHandle { pid, dir: dir.to_owned(), stream, unread: Vec::new() };
        Ok((shim.is_connected() || shim.final_report().is_some()).then_some(shim))
    }

    pub fn is_connected(&self) -> bool {
        self.stream.is_some()
    }

    fn final_report(&self) -> Option<ShimReport> {
        serde_json::from_slice(&fs::read(self.dir.join(FINAL_REPORT)).ok()?).ok()
    }

    pub async fn send(&mut self, command: &ShimCommand) {
        let mut line = serde_json::to_vec(command).unwrap_or_default();
        line.push(b'\n');
        if let Some(stream) = &mut self.stream {
            // If the shim is gone, the next read detects it.
            let _ = stream.write_all(&line).await;
        }
    }

    /// Receives the next message, or `None` if the shim was killed. Cancel safe.
    pub async fn recv(&mut self) -> Option<ShimReport> {
        while let Some(stream) = &mut self.stream {
            if let Some(end) = self.unread.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.unread.drain(..=end).collect();
                // Skip unknown messages from another release.
                if let Ok(report) = serde_json::from_slice(&line) {
                    return Some(report);
                }
            } else if stream.read_buf(&mut self.unread).await.unwrap_or(0) == 0 {
                break;
            }
        }
        self.final_report()
    }

    /// Kills the task if it is still running, and waits for the task and the shim to exit.
    pub async fn kill(mut self) {
        self.send(&ShimCommand::Deadline(0)).await;
        let Some(mut stream) = self.stream else { return };
        let _ = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[tokio::test]
    async fn shim_is_found_by_its_directory() {
        let temp_dir = tempfile::tempdir().unwrap();
        // The path exceeds the length limit of a Unix socket address.
        let dir = temp_dir.path().join("x".repeat(200));
        fs::create_dir(&dir).unwrap();
        let listener = with_short_path(&dir, SOCKET, |socket| UnixListener::bind(socket)).unwrap();
        let mut shim = ShimHandle::find(&dir, 0).unwrap().unwrap();
        let (mut stream, _) = listener.accept().unwrap();
        stream.write_all(b"\"of_a_later_release\"\n\"began\"\n\"alo").unwrap();
        drop((stream, listener));
        assert_eq!(shim.recv().await, Some(ShimReport::Started));
        assert_eq!(shim.recv().await, None, "it was killed");
        fs::remove_file(dir.join(SOCKET)).unwrap();
        assert!(ShimHandle::find(&dir, 0).unwrap().is_none());

        fs::write(dir.join(FINAL_REPORT), "\"alone\"").unwrap();
        let mut shim = ShimHandle::find(&dir, 0).unwrap().unwrap();
        assert_eq!(shim.recv().await, Some(ShimReport::DeadlineMissed));
    }
}
