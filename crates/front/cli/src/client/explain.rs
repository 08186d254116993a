//! `synod explain` and `synod doctor`: print incidents with their causes and remedies.

use super::diagnosis::parse;
use super::explain_incident::{format_brief, format_full};
use super::node_http::{get_body, get_hedged, rejection_message};
use super::{ConnectArgs, OutputFormat, explain_service, incidents};
use crate::CliResult;
use clap::Args;
use futures_util::future::join_all;
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use synod_cli_base::{printable, scoped};
use synod_diagnose::{Cause, ChangeEvent, ClusterRecord, ReportedCause, analyze_with};

/// Number of preceding events to show.
const EVENTS_SHOWN: usize = 12;
/// Limit on incidents per cause, and on warnings, so the first lines stay on screen.
const SHOWN_PER_CAUSE: usize = 5;
/// Exit codes of `synod doctor`: problems found, no response, permission denied. The last two
/// follow sysexits.h.
const EXIT_FINDINGS: i32 = 1;
const EXIT_UNAVAILABLE: i32 = 69;
const EXIT_DENIED: i32 = 77;
/// The key a user needs read permission on.
const PERMISSION_KEY: &str = "synod/api/metrics";

/// Arguments of `synod explain`.
#[derive(Args)]
pub struct ExplainArgs {
    /// Explain one item instead of the cluster: `service NAME`, `job NAME`, `object BUCKET/KEY`, `request ID` (from
    /// the X-Request-Id header of a load balancer response) or `txn ID`
    #[arg(num_args = 1..=2, value_names = ["KIND", "NAME"], conflicts_with_all = ["data_dir", "changes"])]
    about: Vec<String>,
    /// Explain the state at a past time: a timestamp such as 2026-01-31T14:00:00Z, or an age such
    /// as 10m
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    at: Option<u64>,
    /// With `service NAME`: save this note on its latest incident, or on the one at --at. It is
    /// shown when a similar incident occurs
    #[arg(long, value_name = "TEXT", requires = "about")]
    note: Option<String>,
    /// Show all incidents and warnings, each with all its errors, evidence and changes
    #[arg(long, conflicts_with = "changes")]
    all: bool,
    /// List changes instead: members, settings, restarts, deployments, certificates and more
    #[arg(long, conflicts_with = "at")]
    changes: bool,
    /// Read the recording in a node's data directory; the node need not be running
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Address of the load balancer's status pages, for `request ID`
    #[arg(long, default_value = "127.0.0.1:8404", value_name = "HOST:PORT")]
    proxy: String,
    #[command(flatten)]
    environment: crate::job::EnvironmentFlag,
    #[command(flatten)]
    connect: ConnectArgs,
}

/// Arguments of `synod doctor`.
#[derive(Args)]
pub struct DoctorArgs {
    /// Write a support bundle to a new file instead. It has the nodes' current metrics and those of
    /// the last hour, but no keys, values, addresses or service names
    #[arg(long, value_name = "FILE")]
    bundle: Option<PathBuf>,
    /// Repeat the checks of `synod init` instead, through `ssh`: the paths between the cluster's
    /// machines, their firewalls and their clocks. This needs no quorum
    #[arg(long, conflicts_with = "bundle")]
    ssh: bool,
    /// Say instead what would happen if each machine, or this one, died now: what stops, what data is
    /// lost, whether the rest fits, and how to prevent it
    #[arg(long, value_name = "MACHINE", num_args = 0..=1, conflicts_with_all = ["bundle", "ssh"])]
    what_if: Option<Option<String>>,
    #[command(flatten)]
    connect: ConnectArgs,
}

/// A running node records every second, so a longer gap means it was down.
const GAP_MS: u64 = 10_000;
/// Maximum amount by which a node's clock may be ahead of the local clock.
const CLOCK_SKEW_MAX_MS: u64 = 60_000;

/// Parses a timestamp, or a duration before now, into Unix milliseconds.
pub(super) fn parse_time(text: &str) -> Result<u64, String> {
    let now_ms = synod_jobs_client::now_ms();
    let time_ms = synod_formats::parse_time_or_age(text, now_ms)?;
    if time_ms > now_ms + CLOCK_SKEW_MAX_MS {
        return Err(format!("{text:?} is in the future"));
    }
    Ok(time_ms)
}

