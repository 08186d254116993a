//! The format of `.env` and of the files in `env_file`.

use crate::interpolate::{Scope, TOTAL_BYTES_MAX, Variables};
use std::collections::BTreeSet;

const LINE_ENDS: [char; 2] = ['\n', '\r'];
const DOLLAR_IN_SECRET: &str = "a $ would change the value: put the value in single quotes, or \
    write ${NAME} for a variable that is set";

/// Turns CRLF into LF.
pub(crate) fn normalize(text: &str) -> String {
    text.replace("\r\n", "\n")
}

/// Adds a file's variables to `into`. When a value references a variable, `outer` takes precedence
/// over `into`.
pub(crate) fn parse(
    text: &str,
    outer: &Variables,
    into: &mut Variables,
    unset: &mut BTreeSet<String>,
) -> Result<(), String> {
    parse_as(Values::Variables, text, outer, into, unset)
}

/// Like [`parse`], for `format: raw`. As in `docker run --env-file`, quotes, `$` and `#` are part of a value.
pub(crate) fn parse_raw(text: &str, outer: &Variables, into: &mut Variables) -> Result<(), String> {
    for (index, line) in normalize(text).lines().map(str::trim_start).enumerate() {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }

        let (name, value) = match line.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (line, outer.get(line).map(String::as_str)),
        };
        if name.is_empty() || name.contains([' ', '\t']) {
            return Err(format!("line {}: expected NAME=VALUE", index + 1));
        }
        into.extend(value.map(|value| (name.to_owned(), value.to_owned())));
    }
    Ok(())
}

/// What a file holds.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Values {
    Variables,
    /// Nobody sees a secret once it is stored, so syntax that may be a part of one is refused.
    Secrets,
}

fn parse_as(
    values: Values,
    text: &str,
    outer: &Variables,
    into: &mut Variables,
    unset: &mut BTreeSet<String>,
) -> Result<(), String> {
    let text = normalize(text);
    let mut rest = text.trim_start();
    let mut total = 0;
    while !rest.is_empty() {
        let mut scope = Scope { sets: &[outer, &*into], unset: &mut *unset };
        let (variable, after) = statement(values, rest, &mut scope).map_err(|error| {
            let line = text[..text.len() - rest.len()].matches(LINE_ENDS).count() + 1;
            format!("line {line}: {error}")
        })?;
        total += variable.as_ref().map_or(0, |(_, value)| value.len());
        if total > TOTAL_BYTES_MAX {
            return Err(format!(
                "the total size of the file's values exceeds {TOTAL_BYTES_MAX} bytes"
            ));
        }
        into.extend(variable);
        rest = after.trim_start();
    }
    Ok(())
}

/// Returns a file's variables. Their values may refer to those in `environment`.
pub fn read_env_file(text: &str, environment: &Variables) -> Result<Variables, String> {
    let mut variables = Variables::new();
    parse(text, environment, &mut variables, &mut BTreeSet::new()).map(|()| variables)
}

/// Returns whether [`read_env_file`] replaces a variable that is not set with nothing.
pub fn uses_unset_variable(text: &str, environment: &Variables) -> bool {
    let mut unset = BTreeSet::new();
    parse(text, environment, &mut Variables::new(), &mut unset).is_ok() && !unset.is_empty()
}

/// Like [`read_env_file`], but fails where that could drop a part of a value. No error quotes one.
pub fn read_secrets(text: &str, environment: &Variables) -> Result<Variables, String> {
    let mut secrets = Variables::new();
    parse_as(Values::Secrets, text, environment, &mut secrets, &mut BTreeSet::new())?;
    match secrets.is_empty() {
        true => Err("expected NAME=VALUE".into()),
        false => Ok(secrets),
    }
}

/// Checks a secret as it is `written`, with its quotes, and the text `after` it.
fn check_secret(written: &str, after: &str) -> Result<(), &'static str> {
    let is_quoted = written.starts_with(['"', '\'']);
    let tail = split_line(after).0.trim_end();
    let comment = tail.strip_prefix([' ', '\t']).and_then(|t| t.trim_start().strip_prefix('#'));
    if !tail.is_empty() && !comment.is_some_and(|text| is_quoted || text.starts_with(' ')) {
        return Err("a # or a quote would cut the value off: put the whole value in quotes");
    }
    let value = match written.chars().next() {
        Some('\'') => return Ok(()),
        Some('"') => written.trim_matches('"').replace(r"\\", "-").replace(r"\$", "-"),
        _ => written.trim_end().to_owned(),
    };
    let is_name = |name: &str| name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    let is_expanded = |rest: &str| rest.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_');
    let has_dollar = value.contains("$$") || value.split('$').skip(1).any(is_expanded);
    match has_dollar && !value.strip_prefix('$').is_some_and(is_name) {
        true => Err(DOLLAR_IN_SECRET),
        false => Ok(()),
    }
}

type Variable = (String, String);

