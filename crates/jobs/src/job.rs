//! What a user asks for.

use crate::{Near, Scaling};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use synod_containers::Resolved;
use synod_oci::Named;
use synod_schedule::{Amounts, Constraint, GpuNeed, IMAGES, Needs, Test, Wishes, check_name};

/// Tasks of one job.
pub const TASKS_MAX: u32 = 10_000;
/// Tasks that begin together: they get their places in one transaction.
pub const TOGETHER_MAX: u32 = 40;
/// The attribute by which a node says that it keeps services up.
pub(crate) const SERVICES: (&str, &str) = ("synod.services", "1");
/// The longest path of a check, bytes.
const CHECK_PATH_MAX: usize = 1_024;
/// Bytes of a job's command and environment, all words together.
const WORDS_MAX: usize = 256 << 10;

/// A job: a command that runs as one task or as many.
#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
pub struct Job {
    /// By which it is found.
    pub name: String,
    /// The program and its arguments; no shell reads them.
    pub command: Vec<String>,
    /// Variables of its environment.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub env: BTreeMap<String, String>,
    /// How many tasks it has.
    pub count: u32,
    /// They begin together or not at all.
    pub together: bool,
    /// What each task needs, thousandths of a core.
    pub cores_milli: u64,
    /// What each task needs, bytes.
    pub memory: u64,
    /// At how many bytes a task is ended, if that is more than what it needs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_max: Option<u64>,
    /// 0 to 100: who comes first in a queue.
    pub priority: u8,
    /// Queues share the cluster fairly.
    pub queue: String,
    /// A task that runs for longer is ended, s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run_s: Option<u64>,
    /// How often a task runs again when its node was lost.
    pub reruns: u32,
    /// What its nodes must be like.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub constraints: Vec<Like>,
    /// What each task needs besides.
    #[serde(flatten)]
    pub more: More,
    /// What it would like of its nodes.
    #[serde(default, skip_serializing_if = "is_usual")]
    pub wishes: Wishes,
    /// Which nodes have the objects that its tasks read.
    #[serde(default, skip_serializing_if = "Near::is_empty")]
    pub near: Near,
    /// So many of its tasks are not asked to make room.
    #[serde(default, skip_serializing_if = "is_none")]
    pub keeps: u32,
    /// It stays up: its tasks run again after any end.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stays: bool,
    /// Never may two run as the same task: it ends before its node's place can be given to another.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub once: bool,
    /// Of a service with a port: the page by which its health is checked; none: it is enough that the
    /// first port accepts connections.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check_path: Option<String>,
    /// Of a service: its count follows its load.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scaling: Option<Scaling>,
    /// Variables of its environment whose values are in files of the cluster, by those files' paths.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub env_from: BTreeMap<String, String>,
    /// The container image that has its program. The command may be empty then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<Resolved>,
}

fn is_usual(wishes: &Wishes) -> bool {
    *wishes == Wishes::default()
}

fn is_none(count: &u32) -> bool {
    *count == 0
}

/// What a task needs beside cores and memory.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct More {
    /// Disk space, bytes.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub disk: u64,
    /// Bandwidth, bits a second.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub bandwidth: u64,
    /// GPUs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gpus: Option<GpuNeed>,
    /// Ports to listen on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<Port>,
    /// Licences of the cluster: by name, how many.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub licences: BTreeMap<String, u64>,
}

pub(crate) fn is_zero(amount: &u64) -> bool {
    *amount == 0
}

/// A port that a task listens on.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Port {
    /// By which the task is told of it.
    pub name: String,
    /// This one; or any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub number: Option<u16>,
}

/// What an attribute of a node must be, or must not be.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Like {
    /// The attribute's name.
    pub attribute: String,
    /// Whether it must have the value or must not.
    pub is: bool,
    /// The value.
    pub value: String,
}

impl Default for Job {
    fn default() -> Job {
        Job {
            name: String::new(),
            command: Vec::new(),
            env: BTreeMap::new(),
            count: 1,
            together: false,
            cores_milli: 1_000,
            memory: 512 << 20,
            memory_max: None,
            priority: 50,
            queue: "default".into(),
            run_s: None,
            reruns: 10,
            constraints: Vec::new(),
            more: More::default(),
            wishes: Wishes::default(),
            near: Near::default(),
            keeps: 0,
            stays: false,
            once: false,
            check_path: None,
            scaling: None,
            env_from: BTreeMap::new(),
            image: None,
        }
    }
}

impl Port {
    /// The variable of a task's environment that has its number.
    pub fn variable(&self) -> String {
        let plain = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' };
        format!("SYNOD_PORT_{}", self.name.chars().map(plain).collect::<String>())
    }
}

