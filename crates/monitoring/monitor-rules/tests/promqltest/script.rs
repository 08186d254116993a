//! Parses the script format: each command is followed by its lines, up to a blank line.

use regex::Regex;
use synod_monitor_rules::SampleValue;
use synod_monitor_rules::unit::{read_labels, read_values};
use synod_promql::{HistogramSample, QueryRange, Sample, Series, parse_duration};

/// The result of running a script.
#[derive(Default)]
pub struct Outcome {
    pub count: usize,
    pub wrong: Vec<String>,
    /// Commands that could not be parsed.
    pub unread: Vec<String>,
}

/// One command.
pub enum Step {
    Clear,
    Load(Vec<Series>),
    Eval(Box<Expected>),
}

/// A query and its expected result.
pub struct Expected {
    pub text: String,
    pub query: QueryRange,
    pub value: Value,
    pub ordered: bool,
    pub fails: Option<ExpectedText>,
    /// `None` accepts any annotations.
    pub warnings: Option<Vec<ExpectedText>>,
    pub infos: Option<Vec<ExpectedText>>,
}

pub enum Value {
    Number(f64),
    Text(String),
    Series(Vec<Series>),
}

/// The expected message of an error or annotation.
#[derive(Debug)]
pub enum ExpectedText {
    Anything,
    Exactly(String),
    Like(Regex),
}

impl ExpectedText {
    pub fn takes(&self, text: &str) -> bool {
        match self {
            ExpectedText::Anything => true,
            ExpectedText::Exactly(wanted) => wanted == text,
            ExpectedText::Like(pattern) => pattern.is_match(text),
        }
    }

    /// Parses `msg: …`, `regex: …` or an empty string.
    fn read(text: &str) -> Result<ExpectedText, String> {
        let text = text.trim();
        // Scripts write invalid UTF-8 bytes as escapes. Our messages show U+FFFD instead.
        let byte = Regex::new(r"(\\x[89a-f][0-9a-f])+").unwrap();
        if let Some(wanted) = text.strip_prefix("msg:") {
            return Ok(ExpectedText::Exactly(
                byte.replace_all(wanted.trim(), "\u{fffd}").into_owned(),
            ));
        }
        match text.strip_prefix("regex:") {
            Some(pattern) => {
                Regex::new(pattern.trim()).map(ExpectedText::Like).map_err(|e| e.to_string())
            }
            None if text.is_empty() => Ok(ExpectedText::Anything),
            None => Err(format!("what is expected is not known: {text:?}")),
        }
    }
}

/// Iterates over a script's commands and their line numbers.
pub struct Script<'a> {
    lines: Vec<&'a str>,
    position: usize,
}

impl<'a> Script<'a> {
    pub fn new(text: &'a str) -> Script<'a> {
        let line = |line: &'a str| if line.trim().starts_with('#') { "" } else { line.trim() };
        Script { lines: text.lines().map(line).collect(), position: 0 }
    }
}

impl Iterator for Script<'_> {
    type Item = (usize, Result<Step, String>);

    fn next(&mut self) -> Option<Self::Item> {
        while self.lines.get(self.position)?.is_empty() {
            self.position += 1;
        }
        let start = self.position;
        let command = self.lines[start];
        self.position += 1;
        let mut body = Vec::new();
        while command != "clear"
            && self.lines.get(self.position).is_some_and(|line| !line.is_empty())
        {
            body.push(self.lines[self.position]);
            self.position += 1;
        }
        Some((start + 1, step(command, &body)))
    }
}

fn step(command: &str, below: &[&str]) -> Result<Step, String> {
    let (word, rest) = command.split_once(' ').unwrap_or((command, ""));
    match word {
        "clear" => Ok(Step::Clear),
        "load" | "load_with_nhcb" => {
            let interval = time(rest)?;
            let series = below.iter().map(|line| series(line, 0, interval));
            let mut series = series.collect::<Result<Vec<_>, _>>()?;
            if word != "load" {
                series.extend(super::classic::native(&series)?);
            }
            Ok(Step::Load(series))
        }
        "eval" | "eval_fail" | "eval_warn" | "eval_info" | "eval_ordered" => {
            eval(word, rest.trim(), below).map(|e| Step::Eval(Box::new(e)))
        }
        _ => Err(format!("{word:?} is not known")),
    }
}

