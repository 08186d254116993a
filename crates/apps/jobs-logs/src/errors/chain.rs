//! Finds the deepest cause in a chain of errors.
//!
//! The message of a Java or uncaught PHP error is its deepest cause already, so it needs no other.

use super::PYTHON_CHAINS;

/// How Node.js, pino and .NET begin a cause. They print the deepest one last.
const CAUSE_PREFIXES: [&str; 3] = ["[cause]: ", "caused by: ", "---> "];
/// Begins a Rust error's list of causes, which are indented, and numbered if there are several.
const RUST_CAUSES: &str = "Caused by:";
/// How Monolog, which Laravel uses, begins a trace and a cause.
const MONOLOG_TRACE: &str = "[stacktrace]";
const MONOLOG_CAUSE: &str = "[previous exception] [object] (";
/// gRPC prints a status, its details, and then what only its developers need.
const REASON_LINES_MAX: usize = 2;

/// The causes of one error.
#[derive(Default, Debug)]
pub(super) struct Chain {
    deepest: Option<String>,
    /// The lines after an exception that ends in a colon.
    reason: Vec<String>,
    /// Whether the error is Ruby's, which prints each cause like an error of its own.
    pub is_ruby: bool,
    /// Whether the error is Monolog's, whose first line alone decides its location, and so its ID.
    pub is_monolog: bool,
    is_in_list: bool,
}

impl Chain {
    /// Returns the deepest cause. It is not masked.
    pub fn cause(&self) -> Option<String> {
        self.deepest.clone().or_else(|| (!self.reason.is_empty()).then(|| self.reason.join(", ")))
    }

    /// Takes a further line of an exception. Its quotes would keep the reason out of the error's ID.
    pub fn add_reason(&mut self, line: &str) {
        if self.reason.len() < REASON_LINES_MAX {
            let value = line.split_once(" = ").map_or(line, |(_, value)| value);
            self.reason.push(value.trim().trim_matches('"').to_owned());
        }
    }

    /// Takes the next line of the error with `message`. Returns whether it continues the chain.
    pub fn extend(&mut self, line: &str, message: &str) -> bool {
        let text = line.trim_start();
        self.is_in_list &= text.len() < line.len();
        let cause = if line == RUST_CAUSES {
            self.is_in_list = true;
            return true;
        } else if PYTHON_CHAINS.iter().any(|start| line.starts_with(start)) {
            // Python prints the deepest cause first. A handled `KeyError` is usually a miss in a cache,
            // whose key may be a token.
            if !(line.starts_with("During") && message.starts_with("KeyError")) {
                self.deepest = self.cause().or_else(|| Some(message.to_owned()));
            }
            return true;
        } else if line == MONOLOG_TRACE || line.starts_with(MONOLOG_CAUSE) {
            self.is_monolog = true;
            self.deepest = monolog_cause(line).or(self.deepest.take());
            return true;
        } else if let Some(php_wrapper) = line.strip_prefix("Next ") {
            return super::line::exception_type(php_wrapper).is_some();
        } else if self.is_in_list {
            let numbered = text.split_once(": ").filter(|(n, _)| n.parse::<u8>().is_ok());
            numbered.map(|(_, cause)| cause).or(self.deepest.is_none().then_some(text))
        } else if self.is_ruby {
            ruby_message(line)
                .filter(|cause| cause.rsplit('(').next() != message.rsplit('(').next())
        } else {
            CAUSE_PREFIXES
                .iter()
                .find_map(|prefix| text.strip_prefix(*prefix))
                .and_then(without_data)
        };
        let Some(cause) = cause else { return false };
        self.deepest = Some(cause.to_owned());
        true
    }
}

/// Leaves out an object's fields, which may be secret. In JavaScript, any value can be a cause.
fn without_data(cause: &str) -> Option<&str> {
    let cause = cause.split(" {").next()?;
    // An error without a trace is in brackets. So is the bare type of one that is nested too deeply.
    let inner = cause.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    let cause = inner.filter(|inner| inner.contains(": ")).unwrap_or(cause);
    (!cause.starts_with(['{', '[', ' ']) && !matches!(cause, "undefined" | "null")).then_some(cause)
}

/// Reads a line that ends in `CLASS(code: 0): MESSAGE at FILE:LINE)`.
fn monolog_cause(line: &str) -> Option<String> {
    let (class, rest) = line.strip_prefix(MONOLOG_CAUSE)?.split_once("(code: ")?;
    let (_, text) = rest.split_once("): ")?;
    Some(format!("{class}: {}", text.rsplit_once(" at /").map_or(text, |(text, _)| text)))
}

/// Returns the `MESSAGE (CLASS)` of the first line of a Ruby exception.
pub(super) fn ruby_message(line: &str) -> Option<&str> {
    Some(line.split_once(".rb:")?.1.split_once("': ")?.1)
}

/// Returns the end of a chain on one line, as Go prints it: `pay: dial tcp: connection refused`.
/// Other lines end in `name: value`, so only a phrase counts.
pub(super) fn inline_cause(message: &str) -> Option<&str> {
    let (wrappers, cause) = message.rsplit_once(": ")?;
    let is_phrase =
        cause.contains(' ') && cause.chars().all(|c| c.is_ascii_lowercase() || " /".contains(c));
    (is_phrase && wrappers.contains(": ")).then_some(cause)
}
