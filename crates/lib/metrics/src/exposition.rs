//! Renders metric families in Prometheus text format 0.0.4, or in OpenMetrics 1.0.0, which supports
//! exemplars.

use crate::Histogram;
use std::fmt::{Display, Write};
use std::time::UNIX_EPOCH;

/// An exposition format.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Format {
    /// Prometheus's text format 0.0.4.
    Text,
    /// OpenMetrics 1.0.0.
    OpenMetrics,
}

/// The description of a metric family.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Family {
    /// The metric name.
    pub name: &'static str,
    /// Prometheus's type: counter, gauge or histogram.
    pub kind: &'static str,
    /// The help text.
    pub help: &'static str,
}

/// Describes a counter family.
pub const fn counter(name: &'static str, help: &'static str) -> Family {
    Family { name, kind: "counter", help }
}

/// Describes a gauge family.
pub const fn gauge(name: &'static str, help: &'static str) -> Family {
    Family { name, kind: "gauge", help }
}

/// Describes a histogram family.
pub const fn histogram(name: &'static str, help: &'static str) -> Family {
    Family { name, kind: "histogram", help }
}

/// A collector that writes one subsystem's metrics.
pub type Collector = Box<dyn Fn(&mut MetricsPage) + Send + Sync>;

/// A metrics page under construction. Each family's metadata precedes its samples.
pub struct MetricsPage {
    families: &'static [Family],
    format: Format,
    text: String,
}

impl MetricsPage {
    /// Creates an empty page.
    pub fn new(format: Format) -> MetricsPage {
        MetricsPage { families: &[], format, text: String::with_capacity(16 << 10) }
    }

    /// Returns the page's text, with the terminator that its format requires.
    pub fn into_text(self) -> String {
        let end = if self.format == Format::OpenMetrics { "# EOF\n" } else { "" };
        self.text + end
    }

    /// Sets the table that describes the families written next.
    pub fn describe(&mut self, families: &'static [Family]) {
        self.families = families;
    }

    fn write_header(&mut self, name: &str) {
        let family = self.families.iter().find(|f| f.name == name);
        debug_assert!(family.is_some(), "{name} is not a declared metric family");
        let Some(f) = family else { return };
        // OpenMetrics omits `_total` from the name of a counter family.
        let name = match self.format {
            Format::OpenMetrics if f.kind == "counter" => name.trim_end_matches("_total"),
            _ => name,
        };
        let _ = writeln!(self.text, "# HELP {name} {}\n# TYPE {name} {}", f.help, f.kind);
    }

    fn write_sample(&mut self, name: &str, labels: &str, value: impl Display) {
        let _ = match labels {
            "" => writeln!(self.text, "{name} {value}"),
            l => writeln!(self.text, "{name}{{{l}}} {value}"),
        };
    }

    /// Writes a family with one unlabeled sample.
    pub fn scalar(&mut self, name: &str, value: impl Display) {
        self.samples(name, [("", value)]);
    }

    /// Writes a family with one sample per label set. The labels must already be formatted and
    /// escaped.
    pub fn samples<L: AsRef<str>, V: Display>(
        &mut self,
        name: &str,
        rows: impl IntoIterator<Item = (L, V)>,
    ) {
        self.write_header(name);
        rows.into_iter()
            .for_each(|(labels, value)| self.write_sample(name, labels.as_ref(), value));
    }

    /// Writes a family with one histogram per label set. OpenMetrics output includes the exemplars.
    pub fn histograms<'a, L: AsRef<str>>(
        &mut self,
        name: &str,
        histograms: impl IntoIterator<Item = (L, &'a Histogram)>,
    ) {
        self.write_header(name);
        histograms
            .into_iter()
            .for_each(|(labels, h)| self.write_histogram(name, labels.as_ref(), h));
    }

    fn write_histogram(&mut self, name: &str, labels: &str, h: &Histogram) {
        let (rows, total, sum) = h.snapshot();
        let comma = if labels.is_empty() { "" } else { "," };
        let last = rows.len();
        for (i, (bound, count)) in rows.into_iter().enumerate() {
            let bound = match self.format {
                Format::Text => bound.to_string(),
                Format::OpenMetrics => format!("{bound:?}"),
            };
            self.write_bucket(name, &format!("{labels}{comma}le=\"{bound}\""), count, h, i);
        }
        self.write_bucket(name, &format!("{labels}{comma}le=\"+Inf\""), total, h, last);
        self.write_sample(&format!("{name}_sum"), labels, sum);
        self.write_sample(&format!("{name}_count"), labels, total);
    }

    fn write_bucket(&mut self, name: &str, labels: &str, count: u64, h: &Histogram, index: usize) {
        let exemplar = h.exemplar(index).filter(|_| self.format == Format::OpenMetrics);
        let value = match exemplar {
            None => count.to_string(),
            Some(e) => {
                let timestamp = e.time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
                let name = e.label;
                let id = e.id;
                let seconds = e.us as f64 / 1e6;
                format!("{count} # {{{name}=\"{id}\"}} {seconds} {timestamp:.3}")
            }
        };
        self.write_sample(&format!("{name}_bucket"), labels, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Exemplar;
    use std::time::Duration;

    const TABLE: &[Family] = &[counter("c_total", "Things."), histogram("h", "Times.")];

    fn page(format: Format) -> String {
        let h = Histogram::with_bounds(&[1_000_000]).with_exemplars();
        for us in [500_000, 3_000_000] {
            h.observe_us(us);
        }
        let time = UNIX_EPOCH + Duration::from_millis(1_500);
        h.set_exemplar(Exemplar { label: "trace_id", id: "ab".into(), us: 3_000_000, time });
        let mut page = MetricsPage::new(format);
        page.describe(TABLE);
        page.scalar("c_total", 7);
        page.histograms("h", [("", &h)]);
        page.into_text()
    }

    #[test]
    fn text_format_omits_exemplars() {
        let text = "# HELP c_total Things.\n# TYPE c_total counter\nc_total 7\n# HELP h Times.\n\
                    # TYPE h histogram\nh_bucket{le=\"1\"} 1\nh_bucket{le=\"+Inf\"} 2\nh_sum 3.5\n\
                    h_count 2\n";
        assert_eq!(page(Format::Text), text);
    }

    #[test]
    fn openmetrics_format_includes_exemplars() {
        let text = "# HELP c Things.\n# TYPE c counter\nc_total 7\n# HELP h Times.\n\
                    # TYPE h histogram\nh_bucket{le=\"1.0\"} 1\n\
                    h_bucket{le=\"+Inf\"} 2 # {trace_id=\"ab\"} 3 1.500\nh_sum 3.5\nh_count 2\n# EOF\n";
        assert_eq!(page(Format::OpenMetrics), text);
    }
}
