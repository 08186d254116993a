//! Learns from fanotify which inodes of a file system change. That needs root and Linux 5.9.

use super::{Changes, has_reliable_times};
use rustix::thread::{CapabilitySet, capabilities};
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::os::fd::{AsRawFd, FromRawFd};
use std::os::unix::fs::MetadataExt;

const NAME_EVENTS: u64 = libc::FAN_CREATE | libc::FAN_DELETE | libc::FAN_MOVE;
const INODE_EVENTS: u64 = libc::FAN_MODIFY | libc::FAN_ATTRIB | libc::FAN_CLOSE_WRITE;
/// Maximum number of events between two passes. The kernel's own limit is 16,384 by default.
const EVENTS_MAX: usize = 65_536;
const BUFFER_BYTES: usize = 64 << 10;
/// The offset of the `file_handle` in a `fanotify_event_info_fid`, and the length of its header.
const HANDLE_OFFSET: usize = 12;
const HANDLE_HEADER_BYTES: usize = 8;

pub(crate) struct Watcher {
    pub device: u64,
    root: File,
    queue: File,
    changes: Changes,
    events: usize,
    is_complete: bool,
}

fn split(bytes: &[u8], at: usize) -> io::Result<(&[u8], &[u8])> {
    bytes.split_at_checked(at).ok_or_else(|| ErrorKind::InvalidData.into())
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> io::Result<[u8; N]> {
    split(bytes, at)?.1.first_chunk().copied().ok_or_else(|| ErrorKind::InvalidData.into())
}

fn checked(result: libc::c_int) -> io::Result<libc::c_int> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

impl Watcher {
    /// Watches the file system of the directory `root`.
    #[allow(unsafe_code)]
    pub fn new(root: File) -> io::Result<Watcher> {
        // The system call filter of an unprivileged service could kill it for trying.
        let needed = CapabilitySet::SYS_ADMIN | CapabilitySet::DAC_READ_SEARCH;
        if !capabilities(None)?.effective.contains(needed) || !has_reliable_times(&root) {
            return Err(ErrorKind::Unsupported.into());
        }
        let reports = libc::FAN_REPORT_FID | libc::FAN_REPORT_DFID_NAME;
        let flags = libc::FAN_CLOEXEC | libc::FAN_NONBLOCK | reports;
        // SAFETY: the call takes no pointer, and returns a descriptor that nothing else owns.
        let queue = unsafe { File::from_raw_fd(checked(libc::fanotify_init(flags, 0))?) };
        let mark = libc::FAN_MARK_ADD | libc::FAN_MARK_FILESYSTEM;
        let mask = NAME_EVENTS | INODE_EVENTS | libc::FAN_ONDIR;
        // SAFETY: both descriptors are open, and the path may be null.
        checked(unsafe {
            libc::fanotify_mark(queue.as_raw_fd(), mark, mask, root.as_raw_fd(), std::ptr::null())
        })?;
        let device = root.metadata()?.dev();
        let changes = Changes::default();
        Ok(Watcher { device, root, queue, changes, events: 0, is_complete: true })
    }

    /// Returns the changes since the previous call, unless some may be missing.
    pub fn take(&mut self) -> Option<Changes> {
        self.poll();
        self.events = 0;
        let changes = std::mem::take(&mut self.changes);
        std::mem::replace(&mut self.is_complete, true).then_some(changes)
    }

    /// Empties the kernel's queue, and returns the files and directories that it says were written.
    pub fn poll(&mut self) -> Vec<u64> {
        let mut buffer = vec![0; BUFFER_BYTES];
        let mut written = Vec::new();
        while self.events < EVENTS_MAX {
            match self.queue.read(&mut buffer) {
                Ok(count @ 1..) => {
                    self.events += 1;
                    self.is_complete &= self.parse(&buffer[..count], &mut written).is_ok();
                }
                Err(e) if e.kind() == ErrorKind::WouldBlock => return written,
                _ => break,
            }
        }
        self.is_complete = false;
        written
    }

    /// Records events. Each is a `fanotify_event_metadata`, and then records that identify files.
    fn parse(&mut self, mut events: &[u8], written: &mut Vec<u64>) -> io::Result<()> {
        while !events.is_empty() {
            let event;
            (event, events) = split(events, u32::from_ne_bytes(field(events, 0)?) as usize)?;
            self.events += 1;
            let mask = u64::from_ne_bytes(field(event, 8)?);
            let mut records = split(event, u16::from_ne_bytes(field(event, 6)?).into())?.1;
            if mask & libc::FAN_Q_OVERFLOW != 0 || records.is_empty() {
                return Err(io::Error::other("events were lost"));
            }
            while let Some(&kind) = records.first() {
                let record;
                (record, records) = split(records, u16::from_ne_bytes(field(records, 2)?).into())?;
                let (Some(number), rest) = self.resolve(split(record, HANDLE_OFFSET)?.1)? else {
                    continue;
                };
                let name = rest.split(|byte| *byte == 0).next().unwrap_or_default();
                if kind == libc::FAN_EVENT_INFO_TYPE_DFID_NAME && name != b"." {
                    self.changes.names.insert((number, name.into()));
                } else if mask & libc::FAN_MODIFY != 0 {
                    self.changes.written.insert(number);
                } else {
                    self.changes.touched.insert(number);
                }
                written.extend((mask & (NAME_EVENTS | libc::FAN_MODIFY) != 0).then_some(number));
            }
        }
        Ok(())
    }

    /// Returns the inode number of the `file_handle` with which `bytes` begin, and the bytes after it. A
    /// file that is gone has no number, but its directory has an event too.
    #[allow(unsafe_code)]
    fn resolve<'a>(&self, bytes: &'a [u8]) -> io::Result<(Option<u64>, &'a [u8])> {
        let length = HANDLE_HEADER_BYTES + u32::from_ne_bytes(field(bytes, 0)?) as usize;
        let (handle, rest) = split(bytes, length)?;
        let root = self.root.as_raw_fd();
        let flags = libc::O_PATH | libc::O_CLOEXEC;
        // SAFETY: the handle is as long as its header says, and nothing else owns the new descriptor.
        let opened = unsafe {
            let result = libc::syscall(libc::SYS_open_by_handle_at, root, handle.as_ptr(), flags);
            checked(result as libc::c_int).map(|descriptor| File::from_raw_fd(descriptor))
        };
        match opened.and_then(|file| file.metadata()) {
            Ok(file) => Ok(((file.dev() == self.device).then(|| file.ino()), rest)),
            Err(e) if e.kind() == ErrorKind::StaleNetworkFileHandle => Ok((None, rest)),
            Err(e) => Err(e),
        }
    }
}
