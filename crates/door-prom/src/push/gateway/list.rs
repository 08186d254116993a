//! The Pushgateway's query and admin endpoints: `/api/v1/metrics`, `/api/v1/status` and
//! `/api/v1/admin/wipe`.

use super::{Group, Key, held, internal};
use crate::fan::Peer;
use crate::form::Form;
use crate::json::{Failure, Success, value_text};
use crate::push::families::Family;
use crate::store::{Monitor, now_ms};
use bytes::Bytes;
use http::{Request, StatusCode};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};
use synod_promql::{Labels, NAME};

impl Monitor {
    /// Lists the groups of all nodes, merging a group whose families are on different nodes.
    pub(crate) fn pushed_groups(&self, path: &str, form: &Form) -> Result<Success, Failure> {
        let own: Vec<Value> = held(&self.gateway().groups).all.iter().map(shown).collect();
        let (others, warnings) = self.elsewhere(path, form, usize::MAX)?;
        let mut groups = BTreeMap::<String, Map<String, Value>>::new();
        for group in own.into_iter().chain(others) {
            let Value::Object(fields) = group else { continue };
            let labels = fields.get("labels").map(Value::to_string).unwrap_or_default();
            let known = groups.entry(labels).or_default();
            for (name, value) in fields {
                known.entry(name).or_insert(value);
            }
        }
        let data = json!(groups.into_values().collect::<Vec<_>>()).to_string();
        Ok(Success { data, warnings, infos: Vec::new() })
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
    pub(crate) fn wipe_pushed(&self, path: &str, form: &Form) -> Result<StatusCode, Failure> {
        let keys: Vec<Key> = held(&self.gateway().groups).all.keys().cloned().collect();
        for key in &keys {
            let ended = self.gateway().delete(key);
            super::append(self, key, &ended, now_ms());
        }
        let saved = self.gateway().save(self.pushed_file()).map_err(internal);
        saved.map_err(|(_, why)| Failure::internal(why))?;
        let fan = self.fan(form, super::TOLD_WITHIN)?;
        let wipe = |peer: &Peer| {
            Request::put(format!("{}{path}?nodes=local", peer.url)).body(Bytes::new())
        };
        fan.ask(wipe, |_| Ok(()));
        match fan.warnings() {
            silent if silent.is_empty() => Ok(StatusCode::ACCEPTED),
            silent => {
                Err(Failure::internal(format!("not wiped everywhere: {}", silent.join("; "))))
            }
        }
    }
}

fn shown((key, group): (&Key, &Group)) -> Value {
    let mut fields = Map::new();
    fields.insert("labels".into(), json!(key));
    fields.insert("last_push_successful".into(), json!(group.pushed >= group.failed));
    let pushed = UNIX_EPOCH + Duration::from_secs_f64(group.pushed.max(0.0));
    let pushed = humantime::format_rfc3339_millis(pushed).to_string();
    let mut add = |name: &str, family: &Family| {
        let kind = match &*family.kind {
            "" | "unknown" => "UNTYPED".to_owned(),
            kind => kind.to_uppercase(),
        };
        let metrics = metrics(name, family);
        let says = json!({
            "time_stamp": pushed, "type": kind, "help": family.help, "metrics": metrics,
        });
        fields.insert(name.to_owned(), says);
    };
    group.families.iter().for_each(|(name, family)| add(name, family));
    for (labels, value) in group.times(key) {
        let (name, kind) = (labels.get(NAME).to_owned(), "gauge".to_owned());
        let help = "Unix time of the last push of this group, or of the last that failed.".into();
        add(&name, &Family { kind, help, samples: vec![(labels, value)] });
    }
    Value::Object(fields)
}

/// Converts a family to JSON, combining the series of each histogram or summary into one metric.
fn metrics(name: &str, family: &Family) -> Vec<Value> {
    let (bound, parts) = match &*family.kind {
        "histogram" => ("le", "buckets"),
        "summary" => ("quantile", "quantiles"),
        _ => ("", ""),
    };
    let mut all = BTreeMap::<Labels, Map<String, Value>>::new();
    for (labels, value) in &family.samples {
        let own = labels.without(&[NAME.to_owned(), bound.to_owned()]);
        let metric = all.entry(own.clone()).or_default();
        metric.insert("labels".into(), json!(super::pairs(&own)));
        let value = json!(value_text(*value));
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
    all.into_values().map(Value::Object).collect()
}
