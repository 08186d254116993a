//! `cargo xtask rca DIRECTORY`: scores the ranker on recorded incidents. The format of a case is
//! described in `docs/internals/ranker.md`.

use serde_json::Value;
use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};
use synod_diagnose_ranker::{CallGraph, Kind, Level, Series, Thresholds, rank};

/// The result of one case.
#[derive(PartialEq, Debug)]
enum Outcome {
    /// A fault, with the zero-based place of its true origin, if that was ranked.
    Fault(Option<usize>, Level),
    /// A window without a known fault.
    Quiet(Level),
}

/// Prints a row of counts for each directory of cases, and their total.
pub fn run(directory: &Path) -> Result<(), String> {
    let mut files = Vec::new();
    find_cases(directory, &mut files).map_err(|e| format!("{}: {e}", directory.display()))?;
    if files.is_empty() {
        return Err(format!("{} has no files named *.json.gz", directory.display()));
    }
    let mut sets: BTreeMap<String, Vec<Outcome>> = BTreeMap::new();
    for file in files {
        let outcome = read_case(&file).and_then(|case| evaluate(&case));
        let outcome = outcome.map_err(|e| format!("{}: {e}", file.display()))?;
        let set = file.parent().and_then(Path::file_name).unwrap_or_default();
        sets.entry(set.to_string_lossy().into_owned()).or_default().push(outcome);
    }
    println!("{:20}{}", "set", COLUMNS.map(|(title, _)| format!("  {title}")).concat());
    for (name, outcomes) in &sets {
        println!("{}", row(name, outcomes));
    }
    println!("{}", row("total", &sets.into_values().flatten().collect::<Vec<_>>()));
    Ok(())
}

/// A title, and the outcomes that are counted under it.
type Column = (&'static str, fn(&Outcome) -> bool);

const COLUMNS: [Column; 6] = [
    ("faults", |one| matches!(one, Outcome::Fault(..))),
    ("first place", |one| matches!(one, Outcome::Fault(Some(0), _))),
    ("top three", |one| matches!(one, Outcome::Fault(Some(0..3), _))),
    ("incidents", |one| matches!(one, Outcome::Fault(_, Level::Incident))),
    ("quiet windows", |one| matches!(one, Outcome::Quiet(_))),
    ("false incidents", |one| matches!(one, Outcome::Quiet(Level::Incident))),
];

fn row(name: &str, outcomes: &[Outcome]) -> String {
    let cells = COLUMNS.map(|(title, counts)| {
        let count = outcomes.iter().filter(|one| counts(one)).count();
        format!("  {count:width$}", width = title.len())
    });
    format!("{name:20}{}", cells.concat())
}

fn find_cases(directory: &Path, files: &mut Vec<PathBuf>) -> std::io::Result<()> {
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            find_cases(&path, files)?;
        } else if path.to_string_lossy().ends_with(".json.gz") {
            files.push(path);
        }
    }
    Ok(())
}

fn read_case(file: &Path) -> Result<Value, String> {
    let mut text = Vec::new();
    std::fs::File::open(file)
        .and_then(|file| flate2::read::GzDecoder::new(file).read_to_end(&mut text))
        .map_err(|e| e.to_string())?;
    serde_json::from_slice(&text).map_err(|e| e.to_string())
}

fn text<'a>(series: &'a Value, field: &str) -> Result<&'a str, String> {
    series[field].as_str().ok_or_else(|| format!("a series has no `{field}`"))
}

fn samples(series: &Value, field: &str) -> Result<Vec<f64>, String> {
    let samples = series[field].as_array().ok_or_else(|| format!("a series has no `{field}`"))?;
    Ok(samples.iter().map(|sample| sample.as_f64().unwrap_or(f64::NAN)).collect())
}

fn evaluate(case: &Value) -> Result<Outcome, String> {
    let stored = case["series"].as_array().ok_or("the case has no `series`")?;
    let mut windows = Vec::new();
    for one in stored {
        windows.push([samples(one, "past")?, samples(one, "before")?, samples(one, "now")?]);
    }
    let mut series = Vec::new();
    for (one, [past, before, now]) in stored.iter().zip(&windows) {
        let kind = match text(one, "kind")? {
            "latency" => Kind::Latency,
            "errors" => Kind::Errors,
            "traffic" => Kind::Traffic,
            "log" => Kind::Log,
            "other" => Kind::Other,
            unknown => return Err(format!("{unknown:?} is not a kind of series")),
        };
        let owner = text(one, "owner")?;
        let name = text(one, "name")?;
        let family = text(one, "family")?;
        let thresholds = Thresholds::NONE;
        series.push(Series {
            owner,
            instance: None,
            name,
            family,
            kind,
            thresholds,
            past,
            before,
            now,
        });
    }
    let mut calls = Vec::new();
    for (caller, callees) in case["calls"].as_object().into_iter().flatten() {
        let callees = callees.as_array().into_iter().flatten().filter_map(Value::as_str);
        calls.extend(callees.map(|callee| (caller.as_str(), callee)));
    }
    let ranking = rank(&series, &CallGraph::new(calls), case["entry"].as_str());
    Ok(match case["root_cause"].as_str() {
        Some(origin) => {
            let position = ranking.candidates.iter().position(|one| one.owner == origin);
            Outcome::Fault(position, ranking.level)
        }
        None => Outcome::Quiet(ranking.level),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn cases_are_scored_by_the_place_of_their_origin() {
        let case = |origin: Option<&str>, now: f64| {
            let series = ["web", "db"].map(|owner| {
                json!({"owner": owner, "name": "p50", "family": "latency", "kind": "latency",
                    "past": [0.1, 0.1, null, 0.1], "before": [0.1], "now": [now]})
            });
            json!({"root_cause": origin, "entry": "web", "calls": {"web": ["db"]}, "series": series})
        };
        let cases = [case(Some("db"), 2.0), case(Some("web"), 2.0), case(None, 0.1)];
        let outcomes = cases.map(|case| evaluate(&case).unwrap());
        let line = row("set", &outcomes);
        let cells: Vec<&str> = line.split_whitespace().collect();
        assert_eq!(cells, ["set", "2", "1", "2", "2", "1", "0"]);
        assert!(evaluate(&json!({"series": [{}]})).is_err());
    }
}
