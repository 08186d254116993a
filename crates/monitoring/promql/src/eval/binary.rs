//! Binary operators.

use super::{ABSENT, Column, Evaluator, StepValue, Value, apply_op, is_stale};
use crate::ast::{BinaryOp, Cardinality, Node, VectorMatching};
use crate::labels::Labels;
use crate::{Error, quoted};
use std::cell::LazyCell;
use std::collections::BTreeMap;

/// A binary operator with its modifiers.
#[derive(Clone, Copy)]
pub(super) struct BinarySpec<'a> {
    pub(super) op: BinaryOp,
    pub(super) returns_bool: bool,
    pub(super) matching: &'a VectorMatching,
    pub(super) node: &'a Node,
}

impl Evaluator<'_> {
    pub(super) fn binary(
        &self,
        spec: BinarySpec<'_>,
        left: Value,
        right: Value,
    ) -> Result<Value, Error> {
        let BinarySpec { op, matching, .. } = spec;
        Ok(match (left, right) {
            (Value::Scalar(_), Value::Scalar(_)) if op.is_trim() => {
                let symbol = op.symbol();
                let reason = format!("operator {symbol:?} not allowed for Scalar operations");
                return Err(Error::execution(reason));
            }
            (Value::Scalar(a), Value::Scalar(b)) => {
                let apply_pair = |(a, b): (&f64, &f64)| match apply_op(op, *a, *b) {
                    Some(_) if op.is_comparison() => 1.0,
                    Some(v) => v,
                    None => 0.0,
                };
                Value::Scalar(a.iter().zip(&b).map(apply_pair).collect())
            }
            (Value::Vector(columns), Value::Scalar(b)) => {
                Value::Vector(
                    self.vector_scalar(spec, columns, &b, false, |step, v| {
                        apply_op(op, v, b[step])
                    })?,
                )
            }
            (Value::Scalar(a), Value::Vector(columns)) => {
                Value::Vector(self.vector_scalar(spec, columns, &a, true, |step, v| {
                    // A comparison keeps the series' value, whichever side it is on.
                    let result = apply_op(op, a[step], v);
                    if op.is_comparison() { result.map(|_| v) } else { result }
                })?)
            }
            (Value::Vector(a), Value::Vector(b)) if op.is_set_op() => {
                Value::Vector(self.merge_columns(self.set_op(op, a, b, matching)?)?)
            }
            (Value::Vector(a), Value::Vector(b)) => Value::Vector(self.vector_vector(spec, a, b)?),
            _ => return Err(Error::execution("an operator needs scalars or instant vectors")),
        })
    }

    /// Applies an operator to a vector and a scalar. `swapped` means the scalar is on the left.
    fn vector_scalar(
        &self,
        spec: BinarySpec<'_>,
        columns: Vec<Column>,
        scalar: &[f64],
        swapped: bool,
        apply: impl Fn(usize, f64) -> Option<f64>,
    ) -> Result<Vec<Column>, Error> {
        let BinarySpec { op, returns_bool, .. } = spec;
        let keeps_name = op.keeps_names() && !returns_bool;
        let apply_column = |c: Column| {
            if c.has_histograms() || op.is_trim() {
                let value_at = |(step, content)| match content {
                    StepValue::Absent => StepValue::Absent,
                    StepValue::Float(v) if !op.is_trim() => {
                        apply_bool(apply(step, v), returns_bool).into()
                    }
                    histogram if swapped => self.charge_histogram(self.apply_mixed_op(
                        spec,
                        StepValue::Float(scalar[step]),
                        histogram,
                    )),
                    histogram => self.charge_histogram(self.apply_mixed_op(
                        spec,
                        histogram,
                        StepValue::Float(scalar[step]),
                    )),
                };
                let contents: Vec<StepValue> = c.contents().enumerate().map(value_at).collect();
                return Column::from_step_values(
                    if keeps_name { c.labels } else { c.labels.without_name() },
                    contents,
                );
            }
            let values = c.values.into_iter().enumerate().map(|(step, v)| {
                if is_stale(v) {
                    ABSENT
                } else {
                    apply_bool(apply(step, v), returns_bool).unwrap_or(ABSENT)
                }
            });
            let values = values.collect();
            Column::new(if keeps_name { c.labels } else { c.labels.without_name() }, values)
        };
        let output = columns.into_iter().map(apply_column).filter(|c| !c.is_empty()).collect();
        self.merge_columns(output)
    }

    fn vector_vector(
        &self,
        spec: BinarySpec<'_>,
        left: Vec<Column>,
        right: Vec<Column>,
    ) -> Result<Vec<Column>, Error> {
        let BinarySpec { op, returns_bool, matching, .. } = spec;
        let swapped = matching.cardinality == Cardinality::OneToMany;
        let (mut many, mut one) = if swapped { (right, left) } else { (left, right) };
        let (fill_many, fill_one) = if swapped {
            (matching.fill_right, matching.fill_left)
        } else {
            (matching.fill_left, matching.fill_right)
        };
        let fill = |value: Option<f64>, source: &[Column], side: &[Column]| {
            value.map_or(Vec::new(), |value| fill_columns(source, side, matching, value))
        };
        let mut one_side_fillers = fill(fill_one, &many, &one);
        many.append(&mut fill(fill_many, &one, &many));
        one.append(&mut one_side_fillers);
        // If one side is empty, duplicates on the other are not an error, unless a fill modifier is
        // set.
        let has_fill = fill_many.or(fill_one).is_some();
        let Some(first) = one.first().filter(|_| has_fill || !many.is_empty()) else {
            return Ok(Vec::new());
        };
        let steps = first.values.len();
        let one_by_signature = by_signature(&one, matching);
        let present = LazyCell::new(|| presence(many.iter(), steps));
        for (signature, group) in &one_by_signature {
            let duplicate_step = (0..steps).find(|&step| {
                let count = group.iter().filter(|i| one[**i].has_value(step)).count();
                count > 1 && (has_fill || present[step])
            });
            if let Some(step) = duplicate_step {
                let side = if swapped { "left" } else { "right" };
                let at_step = group.iter().map(|i| &one[*i]).filter(|c| c.has_value(step));
                let mut duplicates: Vec<String> =
                    at_step.take(2).map(|c| format_braced(&c.labels)).collect();
                duplicates.sort();
                return Err(Error::execution(format!(
                    "found duplicate series for the match group {signature} on the {side} hand-side \
                     of the operation: [{}];many-to-many matching not allowed: matching labels \
                     must be unique on one side",
                    duplicates.join(", ")
                )));
            }
        }
        let mut matched_steps: BTreeMap<Labels, Vec<bool>> = BTreeMap::new();
        let mut output = Vec::new();
        for column in &many {
            let signature = signature(&column.labels, matching);
            for &i in one_by_signature.get(&signature).map_or(&[][..], |group| group) {
                if self.poll_cancelled(steps) {
                    self.charge(0)?;
                }
                let other = &one[i];
                let seen = (matching.cardinality == Cardinality::OneToOne).then(|| {
                    matched_steps.entry(signature.clone()).or_insert_with(|| vec![false; steps])
                });
                let labels = result_labels(op, column, other, returns_bool, matching);
                let needs_histograms =
                    column.has_histograms() || other.has_histograms() || op.is_trim();
                let result = if needs_histograms {
                    Column::from_step_values(labels, self.combine_mixed(spec, column, other, seen)?)
                } else {
                    Column::new(labels, combine_pair(spec, column, other, seen)?)
                };
                if !result.is_empty() {
                    self.charge(steps)?;
                    output.push(result);
                }
            }
        }
        self.merge_columns(output).map_err(|_| {
            Error::execution(
                "multiple matches for labels: grouping labels must ensure unique matches",
            )
        })
    }
}

