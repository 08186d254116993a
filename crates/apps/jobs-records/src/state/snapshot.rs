//! A snapshot of all job state at one revision.

use crate::scheduling::drain;
use crate::state::keys::{self, Key};
use crate::state::records::decode;
use crate::volumes::placement::{
    is_exempt_from_drain, retain_placeable, volume_constraints, volumes_of,
};
use crate::volumes::standby::StandbyRecord;
use crate::volumes::stateful::{requirements_of, reserved_capacity};
use crate::{
    BalancerLoad, Drain, Grant, Job, JobRecord, LicencePool, NodeOffer, RELAY_PORT, RunEnd,
    TaskRecord, TaskState, VolumeKey, VolumeRecord,
};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::sync::Arc;
use synod_facts::Entry;
use synod_jobs_placement::{
    ClusterState, Constraint, GrantedReservation, PlacementRequest, Preferences, QueueShare,
    ReservationRequest, Resources, RunningTask, SettledUsage,
};

/// A record with its key's metadata.
#[derive(Clone, PartialEq, Debug)]
pub struct Stored<T> {
    /// The decoded value.
    pub record: T,
    /// The key's create revision.
    pub created: i64,
    /// The revision of its last write.
    pub modified: i64,
    /// The session the key is bound to, or 0.
    pub session: i64,
}

fn decode_entry<T: DeserializeOwned>(entry: &Entry) -> Option<Stored<T>> {
    let Entry { created, modified, session, .. } = *entry;
    decode(&entry.value).map(|record| Stored { record, created, modified, session })
}

/// Inserts a value, or removes the key if `value` is `None`.
fn set<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    };
}

/// A placement: node, job and task number.
pub type GrantKey = (String, String, u32);
/// Offers by node name.
pub type OfferTable = BTreeMap<String, Stored<NodeOffer>>;
/// The targets of releases, by application.
pub type TargetTable = BTreeMap<String, Stored<crate::releases::Target>>;
/// Grants by node, job and task number.
pub type GrantTable = BTreeMap<GrantKey, Stored<Grant>>;
/// Jobs by name.
pub type JobTable = BTreeMap<String, Stored<JobRecord>>;
/// The marks of the volumes whose dumps have not been loaded.
pub type PendingLoadTable = BTreeMap<VolumeKey, Stored<crate::PendingLoad>>;
/// Standbys by ID.
pub type StandbyTable = BTreeMap<u64, Stored<StandbyRecord>>;
/// The held volumes, each with the node that it is going to.
pub type HoldTable = BTreeMap<VolumeKey, Stored<String>>;
/// Volumes by name and instance number.
pub type VolumeTable = BTreeMap<VolumeKey, Stored<VolumeRecord>>;

/// A snapshot of all job state.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct JobSnapshot {
    /// The revision of the last placement; 0 if there was none.
    pub fence_revision: i64,
    /// Offers by node name.
    pub offers: OfferTable,
    /// Node records by name, including those of nodes that are gone.
    pub nodes: BTreeMap<String, Stored<crate::NodeRecord>>,
    /// Jobs by name.
    pub jobs: JobTable,
    /// Task records by job and number. Tasks that were never placed are absent.
    pub tasks: BTreeMap<(String, u32), Stored<TaskRecord>>,
    /// Grants by node, job and task number.
    pub grants: GrantTable,
    /// The records of the applications that have one.
    pub applications: BTreeMap<String, Stored<crate::Application>>,
    /// The progress of each application's releases.
    pub targets: TargetTable,
    /// Licence pools by name.
    pub licences: BTreeMap<String, LicencePool>,
    /// Queue shares by name. Absent queues have the default share.
    pub queues: BTreeMap<String, QueueShare>,
    /// Draining nodes.
    pub drains: BTreeMap<String, Drain>,
    /// Load reports by balancer name.
    pub loads: BTreeMap<String, Stored<BalancerLoad>>,
    /// The latest autoscaling query results, by service name.
    pub query_results: BTreeMap<String, f64>,
    /// Reservation requests of programs that are not jobs, by ID.
    pub reservation_requests: BTreeMap<String, Stored<ReservationRequest>>,
    /// Granted reservations, by the same ID.
    pub reservations: BTreeMap<String, Stored<GrantedReservation>>,
    /// Volumes by name and instance number.
    pub volumes: VolumeTable,
    /// The marks of the volumes whose dumps have not been loaded.
    pub pending_loads: PendingLoadTable,
    /// The volumes on which no task may run, each with the node that it is going to.
    pub volume_holds: HoldTable,
    /// The standbys of volumes, by ID.
    pub standbys: StandbyTable,
    /// Why each job is blocked, as computed by a node. Set if the snapshot holds only some jobs.
    pub blocked_reasons: Option<BTreeMap<String, crate::Obstacles>>,
    /// The resources of the settled jobs that the scheduler has left out of its snapshot.
    pub settled_usage: Arc<SettledUsage>,
    /// The number of those settled jobs that have finished.
    pub settled_finished: usize,
    /// The keys that the scheduler leaves alone for now, because the cluster refused to write them.
    pub refused_keys: std::collections::BTreeSet<String>,
    /// The keys of jobs, applications and volumes whose values cannot be decoded, each with the
    /// revision of its last write. The other fields lack these records.
    pub unreadable: BTreeMap<String, i64>,
}

