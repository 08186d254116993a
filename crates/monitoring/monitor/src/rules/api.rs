//! Prometheus's API endpoints for rules, alerts and Alertmanagers.

use super::GroupState;
use super::notifier::{ReceiverKind, format_time};
use crate::api::json::{ApiError, text, write_labels as labels_json, write_list};
use crate::api::params::Params;
use crate::monitor::Monitor;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::time::Duration;
use synod_monitor_rules::{Alert, AlertState, Rule, RuleKind, exponential};
use synod_promql::{Labels, Matcher, all_match, parse_selector};

/// Timestamp shown for an event that has not happened yet.
const NEVER: &str = "0001-01-01T00:00:00Z";

/// Maximum listed alerts of an application's rules, so that they cannot crowd out the messages of others.
/// Those that have fired longest come first.
const APPLICATION_ALERTS_MAX: usize = 50;

/// Filter and pagination parameters of a request.
struct RuleFilter {
    alerting: bool,
    recording: bool,
    names: BTreeSet<String>,
    groups: BTreeSet<String>,
    files: BTreeSet<String>,
    matchers: Vec<Vec<Matcher>>,
    with_alerts: bool,
    limit: usize,
    next_token: Option<String>,
}

impl RuleFilter {
    fn new(form: &Params) -> Result<RuleFilter, ApiError> {
        let kind = form.get("type").unwrap_or_default();
        if !["", "alert", "record"].contains(&kind) {
            return Err(ApiError::bad_data(format!("not supported value {kind:?}")));
        }
        let set = |name: &str| form.get_all(name).map(str::to_owned).collect::<BTreeSet<_>>();
        let mut matchers = Vec::new();
        for selector in form.get_all("match[]") {
            let parsed = parse_selector(selector);
            matchers.push(
                parsed.map_err(|e| {
                    ApiError::bad_data(format!("invalid parameter \"match[]\": {e}"))
                })?,
            );
        }
        let flag = |name: &str| match form.get(name).unwrap_or("") {
            "" | "false" | "0" | "f" => Ok(false),
            "true" | "1" | "t" => Ok(true),
            other => Err(ApiError::bad_data(format!(
                "invalid parameter {name:?}: {other:?} is not a boolean"
            ))),
        };
        let limit = match form.get("group_limit").filter(|l| !l.is_empty()) {
            None => 0,
            Some(limit) => limit.parse().ok().filter(|l| *l > 0).ok_or_else(|| {
                let reason = "needs to be a valid number greater than zero";
                ApiError::bad_data(format!("invalid parameter \"group_limit\": {reason}"))
            })?,
        };
        let next_token = form.get("group_next_token").filter(|t| !t.is_empty()).map(str::to_owned);
        if next_token.is_some() && limit == 0 {
            let reason = "group_limit needs to be present in order to paginate over the groups";
            return Err(ApiError::bad_data(format!("invalid parameter \"group_limit\": {reason}")));
        }
        Ok(RuleFilter {
            alerting: kind != "record",
            recording: kind != "alert",
            names: set("rule_name[]"),
            groups: set("rule_group[]"),
            files: set("file[]"),
            matchers,
            with_alerts: !flag("exclude_alerts")?,
            limit,
            next_token,
        })
    }

    fn matches(&self, rule: &Rule) -> bool {
        let kind_matches = match rule.spec.kind {
            RuleKind::Alert { .. } => self.alerting,
            RuleKind::Record(_) => self.recording,
        };
        let labels_match = self.matchers.is_empty() || {
            let labels = labels_of(rule);
            self.matchers.iter().any(|m| all_match(m, &labels))
        };
        kind_matches
            && labels_match
            && (self.names.is_empty() || self.names.contains(rule.spec.name()))
    }
}

fn labels_of(rule: &Rule) -> Labels {
    Labels::new(rule.spec.labels.iter().map(|(n, t)| (n.as_str(), t.text())))
}

