//! The template lexer. Splits a template into plain text and tokenized actions.

use super::TemplateError;

/// A token in an action.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Token {
    Dot,
    /// `.name`
    Field(String),
    /// `$name`, or `$`.
    Variable(String),
    /// A function name, a keyword, or a literal such as `true` or `nil`.
    Ident(String),
    Int(i64),
    Float(f64),
    Text(String),
    Pipe,
    Open,
    Close,
    Comma,
    Declare,
    Assign,
}

/// A token with its spacing.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Word {
    pub token: Token,
    /// Whether it follows the previous token without whitespace.
    pub adjacent: bool,
}

/// A run of plain text or an action.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Segment {
    Text(String),
    Action { words: Vec<Word>, line: usize },
}

fn is_space(c: char) -> bool {
    matches!(c, ' ' | '\t' | '\r' | '\n')
}

/// Splits a template into text and action segments.
pub(crate) fn tokenize(text: &str) -> Result<Vec<Segment>, TemplateError> {
    let mut out = Vec::new();
    let mut rest = text;
    let mut trim = false;
    loop {
        let line = 1 + text[..text.len() - rest.len()].matches('\n').count();
        let Some(pos) = rest.find("{{") else {
            push_text(&mut out, if trim { rest.trim_start_matches(is_space) } else { rest });
            return Ok(out);
        };
        let mut literal = &rest[..pos];
        if trim {
            literal = literal.trim_start_matches(is_space);
        }
        let line = line + rest[..pos].matches('\n').count();
        rest = &rest[pos + 2..];
        let after = rest.strip_prefix('-').filter(|r| r.starts_with(is_space));
        if let Some(after) = after {
            literal = literal.trim_end_matches(is_space);
            rest = after;
        }
        push_text(&mut out, literal);
        let body = rest.trim_start_matches(is_space);
        if let Some(comment) = body.strip_prefix("/*") {
            let end = comment.find("*/").ok_or_else(|| fail(line, "unclosed comment"))?;
            (rest, trim) = strip_close(&comment[end + 2..])
                .ok_or_else(|| fail(line, "comment ends before closing delimiter"))?;
            continue;
        }
        let (tokens, after, trims) = action(rest, line)?;
        out.push(Segment::Action { words: tokens, line });
        (rest, trim) = (after, trims);
    }
}

fn push_text(out: &mut Vec<Segment>, text: &str) {
    if !text.is_empty() {
        out.push(Segment::Text(text.to_owned()));
    }
}

fn fail(line: usize, reason: impl Into<String>) -> TemplateError {
    TemplateError { line, message: reason.into() }
}

/// If the action ends here, returns the text after it and whether to trim its leading whitespace.
fn strip_close(rest: &str) -> Option<(&str, bool)> {
    if let Some(after) = rest.strip_prefix("}}") {
        return Some((after, false));
    }
    let spaced = rest.trim_start_matches(is_space);
    let after = spaced.strip_prefix("-}}").filter(|_| spaced.len() < rest.len());
    after.map(|a| (a, true))
}

type Action<'a> = (Vec<Word>, &'a str, bool);

fn action(text: &str, line: usize) -> Result<Action<'_>, TemplateError> {
    let mut tokens = Vec::new();
    let mut rest = text;
    let mut adjacent = false;
    loop {
        if let Some((after, trims)) = strip_close(rest) {
            return Ok((tokens, after, trims));
        }
        let Some(c) = rest.chars().next() else { return Err(fail(line, "unclosed action")) };
        if is_space(c) {
            rest = &rest[c.len_utf8()..];
            adjacent = false;
            continue;
        }
        let (token, length) = lex_token(rest, c).map_err(|reason| fail(line, reason))?;
        tokens.push(Word { token, adjacent });
        rest = &rest[length..];
        adjacent = true;
    }
}

fn is_letter(c: char) -> bool {
    c == '_' || c.is_alphanumeric()
}

