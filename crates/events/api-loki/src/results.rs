//! Writes answers in the form of Loki's responses.

use crate::params::SECOND_NS;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use synod_events::{Answer, Direction, Event, Labels, NANOS_PER_MS, Series};
use synod_logql::{Entry, fields_of};

pub(crate) const LEVEL: &str = "detected_level";

/// Returns the descriptions of an answer's gaps.
pub(crate) fn warnings(answer: &Answer) -> BTreeSet<String> {
    answer.gaps.iter().map(|gap| gap.message.clone()).collect()
}

pub(crate) fn with_warnings(mut response: Value, warnings: BTreeSet<String>) -> Value {
    if !warnings.is_empty() {
        response["warnings"] = json!(warnings);
    }
    response
}

pub(crate) fn success(data: Value, warnings: BTreeSet<String>) -> Value {
    let mut response = json!({"status": "success"});
    response["data"] = data;
    with_warnings(response, warnings)
}

/// Writes a response with the status and the result's type first, for clients that decode the
/// result as it arrives.
pub(crate) fn to_text(response: &Value) -> String {
    let Some(object) = response.as_object() else { return response.to_string() };

    let mut members = Vec::from_iter(object);
    members.sort_by_key(|(key, _)| !matches!(key.as_str(), "status" | "resultType"));
    let members =
        members.into_iter().map(|(key, value)| format!("{}:{}", json!(key), to_text(value)));
    format!("{{{}}}", Vec::from_iter(members).join(","))
}

fn typed(result_type: &str, result: Value) -> Value {
    let mut data = json!({"resultType": result_type, "stats": {}});
    data["result"] = result;
    data
}

fn sample(&(time_ns, value): &(i64, f64)) -> Value {
    let time = match time_ns % SECOND_NS {
        0 => json!(time_ns / SECOND_NS),
        _ => json!((time_ns / NANOS_PER_MS) as f64 / 1e3),
    };
    let value = match value {
        f64::INFINITY => "+Inf".to_owned(),
        f64::NEG_INFINITY => "-Inf".to_owned(),
        _ => value.to_string(),
    };
    json!([time, value])
}

pub(crate) fn scalar(series: &[Series]) -> Value {
    let point = series.first().and_then(|series| series.points.first());
    typed("scalar", point.map(sample).into())
}

pub(crate) fn vector(series: &[Series]) -> Value {
    let item = |series: &Series| {
        Some(json!({"metric": series.labels, "value": sample(series.points.last()?)}))
    };
    typed("vector", series.iter().filter_map(item).collect())
}

pub(crate) fn matrix(series: &[Series]) -> Value {
    let item = |series: &Series| json!({"metric": series.labels, "values": Value::from_iter(series.points.iter().map(sample))});
    typed("matrix", series.iter().map(item).collect())
}

/// Returns the labels that Loki would show: those of the stream, the stored fields, and what the
/// query has parsed.
fn labels_of(event: &Event) -> Labels {
    let mut labels = fields_of(&Entry { line: "", ..event.entry() });
    let level = event.labels.get("level").map(|level| level.to_lowercase());
    labels.entry(LEVEL.into()).or_insert_with(|| level.unwrap_or_else(|| event.field(LEVEL)));
    labels.extend(Labels::clone(&event.labels));

    labels.retain(|name, _| !event.dropped.contains(name));
    labels.extend(event.parsed.clone());
    labels.retain(|_, value| !value.is_empty());
    labels
}

pub(crate) fn streams(mut events: Vec<Event>, direction: Direction) -> Value {
    if direction == Direction::Backward {
        events.reverse();
    }

    let mut streams = BTreeMap::<Labels, Vec<Value>>::new();
    for event in events {
        // Grafana draws the colours that the searchable line lacks.
        let line = str::from_utf8(event.bytes()).unwrap_or(&event.line);
        let entry = json!([event.position.time_ns.to_string(), line]);
        streams.entry(labels_of(&event)).or_default().push(entry);
    }

    let item = |(labels, values): (Labels, Vec<Value>)| json!({"stream": labels, "values": values});
    typed("streams", streams.into_iter().map(item).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_events::Gap;

    #[test]
    fn a_response_names_its_type_first_and_has_the_gaps() {
        let series = Series { labels: Labels::new(), points: vec![(1_500_000_000, f64::INFINITY)] };
        let answer = Answer { gaps: vec![Gap::Converting.into()], ..Answer::default() };

        let expected = format!(
            r#"{{"status":"success","data":{{"resultType":"vector","result":[{{"metric":{{}},"value":[1.5,"+Inf"]}}],"stats":{{}}}},"warnings":["{}"]}}"#,
            Gap::Converting
        );
        assert_eq!(to_text(&success(vector(&[series]), warnings(&answer))), expected);
    }
}