/// Returns the pagination token of a group.
fn page_token(file: &str, name: &str) -> String {
    let bytes = file.bytes().chain([0xff]).chain(name.bytes());
    let hash = bytes.fold(0xcbf2_9ce4_8422_2325u64, |h, b| {
        (h ^ u64::from(b)).wrapping_mul(0x0000_0100_0000_01b3)
    });
    format!("{hash:016x}")
}

impl Monitor {
    /// `/api/v1/rules`.
    pub(crate) fn rules_api(&self, form: &Params) -> Result<String, ApiError> {
        let filter = RuleFilter::new(form)?;
        let mut shown = Vec::new();
        let mut next = None;
        let mut reached = filter.next_token.is_none();
        let own = form.scope().services.as_ref().map(|services| self.applications_of(services));
        for handle in self.0.rules.running() {
            let application = handle.application();
            if own.as_ref().is_some_and(|own| application.is_none_or(|name| !own.contains(name))) {
                continue;
            }

            let running = handle.state();
            let group = &running.group;
            let group_token = page_token(&group.file, &group.name);
            reached |= filter.next_token.as_deref() == Some(&group_token);
            let passes_filter =
                |set: &BTreeSet<String>, name: &String| set.is_empty() || set.contains(name);
            let is_selected = passes_filter(&filter.groups, &group.name)
                && passes_filter(&filter.files, &group.file);
            if !reached || !is_selected {
                continue;
            }
            if filter.limit > 0 && shown.len() == filter.limit {
                next = Some(group_token);
                break;
            }
            // Omit groups whose rules are all filtered out.
            let rules: Vec<usize> =
                (0..group.rules.len()).filter(|i| filter.matches(&group.rules[*i])).collect();
            if !rules.is_empty() || group.rules.is_empty() {
                shown.push(group_json(&running, application, &rules, filter.with_alerts));
            }
        }
        if !reached {
            let reason =
                "the rule group no longer exists; list the rules again from the first page";
            return Err(ApiError::bad_data(format!("invalid group_next_token: {reason}")));
        }
        let mut out = String::from("{\"groups\":");
        write_list(&mut out, shown, |out, item| out.push_str(&item));
        if let Some(next) = next {
            let _ = write!(out, ",\"groupNextToken\":\"{next}\"");
        }
        Ok(out + "}")
    }

    /// `/api/v1/alerts`.
    pub(crate) fn alerts_api(&self) -> String {
        let mut items = Vec::new();
        let mut owned = BTreeMap::<String, Vec<Alert>>::new();
        for handle in self.0.rules.running() {
            let running = handle.state();
            let active = running.group.rules.iter().flat_map(Rule::active);
            match handle.application() {
                Some(name) => owned.entry(name.to_owned()).or_default().extend(active.cloned()),
                None => items.extend(active.map(|alert| alert_json(alert, None))),
            }
        }

        for (application, mut alerts) in owned {
            alerts.sort_by_key(|alert| (Reverse(alert.state), alert.active_at));
            let listed = alerts.iter().take(APPLICATION_ALERTS_MAX);
            items.extend(listed.map(|alert| alert_json(alert, Some(&application))));
        }

        let mut out = String::from("{\"alerts\":");
        write_list(&mut out, items, |out, item| out.push_str(&item));
        out + "}"
    }

    /// `/api/v1/alertmanagers`.
    pub(crate) fn alertmanagers_api(&self) -> String {
        let receivers = self.0.rules.notifier.receivers();
        let mut out = String::from("{\"activeAlertmanagers\":");
        write_list(
            &mut out,
            receivers.iter().filter(|r| r.kind == ReceiverKind::Alertmanager),
            |out, r| {
                let _ = write!(out, "{{\"url\":{}}}", text(&r.display_url));
            },
        );
        out + ",\"droppedAlertmanagers\":[]}"
    }
}

fn time_or_never(timestamp_ms: Option<i64>) -> String {
    timestamp_ms.map_or_else(|| NEVER.to_owned(), format_time)
}

