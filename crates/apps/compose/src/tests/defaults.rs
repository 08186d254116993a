//! Settings that run under Docker without a change, and the defaults that deployed services keep.

use super::{cluster, mounts, paths, read, read_service};
use crate::{ImageSource, Project};
use synod_jobs_records::{Job, is_named_after};
use synod_oci::{Mount, MountSource};

fn first_mount(project: &Project) -> &Mount {
    &project.services[0].job.isolation.as_ref().unwrap().container.mounts[0]
}

#[test]
fn service_reserves_little_unless_it_was_deployed_with_more() {
    let reserved = |settings: &str, deployed: Option<(u64, u64)>, stopped: bool| {
        let mut project = read_service(settings);
        let job = project.services[0].job.clone();
        let old = |(mib, cores_milli): (u64, u64)| Job { memory: mib << 20, cores_milli, ..job };
        let mut view = cluster(deployed.map(old));
        view.jobs.values_mut().for_each(|stored| stored.record.stopped = stopped);
        project.carry_over(&view);
        (project.services[0].job.memory >> 20, project.services[0].job.cores_milli)
    };
    assert_eq!(reserved("scale: 1", None, false), (32, 10));
    assert_eq!(reserved("mem_limit: 16m", None, false), (16, 10));
    assert_eq!(reserved("scale: 1", Some((256, 100)), false), (256, 100));
    assert_eq!(reserved("mem_limit: 128m", Some((128, 100)), false), (128, 100));
    assert_eq!(reserved("mem_reservation: 32m", Some((256, 100)), false), (32, 100));
    assert_eq!(reserved("scale: 1", Some((512, 500)), false), (32, 10));
    assert_eq!(reserved("scale: 1", Some((256, 100)), true), (32, 10));
}

#[test]
fn named_image_is_pulled_if_it_is_not_built() {
    let source = |settings: &str| read_service(settings).services[0].source;
    assert_eq!(source("build: ."), ImageSource::BuildOrRegistry);
    assert_eq!(source("build: ., pull_policy: build"), ImageSource::Build);
    assert_eq!(source("build: ., pull_policy: never"), ImageSource::Build);
}

#[test]
fn tmpfs_volume_is_in_memory_or_refused() {
    let project = |other: &str| {
        read(&format!(
            "services: {{ a: {{ image: a, volumes: ['run:/run'] }}, {other} }}\n\
             volumes: {{ run: {{ driver_opts: {{ type: tmpfs, device: tmpfs, o: 'size=8m,uid=70' }} }} }}"
        ))
    };
    let own = project("b: { image: a, volumes: [{ type: tmpfs, target: /tmp }] }");
    assert_eq!(own.findings, Default::default());
    let options = ["exec", "size=8m", "uid=70"].map(str::to_owned);
    assert_eq!(first_mount(&own).source, MountSource::Tmpfs(options.into()));
    assert!(mounts(&own).is_empty());
    let shared = project("b: { image: a, volumes: ['run:/sockets:ro'] }");
    assert_eq!(paths(&shared.findings.refused), ["services.a.volumes", "services.b.volumes"]);
}

#[test]
fn long_project_name_stays_the_prefix_of_all_names() {
    let name = "a".repeat(70);
    let project = read(&format!(
        "name: {name}\nservices: {{ web: {{ image: a, volumes: ['data:/a', './src:/b', /{name}] }} }}\n\
         volumes: {{ data: null }}"
    ));
    assert!(project.findings.refused.is_empty(), "{:?}", project.findings);
    let volumes = &project.services[0].job.volumes;
    assert!(volumes.len() == 3 && volumes.iter().all(|volume| is_named_after(&name, &volume.name)));
}
