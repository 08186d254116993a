//! JSON that keeps repeated keys, which `serde_json::Value` would silently drop.

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fmt;

/// A JSON value whose objects keep every value of a repeated key.
pub enum MultiKeyJson {
    Scalar(Value),
    Array(Vec<MultiKeyJson>),
    Object(BTreeMap<String, Vec<MultiKeyJson>>),
}

impl MultiKeyJson {
    /// Returns the key that is repeated most often in one object, and how often it occurs there.
    pub fn most_repeated(&self) -> Option<(usize, &str)> {
        match self {
            MultiKeyJson::Scalar(_) => None,
            MultiKeyJson::Array(items) => {
                items.iter().filter_map(MultiKeyJson::most_repeated).max()
            }
            MultiKeyJson::Object(fields) => {
                let key_counts = fields.iter().map(|(key, values)| (values.len(), key.as_str()));
                let inner = fields.values().flatten().filter_map(MultiKeyJson::most_repeated);
                key_counts.filter(|(count, _)| *count > 1).chain(inner).max()
            }
        }
    }

    /// Converts to a plain `Value`, taking the given occurrence of each repeated key, or the key's
    /// last occurrence if it has fewer.
    pub fn variant(&self, occurrence: usize) -> Value {
        match self {
            MultiKeyJson::Scalar(value) => value.clone(),
            MultiKeyJson::Array(items) => {
                items.iter().map(|item| item.variant(occurrence)).collect()
            }
            MultiKeyJson::Object(fields) => {
                let chosen = fields.iter().filter_map(|(key, values)| {
                    let value = values.get(occurrence).or(values.last())?;
                    Some((key.clone(), value.variant(occurrence)))
                });
                Value::Object(chosen.collect())
            }
        }
    }
}

impl<'de> Deserialize<'de> for MultiKeyJson {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<MultiKeyJson, D::Error> {
        deserializer.deserialize_any(JsonVisitor)
    }
}

struct JsonVisitor;

impl<'de> Visitor<'de> for JsonVisitor {
    type Value = MultiKeyJson;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_unit<E>(self) -> Result<MultiKeyJson, E> {
        Ok(MultiKeyJson::Scalar(Value::Null))
    }

    fn visit_bool<E>(self, value: bool) -> Result<MultiKeyJson, E> {
        Ok(MultiKeyJson::Scalar(value.into()))
    }

    fn visit_i64<E>(self, value: i64) -> Result<MultiKeyJson, E> {
        Ok(MultiKeyJson::Scalar(value.into()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<MultiKeyJson, E> {
        Ok(MultiKeyJson::Scalar(value.into()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<MultiKeyJson, E> {
        Ok(MultiKeyJson::Scalar(value.into()))
    }

    fn visit_str<E>(self, value: &str) -> Result<MultiKeyJson, E> {
        Ok(MultiKeyJson::Scalar(value.into()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<MultiKeyJson, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = seq.next_element()? {
            items.push(item);
        }
        Ok(MultiKeyJson::Array(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<MultiKeyJson, A::Error> {
        let mut fields = BTreeMap::<String, Vec<MultiKeyJson>>::new();
        while let Some((key, value)) = map.next_entry()? {
            fields.entry(key).or_default().push(value);
        }
        Ok(MultiKeyJson::Object(fields))
    }
}
