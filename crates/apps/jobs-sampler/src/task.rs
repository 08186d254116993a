//! Takes one look at a task.

use crate::proc;
use crate::process::{Link, Process};
use crate::protocol::{Report, Subject};
use crate::runtime::Runtime;
use crate::sockets::Sockets;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use synod_jobs_samples::{Activity, Descriptor, Stack, Thread};

const PROCESSES_MAX: usize = 256;
/// Maximum processes that one look attaches to.
const ATTACHES_MAX: usize = 8;

#[derive(Default)]
pub struct Task {
    processes: BTreeMap<i32, (Process, Runtime)>,
    sockets: Sockets,
}

fn parse_pids(text: Option<String>) -> Vec<i32> {
    text.iter()
        .flat_map(|text| text.split_whitespace())
        .filter_map(|pid| pid.parse().ok())
        .collect()
}

fn descendants(root: i32) -> BTreeSet<i32> {
    let mut found = BTreeSet::new();
    let mut pending = vec![root];
    while let Some(pid) = pending.pop().filter(|_| found.len() < PROCESSES_MAX) {
        for tid in proc::numbers_in(format!("/proc/{pid}/task")) {
            let children = parse_pids(proc::read(format!("/proc/{pid}/task/{tid}/children")));
            pending.extend(children.into_iter().filter(|child| found.insert(*child)));
        }
    }
    found
}

fn pids_of(subject: &Subject) -> impl Iterator<Item = i32> {
    let pids = match &subject.cgroup {
        Some(dir) => parse_pids(proc::read(dir.join("cgroup.procs"))).into_iter().collect(),
        None => descendants(subject.shim_pid),
    };
    pids.into_iter().filter(|pid| *pid != subject.shim_pid).take(PROCESSES_MAX)
}

impl Task {
    /// Returns what each thread and waiting socket does, and for how long asking may have paused the
    /// task.
    pub fn look(&mut self, subject: &Subject, is_thorough: bool) -> (Vec<Activity>, Duration) {
        let mut earlier = std::mem::take(&mut self.processes);
        let mut held = BTreeMap::new();
        let mut pause = Duration::ZERO;
        let mut attaches = 0;

        for pid in pids_of(subject) {
            let (mut process, mut runtime) = earlier.remove(&pid).unwrap_or_default();
            process.refresh(pid, is_thorough);
            pause += runtime.refresh(pid, &mut process);

            if runtime.is_attach_due(&process) && !subject.skips_runtimes && attaches < ATTACHES_MAX
            {
                attaches += 1;
                Report::Attaching { run: subject.run.clone() }.send();
                runtime.attach(pid, &process);
                Report::Attached.send();

                // The threads have moved on meanwhile.
                process.refresh(pid, is_thorough);
                pause += runtime.refresh(pid, &mut process);
            }

            held.extend(process.sockets.iter().map(|(inode, fd)| (*inode, (pid, *fd))));
            self.processes.insert(pid, (process, runtime));
        }

        self.sockets.refresh(&held, subject.bundle.as_deref());
        (self.activities(), pause)
    }

    fn activities(&self) -> Vec<Activity> {
        let describe = |link: &Link| match link {
            Link::Socket { inode, .. } => self.sockets.describe(*inode).cloned(),
            Link::Other(descriptor) => Some(descriptor.clone()),
        };

        let no_stack = Stack::default();
        let mut activities = Vec::new();
        let mut counted = BTreeSet::new();
        for (process, runtime) in self.processes.values() {
            for (tid, reading) in &process.threads {
                let descriptors = Vec::from_iter(reading.links.iter().filter_map(describe));
                let thread = Thread {
                    process: &process.name,
                    name: &reading.name,
                    letter: reading.letter,
                    call: reading.syscall.call,
                    descriptors: &descriptors,
                    stack: runtime.stacks.get(tid).unwrap_or(&no_stack),
                };
                counted.extend(thread.connection().map(|connection| connection.inode));
                activities.push(thread.activity());
            }
        }

        for (process, _) in self.processes.values() {
            for inode in process.sockets.keys() {
                if let Some(Descriptor::Outbound(connection)) = self.sockets.describe(*inode)
                    && connection.is_waiting
                    && counted.insert(*inode)
                {
                    activities.push(Activity::of_socket(&process.name, connection));
                }
            }
        }
        activities
    }

    /// Returns the number of processes whose runtime is known, but gives no stacks.
    pub fn skipped(&self) -> usize {
        self.processes.values().filter(|(_, runtime)| runtime.is_skipped()).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use std::net::{TcpListener, TcpStream, UdpSocket};
    use std::os::fd::OwnedFd;
    use std::process::{Command, Stdio};
    use synod_events::sample::{SOCKET_THREAD, State};

    #[test]
    fn waits_name_their_sockets_with_or_without_a_thread() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let mut asked = TcpStream::connect(address).unwrap();
        asked.write_all(b"?").unwrap();
        let datagrams = UdpSocket::bind("127.0.0.1:0").unwrap();
        datagrams.connect(address).unwrap();

        // The program reads from one socket, and only holds the other.
        let mut command = Command::new("cat");
        command.stdin(OwnedFd::from(datagrams)).stdout(OwnedFd::from(asked)).stderr(Stdio::null());
        let mut child = command.spawn().unwrap();

        let shim_pid = std::process::id() as i32;
        let subject = Subject { shim_pid, skips_runtimes: true, ..Subject::default() };
        let mut task = Task::default();
        let mut look = || {
            std::thread::sleep(Duration::from_millis(20));
            Vec::from_iter(task.look(&subject, false).0.into_iter().filter(|activity| {
                activity.state == State::Network
                    && activity.target.ends_with(&format!(":{}", address.port()))
            }))
        };
        let seen = (0..500).map(|_| look()).find(|waits| waits.len() == 2);
        child.kill().and_then(|()| child.wait()).unwrap();

        let threads = Vec::from_iter(seen.unwrap().into_iter().map(|activity| activity.thread));
        assert_eq!(threads, ["cat", SOCKET_THREAD]);
    }
}
