//! Resource quantities that a node offers or a task needs.

use serde::{Deserialize, Serialize};
use std::fmt;

/// A kind of divisible resource.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Kind {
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
pub const KINDS: [Kind; 5] = [Kind::Cores, Kind::Memory, Kind::Disk, Kind::Bandwidth, Kind::Gpus];

impl Kind {
    /// Returns the name used in job files and responses.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Cores => "cores",
            Kind::Memory => "memory",
            Kind::Disk => "disk",
            Kind::Bandwidth => "bandwidth",
            Kind::Gpus => "gpus",
        }
    }

    /// Formats an amount, such as `1.5 cores` or `2.5 GiB of memory`.
    pub fn text(self, amount: u64) -> String {
        match self {
            Kind::Cores if amount == 1_000 => "1 core".into(),
            Kind::Cores => format!("{} cores", amount as f64 / 1_000.0),
            Kind::Memory => format!("{} of memory", bytes_text(amount)),
            Kind::Disk => format!("{} of disk space", bytes_text(amount)),
            Kind::Bandwidth => format!("{} of bandwidth", bits_text(amount)),
            Kind::Gpus if amount == 1_000 => "1 GPU".into(),
            Kind::Gpus => format!("{} GPUs", amount as f64 / 1_000.0),
        }
    }
}

/// Formats bytes in the largest fitting unit, with one decimal unless the value is whole.
pub fn bytes_text(bytes: u64) -> String {
    let units = [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)];
    match units.into_iter().find(|(_, shift)| bytes >> shift > 0) {
        Some((unit, shift)) if bytes.is_multiple_of(1 << shift) => {
            format!("{} {unit}", bytes >> shift)
        }
        Some((unit, shift)) => format!("{:.1} {unit}", bytes as f64 / (1u64 << shift) as f64),
        None => format!("{bytes} bytes"),
    }
}

/// Formats bits per second in the largest fitting unit.
pub fn bits_text(bits: u64) -> String {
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
pub struct Amounts {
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

impl Amounts {
    /// Returns the amount of one kind.
    pub fn get(&self, kind: Kind) -> u64 {
        match kind {
            Kind::Cores => self.cores,
            Kind::Memory => self.memory,
            Kind::Disk => self.disk,
            Kind::Bandwidth => self.bandwidth,
            Kind::Gpus => self.gpus,
        }
    }

    /// Returns whether these amounts cover `needs`.
    pub fn has(&self, needs: &Amounts) -> bool {
        // Check the scarcest resources first, since they rule out most nodes.
        self.cores >= needs.cores
            && self.gpus >= needs.gpus
            && self.memory >= needs.memory
            && self.disk >= needs.disk
            && self.bandwidth >= needs.bandwidth
    }

    fn each(&self, other: &Amounts, join: fn(u64, u64) -> u64) -> Amounts {
        Amounts {
            cores: join(self.cores, other.cores),
            memory: join(self.memory, other.memory),
            disk: join(self.disk, other.disk),
            bandwidth: join(self.bandwidth, other.bandwidth),
            gpus: join(self.gpus, other.gpus),
        }
    }

    /// Returns the saturating sum.
    #[must_use]
    pub fn plus(&self, other: &Amounts) -> Amounts {
        self.each(other, u64::saturating_add)
    }

    /// Returns the saturating difference, so an overcommitted machine has nothing left.
    #[must_use]
    pub fn minus(&self, other: &Amounts) -> Amounts {
        self.each(other, u64::saturating_sub)
    }

    /// Returns the dominant share: the largest fraction of any resource in `all`, in billionths.
    pub fn dominant_share(&self, all: &Amounts) -> u64 {
        let share = |kind: &Kind| {
            let (part, whole) = (u128::from(self.get(*kind)), u128::from(all.get(*kind)));
            (part * 1_000_000_000).checked_div(whole).unwrap_or(0) as u64
        };
        KINDS.iter().map(share).max().unwrap_or(0)
    }
}

impl fmt::Display for Amounts {
    /// Shows cores, memory and all other nonzero amounts.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let told = |kind: &&Kind| **kind <= Kind::Memory || self.get(**kind) > 0;
        let all = KINDS.iter().filter(told).map(|kind| kind.text(self.get(*kind)));
        write!(f, "{}", all.collect::<Vec<_>>().join(", "))
    }
}
