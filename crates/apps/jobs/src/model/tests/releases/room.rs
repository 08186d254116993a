//! The plan accepts a release exactly if the scheduler then finds room for it.

use super::world::{SHOP, World};
use crate::model::releases::{Dependency, Deployment, Intent, Service};
use crate::model::state::keys;
use crate::model::state::records::encode;
use crate::{Job, PinnedImage, Port, VolumeMount};
use synod_base::Rng;
use synod_client::Change;

/// Returns a cluster whose machines have 2 GiB each.
fn cluster(machines: usize) -> World {
    let mut world = World::new();
    for number in 1..machines {
        let name = format!("n{number}");
        let mut offer = world.view.offers["n"].record.clone();
        offer.machine.clone_from(&name);
        offer.attributes.insert("node".into(), name.clone());
        world.write(&[], vec![Change::Put(keys::offer(&name), encode(&offer), 1)]);
    }
    world
}

/// Returns a service with a dynamic port.
fn service(name: &str, count: u32, megabytes: u64) -> Job {
    let mut job = Job {
        command: vec!["serve".into(), name.into()],
        image: Some(PinnedImage { name: "image".into(), digest: None }),
        count,
        cores_milli: 10,
        memory: megabytes << 20,
        min_healthy_ms: Some(1_000),
        ..Job::service(name)
    };
    job.extras.ports = vec![Port { name: "http".into(), number: None }];
    job.set_application(SHOP);
    job.isolate();
    job
}

fn with_volume(mut job: Job) -> Job {
    job.volumes.push(VolumeMount::new(format!("{}-data", job.name), "/data"));
    job
}

fn with_port(mut job: Job, number: u16) -> Job {
    job.extras.ports[0].number = Some(number);
    job
}

fn deployment(jobs: &[Job]) -> Deployment {
    let services = jobs.iter().map(|job| Service::new(job.name.clone(), Some(job.clone())));
    Deployment { services: services.collect(), ..Deployment::default() }
}

/// Returns the plan's refusal. Deploys anyway, and checks that the plan was right.
#[track_caller]
fn deploy(world: &mut World, mut deployment: Deployment) -> Option<String> {
    let refusal = world.plan(Intent::Deploy(deployment.clone().into())).err();

    deployment.anyway = true;
    world.submit(Intent::Deploy(deployment.clone().into()));
    let until = world.now + 60_000;
    world.run_until(|world| world.now >= until);

    let mut specs = deployment.services.iter().flat_map(|service| &service.spec);
    let is_whole = specs.all(|spec| {
        let live = world.view.record(&spec.name);
        live.is_some_and(|live| world.view.healthy_count(live) == spec.count as usize)
    });
    assert_eq!(refusal.is_none(), is_whole, "{refusal:?} {:#?}", world.view.grants.keys());
    refusal.map(|error| error.to_string())
}

fn stop(world: &mut World) {
    world.submit(Intent::Stop(None));
    world.settle();
}

#[test]
fn stopped_application_returns_to_its_volumes_and_ports_with_more_replicas() {
    let file = |replicas| {
        deployment(&[
            service("api", replicas, 64),
            with_volume(service("cache", 1, 64)),
            with_volume(service("db", replicas, 64)),
            with_port(service("front", replicas, 64), 8080),
        ])
    };

    let mut world = cluster(3);
    for replicas in 1..=3 {
        assert_eq!(deploy(&mut world, file(replicas)), None);
        stop(&mut world);
    }
}

#[test]
fn each_replica_with_a_volume_or_a_fixed_port_needs_a_machine() {
    for job in [with_volume(service("db", 2, 64)), with_port(service("db", 2, 64), 8080)] {
        let more = deployment(&[Job { count: 3, ..job.clone() }]);
        assert!(deploy(&mut cluster(2), more.clone()).unwrap().contains("no room"));

        let mut world = cluster(2);
        assert_eq!(deploy(&mut world, deployment(&[job])), None);
        assert!(deploy(&mut world, more).unwrap().contains("no room"));
    }
}

#[test]
fn services_that_fit_only_one_at_a_time_are_refused() {
    let jobs = ["a", "b", "c", "d"].map(|name| service(name, 1, 600));
    let refusal = deploy(&mut cluster(1), deployment(&jobs)).unwrap();
    assert!(refusal.contains("no room") && refusal.contains("memory"), "{refusal}");
}

#[test]
fn service_gets_the_room_of_another_ones_surplus_replicas() {
    let mut world = cluster(1);
    for (first, second) in [(2, 1), (1, 2)] {
        let jobs = [service("a", first, 600), service("b", second, 600)];
        assert_eq!(deploy(&mut world, deployment(&jobs)), None);
    }
}

#[test]
fn stopped_services_must_fit_on_the_machines_of_their_volumes() {
    let mut world = cluster(2);
    let jobs =
        |megabytes| [with_volume(service("a", 1, 900)), with_volume(service("b", 2, megabytes))];
    assert_eq!(deploy(&mut world, deployment(&jobs(900))), None);

    stop(&mut world);
    assert!(deploy(&mut world, deployment(&jobs(1_500))).unwrap().contains("memory"));
}

#[test]
fn plan_agrees_with_the_scheduler_on_random_applications() {
    let mut refused = 0;
    for seed in 0..40 {
        let rng = &mut Rng::new(seed);
        let mut world = cluster(3);
        let mut jobs = Vec::from_iter((0..4).map(|number| {
            let job = service(&format!("s{number}"), 1, 200 + 200 * rng.below(4));
            match rng.below(3) {
                0 => with_volume(job),
                1 => with_port(job, 8080 + number),
                _ => job,
            }
        }));

        for _ in 0..3 {
            jobs.iter_mut().for_each(|job| job.count += rng.below(2) as u32);
            let mut file = deployment(&jobs);
            let first = Dependency { job: jobs[0].name.clone(), needs_health: true };
            file.services[3].depends_on.extend((seed % 2 == 0).then_some(first));

            if deploy(&mut world, file).is_some() {
                refused += 1;
                break;
            }
            if rng.below(2) == 0 {
                stop(&mut world);
            }
        }
    }
    assert!((5..35).contains(&refused), "{refused}");
}
