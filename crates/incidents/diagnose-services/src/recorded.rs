//! Replays recorded incidents, so that a change of the diagnosis is judged on all of them.
//!
//! Each `.json.gz` in `recorded/` has the rounds of a trace (`trace.rs`), and what they must
//! find. Each `.json` in `recorded/` has a `verdict` of `synod explain --output json`, and what a reader needs:
//! the end of the `title`, and a part of the `cause` and of the `action`.

use crate::round::State;
use crate::trace::{LabelPairs, Round};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use synod_diagnose::{Cause, Incident, MonitorFindings, ServiceVerdict, analyze_with};
use synod_promql::{Labels, Matcher, NAME, Sample, Series, SeriesSource, all_match};

#[derive(Deserialize)]
struct Recording {
    title: String,
    cause: String,
    action: String,
    verdict: ServiceVerdict,
}

#[derive(Deserialize)]
struct Trace {
    /// For each incident: a time, its origin then, a part of its first fact, and a part of its action.
    expected: Vec<(u64, String, String, String)>,
    rounds: Vec<Round>,
}

/// The series that the rounds so far have read, by their metric.
#[derive(Default)]
struct Samples(BTreeMap<String, BTreeMap<LabelPairs, Series>>);

impl Samples {
    fn add(&mut self, pairs: &LabelPairs, new: &[(i64, u64)]) {
        let labels = Labels::new(pairs.clone());
        let metric = self.0.entry(labels.get(NAME).into()).or_default();
        let series = metric.entry(pairs.clone()).or_insert_with(|| Series::new(labels, Vec::new()));

        let sample =
            |(ms, bits): &(i64, u64)| Sample { timestamp_ms: *ms, value: f64::from_bits(*bits) };
        series.samples.extend(new.iter().map(sample));
        series.samples.sort_by_key(|sample| sample.timestamp_ms);
    }
}

impl SeriesSource for Samples {
    fn select(&self, matchers: &[Matcher], from: i64, to: i64) -> Result<Vec<Series>, String> {
        let is_wanted =
            |metric: &str| matchers.iter().all(|any| any.name != NAME || any.is_match(metric));
        let metrics = self.0.iter().filter(|(metric, _)| is_wanted(metric));
        let matching = metrics
            .flat_map(|(_, all)| all.values())
            .filter(|series| all_match(matchers, &series.labels));

        let all = matching.map(|Series { labels, samples, .. }| {
            let [first, end] =
                [from, to + 1].map(|ms| samples.partition_point(|sample| sample.timestamp_ms < ms));
            Series::new(labels.clone(), samples[first..end.max(first)].to_vec())
        });
        Ok(all.filter(|series| !series.samples.is_empty()).collect())
    }
}

fn files(extension: &str) -> Vec<PathBuf> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("recorded");
    let mut files =
        Vec::from_iter(directory.read_dir().unwrap().map(|entry| entry.unwrap().path()));
    files.retain(|file| file.extension().is_some_and(|own| own == extension));
    assert!(!files.is_empty());
    files
}

/// Returns the incidents of each round by its time. With `--nocapture`, it prints them.
fn replay(rounds: &[Round]) -> BTreeMap<u64, Vec<Incident>> {
    let mut samples = Samples::default();
    let mut state: Option<State> = None;
    let mut incidents = BTreeMap::new();

    for round in rounds {
        round.series.iter().for_each(|(pairs, new)| samples.add(pairs, new));

        let now_ms = round.inputs.now_ms;
        let start = || State::new(&samples, round, &round.inputs);
        let state = state.get_or_insert_with(start);
        let found = state.judge(&samples, round, &round.inputs);

        let mut own = analyze_with(Vec::new(), &[], &found).incidents;
        own.retain(|incident| incident.cause == Cause::ClientsSuffer);
        own.iter().for_each(|incident| println!("{} {}", now_ms / 1_000, outline(incident)));
        incidents.insert(now_ms, own);
    }
    incidents
}

fn outline(Incident { summary, impact, remedy, context, since_ms, .. }: &Incident) -> String {
    let facts = context.top_facts.join("\n  ");
    let since_s = since_ms.unwrap_or(0) / 1_000;
    format!("{summary} (since {since_s})\n  {facts}\n  harm: {impact}\n  do: {remedy}")
}

#[test]
fn traced_incidents_get_their_origin_cause_and_action() {
    let mut misses = Vec::new();
    for file in files("gz") {
        let text = flate2::read::GzDecoder::new(std::fs::File::open(&file).unwrap());
        let trace: Trace = serde_json::from_reader(std::io::BufReader::new(text)).unwrap();
        let rounds = replay(&trace.rounds);

        for (at_ms, origin, cause, action) in &trace.expected {
            let (_, incidents) = rounds.range(..=at_ms).next_back().unwrap();
            let is_found = incidents.iter().any(|incident| {
                incident.node == *origin
                    && incident.context.top_facts.first().is_some_and(|fact| fact.contains(cause))
                    && incident.remedy.contains(action)
            });
            if !is_found {
                let found = Vec::from_iter(incidents.iter().map(outline)).join("\n");
                misses.push(format!("{file:?} lacks {origin}, {cause}, {action}:\n{found}"));
            }
        }
    }
    assert!(misses.is_empty(), "{}", misses.join("\n"));
}

#[test]
fn recorded_incidents_begin_with_their_cause() {
    for file in files("json") {
        let Recording { title, cause, action, mut verdict } =
            serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();

        // The order in which the sources ran must not decide.
        for _ in 0..2 {
            verdict.facts.reverse();
            let verdicts = vec![verdict.clone()];
            let findings = MonitorFindings { verdicts, ..MonitorFindings::default() };

            let incidents = analyze_with(Vec::new(), &[], &findings).incidents;
            let incident =
                incidents.iter().find(|incident| incident.cause == Cause::ClientsSuffer).unwrap();
            assert!(incident.summary.ends_with(&title), "{file:?}: {}", incident.summary);
            assert!(
                incident.context.top_facts[0].contains(&cause),
                "{file:?}: {:?}",
                incident.context.top_facts
            );
            assert!(incident.remedy.contains(&action), "{file:?}: {}", incident.remedy);
        }
    }
}
