//! Starts copies of a small process by forking it.
//!
//! Executing Synod's binary relocates megabytes of tables, which takes milliseconds, and memory that no
//! other process can share. The copies of a fork server share the server's tables.
//!
//! **Invariants**
//! - The server has one thread, so a copy can run any code.
//! - The server receives only file descriptors. No copy inherits another's data.
//! - The server exits with its client, and the copies outlive both.

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::{Errno, retry_on_intr};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketFlags, SocketType, recvmsg, sendmsg, socketpair,
    sockopt,
};
use rustix::process::{Pid, WaitOptions, wait};
use std::ffi::CStr;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, FromRawFd, OwnedFd};
use std::process::{Child, Stdio};
use std::sync::{Mutex, PoisonError};

/// The most file descriptors that a copy can get.
const FILES_MAX: usize = 4;

/// The client's connection to a fork server.
#[derive(Default)]
pub struct ForkServer(Mutex<Option<OwnedFd>>);

impl ForkServer {
    pub const fn new() -> ForkServer {
        ForkServer(Mutex::new(None))
    }

    /// Requests a copy that gets `files`, and does not wait for it. If no copy starts, the files are
    /// closed. Unless the server runs, `start` runs a program that calls [`serve_forks`], with this stdin.
    pub fn request(
        &self,
        files: &[BorrowedFd<'_>],
        start: impl FnOnce(Stdio) -> io::Result<Child>,
    ) -> io::Result<()> {
        let mut server = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match server.as_ref().map(|socket| send_files(socket, files)) {
            None | Some(Err(Errno::PIPE | Errno::CONNRESET)) => {}
            Some(sent) => return Ok(sent?),
        }

        let (ours, theirs) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        let mut launcher = start(theirs.into())?;
        std::thread::Builder::new().spawn(move || launcher.wait())?;

        Ok(send_files(server.insert(ours), files)?)
    }
}

/// Fails instead of blocking if the server has stalled.
fn send_files(socket: &OwnedFd, files: &[BorrowedFd<'_>]) -> Result<(), Errno> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FILES_MAX))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !control.push(SendAncillaryMessage::ScmRights(files)) {
        return Err(Errno::TOOBIG);
    }

    let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
    sendmsg(socket, &[IoSlice::new(&[0])], &mut control, flags).map(drop)
}

/// Returns `None` once the client is gone.
fn receive_files(socket: BorrowedFd<'_>) -> io::Result<Option<Vec<OwnedFd>>> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FILES_MAX))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let received =
        recvmsg(socket, &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::CMSG_CLOEXEC)?;

    let mut files = Vec::new();
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(rights) = message {
            files.extend(rights);
        }
    }
    Ok((received.bytes > 0).then_some(files))
}

/// Makes this process a fork server called `name`. Returns in each copy, with the files of its request,
/// and in the server with `None` once the client is gone. The caller must replace a copy's stdin, which is
/// the server's socket.
///
/// # Safety
/// This process must have one thread.
#[allow(unsafe_code)]
pub unsafe fn serve_forks<const FILES: usize>(name: &CStr) -> io::Result<Option<[OwnedFd; FILES]>> {
    let stdin = io::stdin();
    let socket = stdin.as_fd();
    if sockopt::socket_type(socket)? != SocketType::SEQPACKET {
        return Err(Errno::PROTOTYPE.into());
    }

    // A client that reloads by `exec` forgets its children, and would never reap the server.
    // SAFETY: the caller vouches that there is one thread.
    if unsafe { fork() }?.is_some() {
        return Ok(None);
    }
    rustix::thread::set_name(name)?;

    let exits = ChildExits::watch()?;
    loop {
        let mut ready = [PollFd::new(&socket, PollFlags::IN), PollFd::new(&exits.0, PollFlags::IN)];
        retry_on_intr(|| poll(&mut ready, None))?;
        let [has_request, has_exit] = ready.map(|one| !one.revents().is_empty());

        if has_exit {
            exits.reap();
        }
        if !has_request {
            continue;
        }

        let Some(files) = receive_files(socket)? else { return Ok(None) };
        let Ok(files) = files.try_into() else { continue };
        // SAFETY: as above.
        if let Ok(None) = unsafe { fork() } {
            return Ok(Some(files));
        }
    }
}

/// Returns the child's ID in the parent, and `None` in the child.
///
/// # Safety
/// This process must have one thread, because the child would inherit the other threads' locks.
#[allow(unsafe_code)]
pub unsafe fn fork() -> io::Result<Option<Pid>> {
    // SAFETY: left to the caller.
    match unsafe { libc::fork() } {
        ..0 => Err(io::Error::last_os_error()),
        pid => Ok(Pid::from_raw(pid)),
    }
}

/// A file that becomes readable when a child exits. `SIGCHLD` is blocked while it exists.
struct ChildExits(OwnedFd, libc::sigset_t);

#[allow(unsafe_code)]
impl ChildExits {
    fn watch() -> io::Result<ChildExits> {
        // SAFETY: zeros are an empty set of signals, and nothing else owns the new descriptor.
        unsafe {
            let mut signals = std::mem::zeroed();
            libc::sigaddset(&raw mut signals, libc::SIGCHLD);
            let file = libc::signalfd(-1, &raw const signals, libc::SFD_CLOEXEC);
            if file < 0 {
                return Err(io::Error::last_os_error());
            }

            libc::sigprocmask(libc::SIG_BLOCK, &raw const signals, std::ptr::null_mut());
            Ok(ChildExits(OwnedFd::from_raw_fd(file), signals))
        }
    }

    fn reap(&self) {
        let _ = rustix::io::read(&self.0, &mut [0; size_of::<libc::signalfd_siginfo>()]);
        while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
    }
}

impl Drop for ChildExits {
    #[allow(unsafe_code)]
    fn drop(&mut self) {
        // SAFETY: the set is initialised.
        unsafe { libc::sigprocmask(libc::SIG_UNBLOCK, &raw const self.1, std::ptr::null_mut()) };
    }
}
