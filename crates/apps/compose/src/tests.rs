//! Whole files, from their text to a plan.

mod defaults;
mod directories;
mod from_docker;
mod images;
mod lifecycle;
mod mounts;
mod promotion;
mod reference;
mod remedies;
mod routing;
mod siblings;
mod specification;

use crate::{
    Finding, ImageSource, Input, PathKind, Project, Variables, active_jobs, conflicts, orphans,
};
use std::collections::BTreeMap;
use synod_jobs::model::releases;
use synod_jobs_records::releases::{Action, PlannedStep};
use synod_jobs_records::{Job, JobRecord, JobSnapshot, Stored, VolumeMount};
use synod_oci::{Content, Mount};

const SHOP: &str = r#"
x-common: &common
  restart: always
  image: base
services:
  web:
    <<: *common
    image: web:${TAG}
    command: serve --title "My shop"
    ports: ["8080:80", 443, { target: 80, published: "8081" }]
    env_file: [web.env, { path: absent.env, required: false }]
    environment: { FLAG: no, RATIO: 1.10, MODE: 010, OVERRIDDEN: own, FROM_SHELL: , DROPPED: }
    depends_on:
      db: { condition: service_healthy }
      migrate: { condition: service_completed_successfully }
      debug: { condition: service_started, required: false }
    deploy:
      resources: { limits: { memory: 128m }, reservations: { cpus: "0.5" } }
  migrate:
    build: .
    depends_on: [db]
  db:
    <<: *common
    container_name: postgres
    user: "70:70"
    stop_grace_period: 1m
    volumes: ["data:/var/lib/db/", /cache]
    networks: { default: { aliases: [sql, db] } }
    healthcheck: { test: echo $$HOME, interval: 2s, retries: 5 }
  debug:
    image: tools
    profiles: [debug]
volumes:
  data:
"#;

fn read_with(text: &str, shell: &[(&str, &str)]) -> Project {
    read_files(&[text], shell)
}

fn read_files(texts: &[&str], shell: &[(&str, &str)]) -> Project {
    let files: Vec<_> = texts.iter().map(|text| ("compose.yaml".into(), (*text).into())).collect();
    let environment: Variables =
        shell.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    let web_env = "OVERRIDDEN=file\nDROPPED=file\nVERSION=v$TAG\n";
    crate::read(&Input {
        files: &files,
        directory: "/My.Shop",
        project_name: None,
        profiles: &[],
        environment: &environment,
        env_files: &[(".env".into(), "TAG=1\n".into())],
        read_file: &|path: &str| Ok((path == "/My.Shop/web.env").then(|| web_env.to_owned())),
        path_kind: &|path: &str| match path {
            "/My.Shop/src" | "/My.Shop/src/static" => PathKind::Directory,
            "/My.Shop/app.conf" | "/etc/localtime" => PathKind::File,
            _ => PathKind::Empty,
        },
    })
}

fn read(text: &str) -> Project {
    read_with(text, &[("FROM_SHELL", "yes")])
}

fn paths(findings: &[Finding]) -> Vec<&str> {
    findings.iter().map(|finding| finding.path.as_str()).collect()
}

fn job_names(project: &Project) -> Vec<&str> {
    project.services.iter().map(|service| service.job.name.as_str()).collect()
}

