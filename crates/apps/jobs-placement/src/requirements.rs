//! Resource requests and allocations: divisible amounts, individual GPUs, ports and cluster-wide
//! licences.

use crate::Resources;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use synod_formats::format_bytes;

/// A whole GPU, in thousandths.
pub const WHOLE_GPU: u32 = 1_000;
/// Maximum GPUs per task.
pub const GPUS_MAX: u32 = 64;
/// Maximum ports, and maximum licence pools, per task.
pub const NAMED_MAX: usize = 16;
/// Maximum length of a job, queue, port or licence name, bytes.
pub const NAME_MAX: usize = 100;

/// Checks that a name is safe to use in keys and file names.
pub fn validate_name(subject: &str, name: &str) -> Result<(), String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    let is_well_formed = (1..=NAME_MAX).contains(&name.len()) && !name.starts_with(['.', '-']);
    if is_well_formed && name.chars().all(is_allowed) {
        return Ok(());
    }
    Err(format!(
        "{subject} {name:?}: use 1 to {NAME_MAX} letters, digits, '.', '_' and '-', and begin with a \
         letter, a digit or '_'"
    ))
}

fn is_zero(amount: &u64) -> bool {
    *amount == 0
}

/// A GPU of a machine.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Gpu {
    /// The GPU's ID on its machine.
    pub id: String,
    /// The model name.
    pub model: String,
    /// Its memory in bytes; 0 if unknown.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub memory: u64,
}

/// GPUs that a task needs.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct GpuRequest {
    /// The number of GPUs, all on one machine.
    pub count: u32,
    /// Thousandths of each GPU. Other tasks may use the remainder.
    pub milli: u32,
    /// A substring of the model name, or several separated by `|`. Empty matches any model.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub model: String,
    /// Minimum memory per GPU, bytes.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub memory: u64,
}

impl Default for GpuRequest {
    /// Requests one whole GPU of any model.
    fn default() -> GpuRequest {
        GpuRequest { count: 1, milli: WHOLE_GPU, model: String::new(), memory: 0 }
    }
}

impl GpuRequest {
    /// Returns whether a GPU matches the model and memory requirements.
    pub fn accepts(&self, gpu: &Gpu) -> bool {
        let model = gpu.model.to_ascii_lowercase();
        let matches_model = |part: &str| model.contains(&part.trim().to_ascii_lowercase());
        gpu.memory >= self.memory && self.model.split('|').any(matches_model)
    }

    /// Returns the total in thousandths of a GPU.
    pub fn total(&self) -> u64 {
        u64::from(self.count) * u64::from(self.milli)
    }
}

impl fmt::Display for GpuRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.count, self.milli) {
            (1, WHOLE_GPU) => write!(f, "1 GPU")?,
            (count, WHOLE_GPU) => write!(f, "{count} GPUs")?,
            (1, milli) => write!(f, "{} of a GPU", f64::from(milli) / 1_000.0)?,
            (count, milli) => write!(f, "{} of {count} GPUs each", f64::from(milli) / 1_000.0)?,
        }
        if !self.model.is_empty() {
            write!(f, " ({})", self.model)?;
        }
        if self.memory > 0 {
            write!(f, " with {}", format_bytes(self.memory))?;
        }
        Ok(())
    }
}

/// The resource request of one task.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct Requirements {
    /// Amounts, excluding GPUs.
    pub amounts: Resources,
    pub gpus: Option<GpuRequest>,
    /// One entry per port: a static number, or `None` for a dynamic port.
    pub ports: Vec<Option<u16>>,
    /// Licence counts by pool name.
    pub licences: BTreeMap<String, u64>,
}

impl Requirements {
    /// Returns the amounts, including GPUs.
    pub fn total(&self) -> Resources {
        Resources { gpus: self.gpus.as_ref().map_or(0, GpuRequest::total), ..self.amounts }
    }

    /// Validates the request. Errors are user-facing messages.
    pub fn validate(&self) -> Result<(), String> {
        if let Some(gpus) = &self.gpus {
            if !(1..=GPUS_MAX).contains(&gpus.count) {
                return Err(format!("gpus {}: must be 1 to {GPUS_MAX}", gpus.count));
            }
            if !(1..=WHOLE_GPU).contains(&gpus.milli) {
                let share = f64::from(gpus.milli) / 1_000.0;
                return Err(format!("gpu share {share}: must be 0.001 to 1 of each GPU"));
            }
        }
        for (field, count) in [("ports", self.ports.len()), ("licences", self.licences.len())] {
            if count > NAMED_MAX {
                return Err(format!(
                    "too many {field} ({count}): the limit is {NAMED_MAX} per task"
                ));
            }
        }
        for (index, port) in self.ports.iter().enumerate() {
            if *port == Some(0) {
                return Err("port 0 is invalid".into());
            }
            if port.is_some() && self.ports[..index].contains(port) {
                return Err(format!("port {} is requested twice", port.unwrap_or(0)));
            }
        }
        for (name, count) in &self.licences {
            validate_name("licence", name)?;
            if *count == 0 {
                return Err(format!("licence {name}: the count must be at least 1"));
            }
        }
        Ok(())
    }
}

impl From<Resources> for Requirements {
    fn from(amounts: Resources) -> Requirements {
        Requirements { amounts, ..Requirements::default() }
    }
}

/// Formats a licence count.
pub(crate) fn format_licences(name: &str, count: u64) -> String {
    let noun = if count == 1 { "licence" } else { "licences" };
    format!("{count} {noun} {name}")
}

impl fmt::Display for Requirements {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", Resources { gpus: 0, ..self.amounts })?;
        if let Some(gpus) = &self.gpus {
            write!(f, ", {gpus}")?;
        }
        match self.ports.iter().filter(|port| port.is_none()).count() {
            0 => {}
            1 => write!(f, ", a port")?,
            any => write!(f, ", {any} ports")?,
        }
        self.ports.iter().flatten().try_for_each(|port| write!(f, ", port {port}"))?;
        let mut licences = self.licences.iter();
        licences.try_for_each(|(name, count)| write!(f, ", {}", format_licences(name, *count)))
    }
}

/// An allocated GPU or GPU share.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct GpuAllocation {
    pub id: String,
    /// The share, in thousandths.
    pub milli: u32,
}

/// The resources allocated to a task.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct Allocation {
    /// Amounts, including GPUs.
    pub amounts: Resources,
    /// The assigned GPUs.
    pub gpus: Vec<GpuAllocation>,
    /// The assigned ports, in the order of [`Requirements::ports`].
    pub ports: Vec<u16>,
    /// Licence counts by pool name.
    pub licences: BTreeMap<String, u64>,
}

impl From<Resources> for Allocation {
    fn from(amounts: Resources) -> Allocation {
        Allocation { amounts, ..Allocation::default() }
    }
}