/// Formats Unix milliseconds as a UTC date and time.
pub(super) fn format_date(ms: u64) -> String {
    super::format_timestamp(ms).replace('T', " ").replace('Z', "")
}

/// Fetches a diagnosis with hedged requests: any live node can answer, and one may hang.
pub(super) async fn fetch_diagnosis(connect: &ConnectArgs, path: &str) -> CliResult<Value> {
    fetch_with_exit_code(connect, path).await.map_err(|(_, reason)| reason)
}

/// Fetches the diagnosis of now, or of a past time in Unix milliseconds.
pub(super) async fn diagnosis_at(connect: &ConnectArgs, at_ms: Option<u64>) -> CliResult<Value> {
    let query = at_ms.map_or(String::new(), |ms| format!("?at={ms}"));
    fetch_diagnosis(connect, &format!("/synod/diagnosis{query}")).await
}

/// Like `fetch_diagnosis`, but errors carry an exit code.
async fn fetch_with_exit_code(connect: &ConnectArgs, path: &str) -> Result<Value, (i32, String)> {
    let classify_response =
        |status, text: String| match (status, rejection_message(status, &text, PERMISSION_KEY)) {
            (200, _) => Ok(Ok(text)),
            (_, Some(reason)) => Ok(Err(reason)),
            _ => Err(format!("HTTP status {status}: {}", text.trim())),
        };
    let failure = match get_hedged(connect, path, classify_response).await {
        Ok((_, Ok(text))) => {
            let not_json = "the endpoint is not a Synod node: its response is not a diagnosis";
            let diagnosis =
                serde_json::from_str(&text).map_err(|_| (EXIT_FINDINGS, not_json.into()))?;
            return Ok(widest_diagnosis(connect, path, diagnosis).await);
        }
        Ok((_, Err(reason))) => return Err((EXIT_DENIED, reason)),
        Err(failure) => failure,
    };
    let reasons = failure.reasons.join("\n  ");
    if failure.all_responded {
        return Err((EXIT_UNAVAILABLE, format!("the request failed on every node:\n  {reasons}")));
    }
    let reason = format!(
        "cannot get a diagnosis, because no node responds:\n  {reasons}\nstart one of these nodes, \
         pass other addresses with --endpoints, or read the history on a node's disk with \
         `synod explain --data-dir DIR`. If the machines are lost for good, see \
         docs/guides/recovery.md"
    );
    Err((EXIT_UNAVAILABLE, reason))
}

/// Returns the diagnosis that covers the most nodes. A partitioned node sees its peers as down, so
/// "no quorum" is cross-checked against all endpoints.
async fn widest_diagnosis(connect: &ConnectArgs, path: &str, first: Value) -> Value {
    let worst = parse(&first).ok().and_then(|diagnosis| diagnosis.incidents.into_iter().next());
    if worst.is_none_or(|worst| worst.cause != ReportedCause::Known(Cause::NoQuorum)) {
        return first;
    }
    let responses =
        join_all(connect.endpoints.iter().map(|endpoint| get_body(endpoint, path))).await;
    let others =
        responses.into_iter().flatten().filter_map(|text| serde_json::from_str(&text).ok());
    let reporting_count = |diagnosis: &Value| {
        let nodes = parse(diagnosis).map(|diagnosis| diagnosis.nodes).unwrap_or_default();
        nodes.iter().filter(|node| node.signals.is_some()).count()
    };
    // Of several that are as wide, this returns the last.
    others.chain([first]).max_by_key(reporting_count).unwrap_or_default()
}

