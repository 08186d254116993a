//! The short syntaxes of a Compose file: durations, sizes, commands and ports.

use serde_json::Value;
use std::ops::RangeInclusive;

/// Returns a string, number or boolean as text.
pub(crate) fn scalar(value: &Value) -> Result<String, String> {
    match value {
        Value::String(text) => Ok(text.clone()),
        Value::Bool(flag) => Ok(flag.to_string()),
        // Docker Compose prints `1.0` as `1`.
        Value::Number(number) => Ok(match number.as_f64() {
            Some(float) if number.is_f64() => float.to_string(),
            _ => number.to_string(),
        }),
        _ => Err("expected a string or a number".into()),
    }
}

/// Parses a boolean. It is a string if it comes from a variable.
pub(crate) fn boolean(value: &Value) -> Result<bool, String> {
    match scalar(value).unwrap_or_default().to_ascii_lowercase().as_str() {
        "true" | "yes" | "y" | "on" => Ok(true),
        "false" | "no" | "n" | "off" => Ok(false),
        _ => Err("expected true or false".into()),
    }
}

pub(crate) fn count(value: &Value) -> Result<u32, String> {
    scalar(value)?.parse().map_err(|_| "expected a whole number".into())
}

/// Splits off the decimal number at the start of `text`.
fn split_number(text: &str) -> Option<(f64, &str)> {
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    Some((text[..end].parse().ok()?, &text[end..]))
}

/// Parses a duration such as `1m30s` into milliseconds, rounding up.
pub(crate) fn duration_ms(value: &Value) -> Result<u64, String> {
    let text = scalar(value)?;
    let nanos = if text.is_empty() { Some(0) } else { synod_formats::parse_duration_ns(&text) };
    let nanos = nanos.ok_or_else(|| format!("{text:?} is not a duration such as 10s or 1m30s"))?;
    Ok(nanos.div_ceil(1_000_000))
}

/// Parses a size such as `512m` or `1.5GB`. As in Docker, all units are powers of 1024.
pub(crate) fn bytes(value: &Value) -> Result<u64, String> {
    let text = scalar(value)?;
    let invalid = || format!("{text:?} is not a size such as 512m or 2g");
    let (number, unit) = split_number(&text).ok_or_else(invalid)?;
    let shift = match unit.trim_start().to_ascii_lowercase().as_str() {
        "" | "b" => 0,
        "k" | "kb" | "kib" => 10,
        "m" | "mb" | "mib" => 20,
        "g" | "gb" | "gib" => 30,
        "t" | "tb" | "tib" => 40,
        _ => return Err(invalid()),
    };
    Ok((number * (1_u64 << shift) as f64) as u64)
}

/// Parses permission bits. YAML has already read a number such as `0440` as octal.
pub(crate) fn file_mode(value: &Value) -> Result<u32, String> {
    let mode = match value.as_str() {
        Some(text) => u32::from_str_radix(text.trim_start_matches("0o"), 8).ok(),
        None => value.as_u64().and_then(|mode| u32::try_from(mode).ok()),
    };
    mode.ok_or_else(|| "expected a mode such as 0440".into())
}

/// Parses a number of CPUs into millicores.
pub(crate) fn millicores(value: &Value) -> Result<u64, String> {
    match split_number(&scalar(value)?) {
        Some((cores, "")) => Ok((cores * 1_000.0).round() as u64),
        _ => Err("expected a number of CPUs such as 0.5".into()),
    }
}

