//! Runs health checks in containers without the runtime, whose `exec` costs several times as much.
//!
//! A node has one [fork server](synod_process::ForkServer), `job-checker`. For each check it forks a
//! *supervisor*, which enters the container's namespaces but is not visible there. The supervisor forks
//! the check, which takes on the container's limits and privileges, and executes the command.
//!
//! **Invariants**
//! - The command runs only if every step of its confinement has succeeded. Otherwise the check is
//!   [`Report::Declined`], and the agent leaves it to the runtime.
//! - Until it executes the command, a check cannot be traced, and knows nothing but its own request.
//! - A check holds none of the machine's files when it resolves a path of the container. Its own
//!   executable, which `/proc/self/exe` names, is on a read-only mount.
//! - Unless the agent acknowledges a check's end, the supervisor kills the check's process group.

mod confinement;
mod filter;
mod request;

use confinement::Confinement;
pub(crate) use request::Request;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::CWD;
use rustix::io::retry_on_intr;
use rustix::mount::{OpenTreeFlags, open_tree};
use rustix::process::{
    DumpableBehavior, Pid, PidfdFlags, Signal, WaitOptions, kill_process, kill_process_group,
    pidfd_open, set_dumpable_behavior, waitpid,
};
use serde::{Deserialize, Serialize};
use std::ffi::CStr;
use std::io::{self, BufRead, Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream as BlockingStream;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, ExitStatus, Stdio};
use synod_process::{ForkServer, fork, serve_forks};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::pipe;

const PROCESS_NAME: &CStr = c"job-checker";
/// The arguments that make this binary call [`run_checker`].
const COMMAND: [&str; 2] = ["job", "check"];

static SERVER: ForkServer = ForkServer::new();

/// The message from a check or its supervisor. Only the first one counts.
#[derive(Serialize, Deserialize)]
enum Report {
    /// The command has not run, for this reason.
    Declined(String),
    /// The command has ended, with this status of `waitpid`.
    Ended(i32),
}

/// The agent's end of a check. Dropping it kills the check.
pub(crate) struct RunningCheck {
    supervisor: BufReader<UnixStream>,
}

impl RunningCheck {
    /// Starts a check in the namespaces of `container`, a PID file descriptor. Also returns the check's
    /// stdout and stderr.
    pub async fn start(
        request: &Request,
        container: OwnedFd,
    ) -> io::Result<(RunningCheck, [pipe::Receiver; 2])> {
        let (ours, theirs) = BlockingStream::pair()?;
        let stdout = io::pipe()?;
        let stderr = io::pipe()?;
        let files = [theirs.into(), container, stdout.1.into(), stderr.1.into()];
        SERVER.request(&files.each_ref().map(AsFd::as_fd), start_server)?;
        drop(files);

        ours.set_nonblocking(true)?;
        let mut supervisor = BufReader::new(UnixStream::from_std(ours)?);
        let [stdout, stderr] =
            [stdout.0, stderr.0].map(|end| pipe::Receiver::from_owned_fd(end.into()));
        let output = [stdout?, stderr?];

        supervisor.write_all(&encode_line(request)?).await?;
        Ok((RunningCheck { supervisor }, output))
    }

    /// Returns the command's status, or why it has not run. Fails if the supervisor was killed.
    pub async fn wait(&mut self) -> io::Result<Result<ExitStatus, String>> {
        let mut line = Vec::new();
        self.supervisor.read_until(b'\n', &mut line).await?;

        match serde_json::from_slice(&line) {
            Ok(Report::Ended(status)) => Ok(Ok(ExitStatus::from_raw(status))),
            Ok(Report::Declined(reason)) => Ok(Err(reason)),
            Err(_) => Err(io::Error::other("the check's supervisor was killed")),
        }
    }

    /// Spares the processes that the check has left in the background.
    pub async fn acknowledge(mut self) {
        let _ = self.supervisor.write_all(b"\n").await;
    }
}

fn encode_line(message: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    Ok(line)
}

