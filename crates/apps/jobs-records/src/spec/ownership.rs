//! Applications: the namespaces that own jobs and volumes.
//!
//! A job's spec names its application, and a volume belongs to the application of the job that
//! created it. Names are unique across the cluster, so they are prefixed with the application's
//! name.

use crate::{Isolation, Job, JobRecord, JobSnapshot, VolumeRecord};
use synod_jobs_placement::validate_name;

/// The application of jobs that name none.
pub const DEFAULT_APPLICATION: &str = "default";

/// Returns the cluster-wide name of an application's job: `shop-web` for `web` or `shop-web`.
pub fn qualified_name(application: &str, name: &str) -> String {
    let prefix = format!("{application}-");
    if application == DEFAULT_APPLICATION || name.starts_with(&prefix) {
        name.to_owned()
    } else {
        prefix + name
    }
}

/// Returns whether a job or volume name is prefixed with the application's name.
pub fn is_named_after(application: &str, name: &str) -> bool {
    name.strip_prefix(application).is_some_and(|rest| rest.starts_with(['-', '_']))
}

/// Returns the job, if `application` is the application of one that [`Job::released_as`] gives a
/// service without an application.
pub fn lone_service(application: &str) -> Option<&str> {
    application.strip_prefix(synod_advice::LONE_SERVICE)
}

/// Returns the name under which the releases of a service without an application are kept.
pub fn lone_application(job: &str) -> String {
    format!("{}{job}", synod_advice::LONE_SERVICE)
}

/// Returns the application whose rights, quotas and history apply to the releases under a name.
pub fn owner_of_releases(application: &str) -> &str {
    if lone_service(application).is_some() { DEFAULT_APPLICATION } else { application }
}

fn or_default(application: &str) -> &str {
    if application.is_empty() { DEFAULT_APPLICATION } else { application }
}

impl Job {
    /// Returns the application that owns the job.
    pub fn application_name(&self) -> &str {
        or_default(
            self.isolation.as_ref().map_or(&self.application, |isolation| &isolation.application),
        )
    }

    /// Returns the application whose releases have this job. A service without an application is an
    /// application of one, so that it neither waits for the others nor shares their numbers.
    pub fn released_as(&self) -> String {
        match self.application_name() {
            DEFAULT_APPLICATION => lone_application(&self.name),
            application => application.to_owned(),
        }
    }

    /// Returns whether the job is part of an application, which may be an application of one.
    pub fn belongs_to(&self, application: &str) -> bool {
        self.application_name() == owner_of_releases(application)
            && lone_service(application).is_none_or(|job| job == self.name)
    }

    /// Returns the application name as stored in records: empty for the default application.
    pub fn stored_application(&self) -> String {
        let name = self.application_name();
        if name == DEFAULT_APPLICATION { String::new() } else { name.to_owned() }
    }

    /// Assigns the job to an application, and prefixes the job's name with the application's.
    pub fn set_application(&mut self, application: &str) {
        self.name = qualified_name(application, &self.name);
        let is_default = application == DEFAULT_APPLICATION;
        self.application = if is_default { String::new() } else { application.to_owned() };
        if let Some(isolation) = &mut self.isolation {
            isolation.application = application.to_owned();
        }
    }

    /// Isolates a job with an image in its application's network, where a service is reachable by
    /// its short name.
    pub fn isolate_in_application(&mut self) {
        if !self.stored_application().is_empty() {
            self.isolate();
        }
    }

    /// Like [`Job::isolate_in_application`], also in the default application.
    pub fn isolate(&mut self) {
        if self.image.is_none() || self.isolation.is_some() {
            return;
        }
        let application = self.application_name().to_owned();
        let short_name = self.name.strip_prefix(&format!("{application}-")).unwrap_or(&self.name);
        let names = if self.is_service { vec![short_name.to_owned()] } else { Vec::new() };
        self.isolation = Some(Isolation { application, names, ..Isolation::default() });
    }

