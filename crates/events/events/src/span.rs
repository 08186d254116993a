//! Reads what a span says about its work.

use crate::Event;
use serde_json::{Map, Value};

const STATEMENT_FIELDS: [&str; 2] = ["db.query.text", "db.statement"];
/// The starts of the fields that identify a span, or that only restate how it has ended.
const OUTCOME_FIELDS: [&str; 13] = [
    "span_",
    "parent_span_id",
    "status",
    "detected_level",
    "dropped_fields",
    "exception.",
    "error.",
    "otel.",
    "http.status_",
    "http.response",
    "rpc.grpc.status_code",
    "rpc.response.",
    "db.response.",
];

#[derive(Clone, PartialEq, Debug, Default)]
pub struct Span {
    pub id: String,
    /// Empty for the root of a trace.
    pub parent_id: String,
    /// Such as `server` or `internal`.
    pub kind: String,
    pub ms: f64,
    pub has_failed: bool,
    /// The first line of its exception, or else of the description of its failure.
    pub exception: Option<String>,
    /// The text of a database's statement, which may have values.
    pub statement: Option<String>,
    /// The other attributes, each as `NAME=VALUE`.
    pub attributes: Vec<String>,
}

/// Returns the first line of a message. If that only announces the reason, the next two follow.
fn gist(message: &str) -> Option<String> {
    let count = if message.lines().next()?.ends_with(':') { 3 } else { 1 };
    Some(Vec::from_iter(message.lines().take(count).map(str::trim)).join(" "))
}

impl Event {
    /// Reads the fields of a [`Kind::Span`](crate::Kind::Span).
    pub fn span(&self) -> Span {
        let fields: Map<String, Value> = serde_json::from_str(&self.fields).unwrap_or_default();
        let text = |name: &str| fields.get(name)?.as_str().filter(|text| !text.is_empty());
        let owned = |name: &str| text(name).unwrap_or_default().to_owned();

        let parts = ["exception.type", "exception.message"].into_iter().filter_map(text);
        let exception = Vec::from_iter(parts).join(": ");
        let exception = gist(&exception).or_else(|| gist(text("status_message")?));

        let is_attribute = |(name, _): &(&String, &Value)| {
            *name != "ms"
                && !STATEMENT_FIELDS.contains(&name.as_str())
                && !OUTCOME_FIELDS.iter().any(|start| name.starts_with(start))
        };
        let attribute = |(name, value): (&String, &Value)| match value {
            Value::String(text) => format!("{name}={text}"),
            other => format!("{name}={other}"),
        };

        Span {
            id: owned("span_id"),
            parent_id: owned("parent_span_id"),
            kind: owned("span_kind"),
            ms: fields.get("ms").and_then(Value::as_f64).unwrap_or(0.0),
            has_failed: text("status") == Some("error"),
            exception,
            statement: STATEMENT_FIELDS.into_iter().find_map(text).map(str::to_owned),
            attributes: fields.iter().filter(is_attribute).map(attribute).collect(),
        }
    }
}
