use super::*;
use synod_compose::{Input, PathKind};

const FILE: &str = "
name: blog
services:
  web:
    image: web
    volumes: ['./site:/site']
    depends_on: [db]
    x-synod: { hosts: [blog.test], port: 80 }
  cron: { build: ., volumes: ['./site/uploads:/uploads'], depends_on: [db] }
  db: { image: 'db:2', volumes: ['data:/var/db'] }
volumes: { data: }
";

fn engine(containers: &[Container]) -> Engine {
    Engine { machine: "old".into(), containers: containers.into(), volumes: BTreeSet::new() }
}

fn inventory(containers: &[Container]) -> Inventory {
    Inventory::new(&project(), &engine(containers), Waivers::default())
}

fn project() -> Project {
    read(FILE)
}

fn read(text: &str) -> Project {
    synod_compose::read(&Input {
        files: &[("compose.yaml".into(), text.into())],
        directory: "/laptop/blog",
        project_name: None,
        profiles: &[],
        environment: &Default::default(),
        env_files: &[],
        read_file: &|_| Ok(None),
        path_kind: &|path| if path.ends_with(".db") { PathKind::File } else { PathKind::Empty },
    })
}

fn mount(kind: MountKind, source: &str, target: &str) -> Mount {
    Mount { kind, source: source.into(), target: target.into(), is_writable: true }
}

fn container(service: &str, image: &str, mount: Mount) -> Container {
    Container {
        id: service.into(),
        name: format!("blog-{service}-1"),
        service: Some(service.into()),
        image: Image { name: image.into(), id: format!("id-{service}"), manifest: None },
        is_running: true,
        restart: "always".into(),
        mounts: vec![mount],
        listening: Some(BTreeSet::from([80])),
        ..Container::default()
    }
}

fn containers() -> Vec<Container> {
    vec![
        container("db", "db:2", mount(MountKind::Volume, "/docker/data", "/var/db")),
        container("web", "web", mount(MountKind::Directory, "/srv/site", "/site")),
        container(
            "cron",
            "blog-cron",
            mount(MountKind::Directory, "/srv/site/uploads", "/uploads"),
        ),
    ]
}

#[test]
fn volumes_and_images_are_those_that_the_containers_use() {
    let mut containers = containers();
    let stale = container("db", "db:2", mount(MountKind::Volume, "/docker/old", "/var/db"));
    containers.insert(0, Container { id: "old".into(), is_running: false, ..stale });

    let found = inventory(&containers);
    let sources = Vec::from_iter(found.volumes.values().map(|source| &source.path));
    assert_eq!(sources, ["/docker/data", "/srv/site", "/srv/site/uploads"]);
    assert_eq!(found.images.len(), 3);
    assert_eq!(found.images["db:2"].id, "id-db");
    assert!(found.refusals.is_empty() && found.warnings.is_empty(), "{found:?}");

    let tiers = stop_order(&project(), &containers);
    let ids = Vec::from_iter(tiers.iter().map(|tier| Vec::from_iter(tier.keys())));
    assert_eq!(ids, [vec!["cron", "web"], vec!["db"]]);
    assert_eq!(dormant(&containers), Tier::from([("old".into(), "always".into())]));
}

#[test]
fn route_to_a_port_without_a_listener_is_refused() {
    let mut containers = containers();
    containers[1].listening = Some(BTreeSet::from([443, 8080]));
    let refusals = inventory(&containers).refusals.concat();
    assert!(refusals.contains("port 80, but under Docker it listens on 443, 8080"), "{refusals}");

    containers[1].listening = None;
    let Inventory { refusals, warnings, .. } = inventory(&containers);
    assert!(refusals.is_empty(), "{refusals:?}");
    assert!(warnings.concat().contains("its ports under Docker cannot be read"), "{warnings:?}");
}

