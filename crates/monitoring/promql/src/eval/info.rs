//! The `info` function, which adds labels from the info metrics of a series' job and instance.

use super::{ABSENT, Column, Evaluator, QueryRange};
use crate::Error;
use crate::ast::{AtModifier, Expr, Node, Selector, TimeModifiers, ValueType};
use crate::labels::{Labels, Matcher, NAME, all_match};
use std::collections::BTreeMap;

/// The labels that join a series with its info metrics.
const IDENTIFYING: [&str; 2] = ["instance", "job"];
const DEFAULT_INFO_METRIC: &str = "target_info";
/// The name pattern used when all name matchers are negative.
const ANY_INFO_PATTERN: &str = ".+_info";

/// Info series by identifying labels and metric name. Their values are sample timestamps.
type InfoSeries = BTreeMap<Labels, BTreeMap<String, Vec<Column>>>;

/// The matchers from the second argument of `info`.
struct InfoMatchers {
    names: Vec<Matcher>,
    /// Selects the data labels and info series. Empty means all.
    data: Vec<Matcher>,
}

impl InfoMatchers {
    fn from_arg(node: Option<&Node>) -> Result<InfoMatchers, Error> {
        let matchers = match node.map(|node| &node.expr) {
            Some(Expr::Vector(selector)) => selector.matchers.clone(),
            _ => Vec::new(),
        };
        let (mut names, data): (Vec<_>, Vec<_>) =
            matchers.into_iter().partition(|m| m.name == NAME);
        if !names.iter().any(|m| matches!(m.op(), "=" | "=~")) {
            let (op, pattern) = if names.is_empty() {
                ("=", DEFAULT_INFO_METRIC)
            } else {
                ("=~", ANY_INFO_PATTERN)
            };
            names.push(Matcher::new(NAME, op, pattern).map_err(Error::execution)?);
        }
        Ok(InfoMatchers { names, data })
    }

    fn is_info(&self, labels: &Labels) -> bool {
        all_match(&self.names, labels)
    }
}

fn identity(labels: &Labels) -> Labels {
    Labels::new(IDENTIFYING.map(|name| (name, labels.get(name))))
}

impl Evaluator<'_> {
    /// Evaluates `info(v, {…})`.
    pub(super) fn info(&self, args: &[Node], query: QueryRange) -> Result<Vec<Column>, Error> {
        let filter = InfoMatchers::from_arg(args.get(1))?;
        let columns = self.vector(&args[0], query)?;
        let infos = self.fetch_info(&filter, &columns, self.common_time(&args[0]), query)?;
        let mut output = Vec::with_capacity(columns.len());
        for column in columns {
            // Info series themselves are not enriched.
            if filter.is_info(&column.labels) {
                output.push(column);
                continue;
            }
            let info_series = infos.get(&identity(&column.labels));
            let enriched = enrich(&column, info_series, &filter)?;
            self.charge(enriched.len().saturating_sub(1).saturating_mul(column.values.len()))?;
            output.extend(enriched);
        }
        self.merge_columns(output)
    }

    /// Returns the time modifiers for looking up info series: those that all selectors in `node`
    /// share, or none if they differ.
    fn common_time(&self, node: &Node) -> TimeModifiers {
        let mut times = Vec::new();
        self.collect_times(node, TimeModifiers::default(), &mut times);
        let first = times.first().cloned().flatten().unwrap_or_default();
        if times.iter().all(|time| time.as_ref() == Some(&first)) {
            first
        } else {
            TimeModifiers::default()
        }
    }

    /// Collects each selector's effective time modifiers, given the enclosing ones in `outer`.
    /// Adds `None` for a vector without a selector.
    fn collect_times(
        &self,
        node: &Node,
        outer: TimeModifiers,
        times: &mut Vec<Option<TimeModifiers>>,
    ) {
        if !matches!(node.kind(), ValueType::Vector | ValueType::Matrix) {
            return;
        }
        let outer = match &node.expr {
            Expr::Vector(selector) | Expr::Matrix { selector, .. } => {
                times.push(Some(self.combine_times(&selector.time, &outer)));
                return;
            }
            Expr::Subquery { time, .. } => self.combine_times(time, &outer),
            _ => outer,
        };
        let count_before = times.len();
        node.children().into_iter().for_each(|part| self.collect_times(part, outer.clone(), times));
        if times.len() == count_before {
            times.push(None);
        }
    }

    /// Combines time modifiers with those of an enclosing subquery. Offsets accumulate up to the
    /// first `@`.
    fn combine_times(&self, time: &TimeModifiers, outer: &TimeModifiers) -> TimeModifiers {
        let offset = time.offset.saturating_add(outer.offset);
        match (time.at, outer.at) {
            (Some(_), _) => TimeModifiers {
                at: Some(AtModifier::Time(self.apply_time(time, 0))),
                ..TimeModifiers::default()
            },
            (None, Some(AtModifier::Time(at_ms))) => {
                let timestamp_ms = at_ms.saturating_sub(time.offset);
                TimeModifiers {
                    at: Some(AtModifier::Time(timestamp_ms)),
                    ..TimeModifiers::default()
                }
            }
            _ => TimeModifiers { offset, ..TimeModifiers::default() },
        }
    }

    /// Fetches the info series for these columns.
    fn fetch_info(
        &self,
        filter: &InfoMatchers,
        columns: &[Column],
        time: TimeModifiers,
        query: QueryRange,
    ) -> Result<InfoSeries, Error> {
        let mut matchers: Vec<Matcher> = filter.names.iter().chain(&filter.data).cloned().collect();
        for name in IDENTIFYING {
            let base_columns = columns.iter().filter(|c| !filter.is_info(&c.labels));
            let mut values: Vec<String> =
                base_columns.map(|c| regex::escape(c.labels.get(name))).collect();
            values.sort_unstable();
            values.dedup();
            let matcher = Matcher::new(name, "=~", &values.join("|")).map_err(Error::execution)?;
            matchers.push(matcher);
        }
        let selector = Selector { matchers, time, ..Selector::default() };
        let mut infos = InfoSeries::new();
        for column in self.sample_times(&selector, query)? {
            if column.has_histograms() {
                let reason = "this should be an info metric, with float samples";
                return Err(Error::execution(format!("{reason}: {}", column.labels)));
            }
            let id = identity(&column.labels);
            if !id.is_empty() {
                let name = column.labels.get(NAME).to_owned();
                infos.entry(id).or_default().entry(name).or_default().push(column);
            }
        }
        Ok(infos)
    }
}

