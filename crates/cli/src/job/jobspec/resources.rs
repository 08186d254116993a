//! Parses a task's `resources` block.

use super::{ParseNotes, label, mib, number, text, unknown_field};
use crate::CliResult;
use hcl::{Block, Structure};
use synod_jobs::{GpuRequest, Job, model::units};

/// MHz per core, for converting Nomad's `cpu`. Few server cores are slower, so a task gets at least
/// what it requests.
const CORE_MHZ: u64 = 2_000;

pub(super) fn parse_resources(block: &Block, job: &mut Job, notes: &mut ParseNotes) -> CliResult {
    let known_fields = ["cores", "cpu", "memory", "memory_max", "device", "licences"];
    for structure in block.body.iter() {
        match structure {
            Structure::Attribute(a) => match a.key() {
                "cores" => job.cores_milli = units::parse_cores(&text(a)?)?,
                "memory" => job.memory = mib(a)?,
                "memory_max" => job.memory_max = Some(mib(a)?),
                "cpu" => {
                    let mhz = number::<u64>(a)?;
                    job.cores_milli = mhz.saturating_mul(1_000).div_ceil(CORE_MHZ).max(1);
                    let cores = job.cores_milli as f64 / 1_000.0;
                    notes.cores_warning =
                        Some(format!("cpu = {mhz} MHz is interpreted as cores = {cores}"));
                }
                _ => return Err(unknown_field(structure, "resources", &known_fields)),
            },
            Structure::Block(b) => match b.identifier() {
                "device" if job.extras.gpus.is_none() => job.extras.gpus = Some(parse_device(b)?),
                "device" => return Err("resources: a task can have only one device block".into()),
                "licences" => {
                    for inner in b.body.iter() {
                        let Structure::Attribute(a) = inner else {
                            return Err(unknown_field(inner, "licences", &["NAME = COUNT"]));
                        };
                        job.extras.licences.insert(a.key().to_owned(), number(a)?);
                    }
                }
                _ => return Err(unknown_field(structure, "resources", &known_fields)),
            },
        }
    }
    Ok(())
}

/// Parses a GPU device: `gpu`, `nvidia/gpu` or `nvidia/gpu/MODEL`.
fn parse_device(block: &Block) -> CliResult<GpuRequest> {
    let name = label(block)?;
    let model = match name.split('/').collect::<Vec<_>>()[..] {
        ["gpu"] | ["nvidia", "gpu"] => "",
        ["nvidia", "gpu", model] => model,
        _ => {
            return Err(format!(
                "unknown device {name:?}: expected \"gpu\" or \"nvidia/gpu/MODEL\""
            ));
        }
    };
    let mut gpus = GpuRequest { model: model.into(), ..GpuRequest::default() };
    for structure in block.body.iter() {
        match structure {
            Structure::Attribute(a) if a.key() == "count" => gpus.count = number(a)?,
            Structure::Attribute(a) if a.key() == "share" => {
                gpus.milli = units::parse_share(&text(a)?)?
            }
            Structure::Attribute(a) if a.key() == "memory" => gpus.memory = mib(a)?,
            other => return Err(unknown_field(other, "device", &["count", "share", "memory"])),
        }
    }
    Ok(gpus)
}
