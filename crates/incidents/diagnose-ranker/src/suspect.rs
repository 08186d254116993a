//! Describes the deviations of each ranked service.

use crate::ranking::{ALARM_POINTS, Candidate};
use crate::score::{Deviation, Series};
use crate::signal::{Kind, Signal};
use std::collections::BTreeMap;
use synod_diagnose::{Evidence, Fingerprint};

/// Deviations with fewer points are not worth showing.
const SHOWN_POINTS_MIN: f64 = 1.5;
/// Maximum deviations of each kind that are described.
const SHOWN_MAX: usize = 3;

/// A service that deviates from its past.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Suspect {
    pub service: String,
    /// Whether the evidence against it is too strong for chance.
    pub stands_out: bool,
    /// Whether its own requests fail or are slow.
    pub has_symptom: bool,
    /// Its strongest deviations.
    pub facts: Vec<Evidence>,
    pub fingerprint: Fingerprint,
}

/// The inputs of a ranking.
pub(crate) struct Context<'a> {
    pub series: &'a [Series<'a>],
    /// The signal of each series.
    pub signals: &'a [&'a Signal],
}

impl Context<'_> {
    /// Describes a deviation, with the values that it was compared with.
    pub fn describe(&self, deviation: &Deviation) -> Evidence {
        let series = &self.series[deviation.series];
        let signal = self.signals[deviation.series];
        let format = |value| signal.unit.format(value);
        let current = format(deviation.now);
        let baseline_note = match deviation.baseline {
            Some(usual) => format!(", usually {}", format(usual)),
            None if series.kind.is_heterogeneous() => ", usually absent".into(),
            None => String::new(),
        };
        let predicate = format!("is {current}{baseline_note}");
        signal.describe(series.owner, series.instance, &predicate).with_surprise(deviation.points)
    }

    /// Describes a candidate's strongest deviations. Each kind has its own quota, so that symptoms
    /// do not crowd out what explains them.
    fn describe_strongest(&self, candidate: &Candidate<'_>) -> Vec<Evidence> {
        let mut shown_counts = BTreeMap::<Kind, usize>::new();
        let strong = candidate.evidence.iter().filter(|deviation| {
            let kind = self.series[deviation.series].kind;
            let count = shown_counts.entry(kind).or_default();
            *count += 1;

            // A routine line that others have displaced says nothing.
            let is_displaced = kind == Kind::Log && Some(deviation.now) < deviation.baseline;
            deviation.points >= SHOWN_POINTS_MIN && *count <= SHOWN_MAX && !is_displaced
        });
        strong.map(|deviation| self.describe(deviation)).collect()
    }

    fn fingerprint(&self, candidate: &Candidate<'_>) -> Fingerprint {
        let entry = |deviation: &Deviation| {
            let has_fallen = deviation.baseline.is_some_and(|usual| deviation.now < usual);
            let points = if has_fallen { -deviation.points } else { deviation.points };
            let name = format!("{} of {}", self.signals[deviation.series].name, candidate.owner);
            (name, (points * 100.0) as i32)
        };

        // Of two deviations with one name, the stronger one is inserted last.
        let strong = candidate.evidence.iter().filter(|one| one.points >= SHOWN_POINTS_MIN);
        strong.rev().map(entry).collect()
    }

    pub fn suspect(&self, candidate: &Candidate<'_>) -> Suspect {
        Suspect {
            service: candidate.owner.into(),
            stands_out: candidate.score > ALARM_POINTS,
            has_symptom: candidate.impact.is_some(),
            facts: self.describe_strongest(candidate),
            fingerprint: self.fingerprint(candidate),
        }
    }
}
