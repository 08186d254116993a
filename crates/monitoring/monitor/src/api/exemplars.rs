//! The `query_exemplars` endpoint: collects the exemplars of a query's series from all nodes.

use crate::api::json::{ApiError, ApiResponse, write_labels, write_list, write_time, write_value};
use crate::api::params::Params;
use crate::monitor::{Monitor, lock_ignoring_poison};
use serde_json::Value;
use std::collections::BTreeMap;
use synod_promql::{Labels, parse};
use synod_tsdb::Exemplar;

impl Monitor {
    pub(crate) fn exemplars_api(&self, path: &str, form: &Params) -> Result<ApiResponse, ApiError> {
        let (from, to) = form.time_range().map_err(ApiError::bad_data)?;
        if to < from {
            return Err(ApiError::bad_data(
                "invalid parameter \"end\": end timestamp must not be before start timestamp",
            ));
        }
        let text = form.get("query").unwrap_or_default();
        let query = parse(text).map_err(|e| ApiError::from_query(&e, text))?;
        let mut matcher_sets = Vec::new();
        query.for_each_selector(&mut |selector| matcher_sets.push(selector.matchers.clone()));
        let local = lock_ignoring_poison(&self.0.storage.exemplars).select(&matcher_sets, from, to);
        let mut found: BTreeMap<Labels, Vec<Exemplar>> = local.into_iter().collect();
        let (others, warnings) = self.query_peers(path, form, usize::MAX)?;
        for (series, remote) in others.iter().filter_map(parse_series) {
            let merged = found.entry(series).or_default();
            for exemplar in remote {
                // Deduplicate, since several nodes scrape the same target.
                if !merged.contains(&exemplar) {
                    merged.push(exemplar);
                }
            }
            merged.sort_by_key(|exemplar| exemplar.timestamp_ms);
        }
        let mut data = String::new();
        write_list(&mut data, found.iter(), |out, (series, exemplars)| {
            out.push_str("{\"seriesLabels\":");
            write_labels(out, series);
            out.push_str(",\"exemplars\":");
            write_list(out, exemplars.iter(), |out, exemplar| {
                out.push_str("{\"labels\":");
                write_labels(out, &exemplar.labels);
                out.push_str(",\"value\":");
                write_value(out, exemplar.value);
                out.push_str(",\"timestamp\":");
                write_time(out, exemplar.timestamp_ms);
                out.push('}');
            });
            out.push('}');
        });
        Ok(ApiResponse { data, warnings, infos: Vec::new() })
    }
}

/// Parses one series from another node's response.
fn parse_series(series: &Value) -> Option<(Labels, Vec<Exemplar>)> {
    let labels = |value: &Value| {
        let pairs = value.as_object()?.iter().filter_map(|(n, v)| Some((&**n, v.as_str()?)));
        Some(Labels::new(pairs))
    };
    let exemplar = |e: &Value| {
        let value = e["value"].as_str()?.parse().ok()?;
        let timestamp_ms = (e["timestamp"].as_f64()? * 1e3).round() as i64;
        Some(Exemplar { labels: labels(&e["labels"])?, value, timestamp_ms })
    };
    let exemplars = series["exemplars"].as_array()?.iter().filter_map(exemplar).collect();
    Some((labels(&series["seriesLabels"])?, exemplars))
}