fn name(text: &str) -> &str {
    let end = text.find(|c| !is_letter(c)).unwrap_or(text.len());
    &text[..end]
}

fn lex_token(rest: &str, c: char) -> Result<(Token, usize), String> {
    let single_char = |token| Ok((token, 1));
    match c {
        '|' => single_char(Token::Pipe),
        '(' => single_char(Token::Open),
        ')' => single_char(Token::Close),
        ',' => single_char(Token::Comma),
        '=' => single_char(Token::Assign),
        ':' if rest.starts_with(":=") => Ok((Token::Declare, 2)),
        ':' => Err("expected :=".into()),
        '"' => lex_quoted(rest),
        '`' => match rest[1..].find('`') {
            Some(end) => Ok((Token::Text(rest[1..=end].to_owned()), end + 2)),
            None => Err("unterminated raw quoted string".into()),
        },
        '\'' => character(rest),
        '$' => {
            let name = name(&rest[1..]);
            Ok((Token::Variable(name.to_owned()), 1 + name.len()))
        }
        '.' if !rest[1..].starts_with(|c: char| c.is_ascii_digit()) => {
            let name = name(&rest[1..]);
            match name {
                "" => single_char(Token::Dot),
                name => Ok((Token::Field(name.to_owned()), 1 + name.len())),
            }
        }
        '+' | '-' | '.' | '0'..='9' => number(rest),
        c if is_letter(c) => {
            let name = name(rest);
            Ok((Token::Ident(name.to_owned()), name.len()))
        }
        c => Err(format!("unexpected {:?} in command", c.to_string())),
    }
}

fn lex_quoted(rest: &str) -> Result<(Token, usize), String> {
    let mut out = String::new();
    let mut pos = 1;
    loop {
        let c = rest[pos..].chars().next().filter(|c| *c != '\n');
        match c.ok_or("unterminated quoted string")? {
            '"' => return Ok((Token::Text(out), pos + 1)),
            '\\' => {
                let (c, length) = escape(&rest[pos + 1..])?;
                out.push(c);
                pos += 1 + length;
            }
            c => {
                out.push(c);
                pos += c.len_utf8();
            }
        }
    }
}

/// Parses the escape after a backslash and returns its character and length. Raw bytes that are not
/// characters are unsupported.
fn escape(rest: &str) -> Result<(char, usize), String> {
    let invalid_escape = || "invalid escape in a string".to_owned();
    let c = rest.chars().next().ok_or("unterminated quoted string")?;
    let simple = |c| Ok((c, 1));
    let code = |digits: Option<&str>, radix, length| {
        let code = u32::from_str_radix(digits.ok_or_else(invalid_escape)?, radix)
            .map_err(|_| invalid_escape())?;
        Ok((char::from_u32(code).ok_or_else(invalid_escape)?, length))
    };
    match c {
        'n' => simple('\n'),
        't' => simple('\t'),
        'r' => simple('\r'),
        'a' => simple('\x07'),
        'b' => simple('\x08'),
        'f' => simple('\x0c'),
        'v' => simple('\x0b'),
        '\\' | '"' | '\'' => simple(c),
        'x' => code(rest.get(1..3), 16, 3),
        'u' => code(rest.get(1..5), 16, 5),
        'U' => code(rest.get(1..9), 16, 9),
        '0'..='7' => code(rest.get(..3), 8, 3),
        _ => Err(invalid_escape()),
    }
}

fn character(rest: &str) -> Result<(Token, usize), String> {
    let malformed = || "malformed character constant".to_owned();
    let c = rest[1..].chars().next().ok_or_else(malformed)?;
    let (c, length) = match c {
        '\\' => escape(&rest[2..]).map(|(c, length)| (c, length + 1))?,
        '\'' | '\n' => return Err(malformed()),
        c => (c, c.len_utf8()),
    };
    if !rest[1 + length..].starts_with('\'') {
        return Err(malformed());
    }
    Ok((Token::Int(i64::from(c as u32)), length + 2))
}

