//! Finds the errors in a stream of log lines. A stack trace of Python, Java, Go, Node.js, Ruby, PHP
//! or Rust is one error, whose message is its exception and its deepest cause. In any language, frames
//! make the line before them an error.
//!
//! **Invariant**: an error's ID depends only on its text, so that all nodes and commands agree on
//! it. Numbers and quoted values are left out, so that it survives a release.

mod chain;
mod frame;
mod hint;
pub(crate) mod languages;
mod line;

use super::templates::words::{has_other_script, is_run_letter, latin_words, words};
use super::values::without_values;
use serde::{Deserialize, Serialize};

/// The template of an error's further lines, which would otherwise use up a service's templates.
pub const STACK_TRACE: &str = "(stack trace)";

const MESSAGE_BYTES_MAX: usize = 300;
/// The part of a message that its deepest cause may take.
const CAUSE_BYTES_MAX: usize = 150;
/// Further lines of an error are parsed, but not kept.
const TEXT_BYTES_MAX: usize = 32 << 10;
const PYTHON_TRACEBACK: &str = "Traceback (most recent call last):";
/// Begins a group of Python exceptions, whose lines are indented and start with `|`.
const PYTHON_GROUP: &str = "  + Exception Group Traceback";
/// The lines between the tracebacks of chained Python exceptions.
const PYTHON_CHAINS: [&str; 2] =
    ["The above exception was the direct cause", "During handling of the above exception"];
/// The beginnings of lines that belong to the preceding error, although they are not indented.
const CONTINUATIONS: [&str; 11] = [
    "LINE ",
    "DETAIL:",
    "HINT:",
    "Stack trace:",
    "PHP Stack trace:",
    "stack backtrace:",
    "note: ",
    "[signal ",
    "created by ",
    "#",
    "}",
];
/// The parts of a PostgreSQL error, each on a line with a prefix of its own. They hold the values of
/// the statement, so they are never the message.
const POSTGRES_DETAILS: [&str; 5] =
    [" STATEMENT:  ", " DETAIL:  ", " HINT:  ", " CONTEXT:  ", " QUERY:  "];

/// An error that a program has logged.
#[derive(serde::Serialize, serde::Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct LoggedError {
    /// The exception, or the line without its timestamp. It has no values of a database statement.
    pub message: String,
    /// The innermost place in the application's own code, or an empty string.
    pub location: String,
    /// All its lines.
    pub text: String,
    /// The deepest cause, unless the outermost error tells it. `message` includes it.
    pub cause: String,
    /// The ID of the wider group in which earlier versions count it: the one without `cause`, or for
    /// other scripts than Latin the one that overlooks most of their words.
    pub outer_id: String,
}

impl LoggedError {
    /// Returns the ID of the group of errors that differ from this one only in their data.
    pub fn id(&self) -> String {
        if self.needs_other_scripts() {
            let outer_id = group_id(self.file(), &self.message, Reading::AnyScript);
            return with_cause(outer_id, &self.cause, Reading::AnyScript);
        }
        with_cause(self.outer_id.clone(), &self.cause, Reading::Latin)
    }

    fn file(&self) -> &str {
        self.location.rsplit_once(':').map_or("", |(file, _)| file)
    }

    /// Returns whether the rules for the Latin script would misread it.
    fn needs_other_scripts(&self) -> bool {
        let differs = |text: &str| {
            has_other_script(text) && Reading::Latin.words(text) != Reading::AnyScript.words(text)
        };
        differs(&self.message) || differs(&self.cause)
    }
}

/// The rules by which a message is split into the words of its ID.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reading {
    Latin,
    AnyScript,
}

impl Reading {
    fn words(self, text: &str) -> Vec<String> {
        let text = without_quoted(text, self);
        let found = if self == Reading::Latin { latin_words(&text) } else { words(&text) };
        found.into_iter().map(str::to_owned).collect()
    }

    /// Returns whether the words that make a message's ID include those of its cause.
    fn tells(self, message: &str, cause: &str) -> bool {
        let typed = cause.split_once(": ").filter(|(kind, _)| !kind.contains(' '));
        let wanted = self.words(typed.map_or(cause, |(_, text)| text));
        wanted.len() > 1 && self.words(message).windows(wanted.len()).any(|run| run == wanted)
    }
}

