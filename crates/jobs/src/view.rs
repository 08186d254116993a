//! A snapshot of all job state at one revision.

use crate::keys::{self, Key};
use crate::records::decode;
use crate::{
    BalancerLoad, Drain, Grant, Job, JobRecord, Licences, Offer, TaskRecord, TaskState, drain,
};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::time::{SystemTime, UNIX_EPOCH};
use synod_client::Entry;
use synod_schedule::{Amounts, Ask, Constraint, Held, QueueShare, Request, Running, State, Wishes};

/// Returns the Unix time in milliseconds, as used in records.
pub fn now_ms() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}

/// A record with its key's metadata.
#[derive(Clone, PartialEq, Debug)]
pub struct Known<T> {
    /// The decoded value.
    pub record: T,
    /// The key's create revision.
    pub created: i64,
    /// The revision of its last write.
    pub modified: i64,
    /// The session the key is bound to, or 0.
    pub session: i64,
}

fn known<T: DeserializeOwned>(entry: &Entry) -> Option<Known<T>> {
    let Entry { created, modified, session, .. } = *entry;
    decode(&entry.value).map(|record| Known { record, created, modified, session })
}

/// A placement: node, job and task number.
pub(crate) type Place = (String, String, u32);

/// A snapshot of all job state. Undecodable records, such as manual edits, are skipped.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct View {
    /// The revision of the last placement; 0 if there was none.
    pub turn: i64,
    /// Offers by node name.
    pub offers: BTreeMap<String, Known<Offer>>,
    /// Jobs by name.
    pub jobs: BTreeMap<String, Known<JobRecord>>,
    /// Task records by job and number. Tasks that were never placed are absent.
    pub tasks: BTreeMap<(String, u32), Known<TaskRecord>>,
    /// Grants by node, job and task number.
    pub grants: BTreeMap<Place, Known<Grant>>,
    /// Licence pools by name.
    pub licences: BTreeMap<String, Licences>,
    /// Queue shares by name. Absent queues have the default share.
    pub queues: BTreeMap<String, QueueShare>,
    /// Draining nodes.
    pub drains: BTreeMap<String, Drain>,
    /// Load reports by balancer name.
    pub loads: BTreeMap<String, Known<BalancerLoad>>,
    /// The latest autoscaling query results, by service name.
    pub measured: BTreeMap<String, f64>,
    /// Reservation requests of programs that are not jobs, by ID.
    pub asks: BTreeMap<String, Known<Ask>>,
    /// Granted reservations, by the same ID.
    pub held: BTreeMap<String, Known<Held>>,
}

/// The prefix that marks a scheduler request as a reservation. No job name starts with it.
const ASK: char = '~';

/// Returns the reservation ID, if the request is a reservation.
pub(crate) fn asked_by(request: &Request) -> Option<&str> {
    request.job.strip_prefix(ASK)
}

impl View {
    /// Builds a snapshot from raw entries.
    pub fn of(entries: &BTreeMap<Bytes, Entry>) -> View {
        let mut view = View::default();
        for (key, entry) in entries {
            match keys::parse(key) {
                Some(Key::Turn) => view.turn = entry.modified,
                Some(Key::Offer(node)) => view.offers.extend(known(entry).map(|k| (node, k))),
                Some(Key::Job(name)) => view.jobs.extend(known(entry).map(|k| (name, k))),
                Some(Key::Task(job, n)) => view.tasks.extend(known(entry).map(|k| ((job, n), k))),
                Some(Key::Grant(node, job, n)) => {
                    view.grants.extend(known(entry).map(|k| ((node, job, n), k)));
                }
                Some(Key::Licences(name)) => {
                    view.licences.extend(decode(&entry.value).map(|licences| (name, licences)));
                }
                Some(Key::Queue(name)) => {
                    view.queues.extend(decode(&entry.value).map(|queue| (name, queue)));
                }
                Some(Key::Drain(node)) => {
                    view.drains.extend(decode(&entry.value).map(|drain| (node, drain)));
                }
                Some(Key::Load(name)) => view.loads.extend(known(entry).map(|k| (name, k))),
                Some(Key::Measured) => view.measured = decode(&entry.value).unwrap_or_default(),
                Some(Key::Ask(id)) => view.asks.extend(known(entry).map(|k| (id, k))),
                Some(Key::Held(id)) => view.held.extend(known(entry).map(|k| (id, k))),
                None => {}
            }
        }
        view
    }

