//! Parses user-written TOML, with readable error messages.

use crate::CliResult;
use serde::de::DeserializeOwned;
use synod_base::explain_serde_error;

/// Parses TOML text. Errors give the line and column.
pub fn parse<T: DeserializeOwned>(text: &str) -> CliResult<T> {
    toml::from_str(text).map_err(|e| {
        let start = e.span().map_or(0, |span| span.start);
        let (before, rest) = text.split_at_checked(start).unwrap_or_default();
        let number = before.matches('\n').count();
        let line = before.rsplit('\n').next();
        let line = line.unwrap_or_default();
        let mistake_hint =
            text.lines().nth(number).and_then(synod_base::hidden_mistake).map(str::to_owned);
        let reason =
            mistake_hint.or_else(|| explain_serde_error(e.message())).unwrap_or_else(|| {
                if e.message().starts_with("duplicate key") {
                    "this key is set twice".into()
                } else if e.message().contains("escape") {
                    r"a backslash starts an escape in double quotes: write \\, or use single quotes"
                        .into()
                } else if toml::from_str::<toml::Table>(text).is_ok() {
                    // The TOML is valid, so use the message of the type that rejected it.
                    e.message().to_owned()
                } else if line.contains('=') && rest.starts_with(char::is_alphabetic) {
                    "a string needs quotes around it".into()
                } else {
                    "invalid TOML: expected NAME = VALUE, with quotes around strings".into()
                }
            });
        format!("line {} column {}: {reason}", number + 1, line.chars().count() + 1)
    })
}
