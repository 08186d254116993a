//! The one list of what is wrong now: the open incidents, and the alerts that have none.

use crate::Service;
use crate::findings::alerts::describe;
use crate::routes::Refusal;
use http::StatusCode;
use serde_json::Value;
use std::sync::Arc;
use synod_formats::parse_timestamp;
use synod_http::Caller;
use synod_jobs::now_ms;
use synod_kv_coordination::{AuthAction, RequiredAccess};
use synod_kv_state::KeyPermission;
use synod_notify::api::{IncidentInfo, IncidentState, Problem, ProblemState, Problems};
use synod_notify::{Finding, Matchers, Muting, Silence};

fn given(name: &str) -> Option<String> {
    (!name.is_empty()).then(|| name.to_owned())
}

/// Returns an alert's row, and the key by which an incident knows it.
fn alert_row(
    alert: &Value,
    finding: Finding,
    silences: &[Silence],
    now_ms: u64,
) -> (String, Problem) {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let labels = alert["labels"].as_object().into_iter().flatten();

    let row = Problem {
        state: if alert["state"] == "firing" {
            ProblemState::Firing
        } else {
            ProblemState::Pending
        },
        title: given(&text(&alert["annotations"]["summary"])).unwrap_or(finding.cause.clone()),
        advice: text(&alert["annotations"]["description"]),
        since_ms: parse_timestamp(&text(&alert["activeAt"])).unwrap_or(now_ms),
        incident: None,
        labels: labels.map(|(name, value)| (name.clone(), text(value))).collect(),
        matchers: Matchers {
            application: given(&finding.application),
            service: given(&finding.service),
            machine: given(&finding.machine),
            alert: given(&finding.cause),
        },
        silenced: Muting::of(&finding, silences, now_ms),
        cause: finding.cause,
        nodes: finding.seen_by,
    };
    (finding.key, row)
}

fn incident_row(incident: IncidentInfo) -> Problem {
    let IncidentInfo { application, service, machine, cause, .. } = &incident;

    // The cause and the machine of a service's incident change as the diagnosis learns more.
    let is_of_service =
        !service.is_empty() && !incident.harms.iter().any(|key| key.starts_with("alert/"));
    let matchers = Matchers {
        application: given(application),
        service: given(service),
        machine: given(machine).filter(|_| !is_of_service),
        alert: given(cause).filter(|_| !is_of_service),
    };

    Problem {
        state: if incident.state == IncidentState::Open {
            ProblemState::Open
        } else {
            ProblemState::Unknown
        },
        cause: incident.cause,
        title: incident.title,
        advice: given(&incident.state_note).unwrap_or(incident.remedy),
        since_ms: incident.since_ms,
        incident: Some(incident.id),
        labels: Default::default(),
        nodes: Vec::new(),
        matchers,
        silenced: incident.silenced,
    }
}

/// Lists each problem once. An alert's own incident adds only its ID to the alert's row.
fn join(mut alerts: Vec<(String, Problem)>, incidents: Vec<IncidentInfo>) -> Vec<Problem> {
    let mut rows = Vec::new();
    for incident in incidents.into_iter().filter(|incident| incident.until_ms.is_none()) {
        let is_own = |key: &String, row: &Problem| {
            incident.harms.contains(key) && row.cause == incident.cause
        };
        match alerts.iter_mut().find(|(key, row)| is_own(key, row)) {
            Some((_, row)) => row.incident = Some(incident.id),
            None => rows.push(incident_row(incident)),
        }
    }

    rows.extend(alerts.into_iter().map(|(_, row)| row));
    rows.sort_by_key(|row| (row.silenced.is_some(), row.state, std::cmp::Reverse(row.since_ms)));
    rows
}

