//! Locates a configuration error in the YAML source. Error messages name the field and quote the
//! value, and the source is parsed again to find them only after an error occurs.

use super::check::joined;
use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_saphyr::Spanned;
use std::fmt;
use std::path::Path;

/// A YAML node whose children carry source positions.
enum Part {
    Fields(Vec<(Spanned<Part>, Spanned<Part>)>),
    List(Vec<Spanned<Part>>),
    Value(String),
}

/// A 1-based line and column.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Place(pub u64, pub u64);

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {} column {}", self.0, self.1)
    }
}

fn place<T>(of: &Spanned<T>) -> Place {
    Place(of.referenced.line(), of.referenced.column())
}

/// Returns the position of the field, or if possible the value, that the error `why` refers to.
/// `section` is a path such as `scrape_configs[0]`, or empty for the whole file.
pub(super) fn find(text: &str, base: &Path, section: &str, why: &str) -> Option<Place> {
    let options = serde_saphyr::options! { with_snippet: false };
    let all: Spanned<Part> =
        serde_saphyr::from_str_with_options(synod_rules::first_document(text), options).ok()?;
    let (mut at, mut part) = (None, &all);
    for word in words(section) {
        (at, part) = part.value.below(word).map(|(at, part)| (Some(at), part))?;
    }
    for word in words(why.split('"').next().unwrap_or_default()) {
        if let Some((field, inner)) = part.value.below(word) {
            (at, part) = (Some(field), inner);
        }
    }
    let named = |value: &str| {
        let file = joined(base, value);
        let is_file = |word: &str| word.trim_end_matches([':', ',']) == file;
        let quoted = why.contains(&format!("{value:?}"));
        !value.is_empty() && (quoted || why.split(' ').any(is_file))
    };
    part.value_where(&named).or(at)
}

/// Splits `text` into identifiers and list indices.
fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

impl Part {
    /// Returns a field by name or a list item by index. On a list, a name selects that field of the
    /// first item that has it.
    fn below(&self, name: &str) -> Option<(Place, &Spanned<Part>)> {
        match self {
            Part::Value(_) => None,
            Part::List(items) => match name.parse::<usize>() {
                Ok(number) => items.get(number).map(|item| (place(item), item)),
                Err(_) => items.iter().find_map(|item| item.value.below(name)),
            },
            Part::Fields(fields) => {
                let is = |key: &Part| matches!(key, Part::Value(key) if key == name);
                let found = fields.iter().find(|(key, _)| is(&key.value));
                found.map(|(key, value)| (place(key), value))
            }
        }
    }
}

trait Values {
    fn value_where(&self, is: &dyn Fn(&str) -> bool) -> Option<Place>;
}

impl Values for Spanned<Part> {
    /// Returns the position of the first key or value that satisfies `is`.
    fn value_where(&self, is: &dyn Fn(&str) -> bool) -> Option<Place> {
        match &self.value {
            Part::Value(value) => is(value).then(|| place(self)),
            Part::List(items) => items.iter().find_map(|item| item.value_where(is)),
            Part::Fields(fields) => fields
                .iter()
                .find_map(|(key, value)| key.value_where(is).or_else(|| value.value_where(is))),
        }
    }
}

impl<'de> Deserialize<'de> for Part {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Part, D::Error> {
        from.deserialize_any(Reader)
    }
}

struct Reader;

impl<'de> Visitor<'de> for Reader {
    type Value = Part;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("anything")
    }

    fn visit_str<E>(self, value: &str) -> Result<Part, E> {
        Ok(Part::Value(value.to_owned()))
    }

    fn visit_bool<E>(self, value: bool) -> Result<Part, E> {
        Ok(Part::Value(value.to_string()))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Part, E> {
        Ok(Part::Value(value.to_string()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Part, E> {
        Ok(Part::Value(value.to_string()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Part, E> {
        Ok(Part::Value(value.to_string()))
    }

    fn visit_unit<E>(self) -> Result<Part, E> {
        Ok(Part::Value(String::new()))
    }

    fn visit_none<E>(self) -> Result<Part, E> {
        Ok(Part::Value(String::new()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut from: A) -> Result<Part, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = from.next_element()? {
            items.push(item);
        }
        Ok(Part::List(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut from: A) -> Result<Part, A::Error> {
        let mut fields = Vec::new();
        while let Some(field) = from.next_entry()? {
            fields.push(field);
        }
        Ok(Part::Fields(fields))
    }
}
