//! The PromQL lexer.

use crate::Error;
use std::ops::Range;

#[derive(Clone, PartialEq, Debug)]
pub enum Token {
    /// An identifier, keyword or metric name (which may contain colons).
    Name(String),
    Number(f64),
    /// A duration, in ms.
    Duration(i64),
    /// A string literal, unquoted and unescaped.
    Text(String),
    /// An operator or a bracket.
    Symbol(&'static str),
    /// The end of input.
    End,
}

/// A token with its byte range.
pub type SpannedToken = (Token, Range<usize>);

const SYMBOLS: [&str; 28] = [
    "=~", "!~", "!=", "==", ">=", "<=", "</", ">/", "(", ")", "{", "}", "[", "]", ",", "+", "-",
    "*", "/", "%", "^", ">", "<", "=", "@", ":", "!", ";",
];

/// Tokenizes `text`. The last token is [`Token::End`].
pub fn tokenize(text: &str) -> Result<Vec<SpannedToken>, Error> {
    let mut lexer = Lexer { text, offset: 0, brackets: 0 };
    let mut tokens = Vec::new();
    loop {
        lexer.skip_blank();
        let from = lexer.offset;
        if from == text.len() {
            tokens.push((Token::End, from..from));
            return Ok(tokens);
        }
        let token = lexer.token()?;
        tokens.push((token, from..lexer.offset));
    }
}

struct Lexer<'a> {
    text: &'a str,
    offset: usize,
    /// Depth of `[` nesting. Inside brackets, a colon is a separator.
    brackets: usize,
}

