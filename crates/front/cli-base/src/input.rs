//! Reads standard input and the user's files, up to a limit, and asks for confirmations.

use std::fs::File;
use std::io::{self, BufRead, IsTerminal, Read, Write};
use std::os::fd::AsFd;
use std::path::Path;
use synod_formats::format_bytes;

/// The limit for a line with a credential, a token, a URL or an answer, bytes.
pub const LINE_BYTES_MAX: usize = 64 << 10;
/// The limit for a document that has no limit of its own, such as a rule file, bytes.
pub const DOCUMENT_BYTES_MAX: usize = 16 << 20;

fn within(bytes: Vec<u8>, limit: usize) -> io::Result<Vec<u8>> {
    if bytes.len() <= limit {
        return Ok(bytes);
    }
    let reason = format!("the input is larger than the limit of {}", format_bytes(limit as u64));
    Err(io::Error::new(io::ErrorKind::FileTooLarge, reason))
}

/// Reads all of `source`, and fails as soon as it exceeds `limit` bytes.
pub fn read(source: impl Read, limit: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    source.take(limit as u64 + 1).read_to_end(&mut bytes)?;
    within(bytes, limit)
}

/// Reads a file of at most [`DOCUMENT_BYTES_MAX`].
pub fn read_document(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    read(File::open(path)?, DOCUMENT_BYTES_MAX)
}

/// Reads a line of at most [`LINE_BYTES_MAX`] from standard input, with its line end.
pub fn read_line() -> io::Result<String> {
    let mut bytes = Vec::new();
    io::stdin().lock().take(LINE_BYTES_MAX as u64 + 1).read_until(b'\n', &mut bytes)?;
    String::from_utf8(within(bytes, LINE_BYTES_MAX)?)
        .map_err(|_| io::Error::new(io::ErrorKind::InvalidData, "the input is not valid UTF-8"))
}

/// Returns whether somebody can answer a question. Where the output goes says nothing about that.
pub fn is_attended() -> bool {
    io::stdin().is_terminal()
}

/// How a command that needs a confirmation gets it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Confirmation {
    /// The user has passed `--yes`.
    Given,
    Ask,
    /// Nobody can be asked. A command then refuses, unless scripts rely on it to go ahead.
    Unattended,
}

impl Confirmation {
    pub fn of(yes: bool) -> Confirmation {
        match (yes, is_attended()) {
            (true, _) => Confirmation::Given,
            (false, true) => Confirmation::Ask,
            (false, false) => Confirmation::Unattended,
        }
    }

    /// Fails with `refusal` unless the user has confirmed, or does so now.
    pub fn require(self, question: &str, refusal: &str) -> crate::CliResult {
        match self {
            Confirmation::Given => Ok(()),
            Confirmation::Ask => require_yes(question, refusal),
            Confirmation::Unattended => {
                Err(format!("{refusal}: pass --yes to confirm without a terminal"))
            }
        }
    }
}

/// Writes a prompt to the terminal from which the answer is read, even if stderr is redirected.
pub fn show_prompt(text: &str) -> io::Result<()> {
    let write = |mut terminal: File| terminal.write_all(text.as_bytes());

    if is_attended() && !io::stderr().is_terminal() {
        let shown = io::stdin().as_fd().try_clone_to_owned().map(File::from).and_then(write);
        // After `</dev/tty`, standard input is open only for reading.
        let shown = shown.or_else(|_| File::options().write(true).open("/dev/tty").and_then(write));
        if shown.is_ok() {
            return Ok(());
        }
    }

    io::stderr().write_all(text.as_bytes())
}

/// Asks a question, and returns whether the answer is yes. The end of the input counts as no.
pub fn confirm(question: &str) -> io::Result<bool> {
    show_prompt(&format!("{} [y/N] ", crate::printable(question)))?;
    Ok(matches!(read_line()?.trim().to_ascii_lowercase().as_str(), "y" | "yes"))
}

/// Like [`confirm`], but fails with `refusal` unless the answer is yes.
pub fn require_yes(question: &str, refusal: &str) -> crate::CliResult {
    let is_approved = confirm(question).map_err(|e| format!("cannot read the answer: {e}"))?;
    if is_approved { Ok(()) } else { Err(refusal.into()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reading_stops_one_byte_past_the_limit() {
        assert_eq!(read(io::repeat(0).take(1024), 1024).unwrap().len(), 1024);
        let mut source = io::repeat(0).take(2000);
        assert!(read(&mut source, 1024).unwrap_err().to_string().ends_with("limit of 1 KiB"));
        assert_eq!(source.limit(), 2000 - 1025);
    }
}
