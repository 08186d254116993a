//! Detects the resources this machine can offer to tasks.

use crate::groups::Groups;
use crate::job::SERVICES;
use crate::machine_settings::OWN_ATTRIBUTES;
use crate::{Gpu, MachineSettings, Offer, now_ms};
use std::path::Path;
use std::time::Duration;
use tokio::process::Command;

/// Tenths of the memory and free disk space offered to tasks. The rest is for the node and the OS.
const TENTHS: u64 = 9;
/// The dynamic port range. It avoids Synod's own ports and lies below the ephemeral range.
const PORTS: (u16, u16) = (23_000, 26_999);
/// Timeout for querying the GPU driver.
const GPUS_WITHIN: Duration = Duration::from_secs(20);

fn total_memory() -> u64 {
    let text = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
    kib.unwrap_or(0) << 10
}

/// Returns the free disk space in the tasks' directory.
fn free_disk(folder: &Path) -> u64 {
    rustix::fs::statvfs(folder).map_or(0, |disk| disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// Returns the speed of the fastest active interface in bits per second. Virtual interfaces report
/// none.
fn bandwidth() -> u64 {
    let interfaces = std::fs::read_dir("/sys/class/net").into_iter().flatten().flatten();
    let speed = |folder: std::path::PathBuf| {
        let read = |file: &str| std::fs::read_to_string(folder.join(file)).ok();
        let up = read("operstate")?.trim() == "up";
        read("speed")?.trim().parse::<u64>().ok().filter(|_| up)
    };
    let fastest = interfaces.filter_map(|interface| speed(interface.path())).max();
    fastest.unwrap_or(0).saturating_mul(1_000_000)
}

/// Lists GPUs using `nvidia-smi`.
async fn gpus() -> Vec<Gpu> {
    let mut ask = Command::new("nvidia-smi");
    ask.args(["--query-gpu=uuid,name,memory.total", "--format=csv,noheader,nounits"]);
    ask.stdin(std::process::Stdio::null()).kill_on_drop(true);
    let told = match tokio::time::timeout(GPUS_WITHIN, ask.output()).await {
        Ok(Ok(told)) if told.status.success() => told,
        Ok(Err(e)) if e.kind() == std::io::ErrorKind::NotFound => return Vec::new(),
        _ => {
            tracing::warn!(
                "nvidia-smi does not tell of GPUs: jobs get none here, unless job-offer names them"
            );
            return Vec::new();
        }
    };
    read_gpus(&String::from_utf8_lossy(&told.stdout))
}

/// Parses lines of the form `ID, MODEL, MIB`.
fn read_gpus(text: &str) -> Vec<Gpu> {
    let gpu = |line: &str| {
        let (id, rest) = line.split_once(", ")?;
        let (model, memory) = rest.rsplit_once(", ")?;
        let memory = memory.trim().parse::<u64>().ok()? << 20;
        Some(Gpu { id: id.trim().into(), model: model.into(), memory })
    };
    text.lines().filter_map(gpu).collect()
}

/// Builds the node's offer from the configured values, detecting the rest.
pub(crate) async fn offer(
    node: &str,
    address: &str,
    groups: &Groups,
    folder: &Path,
    said: &MachineSettings,
) -> Offer {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    // A container has its own limits and PID namespace, so it counts as a separate machine.
    let processes = std::fs::read_link("/proc/self/ns/pid").unwrap_or_default();
    let cores = || std::thread::available_parallelism().map_or(1, usize::from) as u64 * 1_000;
    let memory = || total_memory().min(groups.memory_limit().unwrap_or(u64::MAX)) / 10 * TENTHS;
    let own = [node, std::env::consts::OS, std::env::consts::ARCH, groups.level().name()];
    let own = OWN_ATTRIBUTES.into_iter().zip(own).chain([SERVICES]);
    let own = own.map(|(name, value)| (name.into(), value.into()));
    Offer {
        address: address.to_owned(),
        machine: format!("{} {}", boot.trim(), processes.display()),
        cores_milli: said.cores_milli.unwrap_or_else(cores),
        memory: said.memory.unwrap_or_else(memory),
        attributes: said.attributes.clone().into_iter().chain(own).collect(),
        disk: said.disk.unwrap_or_else(|| free_disk(folder) / 10 * TENTHS),
        bandwidth: said.bandwidth.unwrap_or_else(bandwidth),
        gpus: match &said.gpus {
            Some(gpus) => gpus.clone(),
            None => gpus().await,
        },
        ports: said.ports.unwrap_or(PORTS),
        begun_ms: now_ms(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_the_driver_tells_is_read() {
        let text =
            "GPU-5d1f, Tesla V100-SXM2-16GB, 16160\nGPU-77aa, NVIDIA A10, 23028\n\nNo devices\n";
        let gpus = read_gpus(text);
        assert_eq!(gpus.len(), 2);
        let wanted = ("GPU-5d1f", "Tesla V100-SXM2-16GB", 16_160 << 20);
        assert_eq!((&*gpus[0].id, &*gpus[0].model, gpus[0].memory), wanted);
    }
}