impl ExplainArgs {
    /// Runs the command.
    pub(crate) async fn run(self) -> CliResult {
        if let Some(kind) = self.about.first() {
            let list = if kind == "job" { "; `synod job list` shows the names" } else { "" };
            let name = |field: &str| {
                let missing = || {
                    format!(
                        "missing the {kind} to explain: use `synod explain {kind} {field}`{list}"
                    )
                };
                self.about.get(1).ok_or_else(missing)
            };
            let connect = &self.connect;
            if kind != "service" && (self.at.is_some() || self.note.is_some()) {
                return Err(format!("--at and --note cannot be used with `synod explain {kind}`"));
            }
            return match kind.as_str() {
                "service" => {
                    let service = crate::job::full_name(name("NAME")?, &self.environment)?;
                    match &self.note {
                        Some(note) => {
                            explain_service::add_note(connect, &service, self.at, note).await
                        }
                        None => explain_service::explain(connect, &service, self.at).await,
                    }
                }
                "job" => crate::job::explain(connect, name("NAME")?).await,
                "object" => crate::object::explain(connect, name("BUCKET/KEY")?).await,
                "request" => {
                    super::explain_request::explain(connect, &self.proxy, name("ID")?).await
                }
                "txn" => super::txn::explain(connect, name("ID")?).await,
                _ => Err(format!(
                    "cannot explain {kind:?}: expected service, job, object, request or txn. For an \
                     application, run `synod explain` alone, or `synod explain service APP/SERVICE`"
                )),
            };
        }
        let (mut recent, mut records) = (None, None);
        let mut diagnosis = match (&self.data_dir, self.at) {
            (Some(dir), _) if self.changes => {
                serde_json::json!(load_timeline(&recorder_dir(dir)?)?.all())
            }
            (None, _) if self.changes => fetch_diagnosis(&self.connect, "/synod/changes").await?,
            (Some(dir), time_ms) => diagnose_records(dir, time_ms.unwrap_or(u64::MAX))?,
            (None, Some(time_ms)) => {
                let diagnosis;
                (diagnosis, records) = tokio::join!(
                    diagnosis_at(&self.connect, Some(time_ms)),
                    incidents::open_at(&self.connect, time_ms)
                );
                // The records outlast the nodes' recordings, so they are shown even if those are gone.
                if !self.connect.is_json() {
                    print!("{}", incidents::format_records(records.as_deref().unwrap_or_default()));
                }
                diagnosis?
            }
            (None, None) => {
                let past = async { Ok(incidents::recent(&self.connect).await) };
                let diagnosis;
                (diagnosis, recent) = tokio::try_join!(diagnosis_at(&self.connect, None), past)?;
                diagnosis
            }
        };
        for (name, list) in [("last_day", &recent), ("records", &records)] {
            if let Some((fields, list)) = diagnosis.as_object_mut().zip(list.as_ref()) {
                fields.insert(name.into(), serde_json::json!(list));
            }
        }
        match self.connect.output {
            OutputFormat::Json => println!("{}", scoped_json(diagnosis, "remedy")),
            OutputFormat::Text if self.changes => print!("{}", format_timeline(diagnosis)?),
            OutputFormat::Text => {
                print!("{}", format_diagnosis(&diagnosis, self.all)?);
                print!("{}", incidents::format_recent(&recent.unwrap_or_default()));
            }
        }
        Ok(())
    }
}

impl DoctorArgs {
    /// Returns the connection's options, if the checks through SSH are asked for. They are the caller's job.
    pub fn through_ssh(&self) -> Option<&ConnectArgs> {
        self.ssh.then_some(&self.connect)
    }

    /// Prints the findings, and exits with 1 if there are any.
    pub(crate) async fn run(self) -> CliResult {
        if let Some(file) = &self.bundle {
            return super::bundle::write(&self.connect, file).await;
        }
        if let Some(machine) = &self.what_if {
            return super::what_if::run(&self.connect, machine.as_deref()).await;
        }
        let mut diagnosis = match fetch_with_exit_code(&self.connect, "/synod/diagnosis").await {
            Ok(diagnosis) => diagnosis,
            Err((code, reason)) => {
                synod_cli_base::note(&reason);
                std::process::exit(code);
            }
        };
        let view = parse(&diagnosis)?;
        let (zones, losses) = tokio::join!(
            super::zones::fetch(&self.connect),
            super::what_if::fetch(&self.connect, None)
        );
        match self.connect.output {
            OutputFormat::Json => {
                if let Some(fields) = diagnosis.as_object_mut() {
                    fields.insert("zone_loss".into(), serde_json::json!(zones));
                    fields.insert("machine_loss".into(), serde_json::json!(losses.ok()));
                }
                println!("{}", scoped_json(diagnosis, "remedy"));
            }
            OutputFormat::Text => {
                print!("{}", format_diagnosis(&diagnosis, true)?);
                print!("{}", super::zones::format(&zones.unwrap_or_default()));
                print!("{}", super::what_if::format_brief(&losses.unwrap_or_default()));
                if let Some(note) = crate::job::network::fallback_note(&self.connect).await {
                    println!("\n{note}");
                }
            }
        }
        if !view.incidents.is_empty() || !view.warnings.is_empty() {
            std::process::exit(EXIT_FINDINGS);
        }
        Ok(())
    }
}

