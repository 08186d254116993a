//! Restarts, reruns, host resources and overlapping directories.

use super::{cluster, mounts, only_refusal, paths, plan, read, read_files, read_service};
use crate::Project;
use synod_jobs_records::releases::Action;
use synod_jobs_records::{
    Job, JobSnapshot, NodeOffer, RunEnd, Stored, TaskRecord, TaskState, VolumeRecord,
};

fn stored<T>(record: T) -> Stored<T> {
    Stored { record, created: 1, modified: 1, session: 0 }
}

fn with_nodes(mut view: JobSnapshot, names: &[&str]) -> JobSnapshot {
    let offer = stored(NodeOffer::default());
    view.offers.extend(names.iter().map(|name| (name.to_string(), offer.clone())));
    view
}

/// Returns a cluster that has a project's jobs, and their volumes since time 0.
fn deployed(project: &Project) -> JobSnapshot {
    let jobs = || project.services.iter().map(|service| &service.job);
    let mut view = cluster(jobs().cloned());
    let keys = jobs().flat_map(|job| job.mounted_keys(0));
    view.volumes.extend(keys.map(|key| (key, stored(VolumeRecord::default()))));
    view
}

fn on(view: &JobSnapshot, text: &str) -> Project {
    let mut project = read(text);
    project.carry_over(view);
    project
}

fn nodes(project: &Project) -> Vec<Option<&str>> {
    project.services.iter().map(|service| service.job.named_node()).collect()
}

#[test]
fn replicas_of_a_database_get_their_own_volumes_only_on_request() {
    let project = |settings: &str, other: &str| {
        read(&format!(
            "services:\n  db: {{ image: a, scale: 3, volumes: ['data:/data'], x-synod: {{ {settings} }} }}\n\
             {other}volumes: {{ data: }}"
        ))
    };
    let check = "primary_check: { port: 8008, path: /primary }";
    let own = project(&format!("volume_per_replica: true, {check}"), "");
    assert_eq!(own.findings, Default::default());
    assert!(own.services[0].job.owns_volumes() && own.groups().is_empty());
    let reader = "  web: { image: a, volumes: ['data:/data:ro'] }\n";
    for (settings, other, wanted) in [
        (check, "", "volume_per_replica"),
        ("volume_per_replica: true", reader, "each replica of db has its own"),
        ("volume_per_replica: true, primary_check: { port: 8008 }", "", "either `test`"),
    ] {
        let refused = project(settings, other).findings.refused;
        assert!(refused.iter().any(|one| one.message.contains(wanted)), "{refused:?}");
    }
}

#[test]
fn restart_policies_become_limits() {
    for (settings, limit) in [
        ("scale: 1", Some(u32::MAX)),
        ("restart: ''", Some(u32::MAX)),
        ("command: psql -U postgres", Some(u32::MAX)),
        ("command: postgres -c fsync=on", None),
        ("healthcheck: { test: 'true' }", None),
        ("ports: [80]", None),
        ("restart: unless-stopped", None),
        ("restart: 'no'", Some(0)),
        ("restart: on-failure", Some(u32::MAX)),
        ("restart: 'on-failure:3'", Some(3)),
        ("restart: always, deploy: { restart_policy: { condition: none } }", Some(0)),
        ("deploy: { restart_policy: { condition: on-failure, max_attempts: 2 } }", Some(2)),
    ] {
        let project = read_service(settings);
        assert_eq!(project.findings, Default::default(), "{settings}");
        let Job { is_service, restart_limit, .. } = project.services[0].job;
        assert_eq!((is_service, restart_limit), (true, limit), "{settings}");
    }
    let healed = read_service("x-synod: { restart_unhealthy: 1m }");
    assert_eq!(healed.findings, Default::default());
    assert_eq!(healed.services[0].job.restart_unhealthy_ms, Some(60_000));
}