#[test]
fn services_become_jobs_in_dependency_order() {
    let project = read(SHOP);
    assert!(project.findings.refused.is_empty(), "{:?}", project.findings);
    assert!(project.findings.ignored.is_empty(), "{:?}", project.findings);
    assert_eq!(job_names(&project), ["myshop-db", "myshop-migrate", "myshop-web"]);
    let [db, migrate, web] = &project.services[..] else { panic!("three services") };
    assert_eq!([db.stage, migrate.stage, web.stage], [0, 1, 2]);
    assert!(db.job.is_service && !migrate.job.is_service && migrate.source == ImageSource::Build);

    let mount = |name: &str, path: &str| VolumeMount::new(name, path);
    let mounts = [mount("myshop_data", "/var/lib/db"), mount("myshop-db_cache", "/cache")];
    assert_eq!(db.job.volumes, mounts);
    assert_eq!((db.job.user.as_deref(), db.job.stop.grace_ms), (Some("70:70"), Some(60_000)));
    let isolation = db.job.isolation.as_ref().unwrap();
    assert_eq!(isolation.names, ["db", "postgres"]);
    assert_eq!(isolation.networks[0].aliases, ["sql"]);
    assert_eq!(isolation.health_check.test, ["CMD-SHELL", "echo $HOME"]);
    assert!(db.job.extras.ports.is_empty());

    let web = &web.job;
    assert_eq!(web.image.as_ref().map(|image| image.name.as_str()), Some("web:1"));
    assert_eq!(web.command, ["serve", "--title", "My shop"]);
    let env: Vec<String> = web.env.iter().map(|(name, value)| format!("{name}={value}")).collect();
    assert_eq!(env.join(" "), "FLAG=no FROM_SHELL=yes MODE=8 OVERRIDDEN=own RATIO=1.1 VERSION=v1");
    assert_eq!((web.cores_milli, web.memory, web.memory_max), (500, 32 << 20, Some(128 << 20)));
    let published = &web.isolation.as_ref().unwrap().published;
    let ports: Vec<_> = web.extras.ports.iter().map(|p| (p.number, published[&p.name])).collect();
    assert_eq!(ports, [(Some(8_080), 80), (None, 443), (Some(8_081), 80)]);
}

#[test]
fn crlf_changes_nothing() {
    let saved = read(&SHOP.replace('\n', "\r\n"));
    let clean = read(SHOP);
    assert_eq!(Project { source: clean.source.clone(), ..saved }, clean);
}

#[test]
fn the_shell_selects_profiles_and_the_name_and_overrides_dotenv() {
    let shell = [("COMPOSE_PROFILES", "a,debug"), ("COMPOSE_PROJECT_NAME", "b"), ("TAG", "2")];
    let project = read_with(SHOP, &shell);
    assert_eq!(job_names(&project), ["b-db", "b-debug", "b-migrate", "b-web"]);
    assert_eq!(project.services[3].job.env["VERSION"], "v2");
}

#[test]
fn only_a_name_from_the_file_or_its_directory_is_normalized() {
    for name in ["v1.2", "Shop", "_a", " "] {
        let project = read_with(SHOP, &[("COMPOSE_PROJECT_NAME", name)]);
        assert_eq!((&*project.name, paths(&project.findings.refused)), ("", vec!["name"]));
    }

    assert_eq!(read_with(SHOP, &[("COMPOSE_PROJECT_NAME", "")]).name, "myshop");
    assert_eq!(read(&format!("name: V1.2{SHOP}")).name, "v12");
}

#[test]
fn settings_that_affect_data_or_exposure_are_refused() {
    for (settings, wanted) in [
        ("volumes: ['./absent:/x:ro']", "does not exist"),
        ("volumes: [{ type: bind, source: /run/docker.sock, target: /x }]", "b: !reset null"),
        ("volumes: ['data:/x:rshared']", "needs `type: bind`"),
        ("volumes: ['missing:/x']", "not declared"),
        ("volumes: ['data:/x'], scale: 2, ports: ['81:80']", "cannot publish a fixed port"),
        ("ports: ['localhost:81:80']", "not an IP address"),
        ("ports: ['53:53/sctp']", "only TCP and UDP"),
        ("ports: ['80:81']", "already publishes port 80"),
        ("ports: ['1000-2000:1000-2000']", "at most 15"),
        ("networks: [front]", "not declared"),
        ("network_mode: none", "only `host`"),
        ("network_mode: host, networks: [back]", "cannot have `networks`"),
        ("network_mode: host, x-synod: { hosts: [a.example] }", "published ports or routes"),
        ("devices: [vendor.com/gpu=all]", "by its path"),
        ("devices: ['/dev/a:/dev/a:x']", "some of r, w and m"),
        ("volume: ['data:/x']", "unknown"),
        ("privileged: true", "privileged: not supported"),
        ("secrets: [password]", "password is not declared"),
        ("extends: b", "cycle"),
        ("x-synod: { host: a }", "unknown"),
        ("env_file: absent.env", "absent.env: no such file"),
        ("depends_on: [b]", "cycle"),
        ("depends_on: [c]", "c is not defined"),
        ("user: '${WHO:?}'", "services.b.user: required variable WHO"),
        ("stop_grace_period: soon", "not a duration"),
    ] {
        let text = format!(
            "services:\n  a: {{ image: a, ports: ['80:80'], volumes: ['used:/x'] }}\n  \
             b: {{ image: b, {settings} }}\nvolumes: {{ data: null, used: null }}\n\
             networks: {{ back: null }}\n"
        );
        let refused = read(&text).findings.refused;
        let is_wanted = |finding: &Finding| finding.to_string().contains(wanted);
        assert!(refused.len() == 1 && is_wanted(&refused[0]), "{settings}: {refused:?}");
    }
}

