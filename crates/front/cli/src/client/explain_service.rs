//! `synod explain service`: the incidents, instances, calls and changes of one service.

use super::explain::{diagnosis_at, fetch_diagnosis, format_change, format_date, format_diagnosis};
use super::query::items;
use super::{ConnectArgs, top_service};
use crate::CliResult;
use serde::Deserialize;
use serde_json::{Value, json};
use synod_cli_base::{line, printable};
use synod_client::Change;
use synod_diagnose::{
    Cause, ChangeEvent, INCIDENT_NOTES, Incident, KnownIncident, NOTE_BYTES_MAX, NOTES_MAX,
    ServiceVerdict,
};

/// The number of latest changes shown.
const CHANGES_SHOWN: usize = 5;
/// The kinds of change whose object is a service.
const SERVICE_CHANGES: [&str; 3] = ["service", "deployment", "rollback"];

/// Returns the verdict that names a service as the origin or as affected.
fn verdict_for_service(diagnosis: &Value, service: &str) -> Option<ServiceVerdict> {
    let verdicts = Vec::<ServiceVerdict>::deserialize(&diagnosis["verdicts"]).unwrap_or_default();
    verdicts.into_iter().find(|verdict| verdict.involves(service))
}

/// Returns the parts of a diagnosis that concern a service.
fn filter_by_service(diagnosis: &Value, service: &str) -> Value {
    let verdict = verdict_for_service(diagnosis, service);
    let origin = verdict.as_ref().map_or(service, |verdict| &verdict.origin);
    let list = |field: &str| items(&diagnosis[field]).iter();
    let is_relevant = |incident: &&Value| {
        // A service that fails because of a dependency is named in that dependency's incident.
        Incident::<Cause>::deserialize(*incident).is_ok_and(
            |Incident { cause, node, context, .. }| {
                let is_harmed = context.harmed.iter().any(|name| name == service);
                cause.is_about_service() && (node == service || node == origin || is_harmed)
            },
        )
    };
    let incidents: Vec<&Value> = list("incidents").filter(is_relevant).collect();

    let is_among = |names: &Value| items(names).iter().any(|name| name == service);
    let warnings =
        Vec::from_iter(list("warnings").filter(|warning| is_among(&warning["services"])));
    let anomalies = list("unusual").zip(list("unusual_services"));
    let anomalies =
        Vec::from_iter(anomalies.filter(|(_, names)| is_among(names)).map(|(text, _)| text));

    let cluster = diagnosis["summary"].as_str().unwrap_or_default();
    let summary = if incidents.is_empty() {
        format!("No known incident for {service}. Cluster: {cluster}")
    } else if origin == service {
        format!("{service} has an incident.")
    } else {
        format!("{service} is affected by an incident that originates in {origin}.")
    };
    json!({
        "service": service,
        "at_ms": diagnosis["at_ms"],
        "summary": summary,
        "verdict": verdict,
        "incidents": incidents,
        "warnings": warnings,
        "unusual": anomalies,
    })
}

/// Corrects the summary for a name that has neither measurements nor changes, and may be a mistake.
fn admit_ignorance(report: &mut Value, service: &str) {
    if ["incidents", "warnings", "unusual"].iter().all(|field| items(&report[*field]).is_empty()) {
        report["summary"] = json!(format!(
            "Nothing is known about a service named {service}. `synod ps --all` lists the services; name one as APPLICATION/SERVICE."
        ));
    }
}

/// Prints what is known about a service, now or at a past time in Unix milliseconds.
pub(super) async fn explain(connect: &ConnectArgs, service: &str, at_ms: Option<u64>) -> CliResult {
    let mut report = filter_by_service(&diagnosis_at(connect, at_ms).await?, service);
    let timeline = fetch_diagnosis(connect, "/synod/changes").await?;
    let is_relevant = |change: &&Value| {
        change["thing"] == service
            && SERVICE_CHANGES.iter().any(|kind| change["kind"] == *kind)
            && change["at_ms"].as_u64() <= Some(at_ms.unwrap_or(u64::MAX))
    };
    let changes = items(&timeline).iter().filter(is_relevant);
    let changes: Vec<&Value> = changes.take(CHANGES_SHOWN).collect();
    // Reading the series needs a separate permission, and the rest of the report is useful without
    // them.
    let usage = top_service::fetch(connect, service, at_ms).await;

    let is_measured =
        usage.as_ref().is_ok_and(|usage| !usage.instances.is_empty() || !usage.calls.is_empty());
    if !is_measured && changes.is_empty() {
        admit_ignorance(&mut report, service);
    }

    if connect.is_json() {
        report["changes"] = json!(changes);
        report["usage"] = json!(usage.as_ref().ok());
        report["usage_error"] = json!(usage.err());
        println!("{}", super::scoped_json(report, "remedy"));
        return Ok(());
    }
    println!("{}", format_diagnosis(&report, true)?);
    match usage {
        Ok(usage) => print!("{}", top_service::render(&usage)),
        Err(error) => line!("cannot show the instances: {error}"),
    }
    if !changes.is_empty() {
        println!("\nLatest changes:");
    }
    for change in changes.into_iter().rev().filter_map(|value| ChangeEvent::deserialize(value).ok())
    {
        println!("  {}", format_change(&change));
    }
    let time_query = at_ms.map_or(String::new(), |ms| format!("?at={ms}"));
    println!("\nGraphs and logs: /console#services/{}{time_query}", printable(service));
    Ok(())
}

