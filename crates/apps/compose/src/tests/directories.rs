//! Writable files and directories as volumes.

use super::{mounts, only_refusal, paths, read};
use crate::{Project, add_image_volumes};
use std::collections::BTreeMap;
use synod_jobs_records::{JobRecord, JobSnapshot, Stored, VolumeRecord};
use synod_oci::project_files::{Marker, Merge, ProjectFiles};
use synod_oci::{Content, MountSource, VolumeSeed};

const SERVICES: &str = "services: { web: { image: web, volumes: ['./src:/app'] } }\n";
const FAILOVER: &str = "{ x-synod: { size: 1k, standby: { failover: { max_loss: 5m } } } }";

pub(super) fn stored<T>(record: T) -> Stored<T> {
    Stored { record, created: 1, modified: 1, session: 0 }
}

fn planned(text: &str, view: &JobSnapshot) -> Project {
    let mut project = read(text);
    project.carry_over(view);
    add_image_volumes(&mut project, &BTreeMap::new(), view);
    assert!(project.findings.refused.is_empty(), "{:?}", project.findings);
    project
}

fn with_volume(name: &str) -> JobSnapshot {
    let mut view = JobSnapshot::default();
    let record = VolumeRecord { initialized: true, ..VolumeRecord::default() };
    view.volumes.insert((name.to_owned(), 0), stored(record));
    view
}

fn seed_of(project: &Project) -> &MountSource {
    &project.services[0].job.isolation.as_ref().unwrap().container.mounts[0].source
}

#[test]
fn directory_gets_the_settings_of_the_entry_with_its_name() {
    let name = read(SERVICES).services[0].job.volumes[0].name.clone();
    let key = name.strip_prefix("myshop_").unwrap();

    // The second volume is named after its service and its mount path.
    for (key, volume) in [(key, name.as_str()), ("myshop-web_app", "myshop-web_app")] {
        let text = format!("{SERVICES}volumes: {{ {key}: {FAILOVER} }}");
        let project = planned(&text, &with_volume(volume));

        let mount = &project.services[0].job.volumes[0];
        assert_eq!(mount.name, volume);
        assert_eq!(mount.standby_ms, Some(60_000));
        assert_eq!(mount.max_loss_ms, Some(300_000));
        assert_eq!(mount.limit, Some(1024));
        assert_eq!(paths(&project.findings.ignored), ["services.web.volumes"]);
    }
}

#[test]
fn settings_that_reach_no_volume_are_refused_with_the_right_name() {
    let text = format!("{SERVICES}volumes: {{ src: {FAILOVER} }}");
    let mut project = read(&text);
    add_image_volumes(&mut project, &BTreeMap::new(), &JobSnapshot::default());

    let finding = project.findings.refused.last().unwrap();
    assert_eq!(finding.path, "volumes.src.x-synod");
    assert!(finding.message.contains("the volume of /My.Shop/src is src-"), "{finding}");
}

#[test]
fn expected_volume_gets_no_upload() {
    let volume = planned(SERVICES, &JobSnapshot::default()).directories().remove(0).volume;
    let mut imported = planned(SERVICES, &with_volume(&volume));
    assert_eq!(imported.services[0].uploads.len(), 1);

    imported.expect_volume(&volume);
    assert!(imported.services[0].uploads.is_empty());
    assert_eq!(seed_of(&imported), &MountSource::Volume(VolumeSeed::Empty));
}

fn content(fingerprint: &str) -> Content {
    Content { size: 7, fingerprint: fingerprint.into(), digest: None }
}

/// Returns a cluster that runs the first service of a project, and has its volume.
fn running(project: &Project) -> JobSnapshot {
    let job = project.services[0].job.clone();
    let mut view = with_volume(&job.volumes[0].name);
    view.jobs.insert(job.name.clone(), stored(JobRecord { job, ..JobRecord::default() }));
    view
}

fn redeploy(view: &JobSnapshot, fingerprint: &str, marker: Option<&Marker>) -> Project {
    let mut project = planned(SERVICES, view);
    project.services[0].set_content("/app", &content(fingerprint), view);

    let volume = project.bind_volumes(view).remove(0);
    let compared = (&volume.proposal().unwrap(), marker, &Merge::default());
    project.deploy_files(&volume, Some(compared), view);
    project
}

