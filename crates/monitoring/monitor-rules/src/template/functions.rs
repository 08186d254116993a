//! Prometheus's template functions. Go's built-ins are in `builtin.rs`.

use super::exec::OUTPUT_MAX;
use super::{TemplateContext, Value, builtin, format_general, query};
use regex::Regex;
use std::collections::BTreeMap;
use std::rc::Rc;
use synod_formats::date_time;
use synod_promql::pattern::unanchored;

/// Unit prefixes for the `humanize` functions.
const LARGE_PREFIXES: [&str; 8] = ["k", "M", "G", "T", "P", "E", "Z", "Y"];
const BINARY_PREFIXES: [&str; 8] = ["ki", "Mi", "Gi", "Ti", "Pi", "Ei", "Zi", "Yi"];
const SMALL_PREFIXES: [&str; 8] = ["m", "u", "n", "p", "f", "a", "z", "y"];

/// Function names with their minimum and maximum argument counts.
const FUNCTIONS: [(&str, usize, usize); 31] = [
    ("args", 0, usize::MAX),
    ("externalURL", 0, 0),
    ("first", 1, 1),
    ("graphLink", 1, 1),
    ("humanize", 1, 1),
    ("humanize1024", 1, 1),
    ("humanizeDuration", 1, 1),
    ("humanizePercentage", 1, 1),
    ("humanizeTimestamp", 1, 1),
    ("label", 2, 2),
    ("match", 2, 2),
    ("now", 0, 0),
    ("parseDuration", 1, 1),
    ("pathPrefix", 0, 0),
    ("query", 1, 1),
    ("reReplaceAll", 3, 3),
    ("safeHtml", 1, 1),
    ("sortByLabel", 2, 2),
    ("stripDomain", 1, 1),
    ("stripPort", 1, 1),
    ("strvalue", 1, 1),
    ("tableLink", 1, 1),
    ("title", 1, 1),
    ("toDuration", 1, 1),
    ("toLower", 1, 1),
    ("toTime", 1, 1),
    ("toUpper", 1, 1),
    ("urlQueryEscape", 1, 1),
    ("value", 1, 1),
    ("and", 1, usize::MAX),
    ("or", 1, usize::MAX),
];

/// Returns whether `name` is a template function.
pub(crate) fn is_function(name: &str) -> bool {
    FUNCTIONS.iter().chain(&builtin::FUNCTIONS).any(|(known, ..)| *known == name)
}

/// Calls a template function.
pub(crate) fn call(
    name: &str,
    args: Vec<Value>,
    context: &TemplateContext<'_>,
) -> Result<Value, String> {
    let function = FUNCTIONS.iter().chain(&builtin::FUNCTIONS).find(|(known, ..)| *known == name);
    let (_, min, max) = function.ok_or("not defined")?;
    if args.len() < *min || args.len() > *max {
        let want = if min == max { min.to_string() } else { format!("at least {min}") };
        return Err(format!("wrong number of args: want {want} got {}", args.len()));
    }
    if builtin::FUNCTIONS.iter().any(|(known, ..)| *known == name) {
        return builtin::call(name, &args);
    }
    let url = context.external_url;
    let text = |pos: usize| string(&args[pos]);
    Ok(match name {
        "args" => {
            let entries = args.iter().enumerate().map(|(i, v)| (format!("arg{i}"), v.clone()));
            Value::Map(Rc::new(entries.collect::<BTreeMap<_, _>>()))
        }
        "query" => {
            let found = query(text(0)?, context.timestamp_ms, context.source, context.limits)?;
            let samples = found.into_iter().map(|(labels, v)| Value::Sample(labels, v));
            Value::List(Rc::new(samples.collect()))
        }
        "first" => {
            list(&args[0])?.first().cloned().ok_or("first() called on vector with no elements")?
        }
        "sortByLabel" => {
            let label = text(0)?;
            let mut items = list(&args[1])?.to_vec();
            let key = |v: &Value| match v {
                Value::Sample(labels, _) => labels.get(label).to_owned(),
                _ => String::new(),
            };
            items.sort_by_cached_key(key);
            Value::List(Rc::new(items))
        }
        "label" => Value::Text(sample(&args[1])?.0.get(text(0)?).to_owned()),
        "strvalue" => Value::Text(sample(&args[0])?.0.get("__value__").to_owned()),
        "value" => Value::Float(sample(&args[0])?.1),
        "humanize" => Value::Text(humanize(number(&args[0])?)),
        "humanize1024" => Value::Text(humanize_1024(number(&args[0])?)),
        "humanizeDuration" => Value::Text(humanize_duration(number(&args[0])?)),
        "humanizePercentage" => {
            Value::Text(format!("{}%", format_general(number(&args[0])? * 100.0, Some(4))))
        }
        "humanizeTimestamp" => match number(&args[0])? {
            v if v.is_finite() => Value::Text(format_go_time(seconds_to_ms(v)?)),
            v => Value::Text(format_general(v, Some(4))),
        },
        "toTime" => Value::Time(seconds_to_ms(number(&args[0])?)?),
        "toDuration" => Value::Text(format_go_duration(number(&args[0])?)),
        "now" => Value::Float(context.timestamp_ms as f64 / 1_000.0),
        "parseDuration" => {
            let invalid_duration =
                || format!("not a valid duration string: {:?}", args[0].render());
            let ms = crate::file::duration(text(0)?).ok_or_else(invalid_duration)?;
            Value::Float(ms as f64 / 1_000.0)
        }
        "match" => Value::Bool(pattern(text(0)?)?.is_match(text(1)?)),
        "reReplaceAll" => Value::Text(replace_all(text(0)?, text(1)?, text(2)?)?),
        "safeHtml" => Value::Text(text(0)?.to_owned()),
        "title" => Value::Text(title(text(0)?)),
        "toUpper" => Value::Text(text(0)?.chars().map(upper).collect()),
        "toLower" => Value::Text(text(0)?.chars().map(lower).collect()),
        "graphLink" => Value::Text(crate::graph_link(text(0)?, false)),
        "tableLink" => Value::Text(crate::graph_link(text(0)?, true)),
        "urlQueryEscape" => Value::Text(crate::escape_query(text(0)?)),
        "stripPort" => Value::Text(match host_and_port(text(0)?) {
            Some((host, _)) => host.to_owned(),
            None => text(0)?.to_owned(),
        }),
        "stripDomain" => Value::Text(strip_domain(text(0)?)),
        "externalURL" => Value::Text(url.to_owned()),
        "pathPrefix" => {
            let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
            let path = rest.find('/').map_or("", |pos| &rest[pos..]);
            Value::Text(path.split(['?', '#']).next().unwrap_or_default().to_owned())
        }
        _ => return Err("not defined".into()),
    })
}