/// Adds this process's scope to the advice in `field` of the entries of a report's lists.
pub(crate) fn scoped_json(mut report: Value, field: &str) -> Value {
    let values = report.as_object_mut().into_iter().flat_map(|fields| fields.values_mut());
    for entry in values.filter_map(Value::as_array_mut).flatten() {
        if let Some(Value::String(advice)) = entry.get_mut(field) {
            *advice = scoped(advice);
        }
    }
    report
}

/// Returns the recorder directory within a node's data directory.
fn recorder_dir(dir: &Path) -> CliResult<PathBuf> {
    let recorder = dir.join("recorder");
    match recorder.metadata() {
        Ok(_) => Ok(recorder),
        Err(e) => Err(format!(
            "{}: {e}; is {} the data directory of a node?",
            recorder.display(),
            dir.display()
        )),
    }
}

/// Diagnoses a node's records up to `until_ms`. Adds the exit reason if they are the last.
fn diagnose_records(dir: &Path, until_ms: u64) -> CliResult<Value> {
    let recorder = recorder_dir(dir)?;
    let recorded = synod_diagnose_recorder::read(&recorder)
        .map_err(|e| format!("{}: {e}", recorder.display()))?;
    let until = recorded.iter().take_while(|record| record.at_ms <= until_ms);
    let read =
        |bytes: &[u8]| serde_json::from_slice::<ClusterRecord>(bytes).map_err(|e| e.to_string());
    let records = until.map(|record| read(&record.bytes)).collect::<CliResult<Vec<_>>>()?;
    let Some(last) = records.last() else {
        return Err(format!(
            "{} has no record at or before the requested time",
            recorder.display()
        ));
    };
    let is_last_record = records.len() == recorded.len();
    if !is_last_record && until_ms.saturating_sub(last.at_ms) > GAP_MS {
        let last = format_date(last.at_ms);
        return Err(format!(
            "the node was not running at the requested time; \
             to see the last record before it, use --at '{last}'"
        ));
    }
    let last_report = records.iter().rev().find(|record| !record.nodes.is_empty());
    let (nodes, services) = last_report
        .map_or((Vec::new(), Vec::new()), |record| (record.nodes.clone(), record.services.clone()));
    let mut events: Vec<_> = records.iter().rev().flat_map(|r| r.events.iter().rev()).collect();
    // Collapse repeated events, such as retries.
    events.dedup_by(|before, event| before.1 == event.1);
    events.truncate(EVENTS_SHOWN);
    events.reverse();
    let findings = last_report.map(|record| record.findings.clone()).unwrap_or_default();
    let mut diagnosis = analyze_with(nodes, &services, &findings);
    match load_timeline(&recorder) {
        Ok(timeline) => timeline.attach_suspects(&mut diagnosis, last.at_ms),
        Err(reason) => synod_cli_base::note(&format!("warning: {reason}")),
    }
    let mut diagnosis = serde_json::json!(diagnosis);
    diagnosis["by"] = last.recorded_by.clone().into();
    diagnosis["at_ms"] = last.at_ms.into();
    diagnosis["events"] = serde_json::json!(events);
    if is_last_record {
        diagnosis["end"] = match &last.exit_reason[..] {
            "" => "unknown: the node is still running, was killed, or lost power".into(),
            end => end.into(),
        };
    }
    Ok(diagnosis)
}

/// Formats a change as one line, followed by its verdict if it has one.
pub(super) fn format_change(change: &ChangeEvent) -> String {
    let verdict =
        change.verdict.as_deref().map_or(String::new(), |text| format!(". {}", printable(text)));
    format!("{} UTC  {}{verdict}", format_date(change.at_ms), printable(&change.summary))
}

