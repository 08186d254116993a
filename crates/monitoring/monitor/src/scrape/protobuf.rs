//! Decodes Prometheus's protobuf exposition format, the only one with native histograms, into the
//! text format plus a list of histograms.

use crate::api::json::format_float;
use crate::ingest::families::{MetricFamily, flatten_metric};
use crate::ingest::histogram::{WireHistogram, decode_histogram};
use prost::Message;
use std::fmt::Write;
use std::sync::Arc;
use synod_promql::{Histogram, Labels, NAME, quoted};

/// Content type of the format.
pub(crate) const MEDIA_TYPE: &str = "application/vnd.google.protobuf";
/// The `MetricType` value of gauge histograms.
const GAUGE_HISTOGRAM: i32 = 5;

/// A scraped native histogram.
#[derive(Clone, Debug)]
pub(crate) struct ScrapedHistogram {
    /// Name and labels in the text format.
    pub series: String,
    /// Explicit timestamp in milliseconds, if any.
    pub timestamp_ms: Option<i64>,
    pub value: Arc<Histogram>,
}

/// Returns the page as text, and its native histograms. The classic buckets of a native histogram
/// are included in the text only if `classic` is set.
pub(crate) fn read(
    mut body: &[u8],
    classic: bool,
) -> Result<(String, Vec<ScrapedHistogram>), String> {
    let mut text = String::new();
    let mut natives = Vec::new();
    while !body.is_empty() {
        let family = MetricFamily::decode_length_delimited(&mut body).map_err(|e| e.to_string())?;
        let kinds = ["counter", "gauge", "summary", "untyped", "histogram", "gaugehistogram"];
        let kind = usize::try_from(family.kind).ok().and_then(|k| kinds.get(k));
        let kind =
            kind.ok_or_else(|| format!("{}: unknown metric type {}", family.name, family.kind))?;
        // The text format has no gauge histogram, and a histogram is the closest type.
        let kind = if *kind == "gaugehistogram" { "histogram" } else { kind };
        let help = family.help.replace('\\', "\\\\").replace('\n', "\\n");
        let _ = writeln!(text, "# HELP {} {help}\n# TYPE {} {kind}", family.name, family.name);
        for metric in family.metric {
            // Keep empty labels, which matter with `honor_labels`.
            let empty = metric.label.iter().filter(|l| l.value.is_empty()).map(|l| l.name.clone());
            let empty: Vec<String> = empty.collect();
            let timestamp_ms = metric.timestamp_ms.filter(|ms| *ms != 0);
            let gauge = family.kind == GAUGE_HISTOGRAM;
            let native = metric.histogram.as_ref().and_then(|h| h.native(gauge));
            if let Some(native) = native {
                let pairs = metric.label.iter().map(|l| (&*l.name, &*l.value));
                let series =
                    format_series(&Labels::new(pairs.chain([(NAME, &*family.name)])), &empty);
                let value =
                    decode_histogram(&native).map_err(|reason| format!("{series}: {reason}"))?;
                natives.push(ScrapedHistogram { series, timestamp_ms, value: Arc::new(value) });
                if !classic {
                    continue;
                }
            }
            let mut samples = Vec::new();
            flatten_metric(&family.name, metric, &mut samples);
            for (labels, value) in samples {
                let _ = write!(text, "{} {}", format_series(&labels, &empty), format_float(value));
                let _ = timestamp_ms.map(|timestamp_ms| write!(text, " {timestamp_ms}"));
                text.push('\n');
            }
        }
    }
    Ok((text, natives))
}

/// Formats a series in the text format, adding the labels in `empty` with empty values.
fn format_series(labels: &Labels, empty: &[String]) -> String {
    let pairs = labels.iter().filter(|(n, _)| *n != NAME);
    let pairs = pairs.chain(empty.iter().map(|name| (&**name, "")));
    let pairs: Vec<String> = pairs.map(|(n, v)| format!("{n}={}", quoted(v))).collect();
    format!("{}{{{}}}", labels.get(NAME), pairs.join(","))
}

/// Returns whether the message is a native histogram, which is indicated by a zero bucket or spans.
pub(crate) fn is_native(w: &WireHistogram) -> bool {
    w.zero_threshold > 0.0
        || w.zero_count_int.unwrap_or(0) > 0
        || w.zero_count_float.unwrap_or(0.0) > 0.0
        || !w.positive_spans.is_empty()
        || !w.negative_spans.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ingest::families::{Histogram, LabelPair, Metric};
    use crate::ingest::histogram::WireSpan;

    #[test]
    fn protobuf_decodes_to_text_and_native_histograms() {
        let label = |name: &str, value: &str| LabelPair { name: name.into(), value: value.into() };
        let native = Metric {
            label: vec![label("path", "/a\"b")],
            histogram: Some(Histogram {
                count: 7,
                sum: 3.5,
                schema: 1,
                zero_threshold: 0.001,
                zero_count: 1,
                positive_span: vec![WireSpan { offset: 0, length: 2 }],
                positive_delta: vec![2, 2],
                ..Histogram::default()
            }),
            timestamp_ms: Some(5_000),
            ..Metric::default()
        };
        let classic = Metric {
            histogram: Some(Histogram { count: 2, sum: 1.5, ..Histogram::default() }),
            ..Metric::default()
        };
        let family = MetricFamily {
            name: "took".into(),
            help: "two\nlines".into(),
            kind: 4,
            metric: vec![native, classic],
        };
        let body = family.encode_length_delimited_to_vec();
        let (text, found) = read(&body, false).unwrap();
        assert_eq!(
            text,
            "# HELP took two\\nlines\n# TYPE took histogram\ntook_bucket{le=\"+Inf\"} 2\n\
             took_sum{} 1.5\ntook_count{} 2\n"
        );
        let [one] = &found[..] else { panic!("{found:?}") };
        assert_eq!((&*one.series, one.timestamp_ms), ("took{path=\"/a\\\"b\"}", Some(5_000)));
        assert_eq!(one.value.positive, [(0, 2.0), (1, 4.0)]);
        let (both, _) = read(&body, true).unwrap();
        assert!(both.contains("took_count{path=\"/a\\\"b\"} 7 5000\n"), "{both}");
        // Truncated input never panics.
        (0..body.len()).for_each(|end| drop(read(&body[..end], true)));
    }
}