/// Splits a command into words. No shell runs it, so like Docker Compose this stops at an unquoted
/// shell operator, which it returns too.
pub(crate) fn split_command(text: &str) -> Result<(Vec<String>, Option<char>), String> {
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut quote = None;
    let mut operator = None;
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        match (quote, c) {
            (Some(open), _) if c == open => quote = None,
            (None | Some('"'), '\\') => {
                let escaped = match chars.next().ok_or("the command ends with a backslash")? {
                    'n' => '\n',
                    't' => '\t',
                    other => other,
                };
                word.get_or_insert_default().push(escaped);
            }
            (None, '"' | '\'') => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            (None, ' ' | '\t' | '\r' | '\n') => words.extend(word.take()),
            (None, ';' | '&' | '|' | '<' | '>') => {
                operator = Some(c);
                break;
            }
            _ => word.get_or_insert_default().push(c),
        }
    }
    if quote.is_some() {
        return Err("a quote in the command is not closed".into());
    }
    words.extend(word);
    Ok((words, operator))
}

/// Parses a port or a range of ports.
pub(crate) fn port_range(text: &str) -> Result<RangeInclusive<u16>, String> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    match (first.parse::<u16>(), last.parse::<u16>()) {
        (Ok(first), Ok(last)) if first <= last => Ok(first..=last),
        _ => Err(format!("{text:?} is not a port or a range of ports")),
    }
}

/// An entry of `ports` or `expose`, in the terms of the long syntax. Absent parts are empty.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct PortEntry {
    pub host_ip: String,
    pub published: String,
    pub target: String,
    pub protocol: String,
}

impl PortEntry {
    /// Splits `[[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]`.
    pub fn from_short(text: &str) -> PortEntry {
        let (rest, protocol) = text.split_once('/').unwrap_or((text, ""));
        let (rest, target) = rest.rsplit_once(':').unwrap_or(("", rest));
        let (host_ip, published) = rest.rsplit_once(':').unwrap_or(("", rest));
        PortEntry {
            host_ip: host_ip.trim_matches(['[', ']']).into(),
            published: published.into(),
            target: target.into(),
            protocol: protocol.to_ascii_lowercase(),
        }
    }
}

/// Splits a command into words, as for `entrypoint`.
pub fn split_words(text: &str) -> Result<Vec<String>, String> {
    match split_command(text)? {
        (words, None) => Ok(words),
        (_, Some(operator)) => Err(format!("`{operator}` needs a shell: use sh -c '...'")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn parses_quantities() {
        assert_eq!(duration_ms(&json!("1m30.5s")), Ok(90_500));
        assert_eq!((duration_ms(&json!("250ms")), duration_ms(&json!(0))), (Ok(250), Ok(0)));
        assert!(duration_ms(&json!(10)).is_err() && duration_ms(&json!("-1s")).is_err());
        assert_eq!((bytes(&json!("1.5g")), bytes(&json!(7))), (Ok(1_610_612_736), Ok(7)));
        assert!(bytes(&json!("1x")).is_err());
        assert_eq!((millicores(&json!("0.25")), millicores(&json!(2))), (Ok(250), Ok(2_000)));
    }

    #[test]
    fn splits_commands_as_docker_compose_does() {
        let split = |text: &str| split_command(text).map(|(words, end)| (words.join("|"), end));
        let text = r##"sh -c 'echo "a b"' "x\"y\n" a\ b '' #c"##;
        assert_eq!(split(text), Ok(("sh|-c|echo \"a b\"|x\"y\n|a b||#c".into(), None)));
        assert_eq!(split("a && b"), Ok(("a".into(), Some('&'))));
        assert!(split("echo 'a").is_err());
    }

    #[test]
    fn splits_port_entries() {
        let parts = |text: &str| {
            let PortEntry { host_ip, published, target, protocol } = PortEntry::from_short(text);
            [host_ip, published, target, protocol].join("|")
        };
        assert_eq!(parts("80"), "||80|");
        assert_eq!(parts("90-91:92-93"), "|90-91|92-93|");
        assert_eq!(parts("[::1]:85:86/UDP"), "::1|85|86|udp");
        assert_eq!(parts("127.0.0.1::87"), "127.0.0.1||87|");
        assert!(port_range("9-1").is_err() && port_range("70000").is_err());
    }
}