fn group_json(
    running: &GroupState,
    application: Option<&str>,
    rules: &[usize],
    with_alerts: bool,
) -> String {
    let group = &running.group;
    let mut out =
        format!("{{\"name\":{},\"file\":{},\"rules\":", text(&group.name), text(&group.file));
    write_list(&mut out, rules, |out, i| {
        rule_json(out, &group.rules[*i], running.rule_durations[*i], with_alerts);
    });
    write_application(&mut out, application);
    let last = group.rules.iter().filter_map(|r| r.last_eval).max();
    let _ = write!(
        out,
        ",\"interval\":{},\"limit\":{},\"evaluationTime\":{},\"lastEvaluation\":\"{}\"}}",
        group.interval as f64 / 1_000.0,
        group.limit,
        running.stats.duration.as_secs_f64(),
        time_or_never(last)
    );
    out
}

fn state(rule: &Rule) -> AlertState {
    rule.active().map(|a| a.state).max().unwrap_or(AlertState::Inactive)
}

fn rule_json(out: &mut String, rule: &Rule, elapsed: Duration, with_alerts: bool) {
    out.push('{');
    if let RuleKind::Alert { for_ms, keep_firing_ms, .. } = &rule.spec.kind {
        let _ = write!(
            out,
            "\"state\":\"{}\",\"duration\":{},\"keepFiringFor\":{},",
            state(rule).name(),
            *for_ms as f64 / 1_000.0,
            *keep_firing_ms as f64 / 1_000.0
        );
    }
    let name = text(rule.spec.name());
    let query = text(&rule.spec.expr.to_string());
    let _ = write!(out, "\"name\":{name},\"query\":{query},\"labels\":");
    labels_json(out, &labels_of(rule));
    let kind = match &rule.spec.kind {
        RuleKind::Record(_) => "recording",
        RuleKind::Alert { annotations, .. } => {
            out.push_str(",\"annotations\":");
            let texts = annotations.iter().map(|(n, t)| (n.as_str(), t.text()));
            labels_json(out, &Labels::new(texts));
            out.push_str(",\"alerts\":");
            let alerts = rule.active().filter(|_| with_alerts);
            write_list(out, alerts, |out, a| out.push_str(&alert_json(a, None)));
            "alerting"
        }
    };
    let _ = write!(out, ",\"health\":\"{}\"", rule.health.name());
    if !rule.missing_nodes.is_empty() {
        out.push_str(",\"missingNodes\":");
        write_list(out, &rule.missing_nodes, |out, node| out.push_str(&text(node)));
    }
    if !rule.error.is_empty() {
        let _ = write!(out, ",\"lastError\":{}", text(&rule.error));
    }
    let _ = write!(
        out,
        ",\"evaluationTime\":{},\"lastEvaluation\":\"{}\",\"type\":\"{kind}\"}}",
        elapsed.as_secs_f64(),
        time_or_never(rule.last_eval)
    );
}

/// Adds the owner of a group or an alert. Unlike a label, no program can set it.
fn write_application(out: &mut String, application: Option<&str>) {
    if let Some(name) = application {
        let _ = write!(out, ",\"application\":{}", text(name));
    }
}

fn alert_json(alert: &Alert, application: Option<&str>) -> String {
    let mut out = String::from("{\"labels\":");
    labels_json(&mut out, &alert.labels);
    out.push_str(",\"annotations\":");
    labels_json(&mut out, &Labels::new(alert.annotations.clone()));
    let _ = write!(
        out,
        ",\"state\":\"{}\",\"activeAt\":\"{}\"",
        alert.state.name(),
        format_time(alert.active_at)
    );
    write_application(&mut out, application);
    if let Some(since) = alert.keep_firing_since {
        let _ = write!(out, ",\"keepFiringSince\":\"{}\"", format_time(since));
    }
    let _ = write!(out, ",\"value\":\"{}\"}}", exponential(alert.value));
    out
}
