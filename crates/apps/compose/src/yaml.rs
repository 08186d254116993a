//! Parses the YAML of one file, with the tags `!reset` and `!override`.

use crate::dotenv;
use serde::de::{
    Deserialize, DeserializeOwned, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor,
};
use serde_json::Value;
use serde_saphyr::Tagged;
use std::fmt;

/// Maximum number of YAML nodes, and bytes of their text, after aliases are expanded.
const EXPANDED_NODES_MAX: usize = 250_000;
const EXPANDED_BYTES_MAX: usize = 64 << 20;
const RESET: &str = "!reset";
const OVERRIDE: &str = "!override";

/// The keys that lead from the root of a file to a value.
pub(crate) type KeyPath = Vec<String>;

/// A parsed file.
#[derive(Clone)]
pub(crate) struct Layer {
    /// Its content, without the values that are tagged `!reset`.
    pub root: Value,
    /// The paths of values that this file replaces or removes instead of merging.
    pub cleared: Vec<KeyPath>,
}

pub(crate) fn parse(text: &str) -> Result<Layer, String> {
    let text = dotenv::normalize(text);
    let mut root: Value = deserialize(&text)?;
    if !root.is_object() {
        return Err("expected a mapping with `services`".into());
    }
    let has_tags = text.contains(RESET) || text.contains(OVERRIDE);
    let Tags(tags) = if has_tags { deserialize(&text)? } else { Tags(Vec::new()) };
    for (path, _) in tags.iter().filter(|(_, tag)| tag == RESET) {
        remove(&mut root, path);
    }
    Ok(Layer { root, cleared: tags.into_iter().map(|(path, _)| path).collect() })
}

/// Removes the value at a path, if there is one.
pub(crate) fn remove(root: &mut Value, path: &[String]) {
    let Some((last, parents)) = path.split_last() else { return };
    let parent = parents.iter().try_fold(root, |value, key| value.get_mut(key));
    if let Some(Value::Object(entries)) = parent {
        entries.remove(last);
    }
}

fn deserialize<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    // Docker Compose reads `no` as a string and `010` as 8. Error snippets are disabled because
    // they could reveal a password.
    let options = serde_saphyr::options! {
        with_snippet: false,
        strict_booleans: true,
        legacy_octal_numbers: true,
        // Every service may refer to the same anchor, so only the expanded size is limited.
        budget: serde_saphyr::budget! {
            enforce_alias_anchor_ratio: false,
            max_nodes: EXPANDED_NODES_MAX,
            max_total_scalar_bytes: EXPANDED_BYTES_MAX,
        },
    };
    serde_saphyr::from_str_with_options(text, options)
        .map_err(|error| format!("invalid YAML: {error}"))
}

/// The path and tag of each value in nested mappings that is tagged `!reset` or `!override`.
#[derive(Default)]
struct Tags(Vec<(KeyPath, String)>);

impl<'de> Deserialize<'de> for Tags {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Tags, D::Error> {
        deserializer.deserialize_any(Tags::default())
    }
}

impl<'de> Visitor<'de> for Tags {
    type Value = Tags;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Tags, A::Error> {
        while let Some((key, Tagged(Tags(inner), tag))) =
            map.next_entry::<String, Tagged<Tags>>()?
        {
            let own_tag =
                tag.filter(|tag| tag == RESET || tag == OVERRIDE).map(|tag| (Vec::new(), tag));
            for (mut path, tag) in own_tag.into_iter().chain(inner) {
                path.insert(0, key.clone());
                self.0.push((path, tag));
            }
        }
        Ok(self)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Tags, A::Error> {
        while items.next_element::<IgnoredAny>()?.is_some() {}
        Ok(self)
    }

    fn visit_str<E>(self, _: &str) -> Result<Tags, E> {
        Ok(self)
    }

    fn visit_bool<E>(self, _: bool) -> Result<Tags, E> {
        Ok(self)
    }

    fn visit_i64<E>(self, _: i64) -> Result<Tags, E> {
        Ok(self)
    }

    fn visit_u64<E>(self, _: u64) -> Result<Tags, E> {
        Ok(self)
    }

    fn visit_f64<E>(self, _: f64) -> Result<Tags, E> {
        Ok(self)
    }

    fn visit_unit<E>(self) -> Result<Tags, E> {
        Ok(self)
    }

    fn visit_none<E>(self) -> Result<Tags, E> {
        Ok(self)
    }
}
