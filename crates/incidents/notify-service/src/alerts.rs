//! Reads the alerts of all members, each of which evaluates all rules.

use crate::Service;
use crate::findings::alerts::describe;
use crate::store::Store;
use bytes::Bytes;
use futures_util::future::join_all;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use synod_jobs::{JobSnapshot, now_ms};
use synod_kv_runtime::MemberHandle;
use synod_kv_services::Keyspace;
use synod_kv_state::MemberInfo;
use synod_notify::Muting;

/// Prometheus's alerts endpoint.
pub const ALERTS_PATH: &str = "/api/v1/alerts";
const RULES_PATH: &str = "/api/v1/rules?type=alert&exclude_alerts=true";

/// The alerts of the whole cluster.
#[derive(Clone, Default)]
pub struct ClusterAlerts {
    /// The pending and firing alerts, as in Prometheus's API, each with the `nodes` that have it.
    pub active: Vec<Value>,
    /// The members whose alerts could not be read.
    pub silent_members: BTreeSet<String>,
}

impl ClusterAlerts {
    /// Merges the responses of members. An alert fires if it fires on any of them.
    pub fn merge<'a>(responses: impl Iterator<Item = (&'a str, Option<Bytes>)>) -> ClusterAlerts {
        let mut by_labels = BTreeMap::<String, (Value, Vec<&str>)>::new();
        let mut silent_members = BTreeSet::new();
        for (member, response) in responses {
            let Some(alerts) = response.and_then(|body| parse_list(&body, "/data/alerts")) else {
                silent_members.insert(member.to_owned());
                continue;
            };

            for alert in alerts.into_iter().filter(Value::is_object) {
                let identity = format!("{} {}", alert["labels"], alert["application"]);
                let (known, members) = by_labels.entry(identity).or_default();
                if known.is_null() || alert["state"] == "firing" && known["state"] != "firing" {
                    *known = alert;
                }
                members.push(member);
            }
        }

        let with_nodes = |(mut alert, members): (Value, Vec<&str>)| {
            alert["nodes"] = members.into();
            alert
        };
        ClusterAlerts { active: by_labels.into_values().map(with_nodes).collect(), silent_members }
    }

    /// Says what may be missing.
    pub fn warnings(&self) -> Vec<String> {
        let warn = |member| format!("{member} did not respond, so its alerts may be missing");
        self.silent_members.iter().map(warn).collect()
    }

    /// Gives the field `silenced` to each alert that a silence mutes. It blocks.
    pub fn mark_silenced(
        &mut self,
        keyspace: &Keyspace,
        read_jobs: fn(&MemberHandle) -> Option<Arc<JobSnapshot>>,
    ) -> Result<(), String> {
        let silences = Store(keyspace.clone()).silences().map_err(|e| e.to_string())?;

        // Only the jobs say to which application an alert belongs, and they are costly to read.
        let needs_jobs = !self.active.is_empty()
            && silences.iter().any(|silence| silence.matchers.application.is_some());
        let jobs = match needs_jobs {
            true => read_jobs(keyspace.handle()).ok_or("cannot read the jobs")?,
            false => Arc::default(),
        };

        for alert in &mut self.active {
            let finding = describe(alert, &jobs);
            if let Some(muting) = finding.and_then(|own| Muting::of(&own, &silences, now_ms())) {
                alert["silenced"] = json!(muting);
            }
        }
        Ok(())
    }
}

fn parse_list(body: &[u8], pointer: &str) -> Option<Vec<Value>> {
    let mut body: Value = serde_json::from_slice(body).ok()?;
    Some(std::mem::take(body.pointer_mut(pointer)?.as_array_mut()?))
}

impl Service {
    /// Reads the alerts of all members, and their groups of rules if those are wanted and can be read.
    /// Each group has the name of its `node`.
    pub(crate) async fn read_alerts(
        &self,
        wants_rules: bool,
    ) -> (ClusterAlerts, Option<Arc<Vec<Value>>>) {
        let mut members = self.members();
        let responses = self.fetch_from_each(&members, ALERTS_PATH).await;
        let names = members.iter().map(|member| member.name.as_str());
        let mut alerts = ClusterAlerts::merge(names.zip(responses));

        // A member without a monitor does not answer either, but is known to have no alerts.
        let is_silent = |member: &mut MemberInfo| alerts.silent_members.contains(&member.name);
        let silent = Vec::from_iter(members.extract_if(.., is_silent));
        let reports = join_all(Vec::from_iter(silent.iter().map(|peer| self.report_of(peer))));
        for (member, report) in silent.iter().zip(reports.await) {
            if report.is_some_and(|report| report.lacks_monitor) {
                alerts.silent_members.remove(&member.name);
            }
        }

        let groups = if wants_rules { self.read_rules(&members).await } else { None };
        (alerts, groups.map(Arc::new))
    }

    async fn read_rules(&self, members: &[MemberInfo]) -> Option<Vec<Value>> {
        let responses = self.fetch_from_each(members, RULES_PATH).await;

        let mut all = Vec::new();
        for (member, response) in members.iter().zip(responses) {
            for mut group in parse_list(&response?, "/data/groups")? {
                group.as_object_mut()?.insert("node".into(), json!(member.name));
                all.push(group);
            }
        }
        Some(all)
    }

    async fn fetch_from_each(&self, members: &[MemberInfo], path: &str) -> Vec<Option<Bytes>> {
        join_all(Vec::from_iter(members.iter().map(|member| self.fetch_from(member, path)))).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alerts_are_merged_across_nodes() {
        let alert = |name, state| json!({"labels": {"alertname": name}, "state": state});
        let response = |all: &[Value]| Some(json!({"data": {"alerts": all}}).to_string().into());
        let n1 = response(&[alert("a", "pending")]);
        let n2 = response(&[alert("a", "firing"), alert("b", "pending")]);
        let garbled = Some(Bytes::from("{}"));

        let responses = [("n1", n1), ("n2", n2), ("n3", None), ("n4", garbled)];
        let merged = ClusterAlerts::merge(responses.into_iter());

        let shown = |n: usize| ["state", "nodes"].map(|field| merged.active[n][field].clone());
        assert_eq!(shown(0), [json!("firing"), json!(["n1", "n2"])]);
        assert_eq!(shown(1), [json!("pending"), json!(["n2"])]);
        assert_eq!(Vec::from_iter(merged.silent_members), ["n3", "n4"]);
    }
}
