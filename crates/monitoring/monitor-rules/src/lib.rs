//! Prometheus-compatible recording and alerting rules.
//!
//! **What it is**: rule files ([`RuleFile`]), alert templates ([`Template`]), rule group evaluation
//! with alert state ([`RuleGroup`]), and unit tests for rule files ([`mod@unit`]).
//!
//! **Why a crate**: it is pure. Series are read from and written to a [`RuleStorage`], time is an
//! argument, and the caller delivers alerts.
//!
//! **Invariants**
//! - A file's size is checked before parsing, and a template's steps, depth and output are bounded
//!   while it runs. Neither panics on any input.
//! - An alert fires only after its condition has held at every evaluation for its `for` duration.
//! - An alert does not resolve while a node that had its rule's data does not answer.
//! - A series that a rule stops producing is marked stale at the first evaluation that lacks it.
//!
//! **Where to look**
//! - `file.rs`, `group.rs`: rule files, and the evaluation of a group.
//! - `expression.rs`: PromQL and LogQL.
//! - `alert.rs`: the states of an alert. `sources.rs` says when missing data keeps it firing.
//! - `owner.rs`: what an application's rules may do.
//! - `template/`: alert templates.
//! - `unit/`: unit tests of rules.
//!
//! **Must not know**: HTTP, files, clocks.
//!
//! **Absences**: native histograms as template values (templates see 0); console templates.
//!
//! The semantics follow the Prometheus documentation: "Defining recording rules", "Alerting rules",
//! "Template reference" and "Unit testing for rules".

mod alert;
mod expression;
mod file;
mod group;
mod owner;
mod sources;
mod template;
pub mod unit;
mod yaml;

pub use alert::{ALERTS, Alert, AlertState, FOR_STATE};
pub use expression::{Expression, Language};
pub use file::{
    FileError, FilePosition, GroupSpec, RuleFile, RuleKind, RuleSpec, duplicates, utf8_names,
};
pub use group::{
    RestoreOptions, Rule, RuleEnvironment, RuleGroup, RuleHealth, RuleStorage, scheduled_time,
};
pub use owner::{Owner, RESERVED_NAMES, is_reserved_name};
pub use sources::Reading;
pub use template::{Template, TemplateContext, TemplateError, exponential};
pub use yaml::{first_document, yaml};

use std::sync::Arc;
use synod_promql::{
    Histogram, Labels, Limits, Node, QueryRange, QueryValue, Series, SeriesSource, evaluate,
};

#[derive(Clone, PartialEq, Debug)]
pub enum SampleValue {
    Number(f64),
    /// A native histogram.
    Histogram(Arc<Histogram>),
}

impl SampleValue {
    /// Returns the value for alerts and templates, which see a histogram as 0.
    fn number(&self) -> f64 {
        match self {
            SampleValue::Number(value) => *value,
            SampleValue::Histogram(_) => 0.0,
        }
    }
}

/// Runs an instant query for a template.
fn query_floats(
    node: &Node,
    query: QueryRange,
    source: &dyn SeriesSource,
    limits: Limits,
) -> Result<Vec<(Labels, f64)>, String> {
    let number = |(labels, sample): (Labels, SampleValue)| (labels, sample.number());
    Ok(query_values(node, query, source, limits)?.into_iter().map(number).collect())
}

/// Runs an instant query. A scalar result becomes one sample without labels.
fn query_values(
    node: &Node,
    query: QueryRange,
    source: &dyn SeriesSource,
    limits: Limits,
) -> Result<Vec<(Labels, SampleValue)>, String> {
    let to_sample = |s: Series| {
        let number = s.samples.first().map(|s| SampleValue::Number(s.value));
        let histogram = s.histograms.first().map(|h| SampleValue::Histogram(h.value.clone()));
        Some((s.labels, number.or(histogram)?))
    };
    match evaluate(node, query, source, limits).map_err(|e| e.to_string())? {
        QueryValue::Scalar(values) => {
            let value = values.first().map(|v| (Labels::default(), SampleValue::Number(*v)));
            Ok(value.into_iter().collect())
        }
        QueryValue::Vector(series) => Ok(series.into_iter().filter_map(to_sample).collect()),
        QueryValue::Text(_) | QueryValue::Matrix(_) => {
            Err("the result of a rule must be a vector or a scalar".into())
        }
    }
}

/// Escapes a URL query value with form encoding.
fn escape_query(text: &str) -> String {
    let mut out = String::new();
    for b in text.bytes() {
        match b {
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' => {
                out.push(char::from(b));
            }
            b' ' => out.push('+'),
            b => out.push_str(&format!("%{b:02X}")),
        }
    }
    out
}

/// Returns the Prometheus UI path that shows an expression as a table or graph.
pub fn graph_link(expression: &str, table: bool) -> String {
    format!("/graph?g0.expr={}&g0.tab={}", escape_query(expression), u8::from(table))
}

/// File name and contents of the built-in alert rules for the cluster.
pub const BUILTIN_ALERTS: (&str, &str) =
    ("synod.yml", include_str!("../../../../alerts/synod.yml"));

/// The discovery label that holds a cluster node's name.
pub const NODE: &str = "__meta_synod_node";
