//! Parses rule files and validates them as promtool does.

use crate::expression::{Expression, Language};
use crate::template::Template;
use crate::yaml;
use serde::Deserialize;
use serde_saphyr::Spanned;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use synod_promql::{Labels, NAME};

/// A position in a file. Line and column are 1-based.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct FilePosition {
    pub line: u64,
    pub column: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileError {
    /// The position, if known.
    pub position: Option<FilePosition>,
    /// The group name, 1-based rule number and rule name, if the error is in a rule.
    pub rule: Option<(String, usize, String)>,
    pub message: String,
}

impl fmt::Display for FileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(position) = self.position {
            write!(f, "{}:{}: ", position.line, position.column)?;
        }
        if let Some((group, number, name)) = &self.rule {
            write!(f, "group {group:?}, rule {number}, {name:?}: ")?;
        }
        f.write_str(&self.message)
    }
}

impl std::error::Error for FileError {}

/// A validated rule file.
#[derive(Clone, Debug, Default)]
pub struct RuleFile {
    pub groups: Vec<GroupSpec>,
}

/// A rule group's definition.
#[derive(Clone, Debug)]
pub struct GroupSpec {
    /// Its name, unique within the file.
    pub name: String,
    /// The evaluation interval in ms, or `None` for the global default.
    pub interval: Option<i64>,
    /// The query offset in ms, or `None` for the global default.
    pub query_offset: Option<i64>,
    /// Maximum number of series or alerts per rule; 0 means unlimited.
    pub limit: usize,
    /// The rules, in file order.
    pub rules: Vec<RuleSpec>,
}

/// A rule's definition.
#[derive(Clone, Debug)]
pub struct RuleSpec {
    /// Whether it is a recording or an alerting rule.
    pub kind: RuleKind,
    /// The expression to evaluate.
    pub expr: Expression,
    /// Labels to add to the output, including the group's. For alerts, they are templates.
    pub labels: Vec<(String, Template)>,
    pub position: FilePosition,
}

/// The kind of a [`RuleSpec`].
#[derive(Clone, Debug)]
pub enum RuleKind {
    /// A recording rule, with its metric name.
    Record(String),
    /// An alerting rule.
    Alert {
        /// The alert name.
        name: String,
        /// The `for` duration, in ms.
        for_ms: i64,
        /// The `keep_firing_for` duration, in ms.
        keep_firing_ms: i64,
        /// The annotation templates.
        annotations: Vec<(String, Template)>,
    },
}

impl RuleSpec {
    /// Returns the metric or alert name.
    pub fn name(&self) -> &str {
        match &self.kind {
            RuleKind::Record(name) | RuleKind::Alert { name, .. } => name,
        }
    }
}