fn files_of(project: &Project) -> ProjectFiles {
    project.services[0].job.mount_at("/app").unwrap().project_files().unwrap()
}

#[test]
fn job_changes_only_if_its_volume_lacks_the_files() {
    // Version 0.5 has filled the volume, and has left no marker.
    let mut old = planned(SERVICES, &JobSnapshot::default());
    let seed = MountSource::Volume(VolumeSeed::Content(content("first")));
    old.services[0].isolation().container.mounts[0].source = seed;
    assert_eq!(redeploy(&running(&old), "first", None).services[0].job, old.services[0].job);

    let edited = redeploy(&running(&old), "second", None);
    let files = files_of(&edited);
    assert_eq!((files.revision, files.follows), (1, Some(0)));
    assert_eq!(files.seed, Some(content("first")));

    // The base stays until a container has started.
    let view = running(&edited);
    assert_eq!(files_of(&redeploy(&view, "second", None)), files);
    assert_eq!(files_of(&redeploy(&view, "third", None)).seed, files.seed);

    let merged = files.next_marker(None, 0);
    assert_eq!(files_of(&redeploy(&view, "second", Some(&merged))), files);

    // `synod run` has brought other files meanwhile.
    let other = Marker { content: Some(content("other")), revision: 5, ..merged };
    assert_eq!(files_of(&redeploy(&view, "second", Some(&other))).revision, 6);
}

fn volumes_of(services: &str) -> Vec<String> {
    let project = planned(&format!("services: {{ {services} }}"), &JobSnapshot::default());
    let paths = mounts(&project).into_iter().map(|it| it.split_once(':').unwrap().1.to_owned());
    paths.collect()
}

#[test]
fn writable_file_is_a_volume_unless_it_configures_several_instances() {
    let service = |settings: &str, target: &str| {
        format!("a: {{ image: a, volumes: ['./app.conf:{target}'], {settings} }}")
    };
    assert_eq!(volumes_of(&service("", "/etc/app.conf")), ["/etc/app.conf"]);
    assert_eq!(volumes_of(&service("scale: 3", "/app.db")), ["/app.db"]);

    for settings in ["scale: 3, ports: ['80:80']", "deploy: { mode: global }"] {
        let text = format!("services: {{ {} }}", service(settings, "/etc/nginx/nginx.conf"));
        let job = &planned(&text, &JobSnapshot::default()).services[0].job;
        assert!(job.volumes.is_empty() && job.mount_at("/etc/nginx/nginx.conf").unwrap().read_only);

        let refused = read(&text.replace("/etc/nginx/", "/")).findings.refused;
        assert!(refused[0].message.contains("`:ro`"), "{refused:?}");
    }

    assert!(volumes_of(&service("", "/docker-entrypoint-initdb.d/a.sql")).is_empty());
    assert!(volumes_of("a: { image: a, volumes: ['/etc/localtime:/etc/localtime'] }").is_empty());
}

#[test]
fn all_mounts_of_a_path_show_the_same_files() {
    let one_off = "a: { image: a, volumes: ['./src:/out'] }, \
                   b: { image: a, depends_on: { a: { condition: service_completed_successfully } } }";
    assert_eq!(volumes_of(one_off), ["/out"]);

    let file =
        "a: { image: a, volumes: ['.:/code:ro'] }, b: { image: a, volumes: ['./app.conf:/db'] }";
    assert_eq!(volumes_of(file), ["/code", "/code/app.conf", "/db"]);

    let inner = "a: { image: a, volumes: ['./src:/a', './src/static:/b'] }";
    assert_eq!(volumes_of(inner), ["/a", "/b", "/a/static"]);

    let twice = mounts(&read(&SERVICES.replace("'./src:/app'", "'./src:/a', './src:/b'")));
    assert_eq!(twice[0].replace("/a", "/b"), twice[1]);
}

#[test]
fn file_keeps_its_volume_in_a_checkout_that_lacks_it() {
    let text = SERVICES.replace("./src", "./app.conf");
    let first = planned(&text, &JobSnapshot::default());
    let view = running(&first);

    let lacking = planned(&text.replace("app.conf", "absent"), &view);
    assert_eq!(lacking.services[0].job, first.services[0].job);
    assert_eq!(lacking.bind_volumes(&view), []);

    let mut directory = read(SERVICES);
    directory.carry_over(&view);
    assert!(only_refusal(&directory).contains("has left its data"));
}