#[test]
fn all_findings_are_listed_together() {
    let text = "services:\n  a: { image: a$NOPE, cpuset: 1, restart: often, pid: host }\n  \
                b: { image: b, ipc: host, privileged: false, x-note: 1 }\n";
    let findings = read(text).findings;
    assert_eq!(
        paths(&findings.refused),
        ["services.a.restart", "services.a.pid", "services.b.ipc"]
    );
    assert_eq!(paths(&findings.ignored), ["services.a.cpuset", "$NOPE"]);
}

#[test]
fn malformed_files_are_refused() {
    for text in ["", "[]", "services: 7", "services: {}", "services: { a: [", "a: 1\na: 2\n"] {
        assert!(!read(text).findings.refused.is_empty(), "{text:?}");
    }
}

/// Returns the conflicts of a project, or else the steps that the cluster would take.
fn plan(
    project: &Project,
    view: &JobSnapshot,
    now_ms: u64,
) -> Result<Vec<PlannedStep>, Vec<Finding>> {
    let found = conflicts(project, view);
    if !found.is_empty() {
        return Err(found);
    }
    let cluster = releases::Cluster { jobs: view, read: &|_, _, _| Ok(Default::default()), now_ms };
    let deployment =
        releases::Deployment { anyway: true, take_over: true, ..project.deployment(view) };
    let application = project.name.clone();
    let intent = releases::Intent::Deploy(deployment.into());
    let request =
        releases::ReleaseRequest { application, id: 1, dry_run: true, intent, seen: None };
    Ok(releases::submit(cluster, (&request, 0), &releases::Unrestricted, &|_| Ok(None))
        .unwrap()
        .plan
        .steps)
}

fn cluster(jobs: impl IntoIterator<Item = Job>) -> JobSnapshot {
    let stored = |job: Job| {
        let name = job.name.clone();
        let record = JobRecord { job, ..JobRecord::default() };
        (name, Stored { record, created: 1, modified: 1, session: 0 })
    };
    JobSnapshot { jobs: jobs.into_iter().map(stored).collect(), ..JobSnapshot::default() }
}

#[test]
fn a_second_deployment_touches_only_what_changed() {
    let first = read_with(SHOP, &[("COMPOSE_PROFILES", "debug")]);
    let mut view = cluster(first.services.iter().map(|service| service.job.clone()));
    let second = read_with(SHOP, &[("TAG", "2")]);
    view.jobs.remove("myshop-migrate");
    let steps = plan(&second, &view, 0).expect("no conflict");
    let actions: Vec<Action> = steps.iter().map(|step| step.action).collect();
    assert_eq!(actions, [Action::Unchanged, Action::Start, Action::Update]);
    assert_eq!(steps[2].changes, ["env", "image"]);
    assert_eq!(active_jobs(&second, &view), ["myshop-debug", "myshop-web", "myshop-db"]);
    assert!(orphans(&second, &view).is_empty());
    let smaller = read("services: { db: { image: base } }");
    assert_eq!(orphans(&smaller, &view), ["myshop-debug", "myshop-web"]);
}

#[test]
fn jobs_and_volumes_of_others_are_left_alone() {
    let project = read(SHOP);
    let web = Job { name: "myshop-web".into(), ..Job::default() };
    let other = Job { name: "other".into(), isolation: None, ..project.services[0].job.clone() };
    let view = cluster([web, other]);
    let conflicts = plan(&project, &view, 0).expect_err("conflicts");
    assert_eq!(paths(&conflicts), ["services.db", "services.web"]);
    assert!(active_jobs(&project, &view).is_empty());
}

