//! Operator overrides for the resources a node offers to jobs, and its restrictions on tasks.

use std::collections::BTreeMap;
use synod_jobs::Gpu;
use synod_jobs::model::units::{parse_bandwidth, parse_bytes, parse_cores};
use synod_jobs_placement::{GPUS_MAX, validate_name};

/// Maximum attributes per node, and maximum bytes per value.
const ATTRIBUTES_MAX: usize = 32;
const VALUE_BYTES_MAX: usize = 256;
/// Built-in attributes that every node sets.
pub(crate) const BUILTIN_ATTRIBUTES: [&str; 4] = ["node", "os", "arch", "limits"];

/// Configured resources. Unset values are detected.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MachineSettings {
    /// Millicores.
    pub cores_milli: Option<u64>,
    /// Bytes.
    pub memory: Option<u64>,
    /// The size to which the key cache of this machine's member may grow.
    pub cache_bytes: u64,
    /// Bytes.
    pub disk: Option<u64>,
    /// Bits per second.
    pub bandwidth: Option<u64>,
    /// The dynamic port range, inclusive.
    pub ports: Option<(u16, u16)>,
    /// The ports at which the node itself listens.
    pub own_ports: Vec<u16>,
    /// All GPUs.
    pub gpus: Option<Vec<Gpu>>,
    /// Custom attributes for job constraints.
    pub attributes: BTreeMap<String, String>,
    /// Whether other machines reach isolated containers only by TLS, except at the ports that a job
    /// publishes on purpose.
    pub private_ports: bool,
    /// The only user as which a task that is not isolated may run.
    pub task_user: Option<String>,
}

fn split_list(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|part| !part.is_empty())
}

impl MachineSettings {
    /// Parses the resource and attribute settings, each a comma-separated list of `NAME=VALUE`.
    pub fn parse(offer: &str, attributes: &str) -> Result<MachineSettings, String> {
        let mut settings = MachineSettings::default();
        for part in split_list(offer) {
            settings.set_resource(part).map_err(|error| format!("job-offer: {error}"))?;
        }
        for part in split_list(attributes) {
            settings.set_attribute(part).map_err(|error| format!("job-attributes: {error}"))?;
        }
        Ok(settings)
    }

    fn set_resource(&mut self, part: &str) -> Result<(), String> {
        match part.split_once('=') {
            Some(("cores", value)) => self.cores_milli = Some(parse_cores(value)?),
            Some(("memory", value)) => self.memory = Some(parse_bytes(value)?),
            Some(("disk", value)) => self.disk = Some(parse_bytes(value)?),
            Some(("bandwidth", value)) => self.bandwidth = Some(parse_bandwidth(value)?),
            Some(("ports", value)) => self.ports = Some(parse_port_range(value)?),
            Some(("gpus", "0")) => self.gpus = Some(Vec::new()),
            Some(("gpus", value)) => add_gpus(self.gpus.get_or_insert_default(), value)?,
            _ => {
                return Err(format!(
                    "{part:?} is not a known resource: use cores=8, memory=32GiB, disk=100GiB, \
                     bandwidth=1Gbit, ports=23000-26999 or gpus=4xV100:16GiB"
                ));
            }
        }
        Ok(())
    }

    fn set_attribute(&mut self, part: &str) -> Result<(), String> {
        let (name, value) =
            part.split_once('=').ok_or_else(|| format!("{part:?} is not NAME=VALUE"))?;
        validate_name("attribute", name)?;
        if value.len() > VALUE_BYTES_MAX {
            return Err(format!("{name}: the value must not exceed {VALUE_BYTES_MAX} bytes"));
        }
        if BUILTIN_ATTRIBUTES.contains(&name) {
            return Err(format!("{name:?} is a built-in attribute: choose another name"));
        }
        self.attributes.insert(name.into(), value.into());
        if self.attributes.len() > ATTRIBUTES_MAX {
            Err(format!("a node can have at most {ATTRIBUTES_MAX} attributes"))
        } else {
            Ok(())
        }
    }
}

fn parse_port_range(text: &str) -> Result<(u16, u16), String> {
    let range = text
        .split_once('-')
        .and_then(|(first, last)| Some((first.parse::<u16>().ok()?, last.parse::<u16>().ok()?)));
    range
        .filter(|(first, last)| *first > 0 && first <= last)
        .ok_or_else(|| format!("ports={text}: expected a range such as 23000-26999"))
}

/// Parses `[COUNTx]MODEL[:MEMORY]`. The GPUs get the IDs 0, 1, 2 and so on.
fn add_gpus(gpus: &mut Vec<Gpu>, text: &str) -> Result<(), String> {
    let counted = text.split_once('x').and_then(|(count, rest)| Some((count.parse().ok()?, rest)));
    let (count, rest): (usize, &str) = counted.unwrap_or((1, text));
    let (model, memory) = match rest.rsplit_once(':') {
        Some((model, memory)) => (model, parse_bytes(memory)?),
        None => (rest, 0),
    };
    if model.is_empty() || count == 0 || gpus.len().saturating_add(count) > GPUS_MAX as usize {
        return Err(format!(
            "gpus={text}: expected [COUNTx]MODEL[:MEMORY], with at most {GPUS_MAX} GPUs"
        ));
    }
    for _ in 0..count {
        let id = gpus.len().to_string();
        gpus.push(Gpu { id, model: model.into(), memory });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_parsed_and_errors_name_the_setting() {
        let offer = "cores=8, memory=32GiB,ports=1000-2000,gpus=2xV100:16GiB,gpus=T4";
        let settings =
            MachineSettings::parse(offer, "rack=r7,disk=ssd").expect("the input is valid");
        assert_eq!(
            (settings.cores_milli, settings.memory, settings.disk),
            (Some(8_000), Some(32 << 30), None)
        );
        let gpus = settings.gpus.unwrap();
        let parsed: Vec<_> = gpus.iter().map(|g| (&*g.id, &*g.model, g.memory >> 30)).collect();
        assert_eq!(parsed, [("0", "V100", 16), ("1", "V100", 16), ("2", "T4", 0)]);
        assert_eq!(settings.attributes["rack"], "r7");
        assert_eq!(MachineSettings::parse("", ""), Ok(MachineSettings::default()));
        assert_eq!(
            MachineSettings::parse("gpus=0", "").map(|settings| settings.gpus),
            Ok(Some(Vec::new()))
        );
        for (offer, attributes, wanted) in [
            ("cpu=8", "", "job-offer: \"cpu=8\" is not a known resource"),
            ("memory=lots", "", "not an amount"),
            ("ports=9-1", "", "ports=9-1"),
            ("gpus=0xV100", "", "gpus=0xV100"),
            ("gpus=65xV100", "", "at most 64 GPUs"),
            ("", "rack", "job-attributes: \"rack\""),
            ("", "os=plan9", "choose another name"),
        ] {
            let error = MachineSettings::parse(offer, attributes).expect_err(wanted);
            assert!(error.contains(wanted), "{error}");
        }
    }
}
