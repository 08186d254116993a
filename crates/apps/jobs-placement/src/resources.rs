//! Resource quantities that a node offers or a task needs.

use serde::{Deserialize, Serialize};
use std::fmt;
use synod_formats::format_bytes;

/// A kind of divisible resource.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ResourceKind {
    /// Millicores.
    Cores,
    /// Bytes.
    Memory,
    /// Bytes.
    Disk,
    /// Bits per second.
    Bandwidth,
    /// Thousandths of a GPU, summed over all GPUs.
    Gpus,
}

/// All kinds, in the order they are checked.
pub const RESOURCE_KINDS: [ResourceKind; 5] = [
    ResourceKind::Cores,
    ResourceKind::Memory,
    ResourceKind::Disk,
    ResourceKind::Bandwidth,
    ResourceKind::Gpus,
];

impl ResourceKind {
    /// Returns the name used in job files and responses.
    pub fn name(self) -> &'static str {
        match self {
            ResourceKind::Cores => "cores",
            ResourceKind::Memory => "memory",
            ResourceKind::Disk => "disk",
            ResourceKind::Bandwidth => "bandwidth",
            ResourceKind::Gpus => "gpus",
        }
    }

    /// Formats an amount, such as `1.5 cores` or `2.5 GiB of memory`.
    pub fn format(self, amount: u64) -> String {
        match self {
            ResourceKind::Cores if amount == 1_000 => "1 core".into(),
            ResourceKind::Cores => format!("{} cores", amount as f64 / 1_000.0),
            ResourceKind::Memory => format!("{} of memory", format_bytes(amount)),
            ResourceKind::Disk => format!("{} of disk space", format_bytes(amount)),
            ResourceKind::Bandwidth => format!("{} of bandwidth", format_bits(amount)),
            ResourceKind::Gpus if amount == 1_000 => "1 GPU".into(),
            ResourceKind::Gpus => format!("{} GPUs", amount as f64 / 1_000.0),
        }
    }
}

/// Formats bits per second in the largest fitting unit.
pub fn format_bits(bits: u64) -> String {
    let units = [("Gbit/s", 1_000_000_000), ("Mbit/s", 1_000_000), ("kbit/s", 1_000)];
    match units.into_iter().find(|(_, unit)| bits >= *unit) {
        Some((name, unit)) if bits.is_multiple_of(unit) => format!("{} {name}", bits / unit),
        Some((name, unit)) => format!("{:.1} {name}", bits as f64 / unit as f64),
        None => format!("{bits} bit/s"),
    }
}

/// An amount of each kind.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct Resources {
    /// Millicores.
    pub cores: u64,
    /// Bytes.
    pub memory: u64,
    /// Bytes.
    pub disk: u64,
    /// Bits per second.
    pub bandwidth: u64,
    /// Thousandths of a GPU, summed over all GPUs.
    pub gpus: u64,
}

impl Resources {
    /// Returns the amount of one kind.
    pub fn get(&self, kind: ResourceKind) -> u64 {
        match kind {
            ResourceKind::Cores => self.cores,
            ResourceKind::Memory => self.memory,
            ResourceKind::Disk => self.disk,
            ResourceKind::Bandwidth => self.bandwidth,
            ResourceKind::Gpus => self.gpus,
        }
    }

    /// Returns whether these amounts cover `needs`.
    pub fn covers(&self, needs: &Resources) -> bool {
        // Check the scarcest resources first, since they rule out most nodes.
        self.cores >= needs.cores
            && self.gpus >= needs.gpus
            && self.memory >= needs.memory
            && self.disk >= needs.disk
            && self.bandwidth >= needs.bandwidth
    }

    fn combine(&self, other: &Resources, join: fn(u64, u64) -> u64) -> Resources {
        Resources {
            cores: join(self.cores, other.cores),
            memory: join(self.memory, other.memory),
            disk: join(self.disk, other.disk),
            bandwidth: join(self.bandwidth, other.bandwidth),
            gpus: join(self.gpus, other.gpus),
        }
    }

    /// Returns the saturating sum.
    #[must_use]
    pub fn plus(&self, other: &Resources) -> Resources {
        self.combine(other, u64::saturating_add)
    }

    /// Returns the saturating difference, so an overcommitted machine has nothing left.
    #[must_use]
    pub fn minus(&self, other: &Resources) -> Resources {
        self.combine(other, u64::saturating_sub)
    }

    /// Returns the dominant share: the largest fraction of any `capacity`, in billionths.
    pub fn dominant_share(&self, capacity: &Resources) -> u64 {
        let share = |kind: &ResourceKind| {
            let part = u128::from(self.get(*kind));
            let total = u128::from(capacity.get(*kind));
            (part * 1_000_000_000).checked_div(total).unwrap_or(0) as u64
        };
        RESOURCE_KINDS.iter().map(share).max().unwrap_or(0)
    }
}

impl fmt::Display for Resources {
    /// Shows cores, memory and all other nonzero amounts.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_shown =
            |kind: &&ResourceKind| **kind <= ResourceKind::Memory || self.get(**kind) > 0;
        let parts = RESOURCE_KINDS.iter().filter(is_shown).map(|kind| kind.format(self.get(*kind)));
        write!(f, "{}", parts.collect::<Vec<_>>().join(", "))
    }
}
