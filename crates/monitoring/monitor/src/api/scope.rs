//! Limits a request to the series that its caller may read.
//!
//! **Invariant**: a series belongs to the service in its label `service`. A deployed program cannot
//! set that label: the scraper renames it to `exported_service`, and pushing needs a permission.

use std::collections::BTreeSet;
use synod_promql::{Labels, Matcher, NAME};

const SERVICE: &str = "service";
/// The prefixes of the metrics whose labels quote a program's output or its statements, and those
/// labels.
const QUOTING_METRICS: [&str; 2] = ["synod_service_log_", "synod_service_statement"];
const QUOTING_LABELS: [&str; 2] = ["template", "statement"];

/// The series that a request may select. [`crate::Monitor::handle`] reads it from the request's
/// extensions, and the default covers all series.
#[derive(Clone, Debug, Default)]
pub struct SeriesScope {
    /// The services whose series it covers. `None` also covers series without a service.
    pub services: Option<BTreeSet<String>>,
    /// The services whose log templates and statements it covers. `None` stands for all.
    pub log_services: Option<BTreeSet<String>>,
    /// Whether the request competes for only half of the query slots, so that applications cannot
    /// lock out administrators and autoscaling.
    pub is_low_priority: bool,
}

/// Returns whether an endpoint reveals nothing outside the request's scope.
pub fn is_scoped_path(path: &str) -> bool {
    let endpoint = path.strip_prefix("/api/v1/").unwrap_or_default();
    path == "/federate"
        || matches!(endpoint, "query" | "query_range" | "series" | "labels" | "read" | "rules")
        || matches!(endpoint, "format_query" | "parse_query" | "status/buildinfo")
        || endpoint.starts_with("label/") && endpoint.ends_with("/values")
}

/// Returns a matcher for some services, or `None` if there are none: an empty pattern would match
/// every series without a service.
fn one_of(services: &BTreeSet<String>) -> Option<Matcher> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    let names = services.iter().filter(|name| !name.is_empty() && name.chars().all(is_plain));
    let names: Vec<String> = names.map(|name| name.replace('.', "\\.")).collect();
    Matcher::new(SERVICE, "=~", &names.join("|")).ok().filter(|_| !names.is_empty())
}

impl SeriesScope {
    pub(crate) fn is_everything(&self) -> bool {
        self.services.is_none() && self.log_services.is_none()
    }

    pub(crate) fn includes(&self, labels: &Labels) -> bool {
        let is_listed = |services: &Option<BTreeSet<String>>| {
            services.as_ref().is_none_or(|services| services.contains(labels.get(SERVICE)))
        };
        let quotes = || QUOTING_METRICS.iter().any(|prefix| labels.get(NAME).starts_with(prefix));
        is_listed(&self.services) && (is_listed(&self.log_services) || !quotes())
    }

    /// Returns whether a list of label names, or of the values of `label`, would tell something
    /// about series outside the scope.
    pub(crate) fn limits_listing(&self, label: Option<&str>, selectors: &[Vec<Matcher>]) -> bool {
        let mut used = selectors.iter().flatten().map(|matcher| &*matcher.name).chain(label);
        self.services.is_some()
            || self.log_services.is_some() && used.any(|name| QUOTING_LABELS.contains(&name))
    }

    /// Limits a selector to the scope's services, so that other series are not even read. Returns
    /// `None` if nothing can match.
    pub(crate) fn narrow(&self, selector: &[Matcher]) -> Option<Vec<Matcher>> {
        let mut narrowed = selector.to_vec();
        if let Some(services) = &self.services {
            narrowed.push(one_of(services)?);
        }
        Some(narrowed)
    }

    /// Returns selectors that together match the part of `selector` within the scope.
    pub(crate) fn intersect(&self, selector: &[Matcher]) -> Vec<Vec<Matcher>> {
        let Some(narrowed) = self.narrow(selector) else { return Vec::new() };
        let Some(log_services) = &self.log_services else { return vec![narrowed] };
        let no_logs = Matcher::new(NAME, "!~", &format!("({}).*", QUOTING_METRICS.join("|"))).ok();
        let with = |matcher| narrowed.iter().cloned().chain([matcher]).collect();
        no_logs.into_iter().chain(one_of(log_services)).map(with).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_promql::all_match;

    #[test]
    fn selectors_and_filter_agree() {
        let set = |names: &[&str]| Some(names.iter().map(|name| (*name).to_owned()).collect());
        let mut all = Vec::new();
        for name in ["up", "synod_service_log_lines_total", "synod_service_statements_total"] {
            all.extend(["", "a.b", "axb"].map(|own| Labels::new([(NAME, name), (SERVICE, own)])));
        }
        for (services, log_services, count) in [
            (None, None, 9),
            (set(&[]), None, 0),
            (set(&["a.b"]), None, 3),
            (None, set(&[]), 3),
            (None, set(&["a.b"]), 5),
            (set(&["axb"]), set(&["a.b"]), 1),
        ] {
            let scope = SeriesScope { services, log_services, is_low_priority: false };
            let selectors = scope.intersect(&[]);
            for labels in &all {
                let is_selected = selectors.iter().any(|selector| all_match(selector, labels));
                assert_eq!(is_selected, scope.includes(labels), "{scope:?}: {labels}");
            }
            assert_eq!(all.iter().filter(|labels| scope.includes(labels)).count(), count);
        }
    }
}
