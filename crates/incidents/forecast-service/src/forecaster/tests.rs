use super::*;
use synod_jobs::{
    Entries, Job, JobError, JobRecord, JobSnapshot, NodeOffer, PinnedImage, Stored, TaskRecord,
    TaskState, VolumeId, VolumeMount, VolumeRecord, VolumeSize,
};
use synod_promql::{Labels, Matcher, NAME, Sample, Series, all_match};

const START_MS: u64 = 1_000 * 24 * HOUR_MS;

/// A metric's name and labels, and its value by the hours since the start.
type Curve = (&'static str, &'static [(&'static str, &'static str)], fn(f64) -> f64);

const WEB: &[(&str, &str)] = &[("service", "web"), ("task", "0@n1")];
const NODE: &[(&str, &str)] = &[("node", "n1")];
const CURVES: [Curve; 11] = [
    (synod_resources::MEMORY, WEB, |hours| 1e7 + 3e6 * hours),
    ("synod_task_memory_limit_bytes", WEB, |_| Job::service("web").memory as f64),
    ("synod_task_process_open_files", WEB, |hours| 10.0 + 12.0 * hours),
    ("synod_task_process_open_files_limit", WEB, |_| 1_024.0),
    ("synod_task_connections", &[("service", "web"), ("task", "0@n1"), ("peer", "db")], |hours| {
        hours
    }),
    (
        "synod_task_queue_items",
        &[("service", "db"), ("database", "0"), ("queue", "celery")],
        |hours| 50.0 * hours,
    ),
    ("synod_worker_disk_bytes", NODE, |_| 1e11),
    ("synod_worker_disk_free_bytes", NODE, |hours| 1e11 - 1e9 * hours),
    ("synod_worker_volume_disk_bytes", NODE, |_| 9e11),
    ("synod_worker_volume_disk_free_bytes", NODE, |hours| 9e11 - 1e10 * hours),
    ("synod_volume_bytes", &[("volume", "files/0")], |hours| 1e8 * hours),
];

struct Curves;

impl SeriesSource for Curves {
    fn select(&self, matchers: &[Matcher], from: i64, to: i64) -> Result<Vec<Series>, String> {
        let series = CURVES.iter().filter_map(|(name, pairs, curve)| {
            let labels = Labels::new(pairs.iter().copied().chain([(NAME, *name)]));
            let times = (from.max(START_MS as i64)..=to).step_by(4_000);
            let sample = |ms: i64| Sample {
                timestamp_ms: ms,
                value: curve((ms as u64 - START_MS) as f64 / 3.6e6),
            };
            all_match(matchers, &labels).then(|| Series::new(labels, times.map(sample).collect()))
        });
        Ok(series.collect())
    }
}

fn stored<T>(record: T) -> Stored<T> {
    Stored { record, created: 1, modified: 1, session: 0 }
}

fn jobs(token: i64) -> JobSnapshot {
    let mut database = Job {
        image: Some(PinnedImage { name: "postgres:17".into(), digest: None }),
        ..Job::service("db")
    };
    database.isolate();

    let mut jobs = JobSnapshot::default();
    for job in [Job::service("web"), database] {
        jobs.jobs.insert(job.name.clone(), stored(JobRecord { job, ..JobRecord::default() }));
    }
    let state =
        TaskState::Running { node: "n1".into(), address: String::new(), token, since_ms: START_MS };
    jobs.tasks.insert(("web".into(), 0), stored(TaskRecord::transition(None, state)));
    jobs
}

fn run(forecaster: &mut Forecaster, jobs: &JobSnapshot, rounds: u64) -> Vec<Resource> {
    let read = |_, _, _| -> Result<Entries, JobError> { Ok(Entries::new()) };
    for _ in 0..rounds {
        let now_ms = forecaster.newest_ms.max(forecaster.started_ms) + 10_000;
        forecaster.advance(&Curves, Cluster { jobs, read: &read, now_ms }).unwrap();
    }

    let current = forecaster.forecasts.iter().filter(|forecast| forecast.ended_ms.is_none());
    let mut resources = Vec::from_iter(current.map(|forecast| forecast.resource));
    resources.sort();
    resources
}

#[test]
fn new_leader_forecasts_slow_growth_from_the_stored_series() {
    use Resource::*;
    let now_ms = START_MS + 60 * HOUR_MS;
    let all = [Memory, OpenFiles, Connections, Disk, VolumeDisk, Queue];

    let mut first = Forecaster::new(Vec::new(), now_ms);
    assert_eq!(run(&mut first, &jobs(1), 12), all);
    let disk = first.forecasts.iter().find(|forecast| forecast.resource == Disk).unwrap();
    assert!(disk.left_ms(now_ms).unwrap().abs_diff(40 * HOUR_MS) < 3 * HOUR_MS, "{disk:?}");

    let mut second = Forecaster::new(first.forecasts.clone(), first.newest_ms);
    assert_eq!(run(&mut second, &jobs(1), 1), all, "none ends while it reads the past");
    assert!(!is_worth_storing(&first.forecasts, &second.forecasts, second.newest_ms));

    assert_eq!(
        run(&mut second, &jobs(2), 1),
        [Connections, Disk, VolumeDisk, Queue],
        "the instance has restarted"
    );
    assert!(is_worth_storing(&first.forecasts, &second.forecasts, second.newest_ms));
}

#[test]
fn memory_that_may_be_warming_is_followed_but_not_announced() {
    let mut forecaster = Forecaster::new(Vec::new(), START_MS + 50 * HOUR_MS);

    assert!(!run(&mut forecaster, &jobs(1), 12).contains(&Resource::Memory));
    assert_eq!(forecaster.warming.len(), 1);
}

#[test]
fn volume_is_forecast_against_its_size_and_each_disk_against_its_own() {
    let key = ("files".to_owned(), 0);
    let volume = VolumeRecord { node: "n1".into(), ..VolumeRecord::default() };
    let size =
        VolumeSize { volume: VolumeId::new(&key, &volume), application: String::new(), bytes: 1 };
    let mount = VolumeMount { limit: Some(8_000_000_000), ..VolumeMount::new("files", "/files") };

    let mut jobs = jobs(1);
    jobs.volumes.insert(key, stored(volume));
    jobs.offers.insert(
        "n1".into(),
        stored(NodeOffer { volume_sizes: vec![size], ..NodeOffer::default() }),
    );
    jobs.jobs.get_mut("web").unwrap().record.job.volumes = vec![mount];

    let now_ms = START_MS + 60 * HOUR_MS;
    let mut forecaster = Forecaster::new(Vec::new(), now_ms);
    run(&mut forecaster, &jobs, 1);
    assert!(forecaster.watched_disks().is_empty(), "the alert cannot rely on it yet");
    run(&mut forecaster, &jobs, 11);
    assert_eq!(forecaster.watched_disks(), ["n1"]);

    let check = |resource: Resource, service: &str, headline: &str, hours: u64| {
        let found = forecaster.forecasts.iter().find(|forecast| forecast.resource == resource);
        let found = found.unwrap();

        assert_eq!(found.service, service);
        assert!(found.headline(now_ms).starts_with(headline), "{}", found.headline(now_ms));
        assert!(
            found.left_ms(now_ms).unwrap().abs_diff(hours * HOUR_MS) < 3 * HOUR_MS,
            "{found:?}"
        );
    };
    check(Resource::Volume, "web", "the volume files/0 will reach its size limit", 20);
    check(Resource::Disk, "", "the disk of n1 will be full", 40);
    check(Resource::VolumeDisk, "", "the disk of the volumes on n1 will be full", 30);
}
