//! Aggregation operators.

use super::over_time::{KahanSum, mean, quantile, variance};
use super::{ABSENT, Column, Evaluator, QueryRange, StepValue, Value, is_stale};
use crate::ast::{Aggregation, Grouping, Node};
use crate::labels::{Labels, is_valid_name};
use crate::{Error, quoted};
use std::cmp::Ordering;
use std::collections::BTreeMap;

/// The series of one group.
pub(super) struct Group {
    pub(super) labels: Labels,
    pub(super) members: Vec<Column>,
}

/// An aggregation's operator, grouping and input expression.
#[derive(Clone, Copy)]
pub(super) struct AggregateSpec<'a> {
    pub(super) op: Aggregation,
    pub(super) grouping: &'a Grouping,
    pub(super) node: &'a Node,
}

fn group_labels(labels: &Labels, grouping: &Grouping) -> Labels {
    if grouping.without {
        labels.without_name().without(&grouping.labels)
    } else {
        labels.only(&grouping.labels)
    }
}

fn group_columns(columns: Vec<Column>, grouping: &Grouping) -> Vec<Group> {
    let mut positions: BTreeMap<Labels, usize> = BTreeMap::new();
    let mut groups: Vec<Group> = Vec::new();
    for column in columns {
        let labels = group_labels(&column.labels, grouping);
        let index = *positions.entry(labels.clone()).or_insert_with(|| {
            groups.push(Group { labels, members: Vec::new() });
            groups.len() - 1
        });
        groups[index].members.push(column);
    }
    groups
}

impl Evaluator<'_> {
    /// Evaluates `count_values`: counts the series with each value. The value's label is set before
    /// grouping.
    fn count_values(
        &self,
        columns: Vec<Column>,
        label: &str,
        grouping: &Grouping,
        steps: usize,
    ) -> Result<Vec<Column>, Error> {
        let mut output_grouping = grouping.clone();
        if !output_grouping.without {
            output_grouping.labels.push(label.to_owned());
        }
        let mut positions: BTreeMap<Labels, usize> = BTreeMap::new();
        let mut output: Vec<Column> = Vec::new();
        for column in &columns {
            for (step, content) in column.contents().enumerate() {
                let text = match content {
                    StepValue::Absent => continue,
                    StepValue::Float(v) => format_float(v),
                    StepValue::Histogram(h) => h.to_string(),
                };
                let labels = group_labels(&column.labels.with(label, &text), &output_grouping);
                let index = match positions.get(&labels) {
                    Some(pos) => *pos,
                    None => {
                        // Each distinct value may create a series.
                        self.charge(steps)?;
                        self.charge_text(text.len())?;
                        positions.insert(labels.clone(), output.len());
                        output.push(Column::new(labels, vec![ABSENT; steps]));
                        output.len() - 1
                    }
                };
                let count = &mut output[index].values[step];
                *count = if is_stale(*count) { 1.0 } else { *count + 1.0 };
            }
        }
        Ok(output)
    }

    pub(super) fn aggregate(
        &self,
        spec: AggregateSpec<'_>,
        param: Option<Value>,
        columns: Vec<Column>,
        query: QueryRange,
    ) -> Result<Vec<Column>, Error> {
        let AggregateSpec { op, grouping, .. } = spec;
        use Aggregation::{Bottomk, CountValues, LimitRatio, Limitk, Topk};
        let steps = query.steps();
        if op == CountValues {
            return match param {
                Some(Value::Text(label)) if is_valid_name(&label) => {
                    self.count_values(columns, &label, grouping, steps)
                }
                Some(Value::Text(label)) => {
                    Err(Error::execution(format!("invalid label name {}", quoted(&label))))
                }
                _ => Err(Error::execution("a string is expected")),
            };
        }
        let groups = group_columns(columns, grouping);
        let params = match &param {
            Some(Value::Scalar(values)) => values.clone(),
            _ => Vec::new(),
        };
        match op {
            Topk | Bottomk | Limitk | LimitRatio => {
                check_params(op, &params)?;
                if matches!(op, Topk | Bottomk) {
                    groups.iter().for_each(|g| self.annotate_ignored(spec, g));
                }
                Ok(groups.into_iter().flat_map(|g| select_members(op, &params, g)).collect())
            }
            _ => {
                self.charge(groups.len().saturating_mul(steps))?;
                let aggregate_group = |group: Group| {
                    if group.members.iter().any(Column::has_histograms) {
                        let value_at = |step| {
                            let param = params.get(step).copied();
                            self.charge_histogram(self.aggregate_mixed(spec, &group, step, param))
                        };
                        let contents: Vec<StepValue> = (0..steps).map(value_at).collect();
                        return Column::from_step_values(group.labels, contents);
                    }
                    let value_at = |step: usize| {
                        let present = group.members.iter().map(|c| c.values[step]);
                        let present: Vec<f64> = present.filter(|v| !is_stale(*v)).collect();
                        if present.is_empty() {
                            return ABSENT;
                        }
                        aggregate_floats(op, present, params.get(step).copied())
                    };
                    let values = (0..steps).map(value_at).collect();
                    Column::new(group.labels, values)
                };
                Ok(groups.into_iter().map(aggregate_group).filter(|c| !c.is_empty()).collect())
            }
        }
    }
}