#[test]
fn script_that_inherits_a_health_check_runs_once() {
    let project = read(
        "services:
           app: &app { image: a, healthcheck: { test: ping } }
           seed: { <<: *app, command: seed }",
    );
    assert_eq!(project.services[1].job.restart_limit, Some(u32::MAX));
}

const MIGRATED: &str = "
services:
  db: { image: db, volumes: ['data:/d'] }
  migrate: { image: a, depends_on: [pool] }
  other: { image: a }
  pool: { image: pool, depends_on: [db] }
  web: { image: web, depends_on: { migrate: { condition: service_completed_successfully } } }
volumes: { data: { name: one } }
";

#[test]
fn migration_runs_again_when_its_database_may_be_empty() {
    let mut view = deployed(&read(MIGRATED));
    let node = String::new();
    let address = String::new();
    let stderr = String::new();
    let end = RunEnd::Exited { code: 0 };
    let ended = TaskState::Ended { node, address, token: 1, at_ms: 10, end, stderr, ran_ms: 1 };
    view.tasks.insert(("myshop-migrate".into(), 0), stored(TaskRecord::transition(None, ended)));
    let reruns = |view: &JobSnapshot, from: &str, to: &str| {
        let project = read(&MIGRATED.replace(from, to));
        let steps = plan(&project, view, 0).unwrap();
        steps.iter().any(|step| step.job == "myshop-migrate" && step.action == Action::Start)
    };
    assert!(
        !reruns(&view, "image: web", "image: web2") && !reruns(&view, "image: db", "image: db2")
    );
    assert!(reruns(&view, "name: one", "name: two"));
    for (since_ms, wanted) in [(11, true), (9, false)] {
        let (node, address) = Default::default();
        let running = TaskState::Running { node, address, token: 1, since_ms };
        let running = TaskRecord::transition(None, running);
        view.tasks.insert(("myshop-pool".into(), 0), stored(running));
        assert_eq!(reruns(&view, "web", "web"), wanted, "a service without a volume has restarted");
    }
    view.volumes.insert(("old".into(), 0), stored(VolumeRecord::default()));
    assert!(reruns(&view, "name: one", "name: old"));
    view.volumes.get_mut(&("one".into(), 0)).unwrap().record.created_ms = 11;
    assert!(
        reruns(&view, "image: web", "image: web2"),
        "an interrupted deployment made the volume"
    );
}

#[test]
fn one_service_is_deployed_with_or_without_its_dependencies() {
    for (with_dependencies, wanted) in [(true, "db pool migrate"), (false, "migrate")] {
        let mut project = read(MIGRATED);
        project.select(&["migrate".into()], with_dependencies);
        let steps = plan(&project, &JobSnapshot::default(), 0).unwrap();
        assert_eq!(
            Vec::from_iter(steps.iter().map(|step| &step.job["myshop-".len()..])).join(" "),
            wanted
        );
        assert!(crate::orphans(&project, &deployed(&project)).is_empty());
    }
    let mut project = read(MIGRATED);
    project.select(&["absent".into()], true);
    assert!(only_refusal(&project).contains("absent is not in the file"));
}

const HOSTED: &str = "
services:
  a: { image: a, volumes: ['/srv/a:/a', 'data:/d'], devices: ['/dev/fuse:r'] }
  b: { image: a, volumes: ['data:/d'] }
  c: { image: a, ports: ['127.0.0.1:81:80'] }
volumes: { data: null }
";

