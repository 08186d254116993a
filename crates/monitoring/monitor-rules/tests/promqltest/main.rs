//! Runs scripts in Prometheus's `promqltest` format: series, queries and expected results. Our
//! scripts are in this directory. Set `SYNOD_PROMQLTEST` to a file or directory to run others, such
//! as Prometheus's.
//!
//! Counter start timestamps (`@st`) are not supported.

mod classic;
mod script;

use script::{Expected, ExpectedText, Outcome, Script, Step, Value};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use synod_promql::{
    Annotation, Histogram, HistogramSample, Limits, Matcher, QueryRange, QueryValue, ResetHint,
    Sample, Series, SeriesSource, all_match, evaluate_annotated, line_column, parse,
};

/// The series that were loaded.
#[derive(Default)]
struct Memory(Vec<Series>);

impl SeriesSource for Memory {
    fn select(&self, matchers: &[Matcher], from: i64, to: i64) -> Result<Vec<Series>, String> {
        let mut found: Vec<Series> =
            self.0.iter().filter(|s| all_match(matchers, &s.labels)).cloned().collect();
        for series in &mut found {
            series.samples.retain(|s| (from..=to).contains(&s.timestamp_ms));
            series.histograms.retain(|h| (from..=to).contains(&h.timestamp_ms));
        }
        found.retain(|s| !s.is_empty());
        Ok(found)
    }
}

impl Memory {
    fn load(&mut self, series: &[Series]) {
        for new in series {
            match self.0.iter_mut().find(|old| old.labels == new.labels) {
                None => self.0.push(new.clone()),
                Some(old) => {
                    old.samples.extend(&new.samples);
                    old.samples.sort_by_key(|s| s.timestamp_ms);
                    old.histograms.extend(new.histograms.iter().cloned());
                    old.histograms.sort_by_key(|h| h.timestamp_ms);
                }
            }
        }
        self.0.iter_mut().for_each(|series| hint(&mut series.histograms));
    }
}

/// Sets counter reset hints as storage does: marks each histogram that continues the previous one.
fn hint(samples: &mut [HistogramSample]) {
    let counts = |h: &Histogram| h.hint != ResetHint::Gauge && !h.is_stale();
    for i in 1..samples.len() {
        let before = samples[i - 1].value.clone();
        let current = &mut samples[i].value;
        if counts(&before) && current.hint == ResetHint::Unknown && !current.is_reset_since(&before)
        {
            Arc::make_mut(current).hint = ResetHint::NoReset;
        }
    }
}

/// Compares with a relative tolerance of 1e-6, as `promqltest` does.
fn floats_close(a: f64, b: f64) -> bool {
    let distance = (a - b).abs();
    a == b
        || a.is_nan() && b.is_nan()
        || distance < 1e-6 * a.abs().max(b.abs())
        || distance < 1e-300
}

fn approx_eq(a: &Histogram, b: &Histogram) -> bool {
    let bounds = |h: &Histogram| h.buckets().map(|b| (b.upper, b.count)).collect::<Vec<_>>();
    let x = bounds(a);
    let y = bounds(b);
    floats_close(a.count, b.count)
        && floats_close(a.sum, b.sum)
        && a.bounds == b.bounds
        && floats_close(a.zero_threshold, b.zero_threshold)
        && x.len() == y.len()
        && x.iter().zip(&y).all(|(x, y)| floats_close(x.0, y.0) && floats_close(x.1, y.1))
}

fn series_equal(expected: &Series, actual: &Series) -> bool {
    let number = |(a, b): (&Sample, &Sample)| {
        a.timestamp_ms == b.timestamp_ms && floats_close(a.value, b.value)
    };
    let histogram = |(a, b): (&HistogramSample, &HistogramSample)| {
        a.timestamp_ms == b.timestamp_ms && approx_eq(&a.value, &b.value)
    };
    expected.labels == actual.labels
        && expected.samples.len() == actual.samples.len()
        && expected.histograms.len() == actual.histograms.len()
        && expected.samples.iter().zip(&actual.samples).all(number)
        && expected.histograms.iter().zip(&actual.histograms).all(histogram)
}

fn show(series: &[Series]) -> String {
    let format_series = |s: &Series| {
        let numbers = s.samples.iter().map(|s| (s.timestamp_ms, s.value.to_string()));
        let points =
            numbers.chain(s.histograms.iter().map(|h| (h.timestamp_ms, h.value.to_string())));
        let points: Vec<String> =
            points.map(|(at, v)| format!("{v}@{}", at as f64 / 1e3)).collect();
        format!("      {} {}", s.labels, points.join(" "))
    };
    series.iter().map(format_series).collect::<Vec<_>>().join("\n")
}