#[test]
fn data_that_would_stay_behind_is_refused_or_named() {
    let after = |change: &dyn Fn(&mut Vec<Container>)| {
        let mut containers = containers();
        change(&mut containers);
        let Inventory { refusals, warnings, .. } = inventory(&containers);
        (refusals.concat(), warnings.concat())
    };

    let inner = mount(MountKind::Volume, "/docker/inner", "/var/db/data");
    assert!(after(&|all| all[0].mounts.push(inner.clone())).0.contains("would stay behind"));
    assert!(after(&|all| all[0].mounts[0].kind = MountKind::RemoteVolume).0.contains("driver"));
    assert!(after(&|all| all[1].mounts[0].kind = MountKind::File).0.contains("is the file"));
    assert!(after(&|all| all[2].mounts[0].source = "/other".into()).0.contains("another service"));

    let writer = Container { service: None, ..containers().remove(0) };
    assert!(after(&|all| all.push(writer.clone())).0.contains("stop it first"));

    let extra = mount(MountKind::Directory, "/srv/logs", "/logs");
    assert!(after(&|all| all[1].mounts.push(extra.clone())).0.contains("--leave-behind /srv/logs"));
    assert!(after(&|all| drop(all.remove(0))).1.contains("blog_data gets nothing"));
    assert!(after(&|all| all[0].image.name = "db:1".into()).1.contains("will run db:2"));
    assert!(after(&|all| all[2].service = Some("proxy".into())).0.contains("--leave-behind proxy"));
}

#[test]
fn data_stays_behind_only_at_the_users_request() {
    let text = "name: blog\nvolumes: { old: }\nservices: { web: { image: web, volumes: ['/srv/media:/media', 'old:/old'] } }";
    let web = container("web", "web", mount(MountKind::Directory, "/srv/media", "/media"));
    let engine = Engine { volumes: ["blog_old".into()].into(), ..engine(&[web]) };
    let refusals = |node: &str, waivers| {
        let mut project = read(text);
        project.services[0].job.pin_to(node);
        Inventory::new(&project, &engine, waivers).refusals.concat()
    };

    let all = refusals("new", Waivers::default());
    assert!(all.contains("--leave-behind /srv/media") && all.contains("--start-empty"), "{all}");

    let left_behind = ["/srv/media/".to_owned()];
    let empty = Waivers { starts_empty: true, ..Waivers::default() };
    assert_eq!(refusals("new", Waivers { left_behind: &left_behind, ..empty }), "");
    assert_eq!(refusals("old", empty), "");
}

#[test]
fn volume_of_an_image_is_judged_once_the_project_has_such_volumes() {
    let mut web = container("web", "web", mount(MountKind::Volume, "/docker/cache", "/cache"));
    web.declared_volumes = vec!["/cache".into()];
    let (project, engine) = (read("name: blog\nservices: { web: { image: web } }"), engine(&[web]));
    let refusals = |lacks_image_volumes| {
        let waivers = Waivers { lacks_image_volumes, ..Waivers::default() };
        Inventory::new(&project, &engine, waivers).refusals.concat()
    };

    assert_eq!(refusals(true), "");
    assert!(refusals(false).contains("keeps nothing at /cache"));
}

#[test]
fn single_file_is_copied_with_the_logs_of_its_writers() {
    let project = read("name: blog\nservices: { web: { image: web, volumes: ['./a.db:/b.db'] } }");
    let web = container("web", "web", mount(MountKind::File, "/srv/a.db", "/b.db"));

    let found = Inventory::new(&project, &engine(&[web]), Waivers::default());
    let writers = [("web".into(), "/b.db".into())].into();
    let source = Source { path: "/srv/a.db".into(), file: Some("a.db".into()), writers };
    assert_eq!(Vec::from_iter(found.volumes.into_values()), [source]);
    assert!(found.refusals.is_empty() && found.warnings.is_empty());
}

#[test]
fn containers_of_two_builds_with_one_manifest_run_the_same_image() {
    let project = read("name: blog\nservices: { a: { image: app }, b: { image: app } }");
    let refusals = |manifests: [u8; 2]| {
        let mut containers =
            ["a", "b"].map(|name| container(name, "app", mount(MountKind::File, "", "")));
        for (container, manifest) in containers.iter_mut().zip(manifests) {
            container.mounts.clear();
            container.image.manifest = Some(Digest::from_sha256(&[manifest; 32]));
        }
        Inventory::new(&project, &engine(&containers), Waivers::default()).refusals.concat()
    };

    assert_eq!(refusals([1, 1]), "");
    assert!(refusals([1, 2]).contains("two versions of app"));
}

#[test]
fn only_a_call_that_leaves_the_project_counts() {
    let mut containers = containers();
    containers[0].addresses.insert("172.18.0.2".parse().unwrap());
    containers[1]
        .calls
        .extend(["172.18.0.2:5432", "127.0.0.1:80"].map(|to| to.parse::<SocketAddr>().unwrap()));
    assert!(engine(&containers).outside_calls().is_empty());

    let tunnel = "192.0.2.1:443".parse().unwrap();
    containers[2].calls.insert(tunnel);
    assert_eq!(engine(&containers).outside_calls(), [("cron".into(), tunnel)].into());
}