    pub(crate) fn validate_application(&self) -> Result<(), String> {
        if self.application.is_empty() {
            return Ok(());
        }
        validate_name("application", &self.application)?;
        if self.application != self.application_name() {
            return Err(format!(
                "job {:?} belongs to application {:?}, but its isolation settings name application {:?}",
                self.name,
                self.application,
                self.application_name()
            ));
        }
        Ok(())
    }
}

impl JobSnapshot {
    /// Checks that a spec does not replace another application's service, or get that application's
    /// data, merely because the names are equal.
    pub fn check_namesakes(&self, job: &Job) -> Result<(), String> {
        let advice = "choose another name, or deploy with --take-over";
        let current = self.jobs.get(&job.name).map(|stored| &stored.record);
        let is_foreign = |owner: &str| owner != job.application_name();
        if let Some(JobRecord { job: other, .. }) = current
            && (other.is_service || other.schedule.is_some())
            && is_foreign(other.application_name())
        {
            let owner = other.application_name();
            return Err(format!("job {} belongs to application {owner}: {advice}", job.name));
        }
        // The service may have taken the volume over earlier.
        let specs = || current.into_iter().flat_map(JobRecord::specs);
        let had = |name: &str| specs().flat_map(|spec| &spec.volumes).any(|v| v.name == name);
        for mount in job.volumes.iter().filter(|mount| !had(&mount.name)) {
            let name = &mount.name;
            let volumes = self.volumes.range((name.clone(), 0)..=(name.clone(), u32::MAX));
            let mut owners = volumes.map(|(_, stored)| stored.record.application_name());
            if let Some(owner) = owners.find(|owner| is_foreign(owner)) {
                return Err(format!("volume {name} has the data of application {owner}: {advice}"));
            }
        }
        Ok(())
    }
}

impl VolumeRecord {
    /// Returns the application that owns the volume.
    pub fn application_name(&self) -> &str {
        or_default(&self.application)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{PinnedImage, Stored, VolumeMount};

    #[test]
    fn names_get_the_prefix_once() {
        assert_eq!(qualified_name("shop", "web"), "shop-web");
        assert_eq!(qualified_name("shop", "shop-web"), "shop-web");
        assert_eq!(qualified_name("default", "web"), "web");
        assert!(is_named_after("shop", "shop_data") && !is_named_after("shop", "shopping"));
    }

    #[test]
    fn image_of_an_application_is_isolated_under_its_short_name() {
        let image = Some(PinnedImage { name: "shop/web:1".into(), digest: None });
        let mut job = Job { name: "web".into(), is_service: true, image, ..Job::default() };
        job.isolate_in_application();
        assert_eq!((job.application_name(), &job.isolation), ("default", &None));
        job.set_application("shop");
        job.isolate_in_application();
        assert_eq!((job.validate(), job.to_stored().application_name()), (Ok(()), "shop"));
        assert_eq!(job.isolation.unwrap().names, ["web"]);
    }

    #[test]
    fn namesakes_in_other_applications_are_refused() {
        fn stored<T>(record: T) -> Stored<T> {
            Stored { record, created: 1, modified: 1, session: 0 }
        }
        let service = |application: &str, name: &str| {
            let volumes = vec![VolumeMount::new("data", "")];
            let mut job = Job { name: name.into(), is_service: true, volumes, ..Job::default() };
            job.set_application(application);
            job
        };
        let first = service("wiki-test", "db");
        let mut view = JobSnapshot::default();
        let record = JobRecord { stopped: true, ..JobRecord::from_submission(&first, None, 0) };
        view.jobs.insert(first.name.clone(), stored(record));
        let volume = VolumeRecord { application: "wiki-test".into(), ..VolumeRecord::default() };
        view.volumes.insert(("data".into(), 0), stored(volume));
        assert_eq!(view.check_namesakes(&first), Ok(()));
        assert_eq!(view.check_namesakes(&service("wiki-test", "renamed")), Ok(()));
        let refusal = |job: Job| view.check_namesakes(&job).unwrap_err();
        assert!(refusal(service("wiki", "test-db")).starts_with("job wiki-test-db belongs to"));
        assert!(refusal(service("shop", "db")).starts_with("volume data has the data of"));
    }
}
