//! A forecast as the cluster stores it, and its wording.

use crate::Trend;
use crate::history::{DAY_MS, HOUR_MS, MINUTE_MS};
use crate::trend::is_full;
use serde::{Deserialize, Serialize};
use synod_formats::{format_age, format_bytes};

/// The key that holds the list of all forecasts. No client can write there.
pub const KEY: &str = "synod/keyring/forecast/current";

/// A JVM's young generation takes up to 60 % of a heap, which is usually at most 75 % of the limit.
const WARM_SHARE: f64 = 2.0 / 3.0;

/// Something that can run out.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Resource {
    /// An instance's memory, bytes.
    #[default]
    Memory,
    /// The file descriptors of an instance's process.
    OpenFiles,
    /// The threads and unreaped processes of an instance.
    Processes,
    /// The connections to a database.
    Connections,
    /// A volume with a size limit, bytes.
    Volume,
    /// A machine's disk, bytes.
    Disk,
    /// A separate disk that holds a machine's volumes, bytes.
    VolumeDisk,
    /// The items in a queue, which has no limit.
    Queue,
    /// An instance's CPU time, in cores.
    Cpu,
}

impl Resource {
    pub fn name(self) -> &'static str {
        match self {
            Resource::Memory => "memory",
            Resource::OpenFiles => "open_files",
            Resource::Processes => "processes",
            Resource::Connections => "connections",
            Resource::Volume => "volume",
            Resource::Disk => "disk",
            Resource::VolumeDisk => "volume_disk",
            Resource::Queue => "queue",
            Resource::Cpu => "cpu",
        }
    }

    /// Returns whether each run of an instance starts afresh.
    pub fn is_of_run(self) -> bool {
        matches!(self, Resource::Memory | Resource::OpenFiles | Resource::Processes)
    }

    /// Returns whether its growth may be a runtime's that touches its heap for the first time. That is
    /// as steady as a leak, but ends well below the limit.
    pub fn may_be_warming(self, used: f64, limit: Option<f64>) -> bool {
        self == Resource::Memory && limit.is_some_and(|limit| used < WARM_SHARE * limit)
    }

    /// Returns whether it belongs to a machine, and to no service.
    pub fn is_disk(self) -> bool {
        matches!(self, Resource::Disk | Resource::VolumeDisk)
    }

    pub fn format(self, amount: f64) -> String {
        const MIB: f64 = (1 << 20) as f64;

        match self {
            Resource::OpenFiles | Resource::Processes | Resource::Connections | Resource::Queue => {
                format!("{amount:.0}")
            }
            Resource::Cpu => format!("{amount:.2} cores"),
            _ => {
                // A fraction of a MiB would claim more than a trend knows.
                let unit = if amount >= MIB { MIB } else { 1024.0 };
                format_bytes(((amount / unit).round() * unit) as u64)
            }
        }
    }
}

/// A resource that is running out. Times are Unix time, ms.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Forecast {
    pub resource: Resource,
    /// The instance, the volume, the queue or the machine; empty for a database's connections.
    pub name: String,
    /// The owning service, and its application. A disk has none.
    pub service: String,
    pub application: String,
    /// The version of the service, and the token of the instance's run; 0 unless it is of a run.
    pub version: u64,
    pub run: i64,
    pub used: f64,
    pub limit: Option<f64>,
    /// Whether the limit is what the machine has left, because the service's own is higher.
    pub is_machine_limit: bool,
    pub trend: Trend,
    /// The release that runs, and whether the growth began with it.
    pub release: Option<u64>,
    pub began_with_release: bool,
    /// When it was first made.
    pub made_ms: u64,
    /// When it ceased to hold. It is kept for a while, so that its return is no news.
    pub ended_ms: Option<u64>,
}

/// Formats a duration that is not known to the second.
fn format_estimate(ms: u64) -> String {
    format_age(ms.div_ceil(MINUTE_MS).max(1).saturating_mul(MINUTE_MS))
}

impl Forecast {
    /// Returns the time until the limit is reached, ms, if there is one.
    pub fn left_ms(&self, now_ms: u64) -> Option<u64> {
        Some(self.trend.reaches_ms(self.limit?).saturating_sub(now_ms))
    }

    pub fn is_full(&self) -> bool {
        self.limit.is_some_and(|limit| is_full(self.used, limit))
    }

    /// Returns whether its limit is less than a day away. A queue that falls behind does harm already.
    pub fn is_urgent(&self, now_ms: u64) -> bool {
        self.is_full() || self.left_ms(now_ms).is_none_or(|left_ms| left_ms < DAY_MS)
    }