fn check_status(status: libc::c_long) -> io::Result<()> {
    if status < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Opens this binary on a read-only mount of its own. A container can make a check execute
/// `/proc/self/exe`, keep that file open, and write to it once nothing runs it (CVE-2019-5736).
#[allow(unsafe_code)]
fn read_only_executable() -> io::Result<OwnedFd> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let mount = open_tree(CWD, "/proc/self/exe", flags)?;

    let attributes = libc::mount_attr {
        attr_set: libc::MOUNT_ATTR_RDONLY,
        attr_clr: 0,
        propagation: 0,
        userns_fd: 0,
    };
    // SAFETY: the descriptor is open, and the kernel only reads the path and the attributes.
    check_status(unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            mount.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH,
            &raw const attributes,
            size_of_val(&attributes),
        )
    })?;
    Ok(mount)
}

fn start_server(socket: Stdio) -> io::Result<Child> {
    let executable = read_only_executable()?;
    let mut command = Command::new(format!("/proc/self/fd/{}", executable.as_raw_fd()));
    command.arg0(&*PROCESS_NAME.to_string_lossy()).args(COMMAND);
    command.env_clear().current_dir("/").process_group(0);
    command.stdin(socket).stdout(Stdio::null()).stderr(Stdio::null()).spawn()
}

/// Runs the fork server until its agent is gone. Also returns in each supervisor.
///
/// # Safety
/// This process must have one thread, and own no file but its standard streams.
#[allow(unsafe_code)]
pub unsafe fn run_checker() -> io::Result<()> {
    set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    // SAFETY: nothing owns the descriptors that are closed. A null name asks for a new keyring, and a
    // kernel that refuses has none to share.
    unsafe {
        check_status(libc::syscall(libc::SYS_close_range, 3, u32::MAX, 0))?;
        libc::syscall(libc::SYS_keyctl, libc::KEYCTL_JOIN_SESSION_KEYRING, 0_usize);
    }

    let filter = filter::program();
    // SAFETY: the caller vouches that there is one thread.
    let Some([agent, container, stdout, stderr]) = (unsafe { serve_forks(PROCESS_NAME) })? else {
        return Ok(());
    };
    let agent = BlockingStream::from(agent);

    let start = || {
        let mut line = Vec::new();
        io::BufReader::new(&agent).read_until(b'\n', &mut line)?;
        let request = serde_json::from_slice(&line)?;
        let confinement = Confinement::enter(request, container, [stdout, stderr], &filter)?;

        // SAFETY: as above.
        match unsafe { fork() }? {
            Some(check) => {
                confinement.release_streams();
                io::Result::Ok(check)
            }
            None => {
                let Err(e) = confinement.execute();
                let _ = send(&agent, &Report::Declined(e.to_string()));
                // SAFETY: it only ends the process, without running the parent's exit handlers.
                unsafe { libc::_exit(1) }
            }
        }
    };
    match start() {
        Ok(check) => supervise(check, &agent),
        Err(e) => send(&agent, &Report::Declined(e.to_string())),
    }
}

fn send(mut agent: &BlockingStream, report: &Report) -> io::Result<()> {
    agent.write_all(&encode_line(report)?)
}

/// Returns whether the check has ended before the agent gave up.
fn wait_for_end(check: Pid, agent: &BlockingStream) -> io::Result<bool> {
    let process = pidfd_open(check, PidfdFlags::empty())?;
    let mut ready = [PollFd::new(&process, PollFlags::IN), PollFd::new(agent, PollFlags::IN)];
    retry_on_intr(|| poll(&mut ready, None))?;
    Ok(ready[1].revents().is_empty())
}

fn supervise(check: Pid, mut agent: &BlockingStream) -> io::Result<()> {
    let has_ended = wait_for_end(check, agent).unwrap_or(false);
    if !has_ended {
        // It may have been stopped before it began its group.
        let _ = (kill_process(check, Signal::KILL), kill_process_group(check, Signal::KILL));
    }

    // A container cannot end while one of its processes is unreaped.
    let status = retry_on_intr(|| waitpid(Some(check), WaitOptions::empty()))?;
    let Some((_, status)) = status.filter(|_| has_ended) else { return Ok(()) };

    // A process in the background can hold the output open until the time is up.
    let sent = send(agent, &Report::Ended(status.as_raw()));
    if sent.and_then(|()| agent.read_exact(&mut [0])).is_err() {
        let _ = kill_process_group(check, Signal::KILL);
    }
    Ok(())
}