fn number(rest: &str) -> Result<(Token, usize), String> {
    let sign_len = usize::from(rest.starts_with(['+', '-']));
    let hex = rest[sign_len..].starts_with("0x") || rest[sign_len..].starts_with("0X");
    let mut end = sign_len;
    for c in rest[sign_len..].chars() {
        let before = rest.as_bytes()[end.saturating_sub(1)];
        let after_exponent = !hex && end > sign_len && matches!(before, b'e' | b'E');
        if !(is_letter(c) || c == '.' || (matches!(c, '+' | '-') && after_exponent)) {
            break;
        }
        end += c.len_utf8();
    }
    let text = &rest[..end];
    let invalid_number = || format!("bad number syntax: {text:?}");
    let stripped = text.replace('_', "");
    let (sign, digits) = match stripped.strip_prefix('-') {
        Some(digits) => ("-", digits),
        None => ("", stripped.strip_prefix('+').unwrap_or(&stripped)),
    };
    let lower = digits.to_ascii_lowercase();
    let radix_prefixes = [("0x", 16), ("0b", 2), ("0o", 8)];
    let prefixed =
        radix_prefixes.iter().find_map(|(p, radix)| Some((lower.strip_prefix(p)?, *radix)));
    let parse_integer =
        |digits: &str, radix| i64::from_str_radix(&format!("{sign}{digits}"), radix).ok();
    let token = match prefixed {
        Some((digits, radix)) => {
            Token::Int(parse_integer(digits, radix).ok_or_else(invalid_number)?)
        }
        None if digits.bytes().all(|b| b.is_ascii_digit()) && !digits.is_empty() => {
            let is_legacy_octal = digits.len() > 1 && digits.starts_with('0');
            let radix = if is_legacy_octal { 8 } else { 10 };
            Token::Int(parse_integer(digits, radix).ok_or_else(invalid_number)?)
        }
        None if digits.starts_with(|c: char| c.is_ascii_digit() || c == '.') => {
            Token::Float(stripped.trim_start_matches('+').parse().map_err(|_| invalid_number())?)
        }
        None => return Err(invalid_number()),
    };
    Ok((token, end))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<Token> {
        let found = tokenize(&format!("{{{{{text}}}}}")).unwrap();
        match &found[..] {
            [Segment::Action { words: tokens, .. }] => {
                tokens.iter().map(|w| w.token.clone()).collect()
            }
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn number_and_string_literals_are_lexed() {
        assert_eq!(words("1 -2 0x1F 1_000"), [1, -2, 31, 1000].map(Token::Int));
        assert_eq!(words("1.5 1e3 -.5 2."), [1.5, 1000.0, -0.5, 2.0].map(Token::Float));
        let texts =
            ["a\"b\n", "c`".trim_end_matches('`'), "\\n", "é"].map(|t| Token::Text(t.into()));
        assert_eq!(words("\"a\\\"b\\n\" `c` `\\n` \"\\u00e9\""), texts);
        assert_eq!(words("'a' '\\n'"), [97, 10].map(Token::Int));
        for bad in ["\"a", "`a", "'a", "1a", "0x", "#", ":", "\"\\q\"", "\"\n\""] {
            assert!(tokenize(&format!("{{{{{bad}}}}}")).is_err(), "{bad}");
        }
    }

    #[test]
    fn trim_markers_remove_whitespace() {
        let texts = |t: &str| {
            let found = tokenize(t).unwrap().into_iter();
            found.filter_map(|p| if let Segment::Text(t) = p { Some(t) } else { None }).collect()
        };
        let pieces: Vec<String> = texts("a {{- 1 -}} b {{ 2 }} c {{/* no */ -}}  d{{-3}}");
        assert_eq!(pieces, ["a", "b ", " c ", "d"]);
    }
}