/// Reads a file whose only service is `a`, with the image `a`.
fn read_service(settings: &str) -> Project {
    read(&format!("services: {{ a: {{ image: a, {settings} }} }}\nvolumes: {{ data: null }}\n"))
}

/// Adds the volumes of the image `a`, which declares `paths`.
fn with_image_volumes(mut project: Project, paths: &[&str]) -> Project {
    let paths: Vec<String> = paths.iter().map(|path| (*path).to_owned()).collect();
    let declared = BTreeMap::from([("a".to_owned(), paths)]);
    crate::add_image_volumes(&mut project, &declared, &JobSnapshot::default());
    project
}

fn mounts(project: &Project) -> Vec<String> {
    let volumes = project.services.iter().flat_map(|service| &service.job.volumes);
    volumes.map(|mount| format!("{}:{}", mount.name, mount.path)).collect()
}

fn only_refusal(project: &Project) -> String {
    let [finding] = &project.findings.refused[..] else { panic!("{:?}", project.findings) };
    finding.to_string()
}

#[test]
fn uncovered_image_volumes_get_stable_names() {
    let declared = ["/db", "/db/wal", "/db2/", "logs", "/logs"];
    let project = with_image_volumes(read_service("volumes: ['data:/db']"), &declared);
    assert_eq!(mounts(&project), ["myshop_data:/db", "myshop-a_db2:/db2", "myshop-a_logs:/logs"]);
    assert!(project.findings.refused.is_empty(), "{:?}", project.findings);
    assert_eq!(paths(&project.findings.ignored), ["services.a", "services.a"]);
    // Listing the paths in the file selects the same volumes.
    assert_eq!(mounts(&read_service("volumes: ['data:/db', /db2, /logs]")), mounts(&project));
}

#[test]
fn an_image_volume_overrides_start_first() {
    let project = read_service("deploy: { update_config: { order: start-first } }");
    let project = with_image_volumes(project, &["/db"]);
    assert!(project.services[0].job.stop_first);
    let expected = ["services.a", "services.a.deploy.update_config.order"];
    assert_eq!(paths(&project.findings.ignored), expected);
}

#[test]
fn restore_point_setting_reaches_the_release() {
    let project = read_service("x-synod: { restore_point: false }");
    let settings = project.deployment(&Default::default()).restore_points;
    assert!(!settings.is_off && settings.services.into_values().eq([false]));
}

#[test]
fn rule_files_and_exposed_ports_reach_the_release() {
    let services = "services: {a: {image: a, expose: [9100, 8000]}, b: {image: a, expose: [80], ports: ['81:81']}}";
    let project = read(&format!("{services}\nx-synod: {{ log_rules: ./web.env }}"));

    let monitoring = project.deployment(&Default::default()).monitoring;
    assert!(monitoring.documents.keys().eq(["log-rules/web"]), "{:?}", project.findings);
    assert!(monitoring.ports.into_values().eq([8000]));

    for (paths, reason) in [("[none.yml]", "no such file"), ("[web.env, ./web.env]", "rename one")]
    {
        let refusal = only_refusal(&read(&format!("{services}\nx-synod: {{ rules: {paths} }}")));
        assert!(refusal.contains(reason), "{refusal}");
    }
}

#[test]
fn failure_action_reaches_the_release() {
    use releases::FailureAction::{Pause, Rollback};
    for (word, action, findings) in
        [("pause", Some(Pause), 0), ("rollback", Some(Rollback), 0), ("continue", Some(Pause), 1)]
    {
        let project =
            read_service(&format!("deploy: {{ update_config: {{ failure_action: {word} }} }}"));
        assert_eq!(project.deployment(&Default::default()).services[0].failure_action, action);
        assert_eq!(project.findings.ignored.len(), findings, "{word}");
    }
}

