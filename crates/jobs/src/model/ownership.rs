//! Applications: the namespaces that own jobs and volumes.
//!
//! A job's spec names its application, and a volume belongs to the application of the job that
//! created it. Names are unique across the cluster, so they are prefixed with the application's
//! name.

use crate::{Isolation, Job, VolumeRecord};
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

    /// Returns the application name as stored in records: empty for the default application.
    pub(crate) fn stored_application(&self) -> String {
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
        let application = self.stored_application();
        if self.image.is_none() || self.isolation.is_some() || application.is_empty() {
            return;
        }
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

impl VolumeRecord {
    /// Returns the application that owns the volume.
    pub fn application_name(&self) -> &str {
        or_default(&self.application)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::records::encode;
    use crate::{JobRecord, PinnedImage};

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
    fn older_releases_skip_the_jobs_of_applications() {
        let is_skipped = |application: &str| {
            let job = Job { application: application.into(), ..Job::default() };
            encode(&JobRecord::from_submission(&job, None, 0)).starts_with(b"{\"job_v2\"")
        };
        assert!(is_skipped("shop") && !is_skipped("default") && !is_skipped(""));
    }
}