fn group_id(scope: &str, message: &str, reading: Reading) -> String {
    let is_kind =
        |word: &&str| is_type_name(word) && (reading == Reading::Latin || word.is_ascii());
    let kind = message.split([':', ' ']).next().filter(is_kind);
    let words = reading.words(message);

    let parts =
        [scope, kind.unwrap_or_default()].into_iter().chain(words.iter().map(String::as_str));
    let parts: Vec<&[u8]> = parts.map(str::as_bytes).collect();
    format!("{:08x}", synod_base::hash64(&parts) as u32)
}

fn with_cause(outer_id: String, cause: &str, reading: Reading) -> String {
    if cause.is_empty() { outer_id } else { group_id(&outer_id, cause, reading) }
}

fn masked(text: &str) -> String {
    let mut buffer = String::new();
    let plain = without_values(without_colours(text, &mut buffer));
    synod_masking::mask(&Vec::from_iter(plain.split_whitespace()).join(" "), &[])
}

fn shortened(text: &str, bytes_max: usize) -> String {
    match text.len() > bytes_max {
        true => format!("{}…", &text[..text.floor_char_boundary(bytes_max)]),
        false => text.to_owned(),
    }
}

/// The latest occurrence of a group of errors, which a node reports with the group's count.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ErrorExample {
    pub service: String,
    pub id: String,
    pub message: String,
    pub location: String,
    /// Whether it has a stack trace.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_trace: bool,
    /// The ID of the wider group, if that is another. Nodes of earlier versions report the error
    /// under it, so the group inherits its past.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outer_id: Option<String>,
}

fn is_type_name(word: &str) -> bool {
    word.starts_with(char::is_alphabetic) && word.chars().all(|c| c.is_alphabetic() || c == '.')
}

fn without_quoted(text: &str, reading: Reading) -> String {
    let mut kept = String::new();
    let mut open = None;
    for (index, c) in text.char_indices() {
        // The apostrophe of "can't" opens nothing. Without spaces, though, every quote follows a letter.
        let may_open = || {
            !kept.ends_with(char::is_alphanumeric)
                || reading == Reading::AnyScript
                    && kept.ends_with(is_run_letter)
                    && text[index + 1..].contains(c)
        };
        match open {
            Some(quote) if c == quote => open = None,
            Some(_) => {}
            None if "\"'".contains(c) && may_open() => open = Some(c),
            None => kept.push(c),
        }
    }
    kept
}

/// Removes colour codes and a carriage return. Only a line that has colours is copied, into `buffer`.
fn without_colours<'a>(line: &'a str, buffer: &'a mut String) -> &'a str {
    let line = line.trim_end();
    if !line.contains('\x1b') {
        return line;
    }

    let mut parts = line.split("\x1b[");
    buffer.clear();
    buffer.extend(parts.next());
    buffer.extend(
        parts.map(|part| part.split_once(char::is_alphabetic).map_or("", |(_, text)| text)),
    );
    buffer
}

/// What an open error accepts besides indented lines.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Expects {
    /// The error is a message so far, which an exception may follow.
    Exception,
    /// The next line that is not indented is the exception of a Python traceback.
    PythonException,
    /// A Python exception has ended in a colon, so the indented lines say why.
    Reason,
    /// The next line is the message of a Rust panic.
    PanicMessage,
    /// The names of Go functions, which are not indented.
    GoFrames,
    Frames,
}

#[derive(Debug)]
struct OpenError {
    error: LoggedError,
    expects: Expects,
    /// Whether its first lines were not seen, so that its ID would be wrong.
    is_partial: bool,
    chain: chain::Chain,
}

impl OpenError {
    fn new(message: &str, expects: Expects) -> OpenError {
        let error = LoggedError { message: message.into(), ..LoggedError::default() };
        OpenError { error, expects, is_partial: false, chain: chain::Chain::default() }
    }

