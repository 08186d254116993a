//! Output for commands that hold a resource. Write errors are ignored, so that a closed pipe does
//! not release the resource.

use std::io::Write;

pub use synod_base::printable;

/// Prints a line to stdout.
pub fn out(line: &str) {
    let mut out = std::io::stdout().lock();
    let _ = writeln!(out, "{line}").and_then(|()| out.flush());
}

/// Prints a message to stderr, prefixed with `synod`. Escapes control characters except newlines.
/// The commands that it advises get this process's scope.
pub fn note(text: &str) {
    let lines: Vec<String> = crate::scoped(text).split('\n').map(printable).collect();
    let _ = writeln!(std::io::stderr().lock(), "synod: {}", lines.join("\n"));
}

/// Prints a line that contains untrusted text, escaped so that it stays one line.
#[macro_export]
macro_rules! line {
    ($($arg:tt)*) => { println!("{}", $crate::printable(&format!($($arg)*))) };
}
