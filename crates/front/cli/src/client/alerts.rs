//! `synod alerts` and `synod rules`: alerts, a node's rules, and rule files.

use super::monitor_documents::StoredRulesCommand;
use super::node_http::get_json;
use super::query::{as_text, fetch_with_warnings, items, print_data};
use super::{ConnectArgs, table};
use crate::{CliResult, rules};
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use std::path::PathBuf;
use synod_cli_base::{line, note, printable};
use synod_formats::{format_age, parse_timestamp};
use synod_monitor_rules::Language;
use synod_notify::Muting;
use synod_notify::api::{PROBLEMS_PATH, Problem, ProblemState, Problems};
use synod_promql::format_duration;

/// Indentation of an alert's description, in columns.
const INDENT: usize = 4;
/// Labels that have their own column.
const COLUMN_LABELS: [&str; 2] = ["alertname", "severity"];

/// Arguments of `synod rules`.
#[derive(Args)]
pub struct RulesArgs {
    #[command(subcommand)]
    command: RulesCommand,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Subcommand)]
enum RulesCommand {
    /// List a node's rules and the result of their last evaluation
    List,
    #[command(flatten)]
    Stored(StoredRulesCommand),
    /// Validate rule files, like promtool
    Check {
        /// Rule files; use - for standard input
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
        /// Treat lint warnings (duplicate rules) as errors and exit with 3
        #[arg(long)]
        lint_fatal: bool,
        /// The rules are over events, in the format of Loki's ruler
        #[arg(long)]
        logql: bool,
    },
    /// Run rule unit tests written in promtool's format
    Test {
        /// Test files
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
    },
    /// Print the built-in rules
    Shipped,
}

/// Formats the approximate time elapsed since an RFC 3339 timestamp.
fn age_since(time: &str) -> String {
    let now_ms = synod_jobs_client::now_ms();
    format_age(now_ms.saturating_sub(parse_timestamp(time).unwrap_or(now_ms)))
}

/// Runs `synod alerts`.
pub(super) async fn run(connect: &ConnectArgs) -> CliResult {
    let (mut data, warnings) =
        fetch_with_warnings(connect, "/api/v1/alerts", &[("nodes", "all".into())]).await?;
    warnings.iter().for_each(|warning| note(warning));

    // The alerts come from Prometheus's API, whose JSON scripts rely on.
    let listed = get_json::<Problems>(connect, PROBLEMS_PATH).await;
    let listed = listed.inspect_err(|error| note(&format!("open incidents are missing: {error}")));
    if let Ok(listed) = &listed {
        listed.warnings.iter().filter(|one| !warnings.contains(one)).for_each(|one| note(one));
        data["problems"] = json!(listed.problems);
    }

    match connect.is_json() {
        true => println!("{data}"),
        false => {
            print_alerts(items(&data["alerts"]), listed.as_ref().map_or(&[], |it| &it.problems))
        }
    }
    Ok(())
}

fn print_alerts(alerts: &[Value], problems: &[Problem]) {
    let rows = sorted_rows(alerts, problems);
    if rows.is_empty() {
        line!("no alert is pending or firing");
    }
    for (line, advice) in rows {
        println!("{line}");
        let advice = table::wrap(&advice, table::width() - INDENT, 0);
        advice.iter().filter(|l| !l.is_empty()).for_each(|l| println!("{:INDENT$}{l}", ""));
    }
}

/// Returns a JSON string with single spaces between its words.
fn one_line(text: &Value) -> String {
    Vec::from_iter(as_text(text).split_whitespace()).join(" ")
}

/// Ranks common severity names; 0 is the most urgent.
pub(super) fn severity_rank(severity: &str) -> u8 {
    match severity {
        "critical" | "page" | "emergency" => 0,
        "error" | "major" | "high" => 1,
        "warning" | "" => 2,
        _ => 3,
    }
}

/// Returns the row and the advice of an incident that no alert stands for.
fn incident_row(problem: &Problem) -> Option<([String; 5], String)> {
    let state = match problem.state {
        ProblemState::Open => "open",
        ProblemState::Unknown => "unknown",
        ProblemState::Firing | ProblemState::Pending => return None,
    };

    let mut title = problem.title.clone();
    if let Some(muting) = problem.silenced {
        title += &format!(" ({muting})");
    }
    let age = format_age(synod_jobs_client::now_ms().saturating_sub(problem.since_ms));
    let row = [state.into(), "incident".into(), problem.cause.clone(), age, title];
    Some((row, printable(&one_line(&json!(problem.advice)))))
}