#[test]
fn replicas_must_list_image_volumes() {
    let refusal = only_refusal(&with_image_volumes(read_service("scale: 2"), &["/db"]));
    assert!(refusal.contains("add `/db` to the service's `volumes`"), "{refusal}");
    let listed = with_image_volumes(read_service("scale: 2, volumes: [/db]"), &["/db"]);
    assert!(listed.findings.refused.is_empty(), "{:?}", listed.findings);
    assert_eq!(mounts(&listed), ["myshop-a_db:/db"]);
}

#[test]
fn image_volumes_without_a_usable_name_are_refused() {
    let long_path = "/directory".repeat(7);
    let project = with_image_volumes(read_service("scale: 1"), &[long_path.as_str()]);
    assert_eq!(project.services[0].job.volumes[0].name.len(), 64);
    let refusal = only_refusal(&with_image_volumes(read_service("scale: 1"), &["/a:b"]));
    assert!(refusal.contains("mount a named volume"), "{refusal}");
    let project = read("services: { a: { image: a }, a_b: { image: b, volumes: [/c] } }");
    let refusal = only_refusal(&with_image_volumes(project, &["/b/c"]));
    assert!(refusal.contains("myshop-a_b_c, which cannot be shared"), "{refusal}");
}

/// `b` waits until `a` has finished.
const ONE_OFF: &str = "
services:
  a: { image: a, ports: [80] }
  b: { image: b, depends_on: { a: { condition: service_completed_successfully } } }
";

#[test]
fn a_one_off_service_keeps_its_image_volume() {
    let project = with_image_volumes(read(ONE_OFF), &["/db"]);
    assert_eq!(project.findings.refused, []);
    assert!(!project.services[0].job.is_service);
    assert!(matches!(&mounts(&project)[..], [mount] if mount.ends_with(":/db")));
}

#[test]
fn a_service_keeps_its_anonymous_volumes_while_its_image_is_unknown() {
    let first = with_image_volumes(read_service("volumes: ['data:/old']"), &["/db"]);
    let view = cluster([first.services[0].job.clone()]);
    let mut second = read_service("scale: 1");
    crate::add_image_volumes(&mut second, &BTreeMap::new(), &view);
    assert_eq!(mounts(&second), ["myshop-a_db:/db"]);
}

#[test]
fn published_services_stop_without_draining() {
    for (project, is_tcp) in [(read_service("ports: ['5432:5432']"), true), (read(ONE_OFF), false)]
    {
        assert!(project.findings.refused.is_empty(), "{:?}", project.findings);
        assert_eq!(project.services[0].job.tcp, is_tcp);
    }
}

#[test]
fn an_ipv4_wildcard_keeps_ipv6_closed() {
    let ports = "ports: ['0.0.0.0:80:80', '81:81', { host_ip: '0.0.0.0', target: 82 }]";
    let mut project = read_service(ports);
    assert_eq!(project.findings, Default::default());
    assert_eq!(Vec::from_iter(&project.services[0].isolation().ipv4_only), ["p80", "p82"]);
}

#[test]
fn one_off_jobs_are_not_orphans() {
    let project = read_service("scale: 1");
    let service = project.services[0].job.clone();
    let removed = Job { name: "myshop-old".into(), ..service.clone() };
    let backup = Job { name: "myshop-backup".into(), is_service: false, ..service.clone() };
    let view = cluster([service, removed, backup]);
    assert_eq!(orphans(&project, &view), ["myshop-old"]);
    assert_eq!(active_jobs(&project, &view), ["myshop-backup", "myshop-old", "myshop-a"]);
}

#[test]
fn an_active_job_cannot_change_between_service_and_one_off() {
    let service = read_service("scale: 1");
    let one_off = read(ONE_OFF);
    for (before, after) in [(&service, &one_off), (&one_off, &service)] {
        let mut view = cluster([before.services[0].job.clone()]);
        let conflicts = plan(after, &view, 0).expect_err("a conflict");
        assert_eq!(paths(&conflicts), ["services.a"]);
        assert!(conflicts[0].message.contains("`synod job stop myshop-a`"), "{conflicts:?}");
        view.jobs.get_mut("myshop-a").unwrap().record.stopped = true;
        assert_eq!(plan(after, &view, 0).expect("no conflict")[0].action, Action::Start);
    }
}

