//! The simulated application: `web` has two volumes that fail over, and `worker` has none. Both depend on
//! `db`, which has three replicas with a volume each.

use crate::model::releases::{Dependency, Deployment, Intent, Service};
use crate::{Fault, Job, PinnedImage, VolumeKey, VolumeMount};

pub const SHOP: &str = "shop";
pub const DB: &str = "shop-db";
pub const WEB: &str = "shop-web";
pub const WORKER: &str = "shop-worker";
/// A stop-first service of another application, which only some stories have.
pub const FRONT: &str = "front";
pub const MAX_LOSS_MS: u64 = 45_000;
const COPY_INTERVAL_MS: u64 = 10_000;
pub const CRASH: &str = "crash";

/// Returns one of the volumes of `web`.
pub fn data() -> VolumeKey {
    ("data".into(), 0)
}

/// The kind of a version of `web`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Web {
    Good,
    Broken,
    WithoutFailover,
}

pub fn is_broken(job: &Job) -> bool {
    job.command[0] == CRASH
}

pub fn service(application: &str, name: &str, version: u64, volumes: &[&str]) -> Job {
    let mut job = Job {
        command: vec!["serve".into(), version.to_string()],
        image: Some(PinnedImage { name: "image".into(), digest: None }),
        volumes: volumes.iter().map(|name| VolumeMount::new(*name, format!("/{name}"))).collect(),
        min_healthy_ms: Some(1_000),
        ..Job::service(name)
    };
    job.set_application(application);
    job.isolate();
    job
}

pub fn web(version: u64, kind: Web) -> Job {
    let mut job = service(SHOP, "web", version, &["data", "logs"]);
    job.remedies = Fault::ALL.into();
    job.volumes[0].standby_ms = Some(COPY_INTERVAL_MS);
    job.volumes[0].max_loss_ms = (kind != Web::WithoutFailover).then_some(MAX_LOSS_MS);
    if kind == Web::Broken {
        job.command[0] = CRASH.into();
    }
    job
}

pub fn worker(version: u64) -> Job {
    Job { remedies: Fault::ALL.into(), ..service(SHOP, "worker", version, &[]) }
}

/// Returns the deployment of the whole application, in which only `web` has a new version.
pub fn deployment(version: u64, kind: Web) -> Intent {
    deployment_of(web(version, kind), worker(0))
}

pub fn deployment_of(web: Job, worker: Job) -> Intent {
    let db = Job { count: 3, ..service(SHOP, "db", 0, &["rows"]) };
    let mut services = vec![Service::new(DB.into(), Some(db))];

    for job in [web, worker] {
        let depends_on = vec![Dependency { job: DB.into(), needs_health: true }];
        services.push(Service { depends_on, ..Service::new(job.name.clone(), Some(job)) });
    }
    Intent::Deploy(Deployment { services, ..Deployment::default() }.into())
}