/// Formats the timeline with the newest change last, so it stays visible in a terminal.
fn format_timeline(changes: Value) -> CliResult<String> {
    let changes: Vec<ChangeEvent> =
        serde_json::from_value(changes).map_err(|e| format!("cannot read the changes: {e}"))?;
    let lines: String = changes.iter().rev().map(format_change).map(|line| line + "\n").collect();
    Ok(if lines.is_empty() { "no changes were recorded\n".into() } else { lines })
}

/// Indents lines, and puts a label before the first, in a column of this width.
pub(super) fn labelled(label: &str, width: usize, lines: impl Iterator<Item = String>) -> String {
    let labels = std::iter::once(label).chain(std::iter::repeat(""));
    labels.zip(lines).map(|(label, line)| format!("  {label:width$} {line}\n")).collect()
}

/// The fields that a recording adds to a diagnosis.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Recorded {
    at_ms: Option<u64>,
    /// The name of the recording node.
    #[serde(rename = "by")]
    node: Option<String>,
    /// That node's exit reason, if this is its last record.
    #[serde(rename = "end")]
    exit_reason: Option<String>,
    /// The preceding events: Unix time in ms, and a description.
    events: Vec<(u64, String)>,
}

/// Formats a diagnosis as text. Names and reasons are untrusted, so they are escaped.
pub(super) fn format_diagnosis(response: &Value, shows_all: bool) -> CliResult<String> {
    let diagnosis = parse(response)?;
    let recorded =
        Recorded::deserialize(response).map_err(|e| format!("cannot read the recording: {e}"))?;

    let per_cause = if shows_all { usize::MAX } else { SHOWN_PER_CAUSE };
    let mut out = String::new();
    if let Some(time_ms) = recorded.at_ms {
        out += &format!("At {} UTC", format_date(time_ms));
        match (&recorded.node, &recorded.exit_reason) {
            (Some(recorder), Some(end)) => {
                out += &format!(
                    ", the last record of {}. Exit reason: {}",
                    printable(recorder),
                    printable(end)
                );
            }
            (Some(recorder), None) => out += &format!(", as recorded by {}", printable(recorder)),
            _ => {}
        }
        out += "\n\n";
    }

    let mut overview = format!("{}\n", printable(&diagnosis.summary));
    overview.extend(diagnosis.coverage.iter().map(|line| printable(line) + "\n"));

    // In the short form, nothing delays the first verdict.
    let begins_with_verdict = !shows_all && !diagnosis.incidents.is_empty();
    if !begins_with_verdict {
        out += &overview;
    }

    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    let mut is_shown = |kind: String| {
        *counts.entry(kind).and_modify(|count| *count += 1).or_insert(1) <= per_cause
    };
    let mut has_more = false;
    for (index, incident) in diagnosis.incidents.iter().enumerate() {
        if !is_shown(format!("incidents ({})", printable(incident.cause.as_str()))) {
            continue;
        }

        let full = format_full(incident);
        let text = if shows_all { full.clone() } else { format_brief(incident) };
        has_more |= text.lines().count() < full.lines().count();
        if index > 0 || !begins_with_verdict {
            out.push('\n');
        }
        out += &text;
    }
    if begins_with_verdict {
        out += &format!("\nSummary: {overview}");
    }
    if has_more {
        out += "\nUse `--all` to see the rest of the evidence.\n";
    }
    for warning in diagnosis.warnings.iter().filter(|_| is_shown("warnings".into())) {
        let summary = printable(&warning.summary);
        let remedy = printable(&scoped(&warning.remedy));
        out += &format!("\n{summary} (warning)\n  do    {remedy}\n");
    }
    let anomalies = diagnosis.anomalies.iter().filter(|_| is_shown("anomalies".into()));
    for (i, figure) in anomalies.enumerate() {
        if i == 0 {
            out += match diagnosis.incidents.is_empty() {
                true => "\nAnomalies without known harm:\n",
                false => "\nOther anomalies, which may be related:\n",
            };
        }
        out += &format!("  {}\n", printable(figure));
    }
    for (kind, count) in counts.into_iter().filter(|(_, count)| *count > per_cause) {
        out += &format!("\nShowing {per_cause} of {count} {kind}. Use `--all` to see them.\n");
    }
    for (i, (time_ms, event)) in recorded.events.iter().enumerate() {
        if i == 0 {
            out += "\nEarlier events:\n";
        }
        out += &format!("  {} UTC  {}\n", format_date(*time_ms), printable(event));
    }
    Ok(out)
}

