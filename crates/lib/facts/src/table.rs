//! Ties the keys of records to their type.

use crate::{Record, Unreadable, decode, if_readable};
use serde::de::DeserializeOwned;
use std::marker::PhantomData;

/// The records of one type. A prefix that does not end in a slash is the key of a single record,
/// whose name is empty.
pub struct Table<T> {
    prefix: &'static str,
    record: PhantomData<fn() -> T>,
}

/// Some records of a table, each with its name.
pub struct Listing<T> {
    pub present: Vec<(String, T)>,
    pub unreadable: Vec<(String, Unreadable)>,
}

impl<T: DeserializeOwned> Table<T> {
    pub const fn new(prefix: &'static str) -> Table<T> {
        Table { prefix, record: PhantomData }
    }

    pub fn key(&self, name: &str) -> String {
        [self.prefix, name].concat()
    }

    /// Decodes the value that was found for a name, if any.
    pub fn read(&self, name: &str, value: Option<&[u8]>) -> Record<T> {
        Record::read(&self.key(name), value)
    }

    /// Decodes keys and their values, and keeps their order.
    pub fn list(&self, pairs: &mut dyn Iterator<Item = (&[u8], &[u8])>) -> Listing<T> {
        let mut listing = Listing { present: Vec::new(), unreadable: Vec::new() };

        for (key, value) in pairs {
            let Some(name) = name_in(self.prefix, key) else { continue };
            match decode(key, value) {
                Ok(record) => listing.present.push((name, record)),
                Err(unreadable) => listing.unreadable.push((name, unreadable)),
            }
        }

        listing
    }

    pub const fn schema(&self) -> Schema {
        Schema::of::<T>(self.prefix)
    }
}

fn name_in(prefix: &str, key: &[u8]) -> Option<String> {
    let name = key.strip_prefix(prefix.as_bytes())?;
    (name.is_empty() || prefix.ends_with('/')).then(|| String::from_utf8_lossy(name).into_owned())
}

/// A table without its type. With these, a node finds and discards the unreadable records of all parts.
#[derive(Clone, Copy, Debug)]
pub struct Schema {
    pub prefix: &'static str,
    pub can_read: fn(&[u8]) -> bool,
}

fn can_read<T: DeserializeOwned>(value: &[u8]) -> bool {
    if_readable::<T>(value).is_some()
}

impl Schema {
    pub const fn of<T: DeserializeOwned>(prefix: &'static str) -> Schema {
        Schema { prefix, can_read: can_read::<T> }
    }

    /// Returns whether a key belongs to the table, and its value cannot be read.
    pub fn rejects(&self, key: &[u8], value: &[u8]) -> bool {
        name_in(self.prefix, key).is_some() && !(self.can_read)(value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_record_is_listed_and_hides_no_other() {
        let pairs = [("n/a", "1"), ("n/b", "?"), ("n/c", "3"), ("other", "?")];
        let mut pairs = pairs.iter().map(|(key, value)| (key.as_bytes(), value.as_bytes()));

        let listing = Table::<u32>::new("n/").list(&mut pairs);

        assert_eq!(listing.present, [("a".to_owned(), 1), ("c".to_owned(), 3)]);
        assert_eq!(listing.unreadable, [("b".to_owned(), Unreadable::new(b"n/b", b"?"))]);
    }

    #[test]
    fn single_record_does_not_judge_longer_keys() {
        let schema = Schema::of::<u32>("backup/trial");

        assert!(schema.rejects(b"backup/trial", b"?"));
        assert!(!schema.rejects(b"backup/trial", b"1"));
        assert!(!schema.rejects(b"backup/trial-lock", b"?"));
    }
}
