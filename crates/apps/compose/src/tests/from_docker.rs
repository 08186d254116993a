//! Host names and data that come from Docker.

use super::directories::stored;
use super::{only_refusal, read};
use crate::{DockerData, Project};
use synod_jobs_records::{JobRecord, JobSnapshot, VolumeRecord};

const BROKER: &str = "services: { mq: { image: mq, volumes: ['data:/data', /cache, './src:/src'] } }\nvolumes: { data: }";
const HOSTNAME: &str = "0123456789ab";

fn hostname(project: &Project, task: &str) -> String {
    project.services[0].job.isolation.as_ref().unwrap().hostname_of("mq", task)
}

#[test]
fn adopted_host_name_stays_until_the_file_names_another() {
    let mut adopted = read(BROKER);
    adopted.services[0].keep_hostname(HOSTNAME);
    assert_eq!([hostname(&adopted, "0"), hostname(&adopted, "1")], [HOSTNAME, "mq-1"]);

    let after = |deployed: &Project, text: &str| {
        let job = deployed.services[0].job.clone();
        let mut view = JobSnapshot::default();
        view.jobs.insert(job.name.clone(), stored(JobRecord { job, ..JobRecord::default() }));

        let mut project = read(text);
        project.carry_over(&view);
        project
    };
    assert_eq!(after(&adopted, BROKER).services[0].job, adopted.services[0].job);

    let named = after(&adopted, &BROKER.replace("image: mq", "image: mq, hostname: own"));
    assert_eq!(hostname(&named, "0"), "own");
    assert_eq!(hostname(&after(&named, BROKER), "0"), "mq-0");
}

#[test]
fn new_volume_is_refused_if_docker_has_its_data_or_cannot_be_asked() {
    let checked = |docker, view: &JobSnapshot| {
        let mut project = read(BROKER);
        project.check_docker_data(docker, view);
        project
    };
    let data = |volume: &str, service: &str| {
        Ok(DockerData { volumes: [volume.into()].into(), services: [service.into()].into() })
    };

    let mut view = JobSnapshot::default();
    assert_eq!(checked(data("other_data", "web"), &view).findings.refused, []);
    for (docker, words) in [
        (data("myshop_data", "web"), "data for myshop_data,"),
        (data("other_data", "mq"), "data for myshop-mq_cache,"),
        (Err("denied".into()), "unknown whether Docker has data for them: denied"),
    ] {
        assert!(only_refusal(&checked(docker, &view)).contains(words), "{words}");
    }

    for name in ["myshop_data", "myshop-mq_cache"] {
        view.volumes.insert((name.into(), 0), stored(VolumeRecord::default()));
    }
    assert_eq!(checked(data("myshop_data", "mq"), &view).findings.refused, []);
}