/// Formats all labels in braces, including the metric name.
fn format_braced(labels: &Labels) -> String {
    let pairs: Vec<String> = labels.iter().map(|(n, v)| format!("{n}={}", quoted(v))).collect();
    format!("{{{}}}", pairs.join(", "))
}

/// Applies the `bool` modifier, which turns a comparison into 0 or 1.
pub(super) fn apply_bool(result: Option<f64>, returns_bool: bool) -> Option<f64> {
    if returns_bool { Some(f64::from(u8::from(result.is_some()))) } else { result }
}

/// Applies the operator to two matching series. In a one-to-one match, `seen` marks the steps at
/// which this group already had a left-hand value.
fn combine_pair(
    spec: BinarySpec<'_>,
    many: &Column,
    one: &Column,
    mut seen: Option<&mut Vec<bool>>,
) -> Result<Vec<f64>, Error> {
    let swapped = spec.matching.cardinality == Cardinality::OneToMany;
    let mut values = Vec::with_capacity(many.values.len());
    for (step, (&m, &o)) in many.values.iter().zip(&one.values).enumerate() {
        if is_stale(m) || is_stale(o) {
            values.push(ABSENT);
            continue;
        }
        // Fail even if a comparison would filter the sample out: errors must not depend on values.
        if let Some(seen) = &mut seen
            && std::mem::replace(&mut seen[step], true)
        {
            return Err(duplicate_match_error());
        }
        let (a, b) = if swapped { (o, m) } else { (m, o) };
        values.push(apply_bool(apply_op(spec.op, a, b), spec.returns_bool).unwrap_or(ABSENT));
    }
    Ok(values)
}

fn duplicate_match_error() -> Error {
    Error::execution(
        "multiple matches for labels: many-to-one matching must be explicit \
         (group_left/group_right)",
    )
}

