//! Alertmanager's webhook format, version 4. When an alert changes, one message is sent with all
//! alerts of its rule group.

use super::notifier::{Notification, format_time};
use crate::api::json::{text, write_labels as labels_json, write_list};
use std::collections::BTreeMap;
use std::fmt::Write;
use synod_promql::{Labels, NAME};

/// Repeat interval for a group whose alerts have not changed, in milliseconds.
const REPEAT_INTERVAL_MS: i64 = 4 * 3_600_000;
/// The `endsAt` value of a firing alert.
const NO_TIME: &str = "0001-01-01T00:00:00Z";

/// The alerts of one group last sent to a receiver.
#[derive(Default)]
struct SentAlerts {
    alerts: BTreeMap<Labels, Notification>,
    sent_at: i64,
}

/// Notification state of one receiver, by group.
#[derive(Default)]
pub(super) struct WebhookState {
    groups: BTreeMap<(String, String), SentAlerts>,
}

impl WebhookState {
    /// Applies `notifications` and returns the messages to send, each with its number of alerts.
    pub fn messages(
        &mut self,
        notifications: Vec<Notification>,
        now: i64,
        url: &str,
    ) -> Vec<(usize, String)> {
        let mut changed = BTreeMap::new();
        for notification in notifications {
            let sent = self.groups.entry(notification.group.clone()).or_default();
            let was_resolved = sent.alerts.get(&notification.labels).map(|n| n.resolved);
            // Do not report the resolution of an alert that was never sent as firing.
            let is_change = match was_resolved {
                Some(resolved) => resolved != notification.resolved,
                None => !notification.resolved,
            };
            let due = now - sent.sent_at >= REPEAT_INTERVAL_MS && !sent.alerts.is_empty();
            *changed.entry(notification.group.clone()).or_insert(false) |= is_change || due;
            if is_change || was_resolved.is_some() {
                sent.alerts.insert(notification.labels.clone(), notification);
            }
        }
        let mut out = Vec::new();
        for group in changed.into_iter().filter(|(_, changed)| *changed).map(|(group, _)| group) {
            let Some(sent) = self.groups.get_mut(&group) else { continue };
            let alerts: Vec<&Notification> = sent.alerts.values().collect();
            out.push((alerts.len(), message(&group, &alerts, url)));
            sent.sent_at = now;
            sent.alerts.retain(|_, n| !n.resolved);
        }
        self.groups.retain(|_, sent| !sent.alerts.is_empty());
        out
    }
}

/// Returns the labels common to all sets.
fn common_labels<'a>(label_sets: impl IntoIterator<Item = Labels> + 'a) -> Labels {
    let mut label_sets = label_sets.into_iter();
    let first = label_sets.next().unwrap_or_default();
    label_sets
        .fold(first, |common, next| Labels::new(common.iter().filter(|(n, v)| next.get(n) == *v)))
}

/// Computes an alert's fingerprint as Alertmanager does.
fn fingerprint(labels: &Labels) -> String {
    let bytes = labels.iter().flat_map(|(n, v)| {
        n.bytes().chain([0xff]).chain(v.bytes()).chain([0xff]).collect::<Vec<u8>>()
    });
    let hash = bytes.fold(0xcbf2_9ce4_8422_2325u64, |h, b| {
        (h ^ u64::from(b)).wrapping_mul(0x0000_0100_0000_01b3)
    });
    format!("{hash:016x}")
}

fn status(resolved: bool) -> &'static str {
    if resolved { "resolved" } else { "firing" }
}

fn write_alert(out: &mut String, notification: &Notification) {
    let _ = write!(out, "{{\"status\":\"{}\",\"labels\":", status(notification.resolved));
    labels_json(out, &notification.labels);
    out.push_str(",\"annotations\":");
    labels_json(out, &Labels::new(notification.annotations.clone()));
    let ends_at =
        if notification.resolved { format_time(notification.ends_at) } else { NO_TIME.to_owned() };
    let _ = write!(
        out,
        ",\"startsAt\":\"{}\",\"endsAt\":\"{ends_at}\",\"generatorURL\":{},\"fingerprint\":\"{}\"}}",
        format_time(notification.starts_at),
        text(&notification.link),
        fingerprint(&notification.labels)
    );
}

