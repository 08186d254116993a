//! Locates the credentials in a setting, for those who replace them.
//!
//! Masking a harmless value costs little, but replacing one changes what a program does. So switches,
//! limits and long words do not count here.

use super::names::{Secrecy, ends_in, is_among, is_identifier, marks_secret, secrecy};
use super::patterns::{flag_values, has_digit, is_opaque, long_runs, passwords};
use std::ops::Range;

const SWITCHES: &[&str] =
    &["0", "1", "disabled", "enabled", "false", "no", "off", "on", "required", "true", "yes"];
/// Last words of the names of variables that tell builds apart.
const BUILDS: &[&str] = &["build", "checksum", "hash", "id"];

fn range_of(part: &str, text: &str) -> Range<usize> {
    let start = part.as_ptr().addr() - text.as_ptr().addr();
    start..start + part.len()
}

fn names_credential(name: &str, value: &str) -> bool {
    let name_is_plain = ["secret", "passw"].iter().any(|it| name.to_lowercase().contains(it));
    let is_credential = secrecy(name) == Secrecy::Certain
        || marks_secret(name, value)
            && value.parse::<u32>().is_err()
            && (name_is_plain || is_opaque(value));
    is_credential && !value.is_empty() && !is_among(value, SWITCHES)
}

/// Finds the credentials in a command's argument, in order. `flag` is the flag before it, or empty.
pub fn credentials_in_argument(flag: &str, text: &str) -> Vec<Range<usize>> {
    let mut found = passwords(text);
    found.extend(flag_values(text).map(|value| range_of(value, text)));
    found.retain(|range| !range.is_empty() && !is_among(&text[range.clone()], SWITCHES));

    // The rest of a connection string is no secret.
    if names_credential(flag, text) && (found.is_empty() || secrecy(flag) == Secrecy::Certain) {
        return Vec::from_iter(Some(0..text.len()));
    }

    // In a URL's query, a value ends before the next parameter.
    for range in &mut found {
        let is_parameter = text[..range.start].ends_with('=') && text[..range.start].contains('?');
        if let Some(length) = text[range.clone()].find('&').filter(|_| is_parameter) {
            range.end = range.start + length;
        }
    }

    found.retain(|range| !range.is_empty());
    found.sort_by_key(|range| range.start);
    found.dedup_by(|later, earlier| later.start < earlier.end);
    found
}

/// Finds the credentials in a variable's value, in order.
pub fn credentials_in_variable(name: &str, value: &str) -> Vec<Range<usize>> {
    let found = credentials_in_argument(name, value);
    if !found.is_empty() || is_identifier(name) || ends_in(name, BUILDS) {
        return found;
    }

    long_runs(value).filter(|run| has_digit(run)).map(|key| range_of(key, value)).collect()
}
