//! The placeholder keys whose permissions limit a role to an application.

pub use synod_kv_coordination::APPLICATIONS;

/// Returns the prefix of an application's placeholder keys.
pub fn application_prefix(application: &str) -> String {
    format!("{APPLICATIONS}{application}/")
}

/// Returns the permission key for an application's jobs, logs and volumes.
pub fn jobs_key(application: &str) -> String {
    application_prefix(application) + "jobs"
}

/// Returns the key that lets an application run programs outside isolated containers.
pub fn unconfined_key(application: &str) -> String {
    application_prefix(application) + "unconfined"
}

/// Returns the key that lets an application route the requests for a host.
pub fn host_key(application: &str, host: &str) -> String {
    format!("{}host/{host}", application_prefix(application))
}

/// Returns the key that lets an application join a network that applications share.
pub fn network_key(application: &str, network: &str) -> String {
    format!("{}network/{network}", application_prefix(application))
}

/// Returns the key that records why a role may read a shared image repository.
pub fn shared_image_key(application: &str, repository: &str) -> String {
    format!("{}image/{repository}", application_prefix(application))
}

/// Returns the permission prefix for an image repository and those below it.
pub fn image_prefix(repository: &str) -> String {
    format!("synod/s3/{}/{repository}/", synod_kv_coordination::S3_IMAGES_BUCKET)
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_kv_coordination::APPLICATION_ROOTS;

    #[test]
    fn patterns_know_each_prefix_of_an_application() {
        for prefix in [application_prefix, image_prefix, crate::etcd_prefix].map(|of| of("a")) {
            assert!(APPLICATION_ROOTS.contains(&prefix.trim_end_matches("a/")), "{prefix}");
        }
    }
}
