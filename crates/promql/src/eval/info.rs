//! The `info` function, which adds labels from the info metrics of a series' job and instance.

use super::{ABSENT, Column, Eval, Query};
use crate::Error;
use crate::ast::{At, Expr, Kind, Node, Selector, When};
use crate::labels::{Labels, Matcher, NAME, all_take};
use std::collections::BTreeMap;

/// The labels that join a series with its info metrics.
const IDENTIFYING: [&str; 2] = ["instance", "job"];
/// The default info metric.
const USUAL: &str = "target_info";
/// The name pattern used when all name matchers are negative.
const ANY: &str = ".+_info";

/// Info series by identifying labels and metric name. Their values are sample timestamps.
type Known = BTreeMap<Labels, BTreeMap<String, Vec<Column>>>;

/// The matchers from the second argument of `info`.
struct Wanted {
    names: Vec<Matcher>,
    /// Selects the data labels and info series. Empty means all.
    data: Vec<Matcher>,
}

impl Wanted {
    fn of(node: Option<&Node>) -> Result<Wanted, Error> {
        let all = match node.map(|node| &node.expr) {
            Some(Expr::Vector(selector)) => selector.matchers.clone(),
            _ => Vec::new(),
        };
        let (mut names, data): (Vec<_>, Vec<_>) = all.into_iter().partition(|m| m.name == NAME);
        if !names.iter().any(|m| matches!(m.op(), "=" | "=~")) {
            let (op, meant) = if names.is_empty() { ("=", USUAL) } else { ("=~", ANY) };
            names.push(Matcher::new(NAME, op, meant).map_err(Error::execution)?);
        }
        Ok(Wanted { names, data })
    }

    fn is_info(&self, labels: &Labels) -> bool {
        all_take(&self.names, labels)
    }
}

fn identity(labels: &Labels) -> Labels {
    Labels::new(IDENTIFYING.map(|name| (name, labels.get(name))))
}

impl Eval<'_> {
    /// Evaluates `info(v, {…})`.
    pub(super) fn info(&self, args: &[Node], query: Query) -> Result<Vec<Column>, Error> {
        let wanted = Wanted::of(args.get(1))?;
        let columns = self.vector(&args[0], query)?;
        let known = self.known(&wanted, &columns, self.common_time(&args[0]), query)?;
        let mut done = Vec::with_capacity(columns.len());
        for column in columns {
            // Info series themselves are not enriched.
            if wanted.is_info(&column.labels) {
                done.push(column);
                continue;
            }
            let about = known.get(&identity(&column.labels));
            let made = enriched(&column, about, &wanted)?;
            self.take(made.len().saturating_sub(1).saturating_mul(column.values.len()))?;
            done.extend(made);
        }
        self.merged(done)
    }

    /// Returns the time modifiers for looking up info series: those that all selectors in `node`
    /// share, or none if they differ.
    fn common_time(&self, node: &Node) -> When {
        let mut all = Vec::new();
        self.times(node, When::default(), &mut all);
        let first = all.first().cloned().flatten().unwrap_or_default();
        if all.iter().all(|time| time.as_ref() == Some(&first)) { first } else { When::default() }
    }

    /// Collects each selector's effective time modifiers, given the enclosing ones in `around`.
    /// Adds `None` for a vector without a selector.
    fn times(&self, node: &Node, around: When, all: &mut Vec<Option<When>>) {
        if !matches!(node.kind(), Kind::Vector | Kind::Matrix) {
            return;
        }
        let around = match &node.expr {
            Expr::Vector(selector) | Expr::Matrix { selector, .. } => {
                all.push(Some(self.shifted(&selector.time, &around)));
                return;
            }
            Expr::Subquery { time, .. } => self.shifted(time, &around),
            _ => around,
        };
        let before = all.len();
        node.parts().into_iter().for_each(|part| self.times(part, around.clone(), all));
        if all.len() == before {
            all.push(None);
        }
    }

    /// Combines time modifiers with those of an enclosing subquery. Offsets accumulate up to the
    /// first `@`.
    fn shifted(&self, time: &When, around: &When) -> When {
        let offset = time.offset.saturating_add(around.offset);
        match (time.at, around.at) {
            (Some(_), _) => When { at: Some(At::Time(self.time(time, 0))), ..When::default() },
            (None, Some(At::Time(at))) => {
                let at = at.saturating_sub(time.offset);
                When { at: Some(At::Time(at)), ..When::default() }
            }
            _ => When { offset, ..When::default() },
        }
    }

    /// Fetches the info series for these columns.
    fn known(
        &self,
        wanted: &Wanted,
        columns: &[Column],
        time: When,
        query: Query,
    ) -> Result<Known, Error> {
        let mut matchers: Vec<Matcher> = wanted.names.iter().chain(&wanted.data).cloned().collect();
        for name in IDENTIFYING {
            let of = columns.iter().filter(|c| !wanted.is_info(&c.labels));
            let mut values: Vec<String> = of.map(|c| regex::escape(c.labels.get(name))).collect();
            values.sort_unstable();
            values.dedup();
            let one = Matcher::new(name, "=~", &values.join("|")).map_err(Error::execution)?;
            matchers.push(one);
        }
        let selector = Selector { matchers, time, ..Selector::default() };
        let mut known = Known::new();
        for column in self.sample_times(&selector, query)? {
            if column.has_histograms() {
                let why = "this should be an info metric, with float samples";
                return Err(Error::execution(format!("{why}: {}", column.labels)));
            }
            let id = identity(&column.labels);
            if !id.is_empty() {
                let name = column.labels.get(NAME).to_owned();
                known.entry(id).or_default().entry(name).or_default().push(column);
            }
        }
        Ok(known)
    }
}

