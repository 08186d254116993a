//! Measures the CPU time and memory of local server processes through `/proc`.

use procfs_core::FromRead;
use procfs_core::process::Stat;
use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

const MEMORY_SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

/// The processes that listen on a set of endpoints.
pub struct ServerProcesses(BTreeSet<u32>);

impl ServerProcesses {
    /// Finds the local processes that listen on the ports of the `HOST:PORT` endpoints.
    pub fn find(endpoints: &[String]) -> ServerProcesses {
        let port = |e: &String| e.trim_end_matches('/').rsplit(':').next()?.parse().ok();
        let ports: BTreeSet<u16> = endpoints.iter().filter_map(port).collect();
        let sockets = listening_sockets(&ports);
        let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = processes.filter_map(|p| p.file_name().to_str()?.parse().ok());
        ServerProcesses(pids.filter(|pid| owns_any_socket(*pid, &sockets)).collect())
    }

    /// Returns the number of processes.
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Returns their total CPU time in seconds.
    pub fn cpu_s(&self) -> f64 {
        self.0.iter().map(|pid| cpu_seconds(*pid)).sum()
    }

    /// Returns their total anonymous memory in MiB, which excludes mapped files.
    pub fn memory_mib(&self) -> f64 {
        self.0.iter().map(|pid| anon_memory_mib(*pid)).sum()
    }

    /// Runs `work`, and returns its result with the peak growth of any one process's anonymous
    /// memory, in MiB.
    pub async fn peak_growth_mib<T>(&self, work: impl Future<Output = T>) -> (T, f64) {
        let before: Vec<f64> = self.0.iter().map(|pid| anon_memory_mib(*pid)).collect();
        let growth = || {
            let deltas =
                self.0.iter().zip(&before).map(|(pid, before)| anon_memory_mib(*pid) - before);
            deltas.fold(0.0, f64::max)
        };
        let mut work = std::pin::pin!(work);
        let mut peak = 0f64;
        loop {
            let done = tokio::time::timeout(MEMORY_SAMPLE_INTERVAL, &mut work).await;
            peak = peak.max(growth());
            if let Ok(result) = done {
                return (result, peak);
            }
        }
    }
}

/// Returns the sockets that listen on these ports, named as in `/proc/PID/fd` links.
fn listening_sockets(ports: &BTreeSet<u16>) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for table in ["/proc/net/tcp", "/proc/net/tcp6"] {
        for line in fs::read_to_string(table).unwrap_or_default().lines().skip(1) {
            let fields: Vec<&str> = line.split_whitespace().collect();
            let [_, local, _, state, .., inode] = &fields[..fields.len().min(10)] else { continue };
            let port = local.rsplit(':').next().and_then(|p| u16::from_str_radix(p, 16).ok());
            // State 0A is `TCP_LISTEN`.
            if *state == "0A" && port.is_some_and(|p| ports.contains(&p)) {
                found.insert(format!("socket:[{inode}]"));
            }
        }
    }
    found
}

fn owns_any_socket(pid: u32, sockets: &BTreeSet<String>) -> bool {
    let files = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    let mut links = files.filter_map(|f| fs::read_link(f.path()).ok());
    links.any(|l| l.to_str().is_some_and(|l| sockets.contains(l)))
}

fn cpu_seconds(pid: u32) -> f64 {
    let stat = Stat::from_file(format!("/proc/{pid}/stat"));
    // Clock ticks are hundredths of a second on Linux.
    stat.map_or(0.0, |stat| (stat.utime + stat.stime) as f64 / 100.0)
}

fn anon_memory_mib(pid: u32) -> f64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status.lines().find_map(|l| l.strip_prefix("RssAnon:")).unwrap_or("0");
    line.split_whitespace().next().and_then(|n| n.parse::<f64>().ok()).unwrap_or(0.0) / 1024.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listening_process_is_found_and_measured() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let found = ServerProcesses::find(&[address, "127.0.0.1:1".into()]);
        assert!(found.0.contains(&std::process::id()), "{:?}", found.0);
        assert!(found.memory_mib() > 0.0 && found.cpu_s() >= 0.0);
        assert_eq!(ServerProcesses::find(&["nowhere".into()]).count(), 0);
    }
}
