//! Text forms of histograms: the display format, and the test file notation `{{schema:1 count:5
//! sum:3 z_bucket:1 buckets:[1 3]}}`.

use super::{Bucket, CUSTOM_SCHEMA, Histogram, InvalidHistogram, ResetHint, invalid};
use std::fmt;

/// Formats a number, with an exponent if it is very large or small.
fn format_general(v: f64) -> String {
    if v == 0.0 || !v.is_finite() || (1e-4..1e21).contains(&v.abs()) {
        return crate::eval::format_float(v);
    }
    let text = format!("{v:e}");
    let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
    let (sign, size) = match exponent.strip_prefix('-') {
        Some(size) => ('-', size),
        None => ('+', exponent),
    };
    format!("{digits}e{sign}{size:0>2}")
}

impl fmt::Display for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let open = if self.lower_inclusive { '[' } else { '(' };
        let close = if self.upper_inclusive { ']' } else { ')' };
        let lower = format_general(self.lower);
        let upper = format_general(self.upper);
        let count = format_general(self.count);
        write!(f, "{open}{lower},{upper}{close}:{count}")
    }
}

impl fmt::Display for Histogram {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{{count:{}, sum:{}", format_general(self.count), format_general(self.sum))?;
        for bucket in self.buckets() {
            write!(f, ", {bucket}")?;
        }
        f.write_str("}")
    }
}

/// Parses a histogram in test file notation from the start of `text`. Also returns the remaining
/// text.
pub fn read(text: &str) -> Result<(Histogram, &str), InvalidHistogram> {
    let body =
        text.strip_prefix("{{").ok_or(InvalidHistogram("a histogram must begin with {{".into()))?;
    let end = body.find("}}").ok_or(InvalidHistogram("}} is missing".into()))?;
    let mut rest = body[..end].trim_start();
    let behind = &body[end + 2..];
    let mut read = Histogram::default();
    let mut offsets = [0i32; 2];
    let mut positive = Vec::new();
    let mut negative = Vec::new();
    while !rest.is_empty() {
        let (name, value, after) = split_pair(rest)?;
        rest = after;
        match name {
            "schema" => read.schema = number(value)? as i32,
            "sum" => read.sum = number(value)?,
            "count" => read.count = number(value)?,
            "z_bucket" => read.zero_count = number(value)?,
            "z_bucket_w" => read.zero_threshold = number(value)?,
            "offset" => offsets[0] = number(value)? as i32,
            "n_offset" => offsets[1] = number(value)? as i32,
            "buckets" => positive = numbers(value)?,
            "n_buckets" => negative = numbers(value)?,
            "custom_values" => read.bounds = numbers(value)?,
            "counter_reset_hint" => read.hint = parse_hint(value)?,
            _ => return invalid(format!("unknown histogram field {name:?}")),
        }
    }
    let with_indices = |counts: Vec<f64>, offset: i32| {
        let indices = (0..counts.len() as i32).map(|i| i.saturating_add(offset));
        indices.zip(counts).collect()
    };
    read.positive = with_indices(positive, offsets[0]);
    read.negative = with_indices(negative, offsets[1]);
    if read.schema != CUSTOM_SCHEMA && !super::SCHEMAS.contains(&read.schema) {
        return invalid(format!("unknown schema {}", read.schema));
    }
    Ok((read, behind))
}

/// Splits off a `name:value` pair and returns it with the remaining text.
fn split_pair(text: &str) -> Result<(&str, &str, &str), InvalidHistogram> {
    let Some((name, rest)) = text.split_once(':') else {
        return invalid(format!("expected NAME:VALUE, got {text:?}"));
    };
    let end = if rest.starts_with('[') {
        rest.find(']').map(|pos| pos + 1)
    } else {
        Some(rest.find(char::is_whitespace).unwrap_or(rest.len()))
    };
    let Some(end) = end else { return invalid("] is missing") };
    Ok((name.trim_end(), &rest[..end], rest[end..].trim_start()))
}

fn number(text: &str) -> Result<f64, InvalidHistogram> {
    text.parse().map_err(|_| InvalidHistogram(format!("{text:?} is not a number")))
}

fn numbers(text: &str) -> Result<Vec<f64>, InvalidHistogram> {
    let inner = text.strip_prefix('[').and_then(|text| text.strip_suffix(']'));
    let Some(inner) = inner else { return invalid(format!("{text:?} is not a list")) };
    inner.split_whitespace().map(number).collect()
}

fn parse_hint(text: &str) -> Result<ResetHint, InvalidHistogram> {
    Ok(match text {
        "unknown" => ResetHint::Unknown,
        "reset" => ResetHint::Reset,
        "not_reset" => ResetHint::NoReset,
        "gauge" => ResetHint::Gauge,
        _ => return invalid(format!("invalid counter reset hint {text:?}")),
    })
}