fn type_error(value: &Value, expected: &str) -> String {
    format!("wrong type for value; expected {expected}; got {}", value.type_name())
}

pub(crate) fn string(value: &Value) -> Result<&str, String> {
    match value {
        Value::Text(text) => Ok(text),
        other => Err(type_error(other, "string")),
    }
}

fn list(value: &Value) -> Result<&[Value], String> {
    match value {
        Value::List(items) => Ok(items),
        other => Err(type_error(other, "template.queryResult")),
    }
}

fn sample(value: &Value) -> Result<(&synod_promql::Labels, f64), String> {
    match value {
        Value::Sample(labels, v) => Ok((labels, *v)),
        other => Err(type_error(other, "*template.sample")),
    }
}

fn number(value: &Value) -> Result<f64, String> {
    match value {
        Value::Float(v) => Ok(*v),
        Value::Int(v) => Ok(*v as f64),
        Value::Text(text) => {
            text.trim_start_matches('+').parse().map_err(|_| format!("{text:?} is not a number"))
        }
        other => Err(format!("can't convert {} to float", other.type_name())),
    }
}

fn humanize(mut v: f64) -> String {
    if v == 0.0 || !v.is_finite() {
        return format_general(v, Some(4));
    }
    let mut prefix = "";
    if v.abs() >= 1.0 {
        for next in LARGE_PREFIXES {
            if v.abs() < 1_000.0 {
                break;
            }
            (prefix, v) = (next, v / 1_000.0);
        }
    } else {
        for next in SMALL_PREFIXES {
            if v.abs() >= 1.0 {
                break;
            }
            (prefix, v) = (next, v * 1_000.0);
        }
    }
    format_general(v, Some(4)) + prefix
}

fn humanize_1024(mut v: f64) -> String {
    if v.abs() <= 1.0 || !v.is_finite() {
        return format_general(v, Some(4));
    }
    let mut prefix = "";
    for next in BINARY_PREFIXES {
        if v.abs() < 1_024.0 {
            break;
        }
        (prefix, v) = (next, v / 1_024.0);
    }
    format_general(v, Some(4)) + prefix
}

fn humanize_duration(v: f64) -> String {
    if !v.is_finite() {
        return format_general(v, Some(4));
    }
    if v == 0.0 {
        return "0s".into();
    }
    if v.abs() < 1.0 {
        return humanize(v) + "s";
    }
    let sign = if v < 0.0 { "-" } else { "" };
    let size = v.abs();
    let total_seconds = size as i64;
    let days = total_seconds / 86_400;
    let hours = total_seconds / 3_600 % 24;
    let minutes = total_seconds / 60 % 60;
    let seconds = total_seconds % 60;
    if days > 0 {
        format!("{sign}{days}d {hours}h {minutes}m {seconds}s")
    } else if hours > 0 {
        format!("{sign}{hours}h {minutes}m {seconds}s")
    } else if minutes > 0 {
        format!("{sign}{minutes}m {seconds}s")
    } else {
        format!("{sign}{}s", format_general(size, Some(4)))
    }
}

