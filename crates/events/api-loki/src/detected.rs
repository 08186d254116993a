//! The endpoints `detected_fields` and `detected_field/NAME/values`, which read the latest lines.

use crate::params::{HOUR_NS, Params};
use crate::{Call, Refusal, index, results};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use synod_events::{Error, Event, Page, Request};
use synod_logql::{Entry, Unit, fields_of};

const LINES_DEFAULT: usize = 100;
const LINES_MAX: usize = 5_000;
const LIMIT_DEFAULT: usize = 1_000;
/// The fields and values of further lines are left out.
const VALUES_MAX: usize = 200_000;

#[derive(Default)]
struct Detected {
    values: BTreeSet<String>,
    /// The parsers that find it. A stored field needs none.
    parsers: BTreeSet<&'static str>,
}

impl Detected {
    /// Returns the narrowest type that all its values have.
    fn type_name(&self) -> &'static str {
        let all = |is_valid: fn(&str) -> bool| self.values.iter().all(|value| is_valid(value));
        match () {
            () if all(|value| value.parse::<i64>().is_ok()) => "int",
            () if all(|value| value.parse().is_ok_and(f64::is_finite)) => "float",
            () if all(|value| value.parse::<bool>().is_ok()) => "boolean",
            () if all(|value| Unit::Duration.read(value).is_some()) => "duration",
            () if all(|value| Unit::Bytes.read(value).is_some()) => "bytes",
            () => "string",
        }
    }
}

fn detect(events: &[Event]) -> BTreeMap<String, Detected> {
    let mut detected = BTreeMap::<String, Detected>::new();
    let mut count = 0;
    for event in events.iter().rev() {
        let stored = fields_of(&Entry { line: "", ..event.entry() });
        let parser = if event.line.trim_start().starts_with('{') { "json" } else { "logfmt" };

        let mut fields = fields_of(&event.entry());
        fields.retain(|name, _| !event.dropped.contains(name) && !event.labels.contains_key(name));
        for (name, value) in fields.into_iter().filter(|(_, value)| !value.is_empty()) {
            let is_in_line = !stored.contains_key(&name) && name != results::LEVEL;
            let field = detected.entry(name).or_default();
            field.parsers.extend(is_in_line.then_some(parser));
            count += usize::from(field.values.insert(value));
        }

        if count >= VALUES_MAX {
            break;
        }
    }
    detected
}

/// Lists the fields or, if one is named, its values.
pub(crate) async fn read(
    call: &Call,
    params: &Params,
    name: Option<&str>,
) -> Result<Value, Refusal> {
    index::log_query(params.query()?)?;
    let period = params.period(HOUR_NS)?;
    let lines = params.count("line_limit")?.unwrap_or(LINES_DEFAULT).min(LINES_MAX);
    let limit = params.count("limit")?.or(params.count("field_limit")?).unwrap_or(LIMIT_DEFAULT);

    let request = Request::events(params.query()?, Page { limit: lines, ..Page::default() });
    let request = Request { since_ns: Some(period.start), until_ns: Some(period.end), ..request };
    let answer = call.query(request).await?;
    let warnings = results::warnings(&answer);

    let detected = synod_task::spawn_blocking(move || detect(&answer.page)).await;
    let detected = detected.map_err(|e| Error::Unavailable(e.to_string()))?;

    let response = match name {
        Some(name) => {
            let values = detected.get(name).into_iter().flat_map(|field| &field.values);
            json!({"values": Vec::from_iter(values.take(limit)), "limit": limit})
        }
        None => {
            let describe = |(name, field): (&String, &Detected)| {
                json!({
                    "label": name,
                    "type": field.type_name(),
                    "cardinality": field.values.len(),
                    "parsers": Some(&field.parsers).filter(|parsers| !parsers.is_empty()),
                })
            };
            json!({"fields": Vec::from_iter(detected.iter().take(limit).map(describe)), "limit": limit})
        }
    };
    Ok(results::with_warnings(response, warnings))
}
