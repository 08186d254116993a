//! The machine's own resources in an isolated container: its files, its devices and its network.
//! Each of them gives control of the machine.

use crate::volumes::placement::NODE_ATTRIBUTE;
use crate::{Job, JobConstraint, JobSnapshot, RELAY_PORT};
use synod_oci::{Mount, MountSource};

/// The name of the machine's network. It is not a valid name for any other network.
pub const HOST_NETWORK: &str = "@host";

impl Job {
    fn container_mounts(&self) -> impl Iterator<Item = &Mount> {
        self.isolation.iter().flat_map(|isolation| &isolation.container.mounts)
    }

    /// Returns whether the job's isolated containers use the machine's network.
    pub fn has_host_network(&self) -> bool {
        let mut networks = self.isolation.iter().flat_map(|isolation| &isolation.networks);
        networks.any(|network| network.name == HOST_NETWORK)
    }

    /// Lists the machine's resources that the job's isolated containers use.
    pub fn host_resources(&self) -> impl Iterator<Item = &str> {
        let network = self.has_host_network().then_some("the host network");
        self.container_mounts().filter_map(Mount::host_path).chain(network)
    }

    /// Returns whether [`Job::host_resources`] lists anything.
    pub fn uses_host(&self) -> bool {
        self.host_resources().next().is_some()
    }

    /// Lists the machine's files and directories that the job can write to.
    pub fn written_host_paths(&self) -> impl Iterator<Item = &str> {
        let is_written = |m: &&Mount| !m.read_only && matches!(m.source, MountSource::Host(_));
        self.container_mounts().filter(is_written).filter_map(Mount::host_path)
    }

    /// Returns the job without a way out of the cluster, if that can be enforced. A read-only mount
    /// still lets it connect to sockets, so only the machine's time zone and certificates are allowed.
    pub fn confined(&self) -> Option<Job> {
        let is_harmless =
            |path: &str| ["/etc/localtime", "/etc/timezone", "/etc/ssl/certs"].contains(&path);
        let mut job = self.clone();
        job.isolation.as_mut()?.internal = true;
        self.host_resources().all(is_harmless).then_some(job)
    }

    /// Returns the node that the job's constraints name.
    pub fn named_node(&self) -> Option<&str> {
        let named = self.constraints.iter().find(|c| c.equals && c.attribute == NODE_ATTRIBUTE);
        named.map(|constraint| constraint.value.as_str())
    }

    /// Constrains the job to one node.
    pub fn pin_to(&mut self, node: &str) {
        let attribute = NODE_ATTRIBUTE.into();
        let value = node.into();
        self.constraints.push(JobConstraint { attribute, equals: true, value });
    }

    pub(crate) fn validate_host_network(&self) -> Result<(), String> {
        let Some(isolation) = self.isolation.as_ref().filter(|_| self.has_host_network()) else {
            return Ok(());
        };
        if isolation.networks.len() > 1
            || isolation.internal
            || !isolation.container.sysctls.is_empty()
            || self.extras.ports.iter().any(|port| port.name != RELAY_PORT)
        {
            return Err("a container on the host network cannot have other networks, sysctls, \
                        published ports or routes; remove them, or give it a network of its own"
                .into());
        }
        Ok(())
    }
}

impl JobSnapshot {
    /// Checks that a job with host resources names the node that has them.
    pub fn admit_host_resources(&self, job: &Job) -> Result<(), String> {
        match job.host_resources().next() {
            Some(resource) if job.named_node().is_none() && !job.every_node => Err(format!(
                "job {:?} uses {resource}, so it must name its node: add the constraint node=NAME",
                job.name
            )),
            _ => Ok(()),
        }
    }
}
