//! The memory budget that large requests of all APIs share.
//!
//! A request reserves its estimated memory before it allocates, and is refused if the reservations
//! would exceed half of the node's memory. The other half is for caches, series and small requests.

use bytes::Bytes;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Bytes of each request that are not counted, so that large requests cannot starve small ones.
const UNCOUNTED_BYTES: usize = 4 << 20;
/// A reservation grows in steps of this size, so that most charges touch no shared state.
const STEP_BYTES: usize = 1 << 20;
/// How long the capacity is cached. A container's limit can change while the node runs.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// The bounds of the cache's default size.
const CACHE_BYTES: (u64, u64) = (64 << 20, 16 << 30);

static NODE: Pool = Pool { used: AtomicUsize::new(0), capacity: node_capacity };

struct Pool {
    used: AtomicUsize,
    capacity: fn() -> usize,
}

/// The error for a request that does not fit into the budget.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Exhausted {
    /// The whole budget in bytes.
    pub capacity: usize,
    /// Whether other requests held the missing memory, so that a retry may succeed.
    pub retryable: bool,
}

impl fmt::Display for Exhausted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let advice = if self.retryable {
            "other requests are using it, so try again"
        } else {
            "make the request smaller, or give the node more memory"
        };
        let mib = self.capacity >> 20;
        write!(f, "the memory budget for requests ({mib} MiB, half of the node's memory) ")?;
        write!(f, "is exceeded: {advice}")
    }
}

impl std::error::Error for Exhausted {}

/// One request's share of the budget, which is returned on drop.
pub struct Reservation {
    pool: &'static Pool,
    bytes: usize,
    /// The part of the pool that this reservation holds.
    pool_bytes: usize,
    refusal: Option<Exhausted>,
}

impl Default for Reservation {
    fn default() -> Reservation {
        Reservation::for_pool(&NODE)
    }
}

impl Reservation {
    fn for_pool(pool: &'static Pool) -> Reservation {
        Reservation { pool, bytes: 0, pool_bytes: 0, refusal: None }
    }

    /// Returns the bytes reserved so far.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the error of the first charge that failed.
    pub fn refusal(&self) -> Option<Exhausted> {
        self.refusal
    }

    /// Returns how many more bytes could be reserved now.
    pub fn available(&self) -> usize {
        let unused = (self.pool.capacity)().saturating_sub(self.pool.used.load(Relaxed));
        (unused + self.pool_bytes + UNCOUNTED_BYTES).saturating_sub(self.bytes)
    }

    /// Reserves more bytes. After one failure, every later charge fails too.
    pub fn grow(&mut self, bytes: usize) -> Result<(), Exhausted> {
        self.grow_to(self.bytes.saturating_add(bytes))
    }

    /// Like [`Reservation::grow`], but takes the total, and does nothing if that much is reserved.
    pub fn grow_to(&mut self, total: usize) -> Result<(), Exhausted> {
        if let Some(refusal) = self.refusal {
            return Err(refusal);
        }
        let missing = total.saturating_sub(UNCOUNTED_BYTES + self.pool_bytes);
        if missing > 0 && self.take(missing, missing.max(STEP_BYTES)) == 0 {
            return Err(self.refuse(total));
        }
        self.bytes = self.bytes.max(total);
        Ok(())
    }

    /// Reserves as many of `bytes` as are available, and returns their number.
    pub fn grow_at_most(&mut self, bytes: usize) -> usize {
        let missing =
            self.bytes.saturating_add(bytes).saturating_sub(UNCOUNTED_BYTES + self.pool_bytes);
        if missing > 0 {
            self.take(0, missing);
        }
        let granted = bytes.min(UNCOUNTED_BYTES + self.pool_bytes - self.bytes);
        self.bytes += granted;
        granted
    }

    /// Returns everything above `total` to the budget.
    pub fn shrink_to(&mut self, total: usize) {
        self.bytes = self.bytes.min(total);
        let surplus = self.pool_bytes - self.bytes.saturating_sub(UNCOUNTED_BYTES);
        if surplus > 0 {
            self.pool.used.fetch_sub(surplus, Relaxed);
            self.pool_bytes -= surplus;
        }
    }

    /// Records that a request for at least `total` bytes was refused, and returns the error.
    pub fn refuse(&mut self, total: usize) -> Exhausted {
        let capacity = (self.pool.capacity)();
        let retryable = total.saturating_sub(UNCOUNTED_BYTES) <= capacity;
        *self.refusal.get_or_insert(Exhausted { capacity, retryable })
    }

