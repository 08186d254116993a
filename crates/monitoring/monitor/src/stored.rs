//! The configuration that the cluster stores, and how it joins a node's own files.
//!
//! **Invariant**: no sample expires while the cluster's retention is unknown, because that may be longer
//! than this node's own.

use crate::config::{Config, Job};
use crate::monitor::{Monitor, lock_ignoring_poison};
use crate::rules::{self, LoadedGroup};
use crate::scrape::deployed;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, PoisonError};
use std::time::Duration;
use synod_monitor_rules::{Owner, RuleFile};

/// The shortest retention that can be stored. A shorter one is more likely a mistaken unit.
const RETENTION_MIN: Duration = Duration::from_secs(3_600);

/// A rule file from the cluster.
#[derive(Clone)]
pub struct StoredRules {
    /// What Prometheus's API shows as the file of its groups.
    pub name: String,
    pub application: Option<String>,
    /// The groups go on undisturbed for as long as this is the same allocation.
    pub file: Arc<RuleFile>,
}

/// The cluster's retention. What it leaves out is up to each node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct StoredRetention {
    pub time: Option<Duration>,
    pub bytes: Option<u64>,
}

impl StoredRetention {
    /// Parses `time` and `size`, as in Prometheus's `storage.tsdb.retention`.
    pub fn parse(text: &str) -> Result<StoredRetention, String> {
        let section = synod_monitor_config::parse_retention(text)?;
        if !synod_monitor_config::Section::ignored(&section).is_empty() {
            return Err("percentage is not supported: set a size".into());
        }

        let time = |text: String| {
            let ms = synod_promql::parse_duration(&text).and_then(|ms| u64::try_from(ms).ok());
            let time = ms.map(Duration::from_millis).filter(|time| *time >= RETENTION_MIN);
            time.ok_or(format!("time: {text:?} is not a duration of 1h or more, such as 90d"))
        };
        let size = |text: String| {
            let bytes = crate::config::parse_size(&text).filter(|_| !text.is_empty());
            bytes.ok_or(format!("size: {text:?} is not a size such as 10GB, or 0 for no limit"))
        };

        let retention = StoredRetention {
            time: section.time.map(time).transpose()?,
            bytes: section.size.map(size).transpose()?,
        };
        if retention == StoredRetention::default() {
            return Err("set a time, a size, or both".into());
        }
        Ok(retention)
    }
}

/// Parses a file of `scrape_configs`. Returns its jobs, and the fields that Synod ignores.
pub fn parse_scrape_configs(text: &str) -> Result<(Vec<Job>, Vec<String>), String> {
    // This refuses the other sections of `prometheus.yml`.
    synod_monitor_config::parse_scrape_file(text)?;
    let Config { jobs, ignored, .. } = Config::parse(text, "/".as_ref())?;

    // The built-in alerts take the targets of such a job for the cluster's nodes.
    match jobs.iter().find(|job| job.name == deployed::JOB || job.name.contains("synod")) {
        Some(job) => {
            Err(format!("the job name {:?} is reserved for Synod's own scrapes", job.name))
        }
        None => Ok((jobs, ignored)),
    }
}

/// All that the cluster tells a monitor.
#[derive(Clone, Default)]
pub struct StoredConfig {
    pub rules: Vec<StoredRules>,
    /// The applications that have rules, by name.
    pub owners: BTreeMap<String, Arc<Owner>>,
    /// The scrape jobs, each with the name of its document.
    pub jobs: Vec<(String, Job)>,
    /// `None` while it is unknown.
    pub retention: Option<StoredRetention>,
    /// Why documents could not be loaded, by name.
    pub failures: BTreeMap<String, String>,
}

/// What a node has read from its own files.
pub(crate) struct Files {
    pub config: Config,
    pub groups: Vec<Arc<LoadedGroup>>,
    /// The digest of each rule file and scrape job, by its description.
    pub digests: BTreeMap<String, u64>,
}

/// Both sources of a monitor's configuration.
pub(crate) struct Sources {
    pub files: Files,
    pub stored: StoredConfig,
    /// The groups of each stored rule file, in the same order.
    stored_groups: Vec<Vec<Arc<LoadedGroup>>>,
}

impl Sources {
    pub fn new(files: Files, stored: StoredConfig) -> Sources {
        Sources { files, stored, stored_groups: Vec::new() }
    }

    fn is_shadowed(&self, job: &Job) -> bool {
        self.files.config.jobs.iter().any(|own| own.name == job.name)
    }

    fn merged_config(&self) -> Config {
        let mut config = self.files.config.clone();
        let jobs = self.stored.jobs.iter().map(|(_, job)| job);
        config.jobs.extend(jobs.filter(|job| !self.is_shadowed(job)).cloned());

        let StoredRetention { time, bytes } = self.stored.retention.unwrap_or_default();
        config.retention = time.or(config.retention);
        config.retention_bytes = bytes.or(config.retention_bytes);
        config
    }