/// Reads the changes that a node has recorded.
fn load_timeline(recorder: &Path) -> CliResult<synod_diagnose::Timeline> {
    let file = recorder.join(synod_diagnose_recorder::TIMELINE_FILE);
    match std::fs::read(&file).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(Default::default()),
        read => read.map_err(|e| format!("cannot read the changes in {}: {e}", file.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::diagnosis::tests::incident;

    #[test]
    fn many_similar_incidents_do_not_hide_others() {
        let mut incidents = vec![incident("service down", "", "a service"); 300];
        incidents.push(incident("no workers", "", "jobs wait"));
        let diagnosis = serde_json::json!({"summary": "", "incidents": incidents});
        let last_report = format_diagnosis(&diagnosis, false).unwrap();
        assert_eq!(
            (last_report.matches("a service").count(), last_report.matches("jobs wait").count()),
            (5, 1)
        );
        assert!(
            last_report.ends_with("5 of 300 incidents (service down). Use `--all` to see them.\n")
        );
        assert_eq!(format_diagnosis(&diagnosis, true).unwrap().matches("a service").count(), 300);
    }

    #[test]
    fn terminal_escapes_in_names_are_neutralized() {
        let incidents = [incident("node down", "", "a")];
        let diagnosis =
            serde_json::json!({"summary": "n\u{1b}[31m1 is down", "incidents": incidents});
        assert_eq!(
            format_diagnosis(&diagnosis, false).unwrap(),
            "a (likely)\n  harm  b\n  why   c\n        d\n  do    e\n\nSummary: n\\u{1b}[31m1 is down\n"
        );
    }

    #[test]
    fn time_argument_is_absolute_or_relative() {
        assert_eq!(parse_time("2026-01-31T14:00:00Z"), Ok(1_769_868_000_000));
        assert_eq!(parse_time("2026-01-31 14:00:00 UTC"), Ok(1_769_868_000_000));
        assert!(
            parse_time("9999-01-01 00:00:00")
                .expect_err("parse_time fails")
                .contains("in the future")
        );
        let age_ms = synod_jobs_client::now_ms() - parse_time("10m").unwrap();
        assert!((600_000..660_000).contains(&age_ms));
        assert!(parse_time("yesterday").is_err());
        assert_eq!(format_date(1_769_868_000_123), "2026-01-31 14:00:00");
    }

    #[test]
    fn stopped_node_is_explained_from_its_recorder_files() {
        let dir = tempfile::tempdir().unwrap();
        assert!(
            diagnose_records(dir.path(), u64::MAX).expect_err("none").contains("data directory")
        );
        let recorder = dir.path().join("recorder");
        let mut writer = synod_diagnose_recorder::Recorder::open(&recorder, 0).unwrap();
        let mut note = |record: ClusterRecord| {
            let text = serde_json::to_vec(&record).unwrap();
            writer.write(record.at_ms, &text).unwrap();
        };
        let events = vec![(900, "became leader".to_owned())];
        note(ClusterRecord {
            at_ms: 1_000,
            recorded_by: "n1".into(),
            events,
            ..ClusterRecord::default()
        });
        let end = "its disk failed a sync".to_owned();
        note(ClusterRecord {
            at_ms: 2_000,
            recorded_by: "n1".into(),
            exit_reason: end,
            ..ClusterRecord::default()
        });
        let report =
            format_diagnosis(&diagnose_records(dir.path(), u64::MAX).unwrap(), false).unwrap();
        assert!(report.contains("failed a sync") && report.contains("became leader"), "{report}");
        let before =
            format_diagnosis(&diagnose_records(dir.path(), 1_500).unwrap(), false).unwrap();
        assert!(before.contains("as recorded by n1") && !before.contains("sync"), "{before}");
    }
}
