//! Splits SQL into tokens, and drops the text of its literals and comments.
//!
//! **Invariant**: the result does not depend on the session's settings, which an observer cannot
//! know for sure. Where backslash modes or character sets disagree about a literal's end, the
//! lexer stops.

use crate::framer::take;

/// A database's rules for quotes and comments.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Dialect {
    Postgres,
    MySql,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Token<'a> {
    /// A keyword or a name.
    Word(&'a str),
    /// A quoted name, which has only the characters of a word.
    Name(&'a str),
    /// A literal, a parameter, or a name that might be mistaken for one.
    Value,
    Symbol(u8),
}

/// The reason why there is no further token.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    Complete,
    /// The rest can be read in several ways.
    Ambiguous,
    /// The text ends within a literal, a comment or parentheses. Unless it was cut, it is broken.
    Unclosed,
    /// The quotes are wrong, as in `'O'Brien'`, so earlier words may be parts of values.
    Broken,
}

pub(crate) struct Lexer<'a> {
    rest: &'a [u8],
    dialect: Dialect,
    /// Whether white space or a comment precedes the latest token.
    pub is_spaced: bool,
    /// Whether the latest token can be followed by a binary operator.
    is_operand: bool,
}

fn is_word_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'$' | 0x80..)
}

/// Returns the bytes as a word, unless they have other characters or are not UTF-8.
fn as_word(bytes: &[u8]) -> Option<&str> {
    let is_plain = |c: char| c.is_alphanumeric() || c == '_' || c == '$';
    std::str::from_utf8(bytes).ok().filter(|text| !text.is_empty() && text.chars().all(is_plain))
}

fn find(bytes: &[u8], wanted: &[u8]) -> Result<usize, End> {
    let is_match = |window: &[u8]| window[0] == wanted[0] && window == wanted;
    bytes.windows(wanted.len()).position(is_match).ok_or(End::Unclosed)
}

impl<'a> Lexer<'a> {
    pub fn new(text: &'a [u8], dialect: Dialect) -> Lexer<'a> {
        Lexer { rest: text, dialect, is_spaced: false, is_operand: false }
    }

    /// Returns the next byte that is not white space.
    pub fn peek(&self) -> Option<u8> {
        self.rest.trim_ascii_start().first().copied()
    }

    fn take_while(&mut self, accepts: impl Fn(u8) -> bool) -> &'a [u8] {
        let len = self.rest.iter().take_while(|byte| accepts(**byte)).count();
        take(&mut self.rest, len)
    }

