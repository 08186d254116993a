//! The expanding notation for samples in test files, such as `1+2x5 _x3 stale 7`.

use crate::SampleValue;
use std::sync::Arc;
use synod_promql::{Histogram, Labels, STALE, parse_selector, read_histogram};

/// Maximum number of values per series.
const VALUES_MAX: usize = 1_000_000;

/// Parses a series' name and labels, written as a selector.
pub fn labels(text: &str) -> Result<Labels, String> {
    let text = text.trim();
    if text.is_empty() || text == "{}" {
        return Ok(Labels::default());
    }
    let matchers = parse_selector(text).map_err(|e| e.to_string())?;
    if let Some(m) = matchers.iter().find(|m| m.equal_to().is_none()) {
        return Err(format!("{m}: input series only allow = matchers"));
    }
    Ok(Labels::new(matchers.iter().map(|m| (m.name.as_str(), m.value.as_str()))))
}

/// Parses a series' values, one per interval. `None` is a missing sample.
pub fn values(text: &str) -> Result<Vec<Option<SampleValue>>, String> {
    let mut out = Vec::new();
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        let item = &rest[..item_end(rest)];
        expand_item(item, &mut out).map_err(|reason| format!("in {item:?}: {reason}"))?;
        rest = rest[item.len()..].trim_start();
    }
    Ok(out)
}

/// Parses a histogram with no trailing text.
pub(crate) fn histogram(text: &str) -> Result<Histogram, String> {
    match read_histogram(text.trim()) {
        Ok((histogram, "")) => Ok(histogram),
        Ok((_, rest)) => Err(format!("{rest:?} behind a histogram")),
        Err(reason) => Err(format!("{text:?}: {reason}")),
    }
}

/// Returns the end of the first item: the first whitespace outside a histogram.
fn item_end(text: &str) -> usize {
    let mut pos = 0;
    let mut inside = false;
    while let Some(c) = text[pos..].chars().next() {
        let mark = if inside { "}}" } else { "{{" };
        if text[pos..].starts_with(mark) {
            inside = !inside;
            pos += 1;
        } else if c.is_whitespace() && !inside {
            break;
        }
        pos += c.len_utf8();
    }
    pos
}

fn expand_item(item: &str, out: &mut Vec<Option<SampleValue>>) -> Result<(), String> {
    if item.starts_with("{{") {
        return add_histograms(item, out);
    }
    let number = |value| Some(SampleValue::Number(value));
    if let Some(rest) = item.strip_prefix('_') {
        // `_xN` is N missing samples, whereas other items have N + 1 values.
        let count = if rest.is_empty() { 1 } else { repeat_count(rest)? };
        return fill(out, count, |_| None);
    }
    if let Some(rest) = item.strip_prefix("stale") {
        let count = if rest.is_empty() { 1 } else { repeat_count(rest)? + 1 };
        return fill(out, count, |_| number(STALE));
    }
    let (first, rest) = self::number(item)?;
    if rest.is_empty() {
        return fill(out, 1, |_| number(first));
    }
    let (step, rest) = if rest.starts_with(['+', '-']) { self::number(rest)? } else { (0.0, rest) };
    let count = repeat_count(rest)? + 1;
    let mut next = first;
    fill(out, count, |_| {
        let value = next;
        next += step;
        number(value)
    })
}

/// Expands `{{…}}`, `{{…}}x5` or `{{…}}+{{…}}x5`.
fn add_histograms(item: &str, out: &mut Vec<Option<SampleValue>>) -> Result<(), String> {
    let (mut next, rest) = read_histogram(item).map_err(|e| e.to_string())?;
    let (mut step, mut rest, subtract) = (None, rest, rest.starts_with('-'));
    if let Some(other) = rest.strip_prefix(['+', '-']) {
        let (histogram, behind) = read_histogram(other).map_err(|e| e.to_string())?;
        (step, rest) = (Some(histogram), behind);
    }
    let count = if rest.is_empty() && step.is_none() { 1 } else { repeat_count(rest)? + 1 };
    if out.len() + count > VALUES_MAX {
        return Err(format!("more than {VALUES_MAX} values"));
    }
    for _ in 0..count {
        out.push(Some(SampleValue::Histogram(Arc::new(next.clone()))));
        if let Some(step) = &step {
            let combined = next.combine(step, subtract);
            next = combined.ok_or(
                "cannot add or subtract the histograms: only one of the two has custom buckets",
            )?;
        }
    }
    Ok(())
}

fn fill(
    out: &mut Vec<Option<SampleValue>>,
    count: usize,
    mut value: impl FnMut(usize) -> Option<SampleValue>,
) -> Result<(), String> {
    if out.len() + count > VALUES_MAX {
        return Err(format!("more than {VALUES_MAX} values"));
    }
    out.extend((0..count).map(&mut value));
    Ok(())
}