    /// Opens an error if `line` begins one.
    fn start(line: &str) -> Option<OpenError> {
        if line == PYTHON_TRACEBACK {
            return Some(OpenError::new(line, Expects::PythonException));
        }
        let after = |prefix: &str, marker: &str| {
            line.split_once(prefix)?.1.split_once(marker).map(|(_, rest)| rest)
        };
        let mut open = if let Some(exception) = after("Exception in thread \"", "\" ") {
            OpenError::new(exception, Expects::Frames)
        } else if let Some(exception) = after("Fatal error", "Uncaught ") {
            OpenError::new(exception, Expects::Frames)
        } else if let Some(rest) = after("thread '", " panicked at ") {
            let expects = if rest.ends_with(':') { Expects::PanicMessage } else { Expects::Frames };
            OpenError::new(line, expects)
        } else if let Some(message) = chain::ruby_message(line) {
            let mut open = OpenError::new(message, Expects::Frames);
            open.chain.is_ruby = true;
            open
        } else {
            let line::ErrorLine { message, stack } = line::parse(line)?;
            let is_exception = line::exception_type(line).is_some();
            let expects = if is_exception { Expects::Frames } else { Expects::Exception };
            let mut open = OpenError::new(&message, expects);
            stack.iter().flat_map(|stack| stack.lines()).for_each(|line| _ = open.extend(line));
            open
        };
        open.note_frame(line);
        Some(open)
    }

    /// Opens an error for a line that only the frame after it shows to be one.
    fn before_frame(line: &str, frame: &str) -> OpenError {
        let message = line::without_timestamp(line).trim_end_matches(':');

        let mut open = OpenError::new(message, Expects::Frames);
        open.keep(line);
        open.note_frame(frame);
        open
    }

    fn note_frame(&mut self, line: &str) {
        // Python prints the innermost frame last, and the other languages first.
        let is_innermost = match self.expects {
            Expects::PythonException => line.starts_with("  File \""),
            _ => self.error.location.is_empty() && !self.chain.is_monolog,
        };
        if is_innermost && let Some(location) = frame::location(line) {
            self.error.location = location;
        }
    }

    /// Returns whether `line` belongs to this error.
    fn extend(&mut self, line: &str) -> bool {
        let has_prefix = |prefixes: &[&str]| prefixes.iter().any(|text| line.starts_with(text));
        let is_chained = self.chain.extend(line, &self.error.message);
        let expects = self.expects;
        let mut set = |message: &str, expects| {
            (self.error.message, self.expects) = (message.to_owned(), expects);
        };
        match expects {
            _ if line.is_empty() => {}
            Expects::Frames | Expects::Reason if line.starts_with(PYTHON_GROUP) => return false,
            Expects::PanicMessage => set(&format!("panic: {line}"), Expects::Frames),
            Expects::Reason if line.starts_with([' ', '\t']) => self.chain.add_reason(line),
            _ if line.starts_with([' ', '\t']) => match line.trim_start().strip_prefix("| ") {
                Some(member) if line::exception_type(member).is_some() => {
                    set(member, Expects::Frames)
                }
                _ => self.note_frame(line),
            },
            Expects::PythonException if line.ends_with(':') => set(line, Expects::Reason),
            Expects::PythonException => set(line, Expects::Frames),
            Expects::Exception if line == PYTHON_TRACEBACK => {
                (self.expects, self.is_partial) = (Expects::PythonException, false);
            }
            Expects::Exception if line::exception_type(line).is_some() => {
                set(line, Expects::Frames)
            }
            _ if has_prefix(&PYTHON_CHAINS) => self.expects = Expects::Exception,
            _ if line.starts_with("Caused by: ") => {
                set(line.trim_start_matches("Caused by: "), Expects::Frames);
            }
            _ if line.starts_with("goroutine ") => self.expects = Expects::GoFrames,
            Expects::GoFrames if is_go_function(line) => {}
            // Rails does not indent its frames.
            _ if has_prefix(&CONTINUATIONS) || line.contains(".rb:") && line.ends_with('\'') => {
                self.note_frame(line);
            }
            _ => return is_chained || is_postgres_detail(line),
        }
        true
    }

    fn keep(&mut self, line: &str) {
        if self.error.text.len() + line.len() < TEXT_BYTES_MAX {
            self.error.text.extend([line, "\n"]);
        }
    }

