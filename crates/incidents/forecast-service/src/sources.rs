//! Finds the resources that have a limit, and reads their series.

use std::collections::BTreeMap;
use synod_forecast::{Forecast, Resource};
use synod_jobs::{JobRecord, JobSnapshot, QUEUE_METRIC, TaskState};
use synod_jobs_rules::volumes::databases::connection_limit;
use synod_jobs_rules::volumes::status::volume_usages;
use synod_promql::{Labels, Matcher, NAME, Series, SeriesSource};

/// Values, each with its time in ms.
type Samples<'a> = dyn Iterator<Item = (u64, f64)> + 'a;

pub(crate) const MEMORY: &str = "synod_task_memory_unreclaimable_bytes";
/// The resources of a run, with the metrics of their use. A metric's limit has its name and `_limit`.
const COUNTED: [(Resource, &str); 2] = [
    (Resource::OpenFiles, "synod_task_process_open_files"),
    (Resource::Processes, "synod_task_pids"),
];
const CONNECTIONS: &str = "synod_task_connections";
const VOLUME: &str = "synod_volume_bytes";
/// The free and the total bytes of a disk, as workers and as members report them.
const DISKS: [(Resource, &str, &str); 3] = [
    (Resource::Disk, "synod_worker_disk_free_bytes", "synod_worker_disk_bytes"),
    (Resource::Disk, "synod_host_disk_free_bytes", "synod_host_disk_bytes"),
    (Resource::VolumeDisk, "synod_worker_volume_disk_free_bytes", "synod_worker_volume_disk_bytes"),
];
/// The age up to which a limit's sample counts.
const LIMIT_AGE_MS: u64 = 120_000;
/// A task's first samples may be those of its predecessor.
const RUN_MARGIN_MS: u64 = 5_000;
/// The time within which each caller has reported its connections.
const REPORT_MS: u64 = 10_000;

/// One series that is forecast.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Subject {
    pub resource: Resource,
    pub service: String,
    pub name: String,
    pub run: i64,
}

impl Subject {
    fn new(resource: Resource, service: &str, name: &str) -> Subject {
        Subject { resource, service: service.into(), name: name.into(), run: 0 }
    }

    pub fn of(forecast: &Forecast) -> Subject {
        Subject {
            run: forecast.run,
            ..Subject::new(forecast.resource, &forecast.service, &forecast.name)
        }
    }
}

fn select(
    source: &dyn SeriesSource,
    metric: &str,
    from_ms: u64,
    to_ms: u64,
) -> Result<Vec<Series>, String> {
    source.select(&[Matcher::new(NAME, "=", metric)?], from_ms as i64, to_ms as i64)
}

/// Yields a series' samples, without its staleness markers.
fn samples(series: &Series) -> impl DoubleEndedIterator<Item = (u64, f64)> {
    let finite = series.samples.iter().filter(|sample| sample.value.is_finite());
    finite.map(|sample| (sample.timestamp_ms as u64, sample.value))
}

/// Returns the number and the node in an instance's name.
pub(crate) fn parse_instance(name: &str) -> Option<(u32, &str)> {
    let (number, node) = name.split_once('@')?;
    Some((number.parse().ok()?, node))
}

/// The jobs and the limits at one time.
pub(crate) struct Limits<'a> {
    jobs: &'a JobSnapshot,
    /// By resource, service and instance.
    counted: BTreeMap<(Resource, String, String), f64>,
    /// By machine.
    available_memory: BTreeMap<String, f64>,
    /// By kind and machine: the metric of its free bytes, and its size.
    disks: BTreeMap<(Resource, String), (&'static str, f64)>,
    /// By volume: a service that mounts it, and its limit.
    volumes: BTreeMap<String, (String, f64)>,
    /// By database.
    connections: BTreeMap<&'a str, f64>,
}

impl<'a> Limits<'a> {
    pub fn read(
        source: &dyn SeriesSource,
        jobs: &'a JobSnapshot,
        now_ms: u64,
    ) -> Result<Limits<'a>, String> {
        let latest = |metric: &str| -> Result<Vec<(Labels, f64)>, String> {
            let all = select(source, metric, now_ms.saturating_sub(LIMIT_AGE_MS), now_ms)?;
            let last =
                |series: &Series| Some((series.labels.clone(), samples(series).next_back()?.1));
            Ok(all.iter().filter_map(last).filter(|(_, value)| *value > 0.0).collect())
        };

        let mut counted = BTreeMap::new();
        for (resource, metric) in COUNTED {
            for (labels, limit) in latest(&format!("{metric}_limit"))? {
                let [service, task] = ["service", "task"].map(|name| labels.get(name).to_owned());
                counted.insert((resource, service, task), limit);
            }
        }

        let available = latest("synod_worker_memory_available_bytes")?.into_iter();
        let available = available.map(|(labels, bytes)| (labels.get("node").to_owned(), bytes));

        let mut disks = BTreeMap::new();
        for (resource, free, total) in DISKS {
            // A service can export any metric, but always has its own label.
            for (labels, size) in
                latest(total)?.into_iter().filter(|(labels, _)| labels.get("service").is_empty())
            {
                disks.entry((resource, labels.get("node").to_owned())).or_insert((free, size));
            }
        }

        let volumes = volume_usages(jobs).into_iter().filter_map(|usage| {
            Some((usage.volume, (usage.services.first()?.clone(), usage.limit? as f64)))
        });
        let single = jobs
            .jobs
            .values()
            .map(|stored| &stored.record.job)
            .filter(|job| job.is_service && job.count == 1);
        let connections =
            single.filter_map(|job| Some((job.name.as_str(), connection_limit(job)? as f64)));

