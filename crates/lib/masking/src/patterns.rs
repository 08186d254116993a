//! Finds credentials in a text by their surroundings, without knowing their values.

use super::SECRET_BYTES_MIN;
use super::names::{Secrecy, ends_in, is_among, marks_secret, secrecy};
use std::ops::Range;

/// A run of this many letters and digits may be a generated key.
const KEY_BYTES_MIN: usize = 16;
const QUOTES: [char; 2] = ['"', '\''];
/// The words that precede the credential in an `Authorization` header.
const SCHEMES: &[&str] = &["apikey", "basic", "bearer", "bot", "negotiate", "ntlm", "token"];

pub(crate) fn has_digit(text: &str) -> bool {
    text.contains(|c: char| c.is_ascii_digit())
}

pub(crate) fn long_runs(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric()).filter(|run| run.len() >= KEY_BYTES_MIN)
}

/// Tells a credential from the next word of a sentence, as in `bad token: expired`.
pub(crate) fn is_opaque(word: &str) -> bool {
    word.len() >= SECRET_BYTES_MIN && has_digit(word) || long_runs(word).next().is_some()
}

/// Returns the range from `start` up to the first character that ends it.
fn until(text: &str, start: usize, is_end: impl FnMut(char) -> bool) -> Range<usize> {
    start..text[start..].find(is_end).map_or(text.len(), |length| start + length)
}

/// Finds the word of an HTTP header that follows `start` and any spaces.
fn header_word(text: &str, start: usize) -> Range<usize> {
    let start = until(text, start, |c| c != ' ').end;
    until(text, start, |c| c.is_whitespace() || "\"'\\,;)]}".contains(c))
}

/// Finds the password in a URL whose authority begins at `start`. It may have unescaped characters.
fn url_password(text: &str, start: usize) -> Option<Range<usize>> {
    let url = text[start..].split("://").next()?;
    let url = url.split(|c: char| c.is_whitespace() || c == '"').next()?;
    let (credentials, _) = url.rsplit_once('@')?;
    let (user, password) = credentials.split_once(':')?;
    let is_port = password.split_once('/').is_some_and(|(port, _)| port.parse::<u16>().is_ok());
    (!is_port && !user.contains('/')).then_some(start + user.len() + 1..start + credentials.len())
}

/// Finds the value that begins at `start`, without its quotes.
fn assigned_value(text: &str, start: usize) -> Range<usize> {
    // JSON within a string has escaped quotes.
    if let Some(rest) = text[start..].strip_prefix("\\\"") {
        let line = rest.lines().next().unwrap_or_default();
        return start + 2..start + 2 + line.find("\\\"").unwrap_or(line.len());
    }

    let Some(quote) = text[start..].chars().next().filter(|c| QUOTES.contains(c)) else {
        return until(text, start, char::is_whitespace);
    };
    let mut is_escaped = false;
    until(text, start + 1, |c| {
        let is_end = c == '\n' || c == quote && !is_escaped;
        is_escaped = c == '\\' && !is_escaped;
        is_end
    })
}

/// Finds the credential in the value of an `Authorization` header.
fn authorization(text: &str, start: usize) -> Option<Range<usize>> {
    let first = header_word(text, start);
    let second = header_word(text, first.end);
    if is_among(&text[first.clone()], SCHEMES) {
        return Some(second);
    }

    // The header has another scheme, or none.
    let last = [second, first].into_iter().find(|word| is_opaque(&text[word.clone()]))?;
    Some(start..last.end)
}

/// Finds the value after the `=`, `=>` or `:` at `at`, if the name before it makes it secret.
fn labelled_value(text: &str, at: usize) -> Option<Range<usize>> {
    let before = text[..at].trim_end_matches([' ', '"', '\'', '\\', ']']);
    let name = before.rsplit(|c: char| !c.is_ascii_alphanumeric() && !"_-.".contains(c)).next()?;
    let secrecy = secrecy(name);
    if secrecy == Secrecy::Unlikely {
        return None;
    }

    let is_adjacent = before.len() == at;
    let is_assignment = is_adjacent && text[at..].starts_with('=');
    let start = until(text, at + 1, |c| is_assignment || !" >[".contains(c)).end;
    let range = assigned_value(text, start);
    let value = &text[range.clone()];

    if ends_in(name, &["authorization"]) {
        return authorization(text, range.start);
    }
    if ends_in(name, &["cookie"]) && value.contains('=') && range.start == start {
        return Some(until(text, start, |c| c == '\n'));
    }

    // A colon also precedes a port, an image's tag, or the rest of a sentence.
    let is_quoted = range.start > start;
    let is_secret = match secrecy {
        Secrecy::Certain if is_assignment || is_quoted => true,
        _ if is_assignment || is_quoted && !is_adjacent => {
            value.len() >= SECRET_BYTES_MIN && marks_secret(name, value)
        }
        _ if range.start == at + 1 => false,
        Secrecy::Certain => is_opaque(value),
        _ => long_runs(value).any(has_digit),
    };
    is_secret.then_some(range)
}

/// Finds the values after `password=`, `"token":`, `Authorization:`, `Bearer` and the like.
pub(crate) fn labelled_values(text: &str) -> impl Iterator<Item = Range<usize>> {
    let named = text.match_indices(['=', ':']).filter_map(|(at, _)| labelled_value(text, at));

    let bearers = text.match_indices("Bearer ").chain(text.match_indices("bearer "));
    let tokens = bearers.map(|(at, scheme)| header_word(text, at + scheme.len()));
    let tokens = tokens.filter(|token| is_opaque(&text[token.clone()]));

    named.chain(tokens).filter(|range| !range.is_empty())
}

/// Finds the passwords in URLs, and the labelled values.
pub(crate) fn passwords(text: &str) -> Vec<Range<usize>> {
    let in_urls = text.match_indices("://").filter_map(|(at, _)| url_password(text, at + 3));
    in_urls.filter(|range| !range.is_empty()).chain(labelled_values(text)).collect()
}

/// Returns the words of a command line that follow a flag such as `--password`.
pub(crate) fn flag_values(line: &str) -> impl Iterator<Item = &str> {
    let pairs = line.split_whitespace().zip(line.split_whitespace().skip(1));
    pairs.filter_map(|(flag, word)| {
        let value = word.trim_matches(QUOTES);
        let is_value = flag.starts_with("--") && !flag.contains('=') && !word.starts_with('-');
        (is_value && marks_secret(flag, value)).then_some(value)
    })
}