#[test]
fn host_resources_get_a_node_and_stay_there() {
    let three = with_nodes(JobSnapshot::default(), &["n1", "n2", "n3"]);
    let unnamed = on(&three, HOSTED);
    assert_eq!(nodes(&unnamed), [Some("n1"), Some("n1"), None]);
    assert_eq!(unnamed.services[2].job.preferred_node(), Some("n1"));
    assert_eq!(paths(&unnamed.findings.ignored), ["x-synod.node", "services.c.ports"]);
    assert!(unnamed.findings.ignored.iter().all(|one| one.message.contains("Synod picks n1")));
    let while_down = on(&with_nodes(deployed(&unnamed), &["n0", "n2"]), HOSTED);
    assert_eq!(nodes(&while_down), nodes(&unnamed));
    assert_eq!(while_down.services[2].job, unnamed.services[2].job);
    assert_eq!(nodes(&on(&three, &format!("{HOSTED}x-synod: {{ node: n2 }}"))), [Some("n2"); 3]);

    let alone = on(&with_nodes(JobSnapshot::default(), &["n1"]), HOSTED);
    assert_eq!(alone.findings, Default::default());
    assert_eq!(nodes(&alone), [Some("n1"), Some("n1"), None]);
    let grown = on(&with_nodes(deployed(&alone), &["n0", "n1"]), HOSTED);
    assert_eq!(grown.services, alone.services);

    let proxied = "services: { a: { image: a, network_mode: host, ports: [80] }, \
                   b: { image: a, ports: ['81:80'] }, c: { image: a } }\nx-synod: { node: n3 }";
    assert_eq!(nodes(&on(&three, proxied)), [Some("n3"), Some("n3"), None]);
}

#[test]
fn picked_machine_is_that_of_the_data_or_else_that_of_the_user() {
    let mut view = with_nodes(JobSnapshot::default(), &["n1", "n2", "n3"]);
    for expected in ["n2", "n3"] {
        let mut project = Project { local_machine: "n2".into(), ..read(HOSTED) };
        project.carry_over(&view);
        assert_eq!(nodes(&project)[0], Some(expected));
        let volume = VolumeRecord { node: "n3".into(), ..VolumeRecord::default() };
        view.volumes.insert(("myshop_data".into(), 0), stored(volume));
    }
}

#[test]
fn machine_is_not_guessed_among_several_with_host_paths() {
    let text =
        "services: { a: { image: a, volumes: ['/a:/a'] }, b: { image: a, volumes: ['/b:/b'] } }";
    let mut earlier = read(text);
    earlier.services[0].job.pin_to("n1");
    earlier.services[1].job.pin_to("n2");
    let project = on(&with_nodes(deployed(&earlier), &["n1", "n2"]), text);
    assert_eq!(paths(&project.findings.refused), ["services.a", "services.b"]);
}

#[test]
fn directories_and_volumes_can_stay_on_a_node() {
    let text = "
services: { a: { image: a, volumes: ['./src/static:/a', './in:/b', 'old:/c', 'bound:/d'] } }
volumes: { old: { external: true }, bound: { driver_opts: { type: none, o: bind, device: /mnt/d } } }
x-synod: { host_paths: { ./src: /srv/src, ./in: null, old: /var/old } }
";
    let project = read(text);
    assert_eq!(project.findings, Default::default());
    let a = &project.services[0];
    assert!(a.uploads.is_empty() && a.job.volumes.is_empty());
    assert_eq!(
        Vec::from_iter(a.job.host_resources()),
        ["/srv/src/static", "/My.Shop/in", "/var/old", "/mnt/d"]
    );
    assert!(
        only_refusal(&read(&text.replace("'./in:/b'", "'./in:/b', '.:/e'")))
            .contains("list it under")
    );
    assert!(only_refusal(&read(&text.replace("o: bind", "o: addr=nas"))).contains("host_paths"));
}

#[test]
fn external_volume_must_exist() {
    let text =
        "services: { a: { image: a, volumes: ['old:/c'] } }\nvolumes: { old: { external: true } }";
    assert!(
        only_refusal(&on(&JobSnapshot::default(), text)).contains("external volume old is not")
    );
    let project = on(&deployed(&read(text)), text);
    assert_eq!((mounts(&project), project.findings), (vec!["old:/c".into()], Default::default()));
}