#[test]
fn conflicting_settings_are_refused_as_by_docker_compose() {
    let resources = |old: &str, new: &str| format!("{old}, deploy: {{ resources: {{ {new} }} }}");
    for (settings, refused) in [
        ("scale: 2, deploy: { replicas: 3 }".to_owned(), Some("scale")),
        ("scale: 2, deploy: { replicas: 2 }".to_owned(), None),
        (resources("mem_limit: 1g", "limits: { memory: 2g }"), Some("mem_limit")),
        (resources("mem_limit: 1g", "limits: { cpus: '1' }"), Some("mem_limit")),
        (resources("mem_limit: 1g", "limits: { memory: 1024m }"), None),
        (resources("mem_limit: 0", "limits: { memory: 1024m }"), None),
        (resources("mem_limit: 1g", "reservations: { memory: 1m }"), None),
        (resources("mem_reservation: 1g", "reservations: { memory: 2g }"), Some("mem_reservation")),
    ] {
        let findings = read_service(&settings).findings;
        let expected: Vec<String> = refused.iter().map(|key| format!("services.a.{key}")).collect();
        assert_eq!(paths(&findings.refused), expected, "{settings}");
    }
}

#[test]
fn many_services_may_share_one_anchor() {
    let services: Vec<String> = (0..150).map(|n| format!("  s{n}: {{ <<: *base }}")).collect();
    let text = format!("x-base: &base {{ image: a }}\nservices:\n{}\n", services.join("\n"));
    let project = read(&text);
    assert!(project.findings.refused.is_empty(), "{:?}", project.findings);
    assert_eq!(project.services.len(), 150);
}

#[test]
fn the_expansion_of_aliases_is_bounded() {
    let (items, aliases) = (["x"; 600].join(", "), ["*items"; 600].join(", "));
    let text =
        format!("x-a: &items [{items}]\nx-b: [{aliases}]\nservices: {{ a: {{ image: a }} }}");
    let refusal = only_refusal(&read(&text));
    assert!(refusal.contains("invalid YAML") && refusal.contains("Nodes"), "{refusal}");
}

#[test]
fn bind_mounts_become_content_or_volumes() {
    let project = read_service("volumes: ['./src:/a:ro', './src:/b', './new:/c', './app.conf:/d']");
    assert!(project.findings.refused.is_empty(), "{:?}", project.findings);
    let volumes = mounts(&project);
    assert_eq!(volumes[..2], ["myshop_src-3643e1b1:/b", "myshop_new-d743fc2e:/c"]);
    assert!(volumes[2].starts_with("myshop_app_conf-") && volumes[3] == "myshop_src-3643e1b1:/a");

    let container = &project.services[0].job.isolation.as_ref().unwrap().container.mounts;
    let describe =
        |mount: &Mount| (mount.read_only, mount.content().is_some(), mount.volume_file().is_some());
    let found = Vec::from_iter(container.iter().map(describe));
    assert_eq!(
        found,
        [(true, true, false), (false, true, false), (false, false, false), (false, true, true)]
    );
    assert_eq!(project.services[0].uploads.len(), 3);

    let copy = read_service("volumes: ['./src:/a:ro', './app.conf:/d:ro']");
    assert!(mounts(&copy).is_empty(), "read-only mounts are not data");
}

#[test]
fn writable_directory_keeps_its_volume_when_its_service_is_renamed() {
    let named = |name: &str, view: &JobSnapshot| {
        let mut project =
            read(&format!("services: {{ {name}: {{ image: a, volumes: ['./src:/b'] }} }}"));
        project.carry_over(view);
        project
    };
    let empty = JobSnapshot::default();
    assert_eq!(mounts(&named("a", &empty)), mounts(&named("renamed", &empty)));

    let job = named("a", &empty).services.remove(0).job;
    let name = job.volumes[0].name.clone();
    let mut view = cluster([job]);
    let volume = Stored { record: Default::default(), created: 1, modified: 1, session: 0 };
    view.volumes.insert((name.clone(), 0), volume.clone());
    let mut moved = read_service("volumes: ['./moved:/b']");
    moved.carry_over(&view);
    assert!(only_refusal(&moved).contains(&format!("`name: {name}`")));

    // The deployed volume is named after the service and the mount path.
    view.jobs.get_mut("myshop-a").unwrap().record.job.volumes[0].name = "myshop-a_b".into();
    view.volumes.clear();
    view.volumes.insert(("myshop-a_b".into(), 0), volume);
    assert_eq!(mounts(&named("a", &view)), ["myshop-a_b:/b"]);
    assert!(only_refusal(&named("renamed", &view)).contains("`name: myshop-a_b`"));

    // An anonymous volume has that name too, and never had the directory's files.
    view.jobs = cluster([read_service("volumes: [/b]").services.remove(0).job]).jobs;
    assert_eq!(mounts(&named("a", &view)), [format!("{name}:/b")]);
}