fn message(group: &(String, String), alerts: &[&Notification], url: &str) -> String {
    let group_labels = Labels::new([("rule_group", &*group.1)]);
    let key = format!("{{}}:{}", Labels::new([("rule_group", format!("{};{}", group.0, group.1))]));
    let resolved = alerts.iter().all(|a| a.resolved);
    let mut out = format!(
        "{{\"version\":\"4\",\"groupKey\":{},\"truncatedAlerts\":0,\"status\":\"{}\",\
         \"receiver\":\"synod\",\"groupLabels\":",
        text(&key),
        status(resolved)
    );
    labels_json(&mut out, &group_labels);
    out.push_str(",\"commonLabels\":");
    labels_json(
        &mut out,
        &common_labels(alerts.iter().map(|a| a.labels.without(&[NAME.to_owned()]))),
    );
    out.push_str(",\"commonAnnotations\":");
    labels_json(
        &mut out,
        &common_labels(alerts.iter().map(|a| Labels::new(a.annotations.clone()))),
    );
    let _ = write!(out, ",\"externalURL\":{},\"alerts\":", text(url));
    write_list(&mut out, alerts, |out, n| write_alert(out, n));
    out.push('}');
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn notification(job: &str, resolved: bool) -> Notification {
        Notification {
            labels: Labels::new([("alertname", "A"), ("job", job)]),
            annotations: vec![("summary".into(), "s".into())],
            starts_at: 1_000,
            ends_at: 2_500,
            resolved,
            link: "/graph".into(),
            group: ("f.yml".into(), "g".into()),
        }
    }

    fn deliver(state: &mut WebhookState, now: i64, notifications: Vec<Notification>) -> Vec<Value> {
        let messages = state.messages(notifications, now, "http://x");
        messages.iter().map(|(_, m)| serde_json::from_str(m).unwrap()).collect()
    }

    #[test]
    fn webhook_sends_one_message_per_changed_group() {
        let mut known = WebhookState::default();
        let first =
            deliver(&mut known, 0, vec![notification("a", false), notification("b", false)]);
        assert_eq!(first.len(), 1);
        let m = &first[0];
        assert_eq!((&m["version"], &m["status"]), (&json!("4"), &json!("firing")));
        assert_eq!(m["groupLabels"], json!({"rule_group": "g"}));
        assert_eq!(m["commonLabels"], json!({"alertname": "A"}));
        assert_eq!(m["commonAnnotations"], json!({"summary": "s"}));
        assert_eq!(m["alerts"][0]["startsAt"], "1970-01-01T00:00:01.000Z");
        assert_eq!(m["alerts"][0]["endsAt"], NO_TIME);
        assert_eq!(m["alerts"].as_array().map(Vec::len), Some(2));
        // A repeat sends nothing. A resolved alert is sent along with the alerts that still fire.
        assert!(deliver(&mut known, 60_000, vec![notification("a", false)]).is_empty());
        let second = deliver(&mut known, 61_000, vec![notification("a", true)]);
        assert_eq!(second[0]["status"], "firing");
        assert_eq!(second[0]["alerts"][0]["status"], "resolved");
        assert_eq!(second[0]["alerts"][0]["endsAt"], "1970-01-01T00:00:02.500Z");
        let third =
            deliver(&mut known, 62_000, vec![notification("a", true), notification("b", true)]);
        assert_eq!(third[0]["status"], "resolved");
        assert_eq!(third[0]["alerts"].as_array().map(Vec::len), Some(1));
        assert!(deliver(&mut known, 63_000, vec![notification("b", true)]).is_empty());
        // An alert that keeps firing is sent again after the repeat interval.
        deliver(&mut known, 70_000, vec![notification("a", false)]);
        assert_eq!(
            deliver(&mut known, 70_000 + REPEAT_INTERVAL_MS, vec![notification("a", false)]).len(),
            1
        );
    }

    #[test]
    fn fingerprint_matches_alertmanager() {
        // The empty label set hashes to the FNV offset basis, 14695981039346656037.
        assert_eq!(fingerprint(&Labels::default()), "cbf29ce484222325");
        let baseline = fingerprint(&Labels::new([("a", "b")]));
        assert_ne!(baseline, fingerprint(&Labels::new([("ab", "")])));
    }
}