/// The prefix that marks a scheduler request as a reservation. No job name starts with it.
const RESERVATION_PREFIX: char = '~';

/// Returns the reservation ID, if the request is a reservation.
pub fn reservation_id(request: &PlacementRequest) -> Option<&str> {
    request.job.strip_prefix(RESERVATION_PREFIX)
}

impl Job {
    /// Returns whether this is a service or a schedule, which lasts until someone stops it.
    pub fn is_lasting(&self) -> bool {
        self.is_service || self.schedule.is_some()
    }

    /// Returns whether a service's instance has done its work if it ends like this. A container with a
    /// published port or a route is a server, whose work never ends.
    pub fn is_finished_by(&self, end: &RunEnd) -> bool {
        let has_port = self.extras.ports.iter().any(|port| port.name != RELAY_PORT);
        end.is_success() && !(self.isolation.is_some() && has_port)
    }
}

impl JobSnapshot {
    /// Builds a snapshot from raw entries.
    pub fn from_entries(entries: &BTreeMap<Bytes, Entry>) -> JobSnapshot {
        let mut view = JobSnapshot::default();
        for (key, entry) in entries {
            if let Some(key) = keys::parse(key) {
                view.apply(key, Some(entry));
            }
        }
        view
    }

    /// Applies a key's new value, or its deletion.
    pub fn apply(&mut self, key: Key, entry: Option<&Entry>) {
        fn decode_stored<T: DeserializeOwned>(entry: Option<&Entry>) -> Option<Stored<T>> {
            decode_entry(entry?)
        }
        fn decode_value<T: DeserializeOwned>(entry: Option<&Entry>) -> Option<T> {
            decode(&entry?.value)
        }
        match key.clone() {
            Key::PlacementFence => self.fence_revision = entry.map_or(0, |entry| entry.modified),
            Key::Offer(node) => set(&mut self.offers, node, decode_stored(entry)),
            Key::Node(node) => set(&mut self.nodes, node, decode_stored(entry)),
            Key::Job(name) => set(&mut self.jobs, name, decode_stored(entry)),
            Key::Task(job, n) => set(&mut self.tasks, (job, n), decode_stored(entry)),
            Key::Grant(node, job, n) => set(&mut self.grants, (node, job, n), decode_stored(entry)),
            Key::Licences(name) => set(&mut self.licences, name, decode_value(entry)),
            Key::Application(name) => set(&mut self.applications, name, decode_stored(entry)),
            Key::Target(name) => set(&mut self.targets, name, decode_stored(entry)),
            Key::Queue(name) => set(&mut self.queues, name, decode_value(entry)),
            Key::Drain(node) => {
                // An unreadable drain still keeps tasks off its node, but stops none by force.
                let drain = entry.map(|entry| decode::<Drain>(&entry.value).unwrap_or_default());
                set(&mut self.drains, node, drain)
            }
            Key::Load(name) => set(&mut self.loads, name, decode_stored(entry)),
            Key::QueryResults => self.query_results = decode_value(entry).unwrap_or_default(),
            Key::ReservationRequest(id) => {
                set(&mut self.reservation_requests, id, decode_stored(entry))
            }
            Key::Reservation(id) => set(&mut self.reservations, id, decode_stored(entry)),
            Key::Volume(name, n) => set(&mut self.volumes, (name, n), decode_stored(entry)),
            Key::Standby(id) => set(&mut self.standbys, id, decode_stored(entry)),
            Key::VolumeHold(name, n) => {
                set(&mut self.volume_holds, (name, n), decode_stored(entry))
            }
            Key::PendingLoad(name, n) => {
                set(&mut self.pending_loads, (name, n), decode_stored(entry))
            }
        }
        self.note_readability(key, entry);
    }

