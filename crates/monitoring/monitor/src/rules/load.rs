//! Loads rule files into groups.

use super::RuleSettings;
use crate::config::Config;
use crate::monitor::Settings;
use crate::scrape::discovery::glob;
use crate::stored::{Files, StoredRules};
use std::collections::BTreeMap;
use std::sync::Arc;
use synod_base::hash64;
use synod_monitor_rules::{RuleEnvironment, RuleFile, RuleGroup};
use synod_promql::Labels;

/// The data that a group's rules read.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Reach {
    /// This node's own. The built-in rules are about what each node sees of the others.
    Node,
    Cluster,
    /// This application's, from all nodes.
    Application(String),
}

impl Reach {
    pub fn application(&self) -> Option<&str> {
        match self {
            Reach::Application(name) => Some(name),
            Reach::Node | Reach::Cluster => None,
        }
    }
}

/// A group before its first evaluation.
pub(crate) struct LoadedGroup {
    pub group: RuleGroup,
    pub reach: Reach,
}

/// Returns the external labels for alerts. The settings take precedence over the configuration
/// file.
pub(super) fn external_labels(settings: &RuleSettings, config: &Config) -> Labels {
    let labels = config.external_labels.iter().chain(&settings.external_labels);
    Labels::new(labels.map(|(n, v)| (n.as_str(), v.as_str())))
}

fn environment(settings: &Settings, config: &Config) -> Arc<RuleEnvironment> {
    Arc::new(RuleEnvironment {
        external_labels: external_labels(&settings.rules, config),
        external_url: settings.rules.external_url.clone(),
        limits: settings.query,
    })
}

/// Returns the name and the text of each of the user's rule files.
fn read_files(settings: &Settings, config: &Config) -> Result<Vec<(String, String)>, String> {
    let mut files = Vec::<(String, String)>::new();
    for pattern in config.rule_files.iter().chain(&settings.rules.files) {
        for path in glob(pattern)? {
            let name = path.display().to_string();
            if files.iter().chain(&settings.rules.builtin).any(|(known, _)| *known == name) {
                continue;
            }

            let text = crate::files::read(&path).map_err(|e| format!("{name}: {e}"))?;
            files.push((name, text));
        }
    }
    Ok(files)
}

/// Identifies what the nodes should agree on. Their directories and external labels may differ.
fn digests(files: &[(String, String)], config: &Config) -> BTreeMap<String, u64> {
    let mut digests = BTreeMap::<String, u64>::new();
    for (path, text) in files {
        let name = path.rsplit('/').next().unwrap_or(path);
        let digest = digests.entry(format!("rule file {name}")).or_default();
        *digest = digest.wrapping_add(hash64(&[text.as_bytes()]));
    }

    for job in &config.jobs {
        // This form has no passwords.
        let settings = format!("{job:?}");
        digests.insert(format!("scrape job {}", job.name), hash64(&[settings.as_bytes()]));
    }
    digests
}

/// Loads all groups from the settings and the configuration. One invalid file fails the whole load,
/// with an error that gives its location.
pub(crate) fn load(settings: &Settings, config: Config) -> Result<Files, String> {
    let own = read_files(settings, &config)?;
    let builtin = settings.rules.builtin.iter().map(|file| (file, Reach::Node));

    let environment = environment(settings, &config);
    let interval = match config.evaluation_interval {
        interval if interval.is_zero() || settings.config.is_none() => settings.rules.interval,
        interval => interval,
    };
    let interval = interval.as_millis() as i64;
    let offset = config.rule_query_offset.as_millis() as i64;

    let mut groups = Vec::new();
    for ((name, text), reach) in builtin.chain(own.iter().map(|file| (file, Reach::Cluster))) {
        let file = RuleFile::parse(text).map_err(|errors| {
            let messages: Vec<String> = errors.iter().map(|e| format!("{name}: {e}")).collect();
            messages.join("; ")
        })?;

        for spec in file.groups {
            let group = RuleGroup::new(spec, name, interval, offset, environment.clone());
            groups.push(Arc::new(LoadedGroup { group, reach: reach.clone() }));
        }
    }
    Ok(Files { digests: digests(&own, &config), config, groups })
}

/// Returns the groups of a stored file. They mean the same on all nodes, so no file sets their defaults.
pub(crate) fn stored_groups(
    settings: &Settings,
    config: &Config,
    rules: &StoredRules,
) -> Vec<Arc<LoadedGroup>> {
    let environment = environment(settings, config);
    let interval = settings.rules.interval.as_millis() as i64;
    let reach = rules.application.clone().map_or(Reach::Cluster, Reach::Application);

    let specs = rules.file.groups.iter().cloned();
    let groups =
        specs.map(|spec| RuleGroup::new(spec, &rules.name, interval, 0, environment.clone()));
    groups.map(|group| Arc::new(LoadedGroup { group, reach: reach.clone() })).collect()
}