impl Job {
    /// Refuses what cannot be run, in words for who asked for it.
    pub fn check(&self) -> Result<(), String> {
        check_name("name", &self.name)?;
        check_name("queue", &self.queue)?;
        if let Some(image) = &self.image {
            image.name.parse::<Named>()?;
            if self.more.gpus.is_some() {
                return Err(format!("job {:?}: images cannot use GPUs yet", self.name));
            }
        } else if self.command.first().is_none_or(String::is_empty) {
            return Err(format!("job {:?} has no command", self.name));
        }
        let variables = self.env.iter().chain(&self.env_from);
        let variables = variables.flat_map(|(name, value)| [name, value]);
        let words = || self.command.iter().chain(variables.clone());
        if words().any(|word| word.contains('\0')) {
            return Err(format!("job {:?}: no program can be given a zero byte", self.name));
        }
        let mut names = self.env.keys().chain(self.env_from.keys());
        if let Some(name) = names.find(|name| name.is_empty() || name.contains('=')) {
            return Err(format!("env: {name:?} is no name of a variable"));
        }
        let bytes: usize = words().map(String::len).sum();
        if bytes > WORDS_MAX {
            return Err(format!(
                "job {:?}: its command and environment have {bytes} bytes, at most {WORDS_MAX} are \
                 taken; give it a file instead",
                self.name
            ));
        }
        let most = if self.together { TOGETHER_MAX } else { TASKS_MAX };
        let together = if self.together { " that begin together" } else { "" };
        if self.count == 0 || self.count > most {
            return Err(format!("count {}: a job has 1 to {most} tasks{together}", self.count));
        }
        if self.cores_milli == 0 || self.memory == 0 {
            return Err("cores and memory: a task needs more than none".into());
        }
        if let Some(max) = self.memory_max.filter(|max| *max < self.memory) {
            return Err(format!("memory_max ({max}) is less than memory ({})", self.memory));
        }
        if self.priority > 100 {
            return Err(format!("priority {}: it is 0 to 100", self.priority));
        }
        if self.run_s == Some(0) {
            return Err("a task cannot run for 0 s".into());
        }
        if self.stays && (self.together || self.run_s.is_some()) {
            return Err(format!(
                "job {:?} is a service: its tasks begin one by one, and have no run time",
                self.name
            ));
        }
        if let Some(path) = &self.check_path {
            let plain = path.starts_with('/') && path.chars().all(|c| c.is_ascii_graphic());
            if !plain || path.len() > CHECK_PATH_MAX {
                return Err(format!(
                    "check path {path:?}: it begins with / and has at most {CHECK_PATH_MAX} plain characters"
                ));
            }
            if !self.stays || self.more.ports.is_empty() {
                return Err("only a service with a port can have a check".into());
            }
        }
        if let Some(scaling) = &self.scaling {
            scaling.check()?;
            if !self.stays || self.more.ports.is_empty() {
                return Err("only a service with a port can follow its load".into());
            }
        }
        for (place, port) in self.more.ports.iter().enumerate() {
            check_name("port", &port.name)?;
            let same = |other: &Port| port.variable() == other.variable();
            if self.more.ports[..place].iter().any(same) {
                return Err(format!("port {:?}: another has this name", port.name));
            }
        }
        self.wishes.check()?;
        self.needs().check()
    }

    /// The same job, as large as this one.
    pub fn as_large_as(&self, other: &Job) -> Job {
        Job { count: other.count, scaling: other.scaling.clone(), ..self.clone() }
    }

    /// What each task needs.
    pub fn needs(&self) -> Needs {
        let More { disk, bandwidth, gpus, ports, licences } = &self.more;
        let (cores, memory) = (self.cores_milli, self.memory);
        Needs {
            amounts: Amounts { cores, memory, disk: *disk, bandwidth: *bandwidth, gpus: 0 },
            gpus: gpus.clone(),
            ports: ports.iter().map(|port| port.number).collect(),
            licences: licences.clone(),
        }
    }

    /// As it is kept. Nodes of releases that know no services would run one once: a service asks for an
    /// attribute that they lack, and so no scheduler gives them any.
    pub(crate) fn to_keep(&self) -> Job {
        let mut job = self.clone();
        for ((name, value), asks) in [(SERVICES, job.stays), (IMAGES, job.image.is_some())] {
            let knows = Like { attribute: name.into(), is: true, value: value.into() };
            job.constraints.retain(|known| *known != knows);
            job.constraints.extend(asks.then_some(knows));
        }
        job
    }

    pub(crate) fn constraints(&self) -> Vec<Constraint> {
        self.constraints.iter().cloned().map(Constraint::from).collect()
    }
}

impl From<Like> for Constraint {
    fn from(Like { attribute, is, value }: Like) -> Constraint {
        Constraint { attribute, test: if is { Test::Is } else { Test::IsNot }, value }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_cannot_run_is_refused_by_name() {
        let good = Job { name: "a".into(), command: vec!["true".into()], ..Job::default() };
        assert_eq!(good.check(), Ok(()));
        type Spoil = fn(&mut Job);
        let port = |name: &str, number| Port { name: name.into(), number };
        for (other, wanted) in [("db", "port 80 is asked for twice"), ("WEB", "has this name")] {
            let ports = vec![port("web", Some(80)), port(other, Some(80))];
            let more = More { ports, ..More::default() };
            let why = Job { more, ..good.clone() }.check().expect_err("two alike");
            assert!(why.contains(wanted), "{why}");
        }
        let bad: [(&str, Spoil); 14] = [
            ("name", |job| job.name = "a/b".into()),
            ("name", |job| job.name = "..".into()),
            ("queue", |job| job.queue = String::new()),
            ("no command", |job| job.command.clear()),
            ("zero byte", |job| job.command.push("\0".into())),
            ("variable", |job| drop(job.env.insert("A=B".into(), String::new()))),
            ("262145 bytes", |job| job.command = vec!["x".repeat((256 << 10) + 1)]),
            ("40 tasks that begin together", |job| (job.count, job.together) = (41, true)),
            ("priority", |job| job.priority = 101),
            ("memory_max", |job| job.memory_max = Some(1)),
            ("1 to 64", |job| job.more.gpus = Some(GpuNeed { count: 65, ..GpuNeed::default() })),
            ("gpu share 1.5", |job| {
                job.more.gpus = Some(GpuNeed { milli: 1_500, ..GpuNeed::default() });
            }),
            ("licence \"a b\"", |job| job.more.licences = [("a b".into(), 1)].into()),
            ("needs one", |job| job.more.licences = [("a".into(), 0)].into()),
        ];
        for (wanted, spoil) in bad {
            let mut job = good.clone();
            spoil(&mut job);
            let why = job.check().expect_err(wanted);
            assert!(why.contains(wanted), "{why}");
        }
    }
}
