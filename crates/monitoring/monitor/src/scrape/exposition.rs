//! Parser for Prometheus's text format 0.0.4, and for the float samples and exemplars of
//! OpenMetrics 1.0.

use std::fmt;
use synod_promql::{Labels, NAME};

/// A parsed sample line.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct SampleLine<'a> {
    /// Name and labels, as written.
    pub series: &'a str,
    pub value: f64,
    /// Explicit timestamp in Unix milliseconds, if any.
    pub timestamp_ms: Option<i64>,
    /// Unparsed exemplar: labels in braces, a value and an optional timestamp.
    pub exemplar: Option<&'a str>,
}

/// Metadata of a metric family.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MetricMetadata {
    /// `counter`, `gauge`, `histogram`, `summary` or `unknown`.
    pub kind: String,
    /// Help text.
    pub help: String,
    /// Unit (OpenMetrics only).
    pub unit: String,
}

/// A parse error.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ExpositionError {
    /// 1-based line number.
    pub line: usize,
    /// Error message.
    pub reason: String,
}

impl fmt::Display for ExpositionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}: {}", self.line, self.reason)
    }
}

impl std::error::Error for ExpositionError {}

/// A visitor that receives lines as they are parsed.
pub(crate) trait LineVisitor<'a> {
    /// Returns the predicted series text of the next line, or an empty string.
    fn predicted_series(&self) -> &str;
    /// Receives a sample.
    fn sample(&mut self, line: SampleLine<'a>) -> Result<(), String>;
    /// Receives a `HELP`, `TYPE` or `UNIT` comment for the family `name`.
    fn metadata(&mut self, keyword: &'a str, name: &'a str, text: &'a str);
}

struct Callbacks<S, M>(S, M);

impl<'a, S, M> LineVisitor<'a> for Callbacks<S, M>
where
    S: FnMut(SampleLine<'a>) -> Result<(), String>,
    M: FnMut(&'a str, &'a str, &'a str),
{
    fn predicted_series(&self) -> &str {
        ""
    }

    fn sample(&mut self, line: SampleLine<'a>) -> Result<(), String> {
        self.0(line)
    }

    fn metadata(&mut self, keyword: &'a str, name: &'a str, text: &'a str) {
        self.1(keyword, name, text);
    }
}

/// Parses a metrics page. With `openmetrics`, timestamps are in seconds and the page must end with
/// `# EOF`.
pub fn parse<'a>(
    page: &'a str,
    openmetrics: bool,
    on_sample: impl FnMut(SampleLine<'a>) -> Result<(), String>,
    on_metadata: impl FnMut(&'a str, &'a str, &'a str),
) -> Result<(), ExpositionError> {
    visit(page, openmetrics, &mut Callbacks(on_sample, on_metadata))
}

/// Like [`parse`], but with a visitor.
pub(crate) fn visit<'a>(
    page: &'a str,
    openmetrics: bool,
    visitor: &mut impl LineVisitor<'a>,
) -> Result<(), ExpositionError> {
    let mut seen_eof = false;
    for (number, line) in page.lines().enumerate() {
        let line_error = |reason: String| ExpositionError { line: number + 1, reason };
        if seen_eof {
            return Err(line_error("unexpected data after # EOF".into()));
        }
        let line = line.trim();
        if let Some(comment) = line.strip_prefix('#') {
            seen_eof = openmetrics && comment == " EOF";
            let mut tokens = comment.trim_start().splitn(3, [' ', '\t']);
            if let (Some(keyword @ ("HELP" | "TYPE" | "UNIT")), Some(name)) =
                (tokens.next(), tokens.next())
            {
                visitor.metadata(keyword, name, tokens.next().unwrap_or_default());
            }
            continue;
        }
        if !line.is_empty() {
            let parsed = parse_line(line, openmetrics, visitor.predicted_series());
            parsed.and_then(|line| visitor.sample(line)).map_err(line_error)?;
        }
    }
    if openmetrics && !seen_eof {
        let line = page.lines().count().max(1);
        return Err(ExpositionError { line, reason: "the data does not end with # EOF".into() });
    }
    Ok(())
}

/// Returns whether `line` starts with `series`, followed by a space and a value.
fn begins_with(line: &str, series: &str) -> bool {
    let rest = line.strip_prefix(series).filter(|_| !series.is_empty());
    // A space followed by braces belongs to a different series.
    rest.and_then(|rest| rest.strip_prefix(' '))
        .is_some_and(|rest| !rest.starts_with([' ', '\t', '{']))
}

fn parse_line<'a>(
    line: &'a str,
    openmetrics: bool,
    expected: &str,
) -> Result<SampleLine<'a>, String> {
    let end = if begins_with(line, expected) { expected.len() } else { series_end(line)? };
    let (series, rest) = line.split_at(end);
    // An exemplar follows a `#`.
    let parts = if openmetrics { rest.split_once(" # ") } else { None };
    let (rest, exemplar) = parts.map_or((rest, None), |(rest, text)| (rest, Some(text.trim())));
    let mut tokens = rest.split_ascii_whitespace();
    let value = tokens.next().ok_or_else(|| format!("missing value after {series:?}"))?;
    let value = parse_float(value).ok_or_else(|| format!("{value:?} is not a number"))?;
    let timestamp_ms = match tokens.next() {
        None => None,
        Some(text) if openmetrics => {
            let seconds: f64 = text.parse().map_err(|_| format!("{text:?} is not a timestamp"))?;
            Some((seconds * 1_000.0).round() as i64)
        }
        Some(text) => Some(text.parse().map_err(|_| format!("{text:?} is not a timestamp"))?),
    };
    match tokens.next() {
        Some(trailing) => Err(format!("unexpected trailing text {trailing:?}")),
        None => Ok(SampleLine { series: series.trim_end(), value, timestamp_ms, exemplar }),
    }
}

/// Parses an exemplar into its labels, value and timestamp (ms).
pub(crate) fn parse_exemplar(text: &str) -> Result<(Labels, f64, Option<i64>), String> {
    let invalid_exemplar =
        || format!("invalid exemplar {text:?}: expected {{LABELS}} VALUE [TIME]");
    let end = series_end(text)?;
    let (labels, rest) = text.split_at(end);
    if !labels.starts_with('{') {
        return Err(invalid_exemplar());
    }
    // The label parser requires a metric name, so add a placeholder.
    let labels = parse_labels(&format!("x{labels}"))?.without_name();
    let mut tokens = rest.split_ascii_whitespace();
    let value = tokens.next().and_then(parse_float).ok_or_else(invalid_exemplar)?;
    let timestamp_s =
        tokens.next().map(|t| t.parse::<f64>().map_err(|_| invalid_exemplar())).transpose()?;
    match tokens.next() {
        Some(_) => Err(invalid_exemplar()),
        None => Ok((labels, value, timestamp_s.map(|s| (s * 1_000.0).round() as i64))),
    }
}

fn parse_float(text: &str) -> Option<f64> {
    match text {
        "+Inf" | "Inf" => Some(f64::INFINITY),
        "-Inf" => Some(f64::NEG_INFINITY),
        text => text.parse().ok(),
    }
}

/// Returns the end of the name and labels: after the closing brace, or at the first whitespace.
fn series_end(line: &str) -> Result<usize, String> {
    let mut quoted = false;
    let mut escaped = false;
    let mut in_braces = false;
    for (pos, c) in line.bytes().enumerate() {
        match c {
            _ if escaped => escaped = false,
            b'\\' if quoted => escaped = true,
            b'"' if in_braces => quoted = !quoted,
            _ if quoted => {}
            b'{' => in_braces = true,
            b'}' if in_braces => return Ok(pos + 1),
            b' ' | b'\t' if !in_braces => {
                // Whitespace is allowed before the opening brace.
                if line[pos..].trim_start().starts_with('{') {
                    continue;
                }
                return Ok(pos);
            }
            _ => {}
        }
    }
    Err(if in_braces { "the braces are not closed".into() } else { "missing value".into() })
}

/// Parses the text of a series into labels, including the metric name.
pub(crate) fn parse_labels(series: &str) -> Result<Labels, String> {
    let pairs = parse_label_pairs(series)?;
    Ok(Labels::new(pairs.iter().map(|(n, v)| (&**n, &**v))))
}

/// Returns whether `name` is valid without quotes.
fn is_legacy_name(name: &str, allow_colons: bool) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '_' || allow_colons && c == ':';
    name.chars().all(is_allowed) && !name.starts_with(|c: char| c.is_ascii_digit())
}

