//! Machine statistics from the kernel. Unavailable values are omitted.

use procfs_core::FromRead;
use procfs_core::process::Stat;
use std::path::Path;

/// The total time that tasks stalled on a resource (the kernel's pressure stall information).
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Pressure {
    /// `cpu`, `memory` or `io`.
    pub resource: &'static str,
    /// `some` if at least one task stalled, `full` if all did.
    pub kind: &'static str,
    /// The total stall time in seconds.
    pub seconds: f64,
}

/// A sample of the machine's resource usage.
#[derive(Clone, Default, Debug)]
pub struct MachineStats {
    /// Stall times by resource.
    pub pressures: Vec<Pressure>,
    /// Total and available memory in bytes.
    pub memory: Option<(u64, u64)>,
    /// The one-minute load average.
    pub load: Option<f64>,
    /// Total and free bytes of the data disk.
    pub disk: Option<(u64, u64)>,
    /// Logical cores.
    pub cores: usize,
}

/// Samples the machine. Reads a few small files, which takes tens of microseconds.
pub fn read(data_dir: &Path) -> MachineStats {
    let mut pressures = Vec::new();
    for resource in ["cpu", "memory", "io"] {
        let text = std::fs::read_to_string(format!("/proc/pressure/{resource}"));
        for line in text.unwrap_or_default().lines() {
            pressures.extend(parse_pressure(resource, line));
        }
    }
    let memory = std::fs::read_to_string("/proc/meminfo").ok();
    let load = std::fs::read_to_string("/proc/loadavg").ok();
    MachineStats {
        pressures,
        memory: memory.and_then(|text| {
            Some((meminfo_bytes(&text, "MemTotal:")?, meminfo_bytes(&text, "MemAvailable:")?))
        }),
        load: load.and_then(|text| text.split_whitespace().next()?.parse().ok()),
        disk: disk(data_dir),
        cores: std::thread::available_parallelism().map_or(1, usize::from),
    }
}

/// Returns the total and free bytes of the file system that contains `path`.
pub fn disk(path: &Path) -> Option<(u64, u64)> {
    let disk = rustix::fs::statvfs(path).ok()?;
    Some((disk.f_blocks * disk.f_frsize, disk.f_bavail * disk.f_frsize))
}

/// Returns the total and free inodes of the file system that contains `path`, or `None` if they are
/// unknown or unlimited.
pub fn inodes(path: &Path) -> Option<(u64, u64)> {
    let disk = rustix::fs::statvfs(path).ok()?;
    (disk.f_files > 0).then_some((disk.f_files, disk.f_favail))
}

/// Returns this process's CPU seconds and resident bytes, or `None` if `/proc` is unavailable.
pub fn process_usage() -> Option<(f64, u64)> {
    let stat = Stat::from_file("/proc/self/stat").ok()?;
    let seconds = (stat.utime + stat.stime) as f64 / rustix::param::clock_ticks_per_second() as f64;
    Some((seconds, stat.rss * rustix::param::page_size() as u64))
}

/// Returns this process's number of open file descriptors and its limit. Since Linux 6.2, the
/// directory's size gives the count. Listing 10,000 descriptors once a second would cost 1% of a
/// core.
pub fn file_descriptors() -> Option<(u64, u64)> {
    let dir = Path::new("/proc/self/fd");
    let open = match dir.metadata().ok()?.len() {
        0 => dir.read_dir().ok()?.count() as u64,
        count => count,
    };
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    Some((open, limit.current.unwrap_or(u64::MAX)))
}

/// Parses a line such as `some avg10=0.00 avg60=0.00 avg300=0.00 total=1234`, whose total is in
/// microseconds.
fn parse_pressure(resource: &'static str, line: &str) -> Option<Pressure> {
    let kind = ["some", "full"].into_iter().find(|kind| line.starts_with(kind))?;
    let total = procfs_core::parse_pressure_record(line).ok()?.total;
    Some(Pressure { resource, kind, seconds: total as f64 / 1e6 })
}

/// Reads one line, because `procfs_core::Meminfo` refuses a file that lacks any of sixteen others.
pub(crate) fn meminfo_bytes(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find_map(|l| l.strip_prefix(name))?;
    Some(line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()? * 1_024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_pressure_and_memory_statistics_are_parsed() {
        let line = "full avg10=1.00 avg60=0.50 avg300=0.10 total=2500000";
        assert_eq!(
            parse_pressure("io", line),
            Some(Pressure { resource: "io", kind: "full", seconds: 2.5 })
        );
        assert_eq!(parse_pressure("io", "none total=1"), None);
        assert_eq!(
            meminfo_bytes("MemFree: 1 kB\nMemTotal:       16 kB\n", "MemTotal:"),
            Some(16 << 10)
        );
        let machine = read(Path::new("."));
        assert!(machine.disk.is_some_and(|(all, free)| free <= all));
    }
}
