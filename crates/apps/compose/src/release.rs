//! Fills in the jobs with uploaded content and with existing cluster state.

use crate::{Project, Service};
use serde::Serialize;
use synod_jobs_records::JobSnapshot;
use synod_oci::{Content, FileAccess, Mount};

/// The source of local content.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Source {
    /// In the file or directory with this absolute path.
    File(String),
    /// In the Compose file or in a variable.
    Text(String),
}

/// A mount whose content has to be packed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Upload {
    /// The mount's path in the container.
    pub path: String,
    /// The content to pack.
    pub source: Source,
    /// The owner and mode of a config. A bind mount keeps those of its files.
    pub access: Option<FileAccess>,
}

/// Returns the mount at `path` of a job in the cluster.
pub(crate) fn stored_mount<'a>(view: &'a JobSnapshot, job: &str, path: &str) -> Option<&'a Mount> {
    view.jobs.get(job)?.record.job.mount_at(path)
}

impl Service {
    pub(crate) fn add_mount(&mut self, mount: Mount) {
        self.isolation().container.mounts.push(mount);
    }

    /// Sets the content of the mount at `path`, and returns whether it has to be uploaded. If the
    /// deployed job has the same files there, the stored archive is reused, so the job does not
    /// change.
    pub fn set_content(&mut self, path: &str, content: &Content, view: &JobSnapshot) -> bool {
        let stored = stored_mount(view, &self.job.name, path).and_then(Mount::content);
        let stored = stored.filter(|stored| stored.fingerprint == content.fingerprint);
        let mounts = self.isolation().container.mounts.iter_mut();
        for mounted in mounts.filter(|mount| mount.path == path).filter_map(Mount::content_mut) {
            mounted.clone_from(stored.unwrap_or(content));
        }
        stored.is_none()
    }
}

impl Project {
    /// Copies from the cluster the values that a deployment must not change: the instance count of
    /// an autoscaled service, the names of existing volumes, an adopted host name, and the node
    /// that has the host paths.
    pub fn carry_over(&mut self, view: &JobSnapshot) {
        self.name_nodes(view);
        self.keep_file_volumes(view);
        self.keep_bind_volumes(view);
        self.keep_nesting(view);
        self.gather_local_ports(view);
        self.check_existing_volumes(view);
        for service in &mut self.services {
            service.keep_default_restart(view);
            service.keep_earlier_defaults(view);
            service.keep_adopted_hostname(view);
            if let Some(stored) =
                view.jobs.get(&service.job.name).filter(|_| service.job.every_node)
            {
                service.job.count = stored.record.job.count;
            }
            if let (Some(scaling), Some(stored)) =
                (&service.job.scaling, view.jobs.get(&service.job.name))
            {
                service.job.count = scaling.clamp_count(stored.record.job.count);
            }
        }
    }
}
