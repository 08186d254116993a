//! The prediction for the loss of each machine, and its descriptions.

use serde::{Deserialize, Serialize};
use synod_formats::format_timestamp;

/// The path of the [`LossReport`]. With `?machine=NAME`, it has only that machine.
pub const WHAT_IF_PATH: &str = "/synod/what-if";
/// Maximum names in one list of a summary.
const NAMES_MAX: usize = 3;
const FAILOVER_SETTING: &str =
    "x-synod: { standby: { interval: 10s, failover: { max_loss: 2m } } }";

#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct LossReport {
    pub machines: Vec<MachineLoss>,
    /// The number of further machines.
    pub omitted: usize,
    /// The services that declare no memory and have no measurement, so that they may need more.
    pub unmeasured: Vec<String>,
    /// Whether some records of jobs or volumes cannot be read, and so are missing here.
    pub is_incomplete: bool,
}

/// What would happen if one machine died now.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct MachineLoss {
    /// The first of its `nodes`.
    pub machine: String,
    pub nodes: Vec<String>,
    pub keeps_quorum: bool,
    /// The services that lose an instance.
    pub services: Vec<ServiceLoss>,
    pub volumes: Vec<VolumeLoss>,
    /// Whether the other machines have room for all that can move, at its peak.
    pub fits: bool,
    /// The nodes whose tasks would then need more memory than there is.
    pub overfull: Vec<String>,
    pub summary: String,
    pub fixes: Vec<String>,
}

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// An instance on another machine goes on serving.
    Continues,
    /// It is down until the scheduler has started it elsewhere.
    Restarts,
    /// It is down until a standby or a replica has taken over.
    FailsOver,
    /// It is down until the machine returns, or somebody acts.
    Stops,
}

/// The reason why an instance is not replaced.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum StopCause {
    Volume,
    NoQuorum,
    NoRoom,
    /// No other machine meets its constraints.
    NoMachine,
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct ServiceLoss {
    pub service: String,
    pub application: String,
    pub outcome: Outcome,
    /// Its instances now, those that end, and those of them that are not replaced.
    pub instances: usize,
    pub lost: usize,
    pub missing: usize,
    pub cause: Option<StopCause>,
    /// The node of each replacement.
    pub restarts_on: Vec<String>,
    pub summary: String,
}

/// The best copy of a volume that survives its machine.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum DataCopy {
    Replica,
    Standby,
    Backup,
    None,
    /// The record of backups cannot be read.
    Unknown,
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct VolumeLoss {
    /// `NAME/NUMBER`.
    pub volume: String,
    pub application: String,
    pub copy: DataCopy,
    /// The moment since which writes are lost, for a standby or a backup; Unix time, ms.
    pub copied_ms: Option<u64>,
    /// Whether its standby takes over without an operator.
    pub fails_over: bool,
    /// Why it does not, although it is set to.
    pub failover_problem: Option<String>,
    pub summary: String,
}

fn list<'a>(names: impl Iterator<Item = &'a String>) -> Option<String> {
    let names = Vec::from_iter(names.map(String::as_str));
    let shown = names[..names.len().min(NAMES_MAX)].join(", ");
    match names.len() {
        0 => None,
        1..=NAMES_MAX => Some(shown),
        count => Some(format!("{shown} and {} more", count - NAMES_MAX)),
    }
}

impl ServiceLoss {
    fn describe(&self) -> String {
        let ServiceLoss { instances, missing, .. } = self;
        let cause = self.cause.map_or("", |cause| match cause {
            StopCause::Volume => ": its volume is on this machine",
            StopCause::NoQuorum => ": nothing starts without a quorum",
            StopCause::NoRoom => ": no other machine has room",
            StopCause::NoMachine => ": no other machine can run it",
        });
        let outcome = match (self.outcome, list(self.restarts_on.iter())) {
            (Outcome::Stops, _) => return format!("stops{cause}"),
            (Outcome::Continues, _) => "goes on".to_owned(),
            (Outcome::FailsOver, None) => "is down until a replica takes over".to_owned(),
            (Outcome::FailsOver, Some(nodes)) => format!("is down until it fails over to {nodes}"),
            (Outcome::Restarts, nodes) => {
                format!("is down until it restarts on {}", nodes.unwrap_or_default())
            }
        };
        match missing {
            0 => outcome,
            _ => format!("{outcome}, with {} of {instances} instances{cause}", instances - missing),
        }
    }

