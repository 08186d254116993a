//! JSON that keeps repeated keys, which `serde_json::Value` would silently drop.

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fmt;

/// A JSON value in which each key of an object has all the values that it was given.
pub enum Json {
    Scalar(Value),
    Array(Vec<Json>),
    Object(BTreeMap<String, Vec<Json>>),
}

impl Json {
    /// Returns the key that is repeated most often in one object, and how often it occurs there.
    pub fn most_repeated(&self) -> Option<(usize, &str)> {
        match self {
            Json::Scalar(_) => None,
            Json::Array(items) => items.iter().filter_map(Json::most_repeated).max(),
            Json::Object(fields) => {
                let own = fields.iter().map(|(key, values)| (values.len(), key.as_str()));
                let inner = fields.values().flatten().filter_map(Json::most_repeated);
                own.filter(|(count, _)| *count > 1).chain(inner).max()
            }
        }
    }

    /// Returns the value with the given occurrence of each repeated key, or with its last one.
    pub fn reading(&self, occurrence: usize) -> Value {
        match self {
            Json::Scalar(value) => value.clone(),
            Json::Array(items) => items.iter().map(|item| item.reading(occurrence)).collect(),
            Json::Object(fields) => {
                let chosen = fields.iter().filter_map(|(key, values)| {
                    let value = values.get(occurrence).or(values.last())?;
                    Some((key.clone(), value.reading(occurrence)))
                });
                Value::Object(chosen.collect())
            }
        }
    }
}

impl<'de> Deserialize<'de> for Json {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Json, D::Error> {
        deserializer.deserialize_any(JsonVisitor)
    }
}

struct JsonVisitor;

impl<'de> Visitor<'de> for JsonVisitor {
    type Value = Json;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_unit<E>(self) -> Result<Json, E> {
        Ok(Json::Scalar(Value::Null))
    }

    fn visit_bool<E>(self, value: bool) -> Result<Json, E> {
        Ok(Json::Scalar(value.into()))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Json, E> {
        Ok(Json::Scalar(value.into()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Json, E> {
        Ok(Json::Scalar(value.into()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Json, E> {
        Ok(Json::Scalar(value.into()))
    }

    fn visit_str<E>(self, value: &str) -> Result<Json, E> {
        Ok(Json::Scalar(value.into()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Json, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = seq.next_element()? {
            items.push(item);
        }
        Ok(Json::Array(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Json, A::Error> {
        let mut fields = BTreeMap::<String, Vec<Json>>::new();
        while let Some((key, value)) = map.next_entry()? {
            fields.entry(key).or_default().push(value);
        }
        Ok(Json::Object(fields))
    }
}