/// Lists each service's volumes. `+` marks a shared one, and `~` one of its group.
fn sharing(project: &Project) -> Vec<String> {
    assert_eq!(project.findings.refused, []);
    let describe = |crate::Service { name, job, .. }: &crate::Service| {
        let mounts =
            job.volumes.iter().map(|m| format!(" {}{}", if m.shared { "+" } else { "" }, m.name));
        let group = job.volume_group.iter().map(|name| format!(" ~{name}"));
        format!("{name}:{}", mounts.chain(group).collect::<String>()).replace("myshop_", "")
    };
    project.services.iter().map(describe).collect()
}

const SHARING: &str = "
services:
  app: { image: a, volumes: ['html:/h', 'logs:/l'] }
  cron: { image: a, volumes: ['logs:/l'], x-synod: { schedule: '@daily' } }
  db: { image: a, volumes: ['db:/d'] }
  proxy: { image: a, volumes: ['html:/h:ro'], deploy: { placement: { constraints: [node.hostname==n2] } } }
  queue: { image: a, volumes: ['jobs:/j'], scale: 2 }
volumes: { html: null, logs: null, db: null, jobs: null }
";

#[test]
fn services_that_share_volumes_form_groups() {
    let project = read(SHARING);
    let wanted =
        ["app: html logs", "cron: +logs ~html", "db: db", "proxy: +html ~logs", "queue: +jobs"];
    assert_eq!(sharing(&project), wanted);
    let groups: Vec<usize> = project.groups().iter().map(|group| group.services.len()).collect();
    assert_eq!(groups, [3, 1]);
    let constraints: Vec<usize> =
        project.services.iter().map(|s| s.job.constraints.len()).collect();
    assert_eq!(constraints, [1, 1, 0, 1, 0]);
    let two_writers = read(&SHARING.replace("/h:ro", "/h"));
    assert_eq!(sharing(&two_writers)[0], "app: +html logs");
    assert_eq!(sharing(&read_service("volumes: ['data:/a', 'data:/b']")), ["a: data +data"]);
}

#[test]
fn directory_is_a_volume_for_all_if_one_service_writes_to_it() {
    for directory in ["src", "absent"] {
        let project = read(&format!(
            "services: {{ a: {{ image: a, volumes: ['./{directory}:/x:ro'] }}, \
             b: {{ image: b, volumes: ['./{directory}:/y'], x-synod: {{ schedule: '@daily' }} }} }}"
        ));
        let lines = sharing(&project);
        assert!(
            lines[0].starts_with(&format!("a: +{directory}-")) && lines[0][1..] == lines[1][1..],
            "{lines:?}"
        );
    }
}

#[test]
fn renamed_service_does_not_share_a_volume_with_its_old_self() {
    let view = cluster(read(SHARING).services.into_iter().map(|service| service.job));
    assert!(plan(&read(SHARING), &view, 0).is_ok());
    let mut renamed = read(&SHARING.replace("queue:", "worker:"));
    assert_eq!(paths(&plan(&renamed, &view, 0).unwrap_err()), ["services.worker"]);
    renamed.stops_orphans = true;
    assert!(plan(&renamed, &view, 0).is_ok());
}

#[test]
fn volumes_of_a_group_must_be_on_one_node() {
    let mut view = JobSnapshot::default();
    for (name, node) in [("myshop_html", "n1"), ("myshop_logs", "n2")] {
        let record = synod_jobs_records::VolumeRecord { node: node.into(), ..Default::default() };
        view.volumes
            .insert((name.into(), 0), Stored { record, created: 1, modified: 1, session: 0 });
    }
    let conflicts = plan(&read(SHARING), &view, 0).unwrap_err();
    assert!(conflicts[0].message.contains("`synod volume move myshop_logs n1`"), "{conflicts:?}");
}

