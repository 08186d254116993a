//! Makes the kernel kill a process group when this process dies.
//!
//! The parent-death signal reaches only one child, and a helper process could be killed too. But
//! when one end of a pipe closes, Linux signals the owner of the other end, and that owner can be a
//! whole group.

use rustix::process::Pid;
use std::io::{self, PipeReader, PipeWriter};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

/// From `asm-generic/fcntl.h`; the `libc` crate does not have it for every target.
const F_SETSIG: libc::c_int = 10;

/// A guard that kills a process group on drop, or when this process dies, even by `SIGKILL`.
///
/// The kernel tracks the group itself, not its ID, so a later group that reuses the ID is safe.
#[must_use = "dropping the guard kills the group"]
pub struct GroupGuard {
    _pipe: (PipeReader, PipeWriter),
}

impl GroupGuard {
    /// Guards the group that `leader` leads.
    pub fn new(leader: Pid) -> io::Result<GroupGuard> {
        Ok(GroupGuard { _pipe: signal_on_close(-leader.as_raw_pid(), libc::SIGKILL)? })
    }
}

/// Returns a pipe whose closing sends a signal to a process, or to a group if `owner` is negative.
pub(crate) fn signal_on_close(
    owner: i32,
    signal: libc::c_int,
) -> io::Result<(PipeReader, PipeWriter)> {
    let (reader, writer) = io::pipe()?;
    // Either end may be the first to close.
    arm(reader.as_fd(), owner, signal)?;
    arm(writer.as_fd(), owner, signal)?;
    Ok((reader, writer))
}

#[allow(unsafe_code)]
fn arm(end: BorrowedFd<'_>, owner: i32, signal: libc::c_int) -> io::Result<()> {
    for (command, argument) in
        [(libc::F_SETOWN, owner), (F_SETSIG, signal), (libc::F_SETFL, libc::O_ASYNC)]
    {
        // SAFETY: the descriptor is open, and these commands take an integer, not a pointer.
        if unsafe { libc::fcntl(end.as_raw_fd(), command, argument) } == -1 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;
    use std::os::unix::process::{CommandExt, ExitStatusExt};
    use std::process::{Command, Stdio};

    #[test]
    fn closing_the_pipe_kills_the_whole_group() {
        let mut shell = Command::new("sh");
        shell.args(["-c", "(sleep 30; echo survived) & echo 1; wait"]);
        let mut shell = shell.process_group(0).stdout(Stdio::piped()).spawn().unwrap();
        let guard = GroupGuard::new(Pid::from_child(&shell)).unwrap();
        let mut output = shell.stdout.take().expect("the output is piped");
        output.read_exact(&mut [0; 2]).unwrap();
        drop(guard);
        assert_eq!(shell.wait().unwrap().signal(), Some(libc::SIGKILL));
        let mut rest = String::new();
        output.read_to_string(&mut rest).expect("the end of the output");
        assert_eq!(rest, "");
    }
}
