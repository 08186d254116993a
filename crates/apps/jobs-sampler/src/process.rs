//! Reads the threads and the descriptors of one process.

use crate::proc::{self, ProcessMemory};
use std::collections::BTreeMap;
use synod_jobs_samples::php::Memory;
use synod_jobs_samples::{Call, Descriptor, Syscall};

/// Maximum threads and descriptors that are read of one process.
const THREADS_MAX: usize = 2_048;
const FILES_MAX: usize = 2_048;
/// A thread that polls more descriptors waits for work.
const POLLED_MAX: u64 = 4;

/// An open descriptor.
pub enum Link {
    Socket { fd: i32, inode: u32 },
    Other(Descriptor),
}

impl Link {
    fn read(pid: i32, fd: i32) -> Option<Link> {
        let link = std::fs::read_link(format!("/proc/{pid}/fd/{fd}")).ok()?;
        let link = link.to_string_lossy();

        if let Some(inode) = link.strip_prefix("socket:[") {
            return Some(Link::Socket { fd, inode: inode.strip_suffix(']')?.parse().ok()? });
        }
        Some(Link::Other(match &*link {
            pipe if pipe.starts_with("pipe:") => Descriptor::Pipe,
            terminal if terminal.starts_with("/dev/pts/") => Descriptor::Pipe,
            path if path.starts_with('/') => Descriptor::File(path.to_owned()),
            _ => Descriptor::Events,
        }))
    }
}

/// A thread, as of the last look.
#[derive(Default)]
pub struct ThreadReading {
    /// The scheduler's counters, which change whenever the thread runs.
    counters: String,
    /// Whether it has run since the look before.
    pub has_run: bool,
    /// Its ID in its own PID namespace, once a runtime has needed that.
    pub inner_id: Option<i32>,
    pub name: String,
    pub letter: char,
    pub syscall: Syscall,
    pub links: Vec<Link>,
}

/// Returns the descriptors for which a call waits.
fn awaited(pid: i32, call: Call) -> Option<Vec<i32>> {
    match call {
        Call::Read { fd } | Call::Write { fd } | Call::LockFile { fd } => Some(vec![fd]),
        Call::Poll { array, count } if count <= POLLED_MAX => {
            let memory = ProcessMemory::open(pid)?;
            // Each entry has 8 bytes, and begins with the descriptor.
            (0..count).map(|index| Some(memory.word(array, 8 * index)? as i32)).collect()
        }
        _ => None,
    }
}

impl ThreadReading {
    fn refresh(&mut self, pid: i32, tid: i32, is_thorough: bool) -> Option<()> {
        let file = |name: &str| proc::read_short(format!("/proc/{pid}/task/{tid}/{name}"));

        // Some kernels keep no counters.
        let counters = file("schedstat").filter(|text| !text.starts_with("0 ")).unwrap_or_default();
        self.has_run = counters.is_empty() || counters != self.counters;
        self.counters = counters;

        // A thread that has not run is where it was, although it may now wait for a CPU.
        if !self.has_run && !is_thorough {
            return Some(());
        }

        let stat = file("stat")?;
        let (name, rest) = stat.split_once('(')?.1.rsplit_once(") ")?;
        self.name = name.to_owned();
        self.letter = rest.chars().next().filter(|letter| !matches!(letter, 'Z' | 'X'))?;

        self.syscall = match file("syscall") {
            Some(line) => Syscall::parse(&line)?,
            None => Syscall::from_kernel_function(&file("wchan")?),
        };
        let fds = awaited(pid, self.syscall.call).into_iter().flatten();
        self.links = fds.filter_map(|fd| Link::read(pid, fd)).collect();
        Some(())
    }
}

#[derive(Default)]
pub struct Process {
    pub name: String,
    pub threads: BTreeMap<i32, ThreadReading>,
    /// A descriptor of each of its sockets, by inode.
    pub sockets: BTreeMap<u32, i32>,
}

impl Process {
    pub fn refresh(&mut self, pid: i32, is_thorough: bool) {
        let mut earlier = std::mem::take(&mut self.threads);
        for tid in proc::numbers_in(format!("/proc/{pid}/task")).take(THREADS_MAX) {
            let mut thread = earlier.remove(&tid).unwrap_or_default();
            if thread.refresh(pid, tid, is_thorough).is_some() {
                self.threads.insert(tid, thread);
            }
        }

        if let Some(main) = self.threads.get(&pid) {
            self.name.clone_from(&main.name);
        }
        if !self.has_run() {
            return;
        }

        let fds = proc::numbers_in(format!("/proc/{pid}/fd")).take(FILES_MAX);
        let opened = Vec::from_iter(fds.filter_map(|fd| Link::read(pid, fd)));
        let awaited = self.threads.values().flat_map(|thread| &thread.links);

        self.sockets.clear();
        for link in opened.iter().chain(awaited) {
            if let Link::Socket { fd, inode } = link {
                self.sockets.insert(*inode, *fd);
            }
        }
    }

    pub fn has_run(&self) -> bool {
        self.threads.values().any(|thread| thread.has_run)
    }

    /// Returns the IDs of its threads, by their IDs in its own PID namespace.
    pub fn outer_ids(&mut self, pid: i32) -> BTreeMap<i32, i32> {
        let ids = self.threads.iter_mut().filter_map(|(tid, thread)| {
            thread.inner_id = thread.inner_id.or_else(|| proc::inner_id(pid, *tid));
            Some((thread.inner_id?, *tid))
        });
        ids.collect()
    }
}
