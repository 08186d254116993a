//! Finds the job whose task has opened a connection from this machine.
//!
//! The kernel maps the connection to its socket's inode, and `/proc` shows which shim, or
//! descendant of one, holds that socket. The search is slow compared with a request, so it has a
//! budget of CPU time, and requests beyond the budget have no caller.
//!
//! To learn that a client is no task, all processes of all tasks must be searched. That search has
//! a budget of its own, so that such clients leave the other budget to the known callers.

use crate::sockets;
use procfs_core::FromRead;
use procfs_core::process::Stat;
use rustix::time::{ClockId, clock_gettime};
use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::{Mutex, Semaphore};

/// Each kind of search may use at most `1 / BUDGET_DIVISOR` of the elapsed time.
const BUDGET_DIVISOR: u64 = 50;
/// How much unused time counts towards the budget, in microseconds.
const BUDGET_WINDOW_US: u64 = 10_000_000;
/// What a search costs beyond its own thread's CPU time: waking that thread, and being woken by it.
const HANDOFF_US: u64 = 40;
/// Maximum connections that wait for a search, so that a burst of connections is not delayed.
const QUEUE_MAX: usize = 16;
/// Minimum time between two listings of the machine's processes, and the same as a multiple of a
/// listing's CPU time. Clients that are no tasks thus leave most of the budget to those that are.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
const SCAN_INTERVAL_FACTOR: u32 = 200;
/// The number of file descriptors that are tried first, because they held earlier connections.
const RECENT_MAX: usize = 32;
/// The number of processes that are tried next, for the same reason.
const KNOWN_CALLERS_MAX: usize = 32;
/// The process name of a shim. Its working directory is named `JOB.TASK.TOKEN`.
const SHIM_NAME: &str = "job-keeper";

/// A TCP connection whose two ends are on this machine.
#[derive(Clone, Copy)]
struct LocalConnection {
    client: SocketAddr,
    server: SocketAddr,
    accepted: Instant,
}

/// The caller of a client connection.
#[derive(Default)]
pub struct CallerSlot {
    connection: OnceLock<LocalConnection>,
    /// The job's name, or an empty string if no task holds the connection.
    job: OnceLock<String>,
    /// The earliest time of the next search, on the clock of [`Budget::now_us`].
    next_search_us: AtomicU64,
}

impl CallerSlot {
    /// Enables caller lookup for the connection, if its client is on this machine.
    pub fn set_addresses(&self, client: SocketAddr, server: SocketAddr) {
        let canonical =
            |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
        let client = canonical(client);
        let server = canonical(server);
        if client.ip().is_loopback() || client.ip() == server.ip() {
            let accepted = Instant::now();
            let _ = self.connection.set(LocalConnection { client, server, accepted });
        }
    }
}

/// A share of a core.
struct Budget {
    started: Instant,
    /// The time at which the budget allows the next search, on the clock of [`Budget::now_us`].
    next_search_us: AtomicU64,
}

impl Default for Budget {
    fn default() -> Budget {
        Budget { started: Instant::now(), next_search_us: AtomicU64::new(0) }
    }
}

impl Budget {
    /// Returns the time in microseconds, offset so that the budget is initially full.
    fn now_us(&self) -> u64 {
        BUDGET_WINDOW_US + self.started.elapsed().as_micros() as u64
    }

    fn is_left(&self) -> bool {
        self.next_search_us.load(Relaxed) <= self.now_us()
    }

    fn spend<T>(&self, work: impl FnOnce() -> T) -> T {
        let (result, cost) = with_cpu_time(work);
        self.charge(cost.as_micros() as u64);
        result
    }

    fn charge(&self, cost_us: u64) {
        self.next_search_us.fetch_max(self.now_us() - BUDGET_WINDOW_US, Relaxed);
        self.next_search_us.fetch_add(cost_us * BUDGET_DIVISOR, Relaxed);
    }
}

/// Finds the callers of a server's connections.
pub struct Callers {
    /// For the search among known callers.
    budget: Arc<Budget>,
    queue: Semaphore,
    tasks: Arc<Mutex<TaskProcesses>>,
}

impl Default for Callers {
    fn default() -> Callers {
        Callers { budget: Arc::default(), queue: Semaphore::new(QUEUE_MAX), tasks: Arc::default() }
    }
}

