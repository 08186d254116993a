//! The attributes in which a node states its version and its isolation, and the files of a job.

use crate::{Job, JobSnapshot, NodeOffer, NodeRecord};
use std::collections::BTreeMap;
use synod_base::Version;
use synod_oci::{MountSource, VolumeSeed};

/// The attribute by which a worker says that it runs no container without isolation.
pub const ISOLATED_ONLY_ATTRIBUTE: (&str, &str) = ("synod.isolated-only", "1");

/// The variable that marks the jobs with which a backup is tested.
pub const TRIAL_VARIABLE: &str = "SYNOD_BACKUP_TRIAL";

/// The attribute in which a node that runs jobs states the [`Version`] of its program.
pub const LEVEL_ATTRIBUTE: &str = "synod.level";

fn stated_version(attributes: &BTreeMap<String, String>) -> Version {
    Version(attributes.get(LEVEL_ATTRIBUTE).and_then(|number| number.parse().ok()).unwrap_or(0))
}

impl NodeOffer {
    /// Returns the version of the node's program.
    pub fn version(&self) -> Version {
        stated_version(&self.attributes)
    }
}

impl NodeRecord {
    /// Returns the version of the program that has made the node's last offer.
    pub fn version(&self) -> Version {
        stated_version(&self.attributes)
    }
}

impl JobSnapshot {
    /// Returns whether there are nodes, and none of them runs a container without isolation.
    pub fn requires_isolation(&self) -> bool {
        let mut offers = self.offers.values().map(|offer| &offer.record.attributes);
        !self.offers.is_empty() && offers.all(|has| has.contains_key(ISOLATED_ONLY_ATTRIBUTE.0))
    }
}

impl Job {
    /// Returns where its tasks get the files that were deployed with it: an upload, mounts and `configs`.
    pub fn deployed_paths(&self) -> Vec<&str> {
        let mounts = self.isolation.iter().flat_map(|isolation| &isolation.container.mounts);
        let deployed = mounts.filter(|mount| {
            matches!(
                mount.source,
                MountSource::Content(_)
                    | MountSource::Volume(VolumeSeed::Content(_) | VolumeSeed::Project(_))
            )
        });
        let upload = self.upload.as_ref().map(|_| "its working directory");
        upload.into_iter().chain(deployed.map(|mount| mount.path.as_str())).collect()
    }
}