impl Evaluator<'_> {
    /// Like [`combine_pair`], for series with histograms.
    fn combine_mixed(
        &self,
        spec: BinarySpec<'_>,
        many: &Column,
        one: &Column,
        mut seen: Option<&mut Vec<bool>>,
    ) -> Result<Vec<StepValue>, Error> {
        let swapped = spec.matching.cardinality == Cardinality::OneToMany;
        let mut contents = Vec::with_capacity(many.values.len());
        for (step, (m, o)) in many.contents().zip(one.contents()).enumerate() {
            if matches!(m, StepValue::Absent) || matches!(o, StepValue::Absent) {
                contents.push(StepValue::Absent);
                continue;
            }
            if let Some(seen) = &mut seen
                && std::mem::replace(&mut seen[step], true)
            {
                return Err(duplicate_match_error());
            }
            contents.push(match if swapped { (o, m) } else { (m, o) } {
                (StepValue::Float(a), StepValue::Float(b)) if !spec.op.is_trim() => {
                    apply_bool(apply_op(spec.op, a, b), spec.returns_bool).into()
                }
                (a, b) => self.charge_histogram(self.apply_mixed_op(spec, a, b)),
            });
        }
        Ok(contents)
    }
}

fn signature(labels: &Labels, matching: &VectorMatching) -> Labels {
    if matching.on {
        labels.only(&matching.labels)
    } else {
        labels.without_name().without(&matching.labels)
    }
}

fn by_signature(columns: &[Column], matching: &VectorMatching) -> BTreeMap<Labels, Vec<usize>> {
    let mut groups: BTreeMap<Labels, Vec<usize>> = BTreeMap::new();
    for (i, column) in columns.iter().enumerate() {
        groups.entry(signature(&column.labels, matching)).or_default().push(i);
    }
    groups
}

/// Creates filler series for `for_side` wherever a series in `source` has no match. Each has the
/// matching labels and `value`.
fn fill_columns(
    source: &[Column],
    for_side: &[Column],
    matching: &VectorMatching,
    value: f64,
) -> Vec<Column> {
    let present = by_signature(for_side, matching);
    let mut filled = Vec::new();
    for (labels, wanted) in by_signature(source, matching) {
        let members = present.get(&labels).map_or(&[][..], |group| group);
        let steps = source[wanted[0]].values.len();
        let value_at = |step: usize| {
            let missing = wanted.iter().any(|i| source[*i].has_value(step))
                && !members.iter().any(|i| for_side[*i].has_value(step));
            if missing { value } else { ABSENT }
        };
        let column = Column::new(labels, (0..steps).map(value_at).collect());
        if !column.is_empty() {
            filled.push(column);
        }
    }
    filled
}

fn result_labels(
    op: BinaryOp,
    many: &Column,
    one: &Column,
    returns_bool: bool,
    matching: &VectorMatching,
) -> Labels {
    let mut labels = many.labels.clone();
    if !op.keeps_names() || returns_bool {
        labels = labels.without_name();
    }
    if matching.cardinality == Cardinality::OneToOne {
        labels = if matching.on {
            labels.only(&matching.labels)
        } else {
            labels.without(&matching.labels)
        };
    }
    for name in &matching.include {
        labels = labels.with(name, one.labels.get(name));
    }
    labels
}

/// Returns, for each step, whether any of these series has a value.
fn presence<'a>(columns: impl Iterator<Item = &'a Column>, steps: usize) -> Vec<bool> {
    let mut present = vec![false; steps];
    for column in columns {
        (0..steps).for_each(|step| present[step] |= column.has_value(step));
    }
    present
}

impl Evaluator<'_> {
    /// Evaluates `and`, `or` and `unless` step by step.
    fn set_op(
        &self,
        op: BinaryOp,
        left: Vec<Column>,
        right: Vec<Column>,
        matching: &VectorMatching,
    ) -> Result<Vec<Column>, Error> {
        let (mut kept, other) = match op {
            BinaryOp::Or => (right, &left),
            _ => (left.clone(), &right),
        };
        let steps = kept.first().map_or(0, |c| c.values.len());
        let groups = by_signature(other, matching).into_iter();
        let present: BTreeMap<Labels, Vec<bool>> = groups
            .map(|(labels, group)| (labels, presence(group.iter().map(|i| &other[*i]), steps)))
            .collect();
        for column in &mut kept {
            if self.poll_cancelled(steps) {
                self.charge(0)?;
            }
            let found = present.get(&signature(&column.labels, matching));
            for step in 0..steps {
                if found.is_some_and(|found| found[step]) != (op == BinaryOp::And) {
                    column.clear(step);
                }
            }
        }
        if op == BinaryOp::Or {
            let mut union = left;
            union.append(&mut kept);
            kept = union;
        }
        kept.retain(|c| !c.is_empty());
        Ok(kept)
    }
}
