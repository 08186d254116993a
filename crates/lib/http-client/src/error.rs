//! Failed requests, and the causes of errors.

use std::error::Error;
use std::time::Duration;
use std::{fmt, io};

/// A failed request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Failure {
    /// No connection could be opened.
    Unreachable(String),
    /// Another attempt may succeed, after the time that the server has named, if any.
    Transient(String, Option<Duration>),
    Permanent(String),
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Failure::Unreachable(reason)
        | Failure::Transient(reason, _)
        | Failure::Permanent(reason)) = self;
        f.write_str(reason)
    }
}

impl Error for Failure {}

impl From<Failure> for String {
    fn from(failure: Failure) -> String {
        failure.to_string()
    }
}

/// Formats an error with its source chain, root cause last.
pub fn error_chain(error: &dyn Error) -> String {
    let chain = std::iter::successors(Some(error), |&e| e.source());
    chain.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

/// Like [`error_chain`], but leaves out a cause that an outer error has already quoted.
pub fn brief_error_chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    for cause in std::iter::successors(error.source(), |&e| e.source()) {
        let cause = cause.to_string();
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

/// Returns the last error of a source chain.
pub fn root_cause<'a>(error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    error.source().map_or(error, root_cause)
}

/// Returns the first error of this type in a source chain.
pub fn find_cause<'a, E: Error + 'static>(error: &'a (dyn Error + 'static)) -> Option<&'a E> {
    // The source of an I/O error skips the error that it wraps.
    let wrapped = error.downcast_ref::<io::Error>().and_then(|e| Some(e.get_ref()? as _));
    error.downcast_ref().or_else(|| find_cause(wrapped.or(error.source())?))
}