#[test]
fn override_drops_a_service_that_others_depend_on() {
    let text = "
services:
  proxy: { image: a, volumes: ['/var/run/docker.sock:/var/run/docker.sock:ro'] }
  web: { image: a, depends_on: [proxy] }
";
    let refusal = only_refusal(&read(text));
    let advised = refusal.split('`').find(|part| part.contains("!reset")).unwrap();
    for drop in [advised, "services:\n  proxy: !reset\n", "services:\n  proxy: !reset {}\n"] {
        let project = read_files(&[text, drop], &[]);
        assert_eq!(project.findings, Default::default(), "{drop}");
        assert_eq!(super::job_names(&project), ["myshop-web"]);
    }
    let kept = read_files(&[text, "services: { proxy: { volumes: !override [] } }"], &[]);
    assert_eq!((kept.services.len(), kept.findings), (2, Default::default()));
}

#[test]
fn overlapping_directories_share_the_inner_volume() {
    let text = |outer: &str, inner: &str| {
        format!(
            "services: {{ a: {{ image: a, volumes: ['{outer}'] }}, b: {{ image: b, volumes: ['{inner}'] }} }}"
        )
    };
    let targets = |project: &Project| {
        assert_eq!(project.findings.refused, []);
        Vec::from_iter(mounts(project).iter().map(|mount| mount.split_once(':').unwrap().1))
            .join(" ")
    };
    for (outer, inner, wanted) in [
        ("./src:/x", "./src/static:/y:ro", "/x /x/static /y"),
        ("./src:/x:ro", "./src/new:/y", "/x/new /y"),
        ("./new:/x:ro", "./new/in:/y", "/x /x/in /y"),
        ("./src:/x:ro", "./src/static:/y:ro", ""),
    ] {
        let project = read(&text(outer, inner));
        assert_eq!(targets(&project), wanted);
        assert_eq!(project.groups().len(), usize::from(!wanted.is_empty()));
        assert_eq!(on(&deployed(&project), &text(outer, inner)).groups(), project.groups());
    }
    // What `a` has written to the inner volume stays with it when `b` leaves the file.
    let both = deployed(&read(&text("./src:/x", "./src/static:/y:ro")));
    let alone = "services: { renamed: { image: a, volumes: ['./src:/z'] } }";
    let first = on(&both, alone);
    assert_eq!(targets(&first), "/z /z/static");
    assert_eq!(on(&deployed(&first), alone).services[0].job, first.services[0].job);
    // The outer volume of a deployed service may have files where the inner one would go.
    let view = deployed(&read_service("volumes: ['./src:/x']"));
    let project = on(&view, &text("./src:/x", "./src/static:/y:ro"));
    assert!(targets(&project) == "/x" && project.groups().is_empty());
    assert!(project.findings.ignored.iter().any(|one| one.message.contains("stays apart")));
}

#[test]
fn data_that_goes_out_of_sight_is_reported() {
    let file = |settings: &str| {
        format!(
            "services: {{ a: {{ image: a, volumes: ['./pg:/d'] }} }}\nx-synod: {{ {settings} }}"
        )
    };
    let live = file("node: n1, host_paths: { ./pg: /srv/pg }");
    let view = with_nodes(deployed(&on(&JobSnapshot::default(), &live)), &["n1", "n2"]);
    let reported = |text: &str| format!("{:?}", on(&view, text).findings.ignored);
    assert_eq!(reported(&live), "[]");
    for changed in [file("node: n1"), live.replace("n1", "n2"), live.replace("/srv", "/mnt")] {
        assert!(reported(&changed).contains("/d is no longer /srv/pg of n1"), "{changed}");
    }
    let misspelt = read(&live.replace("./pg: ", "./pgg: "));
    assert!(only_refusal(&misspelt).contains("no service mounts"));
}

#[test]
fn time_zone_files_tie_no_service_to_a_machine() {
    let project = read_service(
        "volumes: ['/etc/timezone:/etc/timezone:ro', '/etc/localtime:/etc/localtime:ro']",
    );
    assert!(project.findings.refused.is_empty(), "{:?}", project.findings);
    let service = &project.services[0];
    assert!(!service.job.uses_host());
    assert_eq!(Vec::from_iter(service.uploads.iter().map(|one| &*one.path)), ["/etc/localtime"]);
}