impl Callers {
    /// Returns the calling job, or an empty string. If the search cannot run yet, or cannot tell
    /// yet, a later request on the same connection retries it.
    pub async fn identify<'a>(&self, slot: &'a CallerSlot) -> &'a str {
        if let (None, Some(connection)) = (slot.job.get(), slot.connection.get())
            && self.is_due(slot)
            // Boxed so that other requests do not pay for this future.
            && let Some(job) = Box::pin(self.search(slot, *connection)).await
        {
            let _ = slot.job.set(job);
        }
        slot.job.get().map_or("", String::as_str)
    }

    fn is_due(&self, slot: &CallerSlot) -> bool {
        let next_search_us = self.budget.next_search_us.load(Relaxed);
        next_search_us.max(slot.next_search_us.load(Relaxed)) <= self.budget.now_us()
    }

    async fn search(&self, slot: &CallerSlot, connection: LocalConnection) -> Option<String> {
        let _place = self.queue.try_acquire().ok()?;
        // Only a new listing can change the answer, so a busy connection must not ask for each request.
        let retry_us = self.budget.now_us() + SCAN_INTERVAL.as_micros() as u64;
        slot.next_search_us.store(retry_us, Relaxed);
        self.budget.charge(HANDOFF_US);

        let mut tasks = self.tasks.clone().lock_owned().await;
        let budget = self.budget.clone();
        synod_task::spawn_blocking(move || tasks.owner_of(connection, &budget)).await.ok()?
    }
}

/// Measures CPU time, because on a busy machine most of the elapsed time is spent waiting.
fn with_cpu_time<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let now = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
    let started = now();
    let result = work();
    (result, now().saturating_sub(started))
}

/// A process ID with its job.
type TaskProcess = (u32, String);

/// The processes of this machine's tasks.
#[derive(Default)]
struct TaskProcesses {
    all: Vec<TaskProcess>,
    /// Those that held the latest connections, the latest first.
    known_callers: Vec<TaskProcess>,
    /// The descriptors of the latest connections. A process gets the lowest free number, so its
    /// next connection usually has the same one.
    recent: Vec<(PathBuf, TaskProcess)>,
    /// The start and the CPU time of the last listing.
    last_scan: Option<(Instant, Duration)>,
    /// For the search among all processes.
    budget: Arc<Budget>,
}

fn links_to(path: &Path, link: &str) -> bool {
    fs::read_link(path).is_ok_and(|to| to.as_os_str() == link)
}

fn find_descriptor(processes: &[TaskProcess], link: &str) -> Option<(PathBuf, TaskProcess)> {
    processes.iter().find_map(|process| {
        let files = fs::read_dir(format!("/proc/{}/fd", process.0)).ok()?.flatten();
        Some((files.map(|file| file.path()).find(|path| links_to(path, link))?, process.clone()))
    })
}

impl TaskProcesses {
    /// Returns the job, an empty string if no task holds the connection, or `None` if it is too
    /// early to tell.
    fn owner_of(&mut self, connection: LocalConnection, budget: &Budget) -> Option<String> {
        let Some(socket) = budget.spend(|| sockets::find(connection.client, connection.server))
        else {
            return Some(String::new());
        };
        let link = format!("socket:[{}]", socket.inode);
        let own_budget = self.budget.clone();
        match budget.spend(|| self.search_known(&link)) {
            None if own_budget.is_left() => {
                own_budget.spend(|| self.search_all(&link, connection.accepted))
            }
            found => found,
        }
    }

    fn search_known(&mut self, link: &str) -> Option<String> {
        let found = match self.recent.iter().position(|(path, _)| links_to(path, link)) {
            Some(index) => self.recent.remove(index),
            None => find_descriptor(&self.known_callers, link)?,
        };
        Some(self.remember(found))
    }

    fn search_all(&mut self, link: &str, accepted: Instant) -> Option<String> {
        let mut found = find_descriptor(&self.all, link);
        if found.is_none() && self.last_scan.is_none_or(|(time, _)| time <= accepted) {
            let interval = |cost| SCAN_INTERVAL.max(cost * SCAN_INTERVAL_FACTOR);
            if self.last_scan.is_some_and(|(time, cost)| time.elapsed() < interval(cost)) {
                return None;
            }
            let (started, (all, cost)) = (Instant::now(), with_cpu_time(scan));
            // A process ID may have gone to another job.
            self.known_callers.retain(|process| all.contains(process));
            self.recent.retain(|(_, process)| all.contains(process));
            found = find_descriptor(&all, link);
            (self.all, self.last_scan) = (all, Some((started, cost)));
        }
        Some(found.map(|found| self.remember(found)).unwrap_or_default())
    }

    /// Returns the job.
    fn remember(&mut self, (path, process): (PathBuf, TaskProcess)) -> String {
        self.known_callers.retain(|known| *known != process);
        self.known_callers.truncate(KNOWN_CALLERS_MAX - 1);
        self.known_callers.insert(0, process.clone());
        self.recent.truncate(RECENT_MAX - 1);
        self.recent.insert(0, (path, process.clone()));
        process.1
    }
}