    /// Returns an application's jobs, by name.
    pub fn jobs_of<'a>(&'a self, application: &'a str) -> impl Iterator<Item = &'a JobRecord> {
        let records = self.jobs.values().map(|stored| &stored.record);
        records.filter(move |record| record.job.belongs_to(application))
    }

    /// Returns whether an application has jobs or data that a removal would destroy.
    pub fn has_contents(&self, application: &str) -> bool {
        self.jobs_of(application).any(|live| live.job.is_lasting() || !self.has_ended(live))
            || self.volumes.values().any(|stored| stored.record.application_name() == application)
    }

    pub fn record(&self, job: &str) -> Option<&JobRecord> {
        self.jobs.get(job).map(|stored| &stored.record)
    }

    /// Returns a task's record, if it was ever placed.
    pub fn task(&self, job: &str, number: u32) -> Option<&TaskRecord> {
        self.tasks.get(&(job.to_owned(), number)).map(|stored| &stored.record)
    }

    /// Returns how a service's instance ended, if its restart limit keeps it from running again
    /// until the next version.
    pub fn final_end(&self, job: &JobRecord, number: u32) -> Option<&RunEnd> {
        let (version, spec) = job.runnable()?;
        spec.restart_limit.filter(|_| spec.is_service)?;
        let task = self.task(&spec.name, number)?;
        let TaskState::Ended { end, .. } = &task.state else { return None };
        (*end != RunEnd::Stopped && task.backoff.as_ref()?.version == version).then_some(end)
    }

    /// Counts a service's instances that have exited with 0, and do not run again.
    pub fn finished_count(&self, job: &Job) -> usize {
        let Some(stored) = job.restart_limit.and_then(|_| self.jobs.get(&job.name)) else {
            return 0;
        };
        let ends = (0..job.count).filter_map(|number| self.final_end(&stored.record, number));
        ends.filter(|end| job.is_finished_by(end)).count()
    }

    /// Returns whether all of a service's instances have exited with 0, and do not run again.
    pub fn is_finished(&self, job: &Job) -> bool {
        self.finished_count(job) == job.count as usize
    }

    /// Returns whether a task is pending.
    pub fn is_pending(&self, job: &JobRecord, number: u32) -> bool {
        let state = self.task(&job.job.name, number).map(|task| &task.state);
        let ended =
            matches!(state, Some(TaskState::Ended { .. })) && self.final_end(job, number).is_none();
        !job.stopped
            && (matches!(state, None | Some(TaskState::Waiting)) || job.job.is_service && ended)
            && job.job.schedule.is_none()
            && !self.is_vacant(&job.job, number)
    }

    /// Returns a pending task's remaining restart backoff or replacement delay, ms.
    pub fn backoff_ms(&self, job: &str, number: u32, now_ms: u64) -> u64 {
        let Some(task) = self.task(job, number) else { return 0 };
        let runnable = self.jobs.get(job).and_then(|stored| stored.record.runnable());
        let version = runnable.map_or(0, |(version, _)| version);
        // A new version does not inherit the old one's backoff.
        let backoff = task.backoff.as_ref().filter(|backoff| backoff.version == version);
        let backoff_ms = backoff.map_or(0, |backoff| backoff.remaining_ms(now_ms));
        backoff_ms.max(self.replacement_wait_ms(task, now_ms))
    }

    /// Returns whether none of a job's tasks will run again.
    pub fn has_ended(&self, job: &JobRecord) -> bool {
        if job.job.is_service || job.job.schedule.is_some() {
            return job.stopped && !self.grants.keys().any(|(_, name, _)| *name == job.job.name);
        }
        let has_ended = |number| match self.task(&job.job.name, number).map(|task| &task.state) {
            Some(TaskState::Ended { .. }) => true,
            Some(TaskState::Granted { .. } | TaskState::Running { .. }) => false,
            Some(TaskState::Waiting) | None => job.stopped,
        };
        (0..job.job.count).all(has_ended)
    }

    /// Returns the median run time of each job's successful tasks.
    fn median_run_ms(&self) -> BTreeMap<&str, u64> {
        let mut by_job: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
        for ((job, _), stored) in &self.tasks {
            if let TaskState::Ended { end, ran_ms: ran_ms @ 1.., .. } = &stored.record.state
                && end.is_success()
            {
                by_job.entry(job).or_default().push(*ran_ms);
            }
        }
        let median = |(job, mut ran): (_, Vec<u64>)| {
            ran.sort_unstable();
            (job, ran[ran.len() / 2])
        };
        by_job.into_iter().map(median).collect()
    }

