//! Handles to network namespaces.

use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space, unshare_unsafe};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::Path;

/// The network namespace of the calling thread.
const CURRENT: &str = "/proc/thread-self/ns/net";

/// A network namespace. It exists as long as a handle, a socket or a process holds it.
pub struct Namespace {
    own: File,
    machine: File,
}

fn join(namespace: &File) -> io::Result<()> {
    Ok(move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?)
}

/// Takes a thread back to the machine's namespace, also after a panic.
struct Return<'a>(&'a File);

impl Drop for Return<'_> {
    fn drop(&mut self) {
        // The thread's next sockets would otherwise be a container's.
        if join(self.0).is_err() {
            std::process::abort();
        }
    }
}

impl Namespace {
    #[allow(unsafe_code)]
    pub fn create() -> io::Result<Namespace> {
        let machine = File::open(CURRENT)?;
        // SAFETY: this thread unshares only its network namespace, and keeps its file descriptors.
        unsafe { unshare_unsafe(UnshareFlags::NEWNET)? };
        let own = {
            let _return = Return(&machine);
            File::open(CURRENT)?
        };
        Ok(Namespace { own, machine })
    }

    /// Opens a link that [`Namespace::link_at`] has made, if it still leads to the namespace `id`.
    pub(crate) fn open(link: &Path, id: u64) -> Option<Namespace> {
        // The process ID in the link may have been reused, and opening a pipe or a device has effects.
        let target = fs::read_link(fs::read_link(link).ok()?).ok()?;
        (target.to_str()? == format!("net:[{id}]")).then_some(())?;
        let found = Namespace { own: File::open(link).ok()?, machine: File::open(CURRENT).ok()? };
        (found.id().ok()? == id).then_some(found)
    }

    /// Opens such a link, to whichever namespace it leads. The caller must know that its maker is alive.
    pub fn follow(link: &Path) -> Option<Namespace> {
        Namespace::open(link, fs::metadata(link).ok()?.ino())
    }

    /// Returns a number that no other namespace has while this one exists.
    pub(crate) fn id(&self) -> io::Result<u64> {
        Ok(self.own.metadata()?.ino())
    }

    /// Lets other processes open the namespace at `link`, for as long as this handle exists.
    pub fn link_at(&self, link: &Path) -> io::Result<()> {
        let _ = fs::remove_file(link);
        symlink(format!("/proc/{}/fd/{}", std::process::id(), self.own.as_raw_fd()), link)
    }

    /// Runs `action` in the namespace. The sockets and processes that it creates stay there.
    pub fn enter<T>(&self, action: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        join(&self.own)?;
        let _return = Return(&self.machine);
        action()
    }
}

impl AsFd for Namespace {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.own.as_fd()
    }
}