/// Describes how the result differs from the expected one, if it does.
fn compare(query: QueryRange, expected: &Expected, answer: QueryValue) -> Option<String> {
    let actual = match (answer, &expected.value) {
        (QueryValue::Text(actual), Value::Text(text)) => {
            return (actual != *text).then(|| format!("got {actual:?}"));
        }
        (QueryValue::Scalar(actual), Value::Number(number)) => {
            return (!floats_close(actual[0], *number)).then(|| format!("got {}", actual[0]));
        }
        (QueryValue::Scalar(actual), Value::Series(_)) => {
            let samples = actual
                .iter()
                .enumerate()
                .map(|(i, v)| Sample { timestamp_ms: query.step_time(i), value: *v });
            vec![Series::new(synod_promql::Labels::default(), samples.collect())]
        }
        (QueryValue::Vector(actual) | QueryValue::Matrix(actual), Value::Series(_)) => actual,
        (answer, _) => return Some(format!("got {answer:?}")),
    };
    let Value::Series(wanted) = &expected.value else { return None };
    let mut wanted = wanted.clone();
    let mut actual = actual;
    if !expected.ordered {
        wanted.sort_by(|a, b| a.labels.cmp(&b.labels));
        actual.sort_by(|a, b| a.labels.cmp(&b.labels));
    }
    let equal =
        wanted.len() == actual.len() && wanted.iter().zip(&actual).all(|(a, b)| series_equal(a, b));
    (!equal).then(|| format!("expected\n{}\n    got\n{}", show(&wanted), show(&actual)))
}

/// Compares annotations. An expected annotation may include or omit the trailing query position.
fn notes(expected: &Expected, notes: &[Annotation]) -> Option<String> {
    let accepts = |wanted: &ExpectedText, message: &str| {
        wanted.takes(message)
            || message.rsplit_once(" (").is_some_and(|(text, _)| wanted.takes(text))
    };
    for (warns, kind, wanted) in
        [(true, "warning", &expected.warnings), (false, "info", &expected.infos)]
    {
        let Some(wanted) = wanted else { continue };
        let message = notes.iter().filter(|note| note.is_warning == warns);
        let text = |note: &Annotation| {
            format!("PromQL {kind}: {} ({})", note.text, line_column(&expected.text, note.offset))
        };
        let message: Vec<String> = message.map(text).collect();
        let unexpected = message.iter().find(|message| !wanted.iter().any(|w| accepts(w, message)));
        let missing = wanted.iter().find(|w| !message.iter().any(|message| accepts(w, message)));
        if unexpected.is_some() || missing.is_some() {
            return Some(format!("expected {wanted:?}, got {message:?}"));
        }
    }
    None
}

fn run(expected: &Expected, source: &Memory) -> Option<String> {
    let node = match parse(&expected.text) {
        Ok(node) => node,
        Err(_) if expected.fails.is_some() => return None,
        Err(error) => return Some(error.to_string()),
    };
    let answer = evaluate_annotated(&node, expected.query, source, Limits::default());
    match (answer, &expected.fails) {
        (Err(error), Some(wanted)) if wanted.takes(&error.to_string()) => None,
        (Err(error), _) => Some(format!("fails: {error}")),
        (Ok(_), Some(_)) => Some("does not fail".into()),
        (Ok((answer, message)), None) => {
            compare(expected.query, expected, answer).or_else(|| notes(expected, &message))
        }
    }
}

/// Runs a script and returns the mismatches.
fn run_file(path: &Path) -> Outcome {
    let text = std::fs::read_to_string(path).unwrap();
    let mut outcome = Outcome::default();
    let mut memory = Memory::default();
    for (line, step) in Script::new(&text) {
        match step {
            Ok(Step::Clear) => memory = Memory::default(),
            Ok(Step::Load(series)) => memory.load(&series),
            Ok(Step::Eval(expected)) => {
                outcome.count += 1;
                if let Some(error) = run(&expected, &memory) {
                    let location = format!("{}:{line}", path.display());
                    outcome.wrong.push(format!("{location}: {}\n    {error}", expected.text));
                }
            }
            Err(error) => outcome.unread.push(format!("{}:{line}: {error}", path.display())),
        }
    }
    outcome
}

fn scripts(path: &Path) -> Vec<PathBuf> {
    let Ok(dir) = std::fs::read_dir(path) else { return vec![path.to_owned()] };
    let files = dir.map(|entry| entry.unwrap().path());
    let mut files: Vec<_> = files.filter(|f| f.extension().is_some_and(|e| e == "test")).collect();
    files.sort();
    files
}

fn run_all(path: &Path) {
    let mut total = Outcome::default();
    for file in scripts(path) {
        let Outcome { count, wrong, unread } = run_file(&file);
        println!("{}: {} of {count} as expected", file.display(), count - wrong.len());
        total.count += count;
        total.wrong.extend(wrong);
        total.unread.extend(unread);
    }
    println!("{} of {} as expected", total.count - total.wrong.len(), total.count);
    let message: Vec<String> = total.unread.into_iter().chain(total.wrong).collect();
    assert!(message.is_empty(), "{}", message.join("\n"));
    assert!(total.count > 0, "no query in {}", path.display());
}

#[test]
fn bundled_promqltest_scripts_pass() {
    run_all(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/promqltest"));
}

#[test]
#[ignore = "runs the scripts in the directory that SYNOD_PROMQLTEST names"]
fn external_promqltest_scripts_pass() {
    let path = std::env::var_os("SYNOD_PROMQLTEST").expect("SYNOD_PROMQLTEST names a directory");
    run_all(Path::new(&path));
}