type RawLabels = Option<BTreeMap<String, Option<String>>>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawFile {
    #[serde(default)]
    groups: Option<Vec<Spanned<RawGroup>>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawGroup {
    #[serde(default)]
    name: Option<String>,
    #[serde(default)]
    interval: Option<Spanned<String>>,
    #[serde(default)]
    query_offset: Option<Spanned<String>>,
    #[serde(default)]
    limit: Option<i64>,
    #[serde(default)]
    labels: RawLabels,
    #[serde(default)]
    rules: Option<Vec<Spanned<RawRule>>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawRule {
    #[serde(default)]
    record: Option<Spanned<String>>,
    #[serde(default)]
    alert: Option<Spanned<String>>,
    #[serde(default)]
    expr: Option<Spanned<String>>,
    #[serde(default, rename = "for")]
    for_duration: Option<Spanned<String>>,
    #[serde(default, rename = "keep_firing_for")]
    keep_firing_for: Option<Spanned<String>>,
    #[serde(default)]
    labels: RawLabels,
    #[serde(default)]
    annotations: RawLabels,
}

fn position_of<T>(spanned: &Spanned<T>) -> FilePosition {
    FilePosition { line: spanned.referenced.line(), column: spanned.referenced.column() }
}

/// Parses a duration in Prometheus's config syntax into ms.
pub(crate) fn duration(text: &str) -> Option<i64> {
    if text == "0" { Some(0) } else { synod_promql::parse_duration(text) }
}

/// Collects validation errors.
struct Validator {
    language: Language,
    errors: Vec<FileError>,
}

impl Validator {
    fn fail(&mut self, position: Option<FilePosition>, reason: impl Into<String>) {
        self.errors.push(FileError { position, rule: None, message: reason.into() });
    }

    fn duration(&mut self, text: Option<&Spanned<String>>) -> Option<i64> {
        let text = text?;
        let parsed = duration(&text.value);
        if parsed.is_none() {
            let reason = format!("not a valid duration string: {:?}", text.value);
            self.fail(Some(position_of(text)), reason);
        }
        parsed
    }
}

impl RuleFile {
    /// Parses and validates a file of Prometheus's, reporting all validation errors.
    pub fn parse(text: &str) -> Result<RuleFile, Vec<FileError>> {
        RuleFile::parse_in(text, Language::PromQl)
    }

    /// Like [`RuleFile::parse`], for expressions in any language.
    pub fn parse_in(text: &str, language: Language) -> Result<RuleFile, Vec<FileError>> {
        let raw: Option<RawFile> = yaml(text).map_err(|e| vec![e])?;
        let mut validator = Validator { language, errors: Vec::new() };
        let mut groups = Vec::new();
        let mut names = BTreeSet::new();
        for group in raw.and_then(|f| f.groups).unwrap_or_default() {
            let position = Some(position_of(&group));
            let name = group.value.name.clone().unwrap_or_default();
            if name.is_empty() {
                validator.fail(position, "Groupname must not be empty");
            } else if !names.insert(name.clone()) {
                validator
                    .fail(position, format!("groupname: {name:?} is repeated in the same file"));
            }
            groups.push(validator.group(name, group.value, position));
        }
        if validator.errors.is_empty() { Ok(RuleFile { groups }) } else { Err(validator.errors) }
    }
}

impl Validator {
    fn group(&mut self, name: String, raw: RawGroup, position: Option<FilePosition>) -> GroupSpec {
        let interval = self.duration(raw.interval.as_ref()).filter(|i| *i > 0);
        let query_offset = self.duration(raw.query_offset.as_ref());
        let group_labels = label_pairs(raw.labels);
        for (label, _) in group_labels.iter().filter(|(l, _)| l == NAME || l.is_empty()) {
            self.fail(position, format!("group {name:?}: invalid label name: {label}"));
        }
        let mut rules = Vec::new();
        for (number, rule) in raw.rules.unwrap_or_default().into_iter().enumerate() {
            let errors_before = self.errors.len();
            let rule_name = match (&rule.value.record, &rule.value.alert) {
                (Some(name), _) if !name.value.is_empty() => name.value.clone(),
                (_, alert) => alert.as_ref().map(|n| n.value.clone()).unwrap_or_default(),
            };
            rules.extend(self.rule(rule, &group_labels));
            for error in &mut self.errors[errors_before..] {
                error.rule = Some((name.clone(), number + 1, rule_name.clone()));
            }
        }
        let limit = usize::try_from(raw.limit.unwrap_or(0)).unwrap_or(0);
        GroupSpec { name, interval, query_offset, limit, rules }
    }

    fn rule(
        &mut self,
        rule: Spanned<RawRule>,
        group_labels: &[(String, String)],
    ) -> Option<RuleSpec> {
        let position = position_of(&rule);
        let raw = rule.value;
        let non_empty = |n: Option<Spanned<String>>| n.filter(|n| !n.value.is_empty());
        let record = non_empty(raw.record);
        let alert = non_empty(raw.alert);
        let is_alert = alert.is_some();
        if record.is_some() && alert.is_some() {
            self.fail(Some(position), "only one of 'record' and 'alert' must be set");
        }
        let expr = self.expression(raw.expr, position);
        let for_ms = self.duration(raw.for_duration.as_ref());
        let keep = self.duration(raw.keep_firing_for.as_ref());
        let annotations = label_pairs(raw.annotations);
        for (name, _) in &annotations {
            if name.is_empty() {
                self.fail(Some(position), format!("invalid annotation name: {name}"));
            }
        }
        let rule_labels = label_pairs(raw.labels);
        for (name, _) in &rule_labels {
            if name.is_empty() || name == NAME {
                self.fail(Some(position), format!("invalid label name: {name}"));
            }
        }
        let mut labels: Vec<(String, String)> = group_labels.to_vec();
        labels.retain(|(name, _)| !rule_labels.iter().any(|(o, _)| o == name));
        labels.extend(rule_labels);
        let labels = self.templates("label", labels, is_alert, position);
        let kind = match (record, alert) {
            (Some(record), _) => {
                self.validate_recording_rule(&record, for_ms, keep, !annotations.is_empty());
                RuleKind::Record(record.value)
            }
            (None, Some(alert)) => RuleKind::Alert {
                name: alert.value,
                for_ms: for_ms.unwrap_or(0),
                keep_firing_ms: keep.unwrap_or(0),
                annotations: self.templates("annotation", annotations, true, position),
            },
            (None, None) => {
                self.fail(Some(position), "one of 'record' or 'alert' must be set");
                return None;
            }
        };
        Some(RuleSpec { kind, expr: expr?, labels, position })
    }

    fn validate_recording_rule(
        &mut self,
        name: &Spanned<String>,
        for_ms: Option<i64>,
        keep_firing_ms: Option<i64>,
        annotated: bool,
    ) {
        let position = Some(position_of(name));
        if annotated {
            self.fail(position, "invalid field 'annotations' in recording rule");
        }
        if for_ms.is_some_and(|h| h != 0) {
            self.fail(position, "invalid field 'for' in recording rule");
        }
        if keep_firing_ms.is_some_and(|k| k != 0) {
            self.fail(position, "invalid field 'keep_firing_for' in recording rule");
        }
        if name.value.contains(['{', '}']) {
            let reason = "braces present in the recording rule name; should it be in expr?";
            self.fail(position, format!("{reason}: {}", name.value));
        }
    }

    fn expression(
        &mut self,
        text: Option<Spanned<String>>,
        rule_position: FilePosition,
    ) -> Option<Expression> {
        let Some(text) = text.filter(|t| !t.value.trim().is_empty()) else {
            self.fail(Some(rule_position), "field 'expr' must be set in rule");
            return None;
        };

        let parsed = Expression::parse(&text.value, self.language);
        parsed.map_err(|reason| self.fail(Some(position_of(&text)), reason)).ok()
    }

    /// Parses the values as templates or, for recording rule labels, keeps them literal.
    fn templates(
        &mut self,
        kind: &str,
        pairs: Vec<(String, String)>,
        is_template: bool,
        position: FilePosition,
    ) -> Vec<(String, Template)> {
        let mut out = Vec::new();
        for (name, text) in pairs {
            if !is_template {
                out.push((name, Template::literal(&text)));
                continue;
            }
            match Template::new(&text) {
                Ok(template) => out.push((name, template)),
                Err(e) => self.fail(Some(position), format!("{kind} {name:?}: {e}")),
            }
        }
        out
    }
}

fn label_pairs(labels: RawLabels) -> Vec<(String, String)> {
    let labels = labels.unwrap_or_default().into_iter();
    labels.map(|(name, text)| (name, text.unwrap_or_default())).collect()
}

/// Returns whether every Prometheus version accepts this name. Newer versions accept any string.
fn is_legacy_name(name: &str) -> bool {
    let first = name.chars().next();
    first.is_some_and(|c| c.is_ascii_alphabetic() || c == '_' || c == ':')
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_' || c == ':')
}

/// Returns the distinct metric and label names that Prometheus before 3.0 rejects.
pub fn utf8_names<'a>(files: impl IntoIterator<Item = &'a RuleFile>) -> Vec<String> {
    let mut found = BTreeSet::new();
    for rule in files.into_iter().flat_map(|f| &f.groups).flat_map(|g| &g.rules) {
        let labels = rule.labels.iter().map(|(n, _)| n.as_str());
        let record = match &rule.kind {
            RuleKind::Record(name) => Some(name.as_str()),
            RuleKind::Alert { .. } => None,
        };
        found.extend(labels.chain(record).filter(|n| !is_legacy_name(n)).map(str::to_owned));
    }
    found.into_iter().collect()
}

/// Returns the name and labels of each duplicated rule, once.
pub fn duplicates<'a>(files: impl IntoIterator<Item = &'a RuleFile>) -> Vec<(String, Labels)> {
    let mut seen = BTreeSet::new();
    let mut duplicated = BTreeSet::new();
    for rule in files.into_iter().flat_map(|f| &f.groups).flat_map(|g| &g.rules) {
        let labels = Labels::new(rule.labels.iter().map(|(n, t)| (n.as_str(), t.text())));
        let key = (rule.name().to_owned(), labels);
        if !seen.insert(key.clone()) {
            duplicated.insert(key);
        }
    }
    duplicated.into_iter().collect()
}

#[cfg(test)]
mod tests;
