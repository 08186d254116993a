//! Finds the deepest cause in a chain of errors.
//!
//! The message of a Java or PHP error is its deepest cause already, so it needs no other.

use super::PYTHON_CHAINS;

/// How Node.js, pino and .NET begin a cause. They print the deepest one last.
const CAUSE_PREFIXES: [&str; 3] = ["[cause]: ", "caused by: ", "---> "];
/// Begins a Rust error's list of causes, which are indented, and numbered if there are several.
const RUST_CAUSES: &str = "Caused by:";

/// The causes of one error.
#[derive(Default, Debug)]
pub(super) struct Chain {
    /// It is not masked.
    pub deepest: Option<String>,
    /// Whether the error is Ruby's, which prints each cause like an error of its own.
    pub is_ruby: bool,
    is_in_list: bool,
}

impl Chain {
    /// Takes the next line of the error with `message`. Returns whether it continues the chain.
    pub fn extend(&mut self, line: &str, message: &str) -> bool {
        let text = line.trim_start();
        self.is_in_list &= text.len() < line.len();
        let cause = if line == RUST_CAUSES {
            self.is_in_list = true;
            return true;
        } else if PYTHON_CHAINS.iter().any(|start| line.starts_with(start)) {
            // Python prints the deepest cause first.
            self.deepest.get_or_insert_with(|| message.to_owned());
            return true;
        } else if let Some(php_wrapper) = line.strip_prefix("Next ") {
            return super::line::exception_type(php_wrapper).is_some();
        } else if self.is_in_list {
            let numbered = text.split_once(": ").filter(|(n, _)| n.parse::<u8>().is_ok());
            numbered.map(|(_, cause)| cause).or(self.deepest.is_none().then_some(text))
        } else if self.is_ruby {
            ruby_message(line).filter(|cause| cause.rsplit('(').next() != message.rsplit('(').next())
        } else {
            CAUSE_PREFIXES.iter().find_map(|prefix| text.strip_prefix(*prefix))
        };
        let Some(cause) = cause else { return false };
        self.deepest = Some(cause.trim_end_matches(" {").to_owned());
        true
    }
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
