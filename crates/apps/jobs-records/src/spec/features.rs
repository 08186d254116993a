//! What the machines of a cluster can do. A new feature raises the [`feature_level`]. The earlier ones
//! are stored as constraints, so that only nodes that know them run the job.

use crate::{Job, JobConstraint, JobSnapshot};
use synod_base::feature_level;
use synod_oci::Content;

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

/// The attribute in which a node that runs jobs states its feature level.
pub const LEVEL_ATTRIBUTE: &str = "synod.level";

fn requiring((name, value): (&str, &str)) -> JobConstraint {
    JobConstraint { attribute: name.into(), equals: true, value: value.into() }
}

impl JobSnapshot {
    /// Returns the lowest level among the nodes that run jobs.
    pub fn feature_level(&self) -> u32 {
        let stated = self.offers.values().map(|offer| offer.record.attributes.get(LEVEL_ATTRIBUTE));
        let levels = stated.map(|level| level.and_then(|level| level.parse().ok()).unwrap_or(0));
        levels.min().unwrap_or(feature_level::CURRENT)
    }

    /// Fails if a node of an older version could become the scheduler, and drop what the job asks for.
    pub(crate) fn admit_remedies(&self, job: &Job) -> Result<(), String> {
        let metric = job.scaling.as_ref().and_then(|policy| policy.metric.as_ref());
        let is_new =
            !job.remedies.is_empty() || metric.is_some_and(|metric| metric.queue.is_some());
        if is_new && self.feature_level() < feature_level::REMEDIES {
            return Err("remedies and scaling by a queue need every job node to be upgraded".into());
        }
        Ok(())
    }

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

    /// See [`Job::upload`].
    pub fn set_upload(&mut self, content: &Content) {
        self.env.insert(UPLOAD_VARIABLE.into(), serde_json::json!(content).to_string());
        self.require(UPLOAD_ATTRIBUTE);
    }
}
