//! Finds the resources and their limits in the series.

use crate::StatedLimits;
use std::collections::BTreeMap;
use synod_forecast::Resource;
use synod_jobs::QUEUE_METRIC;
use synod_promql::{Labels, Matcher, NAME, Series, SeriesSource};

/// Values, each with its time in ms.
type Samples<'a> = dyn Iterator<Item = (u64, f64)> + 'a;

/// The metric of an instance's memory, without what the kernel can drop.
pub const MEMORY: &str = "synod_task_memory_unreclaimable_bytes";
/// The metrics of queues: those that a broker reports, and those that traces show at a consumer.
pub const QUEUES: [&str; 2] = [QUEUE_METRIC, "synod_service_queue_items"];

/// The resources of an instance, with the metrics of their use and of their limit.
const COUNTED: [(Resource, &str, &str); 3] = [
    (Resource::Memory, MEMORY, "synod_task_memory_limit_bytes"),
    (Resource::OpenFiles, "synod_task_process_open_files", "synod_task_process_open_files_limit"),
    (Resource::Processes, "synod_task_pids", "synod_task_pids_limit"),
];
/// The free and the total bytes of a disk, as workers and as members report them.
const DISKS: [(Resource, &str, &str); 3] = [
    (Resource::Disk, "synod_worker_disk_free_bytes", "synod_worker_disk_bytes"),
    (Resource::Disk, "synod_host_disk_free_bytes", "synod_host_disk_bytes"),
    (Resource::VolumeDisk, "synod_worker_volume_disk_free_bytes", "synod_worker_volume_disk_bytes"),
];
/// The age up to which a limit's sample counts.
const LIMIT_AGE_MS: u64 = 120_000;
/// The time within which each caller has reported its connections.
const REPORT_MS: u64 = 10_000;

/// One thing that can run out.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Subject {
    pub resource: Resource,
    /// A disk has none.
    pub service: String,
    /// The instance, the volume, the queue or the machine; empty for a database's connections.
    pub name: String,
}

impl Subject {
    pub fn new(resource: Resource, service: &str, name: &str) -> Subject {
        Subject { resource, service: service.into(), name: name.into() }
    }

    pub(crate) fn of_instance(resource: Resource, labels: &Labels) -> Subject {
        Subject::new(resource, labels.get("service"), labels.get("task"))
    }
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Limit {
    pub amount: f64,
    /// Whether it is what the machine has left, because the service's own is higher.
    pub is_of_machine: bool,
}

/// Yields a series' samples, without its staleness markers.
pub(crate) fn samples(series: &Series) -> impl DoubleEndedIterator<Item = (u64, f64)> {
    let finite = series.samples.iter().filter(|sample| sample.value.is_finite());
    finite.map(|sample| (sample.timestamp_ms as u64, sample.value))
}

/// Returns the number and the node in an instance's name.
pub fn parse_instance(name: &str) -> Option<(u32, &str)> {
    let (number, node) = name.split_once('@')?;
    Some((number.parse().ok()?, node))
}

/// The resources of the cluster or of one service, with their limits at one time.
pub struct Table<'a> {
    source: &'a dyn SeriesSource,
    only: Option<&'a str>,
    limits: BTreeMap<Subject, f64>,
    /// By machine.
    available_memory: BTreeMap<String, f64>,
    /// By volume.
    volume_owners: BTreeMap<String, String>,
}

