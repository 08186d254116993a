//! The keys that everything about jobs is kept in.

/// The lock that the scheduler holds while it decides.
pub use synod_coord::JOB_OFFICE as OFFICE;
/// What they all begin with. No client's lock can have such a name.
pub use synod_coord::JOBS as ROOT;
use synod_coord::{ASKS, HELD};

/// Written with all places that are given out, and when what the cluster has changes: who knows an
/// older state of it gives out none.
pub const TURN: &str = "synod/job/turn";

/// What the queries of services gave last.
pub const MEASURED: &str = "synod/job/measured";

const OFFERS: &str = "synod/job/offer/";
const JOBS: &str = synod_coord::JOB_RECORDS;
const TASKS: &str = "synod/job/task/";
const GRANTS: &str = "synod/job/grant/";
const LICENCES: &str = "synod/job/licence/";
const QUEUES: &str = "synod/job/queue/";
const DRAINS: &str = "synod/job/drain/";
const LOADS: &str = "synod/job/load/";

/// What a key is about.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Key {
    /// When places were last given out.
    Turn,
    /// What this node offers.
    Offer(String),
    /// The job of this name.
    Job(String),
    /// A job's task of this number.
    Task(String, u32),
    /// The place that a task has at a node.
    Grant(String, String, u32),
    /// The cluster's licences of this name.
    Licences(String),
    /// What the queue of this name is to have.
    Queue(String),
    /// The node of this name is to be empty.
    Drain(String),
    /// What this balancer has to do.
    Load(String),
    /// What the queries of services gave last.
    Measured,
    /// What a program asks for, by its id.
    Ask(String),
    /// What it has got.
    Held(String),
}

pub(crate) fn offer(node: &str) -> String {
    format!("{OFFERS}{node}")
}

pub(crate) fn job(name: &str) -> String {
    format!("{JOBS}{name}")
}

/// What the keys of a job's tasks begin with.
pub(crate) fn tasks(job: &str) -> String {
    format!("{TASKS}{job}/")
}

pub(crate) fn task(job: &str, number: u32) -> String {
    format!("{TASKS}{job}/{number}")
}

/// What the keys of a node's grants begin with.
pub(crate) fn grants(node: &str) -> String {
    format!("{GRANTS}{node}/")
}

pub(crate) fn grant(node: &str, job: &str, number: u32) -> String {
    format!("{GRANTS}{node}/{job}/{number}")
}

pub(crate) fn licences(name: &str) -> String {
    format!("{LICENCES}{name}")
}

pub(crate) fn queue(name: &str) -> String {
    format!("{QUEUES}{name}")
}

pub(crate) fn drain(node: &str) -> String {
    format!("{DRAINS}{node}")
}

pub(crate) fn load(balancer: &str) -> String {
    format!("{LOADS}{balancer}")
}

pub(crate) fn ask(id: &str) -> String {
    format!("{ASKS}{id}")
}

pub(crate) fn held(id: &str) -> String {
    format!("{HELD}{id}")
}

/// What a key is about; `None` for the office and for what is not ours.
pub(crate) fn parse(key: &[u8]) -> Option<Key> {
    let key = std::str::from_utf8(key).ok()?;
    if key == TURN {
        return Some(Key::Turn);
    }
    if key == MEASURED {
        return Some(Key::Measured);
    }
    if let Some(node) = key.strip_prefix(OFFERS) {
        return Some(Key::Offer(node.into()));
    }
    if let Some(name) = key.strip_prefix(JOBS) {
        return Some(Key::Job(name.into()));
    }
    if let Some(name) = key.strip_prefix(LICENCES) {
        return Some(Key::Licences(name.into()));
    }
    if let Some(name) = key.strip_prefix(QUEUES) {
        return Some(Key::Queue(name.into()));
    }
    if let Some(node) = key.strip_prefix(DRAINS) {
        return Some(Key::Drain(node.into()));
    }
    if let Some(balancer) = key.strip_prefix(LOADS) {
        return Some(Key::Load(balancer.into()));
    }
    if let Some(id) = key.strip_prefix(ASKS) {
        return Some(Key::Ask(id.into()));
    }
    if let Some(id) = key.strip_prefix(HELD) {
        return Some(Key::Held(id.into()));
    }
    if let Some(rest) = key.strip_prefix(TASKS) {
        let (job, number) = rest.rsplit_once('/')?;
        return Some(Key::Task(job.into(), number.parse().ok()?));
    }
    // A node may have any name, a job has no slash in it.
    let (rest, number) = key.strip_prefix(GRANTS)?.rsplit_once('/')?;
    let (node, job) = rest.rsplit_once('/')?;
    Some(Key::Grant(node.into(), job.into(), number.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_tells_what_it_is_about() {
        let grant = Key::Grant("rack/7".into(), "a".into(), 3);
        let all = [
            (offer("rack/7"), Key::Offer("rack/7".into())),
            (job("a"), Key::Job("a".into())),
            (task("a", 3), Key::Task("a".into(), 3)),
            (super::grant("rack/7", "a", 3), grant),
            (licences("x"), Key::Licences("x".into())),
            (queue("x"), Key::Queue("x".into())),
            (drain("rack/7"), Key::Drain("rack/7".into())),
            (load("a:80"), Key::Load("a:80".into())),
            (ask("1f/2"), Key::Ask("1f/2".into())),
            (held("1f/2"), Key::Held("1f/2".into())),
        ];
        for (key, about) in all {
            assert_eq!(parse(key.as_bytes()), Some(about), "{key}");
        }
        assert_eq!(parse(format!("{OFFICE}/1f").as_bytes()), None);
        assert_eq!(parse(b"synod/job/task/a/x"), None);
    }
}