/// Lists the shims, which carry their containers' connections, and those of their descendants that
/// are in this network namespace.
fn scan() -> Vec<TaskProcess> {
    let mut children = BTreeMap::<u32, Vec<u32>>::new();
    let mut pending = Vec::new();
    for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse::<u32>().ok()) else {
            continue;
        };
        let Ok(stat) = Stat::from_file(entry.path().join("stat")) else { continue };
        children.entry(stat.ppid.cast_unsigned()).or_default().push(pid);
        if stat.comm == SHIM_NAME {
            pending.extend(job_of_shim(pid).map(|job| (pid, job)));
        }
    }
    let mut callers = Vec::new();
    while let Some((pid, job)) = pending.pop() {
        let own = children.remove(&pid).unwrap_or_default();
        pending.extend(own.into_iter().map(|child| (child, job.clone())));
        callers.push((pid, job));
    }
    let namespace = |pid: u32| fs::read_link(format!("/proc/{pid}/ns/net")).ok();
    let own = fs::read_link("/proc/self/ns/net").ok();
    callers.retain(|(pid, _)| namespace(*pid) == own);
    callers
}

fn job_of_shim(pid: u32) -> Option<String> {
    let dir = fs::read_link(format!("/proc/{pid}/cwd")).ok()?;
    let mut parts = dir.file_name()?.to_str()?.rsplitn(3, '.');
    let is_task_dir = parts.by_ref().take(2).all(|number| number.parse::<u64>().is_ok());
    parts.next().filter(|_| is_task_dir).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    fn connect(listener: &TcpListener) -> (TcpStream, LocalConnection) {
        let server = listener.local_addr().unwrap();
        let stream = TcpStream::connect(server).unwrap();
        let client = stream.local_addr().unwrap();
        (stream, LocalConnection { client, server, accepted: Instant::now() })
    }

    #[test]
    fn connection_is_traced_to_the_process_that_holds_it() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let budget = Budget::default();
        let (_stream, connection) = connect(&listener);
        let all = vec![(u32::MAX, "gone".into()), (std::process::id(), "web".into())];
        let mut tasks = TaskProcesses { all, ..TaskProcesses::default() };
        assert_eq!(tasks.owner_of(connection, &budget).as_deref(), Some("web"));
        assert_eq!(TaskProcesses::default().owner_of(connection, &budget).as_deref(), Some(""));
    }

    #[test]
    fn waiting_costs_no_budget() {
        let budget = Budget::default();
        let whole_budget = Duration::from_micros(BUDGET_WINDOW_US / BUDGET_DIVISOR);
        budget.spend(|| std::thread::sleep(2 * whole_budget));
        assert!(budget.is_left());
    }

    #[tokio::test]
    async fn inconclusive_search_is_not_repeated_for_each_request() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (_stream, connection) = connect(&listener);
        let slot = CallerSlot::default();
        slot.set_addresses(connection.client, connection.server);
        let callers = Callers::default();
        let own_budget = callers.tasks.lock().await.budget.clone();
        callers.tasks.lock().await.all = vec![(std::process::id(), "web".into())];

        own_budget.next_search_us.store(u64::MAX, Relaxed);
        let before_us = callers.budget.now_us();
        assert_eq!(callers.identify(&slot).await, "");
        let retry_us = slot.next_search_us.load(Relaxed);
        assert!(retry_us >= before_us + SCAN_INTERVAL.as_micros() as u64);

        own_budget.next_search_us.store(0, Relaxed);
        slot.next_search_us.store(u64::MAX, Relaxed);
        assert_eq!(callers.identify(&slot).await, "");

        slot.next_search_us.store(0, Relaxed);
        assert_eq!(callers.identify(&slot).await, "web");
    }

    #[test]
    fn known_caller_is_found_after_other_clients_have_spent_their_budget() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let budget = Budget::default();
        let ((_a, first), (_b, second)) = (connect(&listener), connect(&listener));
        let all = vec![(std::process::id(), "web".into())];
        let mut tasks = TaskProcesses { all, ..TaskProcesses::default() };
        tasks.budget.next_search_us.store(u64::MAX, Relaxed);
        assert_eq!(tasks.owner_of(first, &budget), None);
        tasks.budget = Arc::default();
        assert_eq!(tasks.owner_of(first, &budget).as_deref(), Some("web"));
        tasks.budget.next_search_us.store(u64::MAX, Relaxed);
        assert_eq!(tasks.owner_of(second, &budget).as_deref(), Some("web"));
    }
}