    /// Returns whether a placed task has not started yet or, for a service instance, is not healthy
    /// yet.
    fn is_starting(&self, job: &str, number: u32) -> bool {
        let is_service = self.jobs.get(job).is_some_and(|stored| stored.record.job.is_service);
        self.task(job, number).is_none_or(|task| {
            !matches!(task.state, TaskState::Running { .. })
                || is_service && task.healthy_ms.is_none()
        })
    }

    /// Lists the placed tasks for the placement algorithm.
    pub fn running_tasks(&self) -> Vec<RunningTask> {
        let medians = self.median_run_ms();
        let jobs = self.jobs.iter();
        let peaks =
            BTreeMap::from_iter(jobs.map(|(name, job)| (name, self.peak_memory(&job.record.job))));
        let running = |((node, job, task), stored): (&GrantKey, &Stored<Grant>)| RunningTask {
            job: job.clone(),
            application: (self.jobs.get(job))
                .map_or(String::new(), |stored| stored.record.job.stored_application()),
            task: *task,
            node: node.clone(),
            allocation: stored
                .record
                .extras
                .to_allocation(stored.record.cores_milli, stored.record.memory),
            queue: stored.record.queue.clone(),
            priority: stored.record.priority,
            since: stored.created.unsigned_abs(),
            ends_ms: stored.record.ends_ms,
            expected_end_ms: medians
                .get(&**job)
                .map(|ms| stored.record.since_ms.saturating_add(*ms)),
            // An instance with volumes cannot run anywhere else.
            protected_tasks: if !stored.record.extras.has_volumes() && !self.is_frozen(job) {
                self.jobs.get(job).map_or(0, |stored| stored.record.job.protected_tasks)
            } else {
                u32::MAX
            },
            stopping: stored.record.stop_reason.is_some(),
            starting: self.is_starting(job, *task),
            // A rollout's extra task is temporary.
            temporary: (self.jobs.get(job)).is_some_and(|stored| *task >= stored.record.job.count),
            siblings: self.jobs.get(job).and_then(|stored| stored.record.job.sibling_key()),
            // Not needed: the grant expires together with its node's offer.
            machine: String::new(),
            is_reservation: false,
            peak_memory: peaks.get(job).copied().unwrap_or(0),
        };
        self.grants.iter().map(running).collect()
    }

    /// Builds the input for the placement algorithm.
    pub fn cluster_state(&self, now_ms: u64) -> ClusterState {
        self.state_with(self.pending_tasks(now_ms), now_ms)
    }

    fn state_with(&self, mut pending: Vec<PlacementRequest>, now_ms: u64) -> ClusterState {
        let reservation_task = |stored: &Stored<GrantedReservation>| RunningTask {
            // For display only.
            job: stored.record.owner.chars().filter(|c| !c.is_control()).collect(),
            node: stored.record.node.clone(),
            allocation: stored.record.allocation.clone(),
            queue: stored.record.queue.clone(),
            since: stored.created.unsigned_abs(),
            machine: stored.record.machine.clone(),
            is_reservation: true,
            ..RunningTask::default()
        };
        let pending_reservations =
            self.reservation_requests.iter().filter(|(id, _)| !self.reservations.contains_key(*id));
        let offers = self.offers.iter().map(|(node, stored)| {
            let mut offer = offer(node, &stored.record);
            offer.attributes.extend(self.drains.get(node).map(|_| drain::attribute()));
            offer
        });
        let offers: Vec<_> = offers.collect();
        let reserved_capacity = reserved_capacity(self, &pending, &offers);
        pending
            .extend(pending_reservations.map(|(id, stored)| self.reservation_request(id, stored)));
        ClusterState {
            offers,
            settled: self.settled_usage.clone(),
            running: self
                .running_tasks()
                .into_iter()
                .chain(self.reservations.values().map(reservation_task))
                .chain(reserved_capacity)
                .collect(),
            pending,
            queues: self.queues.clone(),
            licences: self.licences.iter().map(|(name, l)| (name.clone(), l.count)).collect(),
            now_ms,
        }
    }

