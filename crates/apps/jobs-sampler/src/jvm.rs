//! Asks a HotSpot JVM for thread dumps, through its attach socket.
//!
//! A JVM opens that socket when it gets `SIGQUIT` and finds a trigger file. In any other case, the signal
//! kills it, or makes it print a dump to its output. So [`request_socket`] sends the signal only with
//! proof of each condition, and the file stays until the socket has appeared.

use crate::proc::{self, Mapping, ProcessMemory, status_field};
use crate::process::Process;
use crate::runtime::Stacks;
use rustix::fs::{AtFlags, Mode, OFlags, ResolveFlags, openat, openat2, unlinkat};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use rustix::process::{Gid, Pid, PidfdFlags, Signal, Uid, geteuid, pidfd_open, pidfd_send_signal};
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};
use synod_jobs_samples::hotspot;
use synod_jobs_samples::php::Memory;

/// The protocol's version, a command and its three arguments.
const DUMP_REQUEST: &[u8] = b"1\0threaddump\0\0\0\0";
const DUMP_BYTES_MAX: usize = 16 << 20;
const DUMP_TIMEOUT: Duration = Duration::from_secs(1);
/// The time without requests after one has failed, so that they do not pile up in a stalled JVM.
const FAILURE_PAUSE: Duration = Duration::from_secs(30);
const COUNTERS_BYTES_MAX: u64 = 1 << 20;
/// The threads that handle signals and requests, as the kernel shortens their names.
const SIGNAL_THREAD: &str = "Signal Dispatch";
const ATTACH_THREAD: &str = "Attach Listener";

pub struct Jvm {
    pid: Pid,
    /// Its ID in its own PID namespace, which names the files.
    inner_pid: i32,
    uid: Uid,
    gid: Gid,
    has_trigger: bool,
    paused_until: Instant,
}

/// Returns whether the JVM says that it has started, and lets tools attach.
fn accepts_attach(pid: i32, maps: &str) -> Option<bool> {
    let file = Mapping::all(maps).find(|file| file.path.contains("/hsperfdata_"))?;
    let mut counters = vec![0; file.length.min(COUNTERS_BYTES_MAX) as usize];
    ProcessMemory::open(pid)?.read(file.start, &mut counters)?;
    Some(hotspot::accepts_attach(&counters))
}

fn catches_quit(status: &str) -> bool {
    let caught = status_field(status, "SigCgt").next();
    let caught = caught.and_then(|mask| u64::from_str_radix(mask, 16).ok());
    caught.is_some_and(|mask| mask >> (libc::SIGQUIT - 1) & 1 == 1)
}

/// Makes a JVM open its socket, if that is safe.
fn request_socket(jvm: &Jvm, tmp: &OwnedFd, process: &Process, maps: &str) -> Option<()> {
    let pid = jvm.pid.as_raw_pid();
    let handle = pidfd_open(jvm.pid, PidfdFlags::empty()).ok()?;

    // A JVM that already listens has lost its socket, and may not open another.
    let has_thread = |name: &str| process.threads.values().any(|thread| thread.name == name);
    let is_safe = has_thread(SIGNAL_THREAD)
        && !has_thread(ATTACH_THREAD)
        && catches_quit(&proc::read(format!("/proc/{pid}/status"))?)
        && accepts_attach(pid, maps)?;
    is_safe.then_some(())?;

    // If the file exists, the JVM may have been signalled already.
    let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC;
    jvm.as_its_user(|| openat(tmp, jvm.trigger_name(), flags, Mode::RUSR).ok())?;
    pidfd_send_signal(handle, Signal::QUIT).ok()
}

impl Jvm {
    pub fn attach(pid: i32, process: &Process, maps: &str) -> Option<Jvm> {
        let status = proc::read(format!("/proc/{pid}/status"))?;
        let effective = |key: &str| status_field(&status, key).nth(1)?.parse().ok();
        let mut jvm = Jvm {
            pid: Pid::from_raw(pid)?,
            inner_pid: proc::inner_id(pid, pid)?,
            uid: Uid::from_raw(effective("Uid")?),
            gid: Gid::from_raw(effective("Gid")?),
            has_trigger: false,
            paused_until: Instant::now(),
        };

        let tmp = jvm.open_tmp()?;
        if jvm.open_socket(&tmp).is_none() {
            request_socket(&jvm, &tmp, process, maps)?;
            jvm.has_trigger = true;
        }
        Some(jvm)
    }

