//! Detects the resources this machine can offer to tasks.

use crate::MachineSettings;
use crate::cgroups::ParentCgroup;
use crate::machine_settings::BUILTIN_ATTRIBUTES;
use std::path::Path;
use std::time::Duration;
use synod_jobs::model::spec::features::{ISOLATED_ONLY_ATTRIBUTE, LEVEL_ATTRIBUTE};
use synod_jobs::{Gpu, NodeOffer, now_ms};
use tokio::process::Command;

/// Tenths of the memory and free disk space offered to tasks. The rest is for the node and the OS.
const OFFERED_TENTHS: u64 = 9;
/// The dynamic port range. It avoids Synod's own ports and lies below the ephemeral range.
const DYNAMIC_PORTS: (u16, u16) = (23_000, 26_999);
/// Timeout for querying the GPU driver.
const GPU_QUERY_TIMEOUT: Duration = Duration::from_secs(20);

/// Reads a line of `/proc/meminfo`, in bytes.
pub(crate) fn meminfo(label: &str) -> Option<u64> {
    let text = std::fs::read_to_string("/proc/meminfo").ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(label))?;
    Some(line.split_whitespace().next()?.parse::<u64>().ok()? << 10)
}

/// Returns whether an update asks for a reboot, as those of Debian and Ubuntu do.
pub(crate) fn needs_reboot() -> bool {
    Path::new("/run/reboot-required").exists()
}

/// Returns the free disk space in the tasks' directory.
fn free_disk(dir: &Path) -> u64 {
    rustix::fs::statvfs(dir).map_or(0, |disk| disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// Returns the speed of the fastest active interface in bits per second. Virtual interfaces report
/// none.
fn detect_bandwidth() -> u64 {
    let interfaces = std::fs::read_dir("/sys/class/net").into_iter().flatten().flatten();
    let speed = |dir: std::path::PathBuf| {
        let read = |file: &str| std::fs::read_to_string(dir.join(file)).ok();
        let is_up = read("operstate")?.trim() == "up";
        read("speed")?.trim().parse::<u64>().ok().filter(|_| is_up)
    };
    let fastest = interfaces.filter_map(|interface| speed(interface.path())).max();
    fastest.unwrap_or(0).saturating_mul(1_000_000)
}

/// Lists GPUs using `nvidia-smi`.
async fn detect_gpus() -> Vec<Gpu> {
    let mut command = Command::new("nvidia-smi");
    command.args(["--query-gpu=uuid,name,memory.total", "--format=csv,noheader,nounits"]);
    command.stdin(std::process::Stdio::null()).kill_on_drop(true);
    let output = match tokio::time::timeout(GPU_QUERY_TIMEOUT, command.output()).await {
        Ok(Ok(output)) if output.status.success() => output,
        Ok(Err(e)) if e.kind() == std::io::ErrorKind::NotFound => return Vec::new(),
        _ => {
            tracing::warn!("nvidia-smi reported no GPUs; declare them with the job-offer setting");
            return Vec::new();
        }
    };
    parse_gpus(&String::from_utf8_lossy(&output.stdout))
}

/// Parses lines of the form `ID, MODEL, MIB`.
fn parse_gpus(text: &str) -> Vec<Gpu> {
    let gpu = |line: &str| {
        let (id, rest) = line.split_once(", ")?;
        let (model, memory) = rest.rsplit_once(", ")?;
        let memory = memory.trim().parse::<u64>().ok()? << 20;
        Some(Gpu { id: id.trim().into(), model: model.into(), memory })
    };
    text.lines().filter_map(gpu).collect()
}

/// A cache that is set to be practically unlimited must not take all memory from the tasks.
fn offered_memory(total: u64, cache_bytes: u64) -> u64 {
    (total / 10 * OFFERED_TENTHS).saturating_sub(cache_bytes.min(total / 2))
}

/// Identifies this process's network namespace among those of all machines. Processes with the same
/// result compete for ports.
pub fn port_space() -> Option<String> {
    let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let namespace = std::fs::read_link("/proc/self/ns/net").ok()?;
    Some(format!("{} {}", boot_id.trim(), namespace.display()))
}

/// Builds the node's offer from the configured values, detecting the rest.
pub(crate) async fn build_offer(
    node: &str,
    address: &str,
    cgroups: &ParentCgroup,
    dir: &Path,
    overrides: &MachineSettings,
) -> NodeOffer {
    let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    // A container has its own limits and PID namespace, so it counts as a separate machine.
    let pid_namespace = std::fs::read_link("/proc/self/ns/pid").unwrap_or_default();
    let cores = || std::thread::available_parallelism().map_or(1, usize::from) as u64 * 1_000;
    let memory = || {
        let limit = cgroups.memory_limit().unwrap_or(u64::MAX);
        offered_memory(meminfo("MemTotal:").unwrap_or(0).min(limit), overrides.cache_bytes)
    };
    let builtin =
        [node, std::env::consts::OS, std::env::consts::ARCH, cgroups.enforcement().name()];
    let level = synod_base::Version::CURRENT.to_string();
    let builtin = BUILTIN_ATTRIBUTES.into_iter().zip(builtin).chain([(LEVEL_ATTRIBUTE, &*level)]);
    let builtin = builtin.chain(overrides.task_user.as_ref().map(|_| ISOLATED_ONLY_ATTRIBUTE));
    let builtin = builtin.map(|(name, value)| (name.into(), value.into()));
    NodeOffer {
        orphaned_volumes: Vec::new(),
        volume_bytes: Default::default(),
        volume_sizes: Vec::new(),
        restore_points: Vec::new(),
        standbys: Vec::new(),
        full_disk: None,
        disk_space: None,
        needs_reboot: needs_reboot(),
        unfenced_strays: None,
        missing_volumes: None,
        address: address.to_owned(),
        machine: format!("{} {}", boot_id.trim(), pid_namespace.display()),
        cores_milli: overrides.cores_milli.unwrap_or_else(cores),
        memory: overrides.memory.unwrap_or_else(memory),
        attributes: overrides.attributes.clone().into_iter().chain(builtin).collect(),
        disk: overrides.disk.unwrap_or_else(|| free_disk(dir) / 10 * OFFERED_TENTHS),
        bandwidth: overrides.bandwidth.unwrap_or_else(detect_bandwidth),
        gpus: match &overrides.gpus {
            Some(gpus) => gpus.clone(),
            None => detect_gpus().await,
        },
        ports: overrides.ports.unwrap_or(DYNAMIC_PORTS),
        port_space: port_space(),
        own_ports: overrides.own_ports.clone(),
        started_ms: now_ms(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_gpu_driver_output() {
        let text =
            "GPU-5d1f, Tesla V100-SXM2-16GB, 16160\nGPU-77aa, NVIDIA A10, 23028\n\nNo devices\n";
        let gpus = parse_gpus(text);
        assert_eq!(gpus.len(), 2);
        let expected = ("GPU-5d1f", "Tesla V100-SXM2-16GB", 16_160 << 20);
        assert_eq!((&*gpus[0].id, &*gpus[0].model, gpus[0].memory), expected);
    }

    #[test]
    fn key_cache_is_not_offered() {
        assert_eq!([0, 125, u64::MAX].map(|cache| offered_memory(1_000, cache)), [900, 775, 400]);
    }
}
