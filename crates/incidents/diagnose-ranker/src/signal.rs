//! Signals, which subsystems register as data.

use synod_diagnose::{Evidence, EvidenceKind};

/// The quantity that a series measures.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Kind {
    /// Response time in seconds.
    Latency,
    /// The share of requests that fail, from 0 to 1.
    Errors,
    /// The amount of work that arrives.
    Traffic,
    /// The lines of one log statement, relative to the owner's most frequent one.
    Log,
    /// Successful calls to another service per request served. Retries of failed calls do not count.
    Demand,
    /// An internal measurement of the service, such as a metric that it exports. It is weak
    /// evidence of the origin, because a victim's queues and retries change too.
    Detail,
    /// Anything else, such as the use of a resource.
    Other,
}

impl Kind {
    /// Returns whether a rise is visible to clients, and so propagates from a service to its
    /// callers.
    pub fn is_symptom(self) -> bool {
        matches!(self, Kind::Latency | Kind::Errors)
    }

    /// Returns whether the "instances" of a signal are different things, which are not comparable.
    pub(crate) fn is_heterogeneous(self) -> bool {
        matches!(self, Kind::Log | Kind::Demand | Kind::Detail)
    }
}

/// Absolute bounds on the comparison with the past, in the signal's unit.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Thresholds {
    /// Differences much smaller than this are noise, even if the usual value is zero.
    pub resolution: f64,
    /// The value at or above which a symptom affects clients, regardless of its history.
    pub ceiling: f64,
    /// Whether a series appears only once it has risen above zero, so that its past was zero.
    pub is_zero_if_absent: bool,
}

impl Thresholds {
    /// No absolute bounds: values are compared only with their history.
    pub const NONE: Thresholds =
        Thresholds { resolution: 0.0, ceiling: f64::INFINITY, is_zero_if_absent: false };
}

/// How values are printed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unit {
    /// A duration.
    Seconds,
    /// A fraction of 1, printed as a percentage.
    Share,
    /// A size.
    Bytes,
    /// A number followed by this suffix.
    Number(&'static str),
}

impl Unit {
    /// Prints a value with this unit.
    pub fn format(self, value: f64) -> String {
        let (value, suffix) = match self {
            Unit::Seconds if value < 1.0 => (value * 1e3, " ms"),
            Unit::Seconds => (value, " s"),
            Unit::Share => (value * 100.0, " %"),
            Unit::Bytes => (value / f64::from(1 << 20), " MiB"),
            Unit::Number(suffix) => (value, suffix),
        };
        let scale = match value {
            // An application's unitless metric may be a few milliseconds expressed in seconds.
            ..1.0 if self == Unit::Number("") => 1_000.0,
            ..1.0 => 100.0,
            1.0..10.0 => 10.0,
            _ => 1.0,
        };
        format!("{}{suffix}", (value * scale).round() / scale)
    }
}

/// A source of series.
#[derive(Clone, Debug)]
pub struct Signal {
    /// The name in verdicts, such as "CPU use". Signals with the same name are redundant and count
    /// once.
    pub name: &'static str,
    /// The query that yields the current values by `service`; empty if the caller derives them.
    pub query: String,
    /// The label that names the instance, or `None` if the values describe whole services.
    pub instance_label: Option<&'static str>,
    /// The kind of measurement.
    pub kind: Kind,
    /// The kind of fact that its deviations are.
    pub evidence: EvidenceKind,
    /// How its values are printed.
    pub unit: Unit,
    /// Its absolute bounds.
    pub thresholds: Thresholds,
}

impl Signal {
    /// Says something about one of its series, as in "the CPU use of web (instance 0) PREDICATE".
    pub(crate) fn describe(
        &self,
        owner: &str,
        instance: Option<&str>,
        predicate: &str,
    ) -> Evidence {
        let name = self.name;
        let begin = |words: String| Evidence::new(self.evidence, owner, words);

        match (self.kind, instance) {
            (Kind::Demand, Some(peer)) => {
                begin(format!("{name} {peer} of {owner} {predicate}")).naming(peer)
            }
            (Kind::Detail, Some(thing)) => {
                begin(format!("{name} ")).with_quote(thing, format!(" of {owner} {predicate}"))
            }
            (Kind::Log, Some(statement)) => begin(format!("{name} of {owner} ("))
                .with_quote(statement, format!(") {predicate}")),
            (_, Some(instance)) => {
                begin(format!("{name} of {owner} (instance {instance}) {predicate}"))
            }
            (_, None) => begin(format!("{name} of {owner} {predicate}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_printed_with_their_unit() {
        assert_eq!(Unit::Seconds.format(0.8404), "840 ms");
        assert_eq!(Unit::Seconds.format(2.54), "2.5 s");
        assert_eq!(Unit::Share.format(0.0), "0 %");
        assert_eq!(Unit::Bytes.format(3e8), "286 MiB");
        assert_eq!(Unit::Number(" cores").format(0.031), "0.03 cores");
    }
}