    /// Takes between `min` and `max` bytes from the pool, or none, and returns their number.
    fn take(&mut self, min: usize, max: usize) -> usize {
        let capacity = (self.pool.capacity)();
        let mut used = self.pool.used.load(Relaxed);
        loop {
            let granted = capacity.saturating_sub(used).min(max);
            if granted < min {
                return 0;
            }
            match self.pool.used.compare_exchange(used, used + granted, Relaxed, Relaxed) {
                Ok(_) => {
                    self.pool_bytes += granted;
                    return granted;
                }
                Err(now) => used = now,
            }
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

struct Counted {
    body: Bytes,
    _reservation: Reservation,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.body
    }
}

/// Counts a finished response against the budget until it is sent, however slowly its client reads.
pub fn count_until_sent(body: Bytes) -> Bytes {
    charge_to_pool(&NODE, body)
}

fn charge_to_pool(pool: &'static Pool, body: Bytes) -> Bytes {
    let pool_bytes = body.len().saturating_sub(UNCOUNTED_BYTES);
    if pool_bytes == 0 {
        return body;
    }
    // The memory is allocated already, so it counts even beyond the capacity.
    pool.used.fetch_add(pool_bytes, Relaxed);
    let reservation = Reservation { pool, bytes: body.len(), pool_bytes, refusal: None };
    Bytes::from_owner(Counted { body, _reservation: reservation })
}

/// Returns the default size of the store's cache, which fills only with keys that are read.
pub fn default_cache_bytes() -> u64 {
    (node_capacity() as u64 / 4).clamp(CACHE_BYTES.0, CACHE_BYTES.1)
}

fn node_capacity() -> usize {
    static KNOWN: Mutex<Option<(Instant, usize)>> = Mutex::new(None);
    let mut cache = KNOWN.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some((_, capacity)) = cache.filter(|(time, _)| time.elapsed() < REFRESH_INTERVAL) {
        return capacity;
    }
    let capacity = node_memory(|path| std::fs::read_to_string(path).unwrap_or_default()) / 2;
    *cache = Some((Instant::now(), capacity));
    capacity
}

/// Returns the least of the control groups' limits, the address-space limit and the machine's
/// memory. `read` returns a file's text, which is empty if the file is missing.
fn node_memory(read: impl Fn(&Path) -> String) -> usize {
    let number_after = |file: &str, name: &str| {
        let text = read(Path::new(file));
        let line = text.lines().find_map(|line| line.strip_prefix(name))?;
        line.split_whitespace().next()?.parse::<usize>().ok()
    };
    let machine = crate::machine::meminfo_bytes(&read(Path::new("/proc/meminfo")), "MemTotal:");
    let machine = machine.and_then(|bytes| usize::try_from(bytes).ok());
    let address_space = number_after("/proc/self/limits", "Max address space");
    let files = limit_files(&read(Path::new("/proc/self/cgroup")));
    let groups = files.iter().filter_map(|file| read(file).trim().parse::<usize>().ok());
    groups.chain(machine).chain(address_space).min().unwrap_or(usize::MAX)
}

/// Lists the files that can limit memory: those of the process's control group and its ancestors.
fn limit_files(memberships: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for line in memberships.lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(group)) = (fields.next(), fields.next()) else { continue };
        let (root, name) = match controllers {
            "" => ("/sys/fs/cgroup", "memory.max"),
            _ if controllers.split(',').any(|controller| controller == "memory") => {
                ("/sys/fs/cgroup/memory", "memory.limit_in_bytes")
            }
            _ => continue,
        };
        let groups = Path::new(group.trim_start_matches('/')).ancestors();
        files.extend(groups.map(|group| Path::new(root).join(group).join(name)));
    }
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn requests_share_the_budget_and_small_ones_always_fit() {
        static POOL: Pool = Pool { used: AtomicUsize::new(0), capacity: || 100 * MIB };
        let refusal = |retryable| Err(Exhausted { capacity: 100 * MIB, retryable });
        let grow = |bytes| Reservation::for_pool(&POOL).grow(bytes);
        assert_eq!(grow(100 * MIB + UNCOUNTED_BYTES + 1), refusal(false));
        let mut first = Reservation::for_pool(&POOL);
        assert_eq!(first.grow_at_most(usize::MAX), 100 * MIB + UNCOUNTED_BYTES);
        assert_eq!((first.available(), grow(UNCOUNTED_BYTES)), (0, Ok(())));

        let mut second = Reservation::for_pool(&POOL);
        assert_eq!(second.grow(UNCOUNTED_BYTES + 1), refusal(true));
        first.shrink_to(50 * MIB);
        assert_eq!(grow(50 * MIB), Ok(()));
        assert_eq!(second.grow(0), refusal(true), "a refusal is final");
        drop(first);
        assert_eq!(POOL.used.load(Relaxed), 0);
    }

    #[test]
    fn response_stays_charged_until_last_slice_is_dropped() {
        static POOL: Pool = Pool { used: AtomicUsize::new(0), capacity: || MIB };
        let piece = charge_to_pool(&POOL, vec![0; UNCOUNTED_BYTES + 7].into()).slice(..1);
        assert_eq!(POOL.used.load(Relaxed), 7);
        drop(piece);
        assert_eq!(POOL.used.load(Relaxed), 0);
    }

    #[test]
    fn node_memory_is_the_lowest_limit() {
        let memory = |more: &[(&str, &str)]| {
            let machine = [("/proc/meminfo", "MemTotal:   8 kB\n")];
            node_memory(|path| {
                let file = machine.iter().chain(more).find(|(name, _)| Path::new(name) == path);
                file.map_or("", |(_, text)| *text).to_owned()
            })
        };
        let limits = "/proc/self/limits";
        assert_eq!(memory(&[(limits, "Max address space  unlimited  unlimited  bytes")]), 8_192);
        assert_eq!(memory(&[(limits, "Max address space  4000  unlimited  bytes")]), 4_000);
        let version2 = [
            ("/proc/self/cgroup", "0::/a/b\n"),
            ("/sys/fs/cgroup/a/b/memory.max", "max\n"),
            ("/sys/fs/cgroup/a/memory.max", "3000\n"),
        ];
        assert_eq!(memory(&version2), 3_000);
        // A container sees its own group at the root.
        let version1 = [
            ("/proc/self/cgroup", "5:cpu:/x\n4:memory:/docker/1\n"),
            ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "2000\n"),
        ];
        assert_eq!(memory(&version1), 2_000);
    }
}