    /// Returns a task's record, if it was ever placed.
    pub fn task(&self, job: &str, number: u32) -> Option<&TaskRecord> {
        self.tasks.get(&(job.to_owned(), number)).map(|known| &known.record)
    }

    /// Returns whether a task is pending.
    pub fn waits(&self, job: &JobRecord, number: u32) -> bool {
        let state = self.task(&job.job.name, number).map(|task| &task.state);
        let ended = matches!(state, Some(TaskState::Ended { .. }));
        !job.stopped && (matches!(state, None | Some(TaskState::Waiting)) || job.job.stays && ended)
    }

    /// Returns a pending task's remaining restart backoff, ms.
    fn pause_ms(&self, job: &str, number: u32, now_ms: u64) -> u64 {
        let version = self.jobs.get(job).map_or(0, |known| known.record.rollout.version);
        let again = self.task(job, number).and_then(|task| task.again.as_ref());
        // A new version does not inherit the old one's backoff.
        again.filter(|again| again.version == version).map_or(0, |again| again.left_ms(now_ms))
    }

    /// Returns the time until the scheduler's next timer fires, ms.
    pub(crate) fn next_ms(&self, now_ms: u64) -> Option<u64> {
        let waits = self.tasks.iter().filter(|(_, known)| known.record.state == TaskState::Waiting);
        let pause = |((job, number), _): (&(String, u32), _)| self.pause_ms(job, *number, now_ms);
        let pauses = waits.map(pause).filter(|pause| *pause > 0);
        pauses.chain(self.rollout_next_ms(now_ms)).chain(self.sizes_next_ms()).min()
    }

    /// Returns whether none of a job's tasks will run again.
    pub fn has_ended(&self, job: &JobRecord) -> bool {
        if job.job.stays {
            return job.stopped && !self.grants.keys().any(|(_, name, _)| *name == job.job.name);
        }
        let over = |number| match self.task(&job.job.name, number).map(|task| &task.state) {
            Some(TaskState::Ended { .. }) => true,
            Some(TaskState::Granted { .. } | TaskState::Running { .. }) => false,
            Some(TaskState::Waiting) | None => job.stopped,
        };
        (0..job.job.count).all(over)
    }

    /// Returns the median run time of each job's successful tasks.
    fn usual_ms(&self) -> BTreeMap<&str, u64> {
        let mut all: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
        for ((job, _), known) in &self.tasks {
            if let TaskState::Ended { end, ran_ms: ran_ms @ 1.., .. } = &known.record.state
                && end.is_success()
            {
                all.entry(job).or_default().push(*ran_ms);
            }
        }
        let median = |(job, mut ran): (_, Vec<u64>)| {
            ran.sort_unstable();
            (job, ran[ran.len() / 2])
        };
        all.into_iter().map(median).collect()
    }