pub(super) fn aggregate_floats(op: Aggregation, present: Vec<f64>, param: Option<f64>) -> f64 {
    // Any number replaces NaN.
    let best = |better: fn(f64, f64) -> bool| {
        let take = |best: f64, v: &f64| if better(*v, best) || best.is_nan() { *v } else { best };
        present.iter().fold(present[0], take)
    };
    match op {
        Aggregation::Sum => KahanSum::total(present),
        Aggregation::Avg => mean(&present),
        Aggregation::Min => best(|a, b| a < b),
        Aggregation::Max => best(|a, b| a > b),
        Aggregation::Count => present.len() as f64,
        Aggregation::Group => 1.0,
        Aggregation::Stddev => variance(present).sqrt(),
        Aggregation::Stdvar => variance(present),
        Aggregation::Quantile => quantile(param.unwrap_or(f64::NAN), present),
        _ => ABSENT,
    }
}

fn check_params(op: Aggregation, params: &[f64]) -> Result<(), Error> {
    for n in params {
        if n.is_nan() {
            let subject = if op == Aggregation::LimitRatio { "Ratio" } else { "Parameter" };
            return Err(Error::execution(format!("{subject} value is NaN")));
        }
        if op != Aggregation::LimitRatio && (*n >= i64::MAX as f64 || *n <= i64::MIN as f64) {
            return Err(Error::execution(format!("Scalar value {n} overflows int64")));
        }
    }
    Ok(())
}

/// Returns the group members that the operator keeps at each step.
fn select_members(op: Aggregation, params: &[f64], group: Group) -> Vec<Column> {
    let mut selected: Vec<Column> = group
        .members
        .iter()
        .map(|c| Column::new(c.labels.clone(), vec![ABSENT; c.values.len()]))
        .collect();
    let mut rank = vec![usize::MAX; selected.len()];
    for (step, &number) in params.iter().enumerate() {
        let is_ranking = matches!(op, Aggregation::Topk | Aggregation::Bottomk);
        let is_present = |i: &usize| {
            if is_ranking {
                !is_stale(group.members[*i].values[step])
            } else {
                group.members[*i].has_value(step)
            }
        };
        let mut present: Vec<usize> = (0..selected.len()).filter(is_present).collect();
        let value = |i: &usize| group.members[*i].values[step];
        match op {
            Aggregation::Topk => present.sort_by(|a, b| nan_last(value(b), value(a), value(a))),
            Aggregation::Bottomk => present.sort_by(|a, b| nan_last(value(a), value(b), value(a))),
            _ => {}
        }
        let keep = match op {
            Aggregation::LimitRatio => {
                present.retain(|i| super::limit_ratio::is_sampled(&selected[*i].labels, number));
                present.len()
            }
            _ => number.max(0.0) as usize,
        };
        for (place, &i) in present.iter().take(keep).enumerate() {
            selected[i].copy_step(&group.members[i], step);
            rank[i] = rank[i].min(place);
        }
    }
    // An instant result is ordered by value.
    let mut order: Vec<usize> = (0..selected.len()).collect();
    order.sort_by_key(|i| rank[*i]);
    let mut selected: Vec<Option<Column>> = selected.into_iter().map(Some).collect();
    let ordered = order.into_iter().filter_map(|i| selected[i].take());
    ordered.filter(|c| !c.is_empty()).collect()
}

/// Compares `a` with `b`, ordering NaN last. `left_value` is the value of the sort's left element.
fn nan_last(a: f64, b: f64, left_value: f64) -> Ordering {
    match (a.is_nan(), b.is_nan()) {
        (false, false) => a.total_cmp(&b),
        (true, true) => Ordering::Equal,
        _ if left_value.is_nan() => Ordering::Greater,
        _ => Ordering::Less,
    }
}

/// Formats a number in its shortest form.
pub(crate) fn format_float(v: f64) -> String {
    if v.is_nan() {
        "NaN".into()
    } else if v.is_infinite() {
        if v > 0.0 { "+Inf".into() } else { "-Inf".into() }
    } else {
        format!("{v}")
    }
}
