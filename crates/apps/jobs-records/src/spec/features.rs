//! The attributes in which a node states what it can do, and the constraints that ask for them.

use crate::{Job, JobConstraint, JobSnapshot, NodeOffer};
use synod_base::Version;
use synod_oci::{Content, MountSource, VolumeSeed};

/// The attribute by which a node advertises support for [`Job::is_attached`].
pub const ATTACH_ATTRIBUTE: (&str, &str) = ("synod.attach", "1");
/// The attribute by which a node advertises support for [`Job::upload`].
pub const UPLOAD_ATTRIBUTE: (&str, &str) = ("synod.upload", "1");
/// The attribute by which a node advertises support for [`crate::Isolation::proxy_protocol`].
pub const PROXY_PROTOCOL_ATTRIBUTE: (&str, &str) = ("synod.proxy-protocol", "1");
/// The attribute by which a worker says that it runs no container without isolation.
pub const ISOLATED_ONLY_ATTRIBUTE: (&str, &str) = ("synod.isolated-only", "1");
/// The variable that describes a job's upload.
const UPLOAD_VARIABLE: &str = "SYNOD_UPLOAD";

/// The variable that marks the jobs with which a backup is tested.
pub const TRIAL_VARIABLE: &str = "SYNOD_BACKUP_TRIAL";

/// The attribute in which a node that runs jobs states the [`Version`] of its program.
pub const LEVEL_ATTRIBUTE: &str = "synod.level";

fn requiring((name, value): (&str, &str)) -> JobConstraint {
    JobConstraint { attribute: name.into(), equals: true, value: value.into() }
}

impl NodeOffer {
    /// Returns the version of the node's program.
    pub fn version(&self) -> Version {
        let stated = self.attributes.get(LEVEL_ATTRIBUTE).and_then(|number| number.parse().ok());
        Version(stated.unwrap_or(0))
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
    fn require(&mut self, attribute: (&str, &str)) {
        let constraint = requiring(attribute);
        if !self.constraints.contains(&constraint) {
            self.constraints.insert(0, constraint);
        }
    }

    /// Returns whether the task's program starts only when a client attaches, uses that client's
    /// streams, and ends when the client is gone.
    pub fn is_attached(&self) -> bool {
        !self.is_service && self.constraints.contains(&requiring(ATTACH_ATTRIBUTE))
    }

    /// See [`Job::is_attached`].
    pub fn set_attached(&mut self) {
        self.require(ATTACH_ATTRIBUTE);
    }

    /// Makes the balancers begin the connections to a public port with a PROXY protocol header.
    pub fn add_proxy_protocol(&mut self, port: u16) {
        self.isolation.get_or_insert_default().proxy_protocol.push(port);
        self.require(PROXY_PROTOCOL_ATTRIBUTE);
    }

    /// Returns the archive that fills the working directory of a task without an image.
    pub fn upload(&self) -> Option<Content> {
        let json = self.env.get(UPLOAD_VARIABLE).filter(|_| self.image.is_none())?;
        serde_json::from_str(json).ok()
    }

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
        let upload = self.upload().map(|_| "its working directory");
        upload.into_iter().chain(deployed.map(|mount| mount.path.as_str())).collect()
    }

    /// See [`Job::upload`].
    pub fn set_upload(&mut self, content: &Content) {
        self.env.insert(UPLOAD_VARIABLE.into(), serde_json::json!(content).to_string());
        self.require(UPLOAD_ATTRIBUTE);
    }
}
