//! Isolation between applications: the resources that one may not take from another.

use crate::spec::isolation::instance_host;
use crate::{Job, JobRecord, JobSnapshot};
use synod_kv_coordination::RELAY_TAG;

/// The number of a service's instances that have a name of their own.
pub const NAMED_INSTANCES_MAX: u32 = 128;

/// Returns the tag by which an instance announces its relay.
pub fn relay_tag(port: u16, id: &str) -> String {
    format!("{RELAY_TAG}{port}/{id}")
}

fn fixed_ports(job: &Job) -> impl Iterator<Item = u16> {
    job.extras.ports.iter().filter_map(|port| port.claimed_number())
}

impl Job {
    /// Returns the names of the service's instances, each with its task.
    pub fn instance_hosts(&self) -> impl Iterator<Item = (String, u32)> {
        let own = (0..self.count.min(NAMED_INSTANCES_MAX)).map(|task| (task, task));
        let numbers = own.chain([(self.count, 0)]);
        numbers.map(|(number, task)| (instance_host(&self.name, &number.to_string()), task))
    }

    /// Returns whether [`JobSnapshot::check_claims`] needs to see other jobs.
    pub fn has_claims(&self) -> bool {
        fixed_ports(self).next().is_some() || self.name.contains('.')
    }
}

impl JobRecord {
    /// Returns the job's spec and those of its earlier versions.
    pub fn specs(&self) -> impl Iterator<Item = &Job> {
        let earlier = self.rollout.previous.as_deref().into_iter().chain(&self.rollout.past);
        std::iter::once(&self.job).chain(earlier.map(|version| &version.job))
    }

    /// Returns whether an instance may need a port, now or after an automatic rollback.
    fn needs_port(&self, port: u16) -> bool {
        let previous = self.rollout.previous.iter().map(|version| &version.job);
        previous.chain([&self.job]).flat_map(fixed_ports).any(|fixed_port| fixed_port == port)
    }
}

impl JobSnapshot {
    /// Checks that a spec claims no port, name or volume of another application. An active job
    /// keeps its existing claims, since an administrator may have assigned them. Errors do not
    /// reveal other jobs.
    pub fn check_claims(&self, job: &Job) -> Result<(), String> {
        let is_foreign = |other: &JobRecord| other.job.application_name() != job.application_name();
        let current = self.jobs.get(&job.name).map(|stored| &stored.record);
        let active = current.filter(|record| !record.stopped && !self.has_ended(record));
        // An instance frees its port while it restarts, and its clients would then reach this job.
        for port in fixed_ports(job).filter(|port| active.is_none_or(|a| !a.needs_port(*port))) {
            let mut jobs = self.jobs.values().map(|stored| &stored.record);
            if jobs
                .any(|other| other.needs_port(port) && is_foreign(other) && !self.has_ended(other))
            {
                return Err(format!("port {port} belongs to another application"));
            }
        }
        // A job's release step and scheduled runs are named with the job's name and a dot as a
        // prefix, and do not start if that name is taken.
        let mut parents =
            job.name.match_indices('.').filter_map(|(pos, _)| self.jobs.get(&job.name[..pos]));
        if current.is_none() && parents.any(|parent| is_foreign(&parent.record)) {
            return Err(format!("job {:?}: the name belongs to another application", job.name));
        }
        if active.is_some() { Ok(()) } else { self.check_volume_owners(job) }
    }

    /// Checks that a spec's existing volumes belong to its application.
    pub fn check_volume_owners(&self, job: &Job) -> Result<(), String> {
        let foreign_volume = self.volumes.iter().find(|((name, _), stored)| {
            stored.record.application_name() != job.application_name()
                && job.volumes.iter().any(|mount| mount.name == *name)
        });
        foreign_volume.map_or(Ok(()), |((name, _), _)| {
            Err(format!("volume {name:?} belongs to another application"))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Port, Stored, VolumeMount, VolumeRecord};

    fn stored<T>(record: T) -> Stored<T> {
        Stored { record, created: 1, modified: 1, session: 0 }
    }

    fn service(application: &str, name: &str, port: Option<u16>) -> Job {
        let application = application.to_owned();
        let name = name.to_owned();
        let mut job = Job { application, name, is_service: true, ..Job::default() };
        job.extras.ports.push(Port { name: "web".into(), number: port });
        job
    }

    fn add(view: &mut JobSnapshot, job: &Job, stopped: bool) {
        let record = JobRecord { stopped, ..JobRecord::from_submission(job, None, 0) };
        view.jobs.insert(job.name.clone(), stored(record));
    }

    #[test]
    fn fixed_port_stays_with_its_application_while_no_instance_runs() {
        let mut view = JobSnapshot::default();
        let blog = service("blog", "blog-web", Some(80));
        let shop = service("shop", "shop-web", Some(80));
        add(&mut view, &blog, false);
        let refusal = Err("port 80 belongs to another application".to_owned());
        assert_eq!(view.check_claims(&shop), refusal);
        assert_eq!(view.check_claims(&service("blog", "blog-next", Some(80))), Ok(()));
        assert_eq!(view.check_claims(&service("shop", "shop-web", Some(81))), Ok(()));
        // A job that had the port earlier does not get it back, but an active one keeps it.
        add(&mut view, &shop, true);
        assert_eq!(view.check_claims(&shop), refusal);
        add(&mut view, &shop, false);
        assert_eq!(view.check_claims(&shop), Ok(()));
        add(&mut view, &blog, true);
        assert_eq!(view.check_claims(&service("shop", "shop-api", Some(80))), Ok(()));
    }

    #[test]
    fn names_of_steps_and_volumes_stay_with_their_application() {
        let mut view = JobSnapshot::default();
        add(&mut view, &service("shop-eu", "shop-eu-web", None), false);
        let step = |application| service(application, "shop-eu-web.release", None);
        assert!(step("shop").has_claims() && view.check_claims(&step("shop")).is_err());
        assert_eq!(view.check_claims(&step("shop-eu")), Ok(()));

        let volumes = vec![VolumeMount::new("data", "")];
        let database = Job { volumes, ..service("shop", "shop-db", None) };
        add(&mut view, &database, true);
        assert_eq!(view.check_claims(&database), Ok(()));
        let volume = VolumeRecord { application: "blog".into(), ..VolumeRecord::default() };
        view.volumes.insert(("data".into(), 0), stored(volume));
        assert!(view.check_claims(&database).is_err());
    }
}