/// Adds info labels to a series. They may vary by step, so the result may be several series.
fn enrich(
    column: &Column,
    info_series: Option<&BTreeMap<String, Vec<Column>>>,
    filter: &InfoMatchers,
) -> Result<Vec<Column>, Error> {
    let mut enriched: BTreeMap<Labels, Column> = BTreeMap::new();
    for step in (0..column.values.len()).filter(|step| column.has_value(*step)) {
        let mut labels = column.labels.clone();
        let mut found = false;
        for infos in info_series.into_iter().flat_map(BTreeMap::values) {
            if let Some(info) = newest(infos, step)? {
                found = true;
                labels = with_data(labels, &column.labels, &info.labels, filter)?;
            }
        }
        // A matcher that requires a non-empty label drops series without info.
        if !found && filter.data.iter().any(|m| !m.is_match("")) {
            continue;
        }
        let output = enriched.entry(labels).or_insert_with_key(|labels| {
            Column::new(labels.clone(), vec![ABSENT; column.values.len()])
        });
        output.copy_step(column, step);
    }
    Ok(enriched.into_values().collect())
}

/// Among info series with the same name, returns the one with the newest sample. The others are its
/// earlier versions.
fn newest(infos: &[Column], step: usize) -> Result<Option<&Column>, Error> {
    let mut newest: Option<&Column> = None;
    for info in infos.iter().filter(|info| info.has_value(step)) {
        match newest {
            Some(other) if other.values[step] > info.values[step] => {}
            Some(other) if other.values[step] == info.values[step] => {
                let a = &other.labels;
                let b = &info.labels;
                let reason = format!("found duplicate series for info metric: {a} and {b}");
                return Err(Error::execution(reason));
            }
            _ => newest = Some(info),
        }
    }
    Ok(newest)
}

/// Adds the requested data labels from `info`. The series' own labels take precedence.
fn with_data(
    mut labels: Labels,
    base_labels: &Labels,
    info: &Labels,
    filter: &InfoMatchers,
) -> Result<Labels, Error> {
    for (name, value) in info.iter() {
        let is_data = name != NAME && !IDENTIFYING.contains(&name);
        let requested = filter.data.is_empty() || filter.data.iter().any(|m| m.name == name);
        if !is_data || !requested || !base_labels.get(name).is_empty() {
            continue;
        }
        let existing = labels.get(name);
        if !existing.is_empty() && existing != value {
            return Err(Error::execution(format!("conflicting label: {name}")));
        }
        labels = labels.with(name, value);
    }
    Ok(labels)
}