/// Adds info labels to a series. They may vary by step, so the result may be several series.
fn enriched(
    column: &Column,
    about: Option<&BTreeMap<String, Vec<Column>>>,
    wanted: &Wanted,
) -> Result<Vec<Column>, Error> {
    let mut all: BTreeMap<Labels, Column> = BTreeMap::new();
    for step in (0..column.values.len()).filter(|step| column.has(*step)) {
        let (mut labels, mut found) = (column.labels.clone(), false);
        for infos in about.into_iter().flat_map(BTreeMap::values) {
            if let Some(info) = newest(infos, step)? {
                found = true;
                labels = with_data(labels, &column.labels, &info.labels, wanted)?;
            }
        }
        // A matcher that requires a non-empty label drops series without info.
        if !found && wanted.data.iter().any(|m| !m.takes("")) {
            continue;
        }
        let made = all.entry(labels).or_insert_with_key(|labels| {
            Column::new(labels.clone(), vec![ABSENT; column.values.len()])
        });
        made.take_from(column, step);
    }
    Ok(all.into_values().collect())
}

/// Among info series with the same name, returns the one with the newest sample. The others are its
/// earlier versions.
fn newest(infos: &[Column], step: usize) -> Result<Option<&Column>, Error> {
    let mut newest: Option<&Column> = None;
    for info in infos.iter().filter(|info| info.has(step)) {
        match newest {
            Some(other) if other.values[step] > info.values[step] => {}
            Some(other) if other.values[step] == info.values[step] => {
                let (a, b) = (&other.labels, &info.labels);
                let why = format!("found duplicate series for info metric: {a} and {b}");
                return Err(Error::execution(why));
            }
            _ => newest = Some(info),
        }
    }
    Ok(newest)
}

/// Adds the requested data labels from `info`. The series' own labels take precedence.
fn with_data(
    mut labels: Labels,
    own: &Labels,
    info: &Labels,
    wanted: &Wanted,
) -> Result<Labels, Error> {
    for (name, value) in info.iter() {
        let is_data = name != NAME && !IDENTIFYING.contains(&name);
        let asked = wanted.data.is_empty() || wanted.data.iter().any(|m| m.name == name);
        if !is_data || !asked || !own.get(name).is_empty() {
            continue;
        }
        let before = labels.get(name);
        if !before.is_empty() && before != value {
            return Err(Error::execution(format!("conflicting label: {name}")));
        }
        labels = labels.with(name, value);
    }
    Ok(labels)
}
