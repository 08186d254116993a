//! Loads rule files into groups.

use super::{RuleSettings, environment};
use crate::config::Config;
use crate::monitor::Settings;
use crate::scrape::discovery::glob;
use std::sync::Arc;
use synod_monitor_rules::{RuleFile, RuleGroup};
use synod_promql::Labels;

/// Returns the external labels for alerts. The settings take precedence over the configuration
/// file.
pub(super) fn external_labels(settings: &RuleSettings, config: &Config) -> Labels {
    let labels = config.external_labels.iter().chain(&settings.external_labels);
    Labels::new(labels.map(|(n, v)| (n.as_str(), v.as_str())))
}

/// Loads all groups from the settings and the configuration. One invalid file fails the whole load,
/// with an error that gives its location.
pub(crate) fn load(settings: &Settings, config: &Config) -> Result<Vec<RuleGroup>, String> {
    let mut files: Vec<(String, String)> = settings.rules.builtin.clone();
    for pattern in config.rule_files.iter().chain(&settings.rules.files) {
        for path in glob(pattern)? {
            let name = path.display().to_string();
            if files.iter().any(|(known, _)| *known == name) {
                continue;
            }
            let text = crate::files::read(&path).map_err(|e| format!("{name}: {e}"))?;
            files.push((name, text));
        }
    }
    let external = external_labels(&settings.rules, config);
    let environment = Arc::new(environment(&settings.rules, &external, settings.query));
    let interval = match config.evaluation_interval {
        interval if interval.is_zero() || settings.config.is_none() => settings.rules.interval,
        interval => interval,
    };
    let offset = config.rule_query_offset.as_millis() as i64;
    let mut groups = Vec::new();
    for (name, text) in files {
        let file = RuleFile::parse(&text).map_err(|errors| {
            let messages: Vec<String> = errors.iter().map(|e| format!("{name}: {e}")).collect();
            messages.join("; ")
        })?;
        groups.extend(file.groups.into_iter().map(|spec| {
            RuleGroup::new(spec, &name, interval.as_millis() as i64, offset, environment.clone())
        }));
    }
    Ok(groups)
}
