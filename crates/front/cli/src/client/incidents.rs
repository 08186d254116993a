//! `synod incidents`: lists and shows the cluster's records of incidents.

use super::explain::{format_date, labelled, parse_time};
use super::node_http::{get_hedged, rejection_message};
use super::{ConnectArgs, format_timestamp, table};
use crate::CliResult;
use clap::Args;
use serde_json::json;
use std::time::Duration;
use synod_cli_base::{printable, scoped};
use synod_formats::format_age;
use synod_jobs_client::now_ms;
use synod_jobs_logs::ErrorParser;
use synod_notify::api::{INCIDENTS_PATH, IncidentInfo, IncidentState};
use synod_notify::{Ending, RETENTION_DAYS};

const DAY_MS: u64 = 86_400_000;
/// The most past incidents that `synod explain` lists, and the time that it waits for them.
const RECENT_MAX: usize = 5;
const RECENT_TIMEOUT: Duration = Duration::from_secs(2);
/// The nodes' recordings usually reach back this far.
const RECORDED_MS: u64 = 4 * 3_600_000;

/// Arguments of `synod incidents`.
#[derive(Args)]
pub struct IncidentsArgs {
    /// Show this incident with its evidence, instead of the list
    id: Option<String>,
    /// Leave out those that had ended by this time: a timestamp such as 2026-01-31T14:00:00Z, or an
    /// age such as 30d
    #[arg(long, default_value = "7d", value_name = "TIME", value_parser = parse_time)]
    since: u64,
    /// List only the incidents of this application
    #[arg(long, short = 'p', value_name = "NAME", conflicts_with = "id")]
    application: Option<String>,
    #[command(flatten)]
    connect: ConnectArgs,
}

async fn fetch(connect: &ConnectArgs, since_ms: u64) -> CliResult<Vec<IncidentInfo>> {
    let accept = |status, text: String| match status {
        200 => serde_json::from_str(&text).map_err(|e| format!("cannot read the incidents: {e}")),
        404 => Err("this node keeps no incidents; `synod upgrade` brings it up to date".into()),
        _ => Err(rejection_message(status, &text, "synod/api/metrics")
            .unwrap_or_else(|| format!("HTTP status {status}: {}", text.trim()))),
    };
    let path = format!("{INCIDENTS_PATH}?since={since_ms}");
    Ok(get_hedged(connect, &path, accept).await.map_err(|failure| failure.message())?.1)
}

/// Returns the incidents that have ended in the last day, or `None` if no node lists them in time.
pub(super) async fn recent(connect: &ConnectArgs) -> Option<Vec<IncidentInfo>> {
    let all = fetch(connect, now_ms().saturating_sub(DAY_MS));
    let mut all = tokio::time::timeout(RECENT_TIMEOUT, all).await.ok()?.ok()?;
    all.retain(|one| one.until_ms.is_some());
    Some(all)
}

/// Returns the incidents that were open at a time, or `None` if no node lists them in time.
pub(super) async fn open_at(connect: &ConnectArgs, at_ms: u64) -> Option<Vec<IncidentInfo>> {
    let mut all = tokio::time::timeout(RECENT_TIMEOUT, fetch(connect, at_ms)).await.ok()?.ok()?;
    all.retain(|one| one.since_ms <= at_ms && one.state != IncidentState::Event);
    Some(all)
}

/// Formats the result of [`open_at`] as the first paragraphs of a past diagnosis.
pub(super) fn format_records(records: &[IncidentInfo]) -> String {
    records.iter().take(RECENT_MAX).map(|one| format_incident(one) + "\n").collect()
}

/// Formats the result of [`recent`] as the last paragraph of a diagnosis.
pub(super) fn format_recent(recent: &[IncidentInfo]) -> String {
    if recent.is_empty() {
        return String::new();
    }
    let line = |one: &IncidentInfo| {
        format!("  {} UTC  {} ({})\n", format_date(one.since_ms), printable(&one.title), state(one))
    };
    let lines: String = recent.iter().take(RECENT_MAX).map(line).collect();
    format!("\nIn the last day ({} has more):\n{lines}", scoped("`synod incidents`"))
}