impl Service {
    /// Lists what the caller may see. It needs no quorum.
    pub(crate) async fn list_problems(
        self: Arc<Self>,
        caller: &Caller,
    ) -> Result<Problems, Refusal> {
        let [sees_alerts, sees_incidents] =
            [RequiredAccess::READ_OWN_SERIES, RequiredAccess::READ_OWN_DIAGNOSIS]
                .map(|access| self.allows(caller, AuthAction::Call(access)));

        let mut warnings = Vec::new();
        if !sees_alerts {
            warnings.push("alerts are missing: they need READ on synod/api/series".into());
        }
        if !sees_incidents {
            warnings.push("incidents are missing: they need READ on synod/api/metrics".into());
        }

        let alerts = match sees_alerts {
            true => self.alert_rows(caller, &mut warnings).await?,
            false => Vec::new(),
        };
        let incidents = match sees_incidents {
            true => self.incidents_since(caller, now_ms(), None).await?,
            false => Vec::new(),
        };
        Ok(Problems { problems: join(alerts, incidents), warnings })
    }

    async fn alert_rows(
        &self,
        caller: &Caller,
        warnings: &mut Vec<String>,
    ) -> Result<Vec<(String, Problem)>, Refusal> {
        let (alerts, _) = self.read_alerts(false).await;
        warnings.extend(alerts.warnings());

        // Only the jobs say to which application a service belongs, and they are costly to read.
        let jobs = match alerts.active.iter().any(|alert| alert["labels"]["service"].is_string()) {
            true => {
                let (read, handle) = (self.config.jobs, self.store.0.handle().clone());
                let jobs = synod_task::spawn_blocking(move || read(&handle)).await.ok().flatten();
                jobs.ok_or(Refusal(StatusCode::SERVICE_UNAVAILABLE, "cannot read the jobs".into()))?
            }
            false => Arc::default(),
        };

        let sees_all = self.allows(caller, AuthAction::Call(RequiredAccess::READ_SERIES));
        let is_visible = |finding: &Finding| {
            let application = &finding.application;
            sees_all
                || !application.is_empty() && self.is_team(caller, application, KeyPermission::Read)
        };

        let silences = self.store.silences()?;
        let row = |alert| {
            Some(alert_row(alert, describe(alert, &jobs).filter(is_visible)?, &silences, now_ms()))
        };
        Ok(alerts.active.iter().filter_map(row).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn incident(id: &str, finding: &Finding) -> IncidentInfo {
        let Finding { key, cause, application, service, machine, .. } = finding;
        serde_json::from_value(json!({
            "id": id, "state": "open", "since_ms": 1, "harms": [key], "cause": cause, "origin": "",
            "application": application, "service": service, "machine": machine,
            "title": "", "details": [], "output": "", "remedy": "",
        }))
        .unwrap()
    }

    #[test]
    fn each_problem_has_one_row_whose_matchers_mute_it() {
        let alert =
            |name, state| json!({"labels": {"alertname": name, "node": "n1"}, "state": state});
        let alerts = [alert("Told", "firing"), alert("Early", "pending")];
        let told = describe(&alerts[0], &Default::default()).unwrap();
        let early = describe(&alerts[1], &Default::default()).unwrap();
        let crash = Finding {
            key: "job/shop-web".into(),
            cause: "crash loop".into(),
            application: "shop".into(),
            service: "shop-web".into(),
            machine: "n2".into(),
            ..Finding::default()
        };

        let rows = alerts
            .iter()
            .zip([&told, &early])
            .map(|(one, own)| alert_row(one, own.clone(), &[], 0));
        let rows = join(rows.collect(), vec![incident("a", &told), incident("b", &crash)]);

        let shown = Vec::from_iter(rows.iter().map(|row| (&*row.cause, row.incident.as_deref())));
        assert_eq!(shown, [("crash loop", Some("b")), ("Told", Some("a")), ("Early", None)]);

        let moved = Finding { cause: "service down".into(), machine: "n3".into(), ..crash };
        let findings = [moved, told, early];
        for (index, row) in rows.into_iter().enumerate() {
            let silence = Silence { matchers: row.matchers, until_ms: 1, ..Silence::default() };
            let muted = findings.iter().map(|finding| silence.applies_to(finding, 0));
            assert!(muted.eq((0..3).map(|other| other == index)), "{}", row.cause);
        }
    }
}
