//! Confines the rules of an application.
//!
//! **Invariants**
//! - A series or an alert of such a rule names no service of another application.
//! - Its name cannot be taken for one of Synod's own series, alerts or causes.
//! - The number and the size of its results are limited.

use crate::file::{FileError, RuleFile, RuleKind, RuleSpec};
use std::collections::BTreeSet;
use synod_promql::Labels;

const SERVICE: &str = "service";
const APPLICATION: &str = "application";

/// Maximum rules in one of an application's files.
const RULES_MAX: usize = 50;
const INTERVAL_MIN_MS: i64 = 5_000;
/// Maximum series or alerts of one rule.
pub(crate) const RESULTS_MAX: usize = 1_000;
/// Maximum size of all labels of a result, and of all annotations of an alert.
const LABEL_BYTES_MAX: usize = 2_000;
const ANNOTATION_BYTES_MAX: usize = 4_000;

/// The metric names that no application may write, because rules and the ranker act on them.
pub const RESERVED_NAMES: &str = "synod_.*|etcd_.*|ALERTS.*|up|node_status";

pub fn is_reserved_name(metric: &str) -> bool {
    static PATTERN: std::sync::LazyLock<regex::Regex> = std::sync::LazyLock::new(|| {
        let anchored = format!("(?s)^(?:{RESERVED_NAMES})$");
        regex::Regex::new(&anchored).expect("RESERVED_NAMES is not a valid pattern")
    });
    PATTERN.is_match(metric)
}

/// The application that a rule belongs to, at the time of an evaluation.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Owner {
    pub application: String,
    /// The full names of its jobs.
    pub jobs: BTreeSet<String>,
    /// The time from which the events under its name are its own; Unix time, ms.
    pub since_ms: u64,
}

impl Owner {
    /// Returns the full name of one of its jobs. A short name lets one file serve all environments.
    fn job(&self, name: &str) -> Option<&str> {
        let qualified = || self.jobs.get(&format!("{}-{name}", self.application));
        self.jobs.get(name).or_else(qualified).map(String::as_str)
    }

    fn mark(&self, labels: Labels) -> Result<Labels, String> {
        let bytes: usize = labels.iter().map(|(name, value)| name.len() + value.len()).sum();
        if bytes > LABEL_BYTES_MAX {
            return Err(format!(
                "a result has {bytes} bytes of labels; an application's rule may have {LABEL_BYTES_MAX}"
            ));
        }
        Ok(labels.with(APPLICATION, &self.application))
    }

    /// Returns the labels of a recorded series. Only its service makes it the application's.
    pub(crate) fn confine_series(&self, labels: &Labels) -> Result<Labels, String> {
        let job = self.job(labels.get(SERVICE)).ok_or(
            "an application's recorded series needs the label service, with one of its services: \
             aggregate by (service), or set the label in the rule",
        )?;
        self.mark(labels.with(SERVICE, job))
    }

    pub(crate) fn confine_alert(&self, labels: &Labels) -> Result<Labels, String> {
        let service = labels.get(SERVICE);
        self.mark(match self.job(service) {
            Some(job) => labels.with(SERVICE, job),
            None if service.is_empty() => labels.clone(),
            None => labels.with(SERVICE, "").with("exported_service", service),
        })
    }
}

/// Shortens the annotations of an application's alert. The summary is the last to suffer.
pub(crate) fn shorten(annotations: &mut [(String, String)]) {
    let mut room = ANNOTATION_BYTES_MAX;
    let (summary, others): (Vec<_>, Vec<_>) =
        annotations.iter_mut().partition(|(name, _)| name == "summary");

    for (_, text) in summary.into_iter().chain(others) {
        text.truncate(text.floor_char_boundary(room));
        room -= text.len();
    }
}

fn check_name(rule: &RuleSpec) -> Result<(), &'static str> {
    let name = rule.name();
    match rule.kind {
        RuleKind::Record(_) if is_reserved_name(name) => Err("this metric name is reserved"),
        // The causes of incidents begin with a small letter.
        RuleKind::Alert { .. }
            if name.starts_with(|c: char| c.is_ascii_lowercase()) || name.starts_with("Synod") =>
        {
            Err("an application's alert must not begin with a small letter, or with Synod")
        }
        _ => Ok(()),
    }
}

impl RuleFile {
    /// Checks that an application may have these rules.
    pub fn check_for_application(&self) -> Result<(), FileError> {
        let refuse = |message: String| FileError { position: None, rule: None, message };

        let count: usize = self.groups.iter().map(|group| group.rules.len().max(1)).sum();
        if count > RULES_MAX {
            return Err(refuse(format!(
                "the file has {count} rules; an application's file may have {RULES_MAX}"
            )));
        }

        for group in &self.groups {
            if group.interval.is_some_and(|ms| ms < INTERVAL_MIN_MS) {
                let (name, seconds) = (&group.name, INTERVAL_MIN_MS / 1_000);
                return Err(refuse(format!(
                    "group {name:?}: an application's interval must be at least {seconds}s"
                )));
            }

            for (rule, number) in group.rules.iter().zip(1..) {
                check_name(rule).map_err(|reason| FileError {
                    position: Some(rule.position),
                    rule: Some((group.name.clone(), number, rule.name().to_owned())),
                    message: reason.into(),
                })?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shop() -> Owner {
        Owner { application: "shop".into(), jobs: ["shop-web".into()].into(), since_ms: 0 }
    }

    #[test]
    fn results_name_no_service_of_another_application() {
        let labels = |service| Labels::new([(SERVICE, service), (APPLICATION, "blog")]);
        let own = Labels::new([(SERVICE, "shop-web"), (APPLICATION, "shop")]);

        for service in ["web", "shop-web"] {
            assert_eq!(shop().confine_series(&labels(service)), Ok(own.clone()));
            assert_eq!(shop().confine_alert(&labels(service)), Ok(own.clone()));
        }
        for service in ["", "blog-web", "shop-staging-web"] {
            assert!(shop().confine_series(&labels(service)).is_err(), "{service}");

            let alert = shop().confine_alert(&labels(service)).unwrap();
            assert_eq!(alert, Labels::new([("exported_service", service), (APPLICATION, "shop")]));
        }
    }

    #[test]
    fn results_are_limited_in_size() {
        let long = "é".repeat(ANNOTATION_BYTES_MAX);
        assert!(shop().confine_alert(&Labels::new([("a", &*long)])).is_err());

        let mut annotations = [("description".into(), long), ("summary".into(), "low".into())];
        shorten(&mut annotations);
        assert_eq!(annotations.map(|(_, text)| text.len()), [ANNOTATION_BYTES_MAX - 4, 3]);
    }

    #[test]
    fn application_cannot_pose_as_the_cluster() {
        for (group, is_allowed) in [
            ("rules: [{alert: FewOrders, expr: a}, {record: 'a:sum', expr: a}]", true),
            ("rules: [{alert: SynodDiskNearlyFull, expr: a}]", false),
            ("rules: [{alert: node down, expr: a}]", false),
            ("rules: [{record: synod_service_requests_total, expr: a}]", false),
            ("interval: 1s", false),
        ] {
            let file = RuleFile::parse(&format!("groups: [{{name: a, {group}}}]")).unwrap();
            assert_eq!(file.check_for_application().is_ok(), is_allowed, "{group}");
        }
    }
}
