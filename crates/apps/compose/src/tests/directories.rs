//! Writable directories as volumes.

use super::{paths, read};
use crate::{Project, add_image_volumes};
use std::collections::BTreeMap;
use synod_jobs_records::{JobRecord, JobSnapshot, Stored, VolumeRecord};
use synod_oci::{Content, MountSource, VolumeSeed};

const SERVICES: &str = "services: { web: { image: web, volumes: ['./src:/app'] } }\n";
const FAILOVER: &str = "{ x-synod: { size: 1k, standby: { failover: { max_loss: 5m } } } }";

fn stored<T>(record: T) -> Stored<T> {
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

    // The second volume has the name that older versions gave to a directory.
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
fn settings_that_reach_no_volume_are_reported_with_the_right_name() {
    let text = format!("{SERVICES}volumes: {{ src: {FAILOVER} }}");
    let project = planned(&text, &JobSnapshot::default());

    let finding = project.findings.ignored.last().unwrap();
    assert_eq!(finding.path, "volumes.src.x-synod");
    assert!(finding.message.contains("the volume of /My.Shop/src is src-"), "{finding}");
}

#[test]
fn expected_volume_gets_no_upload_and_a_deployed_one_keeps_its_seed() {
    let first = planned(SERVICES, &JobSnapshot::default());
    assert_eq!(first.services[0].uploads.len(), 1);

    let volume = first.directories().remove(0).volume;
    let mut view = with_volume(&volume);
    let mut imported = planned(SERVICES, &view);
    imported.expect_volume(&volume);
    assert!(imported.services[0].uploads.is_empty());
    assert_eq!(seed_of(&imported), &MountSource::Volume(VolumeSeed::Empty));

    let mut deployed = first.services[0].clone();
    let content = Content { size: 7, fingerprint: "old".into(), digest: None };
    deployed.set_content("/app", &content, &JobSnapshot::default());
    let record = JobRecord { job: deployed.job.clone(), ..JobRecord::default() };
    view.jobs.insert(deployed.job.name.clone(), stored(record));

    let again = planned(SERVICES, &view);
    assert!(again.services[0].uploads.is_empty());
    assert_eq!(again.services[0].job, deployed.job);
}
