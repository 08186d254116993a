//! An application that is an environment: its own variables, and the files that may deploy it.

use super::world::{World, file};
use crate::model::releases::{
    Deployment, Environment, Intent, Plan, ReleaseRequest, Service, Unrestricted, submit,
};
use crate::{Job, JobChange, JobError, PinnedImage, VolumeMount};
use synod_oci::{Mount, MountSource};

fn production() -> Environment {
    Environment { project: "shop".into(), name: "production".into(), ..Environment::default() }
}

fn deployment(world: &World, version: u64, environment: Option<Environment>) -> Intent {
    let mut deployment = Deployment { environment, ..file(version).deployment(&world.view) };
    for spec in deployment.services.iter_mut().filter_map(|service| service.spec.as_mut()) {
        spec.env.insert("MODE".into(), "file".into());
    }
    Intent::Deploy(deployment.into())
}

fn settle(world: &mut World, intent: Intent) -> Plan {
    let plan = world.submit(intent);
    world.settle();
    plan
}

fn deploy(world: &mut World, version: u64) -> Plan {
    let intent = deployment(world, version, Some(production()));
    settle(world, intent)
}

fn set(world: &mut World, value: Option<&str>) {
    let variables = [("MODE".to_owned(), value.map(str::to_owned))].into();
    settle(world, Intent::SetVariables { job: "shop-web".into(), variables });
}

fn mode(world: &World) -> Option<&str> {
    world.view.jobs["shop-web"].record.job.env.get("MODE").map(String::as_str)
}

#[test]
fn own_variable_survives_deployments_until_it_is_reset() {
    for value in [Some("own"), None] {
        let mut world = World::new();
        deploy(&mut world, 1);
        set(&mut world, value);

        for version in [3, 4] {
            let notices = deploy(&mut world, version).notices;
            assert_eq!(mode(&world), value);
            assert!(
                notices.iter().any(|notice| notice.contains("MODE belongs to the environment"))
            );
        }

        settle(
            &mut world,
            Intent::ResetVariables { job: "shop-web".into(), names: vec!["MODE".into()] },
        );
        assert_eq!(mode(&world), value);
        deploy(&mut world, 4);
        assert_eq!(mode(&world), Some("file"));
    }
}

#[test]
fn rollback_returns_a_variable_to_the_file() {
    let mut world = World::new();
    deploy(&mut world, 1);
    set(&mut world, Some("own"));
    settle(&mut world, Intent::Rollback { to: Some(1), widen_access: false });

    let notices = deploy(&mut world, 3).notices;
    assert_eq!(mode(&world), Some("file"));
    assert!(notices.iter().all(|notice| !notice.contains("belongs to the environment")));
}

#[test]
fn plan_warns_before_it_ends_the_protection() {
    let mut world = World::new();
    let intent = deployment(&world, 1, Some(Environment { is_protected: true, ..production() }));
    settle(&mut world, intent);

    let intent = deployment(&world, 1, None);
    assert_eq!(world.plan(intent).unwrap().0.widenings, ["shop is no longer protected"]);
}

#[test]
fn production_is_no_other_environment_and_never_expires() {
    let mut world = World::new();
    for environment in [
        Environment { name: "staging".into(), ..production() },
        Environment { expires_after_ms: Some(1), ..production() },
    ] {
        let intent = deployment(&world, 1, Some(environment));
        assert!(world.plan(intent).is_err());
    }
}

fn environment(project: &str, name: &str) -> Environment {
    Environment { project: project.into(), name: name.into(), ..Environment::default() }
}

fn web(application: &str) -> Job {
    let image = Some(PinnedImage { name: "image".into(), digest: None });
    let mut job = Job { image, command: vec!["serve".into()], ..Job::service("web") };
    job.set_application(application);
    job.isolate();
    job
}

/// Stores a release of one service, of which no leader has taken a step.
fn enter(
    world: &mut World,
    environment: &Environment,
    use_existing: bool,
    edit: impl FnOnce(&mut Job),
) -> Result<(), JobError> {
    let application = environment.application();
    let mut job = web(&application);
    edit(&mut job);

    let deployment = Deployment {
        services: vec![Service::new(job.name.clone(), Some(job))],
        environment: Some(environment.clone()),
        use_existing,
        anyway: true,
        ..Deployment::default()
    };
    let id = world.view.targets.get(&application).map_or(0, |stored| stored.modified as u64) + 1;
    let intent = Intent::Deploy(deployment.into());
    let request = ReleaseRequest { application, id, dry_run: false, intent, seen: None };

    let submission = world
        .with_cluster(|cluster| submit(cluster, (&request, 0), &Unrestricted, &|_| Ok(None)))?;
    world.write_all(submission.transactions.into());
    Ok(())
}

fn assert_refused(result: Result<(), JobError>, reason: &str) {
    let error = result.unwrap_err().to_string();
    assert!(error.contains(reason), "{error}");
}

#[test]
fn existing_application_becomes_an_environment_only_on_request() {
    let mut world = World::new();
    let job = web("shop-admin").into();
    world.change(JobChange::Submit { job, anyway: true, take_over: false });
    let admin = environment("shop", "admin");

    assert_refused(enter(&mut world, &admin, false, |_| {}), "exists, and is no environment");
    enter(&mut world, &admin, true, |_| {}).unwrap();
    enter(&mut world, &admin, false, |_| {}).unwrap();

    let namesake = environment("shop-admin", "production");
    assert_refused(enter(&mut world, &namesake, false, |_| {}), "is the environment admin of shop");
    enter(&mut world, &namesake, true, |_| {}).unwrap();
}

fn mounting(path: &str, read_only: bool) -> impl FnOnce(&mut Job) {
    let mount = Mount { path: "/data".into(), read_only, source: MountSource::Host(path.into()) };
    move |job| {
        job.isolation.get_or_insert_default().container.mounts.push(mount);
        job.pin_to("n");
    }
}

#[test]
fn environments_share_a_written_host_path_only_if_one_lists_it() {
    let mut world = World::new();
    let (staging, preview) = (environment("shop", "staging"), environment("shop", "pr-7"));
    enter(&mut world, &staging, false, mounting("/srv/data", false)).unwrap();

    for (path, read_only) in [("/srv/data", true), ("/srv", false), ("/srv/data/a", false)] {
        let entered = enter(&mut world, &preview, false, mounting(path, read_only));
        assert_refused(entered, "shop-staging has the host path");
    }
    enter(&mut world, &preview, false, mounting("/srv/data-7", false)).unwrap();

    let sharing = Environment { shares: ["/srv/data".into()].into(), ..preview };
    enter(&mut world, &sharing, false, mounting("/srv/data", false)).unwrap();
    enter(&mut world, &staging, false, mounting("/srv/data", false)).unwrap();
}

#[test]
fn environments_share_no_volume_even_before_it_exists() {
    let mut world = World::new();
    let with_volume = |job: &mut Job| job.volumes.push(VolumeMount::new("fixed", "/data"));
    enter(&mut world, &environment("shop", "pr-7"), false, with_volume).unwrap();

    let second = enter(&mut world, &environment("shop", "pr-8"), false, with_volume);
    assert_refused(second, "shop-pr-7 has the volume fixed too");
}
