//! Label and annotation templates: the subset of Go's `text/template` that alerts use, with
//! Prometheus's functions. Input size, execution and output size are bounded.

mod builtin;
mod exec;
mod format;
mod functions;
mod lex;
mod parse;

use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;
use synod_promql::{Labels, QueryRange, SeriesSource};

pub use format::exponential;
pub(crate) use format::format_general;

/// Maximum template size, in bytes.
const TEXT_MAX: usize = 64 << 10;

/// An error from parsing or expanding a template.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TemplateError {
    /// The 1-based line in the template.
    pub line: usize,
    pub message: String,
}

impl fmt::Display for TemplateError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "template line {}: {}", self.line, self.message)
    }
}

impl std::error::Error for TemplateError {}

/// A parsed template.
#[derive(Clone, Debug)]
pub struct Template {
    tree: parse::Tree,
    text: String,
}

/// The data available to a template.
pub struct TemplateContext<'a> {
    pub labels: &'a Labels,
    pub value: f64,
    pub external_labels: &'a Labels,
    /// `$externalURL`: the base URL of this server's UI.
    pub external_url: &'a str,
    /// The time of the evaluation, Unix ms.
    pub timestamp_ms: i64,
    /// The data source for `query`.
    pub source: &'a dyn SeriesSource,
    /// The limits for `query`.
    pub limits: synod_promql::Limits,
}

/// Variables predefined in every alert template.
const VARIABLES: [&str; 4] = ["labels", "externalLabels", "externalURL", "value"];

impl Template {
    /// Parses a template.
    pub fn new(text: &str) -> Result<Template, TemplateError> {
        if text.len() > TEXT_MAX {
            let message = format!("longer than {TEXT_MAX} bytes");
            return Err(TemplateError { line: 1, message });
        }
        Ok(Template { tree: parse::parse(text, &VARIABLES)?, text: text.to_owned() })
    }

    /// Creates a template that expands to `text` literally.
    pub(crate) fn literal(text: &str) -> Template {
        let body = vec![parse::Node::Text(text.to_owned())];
        Template { tree: parse::Tree { body, ..parse::Tree::default() }, text: text.to_owned() }
    }

    /// Returns the source text.
    pub fn text(&self) -> &str {
        &self.text
    }

    pub fn expand(&self, context: &TemplateContext<'_>) -> Result<String, TemplateError> {
        exec::expand(&self.tree, context)
    }
}

/// A template runtime value.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Value {
    Nil,
    Bool(bool),
    Int(i64),
    Float(f64),
    Text(String),
    Labels(Labels),
    Map(Rc<BTreeMap<String, Value>>),
    List(Rc<Vec<Value>>),
    Sample(Labels, f64),
    /// The root's fields.
    Data(Rc<Data>),
    /// Unix ms.
    Time(i64),
}

/// The initial value of dot.
#[derive(Debug, PartialEq)]
pub(crate) struct Data {
    labels: Labels,
    external_labels: Labels,
    external_url: String,
    value: f64,
}

impl Value {
    /// Returns the Go type name.
    pub fn type_name(&self) -> &'static str {
        match self {
            Value::Nil => "nil",
            Value::Bool(_) => "bool",
            Value::Int(_) => "int",
            Value::Float(_) => "float64",
            Value::Text(_) => "string",
            Value::Labels(_) => "map[string]string",
            Value::Map(_) => "map[string]interface {}",
            Value::List(_) => "template.queryResult",
            Value::Sample(..) => "*template.sample",
            Value::Data(_) => "struct",
            Value::Time(_) => "*time.Time",
        }
    }

    /// Returns whether `if` treats the value as true.
    pub fn is_truthy(&self) -> bool {
        match self {
            Value::Nil => false,
            Value::Bool(b) => *b,
            Value::Int(n) => *n != 0,
            Value::Float(n) => *n != 0.0,
            Value::Text(t) => !t.is_empty(),
            Value::Labels(l) => !l.is_empty(),
            Value::Map(m) => !m.is_empty(),
            Value::List(l) => !l.is_empty(),
            Value::Sample(..) | Value::Data(_) | Value::Time(_) => true,
        }
    }

    /// Formats the value as an action prints it.
    pub fn render(&self) -> String {
        let pairs = |items: Vec<String>| format!("map[{}]", items.join(" "));
        match self {
            Value::Nil => "<no value>".into(),
            Value::Bool(b) => b.to_string(),
            Value::Int(n) => n.to_string(),
            Value::Float(n) => format_general(*n, None),
            Value::Text(t) => t.clone(),
            Value::Labels(l) => pairs(l.iter().map(|(n, v)| format!("{n}:{v}")).collect()),
            Value::Map(m) => pairs(m.iter().map(|(n, v)| format!("{n}:{}", v.render())).collect()),
            Value::List(l) => {
                let items: Vec<String> = l.iter().map(Value::render).collect();
                format!("[{}]", items.join(" "))
            }
            Value::Sample(labels, value) => {
                format!(
                    "{{{} {}}}",
                    Value::Labels(labels.clone()).render(),
                    format_general(*value, None)
                )
            }
            Value::Data(_) => "{}".into(),
            Value::Time(ms) => functions::format_go_time(*ms),
        }
    }
}

/// Runs an instant query and returns its samples.
pub(crate) fn query(
    text: &str,
    timestamp_ms: i64,
    source: &dyn SeriesSource,
    limits: synod_promql::Limits,
) -> Result<Vec<(Labels, f64)>, String> {
    let node = synod_promql::parse(text).map_err(|e| e.to_string())?;
    crate::query_floats(&node, QueryRange::instant(timestamp_ms), source, limits)
}

#[cfg(test)]
mod tests;
