//! Key extraction, partitioning and sort order.

use crate::key_field::{KeyField, encode, parse_fields};
use memchr::memchr;
use serde::{Deserialize, Serialize};

/// The key format of a mapper's output, with the rules for partitioning and sorting.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
#[serde(default)]
pub struct KeyFormat {
    /// The field separator of a line.
    pub separator: u8,
    /// The number of leading fields that form the key.
    pub fields: u32,
    /// The field separator within a key, used by `partition` and `order`.
    #[serde(rename = "inner")]
    pub key_field_separator: u8,
    /// The fields that select the reducer; the whole key if empty.
    pub partition: Vec<KeyField>,
    /// Whether to hash the whole key as a Java string (UTF-16) rather than as bytes.
    #[serde(rename = "as_text")]
    pub hash_as_text: bool,
    /// The sort fields; the key's raw bytes if empty.
    pub order: Vec<KeyField>,
}

impl Default for KeyFormat {
    fn default() -> KeyFormat {
        KeyFormat {
            separator: b'\t',
            fields: 1,
            key_field_separator: b'\t',
            partition: vec![],
            hash_as_text: false,
            order: vec![],
        }
    }
}

/// Computes Java's hash code over signed bytes.
fn java_hash(seed: i32, bytes: &[u8]) -> i32 {
    let add = |hash: i32, byte: &u8| hash.wrapping_mul(31).wrapping_add(i32::from(*byte as i8));
    bytes.iter().fold(seed, add)
}

impl KeyFormat {
    /// Sets the sort order from `sort` options, such as `-k1,1 -k2,2nr`.
    pub fn sort_by(&mut self, options: &str) -> Result<(), String> {
        self.order = parse_fields(options)?;
        Ok(())
    }

    /// Sets the partitioning fields from `sort` options.
    pub fn partition_by(&mut self, options: &str) -> Result<(), String> {
        self.partition = parse_fields(options)?;
        Ok(())
    }

    /// Returns whether lines already have the form key, tab, value.
    pub fn is_default_format(&self) -> bool {
        self.separator == b'\t' && self.fields == 1
    }

    /// Splits a line into key and value. A line with too few fields is all key.
    pub fn split_line<'a>(&self, line: &'a [u8]) -> (&'a [u8], &'a [u8]) {
        let mut offset = 0;
        for field in 1..=self.fields {
            let Some(end) = memchr(self.separator, &line[offset..]) else { return (line, &[]) };
            if field == self.fields {
                return (&line[..offset + end], &line[offset + end + 1..]);
            }
            offset += end + 1;
        }
        (line, &[])
    }

    /// Splits a line of combiner output. The combiner's input always has a tab after the key,
    /// whatever the separator.
    pub fn split_combined<'a>(&self, line: &'a [u8]) -> (&'a [u8], &'a [u8]) {
        match memchr(b'\t', line).filter(|_| self.separator != b'\t') {
            Some(end) => (&line[..end], &line[end + 1..]),
            None => self.split_line(line),
        }
    }

    /// Returns the partition (reducer number) of a key.
    pub fn partition_of(&self, key: &[u8], reduces: u32) -> u32 {
        if reduces < 2 {
            return 0;
        }
        let hash = match &self.partition[..] {
            [] if self.hash_as_text => String::from_utf8_lossy(key)
                .encode_utf16()
                .fold(0, |hash: i32, unit| hash.wrapping_mul(31).wrapping_add(unit.into())),
            [] => java_hash(1, key),
            fields => fields.iter().fold(0, |sum, field| {
                field
                    .extract(key, self.key_field_separator)
                    .map_or(sum, |bytes| java_hash(sum, bytes))
            }),
        };
        (hash & i32::MAX) as u32 % reduces
    }

    /// Appends the key's encoded sort fields. Appends nothing if keys sort by their raw bytes.
    pub fn append_sort_key(&self, key: &[u8], out: &mut Vec<u8>) {
        for field in &self.order {
            encode(field, field.extract(key, self.key_field_separator), out);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_has_the_configured_number_of_fields() {
        let mut keys = KeyFormat::default();
        let split = |keys: &KeyFormat, line: &'static str| {
            let (key, value) = keys.split_line(line.as_bytes());
            [key, value].map(|b| String::from_utf8_lossy(b).into_owned())
        };
        assert_eq!(split(&keys, "a\tb\tc"), ["a", "b\tc"]);
        assert_eq!(split(&keys, "abc"), ["abc", ""]);
        assert_eq!(split(&keys, "\tx"), ["", "x"]);
        (keys.separator, keys.fields) = (b'.', 2);
        assert_eq!(split(&keys, "11.12.1.2"), ["11.12", "1.2"]);
        assert_eq!(split(&keys, "11.12"), ["11.12", ""]);
        assert_eq!(keys.split_combined(b"11.12\t1.2"), keys.split_combined(b"11.12.1.2"));
    }

    /// By hand: 31 + 97 = 128; 31 * 128 + 98 = 4066; a byte of 0xc3 is -61.
    #[test]
    fn partitioning_matches_java_hash_codes() {
        let mut keys = KeyFormat::default();
        assert_eq!(keys.partition_of(b"", 7), 1);
        assert_eq!(keys.partition_of(b"a", 1_000), 128);
        assert_eq!(keys.partition_of(b"ab", 10_000), 4_066);
        assert_eq!(keys.partition_of(b"\xc3", 1 << 30), ((31 - 61) & i32::MAX) as u32 % (1 << 30));
        assert_eq!(keys.partition_of(b"anything", 1), 0);
        keys.hash_as_text = true;
        assert_eq!(keys.partition_of("aé".as_bytes(), 10_000), 31 * 97 + 0xe9);
        // The field-based hash starts at 0.
        keys.partition_by("-k2,2").unwrap();
        assert_eq!(keys.partition_of(b"x\ta\ty", 1_000), 97);
        assert_eq!(keys.partition_of(b"x", 1_000), 0);
    }

    #[test]
    fn key_order_matches_unix_sort() {
        let order = |options: &str, keys: &[&str]| {
            let mut key_format = KeyFormat::default();
            key_format.sort_by(options).unwrap();
            let rank = |key: &&str| {
                let mut rank = Vec::new();
                key_format.append_sort_key(key.as_bytes(), &mut rank);
                rank
            };
            assert!(keys.is_sorted_by_key(rank), "{options}: {keys:?}");
        };
        order("-n", &["-10", "-9.5", "-9.25", "-0", "0", "x", "0.5", "7", "07.5", "10", "1000"]);
        order("-r", &["b", "ab", "aa", "a", ""]);
        order("-k1,1 -k2,2nr", &["a\t10", "a\t9", "a\t-1", "a", "ab\t3", "b\t5"]);
        order("-k2.2,2", &["x\tza", "y\tyab", "a\tab"]);
        order("-k2", &["x", "x\ta", "a\ta\tb"]);
    }
}
