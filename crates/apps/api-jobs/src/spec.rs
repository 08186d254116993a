//! Reads the JSON of a request, and completes its job spec.

use crate::service::parse;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;
use synod_jobs::{Job, JobError};

/// Maximum values in a request. A parsed value takes up to a hundred times its text's size.
const VALUES_MAX: usize = 100_000;

/// Parses a request's body.
pub(crate) fn read_request(body: &[u8]) -> Result<Value, JobError> {
    let mut values = 0;
    let mut in_string = false;
    let mut bytes = body.iter();
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => drop(bytes.next()),
            b'"' => in_string = !in_string,
            b',' | b'{' | b'[' if !in_string => values += 1,
            _ => {}
        }
    }
    if values > VALUES_MAX {
        return Err(JobError::Invalid(format!("the request has more than {VALUES_MAX} values")));
    }
    let body = if body.is_empty() { b"{}" } else { body };
    serde_json::from_slice(body).map_err(|e| JobError::Invalid(format!("invalid JSON: {e}")))
}

fn is_blank(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(set) => !set,
        Value::Number(number) => number.as_u64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(items) => items.values().all(is_blank),
    }
}

/// The fields of a spec that are stored under another name, which requests may use too.
const STORED_NAMES: [(&str, &str); 6] = [
    ("service", "stays"),
    ("gang", "together"),
    ("preferences", "wishes"),
    ("locality", "near"),
    ("protected_tasks", "keeps"),
    ("at_most_once", "once"),
];

/// Fills in the defaults of a request's spec. A field that this node would drop is an error.
pub(crate) fn complete_spec(spec: &mut Value) -> Result<(), JobError> {
    let mut overrides: Map<String, Value> = parse(spec.take())?;
    for (name, stored) in STORED_NAMES {
        let Some(value) = overrides.remove(name) else { continue };
        if overrides.insert(stored.into(), value).is_some() {
            return Err(JobError::Invalid(format!(
                "{name:?} and {stored:?} are the same field: set only one"
            )));
        }
    }
    let mut fields: Map<String, Value> = parse(json!(Job::default()))?;
    fields.extend(overrides);
    let mut given = Value::Object(fields);
    *spec = json!(
        <Job as Deserialize>::deserialize(&given)
            .map_err(|e| JobError::Invalid(format!("invalid request: {e}")))?
    );
    let mut dropped = Vec::new();
    let mut known = BTreeSet::new();
    find_dropped(&given, spec, "", &mut dropped);
    for pointer in dropped {
        // A field that has its default value is dropped too. It differs from an unknown field in
        // that its type is checked, and no field has this type.
        let field: Vec<&str> =
            pointer.split('/').filter(|part| part.parse::<usize>().is_err()).collect();
        let field = field[1..].join(".");
        let Some(slot) = given.pointer_mut(&pointer).filter(|_| !known.contains(&field)) else {
            continue;
        };
        let value = std::mem::replace(slot, json!([[[[[]]]]]));
        if <Job as Deserialize>::deserialize(&given).is_ok() || known.len() == DEFAULT_FIELDS_MAX {
            return Err(JobError::Invalid(format!(
                "this node does not recognize the job field {field:?}; check its spelling, or upgrade the node"
            )));
        }
        given.pointer_mut(&pointer).into_iter().for_each(|slot| *slot = value.clone());
        known.insert(field);
    }
    Ok(())
}

/// More distinct fields than a spec has defaults for. Each costs one more parse.
const DEFAULT_FIELDS_MAX: usize = 64;

/// No field with fields of its own has a longer path. Each of those would hold a copy of the path.
const POINTER_BYTES_MAX: usize = 128;

/// Collects the JSON pointers of the fields that are set in `given`, but missing from `kept`.
fn find_dropped(given: &Value, kept: &Value, pointer: &str, dropped: &mut Vec<String>) {
    if pointer.len() > POINTER_BYTES_MAX {
        return;
    }
    if let (Value::Array(given), Value::Array(kept)) = (given, kept) {
        for (index, (given, kept)) in given.iter().zip(kept).enumerate() {
            find_dropped(given, kept, &format!("{pointer}/{index}"), dropped);
        }
    }
    for (name, value) in
        given.as_object().into_iter().flatten().filter(|(_, value)| !is_blank(value))
    {
        let pointer = format!("{pointer}/{}", name.replace('~', "~0").replace('/', "~1"));
        if kept.get(name).is_none() {
            dropped.push(pointer.clone());
        }
        if value.is_object() || value.is_array() {
            find_dropped(value, &kept[name], &pointer, dropped);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spec_gets_defaults_and_unknown_fields_are_refused() {
        let mut spec = json!({ "name": "a", "command": ["true"], "env": {}, "image": null });
        complete_spec(&mut spec).unwrap();
        assert_eq!((spec["count"].as_u64(), spec["queue"].as_str()), (Some(1), Some("default")));
        let error = complete_spec(&mut json!({ "name": "a", "replicas": 3 })).expect_err("a typo");
        assert!(error.to_string().contains("\"replicas\""), "{error}");
        assert!(complete_spec(&mut json!("a")).is_err());
    }

    #[test]
    fn field_has_its_standard_and_its_stored_name() {
        let mut standard =
            json!({ "name": "a", "service": true, "gang": true, "protected_tasks": 2 });
        let mut stored = json!({ "name": "a", "stays": true, "together": true, "keeps": 2 });
        complete_spec(&mut standard).unwrap();
        complete_spec(&mut stored).unwrap();
        assert_eq!((&standard, &standard["stays"]), (&stored, &json!(true)));
        assert!(complete_spec(&mut json!({ "service": true, "stays": false })).is_err());
    }

    #[test]
    fn unknown_nested_fields_are_refused_and_explicit_defaults_are_not() {
        let isolated = |extra: Value| {
            let mut spec = json!({ "isolation": { "application": "a" } });
            spec["isolation"].as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
            spec
        };
        for (mut spec, field) in [
            (isolated(json!({ "internl": true })), "isolation.internl"),
            (json!({ "ports": [{ "name": "a", "numbr": 80 }] }), "ports.numbr"),
            (json!({ "stop": { "grace": 5 } }), "stop.grace"),
        ] {
            let error = complete_spec(&mut spec).expect_err(field).to_string();
            assert!(error.contains(&format!("{field:?}")), "{error}");
        }
        let preferences = json!({ "strategy": synod_jobs::Strategy::default() });
        complete_spec(&mut json!({ "preferences": preferences })).unwrap();
    }

    #[test]
    fn request_with_too_many_values_is_refused_before_it_is_parsed() {
        let many = "{},".repeat(VALUES_MAX);
        assert!(read_request(format!("[{many}0]").as_bytes()).is_err());
        assert!(read_request(format!(r#"["\"{many}"]"#).as_bytes()).is_ok());
    }
}