fn state(incident: &IncidentInfo) -> String {
    let lasted_ms = incident.until_ms.unwrap_or_else(now_ms).saturating_sub(incident.since_ms);
    let ending = (incident.state == IncidentState::Lapsed).then_some(Ending::Unobserved);
    let state = match incident.state {
        IncidentState::Open => format!("open for {}", format_age(lasted_ms)),
        IncidentState::Resolved | IncidentState::Lapsed => {
            match ending.or(incident.ending).and_then(Ending::reason) {
                Some(reason) => format!("closed after {}, {reason}", format_age(lasted_ms)),
                None => format!("lasted {}", format_age(lasted_ms)),
            }
        }
        IncidentState::Event => "event".into(),
        IncidentState::Unknown => "open, state unknown".into(),
    };

    match incident.silenced {
        Some(muting) => format!("{state}, {muting}"),
        None => state,
    }
}

/// Returns the last error in a program's output, which a stack trace would bury.
fn last_error(output: &str) -> Option<String> {
    let mut parser = ErrorParser::default();
    let earlier = output.lines().filter_map(|line| parser.push(line).ended).last();
    let message = parser.finish().or(earlier)?.message;

    let is_first_line = output.lines().next()?.contains(&message);
    (!is_first_line).then_some(message)
}

fn format_incident(incident: &IncidentInfo) -> String {
    let IncidentInfo { title, since_ms, harms, service, origin, details, output, remedy, .. } =
        incident;
    let mut out = format!(
        "{} (began {} UTC, {})\n",
        printable(title),
        format_date(*since_ms),
        state(incident)
    );
    let mut add = |label, lines: Vec<&str>| {
        out += &labelled(label, 6, lines.into_iter().filter(|one| !one.is_empty()).map(printable));
    };
    let services: Vec<&str> = harms.iter().filter_map(|key| key.strip_prefix("job/")).collect();
    add("state", vec![&incident.state_note]);
    add("harmed", vec![&services.join(", ")]);
    add("origin", vec![origin]);
    add("worst", details.iter().map(String::as_str).collect());
    add("error", Vec::from_iter(last_error(output).as_deref()));
    add("output", output.lines().collect());
    add("do", vec![&scoped(remedy)]);
    let middle_ms = since_ms.midpoint(incident.until_ms.unwrap_or_else(now_ms));
    if !service.is_empty() && now_ms().saturating_sub(middle_ms) < RECORDED_MS {
        let command = synod_advice::explain_service_at(service, format_timestamp(middle_ms));
        add("more", vec![&scoped(&format!("{command} shows the measurements"))]);
    }
    out
}

impl IncidentsArgs {
    pub(crate) async fn run(self) -> CliResult {
        let connect = &self.connect;
        if let Some(id) = &self.id {
            let found = fetch(connect, 0).await?.into_iter().find(|one| one.id == *id);
            let incident = found.ok_or_else(|| {
                format!("there is no incident {id:?}; `synod incidents` lists the IDs, and they are kept for {RETENTION_DAYS} days")
            })?;
            connect.print_raw(json!(incident), format_incident(&incident).trim_end());
            return Ok(());
        }
        let mut incidents = fetch(connect, self.since).await?;
        incidents.retain(|one| self.application.as_ref().is_none_or(|own| one.application == *own));
        // The newest come last, so that they stay visible in a terminal.
        incidents.reverse();
        if connect.is_json() {
            incidents.iter().for_each(|one| println!("{}", json!(one)));
        } else if incidents.is_empty() {
            let since = format_date(self.since);
            connect.print_hint(&format!(
                "no incident is recorded since {since} UTC; `synod explain` shows the state now"
            ));
        } else {
            let row = |one: &IncidentInfo| {
                [one.id.clone(), format_date(one.since_ms), state(one), one.title.clone()]
            };
            table::print(["ID", "BEGAN (UTC)", "STATE", "WHAT"], incidents.iter().map(row));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reason_of_a_crash_is_taken_from_within_its_output() {
        let python = "Traceback (most recent call last):\n  File \"/app/a.py\", line 2, in <module>\n    run()\nKeyError: 'URL'";
        let node = "node:internal/modules/esm/resolve:283\n\nError: Cannot find module 'kit'\n    at load (node:internal/a:1:1)\nNode.js v20";

        assert_eq!(last_error(python).as_deref(), Some("KeyError: 'URL'"));
        assert_eq!(last_error(node).as_deref(), Some("Error: Cannot find module 'kit'"));
        assert_eq!(
            [last_error("ERROR: no database"), last_error("bye"), last_error("")],
            [None, None, None]
        );
    }
}
