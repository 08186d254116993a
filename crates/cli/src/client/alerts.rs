//! `synod alerts` and `synod rules`: alerts, a node's rules, and rule files.

use super::query::{ask, word};
use super::{Connect, table};
use crate::{Outcome, rules};
use clap::{Args, Subcommand};
use serde_json::Value;
use std::path::PathBuf;
use std::time::SystemTime;
use synod_agent::{line, printable};
use synod_promql::duration_text;

/// Indentation of an alert's description, in columns.
const INDENT: usize = 4;
/// Labels that have their own column.
const SHOWN: [&str; 2] = ["alertname", "severity"];

/// Arguments of `synod alerts`.
#[derive(Args)]
pub struct AlertsArgs {
    #[command(flatten)]
    connect: Connect,
}

/// Arguments of `synod rules`.
#[derive(Args)]
pub struct RulesArgs {
    #[command(subcommand)]
    command: RulesCommand,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Subcommand)]
enum RulesCommand {
    /// The rules of a node, and how their last evaluation went
    List,
    /// Check rule files, as promtool does
    Check {
        /// Rule files; - is standard input
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
        /// What is right but doubtful (rules that are there twice) is an error: exit code 3
        #[arg(long)]
        lint_fatal: bool,
    },
    /// Run the unit tests of rule files, written for promtool
    Test {
        /// Files of tests
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
    },
    /// Print the rules that are part of this program
    Shipped,
}

/// Formats the approximate time elapsed since an RFC 3339 timestamp.
fn ago(time: &str) -> String {
    let at = humantime::parse_rfc3339(time).ok();
    let since = at.and_then(|at| SystemTime::now().duration_since(at).ok());
    let seconds = since.map_or(0, |s| s.as_secs() as i64);
    if seconds == 0 { "0s".into() } else { duration_text(seconds * 1_000) }
}

impl AlertsArgs {
    pub(crate) async fn run(self) -> Outcome {
        let data = ask(&self.connect, "/api/v1/alerts", &[("nodes", "all".into())]).await?;
        if self.connect.json() {
            println!("{data}");
            return Ok(());
        }
        let alerts = data["alerts"].as_array().map_or(&[][..], Vec::as_slice);
        if alerts.is_empty() {
            line!("no alert is pending or firing");
        }
        for (line, advice) in told(alerts) {
            println!("{line}");
            let advice = table::wrap(&advice, table::width() - INDENT, 0);
            advice.iter().filter(|l| !l.is_empty()).for_each(|l| println!("{:INDENT$}{l}", ""));
        }
        Ok(())
    }
}

/// Ranks common severity names; 0 is the most urgent.
pub(super) fn urgency(severity: &str) -> u8 {
    match severity {
        "critical" | "page" | "emergency" => 0,
        "error" | "major" | "high" => 1,
        "warning" | "" => 2,
        _ => 3,
    }
}

/// Returns each alert's row and description, sorted by severity and then firing first.
fn told(alerts: &[Value]) -> Vec<(String, String)> {
    let mut all: Vec<([String; 5], String)> = alerts
        .iter()
        .map(|alert| {
            let advice = word(&alert["annotations"]["description"]).split_whitespace();
            (row(alert), printable(&advice.collect::<Vec<_>>().join(" ")))
        })
        .collect();
    all.sort_by(|(a, _), (b, _)| {
        let rank = |row: &[String; 5]| (urgency(&row[1]), row[0] != "firing");
        rank(a).cmp(&rank(b)).then_with(|| a[2..].cmp(&b[2..]))
    });
    let (rows, mut advice): (Vec<_>, Vec<_>) = all.into_iter().unzip();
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
    let rest = rest.filter(|(n, _)| !SHOWN.contains(&n.as_str()));
    let rest = synod_promql::Labels::new(rest.map(|(n, v)| (n.as_str(), word(v))));
    let summary = word(&alert["annotations"]["summary"]);
    let what = if summary.is_empty() { rest.to_string() } else { summary.to_owned() };
    let text = |v: &Value| word(v).to_owned();
    [
        text(&alert["state"]),
        text(&labels["severity"]),
        text(&labels["alertname"]),
        ago(word(&alert["activeAt"])),
        what,
    ]
}

impl RulesArgs {
    pub(crate) async fn run(self) -> Outcome {
        match self.command {
            RulesCommand::List => list(&self.connect).await,
            RulesCommand::Check { files, lint_fatal } => rules::check(&files, lint_fatal),
            RulesCommand::Test { files } => rules::test(&files),
            RulesCommand::Shipped => {
                print!("{}", synod_server::SHIPPED.1);
                Ok(())
            }
        }
    }
}

async fn list(connect: &Connect) -> Outcome {
    let data = ask(connect, "/api/v1/rules", &[]).await?;
    if connect.json() {
        println!("{data}");
        return Ok(());
    }
    for group in data["groups"].as_array().into_iter().flatten() {
        let every = group["interval"].as_f64().unwrap_or(0.0) * 1_000.0;
        let every = duration_text(every as i64);
        line!("{} of {}, every {every}", word(&group["name"]), word(&group["file"]));
        let rules = group["rules"].as_array().map_or(&[][..], Vec::as_slice);
        let rows: Vec<[String; 4]> = rules
            .iter()
            .map(|r| {
                let state = match word(&r["type"]) {
                    "alerting" => word(&r["state"]),
                    _ => "recording",
                };
                let error = word(&r["lastError"]);
                let what = if error.is_empty() { word(&r["query"]) } else { error };
                let text = [word(&r["health"]), state, word(&r["name"]), what];
                text.map(|t| t.split_whitespace().collect::<Vec<_>>().join(" "))
            })
            .map(|[health, rest @ ..]| {
                let [state, name, what] = rest;
                [format!("  {health}"), state, name, what]
            })
            .collect();
        table::lines(None, &rows).iter().for_each(|line| println!("{line}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_most_urgent_comes_first_and_says_what_to_do() {
        let alert = |state: &str, severity: &str, name: &str| {
            json!({
                "state": state, "labels": {"alertname": name, "severity": severity},
                "annotations": {"summary": format!("{name} is so"), "description": format!("Look\nat {name}.")},
            })
        };
        let all = [
            alert("firing", "info", "A"),
            alert("firing", "info", "A"),
            alert("firing", "warning", "B"),
            alert("pending", "critical", "C"),
            alert("firing", "page", "D"),
        ];
        let told = told(&all);
        let names: Vec<_> = told.iter().filter_map(|(l, _)| l.split_whitespace().nth(2)).collect();
        assert_eq!(names, ["D", "C", "B", "A", "A"]);
        let advice: Vec<_> = told.iter().map(|(_, advice)| &**advice).collect();
        assert_eq!(advice, ["Look at D.", "Look at C.", "Look at B.", "", "Look at A."]);
    }
}