/// Returns the verdict on a service at the given time. Without a time, it is the latest one.
async fn find_verdict(
    connect: &ConnectArgs,
    service: &str,
    at_ms: Option<u64>,
) -> CliResult<Option<ServiceVerdict>> {
    let verdict = verdict_for_service(&diagnosis_at(connect, at_ms).await?, service);
    if verdict.is_some() || at_ms.is_some() {
        return Ok(verdict);
    }
    let history = fetch_diagnosis(connect, "/synod/incidents").await?;
    let mut history = items(&history).iter();
    let latest = history
        .find(|entry| entry["cause"] == Cause::ClientsSuffer.as_str() && entry["node"] == service);
    let Some((incident, from)) = latest.and_then(|entry| Some((entry, entry["from_ms"].as_u64()?)))
    else {
        return Ok(None);
    };
    // The history records the end of an incident a few seconds after the diagnosis drops it.
    let until = incident["until_ms"].as_u64().unwrap_or_else(synod_jobs_client::now_ms);
    Ok(verdict_for_service(&diagnosis_at(connect, Some(from.midpoint(until))).await?, service))
}

/// Stores a note on a service's incident, and drops its oldest notes beyond the limit.
pub(super) async fn add_note(
    connect: &ConnectArgs,
    service: &str,
    at_ms: Option<u64>,
    note: &str,
) -> CliResult {
    if note.is_empty() || note.len() > NOTE_BYTES_MAX {
        return Err(format!("a note must have 1 to {NOTE_BYTES_MAX} bytes"));
    }
    let verdict = find_verdict(connect, service, at_ms).await?.ok_or_else(|| {
        format!("found no incident that affected clients of {service}; specify the time with --at")
    })?;
    let prefix = format!("{INCIDENT_NOTES}{}/", verdict.origin);
    let key = format!("{prefix}{}", verdict.since_ms);
    let value = json!(KnownIncident::new(&verdict, note)).to_string();
    let client = connect.client().await?;
    let store = async {
        let stored = client.list(&prefix).await?;
        let keys = stored.iter().map(|(key, _)| String::from_utf8_lossy(key).into_owned());
        let oldest = keys.rev().filter(|other| *other != key).skip(NOTES_MAX - 1);
        let mut changes: Vec<Change> = oldest.map(Change::Delete).collect();
        changes.push(Change::Put(key.clone(), value.into(), 0));
        client.write_if(Vec::new(), changes, None).await
    };
    connect.in_time(store).await?;
    let origin = verdict.origin;
    let since_ms = verdict.since_ms;
    let date = format_date(verdict.since_ms);
    let text = format!("saved a note on the incident at {origin} that began at {date} UTC");
    connect.print(json!({"origin": origin, "since_ms": since_ms, "key": key}), text);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::diagnosis::tests::incident;

    #[test]
    fn victim_is_shown_the_incident_of_its_origin() {
        let diagnosis = json!({
            "summary": "Requests to web fail.",
            "verdicts": [{"origin": "db", "suffering": ["web", "db"]}],
            "incidents": [
                incident("slow disk", "web", ""),
                incident("clients suffer", "db", ""),
                incident("service down", "wiki", ""),
            ],
            "unusual": ["the CPU use of web (instance 0) is 2 cores", "a log line of web2 (web is up)"],
            "unusual_services": [["web"], ["web2"]],
            "warnings": [{"what": "web has a disk"}, {"what": "a leak", "services": ["web"]}],
        });
        let web = filter_by_service(&diagnosis, "web");
        assert_eq!(web["summary"], "web is affected by an incident that originates in db.");
        assert_eq!(web["incidents"], json!([diagnosis["incidents"][1]]));
        assert_eq!(web["unusual"], json!([diagnosis["unusual"][0]]));
        assert_eq!(web["warnings"], json!([diagnosis["warnings"][1]]));
        assert_eq!(filter_by_service(&diagnosis, "wiki")["summary"], "wiki has an incident.");
        assert_eq!(filter_by_service(&diagnosis, "mail")["incidents"], json!([]));

        for (name, start) in [("mail", "Nothing is known about"), ("wiki", "wiki has an incident")]
        {
            let mut report = filter_by_service(&diagnosis, name);
            admit_ignorance(&mut report, name);
            assert!(report["summary"].as_str().unwrap().starts_with(start), "{report}");
        }
    }
}