/// Formats seconds as a Go duration.
fn format_go_duration(v: f64) -> String {
    let sign = if v < 0.0 { "-" } else { "" };
    let size = v.abs();
    let decimals = |v: f64| {
        let text = format!("{v:.9}");
        text.trim_end_matches('0').trim_end_matches('.').to_owned()
    };
    if size == 0.0 || size.is_nan() {
        return "0s".into();
    }
    if size < 1.0 {
        let units = [(1e-3, "ms"), (1e-6, "µs"), (0.0, "ns")];
        let (min, unit) = units.into_iter().find(|(min, _)| size >= *min).unwrap_or(units[2]);
        let min = if min == 0.0 { 1e-9 } else { min };
        return format!("{sign}{}{unit}", decimals(size / min));
    }
    let minutes = (size / 60.0).floor();
    let seconds = decimals(size - minutes * 60.0);
    match (minutes as u64 / 60, minutes as u64 % 60) {
        (0, 0) => format!("{sign}{seconds}s"),
        (0, minutes) => format!("{sign}{minutes}m{seconds}s"),
        (hours, minutes) => format!("{sign}{hours}h{minutes}m{seconds}s"),
    }
}

/// Converts Unix seconds to ms.
fn seconds_to_ms(seconds: f64) -> Result<i64, String> {
    let ms = seconds * 1_000.0;
    if ms.is_finite() && ms.abs() < 1e17 {
        Ok(ms.floor() as i64)
    } else {
        Err(format!("{} is outside the supported time range", format_general(seconds, None)))
    }
}

/// Formats a time as Go does, in UTC.
pub(crate) fn format_go_time(ms: i64) -> String {
    date_time(ms).strftime("%F %T%.f +0000 UTC").to_string()
}

/// Evaluates a method of Go's `time.Time`.
pub(crate) fn time_part(ms: i64, name: &str) -> Option<Value> {
    let time = date_time(ms);
    Some(match name {
        "Year" => Value::Int(time.year().into()),
        "Month" => Value::Text(time.strftime("%B").to_string()),
        "Day" => Value::Int(time.day().into()),
        "Weekday" => Value::Text(time.strftime("%A").to_string()),
        "Hour" => Value::Int(time.hour().into()),
        "Minute" => Value::Int(time.minute().into()),
        "Second" => Value::Int(time.second().into()),
        "Unix" => Value::Int(ms.div_euclid(1_000)),
        "UnixMilli" => Value::Int(ms),
        _ => return None,
    })
}

fn pattern(text: &str) -> Result<Regex, String> {
    unanchored(text).map_err(|e| format!("error parsing regexp: {e}"))
}

/// Replaces all matches. Checks the size as it goes, since a pattern that matches everywhere
/// multiplies the text.
fn replace_all(regex: &str, replacement: &str, text: &str) -> Result<String, String> {
    let mut out = String::new();
    let mut from = 0;
    for found in pattern(regex)?.captures_iter(text) {
        let Some(full_match) = found.get(0) else { continue };
        out.push_str(&text[from..full_match.start()]);
        found.expand(replacement, &mut out);
        from = full_match.end();
        if out.len() > OUTPUT_MAX {
            return Err(format!("the template produces more than {OUTPUT_MAX} bytes"));
        }
    }
    Ok(out + &text[from..])
}

/// Converts a character to upper case with a one-to-one mapping, as Go does.
fn upper(c: char) -> char {
    let mut upper = c.to_uppercase();
    upper.next().filter(|_| upper.next().is_none()).unwrap_or(c)
}

/// The lower-case counterpart of [`upper`].
fn lower(c: char) -> char {
    let mut lower = c.to_lowercase();
    lower.next().filter(|_| lower.next().is_none()).unwrap_or(c)
}

/// Capitalizes each word.
fn title(text: &str) -> String {
    let mut out = String::new();
    let mut inside = false;
    for c in text.chars() {
        if inside {
            out.push(c);
        } else {
            out.push(upper(c));
        }
        // A letter after leading digits still starts a word.
        inside = match c {
            '0'..='9' => inside,
            _ if c.is_ascii() => c.is_ascii_alphabetic() || c == '_',
            _ => c.is_alphanumeric() || !c.is_whitespace(),
        };
    }
    out
}

/// Splits `host:port` or `[host]:port`.
fn host_and_port(text: &str) -> Option<(&str, &str)> {
    let (host, port) = text.rsplit_once(':')?;
    match host.strip_prefix('[') {
        Some(inner) => Some((inner.strip_suffix(']')?, port)),
        None => (!host.contains([':', '[', ']'])).then_some((host, port)),
    }
}

fn strip_domain(text: &str) -> String {
    let parts = host_and_port(text);
    let host = parts.map_or(text, |(host, _)| host);
    if host.parse::<core::net::IpAddr>().is_ok() {
        return text.to_owned();
    }
    let name = host.split('.').next().unwrap_or_default();
    match parts {
        Some((_, port)) => format!("{name}:{port}"),
        None => name.to_owned(),
    }
}