/// Parses the text of a series into label pairs in source order, keeping empty values.
pub(crate) fn parse_label_pairs(series: &str) -> Result<Vec<(String, String)>, String> {
    let (name, rest) = match series.split_once('{') {
        Some((name, rest)) => (name.trim_end(), rest.strip_suffix('}').unwrap_or(rest)),
        None => (series, ""),
    };
    let mut pairs: Vec<(String, String)> = Vec::new();
    if !name.is_empty() {
        if !is_legacy_name(name, true) {
            return Err(format!("metric name {name:?} must be quoted"));
        }
        pairs.push((NAME.into(), name.into()));
    }
    let mut rest = rest.trim_start();
    while !rest.is_empty() {
        let (label, after) = if rest.starts_with('"') {
            take_quoted(rest)?
        } else {
            let end = rest.find('=').ok_or_else(|| format!("no \"=\" in {rest:?}"))?;
            let label = rest[..end].trim_end();
            if !is_legacy_name(label, false) {
                return Err(format!("label name {label:?} must be quoted"));
            }
            (label.to_owned(), &rest[end..])
        };
        let after = after.trim_start();
        let (pair, after) = match after.strip_prefix('=') {
            Some(after) => {
                let (value, after) = take_quoted(after.trim_start())?;
                ((label, value), after)
            }
            // A quoted string without a value is the metric name.
            None => ((NAME.into(), label), after),
        };
        if pair.0.is_empty() || pairs.iter().any(|(n, _)| *n == pair.0) {
            return Err(format!("label {:?} is empty or duplicated", pair.0));
        }
        pairs.push(pair);
        let after = after.trim_start();
        rest = match after.strip_prefix(',') {
            Some(after) => after.trim_start(),
            None if after.is_empty() => after,
            None => return Err(format!("expected a comma before {after:?}")),
        };
    }
    let has_name = pairs.iter().any(|(name, value)| name == NAME && !value.is_empty());
    if has_name { Ok(pairs) } else { Err("a series has no name".into()) }
}

