//! Gives the volumes in a stream other names.

use crate::format::{Decoder, Encoder, Record, damaged};
use std::collections::BTreeMap;
use std::io::{self, Read, Write};

/// Copies a stream, and replaces the names of its volumes. Fails if it lacks one of `names`.
pub fn rename(
    input: impl Read,
    names: &BTreeMap<String, String>,
    out: &mut dyn Write,
) -> io::Result<()> {
    let mut decoder = Decoder::new(input)?;
    let mut encoder = Encoder::default();
    let mut unseen = names.clone();
    loop {
        let record = match decoder.read()? {
            Record::End if unseen.is_empty() => return encoder.write(out, &Record::End),
            Record::End => return Err(damaged("it lacks a volume")),
            Record::Volume(name) => {
                let old = String::from_utf8_lossy(&name).into_owned();
                unseen.remove(&old);
                Record::Volume(names.get(&old).map_or(name, |new| new.clone().into_bytes()))
            }
            other => other,
        };
        encoder.write(out, &record)?;
    }
}
