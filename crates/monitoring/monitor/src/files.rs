//! Reading of user-edited text files.

use std::io::{self, Read};
use std::path::Path;

/// Far above any configuration, and above a list of a million targets.
const FILE_BYTES_MAX: u64 = 128 << 20;

/// Reads a text file, detecting its encoding.
pub(crate) fn read(path: impl AsRef<Path>) -> io::Result<String> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        let limit = FILE_BYTES_MAX >> 20;
        return Err(io::Error::other(format!("the file is larger than the limit of {limit} MiB")));
    }
    synod_formats::decode_text(&bytes).map_err(io::Error::other)
}