/// Parses a quoted string and returns it with the remaining input.
fn take_quoted(text: &str) -> Result<(String, &str), String> {
    let Some(rest) = text.strip_prefix('"') else {
        return Err(format!("expected a quoted string at {text:?}"));
    };
    let mut out = String::new();
    let mut escaped = false;
    for (pos, c) in rest.char_indices() {
        match c {
            'n' if escaped => out.push('\n'),
            c if escaped => out.push(c),
            '\\' => {
                escaped = true;
                continue;
            }
            '"' => return Ok((out, &rest[pos + 1..])),
            c => out.push(c),
        }
        escaped = false;
    }
    Err("unterminated quoted string".into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn rows(
        page: &str,
        openmetrics: bool,
    ) -> Result<Vec<(String, f64, Option<i64>)>, ExpositionError> {
        let mut parsed = Vec::new();
        let sample = |l: SampleLine<'_>| {
            parsed.push((parse_labels(l.series)?.to_string(), l.value, l.timestamp_ms));
            Ok(())
        };
        parse(page, openmetrics, sample, |_, _, _| {})?;
        Ok(parsed)
    }

    #[test]
    fn text_and_openmetrics_formats_are_parsed() {
        let page = "# HELP a Things.\n# TYPE a counter\na{b=\"c d}\",e=\"\\\"\\n\"} 1 1500\n\
                    x +Inf\n y {z = \"1\",} 2.5e3 \n{\"with.dots\", l=\"v\"} NaN\n";
        let parsed = rows(page, false).unwrap();
        assert_eq!(parsed[0], ("a{b=\"c d}\", e=\"\\\"\\n\"}".into(), 1.0, Some(1_500)));
        assert_eq!(parsed[1], ("x".into(), f64::INFINITY, None));
        assert_eq!(parsed[2], ("y{z=\"1\"}".into(), 2_500.0, None));
        assert_eq!(parsed[3].0, "with.dots{l=\"v\"}");
        let open = "a_total 1 1.5 # {trace=\"x\"} 0.5\n# EOF\n";
        assert_eq!(rows(open, true).unwrap(), [("a_total".into(), 1.0, Some(1_500))]);
    }

    #[test]
    fn exemplars_are_read() {
        let read = |text: &str| parse_exemplar(text).map(|(l, v, time)| (l.to_string(), v, time));
        assert_eq!(read("{trace=\"a b\"} 0.5"), Ok(("{trace=\"a b\"}".into(), 0.5, None)));
        assert_eq!(read("{} 1 1.25"), Ok(("{}".into(), 1.0, Some(1_250))));
        for bad in ["", "1", "x 1", "{a=\"b\"}", "{a=\"b\"} x", "{a=\"b\"} 1 2 3", "{a} 1"] {
            assert!(read(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn parse_errors_include_the_line_number() {
        for (page, open, line, reason) in [
            ("a 1\nb x\n", false, 2, "\"x\" is not a number"),
            ("a{b=\"c\" 1", false, 1, "the braces are not closed"),
            ("a{b=1} 1", false, 1, "expected a quoted string at \"1\""),
            ("a{b=\"1\",b=\"2\"} 1", false, 1, "label \"b\" is empty or duplicated"),
            ("1abc 1", false, 1, "metric name \"1abc\" must be quoted"),
            ("foo-bar 2", false, 1, "metric name \"foo-bar\" must be quoted"),
            ("x{1=\"a\"} 1", false, 1, "label name \"1\" must be quoted"),
            ("a 1\n", true, 1, "the data does not end with # EOF"),
            ("a 1 2 3", false, 1, "unexpected trailing text \"3\""),
        ] {
            assert_eq!(
                rows(page, open),
                Err(ExpositionError { line, reason: reason.into() }),
                "{page}"
            );
        }
    }

    #[test]
    fn expected_series_hint_does_not_change_the_result() {
        for (line, expected) in [
            ("a{b=\"c\"} 1 5", "a{b=\"c\"}"),
            ("a{b=\"c\"}1", "a{b=\"c\"}"),
            ("a {b=\"c\"} 1", "a"),
            ("a  {b=\"c\"} 1", "a"),
            ("a 1", "a"),
            ("a -Inf", "a"),
            ("a", "a"),
            ("ab 1", "a"),
            ("a_total 1 1.5 # {x=\"y\"} 2", "a_total"),
        ] {
            assert_eq!(parse_line(line, true, expected), parse_line(line, true, ""), "{line}");
        }
    }

    proptest! {
        #[test]
        fn parser_never_panics(page in "[ -~\n\\\\\"{}=,é]{0,80}", open in any::<bool>()) {
            let _ = (rows(&page, open), parse_exemplar(&page));
        }
    }
}
