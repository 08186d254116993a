//! Makes the nodes unpack the images while Docker still runs. A node does that for the first task with
//! an image, which would add tens of seconds to the downtime. So each gets a task that only runs `true`.

use std::collections::BTreeMap;
use synod_compose::Project;
use synod_jobs_records::{Isolation, Job, JobSnapshot, PinnedImage, VolumeSwitch};

/// In a cluster of up to this size, all nodes unpack the image of a service that may start anywhere.
const NODES_MAX: usize = 5;

/// Returns the application that has a project's jobs, and is removed with them. The project's own has
/// to stay untouched until Docker has stopped.
pub fn application(project: &str) -> String {
    format!("unpack-images-{:08x}", synod_base::crc32c(project.as_bytes()))
}

/// Returns the nodes on which a service may start.
fn nodes_of<'a>(job: &'a Job, view: &'a JobSnapshot, switches: &'a [VolumeSwitch]) -> Vec<&'a str> {
    let has_volume =
        |switch: &&VolumeSwitch| job.colocated_keys(0).any(|key| switch.record_of(&key).is_some());
    let home = switches.iter().find(has_volume).map(|switch| switch.node.as_str());

    match home.or(job.named_node()).or(job.preferred_node()) {
        Some(node) => vec![node],
        None if view.offers.len() <= NODES_MAX => view.offers.keys().map(String::as_str).collect(),
        None => Vec::new(),
    }
}

/// Returns a job without volumes or a network.
fn unpacking_job(project: &str, image: &PinnedImage, node: &str) -> Job {
    let identity = synod_base::crc32c(format!("{image:?} {node}").as_bytes());
    let application = application(project);
    let name = format!("{application}-{identity:08x}");

    let mut isolation = Isolation { application, internal: true, ..Isolation::default() };
    isolation.container.entrypoint = Some(vec!["true".to_owned()]);

    let mut job = Job {
        name,
        image: Some(image.clone()),
        isolation: Some(isolation),
        cores_milli: 10,
        memory: 32 << 20,
        reruns: 0,
        ..Job::default()
    };
    job.pin_to(node);
    job
}

/// Returns a job for each image, on each node that may need it.
pub fn plan(project: &Project, view: &JobSnapshot, switches: &[VolumeSwitch]) -> Vec<Job> {
    let mut jobs = BTreeMap::new();
    for service in &project.services {
        let Some(image) = &service.job.image else { continue };
        for node in nodes_of(&service.job, view, switches) {
            let job = unpacking_job(&project.name, image, node);
            jobs.insert(job.name.clone(), job);
        }
    }
    jobs.into_values().collect()
}

/// Returns whether one of the jobs of an [`application`] may still get its work done.
pub fn is_pending(view: &JobSnapshot, application: &str) -> bool {
    let is_up = |job: &Job| job.named_node().is_some_and(|node| view.offers.contains_key(node));
    view.jobs_of(application).any(|record| !view.has_ended(record) && is_up(&record.job))
}
