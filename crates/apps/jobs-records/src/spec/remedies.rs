//! The faults that a service lets Synod remedy, and the data that forbids a restart.

use crate::Job;
use serde::{Deserialize, Serialize};
use std::str::FromStr;
use synod_oci::MountSource;

/// The directories in which no program expects its files to outlast a restart.
const SCRATCH_DIRS: [&str; 6] = ["/tmp", "/run", "/var/tmp", "/var/run", "/var/cache", "/dev/shm"];
/// Servers besides the recognised databases that keep data in memory.
const MEMORY_STORES: [&str; 5] = ["memcached", "dragonfly", "rabbitmq", "nats", "beanstalkd"];

/// A fault for which Synod has a remedy.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    /// An instance takes requests, answers none, and waits for no dependency. It is restarted.
    Hang,
    /// An instance is about to reach its memory limit. It is restarted.
    Leak,
    /// A release that migrated nothing is judged worse. It is rolled back.
    WorseRelease,
}

impl Fault {
    pub const ALL: [Fault; 3] = [Fault::Hang, Fault::Leak, Fault::WorseRelease];

    pub fn name(self) -> &'static str {
        match self {
            Fault::Hang => "hang",
            Fault::Leak => "leak",
            Fault::WorseRelease => "worse_release",
        }
    }
}

impl FromStr for Fault {
    type Err = String;

    fn from_str(text: &str) -> Result<Fault, String> {
        let known = Fault::ALL.into_iter().find(|fault| fault.name() == text);
        known.ok_or_else(|| format!("{text:?}: expected hang, leak or worse_release"))
    }
}

impl Job {
    /// Returns why a restart could discard data, as far as the spec tells.
    pub fn restart_risk(&self) -> Option<String> {
        let is_store = self.starts_database()
            || self.mentions_database_server()
            || self.volumes.iter().any(|mount| self.database_in(mount).is_some())
            || MEMORY_STORES.contains(&self.image_base_name().as_str());
        if is_store || self.is_replicated() {
            return Some("it is a database, a cache or a broker".into());
        }

        let is_scratch = |path: &str| {
            let mut rests = SCRATCH_DIRS.iter().filter_map(|dir| path.strip_prefix(dir));
            rests.any(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        let mut mounts = self.isolation.iter().flat_map(|isolation| &isolation.container.mounts);
        let tmpfs = mounts.find(|mount| {
            matches!(mount.source, MountSource::Tmpfs(_)) && !is_scratch(&mount.path)
        });
        tmpfs.map(|mount| format!("it keeps {} in a tmpfs", mount.path))
    }

    pub(crate) fn validate_remedies(&self) -> Result<(), String> {
        let restarts = self.remedies.iter().any(|fault| *fault != Fault::WorseRelease);

        // A one-off job inherits the remedies of its service, and never gets one.
        match (restarts && self.is_service).then(|| self.restart_risk()).flatten() {
            Some(risk) => Err(format!(
                "remedies: a restart of {} could discard data, because {risk}; remove `hang` and `leak`",
                self.name
            )),
            None => Ok(()),
        }
    }
}

impl crate::StopReason {
    /// Returns the reason for the restart of an instance that hangs.
    pub fn hang() -> crate::StopReason {
        crate::StopReason::Preempted { preemptor: crate::Preemptor::Hang }
    }
}
