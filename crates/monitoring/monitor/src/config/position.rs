//! Locates a configuration error in the YAML source. The source is parsed again, with positions,
//! only after an error occurs.

use super::field_error::FieldError;
use super::validate::resolve_path;
use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_saphyr::Spanned;
use std::fmt;
use std::path::Path;

/// A YAML node whose children carry source positions.
enum YamlNode {
    Fields(Vec<(Spanned<YamlNode>, Spanned<YamlNode>)>),
    List(Vec<Spanned<YamlNode>>),
    Value(String),
}

/// A 1-based line and column.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Position(pub u64, pub u64);

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {} column {}", self.0, self.1)
    }
}

fn position_of<T>(spanned: &Spanned<T>) -> Position {
    Position(spanned.referenced.line(), spanned.referenced.column())
}

/// Returns the position of the field, or if possible the value, that `error` refers to.
/// `section` is a path such as `scrape_configs[0]`, or empty for the whole file.
pub(super) fn locate(
    text: &str,
    base: &Path,
    section: &str,
    error: &FieldError,
) -> Option<Position> {
    let options = serde_saphyr::options! { with_snippet: false };
    let root: Spanned<YamlNode> =
        serde_saphyr::from_str_with_options(synod_monitor_rules::first_document(text), options)
            .ok()?;
    let mut position = None;
    let mut node = &root;
    for word in identifiers(section) {
        (position, node) = node.value.child(word).map(|(position, node)| (Some(position), node))?;
    }
    for word in identifiers(&error.field) {
        if let Some((field, inner)) = node.value.child(word) {
            (position, node) = (Some(field), inner);
        }
    }
    let Some(wanted) = error.value.as_deref() else { return position };
    // File names in errors are already resolved against `base`.
    let is_wanted =
        |value: &str| !value.is_empty() && (value == wanted || resolve_path(base, value) == wanted);
    node.find_value(&is_wanted).or(position)
}

/// Splits `text` into identifiers and list indices.
fn identifiers(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

impl YamlNode {
    /// Returns a field by name or a list item by index. On a list, a name selects that field of the
    /// first item that has it.
    fn child(&self, name: &str) -> Option<(Position, &Spanned<YamlNode>)> {
        match self {
            YamlNode::Value(_) => None,
            YamlNode::List(items) => match name.parse::<usize>() {
                Ok(number) => items.get(number).map(|item| (position_of(item), item)),
                Err(_) => items.iter().find_map(|item| item.value.child(name)),
            },
            YamlNode::Fields(fields) => {
                let is_name = |key: &YamlNode| matches!(key, YamlNode::Value(key) if key == name);
                let found = fields.iter().find(|(key, _)| is_name(&key.value));
                found.map(|(key, value)| (position_of(key), value))
            }
        }
    }
}

trait FindValue {
    fn find_value(&self, is_match: &dyn Fn(&str) -> bool) -> Option<Position>;
}

impl FindValue for Spanned<YamlNode> {
    /// Returns the position of the first key or value that satisfies `is_match`.
    fn find_value(&self, is_match: &dyn Fn(&str) -> bool) -> Option<Position> {
        match &self.value {
            YamlNode::Value(value) => is_match(value).then(|| position_of(self)),
            YamlNode::List(items) => items.iter().find_map(|item| item.find_value(is_match)),
            YamlNode::Fields(fields) => fields.iter().find_map(|(key, value)| {
                key.find_value(is_match).or_else(|| value.find_value(is_match))
            }),
        }
    }
}

impl<'de> Deserialize<'de> for YamlNode {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<YamlNode, D::Error> {
        deserializer.deserialize_any(NodeVisitor)
    }
}

struct NodeVisitor;

impl<'de> Visitor<'de> for NodeVisitor {
    type Value = YamlNode;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("anything")
    }

    fn visit_str<E>(self, value: &str) -> Result<YamlNode, E> {
        Ok(YamlNode::Value(value.to_owned()))
    }

    fn visit_bool<E>(self, value: bool) -> Result<YamlNode, E> {
        Ok(YamlNode::Value(value.to_string()))
    }

    fn visit_i64<E>(self, value: i64) -> Result<YamlNode, E> {
        Ok(YamlNode::Value(value.to_string()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<YamlNode, E> {
        Ok(YamlNode::Value(value.to_string()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<YamlNode, E> {
        Ok(YamlNode::Value(value.to_string()))
    }

    fn visit_unit<E>(self) -> Result<YamlNode, E> {
        Ok(YamlNode::Value(String::new()))
    }

    fn visit_none<E>(self) -> Result<YamlNode, E> {
        Ok(YamlNode::Value(String::new()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<YamlNode, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = seq.next_element()? {
            items.push(item);
        }
        Ok(YamlNode::List(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<YamlNode, A::Error> {
        let mut fields = Vec::new();
        while let Some(field) = map.next_entry()? {
            fields.push(field);
        }
        Ok(YamlNode::Fields(fields))
    }
}