fn time(text: &str) -> Result<i64, String> {
    let seconds = || text.trim().parse::<f64>().ok().map(|s| (s * 1_000.0).round() as i64);
    parse_duration(text.trim())
        .or_else(seconds)
        .ok_or_else(|| format!("{text:?} is not a timestamp"))
}

/// Parses a series and its samples.
fn series(line: &str, from: i64, interval: i64) -> Result<Series, String> {
    let mut quoted = None;
    let mut depth = 0;
    let mut end = line.len();
    for (at, c) in line.char_indices() {
        match (quoted, c) {
            (Some(quote), c) if c == quote => quoted = None,
            (Some(_), _) => {}
            (None, '"' | '\'' | '`') => quoted = Some(c),
            (None, '{') => depth += 1,
            (None, '}') => depth -= 1,
            (None, c) if c.is_whitespace() && depth == 0 => {
                end = at;
                break;
            }
            _ => {}
        }
    }
    let mut series = Series::new(read_labels(&line[..end])?, Vec::new());
    for (i, value) in read_values(&line[end..])?.into_iter().enumerate() {
        let timestamp_ms = from + i as i64 * interval;
        match value {
            None => {}
            Some(SampleValue::Number(value)) => series.samples.push(Sample { timestamp_ms, value }),
            Some(SampleValue::Histogram(value)) => {
                series.histograms.push(HistogramSample { timestamp_ms, value });
            }
        }
    }
    Ok(series)
}

/// Parses `instant at 5m rate(x[1m])` or `range from 0 to 5m step 1m x`.
fn query(text: &str) -> Result<(QueryRange, &str), String> {
    let missing_time = || format!("{text:?} says no time");
    let mut words = text.splitn(4, char::is_whitespace);
    if words.next() == Some("instant") {
        let time_text = words.nth(1).ok_or_else(missing_time)?;
        return Ok((QueryRange::instant(time(time_text)?), words.next().ok_or_else(missing_time)?));
    }
    let mut words = text.splitn(8, char::is_whitespace).skip(2).step_by(2);
    let mut next = || words.next().ok_or_else(missing_time);
    let start = time(next()?)?;
    let end = time(next()?)?;
    let step = time(next()?)?;
    let rest = text.splitn(8, char::is_whitespace).nth(7).ok_or_else(missing_time)?;
    Ok((QueryRange { start, end, step }, rest))
}

fn eval(word: &str, text: &str, below: &[&str]) -> Result<Expected, String> {
    let (query, text) = query(text)?;
    let message = |keyword: &str| (word == keyword).then(|| vec![ExpectedText::Anything]);
    let mut expected = Expected {
        text: text.trim().to_owned(),
        query,
        value: Value::Series(Vec::new()),
        ordered: word == "eval_ordered",
        fails: (word == "eval_fail").then_some(ExpectedText::Anything),
        warnings: message("eval_warn"),
        infos: message("eval_info"),
    };
    let mut commands = Vec::new();
    let mut times = query;
    for line in below {
        if let Some(rest) = line.strip_prefix("expect range vector ") {
            // The timestamps of the samples that the range selector returns.
            (times, _) = self::query(&format!("range {rest} "))?;
        } else if let Some(rest) = line.strip_prefix("expect ") {
            expect(&mut expected, rest)?;
        } else if let Ok(number) = line.parse::<f64>() {
            expected.value = Value::Number(number);
        } else {
            commands.push(series(line, times.start, times.step)?);
        }
    }
    if !commands.is_empty() {
        expected.value = Value::Series(commands);
    }
    Ok(expected)
}

fn expect(expected: &mut Expected, text: &str) -> Result<(), String> {
    let (word, rest) = text.split_once(' ').unwrap_or((text, ""));
    match word {
        "ordered" => expected.ordered = true,
        "fail" => expected.fails = Some(ExpectedText::read(rest)?),
        "warn" => expected.warnings.get_or_insert_default().push(ExpectedText::read(rest)?),
        "info" => expected.infos.get_or_insert_default().push(ExpectedText::read(rest)?),
        "no_warn" => expected.warnings = Some(Vec::new()),
        "no_info" => expected.infos = Some(Vec::new()),
        "string" => expected.value = Value::Text(rest.trim_matches(['"', '`']).to_owned()),
        _ => return Err(format!("{text:?} cannot be expected here")),
    }
    Ok(())
}