    pub fn token(&mut self) -> Result<Token<'a>, End> {
        let len = self.rest.len();
        self.skip_blanks()?;
        self.is_spaced = self.rest.len() < len;
        let is_mysql = self.dialect == Dialect::MySql;
        let token = match *self.rest {
            [] => return Err(End::Complete),
            [b'\'', ..] => self.string(false)?,
            [b'"', ..] if is_mysql => self.string(false)?,
            [b'"', ..] => self.quoted_name()?,
            [b'`', ..] if is_mysql => self.quoted_name()?,
            // These begin quotes in some versions and modes.
            [b'$' | b'[', ..] if is_mysql => return Err(End::Ambiguous),
            [b'$' | b'.', b'0'..=b'9', ..] | [b'0'..=b'9', ..] => self.number()?,
            [b'-', b'0'..=b'9', ..] if self.is_spaced || !self.is_operand => self.number()?,
            [b'$', ..] => self.dollar_string()?,
            [b'?', ..] if is_mysql => {
                take(&mut self.rest, 1);
                Token::Value
            }
            [first, ..] if is_word_byte(first) => self.word()?,
            [first, ..] if first.is_ascii_punctuation() && !matches!(first, b'\\' | b'`') => {
                take(&mut self.rest, 1);
                Token::Symbol(first)
            }
            _ => return Err(End::Ambiguous),
        };
        self.is_operand = !matches!(token, Token::Symbol(symbol) if symbol != b')');
        Ok(token)
    }

    fn skip_blanks(&mut self) -> Result<(), End> {
        let is_mysql = self.dialect == Dialect::MySql;
        loop {
            self.rest = self.rest.trim_ascii_start();
            match *self.rest {
                // Without a space, MySQL reads two minus signs.
                [b'-', b'-', b'!'..=0xff, ..] if is_mysql => return Err(End::Ambiguous),
                [b'-', b'-', ..] => self.skip_line(),
                [b'#', ..] if is_mysql => self.skip_line(),
                [b'/', b'*', ..] if is_mysql => self.skip_flat_comment()?,
                [b'/', b'*', ..] => self.skip_nested_comment()?,
                _ => return Ok(()),
            }
        }
    }

    fn skip_line(&mut self) {
        let is_mysql = self.dialect == Dialect::MySql;
        self.take_while(|byte| byte != b'\n' && (is_mysql || byte != b'\r'));
    }

    fn skip_flat_comment(&mut self) -> Result<(), End> {
        take(&mut self.rest, 2);
        let len = find(self.rest, b"*/")?;
        let comment = take(&mut self.rest, len);
        take(&mut self.rest, 2);
        // The server parses versioned comments and hints, so a literal in one can hide its end.
        let is_parsed = matches!(comment, [b'!' | b'+', ..] | [b'M', b'!', ..]);
        match is_parsed && comment.iter().any(|byte| b"'\"`/#-".contains(byte)) {
            true => Err(End::Ambiguous),
            false => Ok(()),
        }
    }

    fn skip_nested_comment(&mut self) -> Result<(), End> {
        let mut depth = 0_usize;
        loop {
            (depth, self.rest) = match self.rest {
                [] => return Err(End::Unclosed),
                [b'/', b'*', rest @ ..] => (depth + 1, rest),
                [b'*', b'/', rest @ ..] => (depth - 1, rest),
                [_, rest @ ..] => (depth, rest),
            };
            if depth == 0 {
                return Ok(());
            }
        }
    }

    /// Skips a string. `has_escapes` says that backslashes escape in every mode.
    fn string(&mut self, has_escapes: bool) -> Result<Token<'a>, End> {
        let quote = take(&mut self.rest, 1)[0];
        loop {
            let part = self.take_while(|byte| byte != quote);
            if take(&mut self.rest, 1).is_empty() {
                return Err(End::Unclosed);
            }
            let backslashes = part.iter().rev().take_while(|byte| **byte == b'\\').count();
            // In Shift JIS, GBK and Big5, the second byte of a character can be a backslash.
            let may_be_trail = matches!(part[..part.len() - backslashes], [.., 0x80..=0xff]);
            let is_escaped = backslashes % 2 == 1;
            match self.rest {
                _ if backslashes > 0 && may_be_trail => return Err(End::Ambiguous),
                _ if is_escaped && !has_escapes => return Err(End::Ambiguous),
                _ if is_escaped => {}
                [next, rest @ ..] if *next == quote => self.rest = rest,
                [next, ..] if is_word_byte(*next) => return Err(End::Broken),
                _ => return Ok(Token::Value),
            }
        }
    }

    fn dollar_string(&mut self) -> Result<Token<'a>, End> {
        let tag = self.rest[1..].iter().take_while(|byte| **byte != b'$' && is_word_byte(**byte));
        let len = tag.count() + 2;
        let delimiter = take(&mut self.rest, len);
        if delimiter.len() < len || !delimiter.ends_with(b"$") {
            return Err(End::Ambiguous);
        }
        self.rest = &self.rest[find(self.rest, delimiter)? + len..];
        Ok(Token::Value)
    }

    fn quoted_name(&mut self) -> Result<Token<'a>, End> {
        let quote = take(&mut self.rest, 1)[0];
        let name = self.take_while(|byte| byte != quote);
        if take(&mut self.rest, 1).is_empty() {
            return Err(End::Unclosed);
        }
        match as_word(name) {
            Some(word) => Ok(Token::Name(word)),
            // A backtick, too, can be the second byte of a character. This may then be the text
            // between two names, and a literal or a comment may begin in it.
            None if quote == b'`'
                && name.iter().any(|b| !b.is_ascii() || b"'\"#-/".contains(b)) =>
            {
                Err(End::Ambiguous)
            }
            None => Ok(Token::Value),
        }
    }

    /// Skips a number in any base, or a numbered parameter.
    fn number(&mut self) -> Result<Token<'a>, End> {
        take(&mut self.rest, 1);
        loop {
            let part = self.take_while(|byte| byte == b'.' || byte != b'$' && is_word_byte(byte));
            match (part, self.rest) {
                ([.., b'e' | b'E'], [b'+' | b'-', b'0'..=b'9', ..]) => take(&mut self.rest, 1),
                (_, [b'$', ..]) => return Err(End::Ambiguous),
                _ if !part.is_ascii() => return Err(End::Ambiguous),
                _ => return Ok(Token::Value),
            };
        }
    }

    /// Reads a word, or a literal with a prefix.
    fn word(&mut self) -> Result<Token<'a>, End> {
        let word = self.take_while(is_word_byte);
        let is_postgres = self.dialect == Dialect::Postgres;
        match (word, self.rest) {
            // Oracle's alternative quotes.
            ([b'q' | b'Q'], [b'\'', ..]) => Err(End::Ambiguous),
            ([b'e' | b'E'], [b'\'', ..]) => self.string(is_postgres),
            ([_] | [b'_', ..], [b'\'', ..]) => self.string(false),
            ([b'u' | b'U'], [b'&', b'\'' | b'"', ..]) if is_postgres => {
                take(&mut self.rest, 1);
                self.string(false)
            }
            // A backtick after this word may be the second byte of its last character.
            ([.., 0x80..=0xff], [b'`', ..]) => Err(End::Ambiguous),
            _ => as_word(word).map(Token::Word).ok_or(End::Ambiguous),
        }
    }
}