/// Parses one comment or assignment, and returns the text after it.
fn statement<'a>(
    values: Values,
    text: &'a str,
    scope: &mut Scope<'_>,
) -> Result<(Option<Variable>, &'a str), String> {
    if text.starts_with('#') {
        return Ok((None, split_line(text).1));
    }
    let exported = text.strip_prefix("export").filter(|rest| rest.starts_with([' ', '\t']));
    let text = exported.unwrap_or(text);
    let (name, rest) = text.split_at(text.find(['=', ':', '\n', '\r']).unwrap_or(text.len()));
    let name = name.trim();
    if name.is_empty() || !name.chars().all(|c| c.is_alphanumeric() || "_.-[]".contains(c)) {
        return Err("expected NAME=VALUE".into());
    }
    let Some(rest) = rest.strip_prefix(['=', ':']) else {
        if values == Values::Secrets && scope.get(name).is_none() {
            return Err("expected NAME=VALUE; a value of several lines needs quotes".into());
        }
        return Ok((scope.get(name).map(|value| (name.to_owned(), value)), rest));
    };
    let rest = rest.trim_start_matches([' ', '\t']);
    let (template, after) = match rest.chars().next() {
        Some(quote @ ('"' | '\'')) => {
            parse_quoted(&rest[1..], quote).ok_or("a quote is not closed")?
        }
        _ => {
            let line = split_line(rest).0;
            let value = line.split_once(" #").map_or(line, |(value, _)| value);
            (value.trim_end().to_owned(), &rest[value.len()..])
        }
    };
    let value = scope.interpolate(&template).map_err(|error| error.to_string());
    if values == Values::Secrets {
        check_secret(&rest[..rest.len() - after.len()], after)?;
        if value.is_err() || !scope.unset.is_empty() {
            return Err(DOLLAR_IN_SECRET.into());
        }
    }
    Ok((Some((name.to_owned(), value?)), after))
}

fn split_line(text: &str) -> (&str, &str) {
    text.split_once(LINE_ENDS).unwrap_or((text, ""))
}

/// Reads up to the closing quote. Literal dollar signs are doubled, so they survive interpolation.
fn parse_quoted(text: &str, quote: char) -> Option<(String, &str)> {
    let mut value = String::new();
    let mut chars = text.chars();
    loop {
        match chars.next()? {
            c if c == quote => break,
            '\\' => match (quote, chars.next()?) {
                (_, c) if c == quote => value.push(c),
                ('"', 'n') => value.push('\n'),
                ('"', 'r') => value.push('\r'),
                ('"', 't') => value.push('\t'),
                ('"', '\\') => value.push('\\'),
                ('"', '$') => value.push_str("$$"),
                (_, c) => value.extend(['\\', c]),
            },
            c => value.push(c),
        }
    }
    Some((if quote == '\'' { value.replace('$', "$$") } else { value }, chars.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Variables, String> {
        let outer = Variables::from([("S".into(), "shell".into())]);
        let mut variables = Variables::new();
        parse(text, &outer, &mut variables, &mut BTreeSet::new()).map(|()| variables)
    }

    #[test]
    fn reads_as_docker_compose_does() {
        let text = r#"A=1
# comment
export B = two words # note
C="x\ny $A \$A \" \q" # note
D='$A \n it\'s'
E=${A}-${NO:-d}#x
F=
G: yaml
S=file
H=$S
I=a$$b
M="l1
l2"
BARE
"#;
        let variables = read(text).unwrap();
        let values: Vec<&str> = variables.values().map(String::as_str).collect();
        let expected = "1|two words|x\ny 1 $A \" \\q|$A \\n it's|1-d#x||yaml|shell|a$b|l1\nl2|file";
        assert_eq!(values.join("|"), expected);
        assert_eq!(read(&text.replace('\n', "\r\n")), Ok(variables));
    }

    #[test]
    fn raw_values_are_taken_as_written() {
        let outer = Variables::from([("S".into(), "shell".into())]);
        let mut values = Variables::new();
        parse_raw("# note\r\n  A=\"$S\" #x \r\nS\nABSENT\nB=a=b", &outer, &mut values).unwrap();

        assert_eq!(Vec::from_iter(values.values()), ["\"$S\" #x ", "a=b", "shell"]);
        let error = parse_raw("\nmy secret", &outer, &mut values);
        assert_eq!(error, Err("line 2: expected NAME=VALUE".into()));
    }

    #[test]
    fn errors_name_the_line_but_not_the_value() {
        assert_eq!(read("A=1\n\nB=\"secret"), Err("line 3: a quote is not closed".into()));
        assert_eq!(read("my secret"), Err("line 1: expected NAME=VALUE".into()));
        let doubling = format!("A=x\n{}", "A=$A$A\n".repeat(40));
        assert!(read(&doubling).is_err_and(|error| error.contains("larger than")));
        let copies = format!("A={}\n{}", "x".repeat(100_000), "B=$A\n".repeat(50));
        assert!(read(&copies).is_err_and(|error| error.contains("total size")));
    }

    #[test]
    fn carriage_return_ends_a_line() {
        assert_eq!(read("# note\rA=1\rS\rB='2'\r"), read("A=1\nS\nB=2"));
        assert_eq!(read("A=1\rmy secret"), Err("line 2: expected NAME=VALUE".into()));
    }

    #[test]
    fn secret_is_whole_or_refused() {
        let environment = Variables::from([("S".into(), "shell".into())]);
        let read = |value: &str| read_secrets(&format!("PW={value}\n"), &environment);
        for (written, value) in [
            ("'pa$word9' #note", "pa$word9"),
            (r#""pa\$word9""#, "pa$word9"),
            ("a$1#b$ # note", "a$1#b$"),
            ("$S", "shell"),
            ("a${S}b", "ashellb"),
            ("'a\nb'", "a\nb"),
        ] {
            assert_eq!(read(written).unwrap()["PW"], value);
        }
        let dollars = ["pa$word9", "\"pa$word9\"", "$word9", "pa$S", "pa$$1", "${word9:?}"];
        for written in dollars.into_iter().chain(["pa #word9", "'pa'word9", "pa\nword9"]) {
            let error = read(written).expect_err(written);
            assert!(error.contains("quotes") && !error.contains("word9"), "{error}");
        }
        assert!(uses_unset_variable("PW=pa$word9", &environment));
        assert!(!uses_unset_variable("PW=pa$S", &environment));
    }
}
