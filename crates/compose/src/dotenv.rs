//! The format of `.env` and of the files in `env_file`.

use crate::interpolate::{Scope, TOTAL_BYTES_MAX, Variables};
use std::collections::BTreeSet;

/// Removes a byte order mark and turns CRLF into LF.
pub(crate) fn normalize(text: &str) -> String {
    text.strip_prefix('\u{feff}').unwrap_or(text).replace("\r\n", "\n")
}

/// Adds a file's variables to `into`. When a value references a variable, `outer` takes precedence
/// over `into`.
pub(crate) fn parse(
    text: &str,
    outer: &Variables,
    into: &mut Variables,
    unset: &mut BTreeSet<String>,
) -> Result<(), String> {
    let text = normalize(text);
    let (mut rest, mut total) = (text.trim_start(), 0);
    while !rest.is_empty() {
        let mut scope = Scope { sets: &[outer, &*into], unset: &mut *unset };
        let (variable, after) = statement(rest, &mut scope).map_err(|error| {
            let line = text[..text.len() - rest.len()].matches('\n').count() + 1;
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

type Variable = (String, String);

/// Parses one comment or assignment, and returns the text after it.
fn statement<'a>(
    text: &'a str,
    scope: &mut Scope<'_>,
) -> Result<(Option<Variable>, &'a str), String> {
    if text.starts_with('#') {
        return Ok((None, split_line(text).1));
    }
    let exported = text.strip_prefix("export").filter(|rest| rest.starts_with([' ', '\t']));
    let text = exported.unwrap_or(text);
    let (name, rest) = text.split_at(text.find(['=', ':', '\n']).unwrap_or(text.len()));
    let name = name.trim();
    if name.is_empty() || !name.chars().all(|c| c.is_alphanumeric() || "_.-[]".contains(c)) {
        return Err("expected NAME=VALUE".into());
    }
    let Some(rest) = rest.strip_prefix(['=', ':']) else {
        return Ok((scope.get(name).map(|value| (name.to_owned(), value)), rest));
    };
    let rest = rest.trim_start_matches([' ', '\t']);
    let (template, rest) = match rest.chars().next() {
        Some(quote @ ('"' | '\'')) => {
            parse_quoted(&rest[1..], quote).ok_or("a quote is not closed")?
        }
        _ => {
            let (line, rest) = split_line(rest);
            let value = line.split_once(" #").map_or(line, |(value, _)| value);
            (value.trim_end().to_owned(), rest)
        }
    };
    let value = scope.interpolate(&template).map_err(|error| error.to_string())?;
    Ok((Some((name.to_owned(), value)), rest))
}

fn split_line(text: &str) -> (&str, &str) {
    text.split_once('\n').unwrap_or((text, ""))
}

/// Reads up to the closing quote. Literal dollar signs are doubled, so they survive interpolation.
fn parse_quoted(text: &str, quote: char) -> Option<(String, &str)> {
    let (mut value, mut chars) = (String::new(), text.chars());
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
        let (outer, mut variables) =
            (Variables::from([("S".into(), "shell".into())]), Variables::new());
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
        assert_eq!(read(&format!("\u{feff}{}", text.replace('\n', "\r\n"))), Ok(variables));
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
}