    fn trigger_name(&self) -> String {
        format!(".attach_pid{}", self.inner_pid)
    }

    /// Opens the JVM's `/tmp`. No link in the container leads out of it.
    fn open_tmp(&self) -> Option<OwnedFd> {
        let root = File::open(format!("/proc/{}/root", self.pid.as_raw_pid())).ok()?;
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        openat2(root, "tmp", flags, Mode::empty(), resolve).ok()
    }

    fn open_socket(&self, tmp: &OwnedFd) -> Option<OwnedFd> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        openat(tmp, format!(".java_pid{}", self.inner_pid), flags, Mode::empty()).ok()
    }

    /// Runs `action` with the JVM's user and group, because it trusts no other.
    fn as_its_user<T: Send>(&self, action: impl FnOnce() -> Option<T> + Send) -> Option<T> {
        if self.uid == geteuid() {
            return action();
        }

        let switched = || {
            rustix::thread::set_thread_groups(&[]).ok()?;
            rustix::thread::set_thread_res_gid(self.gid, self.gid, self.gid).ok()?;
            rustix::thread::set_thread_res_uid(self.uid, self.uid, self.uid).ok()?;
            action()
        };
        // The thread ends as that user, so that nothing else can run with its rights by mistake.
        std::thread::scope(|scope| {
            std::thread::Builder::new().spawn_scoped(scope, switched).ok()?.join().ok()?
        })
    }

    fn connect(&self, file: &OwnedFd) -> Option<UnixStream> {
        let address = SocketAddrUnix::new(format!("/proc/self/fd/{}", file.as_raw_fd())).ok()?;
        let socket = self.as_its_user(|| {
            let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
            let socket =
                rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)
                    .ok()?;
            rustix::net::connect(&socket, &address).ok().map(|()| socket)
        })?;

        let listener = rustix::net::sockopt::socket_peercred(&socket).ok()?;
        let stream = UnixStream::from(socket);
        stream.set_nonblocking(false).ok()?;
        (listener.pid == self.pid).then_some(stream)
    }

    fn dump(&self, file: &OwnedFd) -> Option<String> {
        let deadline = Instant::now() + DUMP_TIMEOUT;
        let mut stream = self.connect(file)?;
        stream.write_all(DUMP_REQUEST).ok()?;

        let mut response = Vec::new();
        let mut buffer = [0; 32 << 10];
        while response.len() < DUMP_BYTES_MAX {
            stream.set_read_timeout(Some(deadline.checked_duration_since(Instant::now())?)).ok()?;
            match stream.read(&mut buffer).ok()? {
                0 => break,
                length => response.extend(&buffer[..length]),
            }
        }

        // The response begins with an exit code.
        Some(String::from_utf8_lossy(response.strip_prefix(b"0\n")?).into_owned())
    }

    /// Returns whether a thread may be elsewhere than `stacks` say. The JVM's own threads, which have no
    /// frames, never rest.
    pub fn has_moved(process: &Process, stacks: &Stacks) -> bool {
        let has_frames = |tid| stacks.get(tid).is_none_or(|stack| !stack.frames.is_empty());
        process.threads.iter().any(|(tid, thread)| thread.has_run && has_frames(tid))
    }

    /// Returns the stacks, and how long the JVM has worked on them.
    pub fn stacks(&mut self, pid: i32, process: &mut Process) -> (Option<Stacks>, Duration) {
        let is_stopped = process.threads.values().any(|thread| matches!(thread.letter, 'T' | 't'));
        let tmp = self.open_tmp().filter(|_| !is_stopped && Instant::now() >= self.paused_until);
        let Some((file, tmp)) = tmp.and_then(|tmp| Some((self.open_socket(&tmp)?, tmp))) else {
            return (None, Duration::ZERO);
        };

        if std::mem::take(&mut self.has_trigger) {
            // A file that stays does no harm.
            let _ = unlinkat(&tmp, self.trigger_name(), AtFlags::empty());
        }

        let began = Instant::now();
        let Some(dump) = self.dump(&file) else {
            self.paused_until = Instant::now() + FAILURE_PAUSE;
            return (None, Duration::ZERO);
        };
        let pause = began.elapsed();

        let mut dumped = hotspot::parse_dump(&dump);
        let ids = process.outer_ids(pid).into_iter();
        let stacks = ids.map(|(inner, tid)| (tid, dumped.remove(&inner).unwrap_or_default()));
        (Some(stacks.collect()), pause)
    }
}
