//! Variables from the command line and from files in the format of `.env`.

use crate::CliResult;
use std::fmt::Display;
use std::fs::File;
use std::path::PathBuf;
use synod_cli_base::{input, note};
use synod_compose::{FILE_BYTES_MAX, Variables, read_env_file, uses_unset_variable};

/// Returns this process's variables.
pub(super) fn environment() -> Variables {
    let variables = std::env::vars_os();
    variables
        .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()))
        .collect()
}

/// Reads the files. Later ones override earlier ones.
pub(super) fn read_files(paths: &[PathBuf]) -> CliResult<Variables> {
    let mut variables = Variables::new();
    for path in paths {
        let with_path = |e: &dyn Display| format!("{}: {e}", path.display());
        let bytes = File::open(path).and_then(|file| input::read(file, FILE_BYTES_MAX));
        let bytes = bytes.map_err(|e| with_path(&e))?;
        let text = synod_formats::decode_text(&bytes).map_err(|e| with_path(&e))?;
        variables.extend(read_env_file(&text, &environment()).map_err(|e| with_path(&e))?);
        if uses_unset_variable(&text, &environment()) {
            note(&with_path(&"a $NAME that is not set counts as empty; single quotes keep a $"));
        }
    }
    Ok(variables)
}

/// Parses `NAME=VALUE`, or like Docker, takes the value of `NAME` from this process.
pub(super) fn parse_or_inherit(text: &str) -> CliResult<(String, String)> {
    super::spec_args::parse_variable(text).or_else(|_| match std::env::var(text) {
        Ok(value) => Ok((text.to_owned(), value)),
        Err(_) => Err("expected NAME=VALUE, or the name of a variable that is set".into()),
    })
}