    /// Builds the placement requests of the tasks that can start now.
    fn pending_tasks(&self, now_ms: u64) -> Vec<PlacementRequest> {
        let services = self.service_task_counts();
        let disk = self.disk_constraint();
        let mut requests = Vec::new();
        for stored in self.jobs.values() {
            let Some((_, job)) = stored.record.runnable() else { continue };
            if self.is_frozen(&job.name) {
                continue;
            }
            let count = services.get(&*job.name).copied().unwrap_or(job.count);
            let numbers = (0..count).filter(|number| {
                self.is_pending(&stored.record, *number)
                    && self.backoff_ms(&job.name, *number, now_ms) == 0
            });
            let mut tasks: Vec<u32> = numbers.collect();
            retain_placeable(self, job, &mut tasks);
            // A batch job's record is written only at submission and when it is stopped.
            let since = stored.written().unsigned_abs();
            let request = |tasks: Vec<u32>| self.request_with(job, tasks, since, disk.as_ref());
            if !job.gang {
                requests.extend(tasks.into_iter().map(|task| request(vec![task])));
            } else if !tasks.is_empty() {
                requests.push(request(tasks));
            }
        }
        requests
    }

    /// Returns the constraint that excludes draining nodes, if there are any.
    fn drain_constraint(&self) -> Option<Constraint> {
        (!self.drains.is_empty()).then(drain::not_draining)
    }

    /// Builds the placement request for some of a job's tasks.
    pub fn request(&self, job: &Job, tasks: Vec<u32>, since: u64) -> PlacementRequest {
        self.request_with(job, tasks, since, self.disk_constraint().as_ref())
    }

    /// Builds a request with a precomputed disk constraint, since computing it scans all offers.
    fn request_with(
        &self,
        job: &Job,
        tasks: Vec<u32>,
        since: u64,
        disk: Option<&Constraint>,
    ) -> PlacementRequest {
        let first = tasks.first().copied().unwrap_or(0);
        let mut constraints = job.constraints();
        constraints.extend(volume_constraints(self, job, first));
        constraints.extend(self.every_node_constraint(job, first));
        constraints
            .extend(self.drain_constraint().filter(|_| !is_exempt_from_drain(self, job, first)));
        // An instance whose volume exists can run nowhere else, so it restarts on a full node too.
        let is_movable = volumes_of(&self.volumes, job, first).next().is_none();
        constraints.extend(disk.filter(|_| is_movable).cloned());
        PlacementRequest {
            job: job.name.clone(),
            application: job.stored_application(),
            preferred_nodes: match self.port_node(job, first) {
                Some(node) => vec![node.clone()],
                None => job.locality.preferred_nodes(first),
            },
            tasks,
            requirements: requirements_of(&self.grants, &self.volumes, job, first),
            constraints,
            queue: job.queue.clone(),
            priority: job.priority,
            since,
            run_ms: job.run_s.map(|s| s.saturating_mul(1_000)),
            preferences: self.preferences_of(job, first),
            spread: job.is_service,
            siblings: job.sibling_key(),
            peak_memory: self.peak_memory(job),
        }
    }

    fn reservation_request(
        &self,
        id: &str,
        stored: &Stored<ReservationRequest>,
    ) -> PlacementRequest {
        let request = &stored.record;
        PlacementRequest {
            job: format!("{RESERVATION_PREFIX}{id}"),
            application: String::new(),
            tasks: vec![0],
            requirements: request.requirements.clone(),
            constraints: request
                .constraints
                .iter()
                .cloned()
                .chain(self.drain_constraint())
                .chain(self.disk_constraint())
                .collect(),
            queue: request.queue.clone(),
            priority: request.priority,
            since: stored.created.unsigned_abs(),
            run_ms: None,
            preferences: Preferences::default(),
            spread: false,
            siblings: None,
            peak_memory: 0,
            preferred_nodes: Vec::new(),
        }
    }
}

/// Like `cluster_state`, but returns `None` if there is nothing to place.
pub fn state_if_pending(view: &JobSnapshot, now_ms: u64) -> Option<ClusterState> {
    let pending = view.pending_tasks(now_ms);
    let has_pending_reservations =
        view.reservation_requests.keys().any(|id| !view.reservations.contains_key(id));
    (has_pending_reservations || !pending.is_empty()).then(|| view.state_with(pending, now_ms))
}

fn offer(node: &str, offer: &NodeOffer) -> synod_jobs_placement::Offer {
    synod_jobs_placement::Offer {
        node: node.to_owned(),
        machine: offer.machine.clone(),
        total: Resources {
            cores: offer.cores_milli,
            memory: offer.memory,
            disk: offer.disk,
            bandwidth: offer.bandwidth,
            gpus: 0,
        },
        gpus: offer.gpus.clone(),
        ports: offer.ports,
        attributes: offer.attributes.clone(),
    }
}