    /// Builds the input for the placement algorithm.
    pub fn state(&self, now_ms: u64) -> State {
        let usual = self.usual_ms();
        let running = |((node, job, task), known): (&Place, &Known<Grant>)| Running {
            job: job.clone(),
            task: *task,
            node: node.clone(),
            holds: known.record.more.holds(known.record.cores_milli, known.record.memory),
            queue: known.record.queue.clone(),
            priority: known.record.priority,
            since: known.created.unsigned_abs(),
            ends_ms: known.record.ends_ms,
            likely_ms: usual.get(&**job).map(|ms| known.record.since_ms.saturating_add(*ms)),
            keeps: self.jobs.get(job).map_or(0, |known| known.record.job.keeps),
            leaving: known.record.leave.is_some(),
            // A rollout's extra task is temporary.
            passing: (self.jobs.get(job)).is_some_and(|known| *task >= known.record.job.count),
            // Not needed: the grant expires together with its node's offer.
            machine: String::new(),
            grant: false,
        };
        let held = |known: &Known<Held>| Running {
            // For display only.
            job: known.record.owner.chars().filter(|c| !c.is_control()).collect(),
            node: known.record.node.clone(),
            holds: known.record.holds.clone(),
            queue: known.record.queue.clone(),
            since: known.created.unsigned_abs(),
            machine: known.record.machine.clone(),
            grant: true,
            ..Running::default()
        };
        let asks = self.asks.iter().filter(|(id, _)| !self.held.contains_key(*id));
        let services = self.tasks_of_services();
        let waiting = self.jobs.values().flat_map(|known| {
            let job = &known.record.job;
            let count = services.get(&*job.name).copied().unwrap_or(job.count);
            let numbers = (0..count).filter(|number| {
                self.waits(&known.record, *number) && self.pause_ms(&job.name, *number, now_ms) == 0
            });
            // A batch job's record is written only at submission and when it is stopped.
            let since = known.modified.unsigned_abs();
            match job.together {
                true => {
                    let tasks: Vec<u32> = numbers.collect();
                    Vec::from_iter((!tasks.is_empty()).then(|| self.request(job, tasks, since)))
                }
                false => numbers.map(|number| self.request(job, vec![number], since)).collect(),
            }
        });
        let offers = self.offers.iter().map(|(node, known)| {
            let mut offer = offer(node, &known.record);
            offer.attributes.extend(self.drains.get(node).map(|_| drain::attribute()));
            offer
        });
        State {
            offers: offers.collect(),
            running: self.grants.iter().map(running).chain(self.held.values().map(held)).collect(),
            waiting: waiting.chain(asks.map(|(id, known)| self.request_of(id, known))).collect(),
            queues: self.queues.clone(),
            licences: self.licences.iter().map(|(name, l)| (name.clone(), l.count)).collect(),
            now_ms,
        }
    }

    /// Returns the constraint that excludes draining nodes, if there are any.
    fn elsewhere(&self) -> Option<Constraint> {
        (!self.drains.is_empty()).then(drain::elsewhere)
    }

    /// Builds the placement request for some of a job's tasks.
    pub(crate) fn request(&self, job: &Job, tasks: Vec<u32>, since: u64) -> Request {
        Request {
            job: job.name.clone(),
            near: tasks.first().map(|task| job.near.of(*task)).unwrap_or_default(),
            tasks,
            needs: job.needs(),
            constraints: job.constraints().into_iter().chain(self.elsewhere()).collect(),
            queue: job.queue.clone(),
            priority: job.priority,
            since,
            run_ms: job.run_s.map(|s| s.saturating_mul(1_000)),
            wishes: job.wishes.clone(),
            spread: job.stays,
        }
    }

    fn request_of(&self, id: &str, known: &Known<Ask>) -> Request {
        let ask = &known.record;
        Request {
            job: format!("{ASK}{id}"),
            tasks: vec![0],
            needs: ask.needs.clone(),
            constraints: ask.constraints.iter().cloned().chain(self.elsewhere()).collect(),
            queue: ask.queue.clone(),
            priority: ask.priority,
            since: known.created.unsigned_abs(),
            run_ms: None,
            wishes: Wishes::default(),
            spread: false,
            near: Vec::new(),
        }
    }
}

fn offer(node: &str, offer: &Offer) -> synod_schedule::Offer {
    synod_schedule::Offer {
        node: node.to_owned(),
        machine: offer.machine.clone(),
        total: Amounts {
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
