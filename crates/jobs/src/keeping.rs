//! The agent's end of a keeper: one that it starts, or one that an earlier agent has started.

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

/// A keeper with its task. Both run on when this is dropped.
pub(crate) struct Keeper {
    pub pid: i32,
    folder: PathBuf,
    /// `None`: it has ended.
    stream: Option<UnixStream>,
    /// What it has told, and was not looked at.
    unread: Vec<u8>,
}

/// Does something at the socket in a task's folder, whose own path may be too long for an address.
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
    /// Starts one for the task with this folder, by the arguments by which this program becomes it.
    pub fn start(arguments: &[String], folder: &Path) -> io::Result<Keeper> {
        fs::create_dir_all(folder)?;
        let listener = at_socket(folder, |socket| UnixListener::bind(socket))?;
        fs::set_permissions(folder.join(SOCKET), Permissions::from_mode(0o600))?;
        let stream = Some(connect(folder)?);
        // This program, also if its file was replaced meanwhile. Who kills all nodes by their
        // name does not kill what has to end their work.
        let mut command = Command::new("/proc/self/exe");
        command.arg0(NAME).args(arguments).process_group(0);
        // Whoever reads the node's log must see its end, though keepers run on.
        command.stdin(OwnedFd::from(listener)).stdout(Stdio::null()).stderr(Stdio::null());
        let pid = Pid::from_child(&command.spawn()?).as_raw_pid();
        Ok(Keeper { pid, folder: folder.to_owned(), stream, unread: Vec::new() })
    }

    /// The one in this folder, if it runs or has said how its task ended.
    pub fn find(folder: &Path, pid: i32) -> Option<Keeper> {
        let stream = connect(folder).ok();
        if stream.is_none() {
            // If this process has only changed its program, that was its child.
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
            // If it is gone there is nobody to tell, and reading shows that.
            let _ = stream.write_all(&line).await;
        }
    }

    /// What it tells next; `None`: it was killed. Nothing is lost if nobody waits for the answer.
    pub async fn told(&mut self) -> Option<Told> {
        while let Some(stream) = &mut self.stream {
            if let Some(end) = self.unread.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.unread.drain(..=end).collect();
                // That of another release may say more than this one knows.
                if let Ok(told) = serde_json::from_slice(&line) {
                    return Some(told);
                }
            } else if stream.read_buf(&mut self.unread).await.unwrap_or(0) == 0 {
                break;
            }
        }
        self.last_word()
    }

    /// Has it kill the task if that still runs, and waits for the end of both.
    pub async fn end(mut self) {
        self.tell(&Word::Until(0)).await;
        let Some(mut stream) = self.stream else { return };
        let _ = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;
        // It is no child if another process has started it.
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