/// Returns each row with its advice: incidents first, and then alerts by severity, firing first.
fn sorted_rows(alerts: &[Value], problems: &[Problem]) -> Vec<(String, String)> {
    let with_advice =
        |alert| (row(alert), printable(&one_line(&alert["annotations"]["description"])));
    let mut alert_rows = Vec::from_iter(alerts.iter().map(with_advice));
    alert_rows.sort_by(|(a, _), (b, _)| {
        let rank = |row: &[String; 5]| (severity_rank(&row[1]), row[0] != "firing");
        rank(a).cmp(&rank(b)).then_with(|| a[2..].cmp(&b[2..]))
    });
    let all = problems.iter().filter_map(incident_row).chain(alert_rows);
    let (rows, mut advice): (Vec<_>, Vec<_>) = all.unzip();
    // Print a description shared by consecutive alerts only after the last one.
    for next in 1..advice.len() {
        if advice[next - 1] == advice[next] {
            advice[next - 1].clear();
        }
    }
    table::lines(None, &rows).into_iter().zip(advice).collect()
}

fn row(alert: &Value) -> [String; 5] {
    let labels = &alert["labels"];
    let rest = labels.as_object().into_iter().flatten();
    let rest = rest.filter(|(n, _)| !COLUMN_LABELS.contains(&n.as_str()));
    let rest = synod_promql::Labels::new(rest.map(|(n, v)| (n.as_str(), as_text(v))));
    let summary = as_text(&alert["annotations"]["summary"]);
    let mut description = if summary.is_empty() { rest.to_string() } else { summary.to_owned() };
    if let Ok(muting) = serde_json::from_value::<Muting>(alert["silenced"].clone()) {
        description += &format!(" ({muting})");
    }
    let text = |v: &Value| as_text(v).to_owned();
    [
        text(&alert["state"]),
        text(&labels["severity"]),
        text(&labels["alertname"]),
        age_since(as_text(&alert["activeAt"])),
        description,
    ]
}

impl RulesArgs {
    pub(crate) async fn run(self) -> CliResult {
        match self.command {
            RulesCommand::List => {
                print_data(&self.connect, "/api/v1/rules", &[], print_rules).await
            }
            RulesCommand::Stored(command) => command.run(&self.connect).await,
            RulesCommand::Check { files, lint_fatal, logql } => {
                let language = if logql { Language::LogQl } else { Language::PromQl };
                rules::check(&files, language, lint_fatal)
            }
            RulesCommand::Test { files } => rules::test(&files),
            RulesCommand::Shipped => {
                print!("{}", synod_monitor_rules::BUILTIN_ALERTS.1);
                Ok(())
            }
        }
    }
}

fn print_rules(data: &Value) {
    for group in items(&data["groups"]) {
        let interval = group["interval"].as_f64().unwrap_or(0.0) * 1_000.0;
        let interval = format_duration(interval as i64);
        line!(
            "group {} in {}, evaluated every {interval}",
            as_text(&group["name"]),
            as_text(&group["file"])
        );
        let row = |rule: &Value| {
            let state = if rule["type"] == "alerting" {
                one_line(&rule["state"])
            } else {
                "recording".into()
            };
            let detail = if as_text(&rule["lastError"]).is_empty() { "query" } else { "lastError" };
            let [health, name, mut detail] =
                ["health", "name", detail].map(|key| one_line(&rule[key]));

            let missing = Vec::from_iter(items(&rule["missingNodes"]).iter().map(as_text));
            if !missing.is_empty() {
                detail += &format!(" (lacks the data of {})", missing.join(", "));
            }
            [format!("  {health}"), state, name, detail]
        };
        let rows = Vec::from_iter(items(&group["rules"]).iter().map(row));
        table::lines(None, &rows).iter().for_each(|line| println!("{line}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alerts_are_sorted_by_urgency_and_include_advice() {
        let alert = |state: &str, severity: &str, name: &str| {
            json!({
                "state": state, "labels": {"alertname": name, "severity": severity},
                "annotations": {"summary": format!("{name} is so"), "description": format!("Look\nat {name}.")},
            })
        };
        let alerts = [
            alert("firing", "info", "A"),
            alert("firing", "info", "A"),
            alert("firing", "warning", "B"),
            alert("pending", "critical", "C"),
            alert("firing", "page", "D"),
        ];
        let sorted = sorted_rows(&alerts, &[]);
        let names: Vec<_> =
            sorted.iter().filter_map(|(l, _)| l.split_whitespace().nth(2)).collect();
        assert_eq!(names, ["D", "C", "B", "A", "A"]);
        let advice: Vec<_> = sorted.iter().map(|(_, advice)| &**advice).collect();
        assert_eq!(advice, ["Look at D.", "Look at C.", "Look at B.", "", "Look at A."]);
    }
}
