//! Estimates the memory of an OTLP request's series before they are built. Every point repeats the
//! labels of its resource and scope, and every bucket repeats the labels of its point.

use super::otlp_wire::{Data, ExportRequest, KeyValue, Metric};
use crate::config::OtlpConfig;
use crate::memory::{LABEL_BYTES, SERIES_BYTES, SHARED_LABEL_BYTES};
use prost::Message;

/// The resource attributes that become `job` and `instance`.
pub(super) const IDENTITY: [&str; 3] = ["service.namespace", "service.name", "service.instance.id"];
/// Labels added to each series: the metric name, `le` or `quantile`, and the node.
const ADDED_LABELS: usize = 3;

/// The number of labels in a set, and their size in bytes.
#[derive(Clone, Copy, Default)]
struct Size {
    labels: usize,
    bytes: usize,
}

impl Size {
    fn with_text(self, bytes: usize) -> Size {
        Size { labels: self.labels + 1, bytes: self.bytes + bytes + LABEL_BYTES }
    }

    fn with_attributes<'a>(self, attributes: impl IntoIterator<Item = &'a KeyValue>) -> Size {
        attributes.into_iter().fold(self, |size, attribute| size.with_text(attribute.encoded_len()))
    }
}

/// Returns the estimated bytes of all series of a request.
pub(super) fn expanded_bytes(exported: &ExportRequest, otlp: &OtlpConfig) -> usize {
    let mut total = 0_usize;
    for resource in &exported.resource_metrics {
        let attributes = resource.resource.iter().flat_map(|r| &r.attributes);
        let repeated =
            |a: &&KeyValue| IDENTITY.contains(&&*a.key) || otlp.promoted.contains(&a.key);
        let shared = Size::default().with_attributes(attributes.filter(repeated));
        for part in &resource.scope_metrics {
            let base = match part.scope.as_ref().filter(|_| otlp.scopes) {
                Some(scope) => [&scope.name, &scope.version, &part.schema_url]
                    .iter()
                    .fold(shared.with_attributes(&scope.attributes), |size, text| {
                        size.with_text(text.len())
                    }),
                None => shared,
            };
            let metrics = part.metrics.iter().map(|metric| metric_bytes(metric, base));
            total = metrics.fold(total.saturating_add(base.bytes), usize::saturating_add);
        }
    }
    total
}

fn metric_bytes(metric: &Metric, base: Size) -> usize {
    let name_bytes = metric.name.len() + metric.unit.len();
    let point_bytes = |attributes: &[KeyValue], series: usize| {
        let size = base.with_attributes(attributes);
        let series_bytes = SERIES_BYTES + (size.labels + ADDED_LABELS) * SHARED_LABEL_BYTES;
        // The name is copied for the point, and for each of three suffixes.
        size.bytes + 4 * name_bytes + series * series_bytes
    };
    let points: usize = match &metric.data {
        None => 0,
        Some(Data::Gauge(metric_data) | Data::Sum(metric_data)) => {
            metric_data.data_points.iter().map(|p| point_bytes(&p.attributes, 1)).sum()
        }
        Some(Data::Exponential(metric_data)) => {
            metric_data.data_points.iter().map(|p| point_bytes(&p.attributes, 1)).sum()
        }
        Some(Data::Summary(metric_data)) => metric_data
            .data_points
            .iter()
            .map(|p| point_bytes(&p.attributes, p.quantile_values.len() + 2))
            .sum(),
        Some(Data::Histogram(metric_data)) => (metric_data.data_points.iter())
            .map(|p| point_bytes(&p.attributes, p.explicit_bounds.len() + p.exemplars.len() + 3))
            .sum(),
    };
    points + base.labels * SHARED_LABEL_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_repeated_attributes_are_counted_per_point() {
        let estimate = |key: &str| {
            let attribute = json!({"key": key, "value": {"stringValue": "x".repeat(10_000)}});
            let metric = json!({"name": "m", "gauge": {"dataPoints": vec![json!({}); 100]}});
            let request = json!({"resourceMetrics": [{
                "resource": {"attributes": [attribute]},
                "scopeMetrics": [{"metrics": [metric]}],
            }]});
            let exported = crate::ingest::otlp_json::parse_request(request.to_string().as_bytes());
            expanded_bytes(&exported.unwrap(), &crate::config::Config::default().otlp)
        };
        assert!(estimate("service.name") > 1_000_000);
        assert!(estimate("host.name") < 100_000);
    }
}
