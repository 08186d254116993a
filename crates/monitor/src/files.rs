//! Reading of user-edited text files.

use std::io;
use std::path::Path;

/// Reads a text file, detecting its encoding.
pub(crate) fn read(path: impl AsRef<Path>) -> io::Result<String> {
    synod_base::decode_text(&std::fs::read(path)?).map_err(io::Error::other)
}