impl<'a> Table<'a> {
    /// Reads the limits of all services and machines, or `only` those of one service.
    pub fn read<'s>(
        source: &'a dyn SeriesSource,
        stated: impl IntoIterator<Item = (&'s str, &'s StatedLimits)>,
        only: Option<&'a str>,
        now_ms: u64,
    ) -> Result<Table<'a>, String> {
        let mut table = Table {
            source,
            only,
            limits: BTreeMap::new(),
            available_memory: BTreeMap::new(),
            volume_owners: BTreeMap::new(),
        };

        let times_ms = (now_ms.saturating_sub(LIMIT_AGE_MS), now_ms);
        let latest = |all: Vec<Series>| {
            all.into_iter().filter_map(|series| {
                let (_, value) = samples(&series).next_back()?;
                (value > 0.0).then_some((series.labels, value))
            })
        };

        for (resource, _, metric) in COUNTED {
            for (labels, limit) in latest(table.of_services(metric, "service", times_ms)?) {
                table.limits.insert(Subject::of_instance(resource, &labels), limit);
            }
        }

        for (labels, bytes) in
            latest(table.of_cluster("synod_worker_memory_available_bytes", times_ms)?)
        {
            table.available_memory.insert(labels.get("node").into(), bytes);
        }

        for (resource, _, total) in DISKS.into_iter().filter(|_| only.is_none()) {
            for (labels, size) in latest(table.of_cluster(total, times_ms)?) {
                table.limits.entry(Subject::new(resource, "", labels.get("node"))).or_insert(size);
            }
        }

        for (service, limits) in stated {
            let connections = Subject::new(Resource::Connections, service, "");
            table.limits.extend(limits.connections.map(|limit| (connections, limit)));
            let cpu = Subject::new(Resource::Cpu, service, "");
            table.limits.extend(limits.cores.map(|limit| (cpu, limit)));

            for (volume, size) in &limits.volumes {
                table.limits.insert(Subject::new(Resource::Volume, service, volume), *size);
                table.volume_owners.insert(volume.clone(), service.into());
            }
        }
        Ok(table)
    }

    fn select(
        &self,
        metric: &str,
        label: Option<(&str, &str)>,
        (from_ms, to_ms): (u64, u64),
    ) -> Result<Vec<Series>, String> {
        let pairs = [(NAME, metric)].into_iter().chain(label);
        let matchers: Result<Vec<_>, _> =
            pairs.map(|(name, value)| Matcher::new(name, "=", value)).collect();
        self.source.select(&matchers?, from_ms as i64, to_ms as i64)
    }

    /// Selects a metric in which `label` names a service.
    pub(crate) fn of_services(
        &self,
        metric: &str,
        label: &str,
        times_ms: (u64, u64),
    ) -> Result<Vec<Series>, String> {
        self.select(metric, self.only.map(|service| (label, service)), times_ms)
    }

    /// Selects a metric of Synod's. A service can export any metric, but always has its own label.
    fn of_cluster(&self, metric: &str, times_ms: (u64, u64)) -> Result<Vec<Series>, String> {
        self.select(metric, Some(("service", "")), times_ms)
    }

    /// Returns a subject's limit, if it has one that is known.
    pub fn limit(&self, subject: &Subject, used: f64) -> Option<Limit> {
        let own = match subject.resource {
            Resource::Cpu => {
                *self.limits.get(&Subject::new(Resource::Cpu, &subject.service, ""))?
            }
            _ => *self.limits.get(subject)?,
        };

        let amount = match subject.resource {
            Resource::Memory => {
                let available = self.available_memory.get(parse_instance(&subject.name)?.1);
                available.map_or(own, |available| own.min(used + available))
            }
            // More connections than the assumed limit show that the server has another.
            Resource::Connections if used > 1.1 * own => return None,
            _ => own,
        };
        Some(Limit { amount, is_of_machine: amount < own })
    }

    /// Returns the open connections to the databases that have a limit, by database and caller.
    pub(crate) fn connections(
        &self,
        now_ms: u64,
    ) -> Result<BTreeMap<String, BTreeMap<String, f64>>, String> {
        let times_ms = (now_ms.saturating_sub(REPORT_MS), now_ms);
        let mut sums = BTreeMap::<String, BTreeMap<String, f64>>::new();

        for series in self.of_services("synod_task_connections", "peer", times_ms)? {
            let [peer, caller] = ["peer", "service"].map(|label| series.labels.get(label));
            let open = series.samples.last().map(|sample| sample.value);
            if self.limits.contains_key(&Subject::new(Resource::Connections, peer, "")) {
                *sums.entry(peer.into()).or_default().entry(caller.into()).or_default() +=
                    open.filter(|open| open.is_finite()).unwrap_or(0.0);
            }
        }
        Ok(sums)
    }

    /// Passes the use within some times to `add`, by subject. CPU time is a rate, and only a row has it.
    pub fn read_samples(
        &self,
        times_ms: (u64, u64),
        add: &mut dyn FnMut(Subject, &mut Samples<'_>),
    ) -> Result<(), String> {
        for (resource, metric, _) in COUNTED {
            for series in self.of_services(metric, "service", times_ms)? {
                add(Subject::of_instance(resource, &series.labels), &mut samples(&series));
            }
        }

        for metric in QUEUES {
            for series in self.of_services(metric, "service", times_ms)? {
                let [service, database, queue] =
                    ["service", "database", "queue"].map(|label| series.labels.get(label));
                let name = match database {
                    "" | "0" => queue.to_owned(),
                    _ => format!("{queue} (database {database})"),
                };
                add(Subject::new(Resource::Queue, service, &name), &mut samples(&series));
            }
        }

        if !self.volume_owners.is_empty() {
            for series in self.of_cluster("synod_volume_bytes", times_ms)? {
                let name = series.labels.get("volume");
                if let Some(service) = self.volume_owners.get(name) {
                    add(Subject::new(Resource::Volume, service, name), &mut samples(&series));
                }
            }
        }

        for (resource, free, _) in DISKS.into_iter().filter(|_| self.only.is_none()) {
            for series in self.of_cluster(free, times_ms)? {
                let subject = Subject::new(resource, "", series.labels.get("node"));
                if let Some(size) = self.limits.get(&subject) {
                    add(subject, &mut samples(&series).map(|(at_ms, free)| (at_ms, size - free)));
                }
            }
        }

        // The callers report at different times, so their sum is taken once, at the end.
        for (database, callers) in self.connections(times_ms.1)? {
            let open = (times_ms.1, callers.values().sum());
            add(Subject::new(Resource::Connections, &database, ""), &mut [open].into_iter());
        }
        Ok(())
    }
}
