//! Builds scrape targets from discovered labels.

use crate::config::Job;
use crate::relabel::relabel;
use crate::scrape::discovery::ADDRESS;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
pub use synod_monitor_rules::NODE;
use synod_promql::{Labels, format_duration, parse_duration};

/// The label that sets a target's scrape interval. Like the labels below, it comes from the job or
/// from relabelling.
pub const INTERVAL: &str = "__scrape_interval__";
const TIMEOUT: &str = "__scrape_timeout__";
pub(crate) const PATH: &str = "__metrics_path__";
const SCHEME: &str = "__scheme__";
const PARAM: &str = "__param_";
/// The discovery label that holds the application of a deployed instance.
pub const APPLICATION: &str = "__meta_synod_application";
/// The discovery label that holds the `HOST:PORT/ID` of the relay that leads to an instance's address.
pub const RELAY: &str = "__meta_synod_relay";
/// The discovery label that holds the container port to ask that relay for, unless it is the served one.
pub const CONTAINER_PORT: &str = "__meta_synod_container_port";

/// A scrape target.
#[derive(Clone, Debug)]
pub struct Target {
    /// The job it belongs to.
    pub job: Arc<Job>,
    /// Labels before relabelling, including the job's defaults.
    pub discovered: Labels,
    /// Labels added to all of the target's series.
    pub labels: Labels,
    /// Scrape URL.
    pub url: String,
    /// Scrape interval.
    pub interval: Duration,
    /// Scrape timeout.
    pub timeout: Duration,
}

impl PartialEq for Target {
    /// Returns whether both targets are scraped the same way and produce the same series.
    fn eq(&self, other: &Target) -> bool {
        self.job == other.job
            && self.labels == other.labels
            && self.node() == other.node()
            && self.discovered.get(APPLICATION) == other.discovered.get(APPLICATION)
            && self.relay() == other.relay()
            && self.url == other.url
            && self.interval == other.interval
            && self.timeout == other.timeout
    }
}

/// The health of a target.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Health {
    /// Not scraped yet.
    Unknown,
    /// The last scrape succeeded.
    Up,
    /// The last scrape failed.
    Down,
}

/// The scrape status of a target.
#[derive(Clone, Debug)]
pub struct TargetStatus {
    pub target: Target,
    /// Result of the last scrape.
    pub health: Health,
    /// Time of the last scrape.
    pub last: Option<SystemTime>,
    /// Duration of the last scrape.
    pub duration: Duration,
    /// Error of the last scrape or, if it succeeded, a description of any rejected samples.
    pub error: String,
}

impl TargetStatus {
    pub(crate) fn new(target: Target) -> TargetStatus {
        let duration = Duration::ZERO;
        let error = String::new();
        TargetStatus { target, health: Health::Unknown, last: None, duration, error }
    }
}

/// A target's identity: job name, labels and URL. Duplicates are scraped only once.
pub(crate) type TargetKey = (String, Labels, String);

impl Target {
    /// Returns the node name if the target is a cluster node, or else an empty string.
    pub fn node(&self) -> &str {
        self.discovered.get(NODE)
    }

    /// Returns the address and the ID of the target's relay, unless relabelling has chosen another
    /// address or scheme.
    pub(crate) fn relay(&self) -> Option<(&str, &str)> {
        let relay = self.discovered.get(RELAY).split_once('/')?;
        self.url.starts_with(&format!("http://{}/", self.discovered.get(ADDRESS))).then_some(relay)
    }

    pub(crate) fn container_port(&self) -> Option<u16> {
        self.discovered.get(CONTAINER_PORT).parse().ok()
    }

    pub(crate) fn key(&self) -> TargetKey {
        (self.job.name.clone(), self.labels.clone(), self.url.clone())
    }

    /// Builds a target from discovered labels. Returns `None` if relabelling drops it.
    pub(crate) fn new(job: &Arc<Job>, discovered: &Labels) -> Result<Option<Target>, String> {
        let discovered = with_defaults(job, discovered);
        let Some(labels) = relabel(discovered.clone(), &job.relabel) else { return Ok(None) };
        let address = labels.get(ADDRESS);
        if address.is_empty() || address.contains('/') {
            return Err(format!("target {discovered}: {address:?} is not HOST:PORT"));
        }
        let scheme = labels.get(SCHEME);
        if !matches!(scheme, "http" | "https") {
            return Err(format!(
                "target {discovered}: scheme {scheme:?} is neither http nor https"
            ));
        }
        let duration_label = |name: &str| {
            let ms = parse_duration(labels.get(name)).filter(|ms| *ms > 0);
            let invalid_label = || format!("target {discovered}: {name} {:?}", labels.get(name));
            ms.map(|ms| Duration::from_millis(ms as u64)).ok_or_else(invalid_label)
        };
        let interval = duration_label(INTERVAL)?;
        let timeout = duration_label(TIMEOUT)?;
        if timeout > interval {
            return Err(format!(
                "target {discovered}: the scrape timeout is longer than the interval"
            ));
        }
        let url = format!("{scheme}://{address}{}", path_and_query(job, &labels));
        let internal_names: Vec<String> = labels
            .iter()
            .filter(|(name, _)| name.starts_with("__"))
            .map(|(name, _)| name.to_owned())
            .collect();
        let mut public_labels = labels.without(&internal_names);
        if public_labels.get("instance").is_empty() {
            public_labels = public_labels.with("instance", address);
        }
        Ok(Some(Target {
            job: job.clone(),
            discovered,
            labels: public_labels,
            url,
            interval,
            timeout,
        }))
    }
}

fn with_defaults(job: &Job, discovered: &Labels) -> Labels {
    let mut labels = discovered.clone();
    let mut set_default = |name: &str, value: &str| {
        if labels.get(name).is_empty() {
            labels = labels.with(name, value);
        }
    };
    set_default("job", &job.name);
    set_default(INTERVAL, &format_duration(job.interval.as_millis() as i64));
    set_default(PATH, &job.path);
    set_default(SCHEME, &job.scheme);
    for (name, values) in &job.params {
        if let Some(first) = values.first() {
            set_default(&format!("{PARAM}{name}"), first);
        }
    }
    // Cap the default timeout at the target's own interval.
    let interval = parse_duration(labels.get(INTERVAL)).unwrap_or(i64::MAX);
    let timeout = interval.min(job.timeout.as_millis() as i64);
    if labels.get(TIMEOUT).is_empty() {
        labels = labels.with(TIMEOUT, &format_duration(timeout));
    }
    labels
}

fn path_and_query(job: &Job, labels: &Labels) -> String {
    let path = labels.get(PATH);
    let slash = if path.starts_with('/') { "" } else { "/" };
    let mut query = form_urlencoded::Serializer::new(String::new());
    let mut param_names: Vec<&str> = job.params.iter().map(|(name, _)| &**name).collect();
    let label_params = labels.iter().filter_map(|(name, _)| name.strip_prefix(PARAM));
    for name in label_params {
        if !param_names.contains(&name) {
            param_names.push(name);
        }
    }
    for name in param_names {
        let first = labels.get(&format!("{PARAM}{name}"));
        let rest = job.params.iter().find(|(n, _)| n == name).map_or(&[][..], |(_, v)| v);
        if !first.is_empty() {
            query.append_pair(name, first);
        }
        for value in rest.iter().skip(1) {
            query.append_pair(name, value);
        }
    }
    let query = query.finish();
    let separator = match (query.is_empty(), path.contains('?')) {
        (true, _) => "",
        (false, true) => "&",
        (false, false) => "?",
    };
    format!("{slash}{path}{separator}{query}")
}
