//! The Pushgateway's query and admin endpoints: `/api/v1/metrics`, `/api/v1/status` and
//! `/api/v1/admin/wipe`.

use super::{Group, GroupingKey, internal, lock_ignoring_poison};
use crate::api::fanout::Peer;
use crate::api::json::{ApiError, ApiResponse, format_float};
use crate::api::params::Params;
use crate::ingest::families::Family;
use crate::monitor::{Monitor, now_ms};
use bytes::Bytes;
use http::{Request, StatusCode};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};
use synod_promql::{Labels, NAME};

impl Monitor {
    /// Lists the groups of all nodes, merging a group whose families are on different nodes.
    pub(crate) fn pushed_groups(&self, path: &str, form: &Params) -> Result<ApiResponse, ApiError> {
        let local_groups: Vec<Value> =
            lock_ignoring_poison(&self.gateway().groups).by_key.iter().map(group_json).collect();
        let (others, warnings) = self.query_peers(path, form, usize::MAX)?;
        let mut groups = BTreeMap::<String, Map<String, Value>>::new();
        for group in local_groups.into_iter().chain(others) {
            let Value::Object(fields) = group else { continue };
            let labels = fields.get("labels").map(Value::to_string).unwrap_or_default();
            let merged_group = groups.entry(labels).or_default();
            for (name, value) in fields {
                merged_group.entry(name).or_insert(value);
            }
        }
        let data = json!(groups.into_values().collect::<Vec<_>>()).to_string();
        Ok(ApiResponse { data, warnings, infos: Vec::new() })
    }

    /// Returns the gateway's build information and start time.
    pub(crate) fn gateway_status(&self) -> String {
        json!({
            "build_information": {
                "branch": "", "buildDate": "", "buildUser": "", "goVersion": "",
                "revision": concat!("synod-", env!("CARGO_PKG_VERSION")),
                "version": env!("CARGO_PKG_VERSION"),
            },
            "flags": {},
            "start_time": humantime::format_rfc3339_millis(self.0.started).to_string(),
        })
        .to_string()
    }

    /// Deletes all groups on all nodes, or only on this node with `nodes=local`.
    pub(crate) fn wipe_pushed(&self, path: &str, form: &Params) -> Result<StatusCode, ApiError> {
        let keys: Vec<GroupingKey> =
            lock_ignoring_poison(&self.gateway().groups).by_key.keys().cloned().collect();
        for key in &keys {
            let ended = self.gateway().delete(key);
            super::append(self, key, &ended, now_ms());
        }
        let saved = self.gateway().save(self.pushed_file()).map_err(internal);
        saved.map_err(|(_, reason)| ApiError::internal(reason))?;
        let fanout = self.fanout(form, super::NOTIFY_TIMEOUT)?;
        let wipe = |peer: &Peer| {
            Request::put(format!("{}{path}?nodes=local", peer.url)).body(Bytes::new())
        };
        fanout.broadcast(wipe, |_| Ok(()));
        match fanout.warnings() {
            warnings if warnings.is_empty() => Ok(StatusCode::ACCEPTED),
            warnings => Err(ApiError::internal(format!(
                "cannot wipe the pushed metrics on some nodes: {}",
                warnings.join("; ")
            ))),
        }
    }
}

fn group_json((key, group): (&GroupingKey, &Group)) -> Value {
    let mut fields = Map::new();
    fields.insert("labels".into(), json!(key));
    fields.insert("last_push_successful".into(), json!(group.pushed_at >= group.failed_at));
    let pushed = UNIX_EPOCH + Duration::from_secs_f64(group.pushed_at.max(0.0));
    let pushed = humantime::format_rfc3339_millis(pushed).to_string();
    let mut add = |name: &str, family: &Family| {
        let kind = match &*family.kind {
            "" | "unknown" => "UNTYPED".to_owned(),
            kind => kind.to_uppercase(),
        };
        let metrics = metrics_json(name, family);
        let entry = json!({
            "time_stamp": pushed, "type": kind, "help": family.help, "metrics": metrics,
        });
        fields.insert(name.to_owned(), entry);
    };
    group.families.iter().for_each(|(name, family)| add(name, family));
    for (labels, value) in group.time_metrics(key) {
        let name = labels.get(NAME).to_owned();
        let kind = "gauge".to_owned();
        let help = "Unix time of the last successful or failed push of this group.".into();
        add(&name, &Family { kind, help, samples: vec![(labels, value)] });
    }
    Value::Object(fields)
}

/// Converts a family to JSON, combining the series of each histogram or summary into one metric.
fn metrics_json(name: &str, family: &Family) -> Vec<Value> {
    let (bound, parts) = match &*family.kind {
        "histogram" => ("le", "buckets"),
        "summary" => ("quantile", "quantiles"),
        _ => ("", ""),
    };
    let mut by_labels = BTreeMap::<Labels, Map<String, Value>>::new();
    for (labels, value) in &family.samples {
        let base_labels = labels.without(&[NAME.to_owned(), bound.to_owned()]);
        let metric = by_labels.entry(base_labels.clone()).or_default();
        metric.insert("labels".into(), json!(super::pairs(&base_labels)));
        let value = json!(format_float(*value));
        let part = labels.get(NAME).strip_prefix(name).unwrap_or_default();
        match (bound, part) {
            ("", _) => metric.insert("value".into(), value),
            (_, "_sum") => metric.insert("sum".into(), value),
            (_, "_count") => metric.insert("count".into(), value),
            _ => {
                let parts = metric.entry(parts).or_insert_with(|| json!({}));
                parts[labels.get(bound)] = value;
                None
            }
        };
    }
    by_labels.into_values().map(Value::Object).collect()
}