    fn fix(&self) -> Option<String> {
        let name = &self.service;
        if self.cause == Some(StopCause::NoMachine) {
            return Some(format!(
                "let another machine run {name}: check its constraints and host paths"
            ));
        }

        let scale = synod_advice::scale(synod_advice::service(&self.application, name), 2);
        let is_alone = self.outcome == Outcome::Restarts && self.instances == 1;
        is_alone.then(|| format!("if {name} may run twice, {scale} avoids its pause"))
    }
}

impl VolumeLoss {
    fn describe(&self) -> String {
        let since = format_timestamp(self.copied_ms.unwrap_or(0));
        match self.copy {
            DataCopy::Replica => "loses only what its replicas have not received".into(),
            DataCopy::Standby => format!("loses the writes since its standby's copy of {since}"),
            DataCopy::Backup => format!("loses the writes since the backup of {since}"),
            DataCopy::None => "loses everything: it has no standby, and is in no backup".into(),
            DataCopy::Unknown => "may lose everything: the record of backups cannot be read".into(),
        }
    }

    fn fix(&self) -> Option<String> {
        let volume = &self.volume;
        match &self.failover_problem {
            _ if self.fails_over || self.copy == DataCopy::Replica => None,
            Some(problem) => Some(format!("repair the failover of {volume}: {problem}")),
            None => {
                Some(format!("add `{FAILOVER_SETTING}` to the volume {volume} in its Compose file"))
            }
        }
    }
}

impl MachineLoss {
    /// Writes the summaries and the fixes.
    pub fn describe(&mut self) {
        self.services.iter_mut().for_each(|service| service.summary = service.describe());
        self.volumes.iter_mut().for_each(|volume| volume.summary = volume.describe());
        self.summary = self.summarize();

        let add = synod_advice::machine_add("USER@HOST");
        if !self.keeps_quorum {
            self.fixes.push(format!("have three voters up, on separate machines: {add} adds one"));
        } else if !self.fits {
            self.fixes.push(format!("add memory, or a machine with {add}"));
        }
        if self.volumes.iter().any(|volume| volume.copy == DataCopy::None) {
            self.fixes.push("take a backup with `synod backup create`".into());
        }

        // Without a quorum, neither a standby nor the scheduler can act.
        if self.keeps_quorum {
            self.fixes.extend(self.volumes.iter().filter_map(VolumeLoss::fix));
            self.fixes.extend(self.services.iter().filter_map(ServiceLoss::fix));
        }
    }

    fn summarize(&self) -> String {
        let services = |is_wanted: &dyn Fn(&ServiceLoss) -> bool| {
            list(self.services.iter().filter(|loss| is_wanted(loss)).map(|loss| &loss.service))
        };
        let volumes = |copies: &[DataCopy]| {
            let wanted = self.volumes.iter().filter(|loss| copies.contains(&loss.copy));
            list(wanted.map(|loss| &loss.volume))
        };
        let is_paused =
            |loss: &ServiceLoss| matches!(loss.outcome, Outcome::Restarts | Outcome::FailsOver);

        let parts = [
            ("stops", services(&|loss| loss.outcome == Outcome::Stops)),
            ("loses all of", volumes(&[DataCopy::None])),
            ("may lose all of", volumes(&[DataCopy::Unknown])),
            ("loses recent writes of", volumes(&[DataCopy::Backup, DataCopy::Standby])),
            ("leaves no room for", services(&|loss| loss.cause == Some(StopCause::NoRoom))),
            ("overfills", list(self.overfull.iter())),
            ("interrupts", services(&is_paused)),
        ];
        let parts =
            parts.into_iter().filter_map(|(verb, names)| Some(format!("{verb} {}", names?)));
        let quorum = (!self.keeps_quorum).then(|| "loses the quorum".to_owned());

        let parts = Vec::from_iter(quorum.into_iter().chain(parts));
        if parts.is_empty() { "no service stops".into() } else { parts.join("; ") }
    }
}
