//! All that is known of jobs at one revision.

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

/// Milliseconds since 1970, as records have them.
pub fn now_ms() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}

/// A record, and the state of its key.
#[derive(Clone, PartialEq, Debug)]
pub struct Known<T> {
    /// What is written there.
    pub record: T,
    /// The revision at which the key was made.
    pub created: i64,
    /// The revision of its last write.
    pub modified: i64,
    /// The session that it ends with, or 0.
    pub session: i64,
}

fn known<T: DeserializeOwned>(entry: &Entry) -> Option<Known<T>> {
    let Entry { created, modified, session, .. } = *entry;
    decode(&entry.value).map(|record| Known { record, created, modified, session })
}

/// A place of a task: node, job and number.
pub(crate) type Place = (String, String, u32);

/// Everything about jobs. What cannot be read is left out: somebody wrote it by hand.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct View {
    /// The revision at which places were last given out; 0: never.
    pub turn: i64,
    /// What nodes offer, by their names.
    pub offers: BTreeMap<String, Known<Offer>>,
    /// By their names.
    pub jobs: BTreeMap<String, Known<JobRecord>>,
    /// By job and number; those that never had a place are not here.
    pub tasks: BTreeMap<(String, u32), Known<TaskRecord>>,
    /// By node, job and number.
    pub grants: BTreeMap<Place, Known<Grant>>,
    /// The cluster's licences, by their names.
    pub licences: BTreeMap<String, Licences>,
    /// What queues are to have, by their names; the others: as usual.
    pub queues: BTreeMap<String, QueueShare>,
    /// Nodes that are to be empty.
    pub drains: BTreeMap<String, Drain>,
    /// What balancers have to do, by their names.
    pub loads: BTreeMap<String, Known<BalancerLoad>>,
    /// What the queries of services gave last, by their names.
    pub measured: BTreeMap<String, f64>,
    /// What programs that are no jobs ask for, by its id.
    pub asks: BTreeMap<String, Known<Ask>>,
    /// What they have got, by the same id.
    pub held: BTreeMap<String, Known<Held>>,
}

/// What the scheduler calls a request that is no job's: no job's name begins so.
const ASK: char = '~';

/// The id of what a program asks for, if this request is such a one.
pub(crate) fn asked_by(request: &Request) -> Option<&str> {
    request.job.strip_prefix(ASK)
}

impl View {
    /// Reads the keys.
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

    /// What became of a task, if it ever had a place.
    pub fn task(&self, job: &str, number: u32) -> Option<&TaskRecord> {
        self.tasks.get(&(job.to_owned(), number)).map(|known| &known.record)
    }

    /// Whether a task waits for a place.
    pub fn waits(&self, job: &JobRecord, number: u32) -> bool {
        let state = self.task(&job.job.name, number).map(|task| &task.state);
        let ended = matches!(state, Some(TaskState::Ended { .. }));
        !job.stopped && (matches!(state, None | Some(TaskState::Waiting)) || job.job.stays && ended)
    }

    /// How long a task that waits has to do so before it may have a place, ms.
    fn pause_ms(&self, job: &str, number: u32, now_ms: u64) -> u64 {
        let version = self.jobs.get(job).map_or(0, |known| known.record.rollout.version);
        let again = self.task(job, number).and_then(|task| task.again.as_ref());
        // A new version does not wait for what another one has done.
        again.filter(|again| again.version == version).map_or(0, |again| again.left_ms(now_ms))
    }

    /// When something is due though nothing is written, ms from now.
    pub(crate) fn next_ms(&self, now_ms: u64) -> Option<u64> {
        let waits = self.tasks.iter().filter(|(_, known)| known.record.state == TaskState::Waiting);
        let pause = |((job, number), _): (&(String, u32), _)| self.pause_ms(job, *number, now_ms);
        let pauses = waits.map(pause).filter(|pause| *pause > 0);
        pauses.chain(self.rollout_next_ms(now_ms)).chain(self.sizes_next_ms()).min()
    }

    /// Whether none of a job's tasks will run any more.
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

    /// How long tasks of a job ran that have done their work: half of them shorter.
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

    /// What the scheduler decides about.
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
            // Beside the others for as long as its service is updated.
            passing: (self.jobs.get(job)).is_some_and(|known| *task >= known.record.job.count),
            // It ends with the session by which its node offers something.
            machine: String::new(),
            grant: false,
        };
        let held = |known: &Known<Held>| Running {
            // For people; nothing is looked up by it.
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
            // Written when it was submitted, and only once more, when it is stopped.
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

    /// What keeps tasks from nodes that are to be empty, if there are any.
    fn elsewhere(&self) -> Option<Constraint> {
        (!self.drains.is_empty()).then(drain::elsewhere)
    }

    /// What some of a job's tasks ask for.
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
