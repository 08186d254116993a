//! What a project takes along from Docker, and what it must not leave there unnoticed.

use crate::volumes::is_anonymous;
use crate::{Project, Service};
use std::collections::BTreeSet;
use synod_jobs_records::{Isolation, JobSnapshot};

/// The data that a Docker engine has.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DockerData {
    /// The names of its volumes.
    pub volumes: BTreeSet<String>,
    /// The project's services that have a container, and so their anonymous volumes.
    pub services: BTreeSet<String>,
}

impl Service {
    /// Gives the service the host name that Docker has generated for its container. Programs such as RabbitMQ
    /// find their data by it, and Kafka tells its clients to call it.
    pub fn keep_hostname(&mut self, hostname: &str) {
        let job = &self.job;
        let is_apart = !job.is_replicated() && !job.has_host_network() && !job.every_node;
        let is_service = job.is_service;

        let isolation = self.isolation();
        if is_apart && isolation.hostname.is_none() && Isolation::is_docker_hostname(hostname) {
            isolation.hostname = Some(hostname.to_owned());
            isolation.names.extend(is_service.then(|| hostname.to_owned()));
        }
    }

    /// Keeps the host name that an adoption has given to the deployed service.
    pub(crate) fn keep_adopted_hostname(&mut self, view: &JobSnapshot) {
        let deployed = view.record(&self.job.name).and_then(|it| it.job.isolation.as_ref());
        if let Some(hostname) = deployed.and_then(Isolation::adopted_hostname) {
            self.keep_hostname(hostname);
        }
    }
}

impl Project {
    /// Returns the volumes that would start without the project's files, each with its service if it is
    /// anonymous.
    pub fn new_volumes(&self, view: &JobSnapshot) -> Vec<(&str, Option<&str>)> {
        let mut found = Vec::new();
        for Service { name, job, binds, .. } in self.selected() {
            for mount in &job.volumes {
                let is_bind = binds.iter().any(|bind| bind.target == mount.path);
                if is_bind || view.volumes.keys().any(|(known, _)| *known == mount.name) {
                    continue;
                }

                // A one-off job's image usually declares its volume for a server.
                match is_anonymous(job, mount) {
                    true if !job.is_service => {}
                    true => found.push((mount.name.as_str(), Some(name.as_str()))),
                    false => found.push((mount.name.as_str(), None)),
                }
            }
        }
        found
    }

    /// Refuses the volumes that would start empty although Docker has data for them, or may have.
    pub fn check_docker_data(&mut self, docker: Result<DockerData, String>, view: &JobSnapshot) {
        let mut new = self.new_volumes(view);
        if let Ok(DockerData { volumes, services }) = &docker {
            new.retain(|(volume, service)| match service {
                Some(service) => services.contains(*service),
                None => volumes.contains(*volume),
            });
        }

        let names = BTreeSet::from_iter(new.into_iter().map(|(volume, _)| volume));
        let names = Vec::from_iter(names).join(", ");
        let problem = match docker {
            _ if names.is_empty() => return,
            Ok(_) => format!("Docker has data for {names}, which would start empty on Synod"),
            Err(reason) => format!(
                "{names} would start empty, and it is unknown whether Docker has data for them: {reason}"
            ),
        };

        let advice = "To move the project in with its data, deploy it with --adopt. To go on without that data, pass --start-empty";
        self.findings.refuse("volumes", format!("{problem}. {advice}"));
    }
}