        Ok(Limits {
            jobs,
            counted,
            available_memory: available.collect(),
            disks,
            volumes: volumes.collect(),
            connections: connections.collect(),
        })
    }

    pub fn service(&self, name: &str) -> Option<&'a JobRecord> {
        let record = &self.jobs.jobs.get(name)?.record;
        (record.job.is_service && !record.stopped).then_some(record)
    }

    /// Returns the token and the start of an instance's current run.
    pub fn run(&self, service: &str, instance: &str) -> Option<(i64, u64)> {
        let (number, on) = parse_instance(instance)?;
        self.service(service)?;
        match &self.jobs.task(service, number)?.state {
            TaskState::Running { node, token, since_ms, .. } if node == on => {
                Some((*token, *since_ms))
            }
            _ => None,
        }
    }

    /// Returns whether a subject is known to be gone. One that is merely not reported is not.
    pub fn is_gone(&self, Subject { resource, service, name, run }: &Subject) -> bool {
        match resource {
            Resource::Disk | Resource::VolumeDisk => false,
            _ if self.jobs.is_frozen(service) => false,
            _ if resource.is_of_run() => {
                self.run(service, name).is_none_or(|(token, _)| token != *run)
            }
            _ => self.service(service).is_none(),
        }
    }

    /// Returns a subject's limit, and whether that is its machine's. A queue has none.
    pub fn of(
        &self,
        Subject { resource, service, name, .. }: &Subject,
        used: f64,
    ) -> Option<(Option<f64>, bool)> {
        let limit = match resource {
            Resource::Queue => return Some((None, false)),
            Resource::Memory => {
                let job = &self.service(service)?.job;
                let own = job.memory_max.unwrap_or(job.memory) as f64;
                let available = self.available_memory.get(parse_instance(name)?.1);
                let of_machine = available.map_or(own, |available| used + available);
                return Some((Some(own.min(of_machine)), of_machine < own));
            }
            Resource::OpenFiles | Resource::Processes => {
                *self.counted.get(&(*resource, service.clone(), name.clone()))?
            }
            // More connections than the assumed limit show that the server has another.
            Resource::Connections => {
                *self.connections.get(service.as_str()).filter(|limit| used <= 1.1 * **limit)?
            }
            Resource::Volume => self.volumes.get(name)?.1,
            Resource::Disk | Resource::VolumeDisk => self.disks.get(&(*resource, name.clone()))?.1,
        };
        Some((Some(limit), false))
    }

    /// Passes the samples of a time to `add`, by subject.
    pub fn read_samples(
        &self,
        source: &dyn SeriesSource,
        (from_ms, to_ms): (u64, u64),
        add: &mut dyn FnMut(Subject, &mut Samples<'_>),
    ) -> Result<(), String> {
        let select = |metric| select(source, metric, from_ms, to_ms);

        for (resource, metric) in [(Resource::Memory, MEMORY)].into_iter().chain(COUNTED) {
            for series in select(metric)? {
                let [service, task] = ["service", "task"].map(|label| series.labels.get(label));
                let Some((run, since_ms)) = self.run(service, task) else { continue };
                let mut own =
                    samples(&series).filter(|(at_ms, _)| *at_ms >= since_ms + RUN_MARGIN_MS);
                add(Subject { run, ..Subject::new(resource, service, task) }, &mut own);
            }
        }

        for series in select(QUEUE_METRIC)? {
            let [service, database, queue] =
                ["service", "database", "queue"].map(|label| series.labels.get(label));
            let name = if database == "0" {
                queue.to_owned()
            } else {
                format!("{queue} (database {database})")
            };
            if self.service(service).is_some() {
                add(Subject::new(Resource::Queue, service, &name), &mut samples(&series));
            }
        }

        for series in
            select(VOLUME)?.iter().filter(|series| series.labels.get("service").is_empty())
        {
            let name = series.labels.get("volume");
            if let Some((service, _)) = self.volumes.get(name) {
                add(Subject::new(Resource::Volume, service, name), &mut samples(series));
            }
        }

        for (resource, free, _) in DISKS {
            for series in
                select(free)?.iter().filter(|series| series.labels.get("service").is_empty())
            {
                let node = series.labels.get("node");
                let disk = self.disks.get(&(resource, node.to_owned()));
                if let Some((_, size)) = disk.filter(|(metric, _)| *metric == free) {
                    let mut used = samples(series).map(|(at_ms, free)| (at_ms, size - free));
                    add(Subject::new(resource, "", node), &mut used);
                }
            }
        }

        // The callers report at different times, so their sum is taken once, at the end.
        let mut sums = BTreeMap::<&str, f64>::new();
        let callers = self::select(source, CONNECTIONS, to_ms.saturating_sub(REPORT_MS), to_ms)?;
        for series in &callers {
            let open =
                series.samples.last().map(|sample| sample.value).filter(|open| open.is_finite());
            let peer = series.labels.get("peer");
            if self.connections.contains_key(peer) {
                *sums.entry(peer).or_default() += open.unwrap_or(0.0);
            }
        }
        for (database, open) in sums {
            add(
                Subject::new(Resource::Connections, database, ""),
                &mut [(to_ms, open)].into_iter(),
            );
        }
        Ok(())
    }
}