impl Lexer<'_> {
    fn rest(&self) -> &str {
        &self.text[self.offset..]
    }

    fn peek(&self) -> char {
        self.rest().chars().next().unwrap_or('\0')
    }

    fn skip_blank(&mut self) {
        loop {
            let blank = self.rest().len() - self.rest().trim_start().len();
            self.offset += blank;
            if self.peek() != '#' {
                return;
            }
            self.offset += self.rest().find('\n').unwrap_or(self.rest().len());
        }
    }

    fn take_while(&mut self, predicate: impl Fn(char) -> bool) -> String {
        let end = self.rest().find(|c| !predicate(c)).unwrap_or(self.rest().len());
        let text = self.rest()[..end].to_owned();
        self.offset += end;
        text
    }

    fn fail<T>(&self, from: usize, reason: impl Into<String>) -> Result<T, Error> {
        Err(Error::parse(from..self.offset.max(from + 1).min(self.text.len().max(from)), reason))
    }

    fn token(&mut self) -> Result<Token, Error> {
        let c = self.peek();
        let next_digit = self.rest()[c.len_utf8()..].starts_with(|d: char| d.is_ascii_digit());
        if c.is_ascii_digit() || c == '.' && next_digit {
            return self.number();
        }
        if matches!(c, '"' | '\'' | '`') {
            return self.lex_string(c);
        }
        let allow_colons = self.brackets == 0;
        if c.is_alphabetic() || c == '_' || allow_colons && c == ':' {
            // Prometheus 3.17 allows Unicode letters and inner dots without quotes.
            let is_name_char = |c: char| {
                c.is_alphabetic()
                    || c.is_ascii_digit()
                    || matches!(c, '_' | '.')
                    || allow_colons && c == ':'
            };
            return Ok(Token::Name(self.take_while(is_name_char)));
        }
        match SYMBOLS.iter().find(|s| self.rest().starts_with(**s)) {
            Some(sign) => {
                self.offset += sign.len();
                match *sign {
                    "[" => self.brackets += 1,
                    "]" => self.brackets = self.brackets.saturating_sub(1),
                    _ => {}
                }
                Ok(Token::Symbol(sign))
            }
            None => {
                let from = self.offset;
                self.offset += c.len_utf8();
                self.fail(from, format!("unexpected character {c:?}"))
            }
        }
    }

    /// Reads digits, dropping the underscore that may precede each.
    fn digits(&mut self, digit: impl Fn(char) -> bool) -> String {
        let mut text = String::new();
        loop {
            text += &self.take_while(&digit);
            let at_separator = self.peek() == '_' && self.rest()[1..].starts_with(&digit);
            if !at_separator {
                return text;
            }
            self.offset += 1;
        }
    }

    fn number(&mut self) -> Result<Token, Error> {
        let from = self.offset;
        let lower = self.rest().get(..2).unwrap_or_default().to_ascii_lowercase();
        if lower == "0x" {
            self.offset += 2;
            let digits = self.digits(|c| c.is_ascii_hexdigit());
            let number = i64::from_str_radix(&digits, 16);
            return match number {
                Ok(n) => Ok(Token::Number(n as f64)),
                Err(_) => {
                    self.fail(from, format!("bad number {:?}", &self.text[from..self.offset]))
                }
            };
        }
        let integer_part = self.digits(|c| c.is_ascii_digit());
        if self.peek().is_ascii_alphabetic() && !matches!(self.peek(), 'e' | 'E') {
            self.offset = from;
            let text = self.take_while(|c| c.is_ascii_alphanumeric());
            return match parse_duration(&text) {
                Some(ms) => Ok(Token::Duration(ms)),
                None => self.fail(from, format!("bad number or duration {text:?}")),
            };
        }
        let mut text = integer_part;
        if self.peek() == '.' {
            self.offset += 1;
            text += ".";
            text += &self.digits(|c| c.is_ascii_digit());
        }
        if matches!(self.peek(), 'e' | 'E') {
            self.offset += 1;
            text += "e";
            if matches!(self.peek(), '+' | '-') {
                text.push(self.peek());
                self.offset += 1;
            }
            text += &self.take_while(|c| c.is_ascii_digit());
        }
        if self.peek().is_ascii_alphabetic() || self.peek() == '_' {
            self.take_while(|c| c.is_ascii_alphanumeric() || c == '_');
            return self.fail(from, format!("bad number {:?}", &self.text[from..self.offset]));
        }
        // As in Go, an integer with a leading 0 is octal if possible.
        let octal = text.len() > 1 && text.starts_with('0');
        if octal && let Ok(n) = i64::from_str_radix(&text, 8) {
            return Ok(Token::Number(n as f64));
        }
        match text.parse::<f64>() {
            Ok(n) if n.is_finite() => Ok(Token::Number(n)),
            _ => self.fail(from, format!("bad number {text:?}")),
        }
    }

    fn lex_string(&mut self, quote: char) -> Result<Token, Error> {
        let from = self.offset;
        self.offset += 1;
        let mut bytes = Vec::new();
        loop {
            let Some(c) = self.rest().chars().next() else {
                return self.fail(from, "unterminated quoted string");
            };
            self.offset += c.len_utf8();
            match c {
                c if c == quote => break,
                '\n' if quote != '`' => return self.fail(from, "unterminated quoted string"),
                '\\' if quote != '`' => self.escape(quote, &mut bytes)?,
                c => bytes.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes()),
            }
        }
        Ok(Token::Text(String::from_utf8_lossy(&bytes).into_owned()))
    }

    /// Reads a Go-style escape sequence.
    fn escape(&mut self, quote: char, out: &mut Vec<u8>) -> Result<(), Error> {
        let from = self.offset - 1;
        let c = self.peek();
        self.offset += c.len_utf8().min(self.rest().len());
        let simple_escape = match c {
            'a' => Some(7),
            'b' => Some(8),
            'f' => Some(12),
            'n' => Some(b'\n'),
            'r' => Some(b'\r'),
            't' => Some(b'\t'),
            'v' => Some(11),
            '\\' => Some(b'\\'),
            c if c == quote => Some(quote as u8),
            _ => None,
        };
        if let Some(byte) = simple_escape {
            out.push(byte);
            return Ok(());
        }
        let digits = match c {
            'x' => (2, 16),
            'u' => (4, 16),
            'U' => (8, 16),
            '0'..='7' => {
                self.offset -= 1;
                (3, 8)
            }
            _ => return self.fail(from, "unknown escape sequence"),
        };
        let code = self.rest().get(..digits.0).and_then(|d| u32::from_str_radix(d, digits.1).ok());
        let Some(code) = code else { return self.fail(from, "bad escape sequence") };
        self.offset += digits.0;
        match (c, u8::try_from(code), char::from_u32(code)) {
            ('x' | '0'..='7', Ok(byte), _) => out.push(byte),
            ('u' | 'U', _, Some(c)) => out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes()),
            _ => return self.fail(from, "escape sequence is an invalid Unicode code point"),
        }
        Ok(())
    }
}

/// The maximum duration in ms: 292 years, the range of 64-bit nanoseconds.
pub const DURATION_MAX: i64 = i64::MAX / 1_000_000;

/// Duration units and their lengths in ms.
pub const UNITS: [(&str, i64); 7] = [
    ("y", 365 * 86_400_000),
    ("w", 7 * 86_400_000),
    ("d", 86_400_000),
    ("h", 3_600_000),
    ("m", 60_000),
    ("s", 1_000),
    ("ms", 1),
];

/// Parses a duration such as `1h30m` into ms. Units must be in descending order and not repeat.
pub fn parse_duration(text: &str) -> Option<i64> {
    let mut rest = text;
    let mut total = 0i64;
    let mut last = None;
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !c.is_ascii_digit())?;
        let number: i64 = rest[..digits].parse().ok()?;
        let unit = &rest[digits..];
        let end = unit.find(|c: char| c.is_ascii_digit()).unwrap_or(unit.len());
        let unit_index = UNITS.iter().position(|(name, _)| *name == &unit[..end])?;
        if last.is_some_and(|l| unit_index <= l) {
            return None;
        }
        last = Some(unit_index);
        total = total.checked_add(number.checked_mul(UNITS[unit_index].1)?)?;
        rest = &unit[end..];
    }
    last.filter(|_| total <= DURATION_MAX).map(|_| total)
}
