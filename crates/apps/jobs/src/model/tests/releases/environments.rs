//! An application that is an environment: its own variables, and the files that may deploy it.

use super::world::{World, file};
use crate::model::releases::{Deployment, Environment, Intent, Plan};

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
