//! The agent's handle to a keeper, either newly started or adopted.

use crate::keeper::{LAST_WORD, NAME, SOCKET, Told, Word};
use rustix::io::retry_on_intr;
use rustix::process::{Pid, WaitOptions, waitpid};
use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream as BlockingStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

/// A handle to a keeper. Dropping it leaves the keeper and its task running.
pub(crate) struct Keeper {
    pub pid: i32,
    folder: PathBuf,
    /// `None` if the keeper has exited.
    stream: Option<UnixStream>,
    /// Received bytes not yet parsed.
    unread: Vec<u8>,
}

/// Calls `act` with a short path to the keeper's socket, since the real path may exceed the limit
/// for socket addresses.
fn at_socket<T>(folder: &Path, act: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
    let folder = File::open(folder)?;
    act(Path::new(&format!("/proc/self/fd/{}/{SOCKET}", folder.as_raw_fd())))
}

fn connect(folder: &Path) -> io::Result<UnixStream> {
    let stream = at_socket(folder, |socket| BlockingStream::connect(socket))?;
    stream.set_nonblocking(true)?;
    UnixStream::from_std(stream)
}

impl Keeper {
    /// Starts a keeper for the task in `folder` by running this binary with `arguments`.
    pub fn start(arguments: &[String], folder: &Path) -> io::Result<Keeper> {
        fs::create_dir_all(folder)?;
        let listener = at_socket(folder, |socket| UnixListener::bind(socket))?;
        fs::set_permissions(folder.join(SOCKET), Permissions::from_mode(0o600))?;
        let stream = Some(connect(folder)?);
        // `/proc/self/exe` works even if the binary was replaced. The distinct name spares keepers
        // when nodes are killed by name, so they can still stop their tasks.
        let mut command = Command::new("/proc/self/exe");
        command.arg0(NAME).args(arguments).process_group(0);
        // Keepers outlive the node, so they must not hold its log pipe open.
        command.stdin(OwnedFd::from(listener)).stdout(Stdio::null()).stderr(Stdio::null());
        let pid = Pid::from_child(&command.spawn()?).as_raw_pid();
        Ok(Keeper { pid, folder: folder.to_owned(), stream, unread: Vec::new() })
    }

    /// Returns the keeper in `folder`, if it is running or left a final report.
    pub fn find(folder: &Path, pid: i32) -> Option<Keeper> {
        let stream = connect(folder).ok();
        if stream.is_none() {
            // After a reload by `exec`, the keeper is still our child and must be reaped.
            let _ = Pid::from_raw(pid).map(|pid| waitpid(Some(pid), WaitOptions::NOHANG));
        }
        let keeper = Keeper { pid, folder: folder.to_owned(), stream, unread: Vec::new() };
        (keeper.stream.is_some() || keeper.last_word().is_some()).then_some(keeper)
    }

    fn last_word(&self) -> Option<Told> {
        serde_json::from_slice(&fs::read(self.folder.join(LAST_WORD)).ok()?).ok()
    }

    pub async fn tell(&mut self, word: &Word) {
        let mut line = serde_json::to_vec(word).unwrap_or_default();
        line.push(b'\n');
        if let Some(stream) = &mut self.stream {
            // If the keeper is gone, the next read detects it.
            let _ = stream.write_all(&line).await;
        }
    }

    /// Receives the next message, or `None` if the keeper was killed. Cancel safe.
    pub async fn told(&mut self) -> Option<Told> {
        while let Some(stream) = &mut self.stream {
            if let Some(end) = self.unread.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.unread.drain(..=end).collect();
                // Skip unknown messages from another release.
                if let Ok(told) = serde_json::from_slice(&line) {
                    return Some(told);
                }
            } else if stream.read_buf(&mut self.unread).await.unwrap_or(0) == 0 {
                break;
            }
        }
        self.last_word()
    }

    /// Kills the task if it is still running, and waits for the task and the keeper to exit.
    pub async fn end(mut self) {
        self.tell(&Word::Until(0)).await;
        let Some(mut stream) = self.stream else { return };
        let _ = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;
        // An adopted keeper may not be our child.
        let Some(pid) = Pid::from_raw(self.pid) else { return };
        let wait = move || retry_on_intr(|| waitpid(Some(pid), WaitOptions::empty()));
        let _ = tokio::task::spawn_blocking(wait).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[tokio::test]
    async fn a_keeper_is_found_by_its_folder() {
        let all = tempfile::tempdir().expect("a folder");
        // Longer than the address of a socket.
        let folder = all.path().join("x".repeat(200));
        fs::create_dir(&folder).expect("a folder");
        let listener = at_socket(&folder, |socket| UnixListener::bind(socket)).expect("a socket");
        let mut keeper = Keeper::find(&folder, 0).expect("it listens");
        let (mut stream, _) = listener.accept().expect("its agent");
        stream.write_all(b"\"of_a_later_release\"\n\"began\"\n\"alo").expect("written");
        drop((stream, listener));
        assert_eq!(keeper.told().await, Some(Told::Began));
        assert_eq!(keeper.told().await, None, "it was killed");
        fs::remove_file(folder.join(SOCKET)).expect("removed");
        assert!(Keeper::find(&folder, 0).is_none());

        fs::write(folder.join(LAST_WORD), "\"alone\"").expect("written");
        let mut keeper = Keeper::find(&folder, 0).expect("it has said how its task ended");
        assert_eq!(keeper.told().await, Some(Told::Alone));
    }
}