    fn close(self) -> Option<LoggedError> {
        let outer = masked(&self.error.message);
        let mut message = shortened(&outer, MESSAGE_BYTES_MAX);
        let outer_id = group_id(self.error.file(), &message, Reading::Latin);
        // A cause may repeat a statement's values without looking like a database's error.
        let has_values = without_values(&self.error.message) != self.error.message;
        let cause = self.chain.cause().or(chain::inline_cause(&outer).map(str::to_owned));
        let cause = cause.as_deref().map(masked);
        let is_told =
            |reading: Reading| cause.as_ref().is_some_and(|cause| reading.tells(&message, cause));
        let is_told_in_latin = is_told(Reading::Latin);
        let is_repeated = is_told_in_latin && is_told(Reading::AnyScript);
        let cause = cause.filter(|_| !is_repeated).unwrap_or_default();
        let end = cause.find(['"', '\'']).filter(|_| has_values).unwrap_or(cause.len());
        let cause = shortened(&cause, end.min(CAUSE_BYTES_MAX));
        if !message.contains(&cause) {
            let ending = format!("; caused by {cause}");
            message = shortened(&outer, MESSAGE_BYTES_MAX - ending.len()) + &ending;
        }

        let mut error = LoggedError { message, cause, outer_id, ..self.error };
        // An error that a user has ignored under that ID passes the mark on.
        if error.needs_other_scripts() && !is_told_in_latin {
            error.outer_id = with_cause(error.outer_id, &error.cause, Reading::Latin);
        }
        (!self.is_partial).then_some(error)
    }
}

/// Returns whether a line looks like one from the middle of a stack trace. An error does not go on
/// over three other lines in a row.
pub fn is_inner_line(line: &str) -> bool {
    is_inner(without_colours(line, &mut String::new()))
}

fn is_inner(line: &str) -> bool {
    line.is_empty() || line.starts_with([' ', '\t', '#']) || line.contains(".rb:")
}

fn is_go_function(line: &str) -> bool {
    line.ends_with(')') && line.split('(').next().is_some_and(|name| !name.contains(' '))
}

fn is_postgres_detail(line: &str) -> bool {
    POSTGRES_DETAILS.iter().any(|marker| line.contains(marker))
}

/// The result of [`ErrorParser::push`].
#[derive(Debug)]
pub struct ParsedLine {
    /// The error that ended before this line.
    pub ended: Option<LoggedError>,
    /// Whether the line is a further line of an error.
    pub is_continuation: bool,
}

/// Parses one stream.
#[derive(Default, Debug)]
pub struct ErrorParser {
    open: Option<OpenError>,
    /// The last line if it is no part of an error, or else an empty string.
    previous: String,
    /// The current line without its colours.
    buffer: String,
}

impl ErrorParser {
    /// Takes the next line. One that has nothing to do with an error costs one scan and no allocation.
    pub fn push(&mut self, line: &str) -> ParsedLine {
        let line = without_colours(line, &mut self.buffer);
        let mut is_continuation = self.open.as_mut().is_some_and(|open| open.extend(line));
        if frame::is_frame(line) && !is_inner(&self.previous) {
            self.open = Some(OpenError::before_frame(&self.previous, line));
            is_continuation = true;
        }

        let mut ended = None;
        if !is_continuation {
            ended = self.open.take().and_then(OpenError::close);
            self.open = if line.starts_with("  File \"") {
                Some(OpenError { is_partial: true, ..OpenError::new("", Expects::PythonException) })
            } else if line.starts_with(PYTHON_GROUP) {
                Some(OpenError::new("ExceptionGroup", Expects::Frames))
            } else if line.starts_with([' ', '\t'])
                || !hint::may_begin_error(line)
                || is_postgres_detail(line)
            {
                None
            } else {
                OpenError::start(line)
            };
        }

        self.previous.clear();
        match &mut self.open {
            Some(open) => open.keep(line),
            None => self.previous.push_str(&line[..line.floor_char_boundary(TEXT_BYTES_MAX)]),
        }
        if self.buffer.capacity() > TEXT_BYTES_MAX {
            self.buffer = String::new();
        }
        ParsedLine { ended, is_continuation }
    }

    /// Ends the open error, because the stream has paused or ended, or lines will be skipped.
    pub fn finish(&mut self) -> Option<LoggedError> {
        self.previous.clear();
        self.open.take()?.close()
    }
}

#[cfg(test)]
mod tests;
