//! Makes the nodes unpack the images while Docker still runs. A node does that for the first task with
//! an image, which would add tens of seconds to the downtime. So each gets a task that only runs `true`.

use super::Adoption;
use crate::CliResult;
use crate::job::never_fits;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use synod_cli_base::note;
use synod_compose::Project;
use synod_jobs_records::{
    DEFAULT_APPLICATION, Isolation, Job, JobSnapshot, PinnedImage, VolumeSwitch,
};

/// In a cluster of up to this size, all nodes unpack the image of a service that may start anywhere.
const NODES_MAX: usize = 5;
const TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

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

/// Returns a job without volumes or a network. It is outside the application, which has to stay
/// untouched until Docker has stopped.
fn unpacking_job(image: &PinnedImage, node: &str) -> Job {
    let application = DEFAULT_APPLICATION.to_owned();
    let mut isolation = Isolation { application, internal: true, ..Isolation::default() };
    isolation.container.entrypoint = Some(vec!["true".to_owned()]);

    let identity = synod_base::crc32c(format!("{image:?} {node}").as_bytes());
    let mut job = Job {
        name: format!("unpack-image-{identity:08x}"),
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

fn plan(project: &Project, view: &JobSnapshot, switches: &[VolumeSwitch]) -> Vec<Job> {
    let mut jobs = BTreeMap::new();
    for service in &project.services {
        let Some(image) = &service.job.image else { continue };
        for node in nodes_of(&service.job, view, switches) {
            let job = unpacking_job(image, node);
            jobs.insert(job.name.clone(), job);
        }
    }
    jobs.into_values().filter(|job| never_fits(view, job).is_none()).collect()
}

impl Adoption<'_> {
    /// Returns the names of the jobs. A failure only costs time, and the release reports its cause.
    pub(super) fn start_unpacking(
        &self,
        view: &JobSnapshot,
        switches: &[VolumeSwitch],
    ) -> Vec<String> {
        let mut names = Vec::new();
        for job in plan(&self.project, view, switches) {
            let is_running =
                view.jobs.get(&job.name).is_some_and(|earlier| !view.has_ended(&earlier.record));
            if !is_running && let Err(reason) = self.volumes.call(self.volumes.client.submit(&job))
            {
                note(&format!("warning: cannot unpack an image ahead of its start: {reason}"));
            }
            names.push(job.name);
        }
        names
    }

    pub(super) fn await_unpacking(&self, names: &[String]) -> CliResult {
        let began = Instant::now();
        for round in 0.. {
            let view = self.view()?;
            let mut jobs = names.iter().filter_map(|name| view.jobs.get(name));
            if jobs.all(|stored| view.has_ended(&stored.record)) || began.elapsed() > TIMEOUT {
                break;
            }

            if round == 0 {
                note("waiting until the nodes have unpacked the images");
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }
}