    /// Identifies what is news about it. The instances of one version have one problem.
    pub fn topic(&self) -> String {
        let Forecast { resource, name, service, version, .. } = self;
        match resource.is_of_run() {
            true => format!("{}/{service}/{version}", resource.name()),
            false => format!("{}/{service}/{name}", resource.name()),
        }
    }

    /// Says what runs out, and when.
    pub fn headline(&self, now_ms: u64) -> String {
        let Forecast { name, service, .. } = self;
        let (subject, predicate) = match self.resource {
            Resource::Memory if self.is_machine_limit => {
                (service.clone(), "use up its machine's memory")
            }
            Resource::Memory => (service.clone(), "reach its memory limit"),
            Resource::Cpu => (service.clone(), "reach its CPU limit"),
            Resource::OpenFiles => (service.clone(), "reach its limit on open files"),
            Resource::Processes => (service.clone(), "reach its limit on processes and threads"),
            Resource::Connections => (service.clone(), "reach its limit on connections"),
            Resource::Volume => (format!("the volume {name}"), "reach its size limit"),
            Resource::Disk => (format!("the disk of {name}"), "be full"),
            Resource::VolumeDisk => (format!("the disk of the volumes on {name}"), "be full"),
            Resource::Queue => return format!("the queue {name} in {service} is falling behind"),
        };

        match self.left_ms(now_ms).filter(|_| !self.is_full()) {
            Some(left_ms) => {
                format!("{subject} will {predicate} in about {}", format_estimate(left_ms))
            }
            None => format!("{subject} is about to {predicate}"),
        }
    }

    /// Says what grows, how fast, and since when.
    pub fn detail(&self, now_ms: u64) -> String {
        let Forecast { resource, name, trend, .. } = self;
        let subject = if resource.is_of_run() { format!("instance {name}") } else { "it".into() };
        let used = resource.format(self.used);
        let amount = match self.limit {
            Some(limit) => format!("uses {used} of {}", resource.format(limit)),
            None => format!("has {used} items"),
        };

        let (unit, seconds) = match trend.window_ms {
            ..HOUR_MS => ("a minute", 60.0),
            HOUR_MS..DAY_MS => ("an hour", 3_600.0),
            _ => ("a day", 86_400.0),
        };
        let pace = resource.format((trend.per_second * seconds).max(1.0));

        let age = format_age(now_ms.saturating_sub(trend.since_ms));
        let since = match self.release {
            Some(number) if self.began_with_release => format!("since release {number}"),
            Some(number) => format!("for at least {age}, under release {number}"),
            None => format!("for at least {age}"),
        };
        format!("{subject} {amount}, and has gained {pace} {unit} {since}")
    }

    /// Returns the headline and the detail as one sentence.
    pub fn summary(&self, now_ms: u64) -> String {
        format!("{}: {}", self.title(now_ms), self.detail(now_ms))
    }

    /// Returns the headline for the start of a sentence. A service's name keeps its case.
    pub fn title(&self, now_ms: u64) -> String {
        let headline = self.headline(now_ms);
        match self.resource {
            Resource::Volume | Resource::Disk | Resource::VolumeDisk | Resource::Queue => {
                headline.replacen('t', "T", 1)
            }
            _ => headline,
        }
    }

    pub fn advice(&self) -> String {
        let restart =
            synod_advice::restart(synod_advice::service(&self.application, &self.service));
        match self.resource {
            Resource::Memory => format!(
                "if it is a leak, {restart} buys time, and `x-synod.remedies: [leak]` does that for you. Otherwise give it more memory"
            ),
            Resource::OpenFiles => format!(
                "if it leaks files or sockets, {restart} buys time. Otherwise raise `ulimits.nofile`"
            ),
            Resource::Processes => format!(
                "if it leaves zombies, set `init: true`. If it leaks threads, {restart} buys time. Otherwise raise `pids_limit`"
            ),
            Resource::Connections => {
                "`synod top` on each caller shows who holds them. Restart that one, or limit its pool".into()
            }
            Resource::Cpu => "raise `cpus`, or add instances".into(),
            Resource::Volume => "deploy a larger size, or let the program remove its own data".into(),
            Resource::Disk => {
                "`synod volume list` and `synod image list` show what takes the room. Free some, or enlarge the disk".into()
            }
            Resource::VolumeDisk => {
                "`synod volume list` shows what takes the room. Free some, or enlarge the disk".into()
            }
            Resource::Queue => {
                "add workers. They can follow a queue in Redis with `x-synod.scaling.queue`".into()
            }
        }
    }
}
