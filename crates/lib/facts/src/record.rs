//! Decodes the values of stored records.
//!
//! **Invariant**: an unreadable record is not absent. It grants nothing, frees nothing, is not overwritten
//! unasked, and stops only the work that depends on it.
//!
//! **Versions**: a value is JSON, and a new field has a default. If an older version would do harm by
//! ignoring or dropping a field, write the records that use it [`with_level`].

use crate::{Error, ErrorKind};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use std::fmt::{self, Display};
use synod_base::Version;

/// The result of reading a key.
#[derive(Clone, PartialEq, Eq, Debug)]
#[must_use]
pub enum Record<T> {
    Present(T),
    Absent,
    Unreadable(Unreadable),
}

impl<T: DeserializeOwned> Record<T> {
    /// Decodes a key's value, if it has one.
    pub fn read(key: &str, value: Option<&[u8]>) -> Record<T> {
        match value.map(|value| decode(key.as_bytes(), value)) {
            Some(Ok(record)) => Record::Present(record),
            Some(Err(unreadable)) => Record::Unreadable(unreadable),
            None => Record::Absent,
        }
    }

    /// Returns the record, or `None` if it is known to be absent.
    pub fn known(self) -> Result<Option<T>, Unreadable> {
        match self {
            Record::Present(record) => Ok(Some(record)),
            Record::Absent => Ok(None),
            Record::Unreadable(unreadable) => Err(unreadable),
        }
    }
}

/// A record that cannot be decoded. It lacks the parser's error, which could quote a secret.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Unreadable {
    pub key: String,
    /// Whether it says that it needs a newer version. Otherwise it may also be damaged.
    pub is_newer: bool,
}

impl Unreadable {
    pub fn new(key: &[u8], value: &[u8]) -> Unreadable {
        let key = String::from_utf8_lossy(key).into_owned();
        Unreadable { key, is_newer: supported_json(value).is_none() }
    }
}

impl Display for Unreadable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cause = match self.is_newer {
            true => "a newer version wrote it, so finish the upgrade",
            false => "it is damaged, or a newer version wrote it",
        };
        write!(f, "the record {:?} cannot be read: {cause}", self.key)
    }
}

impl std::error::Error for Unreadable {}

impl From<Unreadable> for Error {
    fn from(record: Unreadable) -> Error {
        // The deletion is not advised here, because only this reader may be too old.
        Error::new(ErrorKind::Unreadable, record.to_string())
            .advise(synod_advice::explain(), "shows an administrator the remedy")
    }
}

impl From<Unreadable> for String {
    fn from(record: Unreadable) -> String {
        Error::from(record).to_string()
    }
}

/// Decodes the value of a key that exists.
pub fn decode<T: DeserializeOwned>(key: &[u8], value: &[u8]) -> Result<T, Unreadable> {
    match if_readable(value) {
        Some(record) => Ok(record),
        None => Err(Unreadable::new(key, value)),
    }
}

/// Like [`decode`], for a caller that has a safe course without the record. `None` means unreadable,
/// never absent. The record is reported through its [`crate::Schema`].
pub fn if_readable<T: DeserializeOwned>(value: &[u8]) -> Option<T> {
    serde_json::from_slice(supported_json(value)?).ok()
}

/// Marks a record as unreadable for programs below the [`Version`] `level`. The mark is not JSON, so it
/// also stops the versions that know no marks.
pub fn with_level(level: u32, json: &[u8]) -> Vec<u8> {
    [format!("v{level}:").as_bytes(), json].concat()
}

/// Returns the level and the JSON of a value that has a mark.
fn split_level(value: &[u8]) -> Option<(u32, &[u8])> {
    let mut parts = value.strip_prefix(b"v")?.splitn(2, |byte| *byte == b':');
    let level = std::str::from_utf8(parts.next()?).ok()?.parse().ok()?;
    Some((level, parts.next()?))
}

fn supported_json(value: &[u8]) -> Option<&[u8]> {
    let (level, json) = split_level(value).unwrap_or((0, value));
    (level <= Version::CURRENT.0).then_some(json)
}

/// Changes some fields of a record of any version, and keeps its level and its other fields. Returns
/// `None` if nothing has changed, or if the value has no fields.
pub fn edit(value: &[u8], change: &dyn Fn(&mut Map<String, Value>)) -> Option<Vec<u8>> {
    let (level, json) = split_level(value).unwrap_or((0, value));
    let before: Map<String, Value> = serde_json::from_slice(json).ok()?;

    let mut fields = before.clone();
    change(&mut fields);
    if fields == before {
        return None;
    }

    let json = Value::Object(fields).to_string().into_bytes();
    Some(if level == 0 { json } else { with_level(level, &json) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_record_is_not_absent_and_is_not_quoted() {
        assert_eq!(Record::<u32>::read("k", None).known(), Ok(None));
        assert_eq!(Record::<u32>::read("k", Some("7".as_bytes())).known(), Ok(Some(7)));

        for value in ["", "{", "\"hunter2\"", "v:7", "v1"] {
            let unreadable = Record::<u32>::read("k", Some(value.as_bytes())).known().unwrap_err();
            assert!(!unreadable.is_newer, "{value}");
            assert!(!String::from(unreadable).contains("hunter2"));
        }
    }

    #[test]
    fn level_keeps_older_readers_out() {
        let current = with_level(Version::CURRENT.0, b"7");
        assert_eq!(decode::<u32>(b"k", &current), Ok(7));
        assert!(serde_json::from_slice::<Value>(&current).is_err());

        let newer = with_level(Version::CURRENT.0 + 1, b"7");
        assert!(decode::<u32>(b"k", &newer).unwrap_err().is_newer);
    }

    #[test]
    fn edit_keeps_the_level_and_unknown_fields() {
        let remove = |fields: &mut Map<String, Value>| drop(fields.remove("a"));

        assert_eq!(edit(br#"v999:{"a":1,"b":2}"#, &remove).unwrap(), br#"v999:{"b":2}"#);
        assert_eq!(edit(br#"{"b":2}"#, &remove), None);
    }
}