#[test]
fn content_with_the_same_fingerprint_changes_nothing() {
    let pack = |fingerprint: &str, size: u64, view: &JobSnapshot| {
        let mut service = read_service("volumes: ['./src:/a:ro']").services.remove(0);
        let content = Content { digest: None, size, fingerprint: fingerprint.into() };
        (service.set_content("/a", &content, view), service.job)
    };
    let (is_new, first) = pack("same", 1, &JobSnapshot::default());
    let view = cluster([first.clone()]);
    assert!(is_new && pack("other", 1, &view).0);
    assert_eq!(pack("same", 2, &view), (false, first));
}

#[test]
fn a_host_is_served_by_a_port_that_other_machines_reach() {
    for (settings, wanted) in [
        ("x-synod: { hosts: [a.example] }", "http=None"),
        ("expose: [53/udp, 9000, 8000], x-synod: { hosts: [a.example] }", "http=Some(8000)"),
        ("expose: [8000], x-synod: { hosts: [a.example], port: 82 }", "http=Some(82)"),
        ("ports: [81, 82], x-synod: { hosts: [a.example], port: 82 }", "p82=Some(82)"),
        ("ports: ['127.0.0.1:81:80'], x-synod: { hosts: [a.example] }", "http=Some(80)"),
    ] {
        let project = read_service(settings);
        assert!(project.findings.refused.is_empty(), "{:?}", project.findings);
        let job = &project.services[0].job;
        let name = &job.extras.ports[0].name;
        let target = job.isolation.as_ref().and_then(|isolation| isolation.published.get(name));
        assert_eq!((format!("{name}={target:?}").as_str(), job.tcp), (wanted, false));
    }
}

#[test]
fn cpu_and_process_limits_are_obeyed() {
    let limits = |settings: &str| {
        let mut project = read_service(settings);
        let options = project.services[0].isolation().container.clone();
        (options.cpus_milli, options.pids_limit, project.findings.ignored.len())
    };
    assert_eq!(limits("cpus: 1.5, pids_limit: 100"), (Some(1_500), Some(100), 0));
    let nested = "deploy: { resources: { limits: { cpus: '0.25', pids: 7 } } }";
    assert_eq!(limits(nested), (Some(250), Some(7), 0));
    assert_eq!(limits("cpus: 0, pids_limit: -1"), (None, None, 0));
    assert!(only_refusal(&read_service(&format!("cpus: 1, {nested}"))).contains("conflicts"));
}

#[test]
fn empty_settings_select_the_defaults() {
    let project = read_service("platform: '${X:-}', pull_policy: '', hostname: '', restart: ''");
    assert_eq!(project.findings.refused, []);
    assert_eq!(project.services, read_service("labels: {}").services);
}

#[test]
fn misspelt_extension_is_refused() {
    for (key, refusals) in
        [("x-Synod", 1), ("x-snyod", 1), ("x-synd", 1), ("x-synod-base", 0), ("x-sync", 0)]
    {
        let project = read_service(&format!("{key}: {{ hosts: [a.example] }}"));
        assert_eq!(project.findings.refused.len(), refusals, "{key}");
    }
}

#[test]
fn service_without_replicas_is_stopped_and_not_awaited() {
    let with_replicas = |count: u32| {
        read(&format!(
            "services: {{ a: {{ image: a, scale: {count} }}, b: {{ image: b, depends_on: [a] }} }}"
        ))
    };
    let view = cluster([with_replicas(1).services[0].job.clone()]);

    let mut project = with_replicas(0);
    assert_eq!(project.findings.refused, []);
    assert_eq!(job_names(&project), ["myshop-b"]);
    assert_eq!(project.scaled_to_zero(&view), ["myshop-a"]);
    assert!(orphans(&project, &view).is_empty());

    project.select(&["b".into()], true);
    assert!(project.scaled_to_zero(&view).is_empty());
}