fn repeat_count(text: &str) -> Result<usize, String> {
    let count = text.strip_prefix('x').ok_or_else(|| format!("expected xN, got {text:?}"))?;
    let count: usize = count.parse().map_err(|_| format!("{count:?} is not a valid count"))?;
    if count > VALUES_MAX { Err(format!("more than {VALUES_MAX} values")) } else { Ok(count) }
}

/// Parses a leading number and returns it with the remaining text.
fn number(text: &str) -> Result<(f64, &str), String> {
    let sign_len = usize::from(text.starts_with(['+', '-']));
    let body = &text[sign_len..];
    for word in ["Inf", "inf", "NaN", "nan"] {
        if let Some(rest) = body.strip_prefix(word) {
            let magnitude = if word.eq_ignore_ascii_case("nan") { f64::NAN } else { f64::INFINITY };
            return Ok((if text.starts_with('-') { -magnitude } else { magnitude }, rest));
        }
    }
    // No hexadecimal: `0x4` is five zeros.
    let mut end = 0;
    for (pos, c) in body.char_indices() {
        let after_exponent = pos > 0 && matches!(body.as_bytes()[pos - 1], b'e' | b'E');
        let is_number_char = c.is_ascii_digit()
            || c == '.'
            || matches!(c, 'e' | 'E')
            || (matches!(c, '+' | '-') && after_exponent);
        if !is_number_char {
            break;
        }
        end = pos + 1;
    }
    let digits = &text[..sign_len + end];
    let value = digits.trim_start_matches('+').parse();
    Ok((value.map_err(|_| format!("{text:?} is not a number"))?, &body[end..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_shorthand_is_expanded() {
        let parse_numbers = |t: &str| -> Vec<f64> {
            let number = |v| match v {
                Some(SampleValue::Number(value)) => value,
                _ => -99.0,
            };
            values(t).expect(t).into_iter().map(number).collect()
        };
        assert_eq!(parse_numbers("1 2.5 -3"), [1.0, 2.5, -3.0]);
        assert_eq!(parse_numbers("1+2x3"), [1.0, 3.0, 5.0, 7.0]);
        assert_eq!(
            parse_numbers("4-1x2 _ 1x1 _x2 1e2"),
            [4.0, 3.0, 2.0, -99.0, 1.0, 1.0, -99.0, -99.0, 100.0]
        );
        assert_eq!(parse_numbers("-1-1x1 0x2"), [-1.0, -2.0, 0.0, 0.0, 0.0]);
        assert_eq!(parse_numbers("Inf -Inf"), [f64::INFINITY, f64::NEG_INFINITY]);
        assert!(parse_numbers("NaN")[0].is_nan());
        assert!(synod_promql::is_stale(parse_numbers("stale")[0]));
        for bad in [
            "x",
            "1x",
            "1+x3",
            "1y3",
            "_3",
            "{{schema:9}}",
            "{{sum:1}}+{{}}",
            "{{}}+{{schema:-53}}x2",
            "1x99999999999",
            "1x1000000 1",
        ] {
            assert!(values(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn series_notation_supports_histograms() {
        let parsed = values("1 {{sum:1 count:2 buckets:[1 1]}}+{{count:1 buckets:[1]}}x2 _ {{}}x1");
        let render = |v: Option<SampleValue>| match v {
            None => "_".to_owned(),
            Some(SampleValue::Number(value)) => value.to_string(),
            Some(SampleValue::Histogram(h)) => h.to_string(),
        };
        let parsed: Vec<String> = parsed.unwrap().into_iter().map(render).collect();
        let histogram_text =
            |count, first| format!("{{count:{count}, sum:1, (0.5,1]:{first}, (1,2]:1}}");
        let empty = "{count:0, sum:0}";
        assert_eq!(
            parsed,
            [
                "1",
                &histogram_text(2, 1),
                &histogram_text(3, 2),
                &histogram_text(4, 3),
                "_",
                empty,
                empty
            ]
        );
        assert!(histogram("{{sum:1}} 2").is_err());
    }

    #[test]
    fn series_labels_allow_only_equality_matchers() {
        let parsed = labels("up{job=\"a\", x='y'}").unwrap();
        assert_eq!(parsed, Labels::new([("__name__", "up"), ("job", "a"), ("x", "y")]));
        assert_eq!(labels("{}"), Ok(Labels::default()));
        assert!(labels("up{job=~\"a\"}").is_err());
        assert!(labels("rate(x[5m])").is_err());
    }
}