    pub fn groups(&self) -> Vec<Arc<LoadedGroup>> {
        self.files.groups.iter().chain(self.stored_groups.iter().flatten()).cloned().collect()
    }
}

/// How a node's configuration stands.
pub struct ConfigStatus {
    /// The digest of each rule file and scrape job in the node's own files, by its description.
    pub digests: BTreeMap<String, u64>,
    /// The retention time in ms and the size, without and with the stored retention.
    pub own_retention: (u64, u64),
    pub retention: (u64, u64),
    /// Why stored documents do not apply here, by name.
    pub failures: BTreeMap<String, String>,
}

impl Monitor {
    /// Replaces the configuration that comes from the cluster.
    pub fn set_stored(&self, stored: StoredConfig) {
        let mut sources = lock_ignoring_poison(&self.0.sources);
        let before = std::mem::replace(&mut sources.stored, stored);

        let unchanged = |rules: &StoredRules| {
            let index = before.rules.iter().position(|old| Arc::ptr_eq(&old.file, &rules.file))?;
            sources.stored_groups.get(index).cloned()
        };
        let groups = |rules| unchanged(rules).unwrap_or_else(|| self.build_groups(&sources, rules));
        sources.stored_groups = sources.stored.rules.iter().map(groups).collect();
        self.0.rules.set(sources.groups());

        // A new configuration restarts the discovery of Alertmanagers, and the jobs with TLS files.
        if before.jobs != sources.stored.jobs || before.retention != sources.stored.retention {
            self.apply_config(&sources);
        }
    }

    /// Replaces the configuration that comes from this node's files.
    pub(crate) fn set_files(&self, files: Files) {
        let mut sources = lock_ignoring_poison(&self.0.sources);
        sources.files = files;

        // The external labels may have changed.
        let groups = sources.stored.rules.iter().map(|rules| self.build_groups(&sources, rules));
        sources.stored_groups = groups.collect();
        self.0.rules.set(sources.groups());
        self.apply_config(&sources);
    }

    fn build_groups(&self, sources: &Sources, rules: &StoredRules) -> Vec<Arc<LoadedGroup>> {
        rules::stored_groups(&self.0.settings, &sources.files.config, rules)
    }

    fn apply_config(&self, sources: &Sources) {
        let config = Arc::new(sources.merged_config());
        *self.0.config.write().unwrap_or_else(PoisonError::into_inner) = config;

        let limits = self.limits();
        self.head_mut().set_limits(limits);
    }

    /// Returns an application that has rules.
    pub(crate) fn owner(&self, application: &str) -> Option<Arc<Owner>> {
        lock_ignoring_poison(&self.0.sources).stored.owners.get(application).cloned()
    }

    /// Returns the applications with rules that any of these services belongs to.
    pub fn applications_of(&self, services: &BTreeSet<String>) -> BTreeSet<String> {
        let sources = lock_ignoring_poison(&self.0.sources);
        let owners = sources.stored.owners.values();
        let covered = owners.filter(|owner| !owner.jobs.is_disjoint(services));
        covered.map(|owner| owner.application.clone()).collect()
    }

    pub fn config_status(&self) -> ConfigStatus {
        let sources = lock_ignoring_poison(&self.0.sources);

        let mut failures = sources.stored.failures.clone();
        for (document, job) in sources.stored.jobs.iter().filter(|it| sources.is_shadowed(&it.1)) {
            let reason = format!(
                "the node's prometheus.yml has a job {:?}, which applies instead",
                job.name
            );
            failures.insert(document.clone(), reason);
        }

        let retention_of = |config: &Config| {
            let limits = self.0.settings.limits_with(config);
            (limits.retention.unsigned_abs(), limits.retention_bytes)
        };
        ConfigStatus {
            digests: sources.files.digests.clone(),
            own_retention: retention_of(&sources.files.config),
            retention: retention_of(&self.config()),
            failures,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_needs_a_plausible_time_or_size() {
        let days = |count: u64| Some(Duration::from_secs(count * 86_400));
        let parsed = StoredRetention::parse("time: 90d\nsize: 1GB");
        assert_eq!(parsed, Ok(StoredRetention { time: days(90), bytes: Some(1 << 30) }));

        for text in ["", "time: 13m", "time: 0", "time: 90", "size: ''", "percentage: 5", "a: b"] {
            assert!(StoredRetention::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn scrape_document_has_nothing_but_jobs() {
        let job = |name: &str| format!("scrape_configs: [{{job_name: {name}}}]");
        assert_eq!(parse_scrape_configs(&job("node")).unwrap().0.len(), 1);

        for text in [job("deployed"), job("synod-etcd"), "scrape_config_files: [/a]".into()] {
            assert!(parse_scrape_configs(&text).is_err(), "{text}");
        }
    }
}
